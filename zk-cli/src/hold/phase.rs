//! In which phase is something that is held, and what must the work under it be told?
//!
//! Pure: time and state are arguments. Invariants: phases only go forward; the work is told to end before it is killed, unless the
//! loss comes without a warning; it is told each of the two at most once.

use std::time::Duration;

use zk_recipes::HoldState;

/// The command gets SIGTERM when this fraction of the session timeout is left. By then the client
/// has given up on a silent server and tried another one.
const WARNING: u32 = 6;
/// The work is killed when this part is left: large processes take their time to go.
const KILL: u32 = 50;
/// But not later than this before the end, as a timer may be late.
const MARGIN: Duration = Duration::from_millis(20);

/// The phases after the grant, in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Nobody else can have it.
    #[default]
    Held,
    /// The work has been told to end, because others can have it soon.
    Ending,
    /// Others can have it.
    Lost,
}

/// What the work is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// To end by itself.
    End,
    /// Nothing: it is killed.
    Die,
}

/// Something that is held.
#[derive(Debug)]
pub(super) struct Hold {
    phase: Phase,
    /// The negotiated session timeout.
    timeout: Duration,
}

impl Hold {
    pub(super) fn new(timeout: Duration) -> Self {
        let phase = Phase::Held;
        Self { phase, timeout }
    }

    /// The phase now, an order that is due, and after which time to look again if there is no news. `safe_for` is the client's.
    pub(super) fn look(
        &mut self,
        state: HoldState,
        safe_for: Duration,
    ) -> (Phase, Option<Order>, Option<Duration>) {
        let warning = self.timeout / WARNING;
        let kill = (self.timeout / KILL).max(MARGIN);
        let now = if state.is_final() || safe_for <= kill {
            Phase::Lost
        } else if safe_for <= warning {
            Phase::Ending
        } else {
            Phase::Held
        };
        let before = self.phase;
        self.phase = before.max(now);
        let order = match self.phase {
            phase if phase == before => None,
            Phase::Held => None,
            Phase::Ending => Some(Order::End),
            Phase::Lost => Some(Order::Die),
        };
        let again = match self.phase {
            Phase::Held => Some(safe_for - warning),
            Phase::Ending => Some(safe_for - kill),
            Phase::Lost => None,
        };
        (self.phase, order, again)
    }
}

#[cfg(test)]
mod tests {
    use zk_recipes::Loss;

    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    const HELD: HoldState = HoldState::Held;
    const DOUBT: HoldState = HoldState::Suspended;

    #[test]
    fn a_lost_connection_ends_the_work_before_others_can_hold() {
        let mut hold = Hold::new(ms(6_000));
        assert_eq!(
            hold.look(HELD, ms(6_000)),
            (Phase::Held, None, Some(ms(5_000)))
        );
        assert_eq!(
            hold.look(DOUBT, ms(2_000)),
            (Phase::Held, None, Some(ms(1_000)))
        );
        assert_eq!(
            hold.look(DOUBT, ms(1_000)),
            (Phase::Ending, Some(Order::End), Some(ms(880)))
        );
        assert_eq!(
            hold.look(DOUBT, ms(900)),
            (Phase::Ending, None, Some(ms(780)))
        );
        assert_eq!(
            hold.look(DOUBT, ms(120)),
            (Phase::Lost, Some(Order::Die), None)
        );
        assert_eq!(hold.look(DOUBT, ms(0)), (Phase::Lost, None, None));
    }

    #[test]
    fn a_short_doubt_interrupts_nothing() {
        let mut hold = Hold::new(ms(6_000));
        for (state, safe_for) in [(HELD, 6_000), (DOUBT, 1_001), (HELD, 5_999)] {
            let (phase, order, _) = hold.look(state, ms(safe_for));
            assert_eq!((phase, order), (Phase::Held, None));
        }
    }

    #[test]
    fn work_that_was_told_to_end_is_not_whole_and_may_take_its_time_once_the_connection_is_back() {
        let mut hold = Hold::new(ms(6_000));
        hold.look(HELD, ms(6_000));
        hold.look(DOUBT, ms(500));
        assert_eq!(
            hold.look(HELD, ms(6_000)),
            (Phase::Ending, None, Some(ms(5_880)))
        );
    }

    #[test]
    fn a_loss_without_a_warning_kills_at_once() {
        let mut hold = Hold::new(ms(6_000));
        hold.look(HELD, ms(6_000));
        let lost = HoldState::Lost(Loss::NodeDeleted);
        assert_eq!(
            hold.look(lost, ms(6_000)),
            (Phase::Lost, Some(Order::Die), None)
        );
        assert_eq!(hold.look(lost, ms(6_000)), (Phase::Lost, None, None));
    }
}
