//! The leader's part in reconfiguration, other than proposing and committing the transaction.

use std::sync::Arc;

use zk_proto::Zxid;
use zk_proto::quorum::{LearnerInfo, QuorumMessage, ServerId};

use super::super::{Core, QuorumConnId};
use super::{Leader, LearnerState};
use crate::disk::Ticket;
use crate::origin::Extension;
use crate::quorum_config::QuorumConfig;

/// A reconfig that both quorums have acknowledged, but that no member may apply yet (R11).
#[derive(Debug, Clone, Copy)]
pub(super) struct Activation {
    pub(super) next_leader: ServerId,
    /// The leader's own write of the committed configuration.
    ticket: Ticket,
    /// The round of PINGs that follows the announcement.
    ping_round: u64,
}

impl Leader {
    /// Returns whether a reconfig has been proposed and not yet delivered.
    pub(in super::super) fn is_reconfiguring(&self, core: &Core) -> bool {
        core.membership.pending.is_some() || self.activation.is_some()
    }

    /// Commits the pending configuration ahead of its transaction, and tells the new voters.
    ///
    /// R11: a voter that holds it as pending needs a quorum of the old voters to elect a leader,
    /// but the operator may stop those as soon as the client has its reply.
    pub(super) fn start_activation(&mut self, core: &mut Core) {
        let next_leader = self.designate_leader(core);
        // The embedding program waits for the new membership as a client does for its reply, so
        // that is published along with the transaction.
        core.store_committed_config(Arc::clone(core.membership.latest()));
        // The other learners are notified when their sync ends.
        for conn_id in self.conn_ids_where(|state| state >= LearnerState::AwaitNewLeaderAck) {
            if core.is_voter(self.learner_id(conn_id)) {
                self.announce_configs(core, conn_id, false);
            }
        }
        self.ping(core);
        self.activation = Some(Activation {
            next_leader,
            ticket: core.disk.last_issued(),
            ping_round: self.ping_round,
        });
    }

    /// Returns whether a quorum of the new configuration has stored it as committed (R11).
    ///
    /// An Apache follower cannot be notified in advance, so its reply counts without that promise.
    pub(super) fn is_stored_by_quorum(&self, core: &Core, activation: Activation) -> bool {
        core.membership.is_quorum(|id| {
            id == core.my_id && core.disk.is_durable(activation.ticket)
                || self.learner_matches(id, |learner| {
                    learner.last_pong_round >= activation.ping_round
                })
        })
    }

    /// Returns whether the leader and its synced followers are a quorum of `config`.
    pub(in super::super) fn is_quorum_synced(&self, core: &Core, config: &QuorumConfig) -> bool {
        // A follower that has just been demoted is about to reconnect as an observer.
        let is_synced = |id| {
            !core.membership.is_observer(id)
                && self.learner_matches(id, |learner| learner.state == LearnerState::Serving)
        };
        config.is_quorum(|id| id == core.my_id || is_synced(id))
    }

    /// Gives an operator's configuration a version, so that it supersedes those of joiners (R10).
    pub(super) fn propose_initial_version(&self, core: &mut Core) {
        let membership = &core.membership;
        if membership.reconfig_enabled && membership.latest().version() == Zxid(0) {
            let config = QuorumConfig::clone(&membership.committed);
            core.set_pending_config(Some(config.with_version(self.epoch.zxid(0))));
        }
    }

    /// Activates the configuration in NEWLEADER, which both quorums have acknowledged (R9).
    ///
    /// Returns `false` if this member cannot lead it, or if its quorum includes a promoted observer,
    /// which has to reconnect as a follower (R12). The next election spreads the configuration.
    pub(super) fn commit_initial_config(&mut self, core: &mut Core) -> bool {
        core.commit_pending_config();
        let has_followers = self.has_quorum(core, |learner| {
            learner.is_follower && learner.state >= LearnerState::Synced
        });
        if !core.membership.committed.can_lead(core.my_id) || !has_followers {
            self.successor = Some(core.my_id);
        }
        self.successor.is_none()
    }

    /// Returns whether the leader has proposed or activated a configuration that displaces it.
    ///
    /// R5: it then proposes nothing more, so every follower that has the reconfig has the whole
    /// history.
    pub(super) fn is_leaving(&self, core: &Core) -> bool {
        let has_other_candidate = || {
            let next = core.membership.latest();
            next.voters()
                .any(|id| id != core.my_id && next.can_lead(id))
        };
        self.successor.is_some()
            || self
                .activation
                .is_some_and(|activation| activation.next_leader != core.my_id)
            || core.membership.pending_displaces(core.my_id) && has_other_candidate()
    }

    /// Returns the leader of the pending configuration, whose quorum has acknowledged it (R5).
    fn designate_leader(&self, core: &Core) -> ServerId {
        if !self.is_leaving(core) {
            return core.my_id;
        }
        let next = core.membership.latest();
        let preference = |id: &ServerId| {
            let has_history =
                self.learner_matches(*id, |learner| learner.last_acked >= next.version());
            // A member whose address changes must first bind its new port.
            let is_ready = !core.membership.pending_displaces(*id)
                || core.membership.committed.member(*id).is_none();
            (has_history, is_ready, *id)
        };
        let candidates = next
            .voters()
            .filter(|id| *id != core.my_id && next.can_lead(*id));
        candidates.max_by_key(preference).unwrap_or(core.my_id)
    }

    /// Returns whether a displaced leader has sent the activation to its serving learners.
    pub(in super::super) fn has_handed_off(&self) -> bool {
        self.successor.is_some()
            && self.learners.values().all(|learner| {
                learner.state != LearnerState::Serving || !learner.outbox.has_unsent_commits()
            })
    }

    /// Sends a `zk-zab` learner the configurations that it needs for the history that follows.
    ///
    /// R6: a learner that crashes during its sync must not pair a recent history with an outdated
    /// configuration, or it could win an election among servers that have been removed.
    pub(super) fn announce_configs(
        &mut self,
        core: &mut Core,
        conn_id: QuorumConnId,
        with_pending: bool,
    ) {
        let committed = &core.membership.committed;
        let pending = core.membership.pending.as_deref().filter(|_| with_pending);
        if let Some(learner) = self.learners.get_mut(&conn_id)
            && learner.has_extensions
            && core.membership.reconfig_enabled
            && (learner.config_version < committed.version() || pending.is_some())
        {
            learner.config_version = committed.version();
            let text =
                Extension::with_origin(core.origin()).encode_with_configs(committed, pending);
            core.send(
                conn_id,
                QuorumMessage::LeaderInfo(self.epoch.zxid(0), LearnerInfo::PROTOCOL, text),
            );
        }
    }
}
