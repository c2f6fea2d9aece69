//! The configurations that a member knows, and the validation of changes to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use zk_proto::quorum::{MemberConfig, ServerId};
use zk_proto::session::ReconfigRequest;
use zk_proto::{ErrorCode, Zxid};

use crate::quorum_config::{InvalidConfig, QuorumConfig};

/// The size limit of a requested configuration. Session ids hold the server id in one byte.
const MAX_MEMBERS: usize = 255;
/// In a reconfig request, matches every version of the configuration.
const ANY_VERSION: i64 = -1;

/// A member's view of its ensemble.
///
/// ```
/// use zk_proto::quorum::ServerId;
/// use zk_zab::{Membership, QuorumConfig};
///
/// let mut membership = Membership::from(QuorumConfig::majority([1, 2, 3].map(ServerId)));
/// membership.pending = Some(QuorumConfig::majority([3, 4, 5].map(ServerId)).into());
/// assert!(!membership.is_quorum(|id| id.0 <= 3));
/// assert!(membership.is_quorum(|id| (2..=4).contains(&id.0)));
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Membership {
    /// The latest configuration that is known to be committed.
    pub committed: Arc<QuorumConfig>,
    /// A later configuration that a leader has proposed, and that may have been committed.
    pub pending: Option<Arc<QuorumConfig>>,
    /// Whether the configuration can change (`reconfigEnabled`).
    pub reconfig_enabled: bool,
    /// Whether a member that may have lost its log votes only if every other voter is present and
    /// either has no transactions or may have lost its log too (L4).
    pub strict_bootstrap: bool,
}

impl From<QuorumConfig> for Membership {
    /// Creates a static membership.
    fn from(config: QuorumConfig) -> Self {
        Self {
            committed: Arc::new(config),
            pending: None,
            reconfig_enabled: false,
            strict_bootstrap: false,
        }
    }
}

impl Membership {
    fn configs(&self) -> impl Iterator<Item = &Arc<QuorumConfig>> {
        [&self.committed].into_iter().chain(&self.pending)
    }

    /// Returns the pending configuration, or else the committed one.
    #[must_use]
    pub fn latest(&self) -> &Arc<QuorumConfig> {
        self.pending.as_ref().unwrap_or(&self.committed)
    }

    /// Returns whether a set of servers is a quorum of both configurations.
    pub fn is_quorum(&self, is_in_set: impl Fn(ServerId) -> bool) -> bool {
        // R2: either configuration may be the one in force.
        self.configs().all(|config| config.is_quorum(&is_in_set))
    }

    /// Returns whether `id` is a voter in either configuration.
    #[must_use]
    pub fn is_voter(&self, id: ServerId) -> bool {
        self.configs().any(|config| config.is_voter(id))
    }

    /// Returns the voters of both configurations.
    pub(crate) fn voters(&self) -> BTreeSet<ServerId> {
        self.configs().flat_map(|config| config.voters()).collect()
    }

    /// Returns the members of both configurations, each with its committed line if it has one.
    pub fn members(&self) -> impl Iterator<Item = &MemberConfig> {
        let pending = self.pending.iter().flat_map(|config| config.members());
        let joining = pending.filter(|member| self.committed.member(member.id).is_none());
        self.committed.members().iter().chain(joining)
    }

    /// Returns the line of `id` among the [`members`](Self::members).
    #[must_use]
    pub fn member(&self, id: ServerId) -> Option<&MemberConfig> {
        self.members().find(|member| member.id == id)
    }

    /// Returns whether server `id` connects to the leader as an observer.
    #[must_use]
    pub fn is_observer(&self, id: ServerId) -> bool {
        match self.committed.member(id) {
            Some(member) => member.is_observer,
            // R1: a joiner follows without a vote, so that it can acknowledge its own addition.
            None => !self.reconfig_enabled,
        }
    }

    /// Returns whether `leader` cannot keep leading once the pending configuration is active.
    pub(crate) fn pending_displaces(&self, leader: ServerId) -> bool {
        let address = |config: &QuorumConfig| Some(config.member(leader)?.quorum_address());
        self.pending
            .as_ref()
            .is_some_and(|next| !next.can_lead(leader) || address(next) != address(&self.committed))
    }

