//! SASL and certificate identities, and mandatory authentication.
//!
//! The driver runs the TLS and SASL exchanges, which may block, and reports their results here.
//!
//! If authentication is mandatory, a connection that has not logged in neither prolongs nor
//! displaces a session. A client can log in only after the connect response, so the response to a
//! reconnect is provisional: it shows that the session exists. The session moves to the connection
//! once the login succeeds, before the last SASL reply is sent.

use bytes::{Bytes, BytesMut};
use zk_auth::sasl::{MAX_TOKEN_BYTES, ServerStep};
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::session::{SaslRequest, SaslResponse, Secret};
use zk_proto::{ErrorCode, Id, Xid, Zxid};

use super::prep::Timestamp;
use super::replica::conn::{CloseReason, ImmediateReply, PendingSasl};
use super::{ConnId, Engine};
use crate::state::Time;

impl Engine {
    /// Gives a connection the identity of its verified client certificate.
    pub fn on_client_certificate(&mut self, conn: ConnId, subject: String) {
        let is_super = self.config.access.x509_super_user.as_ref() == Some(&subject);
        if !self
            .replica
            .clients
            .add_identity(conn, Id::new("x509", subject), is_super)
        {
            self.replica.clients.close(conn, CloseReason::AuthFailed);
        }
    }

    /// Counts and audits a login that failed outside the engine.
    pub fn on_login_failed(&mut self, conn: ConnId) {
        self.replica.clients.record_failed_login(conn);
    }

    /// Returns whether a connection must still authenticate before it is served.
    #[must_use]
    pub fn needs_auth(&self, conn: ConnId) -> bool {
        let state = self.replica.clients.conns.get(&conn);
        state.is_some_and(|state| state.needs_auth)
    }

    /// Takes the token of a SASL request that `conn` has just sent.
    ///
    /// The connection is paused until the driver calls [`on_sasl_step`](Self::on_sasl_step).
    pub fn take_sasl_token(&mut self, conn: ConnId) -> Option<Bytes> {
        let state = self.replica.clients.conns.get_mut(&conn)?;
        state.sasl_request.as_mut()?.token.take()
    }

    /// Replies to a connection's SASL request. `step` is `None` if the login failed.
    pub fn on_sasl_step(
        &mut self,
        conn: ConnId,
        step: Option<ServerStep>,
        now: Time,
        wall_ms: i64,
    ) {
        let state = self.replica.clients.conns.get_mut(&conn);
        let state = state.filter(|state| state.close_reason.is_none());
        if let Some(request) = state.and_then(|state| state.sasl_request.take()) {
            self.reply_to_sasl(conn, request.xid, step, now);
            // Resume reading even if the reply has to wait.
            self.replica.clients.mark_dirty(conn);
        }
        self.finish_call(Timestamp { now, wall_ms });
    }

    pub(super) fn handle_sasl(
        &mut self,
        conn: ConnId,
        xid: Xid,
        reader: &mut Reader<'_>,
        now: Time,
    ) {
        if !self.config.has_sasl {
            let reply = sasl_reply(xid, ErrorCode::OK, None);
            return self.replica.reply_in_order(conn, reply);
        }
        let token = SaslRequest::decode(reader)
            .ok()
            .map(|request| request.token);
        let token = token.filter(|token| token.as_bytes().len() <= MAX_TOKEN_BYTES);
        match (token, self.replica.clients.conns.get_mut(&conn)) {
            (Some(token), Some(state)) => {
                // Copy the token, so that it does not pin a much larger receive buffer.
                let token = Some(Bytes::copy_from_slice(token.as_bytes()));
                state.sasl_request = Some(Box::new(PendingSasl { xid, token }));
            }
            _ => self.reply_to_sasl(conn, xid, None, now),
        }
    }

    fn reply_to_sasl(&mut self, conn: ConnId, xid: Xid, step: Option<ServerStep>, now: Time) {
        let (access, clients) = (&self.config.access, &mut self.replica.clients);
        let step = step.filter(|step| {
            step.identity.as_ref().is_none_or(|name| {
                let is_super = access.sasl_super_users.contains(name);
                clients.add_identity(conn, Id::new("sasl", name.clone()), is_super)
            })
        });
        let reply = match step {
            Some(step) => {
                self.complete_deferred_attach(conn, now);
                sasl_reply(xid, ErrorCode::OK, step.token)
            }
            None => {
                clients.record_failed_login(conn);
                let err = match (access.requires("sasl"), access.allow_failed_sasl) {
                    (true, _) => ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH,
                    (false, true) => ErrorCode::OK,
                    (false, false) => ErrorCode::AUTH_FAILED,
                };
                sasl_reply(xid, err, None)
            }
        };
        self.replica.reply_in_order(conn, reply);
    }

    fn complete_deferred_attach(&mut self, conn: ConnId, now: Time) {
        if let Some(state) = self.replica.clients.conns.get_mut(&conn)
            && !state.needs_auth
            && std::mem::take(&mut state.is_attach_deferred)
            && let Some(session) = state.session()
        {
            self.reattach(conn, session, now);
        }
    }
}

fn sasl_reply(xid: Xid, err: ErrorCode, token: Option<Vec<u8>>) -> ImmediateReply {
    let (token, mut body) = (Secret(token.map(Bytes::from)), BytesMut::new());
    SaslResponse { token }.encode(&mut body);
    ImmediateReply {
        zxid: Some(Zxid(0)),
        body: body[..].into(),
        close: (err != ErrorCode::OK).then_some(CloseReason::AuthFailed),
        ..ImmediateReply::new(xid, err)
    }
}

/// Returns the reply to a request from a connection that should have authenticated first.
pub(super) fn auth_required(xid: Xid) -> ImmediateReply {
    ImmediateReply {
        zxid: Some(Zxid(0)),
        close: Some(CloseReason::AuthRequired),
        ..ImmediateReply::new(xid, ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH)
    }
}
