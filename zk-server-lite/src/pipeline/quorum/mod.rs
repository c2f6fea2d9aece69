//! A server as a member of an ensemble.
//!
//! Whatever a client wants to change goes to the leader, at whichever member the client is, and also if this one leads. The leader's
//! preparation makes a transaction of it. When the ensemble has agreed on the transaction, it comes to every member, which applies it;
//! the member of the client answers it. `zk_zab::Member` decides who leads and what is agreed; here is what its outputs mean for
//! clients, sessions and the tree.
//!
//! The driver passes on what other members and the disk say as [`PeerEvent`]s, and executes [`Command`]s.
//!
//! # Clients while nobody leads
//!
//! Connections stay open but are not read, not even for pings. Once there is a leader, those whose
//! session may have moved are closed (see `sessions`). The others resend their pending requests,
//! unless the transaction has committed by then. If there is no leader for
//! [`leader_wait`](EngineConfig::leader_wait), all are closed, so that clients try other members.

mod in_flight;
mod requests;
mod sessions;
mod snapshot;
#[cfg(test)]
mod tests;

pub(super) use in_flight::InFlightGuard;
pub use snapshot::{InvalidSnapshot, SnapshotDecoder};

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{Notification, QuorumMessage, ServerId};
use zk_proto::txn::{SnapshotDigest, decode_txn};
use zk_proto::{OpCode, SessionId, Zxid};
use zk_zab::{LearnerStats, Member, Output, QuorumConnId, Role, Ticket, Txn, Write};

use super::prep::outstanding::{Load, OutstandingChanges, PreparedOp};
use super::prep::{Prep, PreparedTxn, Timestamp};
use super::replica::Replica;
use super::replica::conn::CloseReason;
use super::{Append, Budget, ConnId, Database, Engine, EngineConfig};
use crate::session::ids::SessionIdGenerator;
use crate::time::Time;
use snapshot::SnapshotEncoder;

/// What happens to a member beside its clients.
#[derive(Debug)]
pub enum PeerEvent {
    /// There is a connection between the election ports of this member and ours, or there is none any more.
    ElectionConnectionChanged(ServerId, bool),
    /// The member said so on the election port.
    Vote(ServerId, Notification),
    /// A connection to our quorum port, or one that was [dialled](Command::Connect).
    QuorumConnected(QuorumConnId),
    /// There is no such connection any more, or it could not be made.
    QuorumDisconnected(QuorumConnId),
    /// This came on the quorum port.
    Message(QuorumConnId, QuorumMessage),
    /// The connection has taken a [piece of an image](Command::SendSnapshotChunk), and can take the next one; or one has come on it.
    SnapshotProgress(QuorumConnId),
    /// The image behind a [`Snap`](QuorumMessage::Snap), read to its end with an [`SnapshotDecoder`].
    SnapshotReceived(QuorumConnId, Box<Database>),
    /// This write and all before it are durable.
    Persisted(Ticket),
    /// The answer to [`Command::ReadLog`]: transactions, and the one before them; `None` if the log does not have them.
    LogRead(QuorumConnId, Option<(Zxid, Vec<Txn>)>),
    /// The answer to [`Command::Rebuild`].
    Rebuilt(Box<Database>),
}

