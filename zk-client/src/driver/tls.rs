//! TLS on top of the TCP connections opened by [`transport`](super::transport).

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

/// The TLS connector shared by all connections of a client.
#[derive(Clone)]
pub(crate) struct Tls(TlsConnector);

impl Tls {
    pub(crate) fn new(config: Arc<ClientConfig>) -> Self {
        Self(config.into())
    }

    /// Connects to `host` and verifies its certificate against the name in the connect string.
    pub(crate) async fn open(
        self,
        host: Host,
        timeout: Duration,
        first_address: usize,
    ) -> io::Result<Stream> {
        let name = ServerName::try_from(host.name.clone()).map_err(|_| {
            let text = format!("{:?} is not a valid TLS server name", host.name);
            io::Error::new(io::ErrorKind::InvalidInput, text)
        })?;
        let stream = connect_tcp(host, timeout, first_address).await?;
        match self.0.connect(name, stream).await {
            Ok(stream) => Ok(Stream::Custom(Box::new(TlsTransport(stream)))),
            Err(error) => Err(explain_tls_error(error)),
        }
    }
}

/// A TLS connection on which the client has completed its side of the handshake.
///
/// With TLS 1.3, the server may still reject the client certificate after this point.
struct TlsTransport(TlsStream<Stream>);

impl AsyncRead for TlsTransport {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.0).poll_read(cx, buffer) {
            // Many servers close without sending `close_notify`. Treating that as a clean EOF is
            // safe because the length prefix of a frame reveals truncation.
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

/// Converts a TLS failure into an error with a descriptive message.
///
/// The new error has kind [`PermissionDenied`](io::ErrorKind::PermissionDenied). This tells the
/// driver that the cause is already known, so it does not add a hint. Other I/O errors are returned
/// unchanged.
fn explain_tls_error(error: io::Error) -> io::Error {
    use AlertDescription as Alert;
    let denied = |text: String| io::Error::new(io::ErrorKind::PermissionDenied, text);
    let no_tls = "the server does not accept TLS on this port";
    let other_causes = "is not serving requests yet, or has too many connections from this address \
        (maxClientCnxns)";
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
            "the server rejected the client certificate, or requires one and none was sent \
             ({alert:?})"
        )),
        Some(Error::InvalidCertificate(
            reason @ (CertificateError::NotValidForName
            | CertificateError::NotValidForNameContext { .. }),
        )) => denied(format!(
            "the server certificate does not match the host name: {reason}; the host in the \
             connect string must be listed in the certificate's subjectAltName"
        )),
        Some(reason) => denied(format!("TLS error: {reason}")),
        // A server without TLS misreads the start of the ClientHello as an oversized frame length
        // and disconnects.
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            denied(format!("{no_tls}, {other_causes}"))
        }
        None => error,
    }
}
