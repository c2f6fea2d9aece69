//! How many items a consumer takes before they are asked for.
//!
//! Pure. An item that is worked on for long must not keep others from consumers that have nothing to do, so nothing is taken ahead then.
//! Where each item takes a moment only, the next ones are there already when they are asked for.

use std::time::Duration;

/// What was taken ahead is worked on within about this time.
const PREFETCH_WINDOW: Duration = Duration::from_millis(20);
/// How many items are taken ahead at most.
const MAX_PREFETCH_ITEMS: usize = 64;

/// Follows how long the user takes for an item.
#[derive(Debug, Default)]
pub(super) struct PrefetchEstimator {
    /// When the last item was handed out, until the next one is asked for.
    delivered_at: Option<Duration>,
    /// The mean, in which the last ones count most; `None` before the first.
    mean_processing_time: Option<Duration>,
}

impl PrefetchEstimator {
    /// The next item is asked for.
    pub(super) fn on_requested(&mut self, now: Duration) {
        let Some(delivered_at) = self.delivered_at.take() else {
            return;
        };
        let elapsed = now.saturating_sub(delivered_at);
        // A long one counts at once, or it would keep others waiting.
        self.mean_processing_time = Some(match self.mean_processing_time {
            Some(mean) if elapsed < mean => (mean * 3 + elapsed) / 4,
            _ => elapsed,
        });
    }

    pub(super) fn on_delivered(&mut self, now: Duration) {
        self.delivered_at = Some(now);
    }

    /// How many to have at hand.
    pub(super) fn target(&self) -> usize {
        let Some(mean) = self.mean_processing_time else {
            return 0;
        };
        let count = PREFETCH_WINDOW.as_nanos() / mean.as_nanos().max(1);
        usize::try_from(count).map_or(MAX_PREFETCH_ITEMS, |count| count.min(MAX_PREFETCH_ITEMS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetch_is_enabled_only_for_fast_processing() {
        let mut estimator = PrefetchEstimator::default();
        assert_eq!(estimator.target(), 0);
        let mut now = Duration::ZERO;
        let mut work = |elapsed, estimator: &mut PrefetchEstimator| {
            estimator.on_requested(now);
            estimator.on_delivered(now);
            now += elapsed;
            estimator.on_requested(now);
            estimator.target()
        };
        assert_eq!(
            work(Duration::from_micros(100), &mut estimator),
            MAX_PREFETCH_ITEMS
        );
        assert_eq!(work(Duration::from_secs(1), &mut estimator), 0);
        for _ in 0..100 {
            work(Duration::from_millis(5), &mut estimator);
        }
        assert_eq!(work(Duration::from_millis(5), &mut estimator), 4);
        assert_eq!(work(Duration::ZERO, &mut estimator), 5);
    }
}
