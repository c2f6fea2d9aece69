//! Reconfigurations that the embedding program starts, without a client.

use bytes::BytesMut;
use zk_proto::jute::{Encode as _, Reader};
use zk_proto::session::{ReconfigRequest, RequestHeader};
use zk_proto::{Id, OpCode, SessionId, Xid, Zxid};
use zk_zab::ReconfigError;

use crate::engine::prep::outstanding::ReplyTo;
use crate::engine::prep::{Requester, Timestamp};
use crate::engine::{Engine, Mode};
use crate::state::Time;

impl Engine {
    /// Proposes a reconfiguration as the superuser, and returns the version that it will have.
    ///
    /// The change may still be lost if this server stops leading before it commits.
    ///
    /// # Errors
    ///
    /// Returns an error if the request is invalid, or `NoQuorum` if this server is not the leader.
    pub fn reconfigure(
        &mut self,
        request: &ReconfigRequest<'_>,
        now: Time,
        wall_ms: i64,
    ) -> Result<Zxid, ReconfigError> {
        let Mode::Quorum(quorum) = &mut self.mode else {
            return Err(ReconfigError::Disabled);
        };
        let Some(leader) = &mut quorum.leader else {
            return Err(ReconfigError::NoQuorum);
        };
        leader.propose(&mut quorum.zab);
        quorum
            .zab
            .prepare_reconfig(request, !self.config.standalone_enabled)?;
        let requester = Requester {
            // Like a local session, this one is unknown to the tracker.
            session: SessionId(0),
            is_local: true,
            ids: &[Id::new("super", "")],
            reply_to: ReplyTo::None,
            zab: Some(&quorum.zab),
        };
        let header = RequestHeader {
            xid: Xid(0),
            op: OpCode::RECONFIG,
        };
        let (at, mut body) = (Timestamp { now, wall_ms }, BytesMut::new());
        request.encode(&mut body);
        let body = body.freeze();
        let mut reader = Reader::new(&body, "Request");
        let prep = &mut leader.prep;
        let version = prep.prepare_request(&self.replica.tree, requester, header, &mut reader, at);
        self.finish_call(at);
        Ok(version.expect("the request was just encoded"))
    }
}
