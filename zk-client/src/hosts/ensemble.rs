//! Support for updating the server list, either manually or by watching `/zookeeper/config`.
//!
//! `core::rebalance` decides whether the client moves to another server after an update.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use zk_proto::SessionId;
use zk_proto::quorum::MemberConfig;

use crate::__private::ClientExt as _;
use crate::client::{Client, WeakClient};
use crate::driver::mailbox::Control;
use crate::error::Error;
use crate::hosts::{ConnectString, Host, HostsError};
use crate::ops::CONFIG_PATH;
use crate::retry::{BoundedExponentialBackoff, RetryPolicy as _};

/// The limits of the backoff after a failed read of the ensemble configuration.
const BASE_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

impl Client {
    /// Returns the current server list.
    ///
    /// The list initially comes from the connect string. Calling
    /// [`update_hosts`](Self::update_hosts) replaces it. If
    /// [`follow_ensemble`](crate::ClientBuilder::follow_ensemble) is enabled, the client also
    /// updates the list from the ensemble configuration.
    #[doc(alias("getCurrentConnectionString", "getConnectionString"))]
    pub fn hosts(&self) -> Vec<Host> {
        self.shared().servers.lock().to_vec()
    }

    /// Replaces the server list without ending the session.
    ///
    /// Call this when servers join or leave the ensemble. The client uses the same rebalancing
    /// algorithm as Apache ZooKeeper's clients. If all clients receive the same list, they end up
    /// evenly distributed across the servers, and as few clients as possible switch servers.
    ///
    /// If the client has to switch servers, it first waits for its in-flight requests to complete.
    /// The session is briefly [`Suspended`](crate::SessionState::Suspended). New requests wait for
    /// the new connection. No request fails unless the old server stops responding.
    ///
    /// `hosts` is a connect string. The chroot may be omitted; if present, it must match the
    /// client's chroot, which cannot change.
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
    /// Returns [`BadHosts`](crate::ErrorKind::BadHosts) if the connect string is malformed or has a
    /// different chroot. The server list is left unchanged.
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
        // Remove duplicates, keeping the first occurrence.
        for index in (1..hosts.len()).rev() {
            if hosts[..index].contains(&hosts[index]) {
                hosts.remove(index);
            }
        }
        // Keep the lock until the update is sent, so that concurrent updates arrive in order.
        let mut current = self.shared().servers.lock();
        // Compare as sets; the order is irrelevant.
        if hosts.len() == current.len() && hosts.iter().all(|host| current.contains(host)) {
            return;
        }
        *current = hosts.into();
        let names: Vec<_> = current.iter().map(Host::to_string).collect();
        tracing::info!(hosts = names.join(","), "server list updated");
        let update = Control::UpdateHosts(Arc::clone(&current));
        // Fails only if the client is closed.
        let _ = self.shared().control.send(update);
    }
}

impl Host {
    /// Extracts the plaintext client addresses from an ensemble configuration.
    ///
    /// `config` is the text returned by [`get_config`](Client::get_config). It contains one line
    /// per server, such as `server.1=host:2888:3888:participant;clientHost:2181`. Servers without a
    /// plaintext address are skipped.
    ///
    /// Returns an empty list if `0.0.0.0` is the only address given for one of the servers. Servers
    /// often list themselves this way in their own configuration files. A client that used this
    /// address would connect to its own host instead of the server. The list is also empty if a
    /// server's line cannot be parsed.
    ///
    /// ```
    /// let config = "server.1=zk1:2888:3888:participant;0.0.0.0:2181\nversion=0";
    /// let hosts = zk_client::Host::from_ensemble_config(config);
    /// assert_eq!(hosts[0].to_string(), "zk1:2181");
    /// ```
    #[must_use]
    #[doc(alias("getClientConfigStr", "configToConnectionString"))]
    pub fn from_ensemble_config(config: &str) -> Vec<Self> {
        let addresses = client_addresses(config, |member| &member.client_address);
        addresses.into_iter().flatten().flatten().collect()
    }

