//! What every member of an ensemble has: the tree, the connections of its clients, and their watches.
//!
//! The replica answers reads, and applies transactions that are safe, in their order, whoever prepared them. It decides nothing
//! about writes; see [`Preparation`](super::preparation::Preparation).

mod answer;
mod apply;
pub(crate) mod conn;
mod events;
pub(crate) mod moves;
mod read;
pub(crate) mod reply;
mod watch_ops;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::BytesMut;
use zk_proto::{SessionId, Stat, Zxid};

use super::admin::Counters;
use super::flow::Pause;
use super::{ConnId, EngineConfig, Work};
use crate::session::ids::SessionIds;
use crate::time::Time;
use crate::tree::watches::{Receiver, Watches};
use crate::tree::{Change, DataTree};
use conn::{Addresses, CloseReason, Conn};
use events::Notifications;
use moves::Moves;

/// Bytes of replies that a connection may have coming before its next request is taken.
const WINDOW: usize = 4 << 20;

/// See the [module page](self).
#[derive(Debug)]
pub(crate) struct Replica {
    config: Arc<EngineConfig>,
    pub(crate) tree: DataTree,
    /// The sessions that transactions have made, and their timeouts in milliseconds.
    pub(crate) sessions: BTreeMap<SessionId, i32>,
    /// The ids that this server gives to new sessions.
    pub(crate) session_ids: SessionIds,
    pub(crate) watches: Watches,
    /// Boxed, because a `BTreeMap` allocates up to twice the entries that it has.
    pub(crate) conns: BTreeMap<ConnId, Box<Conn>>,
    addresses: Addresses,
    /// The connection each session is attached by.
    pub(crate) owners: BTreeMap<SessionId, ConnId>,
    /// Sessions whose connection ended before their last write was applied, with the zxid of that write.
    pub(crate) left: BTreeMap<SessionId, Zxid>,
    /// Sessions of an ensemble whose clients have asked for their end and are gone. Nobody but this member asks for it again.
    pub(crate) leaving: BTreeSet<SessionId>,
    pub(crate) moves: Moves,
    /// Connections that wait for a write which their session made on an earlier connection, by the zxid of the write.
    pub(crate) resumed: BTreeMap<Zxid, ConnId>,
    /// Connections with a waiting request that can be answered now.
    pub(crate) ready: VecDeque<ConnId>,
    /// Connections that are registering the many watches of a `setWatches` request.
    pub(crate) registering: VecDeque<ConnId>,
    pub(crate) notifications: Notifications,
    dirty: Vec<ConnId>,
    /// Connections that are not read because the whole server has too many unanswered writes.
    pub(crate) stalled: BTreeSet<ConnId>,
    /// Connections that are not read because they themselves have too many unanswered requests.
    pub(crate) full: BTreeSet<ConnId>,
    /// Connections that are not read until their clients have read their answers.
    pub(crate) unread_for_output: BTreeSet<ConnId>,
    pub(crate) counters: Counters,
    pub(crate) work: Work,
    /// The digest of the tree after the last transaction, in the words of the leader that has prepared it. `None` if it says nothing, or is this
    /// server.
    pub(crate) said: Option<u64>,
    /// The changes of the transaction that is being applied. Kept to use its memory again.
    changed: Vec<Change>,
    stats: Vec<Option<Stat>>,
    told: Vec<Receiver>,
}

impl Replica {
    pub(crate) fn new(
        config: Arc<EngineConfig>,
        tree: DataTree,
        sessions: BTreeMap<SessionId, i32>,
        session_ids: SessionIds,
    ) -> Self {
        Self {
            config,
            tree,
            sessions,
            session_ids,
            watches: Watches::default(),
            conns: BTreeMap::new(),
            addresses: Addresses::default(),
            owners: BTreeMap::new(),
            left: BTreeMap::new(),
            leaving: BTreeSet::new(),
            moves: Moves::default(),
            resumed: BTreeMap::new(),
            ready: VecDeque::new(),
            registering: VecDeque::new(),
            notifications: Notifications::default(),
            dirty: Vec::new(),
            stalled: BTreeSet::new(),
            full: BTreeSet::new(),
            unread_for_output: BTreeSet::new(),
            counters: Counters::default(),
            work: Work::default(),
            said: None,
            changed: Vec::new(),
            stats: Vec::new(),
            told: Vec::new(),
        }
    }

    /// A connection was accepted.
    pub(crate) fn attach(&mut self, conn: ConnId, peer: IpAddr, now: Time) {
        let ids = self.addresses.identities(peer);
        self.conns.insert(conn, Box::new(Conn::new(ids, now)));
    }

    /// A connection has ended. Its session stays alive, but its watches are removed.
    pub(crate) fn detach(&mut self, conn: ConnId) {
        self.note_farewell(conn);
        self.disown(conn);
        self.conns.remove(&conn);
        self.watches.remove_conn(conn);
        self.note_pause(conn, None);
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
        self.note_farewell(conn);
        if let Some(state) = self.conns.get_mut(&conn) {
            state.close.get_or_insert(reason);
            state.queue.clear();
        }
        self.disown(conn);
        self.note_pause(conn, None);
        self.watches.remove_conn(conn);
        self.mark_dirty(conn);
    }

    /// Closes the connection of a session that is attaching to a newer one, and drops its requests.
    pub(crate) fn fence(&mut self, session: SessionId) {
        if let Some(old) = self.owners.get(&session).copied() {
            self.close(old, CloseReason::SessionMoved);
        }
        self.leaving.remove(&session);
    }

    /// A client that has asked for the end of its session need not wait for it. If the leader dies meanwhile, the next one has to be asked.
    fn note_farewell(&mut self, conn: ConnId) {
        let state = self.conns.get(&conn);
        if let Some((session, _)) = state.and_then(|state| state.queue.farewell())
            && self.sessions.contains_key(&session)
        {
            self.leaving.insert(session);
        }
    }

    /// Separates a connection from its session, which can continue on another one.
    fn disown(&mut self, conn: ConnId) {
        let Some(state) = self.conns.get(&conn) else {
            return;
        };
        if let Some(session) = state.session()
            && self.owners.get(&session) == Some(&conn)
        {
            self.owners.remove(&session);
            if state.last_write > self.tree.last_zxid() {
                self.left.insert(session, state.last_write);
            }
        }
    }

    /// Notes whether and why a connection is not read.
    pub(crate) fn note_pause(&mut self, conn: ConnId, pause: Option<Pause>) {
        for (set, of) in [
            (&mut self.stalled, Pause::Load),
            (&mut self.full, Pause::Answers),
            (&mut self.unread_for_output, Pause::Output),
        ] {
            if pause == Some(of) {
                set.insert(conn);
            } else if !set.is_empty() {
                set.remove(&conn);
            }
        }
    }

    /// Bytes of replies that a connection may have coming, if a configured bound is not smaller. It is never nothing: no
    /// request would ever be taken.
    pub(crate) fn window(&self) -> usize {
        self.config.max_unsent.clamp(1, WINDOW)
    }

    /// Bytes of the longest reply to a read.
    fn longest_reply(&self) -> usize {
        self.config.max_unsent.min(i32::MAX as usize / 2)
    }
}
