//! The requests of local sessions, and their upgrade to global sessions (client-protocol, 9.4).
//!
//! * **Writes** are forwarded like any others, but with a cxid that marks them as local. The leader
//!   can therefore tell them from the late writes of an expired global session, which it rejects.
//! * **An upgrade** is a createSession with the same id, queued before the first ephemeral create.
//!   The connection's later requests are global. The session stays in the local table until the
//!   transaction is applied, because the request is lost if both the connection and the leader are.
//! * **A reconnect** syncs with the leader first. The client then sees the outcome of its earlier
//!   writes, and the member knows whether an earlier upgrade has committed.
//! * **Elections** do not end local sessions, but replacing the tree does. The new state may hide
//!   an upgrade and a later expiry, and the client must not resume a session that has lost its
//!   ephemeral nodes.

use std::cmp::Ordering;

use bytes::{Bytes, BytesMut};
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::quorum::{QuorumMessage, ServerId};
use zk_proto::session::{CreateRequest, MultiOp, MultiResult, RequestHeader, put_multi_end};
use zk_proto::{CreateMode, ErrorCode, OpCode, SessionId, Xid};
use zk_zab::QuorumConnId;

use super::Quorum;
use crate::engine::replica::Clients;
use crate::engine::replica::conn::{Conn, ImmediateReply, SessionScope};
use crate::engine::{ConnId, Engine, EngineConfig};
use crate::state::Time;

/// The id that a learner with local sessions adds to its PING replies. No session has this id, so
/// an Apache leader ignores it.
const ANY_LOCAL_SESSION: SessionId = SessionId(0);

impl Engine {
    /// Returns this leader or one of its connected learners, if it has local sessions.
    #[must_use]
    pub fn member_with_local_sessions(&self) -> Option<ServerId> {
        let quorum = self.quorum()?;
        let own = (self.local_session_count() > 0).then_some(&QuorumConnId::LOCAL);
        let mut conns = quorum.learners_with_local_sessions.iter().chain(own);
        conns.find_map(|conn| quorum.zab.learner_id(*conn))
    }
}

impl Quorum {
    /// Reports local sessions to the leader, or records a learner's report (Q5).
    pub(super) fn track_local_sessions(
        &mut self,
        clients: &Clients,
        from: QuorumConnId,
        message: &QuorumMessage,
    ) {
        let learners = &mut self.learners_with_local_sessions;
        match message {
            QuorumMessage::Ping(_) if !clients.local_sessions.is_empty() => {
                self.zab.touch(ANY_LOCAL_SESSION, 0)
            }
            QuorumMessage::Request(request) if is_local_cxid(request.cxid) => {
                learners.insert(from);
            }
            QuorumMessage::Pong(_, touched) => {
                learners.retain(|conn| *conn != from && self.zab.is_connected(*conn));
                let has_any = touched
                    .iter()
                    .any(|session| session.id == ANY_LOCAL_SESSION);
                learners.extend(has_any.then_some(from));
            }
            _ => {}
        }
    }

    /// Returns the reply to a write or sync that must not be forwarded, and upgrades the session if
    /// the request needs that.
    pub(in crate::engine) fn admit(
        &mut self,
        config: &EngineConfig,
        conn: ConnId,
        state: &mut Conn,
        header: RequestHeader,
        body: &Bytes,
        now: Time,
    ) -> Result<(), ImmediateReply> {
        let (SessionScope::Local, Some(session)) = (state.scope, state.session()) else {
            return Ok(());
        };
        if header.op == OpCode::CLOSE_SESSION {
            return Err(state.close_local_session(header.xid));
        }
        if state.is_read_only {
            return Err(ImmediateReply::new(header.xid, ErrorCode::NOT_READ_ONLY));
        }
        let Some((index, count)) = find_ephemeral_create(header.op, body) else {
            return Ok(());
        };
        if !config.local_sessions_upgrading {
            return Err(reject_ephemeral_create(header, index, count));
        }
        state.scope = SessionScope::Global;
        self.create_session(conn, state, session, now);
        Ok(())
    }
}

/// Converts a forwarded request's cxid, whose top bits are `01`, to one with the top bits `10`.
///
/// Clients use only positive xids and a few negative ones near zero.
pub(super) fn to_local_cxid(cxid: Xid) -> Xid {
    Xid(cxid.0 ^ (0b11 << 30))
}

/// Returns whether a member that runs this server forwarded the request for a local session.
pub(super) fn is_local_cxid(cxid: Xid) -> bool {
    cxid.0.cast_unsigned() >> 30 == 0b10
}

/// Returns the index of the request's first ephemeral create, and its number of operations.
///
/// Returns `None` if there is no such operation or the request is malformed.
fn find_ephemeral_create(op: OpCode, body: &Bytes) -> Option<(usize, usize)> {
    let is_ephemeral = |create: &CreateRequest<'_>| {
        CreateMode::from_flags(create.flags).is_some_and(|mode| mode.is_ephemeral())
    };
    let mut reader = Reader::new(body, "Request");
    match op {
        OpCode::CREATE | OpCode::CREATE2 => {
            is_ephemeral(&CreateRequest::decode(&mut reader).ok()?).then_some((0, 1))
        }
        OpCode::MULTI => {
            let (mut first, mut count) = (None, 0);
            while let Some(op) = MultiOp::decode_next(&mut reader).ok()? {
                if let MultiOp::Create(create) | MultiOp::Create2(create) = &op
                    && is_ephemeral(create)
                {
                    first.get_or_insert(count);
                }
                count += 1;
            }
            Some((first?, count))
        }
        _ => None,
    }
}

/// Returns the `EphemeralOnLocalSession` reply to a request that fails at operation `index`.
fn reject_ephemeral_create(header: RequestHeader, index: usize, count: usize) -> ImmediateReply {
    let code = ErrorCode::EPHEMERAL_ON_LOCAL_SESSION;
    if header.op != OpCode::MULTI {
        return ImmediateReply::new(header.xid, code);
    }
    let mut body = BytesMut::new();
    for position in 0..count {
        let code = match position.cmp(&index) {
            Ordering::Less => ErrorCode::OK,
            Ordering::Equal => code,
            Ordering::Greater => ErrorCode::RUNTIME_INCONSISTENCY,
        };
        MultiResult::Error(code).encode(&mut body);
    }
    put_multi_end(&mut body);
    ImmediateReply {
        body: body[..].into(),
        ..ImmediateReply::new(header.xid, ErrorCode::OK)
    }
}
