//! Storage error types.
//!
//! Every error includes the affected path. Corruption errors also include the byte offset.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::state::RestoreError;
use zk_proto::{DecodeError, Zxid};

/// An error opening, reading or writing a data directory.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// An I/O operation failed.
    #[error("failed to {action} {}: {cause}", path.display())]
    Io {
        /// The operation that failed, such as `open` or `fsync`.
        action: &'static str,
        /// The file or directory that the operation was applied to.
        path: PathBuf,
        /// The underlying I/O error.
        cause: Arc<io::Error>,
    },
    /// A file is corrupt, and the damage cannot have been caused by a crash.
    #[error("{} is corrupt at byte {offset}: {corruption}", file.display())]
    Corrupt {
        /// The corrupt file.
        file: PathBuf,
        /// The byte offset of the corrupt record.
        offset: u64,
        /// The kind of corruption.
        corruption: Corruption,
    },
    /// There is a gap in the transaction log.
    #[error(
        "transactions are missing between zxid {previous} and zxid {found} in {} at byte {offset}",
        file.display()
    )]
    ZxidGap {
        /// The log file that contains the first transaction after the gap.
        file: PathBuf,
        /// The byte offset of the first entry after the gap.
        offset: u64,
        /// The last zxid before the gap.
        previous: Zxid,
        /// The first zxid after the gap.
        found: Zxid,
    },
    /// The log ends before a transaction that is known to have been logged.
    #[error("the log in {} ends at zxid {last}, but had reached zxid {expected}", dir.display())]
    ShortLog {
        /// The log directory.
        dir: PathBuf,
        /// The last zxid that was found.
        last: Zxid,
        /// A zxid that the log had reached.
        expected: Zxid,
    },
    /// The log is not the one that the server wrote.
    #[error(
        "the log in {} lacks what this server had logged between zxid {previous} and zxid {found}; {}",
        dir.display(),
        if *is_verified {
            "its digest shows that the later transactions do not build on that"
        } else {
            "unless you replaced the logs, that is a gap: move the later logs away"
        }
    )]
    ReplacedLog {
        /// The log directory.
        dir: PathBuf,
        /// The last zxid before those transactions.
        previous: Zxid,
        /// The zxid that follows it now.
        found: Zxid,
        /// Whether that transaction has a digest, which matches.
        is_verified: bool,
    },
    /// The log returns to an epoch that it has left, so it holds two histories. A repair cannot
    /// choose between them.
    #[error(
        "{} has zxid {found} at byte {offset}, but the log has already reached a later epoch with \
         zxid {previous} in {}. These cannot both be part of the history, and no file was changed. \
         Compare them with `zk dump`, and move the wrong file away or restore a backup",
        file.display(),
        previous_file.display()
    )]
    ConflictingLogs {
        /// The log file that has the transaction of the earlier epoch.
        file: PathBuf,
        /// The byte offset of that transaction.
        offset: u64,
        /// The zxid of that transaction.
        found: Zxid,
        /// The log file that has reached the later epoch.
        previous_file: PathBuf,
        /// The last zxid that was read before.
        previous: Zxid,
    },
    /// The log file that the server was writing is missing.
    #[error("{} is missing", file.display())]
    MissingLog {
        /// The missing file.
        file: PathBuf,
    },
    /// The log directory was written together with other snapshots.
    #[error("{} does not belong to the snapshots; check dataDir and dataLogDir", dir.display())]
    UnrelatedLog {
        /// The log directory.
        dir: PathBuf,
    },
    /// The server may not use the files as they are, unless the operator accepts them.
    #[error("{cause}. No file was changed. {remedy}")]
    Refused {
        /// The first problem that was found.
        cause: Box<Self>,
        /// What the operator can do.
        remedy: String,
    },
    /// The newest snapshot is corrupt, and the log lacks transactions needed to recover from an
    /// older snapshot.
    #[error(
        "snapshot {corrupt} in {} is corrupt, and the log is missing transactions needed to \
         recover from the older snapshot {fallback}",
        dir.display()
    )]
    CannotFallBack {
        /// The snapshot directory.
        dir: PathBuf,
        /// The zxid of the corrupt snapshot.
        corrupt: Zxid,
        /// The zxid of the older, valid snapshot.
        fallback: Zxid,
    },
    /// All snapshots are corrupt.
    #[error("no valid snapshot in {} ({count} found): {cause}", dir.display())]
    NoValidSnapshot {
        /// The snapshot directory.
        dir: PathBuf,
        /// The number of snapshot files found.
        count: usize,
        /// The error from loading the newest snapshot.
        cause: Box<Self>,
    },
    /// The log contains transactions, but there is no snapshot to replay them onto.
    #[error(
        "no snapshot found, but {} contains transactions; if the log is known to be complete, set \
         snapshot.trust.empty=true",
        log.display()
    )]
    NoSnapshot {
        /// The first non-empty log file.
        log: PathBuf,
    },
    /// The last zxid is implausibly close to the maximum value.
    ///
    /// No real server logs that many transactions, so the files must be corrupt.
    #[error(
        "last zxid {last} in {} is implausibly close to the maximum value; the data files must be \
         corrupt",
        dir.display()
    )]
    ZxidExhausted {
        /// The snapshot directory.
        dir: PathBuf,
        /// The last recovered zxid.
        last: Zxid,
    },
    /// A snapshot or log file is in the wrong directory.
    ///
    /// This usually means that `dataDir` or `dataLogDir` was changed (ZOOKEEPER-2967).
    #[error("{} is in the wrong directory; check dataDir and dataLogDir", file.display())]
    MisplacedFile {
        /// The misplaced file.
        file: PathBuf,
    },
    /// `dataLogDir` is set, but transaction logs are still in `dataDir`.
    #[error(
        "{} has transaction logs, but dataLogDir is set; move log.*, txnLogToken and \
         txnLogWatermark from there to {}, or remove dataLogDir",
        snap_dir.display(),
        log_dir.display()
    )]
    LogsInDataDir {
        /// The directory that has the logs.
        snap_dir: PathBuf,
        /// The directory in which they belong.
        log_dir: PathBuf,
    },
    /// A standalone server was given the directory of an ensemble member.
    #[error("{} belongs to an ensemble member, but this server is standalone", dir.display())]
    MemberDirectory {
        /// The snapshot directory.
        dir: PathBuf,
    },
    /// An offline tool found a member that is waiting to resync.
    #[error(
        "this member found damage and kept its history up to zxid {last}, but had logged up to \
         {logged}; whatever remains of the rest is in displaced-*. Start it, and it resyncs from \
         the others"
    )]
    NotResynced {
        /// The last zxid of the history that was kept.
        last: Zxid,
        /// The highest zxid that the member is known to have logged.
        logged: Zxid,
    },
    /// Another server holds the lock on the data directory.
    #[error("{} is locked by another server process", file.display())]
    Locked {
        /// The lock file.
        file: PathBuf,
    },
    /// An offline tool was given the directories of several servers.
    #[error("{} belongs to another server or displaced set; pass one at a time", dir.display())]
    SeveralServers {
        /// The second directory with snapshots, or with logs.
        dir: PathBuf,
    },
    /// An offline tool was given a path that holds no data files.
    #[error("{} is not {expected}", path.display())]
    WrongPath {
        /// The path.
        path: PathBuf,
        /// What the tool accepts.
        expected: &'static str,
    },
    /// A metadata file is malformed, or does not match its checksum.
    #[error("{} is damaged or malformed: expected {expected}", file.display())]
    Malformed {
        /// The malformed file.
        file: PathBuf,
        /// A description of the expected contents.
        expected: &'static str,
    },
    /// The member cannot tell which epoch it has promised to follow.
    #[error("{} {problem}, so this member could break its promise to a leader", file.display())]
    AcceptedEpochLost {
        /// The `acceptedEpoch` file.
        file: PathBuf,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// An earlier write or fsync of the log failed, so further appends would be unsafe.
    #[error("transaction log in {} is unusable after an earlier write or fsync failure", dir.display())]
    LogFailed {
        /// The log directory.
        dir: PathBuf,
    },
}

