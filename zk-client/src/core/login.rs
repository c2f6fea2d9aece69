//! The interface between the session and a SASL mechanism.

#![cfg_attr(
    not(feature = "sasl"),
    allow(dead_code, reason = "only the `sasl` feature starts a login")
)]

use std::fmt;

use bytes::{Bytes, BytesMut};
use zk_proto::session::SaslRequest;
use zk_proto::{OpCode, Xid};

use super::encode::encode_frame;
use super::handshake::Attached;

#[derive(Debug)]
pub(crate) enum LoginError {
    /// The credentials are wrong, which terminates the client.
    Rejected(String),
    /// The connection attempt failed, and the client tries the next server.
    Unavailable(String),
}

/// The login on one connection.
pub(crate) struct SaslLogin {
    pub(super) exchange: Box<dyn Exchange>,
    first_token: Vec<u8>,
    /// The number of tokens sent, which is also the xid of the last one.
    pub(super) round: i32,
    /// The connect response, which takes effect once the login is complete.
    pub(super) attached: Option<Attached>,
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

    pub(super) fn send(&mut self, token: Vec<u8>, out: &mut BytesMut) {
        let token = Bytes::from(token).into();
        self.round += 1;
        encode_frame(out, Xid(self.round), OpCode::SASL, &SaslRequest { token });
    }
}

/// The client's side of a SASL mechanism.
pub(crate) trait Exchange: Send {
    /// Handles the server's token. Returns the next token, or `None` once the login is complete.
    fn step(&mut self, token: Option<&[u8]>) -> Result<Option<Vec<u8>>, LoginError>;
}
