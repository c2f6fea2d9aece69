//! Request dispatch. Each request is served immediately, queued, or submitted as a write.

use bytes::Bytes;
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::RequestHeader;
use zk_proto::{ErrorCode, OpCode, Xid, Zxid};

use super::audit::{AuditedWrite, TxnId};
use super::auth::auth_required;
use super::classify::is_write;
use super::flow::estimate_write_reply_len;
use super::prep::outstanding::ReplyTo;
use super::prep::{Requester, Timestamp};
use super::replica::conn::{CloseReason, ImmediateReply, QueueItem};
use super::{ConnId, Engine, Mode};
use crate::state::Time;

impl Engine {
    /// Handles one frame from a connection.
    ///
    /// The frame may contain arbitrary bytes. The engine replies, queues the request or closes the
    /// connection.
    ///
    /// Returns `false` if the engine cannot accept the frame yet. The driver must then wait until
    /// [`can_read`](Self::can_read) returns `true` and pass the same frame again, before any later
    /// frame from that connection.
    #[must_use = "a frame that was not accepted must be retried, or it will be lost"]
    pub fn handle_frame(&mut self, conn: ConnId, frame: &Bytes, now: Time, wall_ms: i64) -> bool {
        let at = Timestamp { now, wall_ms };
        let accepted = self.try_handle_frame(conn, frame, at);
        self.finish_call(at);
        accepted
    }

    /// Records that the client sent more data without waiting for the connect response.
    ///
    /// The driver calls this when it has received such data but has not passed it to the engine
    /// yet. It has no effect once the handshake has completed.
    pub fn mark_pipelined(&mut self, conn: ConnId) {
        if let Some(state) = self.replica.clients.conns.get_mut(&conn) {
            state.is_pipelined |= state.is_handshaking();
        }
    }

    /// Records that the engine has accepted all input that has arrived, so that later writes do not
    /// count as pipelined. Returns `false`, and has no effect, until the handshake has completed.
    pub fn end_pipelining(&mut self, conn: ConnId) -> bool {
        let Some(state) = self.replica.clients.conns.get_mut(&conn) else {
            return true;
        };
        if state.is_handshaking() || state.is_reattaching() || state.is_attach_deferred {
            return false;
        }
        (state.is_pipelined, state.may_be_stale) = (false, false);
        true
    }

    /// Returns whether the client resumed a session without waiting for the connect response.
    ///
    /// If such a client hangs up, the driver must drop the frames that the engine has not accepted.
    /// The client may have sent them before it moved to a newer connection.
    #[must_use]
    pub fn is_pipelined_reconnect(&self, conn: ConnId) -> bool {
        let state = self.replica.clients.conns.get(&conn);
        state.is_some_and(|state| state.is_pipelined && state.last_zxid_seen.is_some())
    }

    fn try_handle_frame(&mut self, conn: ConnId, frame: &Bytes, at: Timestamp) -> bool {
        let limits = self.flow_limits();
        let replica = &mut self.replica;
        let Some(state) = replica.clients.conns.get_mut(&conn) else {
            return true;
        };
        let is_ping = || {
            let header = RequestHeader::decode(&mut Reader::new(frame, "Request"));
            header.is_ok_and(|header| header.op == OpCode::PING)
        };
        if state.close_reason.is_some() || state.is_closing && !is_ping() {
            return true;
        }
        state.is_pipelined |= state.connect_received && state.is_handshaking()
            || state.is_attach_deferred && state.sasl_request.is_some();
        if let Some(reason) = limits.pause_reason(state) {
            replica.clients.set_pause_reason(conn, Some(reason));
            return false;
        }
        state.stats.received += 1;
        replica.clients.counters.received += 1;
        replica.clients.counters.received_bytes += frame.len() as u64 + 4;
        replica.work.add(1, frame.len());
        if !state.connect_received {
            state.connect_received = true;
            self.handle_connect_request(conn, frame, at);
            return true;
        }
        let mut reader = Reader::new(frame, "Request");
        let Ok(header) = RequestHeader::decode(&mut reader) else {
            replica.clients.close(conn, CloseReason::BadFrame);
            return true;
        };
        let Some(session) = state.session() else {
            // If there is no session id, the handshake was rejected. A new session already has an
            // id while it is being created.
            return true;
        };
        self.mode
            .touch(&mut replica.clients.local_sessions, state, at.now);
        match (header.op, &mut self.mode) {
            // Add credentials on arrival, ahead of queued requests, because subsequent writes need
            // them.
            (OpCode::AUTH, _) => replica.handle_auth(conn, header.xid, &mut reader),
            (OpCode::SASL, _) => self.handle_sasl(conn, header.xid, &mut reader, at.now),
            _ if state.needs_auth => replica.reply_in_order(conn, auth_required(header.xid)),
            // The reply has no zxid, because the client may have yet to restore its watches.
            (OpCode::PING, _) if state.lets_pings_overtake() => {
                let mut reply = ImmediateReply::new(Xid::PING, ErrorCode::OK);
                reply.zxid = Some(Zxid(0));
                replica.send_immediate_reply(conn, reply);
            }
            (op, mode) if is_write(op) || op == OpCode::SYNC && matches!(mode, Mode::Quorum(_)) => {
                let audited = self
                    .config
                    .access
                    .audit
                    .then(|| AuditedWrite::new(session, &state.ids, frame));
                let submitted = match mode {
                    Mode::Quorum(quorum) => {
                        let body = reader.rest();
                        let admitted =
                            quorum.admit(&self.config, conn, state, header, &body, at.now);
                        let id = TxnId::Forwarded(quorum.next_cxid(state.scope));
                        admitted
                            .and_then(|()| {
                                quorum.submit(conn, state, session, header, &body, at.now)
                            })
                            .map(|()| id)
                    }
                    Mode::Standalone(standalone) => {
                        let requester = Requester {
                            session,
                            is_local: false,
                            ids: &state.ids,
                            reply_to: ReplyTo::Request { conn, op },
                            zab: None,
                        };
                        let prep = &mut standalone.prep;
                        let prepared =
                            prep.prepare_request(&replica.tree, requester, header, &mut reader, at);
                        let prepared = prepared.map_err(|err| ImmediateReply::new(header.xid, err));
                        prepared.map(|zxid| {
                            let reserved = estimate_write_reply_len(header, frame.len());
                            state.queue.push_back(QueueItem::Write(zxid), reserved);
                            TxnId::Prepared(zxid)
                        })
                    }
                };
                if let (Some(Some(write)), Some(audit)) = (audited, &mut replica.clients.audit) {
                    match submitted {
                        Ok(id) => audit.on_submitted(id, write),
                        Err(_) => write.log_rejection(),
                    }
                }
                if let Err(reply) = submitted {
                    replica.reply_in_order(conn, reply);
                }
            }
            (_, mode) if state.queue.is_empty() => {
                replica.handle_read(conn, frame, mode.prep(), at.now, at.now)
            }
            (_, mode) => {
                let was_alive = mode
                    .prep()
                    .is_some_and(|prep| prep.tracker.is_alive(session));
                let reserved = self.estimate_read_reply_len(conn, header, &mut reader);
                if let Some(state) = self.replica.clients.conns.get_mut(&conn) {
                    // Copy the frame, so that it does not pin a much larger receive buffer.
                    let item = QueueItem::Read {
                        frame: Bytes::copy_from_slice(frame),
                        received: at.now,
                        was_alive,
                    };
                    state.queue.push_back(item, reserved);
                }
            }
        }
        true
    }
}
