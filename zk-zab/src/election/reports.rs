//! What the other voters have reported about their histories, and the rules that decide from these
//! reports whether a member may vote.

use std::collections::BTreeMap;

use zk_proto::Zxid;
use zk_proto::quorum::{Notification, PeerState, ServerId, Vote};

use super::{ABSTAIN_ZXID, Candidate};
use crate::epoch::Epoch;
use crate::membership::Membership;
use crate::origin::{Extension, Origin};
use crate::quorum_config::QuorumConfig;

/// A voter's history, according to its latest notification.
#[derive(Debug, Clone, Copy)]
struct Report {
    /// A vote for the sender itself. An Apache member reports only its current vote, which is for a
    /// history at least as recent as its own.
    history: Vote,
    origin: Origin,
    may_have_lost_log: bool,
    last_known_zxid: Zxid,
    min_epoch: Epoch,
    is_looking: bool,
    round: i64,
    is_connected: bool,
    /// Whether the report belongs to the current connection and election.
    is_current: bool,
}

/// The latest report of each other voter. A report outlives its connection, so that a voter's
/// history is not forgotten when the voter stops.
#[derive(Debug, Default)]
pub(super) struct Reports(BTreeMap<ServerId, Report>);

impl Reports {
    pub(super) fn insert(&mut self, from: ServerId, notification: &Notification, is_current: bool) {
        let extension = Extension::decode(&notification.extension).unwrap_or_default();
        let is_abstention = notification.vote.zxid == ABSTAIN_ZXID;
        let history = match extension.position {
            Some((epoch, zxid)) => Vote {
                leader: from,
                zxid,
                peer_epoch: epoch.into(),
            },
            None if is_abstention => Candidate::default().vote(from),
            None => notification.vote,
        };
        let report = Report {
            history,
            origin: extension.origin,
            may_have_lost_log: extension.may_have_lost_log
                || extension.position.is_none() && is_abstention,
            last_known_zxid: extension.last_known_zxid,
            min_epoch: extension.min_epoch,
            is_looking: notification.state == PeerState::Looking,
            round: notification.round,
            is_connected: true,
            // A probe that is not an abstention comes from a member that has a leader (P11).
            is_current: is_current && (notification.round > 0 || is_abstention),
        };
        self.0.insert(from, report);
    }

    /// Outdates a voter's report when its connection closes or is replaced.
    pub(super) fn on_connectivity(&mut self, voter: ServerId, is_up: bool) {
        if let Some(report) = self.0.get_mut(&voter) {
            report.is_connected &= is_up;
            report.is_current = false;
        }
    }

    /// Forgets the servers that are no longer voters.
    pub(super) fn retain_voters(&mut self, quorum: &QuorumConfig) {
        self.0.retain(|id, _| quorum.is_voter(*id));
    }

    pub(super) fn on_new_election(&mut self) {
        for report in self.0.values_mut() {
            report.is_current = false;
        }
    }

    pub(super) fn max_round(&self) -> i64 {
        let rounds = self.present().map(|(_, report)| report.round);
        rounds.max().unwrap_or_default()
    }

    /// Returns the origin of a voter's history, or `Unknown` if the voter is disconnected.
    pub(super) fn origin(&self, voter: ServerId) -> Origin {
        let report = self.0.get(&voter).filter(|report| report.is_connected);
        report.map_or(Origin::Unknown, |report| report.origin)
    }

    /// Returns whether connected voters hold conflicting histories, and `own` does not have more
    /// holders than each of its rivals (O5).
    pub(super) fn is_contested(&self, own: Origin) -> bool {
        let origins = || self.0.keys().map(|voter| self.origin(*voter)).chain([own]);
        let holders = |origin| origins().filter(|other| *other == origin).count();
        let is_disputed = |origin: Origin| origins().any(|other| origin.conflicts_with(other));
        match own {
            Origin::Unknown => origins().any(is_disputed),
            _ => origins().any(|rival| own.conflicts_with(rival) && holders(rival) >= holders(own)),
        }
    }

    /// Returns whether `own` has a history but no id, although a connected voter has the id of an
    /// ensemble that started empty (O6).
    pub(super) fn is_unproven(&self, own: &Candidate) -> bool {
        // A crash during the first sync leaves an epoch without an id, but rarely a later one.
        let has_history = |report: &Report| {
            own.last_zxid != Zxid(0) || report.history.peer_epoch < own.epoch.into()
        };
        let doubts = |report: &Report| {
            report.is_connected && report.origin.started_empty() && has_history(report)
        };
        own.origin == Origin::Unknown && self.0.values().any(doubts)
    }

    /// Returns the voters that are known to be LOOKING now.
    fn present(&self) -> impl Iterator<Item = (ServerId, &Report)> {
        let reports = self.0.iter().map(|(voter, report)| (*voter, report));
        reports.filter(|(_, report)| report.is_current && report.is_looking)
    }

