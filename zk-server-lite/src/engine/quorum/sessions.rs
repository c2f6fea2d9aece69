//! Handles clients that reconnect to an existing session in an ensemble.
//!
//! The member revalidates the session with the leader and fences the session's older connections.
//! Once a session has attached to a new connection, no request from an older connection may commit.
//! This is enforced as follows:
//!
//! * **If both connections are to the same member**, the handshake closes the older connection.
//! * **Within an epoch**, the leader accepts a session's requests only from the member that owns
//!   the session, as Apache ZooKeeper does. The leader replies from memory, so the member then
//!   holds the new connection's requests behind a sync. They see the outcome of the old
//!   connection's requests.
//! * **An Apache leader** lets a REVALIDATE overtake its queued requests. A member that still has
//!   writes of the session in flight therefore syncs before it takes the session back.
//! * **Across epochs**, the new leader does not know which member owns each session, so a member
//!   closes all connections when its role ends.
//! * **A delayed handshake** can take the session back from a newer connection. A write sent after
//!   the connect response is safe, because it shows that the client is using this connection. A
//!   write pipelined with the handshake may be stale. It is dropped if the client has hung up, and
//!   rejected unless the handshake's `lastZxidSeen` shows that it was sent after the session's
//!   previous attach. The leader remembers that attach in memory. An Apache leader does not, so the
//!   session's last write stands in for it.

use zk_proto::{SessionId, Xid, Zxid};
use zk_zab::Epoch;

use super::Quorum;
use crate::engine::ConnId;
use crate::engine::replica::conn::{CloseReason, Conn, LeaderRequestKind, SessionScope};
use crate::engine::replica::{Clients, Replica};
use crate::state::Time;

impl Quorum {
    /// Revokes the earlier sessions if `epoch` follows a rollback (L6). Clients can reconnect before
    /// the epoch's first transaction does that.
    pub(super) fn enter_epoch(&mut self, replica: &mut Replica, epoch: Epoch) {
        let zxid = replica.tree.last_zxid();
        if replica.sessions.continue_in(epoch, zxid) && !replica.sessions.is_empty() {
            tracing::warn!(
                %zxid,
                epoch = epoch.0,
                sessions = replica.sessions.len(),
                "no earlier session can resume, because {} or more epochs have passed since this \
                 zxid. Either members lost data or were repaired, and later writes may have been \
                 lost, or that many terms failed in a row, which loses no write. The sessions' \
                 ephemeral nodes remain until they time out",
                Epoch::ROLLBACK_SKIP
            );
        }
        let previous = self.last_epoch.replace(epoch);
        if previous.is_some_and(|previous| epoch >= previous.after_rollback()) {
            // The history does not know of local sessions.
            replica.clients.reset(CloseReason::StateReplaced);
        }
    }

    /// Handles a handshake for an existing session, whose password the client has presented.
    pub(in crate::engine) fn revalidate(
        &mut self,
        clients: &mut Clients,
        conn: ConnId,
        session: SessionId,
        now: Time,
    ) {
        // Close the session's old connection first. The leader cannot distinguish between this
        // member's client connections, so it must not receive any request from the old connection
        // after the REVALIDATE.
        clients.fence(session);
        let is_local = clients.attach_local_session(conn, session, now);
        match (self.is_read_only(), is_local) {
            (true, true) => return clients.send_connect_response(conn, Some(session)),
            (true, false) => return clients.reject_handshake(conn),
            (false, _) => {}
        }
        let Some(state) = clients.conns.get_mut(&conn) else {
            return;
        };
        state.set_session(session);
        let may_overtake =
            self.zab.has_apache_leader() && clients.detached_writes.contains_key(&session);
        let step = if is_local || may_overtake {
            // Let a newer handshake fence this one.
            clients.session_conns.insert(session, conn);
            LeaderRequestKind::SyncBeforeRevalidate(self.request_ids.next_sync_id())
        } else {
            LeaderRequestKind::Revalidate
        };
        // A handshake that was deferred until a login may have an earlier step in the queue.
        let item = self.leader_request(state, step, Xid(0), now);
        state.queue.push_back(item, 0);
        self.flush(conn, state, now);
    }

