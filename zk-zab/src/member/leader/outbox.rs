//! A per-learner queue that keeps outgoing commits and SYNC replies in the correct order.
//!
//! An Apache ZooKeeper learner matches replies to client requests purely by their order. A SYNC
//! must therefore arrive after the commits of earlier writes and before the commits of later
//! writes. Otherwise, subsequent client requests hang forever.

use std::collections::VecDeque;

use zk_proto::Zxid;
use zk_proto::quorum::QuorumMessage;

use crate::history::Txn;

/// A client's sync request that is waiting for earlier proposals to commit and for a quorum to
/// reply to a PING.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PendingSync {
    /// The token that was passed to `Member::sync`. It is used only if the client is connected
    /// directly to the leader.
    pub(super) token: u64,
    /// The zxid that must be committed before the sync completes.
    pub(super) after: Zxid,
    /// The PING round that a quorum must reply to before the sync completes.
    pub(super) ping_round: u64,
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    last_sent_commit: Zxid,
    has_extensions: bool,
    commits: VecDeque<(Zxid, QuorumMessage)>,
    syncs: VecDeque<PendingSync>,
    /// The zxid of the last reconfig that was proposed to the learner.
    last_reconfig: Zxid,
    /// The proposals that wait for that reconfig's activation to be sent.
    held_proposals: VecDeque<Txn>,
}

impl Outbox {
    /// Creates an outbox for a learner that has been sent all commits up to `last_sent_commit`.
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

    /// Returns the PROPOSAL for `txn`, or holds it back behind a reconfig.
    ///
    /// R4: a learner must have stored a configuration as committed before it acknowledges a
    /// transaction that can commit without the previous configuration.
    pub(super) fn propose(&mut self, txn: Txn) -> Option<QuorumMessage> {
        if self.last_reconfig > self.last_sent_commit || !self.held_proposals.is_empty() {
            self.held_proposals.push_back(txn);
            return None;
        }
        Some(self.proposal(txn))
    }

    fn proposal(&mut self, txn: Txn) -> QuorumMessage {
        if txn.is_reconfig() {
            self.last_reconfig = txn.zxid;
        }
        QuorumMessage::Proposal(txn.zxid, txn.bytes)
    }

    pub(super) fn has_unsent_commits(&self) -> bool {
        !self.commits.is_empty()
    }

    pub(super) fn push_sync(&mut self, sync: PendingSync) {
        self.syncs.push_back(sync);
    }

    pub(super) fn pending_syncs(&self) -> usize {
        self.syncs.len()
    }

    /// Returns the next packet that is ready to send, if any.
    ///
    /// `confirmed_round` is the latest PING round that a quorum has replied to.
    pub(super) fn poll_message(&mut self, confirmed_round: u64) -> Option<QuorumMessage> {
        if self.last_reconfig <= self.last_sent_commit
            && let Some(txn) = self.held_proposals.pop_front()
        {
            return Some(self.proposal(txn));
        }
        // Q2: a SYNC reply is sent after all earlier commits. It blocks later commits until a
        // quorum has replied to its PING round.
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
        // B9: for a `zk-zab` learner, merge consecutive COMMITs into one, stopping at the next
        // sync or activation.
        while self.has_extensions
            && matches!(message, QuorumMessage::Commit(_))
            && self.syncs.front().is_none_or(|sync| sync.after > zxid)
            && matches!(self.commits.front(), Some((_, QuorumMessage::Commit(_))))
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
    fn q2_sync_reply_is_sent_after_earlier_commits_and_before_later_ones() {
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
            "a sync must wait for the preceding write to commit"
        );
        for counter in 2..4 {
            outbox.push_commit(zxid(counter), QuorumMessage::Commit(zxid(counter)));
        }
        assert_eq!(outbox.poll_message(6), Some(QuorumMessage::Commit(zxid(2))));
        assert_eq!(
            outbox.poll_message(6),
            None,
            "commits must wait for the sync"
        );
        assert_eq!(outbox.poll_message(7), Some(QuorumMessage::Sync));
        assert_eq!(outbox.poll_message(7), None);
        assert_eq!(outbox.poll_message(8), Some(QuorumMessage::Sync));
        assert_eq!(outbox.poll_message(8), Some(QuorumMessage::Commit(zxid(3))));
        assert_eq!(outbox.poll_message(8), None);
    }

    #[test]
    fn b9_consecutive_commits_are_merged_if_learner_supports_extensions() {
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
