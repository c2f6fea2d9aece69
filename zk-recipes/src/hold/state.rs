//! The state machine for an acquired lock, lease or leadership.
//!
//! The transition function is pure. Each state machine tracks one node in one session.
//!
//! Invariants:
//!
//! * `Lost` and `Released` are final.
//! * The state changes from `Suspended` back to `Held` only after a successful read of the node.
//! * The state becomes `Lost` whenever the session changes.

use std::fmt;

use zk_proto::SessionId;

use crate::error::LossReason;
use crate::session::connection::ConnectionState;

/// The state of a held lock, lease or leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum LockState {
    /// The client is connected, and the most recent check confirmed that it owns the node.
    Held,
    /// The client cannot currently confirm that it still owns the node.
    ///
    /// This happens in the following cases:
    ///
    /// * The connection is lost, or the server has not responded for too long.
    /// * The client is connected to a read-only server.
    /// * The client has reconnected but has not yet verified the node.
    /// * The client failed to read the node, for example because its ACL was changed.
    ///
    /// No other client can take over until the server expires the session, but this client cannot
    /// know when that happens. Stop any work that requires mutual exclusion.
    Suspended,
    /// The lock, lease or leadership was lost before the owner released it. This state is final.
    Lost(LossReason),
    /// The owner released the lock, lease or leadership. The node's deletion may still be in
    /// flight. This state is final.
    Released,
}

impl LockState {
    /// Returns whether the state can no longer change.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Lost(_) | Self::Released)
    }

    /// Returns the more severe of two states. This is the overall state when two locks are held
    /// together.
    pub(crate) fn worst(self, other: Self) -> Self {
        let severity = |state| match state {
            Self::Held => 0,
            Self::Suspended => 1,
            Self::Released => 2,
            Self::Lost(_) => 3,
        };
        if severity(other) > severity(self) {
            other
        } else {
            self
        }
    }

    /// Returns the state after `event`. `session` is the session that owns the node.
    pub(crate) fn transition(self, session: SessionId, event: HoldEvent) -> Self {
        if self.is_final() {
            return self;
        }
        match event {
            HoldEvent::Connection(ConnectionState::Closed) => Self::Lost(LossReason::ClientClosed),
            HoldEvent::Connection(connection) if connection.session() != Some(session) => {
                Self::Lost(LossReason::SessionEnded)
            }
            HoldEvent::Connection(ConnectionState::Suspended(_)) => Self::Suspended,
            // Reconnecting is not enough: the state stays `Suspended` until the node is verified.
            HoldEvent::Connection(_) => self,
            HoldEvent::NodeVerified => Self::Held,
            HoldEvent::NodeUnreadable => Self::Suspended,
            HoldEvent::NodeGone => Self::Lost(LossReason::NodeDeleted),
            HoldEvent::TaskDropped => Self::Lost(LossReason::RuntimeShutdown),
            HoldEvent::HandedOver => Self::Lost(LossReason::HandedOver),
            HoldEvent::Released => Self::Released,
        }
    }
}

impl fmt::Display for LockState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Held => f.write_str("held"),
            Self::Suspended => f.write_str("suspended"),
            Self::Lost(loss) => write!(f, "lost because {loss}"),
            Self::Released => f.write_str("released"),
        }
    }
}

