//! TLS between members.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use zk_auth::tls::rustls::pki_types::{CertificateDer, ServerName};
use zk_auth::tls::{Side, TlsContext, explain};

use super::streams::{Duplex, resolve};
use crate::config::{EnsembleConfig, SecurityConfig};
use crate::runtime::tls::SideSettings;

/// Both sides of TLS handshakes with peers.
pub(super) struct PeerTls {
    /// The stores of the accepting side.
    context: TlsContext,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    verify_client_address: bool,
}

impl PeerTls {
    pub(super) fn load(security: &SecurityConfig) -> Result<Self, String> {
        let quorum = &security.quorum;
        let [accepting, connecting] = [Side::Server, Side::Client].map(|side| {
            SideSettings::new("ssl.quorum.", &quorum.tls, &quorum.one_sided_stores, side)
        });
        let context = accepting.load(security)?;
        let outgoing = if connecting == accepting {
            context.clone()
        } else {
            connecting.load(security)?
        };
        let acceptor = context.server_config();
        let acceptor = acceptor.map_err(|error| accepting.blame(security, &error))?;
        let connector = outgoing.client_config();
        let connector = connector.map_err(|error| connecting.blame(security, &error))?;
        // Not an error, because the peers may have different trust stores.
        let verified = outgoing
            .verify_certificate_of(&context, Side::Server)
            .and_then(|()| context.verify_certificate_of(&outgoing, Side::Client));
        if let Err(reason) = verified {
            tracing::warn!(
                "peers with the same ssl.quorum trust stores will reject this member's certificate: \
                 {reason}"
            );
        }
        Ok(Self {
            acceptor: Arc::new(acceptor).into(),
            connector: Arc::new(connector).into(),
            context,
            verify_client_address: security.quorum.verify_client_address,
        })
    }

    pub(super) async fn connect(
        &self,
        stream: TcpStream,
        host: &str,
    ) -> io::Result<Box<dyn Duplex>> {
        // A certificate lists an IPv6 address without its zone.
        let host = host
            .split_once('%')
            .map_or(host, |(address, _zone)| address);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        match self.connector.connect(name, stream).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(error) => Err(io::Error::other(describe(&error, true).unwrap_or_else(
                || {
                    format!(
                        "TLS handshake failed: {error}; check that the peer has sslQuorum or \
                     portUnification enabled"
                    )
                },
            ))),
        }
    }

    pub(super) async fn accept(
        &self,
        stream: TcpStream,
        ensemble: &EnsembleConfig,
    ) -> io::Result<Box<dyn Duplex>> {
        let ip = stream.peer_addr()?.ip().to_canonical();
        let stream = self.acceptor.accept(stream).await?;
        if let Some(chain) = stream.get_ref().1.peer_certificates()
            && self.verify_client_address
            && !self.matches_address(chain, ip, ensemble).await
        {
            let reason = format!(
                "the peer's certificate lists neither its address {ip} nor a server.N host that \
                 resolves to it; correct the certificate, or set \
                 ssl.quorum.clientHostnameVerification=false behind a proxy or NAT"
            );
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        }
        Ok(Box::new(stream))
    }

    /// Resolves only configured host names, never the address (CVE-2026-24281).
    async fn matches_address(
        &self,
        chain: &[CertificateDer<'_>],
        ip: IpAddr,
        ensemble: &EnsembleConfig,
    ) -> bool {
        let is_valid_for = |host: &str| self.context.verify_client_host(chain, host).is_ok();
        if is_valid_for(&ip.to_string()) {
            return true;
        }
        for member in ensemble.membership.members().collect::<Vec<_>>() {
            if is_valid_for(&member.host)
                && let Ok(addresses) = resolve(&member.host, 0).await
                && addresses.iter().any(|address| address.ip() == ip)
            {
                return true;
            }
        }
        false
    }
}

/// Returns the cause and remedy of `error` if it comes from TLS.
pub(super) fn describe(error: &io::Error, is_outbound: bool) -> Option<String> {
    let side = if is_outbound {
        Side::Client
    } else {
        Side::Server
    };
    Some(explain(error.get_ref()?.downcast_ref()?, side))
}
