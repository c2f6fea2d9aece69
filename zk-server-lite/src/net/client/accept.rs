//! Binding and listening on the client port.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};

use mio::net::TcpListener;
use socket2::{Domain, Protocol, SockRef, Socket, Type};

use crate::sys;

/// The listen backlog used if none is configured.
const DEFAULT_BACKLOG: i32 = 1024;

/// Returns a non-blocking socket that listens on `address`.
///
/// As in Java, the IPv4 wildcard address also accepts IPv6 connections if IPv6 is available.
pub(crate) fn listen(
    address: SocketAddr,
    backlog: Option<u32>,
) -> io::Result<std::net::TcpListener> {
    let socket = match address.ip() == Ipv4Addr::UNSPECIFIED {
        true => match bind_socket((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
            Err(error) if !is_port_error(&error) => bind_socket(address)?,
            bound => bound?,
        },
        false => bind_socket(address)?,
    };
    let backlog = backlog.and_then(|backlog| i32::try_from(backlog).ok());
    socket.listen(backlog.unwrap_or(DEFAULT_BACKLOG))?;
    Ok(socket.into())
}

/// Returns the address at which this host reaches a socket that [listens](listen) on `address`.
///
/// Both wildcards accept IPv4, whereas `::1` does not exist if IPv6 is disabled.
pub(crate) fn connectable(address: SocketAddr) -> SocketAddr {
    match address.ip().is_unspecified() {
        true => (Ipv4Addr::LOCALHOST, address.port()).into(),
        false => address,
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
    sys::allow_rebind(&socket)?;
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
    pub(crate) fn new(socket: std::net::TcpListener) -> Self {
        Self(TcpListener::from_std(socket))
    }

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
