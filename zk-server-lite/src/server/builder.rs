//! The builder for [`ZkServer`].

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::launch::{ClientCredentials, Launch};
use super::member::{check_addresses, tcp_peer};
use super::{StartError, ZkServer};
use crate::Secret;
use crate::config::{ServerConfig, Whitelist, with_port};
use crate::net::client::accept;
use crate::net::client::auth::Authenticator;
use crate::runtime::clock::TimeSource;
use crate::runtime::quorum_peer::QuorumPeer;
use crate::storage::format::{DataDir, Disk, RealDisk};
use crate::storage::store::check_not_member;
use crate::sys;

/// A builder for a [`ZkServer`], created by [`ZkServer::builder`].
///
/// The defaults are suited to tests: data is kept in memory, the server listens on a free loopback
/// port, the tick time is 500 ms, connections per address are unlimited, and all four-letter words
/// are enabled. All other settings default to the same values as in Apache ZooKeeper.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// use std::time::Duration;
/// use zk_server_lite::ZkServer;
///
/// let server = ZkServer::builder()
///     .tick_time(Duration::from_millis(100)) // allows session timeouts down to 200 ms
///     .ttl_nodes()
///     .configure(|config| config.enforce_quota = true)
///     .start()
///     .await?;
/// # drop(server);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct ZkServerBuilder {
    pub(crate) config: ServerConfig,
    disk: Arc<dyn Disk>,
    raise_open_file_limit: bool,
    pub(crate) credentials: ClientCredentials,
    pub(crate) setup: Option<Setup>,
}

