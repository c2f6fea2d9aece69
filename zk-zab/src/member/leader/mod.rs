//! The leader role: establishing an epoch, syncing learners and broadcasting transactions.
//!
//! This module drives the stages of an epoch; the submodules handle the exchanges with learners.
//! Rule tags such as B3 refer to `docs/reference/quorum-protocol.md`.

mod drop_reason;
mod ensemble_id;
mod epoch;
mod invariants;
mod learner_handler;
mod learner_sync;
mod liveness;
mod outbox;
mod reconfig;
mod requests;
mod resync;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use zk_proto::quorum::{QuorumMessage, ServerId};
use zk_proto::{OpCode, Zxid};

use super::heartbeat::reported_progress;
use super::{ClientOp, Core, EndReason, LearnerStats, Output, QuorumConnId, Role};
use crate::disk::Write;
use crate::election::Election;
use crate::epoch::Epoch;
use crate::history::Txn;
use crate::origin::EnsembleId;
use drop_reason::DropReason;
use learner_handler::{LearnerHandler, LearnerState};
use outbox::PendingSync;
use reconfig::Activation;
use requests::PendingRequest;
use resync::PendingResync;

#[derive(Debug)]
pub(super) struct Leader {
    stage: Stage,
    epoch: Epoch,
    /// The epoch that the new one must exceed (L6).
    min_epoch: Epoch,
    /// The leader's `currentEpoch` and last zxid at the time of its election.
    state_summary: (Epoch, Zxid),
    /// The id to assign once a quorum has synced, if this is the ensemble's first leader.
    founding_id: Option<EnsembleId>,
    learners: BTreeMap<QuorumConnId, LearnerHandler>,
    pending_resyncs: BTreeMap<ServerId, PendingResync>,
    elected_at: Duration,
    /// Set while the leader waits before it proposes an epoch (P13).
    backoff_until: Option<Duration>,
    /// When the new epoch last came closer to being established.
    last_progress: Duration,
    /// When a quorum was last connected, until the epoch is established.
    last_quorum: Duration,
    /// When no quorum of followers was last ahead of the leader's disk.
    last_caught_up: Duration,
    next_ping: Duration,
    /// Client requests that are waiting to be proposed, and the syncs queued behind them.
    pending_requests: VecDeque<PendingRequest>,
    /// Syncs from local clients that are waiting for earlier proposals to commit or for a quorum to
    /// reply to a PING.
    local_syncs: VecDeque<PendingSync>,
    /// The sequence number of the latest round of PINGs.
    ping_round: u64,
    /// The latest PING round that a quorum has replied to.
    confirmed_round: u64,
    /// The PING round that the most recent sync is waiting for.
    required_round: u64,
    activation: Option<Activation>,
    /// Set once a configuration has displaced this leader: the member that takes over, or this
    /// member's own id if an election has to decide.
    successor: Option<ServerId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// Waiting for a quorum to report their accepted epochs in FOLLOWERINFO.
    AwaitFollowerInfo,
    /// Waiting for a quorum to accept the new epoch, while writing it to `acceptedEpoch`.
    AwaitAckEpoch,
    /// Syncing learners until a quorum has acknowledged NEWLEADER, while writing `currentEpoch`.
    AwaitNewLeaderAck,
    Broadcasting,
}

impl Leader {
    pub(super) fn new(core: &Core, now: Duration, min_epoch: Epoch) -> Self {
        let candidate = core.candidate();
        Self {
            stage: Stage::AwaitFollowerInfo,
            epoch: Epoch(0),
            min_epoch,
            state_summary: (candidate.epoch, candidate.last_zxid),
            founding_id: Self::founding_id(core),
            learners: BTreeMap::new(),
            pending_resyncs: BTreeMap::new(),
            elected_at: now,
            backoff_until: Self::start_backoff(core, now),
            last_progress: now,
            last_quorum: now,
            last_caught_up: now,
            next_ping: now.saturating_add(core.timeouts.ping_interval()),
            pending_requests: VecDeque::new(),
            local_syncs: VecDeque::new(),
            ping_round: 0,
            confirmed_round: 0,
            required_round: 0,
            activation: None,
            successor: None,
        }
    }

    pub(super) fn role(&self) -> Role {
        match self.stage {
            Stage::Broadcasting => Role::Leading(self.epoch),
            _ => Role::Looking,
        }
    }

    pub(super) fn next_deadline(&self) -> Duration {
        self.backoff_until
            .map_or(self.next_ping, |until| until.min(self.next_ping))
    }

