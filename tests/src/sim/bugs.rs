//! Known persistence and synchronization bugs that can be injected into the simulation.
//!
//! They test the simulator itself: if it cannot detect known bugs, it is unlikely to find new ones.
//! The bugs are implemented in the simulated disks and network (`world/injected_bugs.rs`), not in
//! the server code.

/// A bug that can be injected into the simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A learner persists the new epoch before the history that precedes it (ZOOKEEPER-4643).
    EpochBeforeHistory,
    /// Transactions are persisted before the epoch they belong to.
    EpochAfterHistory,
    /// Writes are acknowledged before they are fsynced (ZOOKEEPER-3023, 3911, 4646, 4785).
    AckBeforeFsync,
    /// On restart, data that a killed process never fsynced is treated as durable.
    NoFsyncOnStart,
    /// A write queued during the member's previous role reaches the disk after the log is truncated
    /// (ZOOKEEPER-4712).
    WriteAfterTruncate,
    /// Truncating the log leaves behind a snapshot that is newer than the truncation point.
    SnapshotSurvivesTruncate,
    /// A former leader keeps its uncommitted transactions in memory when it follows the next leader
    /// (ZOOKEEPER-2845).
    UncommittedTailInMemory,
    /// A snapshot from the leader is applied immediately but not persisted until NEWLEADER, so it
    /// exists only in memory if the connection drops first (ZOOKEEPER-3642).
    SnapshotNotPersisted,
    /// Transactions received after a TRUNC or SNAP are not persisted until NEWLEADER, so they exist
    /// only in memory if the connection drops first (ZOOKEEPER-5094).
    HistoryNotPersisted,
    /// A member ignores a failed write and continues with its in-memory state (ZOOKEEPER-4882).
    WriteErrorIgnored,
    /// A learner ignores COMMITs that arrive between NEWLEADER and UPTODATE (ZOOKEEPER-4394).
    CommitSkipped,
    /// A leader's in-memory committed log lacks the transactions that it received earlier while
    /// syncing as a learner (ZOOKEEPER-4925).
    CommittedLogGap,
}

impl Bug {
    /// Every bug, with the name that selects it in `sim --bug`.
    pub const ALL: [(&str, Self); 12] = [
        ("epoch-before-history", Self::EpochBeforeHistory),
        ("epoch-after-history", Self::EpochAfterHistory),
        ("ack-before-fsync", Self::AckBeforeFsync),
        ("no-fsync-on-start", Self::NoFsyncOnStart),
        ("write-after-truncate", Self::WriteAfterTruncate),
        ("snapshot-survives-truncate", Self::SnapshotSurvivesTruncate),
        ("uncommitted-tail-in-memory", Self::UncommittedTailInMemory),
        ("snapshot-not-persisted", Self::SnapshotNotPersisted),
        ("history-not-persisted", Self::HistoryNotPersisted),
        ("write-error-ignored", Self::WriteErrorIgnored),
        ("commit-skipped", Self::CommitSkipped),
        ("committed-log-gap", Self::CommittedLogGap),
    ];
}
