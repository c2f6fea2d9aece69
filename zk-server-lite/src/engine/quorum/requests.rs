//! Forwards client requests to the leader.
//!
//! A write stays in its connection's queue until its transaction commits. A `sync` stays in the
//! queue until the leader has confirmed its leadership. Later requests are not forwarded until the
//! `sync` completes, because the leader could otherwise commit them first.

use std::sync::Arc;

use bytes::Bytes;
use zk_proto::jute::{Decode, Reader};
use zk_proto::quorum::ForwardedRequest;
use zk_proto::session::{MultiOp, PathRequest, PathResponse, ReplyHeader, Request, RequestHeader};
use zk_proto::{ErrorCode, Id, OpCode, SessionId, Xid};

use super::local_sessions::to_local_cxid;
use super::sessions::finish_handshake;
use super::{Quorum, zab_time};
use crate::engine::ConnId;
use crate::engine::flow::estimate_write_reply_len;
use crate::engine::replica::Replica;
use crate::engine::replica::conn::{
    CloseReason, Conn, ImmediateReply, LeaderRequest, LeaderRequestKind, QueueItem, SessionScope,
};
use crate::state::Time;

/// The lowest cxid used for forwarded requests.
///
/// The value is higher than the xids that clients use. This avoids collisions when the leader is an
/// Apache ZooKeeper server, because the log then also contains cxids chosen by clients.
const MIN_FORWARDED_CXID: i32 = 1 << 30;

/// A generator of request ids, which are used to match the leader's replies to this member's
/// requests.
///
/// Client xids are not suitable, because some clients restart their numbering on every connection.
#[derive(Debug)]
pub(super) struct RequestIds {
    next_cxid: i32,
    last_sync_id: u64,
}

impl RequestIds {
    /// Creates a generator that starts at a random cxid derived from `seed`.
    ///
    /// This avoids collisions with requests that were sent before a restart and may still be in
    /// flight.
    pub(super) fn new(seed: u64) -> Self {
        let mixed = seed ^ seed >> 29;
        Self {
            next_cxid: MIN_FORWARDED_CXID | (mixed as i32 & (MIN_FORWARDED_CXID - 1)),
            last_sync_id: 0,
        }
    }

    fn next_cxid(&self, scope: SessionScope) -> Xid {
        match scope {
            SessionScope::Global => Xid(self.next_cxid),
            SessionScope::Local | SessionScope::LocalClosing => to_local_cxid(Xid(self.next_cxid)),
        }
    }

    /// Creates a request with the next cxid.
    fn request(
        &mut self,
        session: SessionId,
        scope: SessionScope,
        op: OpCode,
        body: Bytes,
        authinfo: Option<Arc<[Id]>>,
    ) -> ForwardedRequest {
        let cxid = self.next_cxid(scope);
        self.next_cxid =
            MIN_FORWARDED_CXID | self.next_cxid.wrapping_add(1) & (MIN_FORWARDED_CXID - 1);
        ForwardedRequest {
            session,
            cxid,
            op,
            body,
            authinfo,
        }
    }

    pub(super) fn next_sync_id(&mut self) -> u64 {
        self.last_sync_id += 1;
        self.last_sync_id
    }
}

impl Quorum {
    /// Queues a client's write or sync for the leader, or returns the reply that rejects it.
    pub(in crate::engine) fn submit(
        &mut self,
        conn: ConnId,
        state: &mut Conn,
        session: SessionId,
        header: RequestHeader,
        body: &Bytes,
        now: Time,
    ) -> Result<(), ImmediateReply> {
        let RequestHeader { xid, op } = header;
        if op == OpCode::DELETE_CONTAINER {
            // An Apache ZooKeeper 3.9 leader would execute it without any ACL check
            // (CVE-2026-79993).
            return Err(ImmediateReply::new(xid, ErrorCode::BAD_ARGUMENTS));
        }
        if state.may_be_stale && op != OpCode::SYNC {
            // Reject the write, because it may come from a connection attempt that the client has
            // abandoned. If the client is still connected, it learns the current zxid from this
            // reply and will pass the staleness check when it reconnects.
            if state.previous_attach.is_some() {
                // That zxid must follow this attach, even if the ensemble is idle.
                let ids = &mut self.request_ids;
                let request = ids.request(session, state.scope, OpCode::ERROR, Bytes::new(), None);
                let item =
                    self.leader_request(state, LeaderRequestKind::Forward(request), xid, now);
                state.queue.push_back(item, 0);
                self.flush(conn, state, now);
            }
            let mut reply = ImmediateReply::new(xid, ErrorCode::CONNECTION_LOSS);
            reply.close = Some(CloseReason::StaleHandshake);
            return Err(reply);
        }
        if !is_well_formed(op, body) {
            // Reject a malformed request locally, because the leader might never reply to it.
            return Err(ImmediateReply::new(xid, ErrorCode::MARSHALLING_ERROR));
        }
        // Copy the body so that it does not keep a much larger receive buffer alive.
        let body = Bytes::copy_from_slice(body);
        let reserved = estimate_write_reply_len(header, body.len());
        let ids = &mut self.request_ids;
        let kind = match op {
            OpCode::SYNC => LeaderRequestKind::Sync(ids.next_sync_id(), body),
            _ => LeaderRequestKind::Forward(ids.request(
                session,
                state.scope,
                op,
                body,
                Some(Arc::clone(&state.ids)),
            )),
        };
        let item = self.leader_request(state, kind, xid, now);
        state.queue.push_back(item, reserved);
        self.flush(conn, state, now);
        Ok(())
    }

