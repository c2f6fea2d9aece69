//! What a leader still owes to learners of Apache ZooKeeper that had something which it lacks.
//!
//! Such a learner keeps what it was told to forget: in a snapshot when its log is cut, in its log when it gets an image. A later start, or its time
//! as a leader, brings that back. So it is synchronised twice, with a connection for each: first its log is cut, then it gets an image. Until it can
//! be spared it takes part as it is. Our own learners forget everything at once.

use zk_proto::Zxid;
use zk_proto::quorum::QuorumMessage;

use super::super::{Core, QuorumConnId};
use super::learner_handler::{LearnerHandler, LearnerState};
use super::{Leader, Stage};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PendingResync {
    /// Its log has to be cut behind this one.
    Truncate(Zxid),
    /// It has to get an image, whatever it says.
    Snapshot,
}

impl Leader {
    pub(super) fn schedule_resync(&mut self, conn_id: QuorumConnId, resync: PendingResync) {
        if let Some(id) = self.learners.get(&conn_id).and_then(|learner| learner.id) {
            self.pending_resyncs.insert(id, resync);
        }
    }

    /// A learner has something that is not ours, behind this transaction. Whether it is synchronised as others are.
    pub(super) fn on_learner_diverged(
        &mut self,
        core: &mut Core,
        conn_id: QuorumConnId,
        common_zxid: Zxid,
    ) -> bool {
        // H8
        if self.learners[&conn_id].has_extensions {
            return true;
        }
        if self.has_quorum_without(core, conn_id) {
            self.truncate_learner_log(core, conn_id, common_zxid);
            return false;
        }
        self.schedule_resync(conn_id, PendingResync::Truncate(common_zxid));
        true
    }

    /// Cuts the learner's log, and nothing else.
    pub(super) fn truncate_learner_log(
        &mut self,
        core: &mut Core,
        conn_id: QuorumConnId,
        common_zxid: Zxid,
    ) {
        self.schedule_resync(conn_id, PendingResync::Snapshot);
        core.send(conn_id, QuorumMessage::Trunc(common_zxid));
        self.disconnect(core, conn_id);
    }

    /// Whether a quorum has all that is committed without this learner.
    pub(super) fn has_quorum_without(&self, core: &Core, conn_id: QuorumConnId) -> bool {
        let caught_up_sid = |(other, learner): (&QuorumConnId, &LearnerHandler)| {
            let is_other = *other != conn_id && learner.state == LearnerState::Serving;
            (is_other && learner.last_acked >= core.last_applied).then_some(learner.id?)
        };
        let others: Vec<_> = self.learners.iter().filter_map(caught_up_sid).collect();
        let is_caught_up = |id| id == core.my_id || others.contains(&id);
        self.stage == Stage::Broadcasting && core.quorum.is_quorum(is_caught_up)
    }

    /// Sends away those that can be spared now.
    pub(super) fn disconnect_learners_to_resync(&mut self, core: &mut Core) {
        for conn_id in self.conn_ids_where(|state| state == LearnerState::Serving) {
            let id = self.learners[&conn_id].id;
            let needs_resync = id.is_some_and(|id| self.pending_resyncs.contains_key(&id));
            if needs_resync && self.has_quorum_without(core, conn_id) {
                self.disconnect(core, conn_id);
            }
        }
    }
}