    /// Like [`from_ensemble_config`](Self::from_ensemble_config), for the addresses that require
    /// TLS. Since ZooKeeper 3.10, they can follow a second `;`.
    ///
    /// Returns an empty list unless every server has a secure address. A server without one may
    /// still accept TLS, on a port that only its `zoo.cfg` names.
    ///
    /// ```
    /// let config = "server.1=zk1:2888:3888:participant;;0.0.0.0:2281\nversion=0";
    /// let hosts = zk_client::Host::secure_from_ensemble_config(config);
    /// assert_eq!(hosts[0].to_string(), "zk1:2281");
    /// ```
    #[must_use]
    pub fn secure_from_ensemble_config(config: &str) -> Vec<Self> {
        let addresses = client_addresses(config, |member| &member.secure_client_address);
        let hosts = addresses.and_then(|addresses| addresses.into_iter().collect());
        hosts.unwrap_or_default()
    }
}

/// Returns one `field` of each server, or `None` if a line is malformed or has no usable host.
fn client_addresses(
    config: &str,
    field: fn(&MemberConfig) -> &Option<(String, u16)>,
) -> Option<Vec<Option<Host>>> {
    let mut hosts = Vec::new();
    for (key, line) in config.lines().filter_map(|line| line.split_once('=')) {
        let Some(id) = key.trim().strip_prefix("server.") else {
            continue;
        };
        let member = MemberConfig::parse(id.parse().ok()?, line.trim())?;
        let Some((name, port @ 1..)) = field(&member) else {
            hosts.push(None);
            continue;
        };
        // A server that listens on all interfaces can be reached at the host that its peers use.
        let mut names = [name, &member.host].into_iter();
        let name = names.find(|name| !name.is_empty() && !is_wildcard(name))?;
        hosts.push(Some(Host {
            name: name.clone(),
            port: *port,
        }));
    }
    Some(hosts)
}

fn is_wildcard(name: &str) -> bool {
    let address = name.parse();
    address.is_ok_and(|address: IpAddr| address.is_unspecified())
}

/// Returns the configuration version, which is always 0 without dynamic reconfiguration.
fn version(config: &str) -> u64 {
    let version = config
        .lines()
        .find_map(|line| line.strip_prefix("version="));
    let version = version.map(|version| u64::from_str_radix(version.trim(), 16));
    version.and_then(Result::ok).unwrap_or_default()
}

/// Tracks which server lists the client has already applied in the current session.
///
/// Without dynamic reconfiguration, each server has its own configuration, and these configurations
/// may use different names for the same server. If the client applied every list that it read, it
/// could keep switching servers forever.
#[derive(Default)]
struct SeenConfigs {
    session: SessionId,
    version: u64,
    lists: Vec<Vec<Host>>,
}

