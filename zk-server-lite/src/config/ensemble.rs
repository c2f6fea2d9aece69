//! What a `zoo.cfg` says of the ensemble that a server is a member of.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use super::diagnostics::{ConfigError, ConfigWarning};
use super::no_effect::ENSEMBLE;
use super::value::Value;
use crate::Secret;
use crate::pipeline::EngineConfig;
use zk_proto::properties::Property;

/// Shorter ones can be guessed.
const MIN_SECRET_LEN: usize = 16;

/// The ensemble that a server is a member of.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct EnsembleConfig {
    /// `myid`: which of the members this server is.
    pub my_id: i64,
    /// The lines `server.N`.
    pub members: Vec<MemberConfig>,
    /// `group.N`: the members of each group. Empty if there are no groups.
    pub groups: BTreeMap<i64, Vec<i64>>,
    /// `weight.N`.
    pub weights: BTreeMap<i64, u64>,
    /// `initLimit`: how many ticks a leader and its learners have to agree on a history.
    pub init_limit: u32,
    /// `syncLimit`: after how many ticks of silence one of them is given up.
    pub sync_limit: u32,
    /// `cnxTimeout`: how long it may take to connect to a member.
    pub connect_timeout: Duration,
    /// `quorumListenOnAllIPs`: whether the ports for members are open on all addresses of the machine.
    pub listen_on_all_ips: bool,
    /// `leaderServes`: whether the member that leads has clients of its own. If not, it ends their connections when it begins to lead.
    pub leader_serves: bool,
    /// `zkServerLite.leaderWait`, which Apache ZooKeeper does not have: how long this member keeps its clients while nobody leads. After that it
    /// closes their connections, so that they look for another member. An election takes some tenths of a second, and more on slow disks.
    pub leader_wait: Duration,
    /// `zkServerLite.sessionSecret`, which Apache ZooKeeper does not have: from this the passwords of sessions are made, on all members. `None`: they
    /// are made as there, so that sessions can move to members of Apache ZooKeeper, and whoever knows the number of a session can take it over.
    pub session_secret: Option<Secret>,
}

/// One member of an ensemble.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberConfig {
    /// Its number.
    pub id: i64,
    /// Its name or address; an IPv6 address without its brackets.
    pub host: String,
    /// Where learners connect to it when it leads.
    pub quorum_port: u16,
    /// Where it hears votes.
    pub election_port: u16,
    /// Whether it has no vote.
    pub is_observer: bool,
    /// What stands behind the `;` of its line: where its clients come in.
    pub client_address: Option<String>,
}

impl EnsembleConfig {
    /// As `/zookeeper/config` has it.
    pub(crate) fn to_config_string(&self) -> String {
        let mut text = String::new();
        for member in &self.members {
            let MemberConfig {
                id,
                host,
                quorum_port,
                election_port,
                is_observer,
                client_address,
            } = member;
            let host = match host.contains(':') {
                true => format!("[{host}]"),
                false => host.clone(),
            };
            let role = match is_observer {
                true => "observer",
                false => "participant",
            };
            // Writing to a string does not fail.
            let _ = write!(
                text,
                "server.{id}={host}:{quorum_port}:{election_port}:{role}"
            );
            if let Some(client_address) = client_address {
                // A port alone stands for all addresses.
                let wildcard_host = if client_address.contains(':') {
                    ""
                } else {
                    "0.0.0.0:"
                };
                let _ = write!(text, ";{wildcard_host}{client_address}");
            }
            text.push('\n');
        }
        for (group, members) in &self.groups {
            let members: Vec<_> = members.iter().map(i64::to_string).collect();
            let _ = writeln!(text, "group.{group}={}", members.join(":"));
        }
        for (id, weight) in &self.weights {
            let _ = writeln!(text, "weight.{id}={weight}");
        }
        text.push_str("version=0");
        text
    }
}

/// What `peerType` says that a member is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PeerType {
    Participant,
    Observer,
}

/// Keys that count if the server is a member of an ensemble, and have no effect if it runs alone.
#[derive(Debug, Default)]
pub(super) struct EnsembleSettings {
    init_limit: Option<u32>,
    sync_limit: Option<u32>,
    connect_timeout: Option<Duration>,
    listen_on_all_ips: bool,
    leader_serves_disabled: bool,
    /// With its line.
    peer_type: Option<(usize, PeerType)>,
    leader_wait: Option<Duration>,
    session_secret: Option<Secret>,
    groups: BTreeMap<i64, Vec<i64>>,
    weights: BTreeMap<i64, u64>,
    /// Where they stand.
    seen_keys: Vec<(usize, String)>,
    /// What no member of this kind can do.
    errors: Vec<ConfigError>,
}

