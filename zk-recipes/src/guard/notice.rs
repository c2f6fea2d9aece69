//! Advance notice of the safety deadline, for work that takes time to stop.

use std::time::Duration;

use tokio::task::coop;
use zk_client::__private::ClientExt as _;

use super::ownership::Guard;
use crate::error::{Error, ErrorKind, LockError};

/// Limits a margin to this fraction of the session timeout.
///
/// A healthy connection keeps a third of the timeout in reserve. The difference leaves time for the
/// commits that extend the deadline.
const MARGIN_DIVISOR: u32 = 4;

impl Guard {
    /// Waits until the [safety deadline](Self::safe_for) is at most `margin` away, or the guard is
    /// lost or released.
    ///
    /// Use it for work that dropping a future does not stop, such as a child process or a primary
    /// database, and choose a `margin` that covers the time to stop it. Keep the guard until the
    /// work has stopped, and do not wait inside [`run`](Self::run), [`spawn`](Self::spawn) or a
    /// selector's job, which are canceled. The [guide] has the other rules.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/primary")?;
    /// # async fn stop_database() {}
    /// # let shutdown = async {};
    /// use std::time::Duration;
    ///
    /// let guard = mutex.acquire().await?;
    /// // If another task closes the client, keep the session until the database has stopped.
    /// let open = guard.client().defer_close();
    /// let result = tokio::select! {
    ///     result = guard.expiring(Duration::from_secs(2)) => result,
    ///     () = shutdown => Ok(()),
    /// };
    /// // Stop it after an error too, because `?` would release the lock.
    /// stop_database().await;
    /// drop(open);
    /// result?;
    /// guard.release().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// A guard can be lost without warning, as when its node is deleted, so check
    /// [`state`](Self::state) before you rely on the margin. For a multi-lock, the earliest
    /// deadline counts. After a machine resumes from a suspend, the deadline is checked within
    /// 250 ms.
    ///
    /// The wait sends no request and changes no state: the guard stays held if its session
    /// recovers. The future neither borrows the guard nor keeps the lock.
    ///
    /// # Errors
    ///
    /// Fails at once with [`MarginTooLong`](LockError::MarginTooLong) if `margin` exceeds a quarter
    /// of the [negotiated session timeout](zk_client::Client::session_timeout), which a healthy
    /// connection could not keep. If a multi-lock's sessions or a session's servers have different
    /// timeouts, the shortest counts.
    ///
    /// # Panics
    ///
    /// Panics unless polled within a tokio runtime that has timers enabled.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    ///
    #[doc = concat!("[guide]: ", env!("CARGO_PKG_REPOSITORY"), "/blob/v", env!("CARGO_PKG_VERSION"), "/docs/sessions.md#guarding-something-outside-the-process")]
    pub fn expiring(
        &self,
        margin: Duration,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let checked = self.check_margin(margin);
        let watcher = self.watcher();
        async move {
            coop::consume_budget().await;
            checked?;
            watcher.expiring(margin).await;
            Ok(())
        }
    }

    /// Fails if a healthy connection could come within `margin` of the safety deadline.
    pub(crate) fn check_margin(&self, margin: Duration) -> Result<(), Error> {
        let session_timeout = self
            .holds()
            .map(|hold| hold.user_client().safety_timeout())
            .min()
            .expect("a guard holds at least one node");
        if margin <= session_timeout / MARGIN_DIVISOR {
            return Ok(());
        }
        let error = LockError::MarginTooLong {
            margin,
            session_timeout,
        };
        Err(Error::new(self.recipe_path(), ErrorKind::Lock(error)))
    }
}
