//! Fast leader election, compatible with Apache ZooKeeper.
//!
//! The election picks a leader that has every transaction a quorum may have acknowledged. Each
//! member starts a round by voting for itself. When it learns of a better candidate, it switches
//! its vote and broadcasts it. The round ends once a quorum has the same vote.
//!
//! Rule tags such as E1 refer to `docs/reference/quorum-protocol.md`.
//!
//! The election alone does not guarantee safety: two members may briefly both consider themselves
//! leader. The epoch negotiation that follows ensures that only one of them gains a quorum.

mod diagnostics;
mod peer_configs;
mod reports;
mod unusable_configs;
mod votes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use zk_proto::Zxid;
use zk_proto::quorum::{Notification, PeerState, ServerId, Vote};

use crate::epoch::Epoch;
use crate::membership::Membership;
use crate::origin::{Extension, Origin};
use crate::quorum_config::peek_version;
use peer_configs::PeerConfigs;
use reports::Reports;
use votes::Votes;

/// How long to wait for a better vote after a quorum has agreed on a candidate.
const FINALIZE_WAIT: Duration = Duration::from_millis(200);
/// The initial time to wait for a notification before rebroadcasting our vote. The interval doubles
/// after each rebroadcast, up to `MAX_NOTIFICATION_INTERVAL`.
const MIN_NOTIFICATION_INTERVAL: Duration = Duration::from_millis(200);
const MAX_NOTIFICATION_INTERVAL: Duration = Duration::from_secs(60);
/// The minimum time between identical replies to a non-voter.
const MIN_REPEAT_INTERVAL: Duration = Duration::from_millis(100);
/// How long a repaired member waits for an intact quorum, and any member before it logs what it is
/// waiting for. This allows for several attempts to connect (C7).
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(5);
/// The upper bound on election round numbers. Larger values are invalid and could overflow the
/// round counter.
const MAX_ROUND: i64 = 1 << 48;
/// The zxid that marks a vote as an abstention. Apache ZooKeeper also ignores such votes.
const ABSTAIN_ZXID: Zxid = Zxid(-1);

/// A placeholder vote that loses to every candidate.
const NO_VOTE: Vote = Vote {
    leader: ServerId::NONE,
    zxid: Zxid(i64::MIN),
    peer_epoch: i64::MIN,
};

/// The persistent state of a member at the start of an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Candidate {
    /// The latest epoch whose initial history the member has. This is its `currentEpoch`, unless it
    /// may have lost its log.
    pub epoch: Epoch,
    /// The member's `acceptedEpoch`.
    pub accepted_epoch: Epoch,
    /// The zxid of the last transaction in the member's log.
    pub last_zxid: Zxid,
    /// Whether the member may have lost transactions.
    ///
    /// This is `true` if the member's log is missing, incomplete or was replaced. In that case, the
    /// member normally abstains from voting (E13).
    pub may_have_lost_log: bool,
    /// See [`RecoveredState::consent`](crate::RecoveredState::consent).
    pub consent: Option<Epoch>,
    /// The highest zxid that the member is known to have logged before it lost its log, or 0.
    pub last_known_zxid: Zxid,
    /// Where the member's history comes from.
    pub origin: Origin,
}

impl Candidate {
    /// Returns whether the member has neither transactions nor an ensemble id.
    fn is_new(&self) -> bool {
        (self.last_zxid, self.origin) == (Zxid(0), Origin::Unknown)
    }

    fn vote(&self, id: ServerId) -> Vote {
        Vote {
            leader: id,
            zxid: self.last_zxid,
            peer_epoch: self.epoch.into(),
        }
    }
}

/// An action that [`Election`] needs the caller to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send a notification to this peer.
    Send(ServerId, Notification),
    /// A leader has been elected. It may be this member.
    Elected(Vote),
}

