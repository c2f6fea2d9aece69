//! Byte streams to a server: TCP by default, TLS, or a stream from a custom connector.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::stream::{Stream, Transport, connect_tcp};
#[cfg(feature = "rustls-no-provider")]
use super::tls::connect_tls;
use crate::hosts::Host;

/// The reply to `isro` is "rw" or "ro", possibly followed by a newline.
const MAX_PROBE_REPLY_BYTES: u64 = 16;

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

type ConnectFuture = Pin<Box<dyn Future<Output = io::Result<Stream>> + Send>>;

/// Opens connections to servers using plain TCP, TLS or a user-supplied function.
#[derive(Clone)]
pub(crate) enum Connector {
    Tcp,
    #[cfg(feature = "rustls-no-provider")]
    Tls(Arc<tokio_rustls::rustls::ClientConfig>),
    Custom(Arc<dyn Fn(Host) -> ConnectFuture + Send + Sync>),
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "Tcp",
            #[cfg(feature = "rustls-no-provider")]
            Self::Tls(_) => "Tls",
            Self::Custom(_) => "Custom",
        })
    }
}

impl Connector {
    /// Returns whether this is the built-in TLS transport.
    pub(crate) fn uses_tls(&self) -> bool {
        !matches!(self, Self::Tcp | Self::Custom(_))
    }

    pub(crate) fn custom<F, Fut, T>(connect: F) -> Self
    where
        F: Fn(Host) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = io::Result<T>> + Send + 'static,
        T: Transport + 'static,
    {
        Self::Custom(Arc::new(move |host| {
            let connecting = connect(host);
            Box::pin(async move { Ok(Stream::Custom(Box::new(connecting.await?))) })
        }))
    }

    /// Connects to `host`. The caller enforces `timeout` by dropping the future.
    pub(crate) fn open(
        &self,
        host: Host,
        timeout: Duration,
        first_address: usize,
    ) -> ConnectFuture {
        match self {
            Self::Tcp => Box::pin(connect_tcp(host, timeout, first_address)),
            #[cfg(feature = "rustls-no-provider")]
            Self::Tls(tls) => Box::pin(connect_tls(tls.clone(), host, timeout, first_address)),
            Self::Custom(connect) => connect(host),
        }
    }

    /// Returns whether the server accepts writes (client-protocol, 15.7). An error or a timeout
    /// counts as `false`.
    pub(crate) async fn probe(self, host: Host, timeout: Duration) -> bool {
        let query = async {
            let mut stream = self.open(host, timeout, 0).await?;
            stream.write_all(b"isro").await?;
            stream.flush().await?;
            let mut reply = Vec::new();
            stream
                .take(MAX_PROBE_REPLY_BYTES)
                .read_to_end(&mut reply)
                .await?;
            io::Result::Ok(reply.trim_ascii() == b"rw")
        };
        matches!(tokio::time::timeout(timeout, query).await, Ok(Ok(true)))
    }
}
