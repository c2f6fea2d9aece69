//! The configuration of a server, with the names and defaults of Apache ZooKeeper. [`zk_proto::properties`] reads the syntax of a `zoo.cfg`,
//! and [`zoo_cfg`] knows its keys.

mod diagnostics;
mod ensemble;
mod members;
mod no_effect;
mod restrictions;
pub(crate) mod suspicious;
mod value;
pub mod zoo_cfg;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use zk_proto::frame::DEFAULT_MAX_FRAME_BYTES;

pub use ensemble::{EnsembleConfig, MemberConfig};

use crate::Secret;
use crate::pipeline::{Budget, EngineConfig};

/// The four-letter words that the server answers (`4lw.commands.whitelist`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Whitelist {
    /// `*`.
    All,
    /// Those named.
    Only(Vec<String>),
}

impl Whitelist {
    /// Whether a word is answered.
    #[must_use]
    pub fn allows(&self, word: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(words) => words.iter().any(|allowed| allowed == word),
        }
    }
}

/// How snapshots are compressed (`snapshot.compression.method`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SnapshotCompression {
    /// Not at all.
    #[default]
    None,
    /// gzip.
    Gzip,
    /// snappy, as xerial's stream.
    Snappy,
}

/// The settings of a server. Each field names its key in `zoo.cfg`. The defaults are those of Apache ZooKeeper.
///
/// ```
/// let reading = zk_server_lite::zoo_cfg::parse("dataDir=/data\nclientPort=2181\nmaxCnxns=500");
/// let config = reading.config?;
/// assert_eq!((config.max_cnxns, config.tick_ms), (500, 3000));
/// # Ok::<(), zk_server_lite::zoo_cfg::ConfigErrors>(())
/// ```
///
/// [`ZkServerBuilder::configure`](crate::ZkServerBuilder::configure) changes single fields.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ServerConfig {
    /// `dataDir`. `None`: the data is in memory.
    pub data_dir: Option<PathBuf>,
    /// `dataLogDir`. `None`: the same as `data_dir`.
    pub data_log_dir: Option<PathBuf>,
    /// `clientPortAddress` and `clientPort`. None: no port is opened.
    pub client_address: Option<SocketAddr>,
    /// The ensemble that the server is a member of. `None`: it runs alone.
    pub ensemble: Option<EnsembleConfig>,
    /// `clientPortListenBacklog`. None: the system's.
    pub backlog: Option<u32>,
    /// `tickTime`, in milliseconds.
    pub tick_ms: u32,
    /// `minSessionTimeout`, in milliseconds. None: two ticks.
    pub min_session_timeout: Option<i32>,
    /// `maxSessionTimeout`, in milliseconds. None: twenty ticks.
    pub max_session_timeout: Option<i32>,
    /// `maxClientCnxns`: connections of one address. 0: any number.
    pub max_client_cnxns: usize,
    /// `maxCnxns`: connections in all. 0: any number.
    pub max_cnxns: usize,
    /// `nio.sessionlessCnxnTimeout`: how long a connection may take to begin a session.
    pub sessionless_timeout: Duration,
    /// `jute.maxbuffer`: the largest frame accepted, in bytes.
    pub jute_max_buffer: usize,
    /// `jute.maxbuffer.extrasize`: how many bytes longer than `jute_max_buffer` a transaction can be. `None`: as many as that.
    pub jute_extra_size: Option<usize>,
    /// `clientTcpKeepAlive`.
    pub tcp_keep_alive: bool,
    /// `4lw.commands.whitelist`.
    pub four_letter_words: Whitelist,
    /// `snapCount`: transactions between snapshots, at most. After a snapshot of more than 1 MiB, the log also has to grow to its
    /// length before the next one.
    pub snap_count: u32,
    /// `snapSizeLimitInKb`: kibibytes of log between snapshots, at most. 0: no limit.
    pub snap_size_limit_kb: u64,
    /// `preAllocSize`: how many kibibytes of a log file are filled with zeros ahead, at most. 0: none.
    pub pre_alloc_kb: u64,
    /// `txnLogSizeLimitInKb`: kibibytes after which the server begins a new log file. 0: no limit.
    pub txn_log_size_limit_kb: u64,
    /// `forceSync`: whether the server waits for the disk before it answers a write.
    pub force_sync: bool,
    /// `snapshot.trust.empty`: whether to start from a data directory that has a log and no snapshot.
    pub trust_empty: bool,
    /// `snapshot.compression.method`.
    pub snapshot_compression: SnapshotCompression,
    /// `autopurge.snapRetainCount`.
    pub snap_retain_count: usize,
    /// `autopurge.purgeInterval`, in hours. 0: never.
    pub purge_interval_hours: u64,
    /// `extendedTypesEnabled`: TTL nodes.
    pub extended_types: bool,
    /// `enforceQuota`.
    pub enforce_quota: bool,
    /// `skipACL`.
    pub skip_acl: bool,
    /// `DigestAuthenticationProvider.superDigest`: `user:hash`.
    pub super_digest: Option<Secret>,
    /// `DigestAuthenticationProvider.enabled`.
    pub digest_auth: bool,
    /// `globalOutstandingLimit`: while more writes than this are unanswered, the server reads nothing from the connections that wait
    /// for an answer.
    pub global_outstanding_limit: usize,
    /// `zkServerLite.maxUnsentBytes`, which Apache ZooKeeper does not have: a connection is closed when more bytes of events than this
    /// wait for a client that does not read.
    pub max_unsent_bytes: usize,
    /// `znode.container.checkIntervalMs`.
    pub container_check_interval: Duration,
    /// `znode.container.maxPerMinute`.
    pub container_max_per_minute: u32,
    /// `znode.container.maxNeverUsedIntervalMs`: how long a container without any child so far is kept. 0: without end.
    pub container_max_never_used: Duration,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            data_dir: None,
            data_log_dir: None,
            client_address: None,
            ensemble: None,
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
            trust_empty: false,
            snapshot_compression: SnapshotCompression::None,
            snap_retain_count: 3,
            purge_interval_hours: 0,
            extended_types: false,
            enforce_quota: false,
            skip_acl: false,
            super_digest: None,
            digest_auth: true,
            global_outstanding_limit: 1000,
            max_unsent_bytes: 64 << 20,
            container_check_interval: Duration::from_secs(60),
            container_max_per_minute: 10_000,
            container_max_never_used: Duration::ZERO,
        }
    }
}