/// The leader election state machine of one member.
#[derive(Debug)]
pub struct Election {
    my_id: ServerId,
    membership: Membership,
    /// The text of the committed configuration, which is sent with every notification.
    config: Bytes,
    state: PeerState,
    round: i64,
    vote: Vote,
    /// The peers that are currently connected.
    connected: BTreeSet<ServerId>,
    /// The voters that have sent a notification on their current connection.
    received_from: BTreeSet<ServerId>,
    /// The voters that have a configuration which this member cannot adopt (E16).
    reconfig_peers: BTreeSet<ServerId>,
    /// A leader that has sent a configuration which this member cannot parse, and the voters that
    /// have reported such a configuration since. Each stays until it reports a readable one (E16).
    unreadable_peers: BTreeSet<ServerId>,
    peer_configs: PeerConfigs,
    /// The last reply to each connected non-voter.
    non_voter_replies: BTreeMap<ServerId, NonVoterReply>,
    /// The voters whose votes ended the last election.
    supporters: BTreeMap<ServerId, Extension>,
    /// The voters that have joined a later round or another candidate since the last election.
    moved_on: BTreeSet<ServerId>,
    /// Whether an election has ended prematurely since this member last had a leader.
    was_premature: bool,
    /// The candidates that were elected but failed to lead, since this member last had a leader.
    suspects: BTreeSet<ServerId>,
    /// How long each election ignores votes for the suspects.
    suspicion_time: Duration,
    candidate: Candidate,
    /// Whether this member has had a leader since it started, which vouches for its history (O6).
    has_synced: bool,
    reports: Reports,
    /// The earliest time for the next log message about conflicting histories.
    next_conflict_log: Duration,
    /// See [`RecoveredState::repair_command`](crate::RecoveredState::repair_command).
    pub(crate) repair_command: String,
    looking: LookingState,
    actions: VecDeque<Action>,
}

/// Election state that is used only while the member is LOOKING.
#[derive(Debug, Default)]
struct LookingState {
    /// The vote with which this member starts a round, or `None` if it abstains.
    initial_vote: Option<Vote>,
    /// The votes of the current round.
    votes: Votes,
    /// The votes of FOLLOWING and LEADING peers, from any round.
    out_of_election: Votes,
    /// When to vote without a complete log, or zero if the wait is over. Set while a quorum for L5
    /// is present.
    bootstrap_at: Option<Duration>,
    /// When to end the election if no better vote arrives. Set once a quorum agrees with our vote.
    finalize_at: Option<Duration>,
    /// When to consider the suspects again.
    trust_at: Option<Duration>,
    /// When to log that this member is still abstaining.
    abstention_log_at: Duration,
    /// When to log that this member is still waiting for the voters of its pending configuration.
    pending_config_log_at: Duration,
    /// When to rebroadcast the current vote.
    resend_at: Duration,
    resend_interval: Duration,
}

#[derive(Debug)]
struct NonVoterReply {
    sent_at: Duration,
    /// The round of the notification that was replied to.
    round: i64,
    notification: Notification,
}

impl Election {
    /// Creates the election state for member `my_id`.
    #[must_use]
    pub fn new(my_id: ServerId, membership: Membership) -> Self {
        Self {
            my_id,
            config: membership.committed.to_string().into(),
            membership,
            state: PeerState::Looking,
            round: 0,
            vote: Vote::default(),
            connected: BTreeSet::new(),
            received_from: BTreeSet::new(),
            reconfig_peers: BTreeSet::new(),
            unreadable_peers: BTreeSet::new(),
            peer_configs: PeerConfigs::default(),
            non_voter_replies: BTreeMap::new(),
            supporters: BTreeMap::new(),
            moved_on: BTreeSet::new(),
            was_premature: false,
            suspects: BTreeSet::new(),
            suspicion_time: Duration::ZERO,
            candidate: Candidate::default(),
            has_synced: false,
            reports: Reports::default(),
            next_conflict_log: Duration::ZERO,
            repair_command: String::new(),
            looking: LookingState::default(),
            actions: VecDeque::new(),
        }
    }

    /// Enters LOOKING and starts a new election round.
    pub fn look_for_leader(&mut self, now: Duration, candidate: Candidate) {
        // E1: start a new round and broadcast our own candidacy.
        self.round += 1;
        self.state = PeerState::Looking;
        self.candidate = candidate;
        self.reports.on_new_election();
        if self.needs_suspects() {
            self.suspects.clear();
        }
        self.looking = LookingState {
            trust_at: (!self.suspects.is_empty()).then(|| now.saturating_add(self.suspicion_time)),
            abstention_log_at: now.saturating_add(BOOTSTRAP_WAIT),
            pending_config_log_at: now.saturating_add(BOOTSTRAP_WAIT),
            resend_interval: MIN_NOTIFICATION_INTERVAL,
            resend_at: now.saturating_add(MIN_NOTIFICATION_INTERVAL),
            ..LookingState::default()
        };
        self.looking.initial_vote = self.choose_initial_vote(now);
        self.update_proposal(self.initial_vote());
        // If this member is the only voter, its own vote is already a quorum.
        self.try_finalize(now);
    }

