//! The options of an ensemble, and its start.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::ServerId;
use zk_zab::{QuorumConfig, Timeouts};

use super::memory_transport::{MemberTransport, MemoryTransport};
use super::quorum_peer::QuorumPeer;
use super::{MemberSlot, MemberState, ZkEnsemble};
use crate::config::ServerConfig;
use crate::net::accept::BoundPort;
use crate::server::{StartError, ZkServer, ZkServerBuilder};
use crate::storage::memory::MemoryDisk;
use crate::storage::{Disk, RealDisk, random_session_secret};

/// Where a member has its files on a disk in memory.
const MEMORY_DATA_DIR: &str = "/zookeeper";

/// Options of a [`ZkEnsemble`], from [`ZkEnsemble::builder`].
///
/// The defaults are three members with the defaults of [`ZkServer::builder`].
#[derive(Debug, Clone)]
#[must_use = "a builder starts nothing"]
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
    /// How many members vote. With an even number one more has to run than with one less.
    pub fn members(mut self, members: usize) -> Self {
        self.voters = members;
        self
    }

    /// How many more members only learn what the others agree on. They have the last numbers.
    pub fn observers(mut self, observers: usize) -> Self {
        self.observers = observers;
        self
    }

    /// Keeps the data below this directory, in the formats of Apache ZooKeeper. Each member has a directory of its own there: member 0 has
    /// `1`, member 1 has `2`. An ensemble that is started on the same directory later has the data. Default: in memory.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.dir = Some(dir.into());
        self
    }

    /// The length of a tick (`tickTime`) of all members.
    pub fn tick_time(mut self, tick: Duration) -> Self {
        self.server = self.server.tick_time(tick);
        self
    }

    /// Changes any other setting of all members, by its field in [`ServerConfig`]. Directories cannot be set there, since each member has its own: see
    /// [`data_dir`](Self::data_dir).
    pub fn configure(mut self, change: impl FnOnce(&mut ServerConfig)) -> Self {
        self.server = self.server.configure(change);
        self
    }

    /// Starts the members, and waits until all of them serve clients.
    ///
    /// # Errors
    /// When an address cannot be had or a data directory cannot be used, or when [`configure`](Self::configure) has set one.
    ///
    /// # Panics
    /// When there is no member that votes, or there are more than 255.
    ///
    /// # Cancellation
    /// Safe: if the future is dropped, all members stop.
    pub async fn start(self) -> Result<ZkEnsemble, StartError> {
        let total = self.voters + self.observers;
        assert!(self.voters > 0, "an ensemble needs a member that votes");
        assert!(
            total <= 255,
            "the ids of sessions have one byte for the member"
        );
        let ids: Vec<_> = (1..).map(ServerId).take(total).collect();
        let mut sets_directory = false;
        let server = self.server.configure(|config| {
            sets_directory = config.data_dir.is_some() || config.data_log_dir.is_some();
        });
        if sets_directory {
            let reason = "all would have the same: use `ZkEnsembleBuilder::data_dir`";
            let reason = io::Error::new(io::ErrorKind::InvalidInput, reason);
            return Err(StartError::system("give the members this directory")(
                reason,
            ));
        }
        let transport = Arc::new(MemoryTransport::new(ids.iter().copied()));
        let secret = random_session_secret().map_err(StartError::system("get randomness"))?;
        // All ports before any member: each of them shows where all are.
        let mut ports = Vec::new();
        let mut config = String::new();
        for (index, id) in ids.iter().enumerate() {
            let port = server.bind_port()?;
            let address = port.as_ref().map(BoundPort::address).transpose();
            let address = address.map_err(StartError::system("learn the port of a member"))?;
            let role = match index < self.voters {
                true => "participant",
                false => "observer",
            };
            // In one process members have no ports for each other.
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
                timeouts: Timeouts {
                    tick_time: server.tick(),
                    init_limit: 10,
                    sync_limit: 5,
                },
                secret: Some(secret.clone()),
            };
            let dir = storage
                .dir
                .clone()
                .unwrap_or_else(|| MEMORY_DATA_DIR.into());
            let builder = server.clone().data_dir(dir).configure(|config| {
                if self.dir.is_none() {
                    // There is nothing to be gained by it in memory.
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

/// Where a member's data is: a directory, or a disk in memory.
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

    /// Removes the data.
    pub(super) fn wipe(&self) -> io::Result<Arc<dyn Disk>> {
        if let Some(dir) = &self.dir
            && dir.exists()
        {
            std::fs::remove_dir_all(dir)?;
        }
        Ok(self.new_disk())
    }
}
