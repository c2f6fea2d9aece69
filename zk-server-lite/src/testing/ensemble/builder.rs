//! Configuration and startup of an in-process ensemble.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use zk_zab::{MemberConfig, Membership, QuorumConfig, Timeouts};

use super::{MemberSlot, MemberState, ZkEnsemble};
use crate::Secret;
use crate::config::{ServerConfig, TlsMode};
use crate::net::client::accept::connectable;
use crate::runtime::clock::TimeSource;
use crate::runtime::quorum_peer::QuorumPeer;
use crate::server::{StartError, ZkServer, ZkServerBuilder, placeholder_address};
use crate::storage::format::memory::MemoryDisk;
use crate::storage::format::{Disk, RealDisk, random_session_secret};
use crate::testing::memory_transport::{MemberTransport, MemoryTransport, server_id};

/// The data directory path for members that use in-memory storage.
const MEMORY_DATA_DIR: &str = "/zookeeper";

/// The values of `initLimit` and `syncLimit` in Apache ZooKeeper's `zoo_sample.cfg`.
const DEFAULT_INIT_LIMIT: u32 = 10;
const DEFAULT_SYNC_LIMIT: u32 = 5;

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
    init_limit: u32,
    sync_limit: u32,
    peer_timeout: Option<Duration>,
    server: ZkServerBuilder,
}

