//! `Election`: finds a leader that has all transactions which a quorum may have acknowledged. It is the "fast leader election" of Apache
//! ZooKeeper, with whose members it agrees.
//!
//! Each round begins with every member voting for itself. Whoever hears of a better candidate votes for that one, and tells all. When a quorum
//! has the same vote, the round is over.
//!
//! The rules are in `docs/reference/quorum-protocol.md`, by their names.
//!
//! The rules are not safe by themselves: two members may believe that they lead, for a moment. The leader's first steps make sure that a quorum
//! follows.

mod votes;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use zk_proto::Zxid;
use zk_proto::quorum::{Notification, PeerState, ServerId, Vote};

use crate::quorum_config::QuorumConfig;
use votes::Votes;

/// How long to wait for a better vote when a quorum has agreed.
const FINALIZE_WAIT: Duration = Duration::from_millis(200);
/// After which silence all are told again; doubles up to the longest.
const MIN_NOTIFICATION_INTERVAL: Duration = Duration::from_millis(200);
const MAX_NOTIFICATION_INTERVAL: Duration = Duration::from_secs(60);
/// No member has seen so many rounds. A number beyond that comes from nowhere, and is the end of counting.
const MAX_ROUND: i64 = 1 << 48;
/// The zxid of who does not vote. Members of Apache ZooKeeper pass over it, too.
const ABSTAIN_ZXID: Zxid = Zxid(-1);

/// Worse than anybody.
const NO_VOTE: Vote = Vote {
    leader: ServerId::NONE,
    zxid: Zxid(i64::MIN),
    peer_epoch: i64::MIN,
};

/// What a member has to offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Candidate {
    /// The epoch of its history.
    pub epoch: i64,
    /// The last transaction in its log.
    pub last_zxid: Zxid,
    /// It has lost its history, or never had one, and was not told to begin anew.
    pub may_have_lost_log: bool,
}

/// What to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Tell this member.
    Send(ServerId, Notification),
    /// There is a leader. It may be this member.
    Elected(Vote),
    /// This member has dynamic reconfiguration switched on. For the log: nothing that it says is heard.
    PeerReconfigEnabled(ServerId),
}

/// One member's part in elections.
#[derive(Debug)]
pub struct Election {
    my_id: ServerId,
    quorum: QuorumConfig,
    /// The members, as others are told them.
    config: Bytes,
    state: PeerState,
    round: i64,
    vote: Vote,
    /// Voters to which there is a connection.
    connected: BTreeSet<ServerId>,
    /// Voters that have said something since their connection was made.
    received_from: BTreeSet<ServerId>,
    /// Voters that have dynamic reconfiguration switched on, as they have said last.
    reconfig_peers: BTreeSet<ServerId>,
    looking: LookingState,
    actions: VecDeque<Action>,
}

/// What is known while there is no leader.
#[derive(Debug, Default)]
struct LookingState {
    candidate: Candidate,
    /// Votes of this round.
    votes: Votes,
    /// Votes of those who have a leader, of any round.
    out_of_election: Votes,
    /// Voters whose last word was that they have no transaction either.
    empty_voters: BTreeSet<ServerId>,
    /// When the vote of a quorum holds.
    finalize_at: Option<Duration>,
    /// When to tell all again, and how long to wait after that.
    resend_at: Duration,
    resend_interval: Duration,
}

impl Election {
    /// For this member of the ensemble. `config` is the text of its members, which goes with every vote.
    #[must_use]
    pub fn new(my_id: ServerId, quorum: QuorumConfig, config: Bytes) -> Self {
        Self {
            my_id,
            quorum,
            config,
            state: PeerState::Looking,
            round: 0,
            vote: Vote::default(),
            connected: BTreeSet::new(),
            received_from: BTreeSet::new(),
            reconfig_peers: BTreeSet::new(),
            looking: LookingState::default(),
            actions: VecDeque::new(),
        }
    }