    /// Updates the membership. A change cancels a running election, until the next call to
    /// [`look_for_leader`](Self::look_for_leader).
    pub(crate) fn set_membership(&mut self, membership: &Membership) {
        let versions = |membership: &Membership| {
            (
                membership.committed.version(),
                membership.latest().version(),
            )
        };
        if versions(membership) == versions(&self.membership) {
            return;
        }
        self.config = membership.committed.to_string().into();
        self.membership = membership.clone();
        self.peer_configs = PeerConfigs::default();
        self.reports.retain_voters(&membership.committed);
        self.looking = LookingState::default();
        if self.state != PeerState::Leading {
            self.state = self.learner_state();
        }
    }

    fn learner_state(&self) -> PeerState {
        if self.membership.is_observer(self.my_id) {
            PeerState::Observing
        } else {
            PeerState::Following
        }
    }

    /// Accepts a leader without an election.
    pub(crate) fn designate(&mut self, leader: ServerId) {
        if leader == self.vote.leader {
            self.elect(self.vote);
        } else {
            self.elect(self.candidate.vote(leader));
        }
    }

    /// Records the epoch that the elected leader has established.
    pub fn on_epoch_established(&mut self, epoch: Epoch) {
        // E9: our replies to LOOKING peers must carry the epoch that the leader established.
        if self.state != PeerState::Looking {
            self.vote.peer_epoch = epoch.into();
            self.suspects.clear();
            self.was_premature = false;
            self.has_synced = true;
            self.on_readable_config();
        }
    }

    /// Records the member's current state, which it reports to its peers while it has a leader.
    pub fn update_candidate(&mut self, candidate: Candidate) {
        if self.state != PeerState::Looking {
            self.candidate = candidate;
        }
    }

    /// Makes the next elections wait for better votes, because the last one ended too early (E17).
    pub(crate) fn on_premature_result(&mut self) {
        self.was_premature = true;
    }

    /// Makes the next elections ignore votes for `candidate` during their first `duration` (E18).
    ///
    /// Otherwise a candidate that can send but not receive would win again. Safety does not depend
    /// on electing the best candidate, only one that is as good as every member of a quorum.
    pub(crate) fn suspect(&mut self, candidate: ServerId, duration: Duration) {
        self.suspects.insert(candidate);
        self.suspicion_time = duration;
    }

    /// Returns whether the connected voters cannot form a quorum without the suspects.
    fn needs_suspects(&self) -> bool {
        let is_trusted = |id| self.connected.contains(&id) && !self.suspects.contains(&id);
        let quorum = &self.membership.committed;
        !quorum.is_quorum(|id| id == self.my_id || is_trusted(id))
    }

    /// Requests the current state of `peer` with round 0, which no member counts as a vote (P11).
    pub(crate) fn probe(&mut self, peer: ServerId) {
        let mut probe = self.abstention();
        if self.state != PeerState::Looking {
            probe.vote.zxid = self.candidate.last_zxid;
        }
        self.actions.push_back(Action::Send(peer, probe));
    }

    /// Returns a notification that reports this member's history, but is not a vote.
    pub(crate) fn abstention(&self) -> Notification {
        Notification {
            state: PeerState::Looking,
            vote: self.abstaining_vote(),
            round: 0,
            ..self.notification()
        }
    }

    fn abstaining_vote(&self) -> Vote {
        Vote {
            zxid: ABSTAIN_ZXID,
            ..self.candidate.vote(self.my_id)
        }
    }

    /// Returns whether `voter` has joined a later round or another candidate since the election.
    pub(crate) fn has_moved_on(&self, voter: ServerId) -> bool {
        self.moved_on.contains(&voter)
    }

    /// Returns whether `voter` voted for the winner of the last election.
    pub(crate) fn has_voted_for_leader(&self, voter: ServerId) -> bool {
        self.supporters.contains_key(&voter)
    }

