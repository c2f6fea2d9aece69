//! A server's client connections. Unlike the rest of the replica, they are local to one server.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::BytesMut;
use zk_proto::txn::TxnHeader;
use zk_proto::{Id, SessionId, Zxid};

use super::conn::{CloseReason, Conn, IpIdentityCache, PauseReason, QueueItem, SessionScope};
use super::notifications::Notifications;
use super::unsent::UnsentOutput;
use crate::engine::Timings;
use crate::engine::audit::{self, AuditLog, Operation, TxnId};
use crate::engine::{ConnId, Counters, EngineConfig, Work};
use crate::state::Time;
use crate::state::session::tracker::SessionTracker;
use crate::state::tree::watches::{EventReceiver, WatchManager};

/// The maximum total size of a connection's outstanding replies. Once it is reached, the server
/// stops accepting the connection's requests.
const MAX_WINDOW_BYTES: usize = 4 << 20;

/// The maximum number of auth identities per connection.
const MAX_IDENTITIES: usize = 128;
/// The maximum total size of a connection's auth identities.
const MAX_IDENTITY_BYTES: usize = 64 << 10;

/// The client connections, with their watches and undelivered events.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    pub(super) config: Arc<EngineConfig>,
    pub(crate) watches: WatchManager,
    /// The client connections. They are boxed to save memory, because a `BTreeMap` allocates room
    /// for up to twice as many entries as it holds.
    pub(crate) conns: BTreeMap<ConnId, Box<Conn>>,
    ip_identities: IpIdentityCache,
    /// The connection that each session is attached to.
    pub(crate) session_conns: BTreeMap<SessionId, ConnId>,
    /// The sessions that only this server knows.
    pub(crate) local_sessions: SessionTracker,
    /// The last write of each session's closed connections, until that write is applied.
    pub(crate) detached_writes: BTreeMap<SessionId, TxnId>,
    /// Connections whose next queued request can be served now.
    pub(crate) ready: VecDeque<ConnId>,
    /// Connections with a partly processed `setWatches` request.
    pub(crate) pending_set_watches: VecDeque<ConnId>,
    pub(crate) notifications: Notifications,
    pub(super) dirty: Vec<ConnId>,
    /// Connections that are paused because the server has too many outstanding writes.
    pub(crate) paused_by_load: BTreeSet<ConnId>,
    /// Connections that are paused because their request queue is full.
    pub(crate) paused_by_queue: BTreeSet<ConnId>,
    /// Connections that are paused because the client is not reading its replies fast enough.
    pub(crate) paused_by_output: BTreeSet<ConnId>,
    pub(crate) unsent: UnsentOutput,
    /// `None` unless the audit log is enabled.
    pub(crate) audit: Option<AuditLog>,
    pub(crate) counters: Counters,
    pub(crate) timings: Box<Timings>,
    pub(crate) work: Work,
    pub(super) receivers_buf: Vec<EventReceiver>,
}

impl Clients {
    pub(super) fn new(config: Arc<EngineConfig>) -> Self {
        Self {
            audit: config.access.audit.then(AuditLog::default),
            local_sessions: SessionTracker::new(config.tick),
            config,
            ..Self::default()
        }
    }

    /// Registers a newly accepted connection.
    pub(crate) fn attach(&mut self, conn: ConnId, peer: IpAddr, now: Time) {
        let ids = self.ip_identities.identities(peer);
        let (mut state, access) = (Conn::new(ids, now), &self.config.access);
        state.needs_auth = !access.required_schemes.is_empty() && !access.requires("ip");
        self.conns.insert(conn, Box::new(state));
    }

    /// Adds an identity to a connection, and the `super` identity too if `is_super` is set.
    ///
    /// Returns `false` and changes nothing if that would exceed the count or size limit.
    pub(crate) fn add_identity(&mut self, conn: ConnId, id: Id, is_super: bool) -> bool {
        let Some(state) = self.conns.get_mut(&conn) else {
            return false;
        };
        let is_sufficient = self.config.access.requires(&id.scheme);
        let new = is_super
            .then(|| Id::new("super", ""))
            .into_iter()
            .chain([id]);
        let new: Vec<_> = new.filter(|id| !state.ids.contains(id)).collect();
        if new.is_empty() {
            return true;
        }
        let all = [&state.ids[..], &new].concat();
        let bytes: usize = all.iter().map(|id| id.scheme.len() + id.id.len()).sum();
        let within_limits = all.len() <= MAX_IDENTITIES && bytes <= MAX_IDENTITY_BYTES;
        if within_limits {
            state.ids = all.into();
            state.needs_auth &= !is_sufficient;
        }
        within_limits
    }