    pub(super) fn close(self, core: &mut Core) {
        core.next_leader = self.successor.filter(|id| *id != core.my_id);
        if self.activation.is_some() {
            core.publish_membership();
        }
        for conn_id in self.learners.into_keys() {
            core.close(conn_id);
        }
    }

    /// Forgets the learners that run `zk-zab`, without closing their connections.
    pub(super) fn take_learners(&mut self) -> Vec<QuorumConnId> {
        let conn_ids = self
            .learners
            .iter()
            .filter(|(_, learner)| learner.has_extensions)
            .map(|(conn_id, _)| *conn_id)
            .collect();
        self.learners.retain(|_, learner| !learner.has_extensions);
        conn_ids
    }

    pub(super) fn has_apache_learner(&self) -> bool {
        let mut learners = self.learners.values();
        learners.any(|learner| learner.state >= LearnerState::Identified && !learner.has_extensions)
    }

    pub(super) fn on_connect(&mut self, now: Duration, conn_id: QuorumConnId) {
        self.learners.insert(conn_id, LearnerHandler::new(now));
    }

    pub(super) fn is_connected(&self, conn_id: QuorumConnId) -> bool {
        self.learners.contains_key(&conn_id)
    }

    pub(super) fn learner_id(&self, conn_id: QuorumConnId) -> Option<ServerId> {
        self.learners.get(&conn_id)?.id
    }

    pub(super) fn learner_has_extensions(&self, conn_id: QuorumConnId) -> bool {
        self.learners
            .get(&conn_id)
            .is_some_and(|learner| learner.has_extensions)
    }

    pub(super) fn on_disconnect(
        &mut self,
        core: &mut Core,
        conn_id: QuorumConnId,
    ) -> Result<(), EndReason> {
        if let Some(learner) = self.learners.remove(&conn_id) {
            if let Some(learner_sid) = learner.id {
                tracing::info!(
                    sid = core.my_id.0,
                    learner_sid = learner_sid.0,
                    epoch = self.epoch.0,
                    zxid = %learner.last_acked,
                    "connection to learner was lost"
                );
            }
            self.drop_pending_requests(core, conn_id);
        }
        self.check_epoch_quorum_possible(core)
    }

    fn disconnect(&mut self, core: &mut Core, conn_id: QuorumConnId, reason: DropReason) {
        if let Some(learner) = self.learners.remove(&conn_id) {
            // Any process can connect to the quorum port, so warn only about learners that have
            // identified themselves.
            if let Some(learner_sid) = learner.id {
                tracing::warn!(
                    sid = core.my_id.0,
                    learner_sid = learner_sid.0,
                    epoch = self.epoch.0,
                    zxid = %learner.last_acked,
                    state = ?learner.state,
                    reason = reason.to_string(),
                    "disconnecting learner"
                );
            } else {
                tracing::debug!(
                    sid = core.my_id.0,
                    reason = reason.to_string(),
                    "closing unidentified quorum port connection"
                );
            }
            core.close(conn_id);
            self.drop_pending_requests(core, conn_id);
        }
    }

    pub(super) fn learner_stats(&self, core: &Core) -> LearnerStats {
        let serving = self
            .learners
            .values()
            .filter(|learner| learner.state == LearnerState::Serving);
        let (followers, observers): (Vec<_>, Vec<_>) =
            serving.partition(|learner| learner.is_follower);
        let (voters, non_voters): (Vec<_>, Vec<_>) = followers
            .into_iter()
            .partition(|learner| core.is_voter(learner.id));
        let lag = |learner: &&LearnerHandler| core.history.after(learner.last_acked).len() as u64;
        LearnerStats {
            learners: self.learners.len(),
            synced_followers: voters.len(),
            synced_non_voting_followers: non_voters.len(),
            synced_observers: observers.len(),
            max_follower_lag: voters.iter().map(lag).max().unwrap_or_default(),
            pending_syncs: self.pending_syncs(),
        }
    }

    pub(super) fn synced_observers(&self) -> impl Iterator<Item = ServerId> {
        self.learners
            .values()
            .filter(|learner| !learner.is_follower && learner.state == LearnerState::Serving)
            .filter_map(|learner| learner.id)
    }

    /// Returns whether there is a quorum consisting of the leader and the learners that match
    /// `predicate`.
    fn has_quorum(&self, core: &Core, predicate: impl Fn(&LearnerHandler) -> bool) -> bool {
        core.membership
            .is_quorum(|id| id == core.my_id || self.learner_matches(id, &predicate))
    }