impl StorageError {
    pub(crate) fn is_disk_full(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io { cause, .. } if matches!(cause.kind(), StorageFull | QuotaExceeded))
    }

    /// Turns a full disk into a warning, for bookkeeping that can be skipped or done later.
    pub(crate) fn unless_disk_full(result: Result<(), Self>) -> Result<(), Self> {
        match result {
            Err(error) if error.is_disk_full() => {
                let error = error.to_string();
                tracing::warn!(
                    error,
                    "starting on a full disk; free space, or the server exits at its first write, \
                     such as for a new session or an election"
                );
                Ok(())
            }
            result => result,
        }
    }

    /// Returns a closure for `map_err` that wraps an I/O error in [`StorageError::Io`].
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |cause| Self::Io {
            action,
            path,
            cause: Arc::new(crate::sys::explain_fd_limit(cause)),
        }
    }

    pub(crate) fn corrupt(file: &Path, offset: u64, corruption: impl Into<Corruption>) -> Self {
        Self::Corrupt {
            file: file.to_owned(),
            offset,
            corruption: corruption.into(),
        }
    }
}

/// The kind of corruption found in a log or snapshot file.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Corruption {
    /// The file does not start with the expected magic number.
    #[error("bad magic number")]
    BadMagic,
    /// A stored checksum does not match the data.
    #[error("checksum mismatch")]
    ChecksumMismatch,
    /// An incomplete or corrupt log entry is followed by valid entries.
    #[error("invalid log entry is followed by a valid entry at byte {next}")]
    TornEntry {
        /// The byte offset of the next valid entry.
        next: u64,
    },
    /// A transaction's zxid is not above the preceding one, and it repeats no earlier transaction.
    #[error("transaction is out of order: it follows zxid {previous}, and is not an exact repeat")]
    ZxidOutOfOrder {
        /// The zxid of the preceding transaction.
        previous: Zxid,
    },
    /// A log starts in a later epoch than both its name and the name of the next log.
    #[error(
        "its first transaction, zxid {found}, is from a later epoch than its name and the next \
         log; move the file away if it does not belong here"
    )]
    MisnamedLog {
        /// The zxid of the file's first transaction.
        found: Zxid,
    },
    /// A record could not be decoded.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The compressed stream could not be decompressed.
    #[error("decompression failed: {0}")]
    Compression(String),
    /// There is unexpected data after the last record.
    #[error("unexpected data after the last record")]
    TrailingBytes,
    /// The file or one of its records is truncated.
    #[error("unexpected end of data")]
    Truncated,
    /// A record is well formed but inconsistent with earlier records.
    #[error(transparent)]
    InvalidContent(#[from] RestoreError),
}
