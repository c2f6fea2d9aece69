//! Looks up this host's IP address, which recipes store in their nodes by default.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::OnceLock;

use bytes::Bytes;

/// Returns this host's outbound IP address as text, or the loopback address if there is no network.
///
/// Curator uses this address as the default node data, so that operators can see which host owns a
/// lock node. Every lock acquisition needs the address, and a lookup takes five system calls. The
/// result is therefore cached, as it is in Curator.
pub(crate) fn local_address() -> Bytes {
    static CACHED: OnceLock<Bytes> = OnceLock::new();
    if let Some(cached) = CACHED.get() {
        return cached.clone();
    }
    match outbound_address() {
        Some(address) => CACHED.get_or_init(|| address.to_string().into()).clone(),
        // Don't cache the fallback, because the network may come up later.
        None => Bytes::from(IpAddr::V4(Ipv4Addr::LOCALHOST).to_string()),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_payload_is_ip_address() {
        let address = local_address();
        let text = std::str::from_utf8(&address).expect("the address is valid UTF-8");
        assert!(text.parse::<IpAddr>().is_ok());
        assert_eq!(
            local_address(),
            address,
            "repeated lookups must return the same address"
        );
    }
}
