//! Server configuration, using Apache ZooKeeper's key names and defaults.
//!
//! [`zk_proto::properties`] parses the syntax of a `zoo.cfg`, and [`zoo_cfg`] interprets its keys.

mod address;
mod client_ports;
mod diagnostics;
mod ensemble;
mod http;
mod key;
mod members;
mod no_effect;
mod restrictions;
mod security;
mod security_keys;
pub(crate) mod suspicious;
mod tls_keys;
mod value;
mod word;
pub mod zoo_cfg;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use zk_proto::frame::DEFAULT_MAX_FRAME_BYTES;

pub(crate) use address::{resolve_host, with_port, without_redundant_zone};
pub(crate) use client_ports::{ClientPort, ClientPorts};
pub use ensemble::EnsembleConfig;
pub use http::HttpConfig;
pub(crate) use members::{UNLISTED_KEY, version_of};
pub(crate) use security::JAAS_KEY;
#[cfg(feature = "tls")]
pub(crate) use security::OneSidedStores;
pub use security::{AccessPolicy, QuorumSecurity, SecurityConfig, TlsMode};
pub(crate) use word::Word;

use crate::Secret;

/// The set of enabled four-letter words (`4lw.commands.whitelist`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Whitelist {
    /// All four-letter words are enabled (`*`).
    All,
    /// Only the listed four-letter words are enabled.
    Only(Vec<String>),
}

impl Whitelist {
    /// Returns whether the four-letter word is enabled.
    #[must_use]
    pub fn allows(&self, word: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(words) => words.iter().any(|allowed| allowed == word),
        }
    }
}

/// The compression method for snapshots (`snapshot.compression.method`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum SnapshotCompression {
    /// No compression.
    #[default]
    None,
    /// Gzip compression.
    Gzip,
    /// Snappy compression, in the xerial (snappy-java) stream format.
    Snappy,
}

