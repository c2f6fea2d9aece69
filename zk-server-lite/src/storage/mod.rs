//! The files of a server, in the formats of Apache ZooKeeper: transaction logs, snapshots and epoch files.
//!
//! The code blocks its thread, and knows neither the tree nor sessions nor sockets. [`recover`](recover()) reads a data
//! directory and passes its content to a [`Restore`]. [`TxnLog`] stores transactions, and [`SnapshotWriter`] writes a
//! snapshot. All access goes through [`Disk`], so that tests can use a simulated disk that loses what was not forced.
//!
//! A start consists of these steps: [`DataDir::open`], [`open_session_secret`], [`recover()`], a first snapshot if
//! [`RecoveryReport::history`] says that the directory is new (Apache ZooKeeper refuses a log without one), and [`TxnLog::open`].
//!
//! The rules of the formats are in `docs/reference/disk-formats.md`. Comments cite its sections.

mod compression;
mod disk;
mod entry;
mod epochs;
mod error;
mod layout;
mod lock;
pub mod memory;
pub(crate) mod names;
mod preallocate;
mod purge;
mod reader;
mod recover;
mod replay;
mod secret;
mod snapshot_read;
mod snapshot_write;
mod tail;
mod truncate;
mod txn_log;

pub use compression::Compression;
pub use disk::{Disk, DiskFile, RealDisk};
pub use epochs::EpochFiles;
pub use error::{Corruption, RestoreError, StorageError};
pub use layout::DataDir;
pub use lock::DataDirLock;
pub use names::VERSION_DIR;
pub use purge::{MIN_RETAIN_COUNT, purge};
pub use reader::{LogEnd, LogEntry, LogReader};
pub(crate) use recover::classify_empty_dir;
pub use recover::{HistoryOrigin, RecoverOptions, RecoveryReport, RecoveryWarning, recover};
pub use secret::{open_session_secret, random_session_secret};
pub use snapshot_write::{SnapshotWriter, encode_sessions_and_acls};
pub use tail::{LogChunkReader, file_len, log_bytes_after, read_log_tail};
pub use truncate::truncate;
pub use txn_log::{LogOptions, TxnLog};

use zk_proto::txn::{NodeEntry, Txn, TxnDigest, TxnHeader};
use zk_proto::{Acl, SessionId, Zxid};

/// What recovery fills: the database.
///
/// The calls come in this order: `reset`; `restore_session`, `restore_acl` and `restore_node` as the snapshot holds them; `on_snapshot_loaded`; then
/// `txn` for each transaction after the snapshot. When a snapshot turns out to be damaged, `reset` begins anew with an
/// older one.
pub trait Restore {
    /// Forgets everything: an empty database, without even a root.
    fn reset(&mut self);

    /// A live session of the snapshot.
    fn restore_session(&mut self, id: SessionId, timeout_ms: i32);

    /// A list of the ACL map. −1 never comes: it stands for everything to everyone.
    fn restore_acl(&mut self, id: i64, restore_acl: Vec<Acl>);

    /// A node. Parents come before children; the root's path is empty.
    ///
    /// # Errors
    /// When there cannot be such a node. The snapshot then counts as damaged.
    fn restore_node(&mut self, entry: NodeEntry<'_>) -> Result<(), RestoreError>;

    /// The snapshot was whole; replay starts above `zxid`. `digest` is the tree's digest after the transaction named,
    /// which may be a later one. Without any snapshot this comes with zxid 0 after `reset`, and the database is then one
    /// with ZooKeeper's initial nodes.
    fn on_snapshot_loaded(&mut self, zxid: Zxid, digest: Option<(Zxid, u64)>);

    /// A transaction to replay. It may have been applied before the snapshot saw its nodes: the rules of disk-formats, 6.1, hold.
    ///
    /// # Errors
    /// When no history can contain it.
    fn replay_txn(
        &mut self,
        header: &TxnHeader,
        txn: &Txn<'_>,
        digest: Option<TxnDigest>,
    ) -> Result<(), RestoreError>;
}
