//! The state machine that decides when to stop work that depends on a lock or other held resource.
//!
//! It performs no I/O; the caller passes in the remaining time and the resource's state.
//! Invariants:
//!
//! * The phase never moves backwards.
//! * The work gets SIGTERM before SIGKILL, unless the resource is lost without warning.
//! * Each stop action is issued at most once.

use std::time::Duration;

use zk_recipes::guard::LockState;

/// Determines how long before session expiry the command receives SIGTERM.
///
/// SIGTERM is sent `session_timeout / TERMINATE_TIMEOUT_DIVISOR` before the session can expire. By
/// then, the client has given up on an unresponsive server and tried another one.
const TERMINATE_TIMEOUT_DIVISOR: u32 = 6;
/// Determines how long before session expiry the command receives SIGKILL.
///
/// SIGKILL is sent `session_timeout / KILL_TIMEOUT_DIVISOR` before the session can expire. This
/// gives large processes time to exit.
const KILL_TIMEOUT_DIVISOR: u32 = 50;
/// The minimum time between SIGKILL and the earliest possible session expiry, to allow for timers
/// that fire late.
const MIN_KILL_MARGIN: Duration = Duration::from_millis(20);

/// The phases that a resource goes through after it is acquired, in chronological order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// The resource is held and is not about to be lost.
    #[default]
    Held,
    /// The resource may soon be lost, so the work has been signaled to terminate.
    Terminating,
    /// The resource is considered lost, and another client may acquire it.
    Lost,
}

/// An action that stops the running work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopAction {
    /// Request a graceful exit (SIGTERM).
    Terminate,
    /// Kill the work immediately (SIGKILL).
    Kill,
}

#[derive(Debug)]
pub(super) struct PhaseTracker {
    phase: Phase,
    /// The negotiated session timeout.
    session_timeout: Duration,
}

impl PhaseTracker {
    pub(super) fn new(session_timeout: Duration) -> Self {
        let phase = Phase::Held;
        Self {
            phase,
            session_timeout,
        }
    }

    /// Updates the phase from the resource's current `state`. `safe_for` is how much longer the
    /// resource is guaranteed to be held.
    ///
    /// Returns the new phase, the stop action to take now (if any), and how soon to call this
    /// method again if the state does not change.
    pub(super) fn update(
        &mut self,
        state: LockState,
        safe_for: Duration,
    ) -> (Phase, Option<StopAction>, Option<Duration>) {
        let terminate_margin = self.session_timeout / TERMINATE_TIMEOUT_DIVISOR;
        let kill_margin = (self.session_timeout / KILL_TIMEOUT_DIVISOR).max(MIN_KILL_MARGIN);
        let current = if state.is_final() || safe_for <= kill_margin {
            Phase::Lost
        } else if safe_for <= terminate_margin {
            Phase::Terminating
        } else {
            Phase::Held
        };
        let previous = self.phase;
        self.phase = previous.max(current);
        let action = match self.phase {
            phase if phase == previous => None,
            Phase::Held => None,
            Phase::Terminating => Some(StopAction::Terminate),
            Phase::Lost => Some(StopAction::Kill),
        };
        let recheck_in = match self.phase {
            Phase::Held => Some(safe_for - terminate_margin),
            Phase::Terminating => Some(safe_for - kill_margin),
            Phase::Lost => None,
        };
        (self.phase, action, recheck_in)
    }
}

#[cfg(test)]
mod tests {
    use zk_recipes::guard::LossReason;

    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    const HELD: LockState = LockState::Held;
    const SUSPENDED: LockState = LockState::Suspended;

    #[test]
    fn work_is_stopped_before_disconnected_session_can_expire() {
        let mut tracker = PhaseTracker::new(ms(6_000));
        assert_eq!(
            tracker.update(HELD, ms(6_000)),
            (Phase::Held, None, Some(ms(5_000)))
        );
        assert_eq!(
            tracker.update(SUSPENDED, ms(2_000)),
            (Phase::Held, None, Some(ms(1_000)))
        );
        assert_eq!(
            tracker.update(SUSPENDED, ms(1_000)),
            (
                Phase::Terminating,
                Some(StopAction::Terminate),
                Some(ms(880))
            )
        );
        assert_eq!(
            tracker.update(SUSPENDED, ms(900)),
            (Phase::Terminating, None, Some(ms(780)))
        );
        assert_eq!(
            tracker.update(SUSPENDED, ms(120)),
            (Phase::Lost, Some(StopAction::Kill), None)
        );
        assert_eq!(tracker.update(SUSPENDED, ms(0)), (Phase::Lost, None, None));
    }

    #[test]
    fn brief_suspension_does_not_stop_work() {
        let mut tracker = PhaseTracker::new(ms(6_000));
        for (state, safe_for) in [(HELD, 6_000), (SUSPENDED, 1_001), (HELD, 5_999)] {
            let (phase, action, _) = tracker.update(state, ms(safe_for));
            assert_eq!((phase, action), (Phase::Held, None));
        }
    }

    #[test]
    fn reconnect_after_sigterm_delays_sigkill_but_does_not_reset_phase() {
        let mut tracker = PhaseTracker::new(ms(6_000));
        tracker.update(HELD, ms(6_000));
        tracker.update(SUSPENDED, ms(500));
        assert_eq!(
            tracker.update(HELD, ms(6_000)),
            (Phase::Terminating, None, Some(ms(5_880)))
        );
    }

    #[test]
    fn work_is_killed_immediately_after_sudden_loss() {
        let mut tracker = PhaseTracker::new(ms(6_000));
        tracker.update(HELD, ms(6_000));
        let lost = LockState::Lost(LossReason::NodeDeleted);
        assert_eq!(
            tracker.update(lost, ms(6_000)),
            (Phase::Lost, Some(StopAction::Kill), None)
        );
        assert_eq!(tracker.update(lost, ms(6_000)), (Phase::Lost, None, None));
    }
}
