//! Retry policies, which decide whether to retry and how long to wait before each retry.
//!
//! A policy is a pure function of the retry count and the elapsed time. Even jitter is
//! deterministic, because it is derived from a seed stored in the policy. Policies never sleep and
//! are independent of the operation being retried. They use saturating arithmetic, so delays never
//! overflow.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// A pure function that determines the delay before each retry.
///
/// `attempt` is the number of retries made so far, which is 0 after the first failure. `elapsed` is
/// the time since the first attempt started. Returning `None` stops retrying, and the caller
/// receives the error from the last attempt.
///
/// ```
/// use std::time::Duration;
/// use zk_client::retry::{RetryNTimes, RetryPolicy};
///
/// let policy = RetryNTimes::new(2, Duration::from_millis(50));
/// assert_eq!(policy.delay(0, Duration::ZERO), Some(Duration::from_millis(50)));
/// assert_eq!(policy.delay(2, Duration::ZERO), None);
/// ```
pub trait RetryPolicy: fmt::Debug + Send + Sync {
    /// Returns the delay before retry number `attempt` (zero-based), or `None` to give up.
    fn delay(&self, attempt: u32, elapsed: Duration) -> Option<Duration>;
}

impl<P: RetryPolicy + ?Sized> RetryPolicy for Arc<P> {
    fn delay(&self, attempt: u32, elapsed: Duration) -> Option<Duration> {
        (**self).delay(attempt, elapsed)
    }
}

impl<P: RetryPolicy + ?Sized> RetryPolicy for Box<P> {
    fn delay(&self, attempt: u32, elapsed: Duration) -> Option<Duration> {
        (**self).delay(attempt, elapsed)
    }
}

/// A policy that retries a fixed number of times with a constant delay (Curator's `RetryNTimes`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryNTimes {
    retries: u32,
    sleep: Duration,
}

impl RetryNTimes {
    /// Creates a policy that retries up to `retries` times, waiting `sleep` before each retry.
    ///
    /// If `retries` is 0, the policy never retries.
    pub const fn new(retries: u32, sleep: Duration) -> Self {
        Self { retries, sleep }
    }
}

impl RetryPolicy for RetryNTimes {
    fn delay(&self, attempt: u32, _elapsed: Duration) -> Option<Duration> {
        (attempt < self.retries).then_some(self.sleep)
    }
}

/// A policy that retries once (Curator's `RetryOneTime`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryOneTime {
    sleep: Duration,
}

impl RetryOneTime {
    /// Creates a policy that waits `sleep` before its only retry.
    pub const fn new(sleep: Duration) -> Self {
        Self { sleep }
    }
}

impl RetryPolicy for RetryOneTime {
    fn delay(&self, attempt: u32, _elapsed: Duration) -> Option<Duration> {
        (attempt == 0).then_some(self.sleep)
    }
}

/// A policy that retries indefinitely with a constant delay (Curator's `RetryForever`).
///
/// Retries still stop at the [`Retry`](super::Retry) deadline or when the client is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryForever {
    sleep: Duration,
}

impl RetryForever {
    /// The minimum delay, which prevents a busy loop.
    pub const MIN_SLEEP: Duration = Duration::from_millis(1);

    /// Creates a policy that waits `sleep` before each retry.
    ///
    /// If `sleep` is shorter than [`MIN_SLEEP`](Self::MIN_SLEEP), `MIN_SLEEP` is used instead. This
    /// differs from Curator, which rejects a delay of 0.
    pub const fn new(sleep: Duration) -> Self {
        if sleep.as_nanos() < Self::MIN_SLEEP.as_nanos() {
            Self {
                sleep: Self::MIN_SLEEP,
            }
        } else {
            Self { sleep }
        }
    }
}

impl RetryPolicy for RetryForever {
    fn delay(&self, _attempt: u32, _elapsed: Duration) -> Option<Duration> {
        Some(self.sleep)
    }
}

/// A policy that retries until a time limit is reached (Curator's `RetryUntilElapsed`).
///
/// Unlike the Curator version, this policy gives up without a final sleep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryUntilElapsed {
    total: Duration,
    sleep: Duration,
}

impl RetryUntilElapsed {
    /// Creates a policy that retries until `total` has elapsed, waiting `sleep` before each retry.
    pub const fn new(total: Duration, sleep: Duration) -> Self {
        Self { total, sleep }
    }
}

