//! Binding and listening on the client port.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};

use mio::net::TcpListener;
use socket2::{Domain, Protocol, SockRef, Socket, Type};

/// The listen backlog used if none is configured.
const DEFAULT_BACKLOG: i32 = 1024;

/// A socket that is bound but not yet listening, used to reserve the server's port.
#[derive(Debug)]
pub(crate) struct BoundPort(Socket);

impl BoundPort {
    /// Binds to `address` with `SO_REUSEADDR`, so that a restarted server does not have to wait for
    /// old connections to leave `TIME_WAIT`.
    ///
    /// As in Java, the IPv4 wildcard address also accepts IPv6 connections if IPv6 is available.
    pub(crate) fn bind(address: SocketAddr) -> io::Result<Self> {
        if address.ip() == Ipv4Addr::UNSPECIFIED {
            match bind_socket((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
                Err(error) if !is_port_error(&error) => {}
                bound => return bound.map(Self),
            }
        }
        bind_socket(address).map(Self)
    }

    pub(crate) fn address(&self) -> io::Result<Option<SocketAddr>> {
        self.0.local_addr().map(|address| address.as_socket())
    }

    pub(crate) fn listen(self, backlog: Option<u32>) -> io::Result<Listener> {
        let backlog = backlog.and_then(|backlog| i32::try_from(backlog).ok());
        self.0.listen(backlog.unwrap_or(DEFAULT_BACKLOG))?;
        Ok(Listener(TcpListener::from_std(self.0.into())))
    }

    /// Starts listening, and returns a non-blocking socket for use outside the poller.
    #[cfg(feature = "http")]
    pub(crate) fn listen_std(self) -> io::Result<std::net::TcpListener> {
        self.0.listen(DEFAULT_BACKLOG)?;
        Ok(self.0.into())
    }
}

/// Returns whether a bind error means that the port is already in use or that permission was
/// denied.
///
/// This distinguishes such errors from those caused by missing IPv6 support.
fn is_port_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::AddrInUse | io::ErrorKind::PermissionDenied
    )
}

fn bind_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// The listening socket for client connections.
#[derive(Debug)]
pub(crate) struct Listener(pub(super) TcpListener);

impl Listener {
    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

impl Drop for Listener {
    /// Shuts down the socket so that it stops listening even if its file descriptor has been
    /// duplicated.
    ///
    /// While a child process is being spawned, it briefly holds a copy of every socket. If that
    /// copy kept listening, the server could not restart on the same port.
    fn drop(&mut self) {
        // Some platforms do not support shutting down a listening socket. On those platforms,
        // listening stops when the last duplicate is closed.
        let _ = SockRef::from(&self.0).shutdown(Shutdown::Both);
    }
}

/// Returns whether an `accept` error affects only the incoming connection and leaves the listener
/// usable.
pub(crate) fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::Interrupted
    )
}