impl ServerConfig {
    /// The least session timeout given, in milliseconds.
    #[must_use]
    pub fn min_timeout_ms(&self) -> i32 {
        self.min_session_timeout
            .unwrap_or_else(|| self.ticks_to_ms(2))
    }

    /// The greatest session timeout given, in milliseconds.
    #[must_use]
    pub fn max_timeout_ms(&self) -> i32 {
        self.max_session_timeout
            .unwrap_or_else(|| self.ticks_to_ms(20))
    }

    /// The longest entry that Apache ZooKeeper reads from a log with this configuration, in bytes.
    pub(crate) fn max_txn_bytes(&self) -> usize {
        let extra = self.jute_extra_size.unwrap_or(self.jute_max_buffer);
        let max = self.jute_max_buffer.saturating_add(extra.max(1024));
        // The length of a frame is a signed word, and the reply to a multi may be four times as long as the multi.
        max.min(i32::MAX as usize / 4)
    }

    fn ticks_to_ms(&self, count: u32) -> i32 {
        i32::try_from(self.tick_ms.saturating_mul(count)).unwrap_or(i32::MAX)
    }

    pub(crate) fn engine_config(
        &self,
        secret: Option<Secret>,
        session_id_seed: u64,
    ) -> EngineConfig {
        let ensemble = self.ensemble.as_ref();
        EngineConfig {
            tick: Duration::from_millis(u64::from(self.tick_ms.max(1))),
            min_session_timeout: self.min_timeout_ms(),
            max_session_timeout: self.max_timeout_ms(),
            server_id: 1,
            leader_serves: ensemble.is_none_or(|ensemble| ensemble.leader_serves),
            // A member inside of a program has no such lines.
            leader_wait: ensemble.map_or_else(
                || EngineConfig::default().leader_wait,
                |ensemble| ensemble.leader_wait,
            ),
            session_id_seed,
            extended_types: self.extended_types,
            enforce_quota: self.enforce_quota,
            skip_acl: self.skip_acl,
            super_digest: self.super_digest.clone(),
            digest_auth: self.digest_auth,
            global_outstanding_limit: self.global_outstanding_limit,
            max_unsent_bytes: self.max_unsent_bytes,
            max_txn_bytes: self.max_txn_bytes(),
            container_check_interval: self.container_check_interval,
            container_max_per_minute: self.container_max_per_minute,
            container_max_never_used: self.container_max_never_used,
            secret,
            work_limit: Budget::DEFAULT_LIMIT,
        }
    }
}

/// The engine settings of a standalone server, for tests that drive the engine directly.
#[cfg(feature = "unstable-internals")]
impl From<&ServerConfig> for EngineConfig {
    fn from(config: &ServerConfig) -> Self {
        config.engine_config(Some([0; 32].into()), 0)
    }
}
