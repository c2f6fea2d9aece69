//! The forms of an instance's address. This module performs no I/O.

use std::net::{IpAddr, Ipv6Addr};

/// Returns the host name or IP address in `address`, in the form that a resolver accepts.
pub(super) fn host(address: &str) -> Option<String> {
    // Java prints an `InetAddress` as `name/ip`, where either part can be missing.
    // A socket address repeats the port, which the instance stores separately.
    let address = match address.trim().rsplit_once(':') {
        Some((host, port))
            if port.parse::<u16>().is_ok() && (host.ends_with(']') || !host.contains(':')) =>
        {
            host
        }
        _ => address.trim(),
    };
    let address = match address.split_once('/') {
        Some((name, "" | "<unresolved>")) => name,
        Some((_, ip)) if is_ipv6(unbracketed(ip).unwrap_or(ip)) => ip,
        Some((_, ip)) if ip.parse::<IpAddr>().is_ok() => ip,
        _ => address,
    };
    let host = match unbracketed(address) {
        // A URI escapes the `%` before a zone id. On its own, `%25` is zone 25.
        Some(ip) if !ip.ends_with("%25") => ip.replacen("%25", "%", 1),
        ip => ip.unwrap_or(address).to_owned(),
    };
    (!host.is_empty()).then_some(host)
}

/// Returns a [`host`] in the form that it takes in a URI (RFC 3986 and RFC 6874).
pub(super) fn uri_host(host: &str) -> String {
    if is_ipv6(host) {
        format!("[{}]", host.replacen('%', "%25", 1))
    } else {
        host.to_owned()
    }
}

fn unbracketed(address: &str) -> Option<&str> {
    address.strip_prefix('[')?.strip_suffix(']')
}

fn is_ipv6(host: &str) -> bool {
    let ip = host.split_once('%').map_or(host, |(ip, _zone)| ip);
    ip.parse::<Ipv6Addr>().is_ok()
}

#[cfg(test)]
mod tests {
    use crate::discovery::{ServiceInstance, UriSpec};

    fn at(address: &str, ports: [Option<u16>; 2], template: &str) -> ServiceInstance {
        let instance = ServiceInstance::builder("web").address(address);
        let mut instance = instance.uri_spec(UriSpec::new(template).unwrap()).build();
        [instance.port, instance.ssl_port] = ports;
        instance
    }

    #[test]
    fn every_form_of_address_gives_a_valid_host_and_uri() {
        for (address, host, in_uri) in [
            ("10.0.0.7", "10.0.0.7", "10.0.0.7"),
            (
                "web-1.example.com.",
                "web-1.example.com.",
                "web-1.example.com.",
            ),
            ("::1", "::1", "[::1]"),
            ("[::1]", "::1", "[::1]"),
            ("::ffff:10.0.0.7", "::ffff:10.0.0.7", "[::ffff:10.0.0.7]"),
            ("fe80::1%eth0", "fe80::1%eth0", "[fe80::1%25eth0]"),
            ("[fe80::1%eth0]", "fe80::1%eth0", "[fe80::1%25eth0]"),
            ("[fe80::1%25eth0]", "fe80::1%eth0", "[fe80::1%25eth0]"),
            ("fe80::1%251", "fe80::1%251", "[fe80::1%25251]"),
            ("[fe80::1%25]", "fe80::1%25", "[fe80::1%2525]"),
            // Java's forms.
            ("0:0:0:0:0:0:0:1", "0:0:0:0:0:0:0:1", "[0:0:0:0:0:0:0:1]"),
            ("10.0.0.7:80", "10.0.0.7", "10.0.0.7"),
            ("web-1/[::1]:80", "::1", "[::1]"),
            ("/10.0.0.7", "10.0.0.7", "10.0.0.7"),
            ("web-1/10.0.0.7", "10.0.0.7", "10.0.0.7"),
            ("web-1/<unresolved>", "web-1", "web-1"),
            ("web-1/[::1]", "::1", "[::1]"),
            ("/fe80::1%2", "fe80::1%2", "[fe80::1%252]"),
            // Anything else is the application's business.
            ("/run/web.sock", "/run/web.sock", "/run/web.sock"),
        ] {
            let uri = |template| at(address, [Some(80), None], template).uri().unwrap();
            let instance = at(address, [Some(80), Some(443)], "");
            assert_eq!(instance.host().unwrap(), host);
            assert_eq!(instance.authority().unwrap(), format!("{in_uri}:80"));
            assert_eq!(instance.ssl_authority().unwrap(), format!("{in_uri}:443"));
            assert_eq!(
                uri("{scheme}://{address}:{port}"),
                format!("http://{in_uri}:80")
            );
            assert_eq!(
                uri("http://[{address}]:{port}"),
                format!("http://{in_uri}:80")
            );
            assert_eq!(uri("ftp://me@{address}/"), format!("ftp://me@{in_uri}/"));
            assert_eq!(uri("{address}:{port}"), format!("{in_uri}:80"));
            assert_eq!(uri("db:?host={address}"), format!("db:?host={host}"));
        }
    }

    #[test]
    fn uri_handles_missing_ports_and_addresses() {
        let (plain, ssl) = (Some(80), Some(443));
        for (ports, template, uri) in [
            ([None, None], "{scheme}://{address}:{port}/a", "http://h/a"),
            ([None, ssl], "{scheme}://{address}:{port}", "https://h:443"),
            (
                [plain, None],
                "{scheme}://{address}:{ssl-port}",
                "http://h:80",
            ),
            (
                [plain, ssl],
                "{scheme}://{address}:{ssl-port}",
                "https://h:443",
            ),
            ([None, ssl], "http://{address}:{port}", "http://h"),
            ([plain, None], "https://{address}:{ssl-port}", "https://h"),
        ] {
            assert_eq!(at("h", ports, template).uri().unwrap(), uri);
        }
        let no_address = at("", [plain, ssl], "http://{address}:{port}");
        assert_eq!((no_address.uri(), no_address.authority()), (None, None));
        let custom = |name: &str| (name == "address").then(|| "::1".to_owned());
        assert_eq!(no_address.uri_with(custom).unwrap(), "http://[::1]:80");
        assert_eq!(at("h", [None, ssl], "").authority(), None);
    }
}
