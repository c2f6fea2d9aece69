//! The [`Output`] enum and other types in the public API of a member.

use zk_proto::quorum::{ForwardedRequest, Notification, QuorumMessage, ServerId, TouchedSession};
use zk_proto::{SessionId, Zxid};

use super::EndReason;
use crate::disk::{Ticket, Write};
use crate::epoch::Epoch;
use crate::epoch_ends::EpochEnds;
use crate::history::Txn;
use crate::membership::Membership;
use crate::origin::EnsembleId;

/// The id of a quorum port connection. Ids are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QuorumConnId(pub u64);

impl QuorumConnId {
    /// A placeholder connection id for requests from clients that are connected directly to the
    /// leader.
    pub const LOCAL: Self = Self(0);
}

/// A member's role, as seen by its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The member is electing a leader or syncing with one. It is not serving clients.
    Looking,
    /// The member is the leader of the given epoch. [`Member::propose`](super::Member::propose) may
    /// be called in this role.
    Leading(Epoch),
    /// The member is serving clients as a follower or observer.
    Following {
        /// The leader's epoch.
        epoch: Epoch,
        /// The leader's server id.
        leader: ServerId,
    },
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
    /// Send this heartbeat now, even if earlier outputs are still waiting to be processed.
    ///
    /// Discard it instead between sending SNAP and the end of that snapshot.
    Heartbeat(QuorumConnId, QuorumMessage),
    /// Stream a snapshot of the replica on this connection. This output directly follows a SNAP
    /// packet.
    ///
    /// The caller must start taking the snapshot immediately. The snapshot may be fuzzy: it may
    /// include the effects of transactions that are applied while it is being taken. The learner
    /// replays those transactions afterward. Nothing else is sent on this connection until the
    /// caller reports completion with
    /// [`Member::on_snapshot_sent`](super::Member::on_snapshot_sent).
    SendSnapshot(QuorumConnId),
    /// Read a chunk of the on-disk log to sync a learner.
    ///
    /// The leader emits this when a learner is too far behind to be synced from memory. The caller
    /// chooses the chunk size, and may delay the read until the connection's queued data has been
    /// sent. Respond with [`Member::on_log_read`](super::Member::on_log_read).
    ReadLog {
        /// The learner's connection.
        conn_id: QuorumConnId,
        /// The zxid after which the chunk starts.
        after: Zxid,
        /// Whether the learner's sync has yet to start. If so, a response without a chunk makes
        /// the leader send a snapshot instead, which is useful if that is smaller than the log.
        allow_snapshot: bool,
    },
    /// Close this connection after flushing it.
    Close(QuorumConnId),
    /// Perform this write, and call [`Member::on_persisted`](super::Member::on_persisted) once it
    /// is durable.
    Write(Ticket, Write),
    /// Apply this committed transaction to the replica.
    Deliver(Txn),
    /// Rebuild the replica from disk, because the replica no longer matches the log or is behind
    /// it.
    ///
    /// The caller must complete all earlier writes before the rebuild, and must finish the rebuild
    /// before processing later outputs.
    Rebuild,
    /// Replace the replica with the most recently received snapshot.
    InstallSnapshot,
    /// The member has stopped acting as a leader or learner.
    ///
    /// If the member was serving clients, a [`Role`](Output::Role) output follows.
    RoleEnded(EndReason),
    /// The committed or pending configuration has changed, and with it the set of peers and their
    /// addresses. This is also the first output after startup.
    ///
    /// A configuration can be committed without a [`Deliver`](Output::Deliver), so the replica must
    /// publish the committed one whenever the member starts serving.
    Membership(Membership),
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
    /// The replica now contains every write that was acknowledged to any client before that call.
    Synced(u64),
    /// Check whether a session is still valid (leader only).
    ///
    /// Respond with [`Member::reply_to_revalidation`](super::Member::reply_to_revalidation).
    Revalidate {
        /// The connection to the member on which a client is trying to resume the session.
        from: QuorumConnId,
        /// The session and its timeout.
        session: TouchedSession,
    },
    /// The result of a [`Member::revalidate`](super::Member::revalidate) call.
    Revalidated {
        /// The session that was checked.
        session: SessionId,
        /// Whether the client may resume the session.
        is_valid: bool,
        /// The zxid of the session's previous attach. An Apache leader does not send it.
        attached_at: Option<Zxid>,
    },
    /// The clients of these sessions were recently active. Only the leader emits this output.
    Touched(Vec<TouchedSession>),
}

