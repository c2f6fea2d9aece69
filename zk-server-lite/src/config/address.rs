//! Resolution of the hosts in a configuration.
//!
//! An IPv6 address may name its interface, as in `fe80::1%eth0`. An `IpAddr` cannot hold that zone,
//! so a resolved host is a `SocketAddr`.

use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs};

/// Resolves a host name or IP address, which may be enclosed in brackets. This can block.
pub(crate) fn resolve_host(host: &str, port: u16) -> Option<SocketAddr> {
    let host = host.trim().trim_start_matches('[').trim_end_matches(']');
    let mut addresses = (without_redundant_zone(host), port)
        .to_socket_addrs()
        .ok()?;
    addresses.next()
}

/// Removes the zone from an IPv6 address that is not link-local, such as `::1%lo`.
///
/// The zone has no effect there. Java accepts and prints it, but glibc's resolver rejects it.
pub(crate) fn without_redundant_zone(host: &str) -> &str {
    let Some((address, _zone)) = host.split_once('%') else {
        return host;
    };
    match address.parse::<Ipv6Addr>() {
        Ok(ip) if !ip.is_unicast_link_local() => address,
        _ => host,
    }
}

/// Returns `address` with another port. It keeps its zone.
pub(crate) fn with_port(mut address: SocketAddr, port: u16) -> SocketAddr {
    address.set_port(port);
    address
}
