//! What every member of an ensemble has: the tree, the connections of its clients, and their watches.
//!
//! The replica answers reads, and applies transactions that are safe, in their order, whoever prepared them. It decides nothing
//! about writes; see [`Prep`](super::prep::Prep).

mod apply;
pub(crate) mod conn;
mod events;
pub(crate) mod moves;
mod read;
pub(crate) mod reply;
mod watch_ops;
mod write_reply;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::BytesMut;
use zk_proto::{SessionId, Stat, Zxid};

use super::admin::Counters;
use super::flow::PauseReason;
use super::{ConnId, EngineConfig, Work};
use crate::session::ids::SessionIdGenerator;
use crate::time::Time;
use crate::tree::watches::{EventReceiver, WatchManager};
use crate::tree::{Change, DataTree};
use conn::{CloseReason, Conn, IpIdentityCache};
use events::Notifications;
use moves::SessionMoves;

/// Bytes of replies that a connection may have coming before its next request is taken.
const MAX_WINDOW_BYTES: usize = 4 << 20;

/// See the [module page](self).
#[derive(Debug)]
pub(crate) struct Replica {
    config: Arc<EngineConfig>,
    pub(crate) tree: DataTree,
    /// The sessions that transactions have made, and their timeouts in milliseconds.
    pub(crate) sessions: BTreeMap<SessionId, i32>,
    /// The ids that this server gives to new sessions.
    pub(crate) session_ids: SessionIdGenerator,
    pub(crate) watches: WatchManager,
    /// Boxed, because a `BTreeMap` allocates up to twice the entries that it has.
    pub(crate) conns: BTreeMap<ConnId, Box<Conn>>,
    ip_identities: IpIdentityCache,
    /// The connection each session is attached by.
    pub(crate) session_conns: BTreeMap<SessionId, ConnId>,
    /// Sessions whose connection ended before their last write was applied, with the zxid of that write.
    pub(crate) detached_writes: BTreeMap<SessionId, Zxid>,
    /// Sessions of an ensemble whose clients have asked for their end and are gone. Nobody but this member asks for it again.
    pub(crate) pending_closes: BTreeSet<SessionId>,
    pub(crate) moves: SessionMoves,
    /// Connections that wait for a write which their session made on an earlier connection, by the zxid of the write.
    pub(crate) reattached_waiters: BTreeMap<Zxid, ConnId>,
    /// Connections with a waiting request that can be answered now.
    pub(crate) ready: VecDeque<ConnId>,
    /// Connections that are registering the many watches of a `setWatches` request.
    pub(crate) pending_set_watches: VecDeque<ConnId>,
    pub(crate) notifications: Notifications,
    dirty: Vec<ConnId>,
    /// Connections that are not read because the whole server has too many unanswered writes.
    pub(crate) paused_by_load: BTreeSet<ConnId>,
    /// Connections that are not read because they themselves have too many unanswered requests.
    pub(crate) paused_by_queue: BTreeSet<ConnId>,
    /// Connections that are not read until their clients have read their answers.
    pub(crate) paused_by_output: BTreeSet<ConnId>,
    pub(crate) counters: Counters,
    pub(crate) work: Work,
    /// The digest of the tree after the last transaction, in the words of the leader that has prepared it. `None` if it says nothing, or is this
    /// server.
    pub(crate) leader_digest: Option<u64>,
    /// The changes of the transaction that is being applied. Kept to use its memory again.
    changes_buf: Vec<Change>,
    stats_buf: Vec<Option<Stat>>,
    receivers_buf: Vec<EventReceiver>,
}

