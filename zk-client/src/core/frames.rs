//! What a frame from a server means: the handshake's answer, a reply, an event, an answer to credentials.
//!
//! Peer bytes decide nothing beyond that: what breaks the protocol drops the connection, never panics, and never makes
//! room by an announced length (fs C14).

use bytes::{Buf, Bytes, BytesMut};
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::{EventType, ReplyHeader, WatcherEvent};
use zk_proto::{ErrorCode, OpCode, Xid, Zxid};

use super::event::{Output, ReplyTo, ServerReply, Time, WatchKind};
use super::handshake::{self, HandshakeResult, read_response};
use super::inflight::{Purpose, SentRequest};
use super::quorum::proves_commit;
use super::{EndReason, Phase, SessionCore, frame_limits};
use crate::error::{Error, ErrorKind, Outcome};
use crate::session::SessionState;

/// Why a frame cannot be from a ZooKeeper server.
pub(super) type ProtocolViolation = &'static str;

/// Errors that Apache ZooKeeper sends ahead of the replies to earlier requests. Reported as a
/// connection loss, the rejected request would be retried forever on a busy client.
const EARLY_REJECTIONS: [ErrorCode; 4] = [
    // `UnimplementedRequestProcessor`
    ErrorCode::UNIMPLEMENTED,
    // `ReadOnlyRequestProcessor`
    ErrorCode::NOT_READ_ONLY,
    // `ZooKeeperServer.authWriteRequest`, with `enableEagerACLCheck`
    ErrorCode::NO_AUTH,
    ErrorCode::INVALID_ACL,
];

/// What follows a reply's header.
pub(super) enum Body {
    Complete(Bytes),
    /// The frame has so many bytes, which is more than this client takes; they are passed over.
    TooLarge(usize),
}

impl<S: ReplyTo> SessionCore<S> {
    /// Takes whole frames off the front of `bytes`, until the connection is given up.
    pub(super) fn on_received(&mut self, now: Time, bytes: &mut BytesMut) {
        if matches!(self.phase, Phase::Connected { .. }) {
            // A part of a long frame is a sign of life, too.
            self.keepalive.on_recv(now);
        }
        loop {
            let result = match self.phase {
                Phase::Handshaking { .. } => match handshake::FRAME_DECODER.decode(bytes) {
                    Ok(Some(frame)) => self.on_connect_response(now, &frame),
                    Ok(None) => break,
                    Err(_) => Err(handshake::describe_foreign_protocol(bytes)),
                },
                Phase::Connected { .. } => {
                    self.skip_oversized_body(bytes);
                    match self.decoder.decode(bytes) {
                        Ok(Some(frame)) => self.on_frame(now, frame),
                        Ok(None) => break,
                        Err(error) => match self.on_oversized_frame(now, error, bytes) {
                            Ok(false) => break,
                            skipped => skipped.map(drop),
                        },
                    }
                }
                // Not this connection's any more.
                _ => return bytes.clear(),
            };
            if let Err(reason) = result {
                tracing::warn!(session = %self.session_id(), reason, "the server broke the protocol");
                self.drop_connection(now, reason.into());
            }
        }
        self.mid_frame = !bytes.is_empty() || self.bytes_to_skip > 0;
        if self.requests.has_unsent() && matches!(self.phase, Phase::Connected { .. }) {
            self.send_unsent(now);
        }
    }

    fn on_connect_response(&mut self, now: Time, frame: &Bytes) -> Result<(), ProtocolViolation> {
        match read_response(frame).map_err(|_| "a connect response that cannot be decoded")? {
            HandshakeResult::Attached {
                session,
                timeout_ms,
                read_only,
            } => {
                if session.id.0 == 0 {
                    return Err("a session without a number");
                }
                let requested = self.session.as_ref().filter(|_| self.seen_writable);
                if requested.is_some_and(|requested| requested.id != session.id) {
                    return Err("another session than the one asked for");
                }
                self.on_attached(now, session, timeout_ms, read_only);
            }
            HandshakeResult::Expired { read_only: true } if self.seen_writable => {
                return Err("a session that a server does not know which is cut off");
            }
            HandshakeResult::Expired { .. } if self.session.is_some() && self.seen_writable => {
                self.on_session_lost(now, "a server says so".into());
            }
            HandshakeResult::Expired { .. } => return Err("a new session refused"),
        }
        Ok(())
    }

