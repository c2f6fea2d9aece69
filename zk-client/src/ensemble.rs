//! The servers that a client knows: the present list, another one at run time, and the ensemble's own list in `/zookeeper/config`.
//!
//! What a new list does to the connection is decided in `core::rebalance`.

use std::net::IpAddr;
use std::time::Duration;

use zk_proto::SessionId;

use crate::client::{Client, WeakClient};
use crate::driver::mailbox::Control;
use crate::error::Error;
use crate::hosts::{ConnectString, Host, HostsError};
use crate::ops::CONFIG_PATH;

/// Before the ensemble's configuration is asked for again, if a server did not give it.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Client {
    /// The servers that this client knows now: those of the connect string, or of the last [`update_hosts`](Self::update_hosts), or with
    /// [`follow_ensemble`](crate::ClientBuilder::follow_ensemble) the members of the ensemble.
    #[doc(alias("getCurrentConnectionString", "getConnectionString"))]
    pub fn hosts(&self) -> Vec<Host> {
        self.servers().current().to_vec()
    }

    /// Replaces the list of servers, when members have joined the ensemble or left it. The session goes on.
    ///
    /// If every client of the ensemble is told the same list, they are spread evenly over the new servers afterwards, and no more of them move than
    /// have to; this is the rule of ZooKeeper's own clients. A client that moves lets its server answer what was sent, and connects to another one of
    /// the list. For this moment the session is [`Suspended`](crate::SessionState::Suspended). Its requests wait, and none fails unless the old
    /// server does not answer within a second.
    ///
    /// `hosts` is a connect string. It needs no chroot. One that it has must be the client's own, since paths do not change.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let hosts = server.connect_string();
    /// // `hosts` is a connect string, such as "zk2:2181,zk3:2181,zk4:2181".
    /// client.update_hosts(hosts)?;
    /// assert_eq!(client.hosts().len(), 1);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// [`BadHosts`](crate::ErrorKind::BadHosts): the connect string is malformed, or has another chroot. Nothing has changed then.
    #[doc(alias("updateServerList", "setConnectionString", "set_hosts"))]
    pub fn update_hosts(&self, hosts: impl AsRef<str>) -> Result<(), Error> {
        let parsed = ConnectString::parse(hosts.as_ref()).map_err(Error::bad_hosts)?;
        let chroot = self.view().chroot();
        if !parsed.chroot.as_path().is_root() && parsed.chroot.as_str() != chroot {
            let error = HostsError::ChrootMismatch(parsed.chroot.to_string(), chroot.to_owned());
            return Err(Error::bad_hosts(error));
        }
        self.replace_hosts(parsed.hosts);
        Ok(())
    }

    fn replace_hosts(&self, mut hosts: Vec<Host>) {
        // One that is named twice is not two servers.
        for index in (1..hosts.len()).rev() {
            if hosts[..index].contains(&hosts[index]) {
                hosts.remove(index);
            }
        }
        self.servers().replace(hosts, |hosts| {
            let names: Vec<_> = hosts.iter().map(Host::to_string).collect();
            tracing::info!(hosts = names.join(","), "another list of servers");
            // A client that is over has no servers.
            let _ = self.control().send(Control::UpdateHosts(hosts));
        });
    }
}

impl Host {
    /// The addresses for clients in an ensemble's configuration, as [`get_config`](Client::get_config) returns it: for each member
    /// `server.1=host:2888:3888:participant;clientHost:2181`. A member that names none for clients is passed over.
    ///
    /// There is none at all if a member stands there as `0.0.0.0`, as many write it into the file of that member itself. Its clients know a better name,
    /// and would leave it for whatever runs on their own host.
    ///
    /// ```
    /// let hosts = zk_client::Host::from_ensemble_config("server.1=zk1:2888:3888:participant;0.0.0.0:2181\nversion=0");
    /// assert_eq!(hosts[0].to_string(), "zk1:2181");
    /// ```
    #[must_use]
    #[doc(alias("getClientConfigStr", "configToConnectionString"))]
    pub fn from_ensemble_config(config: &str) -> Vec<Self> {
        let members = config.lines().filter_map(|line| {
            let (key, member) = line.split_once('=')?;
            key.trim().strip_prefix("server.")?;
            let (addresses, client) = member.split_once(';')?;
            // A port alone stands for all addresses of the member.
            let (name, port) = match client.trim().rsplit_once(':') {
                Some((name, port)) => (name, port),
                None => ("0.0.0.0", client.trim()),
            };
            let port = port.parse().ok().filter(|port| *port != 0)?;
            let name = strip_brackets(name);
            let name = if is_wildcard(name) {
                member_host(addresses)?
            } else {
                name
            };
            (!name.is_empty()).then(|| Self {
                name: name.to_owned(),
                port,
            })
        });
        let hosts: Vec<_> = members.collect();
        match hosts.iter().any(|host| is_wildcard(&host.name)) {
            true => Vec::new(),
            false => hosts,
        }
    }
}

/// Whether it stands for all addresses of a host.
fn is_wildcard(name: &str) -> bool {
    let address = name.parse();
    address.is_ok_and(|address: IpAddr| address.is_unspecified())
}

/// The number of a configuration. Without reconfiguration all have 0.
fn version(config: &str) -> u64 {
    let version = config
        .lines()
        .find_map(|line| line.strip_prefix("version="));
    let version = version.map(|version| u64::from_str_radix(version.trim(), 16));
    version.and_then(Result::ok).unwrap_or_default()
}