/// An event that can change a [`LockState`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldEvent {
    /// The connection state changed.
    Connection(ConnectionState),
    /// A read on the current connection confirmed that the node exists and that this client owns
    /// it.
    NodeVerified,
    /// The node could not be read or watched, so its deletion might go unnoticed.
    NodeUnreadable,
    /// The node no longer exists.
    NodeGone,
    /// The monitoring task was dropped.
    TaskDropped,
    /// Leadership is being handed over, so the leader's work must stop.
    HandedOver,
    /// The owner released the lock, lease or leadership.
    Released,
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN_SESSION: SessionId = SessionId(7);
    const NEXT_SESSION: SessionId = SessionId(8);
    const ALL_EVENTS: [HoldEvent; 10] = [
        HoldEvent::Connection(ConnectionState::Connected(OWN_SESSION)),
        HoldEvent::Connection(ConnectionState::Connected(NEXT_SESSION)),
        HoldEvent::Connection(ConnectionState::Suspended(OWN_SESSION)),
        HoldEvent::Connection(ConnectionState::NoSession),
        HoldEvent::Connection(ConnectionState::Closed),
        HoldEvent::NodeVerified,
        HoldEvent::NodeGone,
        HoldEvent::TaskDropped,
        HoldEvent::HandedOver,
        HoldEvent::Released,
    ];

    fn run(events: &[HoldEvent]) -> LockState {
        events.iter().fold(LockState::Held, |state, event| {
            state.transition(OWN_SESSION, *event)
        })
    }

    #[test]
    fn state_stays_suspended_after_reconnect_until_node_is_verified() {
        let (down, up) = (
            HoldEvent::Connection(ConnectionState::Suspended(OWN_SESSION)),
            HoldEvent::Connection(ConnectionState::Connected(OWN_SESSION)),
        );
        assert_eq!(run(&[down]), LockState::Suspended);
        assert_eq!(run(&[down, up]), LockState::Suspended);
        assert_eq!(run(&[down, up, HoldEvent::NodeVerified]), LockState::Held);
        assert_eq!(
            run(&[down, up, HoldEvent::NodeGone]),
            LockState::Lost(LossReason::NodeDeleted)
        );
    }

    #[test]
    fn curator_206_lock_is_lost_when_session_changes() {
        for connection in [
            ConnectionState::Connected(NEXT_SESSION),
            ConnectionState::Suspended(NEXT_SESSION),
            ConnectionState::NoSession,
        ] {
            assert_eq!(
                run(&[HoldEvent::Connection(connection)]),
                LockState::Lost(LossReason::SessionEnded)
            );
        }
        let reconnects = [
            HoldEvent::Connection(ConnectionState::Connected(NEXT_SESSION)),
            HoldEvent::Connection(ConnectionState::Connected(OWN_SESSION)),
            HoldEvent::NodeVerified,
        ];
        assert_eq!(run(&reconnects), LockState::Lost(LossReason::SessionEnded));
    }

    #[test]
    fn final_states_ignore_all_events() {
        for state in [
            LockState::Released,
            LockState::Lost(LossReason::NodeDeleted),
            LockState::Lost(LossReason::RuntimeShutdown),
            LockState::Lost(LossReason::HandedOver),
        ] {
            for event in ALL_EVENTS {
                assert_eq!(state.transition(OWN_SESSION, event), state);
            }
        }
    }

    #[test]
    fn worst_returns_more_severe_state() {
        let by_severity = [
            LockState::Held,
            LockState::Suspended,
            LockState::Released,
            LockState::Lost(LossReason::SessionEnded),
        ];
        for (index, worse) in by_severity.into_iter().enumerate() {
            for better in &by_severity[..=index] {
                assert_eq!((worse.worst(*better), better.worst(worse)), (worse, worse));
            }
        }
        let first = LockState::Lost(LossReason::NodeDeleted);
        assert_eq!(
            first.worst(LockState::Lost(LossReason::ClientClosed)),
            first
        );
    }

    #[test]
    fn loss_reason_message_describes_cause() {
        assert_eq!(LossReason::SessionEnded.to_string(), "the session ended");
        assert_eq!(LossReason::NodeDeleted.to_string(), "its node was deleted");
        assert_eq!(
            LossReason::ClientClosed.to_string(),
            "the client was closed"
        );
        assert_eq!(
            LossReason::RuntimeShutdown.to_string(),
            "the runtime that acquired it was shut down"
        );
        assert_eq!(
            LossReason::HandedOver.to_string(),
            "this process resigned or handed over the leadership"
        );
    }
}
