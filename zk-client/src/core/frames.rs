//! What a frame from a server means: the handshake's answer, a reply, an event, an answer to credentials.
//!
//! Peer bytes decide nothing beyond that: what breaks the protocol drops the connection, never panics, and never makes
//! room by an announced length (fs C14).

use bytes::{Buf, Bytes, BytesMut};
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::{EventType, ReplyHeader, WatcherEvent};
use zk_proto::{ErrorCode, OpCode, Xid, Zxid};

use super::event::{Answer, Output, ReplyTo, Time, WatchKind};
use super::handshake::{self, Welcome, read_response};
use super::inflight::{Purpose, Sent};
use super::quorum::proves_commit;
use super::{End, Phase, SessionCore, lengths};
use crate::error::{Error, ErrorKind, Outcome};
use crate::session::SessionState;

/// Why a frame cannot be from a ZooKeeper server.
pub(super) type Broken = &'static str;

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
    Whole(Bytes),
    /// The frame has so many bytes, which is more than this client takes; they are passed over.
    TooLong(usize),
}

impl<S: ReplyTo> SessionCore<S> {
    /// Takes whole frames off the front of `bytes`, until the connection is given up.
    pub(super) fn received(&mut self, now: Time, bytes: &mut BytesMut) {
        if matches!(self.phase, Phase::Live { .. }) {
            // A part of a long frame is a sign of life, too.
            self.keepalive.heard(now);
        }
        loop {
            let read = match self.phase {
                Phase::Greeting { .. } => match handshake::FRAMES.decode(bytes) {
                    Ok(Some(frame)) => self.greeted(now, &frame),
                    Ok(None) => break,
                    Err(_) => Err(handshake::stranger(bytes)),
                },
                Phase::Live { .. } => {
                    self.pass_over(bytes);
                    match self.frames.decode(bytes) {
                        Ok(Some(frame)) => self.frame(now, frame),
                        Ok(None) => break,
                        Err(error) => match self.shorten(now, error, bytes) {
                            Ok(false) => break,
                            shortened => shortened.map(drop),
                        },
                    }
                }
                // Not this connection's any more.
                _ => return bytes.clear(),
            };
            if let Err(why) = read {
                tracing::warn!(session = %self.session_id(), why, "the server broke the protocol");
                self.drop_connection(now, why.into());
            }
        }
        self.within_frame = !bytes.is_empty() || self.to_pass_over > 0;
        if self.requests.has_unsent() && matches!(self.phase, Phase::Live { .. }) {
            self.send_unsent(now);
        }
    }

    fn greeted(&mut self, now: Time, frame: &Bytes) -> Result<(), Broken> {
        match read_response(frame).map_err(|_| "a connect response that cannot be decoded")? {
            Welcome::Attached {
                session,
                timeout_ms,
                read_only,
            } => {
                if session.id.0 == 0 {
                    return Err("a session without a number");
                }
                let asked = self.session.as_ref().filter(|_| self.seen_writable);
                if asked.is_some_and(|asked| asked.id != session.id) {
                    return Err("another session than the one asked for");
                }
                self.attached(now, session, timeout_ms, read_only);
            }
            Welcome::Expired { read_only: true } if self.seen_writable => {
                return Err("a session that a server does not know which is cut off");
            }
            Welcome::Expired { .. } if self.session.is_some() && self.seen_writable => {
                self.lose_session(now, "a server says so".into());
            }
            Welcome::Expired { .. } => return Err("a new session refused"),
        }
        Ok(())
    }

    /// Whether the session lives in an ensemble that this server has no part in now: what it says of it is its own opinion.
    fn is_cut_off(&self) -> bool {
        let read_only = matches!(
            self.phase,
            Phase::Live {
                probing: Some(_),
                ..
            }
        );
        read_only && self.seen_writable
    }