    /// Whether the session lives in an ensemble that this server has no part in now: what it says of it is its own opinion.
    fn is_server_partitioned(&self) -> bool {
        let read_only = matches!(
            self.phase,
            Phase::Connected {
                probing: Some(_),
                ..
            }
        );
        read_only && self.seen_writable
    }

    fn on_frame(&mut self, now: Time, mut on_frame: Bytes) -> Result<(), ProtocolViolation> {
        let mut reader = Reader::new(&on_frame, "ReplyHeader");
        let header = ReplyHeader::decode(&mut reader).map_err(|_| "a reply without a header")?;
        if header.xid == Xid::NOTIFICATION {
            let event =
                WatcherEvent::decode(&mut reader).map_err(|_| "an event that cannot be decoded")?;
            return self.on_watch_event(header.zxid, &event);
        }
        let header_bytes = reader.position();
        on_frame.advance(header_bytes);
        self.on_response(now, header, Body::Complete(on_frame))
    }

    /// What a frame means that is no event.
    pub(super) fn on_response(
        &mut self,
        now: Time,
        header: ReplyHeader,
        body: Body,
    ) -> Result<(), ProtocolViolation> {
        match header.xid {
            Xid::PING => {
                if let Some(sent) = self.keepalive.oldest_ping().filter(|_| self.is_writable()) {
                    self.evidence.on_reply(now, sent);
                }
                if self.keepalive.on_ping_reply() {
                    self.rotation.on_success();
                }
                Ok(())
            }
            // Credentials prove nothing: a server answers them without a look at the session.
            Xid::AUTH => self.on_auth_reply(header.err),
            xid => {
                if let Some(sent) = self.requests.take_in_order(xid) {
                    return self.on_reply(now, header, body, sent);
                }
                let sent = EARLY_REJECTIONS
                    .contains(&header.err)
                    .then(|| self.requests.take_out_of_order(xid))
                    .flatten()
                    .ok_or("a reply to no request, or out of turn")?;
                // Notifications up to this zxid may still be behind the requests that it overtook.
                let zxid = Zxid(0);
                self.on_reply(now, ReplyHeader { zxid, ..header }, body, sent)
            }
        }
    }

    fn on_watch_event(
        &mut self,
        zxid: Zxid,
        on_watch_event: &WatcherEvent<'_>,
    ) -> Result<(), ProtocolViolation> {
        let known_types = [
            EventType::NODE_CREATED,
            EventType::NODE_DELETED,
            EventType::NODE_DATA_CHANGED,
            EventType::NODE_CHILDREN_CHANGED,
        ];
        if !known_types.contains(&on_watch_event.event_type) {
            return Err("an event of an unknown type");
        }
        // Before 3.9, and for events made good after a reconnect, servers do not say.
        let zxid = Some(zxid).filter(|zxid| zxid.0 > 0);
        let path = on_watch_event.path.or_empty();
        let deliveries =
            self.watches
                .fire(on_watch_event.event_type, on_watch_event.state, path, zxid);
        tracing::trace!(session = %self.session_id(), kind = ?on_watch_event.event_type, path, watchers = deliveries.len(), "event");
        self.deliver(deliveries);
        Ok(())
    }

    fn on_auth_reply(&mut self, code: ErrorCode) -> Result<(), ProtocolViolation> {
        let (scheme, waiters) = self
            .credentials
            .on_reply()
            .ok_or("an answer to credentials that were not sent")?;
        if code != ErrorCode::OK {
            tracing::warn!(scheme, %code, "credentials refused");
            self.loss_reason = Some(format!("those of the scheme {scheme:?}").into());
            // Final (fs C15): the same credentials will be refused by the next server too.
            // The state first: who is told of the failure may look at it.
            self.set_state(SessionState::AuthFailed);
            for slot in waiters {
                let kind = ErrorKind::AuthFailed;
                self.fail(OpCode::AUTH, None, slot, kind, Outcome::NotDone);
            }
            self.terminate(EndReason::AuthFailed);
            return Ok(());
        }
        if !self.credentials.has_waiters() {
            self.waiting_since = None;
        }
        if self.credentials.in_flight() == 0 {
            self.publish_pending_state();
        }
        for slot in waiters {
            let reply = ServerReply {
                zxid: Zxid(0),
                xid: Xid::AUTH,
                session: self.session_id(),
                code,
                body: Bytes::new(),
                watcher: None,
            };
            self.outputs.push_back(Output::Reply(slot, Ok(reply)));
        }
        Ok(())
    }

