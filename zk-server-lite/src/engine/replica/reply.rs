//! Encodes replies and connect responses, updates reply statistics, and handles auth packets.

use bytes::{Bytes, BytesMut};
use zk_proto::frame::{begin_frame, end_frame};
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::session::{AuthPacket, ConnectResponse, ReplyHeader, SessionPassword};
use zk_proto::{ErrorCode, OpCode, SessionId, Xid, Zxid};

use super::conn::{CloseReason, ImmediateReply, QueueItem};
use super::{Clients, Replica};
use crate::engine::ConnId;
use crate::state::Time;
use crate::state::session::password;
use crate::state::tree::acl;

impl Replica {
    /// Sends a reply, or queues it if earlier requests on the connection are still pending.
    pub(crate) fn reply_in_order(&mut self, conn: ConnId, reply: ImmediateReply) {
        let Some(state) = self.clients.conns.get_mut(&conn) else {
            return;
        };
        if state.queue.is_empty() {
            self.send_immediate_reply(conn, reply);
        } else {
            state.is_closing |= reply.close.is_some();
            state.queue.push_back(QueueItem::Reply(reply), 0);
        }
    }

    pub(crate) fn send_immediate_reply(&mut self, conn: ConnId, reply: ImmediateReply) {
        self.clients.flush_notifications(conn);
        let header = ReplyHeader {
            xid: reply.xid,
            zxid: reply.zxid.unwrap_or_else(|| self.tree.last_zxid()),
            err: reply.err,
        };
        self.clients
            .write_reply(conn, header, |out| out.extend_from_slice(&reply.body));
        if let Some(reason) = reply.close {
            self.clients.close(conn, reason);
        }
    }

    /// Handles an auth packet.
    ///
    /// The identity takes effect immediately. The reply is sent in request order, so it never
    /// precedes the connect response.
    pub(crate) fn handle_auth(&mut self, conn: ConnId, xid: Xid, reader: &mut Reader<'_>) {
        let mut reply = ImmediateReply::new(xid, ErrorCode::OK);
        reply.zxid = Some(Zxid(0));
        match AuthPacket::decode(reader) {
            Err(_) => reply.err = ErrorCode::MARSHALLING_ERROR,
            Ok(packet) => {
                let accepted = match packet.scheme.or_empty() {
                    "digest" if self.config.digest_auth => {
                        let id = acl::digest_identity(packet.auth.as_bytes());
                        let digest = self.config.super_digest.as_ref();
                        let is_super =
                            digest.is_some_and(|digest| digest.matches(id.id.as_bytes()));
                        self.clients.add_identity(conn, id, is_super)
                    }
                    // Every connection already has its IP identity, so this is a no-op.
                    "ip" => true,
                    "x509" => self.clients.ids(conn).iter().any(|id| id.scheme == "x509"),
                    _ => false,
                };
                if !accepted {
                    self.clients.record_failed_login(conn);
                    reply.err = ErrorCode::AUTH_FAILED;
                    reply.close = Some(CloseReason::AuthFailed);
                }
            }
        }
        self.reply_in_order(conn, reply);
    }
}

impl Clients {
    /// Appends a reply to a connection's output.
    pub(crate) fn send_reply(&mut self, conn: ConnId, header: ReplyHeader, body: &impl Encode) {
        self.write_reply(conn, header, |out| body.encode(out));
    }

    /// Appends a reply whose body is encoded by `body`.
    pub(super) fn write_reply(
        &mut self,
        conn: ConnId,
        header: ReplyHeader,
        body: impl FnOnce(&mut BytesMut),
    ) {
        let Ok(()) = self.try_write_reply::<!>(conn, header, |out| {
            body(out);
            Ok(())
        });
    }

    /// Like [`write_reply`](Self::write_reply), but writes nothing if `body` fails.
    pub(super) fn try_write_reply<E>(
        &mut self,
        conn: ConnId,
        header: ReplyHeader,
        body: impl FnOnce(&mut BytesMut) -> Result<(), E>,
    ) -> Result<(), E> {
        let state = self.conns.get_mut(&conn);
        let Some(state) = state.filter(|state| state.close_reason.is_none()) else {
            return Ok(());
        };
        let start = state.out.len();
        let mark = begin_frame(&mut state.out);
        header.encode(&mut state.out);
        body(&mut state.out).inspect_err(|_| state.out.truncate(start))?;
        end_frame(&mut state.out, mark);
        let size = state.out.len() - start;
        self.counters.add_response(size);
        self.work.add(0, size);
        state.stats.sent += 1;
        (state.stats.last_cxid, state.stats.last_zxid) = (header.xid, header.zxid);
        if !std::mem::replace(&mut state.dirty, true) {
            self.dirty.push(conn);
        }
        Ok(())
    }

    /// Updates the latency statistics for a completed request.
    pub(crate) fn record_latency(&mut self, conn: ConnId, op: OpCode, received: Time, now: Time) {
        let latency = now.since(received).as_millis() as u64;
        self.counters.latency.add(latency);
        self.timings.record_request(op, received, now);
        if let Some(state) = self.conns.get_mut(&conn) {
            state.stats.last_op = op;
            state.stats.last_response = now;
            state.stats.last_latency = latency;
            state.stats.latency.add(latency);
        }
    }

    /// Tells a client that its session has expired, and closes the connection.
    pub(crate) fn reject_handshake(&mut self, conn: ConnId) {
        if self
            .conns
            .get(&conn)
            .is_some_and(|state| state.close_reason.is_none())
        {
            self.send_connect_response(conn, None);
            self.close(conn, CloseReason::SessionRejected);
        }
    }

    /// Sends the connect response. If `session` is `None`, the response rejects the handshake.
    ///
    /// Does nothing if a provisional response was sent before a mandatory login.
    pub(crate) fn send_connect_response(&mut self, conn: ConnId, session: Option<SessionId>) {
        let Some(state) = self.conns.get_mut(&conn) else {
            return;
        };
        if std::mem::replace(&mut state.has_connect_response, true) {
            return;
        }
        let read_only = state.wants_read_only.then_some(state.is_read_only);
        let response = match session {
            Some(session_id) => ConnectResponse {
                protocol_version: 0,
                timeout: state.timeout_ms,
                session_id,
                passwd: Bytes::copy_from_slice(&password::derive(
                    self.config.secret.as_ref(),
                    session_id,
                ))
                .into(),
                read_only,
            },
            None => ConnectResponse {
                passwd: SessionPassword::zero(),
                read_only,
                ..ConnectResponse::default()
            },
        };
        let start = state.out.len();
        let mark = begin_frame(&mut state.out);
        response.encode(&mut state.out);
        end_frame(&mut state.out, mark);
        state.stats.sent += 1;
        self.counters.sent += 1;
        self.counters.sent_bytes += (state.out.len() - start) as u64;
        self.mark_dirty(conn);
    }
}