    pub(crate) fn record_failed_login(&mut self, conn: ConnId) {
        self.counters.auth_failed += 1;
        if self.audit.is_some()
            && let Some(state) = self.conns.get_mut(&conn)
            && !std::mem::replace(&mut state.has_failed_login, true)
        {
            // With `digest` identities, any client could blame the failure on any user.
            let verified = state.ids.iter().filter(|id| id.scheme != "digest");
            let ids: Vec<_> = verified.cloned().collect();
            let login = Operation::named("login");
            audit::log(self.session_of(conn), &ids, &login, "failure");
        }
    }

    /// Removes a closed connection and its watches. Its session stays alive.
    pub(crate) fn detach(&mut self, conn: ConnId) {
        self.release(conn);
        self.unsent.set(conn, 0);
        self.conns.remove(&conn);
    }

    /// Drains the list of dirty connections and appends them to `into`.
    ///
    /// A connection is dirty if it has new output, must be closed, or must pause or resume reading.
    pub(crate) fn take_dirty(&mut self, into: &mut Vec<ConnId>) {
        for conn in &self.dirty {
            if let Some(conn) = self.conns.get_mut(conn) {
                conn.dirty = false;
            }
        }
        into.append(&mut self.dirty);
    }

    /// Returns the session id of a connection, or 0 if it has no session.
    pub(crate) fn session_of(&self, conn: ConnId) -> SessionId {
        let state = self.conns.get(&conn);
        state.and_then(|state| state.session()).unwrap_or_default()
    }

    /// Returns the identities that a connection has authenticated as.
    pub(super) fn ids(&self, conn: ConnId) -> &[Id] {
        self.conns.get(&conn).map_or(&[], |state| &state.ids)
    }

    pub(crate) fn mark_dirty(&mut self, conn: ConnId) {
        if let Some(state) = self.conns.get_mut(&conn)
            && !state.dirty
        {
            state.dirty = true;
            self.dirty.push(conn);
        }
    }

    pub(crate) fn close(&mut self, conn: ConnId, reason: CloseReason) {
        self.release(conn);
        if let Some(state) = self.conns.get_mut(&conn) {
            state.close_reason.get_or_insert(reason);
        }
        self.mark_dirty(conn);
    }

    /// Closes the connection that `session` is attached to, if any.
    pub(crate) fn close_session(&mut self, session: SessionId, reason: CloseReason) {
        if let Some(&conn) = self.session_conns.get(&session) {
            self.close(conn, reason);
        }
    }

    pub(crate) fn close_all(&mut self, reason: CloseReason) {
        for conn in self.conns.keys().copied().collect::<Vec<_>>() {
            self.close(conn, reason);
        }
    }

    /// Makes the driver read from the connections that were waiting for a leader.
    pub(crate) fn resume_all(&mut self) {
        for conn in self.conns.keys().copied().collect::<Vec<_>>() {
            self.mark_dirty(conn);
        }
    }

    /// Closes a session's current connection and drops its queued requests.
    ///
    /// Called when the session moves to a new connection.
    pub(crate) fn fence(&mut self, session: SessionId) {
        self.close_session(session, CloseReason::SessionMoved);
    }

    /// Drops a connection's requests and watches, and detaches it from its session.
    fn release(&mut self, conn: ConnId) {
        self.watches.remove_conn(conn);
        self.set_pause_reason(conn, None);
        let Some(state) = self.conns.get_mut(&conn) else {
            return;
        };
        let queue = std::mem::take(&mut state.queue);
        if let (Some(audit), Some(session)) = (&mut self.audit, state.session()) {
            let cxids = queue.unsent_writes().map(|write| write.cxid);
            audit.on_abandoned(session, cxids.collect());
        }
        if let Some(session) = state.session()
            && self.session_conns.get(&session) == Some(&conn)
        {
            self.session_conns.remove(&session);
            self.detached_writes
                .extend(queue.last_write().map(|write| (session, write)));
            if state.scope == SessionScope::LocalClosing {
                self.remove_local_session(session);
            }
        }
    }

