//! Policies that decide when to cancel work because its lock, lease or leadership may be lost.
//!
//! This module performs no I/O. Every policy stops the work once the lock is lost. A stricter
//! policy also stops the work whenever a more lenient policy would.

use std::time::Duration;

use super::state::LockState;
use crate::error::LossReason;
use crate::error::{Error, ErrorKind};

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
    Suspended,
    /// Stop just before the session could expire, which is the earliest time that another client
    /// could acquire the lock.
    #[default]
    MayHaveExpired,
    /// Stop only when the lock is known to be lost.
    ///
    /// By then, another client may have held the lock for a third of the session timeout or more.
    /// Use this only if the work tolerates concurrent holders or is protected by the fencing token.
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
}

impl Error {
    pub(crate) fn from_stop(path: impl AsRef<str>, stop: StopReason) -> Self {
        let kind = match stop {
            StopReason::Suspended => ErrorKind::Suspended,
            StopReason::MayHaveExpired => ErrorKind::MayHaveExpired,
            StopReason::Lost(loss) => ErrorKind::Lost(loss),
        };
        Self::new(path.as_ref(), kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
