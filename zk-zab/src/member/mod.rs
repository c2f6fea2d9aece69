//! The ZAB state machine of one ensemble member, from leader election to broadcast.
//!
//! A member starts in LOOKING. After the election, it acts as a [`leader`] or a [`learner`]. If a
//! lost connection, a timeout or another failure ends that role, the member returns to LOOKING.
//! This module holds the shared state and implements the transitions between these phases.
//!
//! # Driving a member
//!
//! Report each event to the member along with the current time. After each call, drain
//! [`poll_output`](Member::poll_output) and execute the outputs in order. Call
//! [`tick`](Member::tick) when [`next_deadline`](Member::next_deadline) is reached.
//!
//! * Election port: [`Member::on_peer_connectivity`] and [`Member::on_notification`] produce
//!   [`Output::SendNotification`].
//! * Quorum port: call [`Member::next_conn_id`], [`Member::on_connect`], [`Member::on_message`],
//!   [`Member::on_partial_packet`], [`Member::on_snapshot_sent`], [`Member::on_snapshot_received`]
//!   and [`Member::on_disconnect`]. Execute [`Output::Connect`], [`Output::Send`],
//!   [`Output::Heartbeat`], [`Output::SendSnapshot`] and [`Output::Close`].
//! * Disk: complete [`Output::Write`] with [`Member::on_persisted`], and [`Output::ReadLog`] with
//!   [`Member::on_log_read`].
//! * Replica: execute [`Output::Deliver`], [`Output::Rebuild`] and [`Output::InstallSnapshot`].
//! * Client writes, including session creation and close: call [`Member::forward`]. The resulting
//!   transaction arrives as an [`Output::Deliver`].
//! * Client syncs: call [`Member::sync`] and wait for [`Output::Synced`].
//! * Sessions that move here from another member: call [`Member::revalidate`] and wait for
//!   [`Output::Revalidated`].
//! * Client activity: call [`Member::touch`].
//! * Request processing on the leader: respond to [`Output::Prepare`] with [`Member::propose`] and
//!   to [`Output::Revalidate`] with [`Member::reply_to_revalidation`]. Extend the sessions listed
//!   in [`Output::Touched`].
//! * Reconfiguration: turn a client's request into a configuration with
//!   [`Member::prepare_reconfig`], and propose it like any other transaction. Update the transport
//!   on each [`Output::Membership`].
//!
//! The leader submits requests from its local clients through the same calls as any other member.
//!
//! **Requests.** The leader emits one `Prepare` per request, in the order in which the requests
//! arrived on each connection. The caller must propose exactly one transaction per request, with
//! the request's session id and cxid in the header, even if the request is rejected or malformed.
//! Proposals may be deferred but must stay in request order. If the connection of a deferred
//! request has [closed](Member::is_connected), drop the request. Transactions that the leader
//! originates, such as session expiry, may be interleaved with the requests. If
//! [no zxid is available](Member::next_zxid), the leader is about to step down, and the request is
//! dropped.
//!
//! **Ordering.** Transactions are delivered in zxid order. On a learner, `Synced` comes after the
//! transactions of requests forwarded before the sync, and before the transactions of requests
//! forwarded after it. A single FIFO queue can therefore match transactions and syncs to their
//! requests. On the leader, later transactions may be delivered before `Synced`, because the sync
//! waits for a quorum to confirm leadership. Earlier transactions are always delivered first.
//!
//! **Disk.** Writes must be executed in order. A failed write is fatal: restart the member from the
//! state on disk. The member never blocks on the disk, so it keeps responding to its peers during a
//! slow write.
//!
//! **End of a role.** [`Role(Looking)`](Output::Role) cancels all outstanding requests. No `Synced`
//! or `Revalidated` will arrive for them, and any `Prepare` that has not been proposed must be
//! dropped. A forwarded write may still be delivered, so do not resubmit it. Outputs that precede
//! `Role` belong to the old role. Responding to them is harmless, because the responses are
//! ignored.
//!
//! Session ownership does not carry over to a new leader or a new connection. The caller must
//! therefore close its client connections when the role ends.
//!
//! # Invariants
//!
//! * The in-memory history matches the log, including writes in flight.
//! * The next phase starts only after all writes of the previous one are durable, so a vote always
//!   reflects the state on disk.
//! * Every [delivered](Output::Deliver) transaction is committed: a quorum has it, and so will
//!   every later leader. The only uncommitted state in a replica is the tail of the log replayed at
//!   startup or by [`Output::Rebuild`], which may later be truncated.

