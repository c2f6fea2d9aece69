//! Versioned configurations and their quorum rules.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use zk_proto::quorum::{MemberConfig, ServerId};
use zk_proto::{Zxid, properties};

/// The number of servers outside the configuration that may be connected to each port (D1).
pub(crate) const MAX_UNKNOWN_SERVERS: usize = 8;

/// One version of an ensemble's configuration: its members, and which sets of them form a quorum.
///
/// It parses from and displays as the text of `/zookeeper/config`.
///
/// ```
/// use zk_zab::QuorumConfig;
///
/// let config: QuorumConfig = "server.1=a:2888:3888\nserver.2=b:2888:3888\nversion=1a".parse()?;
/// assert_eq!(config.version().0, 0x1a);
/// assert!(!config.is_quorum(|id| id.0 == 1));
/// # Ok::<(), zk_zab::InvalidConfig>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumConfig {
    version: Zxid,
    /// Sorted by id.
    members: Vec<MemberConfig>,
    groups: BTreeMap<i64, Vec<i64>>,
    weights: BTreeMap<i64, u64>,
    /// Each voter's group and weight. In a simple majority configuration, all voters belong to the
    /// same group.
    voters: BTreeMap<ServerId, Voter>,
    /// The total weight of each group that has any, including the weight of its observers.
    group_weights: BTreeMap<i64, u128>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Voter {
    group: i64,
    weight: u64,
}

/// The reason why a [`QuorumConfig`] is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidConfig {
    /// The line with this number, counting from 1, has an unknown key or a malformed value.
    #[error("line {0} is not a valid server.N, group.N, weight.N or version line")]
    Malformed(usize),
    /// This server is a voter outside all groups, is in several groups, or is not a member.
    #[error(
        "the group.N lines must list each participant exactly once, and only servers that have a \
         server.N line; check server.{0}"
    )]
    Groups(ServerId),
    /// There is no participant with a nonzero weight.
    #[error("no member is a participant with a nonzero weight, so no leader can be elected")]
    NoCandidate,
}

impl QuorumConfig {
    /// Creates a configuration with version 0.
    ///
    /// Without `groups`, more than half of the voters form a quorum (E14), and `weights` is
    /// ignored. Otherwise a quorum needs a weighted majority in more than half of the groups (E15).
    /// Groups with a total weight of 0 are ignored. Weights default to 1. A voter with weight 0
    /// never becomes leader. Of several members with the same id, the last one is kept.
    ///
    /// A group may list observers, whose weight defaults to 0. As in Apache ZooKeeper, it counts
    /// toward the group's total, although they never vote.
    ///
    /// # Errors
    ///
    /// Returns an error if a voter is in no group, if a group lists an unknown server or one of
    /// another group, or if no member can lead.
    pub fn new(
        members: impl IntoIterator<Item = MemberConfig>,
        groups: BTreeMap<i64, Vec<i64>>,
        weights: &BTreeMap<i64, u64>,
    ) -> Result<Self, InvalidConfig> {
        let mut config = Self::from_members(members);
        if !groups.is_empty() {
            config.set_groups(groups, weights)?;
        }
        if !config.voters().any(|id| config.can_lead(id)) {
            return Err(InvalidConfig::NoCandidate);
        }
        Ok(config)
    }

    fn set_groups(
        &mut self,
        mut groups: BTreeMap<i64, Vec<i64>>,
        weights: &BTreeMap<i64, u64>,
    ) -> Result<(), InvalidConfig> {
        self.group_weights.clear();
        for (&group, ids) in &mut groups {
            ids.sort_unstable();
            for &id in &*ids {
                let sid = ServerId(id);
                let member = self.member(sid).ok_or(InvalidConfig::Groups(sid))?;
                let default_weight = if member.is_observer { 0 } else { 1 };
                let weight = weights.get(&id).copied().unwrap_or(default_weight);
                if self.weights.insert(id, weight).is_some() {
                    return Err(InvalidConfig::Groups(sid));
                }
                if let Some(voter) = self.voters.get_mut(&sid) {
                    *voter = Voter { group, weight };
                }
                if weight > 0 {
                    *self.group_weights.entry(group).or_default() += u128::from(weight);
                }
            }
        }
        self.groups = groups;
        match self.voters().find(|id| !self.weights.contains_key(&id.0)) {
            Some(ungrouped) => Err(InvalidConfig::Groups(ungrouped)),
            None => Ok(()),
        }
    }

