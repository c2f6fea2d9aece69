//! The SASL login, which follows the connect response on every connection.
//!
//! The login is part of the handshake: until it completes, the client sends nothing else and does
//! not report that it is connected. A server that enforces authentication disconnects a client that
//! so much as pings first.
#![cfg_attr(
    not(feature = "sasl"),
    allow(dead_code, reason = "only the `sasl` feature starts a login")
)]

use std::fmt;

use bytes::{Bytes, BytesMut};
use zk_proto::frame::FrameDecoder;
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::session::{ReplyHeader, SaslRequest, SaslResponse};
use zk_proto::{ErrorCode, OpCode, Xid};

use super::event::{ReplyTo, Time};
use super::frames::ProtocolViolation;
use super::handshake::Attached;
use super::inflight::write_frame;
use super::{EndReason, SessionCore};
use crate::session::SessionState;

/// The decoder for replies, which allows for a token of 64 KiB.
pub(super) const FRAME_DECODER: FrameDecoder = FrameDecoder::new(65 << 10);
/// GSSAPI needs three rounds, and DIGEST-MD5 two.
const MAX_ROUNDS: i32 = 5;

/// The client's side of a SASL mechanism.
pub(crate) trait Exchange: Send {
    /// Handles the server's token. Returns the next token, or `None` once the login is complete.
    fn step(&mut self, token: Option<&[u8]>) -> Result<Option<Vec<u8>>, LoginError>;
}

#[derive(Debug)]
pub(crate) enum LoginError {
    /// The credentials are wrong, which terminates the client.
    Rejected(String),
    /// The connection attempt failed, and the client tries the next server.
    Unavailable(String),
}

/// The login on one connection.
pub(crate) struct SaslLogin {
    exchange: Box<dyn Exchange>,
    first_token: Vec<u8>,
    /// The number of tokens sent, which is also the xid of the last one.
    round: i32,
    /// The connect response, which takes effect once the login is complete.
    attached: Option<Attached>,
}

impl fmt::Debug for SaslLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut login = f.debug_struct("SaslLogin");
        login.field("round", &self.round).finish_non_exhaustive()
    }
}

impl SaslLogin {
    pub(crate) fn new(exchange: Box<dyn Exchange>, first_token: Vec<u8>) -> Self {
        Self {
            exchange,
            first_token,
            round: 0,
            attached: None,
        }
    }

    /// Sends the first token, after the connect response.
    pub(super) fn begin(&mut self, attached: Attached, out: &mut BytesMut) {
        self.attached = Some(attached);
        let token = std::mem::take(&mut self.first_token);
        self.send(token, out);
    }

    fn send(&mut self, token: Vec<u8>, out: &mut BytesMut) {
        let (token, mut body) = (Bytes::from(token).into(), BytesMut::new());
        SaslRequest { token }.encode(&mut body);
        self.round += 1;
        write_frame(out, Xid(self.round), OpCode::SASL, &body);
    }
}

impl<S: ReplyTo> SessionCore<S> {
    /// Returns whether the handshake is waiting for a SASL reply rather than the connect response.
    pub(super) fn is_logging_in(&self) -> bool {
        self.login.as_ref().is_some_and(|login| login.round > 0)
    }

    pub(super) fn on_sasl_reply(
        &mut self,
        now: Time,
        frame: &Bytes,
    ) -> Result<(), ProtocolViolation> {
        let malformed = "received a malformed SASL reply";
        let mut reader = Reader::new(frame, "SaslResponse");
        let header = ReplyHeader::decode(&mut reader).map_err(|_| malformed)?;
        let login = self.login.as_mut().ok_or(malformed)?;
        let step = match header.err {
            _ if header.xid != Xid(login.round) || login.round >= MAX_ROUNDS => {
                return Err("received an unexpected reply during the SASL login");
            }
            ErrorCode::OK => {
                let reply = SaslResponse::decode(&mut reader).map_err(|_| malformed)?;
                login.exchange.step(reply.token.0.as_deref())
            }
            ErrorCode::AUTH_FAILED | ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH => {
                Err(LoginError::Rejected(
                    "the server rejected the SASL login; check the user name and password or the \
                     keytab, and that the server uses the same mechanism; its log has the cause"
                        .to_owned(),
                ))
            }
            code => Err(LoginError::Unavailable(format!(
                "the SASL login failed with {code}"
            ))),
        };
        match step {
            Ok(Some(token)) => login.send(token, &mut self.out),
            Ok(None) => {
                let attached = self.login.take().and_then(|login| login.attached);
                self.on_attached(now, attached.ok_or(malformed)?);
            }
            Err(error) => self.on_login_failed(now, error),
        }
        Ok(())
    }

    pub(super) fn on_login_failed(&mut self, now: Time, error: LoginError) {
        match error {
            LoginError::Unavailable(reason) => self.on_disconnected(now, reason.into()),
            // This is fatal, because any other server would reject the credentials too (fs C15).
            LoginError::Rejected(reason) if !self.is_terminated() => {
                tracing::warn!(reason, "authentication failed; closing the client");
                self.loss_reason = Some(reason.into());
                self.set_state(SessionState::AuthFailed);
                self.terminate(EndReason::AuthFailed);
            }
            LoginError::Rejected(_) => {}
        }
    }
}
