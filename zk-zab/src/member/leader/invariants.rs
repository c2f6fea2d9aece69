//! Invariants of the leader role, checked after every input in debug builds.

use super::{Core, Leader, LearnerState, Stage};

impl Leader {
    pub(in super::super) fn check_invariants(&self, core: &Core) {
        let durable = core.disk.durable();
        let planned = core.disk.planned();
        let is_broadcasting = self.stage == Stage::Broadcasting;
        assert!(
            self.stage == Stage::AwaitFollowerInfo || planned.accepted_epoch == self.epoch,
            "the leader's epoch is not its acceptedEpoch"
        );
        assert!(
            self.stage < Stage::AwaitNewLeaderAck || durable.accepted_epoch == self.epoch,
            "syncing learners before acceptedEpoch is durable"
        );
        assert!(
            !is_broadcasting || durable.current_epoch == self.epoch,
            "broadcasting before currentEpoch is durable"
        );
        assert!(
            is_broadcasting || self.pending_requests.is_empty() && self.local_syncs.is_empty(),
            "accepted requests before a quorum acknowledged NEWLEADER"
        );
        assert!(
            self.confirmed_round <= self.ping_round && self.required_round <= self.ping_round + 1,
            "a PING round is confirmed or required too early"
        );
        for (conn_id, learner) in &self.learners {
            assert!(
                learner.id.is_none() == (learner.state == LearnerState::New),
                "{conn_id:?} must have a server id if and only if it has identified itself"
            );
            assert!(
                learner.state != LearnerState::Serving || is_broadcasting,
                "{conn_id:?} was sent UPTODATE before a quorum acknowledged NEWLEADER"
            );
            assert!(
                learner.outbox.last_sent_commit() <= self.last_committed(core),
                "{conn_id:?} was sent COMMIT for an uncommitted transaction"
            );
            assert!(
                learner.last_acked <= core.history.last_zxid().max(core.last_applied),
                "{conn_id:?} is credited with an ACK for a transaction that was not proposed"
            );
            assert!(
                learner.last_pong_round <= self.ping_round,
                "{conn_id:?} is credited with a reply to a PING that was not sent"
            );
        }
    }
}
