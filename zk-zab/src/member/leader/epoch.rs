//! Epoch negotiation on the leader: FOLLOWERINFO, LEADERINFO and ACKEPOCH.

use std::time::Duration;

use bytes::Bytes;
use zk_proto::Zxid;
use zk_proto::quorum::{LearnerInfo, QuorumMessage, ServerId};

use super::super::{Core, EndReason, QuorumConnId};
use super::learner_handler::{LearnerHandler, LearnerState};
use super::{DropReason, Leader, Stage};
use crate::disk::Write;
use crate::epoch::Epoch;
use crate::origin::{Extension, Origin};
use crate::quorum_config::MAX_UNKNOWN_SERVERS;

/// The number of terms in a row that may fail before the leader backs off (P13).
const MAX_IMMEDIATE_TERMS: u32 = 3;

impl Leader {
    /// Returns when a new leader may propose its epoch, or `None` if it need not wait.
    ///
    /// P13: each failed term uses up an epoch, and 1,000 of them look like a rollback (L6).
    pub(super) fn start_backoff(core: &Core, now: Duration) -> Option<Duration> {
        if core.failed_terms < MAX_IMMEDIATE_TERMS {
            return None;
        }
        let backoff = core.timeouts.epoch_backoff();
        tracing::warn!(
            sid = core.my_id.0,
            epoch = core.disk.durable().accepted_epoch.0,
            zxid = %core.history.last_zxid(),
            "the last {} terms of this leader failed before they served, so it waits {backoff:?} \
             before it starts the next; check the followers' logs and their connections to its \
             quorum port. All sessions end if the epoch gets {} past the last zxid's",
            core.failed_terms,
            Epoch::ROLLBACK_SKIP
        );
        Some(now.saturating_add(backoff))
    }

    pub(super) fn on_learner_info(
        &mut self,
        core: &mut Core,
        conn_id: QuorumConnId,
        accepted_epoch: Epoch,
        info: &LearnerInfo,
    ) -> Result<(), EndReason> {
        let extension = Extension::decode(&info.extension);
        let theirs = extension.unwrap_or_default().origin;
        let ours = self
            .founding_id
            .map_or_else(|| core.origin(), Origin::Ensemble);
        // A new connection from the same learner replaces the old one.
        let mut others = self.learners.iter();
        let other = others.find(|(_, learner)| learner.id == Some(info.id));
        if let Some(other) = other.map(|(other, _)| *other) {
            self.disconnect(core, other, DropReason::Replaced);
        }
        let is_unknown = |id: &ServerId| core.membership.member(*id).is_none();
        let ids = self.learners.values().filter_map(|learner| learner.id);
        let is_over_limit =
            is_unknown(&info.id) && ids.filter(is_unknown).count() >= MAX_UNKNOWN_SERVERS;
        let is_ahead = self.stage > Stage::AwaitFollowerInfo && accepted_epoch > self.epoch;
        let learner = self.learner_mut(conn_id);
        learner.id = Some(info.id);
        learner.config_version = Zxid(info.config_version.unwrap_or(0));
        let rejection = match learner.config_version {
            // P4: this leader may not be using the right quorums.
            Zxid(version) if version > core.known_version().0 => {
                Some(DropReason::LaterConfig { version })
            }
            _ if info.id == core.my_id => Some(DropReason::DuplicateId),
            // D1: each learner costs a send queue, and possibly a snapshot.
            _ if is_over_limit => Some(DropReason::TooManyUnknown),
            // O4: reject the learner before its epoch can affect ours (P1, P6).
            _ if ours.conflicts_with(theirs) => Some(DropReason::ForeignHistory { theirs, ours }),
            _ if accepted_epoch >= Epoch::MAX => Some(DropReason::EpochOutOfRange {
                accepted: accepted_epoch,
            }),
            // P6: no quorum needs a non-voter, so it is not worth an election.
            _ if is_ahead && !core.is_voter(Some(info.id)) => Some(DropReason::LaterEpoch {
                accepted: accepted_epoch,
            }),
            _ => None,
        };
        if let Some(reason) = rejection {
            self.disconnect(core, conn_id, reason);
            return Ok(());
        }
        if is_ahead {
            // P6: this voter can never join our epoch. Step down so that a new one can start. The
            // others may form it without the voter, so adopt the voter's epoch, or each election
            // would close the gap by only one.
            core.write(Write::AcceptedEpoch(accepted_epoch));
            return Err(EndReason::LearnerHasLaterEpoch {
                learner: info.id,
                accepted: accepted_epoch,
                epoch: self.epoch,
            });
        }
        learner.state = LearnerState::Identified;
        learner.is_pending_voter =
            core.membership.is_voter(info.id) && !core.membership.committed.is_voter(info.id);
        learner.accepted_epoch = accepted_epoch;
        learner.has_extensions = extension.is_some();
        learner.ensemble_id = theirs.id();
        // O7: its zxids may match ours by coincidence, so its history cannot be the base of a DIFF.
        learner.has_unproven_history =
            learner.has_extensions && theirs == Origin::Unknown && ours.started_empty();
        if self.stage >= Self::leader_info_stage(core, Some(info.id)) {
            self.send_leader_info(core, conn_id);
        }
        Ok(())
    }