    /// Continues a handshake once this member's earlier writes of the session have been applied.
    pub(super) fn on_synced_before_revalidate(
        &mut self,
        clients: &mut Clients,
        conn: ConnId,
        now: Time,
    ) {
        let session = clients.session_of(conn);
        clients.detached_writes.remove(&session);
        if clients.local_sessions.contains(session) {
            clients.send_connect_response(conn, Some(session));
            return clients.schedule_queued_requests(conn);
        }
        // The session is global, perhaps through an upgrade, so it may have moved or expired.
        clients.session_conns.remove(&session);
        if let Some(state) = clients.conns.get_mut(&conn) {
            state.scope = SessionScope::Global;
            self.send_handshake_step(conn, state, LeaderRequestKind::Revalidate, now);
        }
    }

    /// Waits until this member has applied everything that the leader has proposed, and then calls
    /// [`finish_handshake`]. This neither moves nor renews the session.
    pub(in crate::engine) fn sync_handshake(&mut self, conn: ConnId, state: &mut Conn, now: Time) {
        let step = LeaderRequestKind::SyncAfterRevalidate(self.request_ids.next_sync_id());
        self.send_handshake_step(conn, state, step, now);
    }

    /// Sends a request to the leader ahead of all the requests that the client has queued.
    fn send_handshake_step(
        &mut self,
        conn: ConnId,
        state: &mut Conn,
        step: LeaderRequestKind,
        now: Time,
    ) {
        let item = self.leader_request(state, step, Xid(0), now);
        state.queue.push_front(item, 0);
        self.flush(conn, state, now);
    }

    /// Handles the leader's reply to REVALIDATE.
    pub(super) fn on_revalidated(
        &mut self,
        replica: &mut Replica,
        session: SessionId,
        is_valid: bool,
        attached_at: Option<Zxid>,
        now: Time,
    ) {
        let (Some(serving), clients) = (&mut self.serving, &mut replica.clients) else {
            return;
        };
        let mut waiting = serving.revalidations.remove(&session).unwrap_or_default();
        if !is_valid {
            // One rejection applies to every waiting connection.
            return waiting
                .into_iter()
                .for_each(|conn| clients.reject_handshake(conn));
        }
        let Some(conn) = waiting.pop_front() else {
            return;
        };
        let is_superseded = !waiting.is_empty();
        if is_superseded {
            serving.revalidations.insert(session, waiting);
        }
        let Some(state) = clients.conns.get_mut(&conn) else {
            return;
        };
        if state.queue.pop_barrier().is_none() {
            return;
        }
        if is_superseded {
            clients.send_connect_response(conn, Some(session));
            return clients.close(conn, CloseReason::SessionMoved);
        }
        clients.session_conns.insert(session, conn);
        state.previous_attach = attached_at;
        // The old connection's writes may still be in flight, so later requests wait for a sync.
        self.sync_handshake(conn, state, now);
        clients.send_connect_response(conn, Some(session));
    }
}

/// Starts serving a resumed session, and sends the connect response if that is still due.
///
/// Called once the session's earlier requests have been applied.
pub(super) fn finish_handshake(replica: &mut Replica, conn: ConnId) {
    let Some(state) = replica.clients.conns.get_mut(&conn) else {
        return;
    };
    // The session may be gone if one of its earlier requests was a closeSession.
    let session = state.session();
    let Some(session) = session.filter(|id| replica.sessions.contains_key(id)) else {
        return replica.clients.reject_handshake(conn);
    };
    let last_write = replica.last_writes.get(&session).copied();
    let required = state.previous_attach.or(last_write);
    let required = required.unwrap_or(replica.loaded_zxid);
    state.may_be_stale = state.is_pipelined && state.last_zxid_seen < Some(required);
    replica.clients.send_connect_response(conn, Some(session));
    replica.clients.mark_dirty(conn);
    replica.clients.schedule_queued_requests(conn);
}
