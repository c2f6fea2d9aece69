//! An in-memory cache of the most recent transactions in the log.
//!
//! This module also decides whether to sync a learner with DIFF, TRUNC or SNAP.

use std::collections::{VecDeque, vec_deque};
use std::ops::Range;

use bytes::Bytes;
use zk_proto::txn::{self, decode_txn};
use zk_proto::{OpCode, Zxid};

use crate::epoch_ends::EpochEnds;
use crate::quorum_config::{QuorumConfig, decode_config};

/// The maximum number of transactions to keep in memory. The leader uses them to sync learners that
/// reconnect.
const MAX_RETAINED_TXNS: usize = 500;
/// The maximum total size of the transactions kept in memory. Older transactions are read from disk
/// in chunks.
const MAX_RETAINED_BYTES: usize = 16 << 20;
/// The opcode is the last field of the 32-byte transaction header.
const OPCODE_RANGE: Range<usize> = 28..32;

/// A serialized transaction, as stored in the log and sent in a PROPOSAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Txn {
    /// The transaction's zxid.
    pub zxid: Zxid,
    /// The encoded header, record and digest.
    pub bytes: Bytes,
}

impl Txn {
    /// Returns whether this is a reconfig, without decoding it.
    pub(crate) fn is_reconfig(&self) -> bool {
        self.bytes.get(OPCODE_RANGE) == Some(&OpCode::RECONFIG.0.to_be_bytes())
    }

    /// Returns the configuration that a well-formed reconfig proposes.
    pub(crate) fn config(&self) -> Option<QuorumConfig> {
        let (_, txn::Txn::Reconfig(set), _) = decode_txn(&self.bytes).ok()? else {
            return None;
        };
        decode_config(set.data.as_deref()?).filter(|config| config.version() == self.zxid)
    }
}

/// Returns whether `next` directly follows `last` or is the first zxid of a later epoch.
pub(crate) fn is_successor(last: Zxid, next: Zxid) -> bool {
    let is_next = next.epoch() == last.epoch() && last.0.checked_add(1) == Some(next.0);
    is_next || next.epoch() > last.epoch() && next.counter() == 1
}

/// A sequence of consecutive transactions, with no gaps between their zxids.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The zxid preceding the first transaction in `txns`.
    base_zxid: Zxid,
    txns: VecDeque<Txn>,
    /// The total size of `txns` in bytes.
    total_bytes: usize,
    /// Also covers transactions before `base_zxid`.
    pub(crate) epoch_ends: EpochEnds,
}

/// The method that the leader uses to sync a learner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncMode {
    /// The learner's log is a prefix of the leader's history.
    Diff,
    /// The learner must discard all transactions after this zxid.
    Trunc(Zxid),
    /// The learner's history diverges from the leader's after this zxid. The leader cannot
    /// determine how many transactions the learner must discard, so it sends a SNAP.
    Diverged(Zxid),
    /// The learner is too far behind. The transactions that it needs are no longer in this history.
    TooOld,
}

impl History {
    /// Creates a history from the transactions that follow `base_zxid`.
    pub(crate) fn new(base_zxid: Zxid, txns: impl IntoIterator<Item = Txn>) -> Self {
        let mut history = Self {
            base_zxid,
            ..Self::default()
        };
        for txn in txns {
            history.push(txn);
        }
        history
    }

    /// Like `new`, but returns `None` instead of panicking on a zxid gap.
    pub(crate) fn try_new(base_zxid: Zxid, txns: Vec<Txn>) -> Option<Self> {
        let mut last = base_zxid;
        let is_contiguous = txns.iter().all(|txn| {
            let before = std::mem::replace(&mut last, txn.zxid);
            is_successor(before, txn.zxid)
        });
        is_contiguous.then(|| Self::new(base_zxid, txns))
    }

    pub(crate) fn base_zxid(&self) -> Zxid {
        self.base_zxid
    }

    pub(crate) fn last_zxid(&self) -> Zxid {
        self.txns.back().map_or(self.base_zxid, |txn| txn.zxid)
    }