    /// Returns whether server `id` is a learner that can count toward a quorum, and matches
    /// `predicate`.
    fn learner_matches(&self, id: ServerId, predicate: impl Fn(&LearnerHandler) -> bool) -> bool {
        let mut learners = self.learners.values();
        learners
            .any(|learner| learner.id == Some(id) && self.can_count(learner) && predicate(learner))
    }

    /// Returns whether `learner` can count toward a quorum in the current stage.
    ///
    /// D6: an observer acknowledges no proposals, even if the leader lists it as a voter. R12: it
    /// does accept the epoch and acknowledge NEWLEADER, which its pending promotion may depend on.
    fn can_count(&self, learner: &LearnerHandler) -> bool {
        learner.is_follower || (learner.is_pending_voter && self.stage < Stage::Broadcasting)
    }

    pub(super) fn on_message(
        &mut self,
        core: &mut Core,
        now: Duration,
        conn_id: QuorumConnId,
        message: QuorumMessage,
    ) -> Result<(), EndReason> {
        if reported_progress(&message) == Some(true) {
            self.on_learner_progress(core, now, conn_id);
        }
        let Some(learner) = self.learners.get_mut(&conn_id) else {
            return Ok(());
        };
        learner.activity.on_message(now, &message);
        if learner.state == LearnerState::New {
            learner.is_follower = matches!(message, QuorumMessage::FollowerInfo(..));
        }
        match (message, learner.state) {
            (
                QuorumMessage::FollowerInfo(accepted, info)
                | QuorumMessage::ObserverInfo(accepted, info),
                LearnerState::New,
            ) => return self.on_learner_info(core, conn_id, Epoch::of(accepted), &info),
            (QuorumMessage::AckEpoch(last_zxid, epoch), LearnerState::Identified)
                if self.stage >= Stage::AwaitAckEpoch =>
            {
                return self.on_ack_epoch(core, conn_id, last_zxid, epoch);
            }
            // H14: only the ACK of NEWLEADER completes the sync, even if other ACKs arrive first.
            (QuorumMessage::Ack(zxid), LearnerState::AwaitNewLeaderAck)
                if zxid == self.epoch.zxid(0) =>
            {
                learner.state = LearnerState::Synced;
                learner.last_acked = learner.last_acked.max(learner.outbox.last_sent_commit());
                // H8: a completed SNAP finishes the two-step resync.
                if learner.is_snap_synced
                    && let Some(id) = learner.id
                    && self.pending_resyncs.get(&id) == Some(&PendingResync::Snapshot)
                {
                    self.pending_resyncs.remove(&id);
                }
                self.distribute_ensemble_id(core);
                self.send_up_to_date(core, now, conn_id);
            }
            (QuorumMessage::Ack(zxid), state) if state >= LearnerState::AwaitNewLeaderAck => {
                // B3: logs have no gaps, so an ACK also covers all earlier proposals. Clamp its
                // zxid to the last proposal.
                learner.last_acked = learner.last_acked.max(zxid.min(core.history.last_zxid()));
                learner.last_ack = now;
            }
            (QuorumMessage::Request(request), LearnerState::Serving) => {
                let op = match request.op {
                    OpCode::SYNC => ClientOp::Sync(0),
                    _ => ClientOp::Request(request),
                };
                self.submit(core, conn_id, op);
            }
            (QuorumMessage::Revalidate(session), LearnerState::Serving) => {
                core.counters.revalidations += 1;
                self.submit(core, conn_id, ClientOp::Revalidate(session));
            }
            (QuorumMessage::Pong(_, touched), LearnerState::Serving) => {
                learner.on_pong(self.ping_round);
                if !touched.is_empty() {
                    core.outputs.push_back(Output::Touched(touched));
                }
            }
            (QuorumMessage::Pong(..) | QuorumMessage::Other(_), _) => {}
            (message, _) => {
                let packet = message.to_packet().kind;
                self.disconnect(core, conn_id, DropReason::UnexpectedPacket { packet });
            }
        }
        Ok(())
    }

    fn learner_mut(&mut self, conn_id: QuorumConnId) -> &mut LearnerHandler {
        self.learners
            .get_mut(&conn_id)
            .expect("the learner is connected")
    }