/// Server configuration.
///
/// Each field documents its `zoo.cfg` key. The defaults match Apache ZooKeeper's.
///
/// ```
/// let parsed = zk_server_lite::zoo_cfg::parse("dataDir=/data\nclientPort=2181\nmaxCnxns=500");
/// let config = parsed.config?;
/// assert_eq!((config.max_cnxns, config.tick_ms), (500, 3000));
/// # Ok::<(), zk_server_lite::zoo_cfg::ConfigErrors>(())
/// ```
///
/// Use [`ZkServerBuilder::configure`](crate::ZkServerBuilder::configure) to change individual
/// fields.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ServerConfig {
    /// The data directory (`dataDir`), or `None` to keep the data in memory.
    pub data_dir: Option<PathBuf>,
    /// The transaction log directory (`dataLogDir`), or `None` to use `data_dir`.
    pub data_log_dir: Option<PathBuf>,
    /// The address to listen on for clients (`clientPortAddress` and `clientPort`).
    ///
    /// If `None`, no port is opened.
    pub client_address: Option<SocketAddr>,
    /// The ensemble that this server belongs to, or `None` for a standalone server.
    pub ensemble: Option<EnsembleConfig>,
    /// The TLS, SASL and audit settings.
    pub security: SecurityConfig,
    /// The settings of the AdminServer and the Prometheus endpoint.
    pub http: HttpConfig,
    /// The keys and values of the `zoo.cfg`, as the AdminServer shows them: with secrets redacted,
    /// and without unknown keys, which may be misplaced secrets.
    pub redacted_settings: Vec<(String, String)>,
    /// The listen backlog (`clientPortListenBacklog`), or `None` for the system default.
    pub backlog: Option<u32>,
    /// The length of a tick in milliseconds (`tickTime`).
    pub tick_ms: u32,
    /// The minimum session timeout in milliseconds (`minSessionTimeout`), or `None` for 2 ticks.
    pub min_session_timeout: Option<i32>,
    /// The maximum session timeout in milliseconds (`maxSessionTimeout`), or `None` for 20 ticks.
    pub max_session_timeout: Option<i32>,
    /// The maximum number of connections per IP address (`maxClientCnxns`), or 0 for no limit.
    pub max_client_cnxns: usize,
    /// The maximum total number of connections (`maxCnxns`), or 0 for no limit.
    pub max_cnxns: usize,
    /// How long a new connection may take to establish a session (`nio.sessionlessCnxnTimeout`).
    pub sessionless_timeout: Duration,
    /// The maximum size of an incoming frame in bytes (`jute.maxbuffer`).
    pub jute_max_buffer: usize,
    /// The number of extra bytes that a transaction may use beyond `jute_max_buffer`
    /// (`jute.maxbuffer.extrasize`).
    ///
    /// Defaults to `jute_max_buffer` if `None`.
    pub jute_extra_size: Option<usize>,
    /// Whether to enable TCP keepalive on client connections (`clientTcpKeepAlive`).
    pub tcp_keep_alive: bool,
    /// The enabled four-letter words (`4lw.commands.whitelist`).
    pub four_letter_words: Whitelist,
    /// The maximum number of transactions between snapshots (`snapCount`).
    ///
    /// Large snapshots may be taken less often. If the last snapshot was larger than 1 MiB, the
    /// next one is delayed until the log has grown by at least the size of the last snapshot.
    pub snap_count: u32,
    /// The maximum number of KiB written to the log between snapshots (`snapSizeLimitInKb`), or 0
    /// for no limit.
    pub snap_size_limit_kb: u64,
    /// The maximum amount of space to preallocate for a log file (`preAllocSize`), in KiB. A value
    /// of 0 disables preallocation.
    pub pre_alloc_kb: u64,
    /// The size in KiB at which the log rolls over to a new file (`txnLogSizeLimitInKb`), or 0 for
    /// no limit.
    pub txn_log_size_limit_kb: u64,
    /// Whether to fsync the log before replying to a write (`forceSync`).
    pub force_sync: bool,
    /// How long a log write may take before the server logs a warning (`fsync.warningthresholdms`).
    pub fsync_warning_threshold: Duration,
    /// Whether the server may start if the data directory has a transaction log but no snapshot
    /// (`snapshot.trust.empty`).
    pub trust_empty: bool,
    /// The compression method for snapshots (`snapshot.compression.method`).
    pub snapshot_compression: SnapshotCompression,
    /// The number of snapshots to keep when purging (`autopurge.snapRetainCount`).
    pub snap_retain_count: usize,
    /// The interval between purges (`autopurge.purgeInterval`), or zero to disable purging.
    pub purge_interval: Duration,
    /// The interval between background checks of the logs and the newest snapshot
    /// (`zkServerLite.scrubIntervalMs`). It must not be zero.
    pub scrub_interval: Duration,
    /// Whether an ensemble member without a leader serves reads to clients that accept stale data
    /// (`readonlymode.enabled`).
    ///
    /// The mode starts after two seconds or one tick, whichever is longer.
    pub read_only_mode: bool,
    /// Whether an ensemble member keeps new sessions to itself (`localSessionsEnabled`).
    ///
    /// Opening and closing a local session needs no transaction. The session cannot move to another
    /// member or own ephemeral nodes, unless it is [upgraded](Self::local_sessions_upgrading).
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// let builder = zk_server_lite::ZkEnsemble::builder().configure(|config| {
    ///     config.local_sessions = true;
    ///     config.local_sessions_upgrading = true;
    /// });
    /// let ensemble = builder.start().await?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub local_sessions: bool,
    /// Whether a local session becomes global when it creates an ephemeral node
    /// (`localSessionsUpgradingEnabled`). Otherwise the create fails.
    pub local_sessions_upgrading: bool,
    /// Whether TTL nodes are enabled (`extendedTypesEnabled`).
    pub extended_types: bool,
    /// Whether to reject writes that exceed a hard quota (`enforceQuota`).
    pub enforce_quota: bool,
    /// Whether to skip all ACL checks (`skipACL`).
    pub skip_acl: bool,
    /// Whether clients may change the ensemble's membership (`reconfigEnabled`).
    pub reconfig_enabled: bool,
    /// Whether a single voter is a standalone server (`standaloneEnabled`). If so, an ensemble
    /// cannot be reconfigured to fewer than two voters.
    pub standalone_enabled: bool,
    /// The `zoo.cfg` file that a reconfiguration rewrites. The default is `zoo.cfg` in the data
    /// directory.
    pub config_file: Option<PathBuf>,
    /// The superuser's digest as `user:hash` (`DigestAuthenticationProvider.superDigest`).
    pub super_digest: Option<Secret>,
    /// Whether digest authentication is enabled (`DigestAuthenticationProvider.enabled`).
    pub digest_auth: bool,
    /// The maximum number of in-flight writes before the server applies backpressure
    /// (`globalOutstandingLimit`).
    ///
    /// While the limit is exceeded, the server stops reading from connections that are waiting for
    /// a reply.
    pub global_outstanding_limit: usize,
    /// The maximum number of reads in a multi-read (`multiRead.maxOps`), or 0 for no limit.
    pub multi_read_max_ops: usize,
    /// The maximum number of bytes of watch events to buffer for a slow client
    /// (`zkServerLite.maxUnsentBytes`).
    ///
    /// The server closes a connection that exceeds the limit. Apache ZooKeeper has no such setting.
    pub max_unsent_bytes: usize,
    /// The maximum number of bytes of replies and watch events to buffer for all clients together
    /// (`zkServerLite.maxTotalUnsentBytes`).
    ///
    /// Above the limit, the server closes the connections that have gone longest without reading.
    pub max_total_unsent_bytes: usize,
    /// The interval between scans for empty containers and expired TTL nodes
    /// (`znode.container.checkIntervalMs`).
    pub container_check_interval: Duration,
    /// The maximum number of container and TTL nodes to delete per minute
    /// (`znode.container.maxPerMinute`).
    pub container_max_per_minute: u32,
    /// How long to keep a container that has never had a child
    /// (`znode.container.maxNeverUsedIntervalMs`).
    ///
    /// If zero, such containers are kept forever.
    pub container_max_never_used: Duration,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            data_dir: None,
            data_log_dir: None,
            client_address: None,
            ensemble: None,
            security: SecurityConfig::default(),
            http: HttpConfig::default(),
            redacted_settings: Vec::new(),
            backlog: None,
            tick_ms: 3000,
            min_session_timeout: None,
            max_session_timeout: None,
            max_client_cnxns: 60,
            max_cnxns: 0,
            sessionless_timeout: Duration::from_secs(10),
            jute_max_buffer: DEFAULT_MAX_FRAME_BYTES,
            jute_extra_size: None,
            tcp_keep_alive: false,
            four_letter_words: Whitelist::Only(vec!["srvr".to_owned()]),
            snap_count: 100_000,
            snap_size_limit_kb: 4_194_304,
            pre_alloc_kb: 65_536,
            txn_log_size_limit_kb: 0,
            force_sync: true,
            fsync_warning_threshold: Duration::from_secs(1),
            trust_empty: false,
            snapshot_compression: SnapshotCompression::None,
            snap_retain_count: 3,
            purge_interval: Duration::ZERO,
            scrub_interval: Duration::from_secs(3600),
            read_only_mode: false,
            local_sessions: false,
            local_sessions_upgrading: false,
            extended_types: false,
            enforce_quota: false,
            skip_acl: false,
            reconfig_enabled: false,
            standalone_enabled: true,
            config_file: None,
            super_digest: None,
            digest_auth: true,
            global_outstanding_limit: 1000,
            multi_read_max_ops: 1000,
            max_unsent_bytes: 64 << 20,
            max_total_unsent_bytes: 256 << 20,
            container_check_interval: Duration::from_secs(60),
            container_max_per_minute: 10_000,
            container_max_never_used: Duration::ZERO,
        }
    }
}