    fn frame(&mut self, now: Time, mut frame: Bytes) -> Result<(), Broken> {
        let mut reader = Reader::new(&frame, "ReplyHeader");
        let header = ReplyHeader::decode(&mut reader).map_err(|_| "a reply without a header")?;
        if header.xid == Xid::NOTIFICATION {
            let event =
                WatcherEvent::decode(&mut reader).map_err(|_| "an event that cannot be decoded")?;
            return self.event(header.zxid, &event);
        }
        let read = reader.position();
        frame.advance(read);
        self.answered(now, header, Body::Whole(frame))
    }

    /// What a frame means that is no event.
    pub(super) fn answered(
        &mut self,
        now: Time,
        header: ReplyHeader,
        body: Body,
    ) -> Result<(), Broken> {
        match header.xid {
            Xid::PING => {
                if let Some(sent) = self.keepalive.oldest_ping().filter(|_| self.is_writable()) {
                    self.evidence.replied(now, sent);
                }
                if self.keepalive.ponged() {
                    self.rotation.succeeded();
                }
                Ok(())
            }
            // Credentials prove nothing: a server answers them without a look at the session.
            Xid::AUTH => self.authenticated(header.err),
            xid => {
                if let Some(sent) = self.requests.answered(xid) {
                    return self.reply(now, header, body, sent);
                }
                let sent = EARLY_REJECTIONS
                    .contains(&header.err)
                    .then(|| self.requests.rejected(xid))
                    .flatten()
                    .ok_or("a reply to no request, or out of turn")?;
                // Notifications up to this zxid may still be behind the requests that it overtook.
                let zxid = Zxid(0);
                self.reply(now, ReplyHeader { zxid, ..header }, body, sent)
            }
        }
    }

    fn event(&mut self, zxid: Zxid, event: &WatcherEvent<'_>) -> Result<(), Broken> {
        let known = [
            EventType::NODE_CREATED,
            EventType::NODE_DELETED,
            EventType::NODE_DATA_CHANGED,
            EventType::NODE_CHILDREN_CHANGED,
        ];
        if !known.contains(&event.event_type) {
            return Err("an event of an unknown type");
        }
        // Before 3.9, and for events made good after a reconnect, servers do not say.
        let zxid = Some(zxid).filter(|zxid| zxid.0 > 0);
        let path = event.path.or_empty();
        let told = self.watches.fire(event.event_type, event.state, path, zxid);
        tracing::trace!(session = %self.session_id(), kind = ?event.event_type, path, watchers = told.len(), "event");
        self.deliver(told);
        Ok(())
    }

    fn authenticated(&mut self, code: ErrorCode) -> Result<(), Broken> {
        let (scheme, waiting) = self
            .credentials
            .answered()
            .ok_or("an answer to credentials that were not sent")?;
        if code != ErrorCode::OK {
            tracing::warn!(scheme, %code, "credentials refused");
            self.why = Some(format!("those of the scheme {scheme:?}").into());
            // Final (fs C15): the same credentials will be refused by the next server too.
            // The state first: who is told of the failure may look at it.
            self.set_state(SessionState::AuthFailed);
            for slot in waiting {
                let kind = ErrorKind::AuthFailed;
                self.fail(OpCode::AUTH, None, slot, kind, Outcome::NotDone);
            }
            self.finish(End::AuthFailed);
            return Ok(());
        }
        if !self.credentials.has_waiting() {
            self.waiting_since = None;
        }
        if self.credentials.unanswered() == 0 {
            self.show_taken();
        }
        for slot in waiting {
            let answer = Answer {
                zxid: Zxid(0),
                xid: Xid::AUTH,
                session: self.session_id(),
                code,
                body: Bytes::new(),
                watcher: None,
            };
            self.outputs.push_back(Output::Reply(slot, Ok(answer)));
        }
        Ok(())
    }

