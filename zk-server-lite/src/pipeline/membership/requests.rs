//! What clients ask of the leader, on its way there, at the leader, and back.
//!
//! A request keeps its place among those of its connection until its transaction comes. So does a `sync`, until the leader has said that
//! it still leads. What comes behind a `sync` is sent after it was answered: on a leader, a later transaction could overtake it.

use std::sync::Arc;

use bytes::Bytes;
use zk_proto::jute::{Decode, Reader};
use zk_proto::quorum::ForwardedRequest;
use zk_proto::session::{MultiOp, PathRequest, PathResponse, ReplyHeader, Request, RequestHeader};
use zk_proto::{ErrorCode, Id, OpCode, SessionId, Xid};
use zk_zab::Link;

use super::{Barrier, Membership, since_start};
use crate::pipeline::flow::promise_to_write;
use crate::pipeline::preparation::outstanding::Reply;
use crate::pipeline::preparation::{Client, Moment};
use crate::pipeline::replica::conn::{Answer, Asked, CloseReason, Item, What};
use crate::pipeline::{ConnId, Engine};
use crate::time::Time;

/// Above the numbers that clients count with. Ours would be mistaken for them where a Java member leads.
const FIRST_REQUEST: i32 = 1 << 30;

/// The numbers by which a member finds what it has asked for. Those of clients are not unique: some begin anew with each connection.
#[derive(Debug)]
pub(super) struct Numbers {
    request: i32,
    sync: u64,
}

impl Numbers {
    /// Begins at a place drawn at random: what was asked before a restart may still be on its way.
    pub(super) fn new(drawn: u64) -> Self {
        let mixed = drawn ^ drawn >> 29;
        Self {
            request: FIRST_REQUEST | (mixed as i32 & (FIRST_REQUEST - 1)),
            sync: 0,
        }
    }

    fn next_request(&mut self) -> Xid {
        let number = self.request;
        self.request = FIRST_REQUEST | number.wrapping_add(1) & (FIRST_REQUEST - 1);
        Xid(number)
    }

    pub(super) fn next_sync(&mut self) -> u64 {
        self.sync += 1;
        self.sync
    }
}

impl Engine {
    /// Takes a client's request for the leader.
    pub(in crate::pipeline) fn ask(
        &mut self,
        conn: ConnId,
        session: SessionId,
        header: RequestHeader,
        body: &Bytes,
        now: Time,
    ) {
        let (Some(state), Some(membership)) =
            (self.replica.conns.get_mut(&conn), &mut self.membership)
        else {
            return;
        };
        let rejection = if state.may_be_stale && header.op != OpCode::SYNC {
            // The reply's zxid lets a live client pass the check on its next connection.
            Some((
                ErrorCode::CONNECTION_LOSS,
                Some(CloseReason::StaleHandshake),
            ))
        } else if !is_readable(header.op, body) {
            // The leader might not reply to a malformed request.
            Some((ErrorCode::MARSHALLING_ERROR, None))
        } else {
            None
        };
        if let Some((err, close)) = rejection {
            let answer = Answer {
                xid: header.xid,
                zxid: None,
                err,
                body: &[],
                close,
            };
            self.replica.answer_in_turn(conn, answer);
            return;
        }
        // A copy: the frame is a piece of a receive buffer that may be much larger.
        let body = Bytes::copy_from_slice(body);
        let promised = promise_to_write(header, body.len());
        let share = membership.asked.add(body.len());
        let what = match header.op {
            OpCode::SYNC => What::Sync(membership.requests.next_sync(), body),
            op => What::Request(ForwardedRequest {
                session,
                cxid: membership.requests.next_request(),
                op,
                body,
                authinfo: Some(Arc::clone(&state.ids)),
            }),
        };
        let asked = Asked {
            what,
            xid: header.xid,
            received: now,
            is_sent: false,
            _share: share,
        };
        state
            .queue
            .push_back(Item::Asked(Box::new(asked)), promised);
        self.send_asked(conn, now);
    }

    /// Asks for a new session.
    pub(in crate::pipeline) fn ask_for_session(
        &mut self,
        conn: ConnId,
        timeout_ms: i32,
        now: Time,
    ) {
        let (Some(state), Some(membership)) =
            (self.replica.conns.get_mut(&conn), &mut self.membership)
        else {
            return;
        };
        let session = self.replica.session_ids.give();
        state.set_session(session);
        self.replica.owners.insert(session, conn);
        let request = ForwardedRequest {
            session,
            cxid: membership.requests.next_request(),
            op: OpCode::CREATE_SESSION,
            body: Bytes::copy_from_slice(&timeout_ms.to_be_bytes()),
            authinfo: None,
        };
        let asked = Asked {
            what: What::Request(request),
            xid: Xid(0),
            received: now,
            is_sent: false,
            _share: membership.asked.add(0),
        };
        state.queue.push_back(Item::Asked(Box::new(asked)), 0);
        self.send_asked(conn, now);
    }

    /// Requests that the leader expire a session, whichever member owns it. Returns false if there
    /// is no such session or no leader.
    pub(in crate::pipeline) fn forward_expiry(&mut self, session: SessionId) -> bool {
        self.forward_close_as(session, None)
    }

    /// Forwards the closeSession of a client that has disconnected since it sent it.
    pub(in crate::pipeline) fn forward_close(&mut self, session: SessionId) {
        self.forward_close_as(session, Some(Arc::default()));
    }

