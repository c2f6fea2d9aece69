//! Port reservation for server processes that need to restart on the same port.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::net::TcpSocket;

use crate::sync::Mutex;

/// The lowest port that can be reserved. All reserved ports are below the kernel's ephemeral port
/// range, which starts at 32768.
const FIRST_PORT: u16 = 12_000;
const PORT_COUNT: usize = 20_000;

/// Reserves a free TCP port on the loopback interface for the lifetime of this process.
///
/// The port is not handed to another test or used as the source port of a connection.
///
/// # Errors
/// If no port is available.
pub fn reserve_loopback_port() -> std::io::Result<SocketAddr> {
    static TRIED: AtomicUsize = AtomicUsize::new(0);
    // A TCP port is reserved by binding the UDP port with the same number. Other test processes
    // then skip that port. The servers do not use UDP, so they are not affected.
    static RESERVATIONS: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    let start = std::process::id() as usize * 97;
    for _ in 0..PORT_COUNT {
        let attempt = TRIED.fetch_add(1, Ordering::Relaxed);
        let port = FIRST_PORT + u16::try_from((start + attempt) % PORT_COUNT).unwrap_or_default();
        let Ok(reservation) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)) else {
            continue;
        };
        // The probe must not listen. A child that another test is spawning shares the socket until
        // its exec, and a listener would keep the caller from binding the port for that long.
        let probe = TcpSocket::new_v4()?;
        probe.set_reuseaddr(true)?;
        if probe.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok() {
            let mut all = RESERVATIONS.lock();
            all.push(reservation);
            return probe.local_addr();
        }
    }
    Err(std::io::ErrorKind::AddrInUse.into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn reserved_ports_are_unique_and_bindable() {
        let ports: BTreeSet<_> = (0..50).map(|_| reserve_loopback_port().unwrap()).collect();
        assert_eq!(ports.len(), 50);
        for port in ports {
            assert!(
                UdpSocket::bind(port).is_err(),
                "the UDP socket that reserves the port is not bound"
            );
            assert!(
                TcpListener::bind(port).is_ok(),
                "failed to bind the reserved TCP port"
            );
        }
    }
}
