//! The SASL login, which follows the connect response on every connection.
//!
//! The login is part of the handshake: until it completes, the client sends nothing else and does
//! not report that it is connected. A server that enforces authentication disconnects a client that
//! so much as pings first.
#![cfg_attr(
    not(feature = "sasl"),
    allow(dead_code, reason = "only the `sasl` feature starts a login")
)]

use bytes::Bytes;
use zk_proto::frame::FrameDecoder;
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::{ReplyHeader, SaslResponse};
use zk_proto::{ErrorCode, Xid};

use super::event::{ProtocolViolation, ReplyTo, Time};
use super::login::LoginError;
use super::{EndReason, SessionCore};
use crate::session::SessionState;

/// The decoder for replies, which allows for a token of 64 KiB.
pub(super) const FRAME_DECODER: FrameDecoder = FrameDecoder::new(65 << 10);
/// GSSAPI needs three rounds, and DIGEST-MD5 two.
const MAX_ROUNDS: i32 = 5;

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
                     keytab, and that the server uses the same mechanism; its log has the cause. \
                     ZooKeeper 3.9.6 and later reject every password unless they have \
                     fips-mode=false"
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
                self.loss_reason = Some(reason.into());
                self.set_state(SessionState::AuthFailed);
                self.terminate(EndReason::AuthFailed);
            }
            LoginError::Rejected(_) => {}
        }
    }
}