mod core;
mod election_port;
mod end_reason;
mod heartbeat;
mod invariants;
mod leader;
mod learner;
mod output;
mod pending_learners;
mod quorum_port;
mod requests;
mod sync_stage;
mod timeouts;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use zk_proto::Zxid;
use zk_proto::quorum::{ForwardedRequest, ServerId, TouchedSession, Vote};

use crate::disk::{DiskState, DiskTracker, Ticket, Write};
use crate::election::{Action, Election};
use crate::epoch::Epoch;
use crate::epoch_ends::EpochEnds;
use crate::history::{History, Txn};
use crate::membership::Membership;
use core::{Core, MIN_PROBE_INTERVAL};
pub use end_reason::EndReason;
use leader::Leader;
use learner::Learner;
pub use output::{Counters, LearnerStats, Output, QuorumConnId, RecoveredState, Role};
use pending_learners::PendingLearners;
pub use sync_stage::SyncStage;
pub use timeouts::Timeouts;

/// How long a term without a transaction has to serve, or it counts as failed (P13).
const MIN_SERVING_TIME: Duration = Duration::from_secs(1);

/// The ZAB state machine of one ensemble member.
#[derive(Debug)]
pub struct Member {
    core: Core,
    election: Election,
    phase: Phase,
    pending_learners: PendingLearners,
    /// The learners that are kept out of the next election until a restore is durable (H17).
    held_learners: Vec<QuorumConnId>,
    /// When to send the next heartbeat to `held_learners`.
    next_heartbeat: Duration,
    /// When the current role started to serve clients.
    serving_since: Option<Duration>,
}

#[derive(Debug)]
enum Phase {
    /// The previous role has ended, and the member is waiting for its pending disk writes to become
    /// durable.
    Draining,
    Looking,
    Leading(Leader),
    Learning(Learner),
}

/// A client operation that the leader must handle. The client may be connected to any member.
#[derive(Debug)]
enum ClientOp {
    Request(ForwardedRequest),
    Sync(u64),
    Revalidate(TouchedSession),
}

impl Member {
    /// Creates a member from its recovered state and starts leader election.
    ///
    /// `membership` must reflect every durable [`Write::PendingConfig`]
    /// and [`Write::CommittedConfig`].
    #[must_use]
    pub fn start(
        now: Duration,
        my_id: ServerId,
        membership: Membership,
        timeouts: Timeouts,
        recovered: RecoveredState,
    ) -> Self {
        let mut history = History::new(recovered.base_zxid, recovered.txns);
        history.epoch_ends = recovered.epoch_ends;
        let durable = DiskState {
            accepted_epoch: recovered.accepted_epoch,
            current_epoch: recovered.current_epoch,
            last_zxid: history.last_zxid(),
        };
        // L1: without the log that follows it, a fuzzy snapshot is not a consistent state.
        let has_partial_history = recovered.may_have_lost_log && durable.last_zxid != Zxid(0);
        if recovered.may_have_lost_log && recovered.consent.is_none() && !recovered.is_known_new {
            tracing::warn!(
                sid = my_id.0,
                zxid = %durable.last_zxid,
                "this server is new or has lost data, so it does not vote until it has synced with \
                 a leader or the other voters' histories show that its vote is needed"
            );
        }
        let mut member = Self {
            election: Election::new(my_id, membership.clone()),
            core: Core {
                my_id,
                membership,
                equivalent_version: Zxid(0),
                timeouts,
                disk: DiskTracker::new(durable),
                last_disk_progress: now,
                grace_until: Duration::ZERO,
                pauses_until: Duration::ZERO,
                next_probe: now,
                quorum_failures: 0,
                leader_info_timeouts: 0,
                failed_terms: 0,
                log_start: recovered.log_start,
                last_applied: history.last_zxid(),
                history,
                may_have_lost_log: recovered.may_have_lost_log,
                last_known_zxid: recovered.last_known_zxid,
                consent: recovered.consent,
                ensemble_id: recovered.ensemble_id,
                ensemble_id_seed: recovered.ensemble_id_seed,
                max_zxid_counter: u32::MAX - 1,
                needs_snapshot: has_partial_history || recovered.needs_snapshot,
                last_snap_epoch: Epoch(0),
                next_leader: None,
                last_conn_id: 0,
                counters: Counters::default(),
                touched_sessions: BTreeMap::new(),
                outputs: VecDeque::new(),
            },
            phase: Phase::Draining,
            pending_learners: PendingLearners::default(),
            held_learners: Vec::new(),
            next_heartbeat: now,
            serving_since: None,
        };
        member.election.repair_command = recovered.repair_command;
        member.core.publish_membership();
        member.advance(now);
        member
    }