    pub(crate) fn push(&mut self, txn: Txn) {
        assert!(
            is_successor(self.last_zxid(), txn.zxid),
            "zxid gap in history: {:?} does not follow {:?}",
            txn.zxid,
            self.last_zxid()
        );
        self.total_bytes += txn.bytes.len();
        self.epoch_ends.push(txn.zxid);
        self.txns.push_back(txn);
    }

    /// Discards all transactions after `last`.
    pub(crate) fn truncate(&mut self, last: Zxid) {
        self.epoch_ends.truncate(last);
        while let Some(txn) = self.txns.back().filter(|txn| txn.zxid > last) {
            self.total_bytes -= txn.bytes.len();
            self.txns.pop_back();
        }
        if self.txns.is_empty() {
            self.base_zxid = self.base_zxid.min(last);
        }
    }

    /// Evicts the oldest transactions until the history is within its size limits.
    ///
    /// Transactions at or after `committed` are never evicted.
    pub(crate) fn trim(&mut self, committed: Zxid) {
        while (self.txns.len() > MAX_RETAINED_TXNS || self.total_bytes > MAX_RETAINED_BYTES)
            && let Some(txn) = self.txns.front().filter(|txn| txn.zxid < committed)
        {
            self.base_zxid = txn.zxid;
            self.total_bytes -= txn.bytes.len();
            self.txns.pop_front();
        }
    }

    pub(crate) fn contains(&self, zxid: Zxid) -> bool {
        let found = self.txns.binary_search_by_key(&zxid, |txn| txn.zxid);
        found.is_ok()
    }

