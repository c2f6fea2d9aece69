//! The states of an acquired lock, lease or leadership, and when its work must stop.
//!
//! This module performs no I/O. Each state machine tracks one node in one session.
//!
//! Invariants:
//!
//! * `Lost` and `Released` are final.
//! * The state changes from `Suspended` back to `Held` only after a successful read of the node.
//! * The state becomes `Lost` whenever the session changes.
//! * Every [`StopWhen`] policy stops the work once the lock is lost. A stricter policy also stops
//!   the work whenever a more lenient policy would.

use std::fmt;
use std::time::Duration;

use zk_proto::SessionId;

use crate::error::LossReason;
use crate::session::ConnectionState;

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
    /// Work can continue until the [safety deadline](crate::Guard::safe_for), because the session
    /// cannot expire before then. [`run`](crate::Guard::run) cancels its work at that deadline.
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
            HoldEvent::Connection(connection) if connection.session() != Some(session) => {
                Self::Lost(connection.loss_reason())
            }
            HoldEvent::Connection(ConnectionState::Suspended(_)) => Self::Suspended,
            // Reconnecting is not enough: the state stays `Suspended` until the node is verified.
            HoldEvent::Connection(_) => self,
            HoldEvent::NodeVerified => Self::Held,
            HoldEvent::NodeUnreadable => Self::Suspended,
            HoldEvent::NodeGone => Self::Lost(LossReason::NodeDeleted),
            HoldEvent::TaskDropped => Self::Lost(LossReason::RuntimeShutdown),
            HoldEvent::Resigned => Self::Lost(LossReason::Resigned),
            HoldEvent::WorkCanceled => Self::Lost(LossReason::WorkCanceled),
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
    /// The leader is stepping down, so its work must stop.
    Resigned,
    /// Work that had started was canceled after the safety deadline.
    WorkCanceled,
    /// The owner released the lock, lease or leadership.
    Released,
}

/// Specifies when to cancel work that runs under a lock if there is a connection problem.
///
/// The variants are listed from earliest to latest:
///
/// * `Suspended`: the connection is lost, the server stops responding, or the server is partitioned
///   from its quorum. No other client can hold the lock yet.
/// * `MayHaveExpired`: the [safety deadline](zk_client::Client::safe_for) passes. Another client
///   may acquire the lock from this point on.
/// * `Lost`: the session is known to have ended, or the server has not responded for 4/3 of the
///   session timeout, as measured by the client's clock. Another client may already hold the lock.
///
/// The work is canceled when the chosen condition or any later one is met. If the session recovers
/// before then, the work continues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum StopWhen {
    /// Stop as soon as the lock is suspended. Every connection loss interrupts the work, so use
    /// this only for work that is cheap to interrupt.
    ///
    /// The guard may then recover with its old fencing token, so acquire the lock again if the work
    /// wrote to a fenced resource.
    Suspended,
    /// Stop just before the session could expire, which is the earliest time that another client
    /// could acquire the lock.
    #[default]
    MayHaveExpired,
    /// Stop only when the lock is known to be lost.
    ///
    /// By then, another client may have held the lock for a third of the session timeout or more.
    /// Use this only if the work tolerates concurrent holders or is protected by the fencing token.
    ///
    /// The lock is also [lost](LossReason::WorkCanceled) if the deadline cancels other work under
    /// the same guard.
    Lost,
}

/// The reason why work was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopReason {
    Suspended,
    MayHaveExpired,
    Lost(LossReason),
}

impl StopWhen {
    /// Returns how much longer the work may run if the server stops responding.
    ///
    /// Returns `Ok(None)` if there is no deadline, and `Err` if the work must stop now.
    ///
    /// `until_suspended` is the time until the session must be treated as suspended. `safe_for` is
    /// the time until the session's safety deadline.
    pub(crate) fn time_until_stop(
        self,
        state: LockState,
        until_suspended: Duration,
        safe_for: Duration,
    ) -> Result<Option<Duration>, StopReason> {
        match (state, self) {
            (LockState::Lost(loss), _) => Err(StopReason::Lost(loss)),
            (_, Self::Lost) => Ok(None),
            _ if safe_for.is_zero() => Err(StopReason::MayHaveExpired),
            (_, Self::MayHaveExpired) => Ok(Some(safe_for)),
            (LockState::Suspended, Self::Suspended) => Err(StopReason::Suspended),
            (_, Self::Suspended) => Ok(Some(until_suspended)),
        }
    }