    /// Looks for a leader from now on.
    pub fn look_for_leader(&mut self, now: Duration, candidate: Candidate) {
        // E1
        self.round += 1;
        self.state = PeerState::Looking;
        self.looking = LookingState {
            candidate,
            resend_interval: MIN_NOTIFICATION_INTERVAL,
            resend_at: now.saturating_add(MIN_NOTIFICATION_INTERVAL),
            ..LookingState::default()
        };
        // E13: nobody else can know of a history.
        self.looking.candidate.may_have_lost_log &= !self.are_other_voters_empty();
        self.update_proposal(self.initial_vote());
        // Who is alone has a quorum already.
        self.try_finalize(now);
    }

    /// The epoch that the elected leader has begun: others who ask are told it.
    pub fn on_epoch_established(&mut self, epoch: i64) {
        // E9
        if self.state != PeerState::Looking {
            self.vote.peer_epoch = epoch;
        }
    }

    /// There is a connection to this member, or none any more.
    pub fn on_peer_connectivity(&mut self, now: Duration, peer: ServerId, is_up: bool) {
        if !self.quorum.is_voter(peer) || peer == self.my_id {
            return;
        }
        self.received_from.remove(&peer);
        if !is_up {
            self.connected.remove(&peer);
            self.set_peer_reconfig_enabled(peer, false);
        } else if self.connected.insert(peer) && self.state == PeerState::Looking {
            self.send_notification(peer);
        }
        self.try_finalize(now);
    }

    /// Takes in what this member says.
    pub fn on_notification(&mut self, now: Duration, from: ServerId, notification: &Notification) {
        if from == self.my_id || !(0..MAX_ROUND).contains(&notification.round) {
            return;
        }
        if !self.quorum.is_voter(from) {
            // E10
            self.send_notification(from);
            return;
        }
        let is_reconfig_enabled =
            has_config_version(notification.config.as_deref().unwrap_or_default());
        self.set_peer_reconfig_enabled(from, is_reconfig_enabled);
        if is_reconfig_enabled {
            return;
        }
        let is_first = self.received_from.insert(from);
        if self.state != PeerState::Looking {
            // E9
            if notification.state == PeerState::Looking {
                self.send_notification(from);
            }
            return;
        }
        self.looking.resend_interval = MIN_NOTIFICATION_INTERVAL;
        self.looking.resend_at = now.saturating_add(MIN_NOTIFICATION_INTERVAL);
        match notification.state {
            PeerState::Looking => {
                self.track_empty_voters(from, notification, is_first);
                self.on_looking_vote(from, notification);
            }
            PeerState::Following | PeerState::Leading => {
                self.on_established_vote(from, notification)
            }
            PeerState::Observing => {}
        }
        self.try_finalize(now);
    }

    /// The time has come to which [`next_deadline`](Self::next_deadline) has pointed.
    pub fn tick(&mut self, now: Duration) {
        if self.state != PeerState::Looking {
            return;
        }
        self.try_finalize(now);
        if self.state == PeerState::Looking && now >= self.looking.resend_at {
            // E11
            self.looking.resend_interval =
                (self.looking.resend_interval * 2).min(MAX_NOTIFICATION_INTERVAL);
            self.looking.resend_at = now.saturating_add(self.looking.resend_interval);
            self.broadcast();
        }
    }

