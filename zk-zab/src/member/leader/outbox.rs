//! `Outbox`: what a learner is told of commits and syncs, in the order in which it has to hear of them.
//!
//! A learner of Apache ZooKeeper finds the answers to its clients in this order alone. A sync that comes ahead of the commit of an earlier write,
//! or behind that of a later one, leaves its later clients without answers for ever.

use std::collections::VecDeque;

use zk_proto::Zxid;
use zk_proto::quorum::QuorumMessage;

/// A sync that has its place in the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PendingSync {
    /// By which name the leader's own client waits for it.
    pub(super) token: u64,
    /// It is answered when this one is committed,
    pub(super) after: Zxid,
    /// and a quorum has answered this round of pings.
    pub(super) ping_round: u64,
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// The last commit that the learner was told of.
    last_sent_commit: Zxid,
    has_extensions: bool,
    commits: VecDeque<(Zxid, QuorumMessage)>,
    syncs: VecDeque<PendingSync>,
}

impl Outbox {
    /// For a learner that has this one, and all before it, and may be one of ours.
    pub(super) fn new(last_sent_commit: Zxid, has_extensions: bool) -> Self {
        Self {
            last_sent_commit,
            has_extensions,
            ..Self::default()
        }
    }

    pub(super) fn last_sent_commit(&self) -> Zxid {
        self.last_sent_commit
    }

    pub(super) fn push_commit(&mut self, zxid: Zxid, message: QuorumMessage) {
        self.commits.push_back((zxid, message));
    }

    pub(super) fn push_sync(&mut self, sync: PendingSync) {
        self.syncs.push_back(sync);
    }

    /// What to say next, if a quorum has answered this round of pings.
    pub(super) fn poll_message(&mut self, confirmed_round: u64) -> Option<QuorumMessage> {
        // Q2
        if let Some(sync) = self.syncs.front()
            && sync.after <= self.last_sent_commit
        {
            if sync.ping_round > confirmed_round {
                return None;
            }
            self.syncs.pop_front();
            return Some(QuorumMessage::Sync);
        }
        let (mut zxid, mut message) = self.commits.pop_front()?;
        // B9
        while self.has_extensions
            && matches!(message, QuorumMessage::Commit(_))
            && self.syncs.front().is_none_or(|sync| sync.after > zxid)
            && let Some(next) = self.commits.pop_front()
        {
            (zxid, message) = next;
        }
        self.last_sent_commit = zxid;
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn q2_sync_reply_is_ordered_between_earlier_and_later_commits() {
        let zxid = |counter| Zxid::new(1, counter);
        let mut outbox = Outbox::new(zxid(1), false);
        let sync = |after, ping_round| PendingSync {
            token: 0,
            after: zxid(after),
            ping_round,
        };
        outbox.push_sync(sync(2, 7));
        outbox.push_sync(sync(2, 8));
        assert_eq!(
            outbox.poll_message(9),
            None,
            "the write before it is not committed"
        );
        for counter in 2..4 {
            outbox.push_commit(zxid(counter), QuorumMessage::Commit(zxid(counter)));
        }
        assert_eq!(outbox.poll_message(6), Some(QuorumMessage::Commit(zxid(2))));
        assert_eq!(outbox.poll_message(6), None, "the later write waits, too");
        assert_eq!(outbox.poll_message(7), Some(QuorumMessage::Sync));
        assert_eq!(outbox.poll_message(7), None);
        assert_eq!(outbox.poll_message(8), Some(QuorumMessage::Sync));
        assert_eq!(outbox.poll_message(8), Some(QuorumMessage::Commit(zxid(3))));
        assert_eq!(outbox.poll_message(8), None);
    }

    #[test]
    fn b9_commits_between_syncs_are_coalesced_with_extensions() {
        let zxid = |counter| Zxid::new(1, counter);
        let mut outbox = Outbox::new(zxid(1), true);
        outbox.push_sync(PendingSync {
            token: 0,
            after: zxid(3),
            ping_round: 0,
        });
        for counter in 2..7 {
            outbox.push_commit(zxid(counter), QuorumMessage::Commit(zxid(counter)));
        }
        let sent = std::iter::from_fn(|| outbox.poll_message(0));
        let expected = [
            QuorumMessage::Commit(zxid(3)),
            QuorumMessage::Sync,
            QuorumMessage::Commit(zxid(6)),
        ];
        assert_eq!(sent.collect::<Vec<_>>(), expected);
    }
}
