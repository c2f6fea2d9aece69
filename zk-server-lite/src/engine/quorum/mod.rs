//! The part of the engine that runs only on ensemble members.
//!
//! Every write is forwarded to the leader, even if the client is connected to the leader itself.
//! The leader turns the request into a transaction. Once the transaction commits, every member
//! applies it, and the member that the client is connected to sends the reply. `zk_zab::Member`
//! handles leader election and atomic broadcast; this module applies its outputs to client
//! connections, sessions and the data tree.
//!
//! The driver reports network and disk activity as [`PeerEvent`]s and executes [`Command`]s.
//!
//! # Clients during an election
//!
//! A member closes its client connections when its role ends (see `sessions`). It accepts new ones
//! during the election, but reads nothing from them, so a client is served as soon as there is a
//! leader. After [`LEADER_WAIT`], it closes those too, so that their clients try other members. It
//! may later enter [`read_only`] mode.

mod leader;
mod local_sessions;
mod read_only;
mod reconfig;
mod requests;
mod sessions;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use zk_proto::quorum::{Notification, QuorumMessage, ServerId};
use zk_proto::txn::{SnapshotDigest, decode_txn};
use zk_proto::{OpCode, SessionId, Zxid};
use zk_zab::{
    EndReason, Epoch, Member, Membership, Output, QuorumConfig, QuorumConnId, Role, Ticket, Txn,
    Write,
};

use super::in_flight::InFlightRequests;
use super::prep::outstanding::Load;
use super::prep::{Prep, Timestamp};
use super::replica::Replica;
use super::replica::conn::CloseReason;
use super::timings::PhaseTimer;
use super::{Budget, ConnId, Database, Engine, EngineConfig, Mode, SnapshotEncoder, Work};
use crate::state::Time;
use leader::{Leader, Request};
use read_only::ReadOnly;

/// How long a member without a leader holds new client connections.
const LEADER_WAIT: Duration = Duration::from_secs(1);

/// A network or disk event that the driver reports to an ensemble member.
#[derive(Debug)]
pub enum PeerEvent {
    /// The election connection to a peer was opened (`true`) or closed (`false`).
    ElectionConnectionChanged(ServerId, bool),
    /// A peer sent a notification on the election port.
    Vote(ServerId, Notification),
    /// A quorum connection was established, either inbound or in response to [`Command::Connect`].
    QuorumConnected(QuorumConnId),
    /// A quorum connection was closed or could not be established.
    QuorumDisconnected(QuorumConnId),
    /// A message arrived on a quorum connection.
    Message(QuorumConnId, QuorumMessage),
    /// Part of a message arrived on a quorum connection, or reading it is paused for backpressure.
    PartialMessage(QuorumConnId),
    /// A snapshot transfer made progress.
    ///
    /// On the leader, the connection has accepted a [chunk](Command::SendSnapshotChunk) and is
    /// ready for the next one. On a learner, a chunk has arrived.
    SnapshotProgress(QuorumConnId),
    /// The snapshot that follows a [`Snap`](QuorumMessage::Snap) message was received and fully
    /// decoded by a [`SnapshotDecoder`](super::SnapshotDecoder).
    SnapshotReceived(QuorumConnId, Box<Database>),
    /// The disk write identified by this ticket is now durable, as are all earlier writes.
    Persisted(Ticket),
    /// The result of [`Command::ReadLog`].
    ///
    /// Contains the zxid that precedes the first transaction read, and the transactions themselves.
    /// The value is `None` if the requested transactions are not available in the log.
    LogRead(QuorumConnId, Option<(Zxid, Vec<Txn>)>),
    /// The result of [`Command::Rebuild`].
    Rebuilt(Box<Database>),
}

