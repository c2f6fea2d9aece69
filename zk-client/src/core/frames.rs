//! Handling of incoming frames: connect responses, replies, watch events and auth replies.
//!
//! Server input is untrusted. On a protocol violation, the client drops the connection instead of
//! panicking. It never allocates memory based on a length prefix (fs C14).

use bytes::{Buf, Bytes, BytesMut};
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::{EventType, ReplyHeader, WatcherEvent};
use zk_proto::{ErrorCode, OpCode, Xid, Zxid};

use super::event::{Output, ProtocolViolation, ReplyTo, ServerReply, Time, WatchKind};
use super::frame_limits::Body;
use super::handshake::{self, HandshakeResult, read_response};
use super::inflight::{Purpose, SentRequest};
use super::quorum::proves_commit;
use super::{EndReason, LoginError, Phase, SessionCore, frame_limits, sasl};
use crate::error::{Error, ErrorKind, Outcome};
use crate::server_version::ServerVersion;
use crate::session::SessionState;

/// Errors that Apache ZooKeeper may send out of order, ahead of the replies to earlier requests.
///
/// The client must accept these out-of-order replies. If it dropped the connection instead, a busy
/// client would retry the rejected request forever.
const EARLY_REJECTIONS: [ErrorCode; 4] = [
    // Sent by `UnimplementedRequestProcessor`.
    ErrorCode::UNIMPLEMENTED,
    // Sent by `ReadOnlyRequestProcessor`.
    ErrorCode::NOT_READ_ONLY,
    // Sent by `ZooKeeperServer.authWriteRequest` if `enableEagerACLCheck` is set.
    ErrorCode::NO_AUTH,
    ErrorCode::INVALID_ACL,
];

const READ_ONLY_REFUSAL: &str = "the server is read-only and does not recognize the session";

impl<S: ReplyTo> SessionCore<S> {
    /// Processes all complete frames in `bytes`. Stops early if the connection is dropped.
    pub(super) fn on_received(&mut self, now: Time, bytes: &mut BytesMut) {
        if matches!(self.phase, Phase::Connected { .. }) {
            // A partial frame also shows that the connection is alive.
            self.keepalive.on_recv(now);
        }
        loop {
            let result = match self.phase {
                Phase::Handshaking { .. } if self.is_logging_in() => {
                    match sasl::FRAME_DECODER.decode(bytes) {
                        Ok(Some(frame)) => self.on_sasl_reply(now, &frame),
                        Ok(None) => break,
                        Err(_) => Err("received an oversized SASL reply"),
                    }
                }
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
                // These bytes belong to a connection that was dropped.
                _ => return bytes.clear(),
            };
            if let Err(reason) = result {
                if matches!(self.phase, Phase::Connected { .. }) {
                    tracing::warn!(
                        session_id = %self.session_id(),
                        server = %self.attempts.last_server(),
                        %reason,
                        "unexpected response from the server; dropping the connection"
                    );
                } else {
                    self.warn_of_rejection(now, reason);
                }
                self.on_connection_broken(now, reason.into());
            }
        }
        self.mid_frame = !bytes.is_empty() || self.bytes_to_skip > 0;
        if self.requests.has_unsent() && matches!(self.phase, Phase::Connected { .. }) {
            self.send_unsent(now);
        }
    }

    fn on_connect_response(&mut self, now: Time, frame: &Bytes) -> Result<(), ProtocolViolation> {
        match read_response(frame).map_err(|_| "received a malformed connect response")? {
            HandshakeResult::Attached(attached) => {
                let session = &attached.session;
                let read_only = attached.read_only;
                if session.id.0 == 0 {
                    return Err("the server returned session id 0");
                }
                let requested = self.session.as_ref().filter(|_| self.seen_writable);
                if requested.is_none_or(|requested| requested.id == session.id) {
                    match &mut self.login {
                        Some(_) if session.is_on_keeper() => {
                            let reason = "the server is ClickHouse Keeper, which has no SASL";
                            self.on_login_failed(now, LoginError::Rejected(reason.to_owned()));
                        }
                        Some(login) => login.begin(attached, &mut self.out),
                        None => self.on_attached(now, attached),
                    }
                } else if read_only {
                    self.on_not_serving(now, READ_ONLY_REFUSAL);
                } else {
                    // Some servers start a new session instead of reporting the expiry. That
                    // session is empty, so it is left to time out.
                    let reason =
                        "the server returned a different session id than the one requested";
                    self.on_session_lost(now, reason.into());
                }
            }
            HandshakeResult::Expired { read_only: true } if self.seen_writable => {
                self.on_not_serving(now, READ_ONLY_REFUSAL);
            }
            HandshakeResult::Expired { .. } if self.session.is_some() && self.seen_writable => {
                self.on_session_lost(now, "the server no longer recognizes the session".into());
            }
            HandshakeResult::Expired { .. } => {
                return Err("the server refused to create a session");
            }
            HandshakeResult::KeeperRefused => {
                let reason = "ClickHouse Keeper refused the session, because it has no quorum";
                self.on_not_serving(now, reason);
            }
            HandshakeResult::NoLocalSessions => {
                let reason = "the server is read-only because it has no quorum, and cannot create \
                    a session unless its localSessionsEnabled is true";
                self.on_not_serving(now, reason);
            }
        }
        Ok(())
    }