    /// Returns the transactions after `zxid`.
    pub(crate) fn after(&self, zxid: Zxid) -> vec_deque::Iter<'_, Txn> {
        let first = self.txns.partition_point(|txn| txn.zxid <= zxid);
        self.txns.range(first..)
    }

    /// Determines how to sync a learner from `peer_last_zxid` to `last`.
    ///
    /// Returns the sync mode and a zxid. The leader must send the learner the transactions that
    /// follow this zxid.
    pub(crate) fn plan_sync(&self, peer_last_zxid: Zxid, last: Zxid) -> (SyncMode, Zxid) {
        // A zxid with a zero counter means that the learner has entered an epoch but has no
        // transactions from that epoch.
        let is_empty_epoch = peer_last_zxid.counter() == 0;
        if peer_last_zxid == last {
            // H4: the learner is up to date, so the DIFF is empty.
            return (SyncMode::Diff, peer_last_zxid);
        }
        if peer_last_zxid > last && !is_empty_epoch {
            // H5: the learner is ahead. Its log has no gaps, so it can truncate back to `last`.
            return (SyncMode::Trunc(last), last);
        }
        if peer_last_zxid < self.base_zxid {
            return (SyncMode::TooOld, last);
        }
        let before = self.txns.partition_point(|txn| txn.zxid <= peer_last_zxid);
        let before = before
            .checked_sub(1)
            .map_or(self.base_zxid, |index| self.txns[index].zxid);
        if before == peer_last_zxid || is_empty_epoch {
            // H4: the learner's log is a prefix of this history.
            return (SyncMode::Diff, before.min(last));
        }
        // H5: the learner has transactions that we lack. TRUNC works only if the histories diverge
        // within an epoch. If they diverge at the end of an epoch, we cannot know how much the
        // learner must discard.
        match self.after(peer_last_zxid).next() {
            Some(next) if next.zxid.epoch() == peer_last_zxid.epoch() => {
                (SyncMode::Trunc(before), before)
            }
            _ => (SyncMode::Diverged(before), before),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn txn(epoch: u32, counter: u32) -> Txn {
        Txn {
            zxid: Zxid::new(epoch, counter),
            bytes: Bytes::new(),
        }
    }

    /// Returns a history with base zxid 1:5, followed by 1:6, 1:7, 3:1 and 3:2.
    fn history() -> History {
        let txns = [txn(1, 6), txn(1, 7), txn(3, 1), txn(3, 2)];
        History::new(Zxid::new(1, 5), txns)
    }

    #[test]
    fn h4_h5_sync_mode_depends_on_learner_last_zxid() {
        let zxid = Zxid::new;
        let plan = |peer_last_zxid| history().plan_sync(peer_last_zxid, zxid(3, 2));
        for (peer_last_zxid, expected) in [
            (zxid(3, 2), (SyncMode::Diff, zxid(3, 2))),
            (zxid(3, 1), (SyncMode::Diff, zxid(3, 1))),
            (zxid(1, 6), (SyncMode::Diff, zxid(1, 6))),
            (zxid(1, 5), (SyncMode::Diff, zxid(1, 5))),
            (zxid(1, 4), (SyncMode::TooOld, zxid(3, 2))),
            (zxid(0, 0), (SyncMode::TooOld, zxid(3, 2))),
            // The learner is ahead, in the same epoch or a later one.
            (zxid(3, 3), (SyncMode::Trunc(zxid(3, 2)), zxid(3, 2))),
            (zxid(4, 1), (SyncMode::Trunc(zxid(3, 2)), zxid(3, 2))),
            // The learner has entered an epoch but has no transactions from it.
            (zxid(3, 0), (SyncMode::Diff, zxid(1, 7))),
            (zxid(4, 0), (SyncMode::Diff, zxid(3, 2))),
            // The learner's log continues past 1:7, the leader's last transaction in epoch 1.
            (zxid(1, 8), (SyncMode::Diverged(zxid(1, 7)), zxid(1, 7))),
            (zxid(2, 1), (SyncMode::Diverged(zxid(1, 7)), zxid(1, 7))),
        ] {
            assert_eq!(plan(peer_last_zxid), expected, "{peer_last_zxid}");
        }
        // The learner is synced only up to the last committed zxid. Later transactions are proposed
        // again.
        assert_eq!(
            history().plan_sync(zxid(3, 2), zxid(3, 1)),
            (SyncMode::Trunc(zxid(3, 1)), zxid(3, 1))
        );
        let empty = History::default();
        assert_eq!(
            empty.plan_sync(zxid(0, 0), zxid(0, 0)),
            (SyncMode::Diff, zxid(0, 0))
        );
        assert_eq!(
            empty.plan_sync(zxid(1, 1), zxid(0, 0)),
            (SyncMode::Trunc(zxid(0, 0)), zxid(0, 0))
        );
    }

    #[test]
    fn truncate_removes_newest_txns_and_trim_removes_oldest_txns() {
        let mut history = history();
        history.truncate(Zxid::new(3, 1));
        assert_eq!(history.last_zxid(), Zxid::new(3, 1));
        history.truncate(Zxid::new(1, 2));
        assert_eq!(
            (history.last_zxid(), history.after(Zxid(0)).count()),
            (Zxid::new(1, 2), 0)
        );
        for counter in 3..700 {
            history.push(txn(1, counter));
        }
        history.trim(Zxid::new(1, 100));
        assert_eq!(history.after(Zxid(0)).count(), 600);
        history.trim(Zxid::new(1, 600));
        assert_eq!(history.after(Zxid(0)).count(), MAX_RETAINED_TXNS);

        let megabyte = Bytes::from(vec![0; 1 << 20]);
        for counter in 700..760 {
            let (zxid, bytes) = (Zxid::new(1, counter), megabyte.clone());
            history.push(Txn { zxid, bytes });
        }
        history.trim(Zxid::new(1, 759));
        assert_eq!(history.after(Zxid(0)).count(), 16);
    }

    #[test]
    fn is_successor_accepts_only_next_zxid_or_first_zxid_of_later_epoch() {
        let last = Zxid::new(2, 5);
        for (next, expected) in [
            (2, 6),
            (3, 1),
            (9, 1),
            (2, 5),
            (2, 7),
            (3, 2),
            (1, 6),
            (3, 0),
        ]
        .into_iter()
        .zip([true, true, true, false, false, false, false, false])
        {
            assert_eq!(
                is_successor(last, Zxid::new(next.0, next.1)),
                expected,
                "{next:?}"
            );
        }
        // The maximum zxid has no successor, and checking for one must not panic.
        assert!(!is_successor(Zxid(i64::MAX), Zxid(i64::MIN)));
    }
}