/// An action that the driver must perform for an ensemble member.
///
/// Commands for the same connection must be executed in order. Disk commands must also be executed
/// in order.
#[derive(Debug)]
pub enum Command {
    /// Send a notification to a peer's election port.
    SendVote(ServerId, Notification),
    /// Connect to a peer's quorum port.
    Connect(QuorumConnId, ServerId),
    /// Send a message on a quorum connection.
    Send(QuorumConnId, QuorumMessage),
    /// Send one chunk of a snapshot.
    ///
    /// The next chunk is encoded only after [`PeerEvent::SnapshotProgress`] reports that the
    /// connection has accepted this one, so only one chunk is in memory at a time.
    SendSnapshotChunk(QuorumConnId, Bytes),
    /// Read a batch of transactions from the log in order to sync the learner on this connection.
    ///
    /// The batch starts after the given zxid. The flag is `true` if the leader can still fall back
    /// to sending a snapshot.
    ReadLog(QuorumConnId, Zxid, bool),
    /// Close the connection after flushing its queued messages.
    Close(QuorumConnId),
    /// Perform a disk write and report [`PeerEvent::Persisted`] once it is durable.
    Write(Ticket, Write),
    /// Reload the state from disk after all earlier writes have completed.
    Rebuild,
    /// Use these peers and addresses from now on.
    SetMembership(Membership),
    /// Report that the member has entered a new role.
    RoleChanged(Role),
    /// Log the reason for starting a leader election, together with the last applied zxid.
    LogReason(EndReason, Zxid),
    /// Drop a replaced state without holding the engine lock, since freeing a large tree is slow.
    Discard(Box<Database>),
}

/// The clients that are waiting for the current leader.
#[derive(Debug, Default)]
struct Serving {
    /// The connection that is waiting for each outstanding sync, keyed by sync id.
    syncs: BTreeMap<u64, ConnId>,
    /// The connections that are waiting for the reply to REVALIDATE, in request order.
    revalidations: BTreeMap<SessionId, VecDeque<ConnId>>,
}

/// Engine state that is specific to ensemble members.
#[derive(Debug)]
pub(crate) struct Quorum {
    pub(super) zab: Member,
    /// Set while this member leads. It lags behind `zab` while that has pending outputs.
    leader: Option<Box<Leader>>,
    /// Set while this member serves clients. It ends as soon as `zab` has ended the role.
    serving: Option<Serving>,
    /// The committed configuration as of the last processed output.
    config: Arc<QuorumConfig>,
    /// The epoch in which this member last had a leader.
    last_epoch: Option<Epoch>,
    /// The time at which this member started waiting for a leader.
    not_serving_since: Time,
    pub(super) phase_timer: PhaseTimer,
    read_only: ReadOnly,
    /// The ZAB outputs that must be processed in order with the transactions to apply.
    pending_outputs: VecDeque<Output>,
    pub(super) commands: Vec<Command>,
    /// Whether ZAB has asked for the state to be replaced, and it has not been yet.
    is_replacing_state: bool,
    /// The outputs that wait for the state to be replaced.
    blocked_outputs: VecDeque<Output>,
    /// A counter used to invalidate snapshots that are in progress. It is incremented when the log
    /// is truncated or the tree is replaced.
    state_generation: u64,
    /// The latest truncation or snapshot installation, until it is durable.
    pending_rewrite: Option<Ticket>,
    /// Whether a digest mismatch has been logged for this tree.
    has_digest_mismatch: bool,
    /// Whether the tree was loaded from a fuzzy snapshot and replay has not finished yet.
    ///
    /// Digests are not checked while this is set, because the tree may already include changes from
    /// later transactions.
    is_fuzzy: bool,
    /// Snapshots received from a leader and waiting to be installed, oldest first.
    received_snapshots: VecDeque<Box<Database>>,
    /// Snapshots that are being sent to learners. An encoder starts once all transactions before
    /// the SNAP packet have been applied.
    outgoing_snapshots: BTreeMap<QuorumConnId, Option<SnapshotEncoder>>,
    /// The learners whose latest report to this member, as their leader, showed local sessions.
    learners_with_local_sessions: BTreeSet<QuorumConnId>,
    request_ids: requests::RequestIds,
    in_flight: InFlightRequests,
}