impl RetryPolicy for RetryUntilElapsed {
    fn delay(&self, _attempt: u32, elapsed: Duration) -> Option<Duration> {
        (elapsed < self.total).then_some(self.sleep)
    }
}

/// Exponential backoff with full jitter (Curator's `ExponentialBackoffRetry`).
///
/// The policy retries up to `max_retries` times. The delay before retry `n` is `base * max(1, r)`,
/// where `r` is a random integer in `0..2^(n+1)`.
///
/// The jitter is derived from the attempt number and a seed chosen at construction. A given policy
/// always returns the same delay for the same attempt. Separately constructed policies have
/// different seeds, so they do not retry in lockstep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(alias = "ExponentialBackoffRetry")]
pub struct ExponentialBackoff {
    base: Duration,
    max_retries: u32,
    cap: Duration,
    seed: u64,
}

impl ExponentialBackoff {
    /// The upper limit on a single delay: 2^31 - 1 ms (24.8 days), as in Curator.
    pub const DEFAULT_CAP: Duration = Duration::from_millis(i32::MAX as u64);
    /// The largest exponent used to compute a delay.
    ///
    /// Curator stops retrying when it reaches this exponent. This policy keeps retrying, but the
    /// delays stop growing.
    const MAX_EXPONENT: u32 = 30;

    /// Creates a policy that starts with a delay of `base` and retries up to `max_retries` times.
    pub fn new(base: Duration, max_retries: u32) -> Self {
        Self {
            base,
            max_retries,
            cap: Self::DEFAULT_CAP,
            seed: fastrand::u64(..),
        }
    }

    /// Sets the jitter seed, for reproducible tests.
    #[must_use]
    pub const fn seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }

    fn uncapped(&self, attempt: u32) -> Duration {
        let range = 1u32 << attempt.saturating_add(1).min(Self::MAX_EXPONENT);
        // Seed a new RNG on every call so that the policy stays a pure function. The large
        // multiplier gives consecutive attempts unrelated seeds.
        let mut rng = fastrand::Rng::with_seed(
            self.seed.wrapping_add(
                u64::from(attempt)
                    .wrapping_add(1)
                    .wrapping_mul(0x9E37_79B9_7F4A_7C15),
            ),
        );
        self.base.saturating_mul(rng.u32(0..range).max(1))
    }
}

impl RetryPolicy for ExponentialBackoff {
    fn delay(&self, attempt: u32, _elapsed: Duration) -> Option<Duration> {
        (attempt < self.max_retries).then(|| self.uncapped(attempt).min(self.cap))
    }
}

/// [`ExponentialBackoff`] with a maximum delay (Curator's `BoundedExponentialBackoffRetry`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(alias = "BoundedExponentialBackoffRetry")]
pub struct BoundedExponentialBackoff {
    inner: ExponentialBackoff,
}

impl BoundedExponentialBackoff {
    /// Creates a policy that starts with a delay of `base` and retries up to `max_retries` times.
    ///
    /// The delay never exceeds `cap`.
    pub fn new(base: Duration, cap: Duration, max_retries: u32) -> Self {
        Self {
            inner: ExponentialBackoff {
                cap,
                ..ExponentialBackoff::new(base, max_retries)
            },
        }
    }

    /// Sets the jitter seed, for reproducible tests.
    #[must_use]
    pub const fn seed(mut self, seed: u64) -> Self {
        self.inner.seed = seed;
        self
    }
}

impl RetryPolicy for BoundedExponentialBackoff {
    fn delay(&self, attempt: u32, elapsed: Duration) -> Option<Duration> {
        self.inner.delay(attempt, elapsed)
    }
}

/// A policy that takes its delays from a list or a cloneable iterator of [`Duration`]s.
///
/// Retries stop when the sequence ends.
///
/// The sequence is cloned and iterated from the start for every retry, so iteration should be
/// cheap. A hundred retries take about 5,000 iterator steps in total, which is negligible compared
/// to the delays.
///
/// ```
/// use std::time::Duration;
/// use zk_client::retry::{Delays, RetryPolicy};
///
/// let policy = Delays::new([10, 100, 1000].map(Duration::from_millis));
/// assert_eq!(policy.delay(1, Duration::ZERO), Some(Duration::from_millis(100)));
/// assert_eq!(policy.delay(3, Duration::ZERO), None);
/// ```
#[derive(Clone)]
pub struct Delays<I> {
    sequence: I,
}