    fn conn_ids_where(&self, predicate: impl Fn(LearnerState) -> bool) -> Vec<QuorumConnId> {
        self.learners
            .iter()
            .filter(|(_, learner)| predicate(learner.state))
            .map(|(conn_id, _)| *conn_id)
            .collect()
    }

    /// Advances the leader through its stages until it has to wait for a disk write or a reply from
    /// a learner.
    pub(super) fn advance(&mut self, core: &mut Core, now: Duration) {
        if self.backoff_until.is_some_and(|until| now < until) {
            return;
        }
        self.backoff_until = None;
        loop {
            let durable = core.disk.durable();
            match self.stage {
                Stage::AwaitFollowerInfo
                    if durable.accepted_epoch < Epoch::MAX
                        && self.has_quorum(core, |learner| {
                            learner.state >= LearnerState::Identified
                        }) =>
                {
                    // P1: the new epoch is one more than the highest epoch that any member of the
                    // quorum has accepted.
                    let accepted_epochs =
                        self.learners.values().map(|learner| learner.accepted_epoch);
                    // R10: versions are zxids, and must increase even if all data was lost.
                    let config_epoch = Epoch::of(core.membership.latest().version());
                    let own = [
                        durable.accepted_epoch,
                        config_epoch
                            .max(self.min_epoch)
                            .min(Epoch(Epoch::MAX.0 - 1)),
                    ];
                    let max_accepted = accepted_epochs.chain(own).max();
                    self.epoch = max_accepted.unwrap_or_default().next();
                    core.write(Write::AcceptedEpoch(self.epoch));
                    core.failed_terms = core.failed_terms.saturating_add(1);
                    self.stage = Stage::AwaitAckEpoch;
                    self.announce_epoch(core);
                }
                // P2: the epoch is established once a quorum has accepted it. Learners that had
                // accepted it on an earlier connection do not count. The leader writes its
                // epochs in parallel with the learners, and counts itself once they are durable.
                Stage::AwaitAckEpoch
                    if durable.accepted_epoch == self.epoch
                        && self.has_quorum(core, |learner| learner.counts_for_epoch) =>
                {
                    self.propose_initial_version(core);
                    core.write(Write::CurrentEpoch(self.epoch));
                    core.mark_log_complete();
                    self.stage = Stage::AwaitNewLeaderAck;
                    self.announce_epoch(core);
                    self.sync_waiting_learners(core);
                }
                Stage::AwaitNewLeaderAck
                    if durable.current_epoch == self.epoch
                        && self
                            .has_quorum(core, |learner| learner.state >= LearnerState::Synced) =>
                {
                    if !self.commit_initial_config(core) {
                        return;
                    }
                    // H1: a quorum now has the leader's entire log, so every transaction in the log
                    // is committed.
                    core.deliver(core.history.last_zxid());
                    self.stage = Stage::Broadcasting;
                    self.distribute_ensemble_id(core);
                    self.next_ping = now;
                    core.outputs.push_back(Output::Role(self.role()));
                    for conn_id in self.conn_ids_where(|state| state == LearnerState::Synced) {
                        self.send_up_to_date(core, now, conn_id);
                    }
                }
                Stage::Broadcasting => {
                    while self.commit(core) {}
                    self.sync_waiting_learners(core);
                    self.flush_commits_and_syncs(core);
                    return;
                }
                _ => return,
            }
            self.last_progress = now;
        }
    }

    /// Returns the highest zxid that a quorum has written to disk (B3). The result is never lower
    /// than the last committed zxid.
    fn quorum_acked_zxid(&self, core: &Core) -> Zxid {
        let own_durable = core.disk.durable().last_zxid;
        let acked = self.learners.values().map(|learner| learner.last_acked);
        let newer = acked
            .chain([own_durable])
            .filter(|last| *last > core.last_applied);
        let has_quorum = |last: &Zxid| {
            core.membership.is_quorum(|id| {
                let is_durable = id == core.my_id && own_durable >= *last;
                is_durable || self.learner_matches(id, |learner| learner.last_acked >= *last)
            })
        };
        newer.filter(has_quorum).max().unwrap_or(core.last_applied)
    }

