//! The wall clock that recipes read. Sessions and locks never depend on it.

use std::time::SystemTime;

use zk_seed::WallClock;

use crate::{Client, ClientBuilder};

impl ClientBuilder {
    /// Replaces the system's wall clock for this client's recipes. This is meant for tests.
    ///
    /// Tokio's paused time does not include [`SystemTime`]. Pass the `wall_clock()` of a test server
    /// or ensemble, so that delayed queue items, redelivery backoff and scheduled jobs follow paused
    /// time too. To test clock skew, add an offset. Sessions and locks use a monotonic clock, and
    /// are not affected.
    ///
    /// Inside `zk_server_lite::run_seeded`, the default is that test's clock.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let server = zk_server_lite::ZkServer::start().await?;
    /// let client = zk_client::Client::builder(server.connect_string())?
    ///     .connector(server.connector())
    ///     .wall_clock(server.wall_clock())
    ///     .connect()
    ///     .await?;
    /// # client.close().await?;
    /// # Ok(()) }
    /// ```
    pub fn wall_clock(mut self, now: impl Fn() -> SystemTime + Send + Sync + 'static) -> Self {
        self.wall_clock = Some(WallClock::new(now));
        self
    }
}

impl Client {
    /// Returns the time on this client's wall clock, which its queues and jobs use.
    ///
    /// This is [`SystemTime::now`], unless a test has [replaced](ClientBuilder::wall_clock) the
    /// clock. Compute due times from it, so that your code also works on paused time. It does not
    /// contact a server.
    pub fn wall_time(&self) -> SystemTime {
        self.shared().wall_clock.now()
    }
}

/// Returns the wall clock to use unless another one is configured.
pub fn default_wall_clock() -> WallClock {
    zk_seed::wall_clock().unwrap_or_else(|| WallClock::new(SystemTime::now))
}
