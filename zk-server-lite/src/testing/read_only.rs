//! Test support for read-only mode.

use super::ZkEnsembleBuilder;
use crate::server::ZkServer;

impl ZkEnsembleBuilder {
    /// Lets a member that has had no leader for two seconds serve read-only clients.
    ///
    /// See [`ServerConfig::read_only_mode`](crate::ServerConfig::read_only_mode). Such a member
    /// does not count as serving in [`wait_until_serving`](super::ZkEnsemble::wait_until_serving).
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// use zk_server_lite::ZkEnsemble;
    ///
    /// let ensemble = ZkEnsemble::builder().fast_failover().read_only_mode().start().await?;
    /// ensemble.partition(&[&[0], &[1, 2]]);
    /// let isolated = ensemble.member(0).expect("member 0 is running");
    /// isolated.wait_read_only().await;
    /// println!("read-only clients can connect to {}", isolated.connect_string());
    ///
    /// ensemble.heal();
    /// ensemble.wait_until_serving().await;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn read_only_mode(self) -> Self {
        self.configure(|config| config.read_only_mode = true)
    }
}

impl ZkServer {
    /// Waits until this member serves read-only clients.
    ///
    /// Never completes unless [read-only mode](ZkEnsembleBuilder::read_only_mode) is enabled and
    /// the member loses its quorum.
    ///
    /// # Panics
    ///
    /// Panics if the caller and the server use [different clocks](Self#paused-time).
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future has no effect on the server.
    pub async fn wait_read_only(&self) {
        self.shared().clock.source.assert_caller();
        let Some(quorum) = &self.shared().quorum else {
            return std::future::pending().await;
        };
        let mut changes = quorum.is_read_only.subscribe();
        // The server owns the sender, so the channel cannot close.
        let _ = changes.wait_for(|is_read_only| *is_read_only).await;
    }
}