/// What a member wants to have done. The order counts for each connection and for the disk.
#[derive(Debug)]
pub enum Command {
    /// Tell this member, on the election port.
    SendVote(ServerId, Notification),
    /// Connect to the quorum port of this member.
    Connect(QuorumConnId, ServerId),
    /// Send this.
    Send(QuorumConnId, QuorumMessage),
    /// Send this piece of an image of the tree. The next one is made when [`PeerEvent::SnapshotProgress`] says that the connection has taken it, so that
    /// there is only one in memory.
    SendSnapshotChunk(QuorumConnId, Bytes),
    /// Read what comes behind this transaction in the log, as much as is good at once, for this connection. If the last is true, an image may take
    /// its place.
    ReadLog(QuorumConnId, Zxid, bool),
    /// End this connection, once everything is sent.
    Close(QuorumConnId),
    /// Write this, and say when it is durable.
    Write(Ticket, Write),
    /// Read the state from the disk, once everything is written.
    Rebuild,
    /// The member has this role now.
    RoleChanged(Role),
    /// Tell whoever reads the server's log why the member looks for a leader.
    LogReason(&'static str),
    /// Tell them that after this transaction the tree was not what the leader had, for the first time.
    DigestMismatch(Zxid),
}

/// What waits for a sync.
#[derive(Debug, Clone, Copy)]
enum SyncWaiter {
    /// The request at the front of this connection's queue.
    Client(ConnId),
    /// On a leader: the reply to a member that takes over this session.
    SessionMove(QuorumConnId, SessionId),
    /// On a leader: the reply to a member that revalidates an unknown session.
    UnknownSession(QuorumConnId, SessionId),
}

/// The part of the engine that only a member of an ensemble has.
#[derive(Debug)]
pub(crate) struct Quorum {
    pub(super) zab: Member,
    /// Whether there is a leader, and this member serves.
    is_serving: bool,
    /// This member leads, and the configuration leaves clients to the others.
    is_dedicated_leader: bool,
    /// Since when there is no leader.
    not_serving_since: Time,
    /// What the member has decided and is not done yet.
    pending_outputs: VecDeque<Output>,
    commands: Vec<Command>,
    /// Nothing goes on before the disk was read.
    is_rebuilding: bool,
    /// How often the state was to be replaced, wholly or in part.
    state_generation: u64,
    /// The state is known to be another one than the leader's.
    has_digest_mismatch: bool,
    /// The state may have something of transactions that come to be applied again, so that digests do not count.
    is_fuzzy: bool,
    /// States that were read from leaders and are to take the place of the present one, in this order.
    received_snapshots: VecDeque<Box<Database>>,
    /// Images that learners are being sent.
    outgoing_snapshots: BTreeMap<QuorumConnId, SnapshotEncoder>,
    request_ids: requests::RequestIds,
    in_flight: in_flight::InFlightRequests,
    /// What waits for each sync, by its number.
    sync_waiters: BTreeMap<u64, SyncWaiter>,
    /// Who waits to hear whether its session lives, in the order in which the leader was asked.
    pending_revalidations: BTreeMap<SessionId, VecDeque<ConnId>>,
    /// While connections are resumed after an election: the last one so far.
    resume_cursor: Option<Option<ConnId>>,
    /// The sync that has to be answered before this member serves: what was forwarded before, and has not come by then, never will (Q7).
    initial_sync: Option<u64>,
    /// Who speaks for each session, on a leader.
    session_owners: BTreeMap<SessionId, QuorumConnId>,
    /// On a leader: sessions that are being ended, and who waits to hear of it.
    close_waiters: BTreeSet<(SessionId, QuorumConnId)>,
    /// On a leader: the members that wait to attach each session. The first one's move is in progress.
    pending_moves: BTreeMap<SessionId, Vec<QuorumConnId>>,
    appends: Vec<Append>,
    /// What is known of a transaction that was not prepared here.
    encoded_ops: VecDeque<PreparedOp>,
    empty_changes: OutstandingChanges,
}

impl Engine {
    /// Starts as a member of an ensemble, with the state that was loaded. It may have an end that the others do not know; the leader
    /// will tell.
    #[must_use]
    pub fn join_quorum(
        config: EngineConfig,
        mut database: Database,
        zab: Member,
        now: Time,
    ) -> Self {
        database.finish_quorum_recovery();
        database.tree.set_config_node(zab.config());
        let has_mismatch = database.digest_mismatch().is_some();
        let Database {
            tree,
            sessions,
            closed_sessions,
            ..
        } = database;
        let known_ids = closed_sessions.into_iter().chain(sessions.keys().copied());
        let session_ids = SessionIdGenerator::new(
            config.server_id,
            config.session_id_seed,
            &known_ids.collect(),
        );
        let request_ids = requests::RequestIds::new(config.session_id_seed);
        let config = Arc::new(config);
        let mut engine = Self {
            last_durable_zxid: tree.last_zxid(),
            replica: Replica::new(Arc::clone(&config), tree, sessions, session_ids),
            prep: None,
            expiry_scan: None,
            quorum: Some(Box::new(Quorum {
                zab,
                is_serving: false,
                is_dedicated_leader: false,
                not_serving_since: now,
                pending_outputs: VecDeque::new(),
                commands: Vec::new(),
                is_rebuilding: false,
                state_generation: 0,
                has_digest_mismatch: false,
                is_fuzzy: true,
                received_snapshots: VecDeque::new(),
                outgoing_snapshots: BTreeMap::new(),
                request_ids,
                in_flight: in_flight::InFlightRequests::default(),
                sync_waiters: BTreeMap::new(),
                pending_revalidations: BTreeMap::new(),
                resume_cursor: None,
                initial_sync: None,
                session_owners: BTreeMap::new(),
                close_waiters: BTreeSet::new(),
                pending_moves: BTreeMap::new(),
                appends: Vec::new(),
                encoded_ops: VecDeque::from([PreparedOp::Encoded]),
                empty_changes: OutstandingChanges::default(),
            })),
            config,
        };
        engine.replica.counters.digest_mismatches = has_mismatch.into();
        engine.replica.moves.reset(engine.last_durable_zxid);
        engine.collect_zab_outputs();
        engine
    }