/// What members have said in a session.
///
/// Without reconfiguration each has its own list, and may know itself, or others, by other names than they do. Whoever took each list would be sent
/// from one member to the next for ever.
#[derive(Default)]
struct SeenConfigs {
    session: SessionId,
    version: u64,
    lists: Vec<Vec<Host>>,
}

impl SeenConfigs {
    /// Whether this list is not older than the last one, and was not taken before.
    fn insert(&mut self, session: SessionId, version: u64, hosts: &[Host]) -> bool {
        if session != self.session || version > self.version {
            *self = Self {
                session,
                version,
                lists: Vec::new(),
            };
        }
        let is_new = version == self.version && !self.lists.iter().any(|list| list == hosts);
        if is_new {
            self.lists.push(hosts.to_vec());
        }
        is_new
    }
}

/// The name before the ports of the first address.
fn member_host(addresses: &str) -> Option<&str> {
    let first = addresses.split('|').next()?.trim();
    match first.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => first.split(':').next(),
    }
}

/// Without the brackets of an IPv6 address.
fn strip_brackets(name: &str) -> &str {
    let inner = name
        .strip_prefix('[')
        .and_then(|name| name.strip_suffix(']'));
    inner.unwrap_or(name)
}

/// Gives the client the list of servers that the ensemble has, now and when it changes. Ends with the client.
///
/// It reads again after each connection: the members of an ensemble without reconfiguration have each their own configuration, which changes when they
/// are restarted, and no watch tells of that.
pub(crate) async fn follow(client: WeakClient) {
    let mut seen = SeenConfigs::default();
    loop {
        let Some(mut states) = client.upgrade().map(|client| client.state_changes()) else {
            return;
        };
        // Without a strong handle: the last one ends the client.
        let connected = states.wait_for(|state| state.is_connected()).await;
        let (Some(_), Some(strong)) = (connected, client.upgrade()) else {
            return;
        };
        let read = tokio::select! {
            biased;
            // This handle sees the whole tree, whatever the chroot.
            read = strong.get_data(CONFIG_PATH).watch().send() => read,
            // Whoever lets the client go meanwhile must not wait for the next connection.
            _ = states.wait_for(|state| !state.is_connected()) => continue,
        };
        let changed = match read {
            Ok((config, changed)) => {
                let config = String::from_utf8_lossy(&config.data);
                let hosts = Host::from_ensemble_config(&config);
                if hosts.is_empty() {
                    tracing::debug!("the ensemble's configuration names no addresses for clients");
                } else if seen.insert(strong.session_id(), version(&config), &hosts) {
                    strong.replace_hosts(hosts);
                }
                changed
            }
            Err(error) if error.is_transient() => {
                drop(strong);
                // It may be busy.
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            Err(error) => {
                strong.report_background_error(
                    "the ensemble's configuration cannot be followed",
                    error,
                );
                return;
            }
        };
        drop(strong);
        tokio::select! {
            biased;
            _ = changed => {}
            _ = states.wait_for(|state| !state.is_connected()) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_client_addresses_from_ensemble_config() {
        for (config, expected) in [
            (
                "server.1=a:2888:3888:participant;10.0.0.1:2181\nserver.2=b:2888:3888:observer;zk2:2182\nversion=0",
                "10.0.0.1:2181 zk2:2182",
            ),
            // All addresses of the member: the others know it by this one.
            ("server.1=a:2888:3888:participant;0.0.0.0:2181", "a:2181"),
            ("server.1=a:2888:3888|b:2888:3888;2181", "a:2181"),
            (
                "server.1=[fe80::1]:2888:3888:participant;[::]:2181\nserver.2=a:1:2;[::1]:5",
                "[fe80::1]:2181 [::1]:5",
            ),
            ("server.1=a:1:2;[0:0:0:0:0:0:0:0]:7", "a:7"),
            // The file of the first member itself.
            ("server.1=0.0.0.0:1:2;2181\nserver.2=b:1:2;2181", ""),
            // None for clients, or none at all.
            ("server.1=a:2888:3888:participant\nversion=0", ""),
            ("server.1=a:1:2;x:0\nserver.2=a:1:2;\ngroup.1=1:2;3", ""),
            ("", ""),
        ] {
            let hosts: Vec<_> = Host::from_ensemble_config(config)
                .iter()
                .map(Host::to_string)
                .collect();
            assert_eq!(hosts.join(" "), expected, "{config}");
        }
    }

    #[test]
    fn conflicting_configs_are_each_applied_once() {
        let config = "server.1=a:1:2;3\nversion=10000000a";
        assert_eq!((version(config), version("")), (0x1_0000_000a, 0));
        let (mut seen, one, other) = (SeenConfigs::default(), SessionId(1), SessionId(2));
        let list = |names: &str| {
            let hosts = names.split(',').map(|name| Host {
                name: name.to_owned(),
                port: 1,
            });
            hosts.collect::<Vec<_>>()
        };
        for (session, version, names, is_new) in [
            (one, 0, "a,b", true),
            (one, 0, "a,c", true),
            (one, 0, "a,b", false),
            (one, 0, "a,c", false),
            // With reconfiguration there is a latest one, which not every member has at once.
            (one, 7, "a,b", true),
            (one, 0, "a,d", false),
            (one, 8, "a,d", true),
            (one, 7, "a,b", false),
            // The ensemble may have been made anew.
            (other, 0, "a,b", true),
        ] {
            let inserted = seen.insert(session, version, &list(names));
            assert_eq!(inserted, is_new, "{version} {names}");
        }
    }
}
