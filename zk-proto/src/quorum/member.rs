//! The `server.N` line of a configuration.

use std::fmt;
use std::net::IpAddr;

use super::ServerId;

/// The longest valid DNS name.
const MAX_HOST_BYTES: usize = 253;

/// The addresses and role of one ensemble member, from its `server.N` line.
///
/// It displays as the value of that line.
///
/// ```
/// # use zk_proto::quorum::MemberConfig;
/// let member = MemberConfig::parse(4, "zk4:2888:3888;2181").expect("the line is valid");
/// assert_eq!(member.to_string(), "zk4:2888:3888:participant;0.0.0.0:2181");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberConfig {
    /// The member's server id.
    pub id: ServerId,
    /// The member's host name or IP address. IPv6 addresses are stored without brackets.
    pub host: String,
    /// The port that learners connect to when this member is the leader.
    pub quorum_port: u16,
    /// The port used for leader election.
    pub election_port: u16,
    /// Whether the member is a non-voting observer.
    pub is_observer: bool,
    /// The host and port for plaintext clients, which follow the first `;`. The host defaults to
    /// `0.0.0.0`.
    pub client_address: Option<(String, u16)>,
    /// The same for TLS clients, after the second `;`. ZooKeeper 3.10 added this field.
    pub secure_client_address: Option<(String, u16)>,
}

impl MemberConfig {
    /// The syntax that [`parse`](Self::parse) accepts.
    pub const FORMAT: &str =
        "host:port:port[:participant|observer][;[[host:]port][;[host:]securePort]]";

    /// Parses the value of the line `server.{id}`, or returns `None` if it is malformed.
    ///
    /// Of several addresses separated by `|`, only the first is kept.
    #[must_use]
    pub fn parse(id: i64, value: &str) -> Option<Self> {
        let mut fields = value.trim_end_matches(';').split(';');
        let addresses = fields.next()?;
        let mut next_client_address = || match fields.next() {
            None | Some("") => Some(None),
            Some(field) => parse_client_address(field).map(Some),
        };
        let client_address = next_client_address()?;
        let secure_client_address = next_client_address()?;
        if fields.next().is_some() {
            return None;
        }
        let mut member = None;
        for address in addresses.split('|') {
            let (host, rest) = split_host(address)?;
            let parts: Vec<_> = rest.split(':').collect();
            let [quorum_port, election_port, role @ ..] = &parts[..] else {
                return None;
            };
            let parsed = Self {
                id: ServerId(id),
                host: check_host(host)?,
                quorum_port: quorum_port.parse().ok()?,
                election_port: election_port.parse().ok()?,
                is_observer: match role {
                    [] => false,
                    [role] if role.eq_ignore_ascii_case("participant") => false,
                    [role] if role.eq_ignore_ascii_case("observer") => true,
                    _ => return None,
                },
                client_address: client_address.clone(),
                secure_client_address: secure_client_address.clone(),
            };
            let is_observer = parsed.is_observer;
            member.get_or_insert(parsed).is_observer = is_observer;
        }
        member
    }

    /// Creates a voter on the loopback address without ports, for transports that need none.
    #[must_use]
    pub fn without_ports(id: ServerId) -> Self {
        Self {
            id,
            host: "127.0.0.1".to_owned(),
            quorum_port: 0,
            election_port: 0,
            is_observer: false,
            client_address: None,
            secure_client_address: None,
        }
    }

    /// Returns whether the line has a plaintext or a secure client address.
    #[must_use]
    pub fn has_client_address(&self) -> bool {
        self.client_address.is_some() || self.secure_client_address.is_some()
    }

    /// Returns the `host:port` of the quorum port.
    #[must_use]
    pub fn quorum_address(&self) -> String {
        join_host(&self.host, self.quorum_port)
    }

    /// Returns the `host:port` of the election port.
    #[must_use]
    pub fn election_address(&self) -> String {
        join_host(&self.host, self.election_port)
    }

    /// Returns whether the host is a wildcard address, which peers cannot connect to.
    #[must_use]
    pub fn has_wildcard_host(&self) -> bool {
        is_wildcard(&self.host)
    }

    /// Returns the addresses in this line, other than those with port 0.
    fn addresses(&self) -> impl Iterator<Item = (&str, u16)> {
        let client = self
            .client_address
            .iter()
            .chain(&self.secure_client_address)
            .map(|(host, port)| (&**host, *port));
        let peers = [self.quorum_port, self.election_port].map(|port| (&*self.host, port));
        client.chain(peers).filter(|(_, port)| *port != 0)
    }

