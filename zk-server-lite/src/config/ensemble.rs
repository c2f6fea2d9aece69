//! The ensemble settings in `zoo.cfg`.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Duration;

use super::diagnostics::{ConfigError, ConfigWarning};
use super::no_effect::is_ignored_ensemble_key;
use super::value::Value;
use crate::Secret;
use zk_proto::Zxid;
use zk_proto::properties::Property;
use zk_proto::quorum::ServerId;
use zk_zab::{MemberConfig, Membership, QuorumConfig};

/// The minimum length of the session secret. Shorter secrets are too easy to guess.
const MIN_SECRET_LEN: usize = 16;

/// The ensemble configuration of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct EnsembleConfig {
    /// This server's own `server.N` line, as selected by the `myid` file.
    pub local: MemberConfig,
    /// The ensemble's members and quorum rules (`server.N`, `group.N` and `weight.N`), and the
    /// settings `reconfigEnabled` and `zkServerLite.strictBootstrap`.
    pub membership: Membership,
    /// The number of ticks allowed for learners to connect and sync with the leader (`initLimit`).
    pub init_limit: u32,
    /// How long a leader or learner waits for a message from its peer before disconnecting
    /// (`syncLimit`), in ticks.
    pub sync_limit: u32,
    /// How long a leader and a quorum of `zk-server` members may be cut off from each other
    /// (`zkServerLite.peerTimeout`).
    pub peer_timeout: Duration,
    /// How long a new leader waits for a quorum before it yields to a voter that is LOOKING again
    /// (`leader.maxTimeToWaitForEpoch`).
    pub max_epoch_wait: Option<Duration>,
    /// The timeout for connecting to another member (`cnxTimeout`).
    pub connect_timeout: Duration,
    /// Whether the quorum and election ports listen on all addresses (`quorumListenOnAllIPs`).
    pub listen_on_all_ips: bool,
    /// How often to try to bind the quorum and election ports, or 0 for no limit
    /// (`electionPortBindRetry`).
    ///
    /// If `None`, a port that is in use is tried three times. An address that does not resolve or
    /// is not assigned to this host yet is tried without limit.
    pub bind_attempts: Option<u32>,
    /// Whether the leader serves clients (`leaderServes`).
    ///
    /// If `false`, a member closes its client connections when it becomes the leader.
    pub leader_serves: bool,
    /// The shared secret that all members use to derive session passwords
    /// (`zkServerLite.sessionSecret`).
    ///
    /// Apache ZooKeeper has no such setting. If `None`, passwords are derived with Apache
    /// ZooKeeper's algorithm, so sessions can move to members that run Apache ZooKeeper. The
    /// drawback is that any client that knows a session id can hijack that session.
    pub session_secret: Option<Secret>,
}

impl EnsembleConfig {
    pub(crate) fn member(&self, id: ServerId) -> Option<&MemberConfig> {
        self.membership.member(id)
    }

    /// Applies a membership change. A server that is not listed keeps its last addresses.
    pub(crate) fn set_membership(&mut self, membership: Membership) {
        if let Some(local) = membership.member(self.local.id) {
            self.local = local.clone();
        }
        self.membership = membership;
    }
}

/// Settings that apply only to ensemble members. A standalone server ignores them.
#[derive(Debug, Default)]
pub(super) struct EnsembleSettings {
    init_limit: Option<u32>,
    sync_limit: Option<u32>,
    peer_timeout: Option<Duration>,
    max_epoch_wait: Option<Duration>,
    connect_timeout: Option<Duration>,
    listen_on_all_ips: bool,
    leader_serves_disabled: bool,
    bind_attempts: Option<u32>,
    /// Whether `peerType` is `observer`.
    is_observer: Option<bool>,
    strict_bootstrap: bool,
    session_secret: Option<Secret>,
    groups: BTreeMap<i64, Vec<i64>>,
    weights: BTreeMap<i64, u64>,
    /// The version in the name of the `dynamicConfigFile`.
    pub(super) version: Zxid,
    /// Each ensemble setting in the file, without its value, which may be a secret.
    seen: Vec<Property>,
    ignored: Vec<ConfigWarning>,
    /// Errors for unsupported features, reported only if the server is an ensemble member.
    errors: Vec<ConfigError>,
}