    fn reply(
        &mut self,
        now: Time,
        header: ReplyHeader,
        body: Body,
        sent: Sent<S>,
    ) -> Result<(), Broken> {
        // Whatever a server has against credentials it says before.
        self.show_taken();
        // Users' requests have other opcodes.
        let again = matches!(sent.op, OpCode::SET_WATCHES | OpCode::SET_WATCHES2);
        if again && header.err == ErrorCode::OK {
            let gaps = self.watches.set_again();
            self.deliver(gaps);
        }
        if header.zxid.0 > 0 {
            self.last_zxid = header.zxid;
            self.watches.saw(header.zxid);
        }
        // A request that is refused for its session's sake did not keep the session.
        if !matches!(
            header.err,
            ErrorCode::SESSION_EXPIRED | ErrorCode::SESSION_MOVED
        ) {
            self.keepalive.proved(sent.at);
            // The eager ACL check rejects a request before it renews the session.
            if self.is_writable() && !EARLY_REJECTIONS.contains(&header.err) {
                self.evidence.replied(now, sent.at);
            }
            if matches!(sent.purpose, Purpose::User(_)) {
                self.rotation.succeeded();
            }
        }
        let committed = self.is_writable()
            && matches!(&body, Body::Whole(body) if proves_commit(sent.op, header.err, body));
        if committed {
            self.evidence.committed(sent.stamp);
        }
        let slot = match sent.purpose {
            Purpose::User(slot) => slot,
            Purpose::Heartbeat => {
                self.heartbeat_replied(now, header.err, committed);
                return Ok(());
            }
            Purpose::Upkeep => {
                let refused = header.err != ErrorCode::OK;
                if refused && again {
                    // Going on would be a connection on which no watch fires: another one may take them.
                    tracing::warn!(op = %sent.op, code = %header.err, "watches refused");
                    return Err("watches that the server does not take again");
                }
                // A watch to remove may have fired just before: NO_WATCHER is as good as OK.
                if refused && header.err != ErrorCode::NO_WATCHER {
                    tracing::warn!(op = %sent.op, code = %header.err, "watches at the server");
                }
                return Ok(());
            }
            Purpose::Removal(path) => {
                if header.err != ErrorCode::OK && header.err != ErrorCode::NO_WATCHER {
                    self.watches.not_removed(path);
                }
                return Ok(());
            }
            Purpose::Close if self.is_cut_off() => {
                self.drop_connection(now, "cut off, and ends no session of its ensemble".into());
                return Ok(());
            }
            Purpose::Close => {
                self.finish(End::Closed { confirmed: true });
                return Ok(());
            }
        };
        let absent = header.err == ErrorCode::NO_NODE && sent.watch == Some(WatchKind::Exists);
        let is_answer = header.err == ErrorCode::OK || absent;
        let mut stranded = false;
        let watcher = match (sent.watch, &sent.path) {
            (Some(kind), Some(path)) => {
                let kind = match kind {
                    WatchKind::Exists if !absent => WatchKind::Data,
                    kind => kind,
                };
                let watcher = self.watches.answered(path, is_answer.then_some(kind));
                stranded = !is_answer && !kind.is_oneshot() && self.watches.are_stranded(path);
                // Some removals wait for this answer.
                self.remove_stale(now, path);
                watcher
            }
            _ => None,
        };
        let result = match body {
            _ if !is_answer => Err(Error::server(sent.op, sent.path, header.err)),
            Body::Whole(body) => Ok(Answer {
                zxid: header.zxid,
                xid: header.xid,
                session: self.session_id(),
                code: header.err,
                body,
                watcher,
            }),
            Body::TooLong(bytes) => {
                if let Some(watcher) = watcher {
                    // Set at the server, and nobody's here: an error leaves no watch.
                    self.watches.drop_watcher(&watcher);
                    self.remove_stale(now, &watcher.path);
                }
                let limit = self.config.max_reply;
                let kind = ErrorKind::ReplyTooLong { bytes, limit };
                let outcome = lengths::outcome(sent.op);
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