    /// Commits the acknowledged proposals. Returns `true` if it stopped after a reconfig, because
    /// the remaining proposals need a different quorum.
    fn commit(&mut self, core: &mut Core) -> bool {
        let acked = self.quorum_acked_zxid(core);
        if core
            .membership
            .pending
            .as_ref()
            .is_some_and(|pending| pending.version() <= acked)
        {
            self.start_activation(core);
        }
        let (commit_zxid, next_leader) = match self.activation {
            None => (acked, None),
            Some(activation) if !self.is_stored_by_quorum(core, activation) => return false,
            Some(Activation { next_leader, .. }) => {
                self.activation = None;
                self.successor = Some(next_leader).filter(|id| *id != core.my_id);
                (core.membership.committed.version(), Some(next_leader))
            }
        };
        let committed = core.history.after(core.last_applied);
        let mut last = core.last_applied;
        for Txn { zxid, bytes } in committed.take_while(|txn| txn.zxid <= commit_zxid) {
            last = *zxid;
            for learner in self.learners.values_mut() {
                // B4: followers get COMMIT; observers get the whole transaction in INFORM.
                let message = match (
                    learner.is_follower,
                    next_leader.filter(|_| last == commit_zxid),
                ) {
                    (true, None) => QuorumMessage::Commit(last),
                    (false, None) => QuorumMessage::Inform(last, bytes.clone()),
                    (true, Some(next)) => QuorumMessage::CommitAndActivate(last, next),
                    (false, Some(next)) => {
                        QuorumMessage::InformAndActivate(last, next, bytes.clone())
                    }
                };
                if learner.state >= LearnerState::AwaitNewLeaderAck {
                    learner.outbox.push_commit(last, message);
                }
            }
        }
        core.deliver(last);
        if next_leader.is_some() {
            core.publish_membership();
        }
        next_leader.is_some()
    }

    /// Returns the next zxid, or `None` if the leader is not broadcasting yet or is about to step
    /// down.
    pub(super) fn next_zxid(&self, core: &Core) -> Option<Zxid> {
        if self.stage != Stage::Broadcasting || self.is_leaving(core) {
            return None;
        }
        let last = core.history.last_zxid().max(self.epoch.zxid(0));
        // B1: zxids are consecutive, and the counter must never overflow into the epoch.
        let next = last.counter() + 1;
        (next <= core.max_zxid_counter).then(|| self.epoch.zxid(next))
    }

    pub(super) fn propose(&mut self, core: &mut Core, txn: Txn) {
        if txn.is_reconfig() {
            // R3: store the configuration as pending before the transaction is logged.
            let config = txn.config().filter(|_| core.membership.pending.is_none());
            assert!(config.is_some(), "reconfig {} was not prepared", txn.zxid);
            core.set_pending_config(config);
        }
        // B2: send the proposal to every follower that has been sent NEWLEADER, and log it locally.
        for (conn_id, learner) in &mut self.learners {
            if learner.state >= LearnerState::AwaitNewLeaderAck
                && learner.is_follower
                && let Some(message) = learner.outbox.propose(txn.clone())
            {
                core.send(*conn_id, message);
            }
        }
        let bytes = txn.bytes.clone();
        core.append(txn);
        self.on_proposed(core, &bytes);
    }

    pub(super) fn tick(
        &mut self,
        core: &mut Core,
        now: Duration,
        election: &mut Election,
    ) -> Result<(), EndReason> {
        if now < self.next_ping {
            return Ok(());
        }
        self.next_ping = now.saturating_add(core.timeouts.ping_interval());
        core.check_disk(now)?;
        if self.successor.is_some() {
            return Err(core.reconfigured());
        }
        self.check_own_disk(core, now)?;
        self.disconnect_unresponsive_learners(core, now);
        self.send_heartbeats(core);
        if self.stage < Stage::Broadcasting {
            self.check_support(core, election)?;
            self.probe_absent_voters(core, now, election);
            self.check_epoch_quorum_possible(core)?;
            return self.check_epoch_progress(core, now);
        }
        self.disconnect_learners_to_resync(core);
        self.check_silent_followers(core, now, election)?;
        // B7: a leader without a quorum steps down.
        if !self.has_quorum(core, |learner| learner.state >= LearnerState::Synced) {
            return Err(EndReason::QuorumLost { epoch: self.epoch });
        }
        // B1: when the counter runs out, step down as soon as all proposals are committed.
        if self.next_zxid(core).is_none() && core.last_applied == core.history.last_zxid() {
            return Err(EndReason::ZxidExhausted { epoch: self.epoch });
        }
        // B6: check periodically that the learners are alive.
        self.ping(core);
        // Q5: report the active sessions of the leader's local clients, just as learners do in
        // their PING replies.
        let touched = core.take_touched_sessions();
        if !touched.is_empty() {
            core.outputs.push_back(Output::Touched(touched));
        }
        Ok(())
    }
}