    /// Moves on from a server that refused the handshake only because it has no quorum.
    fn on_not_serving(&mut self, now: Time, reason: &'static str) {
        self.on_host_responded(now);
        self.drop_connection(now, reason.into());
    }

    /// Returns whether the client is connected to a read-only server, but its session was
    /// established with a read-write server.
    ///
    /// A read-only server is partitioned from the quorum, so it cannot tell whether such a session
    /// is still alive.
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

    fn on_frame(&mut self, now: Time, mut frame: Bytes) -> Result<(), ProtocolViolation> {
        let mut reader = Reader::new(&frame, "ReplyHeader");
        let header = ReplyHeader::decode(&mut reader)
            .map_err(|_| "received a reply with a truncated header")?;
        if header.xid == Xid::NOTIFICATION {
            let event = WatcherEvent::decode(&mut reader)
                .map_err(|_| "received a malformed watch event")?;
            return self.on_watch_event(header.zxid, &event);
        }
        let header_bytes = reader.position();
        frame.advance(header_bytes);
        self.on_response(now, header, Body::Complete(frame))
    }

    /// Handles any frame other than a watch event.
    pub(super) fn on_response(
        &mut self,
        now: Time,
        header: ReplyHeader,
        body: Body,
    ) -> Result<(), ProtocolViolation> {
        if header.err == ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH {
            self.on_authentication_required(now);
            return Ok(());
        }
        match header.xid {
            Xid::PING => {
                self.size_probe.take_if(|probe| probe.is_in_flight);
                if let Some(sent) = self.keepalive.oldest_ping().filter(|_| self.is_writable()) {
                    self.evidence.on_reply(now, sent);
                    self.latency.on_response(now, sent);
                }
                if self.keepalive.on_ping_reply() {
                    self.rotation.on_success();
                }
                Ok(())
            }
            // An auth reply does not renew the session, because the server handles auth packets
            // without checking the session.
            Xid::AUTH => self.on_auth_reply(header.err),
            xid => {
                if let Some(sent) = self.requests.take_in_order(xid) {
                    return self.on_reply(now, header, body, sent);
                }
                let sent = EARLY_REJECTIONS
                    .contains(&header.err)
                    .then(|| self.requests.take_out_of_order(xid))
                    .flatten()
                    .ok_or("received a reply with an unknown or out-of-order xid")?;
                // Ignore the zxid of an out-of-order reply. The server may not yet have sent all
                // watch events up to that zxid.
                let zxid = Zxid(0);
                self.on_reply(now, ReplyHeader { zxid, ..header }, body, sent)
            }
        }
    }

    /// Terminates the client, because the server serves nothing on this connection, not even a
    /// ping.
    fn on_authentication_required(&mut self, now: Time) {
        let reason = "the server requires authentication (SessionClosedRequireSaslAuth); configure \
            SASL (ZK_SASL_USER or ZK_SASL_KEYTAB), or a scheme in the server's \
            enforce.auth.schemes, before connecting";
        self.on_login_failed(now, LoginError::Rejected(reason.to_owned()));
    }

    fn on_watch_event(
        &mut self,
        zxid: Zxid,
        event: &WatcherEvent<'_>,
    ) -> Result<(), ProtocolViolation> {
        let known_types = [
            EventType::NODE_CREATED,
            EventType::NODE_DELETED,
            EventType::NODE_DATA_CHANGED,
            EventType::NODE_CHILDREN_CHANGED,
        ];
        if !known_types.contains(&event.event_type) {
            return Err("received a watch event of an unknown type");
        }
        // An event has no zxid if the server is older than ZooKeeper 3.9, or if the event was
        // replayed after a reconnect.
        let zxid = Some(zxid).filter(|zxid| zxid.0 > 0);
        let path = event.path.or_empty();
        let deliveries = self.watches.fire(event.event_type, event.state, path, zxid);
        tracing::trace!(
            session_id = %self.session_id(),
            kind = ?event.event_type,
            path,
            watchers = deliveries.len(),
            "received watch event"
        );
        self.deliver(deliveries);
        Ok(())
    }

