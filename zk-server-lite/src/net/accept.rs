//! The port of a server, and the socket that listens there.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};

use mio::net::TcpListener;
use socket2::{Domain, Protocol, SockRef, Socket, Type};

/// Java's default backlog.
const DEFAULT_BACKLOG: i32 = 1024;

/// A port that belongs to a server, which does not listen yet or not any more. Nobody else is given it meanwhile.
#[derive(Debug)]
pub(crate) struct BoundPort(Socket);

impl BoundPort {
    /// Binds with `SO_REUSEADDR`, so that a restart on the same port need not wait for old connections. The wildcard of IPv4 also
    /// takes IPv6 where the machine has it, as with Java.
    pub(crate) fn bind(address: SocketAddr) -> io::Result<Self> {
        if address.ip() == Ipv4Addr::UNSPECIFIED {
            match bind_socket((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
                Err(error) if !is_port_error(&error) => {}
                bound => return bound.map(Self),
            }
        }
        bind_socket(address).map(Self)
    }

    /// Where clients will connect.
    pub(crate) fn address(&self) -> io::Result<Option<SocketAddr>> {
        self.0.local_addr().map(|address| address.as_socket())
    }

    /// Lets clients connect.
    pub(crate) fn listen(self, backlog: Option<u32>) -> io::Result<Listener> {
        let backlog = backlog.and_then(|backlog| i32::try_from(backlog).ok());
        self.0.listen(backlog.unwrap_or(DEFAULT_BACKLOG))?;
        Ok(Listener(TcpListener::from_std(self.0.into())))
    }
}

/// Whether an error is about the port and not about IPv6.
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

/// The socket at which clients arrive.
#[derive(Debug)]
pub(crate) struct Listener(pub(super) TcpListener);

impl Listener {
    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

impl Drop for Listener {
    /// It listens no more, whoever has a copy. A process that the program is starting has one of every socket for a moment, and the server could
    /// not be started again meanwhile.
    fn drop(&mut self) {
        // Systems that refuse this end it when the last copy is closed.
        let _ = SockRef::from(&self.0).shutdown(Shutdown::Both);
    }
}

/// Whether only the one connection failed.
pub(super) fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::Interrupted
    )
}