    /// Returns the reason to report for work that had started.
    ///
    /// The first work that notices the safety deadline loses the lock. The rest was running at that
    /// deadline too, and its error must not depend on the order in which tasks are polled.
    pub(crate) fn reason_after_start(self, stop: StopReason) -> StopReason {
        match stop {
            StopReason::Lost(LossReason::WorkCanceled) if self != Self::Lost => {
                StopReason::MayHaveExpired
            }
            stop => stop,
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const OWN_SESSION: SessionId = SessionId(7);
    const NEXT_SESSION: SessionId = SessionId(8);
    const ALL_EVENTS: [HoldEvent; 11] = [
        HoldEvent::Connection(ConnectionState::Connected(OWN_SESSION)),
        HoldEvent::Connection(ConnectionState::Connected(NEXT_SESSION)),
        HoldEvent::Connection(ConnectionState::Suspended(OWN_SESSION)),
        HoldEvent::Connection(ConnectionState::NoSession),
        HoldEvent::Connection(ConnectionState::Closed),
        HoldEvent::NodeVerified,
        HoldEvent::NodeGone,
        HoldEvent::TaskDropped,
        HoldEvent::Resigned,
        HoldEvent::WorkCanceled,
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
            LockState::Lost(LossReason::Resigned),
            LockState::Lost(LossReason::WorkCanceled),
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
            LossReason::Resigned.to_string(),
            "this process gave up the leadership"
        );
    }

    const ALL: [StopWhen; 3] = [
        StopWhen::Suspended,
        StopWhen::MayHaveExpired,
        StopWhen::Lost,
    ];
    const SOON: Duration = Duration::from_secs(2);
    const LATER: Duration = Duration::from_secs(5);

    /// Calls `time_until_stop` for each policy in [`ALL`] and returns the results.
    fn times_until_stop(
        state: LockState,
        until_suspended: Duration,
        safe_for: Duration,
    ) -> [Result<Option<Duration>, StopReason>; 3] {
        ALL.map(|when| when.time_until_stop(state, until_suspended, safe_for))
    }

    #[test]
    fn each_policy_stops_work_once_its_condition_is_met() {
        let (held, suspended) = (LockState::Held, LockState::Suspended);
        let loss = LossReason::SessionEnded;
        assert_eq!(
            times_until_stop(held, SOON, LATER),
            [Ok(Some(SOON)), Ok(Some(LATER)), Ok(None)]
        );
        assert_eq!(
            times_until_stop(suspended, Duration::ZERO, LATER),
            [Err(StopReason::Suspended), Ok(Some(LATER)), Ok(None)]
        );
        assert_eq!(
            times_until_stop(suspended, Duration::ZERO, Duration::ZERO),
            [
                Err(StopReason::MayHaveExpired),
                Err(StopReason::MayHaveExpired),
                Ok(None)
            ]
        );
        for remaining in [Duration::ZERO, SOON] {
            let lost = times_until_stop(LockState::Lost(loss), remaining, remaining);
            assert_eq!(lost, [Err(StopReason::Lost(loss)); 3]);
        }
    }

    /// Simulates a process pause, after which the deadline has passed but the state has not been
    /// updated yet.
    #[test]
    fn work_stops_at_safety_deadline_without_waiting_for_a_state_change() {
        let unnoticed = times_until_stop(LockState::Held, Duration::ZERO, Duration::ZERO);
        assert_eq!(
            unnoticed,
            [
                Err(StopReason::MayHaveExpired),
                Err(StopReason::MayHaveExpired),
                Ok(None)
            ]
        );
    }
}
