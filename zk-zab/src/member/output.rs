//! The outputs of a member, and the other types it exchanges with its caller.

use zk_proto::quorum::{ForwardedRequest, Notification, QuorumMessage, ServerId, TouchedSession};
use zk_proto::{SessionId, Zxid};

use crate::disk::{Ticket, Write};
use crate::history::Txn;

/// The id of a quorum port connection. Ids are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QuorumConnId(pub u64);

impl QuorumConnId {
    /// The pseudo-connection for requests from the leader's local clients.
    pub const LOCAL: Self = Self(0);
}

/// A member's role, as seen by its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Electing or syncing with a leader, and not serving clients.
    Looking,
    /// Serving as the leader of this epoch. [`Member::propose`](super::Member::propose) may be
    /// called.
    Leading(u32),
    /// Serving as a follower or an observer, in the given epoch and under the given leader.
    Following(u32, ServerId),
}

/// An action or event that the caller must handle. Outputs must be processed in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a notification to this peer on the election port.
    SendNotification(ServerId, Notification),
    /// Connect to this peer's quorum port.
    ///
    /// Report the outcome with [`Member::on_connect`](super::Member::on_connect) or
    /// [`Member::on_disconnect`](super::Member::on_disconnect).
    Connect(QuorumConnId, ServerId),
    /// Send a packet on this connection.
    Send(QuorumConnId, QuorumMessage),
    /// Stream a snapshot of the replica after the SNAP packet that was just sent.
    ///
    /// Start taking the snapshot now. It may be fuzzy, that is, include the effects of transactions
    /// applied while it is being taken. The learner replays those transactions afterward. Nothing
    /// else is sent on this connection until the caller reports completion with
    /// [`Member::on_snapshot_sent`](super::Member::on_snapshot_sent).
    SendSnapshot(QuorumConnId),
    /// Read a chunk of the log after this zxid, for a learner that is too far behind to be synced
    /// from memory.
    ///
    /// The caller chooses the chunk size, and may delay the read until the connection has drained.
    /// Respond with [`Member::on_log_read`](super::Member::on_log_read) or
    /// [`Member::on_log_unavailable`](super::Member::on_log_unavailable).
    ///
    /// The flag is `true` if the learner's sync has not started yet. In that case, calling
    /// `on_log_unavailable` makes the leader send a snapshot instead, which may be smaller than the
    /// log.
    ReadLog(QuorumConnId, Zxid, bool),
    /// Close this connection after flushing it.
    Close(QuorumConnId),
    /// Perform this write, and call [`Member::on_persisted`](super::Member::on_persisted) once it
    /// is durable.
    Write(Ticket, Write),
    /// Apply this committed transaction to the replica.
    Deliver(Txn),
    /// Rebuild the replica from disk, because it differs from the log or lags behind it.
    ///
    /// Wait for all earlier writes to complete first. Later outputs must wait for the rebuild.
    Rebuild,
    /// Replace the replica with the most recently received snapshot.
    InstallSnapshot,
    /// The reason the member abandoned its role, for logging.
    ///
    /// If the member stops serving as a result, a [`Role`](Output::Role) output follows.
    RoleEnded(&'static str),
    /// The member's role has changed.
    Role(Role),
    /// Turn this request into a transaction and [propose](super::Member::propose) it (leader only).
    ///
    /// Every request must yield exactly one transaction, even if it is rejected, and transactions
    /// must be proposed in request order.
    Prepare {
        /// The connection on which the request arrived.
        from: QuorumConnId,
        /// The client's request.
        request: ForwardedRequest,
    },
    /// The [`Member::sync`](super::Member::sync) call with this token has completed.
    ///
    /// The replica has every write that any member had acknowledged to a client before that call.
    Synced(u64),
    /// Check whether a session is still valid, so that the member on this connection can resume it
    /// (leader only).
    ///
    /// Respond with [`Member::reply_to_revalidation`](super::Member::reply_to_revalidation).
    Revalidate(QuorumConnId, TouchedSession),
    /// The result of [`Member::revalidate`](super::Member::revalidate): whether the session is
    /// valid.
    Revalidated(SessionId, bool),
    /// These sessions have had client activity (leader only).
    Touched(Vec<TouchedSession>),
}

/// Counters for the elections that a member has entered and the learner syncs that it has started
/// as leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Transitions to LOOKING, including the one at startup.
    pub elections: u64,
    /// Learner syncs started with DIFF or TRUNC.
    pub diff_syncs: u64,
    /// Learner syncs started with SNAP.
    pub snap_syncs: u64,
}

/// A leader's statistics about its learners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LearnerStats {
    /// The number of connected learners, including those still syncing.
    pub learners: usize,
    /// The number of followers that are serving clients.
    pub synced_followers: usize,
    /// The number of observers that are serving clients.
    pub synced_observers: usize,
    /// The number of transactions that the slowest synced follower has not acknowledged.
    pub max_follower_lag: u64,
    /// The number of voters in the ensemble, including the leader.
    pub voting_members: usize,
}

/// The state that a member recovers from disk at startup.
///
/// The recovered state must be durable, so fsync the log before starting the member. A killed
/// process can leave the tail of the log in the page cache, where it is readable but can still be
/// lost.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecoveredState {
    /// The value of the `acceptedEpoch` file.
    pub accepted_epoch: u32,
    /// The value of the `currentEpoch` file.
    pub current_epoch: u32,
    /// The zxid preceding the first transaction in `txns`.
    pub base_zxid: Zxid,
    /// The most recent transactions in the log, as many as fit in memory.
    ///
    /// They must be contiguous and already applied to the replica.
    pub txns: Vec<Txn>,
    /// The earliest zxid from which learners can be synced using the log. The log can also be
    /// truncated back to this zxid.
    ///
    /// The disk must hold a snapshot that ends at or before this zxid, and a log without gaps from
    /// there on.
    pub log_start: Zxid,
    /// Whether replaying the log produced a digest that differs from the logged one.
    pub has_digest_mismatch: bool,
    /// Whether the member may have lost transactions that it acknowledged.
    ///
    /// Set this if the disk was empty and no operator authorized a fresh start, or if the
    /// [`Write::MayHaveLostLog`] marker is set.
    pub may_have_lost_log: bool,
}