impl ServerConfig {
    /// Returns the effective minimum session timeout in milliseconds.
    #[must_use]
    pub fn min_timeout_ms(&self) -> i32 {
        self.min_session_timeout
            .unwrap_or_else(|| self.ticks_to_ms(2))
    }

    /// Returns the effective maximum session timeout in milliseconds.
    #[must_use]
    pub fn max_timeout_ms(&self) -> i32 {
        self.max_session_timeout
            .unwrap_or_else(|| self.ticks_to_ms(20))
    }

    /// Returns the maximum size of a log entry, in bytes.
    ///
    /// Apache ZooKeeper could not read a larger entry with the same configuration.
    pub(crate) fn max_txn_bytes(&self) -> usize {
        let extra = self.jute_extra_size.unwrap_or(self.jute_max_buffer);
        let max = self.jute_max_buffer.saturating_add(extra.max(1024));
        // Cap the limit so that replies still fit in a frame. A frame length is an `i32`, and the
        // reply to a multi can be four times the size of the request.
        max.min(i32::MAX as usize / 4)
    }

    fn ticks_to_ms(&self, count: u32) -> i32 {
        i32::try_from(self.tick_ms.saturating_mul(count)).unwrap_or(i32::MAX)
    }
}

/// Decodes a properties file as Java does, as ISO-8859-1.
pub(crate) fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}
