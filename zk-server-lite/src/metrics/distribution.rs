//! Statistics on a series of durations, with quantiles over recent samples in constant memory.

use std::time::Duration;

use super::Latency;
use crate::state::Time;

/// Quantiles cover the current window and the previous one.
const WINDOW: Duration = Duration::from_secs(60);
/// Each power of two is split into 8 buckets, so a bucket's midpoint is within 1/16 of its samples.
const SUB_BUCKET_BITS: u32 = 3;
/// Enough buckets for `u32::MAX` microseconds, or 71 minutes. Longer samples share the last one.
const BUCKETS: usize = bucket_of(u32::MAX) + 1;

/// Totals over all samples, and a log-linear histogram of the last one to two minutes.
#[derive(Debug, Clone)]
pub(crate) struct Distribution {
    /// The statistics of all samples, in microseconds.
    pub(crate) micros: Latency,
    current: [u32; BUCKETS],
    previous: [u32; BUCKETS],
    window_end: Time,
}

impl Default for Distribution {
    fn default() -> Self {
        Self {
            micros: Latency::default(),
            current: [0; BUCKETS],
            previous: [0; BUCKETS],
            window_end: Time::default(),
        }
    }
}

impl Distribution {
    pub(crate) fn add(&mut self, elapsed: Duration, now: Time) {
        self.add_many(elapsed, 1, now);
    }

    /// Records `count` samples of the same duration. `count` must not be zero.
    pub(crate) fn add_many(&mut self, elapsed: Duration, count: u32, now: Time) {
        self.advance(now);
        let sample = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        let micros = &mut self.micros;
        micros.min = micros.min.min(sample);
        micros.max = micros.max.max(sample);
        micros.total = (micros.total).saturating_add(sample.saturating_mul(count.into()));
        micros.count += u64::from(count);
        let bucket = &mut self.current[bucket_of(u32::try_from(sample).unwrap_or(u32::MAX))];
        *bucket = bucket.saturating_add(count);
    }

    /// Drops the samples that are too old for the quantiles at `now`.
    pub(crate) fn advance(&mut self, now: Time) {
        if now < self.window_end {
            return;
        }
        let ended = std::mem::replace(&mut self.current, [0; BUCKETS]);
        (self.previous, self.window_end) = if now < self.window_end + WINDOW {
            (ended, self.window_end + WINDOW)
        } else {
            ([0; BUCKETS], now + WINDOW)
        };
    }

    /// Estimates a quantile of the recent samples in microseconds, or returns `None` without any.
    pub(crate) fn quantile(&self, quantile: f64) -> Option<u64> {
        let count = |bucket| u64::from(self.current[bucket]) + u64::from(self.previous[bucket]);
        let total: u64 = (0..BUCKETS).map(count).sum();
        let rank = ((total as f64 * quantile).ceil() as u64).max(1);
        let mut seen = 0;
        let bucket = (0..BUCKETS).find(|&bucket| {
            seen += count(bucket);
            seen >= rank
        })?;
        Some(midpoint(bucket).clamp(self.micros.min, self.micros.max))
    }
}

const fn bucket_of(micros: u32) -> usize {
    let shift = (micros | 1).ilog2().saturating_sub(SUB_BUCKET_BITS);
    ((shift << SUB_BUCKET_BITS) + (micros >> shift)) as usize
}

fn midpoint(bucket: usize) -> u64 {
    let shift = (bucket >> SUB_BUCKET_BITS).saturating_sub(1);
    let start = ((bucket - (shift << SUB_BUCKET_BITS)) as u64) << shift;
    start + (1 << shift) / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_midpoint_is_within_a_sixteenth_of_the_sample() {
        let edges = (1..32).flat_map(|bit| [(1 << bit) - 1, 1 << bit]);
        for micros in (0..5000).chain(edges).chain([u32::MAX]) {
            let error = midpoint(bucket_of(micros)).abs_diff(micros.into());
            assert!(
                error <= u64::from(micros / 16),
                "{micros} is off by {error}"
            );
        }
    }

    #[test]
    fn quantiles_forget_old_samples_but_totals_do_not() {
        let at = |seconds: u64| Time::from_millis(seconds * 1000);
        let mut times = Distribution::default();
        assert_eq!(times.quantile(0.5), None);
        times.add_many(Duration::from_micros(1000), 2, at(0));
        times.add_many(Duration::from_micros(10), 98, at(70));
        let quantiles = [0.5, 0.98, 0.99].map(|quantile| times.quantile(quantile));
        assert_eq!(quantiles, [10, 10, 992].map(Some));
        times.advance(at(120));
        assert_eq!(times.quantile(0.99), Some(10));
        times.advance(at(180));
        assert_eq!(times.quantile(0.5), None);
        assert_eq!((times.micros.count, times.micros.total), (100, 2980));
    }

    #[test]
    fn huge_samples_saturate() {
        let mut times = Distribution::default();
        times.add_many(Duration::MAX, 2, Time::default());
        times.add(Duration::MAX, Time::default());
        assert_eq!(times.micros.total, u64::MAX);
    }
}