/// Counters for a member's elections and learner syncs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// The number of times that the member has entered LOOKING, including at startup.
    pub elections: u64,
    /// The number of DIFF and TRUNC syncs that the member has started as leader.
    pub diff_syncs: u64,
    /// The number of SNAP syncs that the member has started as leader.
    pub snap_syncs: u64,
    /// The number of transactions that the member has proposed as leader.
    pub proposals: u64,
    /// The number of REVALIDATE packets that the member has received as leader.
    pub revalidations: u64,
}

/// A leader's statistics about its learners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LearnerStats {
    /// The number of connected learners, including those still syncing.
    pub learners: usize,
    /// The number of voting followers that are serving clients.
    pub synced_followers: usize,
    /// The number of followers that are serving clients but have no vote, such as joiners.
    pub synced_non_voting_followers: usize,
    /// The number of observers that are serving clients.
    pub synced_observers: usize,
    /// The number of transactions that the slowest synced follower has not acknowledged.
    pub max_follower_lag: u64,
    /// The number of sync requests, from any member, that the leader has not completed.
    pub pending_syncs: usize,
}

/// The state that a member recovers from disk at startup.
///
/// The recovered state must be durable, so fsync the log before starting the member. A killed
/// process can leave the tail of the log in the page cache, where it is readable but can still be
/// lost.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecoveredState {
    /// The value of the `acceptedEpoch` file.
    pub accepted_epoch: Epoch,
    /// The value of the `currentEpoch` file.
    pub current_epoch: Epoch,
    /// The zxid preceding the first transaction in `txns`.
    pub base_zxid: Zxid,
    /// The most recent transactions in the log, as many as fit in memory.
    ///
    /// They must be contiguous and already applied to the replica.
    pub txns: Vec<Txn>,
    /// The zxid at which the on-disk log starts. The member can sync learners from this zxid
    /// onward, and can truncate its log back to this zxid.
    ///
    /// The disk must contain a snapshot that ends at or before this zxid. The log must have no gaps
    /// after that snapshot.
    pub log_start: Zxid,
    /// The summary of the whole history, as far as it is known.
    pub epoch_ends: EpochEnds,
    /// Whether the member may have lost transactions that it acknowledged.
    ///
    /// Set this if the disk was empty, part of the log is missing, or the [`Write::MayHaveLostLog`]
    /// marker is set.
    pub may_have_lost_log: bool,
    /// Whether the driver has just created this member, so that its empty disk needs no warning.
    /// This affects only the log.
    pub is_known_new: bool,
    /// Set if an operator lets the member vote although it may have lost its log (L5). If that vote
    /// is needed, the new epoch exceeds this one.
    pub consent: Option<Epoch>,
    /// Whether the replica may differ from the leader's, so that the next sync must be a SNAP.
    pub needs_snapshot: bool,
    /// The highest zxid that a member that may have lost its log is known to have logged, or 0. It
    /// helps to elect no history that ends earlier (L2).
    pub last_known_zxid: Zxid,
    /// The id that was stored by [`Write::EnsembleId`], if any.
    pub ensemble_id: Option<EnsembleId>,
    /// A fresh random number, which is used if this member has to create the ensemble id.
    pub ensemble_id_seed: u64,
    /// The command with which the operator lets this member vote, for log messages.
    pub repair_command: String,
}