    fn on_auth_reply(&mut self, code: ErrorCode) -> Result<(), ProtocolViolation> {
        let (scheme, waiters) = self
            .credentials
            .on_reply()
            .ok_or("received an auth reply without a matching auth request")?;
        if code != ErrorCode::OK {
            self.loss_reason = Some(format!("the rejected auth scheme is {scheme:?}").into());
            // This is fatal, because any other server would reject the credentials too (fs C15).
            // Publish `AuthFailed` first, since callers may check the state when their request
            // fails.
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
        // Any reply implies that the credentials were accepted, since a rejection would have
        // arrived first.
        self.publish_pending_state();
        if matches!(sent.purpose, Purpose::User(_)) {
            let reply_bytes = match &body {
                Body::Complete(body) => body.len(),
                Body::TooLarge(bytes) => *bytes,
            };
            let timeout_ms = self.timeout_ms();
            self.window
                .on_reply(now, timeout_ms, sent.op, sent.bytes, reply_bytes);
        }
        if header.err != ErrorCode::UNIMPLEMENTED {
            self.capabilities.on_supported(sent.op);
        } else if let Some(required) = ServerVersion::required_for(sent.op) {
            self.on_unsupported(now, sent.op, required);
            if let Purpose::User(slot) = sent.purpose {
                let error = Error::server(sent.op, sent.path, header.err);
                self.outputs.push_back(Output::Reply(slot, Err(error)));
            }
            return Ok(());
        }
        // Application requests never have these opcodes.
        let is_set_watches = matches!(sent.op, OpCode::SET_WATCHES | OpCode::SET_WATCHES2);
        if is_set_watches && header.err == ErrorCode::OK {
            let gaps = self.watches.on_set_watches_reply();
            self.deliver(gaps);
        }
        if header.zxid.0 > 0 {
            self.last_zxid = header.zxid;
            self.watches.observe_zxid(header.zxid);
        }
        // The session was not renewed if the server reports that it has expired or moved.
        if !matches!(
            header.err,
            ErrorCode::SESSION_EXPIRED | ErrorCode::SESSION_MOVED
        ) {
            self.keepalive.record_renewal(sent.sent_at);
            self.latency.on_response(now, sent.sent_at);
            // An early rejection does not prove that the session was renewed, because the server
            // runs the eager ACL check before it renews the session.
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
            self.commits
                .on_commit(now, sent.sent_at, self.keepalive.timeout_ms());
        }
        // A closing client sends creates behind a listing, which would then undercount.
        if self.closing.is_none() {
            self.ephemerals.on_reply(now, &sent, header.err, &body);
        }
        let slot = match sent.purpose {
            Purpose::User(slot) => slot,
            Purpose::ListEphemerals => return Ok(()),
            Purpose::Heartbeat => {
                self.on_heartbeat_reply(now, header.err, committed);
                return Ok(());
            }
            Purpose::WatchMaintenance => {
                let rejected = header.err != ErrorCode::OK;
                if rejected && is_set_watches {
                    // The watches would never fire on this connection, so reconnect and try to
                    // restore them again.
                    tracing::info!(
                        op = %sent.op,
                        error = %header.err,
                        "server refused to restore watches; reconnecting"
                    );
                    return Err("the server refused to restore the session's watches");
                }
                // The watch may have fired just before its removal, or ended with the session.
                let is_gone = matches!(
                    header.err,
                    ErrorCode::NO_WATCHER | ErrorCode::SESSION_EXPIRED
                );
                if rejected && !is_gone {
                    tracing::warn!(
                        op = %sent.op,
                        error = %header.err,
                        "failed to remove a watch from the server"
                    );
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
                self.drop_connection(
                    now,
                    "cannot close the session because the server is read-only and partitioned from \
                     the quorum".into(),
                );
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
                // Watches on this path could not be removed while the request was in flight, so
                // remove any unused ones now.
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
                    // The server has set the watch, but the caller will receive an error. Remove
                    // the unused watch.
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
            // Other in-flight requests were sent without a watch because they relied on the
            // rejected persistent watch. Drop the connection so that they fail with a retryable
            // error.
            return Err(
                "the server rejected a persistent watch that other in-flight requests depend on",
            );
        }
        Ok(())
    }
}
