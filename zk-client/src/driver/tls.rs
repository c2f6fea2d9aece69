//! Connections with TLS: a stream as [`transport`](super::transport) opens it, and the handshake on it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, Error, InvalidMessage,
};

use super::transport::{Stream, connect_tcp};
use crate::hosts::Host;

/// What all connections of a client have in common.
#[derive(Clone)]
pub(crate) struct Tls(TlsConnector);

impl Tls {
    pub(crate) fn new(config: Arc<ClientConfig>) -> Self {
        Self(config.into())
    }

    /// The server has to prove that it is the host that the connect string names.
    pub(crate) async fn open(
        self,
        host: Host,
        timeout: Duration,
        first_address: usize,
    ) -> io::Result<Stream> {
        let name = ServerName::try_from(host.name.clone()).map_err(|_| {
            let text = format!("{:?} is a name that no certificate can have", host.name);
            io::Error::new(io::ErrorKind::InvalidInput, text)
        })?;
        let stream = connect_tcp(host, timeout, first_address).await?;
        match self.0.connect(name, stream).await {
            Ok(stream) => Ok(Stream::Custom(Box::new(TlsTransport(stream)))),
            Err(error) => Err(explain_tls_error(error)),
        }
    }
}

/// A connection after the handshake of the client's side. With TLS 1.3 the server may still refuse the client's certificate.
struct TlsTransport(TlsStream<Stream>);

impl AsyncRead for TlsTransport {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.0).poll_read(cx, buffer) {
            // Many servers close without a word of TLS. Of an answer in a frame the length says whether something is missing.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Poll::Ready(Ok(()))
            }
            Poll::Ready(Err(error)) => Poll::Ready(Err(explain_tls_error(error))),
            read => read,
        }
    }
}

impl AsyncWrite for TlsTransport {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// Says what one side had against the other. There is nothing left to guess then, which [`PermissionDenied`](io::ErrorKind::PermissionDenied) stands
/// for.
fn explain_tls_error(error: io::Error) -> io::Error {
    use AlertDescription as Alert;
    let denied = |text: String| io::Error::new(io::ErrorKind::PermissionDenied, text);
    let no_tls = "the server does not take TLS on this port";
    let other_causes =
        "does not serve yet, or has too many connections from one address (maxClientCnxns)";
    match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            denied(no_tls.to_owned())
        }
        Some(Error::AlertReceived(
            alert @ (Alert::BadCertificate
            | Alert::CertificateRequired
            | Alert::CertificateExpired
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown
            | Alert::UnsupportedCertificate
            | Alert::UnknownCA
            | Alert::AccessDenied),
        )) => denied(format!(
            "the server refuses the certificate of this client, or wants one ({alert:?})"
        )),
        Some(Error::InvalidCertificate(
            reason @ (CertificateError::NotValidForName
            | CertificateError::NotValidForNameContext { .. }),
        )) => denied(format!(
            "the server's certificate is for somebody else: {reason}; the host of the connect string has to be in its subjectAltName"
        )),
        Some(reason) => denied(format!("TLS failed: {reason}")),
        // To a server without TLS the first bytes are the length of a frame that is too long.
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            denied(format!("{no_tls}, {other_causes}"))
        }
        None => error,
    }
}