    /// Creates a simple majority configuration whose voters have no ports, for transports that
    /// address peers by id.
    pub fn majority(voters: impl IntoIterator<Item = ServerId>) -> Self {
        Self::from_members(voters.into_iter().map(MemberConfig::without_ports))
    }

    fn from_members(members: impl IntoIterator<Item = MemberConfig>) -> Self {
        let members: BTreeMap<_, _> = members
            .into_iter()
            .map(|member| (member.id, member))
            .collect();
        let voter = Voter {
            group: 0,
            weight: 1,
        };
        let voters = members.values().filter(|member| !member.is_observer);
        let voters: BTreeMap<_, _> = voters.map(|member| (member.id, voter)).collect();
        Self {
            version: Zxid(0),
            group_weights: [(voter.group, voters.len() as u128)].into(),
            voters,
            members: members.into_values().collect(),
            groups: BTreeMap::new(),
            weights: BTreeMap::new(),
        }
    }

    /// Sets the version.
    #[must_use]
    pub fn with_version(mut self, version: Zxid) -> Self {
        self.version = version;
        self
    }

    /// Returns the zxid that created this configuration, or 0 if an operator wrote it.
    #[must_use]
    pub fn version(&self) -> Zxid {
        self.version
    }

    /// Returns the voters and observers, ordered by id.
    #[must_use]
    pub fn members(&self) -> &[MemberConfig] {
        &self.members
    }

    /// Returns the member with this id.
    #[must_use]
    pub fn member(&self, id: ServerId) -> Option<&MemberConfig> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns whether the configuration has `group.N` lines.
    #[must_use]
    pub fn is_hierarchical(&self) -> bool {
        !self.groups.is_empty()
    }

    /// Returns whether the same sets of servers are quorums of `other`.
    pub(crate) fn has_same_quorums(&self, other: &Self) -> bool {
        self.voters == other.voters && self.group_weights == other.group_weights
    }

    /// Returns the ids of all voters.
    pub fn voters(&self) -> impl Iterator<Item = ServerId> {
        self.voters.keys().copied()
    }

    /// Returns whether `id` is a voter.
    #[must_use]
    pub fn is_voter(&self, id: ServerId) -> bool {
        self.voters.contains_key(&id)
    }

    /// Returns whether server `id` can become leader. Only voters with a nonzero weight are
    /// eligible.
    #[must_use]
    pub fn can_lead(&self, id: ServerId) -> bool {
        self.voters.get(&id).is_some_and(|voter| voter.weight > 0)
    }

    /// Returns whether a set of servers forms a quorum. The `is_in_set` predicate reports whether a
    /// server belongs to the set.
    pub fn is_quorum(&self, is_in_set: impl Fn(ServerId) -> bool) -> bool {
        // The leader calls this for every transaction, so avoid allocating.
        let mut majority_groups = 0;
        for (group, total_weight) in &self.group_weights {
            let mut set_weight = 0;
            for (id, voter) in &self.voters {
                if voter.group == *group && is_in_set(*id) {
                    set_weight += u128::from(voter.weight);
                }
            }
            if set_weight > total_weight / 2 {
                majority_groups += 1;
            }
        }
        majority_groups > self.group_weights.len() / 2
    }
}

impl FromStr for QuorumConfig {
    type Err = InvalidConfig;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut members = Vec::new();
        let mut version = 0;
        let mut groups = BTreeMap::new();
        let mut weights = BTreeMap::new();
        let lines =
            properties::parse(text).map_err(|error| InvalidConfig::Malformed(error.line))?;
        for line in lines {
            let value = line.value.trim();
            let mut parse = || {
                if line.key == "version" {
                    version = i64::from_str_radix(value, 16)
                        .ok()
                        .filter(|version| *version >= 0)?;
                    return Some(());
                }
                let (kind, id) = line.key.split_once('.')?;
                let id = id.parse().ok()?;
                match kind {
                    "server" => members.push(MemberConfig::parse(id, value)?),
                    "group" => {
                        let ids = value.split(':').map(|id| id.trim().parse().ok());
                        groups.insert(id, ids.collect::<Option<_>>()?);
                    }
                    "weight" => {
                        weights.insert(id, value.parse().ok()?);
                    }
                    _ => return None,
                }
                Some(())
            };
            parse().ok_or(InvalidConfig::Malformed(line.line))?;
        }
        Ok(Self::new(members, groups, &weights)?.with_version(Zxid(version)))
    }
}