    /// Returns whether the voters that kept their logs cannot elect a leader, so that this member
    /// must vote although it may have lost its log (L2).
    pub(super) fn is_vote_needed(&self, membership: &Membership, own: &Candidate) -> bool {
        let quorum = &membership.committed;
        let is_intact = |id| {
            self.0
                .get(&id)
                .is_some_and(|report| !report.may_have_lost_log)
        };
        let has_intact_txns =
            |report: &Report| !report.may_have_lost_log && report.history.zxid != Zxid(0);
        let is_related = |report: &Report| !own.origin.conflicts_with(report.origin);
        let present = self.present().filter(|(_, report)| is_related(report));
        if present.count() + 1 != quorum.voters().count() {
            return false;
        }
        if membership.strict_bootstrap {
            // L4: only the operator can give up on lost data, so the ensemble must be new.
            let is_new = |report: &Report| {
                (report.history.zxid, report.origin) == (Zxid(0), Origin::Unknown)
            };
            return own.is_new() && self.0.values().all(is_new);
        }
        !self.0.values().any(has_intact_txns) || !quorum.is_quorum(is_intact)
    }

    /// Returns the voters other than `my_id` that are not known to be LOOKING now.
    pub(super) fn absent_voters(&self, quorum: &QuorumConfig, my_id: ServerId) -> Vec<i64> {
        let is_absent =
            |id: &ServerId| *id != my_id && self.present().all(|(voter, _)| voter != *id);
        quorum.voters().filter(is_absent).map(|id| id.0).collect()
    }

    /// Returns whether neither `own` nor any report suggests that the ensemble already exists (L5).
    pub(super) fn are_all_empty(&self, own: &Candidate) -> bool {
        // An epoch that this member has accepted does not count. A crash interrupted that attempt
        // to start the ensemble.
        let is_empty = |report: &Report| {
            report.is_looking
                && report.origin == Origin::Unknown
                && report.history.zxid == Zxid(0)
                && report.history.peer_epoch <= own.accepted_epoch.into()
        };
        own.is_new() && self.0.values().all(is_empty)
    }

    pub(super) fn is_quorum_present(&self, quorum: &QuorumConfig, my_id: ServerId) -> bool {
        quorum.is_quorum(|id| id == my_id || self.present().any(|(voter, _)| voter == id))
    }

    /// Returns whether the other voters, including the absent ones, may be an intact quorum (L5).
    pub(super) fn may_have_intact_quorum(&self, quorum: &QuorumConfig, my_id: ServerId) -> bool {
        let has_lost = |id| {
            self.present()
                .any(|(voter, report)| voter == id && report.may_have_lost_log)
        };
        quorum.is_quorum(|id| id != my_id && !has_lost(id))
    }

    /// Returns whether `voter` is present and intact, and has nothing that `vote` lacks (L6).
    pub(super) fn vouches_for(&self, voter: ServerId, vote: Vote) -> bool {
        let order = |vote: Vote| (vote.peer_epoch, vote.zxid);
        self.present().any(|(id, report)| {
            id == voter && !report.may_have_lost_log && order(report.history) <= order(vote)
        })
    }

    /// Returns the epochs that the voters of this ensemble want a forced election to exceed (L6).
    pub(super) fn min_epochs(&self, own: Origin) -> impl Iterator<Item = Epoch> {
        self.0
            .values()
            .filter(move |report| !own.conflicts_with(report.origin))
            .map(|report| report.min_epoch)
    }

    /// Returns the highest zxid that a voter has logged and then lost, if `newest` lacks it (L2).
    pub(super) fn lost_zxid(&self, own: &Candidate, newest: Vote) -> Option<Zxid> {
        let related = self
            .0
            .values()
            .filter(|report| !own.origin.conflicts_with(report.origin));
        let known = related.fold(own.last_known_zxid, |max, report| {
            max.max(report.last_known_zxid)
        });
        // A snapshot can be named after the start of an epoch, which is not a transaction.
        let has_epoch = known.counter() == 0 && newest.peer_epoch >= known.epoch().into();
        (newest.zxid < known && !has_epoch).then_some(known)
    }

    /// Returns a vote for the most recent history among this member and the present voters.
    ///
    /// Returns `None` if its holder cannot lead, or if only an Apache member's vote attests to it.
    /// That vote may be for a member that has since lost its disk.
    pub(super) fn newest_history(&self, quorum: &QuorumConfig, own: Vote) -> Option<Vote> {
        let (voter, newest) = self
            .present()
            .map(|(voter, report)| (voter, report.history))
            .chain([(own.leader, own)])
            .filter(|(_, vote)| vote.zxid != Zxid(0) || quorum.can_lead(vote.leader))
            .max_by_key(|(voter, vote)| {
                let is_eligible = *voter == vote.leader && quorum.can_lead(*voter);
                (vote.peer_epoch, vote.zxid, is_eligible, *voter)
            })?;
        (voter == newest.leader && quorum.can_lead(voter)).then_some(newest)
    }
}
