//! When must work under a hold stop? The three moments to choose from, and the function that says whether the chosen one
//! has come.
//!
//! Pure. Invariants: a loss stops all work; work that stops at an earlier moment also stops at every later one.

use std::time::Duration;

use super::hold_state::{HoldState, LossReason};

/// Until when work under something held goes on, once its session is not heard of any more. Each choice also stops at
/// the moments below it:
///
/// | | when | who else may hold |
/// |---|---|---|
/// | `Suspended` | the connection is lost or silent, or leads to a server that is cut off | nobody yet |
/// | `MayHaveExpired` | the [safety deadline](zk_client::Client::safe_for) passes | somebody, from now on |
/// | `Lost` | the session is known to be over; by the client's own clock, 4/3 of the timeout after the last word | somebody |
///
/// A doubt that ends before the chosen moment interrupts nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum StopWhen {
    /// At the first doubt. For work that is cheap to interrupt: each lost connection does.
    Suspended,
    /// At the last moment that is safe: before a server may have let somebody else in.
    #[default]
    MayHaveExpired,
    /// Not before the loss is certain. Until then another one may be at work at the same time, for a third of the session
    /// timeout or more: only for work that this does not harm, or that is fenced by its token.
    Lost,
}

/// Why work was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopReason {
    Suspended,
    MayHaveExpired,
    Lost(LossReason),
}

impl StopWhen {
    /// For how long work may go on if nothing more is heard; `None`: until the state says otherwise. `doubt_in` and
    /// `safe_for` are the session's.
    pub(crate) fn time_until_stop(
        self,
        state: HoldState,
        doubt_in: Duration,
        safe_for: Duration,
    ) -> Result<Option<Duration>, StopReason> {
        match (state, self) {
            (HoldState::Lost(loss), _) => Err(StopReason::Lost(loss)),
            (_, Self::Lost) => Ok(None),
            _ if safe_for.is_zero() => Err(StopReason::MayHaveExpired),
            (_, Self::MayHaveExpired) => Ok(Some(safe_for)),
            (HoldState::Suspended, Self::Suspended) => Err(StopReason::Suspended),
            (_, Self::Suspended) => Ok(Some(doubt_in)),
        }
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

    /// What each of [`ALL`] says.
    fn times_until_stop(
        state: HoldState,
        doubt_in: Duration,
        safe_for: Duration,
    ) -> [Result<Option<Duration>, StopReason>; 3] {
        ALL.map(|when| when.time_until_stop(state, doubt_in, safe_for))
    }

    #[test]
    fn each_policy_stops_at_its_threshold_and_all_later_ones() {
        let (held, suspended) = (HoldState::Held, HoldState::Suspended);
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
            let lost = times_until_stop(HoldState::Lost(loss), remaining, remaining);
            assert_eq!(lost, [Err(StopReason::Lost(loss)); 3]);
        }
    }

    /// After a pause of the process the state is what it was, and the clock is not.
    #[test]
    fn safety_deadline_stops_work_while_state_is_still_held() {
        let unnoticed = times_until_stop(HoldState::Held, Duration::ZERO, Duration::ZERO);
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