    /// Records why reading from a connection is paused. `None` marks the connection as not paused.
    pub(crate) fn set_pause_reason(&mut self, conn: ConnId, reason: Option<PauseReason>) {
        for (set, set_reason) in [
            (&mut self.paused_by_load, PauseReason::ServerOverloaded),
            (&mut self.paused_by_queue, PauseReason::QueueFull),
            (&mut self.paused_by_output, PauseReason::OutputFull),
        ] {
            if reason == Some(set_reason) {
                set.insert(conn);
            } else if !set.is_empty() {
                set.remove(&conn);
            }
        }
    }

    /// Returns the maximum total size of a connection's outstanding replies.
    ///
    /// The result is at least 1, because a limit of 0 would block all requests.
    pub(crate) fn window_bytes(&self) -> usize {
        self.config.max_unsent_bytes.clamp(1, MAX_WINDOW_BYTES)
    }

    /// Moves the connection that sent a write to the end of the dirty list.
    ///
    /// Does nothing unless the connection is in `self.dirty[dirty_start..]`.
    ///
    /// This makes the driver send the watch events before the reply to the write. If the write
    /// released a lock, the next client waiting for that lock is notified sooner.
    pub(super) fn move_to_dirty_tail(&mut self, conn: ConnId, dirty_start: usize) {
        let others = &mut self.dirty[dirty_start..];
        if let Some(index) = others.iter().position(|other| *other == conn) {
            others[index..].rotate_left(1);
        }
    }

    /// Removes a completed write from the front of a connection's queue and schedules any requests
    /// that were waiting behind it.
    pub(super) fn complete_write(&mut self, conn: ConnId, zxid: Zxid) {
        let Some(state) = self.conns.get_mut(&conn) else {
            return;
        };
        // The queue is empty if the connection has been closed. Otherwise this write must be at the
        // front, or replies would be sent out of request order.
        debug_assert!(
            !state.queue.has_ready_request(),
            "replied to write {zxid} ahead of the earlier request {:?}",
            state.queue.front()
        );
        let is_head = match state.queue.front() {
            Some(QueueItem::Write(head_zxid)) => *head_zxid == zxid,
            // `find_requester` has already matched this request to the transaction.
            Some(QueueItem::Leader(_)) => true,
            _ => false,
        };
        if is_head {
            state.queue.pop_front();
            self.schedule_queued_requests(conn);
        }
    }

    /// Forgets a closed connection's last write if `txn` is its transaction.
    pub(super) fn complete_detached_write(&mut self, txn: &TxnHeader) {
        match self.detached_writes.get(&txn.client_id) {
            Some(&TxnId::Forwarded(cxid)) if cxid == txn.cxid => {}
            // On a standalone server, the session's new connection waits for the write.
            Some(&TxnId::Prepared(zxid)) if zxid == txn.zxid => {
                if let Some(&conn) = self.session_conns.get(&txn.client_id) {
                    self.complete_write(conn, zxid);
                }
            }
            _ => return,
        }
        self.detached_writes.remove(&txn.client_id);
    }

    /// Marks a connection as ready if the request now at the front of its queue can be served.
    pub(crate) fn schedule_queued_requests(&mut self, conn: ConnId) {
        let state = self.conns.get(&conn);
        if state.is_some_and(|state| state.queue.has_ready_request()) {
            self.ready.push_back(conn);
        }
    }
}

impl Clients {
    /// Returns whether connections with unsent output must be paused.
    pub(crate) fn is_congested(&self) -> bool {
        self.unsent.is_congested(self.config.max_total_unsent_bytes)
    }

    /// Returns the connection to close because there is too much unsent output, if any.
    pub(crate) fn next_eviction(&self) -> Option<ConnId> {
        self.unsent
            .next_eviction(self.config.max_total_unsent_bytes)
    }

    /// Closes the next connection that is over the budget. Returns `false` if there is none.
    pub(crate) fn evict_next(&mut self) -> bool {
        let next = self.next_eviction();
        next.inspect(|conn| self.abort(*conn, CloseReason::UnsentBudgetExceeded))
            .is_some()
    }

    /// Closes a connection and discards its output.
    pub(super) fn abort(&mut self, conn: ConnId, reason: CloseReason) {
        self.work.add(1, 0);
        self.unsent.set(conn, 0);
        self.close(conn, reason);
        if let Some(state) = self.conns.get_mut(&conn) {
            (state.out, state.unsent_bytes) = (BytesMut::new(), 0);
            state.close_reason = Some(reason);
        }
    }
}