    /// Something happened beside the clients. `wall_ms` is the wall clock in milliseconds, for the transactions.
    pub fn on_peer_event(&mut self, event: PeerEvent, now: Time, wall_ms: i64) {
        let Some(quorum) = &mut self.quorum else {
            return;
        };
        let (zab, at) = (&mut quorum.zab, zab_time(now));
        let event = match event {
            // Once it is acknowledged it has to be applied.
            PeerEvent::Message(peer_conn, message) if !is_well_formed(&message) => {
                let reason = "the leader has sent a transaction that cannot be read";
                quorum
                    .commands
                    .extend([Command::LogReason(reason), Command::Close(peer_conn)]);
                PeerEvent::QuorumDisconnected(peer_conn)
            }
            event => event,
        };
        match event {
            PeerEvent::ElectionConnectionChanged(sid, is_up) => {
                zab.on_peer_connectivity(at, sid, is_up)
            }
            PeerEvent::Vote(from, notification) => zab.on_notification(at, from, &notification),
            PeerEvent::QuorumConnected(peer_conn) => zab.on_connect(at, peer_conn),
            PeerEvent::QuorumDisconnected(peer_conn) => {
                quorum.outgoing_snapshots.remove(&peer_conn);
                zab.on_disconnect(at, peer_conn);
            }
            PeerEvent::SnapshotProgress(peer_conn) => {
                zab.on_snapshot_progress(at, peer_conn);
                self.send_snapshot_chunk(peer_conn, now);
            }
            PeerEvent::Message(peer_conn, message) => zab.on_message(at, peer_conn, message),
            PeerEvent::SnapshotReceived(peer_conn, database) => {
                if zab.on_snapshot_received(at, peer_conn) {
                    quorum.received_snapshots.push_back(database);
                }
            }
            PeerEvent::Persisted(ticket) => zab.on_persisted(at, ticket),
            PeerEvent::LogRead(peer_conn, Some((floor, txns))) => {
                zab.on_log_read(at, peer_conn, floor, txns)
            }
            PeerEvent::LogRead(peer_conn, None) => zab.on_log_unavailable(at, peer_conn),
            PeerEvent::Rebuilt(database) => {
                quorum.is_rebuilding = false;
                self.replace_state(*database);
            }
        }
        self.run_pending_quorum(Timestamp { now, wall_ms });
    }

    /// A number for a connection that another member has made to our quorum port.
    pub fn next_quorum_conn_id(&mut self) -> Option<QuorumConnId> {
        let quorum = self.quorum.as_mut()?;
        Some(quorum.zab.next_conn_id())
    }

    /// What this member does in its ensemble; `None` if it stands alone.
    #[must_use]
    pub fn role(&self) -> Option<Role> {
        let quorum = self.quorum.as_ref()?;
        Some(quorum.zab.role())
    }

    /// What this server is, as Apache ZooKeeper names it in its answers to four-letter words.
    #[must_use]
    pub fn mode(&self) -> &'static str {
        match self
            .quorum
            .as_ref()
            .map(|quorum| (quorum.zab.role(), quorum.zab.is_voter()))
        {
            None => "standalone",
            Some((Role::Leading(_), _)) => "leader",
            Some((_, true)) => "follower",
            Some((_, false)) => "observer",
        }
    }

