//! The replacement for `tls` without the feature, in which configuring TLS is an error.

use std::io::{self, Write};
use std::net::IpAddr;

use bytes::BytesMut;

use super::handshake::HandshakeStep;
use crate::config::SecurityConfig;

pub(crate) const COMPILED_OUT: &str =
    "this program was built without TLS; enable the `tls` feature of zk-server-lite";

/// Cannot exist. The private field hides that, or the compiler would flag its users as dead code.
#[derive(Debug, Clone)]
pub(crate) struct TlsAcceptor(!);

impl TlsAcceptor {
    pub(crate) fn load(security: &SecurityConfig) -> Result<Self, String> {
        let mut keys = ["secureClientPort", "client.portUnification"].into_iter();
        let key = keys.find(|key| security.lines.contains_key(*key));
        Err(security.blame(key.unwrap_or("ssl.keyStore.location"), COMPILED_OUT))
    }

    pub(crate) fn advance(
        &self,
        _: Option<TlsSession>,
        _: &[u8],
        _: IpAddr,
    ) -> HandshakeStep<TlsSession> {
        match self.0 {}
    }
}

#[derive(Debug)]
pub(crate) enum TlsSession {}

impl TlsSession {
    pub(crate) fn decrypt(&mut self, _: &[u8], _: &mut BytesMut) -> Result<bool, String> {
        match *self {}
    }

    pub(crate) fn write(&mut self, _: &[u8], _: &mut dyn Write) -> io::Result<usize> {
        match *self {}
    }

    pub(crate) fn close(&mut self) {
        match *self {}
    }
}
