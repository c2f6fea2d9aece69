//! How members listen and connect, to whatever address a name of the configuration stands for.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use super::{HostPort, TransportConfig};

/// After which silence the system asks whether the other side is still there.
const KEEPALIVE_IDLE_TIME: Duration = Duration::from_secs(30);

/// Opens a port of this member.
pub(super) async fn listen(
    config: &TransportConfig,
    address: &HostPort,
) -> io::Result<TcpListener> {
    let listener = match config.listen_on_all_ips {
        // Both kinds of addresses, where the machine has both.
        true => match TcpListener::bind((Ipv6Addr::UNSPECIFIED, address.port)).await {
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port)).await
            }
            listener => listener,
        },
        false => match resolve(address).await {
            Ok(resolved) => TcpListener::bind(&*resolved).await,
            Err(error) => Err(error),
        },
    };
    listener.map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("{address}, of this member's line, cannot be had: {error}"),
        )
    })
}

/// Cancellation loses no connection.
pub(super) async fn accept(
    listener: &TcpListener,
    not_before: Instant,
) -> io::Result<(TcpStream, SocketAddr)> {
    if Instant::now() < not_before {
        tokio::time::sleep_until(not_before).await;
    }
    listener.accept().await
}

/// Connects to the first address of a name that answers.
pub(super) async fn connect(to: &HostPort, timeout: Duration) -> io::Result<TcpStream> {
    let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
    let resolved = tokio::time::timeout(timeout, resolve(to));
    let resolved = resolved.await.map_err(timed_out)??;
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in resolved {
        // Each has its time: behind one there may be nobody who even refuses.
        let stream = tokio::time::timeout(timeout, TcpStream::connect(address));
        match stream.await.map_err(timed_out).flatten() {
            Ok(stream) => return configure_stream(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// For either side of a connection between members.
pub(super) fn configure_stream(stream: TcpStream) -> io::Result<TcpStream> {
    // Otherwise a proposal waits until the commit before it is acknowledged by the other side's system, which takes its time.
    stream.set_nodelay(true)?;
    // Election ports may have nothing to say for days, and firewalls forget such connections without telling anybody.
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_IDLE_TIME);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
    Ok(stream)
}

/// The addresses of a name.
async fn resolve(host: &HostPort) -> io::Result<Vec<SocketAddr>> {
    let resolved = tokio::net::lookup_host((&*host.host, host.port)).await?;
    Ok(sort_ipv4_first(resolved.collect()))
}

/// Members of Apache ZooKeeper listen at the first address of a name, and call there only. For Java, IPv4 is first: `localhost` is often both.
pub(super) fn sort_ipv4_first(mut addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    addresses.sort_by_key(SocketAddr::is_ipv6);
    addresses
}
