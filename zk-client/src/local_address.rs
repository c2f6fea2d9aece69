//! Looks up this host's IP address, which recipes store in their nodes by default.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::OnceLock;

/// Returns this host's outbound IP address, or the loopback address if there is no network.
///
/// This is the source address of the default route, preferring IPv4. As in Curator, it is looked up
/// only once.
#[doc(alias = "getLocalAddress")]
pub fn local_address() -> IpAddr {
    // Every lock acquisition needs the address, and a lookup takes five system calls.
    static CACHED: OnceLock<IpAddr> = OnceLock::new();
    match CACHED.get().copied().or_else(outbound_address) {
        Some(address) => *CACHED.get_or_init(|| address),
        // Don't cache the fallback, because the network may come up later.
        None => Ipv4Addr::LOCALHOST.into(),
    }
}

/// Returns the source address that the routing table selects for outbound traffic.
fn outbound_address() -> Option<IpAddr> {
    // Connecting a UDP socket only consults the routing table and sends nothing. The targets are
    // addresses reserved for documentation.
    let v4 = || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
        socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9)).ok()?;
        socket.local_addr().ok()
    };
    let v6 = || {
        let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).ok()?;
        socket
            .connect((Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), 9))
            .ok()?;
        socket.local_addr().ok()
    };
    v4().or_else(v6).map(|address| address.ip())
}
