//! How a leader and its learners agree on the number of the epoch.

use bytes::Bytes;
use zk_proto::Zxid;
use zk_proto::quorum::{LearnerInfo, QuorumMessage};

use super::super::{
    Core, EXTENSION_MARKER, EndReason, MAX_EPOCH, QuorumConnId, has_extension_marker,
};
use super::learner_handler::{LearnerHandler, LearnerState};
use super::{Leader, Stage};

impl Leader {
    pub(super) fn on_learner_info(
        &mut self,
        core: &mut Core,
        conn_id: QuorumConnId,
        accepted_epoch: u32,
        info: &LearnerInfo,
    ) -> Result<(), EndReason> {
        // Of two connections of one learner the newer one is meant.
        let mut others = self.learners.iter();
        let other = others.find(|(_, learner)| learner.id == Some(info.id));
        if let Some(other) = other.map(|(other, _)| *other) {
            self.disconnect(core, other);
        }
        // P4
        let is_static_config = info.config_version.unwrap_or_default() <= 0;
        if !is_static_config || info.id == core.my_id || accepted_epoch >= MAX_EPOCH {
            self.disconnect(core, conn_id);
            return Ok(());
        }
        if self.stage > Stage::AwaitFollowerInfo && accepted_epoch > self.epoch {
            // P6
            return Err("a learner has accepted a later epoch");
        }
        let learner = self
            .learners
            .get_mut(&conn_id)
            .expect("it has said something");
        learner.id = Some(info.id);
        learner.state = LearnerState::Identified;
        learner.accepted_epoch = accepted_epoch;
        learner.has_extensions = has_extension_marker(&info.extension);
        if self.stage >= Stage::AwaitAckEpoch {
            self.send_leader_info(core, conn_id);
        }
        Ok(())
    }

    pub(super) fn send_leader_info(&self, core: &mut Core, conn_id: QuorumConnId) {
        let epoch = Zxid::new(self.epoch, 0);
        // P9
        let has_extensions = self.learners[&conn_id].has_extensions;
        let extension = if has_extensions {
            EXTENSION_MARKER
        } else {
            Bytes::new()
        };
        core.send(
            conn_id,
            QuorumMessage::LeaderInfo(epoch, LearnerInfo::PROTOCOL, extension),
        );
    }

    pub(super) fn on_ack_epoch(
        &mut self,
        core: &mut Core,
        conn_id: QuorumConnId,
        last_zxid: Zxid,
        epoch: Option<i32>,
    ) -> Result<(), EndReason> {
        // P3
        let learner_summary = epoch.map(|epoch| (epoch.cast_unsigned(), last_zxid));
        if self.stage == Stage::AwaitAckEpoch
            && learner_summary.is_some_and(|summary| summary > self.state_summary)
        {
            self.disconnect(core, conn_id);
            return self.check_epoch_quorum_possible(core);
        }
        let learner = self
            .learners
            .get_mut(&conn_id)
            .expect("it has said something");
        // P2
        learner.counts_for_epoch = learner_summary.is_some() && last_zxid != Zxid(-1);
        // H10
        learner.wants_snapshot = learner_summary.is_none() && last_zxid == Zxid(0);
        learner.state = LearnerState::EpochAcked(last_zxid);
        if self.stage >= Stage::AwaitNewLeaderAck {
            self.sync_learner(core, conn_id, last_zxid);
        }
        self.check_epoch_quorum_possible(core)
    }

    /// P2: with those that had accepted the epoch before there would be a quorum, and nobody else is about to answer. They accept a later one.
    pub(super) fn check_epoch_quorum_possible(&self, core: &Core) -> Result<(), EndReason> {
        let has_acked_epoch =
            |learner: &LearnerHandler| matches!(learner.state, LearnerState::EpochAcked(_));
        let can_count = |learner: &LearnerHandler| {
            learner.counts_for_epoch || learner.state == LearnerState::Identified
        };
        let is_stuck = self.stage == Stage::AwaitAckEpoch
            && self.has_quorum(core, has_acked_epoch)
            && !self.has_quorum(core, can_count);
        if is_stuck {
            return Err("too few accept the epoch for the first time");
        }
        Ok(())
    }
}