impl fmt::Display for QuorumConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for member in &self.members {
            writeln!(f, "server.{}={member}", member.id)?;
        }
        for (group, ids) in &self.groups {
            let ids: Vec<_> = ids.iter().map(i64::to_string).collect();
            writeln!(f, "group.{group}={}", ids.join(":"))?;
        }
        for (id, weight) in &self.weights {
            writeln!(f, "weight.{id}={weight}")?;
        }
        write!(f, "version={:x}", self.version.0)
    }
}

/// Parses a configuration from a packet.
pub(crate) fn decode_config(text: &[u8]) -> Option<QuorumConfig> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Returns the version in a configuration text without parsing the rest, or 0 if it has none.
pub(crate) fn peek_version(text: &[u8]) -> Zxid {
    let mut lines = std::str::from_utf8(text).unwrap_or_default().lines();
    let version = lines.find_map(|line| line.strip_prefix("version="));
    let version = version.and_then(|hex| i64::from_str_radix(hex.trim(), 16).ok());
    Zxid(version.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn ids(ids: &[i64]) -> BTreeSet<ServerId> {
        ids.iter().copied().map(ServerId).collect()
    }

    #[test]
    fn e14_majority_of_voters_is_quorum() {
        let three = QuorumConfig::majority(ids(&[1, 2, 3]));
        assert!(three.is_quorum(|id| [1, 3].contains(&id.0)));
        assert!(
            !three.is_quorum(|id| [2, 7, 8].contains(&id.0)),
            "non-voters must not count toward a quorum"
        );
        let four = QuorumConfig::majority(ids(&[1, 2, 3, 4]));
        assert!(!four.is_quorum(|id| [1, 2].contains(&id.0)));
        assert!(four.is_quorum(|id| [1, 2, 4].contains(&id.0)));
        assert!(!QuorumConfig::majority([]).is_quorum(|id| [1].contains(&id.0)));
    }

    #[test]
    fn e15_hierarchical_quorum_requires_weighted_majority_in_majority_of_groups() {
        let parse = |servers: i64, rest: &str| {
            let lines = (1..=servers).map(|id| format!("server.{id}=zk{id}:1:2\n"));
            (lines.collect::<String>() + rest).parse::<QuorumConfig>()
        };
        let groups = "group.1=1:2:3\ngroup.2=4:5:6\ngroup.3=7\nweight.3=0\nweight.4=3\nweight.7=0";
        let quorum = parse(7, groups).unwrap();
        // The third group has weight 0, so a quorum needs a majority in each of the other two
        // groups.
        assert!(quorum.is_quorum(|id| [1, 2, 4].contains(&id.0)));
        assert!(
            !quorum.is_quorum(|id| [1, 3, 4].contains(&id.0)),
            "half of the first group's weight is not a majority"
        );
        assert!(
            !quorum.is_quorum(|id| [1, 2, 5, 6].contains(&id.0)),
            "a weight of 2 out of 5 is not a majority of the second group"
        );
        assert!(quorum.can_lead(ServerId(4)) && !quorum.can_lead(ServerId(3)));
        assert!(!quorum.can_lead(ServerId(8)));
        assert_eq!(quorum.to_string().parse(), Ok(quorum));
        let invalid = |id| Err(InvalidConfig::Groups(ServerId(id)));
        assert_eq!(parse(6, groups), invalid(7));
        assert_eq!(parse(8, groups), invalid(8));
        assert_eq!(parse(1, "group.1=1\ngroup.2=1"), invalid(1));
        assert_eq!(
            parse(1, "group.1=1\nweight.1=0"),
            Err(InvalidConfig::NoCandidate)
        );
    }

    #[test]
    fn e15_observer_adds_its_weight_to_its_group_but_never_votes() {
        let parse = |weight: &str| {
            let voters = "server.1=a:1:2\nserver.2=b:1:2\nserver.3=c:1:2";
            let text = format!("{voters}\nserver.4=d:1:2:observer\ngroup.1=1:2:3:4\n{weight}");
            text.parse::<QuorumConfig>().unwrap()
        };
        let weightless = parse("weight.4=0");
        assert_eq!(parse(""), weightless);
        assert!(weightless.is_quorum(|id| [1, 2].contains(&id.0)));

        let weighted = parse("weight.4=1");
        assert!(!weighted.is_quorum(|id| [1, 2, 4].contains(&id.0)));
        assert!(weighted.is_quorum(|id| [1, 2, 3].contains(&id.0)));
        assert!(!weighted.is_voter(ServerId(4)) && !weighted.can_lead(ServerId(4)));
        assert!(!weighted.has_same_quorums(&weightless));
        assert_eq!(weighted.to_string().parse(), Ok(weighted));
    }
}
