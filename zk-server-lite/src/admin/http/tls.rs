//! HTTPS.

use std::io;
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use zk_auth::tls::{ClientAuth, TlsContext, TlsSettings, subject};

use super::stream::Stream;
use crate::config::{SecurityConfig, ServerConfig, TlsMode};
use crate::net::TLS_HANDSHAKE_RECORD;
use crate::runtime::tls::blame;

/// A plaintext or encrypted connection.
pub(super) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A connection's TLS session.
#[derive(Debug, Clone)]
pub(super) struct Session {
    /// The subject of the client's verified certificate.
    pub(super) subject: Option<String>,
}

/// The TLS settings of a port, with their stores loaded.
#[derive(Clone)]
pub(super) struct Https {
    acceptor: TlsAcceptor,
    allows_plaintext: bool,
}

impl Https {
    /// As in Apache ZooKeeper, the AdminServer uses the stores of the quorum ports.
    pub(super) fn for_admin(config: &ServerConfig) -> Result<Option<Self>, String> {
        let (http, mut settings) = (&config.http, config.security.quorum.tls.clone());
        settings.reload = true;
        settings.client_auth = if http.admin_needs_certificate {
            ClientAuth::Need
        } else {
            ClientAuth::None
        };
        if http.admin_needs_certificate && http.admin_tls != TlsMode::Required {
            return Err(
                "admin.needClientAuth: clients could avoid it by not using TLS; set \
                        admin.forceHttps=true"
                    .to_owned(),
            );
        }
        let load = || Self::load(&config.security, "ssl.quorum.", &settings, http.admin_tls);
        (http.admin_tls != TlsMode::Off).then(load).transpose()
    }

    pub(super) fn for_metrics(config: &ServerConfig) -> Result<Self, String> {
        let (prefix, settings) = ("metricsProvider.ssl.", &config.http.metrics_tls);
        Self::load(&config.security, prefix, settings, TlsMode::Required)
    }

    fn load(
        security: &SecurityConfig,
        prefix: &str,
        settings: &TlsSettings,
        mode: TlsMode,
    ) -> Result<Self, String> {
        let has_crl = |settings: &TlsSettings| settings.crl_file.is_some();
        if has_crl(&security.tls) && !has_crl(settings) && settings.client_auth != ClientAuth::None
        {
            tracing::warn!(
                "ssl.crl.location does not apply to HTTPS; set {prefix}crl.location too"
            );
        }
        let config = TlsContext::load(settings).and_then(|context| context.server_config());
        let config = config.map_err(|error| blame(security, prefix, &error))?;
        Ok(Self {
            acceptor: Arc::new(config).into(),
            allows_plaintext: mode == TlsMode::Optional,
        })
    }

    /// Runs the handshake, unless the client speaks plaintext and may do so.
    pub(super) async fn accept(
        &self,
        stream: Stream,
    ) -> io::Result<(Box<dyn Io>, Option<Session>)> {
        if self.allows_plaintext && stream.peek().await? != TLS_HANDSHAKE_RECORD {
            return Ok((Box::new(stream), None));
        }
        let stream = self.acceptor.accept(stream).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let subject = chain.first().and_then(|leaf| subject(leaf));
        Ok((Box::new(stream), Some(Session { subject })))
    }
}
