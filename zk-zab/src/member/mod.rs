//! `Member`: one member's part in the ensemble, from the election to the broadcast of transactions. It is ZAB, in the words of Apache ZooKeeper.
//!
//! A member looks for a leader. Then it leads, or learns from the leader, until a connection, the disk's answers or the time say that this is over,
//! and it looks again. Each part has a place: [`leader`] and [`learner`]. Here is what they share, and the way from one to the next.
//!
//! # For whoever connects it
//!
//! Tell the member what happens, with the time. After each call take [outputs](Member::poll_output) until there are none, and do them in their
//! order. Call [`tick`](Member::tick) when it [wants to be woken](Member::next_deadline).
//!
//! | what happens | call | what comes of it |
//! |---|---|---|
//! | the election port | [`on_peer_connectivity`](Member::on_peer_connectivity), [`on_notification`](Member::on_notification) | [`SendNotification`](Output::SendNotification) |
//! | the quorum port | [`next_conn_id`](Member::next_conn_id), [`on_connect`](Member::on_connect), [`on_message`](Member::on_message), [`on_snapshot_progress`](Member::on_snapshot_progress), [`on_snapshot_sent`](Member::on_snapshot_sent), [`on_snapshot_received`](Member::on_snapshot_received), [`on_disconnect`](Member::on_disconnect) | [`Connect`](Output::Connect), [`Send`](Output::Send), [`SendSnapshot`](Output::SendSnapshot), [`Close`](Output::Close) |
//! | the disk | [`on_persisted`](Member::on_persisted), [`on_log_read`](Member::on_log_read), [`on_log_unavailable`](Member::on_log_unavailable) | [`Write`](Output::Write), [`ReadLog`](Output::ReadLog) |
//! | the replica | [`on_digest_mismatch`](Member::on_digest_mismatch) | [`Deliver`](Output::Deliver), [`Rebuild`](Output::Rebuild), [`InstallSnapshot`](Output::InstallSnapshot) |
//! | a client writes, or begins or ends a session | [`forward`](Member::forward) | [`Deliver`](Output::Deliver) of its transaction |
//! | a client syncs | [`sync`](Member::sync) | [`Synced`](Output::Synced) |
//! | a client comes with the session that it had at another member | [`revalidate`](Member::revalidate) | [`Revalidated`](Output::Revalidated) |
//! | a client is heard from | [`touch`](Member::touch) | |
//! | on a leader, the preparation | [`propose`](Member::propose), [`reply_to_revalidation`](Member::reply_to_revalidation) | [`Prepare`](Output::Prepare), [`Revalidate`](Output::Revalidate), [`Touched`](Output::Touched) |
//!
//! A leader asks its own clients' requests of itself: for them it is a member like the others.
//!
//! **Requests.** `Asked` gives a leader's preparation every request in the order in which its connection has it. The answer to each is exactly one
//! transaction, with the session and the number of the request in its header, also if it is refused or makes no sense. It may be proposed at once
//! or later, but in the order of the requests; what came on a connection that is [gone](Member::is_connected) by then is void. Transactions of the leader itself (a session is over) may come between them. If there is
//! [no number](Member::next_zxid) for one, the role ends soon, and the request with it.
//!
//! **Order.** `Deliver` has the order of the history. On a learner, `Synced` has its place in it: behind all that the member has forwarded before,
//! and before all that it forwards later. So a learner finds the request that a transaction or a sync answers at the head of one queue. On a
//! leader, later transactions may come out before `Synced`, which still needs the word of the others; earlier ones never come behind it.
//!
//! **The disk.** Writes are done one after the other. One that fails ends the member: start it again, with what the disk has then. The member never
//! waits for the disk itself, so that it answers others while a write takes long.
//!
//! **The end of a role.** [`Role(Looking)`](Output::Role) means that nobody answers any more what was asked before: no `Synced` and no
//! `Revalidated` of that time will come, and what came with `Asked` and is not proposed is void. Ask again in the next role. What comes out
//! before `Role` is of the old role, and whoever has answers for that one may still give them: they are ignored.
//!
//! **Clients that stay over a change of leaders.** When the next role begins, each write that was forwarded before has come with `Deliver`, or is
//! [undecided](Member::uncommitted) and will, or was lost and can be forwarded again (Q7). Only if [`InstallSnapshot`](Output::InstallSnapshot) or
//! [`Rebuild`](Output::Rebuild) came between, nobody knows. Before a member forwards something for a
//! session that it has kept, it has to `revalidate` it: to a new leader, or on a new connection, the session belongs to nobody.
//!
//! # Invariants
//!
//! * The history in memory is that of the log, with what is being written.
//! * A part ends only when everything that it has asked to be written is. So a vote tells what is on disk.
//! * What is [delivered](Output::Deliver) is committed: a quorum has it, and every later leader will. The one exception is the end of a log from
//!   which the replica is built, when a member starts or by [`Output::Rebuild`]: it may be forgotten again.

