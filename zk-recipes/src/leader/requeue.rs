//! The delay before a selector rejoins the election. This module performs no I/O.

use std::time::Duration;

use crate::session::backoff::Backoff;

/// Limits how often a selector starts a term.
#[derive(Debug)]
pub(super) struct RequeueDelay {
    min: Duration,
    max: Duration,
    backoff: Backoff,
}

impl RequeueDelay {
    pub(super) fn new(min: Duration, max: Duration) -> Self {
        let backoff = Backoff::with_limits(min, max);
        Self { min, max, backoff }
    }

    /// Records a term that lasted for `duration`, and returns the delay before rejoining.
    pub(super) fn after_term(&mut self, duration: Duration, job_failed: bool) -> Duration {
        if !job_failed {
            self.backoff.reset();
            // Terms start at least `min` apart.
            return self.min.saturating_sub(duration);
        }
        // A failure after a long term starts the backoff over.
        if duration >= self.max {
            self.backoff.reset();
        }
        self.backoff.next_delay()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_secs(1);
    const MAX: Duration = Duration::from_secs(8);

    #[test]
    fn successful_terms_start_at_least_the_minimum_delay_apart() {
        let mut delay = RequeueDelay::new(MIN, MAX);
        assert_eq!(delay.after_term(Duration::ZERO, false), MIN);
        assert_eq!(delay.after_term(MIN / 4, false), MIN * 3 / 4);
        assert_eq!(delay.after_term(MIN, false), Duration::ZERO);
    }

    #[test]
    fn backoff_grows_with_failures_and_resets_after_long_or_successful_term() {
        for (duration, job_failed, expected) in [(MAX, true, MIN), (MIN, false, Duration::ZERO)] {
            let mut delay = RequeueDelay::new(MIN, MAX);
            let delays: Vec<_> = (0..30).map(|_| delay.after_term(MIN, true)).collect();
            assert!(delays.iter().all(|delay| (MIN..=MAX).contains(delay)));
            assert_eq!((delays[0], delays.iter().max()), (MIN, Some(&MAX)));
            assert_eq!(delay.after_term(duration, job_failed), expected);
            assert!(delay.after_term(MIN, true) < MAX / 2);
        }
    }
}