    /// Sets the maximum value of the zxid counter. The limit applies when this member is the
    /// leader.
    ///
    /// Tests use this to force a zxid rollover.
    pub fn set_max_zxid_counter(&mut self, max_zxid_counter: u32) {
        self.core.max_zxid_counter = max_zxid_counter;
    }

    /// Returns the next output to execute, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.core.outputs.pop_front()
    }

    /// Returns the member's current role.
    #[must_use]
    pub fn role(&self) -> Role {
        match &self.phase {
            Phase::Leading(leader) => leader.role(),
            Phase::Learning(learner) => learner.role(),
            _ => Role::Looking,
        }
    }

    /// Returns whether the member is in an election, as opposed to syncing with its winner.
    #[must_use]
    pub fn is_electing(&self) -> bool {
        matches!(self.phase, Phase::Looking)
    }

    /// Returns statistics about connected learners, or `None` if this member is not the leader.
    #[must_use]
    pub fn learner_stats(&self) -> Option<LearnerStats> {
        match &self.phase {
            Phase::Leading(leader) if self.role() != Role::Looking => {
                Some(leader.learner_stats(&self.core))
            }
            _ => None,
        }
    }

    /// Returns the observers that have synced with this member, which is none unless it leads.
    #[must_use]
    pub fn synced_observers(&self) -> Vec<ServerId> {
        match &self.phase {
            Phase::Leading(leader) => leader.synced_observers().collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the election, sync and proposal counts accumulated since startup or the last
    /// [reset](Self::reset_counters).
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.core.counters
    }

    /// Resets the [counters](Self::counters) to zero.
    pub fn reset_counters(&mut self) {
        self.core.counters = Counters::default();
    }

    /// Returns the member's committed and pending configurations.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        &self.core.membership
    }

    /// Returns whether this member is an observer.
    #[must_use]
    pub fn is_observer(&self) -> bool {
        self.core.membership.is_observer(self.core.my_id)
    }

    /// Reports that all writes up to and including `ticket` are durable.
    pub fn on_persisted(&mut self, now: Duration, ticket: Ticket) {
        self.core.disk.on_persisted(ticket);
        self.core.last_disk_progress = now;
        match &mut self.phase {
            Phase::Leading(leader) => leader.on_disk_progress(now),
            Phase::Learning(learner) => learner.on_disk_progress(now),
            _ => {}
        }
        self.advance(now);
    }

    /// Returns whether this member follows a leader that does not run `zk-zab`.
    #[must_use]
    pub fn has_apache_leader(&self) -> bool {
        matches!(&self.phase, Phase::Learning(learner) if !learner.leader_has_extensions)
    }

    /// Returns whether this member [may have lost](RecoveredState::may_have_lost_log) transactions
    /// and has not synced with a leader since.
    #[must_use]
    pub fn may_have_lost_log(&self) -> bool {
        self.core.may_have_lost_log
    }

    /// Completes a [`ReadLog`](Output::ReadLog) request with a chunk of the log.
    ///
    /// A chunk is a zxid that is not later than the requested one, and the consecutive transactions
    /// that follow it, which must end after the requested zxid. Pass `None` if that part of the log
    /// is missing or incomplete, or if a snapshot would be smaller.
    pub fn on_log_read(
        &mut self,
        now: Duration,
        conn_id: QuorumConnId,
        chunk: Option<(Zxid, Vec<Txn>)>,
    ) {
        if let Phase::Leading(leader) = &mut self.phase {
            leader.on_learner_progress(&self.core, now, conn_id);
            leader.on_log_read(&mut self.core, conn_id, chunk);
        }
        self.advance(now);
    }

    /// Replaces the ensemble's state with a backup, and returns the zxid of the new state (H17).
    ///
    /// The member steps down, emits [`InstallSnapshot`](Output::InstallSnapshot) for the backup and
    /// starts an election. The next epoch is later than `min_epoch`. Use
    /// [`restore_outcome`](Self::restore_outcome) to find out whether the ensemble kept the state.
    ///
    /// Returns `None` and does nothing unless this member is the leader, all of its learners run
    /// `zk-zab`, and no reconfiguration is pending.
    pub fn restore(&mut self, now: Duration, min_epoch: Epoch) -> Option<Zxid> {
        // This zxid is never proposed, so it identifies the restored state.
        let zxid = self.next_zxid()?;
        let Phase::Leading(leader) = &mut self.phase else {
            return None;
        };
        let core = &mut self.core;
        if leader.is_reconfiguring(core) || leader.has_apache_learner() {
            return None;
        }
        self.held_learners = leader.take_learners();
        self.next_heartbeat = now;
        core.outputs
            .push_back(Output::RoleEnded(EndReason::Restoring));
        self.end_role();
        let core = &mut self.core;
        if min_epoch > core.disk.planned().accepted_epoch {
            core.write(Write::AcceptedEpoch(min_epoch));
        }
        core.install_snapshot(zxid, EpochEnds::default());
        self.advance(now);
        Some(zxid)
    }

    /// Returns `None` until this member has a leader again after [`restore`](Self::restore).
    ///
    /// `true` means that a quorum has stored the state at `zxid`. `false` means that this member's
    /// copy was replaced, normally because another member won the election.
    #[must_use]
    pub fn restore_outcome(&self, zxid: Zxid) -> Option<bool> {
        (self.role() != Role::Looking).then_some(self.core.log_start == zxid)
    }

    /// Suspends the peer timeout for `syncLimit`, because a transaction could keep the members too
    /// busy to send heartbeats (B7).
    pub fn expect_pauses(&mut self, now: Duration) {
        self.core.pauses_until = now.saturating_add(self.core.timeouts.sync());
    }

    /// Handles timeouts. Call this when [`next_deadline`](Self::next_deadline) is reached.
    pub fn tick(&mut self, now: Duration) {
        if let Some(deadline) = self.next_deadline() {
            self.core.detect_own_stall(now, deadline);
        }
        if !self.held_learners.is_empty() && now >= self.next_heartbeat {
            // Report no progress, so that the learners give up on a hung disk after `syncLimit`.
            let beat = |conn_id: &_| Output::Heartbeat(*conn_id, heartbeat::heartbeat(false));
            self.core
                .outputs
                .extend(self.held_learners.iter().map(beat));
            self.next_heartbeat = now.saturating_add(self.core.timeouts.ping_interval());
        }
        self.election.tick(now);
        let core = &mut self.core;
        let election = &mut self.election;
        let result = match &mut self.phase {
            Phase::Leading(leader) => leader.tick(core, now, election),
            Phase::Learning(learner) => learner.tick(core, now, election),
            _ => Ok(()),
        };
        self.advance_or_end_role(now, result);
        for conn_id in self.pending_learners.take_expired(now) {
            self.core.close(conn_id);
        }
    }

    /// Returns the time at which [`tick`](Self::tick) must next be called, or `None` if no timeout
    /// is pending.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let deadline = match &self.phase {
            Phase::Draining => self.held_learners.first().map(|_| self.next_heartbeat),
            Phase::Looking => self.election.next_deadline(),
            Phase::Leading(leader) => Some(leader.next_deadline()),
            Phase::Learning(learner) => Some(learner.next_deadline(&self.core)),
        };
        deadline
            .into_iter()
            .chain(self.pending_learners.next_deadline())
            .min()
    }

    fn advance_or_end_role(&mut self, now: Duration, result: Result<(), EndReason>) {
        if let Err(reason) = result {
            match reason {
                EndReason::LeaderMovedOn { .. } | EndReason::VotersMovedOn => {
                    self.election.on_premature_result();
                }
                EndReason::MalformedConfig { leader, .. } => {
                    self.election.on_unreadable_config(leader);
                }
                _ => {}
            }
            self.core.outputs.push_back(Output::RoleEnded(reason));
            self.end_role();
        }
        self.advance(now);
    }

    /// Stops acting as a leader or learner and drops all outstanding requests (Q6). Pending disk
    /// writes are not canceled.
    fn end_role(&mut self) {
        let was_serving = self.role() != Role::Looking;
        match std::mem::replace(&mut self.phase, Phase::Draining) {
            Phase::Leading(leader) => leader.close(&mut self.core),
            Phase::Learning(learner) => {
                if let Some(leader) = learner.unreachable_leader() {
                    self.election
                        .suspect(leader, self.core.timeouts.suspicion());
                }
                learner.close(&mut self.core);
            }
            _ => {}
        }
        self.core.touched_sessions.clear();
        if was_serving {
            self.core.outputs.push_back(Output::Role(Role::Looking));
        }
    }

    /// Advances the state machine as far as possible.
    fn advance(&mut self, now: Duration) {
        if self.core.disk.is_idle() {
            self.core.last_disk_progress = now;
        }
        let is_drained = matches!(self.phase, Phase::Draining) && self.core.disk.is_idle();
        if is_drained {
            for conn_id in self.held_learners.drain(..) {
                self.core.close(conn_id);
            }
        }
        self.election.set_membership(&self.core.membership);
        if is_drained && let Some(leader) = self.core.next_leader.take() {
            // H10, R5: reconnect to the same leader, or to its successor, without an election.
            self.election.designate(leader);
        } else if is_drained {
            // W5: start the election only after all writes are durable, and base our vote on the
            // state on disk.
            self.phase = Phase::Looking;
            self.core.counters.elections += 1;
            self.election.look_for_leader(now, self.core.candidate());
        }
        while let Some(action) = self.election.poll_action() {
            match action {
                // W5: the role that the notification would report has ended.
                Action::Send(..) if matches!(self.phase, Phase::Draining) => {}
                Action::Send(to, notification) => self
                    .core
                    .outputs
                    .push_back(Output::SendNotification(to, notification)),
                Action::Elected(vote) => self.on_elected(now, vote),
            }
        }
        match &mut self.phase {
            Phase::Leading(leader) => leader.advance(&mut self.core, now),
            Phase::Learning(learner) => learner.flush_acks(&mut self.core),
            _ => {}
        }
        if matches!(&self.phase, Phase::Leading(leader) if leader.has_handed_off()) {
            return self.advance_or_end_role(now, Err(self.core.reconfigured()));
        }
        self.election.set_membership(&self.core.membership);
        self.election.update_candidate(self.core.candidate());
        match self.role() {
            Role::Leading(epoch) | Role::Following { epoch, .. } => {
                self.election.on_epoch_established(epoch);
                self.core.quorum_failures = 0;
                self.core.leader_info_timeouts = 0;
                self.track_term(now, epoch);
            }
            Role::Looking => self.serving_since = None,
        }
        self.check_invariants();
    }

    /// Resets the count of failed terms once the term of `epoch` has served (P13).
    ///
    /// UPTODATE alone shows too little, because the connection may be cut right after it.
    fn track_term(&mut self, now: Duration, epoch: Epoch) {
        let since = *self.serving_since.get_or_insert(now);
        let has_committed = self.core.last_applied > epoch.zxid(0);
        if has_committed || now.saturating_sub(since) >= MIN_SERVING_TIME {
            self.core.failed_terms = 0;
        }
    }

    fn on_elected(&mut self, now: Duration, vote: Vote) {
        self.core.next_probe = now.saturating_add(MIN_PROBE_INTERVAL);
        let pending_learners = self.pending_learners.take_all();
        if vote.leader != self.core.my_id {
            pending_learners
                .iter()
                .for_each(|(conn_id, _)| self.core.close(*conn_id));
            self.phase = Phase::Learning(Learner::new(&mut self.core, now, vote.leader));
            return;
        }
        // This member's history is now the ensemble's.
        self.core.needs_snapshot = false;
        let min_epoch = self.election.rollback_epoch().unwrap_or_default();
        self.phase = Phase::Leading(Leader::new(&self.core, now, min_epoch));
        for (conn_id, first_message) in pending_learners {
            self.on_connect(now, conn_id);
            if let Some(first_message) = first_message {
                self.on_message(now, conn_id, first_message);
            }
        }
    }
}