    /// Whether this member waits for an image on this connection. If not, what has come of one can be forgotten.
    #[must_use]
    pub fn expects_snapshot(&self, peer_conn: QuorumConnId) -> bool {
        let quorum = self.quorum.as_ref();
        quorum.is_some_and(|quorum| quorum.zab.expects_snapshot(peer_conn))
    }

    /// Who follows this server; `None` if it leads nobody.
    #[must_use]
    pub fn learner_stats(&self) -> Option<LearnerStats> {
        self.quorum.as_ref()?.zab.learner_stats()
    }

    /// Whether this server answers clients. A member does while there is a leader.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.quorum.as_ref().is_none_or(|quorum| quorum.is_serving)
    }

    /// How often the state was replaced by another one, as a leader wants it. A snapshot must not hold some of both.
    #[must_use]
    pub fn state_generation(&self) -> u64 {
        self.quorum
            .as_ref()
            .map_or(0, |quorum| quorum.state_generation)
    }

    /// Whether the tree is about to be replaced: the files have another state by now, or will have it soon. A snapshot of the old tree would be
    /// read again in place of that state.
    #[must_use]
    pub fn is_state_being_replaced(&self) -> bool {
        let replaces_state =
            |output: &Output| matches!(output, Output::Rebuild | Output::InstallSnapshot);
        self.quorum.as_ref().is_some_and(|quorum| {
            quorum.is_rebuilding || quorum.pending_outputs.iter().any(replaces_state)
        })
    }

    /// Whether a client waits for what the leader has to say: to a request, or, with requests that are not read yet, to whether its session
    /// lives.
    #[must_use]
    pub fn is_waiting_for_leader(&self) -> bool {
        let quorum = self.quorum.as_ref();
        let mut conns = self.replica.conns.values();
        quorum.is_some_and(|quorum| !quorum.pending_revalidations.is_empty())
            || conns.any(|state| state.queue.front_leader_request().is_some())
    }

    /// What is to be done for the member, in order, since the last call.
    pub fn take_commands(&mut self, into: &mut Vec<Command>) {
        if let Some(quorum) = &mut self.quorum {
            into.append(&mut quorum.commands);
        }
    }

    /// Takes over what the member has decided.
    pub(super) fn collect_zab_outputs(&mut self) {
        if let Some(quorum) = &mut self.quorum {
            while let Some(output) = quorum.zab.poll_output() {
                quorum.pending_outputs.push_back(output);
            }
        }
    }

    /// Does a piece of what the member has decided.
    pub(super) fn run_pending_quorum(&mut self, at: Timestamp) {
        if self.quorum.is_none() {
            return;
        }
        self.propose_prepared();
        let budget = Budget::with_limit(self.config.work_limit, self.work());
        while !budget.is_spent(self.work()) && self.advance_quorum(at) {}
    }

    /// Whether the member has decided something that can be done now.
    pub(super) fn has_pending_quorum(&self) -> bool {
        let quorum = self.quorum.as_deref();
        quorum.is_some_and(|quorum| {
            !quorum.is_rebuilding && !quorum.pending_outputs.is_empty()
                || quorum.resume_cursor.is_some()
        })
    }

    /// When [`tick_quorum`](Self::tick_quorum) has something to do; `None` if this server stands alone.
    #[must_use]
    pub fn quorum_deadline(&self) -> Option<Time> {
        let quorum = self.quorum.as_ref()?;
        let client_deadline = (!quorum.is_serving && !self.replica.conns.is_empty())
            .then(|| quorum.client_close_deadline(&self.config));
        let zab_deadline = quorum.zab.next_deadline().map(Time::from_duration);
        zab_deadline.into_iter().chain(client_deadline).min()
    }

    /// Time has passed between the members. All that others have said has to be told before: who hears the time first gives others up whose
    /// messages wait.
    pub fn tick_quorum(&mut self, now: Time, wall_ms: i64) {
        let Some(quorum) = &mut self.quorum else {
            return;
        };
        quorum.zab.tick(zab_time(now));
        if !quorum.is_serving && now >= quorum.client_close_deadline(&self.config) {
            // Again when as much time has passed: others may have connected.
            quorum.not_serving_since = now;
            let reason = match quorum.is_dedicated_leader {
                true => CloseReason::DedicatedLeader,
                false => CloseReason::NoLeader,
            };
            self.close_all(reason);
        }
        self.run_pending_quorum(Timestamp { now, wall_ms });
    }

    fn close_all(&mut self, reason: CloseReason) {
        let conns: Vec<_> = self.replica.conns.keys().copied().collect();
        for conn in conns {
            self.replica.close(conn, reason);
        }
    }

    /// Does the next thing that the member has decided. False if there is none.
    fn advance_quorum(&mut self, at: Timestamp) -> bool {
        // Requests that waited for a transaction are answered before the next one is applied.
        if self.serve_next_request(at.now) || self.resume_next_conn(at.now) {
            return true;
        }
        self.collect_zab_outputs();
        let Some(quorum) = &mut self.quorum else {
            return false;
        };
        if quorum.is_rebuilding {
            return false;
        }
        if matches!(quorum.pending_outputs.front(), Some(Output::Deliver(_)))
            // What a connection asked before its write is done before it, and sees nothing of it.
            && (self.resume_next_set_watches() || self.is_event_backlog_full() && self.replica.notify_next())
        {
            return true;
        }
        let Some(quorum) = &mut self.quorum else {
            return false;
        };
        let Some(output) = quorum.pending_outputs.pop_front() else {
            return false;
        };
        self.replica.work.add(1, 0);
        match output {
            Output::SendNotification(to, notification) => {
                quorum.commands.push(Command::SendVote(to, notification))
            }
            Output::Connect(peer_conn, to) => quorum.commands.push(Command::Connect(peer_conn, to)),
            Output::Send(peer_conn, message) => {
                quorum.commands.push(Command::Send(peer_conn, message))
            }
            Output::ReadLog(peer_conn, last, allow_snapshot) => {
                quorum
                    .commands
                    .push(Command::ReadLog(peer_conn, last, allow_snapshot));
            }
            Output::RoleEnded(reason) => quorum.commands.push(Command::LogReason(reason)),
            Output::Close(peer_conn) => {
                quorum.outgoing_snapshots.remove(&peer_conn);
                quorum.commands.push(Command::Close(peer_conn));
            }
            Output::Write(ticket, write) => {
                if matches!(write, Write::Truncate(_) | Write::InstallSnapshot(_)) {
                    quorum.state_generation += 1;
                }
                quorum.commands.push(Command::Write(ticket, write));
            }
            Output::SendSnapshot(peer_conn) => {
                let encoder = SnapshotEncoder::new(&self.replica);
                quorum.outgoing_snapshots.insert(peer_conn, encoder);
                self.send_snapshot_chunk(peer_conn, at.now);
            }
            Output::Deliver(txn) => self.apply_committed(txn, at.now),
            Output::Rebuild => {
                quorum.is_rebuilding = true;
                quorum.commands.push(Command::Rebuild);
            }
            Output::InstallSnapshot => {
                if let Some(database) = quorum.received_snapshots.pop_front() {
                    self.replace_state(*database);
                }
            }
            Output::Role(role) => self.on_role_change(role, at.now),
            Output::Prepare { from, request } => self.prepare_forwarded(from, &request, at),
            Output::Synced(sync_id) => self.on_synced(sync_id, at),
            Output::Revalidate(from, session) => self.on_revalidate(from, session, at),
            Output::Revalidated(session, is_valid) => {
                self.on_revalidated(session, is_valid, at.now)
            }
            Output::Touched(sessions) => {
                for session in sessions {
                    self.touch_session(session.id, session.timeout, at.now);
                }
            }
        }
        self.propose_prepared();
        self.collect_zab_outputs();
        true
    }

    /// Makes the next piece of an image, if that learner is sent one. All others can ask for something between two pieces.
    fn send_snapshot_chunk(&mut self, peer_conn: QuorumConnId, now: Time) {
        let Some(quorum) = &mut self.quorum else {
            return;
        };
        let Some(encoder) = quorum.outgoing_snapshots.get_mut(&peer_conn) else {
            return;
        };
        let limit = self.config.work_limit.divided_by(2);
        if let Some(bytes) = encoder.next_chunk(&self.replica, limit) {
            let items = usize::try_from(limit.items).unwrap_or(usize::MAX);
            self.replica.work.add(items, bytes.len());
            quorum
                .commands
                .push(Command::SendSnapshotChunk(peer_conn, bytes));
        } else {
            quorum.outgoing_snapshots.remove(&peer_conn);
            quorum.zab.on_snapshot_sent(zab_time(now), peer_conn);
        }
    }

    /// The ensemble has another state than this member had.
    fn replace_state(&mut self, mut database: Database) {
        database.finish_quorum_recovery();
        // Nobody knows which of their writes are in it, nor which events they have missed. They ask again when they connect.
        self.close_all(CloseReason::StateReplaced);
        if let Some(quorum) = &mut self.quorum {
            database.tree.set_config_node(quorum.zab.config());
            quorum.has_digest_mismatch = false;
            quorum.is_fuzzy = true;
            quorum.outgoing_snapshots.clear();
        }
        self.replica.leader_digest = None;
        self.replica.tree = database.tree;
        self.replica.sessions = database.sessions;
        // The new state does not show which sessions have moved.
        self.replica.pending_closes.clear();
        self.replica.moves.reset(self.replica.tree.last_zxid());
    }

    fn on_role_change(&mut self, role: Role, now: Time) {
        let Some(quorum) = &mut self.quorum else {
            return;
        };
        quorum.commands.push(Command::RoleChanged(role));
        quorum.sync_waiters.clear();
        quorum.pending_revalidations.clear();
        quorum.resume_cursor = None;
        quorum.session_owners.clear();
        quorum.close_waiters.clear();
        quorum.pending_moves.clear();
        if let Some(prep) = self.prep.take() {
            // What was done stays done.
            self.replica.work = self.replica.work + prep.work;
        }
        self.expiry_scan = None;
        quorum.initial_sync = None;
        quorum.is_dedicated_leader = false;
        if quorum.is_serving || role == Role::Looking {
            quorum.is_serving = false;
            quorum.not_serving_since = now;
        }
        let (Role::Leading(epoch) | Role::Following(epoch, _)) = role else {
            for state in self.replica.conns.values_mut() {
                state.queue.mark_all_unsent();
            }
            return;
        };
        let sync_id = quorum.request_ids.next_sync_id();
        quorum.initial_sync = Some(sync_id);
        quorum.zab.sync(zab_time(now), sync_id);
        // All is applied again that an image or a snapshot may have had something of.
        quorum.is_fuzzy = false;
        self.fence_unverifiable_connections(epoch);
        if !self.replica.matches_leader_digest() {
            self.on_digest_mismatch(self.replica.tree.last_zxid(), now);
        }
        if matches!(role, Role::Leading(_)) {
            // From now on it is this member that says it.
            self.replica.leader_digest = None;
            let (tree, sessions) = (&self.replica.tree, &self.replica.sessions);
            let mut prep = Prep::new(Arc::clone(&self.config), tree, sessions, now);
            prep.start_epoch(epoch, tree);
            // Nodes of sessions that nobody knows go as if their client had been silent.
            for (session, _) in tree.all_ephemerals() {
                if !sessions.contains_key(&session) {
                    let timeout = self.config.min_session_timeout;
                    prep.tracker.add(session, timeout, now);
                }
            }
            self.prep = Some(prep);
        }
    }

    /// There is a leader, and this member has all that was agreed on before.
    fn start_serving(&mut self) {
        if let Some(quorum) = &mut self.quorum {
            quorum.is_dedicated_leader = self.prep.is_some() && !self.config.leader_serves;
            quorum.is_serving = !quorum.is_dedicated_leader;
            quorum.resume_cursor = quorum.is_serving.then_some(None);
        }
        // Whoever led before may have died with the request.
        for session in self.replica.pending_closes.clone() {
            self.forward_close(session);
        }
    }

    /// Applies what the ensemble has agreed on.
    fn apply_committed(&mut self, txn: Txn, now: Time) {
        let Txn { zxid, bytes } = txn;
        let replica = &mut self.replica;
        replica.work.add(0, bytes.len());
        let mut digest_matches = true;
        if let Some(prep) = &mut self.prep
            && prep
                .peek_next()
                .is_some_and(|next| next.header.zxid == zxid)
            && let Some(pending) = prep.take_next()
        {
            replica
                .work
                .add(pending.op_count + pending.touched_count, 0);
            replica.apply(&pending, &prep.prepared_txn(&pending), now);
            prep.on_applied(&pending, &replica.tree);
            digest_matches = prep.verify_digest(zxid, &replica.tree);
            if pending.header.op == OpCode::CLOSE_SESSION {
                self.on_session_closed(pending.header.client_id);
            }
        } else if let Some(quorum) = &self.quorum {
            let prepared = PreparedTxn {
                operations: quorum.encoded_ops.iter(),
                changes: &quorum.empty_changes,
            };
            replica.apply_encoded(zxid, bytes, &prepared, now);
            digest_matches = quorum.is_fuzzy || replica.matches_leader_digest();
        }
        if !digest_matches {
            self.on_digest_mismatch(zxid, now);
        }
    }

    /// After this transaction the tree is not what the leader has proposed with it: that is, the leader's (H11).
    fn on_digest_mismatch(&mut self, zxid: Zxid, now: Time) {
        self.replica.counters.digest_mismatches += 1;
        let Some(quorum) = &mut self.quorum else {
            return;
        };
        if !std::mem::replace(&mut quorum.has_digest_mismatch, true) {
            quorum.commands.push(Command::DigestMismatch(zxid));
            // A snapshot that is being written would keep it.
            quorum.state_generation += 1;
        }
        if quorum.zab.on_digest_mismatch(zab_time(now)) {
            // The end of the role comes behind what was decided before. Nobody is to read this tree until then.
            quorum.is_serving = false;
            quorum.not_serving_since = now;
        }
    }

    /// Proposes what was prepared.
    fn propose_prepared(&mut self) {
        let (Some(prep), Some(quorum)) = (&mut self.prep, &mut self.quorum) else {
            return;
        };
        let mut appends = std::mem::take(&mut quorum.appends);
        prep.take_appends(&mut appends);
        for Append { zxid, payload } in appends.drain(..) {
            let txn = Txn {
                zxid,
                bytes: payload,
            };
            // If it leads no more, the end of this role is on its way, and whoever asked asks again.
            quorum.zab.propose(txn);
        }
        quorum.appends = appends;
    }
}