impl Engine {
    /// Creates the engine of an ensemble member from the recovered state.
    ///
    /// The recovered state may include transactions that the other members do not have. Syncing
    /// with the leader resolves any such difference.
    #[must_use]
    pub fn join_quorum(
        config: EngineConfig,
        mut database: Database,
        zab: Member,
        now: Time,
    ) -> Self {
        database.finish_quorum_recovery();
        database
            .tree
            .set_config_node(&zab.membership().committed, None);
        let read_only = if database.is_consistent() && !zab.may_have_lost_log() {
            ReadOnly::scheduled(&config, now)
        } else {
            ReadOnly::Off
        };
        let mut quorum = Box::new(Quorum {
            config: Arc::clone(&zab.membership().committed),
            zab,
            leader: None,
            serving: None,
            last_epoch: None,
            not_serving_since: now,
            phase_timer: PhaseTimer::new(now),
            read_only,
            pending_outputs: VecDeque::new(),
            commands: Vec::new(),
            is_replacing_state: false,
            blocked_outputs: VecDeque::new(),
            state_generation: 0,
            pending_rewrite: None,
            has_digest_mismatch: false,
            is_fuzzy: true,
            received_snapshots: VecDeque::new(),
            outgoing_snapshots: BTreeMap::new(),
            learners_with_local_sessions: BTreeSet::new(),
            request_ids: requests::RequestIds::new(config.session_id_seed),
            in_flight: InFlightRequests::default(),
        });
        quorum.collect_outputs();
        Self::with_mode(Arc::new(config), database, Mode::Quorum(quorum))
    }

    pub(super) fn quorum(&self) -> Option<&Quorum> {
        match &self.mode {
            Mode::Standalone(_) => None,
            Mode::Quorum(quorum) => Some(quorum),
        }
    }

    /// Allocates an id for an inbound quorum connection, or returns `None` on a standalone server.
    pub fn next_quorum_conn_id(&mut self) -> Option<QuorumConnId> {
        match &mut self.mode {
            Mode::Standalone(_) => None,
            Mode::Quorum(quorum) => Some(quorum.zab.next_conn_id()),
        }
    }

    /// Returns this member's role in the ensemble, or `None` on a standalone server.
    #[must_use]
    pub fn role(&self) -> Option<Role> {
        Some(self.quorum()?.zab.role())
    }

