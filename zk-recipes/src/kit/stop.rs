//! When must work under a hold stop? The three moments to choose from, and the function that says whether the chosen one
//! has come.
//!
//! Pure. Invariants: a loss stops all work; work that stops at an earlier moment also stops at every later one.

use std::time::Duration;

use super::hold_state::{HoldState, Loss};

/// Until when work under something held goes on, once its session is not heard of any more. Each choice also stops at
/// the moments below it:
///
/// | | when | who else may hold |
/// |---|---|---|
/// | `Suspended` | the connection is lost or silent, or leads to a server that is cut off | nobody yet |
/// | `Unsafe` | the [safety deadline](zk_client::Client::safe_for) passes | somebody, from now on |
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
    Unsafe,
    /// Not before the loss is certain. Until then another one may be at work at the same time, for a third of the session
    /// timeout or more: only for work that this does not harm, or that is fenced by its token.
    Lost,
}

/// Why work was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    Suspended,
    Unsafe,
    Lost(Loss),
}

impl StopWhen {
    /// For how long work may go on if nothing more is heard; `None`: until the state says otherwise. `doubt_in` and
    /// `safe_for` are the session's.
    pub(crate) fn outlook(
        self,
        state: HoldState,
        doubt_in: Duration,
        safe_for: Duration,
    ) -> Result<Option<Duration>, Stop> {
        match (state, self) {
            (HoldState::Lost(loss), _) => Err(Stop::Lost(loss)),
            (_, Self::Lost) => Ok(None),
            _ if safe_for.is_zero() => Err(Stop::Unsafe),
            (_, Self::Unsafe) => Ok(Some(safe_for)),
            (HoldState::Suspended, Self::Suspended) => Err(Stop::Suspended),
            (_, Self::Suspended) => Ok(Some(doubt_in)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [StopWhen; 3] = [StopWhen::Suspended, StopWhen::Unsafe, StopWhen::Lost];
    const SOON: Duration = Duration::from_secs(2);
    const LATER: Duration = Duration::from_secs(5);

    /// What each of [`ALL`] says.
    fn outlooks(
        state: HoldState,
        doubt_in: Duration,
        safe_for: Duration,
    ) -> [Result<Option<Duration>, Stop>; 3] {
        ALL.map(|when| when.outlook(state, doubt_in, safe_for))
    }

    #[test]
    fn each_moment_stops_those_who_chose_it_and_the_earlier_ones() {
        let (held, doubt) = (HoldState::Held, HoldState::Suspended);
        let loss = Loss::SessionEnded;
        assert_eq!(
            outlooks(held, SOON, LATER),
            [Ok(Some(SOON)), Ok(Some(LATER)), Ok(None)]
        );
        assert_eq!(
            outlooks(doubt, Duration::ZERO, LATER),
            [Err(Stop::Suspended), Ok(Some(LATER)), Ok(None)]
        );
        assert_eq!(
            outlooks(doubt, Duration::ZERO, Duration::ZERO),
            [Err(Stop::Unsafe), Err(Stop::Unsafe), Ok(None)]
        );
        for left in [Duration::ZERO, SOON] {
            let lost = outlooks(HoldState::Lost(loss), left, left);
            assert_eq!(lost, [Err(Stop::Lost(loss)); 3]);
        }
    }

    /// After a pause of the process the state is what it was, and the clock is not.
    #[test]
    fn the_clock_stops_what_nobody_has_doubted_yet() {
        let unnoticed = outlooks(HoldState::Held, Duration::ZERO, Duration::ZERO);
        assert_eq!(unnoticed, [Err(Stop::Unsafe), Err(Stop::Unsafe), Ok(None)]);
    }
}
