//! A server that was stopped, with everything that it needs to start again.

use std::fmt;
use std::sync::Arc;

use super::in_process::CurrentServer;
use super::{StartError, ZkServer, launch};
use crate::Secret;
use crate::config::ServerConfig;
use crate::driver::shutdown::Failure;
use crate::ensemble::QuorumPeer;
use crate::net::accept::BoundPort;
use crate::pipeline::Database;
use crate::storage::Disk;

/// A server that was stopped. It can be started again, with its data and on the same port, which belongs to it until this value is dropped.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// use zk_server_lite::ZkServer;
///
/// let server = ZkServer::start().await?;
/// let address = server.addr();
/// let stopped = server.stop().await;
/// // … what does your service do meanwhile? …
/// let server = stopped.restart().await?;
/// assert_eq!(server.addr(), address);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct StoppedServer {
    pub(super) config: ServerConfig,
    /// `None` if it had none, or somebody was quicker; a restart tries again.
    pub(super) port: Option<BoundPort>,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) memory_state: Option<MemoryState>,
    pub(super) failure: Option<Failure>,
    pub(super) peer: Option<Box<QuorumPeer>>,
    /// Clients that were connected through it come back to the next server.
    pub(super) current: CurrentServer,
}

/// Omits the data, which includes ACLs and whatever clients have stored.
impl fmt::Debug for StoppedServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoppedServer")
            .field("config", &self.config)
            .field("failure", &self.failure)
            .finish_non_exhaustive()
    }
}

impl StoppedServer {
    /// Why the server had ended by itself before it was stopped; `None` if it had not.
    #[must_use]
    pub fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    /// The next start finds what is on this disk.
    pub(crate) fn replace_disk(&mut self, disk: Arc<dyn Disk>) {
        self.disk = disk;
    }

    /// Starts the server again on the same port, with the same data. The sessions of its clients go on, and each can be silent for its
    /// full timeout from now on.
    ///
    /// # Errors
    /// As [`ZkServerBuilder::start`](super::ZkServerBuilder::start); also when somebody took the port.
    ///
    /// # Cancellation
    /// As [`ZkServerBuilder::start`](super::ZkServerBuilder::start).
    pub async fn restart(self) -> Result<ZkServer, StartError> {
        launch::launch(
            self.config,
            self.port,
            self.disk,
            self.memory_state,
            self.peer,
            self.current,
        )
        .await
    }
}

/// The state of a server without a data directory, for the next start.
#[derive(Debug)]
pub(super) struct MemoryState {
    pub(super) database: Database,
    pub(super) secret: Secret,
}