impl EnsembleSettings {
    /// Applies `property` if it is an ensemble setting. Returns `false` for any other setting.
    pub(super) fn apply(&mut self, property: &Property, key: &str) -> Result<bool, ConfigError> {
        let value = Value::new(property);
        let parse_id = |text: &str| {
            text.parse()
                .map_err(|_| value.invalid("numeric server and group ids"))
        };
        match key {
            "initLimit" => self.init_limit = Some(value.number("a number of ticks")?),
            "syncLimit" => self.sync_limit = Some(value.number("a number of ticks")?),
            "zkServerLite.peerTimeout" => {
                let millis: NonZeroU64 = value.number("a positive number of milliseconds")?;
                self.peer_timeout = Some(Duration::from_millis(millis.get()));
            }
            // A negative value disables the limit, as in Apache ZooKeeper.
            "leader.maxTimeToWaitForEpoch" => {
                let millis: i32 = value.number("a number of milliseconds")?;
                self.max_epoch_wait = millis.try_into().ok().map(Duration::from_millis);
            }
            "cnxTimeout" => self.connect_timeout = Some(value.millis()?),
            "quorumListenOnAllIPs" => self.listen_on_all_ips = value.boolean()?,
            // As in Apache ZooKeeper, a negative value selects the default.
            "electionPortBindRetry" => {
                self.bind_attempts = value.number::<i32>("a number")?.try_into().ok()
            }
            // Accept only "yes" and "no". Apache ZooKeeper treats any other value as "yes", so
            // "false" would not do what the operator expects.
            "leaderServes" => {
                self.leader_serves_disabled = match property.value.trim() {
                    "yes" => false,
                    "no" => true,
                    _ => return Err(value.invalid("yes or no")),
                }
            }
            "peerType" => {
                self.is_observer = match property.value.trim().to_lowercase().as_str() {
                    "participant" => Some(false),
                    "observer" => Some(true),
                    _ => return Err(value.invalid("participant or observer")),
                }
            }
            "zkServerLite.strictBootstrap" => self.strict_bootstrap = value.boolean()?,
            "zkServerLite.sessionSecret" => {
                let secret = property.value.trim();
                if secret.len() < MIN_SECRET_LEN {
                    // Do not include the secret in the error, because errors are logged.
                    return Err(ConfigError::Invalid(format!(
                        "line {}: {}: expected a secret of at least 16 characters",
                        property.line, property.key
                    )));
                }
                self.session_secret = Some(secret.into());
            }
            "electionAlg" if property.value.trim() == "3" => {}
            "electionAlg" => {
                return Err(value.invalid("3 (the only election algorithm since ZooKeeper 3.6)"));
            }
            "multiAddress.enabled" if !value.boolean()? => return Ok(true),
            "multiAddress.enabled" => {
                self.reject_unsupported(property, "multiple addresses per member")
            }
            "oraclePath" => self.reject_unsupported(property, "a quorum oracle"),
            "observerMasterPort" => self.reject_unsupported(property, "observer masters"),
            _ if key.starts_with("group.") => {
                let members = property.value.split(':').map(|id| parse_id(id.trim()));
                let members = members.collect::<Result<_, _>>()?;
                self.groups
                    .insert(parse_id(&key["group.".len()..])?, members);
            }
            _ if key.starts_with("weight.") => {
                let weight = value.number("a non-negative weight")?;
                self.weights
                    .insert(parse_id(&key["weight.".len()..])?, weight);
            }
            _ if is_ignored_ensemble_key(key) => {
                let reason = "this server has no equivalent setting";
                self.ignored
                    .push(ConfigWarning::no_effect(property, reason));
            }
            _ => return Ok(false),
        }
        self.seen.push(Property {
            value: String::new(),
            ..property.clone()
        });
        Ok(true)
    }

    fn reject_unsupported(&mut self, property: &Property, feature: &str) {
        self.errors.push(ConfigError::Invalid(format!(
            "line {}: {}: this server does not support {feature} and cannot join an ensemble that \
             uses this feature",
            property.line, property.key
        )));
    }

    /// Returns a warning for each ensemble setting, since a standalone server ignores them.
    pub(super) fn into_standalone_warnings(self) -> impl Iterator<Item = ConfigWarning> {
        let reason = "this server is not part of an ensemble";
        self.seen
            .into_iter()
            .map(|property| ConfigWarning::no_effect(&property, reason))
    }

    pub(super) fn build(
        self,
        local: MemberConfig,
        members: Vec<MemberConfig>,
        reconfig_enabled: bool,
        errors: &mut Vec<ConfigError>,
        warnings: &mut Vec<ConfigWarning>,
    ) -> EnsembleConfig {
        errors.extend(self.errors);
        warnings.extend(self.ignored);
        let mut warn_about = |key: &str, reason: &str| {
            let matching = self
                .seen
                .iter()
                .filter(|property| property.key.contains(key));
            warnings.extend(matching.map(|property| ConfigWarning::no_effect(property, reason)));
        };
        if self.is_observer == Some(!local.is_observer) {
            // As in Apache ZooKeeper, the `server.N` line overrides `peerType`, because the other
            // members determine this server's role from that line.
            warn_about(
                "peerType",
                &format!(
                    "it conflicts with server.{}, which takes precedence",
                    local.id
                ),
            );
        }
        if self.groups.is_empty() {
            warn_about(
                "weight.",
                "this server has no group.N setting, so all votes have equal weight",
            );
        }
        // A static member has no version, so that the operator can change its lines one by one.
        let version = if reconfig_enabled {
            self.version
        } else {
            Zxid(0)
        };
        let quorum =
            QuorumConfig::new(members, self.groups, &self.weights).unwrap_or_else(|error| {
                errors.push(ConfigError::Invalid(error.to_string()));
                QuorumConfig::majority([])
            });
        if quorum.is_hierarchical() && !quorum.is_quorum(|_| true) {
            errors.push(ConfigError::Invalid(
                "even all participants together are no quorum, because the observers in their \
                 groups have too much weight; set weight.N=0 for each observer"
                    .to_owned(),
            ));
        }
        let mut membership = Membership::from(quorum.with_version(version));
        membership.reconfig_enabled = reconfig_enabled;
        membership.strict_bootstrap = self.strict_bootstrap;
        let mut required = |limit: Option<u32>, key| {
            if limit.is_none() {
                errors.push(ConfigError::Missing(key));
            }
            limit.unwrap_or(1)
        };
        EnsembleConfig {
            local,
            membership,
            init_limit: required(self.init_limit, "initLimit"),
            sync_limit: required(self.sync_limit, "syncLimit"),
            peer_timeout: self
                .peer_timeout
                .unwrap_or(zk_zab::Timeouts::DEFAULT_PEER_TIMEOUT),
            max_epoch_wait: self.max_epoch_wait,
            // The 5 second default matches Apache ZooKeeper.
            connect_timeout: self.connect_timeout.unwrap_or(Duration::from_secs(5)),
            listen_on_all_ips: self.listen_on_all_ips,
            bind_attempts: self.bind_attempts,
            leader_serves: !self.leader_serves_disabled,
            session_secret: self.session_secret,
        }
    }
}
