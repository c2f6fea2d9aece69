//! Faults that servers have had in how they keep or take over their history, put back into the simulation: whoever cannot find them there
//! would not find new ones either. They are in how the simulated disks and networks answer, so that no server contains them: see
//! `world/wrong.rs`.

/// A way to get it wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// The epoch is on disk before the history with which it begins (ZOOKEEPER-4643).
    EpochBeforeHistory,
    /// Transactions are on disk before their epoch is.
    EpochAfterHistory,
    /// What is written counts before it is forced (ZOOKEEPER-3023, 3911, 4646, 4785).
    AckBeforeFsync,
    /// What a killed process has left unforced counts when it starts again.
    NoFsyncOnStart,
    /// What was to be written in one role is written in the next one, behind what was cut then (ZOOKEEPER-4712).
    WriteAfterTruncate,
    /// A log is cut, and a snapshot stays that goes further.
    SnapshotSurvivesTruncate,
    /// What a leader had alone stays in its memory when it follows the next one (ZOOKEEPER-2845).
    UncommittedTailInMemory,
    /// An image is used at once and stored with NEWLEADER, so that it is in memory alone if the connection ends before (ZOOKEEPER-3642).
    SnapshotNotPersisted,
    /// So are the transactions that follow when a log was cut (ZOOKEEPER-5094).
    HistoryNotPersisted,
    /// A write fails, and the member goes on with what it has in memory (ZOOKEEPER-4882).
    WriteErrorIgnored,
    /// A learner passes over what is committed between its NEWLEADER and its UPTODATE (ZOOKEEPER-4394).
    CommitSkipped,
    /// What a member has got as a learner is missing in the history that it gives from memory as a leader (ZOOKEEPER-4925).
    CommittedLogGap,
}

impl Bug {
    /// All of them, with the names by which they are chosen.
    pub const ALL: [(&str, Self); 12] = [
        ("epoch-before-history", Self::EpochBeforeHistory),
        ("epoch-behind-history", Self::EpochAfterHistory),
        ("answers-before-force", Self::AckBeforeFsync),
        ("unforced-start", Self::NoFsyncOnStart),
        ("writes-after-cut", Self::WriteAfterTruncate),
        ("snapshot-behind-cut", Self::SnapshotSurvivesTruncate),
        ("tail-in-memory", Self::UncommittedTailInMemory),
        ("image-not-stored", Self::SnapshotNotPersisted),
        ("history-not-stored", Self::HistoryNotPersisted),
        ("error-passed-over", Self::WriteErrorIgnored),
        ("commit-passed-over", Self::CommitSkipped),
        ("hole-in-memory", Self::CommittedLogGap),
    ];
}