    /// Returns whether this member's vote, or the result, rests on a log that may be incomplete.
    fn is_forced(&self) -> bool {
        match self.state {
            PeerState::Looking => {
                self.candidate.may_have_lost_log && self.looking.initial_vote.is_some()
            }
            _ => self
                .supporters
                .values()
                .any(|supporter| supporter.is_forced),
        }
    }

    /// Returns the epoch that this member, which has just won, must exceed because its history may
    /// lack committed transactions (L6).
    pub(crate) fn rollback_epoch(&self) -> Option<Epoch> {
        let own = &self.candidate;
        let vouches = |id| match self.supporters.get(&id) {
            Some(supporter) => !supporter.may_have_lost_log,
            None => self.reports.vouches_for(id, self.vote),
        };
        // A repaired member may hold another history, whatever its zxids are.
        let is_complete =
            own.consent.is_none() && !self.membership.committed.is_quorum(|id| !vouches(id));
        if !self.is_forced() || is_complete {
            return None;
        }
        let skip = (own.last_zxid > Zxid(0)).then(|| Epoch::of(own.last_zxid).after_rollback());
        let requested = self
            .supporters
            .values()
            .map(|supporter| supporter.min_epoch);
        let epochs = requested
            .chain(self.reports.min_epochs(own.origin))
            .chain(skip);
        epochs.max().filter(|epoch| *epoch > Epoch(0))
    }

    /// Records whether a voter still supports the elected leader (E17).
    fn track_support(&mut self, from: ServerId, notification: &Notification) {
        let has_moved_on = match notification.state {
            PeerState::Looking if notification.round < self.round => return,
            PeerState::Looking => {
                notification.round > self.round || self.is_better(notification.vote, self.vote)
            }
            _ => notification.vote.leader != self.vote.leader,
        };
        if has_moved_on {
            self.moved_on.insert(from);
        } else {
            self.moved_on.remove(&from);
        }
    }

    /// Handles a peer connecting or disconnecting. `is_up` is `true` if the peer is now connected.
    pub fn on_peer_connectivity(&mut self, now: Duration, peer: ServerId, is_up: bool) {
        self.non_voter_replies.remove(&peer);
        self.peer_configs.remove(peer);
        if peer == self.my_id {
            return;
        }
        self.received_from.remove(&peer);
        self.reports.on_connectivity(peer, is_up);
        if !is_up {
            self.connected.remove(&peer);
            self.reconfig_peers.remove(&peer);
            self.unreadable_peers.remove(&peer);
            if self.looking.trust_at.is_some() && self.needs_suspects() {
                self.looking.trust_at = Some(now);
            }
        } else if self.connected.insert(peer) {
            self.suspects.remove(&peer);
            let is_recipient = self.membership.is_voter(peer) || self.membership.reconfig_enabled;
            if self.state == PeerState::Looking && is_recipient {
                self.send_notification(peer);
            }
        }
        self.update_initial_vote(now);
        self.try_finalize(now);
    }

