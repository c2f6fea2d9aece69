//! Helpers for listening, connecting to peers and resolving host names.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bytes::BytesMut;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use crate::config::{EnsembleConfig, without_redundant_zone};

/// Idle time before the OS starts sending TCP keepalive probes.
const KEEPALIVE_IDLE_TIME: Duration = Duration::from_secs(30);

const BIND_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The default of `electionPortBindRetry` in Apache ZooKeeper.
const DEFAULT_BIND_ATTEMPTS: u32 = 3;

pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

pub(super) type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;
/// Must be flushed, because TLS buffers its output.
pub(super) type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

pub(super) enum Socket {
    Plain(TcpStream),
    Tls(Box<dyn Duplex>),
}

/// A connection to a peer.
pub(super) struct PeerStream {
    socket: Socket,
    /// The bytes that were read while looking for a SASL login, and belong to the protocol.
    unread: BytesMut,
    pub(super) address: SocketAddr,
    pub(super) is_outbound: bool,
}

impl std::fmt::Debug for PeerStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("PeerStream").field(&self.address).finish()
    }
}

impl PeerStream {
    pub(super) fn new(socket: Socket, address: SocketAddr, is_outbound: bool) -> Self {
        Self {
            socket,
            unread: BytesMut::new(),
            address,
            is_outbound,
        }
    }

    pub(super) fn io(&mut self) -> &mut dyn Duplex {
        match &mut self.socket {
            Socket::Plain(stream) => stream,
            Socket::Tls(stream) => stream,
        }
    }

    /// Consumes `prefix` if the stream starts with it. Otherwise no input is lost, even if the
    /// future is dropped.
    pub(super) async fn skip_prefix(&mut self, prefix: &[u8]) -> io::Result<bool> {
        while self.unread != prefix {
            if !prefix.starts_with(&self.unread) {
                return Ok(false);
            }
            let byte = self.io().read_u8().await?;
            self.unread.extend_from_slice(&[byte]);
        }
        self.unread.clear();
        Ok(true)
    }

    /// Returns the input that has already been read, and the two halves.
    pub(super) fn split(self) -> (BytesMut, ReadHalf, WriteHalf) {
        match self.socket {
            Socket::Plain(stream) => {
                let (read_half, write_half) = stream.into_split();
                (self.unread, Box::new(read_half), Box::new(write_half))
            }
            Socket::Tls(stream) => {
                let (read_half, write_half) = tokio::io::split(stream);
                (self.unread, Box::new(read_half), Box::new(write_half))
            }
        }
    }
}

/// The listeners for the election port and the quorum port.
pub(super) type Listeners = [TcpListener; 2];

/// Binds the local member's ports, retrying as [`EnsembleConfig::bind_attempts`] describes.
pub(super) async fn listen_with_retry(config: &EnsembleConfig) -> Result<Listeners, String> {
    let (own, sid) = (&config.local, config.local.id.0);
    let host = (!config.listen_on_all_ips).then_some(&*own.host);
    let (mut attempts, mut last_message) = (0, String::new());
    loop {
        let listeners = async {
            Ok([
                listen(host, own.election_port).await?,
                listen(host, own.quorum_port).await?,
            ])
        };
        let error: io::Error = match listeners.await {
            Ok(listeners) => return Ok(listeners),
            Err(error) => error,
        };
        let message = format!(
            "failed to listen on server.{sid}={}:{}: {error}; check that myid names this host's \
             server.N line, that the host name resolves and that both ports are free, or set \
             quorumListenOnAllIPs=true if the address belongs to a proxy or NAT",
            own.quorum_address(),
            own.election_port
        );
        // A container often starts before its DNS record or address exists.
        let is_pending = matches!(
            error.kind(),
            io::ErrorKind::NotFound | io::ErrorKind::AddrNotAvailable
        );
        attempts += u32::from(!is_pending || config.bind_attempts.is_some());
        let limit = config.bind_attempts.unwrap_or(DEFAULT_BIND_ATTEMPTS);
        if limit > 0 && attempts >= limit {
            return Err(message);
        }
        if message != last_message {
            tracing::warn!(sid, "{message}; retrying");
            last_message = message;
        }
        tokio::time::sleep(BIND_RETRY_DELAY).await;
    }
}

/// Binds `port` on `host`, or on all addresses if `host` is `None`.
pub(super) async fn listen(host: Option<&str>, port: u16) -> io::Result<TcpListener> {
    if let Some(host) = host {
        return TcpListener::bind(&*resolve(host, port).await?).await;
    }
    // Use a dual-stack socket if IPv6 is available.
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await
        }
        listener => listener,
    }
}

/// Waits until `not_before`, then accepts a connection. Never completes without a listener.
///
/// Cancel safe. No connection is lost if the future is dropped.
pub(super) async fn accept(
    listener: Option<&TcpListener>,
    not_before: Instant,
) -> io::Result<(TcpStream, SocketAddr)> {
    let Some(listener) = listener else {
        return std::future::pending().await;
    };
    if Instant::now() < not_before {
        tokio::time::sleep_until(not_before).await;
    }
    listener.accept().await
}

/// Resolves `host` and tries each resulting address until a connection succeeds.
pub(super) async fn connect(host: &str, port: u16, timeout: Duration) -> io::Result<TcpStream> {
    let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
    let resolved = tokio::time::timeout(timeout, resolve(host, port));
    let resolved = resolved.await.map_err(timed_out)??;
    let mut last_error = io::Error::new(
        io::ErrorKind::NotFound,
        "host name did not resolve to any address",
    );
    for address in resolved {
        // Apply the timeout to each address separately, because an unreachable address may drop
        // packets silently.
        let stream = tokio::time::timeout(timeout, TcpStream::connect(address));
        match stream.await.map_err(timed_out).flatten() {
            Ok(stream) => return configure_stream(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Sets the socket options for an inbound or outbound peer connection.
pub(super) fn configure_stream(stream: TcpStream) -> io::Result<TcpStream> {
    // Disable Nagle's algorithm. It would hold back each PROPOSAL until the peer sends its delayed
    // TCP ACK for the previous COMMIT.
    stream.set_nodelay(true)?;
    // Election connections can be idle for days, and firewalls silently drop idle connections.
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_IDLE_TIME);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
    Ok(stream)
}

/// Looks `host` up on a blocking thread. Nothing is cached, so a member that moves is found again.
pub(super) async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let resolved = tokio::net::lookup_host((without_redundant_zone(host), port)).await;
    let resolved = resolved.map_err(|error| io::Error::new(io::ErrorKind::NotFound, error))?;
    Ok(sort_ipv4_first(resolved.collect()))
}

/// Sorts IPv4 addresses before IPv6 addresses, as Java does.
///
/// Host names such as `localhost` often resolve to both IPv4 and IPv6 addresses. The order matters
/// because Apache ZooKeeper peers use only the first address, both to listen and to connect.
pub(super) fn sort_ipv4_first(mut addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    addresses.sort_by_key(SocketAddr::is_ipv6);
    addresses
}
