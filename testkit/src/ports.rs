//! Ports for servers that are processes of their own, and are started again on the port that they had.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

/// Where [`reserve_loopback_port`] looks: below the ports that the system gives to connections, from 32768 on.
const FIRST_PORT: u16 = 12_000;
const PORT_COUNT: usize = 20_000;

/// A port on the loopback that nobody listens on. No test is given it as long as this process runs, and no connection.
///
/// # Errors
/// When there is none.
pub fn reserve_loopback_port() -> std::io::Result<SocketAddr> {
    static TRIED: AtomicUsize = AtomicUsize::new(0);
    // Servers here do not use UDP: to have that port says to the tests of other processes that this one is taken.
    static RESERVATIONS: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    let start = std::process::id() as usize * 97;
    for _ in 0..PORT_COUNT {
        let attempt = TRIED.fetch_add(1, Ordering::Relaxed);
        let port = FIRST_PORT + u16::try_from((start + attempt) % PORT_COUNT).unwrap_or_default();
        let Ok(reservation) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)) else {
            continue;
        };
        if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            let mut all = RESERVATIONS.lock().unwrap_or_else(PoisonError::into_inner);
            all.push(reservation);
            return listener.local_addr();
        }
    }
    Err(std::io::ErrorKind::AddrInUse.into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn reserved_ports_are_unique_and_bindable() {
        let ports: BTreeSet<_> = (0..50).map(|_| reserve_loopback_port().unwrap()).collect();
        assert_eq!(ports.len(), 50);
        for port in ports {
            assert!(UdpSocket::bind(port).is_err(), "another process takes it");
            assert!(TcpListener::bind(port).is_ok(), "a server has no place");
        }
    }
}
