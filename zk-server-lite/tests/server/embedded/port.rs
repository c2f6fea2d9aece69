//! Tests that a server's port stays reserved between stop and restart.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};

use socket2::{Domain, Socket, Type};
use testkit::wait::wait_until;

use crate::modes::{Mode, in_every_mode};

in_every_mode! {
    stopped_server_keeps_port_reserved_until_dropped,
}

/// Tries to bind `address` without `SO_REUSEADDR`. This succeeds only if the port is free.
fn try_bind(address: SocketAddr) -> std::io::Result<()> {
    Socket::new(Domain::for_address(address), Type::STREAM, None)?.bind(&address.into())
}

fn stopped_server_keeps_port_reserved_until_dropped(mode: Mode) {
    let mut server = mode.start(|_| ());
    let address = server.addr().unwrap();
    for round in 0..4 {
        let stopped = match round % 2 {
            0 => server.stop(),
            _ => server.crash(),
        };
        let refused = TcpStream::connect(address).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        assert_eq!(try_bind(address).unwrap_err().kind(), ErrorKind::AddrInUse);
        server = stopped.restart();
        TcpStream::connect(address).unwrap();
    }
    drop(server.crash());
    // A child process of another test holds a copy of the socket until it calls `exec`.
    wait_until("the port is free", || try_bind(address).is_ok());
}

/// Another test that binds port 0 could otherwise take one of them, and the restart would fail.
#[cfg(feature = "http")]
#[test]
fn stopped_server_keeps_http_ports_reserved() {
    let any_port = "127.0.0.1:0".parse().unwrap();
    let builder = zk_server_lite::ZkServer::builder();
    let builder = builder.admin_server(any_port).metrics_server(any_port);
    let server = Mode::Standalone.try_start(builder).unwrap();
    let addresses = [server.admin_addr(), server.metrics_addr()].map(Option::unwrap);
    let stopped = server.crash();
    for address in addresses {
        assert_eq!(try_bind(address).unwrap_err().kind(), ErrorKind::AddrInUse);
    }
    let _server = stopped.restart();
    for address in addresses {
        assert_eq!(testkit::http::get(address, "/health/live").unwrap().0, 200);
    }
}