impl Replica {
    pub(crate) fn new(
        config: Arc<EngineConfig>,
        tree: DataTree,
        sessions: BTreeMap<SessionId, i32>,
        session_ids: SessionIdGenerator,
    ) -> Self {
        Self {
            config,
            tree,
            sessions,
            session_ids,
            watches: WatchManager::default(),
            conns: BTreeMap::new(),
            ip_identities: IpIdentityCache::default(),
            session_conns: BTreeMap::new(),
            detached_writes: BTreeMap::new(),
            pending_closes: BTreeSet::new(),
            moves: SessionMoves::default(),
            reattached_waiters: BTreeMap::new(),
            ready: VecDeque::new(),
            pending_set_watches: VecDeque::new(),
            notifications: Notifications::default(),
            dirty: Vec::new(),
            paused_by_load: BTreeSet::new(),
            paused_by_queue: BTreeSet::new(),
            paused_by_output: BTreeSet::new(),
            counters: Counters::default(),
            work: Work::default(),
            leader_digest: None,
            changes_buf: Vec::new(),
            stats_buf: Vec::new(),
            receivers_buf: Vec::new(),
        }
    }

    /// A connection was accepted.
    pub(crate) fn attach(&mut self, conn: ConnId, peer: IpAddr, now: Time) {
        let ids = self.ip_identities.identities(peer);
        self.conns.insert(conn, Box::new(Conn::new(ids, now)));
    }

    /// A connection has ended. Its session stays alive, but its watches are removed.
    pub(crate) fn detach(&mut self, conn: ConnId) {
        self.record_pending_close(conn);
        self.unbind_session(conn);
        self.conns.remove(&conn);
        self.watches.remove_conn(conn);
        self.set_pause_reason(conn, None);
    }

    /// Connections that have new output, or are to be closed, or are to be read or not read any more, since the last call.
    pub(crate) fn take_dirty(&mut self, into: &mut Vec<ConnId>) {
        for conn in &self.dirty {
            if let Some(conn) = self.conns.get_mut(conn) {
                conn.dirty = false;
            }
        }
        into.append(&mut self.dirty);
    }

    /// The output of a connection.
    pub(crate) fn output(&mut self, conn: ConnId) -> Option<&mut BytesMut> {
        self.conns.get_mut(&conn).map(|conn| &mut conn.out)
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
        self.record_pending_close(conn);
        if let Some(state) = self.conns.get_mut(&conn) {
            state.close_reason.get_or_insert(reason);
            state.queue.clear();
        }
        self.unbind_session(conn);
        self.set_pause_reason(conn, None);
        self.watches.remove_conn(conn);
        self.mark_dirty(conn);
    }

    /// Closes the connection of a session that is attaching to a newer one, and drops its requests.
    pub(crate) fn fence(&mut self, session: SessionId) {
        if let Some(old_conn) = self.session_conns.get(&session).copied() {
            self.close(old_conn, CloseReason::SessionMoved);
        }
        self.pending_closes.remove(&session);
    }

    /// A client that has asked for the end of its session need not wait for it. If the leader dies meanwhile, the next one has to be asked.
    fn record_pending_close(&mut self, conn: ConnId) {
        let state = self.conns.get(&conn);
        if let Some((session, _)) = state.and_then(|state| state.queue.pending_close_session())
            && self.sessions.contains_key(&session)
        {
            self.pending_closes.insert(session);
        }
    }

    /// Separates a connection from its session, which can continue on another one.
    fn unbind_session(&mut self, conn: ConnId) {
        let Some(state) = self.conns.get(&conn) else {
            return;
        };
        if let Some(session) = state.session()
            && self.session_conns.get(&session) == Some(&conn)
        {
            self.session_conns.remove(&session);
            if state.last_write > self.tree.last_zxid() {
                self.detached_writes.insert(session, state.last_write);
            }
        }
    }

    /// Notes whether and why a connection is not read.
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

    /// Bytes of replies that a connection may have coming, if a configured bound is not smaller. It is never nothing: no
    /// request would ever be taken.
    pub(crate) fn window_bytes(&self) -> usize {
        self.config.max_unsent_bytes.clamp(1, MAX_WINDOW_BYTES)
    }

    /// Bytes of the longest reply to a read.
    fn max_reply_bytes(&self) -> usize {
        self.config.max_unsent_bytes.min(i32::MAX as usize / 2)
    }
}
