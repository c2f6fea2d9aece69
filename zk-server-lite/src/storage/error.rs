//! The errors of a data directory. Each one names the file, and for damage also the position in it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use zk_proto::{DecodeError, Zxid};

/// Why a data directory cannot be opened, read or written.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// The operating system refused something.
    #[error("cannot {action} {}", path.display())]
    Io {
        /// What was attempted, as a verb.
        action: &'static str,
        /// On which file or directory.
        path: PathBuf,
        /// The operating system's reason.
        source: Arc<io::Error>,
    },
    /// A file is damaged, and no crash explains it. The server does not start, because it would lose data by skipping the
    /// damage.
    #[error("{} is damaged at byte {offset}: {corruption}", file.display())]
    Corrupt {
        /// The file.
        file: PathBuf,
        /// Where the damaged record begins.
        offset: u64,
        /// What is wrong there.
        corruption: Corruption,
    },
    /// Transactions are missing between two that are there.
    #[error(
        "transactions are missing before {found}, in {} at byte {offset}: the one before it is {previous}",
        file.display()
    )]
    ZxidGap {
        /// The log file with the transaction after the hole.
        file: PathBuf,
        /// Where that transaction's entry begins.
        offset: u64,
        /// The last transaction before the hole.
        previous: Zxid,
        /// The first one after it.
        found: Zxid,
    },
    /// The newest snapshot is damaged, and an older one cannot replace it, because the log between the two is incomplete.
    #[error(
        "snapshot {corrupt} in {} is damaged, and the log does not hold every transaction from snapshot {fallback} to it",
        dir.display()
    )]
    CannotFallBack {
        /// The snapshot directory.
        dir: PathBuf,
        /// The damaged snapshot.
        corrupt: Zxid,
        /// The older one that is whole.
        fallback: Zxid,
    },
    /// All snapshots are damaged.
    #[error("none of the {count} snapshots in {} is whole", dir.display())]
    NoValidSnapshot {
        /// The snapshot directory.
        dir: PathBuf,
        /// How many there are.
        count: usize,
        /// What is wrong with the newest.
        source: Box<Self>,
    },
    /// There is a log, but no snapshot that it begins from.
    #[error(
        "{} holds transactions but there is no snapshot to start from; if the log is known to be whole, set snapshot.trust.empty=true",
        log.display()
    )]
    NoSnapshot {
        /// The first log file with an entry.
        log: PathBuf,
    },
    /// The last transaction has nearly the highest number that there can be. No server gets there, so the files must be
    /// damaged.
    #[error(
        "the last transaction in {} is {last}, and too few can follow it; no server writes so many, so the files are not what they were",
        dir.display()
    )]
    ZxidExhausted {
        /// The snapshot directory.
        dir: PathBuf,
        /// The last transaction.
        last: Zxid,
    },
    /// A snapshot is in the directory of the logs, or a log in that of the snapshots. `dataDir` or `dataLogDir` was probably
    /// changed (ZOOKEEPER-2967).
    #[error("{} is in the wrong directory: check dataDir and dataLogDir", file.display())]
    MisplacedFile {
        /// The file.
        file: PathBuf,
    },
    /// The directory's `myid` names another server.
    #[error("{} belongs to server {found}, not to server {expected}", file.display())]
    ServerIdMismatch {
        /// The `myid` file.
        file: PathBuf,
        /// The id configured.
        expected: u8,
        /// What the file holds.
        found: String,
    },
    /// Another process has the directory open.
    #[error("{} is locked by another server process", file.display())]
    Locked {
        /// The lock file.
        file: PathBuf,
    },
    /// An epoch file or the secret has an invalid content.
    #[error("{} does not hold {expected}", file.display())]
    Malformed {
        /// The file.
        file: PathBuf,
        /// What it should hold.
        expected: &'static str,
    },
    /// The epoch files contradict each other, or the log.
    #[error("in {}, {smaller_name} {smaller} is below {larger_name} {larger}", dir.display())]
    EpochOrder {
        /// The snapshot directory, where the epoch files are.
        dir: PathBuf,
        /// Which epoch is too small.
        smaller_name: &'static str,
        /// Its value.
        smaller: u32,
        /// Which it must not be below.
        larger_name: &'static str,
        /// Its value.
        larger: u32,
    },
    /// An earlier write to the log has failed. Nothing more can be stored safely.
    #[error("the transaction log of {} stopped after a failed write", dir.display())]
    LogFailed {
        /// The log directory.
        dir: PathBuf,
    },
    /// The log has no transaction up to the one that was to become the last.
    #[error("{} holds no transaction at or before {zxid}", dir.display())]
    TruncateBeforeLogStart {
        /// The log directory.
        dir: PathBuf,
        /// The transaction that was to become the last.
        zxid: Zxid,
    },
}

impl StorageError {
    /// Wraps an I/O error with what was attempted.
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io {
            action,
            path,
            source: Arc::new(source),
        }
    }

    /// Says that `file` is damaged.
    pub(crate) fn corrupt(file: &Path, offset: u64, corruption: impl Into<Corruption>) -> Self {
        Self::Corrupt {
            file: file.to_owned(),
            offset,
            corruption: corruption.into(),
        }
    }
}

/// What is wrong at a position in a file.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Corruption {
    /// The file does not begin with the magic number of its kind.
    #[error("it does not begin with the magic number of its kind")]
    BadMagic,
    /// A checksum is wrong.
    #[error("the checksum does not fit")]
    ChecksumMismatch,
    /// A log entry is incomplete, and complete entries follow it.
    #[error("the entry is not whole, and whole entries follow it at byte {next}")]
    TornEntry {
        /// Where the next whole entry begins.
        next: u64,
    },
    /// Transactions stand in the wrong order.
    #[error("its transaction does not come after {previous}, which stands before it")]
    ZxidOutOfOrder {
        /// The transaction before it.
        previous: Zxid,
    },
    /// A record does not decode.
    #[error("{0}")]
    Decode(#[from] DecodeError),
    /// The compressed stream does not unpack.
    #[error("it does not unpack: {0}")]
    Compression(String),
    /// Bytes follow the last record.
    #[error("bytes follow the last record")]
    TrailingBytes,
    /// The file ends before its last record.
    #[error("it ends too early")]
    Truncated,
    /// A seal is not followed by its end mark.
    #[error("the end mark is missing")]
    MissingEndMarker,
    /// A record is valid by itself, but contradicts those before it.
    #[error("{0}")]
    InvalidContent(#[from] RestoreError),
}

/// Why a record of a snapshot or a log contradicts those before it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// A node came before its parent.
    #[error("node {path} comes before its parent")]
    NoParent {
        /// The node.
        path: String,
    },
    /// A path is invalid.
    #[error("{path:?} is not a path")]
    BadPath {
        /// The text.
        path: String,
    },
    /// A node is there twice.
    #[error("node {path} is listed twice")]
    Duplicate {
        /// The node.
        path: String,
    },
    /// Any other contradiction.
    #[error("{0}")]
    Inconsistent(&'static str),
}
