//! Known persistence and synchronization bugs that can be injected into the simulation.
//!
//! They test the simulator itself: if it cannot detect known bugs, it is unlikely to find new ones.
//! The bugs are implemented in the simulated disks and network (`world/injected_bugs.rs`), not in
//! the server code.

/// A bug that can be injected into the simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A learner persists the new epoch before it persists the transactions of earlier epochs
    /// (ZOOKEEPER-4643).
    EpochBeforeHistory,
    /// Transactions are persisted before the epoch they belong to.
    EpochAfterHistory,
    /// Writes are acknowledged before they are fsynced (ZOOKEEPER-3023, 3911, 4646, 4785).
    AckBeforeFsync,
    /// On restart, data that a killed process never fsynced is treated as durable.
    NoFsyncOnStart,
    /// A write that was queued before a role change reaches the disk after the log has been
    /// truncated (ZOOKEEPER-4712).
    WriteAfterTruncate,
    /// Truncating the log leaves behind a snapshot that is newer than the truncation point.
    SnapshotSurvivesTruncate,
    /// A former leader keeps its uncommitted transactions in memory when it follows the next leader
    /// (ZOOKEEPER-2845).
    UncommittedTailInMemory,
    /// A learner applies the leader's snapshot immediately, but does not persist it until NEWLEADER
    /// arrives. If the connection drops before then, the snapshot exists only in memory
    /// (ZOOKEEPER-3642).
    SnapshotNotPersisted,
    /// After a TRUNC or SNAP, a learner does not persist transactions until NEWLEADER arrives. If
    /// the connection drops before then, they exist only in memory (ZOOKEEPER-5094).
    HistoryNotPersisted,
    /// A member ignores a failed write and continues with its in-memory state (ZOOKEEPER-4882).
    WriteErrorIgnored,
    /// A learner ignores COMMITs that arrive between NEWLEADER and UPTODATE (ZOOKEEPER-4394).
    CommitSkipped,
    /// A leader's in-memory committed log has a gap. The transactions that the member received
    /// while it was syncing as a learner are missing (ZOOKEEPER-4925).
    CommittedLogGap,
    /// A reconfig commits with a quorum of only the old configuration.
    CommitWithOldQuorum,
    /// A reconfig commits with a quorum of only the new configuration.
    CommitWithNewQuorum,
    /// A member forgets its pending configuration when it restarts.
    PendingConfigForgotten,
    /// Notifications carry the pending configuration, which their recipients take as committed.
    PendingConfigGossiped,
}

impl Bug {
    /// All bugs, each paired with its name for `sim --bug`.
    pub const ALL: [(&str, Self); 16] = [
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
        ("commit-with-old-quorum", Self::CommitWithOldQuorum),
        ("commit-with-new-quorum", Self::CommitWithNewQuorum),
        ("pending-config-forgotten", Self::PendingConfigForgotten),
        ("pending-config-gossiped", Self::PendingConfigGossiped),
    ];

    /// Returns whether only a reconfiguration can trigger this bug.
    #[must_use]
    pub fn needs_reconfig(self) -> bool {
        matches!(
            self,
            Self::CommitWithOldQuorum
                | Self::CommitWithNewQuorum
                | Self::PendingConfigForgotten
                | Self::PendingConfigGossiped
        )
    }
}