impl SeenConfigs {
    /// Records a server list as applied. Returns false if the list was already applied or its
    /// configuration version is outdated.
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

/// Keeps the client's server list in sync with the ensemble configuration until the client closes.
///
/// The configuration is reread after every reconnect. Without dynamic reconfiguration, each server
/// has its own copy, which can change on restart without triggering a watch.
pub(crate) async fn follow(client: WeakClient, uses_tls: bool) {
    let mut has_warned = false;
    let mut seen = SeenConfigs::default();
    let backoff = BoundedExponentialBackoff::new(BASE_BACKOFF, MAX_BACKOFF, u32::MAX);
    let mut failures = 0u32;
    while let Some((mut states, strong)) = client.connected().await {
        let read = tokio::select! {
            biased;
            // A `Client` upgraded from a `WeakClient` has no chroot, so `CONFIG_PATH` can be used
            // as is.
            read = strong.get_data(CONFIG_PATH).watch().send() => read,
            // Drop the `Client` when the connection is lost. Otherwise, this task would keep the
            // client alive until it reconnects.
            _ = states.wait_for(|state| !state.is_connected()) => continue,
        };
        let changed = match read {
            Ok((config, changed)) => {
                let config = String::from_utf8_lossy(&config.data);
                let hosts = if uses_tls {
                    Host::secure_from_ensemble_config(&config)
                } else {
                    Host::from_ensemble_config(&config)
                };
                // A standalone server has an empty configuration.
                if hosts.is_empty() && uses_tls && !config.is_empty() && !has_warned {
                    has_warned = true;
                    tracing::warn!(
                        "keeping the server list despite follow_ensemble, because this client uses \
                         TLS and not every server.N line has a secure address; list all servers in \
                         the connect string"
                    );
                } else if hosts.is_empty() {
                    tracing::debug!(
                        "ensemble configuration has no usable client addresses; keeping the \
                         current server list"
                    );
                } else if seen.insert(strong.session_id(), version(&config), &hosts) {
                    strong.replace_hosts(hosts);
                }
                failures = 0;
                changed
            }
            Err(error) => {
                let delay = backoff.delay(failures, Duration::ZERO);
                failures = failures.saturating_add(1);
                if !error.is_temporary() && failures.is_power_of_two() {
                    let context = "failed to read the ensemble configuration; retrying";
                    strong.report_background_error(context, error);
                }
                drop(strong);
                tokio::time::sleep(delay.unwrap_or(MAX_BACKOFF)).await;
                continue;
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
            // If the client address is a wildcard, the host of the quorum address is used instead.
            ("server.1=a:2888:3888:participant;0.0.0.0:2181", "a:2181"),
            ("server.1=a:2888:3888|b:2888:3888;2181", "a:2181"),
            (
                "server.1=[fe80::1]:2888:3888:participant;[::]:2181\nserver.2=a:1:2;[::1]:5",
                "[fe80::1]:2181 [::1]:5",
            ),
            ("server.1=a:1:2;[0:0:0:0:0:0:0:0]:7", "a:7"),
            // A secure address follows the plaintext one, which may be empty.
            ("server.1=a:1:2:participant;b:2181;c:2281", "b:2181"),
            ("server.1=a:1:2;0.0.0.0:2181;0.0.0.0:2281", "a:2181"),
            ("server.1=a:1:2;2181;2281\nserver.2=b:1:2;;b:2281", "a:2181"),
            // Server 1's own configuration file, in which it is listed as 0.0.0.0.
            ("server.1=0.0.0.0:1:2;2181\nserver.2=b:1:2;2181", ""),
            // No valid client addresses, or no servers at all.
            ("server.1=a:2888:3888:participant\nversion=0", ""),
            ("server.1=a:1:2;x:0\nserver.2=a:1:2;\ngroup.1=1:2;3", ""),
            ("", ""),
            // A client must not lose the server whose line it does not understand.
            ("server.1=a:1:2;3\nserver.2=b:1:2;3;4;5", ""),
        ] {
            let hosts: Vec<_> = Host::from_ensemble_config(config)
                .iter()
                .map(Host::to_string)
                .collect();
            assert_eq!(hosts.join(" "), expected, "{config}");
        }
    }

    #[test]
    fn secure_addresses_are_used_only_if_every_server_has_one() {
        for (config, expected) in [
            ("server.1=a:1:2;3;4\nserver.2=b:1:2;;c:5", "a:4 c:5"),
            ("server.1=a:1:2;3;4\nserver.2=b:1:2;3", ""),
            ("server.1=a:1:2;3;4\nserver.2=0.0.0.0:1:2;;4", ""),
            ("", ""),
        ] {
            let hosts = Host::secure_from_ensemble_config(config);
            let hosts: Vec<_> = hosts.iter().map(Host::to_string).collect();
            assert_eq!(hosts.join(" "), expected, "{config}");
        }
    }

    #[test]
    fn each_distinct_server_list_is_applied_only_once() {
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
            // With dynamic reconfiguration, lagging servers may still report an older version.
            (one, 7, "a,b", true),
            (one, 0, "a,d", false),
            (one, 8, "a,d", true),
            (one, 7, "a,b", false),
            // A new session resets the history, since the ensemble may have been recreated.
            (other, 0, "a,b", true),
        ] {
            let inserted = seen.insert(session, version, &list(names));
            assert_eq!(inserted, is_new, "{version} {names}");
        }
    }
}
