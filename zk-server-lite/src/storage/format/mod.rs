//! Transaction logs, snapshots and epoch files in Apache ZooKeeper's on-disk formats.
//!
//! All I/O in this module is blocking. The module does not depend on the data tree, sessions or
//! sockets. [`Recovery`] loads a data directory into a [`Restore`] implementation,
//! [`TxnLog`] appends transactions, and [`SnapshotWriter`] writes a snapshot. File access goes
//! through [`Disk`], so tests can substitute a simulated disk that loses unsynced writes.
//!
//! The formats are specified in `docs/reference/disk-formats.md`. References such as
//! "disk-formats, 5" point to sections of that document.

mod compression;
mod disk;
mod displace;
pub(crate) mod entry;
mod epochs;
mod error;
mod history;
mod layout;
mod lock;
pub(crate) mod manifest;
pub mod memory;
pub(crate) mod names;
mod preallocate;
mod purge;
mod read_ahead;
mod reader;
mod recover;
mod secret;
pub(crate) mod snapshot_read;
pub(crate) mod snapshot_write;
mod txn_log;
mod watermark;

pub use crate::state::RestoreError;
pub use compression::Compression;
pub use disk::{Disk, DiskFile, RealDisk};
pub(crate) use disk::{
    exists, file_len, list_files, read_small_file, read_value, remove_files, write_checksummed,
};
pub use displace::DisplacedSet;
pub(crate) use displace::{can_displace_all, expire_displaced};
pub use epochs::EpochFiles;
pub(crate) use epochs::{ENSEMBLE_ID_FILE, member_files};
pub use error::{Corruption, StorageError};
pub(crate) use history::{HistoryReader, SeenTxns, check_log_name};
pub use layout::DataDir;
pub use lock::DataDirLock;
pub use names::VERSION_DIR;
pub(crate) use names::list_logs;
pub use purge::{MIN_RETAIN_COUNT, purge};
pub use reader::{LogEnd, LogEntry, LogReader, log_bytes_after};
pub(crate) use recover::Cut;
pub use recover::{Loss, Recovery, RecoveryReport, RecoveryWarning};
pub use secret::{open_session_secret, random_session_secret};
pub use snapshot_write::SnapshotWriter;
pub use txn_log::{LogOptions, TxnLog};
pub(crate) use watermark::Watermark;

use zk_proto::txn::{NodeEntry, Txn, TxnDigest, TxnHeader};
use zk_proto::{Acl, SessionId, Zxid};

/// A database that can be restored from a snapshot and a transaction log.
///
/// Recovery calls the methods in this order:
///
/// 1. `reset`.
/// 2. `restore_session`, `restore_acl` and `restore_node`, once for each record in the snapshot.
/// 3. `on_snapshot_loaded`.
/// 4. `replay_txn`, once for each transaction after the snapshot.
///
/// If a snapshot turns out to be corrupt, recovery calls `reset` again and tries an older one.
/// By default, each method does nothing.
#[expect(unused_variables, reason = "the names document the methods")]
pub trait Restore {
    /// Clears the database, including the root node.
    fn reset(&mut self) {}

    /// Restores a session that was live when the snapshot was taken.
    fn restore_session(&mut self, id: SessionId, timeout_ms: i32) {}

    /// Restores an entry of the snapshot's ACL map.
    ///
    /// The id is never -1, which is reserved for the open ACL.
    fn restore_acl(&mut self, id: i64, acl: Vec<Acl>) {}

    /// Restores a node from the snapshot.
    ///
    /// Parents are restored before their children. The root's path is the empty string.
    ///
    /// # Errors
    ///
    /// Returns an error if the node is invalid. Recovery then treats the snapshot as corrupt.
    fn restore_node(&mut self, entry: NodeEntry<'_>) -> Result<(), RestoreError> {
        Ok(())
    }

    /// Called after the snapshot has been loaded and verified. Log replay then starts with the
    /// first transaction after `zxid`.
    ///
    /// `digest` contains the zxid of a transaction and the digest that the tree should have once
    /// that transaction is applied. That zxid may be greater than `zxid`.
    ///
    /// If there is no snapshot, recovery calls this method with zxid 0 right after `reset`. In that
    /// case, the database must contain ZooKeeper's built-in nodes after the call.
    fn on_snapshot_loaded(&mut self, zxid: Zxid, digest: Option<(Zxid, u64)>) {}

    /// Replays a transaction from the log.
    ///
    /// Snapshots are fuzzy and may already reflect the transaction, so replay must be idempotent
    /// (disk-formats, 6.1).
    fn replay_txn(&mut self, header: &TxnHeader, txn: &Txn<'_>, digest: Option<TxnDigest>) {}

    /// Returns the digest of the tree, unless it has already differed from a stored one.
    fn digest(&self) -> Option<TxnDigest> {
        None
    }
}

/// A [`Restore`] implementation that keeps nothing, for checking files with bounded memory.
#[derive(Debug)]
pub struct Discard;

impl Restore for Discard {}
