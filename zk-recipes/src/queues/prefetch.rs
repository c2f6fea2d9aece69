//! Adaptive prefetching for queue consumers.
//!
//! If the application processes items quickly, the consumer prefetches items to hide network
//! latency. If processing is slow, the consumer prefetches nothing, which leaves the items
//! available to idle consumers.

use std::time::Duration;

/// How far ahead a consumer prefetches. The consumer prefetches roughly the number of items that it
/// can process in this amount of time.
const PREFETCH_WINDOW: Duration = Duration::from_millis(20);
const MAX_PREFETCH_ITEMS: usize = 64;

/// Estimates how many items to prefetch, based on how long the application takes to process each
/// item.
#[derive(Debug, Default)]
pub(super) struct PrefetchEstimator {
    /// When the last item was delivered. Cleared when the next item is requested.
    delivered_at: Option<Duration>,
    /// An exponentially weighted moving average of the processing time per item, or `None` before
    /// the first sample.
    mean_processing_time: Option<Duration>,
}

impl PrefetchEstimator {
    /// Records that the application requested the next item. This marks the end of the previous
    /// item's processing time.
    pub(super) fn on_requested(&mut self, now: Duration) {
        let Some(delivered_at) = self.delivered_at.take() else {
            return;
        };
        let elapsed = now.saturating_sub(delivered_at);
        // If this item took longer than the average, reset the average to this item's time. A
        // consumer that slows down then quickly stops prefetching items that other consumers could
        // process.
        self.mean_processing_time = Some(match self.mean_processing_time {
            Some(mean) if elapsed < mean => (mean * 3 + elapsed) / 4,
            _ => elapsed,
        });
    }

    pub(super) fn on_delivered(&mut self, now: Duration) {
        self.delivered_at = Some(now);
    }

    /// Returns the target number of prefetched items.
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
    fn items_are_prefetched_only_when_processing_is_fast() {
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