    /// Returns the server's mode as Apache ZooKeeper reports it in four-letter-word output.
    #[must_use]
    pub fn mode(&self) -> &'static str {
        match self.quorum().map(|quorum| &quorum.zab) {
            None => "standalone",
            Some(_) if self.is_read_only() => "read-only",
            Some(zab) if matches!(zab.role(), Role::Leading(_)) => "leader",
            Some(zab) if zab.is_observer() => "observer",
            Some(_) => "follower",
        }
    }

    /// Returns whether this member is waiting for a snapshot on `peer_conn`.
    ///
    /// If this returns `false`, the caller can discard any partially received snapshot.
    #[must_use]
    pub fn expects_snapshot(&self, peer_conn: QuorumConnId) -> bool {
        let quorum = self.quorum();
        quorum.is_some_and(|quorum| quorum.zab.expects_snapshot(peer_conn))
    }

    /// Returns whether this server is serving clients.
    ///
    /// An ensemble member serves only while it has a leader.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.quorum().is_none_or(Quorum::is_serving)
    }

    /// Returns a counter that increases before the tree and sessions are replaced.
    ///
    /// If the counter changes while a snapshot is being taken, the snapshot must be discarded,
    /// because it could contain a mix of old and new state.
    #[must_use]
    pub fn state_generation(&self) -> u64 {
        match &self.mode {
            Mode::Standalone(standalone) => standalone.restored_at.0.cast_unsigned(),
            Mode::Quorum(quorum) => quorum.state_generation,
        }
    }

    /// Returns whether the tree is about to be replaced.
    ///
    /// Do not take a snapshot while this returns `true`. The new state is already on disk or is
    /// about to be written. If a snapshot of the old tree were written too, recovery would load
    /// that snapshot instead of the new state.
    #[must_use]
    pub fn is_state_being_replaced(&self) -> bool {
        match &self.mode {
            Mode::Standalone(standalone) => standalone.is_restoring,
            Mode::Quorum(quorum) => quorum.is_replacing_state || quorum.pending_rewrite.is_some(),
        }
    }

    /// Returns the time at which [`tick_quorum`](Self::tick_quorum) should next be called, or
    /// `None` on a standalone server.
    #[must_use]
    pub fn quorum_deadline(&self) -> Option<Time> {
        let quorum = self.quorum()?;
        let client_deadline = (self.pauses_clients() && !self.replica.clients.conns.is_empty())
            .then(|| quorum.not_serving_since + LEADER_WAIT);
        let zab_deadline = quorum.zab.next_deadline().map(Time::from_duration);
        let deadlines = [zab_deadline, client_deadline, quorum.read_only.deadline()];
        deadlines.into_iter().flatten().min()
    }

    pub(crate) fn pauses_clients(&self) -> bool {
        self.quorum()
            .is_some_and(|quorum| quorum.pauses_clients(&self.config))
    }

    /// Advances the ensemble member's timers.
    ///
    /// Deliver all received peer messages before calling this. Otherwise a peer may be timed out
    /// while its messages are still queued.
    pub fn tick_quorum(&mut self, now: Time, wall_ms: i64) {
        if let Mode::Quorum(quorum) = &mut self.mode {
            // Closing such a session is one long step, during which a member sends nothing.
            if self.replica.tree.has_large_session() {
                quorum.zab.expect_pauses(zab_time(now));
            }
            quorum.zab.tick(zab_time(now));
            quorum.tick_read_only(&mut self.replica, now);
            if quorum.pauses_clients(&self.config) && now >= quorum.not_serving_since + LEADER_WAIT
            {
                // Restart the timer, so that clients that connect later also get time to wait for
                // a leader.
                quorum.not_serving_since = now;
                self.replica.clients.close_all(CloseReason::NoLeader);
            }
        }
        self.finish_call(Timestamp { now, wall_ms });
    }

    /// Returns the tree digest to write at the end of a snapshot.
    ///
    /// Returns `None` if the tree was loaded from a fuzzy snapshot and replay has not finished yet.
    #[must_use]
    pub fn snapshot_digest(&self) -> Option<SnapshotDigest> {
        let is_fuzzy = self.quorum().is_some_and(|quorum| quorum.is_fuzzy);
        (!is_fuzzy).then(|| self.replica.tree.snapshot_digest())
    }

    /// Returns the highest zxid that any client of this server could have seen.
    pub(super) fn max_visible_zxid(&self) -> Zxid {
        let last = self.replica.tree.last_zxid();
        match self.role() {
            // Clients of an Apache ZooKeeper leader can see the zxid `(epoch, 0)` before the epoch
            // has any transactions.
            Some(Role::Leading(epoch) | Role::Following { epoch, .. }) => last.max(epoch.zxid(0)),
            _ => last,
        }
    }
}

impl Quorum {
    pub(super) fn prep(&self) -> Option<&Prep> {
        Some(&self.leader.as_ref()?.prep)
    }

    pub(super) fn prep_mut(&mut self) -> Option<&mut Prep> {
        Some(&mut self.leader.as_mut()?.prep)
    }

    fn is_serving(&self) -> bool {
        self.serving.is_some()
    }

