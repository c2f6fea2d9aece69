//! Sessions that reconnect: revalidation with the leader, and fencing of older connections.
//!
//! Once a session has attached to a connection, no request from an older one may commit.
//!
//! * **On one member**, the handshake closes the older connection.
//! * **Within an epoch**, the leader rejects requests from any member but the session's owner, as
//!   Apache ZooKeeper's does. The handshake completes only after everything proposed earlier has
//!   been applied, so the new connection sees the outcome of the old one's requests.
//! * **Across epochs**, ownership is lost with the leader. Apache closes all connections for an
//!   election. To keep them, our leader logs each move as a no-op transaction. A member applies it
//!   before it serves again, and closes its connection for that session. Where the log may lack a
//!   move, the member closes them all.
//! * **A delayed handshake** takes the session back from a newer connection. A write that the
//!   client sends after the connect response is current all the same. A pipelined one may not be,
//!   so it is rejected unless the handshake is known to be the newest (see `replica::moves`).

use zk_proto::quorum::TouchedSession;
use zk_proto::session::ConnectRequest;
use zk_proto::{ErrorCode, OpCode, SessionId, Xid};
use zk_zab::Link;

use super::{Barrier, since_start};
use crate::pipeline::admin::after;
use crate::pipeline::preparation::Moment;
use crate::pipeline::replica::conn::{Asked, CloseReason, Conn, Item, What};
use crate::pipeline::replica::moves::SESSION_MOVE_CXID;
use crate::pipeline::{ConnId, Engine};
use crate::session::password;
use crate::session::tracker::Touch;
use crate::time::Time;

impl Engine {
    /// Handles a handshake for an existing session.
    pub(in crate::pipeline) fn ask_to_go_on(
        &mut self,
        conn: ConnId,
        request: &ConnectRequest,
        now: Time,
    ) {
        let session = request.session_id;
        self.replica.counters.revalidations += 1;
        // Checked before anything else: ids can be guessed, and a wrong guess must not cut the rightful client's connection.
        if !password::verify(
            self.config.secret.as_ref(),
            session,
            request.passwd.as_bytes(),
        ) {
            self.replica.connect_response(conn, None);
            self.replica.close(conn, CloseReason::SessionRefused);
            return;
        }
        // The leader cannot tell this member's connections apart, so nothing from the old one may
        // follow the revalidation.
        self.replica.fence(session);
        let (Some(state), Some(membership)) =
            (self.replica.conns.get_mut(&conn), &mut self.membership)
        else {
            return;
        };
        state.set_session(session);
        state.last_zxid_seen = request.last_zxid_seen;
        let asked = Asked {
            what: What::Session,
            xid: Xid(0),
            received: now,
            is_sent: false,
            _share: membership.asked.add(0),
        };
        state.queue.push_back(Item::Asked(Box::new(asked)), 0);
        self.send_asked(conn, now);
    }

    /// On joining `epoch`, closes the connections unless the log shows every move since this member
    /// last had a leader.
    pub(super) fn fence_unverifiable_connections(&mut self, epoch: u32) {
        let Some(membership) = &mut self.membership else {
            return;
        };
        // The new leader must be ours too. Apache's does not renew a session on a forwarded write,
        // so the write would not prove to a lock holder that its earlier pings were counted.
        let current = membership.zab.leader_is_ours(epoch).then_some(epoch);
        let previous = std::mem::replace(&mut self.replica.moves.logged_epoch, current);
        if current.is_some() && previous.is_some_and(|previous| previous + 1 == epoch) {
            return;
        }
        let owners: Vec<_> = self.replica.owners.values().copied().collect();
        for conn in owners {
            // A session whose id the client does not know yet cannot have moved.
            let state = self.replica.conns.get(&conn);
            if !state.is_some_and(|state| awaits_new_session(state)) {
                self.replica.close(conn, CloseReason::OwnershipUnknown);
            }
        }
        self.replica.leaving.clear();
    }

    /// Resumes the next connection that was kept through an election. Returns false if there is
    /// nothing to do.
    pub(super) fn resume_next(&mut self, now: Time) -> bool {
        let Some(membership) = &mut self.membership else {
            return false;
        };
        let Some(last) = membership.resuming else {
            return false;
        };
        let next = self.replica.conns.range(after(last)).next();
        let next = next.map(|(conn, _)| *conn);
        membership.resuming = next.map(Some);
        if let Some(conn) = next {
            self.send_asked(conn, now);
            self.replica.mark_dirty(conn);
        }
        true
    }

    /// Handles REVALIDATE on the leader.
    ///
    /// Either reply waits for a quorum. A deposed leader must not attach a session, nor report one
    /// as expired that lives on under its successor (K2).
    pub(super) fn answer_revalidation(&mut self, from: Link, session: TouchedSession, at: Moment) {
        let (Some(preparation), Some(membership)) = (&mut self.preparation, &mut self.membership)
        else {
            return;
        };
        if !membership.zab.is_linked(from) {
            return;
        }
        let TouchedSession { id, timeout } = session;
        match preparation.tracker.touch(id, timeout, at.now) {
            Touch::Alive => {
                let waiting = membership.attaching.entry(id).or_default();
                waiting.push(from);
                if waiting.len() == 1 {
                    self.begin_move(id, from, at);
                }
            }
            // Answered when the closeSession commits.
            Touch::Closing => drop(membership.ending.insert((id, from))),
            Touch::Unknown => self.leader_sync(Barrier::UnknownSession(from, id), at.now),
        }
    }

