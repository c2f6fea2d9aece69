//! TLS on top of the TCP connections opened by [`transport`](super::transport).

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use zk_auth::tls::{Side, explain};

use super::stream::{Stream, connect_tcp};
use crate::hosts::Host;

/// Connects to `host` and verifies its certificate against the name in the connect string.
pub(crate) async fn connect_tls(
    config: Arc<ClientConfig>,
    host: Host,
    timeout: Duration,
    first_address: usize,
) -> io::Result<Stream> {
    let name = ServerName::try_from(host.name.clone()).map_err(|_| {
        let text = format!("{:?} is not a valid TLS server name", host.name);
        io::Error::new(io::ErrorKind::InvalidInput, text)
    })?;
    let stream = connect_tcp(host, timeout, first_address).await?;
    match TlsConnector::from(config).connect(name, stream).await {
        Ok(stream) => Ok(Stream::Custom(Box::new(TlsTransport(stream)))),
        Err(error) => Err(explain_tls_error(error)),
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
/// driver that the cause is known, and that waiting will not fix it. Other I/O errors are returned
/// unchanged.
fn explain_tls_error(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(cause) => io::Error::new(
            io::ErrorKind::PermissionDenied,
            explain(cause, Side::Client),
        ),
        None => error,
    }
}
