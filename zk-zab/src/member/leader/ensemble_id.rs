//! Assignment of the ensemble id.
//!
//! A member never replaces its id, so the leader assigns one only when no other leader of the same
//! history can ever assign another. Until then the id exists only in the leader's memory, and a
//! crash leaves nothing to undo.

use zk_proto::Zxid;

use super::{Core, Leader, LearnerState, Stage};
use crate::epoch::Epoch;
use crate::origin::EnsembleId;

impl Leader {
    /// Returns the id that a new leader will assign if it is the first of its ensemble (O1).
    ///
    /// Once a quorum has acknowledged this leader's NEWLEADER, P3 stops every candidate with
    /// `currentEpoch` 0. This holds even if the quorum includes Apache members.
    pub(super) fn founding_id(core: &Core) -> Option<EnsembleId> {
        let durable = core.disk.durable();
        let is_first = core.ensemble_id.is_none() && durable.current_epoch == Epoch(0);
        is_first.then(|| EnsembleId::new(core.ensemble_id_seed, durable.last_zxid == Zxid(0)))
    }

    /// Assigns the ensemble id if that is safe, and sends it to the learners that lack it.
    pub(super) fn distribute_ensemble_id(&mut self, core: &mut Core) {
        if self.stage != Stage::Broadcasting {
            return;
        }
        let id = core.ensemble_id.or(self.founding_id);
        let Some(id) = id.or_else(|| self.unanimous_id(core)) else {
            return;
        };
        core.adopt_ensemble_id(id);
        // O6: a learner that logs a transaction before it has the id could not vote. No packet can
        // interrupt a snapshot, so that learner gets the id once it is synced.
        let can_receive =
            |state| !matches!(state, LearnerState::New | LearnerState::SendingSnapshot(_));
        for conn_id in self.conn_ids_where(can_receive) {
            let learner = &self.learners[&conn_id];
            if learner.has_extensions && learner.ensemble_id != Some(id) {
                self.send_leader_info(core, conn_id);
            }
        }
    }

    /// Returns the id for an existing history, once every voter runs `zk-zab` and is synced (O2).
    ///
    /// A quorum is not enough. The only holder of an earlier id may be absent, because the others
    /// crashed before storing it, or synced from an Apache leader after losing their disks.
    fn unanimous_id(&self, core: &Core) -> Option<EnsembleId> {
        let is_synced = |id| {
            self.learner_matches(id, |learner| {
                learner.has_extensions && learner.state >= LearnerState::Synced
            })
        };
        if !core
            .membership
            .voters()
            .into_iter()
            .all(|id| id == core.my_id || is_synced(id))
        {
            return None;
        }
        let mut ids = self
            .learners
            .values()
            .filter_map(|learner| learner.ensemble_id);
        match ids.next() {
            Some(id) => ids.all(|other| other == id).then_some(id),
            None => Some(EnsembleId::new(core.ensemble_id_seed, false)),
        }
    }
}
