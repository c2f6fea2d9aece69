//! Port reservation for server processes that need to restart on the same port.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;

use tokio::net::TcpSocket;

use crate::sync::Mutex;

/// The lowest port that can be reserved. All reserved ports are below the kernel's ephemeral port
/// range, which starts at 32768.
const FIRST_PORT: u16 = 12_000;
/// Ports are reserved in blocks, because each reservation takes a file descriptor.
const BLOCK_PORTS: u16 = 50;
const BLOCK_COUNT: u16 = 400;

/// Reserves a free TCP port on the loopback interface for the lifetime of this process.
///
/// The port is not handed to another test or used as the source port of a connection.
///
/// # Errors
/// If no port is available.
pub fn reserve_loopback_port() -> std::io::Result<SocketAddr> {
    static BLOCKS: Mutex<(Vec<UdpSocket>, Range<u16>)> = Mutex::new((Vec::new(), 0..0));
    let (reservations, unused) = &mut *BLOCKS.lock();
    loop {
        for port in &mut *unused {
            // The probe must not listen. A child that another test is spawning shares the socket
            // until its exec, and a listener would keep the caller from binding the port.
            let probe = TcpSocket::new_v4()?;
            // On Windows, the option would let the probe bind a port that is in use.
            probe.set_reuseaddr(cfg!(unix))?;
            if probe.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok() {
                return probe.local_addr();
            }
        }
        let reservation = reserve_block()?;
        let first = reservation.local_addr()?.port();
        *unused = first..first + BLOCK_PORTS;
        reservations.push(reservation);
    }
}

/// Binds the first port of a block with UDP, which the servers do not use. Other test processes then
/// skip the block.
fn reserve_block() -> std::io::Result<UdpSocket> {
    let start = (std::process::id() % u32::from(BLOCK_COUNT)) as u16;
    let port = |block| FIRST_PORT + (start + block) % BLOCK_COUNT * BLOCK_PORTS;
    let addresses = (0..BLOCK_COUNT).map(|block| (Ipv4Addr::LOCALHOST, port(block)).into());
    UdpSocket::bind(&*addresses.collect::<Vec<SocketAddr>>())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn reserved_ports_are_unique_and_bindable() {
        let ports: BTreeSet<_> = (0..120).map(|_| reserve_loopback_port().unwrap()).collect();
        assert_eq!(ports.len(), 120);
        for port in ports {
            let first = port.port() - (port.port() - FIRST_PORT) % BLOCK_PORTS;
            assert!(
                UdpSocket::bind((port.ip(), first)).is_err(),
                "the UDP socket that reserves the port is not bound"
            );
            assert!(
                TcpListener::bind(port).is_ok(),
                "failed to bind the reserved TCP port"
            );
        }
    }
}