impl<I: IntoIterator<Item = Duration> + Clone + Send + Sync> Delays<I> {
    /// Creates a policy that waits for each delay in `sequence` in turn.
    pub const fn new(sequence: I) -> Self {
        Self { sequence }
    }
}

impl<I> fmt::Debug for Delays<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delays").finish_non_exhaustive()
    }
}

impl<I: IntoIterator<Item = Duration> + Clone + Send + Sync> RetryPolicy for Delays<I> {
    fn delay(&self, attempt: u32, _elapsed: Duration) -> Option<Duration> {
        let index = usize::try_from(attempt).ok()?;
        self.sequence.clone().into_iter().nth(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn fixed_count_policies_stop_after_max_retries() {
        let n = RetryNTimes::new(3, MS);
        assert_eq!(
            (0..5).map(|a| n.delay(a, MS)).collect::<Vec<_>>(),
            [Some(MS), Some(MS), Some(MS), None, None]
        );
        assert_eq!(RetryNTimes::new(0, MS).delay(0, MS), None);
        let one = RetryOneTime::new(MS * 7);
        assert_eq!((one.delay(0, MS), one.delay(1, MS)), (Some(MS * 7), None));
    }

    #[test]
    fn retry_forever_always_returns_nonzero_delay() {
        let forever = RetryForever::new(Duration::ZERO);
        assert_eq!(
            forever.delay(u32::MAX, Duration::MAX),
            Some(RetryForever::MIN_SLEEP)
        );
        assert_eq!(RetryForever::new(MS * 9).delay(0, MS), Some(MS * 9));
    }

    #[test]
    fn retry_until_elapsed_ignores_number_of_attempts() {
        let policy = RetryUntilElapsed::new(MS * 100, MS * 40);
        assert_eq!(policy.delay(1000, MS * 99), Some(MS * 40));
        assert_eq!(policy.delay(0, MS * 100), None);
    }

    #[test]
    fn delays_policy_accepts_fixed_list() {
        let policy = Delays::new(vec![MS, MS * 2].into_iter());
        assert_eq!(
            (0..3).map(|a| policy.delay(a, MS)).collect::<Vec<_>>(),
            [Some(MS), Some(MS * 2), None]
        );
    }

    proptest! {
        #[test]
        fn exponential_backoff_delays_match_curator_bounds(seed: u64, base in 0u64..10_000, attempt in 0u32..100, max in 0u32..100) {
            let policy = ExponentialBackoff::new(Duration::from_millis(base), max).seed(seed);
            let delay = policy.delay(attempt, Duration::ZERO);
            prop_assert_eq!(delay.is_some(), attempt < max);
            if let Some(delay) = delay {
                let base = Duration::from_millis(base);
                let widest = base.saturating_mul(1 << (attempt + 1).min(30)).min(ExponentialBackoff::DEFAULT_CAP);
                prop_assert!(delay >= base.min(ExponentialBackoff::DEFAULT_CAP) && delay <= widest);
                // The policy is pure, so the same attempt yields the same delay.
                prop_assert_eq!(policy.delay(attempt, Duration::MAX), Some(delay));
            }
        }

        #[test]
        fn exponential_backoff_never_overflows(seed: u64, attempt: u32, secs: u64) {
            let base = Duration::from_secs(secs);
            let cap = Duration::from_secs(3);
            let bounded = BoundedExponentialBackoff::new(base, cap, u32::MAX).seed(seed);
            prop_assert!(bounded.delay(attempt, Duration::MAX).is_none_or(|d| d <= cap));
            let plain = ExponentialBackoff::new(base, u32::MAX).seed(seed);
            prop_assert!(plain.delay(attempt, base).is_none_or(|d| d <= ExponentialBackoff::DEFAULT_CAP));
        }
    }

    #[test]
    fn different_seeds_give_different_delays() {
        let at = |seed| ExponentialBackoff::new(MS, 20).seed(seed).delay(15, MS);
        let distinct: std::collections::BTreeSet<_> = (0..32).map(at).collect();
        assert!(
            distinct.len() > 24,
            "32 seeds produced only {} distinct delays",
            distinct.len()
        );
    }
}
