//! A stopped server and the state needed to restart it.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use super::launch::Launch;
use super::{StartError, ZkServer};
use crate::runtime::closed_port::ClosedPort;
use crate::runtime::shutdown::Failure;
use crate::storage::format::Disk;

/// A stopped server that can be restarted with the same data and port.
///
/// Its client and HTTP ports stay reserved until this value is dropped. They reset every
/// connection, so a TCP connect may succeed, but no data is ever exchanged.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// use zk_server_lite::ZkServer;
///
/// let server = ZkServer::start().await?;
/// let address = server.addr();
/// let stopped = server.stop().await;
/// // Check here how your service behaves during the outage.
/// let server = stopped.restart().await?;
/// assert_eq!(server.addr(), address);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct StoppedServer {
    pub(super) launch: Launch,
    pub(super) ports: Vec<(SocketAddr, ClosedPort)>,
    pub(super) failure: Option<Failure>,
}

/// The `Debug` output omits the data tree, because it contains ACLs and client data.
impl fmt::Debug for StoppedServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoppedServer")
            .field("config", &self.launch.config)
            .field("failure", &self.failure)
            .finish_non_exhaustive()
    }
}

impl StoppedServer {
    /// Returns the error that caused the server to fail, or `None` if it had not failed before it
    /// was stopped.
    #[must_use]
    pub fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    /// Replaces the disk that the server will load its data from when it restarts.
    pub(crate) fn replace_disk(&mut self, disk: Arc<dyn Disk>) {
        self.launch.disk = disk;
    }

    /// Sets the configuration that a member restarts with, unless its disk has a later one.
    pub(crate) fn replace_membership(&mut self, mut membership: zk_zab::Membership) {
        membership.pending = None;
        if let Some(peer) = &mut self.launch.peer {
            peer.membership = membership;
        }
    }

    /// Restarts the server on the same port with the same data.
    ///
    /// Existing sessions are preserved, and their expiry timers are reset.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`ZkServerBuilder::start`](super::ZkServerBuilder::start), or
    /// if another socket has taken the port.
    ///
    /// # Cancellation
    ///
    /// Same as for [`ZkServerBuilder::start`](super::ZkServerBuilder::start): if the future is
    /// dropped, the server stops as soon as it has finished starting.
    pub async fn restart(mut self) -> Result<ZkServer, StartError> {
        let reopen = |(address, mut port): (_, ClosedPort)| Some((address, port.reopen()?));
        self.launch.ports = self.ports.into_iter().filter_map(reopen).collect();
        self.launch.start().await
    }
}