    /// Returns whether this member is a leader with no room for the requests of further clients.
    pub(super) fn is_refusing_clients(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.is_full())
    }

    /// Returns the number and total size of the requests that are waiting for a response from the
    /// leader.
    pub(super) fn load(&self) -> Load {
        self.in_flight.load()
    }

    /// Returns whether connections must wait for a leader. A leader that serves no clients reads
    /// them, because it rejects handshakes but still responds to four-letter words.
    fn pauses_clients(&self, config: &EngineConfig) -> bool {
        let is_dedicated_leader = self.leader.is_some() && !config.leader_serves;
        !self.is_serving() && !self.is_read_only() && !is_dedicated_leader
    }

    pub(super) fn on_event(&mut self, replica: &mut Replica, event: PeerEvent, now: Time) {
        let (zab, at) = (&mut self.zab, zab_time(now));
        match event {
            // Reject a malformed transaction up front: once acknowledged, it would have to be
            // applied.
            PeerEvent::Message(peer_conn, message) if !is_well_formed(&message) => {
                zab.on_malformed_txn(at, peer_conn, message)
            }
            PeerEvent::PartialMessage(peer_conn) => zab.on_partial_packet(at, peer_conn),
            PeerEvent::ElectionConnectionChanged(sid, is_up) => {
                zab.on_peer_connectivity(at, sid, is_up)
            }
            PeerEvent::Vote(from, notification) => zab.on_notification(at, from, &notification),
            PeerEvent::QuorumConnected(peer_conn) => zab.on_connect(at, peer_conn),
            PeerEvent::QuorumDisconnected(peer_conn) => {
                self.outgoing_snapshots.remove(&peer_conn);
                zab.on_disconnect(at, peer_conn);
            }
            PeerEvent::SnapshotProgress(peer_conn) => {
                zab.on_partial_packet(at, peer_conn);
                self.send_snapshot_chunk(replica, peer_conn, now);
            }
            PeerEvent::Message(peer_conn, message) => {
                self.track_local_sessions(&replica.clients, peer_conn, &message);
                self.zab.on_message(at, peer_conn, message)
            }
            PeerEvent::SnapshotReceived(peer_conn, database) => {
                if zab.on_snapshot_received(at, peer_conn) {
                    self.received_snapshots.push_back(database);
                }
            }
            PeerEvent::Persisted(ticket) => {
                self.pending_rewrite.take_if(|rewrite| *rewrite <= ticket);
                zab.on_persisted(at, ticket);
                if let Some(leader) = &mut self.leader {
                    leader.on_persisted(ticket);
                }
            }
            PeerEvent::LogRead(peer_conn, chunk) => zab.on_log_read(at, peer_conn, chunk),
            PeerEvent::Rebuilt(database) => self.replace_state(replica, database),
        }
    }

    /// Starts replacing the ensemble's state, or returns `None` if ZAB does not allow that now.
    #[cfg(feature = "http")]
    pub(super) fn restore(
        &mut self,
        mut database: Box<Database>,
        min_epoch: Epoch,
        now: Time,
    ) -> Option<Zxid> {
        let zxid = self.zab.restore(zab_time(now), min_epoch)?;
        database.tree.on_snapshot_loaded(zxid);
        self.received_snapshots.push_back(database);
        Some(zxid)
    }

    /// Returns whether there are ZAB outputs or requests to process right now.
    pub(super) fn has_pending(&self) -> bool {
        !self.pending_outputs.is_empty()
            || self
                .leader
                .as_ref()
                .is_some_and(|leader| leader.has_pending())
    }

    /// Processes pending ZAB outputs until the work budget is spent.
    pub(super) fn run_pending(&mut self, replica: &mut Replica, at: Timestamp) {
        let timings = &mut replica.clients.timings;
        self.phase_timer.observe(&self.zab, timings, at.now);
        let work = |quorum: &Self, replica: &Replica| {
            replica.total_work() + quorum.prep().map_or_else(Work::default, |prep| prep.work)
        };
        let budget = Budget::with_limit(replica.config.work_limit, work(self, replica));
        loop {
            if let Some(leader) = &mut self.leader {
                leader.propose(&mut self.zab);
            }
            self.collect_outputs();
            if budget.is_spent(work(self, replica)) || !self.advance(replica, at) {
                return;
            }
        }
    }

    /// Issues the commands for ZAB's new network and disk outputs, and queues its other outputs.
    ///
    /// Peers would mistake a busy member for a dead one if its PINGs, ACKs and log writes had to
    /// wait for a backlog of transactions to be applied.
    fn collect_outputs(&mut self) {
        while let Some(output) = self.next_output() {
            // Stop forwarding now. ZAB may have another leader before this output's turn.
            if let Output::Role(Role::Looking) = output {
                self.serving = None;
            }
            let command = match output {
                Output::Heartbeat(peer_conn, _)
                    if self.outgoing_snapshots.contains_key(&peer_conn) =>
                {
                    continue;
                }
                Output::Heartbeat(peer_conn, message) => Command::Send(peer_conn, message),
                output if self.is_replacing_state => {
                    self.blocked_outputs.push_back(output);
                    continue;
                }
                Output::Membership(membership) => {
                    self.pending_outputs
                        .push_back(Output::Membership(membership.clone()));
                    Command::SetMembership(membership)
                }
                Output::SendNotification(to, vote) => Command::SendVote(to, vote),
                Output::Connect(peer_conn, to) => Command::Connect(peer_conn, to),
                Output::Send(peer_conn, message) => Command::Send(peer_conn, message),
                Output::ReadLog {
                    conn_id,
                    after,
                    allow_snapshot,
                } => Command::ReadLog(conn_id, after, allow_snapshot),
                Output::Close(peer_conn) => {
                    self.outgoing_snapshots.remove(&peer_conn);
                    Command::Close(peer_conn)
                }
                Output::Write(ticket, write) => {
                    match (&write, &mut self.leader) {
                        (Write::Append(txn), Some(leader)) => {
                            leader.on_append(ticket, txn.bytes.len())
                        }
                        (Write::Truncate(_) | Write::InstallSnapshot(..), _) => {
                            self.state_generation += 1;
                            self.pending_rewrite = Some(ticket);
                        }
                        _ => {}
                    }
                    Command::Write(ticket, write)
                }
                output => {
                    if let Output::SendSnapshot(peer_conn) = output {
                        self.outgoing_snapshots.insert(peer_conn, None);
                    }
                    self.is_replacing_state =
                        matches!(output, Output::Rebuild | Output::InstallSnapshot);
                    self.pending_outputs.push_back(output);
                    continue;
                }
            };
            self.commands.push(command);
        }
    }

    fn next_output(&mut self) -> Option<Output> {
        if self.is_replacing_state || self.blocked_outputs.is_empty() {
            self.zab.poll_output()
        } else {
            self.blocked_outputs.pop_front()
        }
    }

    /// Performs one step of pending work. Returns `false` if there is none.
    fn advance(&mut self, replica: &mut Replica, at: Timestamp) -> bool {
        // Before applying the next transaction, serve the requests that the previous one unblocked.
        if replica.serve_next_request(self.prep(), at.now) {
            return true;
        }
        if let Some(leader) = &mut self.leader
            && leader.advance(&mut self.zab, &mut self.request_ids, &replica.tree, at)
        {
            return true;
        }
        if let Some(Output::Deliver(txn)) = self.pending_outputs.front()
            && (replica.resume_set_watches_before(&txn.bytes)
                || replica.clients.notifications.is_full() && replica.clients.notify_next())
        {
            return true;
        }
        let Some(output) = self.pending_outputs.pop_front() else {
            return false;
        };
        replica.work.add(1, 0);
        self.on_output(replica, output, at);
        true
    }

    fn on_output(&mut self, replica: &mut Replica, output: Output, at: Timestamp) {
        if matches!(
            output,
            Output::Deliver(_) | Output::Rebuild | Output::InstallSnapshot | Output::Role(_)
        ) {
            self.end_read_only(replica);
        }
        match output {
            Output::Deliver(txn) => self.apply_committed(replica, &txn, at),
            Output::SendSnapshot(peer_conn) => {
                if let Some(encoder) = self.outgoing_snapshots.get_mut(&peer_conn) {
                    *encoder = Some(SnapshotEncoder::new(&replica.tree));
                }
                self.send_snapshot_chunk(replica, peer_conn, at.now);
            }
            Output::Membership(membership) => self.config = membership.committed,
            Output::Rebuild => self.commands.push(Command::Rebuild),
            Output::InstallSnapshot => {
                let database = self.received_snapshots.pop_front();
                self.replace_state(replica, database.expect("ZAB accepted a snapshot"));
            }
            Output::RoleEnded(reason) => self
                .commands
                .push(Command::LogReason(reason, replica.tree.last_zxid())),
            Output::Role(role) => self.on_role_change(replica, role, at.now),
            Output::Synced(sync_id) => self.on_synced(replica, sync_id, at.now),
            Output::Revalidated {
                session,
                is_valid,
                attached_at,
            } => self.on_revalidated(replica, session, is_valid, attached_at, at.now),
            Output::Prepare { from, request } => {
                self.on_request(replica, from, Request::Write(request), at.now)
            }
            // Only an Apache learner asks about such a session.
            Output::Revalidate { from, session } if replica.sessions.is_revoked(session.id) => self
                .zab
                .reply_to_revalidation(from, session.id, false, None),
            Output::Revalidate { from, session } => {
                self.on_request(replica, from, Request::Revalidate(session), at.now)
            }
            Output::Touched(sessions) => {
                replica.work.add(sessions.len(), 0);
                if let Some(prep) = self.prep_mut() {
                    for session in sessions {
                        prep.tracker.touch(session.id, session.timeout, at.now);
                    }
                }
            }
            Output::SendNotification(..)
            | Output::Connect(..)
            | Output::Send(..)
            | Output::Heartbeat(..)
            | Output::ReadLog { .. }
            | Output::Close(_)
            | Output::Write(..) => unreachable!("`collect_outputs` does not queue I/O"),
        }
    }

    /// Queues a request from a member on the leader, or disconnects the member if there is no room.
    fn on_request(
        &mut self,
        replica: &mut Replica,
        from: QuorumConnId,
        request: Request,
        now: Time,
    ) {
        if let Some(leader) = &mut self.leader
            && self.zab.is_connected(from)
            && !leader.enqueue(from, request)
        {
            tracing::warn!(
                "disconnecting a learner because too many requests are waiting for this leader's \
                 transaction log; check the disk"
            );
            self.commands.push(Command::Close(from));
            self.on_event(replica, PeerEvent::QuorumDisconnected(from), now);
        }
    }

    /// Encodes the next chunk of the snapshot being sent on `peer_conn`, if any.
    ///
    /// Chunking lets other requests be served during the transfer.
    fn send_snapshot_chunk(&mut self, replica: &mut Replica, peer_conn: QuorumConnId, now: Time) {
        let Some(Some(encoder)) = self.outgoing_snapshots.get_mut(&peer_conn) else {
            return;
        };
        let limit = replica.config.work_limit.divided_by(2);
        if !encoder.is_done() {
            let mut bytes = BytesMut::new();
            encoder.next_chunk(&replica.tree, &replica.sessions, limit, &mut bytes);
            let items = usize::try_from(limit.items).unwrap_or(usize::MAX);
            replica.work.add(items, bytes.len());
            self.commands
                .push(Command::SendSnapshotChunk(peer_conn, bytes.freeze()));
        } else {
            self.outgoing_snapshots.remove(&peer_conn);
            self.zab.on_snapshot_sent(zab_time(now), peer_conn);
        }
    }

    /// Replaces the tree and the session table after a SNAP sync or a rebuild from disk.
    fn replace_state(&mut self, replica: &mut Replica, mut database: Box<Database>) {
        self.is_replacing_state = false;
        database.finish_quorum_recovery();
        database.tree.set_config_node(&self.config, None);
        self.has_digest_mismatch = false;
        self.is_fuzzy = true;
        self.state_generation += 1;
        self.outgoing_snapshots.clear();
        replica.swap_state(&mut database);
        self.commands.push(Command::Discard(database));
    }

    fn on_role_change(&mut self, replica: &mut Replica, role: Role, now: Time) {
        self.commands.push(Command::RoleChanged(role));
        if self.is_serving() || role == Role::Looking {
            self.not_serving_since = now;
        }
        self.serving = None;
        if let Some(leader) = self.leader.take() {
            // Carry over the work counter so that the total never decreases.
            replica.work = replica.work + leader.prep.work;
        }
        let (Role::Leading(epoch) | Role::Following { epoch, .. }) = role else {
            replica.clients.close_all(CloseReason::NoLeader);
            replica.clients.detached_writes.clear();
            self.read_only = ReadOnly::scheduled(&replica.config, now);
            return;
        };
        self.enter_epoch(replica, epoch);
        let mut changes = Vec::new();
        replica
            .tree
            .set_config_node(&self.config, Some(&mut changes));
        replica
            .clients
            .trigger_watches(&changes, replica.tree.last_zxid());
        replica.clients.renew_local_sessions(now);
        replica.clients.resume_all();
        // Every transaction that a fuzzy snapshot may have partly included has now been replayed.
        self.is_fuzzy = false;
        let digest_matches = replica.matches_leader_digest();
        if let Role::Leading(_) = role {
            // This member now computes the digests itself.
            replica.leader_digest = None;
            self.leader = Some(Box::new(Leader::new(replica, epoch, now)));
        }
        if self.leader.is_none() || replica.config.leader_serves {
            self.serving = Some(Serving::default());
        }
        if !digest_matches {
            self.on_digest_mismatch(replica);
        }
    }

    fn on_synced(&mut self, replica: &mut Replica, sync_id: u64, now: Time) {
        if let Some(leader) = &mut self.leader {
            leader.on_synced(&mut self.zab, sync_id);
        }
        let serving = self.serving.as_mut();
        if let Some(conn) = serving.and_then(|serving| serving.syncs.remove(&sync_id)) {
            self.on_client_synced(replica, conn, now);
        }
    }

    /// Applies a committed transaction and verifies the resulting digest.
    fn apply_committed(&mut self, replica: &mut Replica, txn: &Txn, at: Timestamp) {
        let now = at.now;
        let (proposed_ms, digest_matches) = if let Some(leader) = &mut self.leader
            && let Some(next) = leader.prep.peek_next()
            && next.header.zxid == txn.zxid
        {
            let (proposed_ms, ack_latency) = (next.header.time, now.since(next.received_at));
            if next.header.op == OpCode::CLOSE_SESSION {
                leader.on_session_closed(&mut self.zab, next.header.client_id);
            }
            (replica.clients.counters.proposal_size).add(txn.bytes.len() as u64);
            replica.clients.counters.commits += 1;
            replica.clients.timings.quorum_ack.add(ack_latency, now);
            (proposed_ms, replica.apply_prepared(&mut leader.prep, now))
        } else {
            let header = replica.apply_encoded(&txn.bytes, now);
            (
                header.time,
                self.is_fuzzy || replica.matches_leader_digest(),
            )
        };
        // Skip the old transactions of a sync, and latencies that clock skew makes negative.
        if (self.is_serving() || self.leader.is_some())
            && let Ok(ms) = u64::try_from(at.wall_ms.saturating_sub(proposed_ms))
        {
            let latency = Duration::from_millis(ms);
            replica.clients.timings.propagation.add(latency, now);
        }
        if !digest_matches {
            self.on_digest_mismatch(replica);
        }
    }

    /// Counts a digest mismatch after the last applied transaction, and logs the first one.
    ///
    /// A mismatch does not show which tree is right, or even that the trees differ, so the member
    /// keeps serving.
    fn on_digest_mismatch(&mut self, replica: &mut Replica) {
        replica.clients.counters.digest_mismatches += 1;
        if !std::mem::replace(&mut self.has_digest_mismatch, true) {
            tracing::error!(
                zxid = %replica.tree.last_zxid(),
                "data tree digest mismatch with the leader's transaction; this server keeps \
                 serving. Compare the members' data, and wipe any member whose data is wrong"
            );
        }
    }

    pub(super) fn check_invariants(&self) {
        if self.pending_outputs.is_empty() && !self.is_replacing_state {
            let is_leader = matches!(self.zab.role(), Role::Leading(_));
            assert_eq!(
                self.prep().is_some(),
                is_leader,
                "only a leader prepares writes"
            );
            assert!(
                self.received_snapshots.is_empty(),
                "a snapshot was never installed"
            );
        }
        assert!(
            !(self.is_serving() && self.is_fuzzy),
            "serving from a fuzzy snapshot"
        );
    }
}

/// Returns `false` if the message contains a transaction that cannot be decoded, or whose zxid does
/// not match the message's zxid.
fn is_well_formed(message: &QuorumMessage) -> bool {
    match message {
        QuorumMessage::Proposal(zxid, bytes)
        | QuorumMessage::Inform(zxid, bytes)
        | QuorumMessage::InformAndActivate(zxid, _, bytes) => {
            decode_txn(bytes).is_ok_and(|(header, ..)| header.zxid == *zxid)
        }
        _ => true,
    }
}

/// Converts engine time to the representation that `zk_zab` uses.
fn zab_time(now: Time) -> Duration {
    now.since(Time::default())
}
