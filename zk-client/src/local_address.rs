//! The address by which this host is known to others: what recipes put into nodes whose content nobody asked for.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::OnceLock;

use bytes::Bytes;

/// The local address as text: Curator's default payload, by which an operator sees whose a lock node is.
///
/// The address from which this host would reach others, without sending anything; the loopback address on a host
/// without a network. Found once, as with Curator: it costs five system calls, and every acquire of a lock asks.
pub(crate) fn local_address() -> Bytes {
    static CACHED: OnceLock<Bytes> = OnceLock::new();
    if let Some(cached) = CACHED.get() {
        return cached.clone();
    }
    match outbound_address() {
        Some(address) => CACHED.get_or_init(|| address.to_string().into()).clone(),
        // The network may come up later: not remembered.
        None => Bytes::from(IpAddr::V4(Ipv4Addr::LOCALHOST).to_string()),
    }
}

/// The address that the routing table gives this host.
fn outbound_address() -> Option<IpAddr> {
    // Connecting a datagram socket only asks the routing table. The targets are documentation addresses.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_payload_is_ip_address() {
        let address = local_address();
        let text = std::str::from_utf8(&address).expect("text");
        assert!(text.parse::<IpAddr>().is_ok());
        assert_eq!(local_address(), address, "found once");
    }
}