    /// Returns the configuration that `request` describes, without a version.
    pub(crate) fn apply(
        &self,
        request: &ReconfigRequest<'_>,
    ) -> Result<QuorumConfig, ReconfigError> {
        let current = &self.committed;
        if ![ANY_VERSION, current.version().0].contains(&request.cur_config_id) {
            let current = current.version();
            return Err(ReconfigError::BadVersion { current });
        }
        let config = match request.new_members.as_str() {
            Some(members) if members.contains('|') => return Err(ReconfigError::BadMember),
            Some(members) => members.replace(',', "\n").parse()?,
            None if current.is_hierarchical() => return Err(ReconfigError::Hierarchical),
            None => {
                let mut members = current.members().to_vec();
                for id in split_list(request.leaving_servers.or_empty(), ',') {
                    let id = ServerId(id.parse().map_err(|_| ReconfigError::BadId)?);
                    members.retain(|member| member.id != id);
                }
                for line in split_list(request.joining_servers.or_empty(), ',') {
                    members.push(parse_joiner(line)?);
                }
                QuorumConfig::new(members, BTreeMap::new(), &BTreeMap::new())?
            }
        };
        if config.members().len() > MAX_MEMBERS {
            return Err(ReconfigError::TooManyMembers);
        }
        // A transport that addresses peers by id has no ports.
        let has_ports = current
            .members()
            .iter()
            .any(|member| member.quorum_port != 0);
        let members = config.members();
        for member in members
            .iter()
            .filter(|member| current.member(member.id) != Some(member))
        {
            if member.id.0 < 0 || has_ports && member.quorum_port == member.election_port {
                return Err(ReconfigError::BadMember);
            }
            let mut others = members.iter().filter(|other| other.id != member.id);
            // Like Apache ZooKeeper, check only an incremental change.
            if request.new_members.as_str().is_none()
                && let Some(other) = others.find(|other| other.shares_remote_address_with(member))
            {
                return Err(ReconfigError::DuplicateAddress(other.id, member.id));
            }
        }
        Ok(config)
    }
}

fn split_list(text: &str, separator: char) -> impl Iterator<Item = &str> {
    let items = text.split(separator).map(str::trim);
    items.filter(|item| !item.is_empty())
}

/// Parses `server.N=...`. As in Apache ZooKeeper, the text before `N` is optional.
fn parse_joiner(line: &str) -> Result<MemberConfig, ReconfigError> {
    let [key, value] = split_list(line, '=').collect::<Vec<_>>()[..] else {
        return Err(ReconfigError::BadMember);
    };
    let id = key.rsplit_once('.').map_or(key, |(_, id)| id);
    MemberConfig::parse(id.parse().map_err(|_| ReconfigError::BadId)?, value)
        .filter(|member| member.has_client_address() && !value.contains('|'))
        .ok_or(ReconfigError::BadMember)
}

/// The reason why the leader rejects a reconfiguration. Nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReconfigError {
    /// [`Membership::reconfig_enabled`] is `false`.
    #[error("reconfiguration is disabled; set reconfigEnabled=true on all members")]
    Disabled,
    /// An earlier change has not been committed yet.
    #[error("another reconfiguration is in progress")]
    InProgress,
    /// The request is conditional on another version.
    #[error("the configuration has version {current}")]
    BadVersion {
        /// The version of the committed configuration.
        current: Zxid,
    },
    /// A server id is not a number.
    #[error("a server id is not a number")]
    BadId,
    /// A member's line is malformed or incomplete.
    #[error(
        "each member needs a non-negative id and three ports, as in server.4=host:2888:3888;2181"
    )]
    BadMember,
    /// These two members have a common address.
    #[error("a port of server.{0} has the same address as a port of server.{1}")]
    DuplicateAddress(ServerId, ServerId),
    /// The request is incremental, but the ensemble has groups.
    #[error("a hierarchical quorum can only be replaced as a whole")]
    Hierarchical,
    /// The new configuration has more than 255 members.
    #[error("an ensemble is limited to {MAX_MEMBERS} members")]
    TooManyMembers,
    /// One voter would remain, which would restart as a standalone server.
    #[error("at least two voters must remain, unless standaloneEnabled=false")]
    TooFewVoters,
    /// The new configuration is invalid.
    #[error(transparent)]
    Invalid(#[from] InvalidConfig),
    /// Too few voters of the new configuration are synced followers.
    #[error("the new configuration has no quorum of synced followers; observers do not count")]
    NoQuorum,
}

impl ReconfigError {
    /// Returns the error code with which Apache ZooKeeper rejects such a request.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Disabled => ErrorCode::RECONFIG_DISABLED,
            Self::InProgress => ErrorCode::RECONFIG_IN_PROGRESS,
            Self::BadVersion { .. } => ErrorCode::BAD_VERSION,
            Self::BadId => ErrorCode::MARSHALLING_ERROR,
            Self::NoQuorum => ErrorCode::NEW_CONFIG_NO_QUORUM,
            _ => ErrorCode::BAD_ARGUMENTS,
        }
    }
}
