//! The replacement for `tls` without the feature, in which configuring TLS is an error.

use std::io;

use tokio::net::TcpStream;

use super::streams::Duplex;
use crate::config::{EnsembleConfig, SecurityConfig};
use crate::runtime::tls::COMPILED_OUT;

pub(super) enum PeerTls {}

impl PeerTls {
    pub(super) fn load(security: &SecurityConfig) -> Result<Self, String> {
        let key = if security.quorum.connect_with_tls {
            "sslQuorum"
        } else {
            "portUnification"
        };
        Err(security.blame(key, COMPILED_OUT))
    }

    pub(super) async fn connect(&self, _: TcpStream, _: &str) -> io::Result<Box<dyn Duplex>> {
        match *self {}
    }

    pub(super) async fn accept(
        &self,
        _: TcpStream,
        _: &EnsembleConfig,
    ) -> io::Result<Box<dyn Duplex>> {
        match *self {}
    }
}

pub(super) fn describe(_: &io::Error, _is_outbound: bool) -> Option<String> {
    None
}
