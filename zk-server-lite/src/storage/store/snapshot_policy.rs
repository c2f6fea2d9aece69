//! The policy that decides when to take the next snapshot.
//!
//! `snapCount` sets the number of transactions between snapshots. With a large tree and a high
//! write rate, that rule alone would produce back-to-back snapshots that compete with the log for
//! disk bandwidth. The policy therefore also waits until the log has grown by the size of the last
//! snapshot. As a result, snapshots account for at most about half of all bytes written, and
//! recovery reads at most about twice the size of the tree.
//!
//! `snapSizeLimitInKb` caps log growth regardless of the size of the tree.

use crate::config::ServerConfig;

/// The size threshold for treating a snapshot as small.
///
/// Small snapshots are cheap to write, so the transaction count alone is enough to trigger the next
/// one.
const SMALL_SNAPSHOT_BYTES: u64 = 1 << 20;

/// An amount of transaction log data, measured in both transactions and bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LogSize {
    pub(crate) transactions: u64,
    pub(crate) bytes: u64,
}

/// Returns whether a snapshot is due.
///
/// `since_snapshot` is how much the log has grown since the last snapshot started. `snapshot_bytes`
/// is the size of that snapshot. If `limit.bytes` is 0, there is no size limit.
fn is_due(since_snapshot: LogSize, limit: LogSize, snapshot_bytes: u64) -> bool {
    let count_exceeded = since_snapshot.transactions > limit.transactions
        && (snapshot_bytes <= SMALL_SNAPSHOT_BYTES || since_snapshot.bytes >= snapshot_bytes);
    let size_exceeded = limit.bytes > 0 && since_snapshot.bytes > limit.bytes;
    count_exceeded || size_exceeded
}

/// The randomized limits that make a snapshot due.
#[derive(Debug)]
pub(super) struct SnapshotPolicy {
    /// The limits set by `snapCount` and `snapSizeLimitInKb`.
    configured_limit: LogSize,
    limit: LogSize,
    is_forced: bool,
    /// The log's growth since the last snapshot started.
    ///
    /// Transactions replayed at startup are included, so that a server that restarts often still
    /// takes snapshots.
    pub(super) since_snapshot: LogSize,
}

impl SnapshotPolicy {
    pub(super) fn new(config: &ServerConfig) -> Self {
        let mut policy = Self {
            configured_limit: LogSize {
                transactions: config.snap_count.max(2).into(),
                bytes: config.snap_size_limit_kb.saturating_mul(1024),
            },
            limit: LogSize::default(),
            is_forced: false,
            since_snapshot: LogSize::default(),
        };
        policy.reset();
        policy
    }

    /// Resets the counters and picks random limits between 50% and 100% of the configured values.
    ///
    /// As in Apache ZooKeeper, the jitter keeps ensemble members from taking snapshots at the same
    /// time.
    pub(super) fn reset(&mut self) {
        let jitter = |max: u64| max / 2 + fastrand::u64(0..=max / 2);
        (self.since_snapshot, self.is_forced) = (LogSize::default(), false);
        self.limit = LogSize {
            transactions: jitter(self.configured_limit.transactions),
            bytes: jitter(self.configured_limit.bytes),
        };
    }

    /// Returns whether a snapshot is due, given the size of the last one.
    pub(super) fn is_due(&self, snapshot_bytes: u64) -> bool {
        self.is_forced || is_due(self.since_snapshot, self.limit, snapshot_bytes)
    }

    /// Makes a snapshot due, however little the log has grown.
    pub(super) fn force(&mut self) {
        self.is_forced = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_is_deferred_until_log_is_as_large_as_last_snapshot() {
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
        // With a small snapshot, only the transaction count matters.
        assert!(!due(100, 2 * MB, 0, MB));
        assert!(due(101, 0, 0, MB));
        // With a large snapshot, the log must also reach the snapshot's size.
        assert!(!due(5000, 99 * MB, 0, 100 * MB));
        assert!(due(5000, 100 * MB, 0, 100 * MB));
        assert!(!due(100, 100 * MB, 0, 100 * MB));
        // Exceeding the log size limit triggers a snapshot regardless of the transaction count and
        // the snapshot size.
        assert!(!due(3, 50 * MB, 50 * MB, 100 * MB));
        assert!(due(3, 50 * MB + 1, 50 * MB, 100 * MB));
    }
}