    /// Returns the first stage in which learner `id` is sent LEADERINFO.
    ///
    /// P5: a non-voter that accepted a failed attempt's epoch could be ahead of the next leader.
    fn leader_info_stage(core: &Core, id: Option<ServerId>) -> Stage {
        if core.is_voter(id) {
            Stage::AwaitAckEpoch
        } else {
            Stage::AwaitNewLeaderAck
        }
    }

    /// Sends LEADERINFO to the learners that have been waiting for the current stage.
    pub(super) fn announce_epoch(&mut self, core: &mut Core) {
        for conn_id in self.conn_ids_where(|state| state == LearnerState::Identified) {
            if self.stage == Self::leader_info_stage(core, self.learners[&conn_id].id) {
                self.send_leader_info(core, conn_id);
            }
        }
    }

    pub(super) fn send_leader_info(&mut self, core: &mut Core, conn_id: QuorumConnId) {
        let epoch = self.epoch.zxid(0);
        // P9: send the extension only if the learner sent one too.
        let extension = match self.learners.get_mut(&conn_id) {
            Some(learner) if learner.has_extensions => {
                learner.ensemble_id = core.ensemble_id.or(learner.ensemble_id);
                Extension::with_origin(core.origin()).encode()
            }
            _ => Bytes::new(),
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
        // P3: until the epoch is established, reject learners with a more recent history than ours.
        let learner_summary = epoch.map(|epoch| (Epoch(epoch.cast_unsigned()), last_zxid));
        // R7: a joiner cannot be a candidate, so it is exempt. P4 has rejected it if it could hold
        // a transaction that was committed without the old quorum.
        let is_joiner = self.learners[&conn_id].is_pending_voter;
        if self.stage == Stage::AwaitAckEpoch
            && !is_joiner
            && let Some((current, _)) =
                learner_summary.filter(|summary| *summary > self.state_summary)
        {
            let reason = DropReason::MoreRecentHistory { current, last_zxid };
            self.disconnect(core, conn_id, reason);
            return self.check_epoch_quorum_possible(core);
        }
        let learner = self.learner_mut(conn_id);
        // P2: a learner that had already accepted this epoch does not count toward the quorum.
        learner.counts_for_epoch = learner_summary.is_some() && last_zxid != Zxid(-1);
        // H10: a learner that has already accepted this epoch requests a SNAP by reporting zxid 0.
        learner.wants_snapshot = match last_zxid {
            Zxid(0) => learner_summary.is_none(),
            _ => learner.has_unproven_history,
        };
        learner.state = LearnerState::EpochAcked(last_zxid);
        if self.stage >= Stage::AwaitNewLeaderAck {
            self.sync_learner(core, conn_id, last_zxid);
        }
        self.check_epoch_quorum_possible(core)
    }

    /// Steps down if the new epoch can no longer be accepted by a quorum (P2).
    ///
    /// An ACKEPOCH does not count toward the quorum if the learner had already accepted this epoch
    /// on an earlier connection. A quorum may therefore reply without establishing the epoch. If
    /// the learners that have yet to reply cannot make up the difference, the leader steps down.
    /// The next leader proposes a later epoch, so every learner's ACKEPOCH counts again.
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
            return Err(EndReason::NoEpochQuorum { epoch: self.epoch });
        }
        Ok(())
    }
}
