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
use crate::server::runtime::tls::blame;

/// Both sides of TLS handshakes with peers.
pub(super) struct PeerTls {
    context: TlsContext,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    verify_client_address: bool,
}

impl PeerTls {
    pub(super) fn load(security: &SecurityConfig) -> Result<Self, String> {
        let blame = |error| blame(security, "ssl.quorum.", &error);
        let context = TlsContext::load(&security.quorum.tls).map_err(blame)?;
        let acceptor = Arc::new(context.server_config().map_err(blame)?).into();
        let connector = Arc::new(context.client_config().map_err(blame)?).into();
        // Not an error, because the peers may have a different trust store.
        if let Err(reason) = context.verify_own_certificate() {
            tracing::warn!(
                "peers with the same ssl.quorum.trustStore will reject this member's certificate: \
                 {reason}"
            );
        }
        Ok(Self {
            acceptor,
            connector,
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