    /// Handles a notification received from a peer.
    pub fn on_notification(&mut self, now: Duration, from: ServerId, notification: &Notification) {
        // Apache members report round -1 for a leader that was designated instead of elected.
        let min_round = if notification.state == PeerState::Looking {
            0
        } else {
            -1
        };
        if from == self.my_id || !(min_round..MAX_ROUND).contains(&notification.round) {
            return;
        }
        let extension = Extension::decode(&notification.extension).unwrap_or_default();
        let is_foreign = self.candidate.origin.conflicts_with(extension.origin);
        if is_foreign {
            self.log_conflict(now, from, extension.origin);
        }
        let is_dynamic = self.membership.reconfig_enabled;
        if !self.membership.is_voter(from) {
            // E10: reply to a non-voter, but do not count its vote.
            if !is_dynamic || notification.state == PeerState::Looking {
                self.reply_to_non_voter(now, from, notification.round);
            }
            return;
        }
        let text = notification.config.as_deref().unwrap_or_default();
        if !self.check_peer_config(from, text) {
            return self.update_initial_vote(now);
        }
        let own_version = self.membership.committed.version();
        if (!is_dynamic || own_version.max(peek_version(text)) == Zxid(0))
            && let Some(voters) = self
                .peer_configs
                .update(&self.membership.committed, from, text)
        {
            self.log_differing_voters(from, &voters);
        }
        let is_first = self.received_from.insert(from);
        // A peer that has already accepted our vote has no newer history to report.
        let has_accepted_vote = notification.state != PeerState::Looking
            && self.looking.initial_vote == Some(notification.vote)
            && self.round == notification.round
            && self.reports.origin(from) == extension.origin
            && !is_foreign;
        if !has_accepted_vote && self.membership.committed.is_voter(from) {
            self.reports.insert(from, notification, !is_first);
        }
        if self.state != PeerState::Looking {
            self.track_support(from, notification);
            // E9: report the established leader to a LOOKING peer.
            if notification.state == PeerState::Looking {
                self.send_notification(from);
            }
            return;
        }
        self.update_initial_vote(now);
        // O4: ignore a member with another history, and any vote for that member.
        if is_foreign || self.is_foreign(notification.vote.leader) {
            return self.try_finalize(now);
        }
        self.looking.resend_interval = MIN_NOTIFICATION_INTERVAL;
        self.looking.resend_at = now.saturating_add(MIN_NOTIFICATION_INTERVAL);
        match notification.state {
            PeerState::Looking => {
                self.on_looking_vote(from, notification);
                if is_first && self.may_have_lost_log() {
                    // C5: the first notification on a connection may be stale.
                    self.probe(from);
                }
            }
            PeerState::Following | PeerState::Leading => {
                self.on_established_vote(from, notification)
            }
            PeerState::Observing => {}
        }
        self.try_finalize(now);
    }

    /// Handles timeouts. Call this when [`next_deadline`](Self::next_deadline) is reached.
    pub fn tick(&mut self, now: Duration) {
        if self.state != PeerState::Looking {
            return;
        }
        self.update_initial_vote(now);
        self.try_finalize(now);
        if self.looking.trust_at.take_if(|at| *at <= now).is_some() {
            // The peers reply with the better votes that this member has ignored (E5).
            self.suspects.clear();
            self.broadcast();
        }
        if self.state == PeerState::Looking && now >= self.looking.resend_at {
            // E11: rebroadcast with exponential backoff while no notifications arrive.
            self.looking.resend_interval =
                (self.looking.resend_interval * 2).min(MAX_NOTIFICATION_INTERVAL);
            self.looking.resend_at = now.saturating_add(self.looking.resend_interval);
            self.broadcast();
        }
    }

