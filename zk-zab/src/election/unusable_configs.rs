//! The peers whose configuration a member cannot adopt (E16).
//!
//! The member could never follow them. If it voted, they would win elections on its vote and then
//! wait for it, while the healthy members could have formed a quorum among themselves.

use zk_proto::quorum::ServerId;

use super::Election;
use crate::quorum_config::{decode_config, peek_version};

impl Election {
    /// Records the configuration `text` in a notification from a voter. Returns `false` if the
    /// notification must be ignored.
    pub(super) fn check_peer_config(&mut self, from: ServerId, text: &[u8]) -> bool {
        // A notification has the committed configuration, whereas a proposal may never commit.
        if self.unreadable_peers.contains(&from) && decode_config(text).is_some() {
            self.unreadable_peers.remove(&from);
        }
        let own = &self.membership.committed;
        let is_later = peek_version(text) > own.version();
        if self.membership.reconfig_enabled {
            // A notification alone proves nothing, or one faulty peer could stop all others voting.
            let is_unreadable =
                is_later && !self.unreadable_peers.is_empty() && decode_config(text).is_none();
            if is_unreadable {
                self.unreadable_peers.insert(from);
            }
            return !is_unreadable;
        }
        if !is_later || decode_config(text).is_some_and(|config| config.has_same_quorums(own)) {
            self.reconfig_peers.remove(&from);
            return true;
        }
        if self.reconfig_peers.insert(from) {
            self.log_reconfig_peer(from);
        }
        false
    }

    /// Makes this member abstain, because it cannot parse a configuration from `leader`.
    pub(crate) fn on_unreadable_config(&mut self, leader: ServerId) {
        if self.unreadable_peers.insert(leader) {
            self.log_unreadable_config(leader);
        }
    }

    /// Lets this member vote again, because it has synced or has adopted a later configuration.
    pub(crate) fn on_readable_config(&mut self) {
        self.unreadable_peers.clear();
    }

    pub(super) fn has_peer_with_unusable_config(&self) -> bool {
        !self.reconfig_peers.is_empty() || !self.unreadable_peers.is_disjoint(&self.connected)
    }
}