    /// Makes `to` the session's owner, logs the move, and waits for it to commit.
    fn begin_move(&mut self, session: SessionId, to: Link, at: Moment) {
        let (Some(preparation), Some(membership)) = (&mut self.preparation, &mut self.membership)
        else {
            return;
        };
        // The epoch is about to end, and the member revalidates in the next one.
        if membership.zab.next_zxid().is_none() {
            return;
        }
        membership.owners.insert(session, to);
        preparation.refuse(session, SESSION_MOVE_CXID, ErrorCode::SESSION_MOVED, at);
        self.propose_prepared();
        self.leader_sync(Barrier::Move(to, session), at.now);
    }

    /// Replies to the member that a session has moved to, and starts its next move.
    ///
    /// Moves of one session take turns, so that a member receives this reply before the transaction
    /// that takes the session away again.
    pub(super) fn finish_move(&mut self, session: SessionId, to: Link, at: Moment) {
        let Some(membership) = &mut self.membership else {
            return;
        };
        let mut waiting = membership.attaching.remove(&session).unwrap_or_default();
        let covered = waiting.iter().take_while(|from| **from == to).count();
        for _ in waiting.drain(..covered) {
            membership.zab.answer_revalidation(to, session, true);
        }
        if let Some(&next) = waiting.first() {
            membership.attaching.insert(session, waiting);
            self.begin_move(session, next, at);
        }
    }

    fn leader_sync(&mut self, barrier: Barrier, now: Time) {
        if let Some(membership) = &mut self.membership {
            let number = membership.requests.next_sync();
            membership.syncs.insert(number, barrier);
            membership.zab.sync(since_start(now), number);
        }
    }

    /// On the leader, rejects pending revalidations of a session whose closeSession has committed.
    pub(super) fn has_ended(&mut self, session: SessionId) {
        let Some(membership) = &mut self.membership else {
            return;
        };
        membership.owners.remove(&session);
        let attaching = membership.attaching.remove(&session).unwrap_or_default();
        let ending = membership.ending.iter().filter(|(id, _)| *id == session);
        for from in ending.map(|(_, from)| *from).chain(attaching) {
            membership.zab.answer_revalidation(from, session, false);
        }
        membership.ending.retain(|(id, _)| *id != session);
    }

    /// Handles the leader's reply to REVALIDATE.
    pub(super) fn revalidated(&mut self, session: SessionId, lives: bool, now: Time) {
        let Some(membership) = &mut self.membership else {
            return;
        };
        let mut waiting = membership.revalidates.remove(&session).unwrap_or_default();
        if !lives {
            // One reply covers all of them.
            for conn in waiting {
                self.reject_handshake(conn);
            }
            return;
        }
        let Some(conn) = waiting.pop_front() else {
            return;
        };
        let is_superseded = !waiting.is_empty();
        if is_superseded {
            membership.revalidates.insert(session, waiting);
        }
        let Some(state) = self.replica.conns.get_mut(&conn) else {
            return;
        };
        let is_handshake = |asked: &Asked| matches!(asked.what, What::Session);
        let Some(mut asked) = state.queue.take_asked(is_handshake) else {
            return;
        };
        if is_superseded {
            // The leader may have logged one move for this handshake and the next.
            if self.replica.sessions.contains_key(&session) {
                let zxid = self.replica.tree.last_zxid();
                self.replica.moves.record(session, zxid);
            }
            self.replica.connect_response(conn, Some(session));
            self.replica.close(conn, CloseReason::SessionMoved);
            return;
        }
        self.replica.owners.insert(session, conn);
        if self.replica.moves.logged_epoch.is_some() {
            return self.finish_handshake(conn);
        }
        // Apache's leader replies at once, while the old connection's writes may be in flight.
        asked.what = What::SessionSync(membership.requests.next_sync());
        asked.is_sent = false;
        state.queue.push_front(Item::Asked(Box::new(asked)), 0);
        self.send_asked(conn, now);
    }

    /// Sends the connect response, now that the session's earlier requests have been applied.
    pub(super) fn finish_handshake(&mut self, conn: ConnId) {
        let Some(state) = self.replica.conns.get_mut(&conn) else {
            return;
        };
        // One of them may have been closeSession.
        let session = state.session();
        let Some(session) = session.filter(|id| self.replica.sessions.contains_key(id)) else {
            return self.reject_handshake(conn);
        };
        state.may_be_stale =
            state.is_pipelined && state.last_zxid_seen < self.replica.moves.threshold(session);
        self.replica.connect_response(conn, Some(session));
        self.replica.mark_dirty(conn);
    }

    fn reject_handshake(&mut self, conn: ConnId) {
        let state = self.replica.conns.get(&conn);
        if state.is_some_and(|state| state.close.is_none()) {
            self.replica.connect_response(conn, None);
            self.replica.close(conn, CloseReason::SessionRefused);
        }
    }
}

/// Returns whether a connection waits for its createSession to commit.
fn awaits_new_session(state: &Conn) -> bool {
    let asked = state.queue.asked().map(|asked| &asked.what);
    matches!(asked, Some(What::Request(request)) if request.op == OpCode::CREATE_SESSION)
}
