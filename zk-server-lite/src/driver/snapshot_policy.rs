//! When the next snapshot is due.
//!
//! `snapCount` says after how many transactions. With a large tree and many writes, one snapshot would then follow the other, and
//! the log would wait for the disk meanwhile. So the log also has to grow by the length of the last snapshot. Then snapshots
//! are at most about half of what is written, and a start reads about twice the length of the tree at most.
//! `snapSizeLimitInKb` limits the log of every tree.

use std::sync::Arc;

use super::snapshotter::{Snapshotter, StartOutcome};
use crate::config::ServerConfig;
use crate::storage::{StorageError, TxnLog};

/// A snapshot up to this length is written at once, so the log need not be spared.
const SMALL_SNAPSHOT_BYTES: u64 = 1 << 20;

/// A part of the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LogSize {
    pub(crate) transactions: u64,
    pub(crate) bytes: u64,
}

/// Whether a snapshot is due when the log has grown by `since_snapshot` the last one began, which took `snapshot_bytes` bytes. A limit of no
/// bytes is none.
fn is_due(since_snapshot: LogSize, limit: LogSize, snapshot_bytes: u64) -> bool {
    let count_exceeded = since_snapshot.transactions > limit.transactions
        && (snapshot_bytes <= SMALL_SNAPSHOT_BYTES || since_snapshot.bytes >= snapshot_bytes);
    let size_exceeded = limit.bytes > 0 && since_snapshot.bytes > limit.bytes;
    count_exceeded || size_exceeded
}

/// Counts what is written. The owner of the log has it.
#[derive(Debug)]
pub(crate) struct SnapshotPolicy {
    snapshots: Arc<Snapshotter>,
    /// The settings.
    configured_limit: LogSize,
    /// What was chosen for the next snapshot.
    limit: LogSize,
    /// Transactions since the last snapshot began. Those that were read at the start count, so that a server which is often
    /// restarted takes snapshots too.
    transactions: u64,
    /// Bytes that the start replayed; the log counts its own.
    replayed_bytes: u64,
}

impl SnapshotPolicy {
    pub(crate) fn new(
        config: &ServerConfig,
        replayed: LogSize,
        snapshots: Arc<Snapshotter>,
    ) -> Self {
        let mut policy = Self {
            snapshots,
            configured_limit: LogSize {
                transactions: config.snap_count.max(2).into(),
                bytes: config.snap_size_limit_kb.saturating_mul(1024),
            },
            limit: LogSize::default(),
            transactions: 0,
            replayed_bytes: 0,
        };
        policy.reset();
        policy.transactions = replayed.transactions;
        policy.replayed_bytes = replayed.bytes;
        policy
    }

    /// The limit is chosen at random between a half and the whole of the setting, as in Apache ZooKeeper, so that the members
    /// of an ensemble do not take snapshots at the same time.
    fn reset(&mut self) {
        let jitter = |max: u64| max / 2 + fastrand::u64(0..=max / 2);
        self.transactions = 0;
        self.replayed_bytes = 0;
        self.limit = LogSize {
            transactions: jitter(self.configured_limit.transactions),
            bytes: jitter(self.configured_limit.bytes),
        };
    }

    /// Counts a group that is in the log; begins a snapshot, and a new log file, when it is time.
    pub(crate) fn on_appended(
        &mut self,
        log: &mut TxnLog,
        transactions: usize,
    ) -> Result<(), StorageError> {
        self.transactions += transactions as u64;
        let since_snapshot = LogSize {
            transactions: self.transactions,
            bytes: self.replayed_bytes + log.size(),
        };
        if is_due(since_snapshot, self.limit, self.snapshots.last_bytes()) {
            match self.snapshots.try_start() {
                StartOutcome::Started => {
                    self.reset();
                    log.roll()?;
                }
                StartOutcome::Failed => self.reset(),
                StartOutcome::Deferred => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_snapshot_is_deferred_until_log_reaches_its_size() {
        const MB: u64 = 1 << 20;
        let due = |transactions, bytes, limit, snapshot_bytes| {
            let since_snapshot = LogSize {
                transactions,
                bytes,
            };
            let limit = LogSize {
                transactions: 100,
                bytes: limit,
            };
            is_due(since_snapshot, limit, snapshot_bytes)
        };
        // A small tree: the count decides.
        assert!(!due(100, 2 * MB, 0, MB));
        assert!(due(101, 0, 0, MB));
        // A large one: the log has to be as long, however many transactions that takes.
        assert!(!due(5000, 99 * MB, 0, 100 * MB));
        assert!(due(5000, 100 * MB, 0, 100 * MB));
        assert!(!due(100, 100 * MB, 0, 100 * MB));
        // The limit of the log's length needs neither.
        assert!(!due(3, 50 * MB, 50 * MB, 100 * MB));
        assert!(due(3, 50 * MB + 1, 50 * MB, 100 * MB));
    }
}