mod core;
mod leader;
mod learner;
mod output;
mod pending_learners;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{
    ForwardedRequest, Notification, QuorumMessage, ServerId, TouchedSession, Vote,
};
use zk_proto::{OpCode, SessionId, Zxid};

use crate::disk::{DiskState, DiskTracker, Ticket};
use crate::election::{Action, Candidate, Election, RECONFIG_UNSUPPORTED};
use crate::history::{History, Txn};
use crate::quorum_config::QuorumConfig;
use core::Core;
use leader::Leader;
use learner::Learner;
pub use output::{Counters, LearnerStats, Output, QuorumConnId, RecoveredState, Role};
use pending_learners::PendingLearners;

/// What our members say behind the greetings of Apache ZooKeeper, whose members ignore it.
const EXTENSION_MARKER: Bytes = Bytes::from_static(b"zk-zab 1");

/// Later ones may say another number, and more behind it.
fn has_extension_marker(extension: &[u8]) -> bool {
    extension.starts_with(b"zk-zab ")
}

/// The last epoch: zxids beyond it would be negative.
const MAX_EPOCH: u32 = i32::MAX.cast_unsigned();

/// How long things may take, as in `zoo.cfg`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// `tickTime`.
    pub tick_time: Duration,
    /// `initLimit`: how many ticks a leader and its learners have to agree on a history.
    pub init_limit: u32,
    /// `syncLimit`: after how many ticks of silence one is given up.
    pub sync_limit: u32,
}

/// One member's part in the ensemble.
#[derive(Debug)]
pub struct Member {
    core: Core,
    election: Election,
    phase: Phase,
    pending_learners: PendingLearners,
}

#[derive(Debug)]
enum Phase {
    /// The last part is over, and the disk is not done with it.
    Draining,
    Looking,
    Leading(Leader),
    Learning(Learner),
}

/// What clients want of the leader, at whichever member they are.
#[derive(Debug)]
enum ClientOp {
    Request(ForwardedRequest),
    Sync(u64),
    Revalidate(TouchedSession),
}

/// Why a part is over: see [`Output::RoleEnded`].
type EndReason = &'static str;

impl Member {
    /// Starts, and looks for a leader. `config` is the text of the ensemble's members.
    #[must_use]
    pub fn start(
        now: Duration,
        my_id: ServerId,
        quorum: QuorumConfig,
        config: Bytes,
        timeouts: Timeouts,
        recovered: RecoveredState,
    ) -> Self {
        let history = History::new(recovered.base_zxid, recovered.txns);
        let durable = DiskState {
            accepted_epoch: recovered.accepted_epoch,
            current_epoch: recovered.current_epoch,
            last_zxid: history.last_zxid(),
        };
        let mut member = Self {
            election: Election::new(my_id, quorum.clone(), config.clone()),
            core: Core {
                my_id,
                quorum,
                timeouts,
                config,
                disk: DiskTracker::new(durable),
                log_start: recovered.log_start,
                last_applied: history.last_zxid(),
                history,
                may_have_lost_log: recovered.may_have_lost_log,
                max_zxid_counter: u32::MAX - 1,
                needs_snapshot: recovered.has_digest_mismatch,
                last_digest_step_down: None,
                last_snap_epoch: 0,
                resync_leader: None,
                last_conn_id: 0,
                counters: Counters::default(),
                touched_sessions: BTreeMap::new(),
                outputs: VecDeque::new(),
            },
            phase: Phase::Draining,
            pending_learners: PendingLearners::default(),
        };
        member.advance(now);
        member
    }

