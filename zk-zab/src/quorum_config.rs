//! `QuorumConfig`: who has a vote, and which of them are enough.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use zk_proto::quorum::ServerId;

/// The members that vote, and how their votes are counted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumConfig {
    /// Each has a weight in a group; without groups all are in the same one.
    voters: BTreeMap<ServerId, Voter>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Voter {
    group: i64,
    weight: u64,
}

/// A voter is in no group, or in several, or a group names somebody who has no vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidGroups(pub ServerId);

impl fmt::Display for InvalidGroups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "server.{} must be a participant and in exactly one group",
            self.0
        )
    }
}

impl std::error::Error for InvalidGroups {}

impl QuorumConfig {
    /// E14: More than half of the voters are enough.
    pub fn majority(voters: impl IntoIterator<Item = ServerId>) -> Self {
        let voter = Voter {
            group: 0,
            weight: 1,
        };
        let voters = voters.into_iter().map(|id| (id, voter));
        Self {
            voters: voters.collect(),
        }
    }

    /// E15: More than half of the groups are enough, each with more than half of its weight. A voter without a weight has the weight 1; one with
    /// the weight 0 does not count and never leads.
    ///
    /// # Errors
    /// When a voter is not in exactly one group.
    pub fn hierarchical(
        voters: impl IntoIterator<Item = ServerId>,
        groups: &BTreeMap<i64, Vec<ServerId>>,
        weights: &BTreeMap<ServerId, u64>,
    ) -> Result<Self, InvalidGroups> {
        let mut grouped = BTreeMap::new();
        for (group, members) in groups {
            for id in members {
                let voter = Voter {
                    group: *group,
                    weight: weights.get(id).copied().unwrap_or(1),
                };
                if grouped.insert(*id, voter).is_some() {
                    return Err(InvalidGroups(*id));
                }
            }
        }
        let voters: BTreeSet<_> = voters.into_iter().collect();
        let is_mismatched = |id: &&ServerId| voters.contains(id) != grouped.contains_key(id);
        match voters.iter().chain(grouped.keys()).find(is_mismatched) {
            Some(id) => Err(InvalidGroups(*id)),
            None => Ok(Self { voters: grouped }),
        }
    }

    /// Who has a vote.
    pub fn voters(&self) -> impl Iterator<Item = ServerId> {
        self.voters.keys().copied()
    }

    /// Whether this one has.
    #[must_use]
    pub fn is_voter(&self, id: ServerId) -> bool {
        self.voters.contains_key(&id)
    }

    /// Whether this one may lead.
    #[must_use]
    pub fn can_lead(&self, id: ServerId) -> bool {
        self.voters.get(&id).is_some_and(|voter| voter.weight > 0)
    }

    /// Whether those of whom this holds are enough to decide. Those without a vote do not count.
    pub fn is_quorum(&self, is_in_set: impl Fn(ServerId) -> bool) -> bool {
        // Leaders ask for each transaction, so that nothing is allocated here.
        let (mut majority_groups, mut weighted_groups) = (0, 0);
        let mut last = None;
        while let Some(group) = self.next_group(last) {
            last = Some(group);
            let (mut set_weight, mut total_weight) = (0, 0);
            for (id, voter) in self.voters.iter().filter(|(_, v)| v.group == group) {
                total_weight += voter.weight;
                set_weight += u64::from(is_in_set(*id)) * voter.weight;
            }
            weighted_groups += usize::from(total_weight > 0);
            majority_groups += usize::from(set_weight > total_weight / 2);
        }
        majority_groups > weighted_groups / 2
    }

    fn next_group(&self, last: Option<i64>) -> Option<i64> {
        let groups = self.voters.values().map(|voter| voter.group);
        groups
            .filter(|group| last.is_none_or(|last| *group > last))
            .min()
    }
}

#[cfg(test)]
mod tests {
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
            "others do not count"
        );
        let four = QuorumConfig::majority(ids(&[1, 2, 3, 4]));
        assert!(!four.is_quorum(|id| [1, 2].contains(&id.0)));
        assert!(four.is_quorum(|id| [1, 2, 4].contains(&id.0)));
        assert!(!QuorumConfig::majority([]).is_quorum(|id| [1].contains(&id.0)));
    }

    #[test]
    fn e15_hierarchical_quorum_counts_groups_by_weight() {
        let groups = [(1, vec![1, 2, 3]), (2, vec![4, 5, 6]), (3, vec![7])];
        let groups =
            groups.map(|(group, members)| (group, members.into_iter().map(ServerId).collect()));
        let weights = [(3, 0), (4, 3), (7, 0)].map(|(id, weight)| (ServerId(id), weight));
        let (groups, weights) = (groups.into(), weights.into());
        let all = ids(&[1, 2, 3, 4, 5, 6, 7]);
        let quorum = QuorumConfig::hierarchical(all.clone(), &groups, &weights).unwrap();
        // The third group has no weight, so both others are needed.
        assert!(quorum.is_quorum(|id| [1, 2, 4].contains(&id.0)));
        assert!(
            !quorum.is_quorum(|id| [1, 3, 4].contains(&id.0)),
            "half of the first group"
        );
        assert!(
            !quorum.is_quorum(|id| [1, 2, 5, 6].contains(&id.0)),
            "two of five in the second"
        );
        assert!(quorum.can_lead(ServerId(4)) && !quorum.can_lead(ServerId(3)));
        assert!(!quorum.can_lead(ServerId(8)));
        for mismatched in [&[1, 2, 3, 4, 5, 6][..], &[1, 2, 3, 4, 5, 6, 7, 8]] {
            assert!(QuorumConfig::hierarchical(ids(mismatched), &groups, &weights).is_err());
        }
        let twice = [(1, vec![ServerId(1)]), (2, vec![ServerId(1)])].into();
        let result = QuorumConfig::hierarchical(ids(&[1]), &twice, &weights);
        assert_eq!(result, Err(InvalidGroups(ServerId(1))));
    }
}
