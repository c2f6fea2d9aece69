//! Vote tallying for leader election.

use std::collections::{BTreeMap, BTreeSet};

use zk_proto::quorum::{Notification, PeerState, ServerId, Vote};

use crate::origin::Extension;

#[derive(Debug, Clone, Copy)]
struct ReceivedVote {
    state: PeerState,
    vote: Vote,
    round: i64,
    extension: Extension,
}

/// The latest vote from each member.
#[derive(Debug, Clone, Default)]
pub(super) struct Votes(BTreeMap<ServerId, ReceivedVote>);

impl Votes {
    pub(super) fn insert(&mut self, from: ServerId, notification: &Notification) {
        let received = ReceivedVote {
            state: notification.state,
            vote: notification.vote,
            round: notification.round,
            extension: Extension::decode(&notification.extension).unwrap_or_default(),
        };
        self.0.insert(from, received);
    }

    pub(super) fn contains(&self, member: ServerId) -> bool {
        self.0.contains_key(&member)
    }

    pub(super) fn is_leading(&self, member: ServerId) -> bool {
        let received = self.0.get(&member);
        received.is_some_and(|received| received.state == PeerState::Leading)
    }

    pub(super) fn vote_of(&self, member: ServerId) -> Option<Vote> {
        self.0.get(&member).map(|received| received.vote)
    }

    /// Returns the members that voted for `leader`, and what they said about their histories.
    pub(super) fn voters_for(&self, leader: ServerId) -> BTreeMap<ServerId, Extension> {
        self.0
            .iter()
            .filter(|(_, received)| received.vote.leader == leader)
            .map(|(member, received)| (*member, received.extension))
            .collect()
    }

    /// Returns the members whose vote matches the vote in `other`.
    ///
    /// Votes from members that are not LOOKING match if they name the same leader and epoch. If
    /// either member is LOOKING, the votes must be identical and belong to the same round.
    pub(super) fn supporters_of(&self, other: &Notification) -> BTreeSet<ServerId> {
        let agrees = |received: &ReceivedVote| {
            if received.state == PeerState::Looking || other.state == PeerState::Looking {
                (received.vote, received.round) == (other.vote, other.round)
            } else {
                received.vote.leader == other.vote.leader
                    && received.vote.peer_epoch == other.vote.peer_epoch
            }
        };
        let supporters = self.0.iter().filter(|(_, received)| agrees(received));
        supporters.map(|(member, _)| *member).collect()
    }
}
