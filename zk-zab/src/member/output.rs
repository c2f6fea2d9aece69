//! `Output`: what a member wants to have done, in this order.

use zk_proto::quorum::{ForwardedRequest, Notification, QuorumMessage, ServerId, TouchedSession};
use zk_proto::{SessionId, Zxid};

use crate::disk::{Ticket, Write};
use crate::history::Txn;

/// A connection on the quorum port, by a number that is used once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QuorumConnId(pub u64);

impl QuorumConnId {
    /// No connection: the clients of the leader itself.
    pub const LOCAL: Self = Self(0);
}

/// What a member does for others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It looks for a leader, and serves nobody.
    Looking,
    /// It leads this epoch: give it transactions with [`Member::propose`](super::Member::propose).
    Leading(u32),
    /// It has the history of this epoch, and follows this leader.
    Following(u32, ServerId),
}

/// What to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Tell this member, on the election port.
    SendNotification(ServerId, Notification),
    /// Connect to the quorum port of this member. [`Member::on_connect`](super::Member::on_connect) or [`Member::on_disconnect`](super::Member::on_disconnect)
    /// says what came of it.
    Connect(QuorumConnId, ServerId),
    /// Send this.
    Send(QuorumConnId, QuorumMessage),
    /// Send an image of the replica behind the message that was sent last. It begins now, and may be made while transactions are applied, of which it
    /// can have something: the learner applies them again. Nothing else is sent on this connection until
    /// [`Member::on_snapshot_sent`](super::Member::on_snapshot_sent) says that all of it is on its way.
    SendSnapshot(QuorumConnId),
    /// A learner lacks what is not in memory any more: read the log from behind this transaction on, as much as is good at once.
    /// [`Member::on_log_read`](super::Member::on_log_read) or [`Member::on_log_unavailable`](super::Member::on_log_unavailable) is the answer. It may wait until the
    /// connection has taken what was sent before. If the last is true, the learner has got nothing yet, and `on_log_unavailable` gets it an image: that may
    /// be shorter.
    ReadLog(QuorumConnId, Zxid, bool),
    /// End this connection, once everything is sent.
    Close(QuorumConnId),
    /// Write this; [`Member::on_persisted`](super::Member::on_persisted) says that it is durable.
    Write(Ticket, Write),
    /// Apply this to the replica.
    Deliver(Txn),
    /// The replica is not what the log says, or has less: build it from the disk, once all is written so far. What comes behind this waits for it.
    Rebuild,
    /// The image that was read last is the replica from now on.
    InstallSnapshot,
    /// What the member was doing is over, for this reason. That is for the log: if it had a role, [`Role`](Output::Role) says that it has none.
    RoleEnded(&'static str),
    /// The member's role.
    Role(Role),
    /// A leader's preparation is to make exactly one transaction of this request, and to [propose](super::Member::propose) it: also of one that is
    /// refused. The transactions have the order of the requests.
    Prepare {
        /// Whose client asks.
        from: QuorumConnId,
        /// What is asked for.
        request: ForwardedRequest,
    },
    /// The answer to [`Member::sync`](super::Member::sync): the replica has all that any client of any member had an answer to when it was asked.
    Synced(u64),
    /// A leader is asked whether a session lives that goes on at this connection. [`Member::reply_to_revalidation`](super::Member::reply_to_revalidation)
    /// says so.
    Revalidate(QuorumConnId, TouchedSession),
    /// The answer to [`Member::revalidate`](super::Member::revalidate): whether the session lives.
    Revalidated(SessionId, bool),
    /// To a leader: clients of these sessions were heard from.
    Touched(Vec<TouchedSession>),
}

/// Counts of a member's elections and of the syncs that it has served as a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Transitions to LOOKING, including the one at start-up.
    pub elections: u64,
    /// Learner syncs started with DIFF or TRUNC.
    pub diff_syncs: u64,
    /// Learner syncs started with SNAP.
    pub snap_syncs: u64,
}

/// Who follows a leader, in numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LearnerStats {
    /// Connections of learners, also of those that take the history still.
    pub learners: usize,
    /// Those that serve clients and have a vote.
    pub synced_followers: usize,
    /// Those that serve clients and have none.
    pub synced_observers: usize,
    /// How many transactions the slowest of those voters has not acknowledged.
    pub max_follower_lag: u64,
    /// How many members have a vote, the leader included.
    pub voting_members: usize,
}

/// What a member finds on its disk when it starts. All of it is durable: the log has to be forced before, because a process that was killed may have
/// left the end of it in memory, where it can be read and still be lost.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecoveredState {
    /// `acceptedEpoch`.
    pub accepted_epoch: u32,
    /// `currentEpoch`.
    pub current_epoch: u32,
    /// The transaction before `txns`.
    pub base_zxid: Zxid,
    /// The end of the log, as far back as it is whole and there is memory for it. The replica has all of it.
    pub txns: Vec<Txn>,
    /// The disk has a snapshot that ends with this transaction, or an earlier one, and a log without a gap from there on. What is older can neither
    /// be given to learners nor be gone back to.
    pub log_start: Zxid,
    /// The replica is not what the log says that it was when the log was written.
    pub has_digest_mismatch: bool,
    /// There was nothing, and no operator has said that this is right; or [`Write::MayHaveLostLog`] has said so.
    pub may_have_lost_log: bool,
}