    /// Returns the time at which [`tick`](Self::tick) must next be called, or `None` if no election
    /// is running.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let is_looking = self.state == PeerState::Looking && self.round > 0;
        let looking = is_looking.then_some(&self.looking)?;
        let bootstrap_at = looking.bootstrap_at.filter(|at| *at > Duration::ZERO);
        let deadlines = [
            looking.finalize_at,
            looking.trust_at,
            bootstrap_at,
            Some(looking.resend_at),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the next action to perform, if any.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns this member's election state.
    #[must_use]
    pub fn state(&self) -> PeerState {
        self.state
    }

    /// Returns the current election round. If the election has ended, returns the round in which
    /// the leader was elected.
    #[must_use]
    pub fn round(&self) -> i64 {
        self.round
    }

    /// Returns the vote with which this member starts a round, or `None` if it must abstain.
    fn choose_initial_vote(&mut self, now: Duration) -> Option<Vote> {
        let quorum = &self.membership.committed;
        let reports = &self.reports;
        let own = &self.candidate;
        let may_bootstrap = own.consent.is_some() && reports.is_quorum_present(quorum, self.my_id);
        let bootstrap_at = self.looking.bootstrap_at;
        let bootstrap_at = bootstrap_at.unwrap_or_else(|| now.saturating_add(BOOTSTRAP_WAIT));
        let has_waited = may_bootstrap && now >= bootstrap_at;
        self.looking.bootstrap_at = if has_waited {
            Some(Duration::ZERO)
        } else {
            may_bootstrap.then_some(bootstrap_at)
        };
        // Observers do not vote (E12). Voters abstain while they cannot use a peer's configuration
        // (E16), or while it is unclear which history is the ensemble's (O5).
        if !quorum.is_voter(self.my_id)
            || self.has_peer_with_unusable_config()
            || reports.is_contested(own.origin)
        {
            return None;
        }
        if !self.may_have_lost_log() {
            return Some(own.vote(self.my_id));
        }
        if own.consent.is_some() {
            // L5: an intact quorum goes first, because a forced election ends all sessions.
            let is_new = may_bootstrap && own.may_have_lost_log && reports.are_all_empty(own);
            let is_needed =
                has_waited || is_new || !reports.may_have_intact_quorum(quorum, self.my_id);
            return (is_needed || self.looking.initial_vote.is_some())
                .then(|| own.vote(self.my_id));
        }
        // E13: abstain, except under L2. Starting from the newest history ensures that this
        // member never helps to elect an older one. Only the operator gives up what is known lost.
        reports
            .is_vote_needed(&self.membership, own)
            .then(|| reports.newest_history(quorum, own.vote(self.my_id)))?
            .filter(|newest| reports.lost_zxid(own, *newest).is_none())
    }

    /// Replies to a non-voter, unless it has just received the same reply.
    ///
    /// D2: a peer with another configuration may reply to each reply, which would never end.
    fn reply_to_non_voter(&mut self, now: Duration, to: ServerId, round: i64) {
        let reply = self.notification();
        let is_repeat = self.non_voter_replies.get(&to).is_some_and(|last| {
            now < last.sent_at.saturating_add(MIN_REPEAT_INTERVAL)
                && last.round == round
                && last.notification == reply
        });
        if !is_repeat {
            let last = NonVoterReply {
                sent_at: now,
                round,
                notification: reply,
            };
            self.non_voter_replies.insert(to, last);
            self.send_notification(to);
        }
    }

    /// Returns whether a peer with another configuration could elect a second leader without any of
    /// `supporters` (D5).
    fn could_elect_rival(&self, supporters: &BTreeSet<ServerId>) -> bool {
        self.peer_configs
            .has_quorum_without(&self.membership.committed, supporters)
    }

    /// Starts a new round if this member has to start or stop abstaining. The new round discards
    /// every vote that was cast before the change.
    fn update_initial_vote(&mut self, now: Duration) {
        if self.state != PeerState::Looking || self.round == 0 {
            return;
        }
        let vote = self.choose_initial_vote(now);
        if std::mem::replace(&mut self.looking.initial_vote, vote) == vote {
            return self.log_abstention(now);
        }
        if let Some(vote) = vote.filter(|_| self.may_have_lost_log()) {
            self.log_vote_without_log(vote);
        }
        self.round = self.round.max(self.reports.max_round()) + 1;
        self.looking.votes = Votes::default();
        self.update_proposal(self.initial_vote());
    }

    /// Returns the vote with which this member starts a round, or `NO_VOTE` if it has no candidate.
    fn initial_vote(&self) -> Vote {
        // D4: a peer that does not list this member as a voter could not follow it.
        let is_listed = self
            .peer_configs
            .all_list_voter(&self.membership.committed, self.my_id);
        let vote = self.looking.initial_vote;
        vote.filter(|vote| is_listed || vote.leader != self.my_id)
            .unwrap_or(NO_VOTE)
    }

    fn is_foreign(&self, voter: ServerId) -> bool {
        let origin = self.reports.origin(voter);
        self.candidate.origin.conflicts_with(origin)
    }

    /// Returns whether this member's history must not decide an election, because it may be
    /// incomplete (E13) or foreign (O6).
    fn may_have_lost_log(&self) -> bool {
        self.candidate.may_have_lost_log
            || !self.has_synced && self.reports.is_unproven(&self.candidate)
    }

    /// Adopts `vote` and broadcasts it.
    fn update_proposal(&mut self, vote: Vote) {
        self.vote = vote;
        self.looking.finalize_at = None;
        if self.looking.initial_vote.is_some() {
            let own = self.notification();
            self.looking.votes.insert(self.my_id, &own);
        }
        self.broadcast();
    }

    /// Returns whether `candidate` is a better vote than `other`.
    ///
    /// Votes are compared by epoch, then by zxid, then by server id. A candidate with weight 0
    /// never wins (E2).
    fn is_better(&self, candidate: Vote, other: Vote) -> bool {
        let order = |vote: Vote| (vote.peer_epoch, vote.zxid, vote.leader);
        // D4: a voter that is not a candidate still rejects a history older than its own.
        let is_behind = self
            .looking
            .initial_vote
            .is_some_and(|own| (candidate.peer_epoch, candidate.zxid) < (own.peer_epoch, own.zxid));
        self.membership.committed.can_lead(candidate.leader)
            && order(candidate) > order(other)
            && !is_behind
    }

    fn on_looking_vote(&mut self, from: ServerId, notification: &Notification) {
        if notification.vote.zxid == ABSTAIN_ZXID {
            if notification.round < self.round {
                self.send_notification(from);
            }
            return;
        }
        // E10: ignore votes for a non-voter. A joiner has no candidate until it receives our vote
        // in its own round, so its notification still counts for the round.
        let is_voter = |id| self.membership.committed.is_voter(id);
        if !is_voter(notification.vote.leader) && is_voter(from) {
            return;
        }
        if notification.round < self.round {
            // E4: ignore a vote from an earlier round, and send ours so that the peer catches up.
            self.send_notification(from);
            return;
        }
        let is_trusted = !self.suspects.contains(&notification.vote.leader);
        if notification.round > self.round {
            // E3: join the later round and discard the votes collected so far.
            self.round = notification.round;
            self.looking.votes = Votes::default();
            let own = self.initial_vote();
            let is_better = is_trusted && self.is_better(notification.vote, own);
            self.update_proposal(if is_better { notification.vote } else { own });
        } else if is_trusted && self.is_better(notification.vote, self.vote) {
            // E5: adopt a better vote from the same round.
            self.update_proposal(notification.vote);
        } else if self.is_better(self.vote, notification.vote) {
            // E5: the peer's vote is worse, so resend ours. The peer may have missed it if it was
            // not LOOKING at the time.
            self.send_notification(from);
        }
        self.looking.votes.insert(from, notification);
        // E18: our candidate will not lead while it votes for a suspect, so follow its choice.
        if let Some(vote) = self.looking.votes.vote_of(self.vote.leader)
            && self.is_better(vote, self.vote)
            && self.suspects.remove(&vote.leader)
        {
            self.update_proposal(vote);
        }
    }

    /// Handles a vote from a FOLLOWING or LEADING peer.
    ///
    /// This member accepts the leader in the vote once a quorum has voted for it and the leader
    /// itself is in the LEADING state (E7).
    fn on_established_vote(&mut self, from: ServerId, notification: &Notification) {
        if notification.round == self.round {
            self.looking.votes.insert(from, notification);
            // Some of these supporters are still LOOKING, so the leader is not established yet.
            let supporters = self.looking.votes.supporters_of(notification);
            if self.has_confirmed_leader(&self.looking.votes, notification)
                && !self.could_elect_rival(&supporters)
            {
                self.elect(notification.vote);
                return;
            }
        }
        self.looking.out_of_election.insert(from, notification);
        if self.has_confirmed_leader(&self.looking.out_of_election, notification) {
            self.round = notification.round.max(1);
            self.elect(notification.vote);
        }
    }

    fn has_confirmed_leader(&self, votes: &Votes, notification: &Notification) -> bool {
        let leader = notification.vote.leader;
        let is_leader_confirmed = if leader == self.my_id {
            // E8: accept leadership only in the current round. Votes from another round may predate
            // our restart.
            notification.round == self.round && self.may_accept(notification.vote)
        } else {
            votes.is_leading(leader)
        };
        let supporters = votes.supporters_of(notification);
        let is_supporter = |id| supporters.contains(&id);
        let own = &self.membership.committed;
        let has_quorum = match self.peer_configs.get(own, leader) {
            None => self.is_quorum_for(leader, &supporters),
            // D3: the leader needs only a quorum of its own configuration. That may consist of
            // servers unknown to this member, so it also counts itself if its log is intact.
            Some(config) => {
                let is_intact = !self.may_have_lost_log();
                config.is_quorum(is_supporter)
                    || own.is_quorum(|id| is_supporter(id) || is_intact && id == self.my_id)
            }
        };
        is_leader_confirmed && has_quorum
    }

    /// Returns whether `supporters` suffice to elect `leader`.
    ///
    /// R7: only the candidate's own pending configuration matters. Another member's may be stale,
    /// and must not keep that member from following.
    fn is_quorum_for(&self, leader: ServerId, supporters: &BTreeSet<ServerId>) -> bool {
        let is_supporter = |id| supporters.contains(&id);
        if leader == self.my_id {
            self.membership.is_quorum(is_supporter)
        } else {
            self.membership.committed.is_quorum(is_supporter)
        }
    }

    /// Returns `false` if `vote` is for this member, but this member must not lead. Its peers may
    /// still be voting for a history that it has lost.
    fn may_accept(&self, vote: Vote) -> bool {
        let is_intact = self.looking.initial_vote.is_some() && !self.may_have_lost_log();
        vote.leader != self.my_id || is_intact || self.looking.initial_vote == Some(vote)
    }

    /// Ends the election if a quorum agrees with our vote and no better vote is expected.
    ///
    /// The member waits up to `FINALIZE_WAIT` for a better vote. It skips the wait if all connected
    /// voters have already voted (E6).
    fn try_finalize(&mut self, now: Duration) {
        if self.state != PeerState::Looking || self.round == 0 {
            return;
        }
        if self.is_better(self.initial_vote(), self.vote) {
            // D4: the last peer that did not list this member has disconnected.
            self.update_proposal(self.initial_vote());
        }
        let own = Notification {
            state: self.state,
            vote: self.vote,
            round: self.round,
            ..Notification::default()
        };
        let supporters = self.looking.votes.supporters_of(&own);
        self.log_wait_for_pending_config(now, &supporters);
        if !self.is_quorum_for(self.vote.leader, &supporters)
            || self.could_elect_rival(&supporters)
            || !self.may_accept(self.vote)
        {
            self.looking.finalize_at = None;
            return;
        }
        let end_of_wait = now.saturating_add(FINALIZE_WAIT);
        let finalize_at = *self.looking.finalize_at.get_or_insert(end_of_wait);
        let voters = || self.membership.committed.voters();
        let is_sole_voter = voters().eq([self.my_id]);
        let connected = || voters().filter(|id| self.connected.contains(id));
        let all_connected_voted = !self.was_premature
            && connected().next().is_some()
            && connected().all(|peer| self.looking.votes.contains(peer) || self.is_foreign(peer));
        if now >= finalize_at || is_sole_voter || all_connected_voted {
            self.elect(self.vote);
        }
    }

    fn elect(&mut self, vote: Vote) {
        self.vote = vote;
        self.state = if vote.leader == self.my_id {
            PeerState::Leading
        } else {
            self.learner_state()
        };
        self.supporters = self.looking.votes.voters_for(vote.leader);
        self.moved_on.clear();
        self.looking = LookingState::default();
        self.actions.push_back(Action::Elected(vote));
    }

    fn notification(&self) -> Notification {
        let is_abstaining = self.state == PeerState::Looking && self.looking.initial_vote.is_none();
        // R7: a non-voter repeats the best vote it has seen, which counts in a pending
        // configuration. It must not do so if it may have lost its log.
        let may_count = self.membership.committed.is_voter(self.my_id)
            || self.membership.reconfig_enabled && self.may_have_lost_log();
        let vote = if is_abstaining && may_count {
            self.abstaining_vote()
        } else {
            self.vote
        };
        let extension = Extension {
            origin: self.candidate.origin,
            position: Some((self.candidate.epoch, self.candidate.last_zxid)),
            may_have_lost_log: self.may_have_lost_log(),
            last_known_zxid: self.candidate.last_known_zxid,
            is_forced: self.is_forced(),
            min_epoch: self.candidate.consent.unwrap_or_default(),
        };
        Notification {
            state: self.state,
            vote,
            round: self.round,
            config: Some(self.config.clone()),
            extension: extension.encode(),
        }
    }

    fn send_notification(&mut self, to: ServerId) {
        self.actions
            .push_back(Action::Send(to, self.notification()));
    }

    fn broadcast(&mut self) {
        let mut peers = self.membership.voters();
        if self.membership.reconfig_enabled {
            // R8: every voter that this member knows may have been replaced.
            peers.extend(&self.connected);
        }
        peers.remove(&self.my_id);
        for peer in peers {
            self.send_notification(peer);
        }
    }
}

#[cfg(test)]
mod tests;