impl EnsembleSettings {
    /// False if this is no such key.
    pub(super) fn apply(&mut self, property: &Property, key: &str) -> Result<bool, ConfigError> {
        let value = Value::new(property);
        let parse_id = |text: &str| {
            text.parse()
                .map_err(|_| value.invalid("numbers of members"))
        };
        match key {
            "initLimit" => self.init_limit = Some(value.number("a number of ticks")?),
            "syncLimit" => self.sync_limit = Some(value.number("a number of ticks")?),
            "cnxTimeout" => self.connect_timeout = Some(value.millis()?),
            "quorumListenOnAllIPs" => self.listen_on_all_ips = value.boolean()?,
            // Apache ZooKeeper takes everything but "no" for yes, "false" too.
            "leaderServes" => {
                self.leader_serves_disabled = match property.value.trim() {
                    "yes" => false,
                    "no" => true,
                    _ => return Err(value.invalid("yes or no")),
                }
            }
            "peerType" => {
                let peer_type = match property.value.trim().to_lowercase().as_str() {
                    "participant" => PeerType::Participant,
                    "observer" => PeerType::Observer,
                    _ => return Err(value.invalid("participant or observer")),
                };
                self.peer_type = Some((property.line, peer_type));
            }
            "zkServerLite.leaderWait" => self.leader_wait = Some(value.millis()?),
            "zkServerLite.sessionSecret" => {
                let secret = property.value.trim();
                if secret.len() < MIN_SECRET_LEN {
                    // What it is belongs into no log.
                    return Err(ConfigError::Invalid(format!(
                        "line {}: {}: expected a secret of 16 characters at least",
                        property.line, property.key
                    )));
                }
                self.session_secret = Some(secret.into());
            }
            "electionAlg" if property.value.trim() == "3" => {}
            "electionAlg" => return Err(value.invalid("3, the only one since ZooKeeper 3.6")),
            "portUnification" | "multiAddress.enabled" if !value.boolean()? => return Ok(true),
            "portUnification" => self.reject_unsupported(property, "TLS between members"),
            "multiAddress.enabled" => {
                self.reject_unsupported(property, "several addresses of one member")
            }
            "oraclePath" => self.reject_unsupported(property, "an oracle"),
            "observerMasterPort" => self.reject_unsupported(property, "an observer master"),
            _ if key.starts_with("group.") => {
                let members = property.value.split(':').map(|id| parse_id(id.trim()));
                let members = members.collect::<Result<_, _>>()?;
                self.groups
                    .insert(parse_id(&key["group.".len()..])?, members);
            }
            _ if key.starts_with("weight.") => {
                let weight = value.number("a weight, at least 0")?;
                self.weights
                    .insert(parse_id(&key["weight.".len()..])?, weight);
            }
            _ => return Ok(false),
        }
        self.seen_keys.push((property.line, property.key.clone()));
        Ok(true)
    }

    fn reject_unsupported(&mut self, property: &Property, feature: &str) {
        self.errors.push(ConfigError::Invalid(format!(
            "line {}: {}: this server does not have {feature}, and cannot take part where the others use it",
            property.line, property.key
        )));
    }

    /// What they mean for a server that runs alone.
    pub(super) fn into_standalone_warnings(self) -> impl Iterator<Item = ConfigWarning> {
        self.seen_keys
            .into_iter()
            .map(|(line, key)| ConfigWarning::NoEffect {
                line,
                key,
                feature: ENSEMBLE,
            })
    }

    pub(super) fn build(
        self,
        my_id: i64,
        members: Vec<MemberConfig>,
        errors: &mut Vec<ConfigError>,
        warnings: &mut Vec<ConfigWarning>,
    ) -> EnsembleConfig {
        errors.extend(self.errors);
        let is_observer = members
            .iter()
            .any(|member| member.id == my_id && member.is_observer);
        if let Some((line, peer_type)) = self.peer_type
            && is_observer != (peer_type == PeerType::Observer)
        {
            // As in Apache ZooKeeper: the others go by that line, too.
            warnings.push(ConfigWarning::PeerTypeMismatch { line, my_id });
        }
        if self.groups.is_empty() {
            let weights = self.seen_keys.iter();
            let weights = weights.filter(|(_, key)| key.contains("weight."));
            warnings.extend(weights.map(|(line, key)| ConfigWarning::NoEffect {
                line: *line,
                key: key.clone(),
                feature: "group.N, and without groups all votes are equal",
            }));
        } else {
            let weight = |id: &i64| self.weights.get(id).copied().unwrap_or(1);
            if self.groups.values().flatten().all(|id| weight(id) == 0) {
                errors.push(ConfigError::Invalid(
                    "no member has a weight, so that none can lead".to_owned(),
                ));
            }
        }
        let mut required = |limit: Option<u32>, key| {
            if limit.is_none() {
                errors.push(ConfigError::Missing(key));
            }
            limit.unwrap_or(1)
        };
        EnsembleConfig {
            my_id,
            members,
            groups: self.groups,
            weights: self.weights,
            init_limit: required(self.init_limit, "initLimit"),
            sync_limit: required(self.sync_limit, "syncLimit"),
            // Apache ZooKeeper's default.
            connect_timeout: self.connect_timeout.unwrap_or(Duration::from_secs(5)),
            listen_on_all_ips: self.listen_on_all_ips,
            leader_serves: !self.leader_serves_disabled,
            leader_wait: (self.leader_wait).unwrap_or_else(|| EngineConfig::default().leader_wait),
            session_secret: self.session_secret,
        }
    }
}
