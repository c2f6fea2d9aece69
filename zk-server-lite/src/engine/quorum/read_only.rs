//! Read-only mode, in which a member without a leader serves stale reads (client-protocol, 2.6).
//!
//! Every session in this mode is a local session, and ends with the mode. The member serves only a
//! tree that some prefix of its log produces: either the tree that it had under its last leader, or
//! one that it recovered from an intact disk. Once a sync has changed the tree, the member serves
//! nothing until it has a leader again.

use std::time::Duration;

use zk_proto::SessionId;
use zk_proto::session::ConnectRequest;

use super::Quorum;
use crate::engine::replica::Replica;
use crate::engine::replica::conn::CloseReason;
use crate::engine::{Engine, EngineConfig};
use crate::state::Time;

/// The minimum time without a leader before read-only mode starts, as in Apache ZooKeeper.
const MIN_READ_ONLY_DELAY: Duration = Duration::from_secs(2);

/// Whether a member serves read-only clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadOnly {
    /// The mode is disabled, the member has a leader, or its tree is not safe to serve.
    Off,
    /// The mode starts at this time, unless the member finds a leader first.
    StartsAt(Time),
    On,
}

impl ReadOnly {
    /// Returns the state of a member that has a consistent tree and has had no leader since `now`.
    pub(super) fn scheduled(config: &EngineConfig, now: Time) -> Self {
        if config.read_only_mode {
            Self::StartsAt(now + config.tick.max(MIN_READ_ONLY_DELAY))
        } else {
            Self::Off
        }
    }

    pub(super) fn deadline(self) -> Option<Time> {
        match self {
            Self::StartsAt(deadline) => Some(deadline),
            Self::Off | Self::On => None,
        }
    }
}

impl Engine {
    /// Returns whether this member has no leader and is serving read-only clients.
    ///
    /// [`is_serving`](Self::is_serving) returns `false` meanwhile.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.quorum().is_some_and(Quorum::is_read_only)
    }

    /// Returns whether this server reads requests, either normally or in read-only mode.
    #[must_use]
    pub fn accepts_requests(&self) -> bool {
        self.is_serving() || self.is_read_only()
    }

    /// Returns why a member in read-only mode closes a connection without a connect response.
    pub(in crate::engine) fn read_only_refusal(
        &self,
        request: &ConnectRequest,
    ) -> Option<CloseReason> {
        if !self.is_read_only() {
            return None;
        }
        if request.read_only != Some(true) {
            return Some(CloseReason::NotReadOnlyClient);
        }
        // Only the leader knows whether a global session is alive. Another member may have created
        // one since this member lost its leader, so an unknown id does not mean that it expired.
        let session = request.session_id;
        let is_foreign =
            session != SessionId(0) && session.0.to_be_bytes()[0] != self.config.server_id;
        (is_foreign || self.replica.sessions.contains_key(&session))
            .then_some(CloseReason::GlobalSessionInReadOnlyMode)
    }
}

impl Quorum {
    pub(in crate::engine) fn is_read_only(&self) -> bool {
        self.read_only == ReadOnly::On
    }

    /// Starts read-only mode if it is due.
    pub(super) fn tick_read_only(&mut self, replica: &mut Replica, now: Time) {
        if self.read_only.deadline().is_some_and(|start| start <= now) {
            debug_assert!(self.leader.is_none() && !self.is_serving());
            self.read_only = ReadOnly::On;
            replica.clients.reset(CloseReason::NoLeader);
        }
    }

    /// Ends or cancels read-only mode. Must be called before the tree or the role changes.
    pub(super) fn end_read_only(&mut self, replica: &mut Replica) {
        if std::mem::replace(&mut self.read_only, ReadOnly::Off) == ReadOnly::On {
            replica.clients.reset(CloseReason::ReadOnlyModeEnded);
        }
    }
}