    /// Returns whether the two lines have a common address. As in Apache ZooKeeper, wildcard and
    /// loopback addresses do not count.
    #[must_use]
    pub fn shares_remote_address_with(&self, other: &Self) -> bool {
        let is_loopback = |host: &str| {
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        };
        self.addresses()
            .filter(|(host, _)| !is_wildcard(host) && !is_loopback(host))
            .any(|address| {
                other
                    .addresses()
                    .any(|other_address| other_address == address)
            })
    }

    /// Returns why this line may not work in a configuration with `members`, which include it.
    #[must_use]
    pub fn warning(&self, members: &[Self]) -> Option<&'static str> {
        let ports: Vec<_> = members
            .iter()
            .filter(|member| member.host == self.host)
            .flat_map(Self::addresses)
            .map(|(_, port)| port)
            .collect();
        let is_reused = |(_, port)| ports.iter().filter(|other| **other == port).count() > 1;
        if self.has_wildcard_host() {
            Some("has a wildcard host, which only members on the same machine can reach")
        } else if (self.quorum_port == 0) != (self.election_port == 0) {
            Some("has port 0, which no member can reach")
        } else {
            self.addresses()
                .any(is_reused)
                .then_some("has a port that its host uses twice")
        }
    }
}

impl fmt::Display for MemberConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = if self.is_observer {
            "observer"
        } else {
            "participant"
        };
        write!(f, "{}:{}:{role}", self.quorum_address(), self.election_port)?;
        if self.has_client_address() {
            f.write_str(";")?;
        }
        if let Some((host, port)) = &self.client_address {
            f.write_str(&join_host(host, *port))?;
        }
        if let Some((host, port)) = &self.secure_client_address {
            write!(f, ";{}", join_host(host, *port))?;
        }
        Ok(())
    }
}

/// Parses `host:port`, or a bare port, which stands for all interfaces.
fn parse_client_address(text: &str) -> Option<(String, u16)> {
    let (host, port) = split_host(text).unwrap_or(("0.0.0.0", text));
    Some((check_host(host)?, port.trim().parse().ok()?))
}

fn is_wildcard(host: &str) -> bool {
    host.chars().all(|ch| matches!(ch, '0' | '.' | ':'))
}

/// Rejects a host that could change the meaning of the files and packets that it is written to.
fn check_host(host: &str) -> Option<String> {
    let is_valid = |ch: char| ch.is_ascii_alphanumeric() || ".-_:%".contains(ch);
    (host.len() <= MAX_HOST_BYTES && host.chars().all(is_valid)).then(|| host.to_owned())
}

/// Splits `text` into the host and the rest of the address. The host may be enclosed in brackets.
fn split_host(text: &str) -> Option<(&str, &str)> {
    match text.trim().strip_prefix('[') {
        Some(rest) => rest.split_once("]:"),
        None => text.trim().split_once(':'),
    }
}

/// Formats `host:port`, with brackets around an IPv6 address.
pub fn join_host(host: &str, port: u16) -> String {
    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_addresses_display_as_in_apache_zookeeper() {
        for (fields, expected) in [
            ("", ""),
            (";;", ""),
            (";2181;", ";0.0.0.0:2181"),
            (";2181;2281", ";0.0.0.0:2181;0.0.0.0:2281"),
            (";b:2181;[::1]:2281", ";b:2181;[::1]:2281"),
            (";;2281", ";;0.0.0.0:2281"),
            (";;c:2281", ";;c:2281"),
        ] {
            let member = MemberConfig::parse(1, &format!("a:1:2{fields}")).unwrap();
            let text = member.to_string();
            assert_eq!(text, format!("a:1:2:participant{expected}"));
            assert_eq!(MemberConfig::parse(1, &text), Some(member));
        }
    }

    #[test]
    fn malformed_or_additional_field_is_rejected() {
        for fields in [";2181;x", ";;c:70000", ";2181;c/d:2281", ";2181;2281;2381"] {
            let line = format!("a:1:2{fields}");
            assert_eq!(MemberConfig::parse(1, &line), None, "{line}");
        }
    }

    #[test]
    fn secure_address_can_collide_with_another_member() {
        let parse = |id, line| MemberConfig::parse(id, line).unwrap();
        let secure = parse(1, "a:1:2;;c:2281");
        assert!(secure.shares_remote_address_with(&parse(2, "b:1:2;c:2281")));
        assert!(!secure.shares_remote_address_with(&parse(2, "b:1:2;;b:2281")));
    }
}
