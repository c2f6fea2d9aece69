//! Tests that a server's port stays reserved between stop and restart.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};

use socket2::{Domain, Socket, Type};
use zk_server_lite::ZkServer;

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

/// Tries to bind `address` without `SO_REUSEADDR`. This succeeds only if the port is free.
fn try_bind(address: SocketAddr) -> std::io::Result<()> {
    Socket::new(Domain::for_address(address), Type::STREAM, None)?.bind(&address.into())
}

#[test]
fn stopped_server_keeps_port_reserved_until_dropped() {
    let runtime = runtime();
    let mut server = runtime.block_on(ZkServer::start()).unwrap();
    let address = server.addr().unwrap();
    for round in 0..4 {
        let stopped = match round % 2 {
            0 => runtime.block_on(server.stop()),
            _ => runtime.block_on(server.crash()),
        };
        let refused = TcpStream::connect(address).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        assert_eq!(try_bind(address).unwrap_err().kind(), ErrorKind::AddrInUse);
        server = runtime.block_on(stopped.restart()).unwrap();
        TcpStream::connect(address).unwrap();
    }
    drop(runtime.block_on(server.crash()));
    try_bind(address).unwrap();
}