    /// When to call [`tick`](Self::tick), if nothing happens before; `None` while there is a leader.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let is_looking = self.state == PeerState::Looking && self.round > 0;
        let looking = is_looking.then_some(&self.looking)?;
        Some(
            looking
                .finalize_at
                .map_or(looking.resend_at, |at| at.min(looking.resend_at)),
        )
    }

    /// What is to be done next; `None` if nothing is.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// What this member is doing.
    #[must_use]
    pub fn state(&self) -> PeerState {
        self.state
    }

    /// The round that this member is in, or in which it has found its leader.
    #[must_use]
    pub fn round(&self) -> i64 {
        self.round
    }

    /// E16: this voter has dynamic reconfiguration switched on, or has not any more.
    fn set_peer_reconfig_enabled(&mut self, voter: ServerId, is_enabled: bool) {
        let changed = match is_enabled {
            true => self.reconfig_peers.insert(voter),
            false => self.reconfig_peers.remove(&voter),
        };
        if !changed {
            return;
        }
        if is_enabled {
            self.actions.push_back(Action::PeerReconfigEnabled(voter));
        }
        if self.state == PeerState::Looking {
            self.looking.votes = Votes::default();
            self.update_proposal(self.initial_vote());
        }
    }

    /// Whether its vote counts.
    fn can_vote(&self) -> bool {
        // E12
        self.quorum.is_voter(self.my_id) && !self.is_abstaining()
    }

    /// Whether it says that it does not vote.
    fn is_abstaining(&self) -> bool {
        // E13, E16
        self.looking.candidate.may_have_lost_log || !self.reconfig_peers.is_empty()
    }

    /// Whom this member prefers while nobody is better.
    fn initial_vote(&self) -> Vote {
        if !self.can_vote() {
            return NO_VOTE;
        }
        let candidate = self.looking.candidate;
        Vote {
            leader: self.my_id,
            zxid: candidate.last_zxid,
            peer_epoch: candidate.epoch,
        }
    }

    /// Prefers this one, and tells all.
    fn update_proposal(&mut self, vote: Vote) {
        self.vote = vote;
        self.looking.finalize_at = None;
        if self.can_vote() {
            let own = self.notification();
            self.looking.votes.insert(self.my_id, &own);
        }
        self.broadcast();
    }

    /// E2
    fn is_better(&self, candidate: Vote, other: Vote) -> bool {
        let order = |vote: Vote| (vote.peer_epoch, vote.zxid, vote.leader);
        self.quorum.can_lead(candidate.leader) && order(candidate) > order(other)
    }

    fn on_looking_vote(&mut self, from: ServerId, notification: &Notification) {
        if notification.vote.zxid == ABSTAIN_ZXID {
            if notification.round < self.round {
                self.send_notification(from);
            }
            return;
        }
        if !self.quorum.is_voter(notification.vote.leader) {
            // E10
            return;
        }
        if notification.round < self.round {
            // E4
            self.send_notification(from);
            return;
        }
        if notification.round > self.round {
            // E3
            self.round = notification.round;
            self.looking.votes = Votes::default();
            let own = self.initial_vote();
            let is_better = self.is_better(notification.vote, own);
            self.update_proposal(if is_better { notification.vote } else { own });
        } else if self.is_better(notification.vote, self.vote) {
            // E5
            self.update_proposal(notification.vote);
        } else if self.is_better(self.vote, notification.vote) {
            // E5: it may not have looked yet when it was told.
            self.send_notification(from);
        }
        self.looking.votes.insert(from, notification);
    }

    /// E13. Nobody votes for a worse history than its own, so whoever votes for none has none.
    fn track_empty_voters(&mut self, from: ServerId, notification: &Notification, is_first: bool) {
        if ![ABSTAIN_ZXID, Zxid(0)].contains(&notification.vote.zxid) {
            self.looking.empty_voters.remove(&from);
        } else if !is_first {
            self.looking.empty_voters.insert(from);
        } else if self.looking.candidate.may_have_lost_log {
            // C5: it may be what that member said long ago. Whoever speaks of an earlier round than any is told the present vote.
            let probe = Notification {
                round: 0,
                ..self.notification()
            };
            self.actions.push_back(Action::Send(from, probe));
        }
        if self.looking.candidate.may_have_lost_log && self.are_other_voters_empty() {
            self.looking.candidate.may_have_lost_log = false;
            self.round = self.round.max(notification.round) + 1;
            self.looking.votes = Votes::default();
            self.update_proposal(self.initial_vote());
        }
    }

    /// Whether all other voters have said that they have no transaction either.
    fn are_other_voters_empty(&self) -> bool {
        let mut others = self.quorum.voters().filter(|voter| *voter != self.my_id);
        others.all(|voter| self.looking.empty_voters.contains(&voter))
    }

    /// E7
    fn on_established_vote(&mut self, from: ServerId, notification: &Notification) {
        if notification.round == self.round {
            self.looking.votes.insert(from, notification);
            if self.has_confirmed_leader(&self.looking.votes, notification) {
                self.elect(notification.vote);
                return;
            }
        }
        self.looking.out_of_election.insert(from, notification);
        if self.has_confirmed_leader(&self.looking.out_of_election, notification) {
            self.round = notification.round;
            self.elect(notification.vote);
        }
    }

    fn has_confirmed_leader(&self, votes: &Votes, notification: &Notification) -> bool {
        let leader = notification.vote.leader;
        let is_leader_confirmed = if leader == self.my_id {
            // E8
            notification.round == self.round
        } else {
            votes.is_leading(leader)
        };
        let supporters = votes.supporters_of(notification);
        is_leader_confirmed && self.quorum.is_quorum(|id| supporters.contains(&id))
    }

    /// E6
    fn try_finalize(&mut self, now: Duration) {
        if self.state != PeerState::Looking || self.round == 0 {
            return;
        }
        let own = Notification {
            state: self.state,
            vote: self.vote,
            round: self.round,
            config: None,
        };
        let supporters = self.looking.votes.supporters_of(&own);
        if !self.quorum.is_quorum(|id| supporters.contains(&id)) {
            self.looking.finalize_at = None;
            return;
        }
        let finalize_at = self
            .looking
            .finalize_at
            .unwrap_or_else(|| now.saturating_add(FINALIZE_WAIT));
        self.looking.finalize_at = Some(finalize_at);
        let is_sole_voter = self.quorum.voters().eq([self.my_id]);
        let all_connected_voted = self
            .connected
            .iter()
            .all(|peer| self.looking.votes.contains(*peer));
        if now >= finalize_at || is_sole_voter || all_connected_voted && !self.connected.is_empty()
        {
            self.elect(self.vote);
        }
    }

    fn elect(&mut self, vote: Vote) {
        self.vote = vote;
        self.state = match vote.leader {
            leader if leader == self.my_id => PeerState::Leading,
            _ if self.quorum.is_voter(self.my_id) => PeerState::Following,
            _ => PeerState::Observing,
        };
        self.looking = LookingState::default();
        self.actions.push_back(Action::Elected(vote));
    }

    fn notification(&self) -> Notification {
        let is_abstaining = self.state == PeerState::Looking && self.is_abstaining();
        let vote = if is_abstaining && self.quorum.is_voter(self.my_id) {
            Vote {
                leader: self.my_id,
                zxid: ABSTAIN_ZXID,
                peer_epoch: self.looking.candidate.epoch,
            }
        } else {
            self.vote
        };
        Notification {
            state: self.state,
            vote,
            round: self.round,
            config: Some(self.config.clone()),
        }
    }

    fn send_notification(&mut self, to: ServerId) {
        let notification = self.notification();
        self.actions.push_back(Action::Send(to, notification));
    }

    fn broadcast(&mut self) {
        let my_id = self.my_id;
        let others = self.quorum.voters().filter(|voter| *voter != my_id);
        for voter in others.collect::<Vec<_>>() {
            self.send_notification(voter);
        }
    }
}

/// Why a member keeps out of an ensemble, for its log.
pub(crate) const RECONFIG_UNSUPPORTED: &str = "others have reconfigEnabled=true, and this member could not follow such changes: switch it off there";

/// Whether a list of members has a version: without dynamic reconfiguration it is 0.
pub(crate) fn has_config_version(config: &[u8]) -> bool {
    let mut lines = config.split(|byte| *byte == b'\n');
    let version = lines.find_map(|line| line.strip_prefix(b"version="));
    version.is_some_and(|version| version.trim_ascii() != b"0")
}

#[cfg(test)]
mod tests;
