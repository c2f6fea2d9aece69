//! Is a lock (or anything else that a recipe holds) still held? The states of a hold, and the one function that changes
//! them.
//!
//! The function is pure. A hold belongs to one node of one session. Invariants: *lost* and *released* are final; after
//! *suspended* only a successful read of the node leads back to *held*; a hold of one session is lost in every other
//! session.

use std::fmt;

use zk_proto::SessionId;

use super::connection::ConnectionState;

/// Whether a hold can be relied on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HoldState {
    /// Connected, and the node was there, ours, when last heard of.
    Held,
    /// In doubt: the connection is lost, silent for too long, or leads to a server that takes no writes; or it is back and the
    /// node was not looked at yet, or may not be read any more. Nobody else holds before the server
    /// ends the session, and when that is cannot be known here: stop what must not happen twice.
    Suspended,
    /// Over, against our will. Final.
    Lost(LossReason),
    /// Let go by its owner, finally or with the node's end still on its way. Final.
    Released,
}

impl HoldState {
    /// Whether nothing can change any more.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Lost(_) | Self::Released)
    }

    /// What is known of several holds together: no more than of the worst of them.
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

    /// The next state.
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
            // Back, but with what? Whoever was in doubt stays in doubt until the node was seen.
            HoldEvent::Connection(_) => self,
            HoldEvent::NodeVerified => Self::Held,
            HoldEvent::NodeGone => Self::Lost(LossReason::NodeDeleted),
            HoldEvent::TaskDropped => Self::Lost(LossReason::RuntimeShutdown),
            HoldEvent::HandedOver => Self::Lost(LossReason::HandedOver),
            HoldEvent::Released => Self::Released,
        }
    }
}

/// What is learned of a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldEvent {
    /// The session's connection changed.
    Connection(ConnectionState),
    /// The node was read, over a connection that still stands: it is there and ours.
    NodeVerified,
    /// The node is not there.
    NodeGone,
    /// The task that kept watch is no more.
    TaskDropped,
    /// Somebody else is to have it: work under it has to end.
    HandedOver,
    /// The owner lets go.
    Released,
}

/// How something held was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LossReason {
    /// The session expired, or this client stopped trusting it: its ephemeral nodes are gone or about to go.
    SessionEnded,
    /// The node was deleted, by somebody else or by the server as the first that was heard of the end of the session.
    NodeDeleted,
    /// The client was closed.
    ClientClosed,
    /// The runtime that the hold was acquired on is gone, and with it the task that watched over it.
    RuntimeShutdown,
    /// This process gave the leadership to somebody else, who has it when the last guard is gone; so to
    /// [release](crate::Guard::release) that is no error. See [`LeaderLatch::hand_over`](crate::LeaderLatch::hand_over).
    HandedOver,
}

impl fmt::Display for LossReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SessionEnded => "the session ended",
            Self::NodeDeleted => "its node was deleted",
            Self::ClientClosed => "the client was closed",
            Self::RuntimeShutdown => "the runtime it was acquired on is gone",
            Self::HandedOver => "the leadership was handed over",
        })
    }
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

    fn run(events: &[HoldEvent]) -> HoldState {
        events.iter().fold(HoldState::Held, |state, event| {
            state.transition(OWN_SESSION, *event)
        })
    }

    #[test]
    fn reconnect_stays_suspended_until_node_is_verified() {
        let (down, up) = (
            HoldEvent::Connection(ConnectionState::Suspended(OWN_SESSION)),
            HoldEvent::Connection(ConnectionState::Connected(OWN_SESSION)),
        );
        assert_eq!(run(&[down]), HoldState::Suspended);
        assert_eq!(run(&[down, up]), HoldState::Suspended);
        assert_eq!(run(&[down, up, HoldEvent::NodeVerified]), HoldState::Held);
        assert_eq!(
            run(&[down, up, HoldEvent::NodeGone]),
            HoldState::Lost(LossReason::NodeDeleted)
        );
    }

    #[test]
    fn curator_206_session_change_always_loses_hold() {
        for connection in [
            ConnectionState::Connected(NEXT_SESSION),
            ConnectionState::Suspended(NEXT_SESSION),
            ConnectionState::NoSession,
        ] {
            assert_eq!(
                run(&[HoldEvent::Connection(connection)]),
                HoldState::Lost(LossReason::SessionEnded)
            );
        }
        let reconnects = [
            HoldEvent::Connection(ConnectionState::Connected(NEXT_SESSION)),
            HoldEvent::Connection(ConnectionState::Connected(OWN_SESSION)),
            HoldEvent::NodeVerified,
        ];
        assert_eq!(run(&reconnects), HoldState::Lost(LossReason::SessionEnded));
    }

    #[test]
    fn final_states_ignore_all_events() {
        for state in [
            HoldState::Released,
            HoldState::Lost(LossReason::NodeDeleted),
            HoldState::Lost(LossReason::RuntimeShutdown),
            HoldState::Lost(LossReason::HandedOver),
        ] {
            for event in ALL_EVENTS {
                assert_eq!(state.transition(OWN_SESSION, event), state);
            }
        }
    }

    #[test]
    fn combined_state_is_worst_of_holds() {
        let by_severity = [
            HoldState::Held,
            HoldState::Suspended,
            HoldState::Released,
            HoldState::Lost(LossReason::SessionEnded),
        ];
        for (index, worse) in by_severity.into_iter().enumerate() {
            for better in &by_severity[..=index] {
                assert_eq!((worse.worst(*better), better.worst(worse)), (worse, worse));
            }
        }
        let first = HoldState::Lost(LossReason::NodeDeleted);
        assert_eq!(
            first.worst(HoldState::Lost(LossReason::ClientClosed)),
            first
        );
    }

    #[test]
    fn loss_reason_displays_cause() {
        assert_eq!(LossReason::SessionEnded.to_string(), "the session ended");
        assert_eq!(LossReason::NodeDeleted.to_string(), "its node was deleted");
        assert_eq!(
            LossReason::ClientClosed.to_string(),
            "the client was closed"
        );
        assert_eq!(
            LossReason::RuntimeShutdown.to_string(),
            "the runtime it was acquired on is gone"
        );
        assert_eq!(
            LossReason::HandedOver.to_string(),
            "the leadership was handed over"
        );
    }
}
