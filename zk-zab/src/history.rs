//! The end of the log, as it is kept in memory, and what a learner has to be sent to have the same.

use std::collections::{VecDeque, vec_deque};

use bytes::Bytes;
use zk_proto::Zxid;

/// How many committed transactions are kept for learners that come back.
const MAX_RETAINED_TXNS: usize = 500;
/// How many bytes they have at most. A learner that lacks more is sent what is on disk, piece by piece.
const MAX_RETAINED_BYTES: usize = 16 << 20;

/// A transaction: its number, and its bytes as logs and proposals hold them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Txn {
    /// Its place in the history.
    pub zxid: Zxid,
    /// Its header, its record and its digest.
    pub bytes: Bytes,
}

/// Whether nothing is missing between the two: the next number, or the first one of a later epoch.
pub(crate) fn is_successor(last: Zxid, next: Zxid) -> bool {
    let is_next = next.epoch() == last.epoch() && last.0.checked_add(1) == Some(next.0);
    is_next || next.epoch() > last.epoch() && next.counter() == 1
}

/// Invariant: there is no gap.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The last transaction that is not here. All later ones are.
    base_zxid: Zxid,
    txns: VecDeque<Txn>,
    /// Of all these.
    total_bytes: usize,
}

/// How a learner begins to catch up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncMode {
    /// It lacks what comes behind its last transaction, and has nothing else.
    Diff,
    /// It has to forget what comes behind this one.
    Trunc(Zxid),
    /// It has something else behind this one, and nobody knows how much: it has to begin anew.
    Diverged(Zxid),
    /// What it lacks is not here any more.
    TooOld,
}

impl History {
    /// With the last transactions of a log. `base_zxid` is the one before them.
    pub(crate) fn new(base_zxid: Zxid, txns: impl IntoIterator<Item = Txn>) -> Self {
        let mut history = Self {
            base_zxid,
            txns: VecDeque::new(),
            total_bytes: 0,
        };
        for txn in txns {
            history.push(txn);
        }
        history
    }

    /// The same, if there is no gap.
    pub(crate) fn try_new(base_zxid: Zxid, txns: Vec<Txn>) -> Option<Self> {
        let mut last = base_zxid;
        let is_contiguous = txns.iter().all(|txn| {
            let before = std::mem::replace(&mut last, txn.zxid);
            is_successor(before, txn.zxid)
        });
        is_contiguous.then(|| Self::new(base_zxid, txns))
    }

    /// The last transaction that is not here.
    pub(crate) fn base_zxid(&self) -> Zxid {
        self.base_zxid
    }

    pub(crate) fn last_zxid(&self) -> Zxid {
        self.txns.back().map_or(self.base_zxid, |txn| txn.zxid)
    }

    pub(crate) fn push(&mut self, txn: Txn) {
        assert!(
            is_successor(self.last_zxid(), txn.zxid),
            "{:?} behind {:?}",
            txn.zxid,
            self.last_zxid()
        );
        self.total_bytes += txn.bytes.len();
        self.txns.push_back(txn);
    }

    /// Forgets what comes behind this one.
    pub(crate) fn truncate(&mut self, last: Zxid) {
        while let Some(txn) = self.txns.back().filter(|txn| txn.zxid > last) {
            self.total_bytes -= txn.bytes.len();
            self.txns.pop_back();
        }
        if self.txns.is_empty() {
            self.base_zxid = self.base_zxid.min(last);
        }
    }

    /// Begins behind this one.
    pub(crate) fn reset(&mut self, base_zxid: Zxid) {
        *self = Self::new(base_zxid, []);
    }

    /// Forgets the oldest of those that are committed.
    pub(crate) fn trim(&mut self, committed: Zxid) {
        while (self.txns.len() > MAX_RETAINED_TXNS || self.total_bytes > MAX_RETAINED_BYTES)
            && let Some(txn) = self.txns.front().filter(|txn| txn.zxid < committed)
        {
            self.base_zxid = txn.zxid;
            self.total_bytes -= txn.bytes.len();
            self.txns.pop_front();
        }
    }

    /// Whether this transaction is here.
    pub(crate) fn contains(&self, zxid: Zxid) -> bool {
        let found = self.txns.binary_search_by_key(&zxid, |txn| txn.zxid);
        found.is_ok()
    }

    /// What comes behind this one.
    pub(crate) fn after(&self, zxid: Zxid) -> vec_deque::Iter<'_, Txn> {
        let first = self.txns.partition_point(|txn| txn.zxid <= zxid);
        self.txns.range(first..)
    }

    /// How a learner whose log ends with `peer_last_zxid` comes to have the history up to `last`, and behind which transaction it goes on.
    pub(crate) fn plan_sync(&self, peer_last_zxid: Zxid, last: Zxid) -> (SyncMode, Zxid) {
        // A number without a transaction: the learner has none of that epoch.
        let is_empty_epoch = peer_last_zxid.counter() == 0;
        if peer_last_zxid == last {
            // H4
            return (SyncMode::Diff, peer_last_zxid);
        }
        if peer_last_zxid > last && !is_empty_epoch {
            // H5: whoever has less than what is in memory has it on disk, whole.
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
            // H4
            return (SyncMode::Diff, before.min(last));
        }
        // H5: it has something that we lack. Beyond the end of an epoch nobody knows how much it would have to forget.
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

    /// 1:5 is not there any more; then 1:6, 1:7, 3:1, 3:2.
    fn history() -> History {
        let txns = [txn(1, 6), txn(1, 7), txn(3, 1), txn(3, 2)];
        History::new(Zxid::new(1, 5), txns)
    }

    /// Every relation of a learner's last transaction to ours.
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
            // More than we have, of our epoch or a later one.
            (zxid(3, 3), (SyncMode::Trunc(zxid(3, 2)), zxid(3, 2))),
            (zxid(4, 1), (SyncMode::Trunc(zxid(3, 2)), zxid(3, 2))),
            // It has heard of an epoch, and has nothing of it.
            (zxid(3, 0), (SyncMode::Diff, zxid(1, 7))),
            (zxid(4, 0), (SyncMode::Diff, zxid(3, 2))),
            // What we never had, at the end of an epoch.
            (zxid(1, 8), (SyncMode::Diverged(zxid(1, 7)), zxid(1, 7))),
            (zxid(2, 1), (SyncMode::Diverged(zxid(1, 7)), zxid(1, 7))),
        ] {
            assert_eq!(plan(peer_last_zxid), expected, "{peer_last_zxid}");
        }
        // Only what is committed counts: the rest is proposed again.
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
    fn truncate_drops_newest_and_trim_drops_oldest() {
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
    fn successor_is_next_counter_or_first_of_later_epoch() {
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
        // There is no next one, and that is no reason to stop.
        assert!(!is_successor(Zxid(i64::MAX), Zxid(i64::MIN)));
    }
}