    fn on_reply(
        &mut self,
        now: Time,
        header: ReplyHeader,
        body: Body,
        sent: SentRequest<S>,
    ) -> Result<(), ProtocolViolation> {
        // Whatever a server has against credentials it says before.
        self.publish_pending_state();
        // Users' requests have other opcodes.
        let is_set_watches = matches!(sent.op, OpCode::SET_WATCHES | OpCode::SET_WATCHES2);
        if is_set_watches && header.err == ErrorCode::OK {
            let gaps = self.watches.on_set_watches_reply();
            self.deliver(gaps);
        }
        if header.zxid.0 > 0 {
            self.last_zxid = header.zxid;
            self.watches.observe_zxid(header.zxid);
        }
        // A request that is refused for its session's sake did not keep the session.
        if !matches!(
            header.err,
            ErrorCode::SESSION_EXPIRED | ErrorCode::SESSION_MOVED
        ) {
            self.keepalive.record_renewal(sent.sent_at);
            // The eager ACL check rejects a request before it renews the session.
            if self.is_writable() && !EARLY_REJECTIONS.contains(&header.err) {
                self.evidence.on_reply(now, sent.sent_at);
            }
            if matches!(sent.purpose, Purpose::User(_)) {
                self.rotation.on_success();
            }
        }
        let committed = self.is_writable()
            && matches!(&body, Body::Complete(body) if proves_commit(sent.op, header.err, body));
        if committed {
            self.evidence.on_commit(sent.stamp);
        }
        let slot = match sent.purpose {
            Purpose::User(slot) => slot,
            Purpose::Heartbeat => {
                self.on_heartbeat_reply(now, header.err, committed);
                return Ok(());
            }
            Purpose::WatchMaintenance => {
                let rejected = header.err != ErrorCode::OK;
                if rejected && is_set_watches {
                    // Going on would be a connection on which no watch fires: another one may take them.
                    tracing::warn!(op = %sent.op, code = %header.err, "watches refused");
                    return Err("watches that the server does not take again");
                }
                // A watch to remove may have fired just before: NO_WATCHER is as good as OK.
                if rejected && header.err != ErrorCode::NO_WATCHER {
                    tracing::warn!(op = %sent.op, code = %header.err, "watches at the server");
                }
                return Ok(());
            }
            Purpose::RemovePersistentWatch(path) => {
                if header.err != ErrorCode::OK && header.err != ErrorCode::NO_WATCHER {
                    self.watches.on_remove_rejected(path);
                }
                return Ok(());
            }
            Purpose::Close if self.is_server_partitioned() => {
                self.drop_connection(now, "cut off, and ends no session of its ensemble".into());
                return Ok(());
            }
            Purpose::Close => {
                self.terminate(EndReason::Closed { confirmed: true });
                return Ok(());
            }
        };
        let absent = header.err == ErrorCode::NO_NODE && sent.watch == Some(WatchKind::Exists);
        let is_success = header.err == ErrorCode::OK || absent;
        let mut stranded = false;
        let watcher = match (sent.watch, &sent.path) {
            (Some(kind), Some(path)) => {
                let kind = match kind {
                    WatchKind::Exists if !absent => WatchKind::Data,
                    kind => kind,
                };
                let watcher = self.watches.on_reply(path, is_success.then_some(kind));
                stranded =
                    !is_success && !kind.is_oneshot() && self.watches.has_dependent_requests(path);
                // Some removals wait for this answer.
                self.remove_stale_watches(now, path);
                watcher
            }
            _ => None,
        };
        let result = match body {
            _ if !is_success => Err(Error::server(sent.op, sent.path, header.err)),
            Body::Complete(body) => Ok(ServerReply {
                zxid: header.zxid,
                xid: header.xid,
                session: self.session_id(),
                code: header.err,
                body,
                watcher,
            }),
            Body::TooLarge(bytes) => {
                if let Some(watcher) = watcher {
                    // Set at the server, and nobody's here: an error leaves no watch.
                    self.watches.drop_watcher(&watcher);
                    self.remove_stale_watches(now, &watcher.path);
                }
                let limit = self.config.max_reply_bytes;
                let kind = ErrorKind::ReplyTooLarge { bytes, limit };
                let outcome = frame_limits::oversized_reply_outcome(sent.op);
                Err(Error::new(sent.op, sent.path, kind, outcome))
            }
        };
        self.outputs.push_back(Output::Reply(slot, result));
        if stranded {
            // They were not asked for, because this one was to tell the same. They can be sent again.
            return Err("a persistent watch that the server does not take, and others rely on");
        }
        Ok(())
    }
}
