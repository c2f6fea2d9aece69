//! Binding and listening on the client port.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};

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
    let socket = if address.ip() == Ipv4Addr::UNSPECIFIED {
        match bind_socket((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
            Err(error) if !is_port_error(&error) => bind_socket(address)?,
            bound => bound?,
        }
    } else {
        bind_socket(address)?
    };
    let backlog = backlog.and_then(|backlog| i32::try_from(backlog).ok());
    socket.listen(backlog.unwrap_or(DEFAULT_BACKLOG))?;
    Ok(socket.into())
}

/// Returns the address at which this host reaches a socket that [listens](listen) on `address`.
///
/// Both wildcards accept IPv4, whereas `::1` does not exist if IPv6 is disabled.
pub(crate) fn connectable(address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        (Ipv4Addr::LOCALHOST, address.port()).into()
    } else {
        address
    }
}

/// Returns whether [`listen`] treats two addresses alike.
pub(crate) fn is_same_address(a: SocketAddr, b: SocketAddr) -> bool {
    let are_wildcards = a.ip().is_unspecified() && b.ip().is_unspecified();
    a.port() == b.port() && (a.ip() == b.ip() || are_wildcards)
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