/// Whether a message holds no transaction, or one that can be applied.
fn is_well_formed(message: &QuorumMessage) -> bool {
    match message {
        QuorumMessage::Proposal(zxid, bytes) | QuorumMessage::Inform(zxid, bytes) => {
            decode_txn(bytes).is_ok_and(|(header, ..)| header.zxid == *zxid)
        }
        _ => true,
    }
}

/// As the member counts time.
fn zab_time(now: Time) -> Duration {
    now.since(Time::default())
}

impl Quorum {
    /// Until when clients are kept that are not served.
    fn client_close_deadline(&self, config: &EngineConfig) -> Time {
        match self.is_dedicated_leader {
            true => self.not_serving_since,
            false => self.not_serving_since + config.leader_wait,
        }
    }

    /// What clients of this member have asked the leader for and have no answer to.
    pub(super) fn load(&self) -> Load {
        self.in_flight.load()
    }

    /// A client was heard from.
    pub(super) fn touch(&mut self, session: SessionId, timeout_ms: i32) {
        self.zab.touch(session, timeout_ms);
    }
}

impl Engine {
    /// The digest block of a snapshot that ends now. There is none while transactions are to be applied again.
    #[must_use]
    pub fn snapshot_digest(&self) -> Option<SnapshotDigest> {
        let is_fuzzy = (self.quorum.as_ref()).is_some_and(|member| member.is_fuzzy);
        (!is_fuzzy).then(|| self.replica.tree.snapshot_digest())
    }

    /// The last transaction that a client of this server can have seen.
    pub(super) fn max_visible_zxid(&self) -> Zxid {
        let last = self.replica.tree.last_zxid();
        match self.role() {
            // A leader that is another program may show the beginning of its epoch before the first transaction.
            Some(Role::Leading(epoch) | Role::Following(epoch, _)) => last.max(Zxid::new(epoch, 0)),
            _ => last,
        }
    }
}
