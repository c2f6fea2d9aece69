//! Configuration and startup of an in-process ensemble.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::ServerId;
use zk_zab::{QuorumConfig, Timeouts};

use super::ensemble::{MemberSlot, MemberState, ZkEnsemble};
use super::memory_transport::{MemberTransport, MemoryTransport};
use crate::config::ServerConfig;
use crate::net::client::accept::BoundPort;
use crate::runtime::quorum_peer::QuorumPeer;
use crate::server::{StartError, ZkServer, ZkServerBuilder};
use crate::storage::memory::MemoryDisk;
use crate::storage::{Disk, RealDisk, random_session_secret};

/// The data directory path for members that use in-memory storage.
const MEMORY_DATA_DIR: &str = "/zookeeper";

/// A builder for a [`ZkEnsemble`], created by [`ZkEnsemble::builder`].
///
/// By default, the ensemble has three members, and each member uses the same default settings as
/// [`ZkServer::builder`].
#[derive(Debug, Clone)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct ZkEnsembleBuilder {
    voters: usize,
    observers: usize,
    dir: Option<PathBuf>,
    server: ZkServerBuilder,
}

impl Default for ZkEnsembleBuilder {
    fn default() -> Self {
        Self {
            voters: 3,
            observers: 0,
            dir: None,
            server: ZkServer::builder(),
        }
    }
}

impl ZkEnsembleBuilder {
    /// Sets the number of voting members.
    ///
    /// Prefer an odd number. For example, an ensemble of four needs a larger quorum than an
    /// ensemble of three, but still tolerates only one failure.
    pub fn members(mut self, members: usize) -> Self {
        self.voters = members;
        self
    }

    /// Sets the number of additional, non-voting observers.
    ///
    /// Observers are indexed after the voting members.
    pub fn observers(mut self, observers: usize) -> Self {
        self.observers = observers;
        self
    }

    /// Stores the data under `dir` instead of in memory. The files use Apache ZooKeeper's on-disk
    /// formats.
    ///
    /// Each member uses a subdirectory named after its server id: `1` for member 0, `2` for member
    /// 1, and so on. To recover the data later, start a new ensemble with the same directory.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.dir = Some(dir.into());
        self
    }

    /// Sets the tick length (`tickTime`) for all members.
    pub fn tick_time(mut self, tick: Duration) -> Self {
        self.server = self.server.tick_time(tick);
        self
    }

    /// Requires mutual TLS on every member's client port. See [`ZkServerBuilder::tls`].
    ///
    /// [`ZkEnsemble::client_env`] returns the matching client settings.
    #[cfg(feature = "test-certs")]
    pub fn tls(mut self) -> Self {
        self.server = self.server.tls();
        self
    }

    /// Adds a DIGEST-MD5 user and requires SASL. See [`ZkServerBuilder::sasl_user`].
    pub fn sasl_user(
        mut self,
        user: impl Into<String>,
        password: impl Into<crate::Secret>,
    ) -> Self {
        self.server = self.server.sasl_user(user, password);
        self
    }

    /// Modifies the [`ServerConfig`] used by all members.
    ///
    /// Do not set the data directories here, since each member needs a separate one. Use
    /// [`data_dir`](Self::data_dir) instead.
    pub fn configure(mut self, change: impl FnOnce(&mut ServerConfig)) -> Self {
        self.server = self.server.configure(change);
        self
    }

    /// Starts the members and waits until all of them are serving clients.
    ///
    /// # Errors
    ///
    /// Returns an error if a port cannot be bound, a data directory is unusable, or
    /// [`configure`](Self::configure) was used to set a data directory.
    ///
    /// # Panics
    ///
    /// Panics if there are no voting members, or more than 255 members in total.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future stops all members.
    pub async fn start(self) -> Result<ZkEnsemble, StartError> {
        let total = self.voters + self.observers;
        assert!(
            self.voters > 0,
            "an ensemble needs at least one voting member"
        );
        assert!(
            total <= 255,
            "an ensemble is limited to 255 members because session ids store the server id in one \
             byte"
        );
        let ids: Vec<_> = (1..).map(ServerId).take(total).collect();
        let mut sets_directory = false;
        let mut server = self.server.configure(|config| {
            sets_directory = config.data_dir.is_some() || config.data_log_dir.is_some();
        });
        if sets_directory {
            let reason = "all members would share the same directory; use \
                `ZkEnsembleBuilder::data_dir` instead";
            let reason = io::Error::new(io::ErrorKind::InvalidInput, reason);
            return Err(StartError::system("use the directory set in `configure`")(
                reason,
            ));
        }
        let transport = Arc::new(MemoryTransport::new(ids.iter().copied()));
        let secret =
            random_session_secret().map_err(StartError::system("generate the session secret"))?;
        // Bind every port before starting any member, because each member's configuration lists all
        // client addresses.
        let mut ports = Vec::new();
        let mut config = String::new();
        for (index, id) in ids.iter().enumerate() {
            let port = server.bind_port()?;
            let address = port.as_ref().map(BoundPort::address).transpose();
            let address = address.map_err(StartError::system("get a member's client address"))?;
            let role = match index < self.voters {
                true => "participant",
                false => "observer",
            };
            // In-process members have no quorum or election ports.
            config += &format!("server.{}=127.0.0.1:0:0:{role}", id.0);
            if let Some(address) = address.flatten() {
                config += &format!(";{address}");
            }
            config += "\n";
            ports.push(port);
        }
        config += "version=0";
        let config = Bytes::from(config);
        let mut ensemble = ZkEnsemble {
            transport: Arc::clone(&transport),
            members: Vec::new(),
            test_security: server.prepare_security()?,
        };
        for ((index, id), port) in ids.iter().enumerate().zip(ports) {
            let storage = MemberStorage {
                dir: self.dir.as_ref().map(|dir| dir.join(id.0.to_string())),
            };
            let peer = QuorumPeer {
                transport: Arc::new(MemberTransport {
                    transport: Arc::clone(&transport),
                    index,
                }),
                id: *id,
                quorum_config: QuorumConfig::majority(ids[..self.voters].iter().copied()),
                config_text: config.clone(),
                timeouts: Timeouts::new(server.tick(), 10, 5),
                secret: Some(secret.clone()),
            };
            let dir = storage
                .dir
                .clone()
                .unwrap_or_else(|| MEMORY_DATA_DIR.into());
            let builder = server.clone().data_dir(dir).configure(|config| {
                if self.dir.is_none() {
                    // Preallocation has no benefit on an in-memory disk.
                    config.pre_alloc_kb = 0;
                }
            });
            let server = builder.start_member(peer, storage.new_disk(), port).await?;
            ensemble.members.push(MemberSlot {
                address: server.addr(),
                current: server.current(),
                state: MemberState::Running(server),
                storage,
            });
        }
        ensemble.wait_until_serving().await;
        Ok(ensemble)
    }
}

/// The location of a member's data, either a real directory or an in-memory disk.
#[derive(Debug)]
pub(super) struct MemberStorage {
    dir: Option<PathBuf>,
}

impl MemberStorage {
    fn new_disk(&self) -> Arc<dyn Disk> {
        match &self.dir {
            Some(_) => Arc::new(RealDisk),
            None => Arc::new(MemoryDisk::new()),
        }
    }

    /// Deletes the member's data and returns the [`Disk`] to use when the member restarts.
    pub(super) fn wipe(&self) -> io::Result<Arc<dyn Disk>> {
        if let Some(dir) = &self.dir
            && dir.exists()
        {
            std::fs::remove_dir_all(dir)?;
        }
        Ok(self.new_disk())
    }
}
