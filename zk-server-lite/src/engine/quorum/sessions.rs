//! Handles clients that reconnect to an existing session in an ensemble.
//!
//! The member revalidates the session with the leader and fences the session's older connections.
//! Once a session has attached to a new connection, no request from an older connection may commit.
//! This is enforced as follows:
//!
//! * **If both connections are to the same member**, the handshake closes the older connection.
//! * **Within an epoch**, the leader accepts a session's requests only from the member that owns
//!   the session, as Apache ZooKeeper does. The handshake completes only after all earlier
//!   proposals have been applied, so the new connection sees the outcome of the old connection's
//!   requests.
//! * **Across epochs**, the new leader does not know which member owns each session. Apache
//!   ZooKeeper therefore closes all connections during an election. This server keeps them open,
//!   and the leader instead logs a no-op transaction whenever a session moves. Each member applies
//!   that transaction before it resumes serving, and closes any connection that it has for the
//!   session. If a move may be missing from the log, the member closes all of its connections.
//! * **A delayed handshake** can take the session back from a newer connection. A write sent after
//!   the connect response is safe, because it shows that the client is using this connection. A
//!   write pipelined with the handshake may be stale. It is rejected unless the handshake is known
//!   to be the session's most recent one (see `replica::moves`).

use zk_proto::{OpCode, SessionId, Xid};
use zk_zab::Epoch;

use super::Quorum;
use crate::engine::ConnId;
use crate::engine::replica::conn::{CloseReason, Conn, LeaderRequestKind, QueueItem};
use crate::engine::replica::{Clients, Replica};
use crate::types::Time;

impl Quorum {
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
        if clients.attach_local_session(conn, session, now) {
            return self.resume_local_session(clients, conn, now);
        }
        if self.is_read_only() {
            return clients.reject_handshake(conn);
        }
        if let Some(state) = clients.conns.get_mut(&conn) {
            state.set_session(session);
            let item = self.leader_request(LeaderRequestKind::Revalidate, Xid(0), now);
            state.queue.push_back(item, 0);
            self.flush(conn, state, now);
        }
    }

    /// Sends a connect response that depends only on whether the session exists, and neither moves
    /// nor renews it. The sync ensures that this member has applied the session's creation.
    pub(in crate::engine) fn look_up_session(&mut self, conn: ConnId, state: &mut Conn, now: Time) {
        let kind = LeaderRequestKind::RevalidateSync(self.request_ids.next_sync_id());
        state
            .queue
            .push_back(self.leader_request(kind, Xid(0), now), 0);
        self.flush(conn, state, now);
    }

    /// Closes client connections if their sessions may have moved to another member during an
    /// election.
    ///
    /// Called when this member joins `epoch`. Connections stay open only if all session moves since
    /// this member last had a leader are recorded in the log.
    pub(super) fn fence_unverifiable_connections(&self, replica: &mut Replica, epoch: Epoch) {
        // The new leader must also support the `zk-zab` protocol extensions. An Apache leader does
        // not renew a session on a forwarded write, so a client that holds a lock could not treat
        // the write as proof that its earlier pings reached the leader.
        let current = self.zab.leader_has_extensions(epoch).then_some(epoch.0);
        let previous = std::mem::replace(&mut replica.moves.logged_epoch, current);
        if current.is_some() && previous.is_some_and(|previous| previous + 1 == epoch.0) {
            return;
        }
        let owners: Vec<_> = replica.clients.session_conns.values().copied().collect();
        for conn in owners {
            // Keep a connection whose session is still being created. The client does not know the
            // session id yet, so the session cannot have moved.
            let state = replica.clients.conns.get(&conn);
            if !state.is_some_and(|state| is_awaiting_new_session(state)) {
                replica.clients.close(conn, CloseReason::OwnershipUnknown);
            }
        }
        replica.clients.pending_closes.clear();
    }

    /// Handles the leader's reply to REVALIDATE.
    pub(super) fn on_revalidated(
        &mut self,
        replica: &mut Replica,
        session: SessionId,
        is_valid: bool,
        now: Time,
    ) {
        let (Some(serving), clients) = (self.role.serving_mut(), &mut replica.clients) else {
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
        let Some(mut request) = state.queue.pop_barrier() else {
            return;
        };
        if is_superseded {
            // The leader may have logged only one move for both this handshake and the next, so
            // record an extra move here.
            if replica.sessions.contains_key(&session) {
                replica.moves.record(session, replica.tree.last_zxid());
            }
            clients.send_connect_response(conn, Some(session));
            return clients.close(conn, CloseReason::SessionMoved);
        }
        clients.session_conns.insert(session, conn);
        if replica.moves.logged_epoch.is_some() {
            return finish_handshake(replica, conn);
        }
        // An Apache leader replies immediately, while the old connection's writes may still be in
        // flight. Sync before completing the handshake.
        request.kind = LeaderRequestKind::RevalidateSync(self.request_ids.next_sync_id());
        request.is_sent = false;
        state.queue.push_front(QueueItem::Leader(request), 0);
        self.flush(conn, state, now);
    }
}

/// Completes a reconnect handshake by sending the connect response.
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
    state.may_be_stale =
        state.is_pipelined && state.last_zxid_seen < replica.moves.min_zxid_seen(session);
    replica.clients.send_connect_response(conn, Some(session));
    // The last reply of a SASL login may be waiting.
    replica.clients.schedule_queued_requests(conn);
}

/// Returns whether a connection is waiting for its createSession to commit.
fn is_awaiting_new_session(state: &Conn) -> bool {
    let head = state.queue.front_leader_request().map(|head| &head.kind);
    let Some(LeaderRequestKind::Forward(request)) = head else {
        return false;
    };
    // The client of a session that is being upgraded already knows its id.
    request.op == OpCode::CREATE_SESSION && !state.has_connect_response
}