impl Default for ZkEnsembleBuilder {
    fn default() -> Self {
        Self {
            voters: 3,
            observers: 0,
            dir: None,
            init_limit: DEFAULT_INIT_LIMIT,
            sync_limit: DEFAULT_SYNC_LIMIT,
            peer_timeout: None,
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

    /// Allows membership changes (`reconfigEnabled`), down to a single voter.
    ///
    /// Use [`ZkEnsemble::add_member`] and [`ZkEnsemble::remove_member`]. As on a real ensemble, a
    /// client that sends `reconfig` itself needs write access to `/zookeeper/config`.
    pub fn reconfig_enabled(self) -> Self {
        self.configure(|config| {
            (config.reconfig_enabled, config.standalone_enabled) = (true, false)
        })
    }

    /// Gives each member an AdminServer and a metrics endpoint on free loopback ports.
    ///
    /// See [`ZkServer::admin_addr`](crate::ZkServer::admin_addr) and
    /// [`ZkServer::metrics_addr`](crate::ZkServer::metrics_addr).
    #[cfg(feature = "http")]
    pub fn http(self) -> Self {
        let address = Some((std::net::Ipv4Addr::LOCALHOST, 0).into());
        self.configure(|config| {
            config.http.admin_address = address;
            config.http.metrics_address = address;
        })
    }

    /// Sets the tick length (`tickTime`) for all members. Defaults to 500 ms.
    ///
    /// Production ensembles typically use two seconds. Session timeouts are limited to between 2
    /// and 20 ticks.
    pub fn tick_time(mut self, tick: Duration) -> Self {
        self.server = self.server.tick_time(tick);
        self
    }

    /// Sets how many ticks a new leader and its followers wait for each other to connect and sync
    /// (`initLimit`). Defaults to 10.
    pub fn init_limit(mut self, ticks: u32) -> Self {
        self.init_limit = ticks;
        self
    }

    /// Sets how many ticks a leader and a follower wait for each other once they serve clients
    /// (`syncLimit`). Defaults to 5.
    ///
    /// If the leader is paused or partitioned, nothing commits for about this long. Use your
    /// production ensemble's value and [tick](Self::tick_time), because that pause decides whether
    /// lock holders can keep working.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use zk_server_lite::ZkEnsemble;
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let builder = ZkEnsemble::builder().tick_time(Duration::from_secs(2));
    /// let ensemble = builder.init_limit(10).sync_limit(5).start().await?;
    /// let leader = ensemble.wait_for_leader().await;
    ///
    /// ensemble.pause(leader);
    /// tokio::time::sleep(Duration::from_secs(8)).await;
    /// assert_eq!(ensemble.leader(), Some(leader));
    /// tokio::time::sleep(Duration::from_secs(4)).await;
    /// assert_ne!(ensemble.wait_for_leader().await, leader);
    /// # Ok(())
    /// # }
    /// ```
    pub fn sync_limit(mut self, ticks: u32) -> Self {
        self.sync_limit = ticks;
        self
    }

    /// Uses the timing of `zk-server`, whose members give up on a silent leader after 1.2 seconds.
    ///
    /// By default, they wait for [`syncLimit`](Self::sync_limit), as Apache ZooKeeper does. Use this
    /// if you deploy on `zk-server`, or to shorten a test on real time. A test that passes with it
    /// may fail on Apache ZooKeeper.
    pub fn fast_failover(mut self) -> Self {
        self.peer_timeout = Some(Timeouts::DEFAULT_PEER_TIMEOUT);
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
    pub fn sasl_user(mut self, user: impl Into<String>, password: impl Into<Secret>) -> Self {
        self.server = self.server.sasl_user(user, password);
        self
    }

    /// Leaves the process's soft limit on open files as it is. See
    /// [`ZkServerBuilder::keep_open_file_limit`].
    pub fn keep_open_file_limit(mut self) -> Self {
        self.server = self.server.keep_open_file_limit();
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
    /// [`configure`](Self::configure) was used to set a data directory. On
    /// [paused time](ZkEnsemble#paused-time), also fails if a setting needs real time.
    ///
    /// # Panics
    ///
    /// Panics if there are no voting members or more than 255 members in total, or if `initLimit`
    /// or `syncLimit` is zero.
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
        assert!(
            self.init_limit > 0 && self.sync_limit > 0,
            "`init_limit` and `sync_limit` must be at least one tick"
        );
        let timeouts = Timeouts {
            peer_timeout: self.peer_timeout,
            ..Timeouts::new(self.server.tick(), self.init_limit, self.sync_limit)
        };
        let (mut sets_directory, mut reconfig_enabled) = (false, false);
        let mut server = self.server.configure(|config| {
            sets_directory = config.data_dir.is_some() || config.data_log_dir.is_some();
            reconfig_enabled = config.reconfig_enabled;
        });
        if sets_directory {
            let reason = "all members would share the same directory; use \
                `ZkEnsembleBuilder::data_dir` instead";
            let reason = io::Error::new(io::ErrorKind::InvalidInput, reason);
            return Err(StartError::system("use the directory set in `configure`")(
                reason,
            ));
        }
        server.prepare_open_file_limit();
        let secret =
            random_session_secret().map_err(StartError::system("generate the session secret"))?;
        let time = TimeSource::current();
        let mut ensemble = ZkEnsemble {
            transport: Arc::new(MemoryTransport::new(time.clone())),
            members: Vec::new(),
            servers: Arc::default(),
            credentials: server.prepare_security()?,
            template: Box::new(MemberTemplate {
                server,
                dir: self.dir,
                secret,
                time,
                timeouts,
                reconfig_enabled,
            }),
        };
        // Bind every port before starting any member, because each member's configuration lists all
        // client addresses.
        let reserved = (0..total).map(|index| ensemble.reserve(index, index >= self.voters));
        let (lines, ports): (Vec<_>, Vec<_>) = reserved.collect::<Result<_, _>>()?;
        let config = QuorumConfig::new(lines, BTreeMap::new(), &BTreeMap::new());
        let mut membership = Membership::from(config.expect("there is a voter"));
        membership.reconfig_enabled = reconfig_enabled;
        // If only some members have data, the others have lost theirs.
        let is_new = !(0..total).any(|index| ensemble.template.has_data(index));
        for port in ports {
            ensemble
                .start_next(membership.clone(), port, is_new)
                .await?;
        }
        ensemble.wait_until_serving().await;
        Ok(ensemble)
    }
}

/// The settings from which every member is started.
#[derive(Debug)]
pub(super) struct MemberTemplate {
    server: ZkServerBuilder,
    dir: Option<PathBuf>,
    secret: Secret,
    pub(super) time: TimeSource,
    timeouts: Timeouts,
    pub(super) reconfig_enabled: bool,
}

impl MemberTemplate {
    /// Returns the data directory of the member at `index`, unless the data is in memory.
    fn member_dir(&self, index: usize) -> Option<PathBuf> {
        let dir = self.dir.as_ref()?;
        Some(dir.join(server_id(index).to_string()))
    }

    /// Returns whether an earlier ensemble has left a directory for the member at `index`.
    pub(super) fn has_data(&self, index: usize) -> bool {
        self.member_dir(index).is_some_and(|dir| dir.exists())
    }
}

impl ZkEnsemble {
    /// Binds the client port of the member at `index`, and returns it with the member's line.
    pub(super) fn reserve(
        &self,
        index: usize,
        is_observer: bool,
    ) -> Result<(MemberConfig, Option<TcpListener>), StartError> {
        // In-process members have no quorum or election ports.
        let mut line = MemberConfig::without_ports(server_id(index));
        line.is_observer = is_observer;
        if self.template.time.is_paused() {
            let address = self.template.server.config.client_address;
            line.client_address = address.map(|_| placeholder_address(Some(line.id)));
            return Ok((line, None));
        }
        let port = self.template.server.bind_port()?;
        let address = port.as_ref().map(TcpListener::local_addr).transpose();
        let address = address.map_err(StartError::system("get a member's client address"))?;
        let address = address
            .map(connectable)
            .map(|address| (address.ip().to_string(), address.port()));
        if self.template.server.config.security.client_tls == TlsMode::Required {
            line.secure_client_address = address;
        } else {
            line.client_address = address;
        }
        Ok((line, port))
    }

    /// Starts the member with the next index. It is new if it has never had any data.
    pub(super) async fn start_next(
        &mut self,
        membership: Membership,
        port: Option<TcpListener>,
        is_new: bool,
    ) -> Result<(), StartError> {
        let (index, template) = (self.members.len(), &self.template);
        let id = server_id(index);
        self.transport.add_member(index);
        let storage = MemberStorage {
            dir: template.member_dir(index),
        };
        (storage.remove_config()).map_err(StartError::system("remove an earlier configuration"))?;
        let peer = QuorumPeer {
            transport: Arc::new(MemberTransport {
                transport: Arc::clone(&self.transport),
                index,
            }),
            id,
            membership,
            timeouts: template.timeouts,
            secret: Some(template.secret.clone()),
            is_known_new: is_new,
        };
        let dir = (storage.dir.clone()).unwrap_or_else(|| MEMORY_DATA_DIR.into());
        let builder = template.server.clone().data_dir(dir).configure(|config| {
            if storage.dir.is_none() {
                // Preallocation has no benefit on an in-memory disk.
                config.pre_alloc_kb = 0;
            }
        });
        let server = builder.start_member(peer, storage.new_disk(), port, template.time.clone());
        let server = server.await?;
        let address = server.connect_string();
        (self.servers.lock()).push((address.clone(), server.current()));
        self.members.push(MemberSlot {
            is_listed: !address.is_empty(),
            state: MemberState::Running(server),
            storage,
        });
        Ok(())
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

    /// Deletes the configuration of an earlier ensemble, which lists other client ports.
    fn remove_config(&self) -> io::Result<()> {
        let files = self
            .dir
            .iter()
            .flat_map(|dir| ["zoo.cfg", "zoo.cfg.dynamic.next"].map(|name| dir.join(name)));
        files
            .filter(|file| file.exists())
            .try_for_each(std::fs::remove_file)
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