/// A part of the configuration that can fail, and so is deferred until the server starts.
type Setup = fn(&mut ZkServerBuilder) -> Result<(), StartError>;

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
    /// Stores the data in `dir`, using Apache ZooKeeper's on-disk formats.
    ///
    /// The directory is created if it does not exist. By default, data is kept in memory only.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.config.data_dir = Some(dir.into());
        self
    }

    /// Stores the transaction log in `dir`, separately from the snapshots.
    pub fn data_log_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.config.data_log_dir = Some(dir.into());
        self
    }

    /// Sends each reply without waiting for its transaction to be fsynced (`forceSync=no`).
    pub fn without_force_sync(mut self) -> Self {
        self.config.force_sync = false;
        self
    }

    /// Sets the address to listen on for client connections.
    ///
    /// Port 0 selects a free port.
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.config.client_address = Some(address);
        self
    }

    /// Serves the AdminServer's commands and the health probes on `address`.
    ///
    /// Port 0 selects a free port, which [`ZkServer::admin_addr`] returns.
    #[cfg(feature = "http")]
    pub fn admin_server(mut self, address: SocketAddr) -> Self {
        self.config.http.admin_address = Some(address);
        self
    }

    /// Serves Prometheus metrics and the health probes on `address`.
    ///
    /// Port 0 selects a free port, which [`ZkServer::metrics_addr`] returns.
    #[cfg(feature = "http")]
    pub fn metrics_server(mut self, address: SocketAddr) -> Self {
        self.config.http.metrics_address = Some(address);
        self
    }

    /// Disables the client port.
    ///
    /// Clients must then connect in-process with [`ZkServer::connector`].
    pub fn without_port(mut self) -> Self {
        self.config.client_address = None;
        self
    }

    /// Sets the tick length (`tickTime`), rounded down to whole milliseconds.
    ///
    /// Sessions expire only on tick boundaries. Session timeouts range from 2 to 20 ticks unless
    /// overridden with [`session_timeouts`](Self::session_timeouts).
    pub fn tick_time(mut self, tick: Duration) -> Self {
        self.config.tick_ms = u32::try_from(tick.as_millis()).unwrap_or(u32::MAX).max(1);
        self
    }

    /// Sets the minimum and maximum session timeout.
    ///
    /// The timeout that a client requests is clamped to this range.
    pub fn session_timeouts(mut self, min: Duration, max: Duration) -> Self {
        let ms = |duration: Duration| i32::try_from(duration.as_millis()).unwrap_or(i32::MAX);
        self.config.min_session_timeout = Some(ms(min));
        self.config.max_session_timeout = Some(ms(max));
        self
    }

    /// Enables TTL nodes (`extendedTypesEnabled`).
    ///
    /// TTL nodes are disabled by default, as in Apache ZooKeeper. This way, a service that needs
    /// them fails during testing rather than in production.
    pub fn ttl_nodes(mut self) -> Self {
        self.config.extended_types = true;
        self
    }

    /// Sets the superuser's digest (`DigestAuthenticationProvider.superDigest`).
    ///
    /// The format is `user:base64(sha1(user:password))`.
    pub fn super_digest(mut self, digest: impl Into<Secret>) -> Self {
        self.config.super_digest = Some(digest.into());
        self
    }

    /// Leaves the process's soft limit on open files as it is.
    ///
    /// By default, starting raises it to the hard limit, because macOS allows only 256 files, and
    /// each client in this process takes two. Child processes inherit the new limit, so call this
    /// if they use `select`.
    pub fn keep_open_file_limit(mut self) -> Self {
        self.raise_open_file_limit = false;
        self
    }

    /// Modifies the underlying [`ServerConfig`], for settings that have no builder method.
    pub fn configure(mut self, change: impl FnOnce(&mut ServerConfig)) -> Self {
        change(&mut self.config);
        self
    }

    /// Creates a builder from a complete configuration, such as one parsed from a
    /// [`zoo.cfg`](crate::zoo_cfg).
    ///
    /// The builder's test-oriented defaults are not applied.
    pub fn from_config(config: ServerConfig) -> Self {
        Self {
            config,
            disk: Arc::new(RealDisk),
            raise_open_file_limit: true,
            credentials: ClientCredentials::default(),
            setup: None,
        }
    }

    /// Stores the data directory on a simulated disk. This is used by this crate's fault injection
    /// tests.
    ///
    /// Only the directory's lock file is created on the real file system.
    #[cfg(feature = "unstable-internals")]
    #[doc(hidden)]
    pub fn on_disk(mut self, disk: Arc<dyn Disk>) -> Self {
        self.disk = disk;
        self
    }

    pub(crate) fn tick(&self) -> Duration {
        Duration::from_millis(u64::from(self.config.tick_ms))
    }

    pub(crate) fn prepare_open_file_limit(&self) {
        if self.raise_open_file_limit
            && let Err(error) = sys::raise_fd_limit()
        {
            tracing::warn!(%error, "failed to raise the open file limit");
        }
    }

    /// Binds the client port early, for callers that need the port number before the server starts.
    ///
    /// Returns `None` if the client port is disabled.
    pub(crate) fn bind_port(&self) -> Result<Option<TcpListener>, StartError> {
        let Some(address) = self.config.client_address else {
            return Ok(None);
        };
        let port = accept::listen(address, self.config.backlog);
        port.map(Some).map_err(StartError::listen(address))
    }

    /// Generates the certificates that [`start`](Self::start) would, so that clones share them.
    pub(crate) fn prepare_security(&mut self) -> Result<ClientCredentials, StartError> {
        if let Some(setup) = self.setup.take() {
            setup(self)?;
        }
        Ok(self.credentials.clone())
    }

    /// Refuses to start with a Kerberos configuration other than the one that the settings name.
    fn check_krb5_conf(&self) -> Result<(), StartError> {
        let security = &self.config.security;
        let Some(file) = &security.krb5_conf else {
            return Ok(());
        };
        let problem = match std::fs::File::open(file) {
            Err(error) => format!("failed to read {}: {error}", file.display()),
            Ok(_) if std::env::var_os("KRB5_CONFIG").is_some_and(|var| var == *file) => {
                return Ok(());
            }
            Ok(_) => "set the environment variable KRB5_CONFIG to the same file".to_owned(),
        };
        Err(StartError::Security(
            security.blame("java.security.krb5.conf", problem),
        ))
    }

    /// Starts an ensemble member that stores its files on `disk`.
    pub(crate) async fn start_member(
        self,
        peer: QuorumPeer,
        disk: Arc<dyn Disk>,
        port: Option<TcpListener>,
        time: TimeSource,
    ) -> Result<ZkServer, StartError> {
        let ports = self.config.client_address.zip(port).into_iter().collect();
        let launch = Launch::new(self.config, disk, Some(peer));
        Launch {
            ports,
            time,
            credentials: self.credentials,
            ..launch
        }
        .start()
        .await
    }

    /// Validates the configuration without starting the server or changing any file.
    ///
    /// Logs the warnings that a startup would log. Blocks while it resolves the members' hosts.
    ///
    /// # Errors
    ///
    /// Fails if the ensemble or security settings are invalid, or if a data directory is unreadable
    /// or has misplaced files.
    pub fn check(&self) -> Result<(), StartError> {
        self.check_krb5_conf()?;
        let mut builder = self.clone();
        let _certificates = builder.prepare_security()?;
        crate::admin::http::check(&builder.config)?;
        Authenticator::load(&builder.config.security).map_err(StartError::Security)?;
        if let Some(ensemble) = &self.config.ensemble {
            tcp_peer(&self.config, ensemble)?;
            check_addresses(ensemble);
        }
        if let Some(address) = self.config.client_address
            && let Err(error) = std::net::UdpSocket::bind(with_port(address, 0))
        {
            tracing::warn!(%error, "the client address {address} does not belong to this host");
        }
        let Some(dir) = &self.config.data_dir else {
            return Ok(());
        };
        let log_dir = self.config.data_log_dir.as_deref();
        if self.config.ensemble.is_none() {
            check_not_member(&*self.disk, dir, log_dir).map_err(StartError::Storage)?;
        }
        DataDir::check(&*self.disk, dir, log_dir).map_err(StartError::Storage)
    }

    /// Starts the server and waits until it accepts connections.
    ///
    /// An ensemble member binds its quorum and election ports in the background, and reports a
    /// failure through [`ZkServer::failed`]. See also [`ZkServer::wait_serving`].
    ///
    /// # Errors
    ///
    /// Fails if the address cannot be bound, or if the data directory, a store or a keytab cannot
    /// be used. On [paused time](ZkServer#paused-time), also fails if a setting needs real time.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, the server stops as soon as it has finished starting.
    pub async fn start(mut self) -> Result<ZkServer, StartError> {
        self.prepare_open_file_limit();
        self.check_krb5_conf()?;
        let credentials = self.prepare_security()?;
        let mut peer = None;
        if let Some(ensemble) = self.config.ensemble.clone() {
            peer = Some(tcp_peer(&self.config, &ensemble)?);
            // A slow lookup must delay neither startup nor shutdown, so the thread is detached.
            let thread = std::thread::Builder::new().name("zk-resolve".to_owned());
            let thread = thread.spawn(move || check_addresses(&ensemble));
            thread.map_err(StartError::system("spawn a server thread"))?;
        }
        let launch = Launch::new(self.config, self.disk, peer);
        Launch {
            credentials,
            ..launch
        }
        .start()
        .await
    }
}
