//! How bytes reach a server: TCP by default, or whatever stream the user's connector makes. Knows no frame.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;

#[cfg(feature = "rustls")]
use super::tls::Tls;
use crate::hosts::Host;

/// How long a server may take to say whether it is read-only (client-protocol, 15.7).
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A byte stream to a server, both ways.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// An open connection.
pub(crate) enum Stream {
    Tcp(TcpStream),
    Custom(Box<dyn Transport>),
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_read(cx, buffer),
            Self::Custom(stream) => Pin::new(stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Custom(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_flush(cx),
            Self::Custom(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Custom(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

type ConnectFuture = Pin<Box<dyn Future<Output = io::Result<Stream>> + Send>>;

/// Opens transports.
#[derive(Clone)]
pub(crate) enum Connector {
    Tcp,
    #[cfg(feature = "rustls")]
    Tls(Tls),
    Custom(Arc<dyn Fn(Host) -> ConnectFuture + Send + Sync>),
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "Tcp",
            #[cfg(feature = "rustls")]
            Self::Tls(_) => "Tls",
            Self::Custom(_) => "Custom",
        })
    }
}

impl Connector {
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

    /// Opens a transport; the caller drops the future when it takes longer than `timeout`.
    pub(crate) fn open(
        &self,
        host: Host,
        timeout: Duration,
        first_address: usize,
    ) -> ConnectFuture {
        match self {
            Self::Tcp => Box::pin(connect_tcp(host, timeout, first_address)),
            #[cfg(feature = "rustls")]
            Self::Tls(tls) => Box::pin(tls.clone().open(host, timeout, first_address)),
            Self::Custom(connect) => connect(host),
        }
    }

    /// Whether the server takes writes; no answer counts as no.
    pub(crate) async fn probe(self, host: Host) -> bool {
        let query = async {
            let mut stream = self.open(host, PROBE_TIMEOUT, 0).await?;
            stream.write_all(b"isro").await?;
            stream.flush().await?;
            let mut reply = Vec::new();
            // "rw" or "ro", maybe with a line end.
            stream.take(16).read_to_end(&mut reply).await?;
            io::Result::Ok(reply.trim_ascii() == b"rw")
        };
        matches!(
            tokio::time::timeout(PROBE_TIMEOUT, query).await,
            Ok(Ok(true))
        )
    }
}

/// Whether tokio's time stands still in this runtime.
pub(crate) fn time_is_paused() -> bool {
    let tokio_now = || tokio::time::Instant::now();
    let (before, first) = (Instant::now(), tokio_now());
    // Most often it is the system's time, and that is seen at once.
    if before <= first.into_std() && first.into_std() <= Instant::now() {
        return false;
    }
    // Time that was paused once and runs again differs from the system's, and moves with it.
    let start = Instant::now();
    while start.elapsed() < Duration::from_micros(1) {}
    tokio_now() == first
}

/// Resolves the name anew, each time: servers move.
pub(super) async fn connect_tcp(
    host: Host,
    timeout: Duration,
    first_address: usize,
) -> io::Result<Stream> {
    if time_is_paused() {
        // Tokio moves paused time on while sockets wait, so that every timeout is over before a server can answer.
        return Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "tokio's time is paused, and clients cannot use TCP then: connect inside the process, with \
             ClientBuilder::connector (ZkServer::connector of zk-server-lite is one), or let time run",
        ));
    }
    let addresses: Vec<_> = tokio::net::lookup_host((host.name.as_str(), host.port))
        .await?
        .collect();
    if addresses.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            format!("{host} has no address"),
        ));
    }
    Ok(Stream::Tcp(
        connect_any(addresses, timeout, first_address).await?,
    ))
}

/// Tries the addresses of a name in turn, from the `first` on (modulo their number), each with its share of the time.
async fn connect_any(
    mut addresses: Vec<SocketAddr>,
    timeout: Duration,
    first_address: usize,
) -> io::Result<TcpStream> {
    let count = addresses.len().max(1);
    addresses.rotate_left(first_address % count);
    let per_address_timeout = timeout / u32::try_from(count).unwrap_or(u32::MAX);
    let mut last_error = None;
    for address in addresses {
        match tokio::time::timeout(per_address_timeout, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                // Requests are written in batches; waiting for more would only delay them.
                stream.set_nodelay(true)?;
                return Ok(stream);
            }
            Ok(Err(error)) => last_error = Some(error),
            Err(_) => last_error = Some(io::ErrorKind::TimedOut.into()),
        }
    }
    Err(last_error.unwrap_or_else(|| io::ErrorKind::NotFound.into()))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::net::TcpListener;

    use super::*;

    async fn listener(address: Ipv4Addr) -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind((address, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address)
    }

    #[tokio::test]
    async fn fs_c13_attempts_rotate_through_addresses_and_skip_dead_ones() {
        let (_one, one) = listener(Ipv4Addr::LOCALHOST).await;
        let (_two, two) = listener(Ipv4Addr::LOCALHOST).await;
        let (closed, dead) = listener(Ipv4Addr::LOCALHOST).await;
        drop(closed);
        let timeout = Duration::from_secs(10);
        let addresses = vec![one, dead, two];
        for (first_address, reached) in [(0, one), (1, two), (2, two), (3, one), (usize::MAX, one)]
        {
            let stream = connect_any(addresses.clone(), timeout, first_address)
                .await
                .unwrap();
            assert_eq!(
                stream.peer_addr().unwrap(),
                reached,
                "attempt {first_address}"
            );
        }
        let refused = connect_any(vec![dead], timeout, 0).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }
}