    fn forward_close_as(&mut self, session: SessionId, authinfo: Option<Arc<[Id]>>) -> bool {
        let Some(membership) = &mut self.membership else {
            return false;
        };
        let request = ForwardedRequest {
            session,
            cxid: membership.requests.next_request(),
            op: OpCode::CLOSE_SESSION,
            body: Bytes::new(),
            authinfo,
        };
        membership.serves
            && self.replica.sessions.contains_key(&session)
            && membership.zab.forward(request)
    }

    /// Sends what a connection has for the leader and may be sent now, in order.
    pub(super) fn send_asked(&mut self, conn: ConnId, now: Time) {
        let (Some(state), Some(membership)) =
            (self.replica.conns.get_mut(&conn), &mut self.membership)
        else {
            return;
        };
        let Some(session) = state.session().filter(|_| membership.serves) else {
            return;
        };
        let Membership {
            zab,
            syncs,
            revalidates,
            ..
        } = &mut **membership;
        for asked in state.queue.unsent() {
            asked.is_sent = match &asked.what {
                What::Request(request) => zab.forward(request.clone()),
                What::Sync(number, _) | What::SessionSync(number) => {
                    syncs.insert(*number, Barrier::Client(conn));
                    zab.sync(since_start(now), *number)
                }
                What::Session => {
                    revalidates.entry(session).or_default().push_back(conn);
                    zab.revalidate(session, state.timeout_ms)
                }
            };
        }
    }

    /// Makes a transaction of a request, for whichever member it came from.
    pub(super) fn prepare_for(&mut self, from: Link, request: &ForwardedRequest, at: Moment) {
        let (Some(preparation), Some(membership)) = (&mut self.preparation, &mut self.membership)
        else {
            return;
        };
        // Who asked on a connection that is gone asks again on the next one, and must not have both. Without a number for it, the epoch
        // ends soon.
        if !membership.zab.is_linked(from) || membership.zab.next_zxid().is_none() {
            return;
        }
        let ForwardedRequest {
            session,
            cxid,
            op,
            ref body,
            ref authinfo,
        } = *request;
        let owner = membership.owners.get(&session);
        // An expiry applies to any owner. An Apache learner forgets a session on its closeSession,
        // even if the leader rejects it.
        let needs_owner =
            op != OpCode::CLOSE_SESSION || authinfo.is_some() && membership.zab.is_ours(from);
        let refused = match op {
            OpCode::CREATE_SESSION => {
                membership.owners.insert(session, from);
                let timeout = Reader::new(body, "CreateSession").int("timeout");
                let made = timeout.map(|timeout_ms| {
                    preparation.create_session(session, cxid, timeout_ms, Reply::Member, at);
                });
                made.err().map(|_| ErrorCode::MARSHALLING_ERROR)
            }
            _ if needs_owner && owner.is_some_and(|owner| *owner != from) => {
                Some(ErrorCode::SESSION_MOVED)
            }
            _ => {
                if owner.is_none() {
                    membership.owners.insert(session, from);
                }
                // Lock holders take a committed write as proof that their earlier pings were
                // counted, but a connection that was kept through an election may have lost those.
                preparation.tracker.renew(session, at.now);
                let client = Client {
                    session,
                    ids: authinfo.as_deref().unwrap_or_default(),
                    reply: Reply::Member,
                };
                let header = RequestHeader { xid: cxid, op };
                let mut reader = Reader::new(body, "Request");
                let tree = &self.replica.tree;
                preparation
                    .request(tree, client, header, &mut reader, at)
                    .err()
            }
        };
        if let Some(code) = refused {
            preparation.refuse(session, cxid, code, at);
        }
    }

    /// The leader still leads, and the replica has all that was agreed on when it was asked.
    pub(super) fn synced(&mut self, number: u64, at: Moment) {
        let now = at.now;
        let Some(membership) = &mut self.membership else {
            return;
        };
        if membership.begins_with == Some(number) {
            membership.begins_with = None;
            self.begin_to_serve();
            return;
        }
        let conn = match membership.syncs.remove(&number) {
            Some(Barrier::Client(conn)) => conn,
            Some(Barrier::Move(to, session)) => return self.finish_move(session, to, at),
            // No member can have created it before the revalidation arrived.
            Some(Barrier::UnknownSession(from, session)) => {
                return membership.zab.answer_revalidation(from, session, false);
            }
            None => return,
        };
        let Some(state) = self.replica.conns.get_mut(&conn) else {
            return;
        };
        let is_handshake =
            |asked: &Asked| matches!(asked.what, What::SessionSync(its) if its == number);
        if state.queue.take_asked(is_handshake).is_some() {
            return self.finish_handshake(conn);
        }
        let is_it = |asked: &Asked| matches!(asked.what, What::Sync(its, _) if its == number);
        let Some(Asked {
            what: What::Sync(_, body),
            xid,
            received,
            ..
        }) = state.queue.take_asked(is_it)
        else {
            return;
        };
        self.replica.answered(conn, OpCode::SYNC, received, now);
        self.replica.notify_first(conn);
        let header = ReplyHeader {
            xid,
            zxid: self.replica.tree.last_zxid(),
            err: ErrorCode::OK,
        };
        // It was read before it was sent.
        if let Ok(PathRequest { path }) = PathRequest::decode(&mut Reader::new(&body, "Sync")) {
            self.replica.reply(conn, header, &PathResponse { path });
        }
        self.replica.serve_what_waited(conn);
        self.send_asked(conn, now);
    }
}

/// Whether a request can be read to its end.
fn is_readable(op: OpCode, body: &Bytes) -> bool {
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
