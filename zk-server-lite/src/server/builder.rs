//! The options of a server.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::in_process::CurrentServer;
use super::{StartError, ZkServer, launch};
use crate::Secret;
use crate::config::{ServerConfig, Whitelist};
use crate::ensemble::QuorumPeer;
use crate::net::accept::BoundPort;
use crate::storage::{Disk, RealDisk};

/// Options of a [`ZkServer`], from [`ZkServer::builder`].
///
/// The defaults suit a test: all data is in memory, the port is any free one of the loopback address, a tick takes 500 ms, one
/// address may have any number of connections, and all four-letter words are answered. Everything else is as in Apache ZooKeeper.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// use std::time::Duration;
/// use zk_server_lite::ZkServer;
///
/// let server = ZkServer::builder()
///     .tick_time(Duration::from_millis(100)) // so that sessions can have a timeout of 200 ms
///     .ttl_nodes(true)
///     .configure(|config| config.enforce_quota = true)
///     .start()
///     .await?;
/// # drop(server);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
#[must_use = "a builder starts nothing"]
pub struct ZkServerBuilder {
    config: ServerConfig,
    disk: Arc<dyn Disk>,
}

impl Default for ZkServerBuilder {
    fn default() -> Self {
        let config = ServerConfig {
            client_address: Some(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0)),
            tick_ms: 500,
            max_client_cnxns: 0,
            four_letter_words: Whitelist::All,
            ..ServerConfig::default()
        };
        Self::from_config(config)
    }
}

impl ZkServerBuilder {
    /// Keeps the data in this directory, in the formats of Apache ZooKeeper. It is created if it does not exist. Default: the data is
    /// in memory.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.config.data_dir = Some(dir.into());
        self
    }

    /// Keeps the transaction log in another directory than the snapshots.
    pub fn data_log_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.config.data_log_dir = Some(dir.into());
        self
    }

    /// Whether a transaction is forced to the disk before it is answered (`forceSync`). Default: yes.
    pub fn force_sync(mut self, enabled: bool) -> Self {
        self.config.force_sync = enabled;
        self
    }

    /// The address at which clients connect. Port 0 stands for any free port.
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.config.client_address = Some(address);
        self
    }

    /// Opens no port. Clients connect inside the process, with [`ZkServer::connector`].
    pub fn no_port(mut self) -> Self {
        self.config.client_address = None;
        self
    }

    /// The length of a tick (`tickTime`), in whole milliseconds. Sessions end at ticks only, and their timeouts are from 2 to 20 ticks
    /// long unless [`session_timeouts`](Self::session_timeouts) says otherwise.
    pub fn tick_time(mut self, tick: Duration) -> Self {
        self.config.tick_ms = u32::try_from(tick.as_millis()).unwrap_or(u32::MAX).max(1);
        self
    }

    /// The shortest and the longest session timeout. A client that asks for another one gets the nearest of the two.
    pub fn session_timeouts(mut self, min: Duration, max: Duration) -> Self {
        let ms = |duration: Duration| i32::try_from(duration.as_millis()).unwrap_or(i32::MAX);
        self.config.min_session_timeout = Some(ms(min));
        self.config.max_session_timeout = Some(ms(max));
        self
    }

    /// Whether nodes can have a time to live (`extendedTypesEnabled`). Default: no, as in Apache ZooKeeper, so that a service that needs
    /// them fails in its tests and not in production.
    pub fn ttl_nodes(mut self, enabled: bool) -> Self {
        self.config.extended_types = enabled;
        self
    }

    /// The super user, as `user:base64(sha1(user:password))` (`DigestAuthenticationProvider.superDigest`).
    pub fn super_digest(mut self, digest: impl Into<Secret>) -> Self {
        self.config.super_digest = Some(digest.into());
        self
    }

    /// Changes any other setting, by its field in [`ServerConfig`].
    pub fn configure(mut self, change: impl FnOnce(&mut ServerConfig)) -> Self {
        change(&mut self.config);
        self
    }

    /// Options that are exactly this configuration, such as one from a [`zoo.cfg`](crate::zoo_cfg).
    pub fn from_config(config: ServerConfig) -> Self {
        Self {
            config,
            disk: Arc::new(RealDisk),
        }
    }

    /// Keeps the data directory on a simulated disk that can fail, for this crate's tests. Only the directory's lock is a real file.
    #[cfg(feature = "unstable-internals")]
    pub fn on_disk(mut self, disk: Arc<dyn Disk>) -> Self {
        self.disk = disk;
        self
    }

    /// The length of a tick.
    pub(crate) fn tick(&self) -> Duration {
        Duration::from_millis(u64::from(self.config.tick_ms))
    }

    /// The port of a server with these options, for whoever has to know it before the server starts; `None` if it has none.
    pub(crate) fn bind_port(&self) -> Result<Option<BoundPort>, StartError> {
        let Some(address) = self.config.client_address else {
            return Ok(None);
        };
        let port = BoundPort::bind(address).map_err(Arc::new);
        port.map(Some)
            .map_err(|reason| StartError::Listen { address, reason })
    }

    /// Starts a member of an ensemble, with its files on that disk.
    pub(crate) async fn start_member(
        self,
        peer: QuorumPeer,
        disk: Arc<dyn Disk>,
        port: Option<BoundPort>,
    ) -> Result<ZkServer, StartError> {
        let current = CurrentServer::default();
        launch::launch(self.config, port, disk, None, Some(Box::new(peer)), current).await
    }

    /// Starts the server. When this returns, clients can connect.
    ///
    /// # Errors
    /// When the address cannot be had or the data directory cannot be used.
    ///
    /// # Cancellation
    /// Safe: if the future is dropped, the server stops as soon as it has started.
    pub async fn start(self) -> Result<ZkServer, StartError> {
        let min_timeout_ms = i64::from(self.config.min_timeout_ms());
        if self.config.ensemble.is_some() && min_timeout_ms < 2 * i64::from(self.config.tick_ms) {
            tracing::warn!(
                "minSessionTimeout is less than two ticks: with such a short session, a lock holder \
                 in a partition may overlap with the next holder"
            );
        }
        let peer = match &self.config.ensemble {
            Some(_) if self.config.data_dir.is_none() => {
                let reason = "a member needs a data directory: its numbers must not be forgotten";
                let reason = std::io::Error::new(std::io::ErrorKind::InvalidInput, reason);
                return Err(StartError::system("be a member of an ensemble")(reason));
            }
            Some(ensemble) => Some(Box::new(QuorumPeer::from_config(
                ensemble,
                self.tick(),
                self.config.max_txn_bytes(),
            )?)),
            None => None,
        };
        launch::launch(
            self.config,
            None,
            self.disk,
            None,
            peer,
            CurrentServer::default(),
        )
        .await
    }
}