    /// Returns the cxid that the next forwarded request will have.
    pub(in crate::engine) fn next_cxid(&self, scope: SessionScope) -> Xid {
        self.request_ids.next_cxid(scope)
    }

    /// Requests a new global session from the leader, or the upgrade of a local one.
    pub(in crate::engine) fn create_session(
        &mut self,
        conn: ConnId,
        state: &mut Conn,
        session: SessionId,
        now: Time,
    ) {
        let body = Bytes::copy_from_slice(&state.timeout_ms.to_be_bytes());
        let request = self.request_ids.request(
            session,
            SessionScope::Global,
            OpCode::CREATE_SESSION,
            body,
            None,
        );
        let item = self.leader_request(state, LeaderRequestKind::Forward(request), Xid(0), now);
        state.queue.push_back(item, 0);
        self.flush(conn, state, now);
    }

    pub(super) fn leader_request(
        &self,
        state: &Conn,
        kind: LeaderRequestKind,
        xid: Xid,
        now: Time,
    ) -> QueueItem {
        QueueItem::Leader(Box::new(LeaderRequest {
            _in_flight: self.in_flight.add(kind.bytes()),
            kind,
            xid,
            received_at: now,
            is_sent: false,
            is_delayed: state.is_pipelined || state.is_reattaching(),
        }))
    }

    /// Forwards a closeSession that no connection is waiting for.
    ///
    /// Without `authinfo`, the leader expires the session regardless of which member owns it.
    /// Returns `false` if there is no such session or no leader.
    pub(in crate::engine) fn forward_close(
        &mut self,
        replica: &Replica,
        session: SessionId,
        authinfo: Option<Arc<[Id]>>,
    ) -> bool {
        let request = self.request_ids.request(
            session,
            SessionScope::Global,
            OpCode::CLOSE_SESSION,
            Bytes::new(),
            authinfo,
        );
        let is_sent = self.is_serving()
            && replica.sessions.contains_key(&session)
            && self.zab.forward(request);
        self.collect_outputs();
        is_sent
    }

    /// Forwards a connection's unsent requests to the leader in order, stopping after the first
    /// sync or revalidation.
    pub(super) fn flush(&mut self, conn: ConnId, state: &mut Conn, now: Time) {
        let (Some(session), Some(serving)) = (state.session(), &mut self.serving) else {
            return;
        };
        state.queue.send_leader_requests(|kind| match kind {
            LeaderRequestKind::Forward(request) => self.zab.forward(request.clone()),
            LeaderRequestKind::Sync(sync_id, _)
            | LeaderRequestKind::SyncBeforeRevalidate(sync_id)
            | LeaderRequestKind::SyncAfterRevalidate(sync_id) => {
                serving.syncs.insert(*sync_id, conn);
                self.zab.sync(zab_time(now), *sync_id)
            }
            LeaderRequestKind::Revalidate => {
                let waiting = serving.revalidations.entry(session).or_default();
                waiting.push_back(conn);
                self.zab.revalidate(session, state.timeout_ms)
            }
        });
    }

    /// Completes the sync at the front of a connection's queue, unless the connection has closed.
    ///
    /// The leader has confirmed its leadership, and the replica has applied everything that was
    /// committed when the sync was requested.
    pub(super) fn on_client_synced(&mut self, replica: &mut Replica, conn: ConnId, now: Time) {
        let clients = &mut replica.clients;
        let Some(state) = clients.conns.get_mut(&conn) else {
            return;
        };
        let Some(request) = state.queue.pop_barrier() else {
            return;
        };
        let body = match &request.kind {
            LeaderRequestKind::Sync(_, body) => body,
            LeaderRequestKind::SyncBeforeRevalidate(_) => {
                return self.on_synced_before_revalidate(clients, conn, now);
            }
            _ => {
                self.flush(conn, state, now);
                return finish_handshake(replica, conn);
            }
        };
        clients.record_latency(conn, OpCode::SYNC, request.received_at, now);
        clients.flush_notifications(conn);
        let header = ReplyHeader {
            xid: request.xid,
            zxid: replica.tree.last_zxid(),
            err: ErrorCode::OK,
        };
        // This cannot fail: the body was validated before the sync was forwarded.
        if let Ok(PathRequest { path }) = PathRequest::decode(&mut Reader::new(body, "Sync")) {
            clients.send_reply(conn, header, &PathResponse { path });
        }
        clients.schedule_queued_requests(conn);
        if let Some(state) = clients.conns.get_mut(&conn) {
            self.flush(conn, state, now);
        }
    }
}

/// Returns whether the request body can be decoded.
fn is_well_formed(op: OpCode, body: &Bytes) -> bool {
    let mut reader = Reader::new(body, "Request");
    match op {
        OpCode::SYNC => PathRequest::decode(&mut reader).is_ok(),
        OpCode::MULTI => loop {
            match MultiOp::decode_next(&mut reader) {
                Ok(Some(_)) => {}
                Ok(None) => return true,
                Err(_) => return false,
            }
        },
        _ => Request::decode(op, &mut reader).is_ok(),
    }
}