    /// Ends epochs that this member leads behind this counter, and not at the end of all numbers: so a test sees what happens there.
    pub fn set_max_zxid_counter(&mut self, max_zxid_counter: u32) {
        self.core.max_zxid_counter = max_zxid_counter;
    }

    /// What is to be done next; `None` if nothing is.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.core.outputs.pop_front()
    }

    /// What this member does.
    #[must_use]
    pub fn role(&self) -> Role {
        match &self.phase {
            Phase::Leading(leader) => leader.role(),
            Phase::Learning(learner) => learner.role(),
            _ => Role::Looking,
        }
    }

    /// Who follows this member; `None` if it does not lead.
    #[must_use]
    pub fn learner_stats(&self) -> Option<LearnerStats> {
        match &self.phase {
            Phase::Leading(leader) if self.role() != Role::Looking => {
                Some(leader.learner_stats(&self.core))
            }
            _ => None,
        }
    }

    /// Returns the counters since start-up or the last [reset](Self::reset_counters).
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.core.counters
    }

    /// Resets the [counters](Self::counters) to zero.
    pub fn reset_counters(&mut self) {
        self.core.counters = Counters::default();
    }

    /// The text of the ensemble's members that it was started with.
    #[must_use]
    pub fn config(&self) -> &Bytes {
        &self.core.config
    }

    /// Whether it has a vote. Others only observe.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.core.is_voter(Some(self.core.my_id))
    }

    /// There is a connection to the election port of this member, or from it; or there is none any more.
    pub fn on_peer_connectivity(&mut self, now: Duration, peer: ServerId, is_up: bool) {
        self.election.on_peer_connectivity(now, peer, is_up);
        self.advance(now);
    }

    /// This member says so on the election port.
    pub fn on_notification(&mut self, now: Duration, from: ServerId, notification: &Notification) {
        self.election.on_notification(now, from, notification);
        self.advance(now);
    }

    /// There is a connection on the quorum port: one that was [dialled](Output::Connect), or one of a learner, with a number above all before.
    pub fn on_connect(&mut self, now: Duration, conn_id: QuorumConnId) {
        match &mut self.phase {
            Phase::Learning(learner) if learner.is_connecting(conn_id) => {
                learner.on_connect(&mut self.core);
            }
            Phase::Leading(leader) => leader.on_connect(now, conn_id),
            // P10
            Phase::Draining | Phase::Looking if self.pending_learners.on_connect(now, conn_id) => {}
            _ => self.core.close(conn_id),
        }
        self.advance(now);
    }

    /// A number for a connection that somebody has made to the quorum port.
    pub fn next_conn_id(&mut self) -> QuorumConnId {
        self.core.next_conn_id()
    }

    /// There is no such connection any more, or it could not be made.
    pub fn on_disconnect(&mut self, now: Duration, conn_id: QuorumConnId) {
        let result = match &mut self.phase {
            Phase::Leading(leader) => leader.on_disconnect(&mut self.core, conn_id),
            Phase::Learning(learner) => learner.on_disconnect(now, conn_id),
            _ => {
                self.pending_learners.on_disconnect(conn_id);
                Ok(())
            }
        };
        self.advance_or_end_role(now, result);
    }

    /// This came on the quorum port.
    pub fn on_message(&mut self, now: Duration, conn_id: QuorumConnId, message: QuorumMessage) {
        let result = match &mut self.phase {
            Phase::Leading(leader) => leader.on_message(&mut self.core, now, conn_id, message),
            Phase::Learning(learner) if learner.is_connected(conn_id) => {
                learner.on_message(&mut self.core, now, message)
            }
            Phase::Draining | Phase::Looking => {
                if !self.pending_learners.on_message(conn_id, message) {
                    self.core.close(conn_id);
                }
                Ok(())
            }
            _ => Ok(()),
        };
        self.advance_or_end_role(now, result);
    }

    /// A piece of an image was taken by the connection, or has come on it. Large ones take long: both sides have as much time again.
    pub fn on_snapshot_progress(&mut self, now: Duration, conn_id: QuorumConnId) {
        match &mut self.phase {
            Phase::Leading(leader) => leader.on_snapshot_progress(&self.core, now, conn_id),
            Phase::Learning(learner) if learner.is_connected(conn_id) => {
                learner.on_snapshot_progress(&self.core, now);
            }
            _ => {}
        }
    }

    /// All of the image is sent that [`SendSnapshot`](Output::SendSnapshot) has asked for.
    pub fn on_snapshot_sent(&mut self, now: Duration, conn_id: QuorumConnId) {
        if let Phase::Leading(leader) = &mut self.phase {
            leader.on_snapshot_progress(&self.core, now, conn_id);
            leader.on_snapshot_sent(&mut self.core, conn_id);
        }
        self.advance(now);
    }

    /// Whether this member waits for the image behind a [`Snap`](QuorumMessage::Snap) on this connection. If not, what has come of it is of no use
    /// any more, whoever has ended the connection.
    #[must_use]
    pub fn expects_snapshot(&self, conn_id: QuorumConnId) -> bool {
        matches!(&self.phase, Phase::Learning(learner) if learner.expects_snapshot(conn_id))
    }

    /// The image behind a [`Snap`](QuorumMessage::Snap) has been read, and is whole. False if it came too late or had no place, so that no
    /// [`InstallSnapshot`](Output::InstallSnapshot) follows.
    pub fn on_snapshot_received(&mut self, now: Duration, conn_id: QuorumConnId) -> bool {
        let result = match &mut self.phase {
            Phase::Learning(learner) if learner.is_connected(conn_id) => {
                learner.on_snapshot_progress(&self.core, now);
                learner.on_snapshot_received(&mut self.core)
            }
            _ => return false,
        };
        let is_installed = result.is_ok();
        self.advance_or_end_role(now, result);
        is_installed
    }

    /// This write and all before it are durable.
    pub fn on_persisted(&mut self, now: Duration, ticket: Ticket) {
        self.core.disk.on_persisted(ticket);
        self.advance(now);
    }

    /// Passes on what a client of this member wants: a write, or the beginning or end of a session. Its transaction comes with
    /// [`Deliver`](Output::Deliver), and names the same session and number. So the number has to be the server's own: a client begins its numbers
    /// anew with each connection. False if there is no leader now: nothing was sent.
    pub fn forward(&mut self, request: ForwardedRequest) -> bool {
        assert_ne!(request.op, OpCode::SYNC, "`sync` asks for that");
        self.submit(ClientOp::Request(request))
    }

    /// Asks for [`Synced`](Output::Synced) with this token, once the replica has all that any client had an answer to. False if there is no
    /// leader now.
    pub fn sync(&mut self, now: Duration, token: u64) -> bool {
        let is_submitted = self.submit(ClientOp::Sync(token));
        self.advance(now);
        is_submitted
    }

    /// Asks whether this session lives, which a client wants to go on with at this member, with this timeout in milliseconds.
    /// [`Revalidated`](Output::Revalidated) is the answer. False if there is no leader now.
    pub fn revalidate(&mut self, session: SessionId, timeout: i32) -> bool {
        self.submit(ClientOp::Revalidate(TouchedSession {
            id: session,
            timeout,
        }))
    }

    /// The answer to [`Revalidate`](Output::Revalidate). If the session lives, it belongs to this connection from now on.
    pub fn reply_to_revalidation(
        &mut self,
        from: QuorumConnId,
        session: SessionId,
        is_valid: bool,
    ) {
        if let Phase::Leading(leader) = &self.phase {
            leader.reply_to_revalidation(&mut self.core, from, session, is_valid);
        }
    }

    /// A client of this member was heard from, whose session has this timeout in milliseconds. The leader's [`Touched`](Output::Touched) has it
    /// soon.
    pub fn touch(&mut self, session: SessionId, timeout: i32) {
        if self.role() != Role::Looking {
            self.core.touched_sessions.insert(session, timeout);
        }
    }

    /// Whether a connection of a learner is still there, for [`Prepare`](Output::Prepare) that is done later than it came out. What came on one that
    /// is gone must not become a transaction: the learner asks again on the next one.
    #[must_use]
    pub fn is_connected(&self, conn_id: QuorumConnId) -> bool {
        match &self.phase {
            Phase::Leading(leader) => {
                conn_id == QuorumConnId::LOCAL || leader.is_connected(conn_id)
            }
            _ => false,
        }
    }

    /// Returns whether this member leads, and the member at `conn_id` runs this crate.
    #[must_use]
    pub fn learner_has_extensions(&self, conn_id: QuorumConnId) -> bool {
        match &self.phase {
            Phase::Leading(leader) => {
                conn_id == QuorumConnId::LOCAL || leader.learner_has_extensions(conn_id)
            }
            _ => false,
        }
    }

    /// Returns whether this member has a role in `epoch`, and its leader runs this crate.
    #[must_use]
    pub fn leader_has_extensions(&self, epoch: u32) -> bool {
        match (&self.phase, self.role()) {
            (Phase::Learning(learner), Role::Following(current, _)) => {
                current == epoch && learner.leader_has_extensions
            }
            (_, role) => role == Role::Leading(epoch),
        }
    }

    /// Transactions that are in the log, or on their way there, and that the ensemble has not agreed on. When a member begins to serve, a request
    /// that it has passed on before may be among them. Then it must not ask for it again. An observer knows this of leaders of this crate alone:
    /// others do not wait until what it has asked for before is committed.
    pub fn uncommitted(&self) -> impl Iterator<Item = &Txn> {
        self.core.history.after(self.core.last_applied)
    }

    /// The number of the next transaction; `None` if this member does not lead, or the epoch has no more numbers, which ends it soon.
    #[must_use]
    pub fn next_zxid(&self) -> Option<Zxid> {
        match &self.phase {
            Phase::Leading(leader) => leader.next_zxid(&self.core),
            _ => None,
        }
    }

    /// Proposes a transaction with this number; false if it is not the [next one](Self::next_zxid).
    pub fn propose(&mut self, txn: Txn) -> bool {
        if self.next_zxid() != Some(txn.zxid) {
            return false;
        }
        if let Phase::Leading(leader) = &mut self.phase {
            leader.propose(&mut self.core, txn);
        }
        // There is nothing to go on with before the disk or a learner has answered.
        true
    }

    /// The answer to [`ReadLog`](Output::ReadLog): transactions of the log, without a gap, that go on beyond the one that was asked for. `base_zxid` is
    /// the one before them, and not behind that one.
    pub fn on_log_read(
        &mut self,
        now: Duration,
        conn_id: QuorumConnId,
        base_zxid: Zxid,
        txns: Vec<Txn>,
    ) {
        if let Phase::Leading(leader) = &mut self.phase {
            leader.on_log_read(&mut self.core, conn_id, Some((base_zxid, txns)));
        }
        self.advance(now);
    }

    /// The answer to [`ReadLog`](Output::ReadLog) if that part of the log is not there, or not whole, or if an image is shorter.
    pub fn on_log_unavailable(&mut self, now: Duration, conn_id: QuorumConnId) {
        if let Phase::Leading(leader) = &mut self.phase {
            leader.on_log_read(&mut self.core, conn_id, None);
        }
        self.advance(now);
    }

    /// The replica has another digest than the transaction that was [delivered](Output::Deliver) last. A learner gives up, and goes back to its leader
    /// for an image; a leader gives up, and looks for the next one. False if it does not: it has an image of this epoch already, so that another one
    /// would not help, or it has just begun to lead after such a doubt.
    pub fn on_digest_mismatch(&mut self, now: Duration) -> bool {
        // Whatever this member does next, it does not go on with this replica if that can be helped.
        self.core.needs_snapshot = true;
        let result = match &self.phase {
            Phase::Learning(learner) => learner.on_digest_mismatch(&mut self.core),
            Phase::Leading(_) => self.core.on_leader_digest_mismatch(now),
            _ => Ok(()),
        };
        let ends_role = result.is_err();
        self.advance_or_end_role(now, result);
        ends_role
    }

    /// The time has come to which [`next_deadline`](Self::next_deadline) has pointed.
    pub fn tick(&mut self, now: Duration) {
        self.election.tick(now);
        let result = match &mut self.phase {
            Phase::Leading(leader) => leader.tick(&mut self.core, now),
            Phase::Learning(learner) => learner.tick(&mut self.core, now),
            _ => Ok(()),
        };
        self.advance_or_end_role(now, result);
        for conn_id in self.pending_learners.take_expired(now) {
            self.core.close(conn_id);
        }
    }

    /// When to call [`tick`](Self::tick), if nothing happens before.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let deadline = match &self.phase {
            Phase::Draining => None,
            Phase::Looking => self.election.next_deadline(),
            Phase::Leading(leader) => Some(leader.next_deadline()),
            Phase::Learning(learner) => Some(learner.next_deadline()),
        };
        deadline
            .into_iter()
            .chain(self.pending_learners.next_deadline())
            .min()
    }

    fn submit(&mut self, op: ClientOp) -> bool {
        let is_serving = self.role() != Role::Looking;
        match &mut self.phase {
            Phase::Leading(leader) if is_serving => {
                leader.submit(&mut self.core, QuorumConnId::LOCAL, op)
            }
            Phase::Learning(learner) if is_serving => learner.submit(&mut self.core, op),
            _ => {}
        }
        is_serving
    }

    fn advance_or_end_role(&mut self, now: Duration, result: Result<(), EndReason>) {
        if let Err(reason) = result {
            self.core.outputs.push_back(Output::RoleEnded(reason));
            self.end_role();
        }
        self.advance(now);
    }

    /// Ends the part. What it was doing on disk goes on. Q6: with it goes all that was asked.
    fn end_role(&mut self) {
        let was_serving = self.role() != Role::Looking;
        match std::mem::replace(&mut self.phase, Phase::Draining) {
            Phase::Leading(leader) => leader.close(&mut self.core),
            Phase::Learning(learner) => learner.close(&mut self.core),
            _ => {}
        }
        self.core.touched_sessions.clear();
        if was_serving {
            self.core.outputs.push_back(Output::Role(Role::Looking));
        }
    }

    /// Does what has become possible.
    fn advance(&mut self, now: Duration) {
        let is_drained = matches!(self.phase, Phase::Draining) && self.core.disk.is_idle();
        if is_drained && let Some(leader) = self.core.resync_leader.take() {
            // H10
            self.phase = Phase::Learning(Learner::new(&mut self.core, now, leader));
        } else if is_drained {
            // W5
            let durable = self.core.disk.durable();
            self.phase = Phase::Looking;
            self.core.counters.elections += 1;
            self.election.look_for_leader(
                now,
                Candidate {
                    epoch: durable.current_epoch.into(),
                    last_zxid: durable.last_zxid,
                    may_have_lost_log: self.core.may_have_lost_log,
                },
            );
        }
        while let Some(action) = self.election.poll_action() {
            match action {
                Action::Send(to, notification) => self
                    .core
                    .outputs
                    .push_back(Output::SendNotification(to, notification)),
                Action::Elected(vote) => self.on_elected(now, vote),
                Action::PeerReconfigEnabled(_) => {
                    self.core
                        .outputs
                        .push_back(Output::RoleEnded(RECONFIG_UNSUPPORTED));
                }
            }
        }
        match &mut self.phase {
            Phase::Leading(leader) => leader.advance(&mut self.core, now),
            Phase::Learning(learner) => learner.flush_acks(&mut self.core),
            _ => {}
        }
        match self.role() {
            Role::Leading(epoch) | Role::Following(epoch, _) => {
                self.election.on_epoch_established(epoch.into());
            }
            Role::Looking => {}
        }
    }

    fn on_elected(&mut self, now: Duration, vote: Vote) {
        let pending_learners = self.pending_learners.take_all();
        if vote.leader != self.core.my_id {
            pending_learners
                .iter()
                .for_each(|(conn_id, _)| self.core.close(*conn_id));
            self.phase = Phase::Learning(Learner::new(&mut self.core, now, vote.leader));
            return;
        }
        if std::mem::take(&mut self.core.needs_snapshot) {
            // H11: nobody can give it an image now. What is on disk is its best.
            self.core.rebuild();
        }
        self.phase = Phase::Leading(Leader::new(&self.core, now));
        for (conn_id, first_message) in pending_learners {
            self.on_connect(now, conn_id);
            if let Some(first_message) = first_message {
                self.on_message(now, conn_id, first_message);
            }
        }
    }
}
