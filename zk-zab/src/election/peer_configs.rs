//! The voter sets of peers whose configuration differs from ours, as happens during a rollout.

use std::collections::{BTreeMap, BTreeSet};

use zk_proto::quorum::ServerId;

use crate::quorum_config::{QuorumConfig, decode_config};

/// The differing configurations of the connected voters.
#[derive(Debug, Default)]
pub(super) struct PeerConfigs(BTreeMap<ServerId, QuorumConfig>);

impl PeerConfigs {
    /// Records the configuration text in a notification from `peer`. Returns the peer's voters if
    /// they differ from `own` and have not been reported on this connection yet.
    pub(super) fn update(
        &mut self,
        own: &QuorumConfig,
        peer: ServerId,
        text: &[u8],
    ) -> Option<Vec<ServerId>> {
        let theirs = QuorumConfig::majority(
            decode_config(text)
                .iter()
                .flat_map(|config| config.voters()),
        );
        if !theirs.is_voter(peer) || theirs.voters().eq(own.voters()) {
            self.remove(peer);
            return None;
        }
        let voters = theirs.voters().collect();
        (self.0.insert(peer, theirs.clone()) != Some(theirs)).then_some(voters)
    }

    pub(super) fn remove(&mut self, peer: ServerId) {
        self.0.remove(&peer);
    }

    /// Returns the configuration of `peer` if it is another version of `own`.
    pub(super) fn get(&self, own: &QuorumConfig, peer: ServerId) -> Option<&QuorumConfig> {
        self.0.get(&peer).filter(|config| is_related(own, config))
    }

    /// Returns whether every peer lists `id` as a voter.
    pub(super) fn all_list_voter(&self, own: &QuorumConfig, id: ServerId) -> bool {
        self.related(own).all(|config| config.is_voter(id))
    }

    /// Returns whether some peer could form a quorum without any of `supporters`.
    pub(super) fn has_quorum_without(
        &self,
        own: &QuorumConfig,
        supporters: &BTreeSet<ServerId>,
    ) -> bool {
        self.related(own)
            .any(|config| config.is_quorum(|id| !supporters.contains(&id)))
    }

    fn related(&self, own: &QuorumConfig) -> impl Iterator<Item = &QuorumConfig> {
        self.0.values().filter(|config| is_related(own, config))
    }
}

/// Returns whether `other` can be an earlier or later version of `own`: their common voters are a
/// quorum in both. Any other peer is misconfigured, and must not hold up the election.
///
/// Groups and weights are not compared, so this is `false` for a hierarchical quorum.
fn is_related(own: &QuorumConfig, other: &QuorumConfig) -> bool {
    !own.is_hierarchical()
        && own.is_quorum(|id| other.is_voter(id))
        && other.is_quorum(|id| own.is_voter(id))
}
