//! Tests of a server's addresses, and of its ports between stop and restart.

use std::io::{ErrorKind, Read as _};
use std::net::{SocketAddr, TcpListener, TcpStream};

use testkit::raw::four_letter;
use testkit::wait::{WAIT_TIMEOUT, wait_until};

use crate::modes::{Mode, in_every_mode};

in_every_mode! {
    stopped_server_keeps_port_reserved_until_dropped,
}

/// A refusal is not good enough: macOS never sends one from a bound port, and Windows delays it.
#[track_caller]
pub(super) fn assert_resets_connections(address: SocketAddr) {
    let error = connect_and_read(address).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

fn connect_and_read(address: SocketAddr) -> std::io::Result<usize> {
    let mut stream = TcpStream::connect(address)?;
    // This fails on macOS if the reset has already arrived.
    let _ = stream.set_read_timeout(Some(WAIT_TIMEOUT));
    stream.read(&mut [0])
}

fn stopped_server_keeps_port_reserved_until_dropped(mode: Mode) {
    let mut server = mode.start(|_| ());
    let address = server.addr().unwrap();
    for round in 0..4 {
        let stopped = match round % 2 {
            0 => server.stop(),
            _ => server.crash(),
        };
        assert_resets_connections(address);
        assert_eq!(
            TcpListener::bind(address).unwrap_err().kind(),
            ErrorKind::AddrInUse
        );
        server = stopped.restart();
        assert_eq!(four_letter(address, "ruok").unwrap(), "imok");
    }
    drop(server.crash());
    // A child process of another test holds a copy of the socket until it calls `exec`.
    wait_until("the port is free", || TcpListener::bind(address).is_ok());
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
        assert_resets_connections(address);
        assert_eq!(
            TcpListener::bind(address).unwrap_err().kind(),
            ErrorKind::AddrInUse
        );
    }
    let _server = stopped.restart();
    for address in addresses {
        assert_eq!(testkit::http::get(address, "/health/live").unwrap().0, 200);
    }
}

/// Shutdown can take long, and so can the caller's next poll. Neither may leave a port free.
#[cfg(feature = "http")]
#[tokio::test]
async fn ports_stay_reserved_during_shutdown() {
    use std::task::{Context, Waker};

    for (crash, is_cancelled) in [(false, false), (false, true), (true, false), (true, true)] {
        let any_port = "127.0.0.1:0".parse().unwrap();
        let builder = zk_server_lite::ZkServer::builder();
        let builder = builder.admin_server(any_port).metrics_server(any_port);
        let server = builder.start().await.unwrap();
        let addresses = [server.addr(), server.admin_addr(), server.metrics_addr()];
        let addresses = addresses.map(Option::unwrap);
        let mut stop = Box::pin(async {
            match crash {
                true => server.crash().await,
                false => server.stop().await,
            }
        });
        let poll = stop.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        for address in addresses {
            // The server may still accept a connection, which it then closes normally.
            wait_until("the port resets connections", || {
                let error = connect_and_read(address).err().map(|error| error.kind());
                assert_ne!(error, Some(ErrorKind::ConnectionRefused));
                error == Some(ErrorKind::ConnectionReset)
            });
            assert_resets_connections(address);
        }
        if poll.is_pending() && !is_cancelled {
            stop.as_mut().await.restart().await.unwrap();
        }
        drop((poll, stop));
        for address in addresses {
            wait_until("the port is free", || TcpListener::bind(address).is_ok());
        }
    }
}

/// `[::]` is unreachable if IPv6 is disabled, and Windows cannot connect to any wildcard.
#[cfg(feature = "http")]
#[tokio::test]
async fn wildcard_is_reported_as_ipv4_loopback() {
    let wildcard = "0.0.0.0:0".parse().unwrap();
    let configure = |config: &mut zk_server_lite::ServerConfig| {
        config.client_address = Some(wildcard);
        config.http.admin_address = Some(wildcard);
        config.http.metrics_address = Some(wildcard);
    };
    let server = zk_server_lite::ZkServer::builder().configure(configure);
    let server = server.start().await.unwrap();
    let ensemble = zk_server_lite::ZkEnsemble::builder().configure(configure);
    let ensemble = ensemble.start().await.unwrap();
    let own = [server.addr(), server.admin_addr(), server.metrics_addr()];
    let mut addresses = own.map(Option::unwrap).to_vec();
    let hosts = [server.connect_string(), ensemble.connect_string()].join(",");
    addresses.extend(
        hosts
            .split(',')
            .map(|host| host.parse::<SocketAddr>().unwrap()),
    );
    for address in addresses {
        assert_eq!(address.ip(), std::net::Ipv4Addr::LOCALHOST);
        TcpStream::connect(address).unwrap();
    }
}
