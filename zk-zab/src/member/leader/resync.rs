//! Two-step resync of Apache ZooKeeper learners whose history has diverged from the leader's.
//!
//! On an Apache learner, TRUNC does not remove discarded transactions from the snapshots, and SNAP
//! does not remove them from the log. These transactions can reappear when the learner restarts or
//! becomes leader. The leader therefore syncs such a learner twice, on separate connections: first
//! with TRUNC, then with SNAP. If the leader needs the learner to form a quorum, it postpones the
//! resync and treats the learner normally in the meantime.
//!
//! `zk-zab` learners discard these transactions in one step and do not need a resync.

use zk_proto::Zxid;
use zk_proto::quorum::QuorumMessage;

use super::super::{Core, QuorumConnId};
use super::learner_handler::{LearnerHandler, LearnerState};
use super::{DropReason, Leader, Stage};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PendingResync {
    /// The learner's log must be truncated after this zxid.
    Truncate(Zxid),
    /// The learner must be sent a SNAP, regardless of the zxid it reports.
    Snapshot,
}

impl Leader {
    pub(super) fn schedule_resync(&mut self, conn_id: QuorumConnId, resync: PendingResync) {
        if let Some(id) = self.learners.get(&conn_id).and_then(|learner| learner.id) {
            self.pending_resyncs.insert(id, resync);
        }
    }

    /// Handles a learner whose history diverges from the leader's after `common_zxid`.
    ///
    /// Returns `true` if the caller should continue syncing the learner, or `false` if the learner
    /// was disconnected for a resync.
    pub(super) fn on_learner_diverged(
        &mut self,
        core: &mut Core,
        conn_id: QuorumConnId,
        common_zxid: Zxid,
    ) -> bool {
        // H8: only Apache learners need the two-step resync.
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

    /// Sends TRUNC and disconnects the learner, scheduling a SNAP for its next connection.
    pub(super) fn truncate_learner_log(
        &mut self,
        core: &mut Core,
        conn_id: QuorumConnId,
        common_zxid: Zxid,
    ) {
        self.schedule_resync(conn_id, PendingResync::Snapshot);
        core.send(conn_id, QuorumMessage::Trunc(common_zxid));
        self.disconnect(core, conn_id, DropReason::Truncated { common_zxid });
    }

    /// Returns whether the leader would still have a quorum without this learner.
    ///
    /// Only members that have all committed transactions are counted.
    pub(super) fn has_quorum_without(&self, core: &Core, conn_id: QuorumConnId) -> bool {
        let caught_up_sid = |(other, learner): (&QuorumConnId, &LearnerHandler)| {
            let is_other = *other != conn_id && learner.state == LearnerState::Serving;
            (is_other && learner.last_acked >= core.last_applied).then_some(learner.id?)
        };
        let others: Vec<_> = self.learners.iter().filter_map(caught_up_sid).collect();
        let is_caught_up = |id| id == core.my_id || others.contains(&id);
        self.stage == Stage::Broadcasting && core.membership.is_quorum(is_caught_up)
    }

    /// Disconnects each learner that needs a resync, unless the leader needs that learner to keep
    /// its quorum.
    pub(super) fn disconnect_learners_to_resync(&mut self, core: &mut Core) {
        for conn_id in self.conn_ids_where(|state| state == LearnerState::Serving) {
            let id = self.learners[&conn_id].id;
            let needs_resync = id.is_some_and(|id| self.pending_resyncs.contains_key(&id));
            if needs_resync && self.has_quorum_without(core, conn_id) {
                self.disconnect(core, conn_id, DropReason::ResyncDue);
            }
        }
    }
}
