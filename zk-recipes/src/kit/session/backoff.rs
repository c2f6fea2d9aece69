//! Backoff for background tasks that retry rejected requests indefinitely.

use std::time::Duration;

use zk_client::retry::{BoundedExponentialBackoff, RetryPolicy as _};

const BASE_DELAY: Duration = Duration::from_millis(250);
const MAX_DELAY: Duration = Duration::from_secs(10);

/// Exponential backoff with jitter. The delay grows with each consecutive failure.
#[derive(Debug)]
pub(crate) struct Backoff {
    policy: BoundedExponentialBackoff,
    failures: u32,
}

impl Backoff {
    pub(crate) fn new() -> Self {
        Self::with_limits(BASE_DELAY, MAX_DELAY)
    }

    pub(crate) fn with_limits(base: Duration, max: Duration) -> Self {
        Self {
            policy: BoundedExponentialBackoff::new(base, max, u32::MAX),
            failures: 0,
        }
    }

    /// Records a failure and returns the delay before the next attempt.
    pub(crate) fn next_delay(&mut self) -> Duration {
        let delay = self.policy.delay(self.failures, Duration::ZERO);
        self.failures = self.failures.saturating_add(1);
        delay.unwrap_or(MAX_DELAY)
    }

    pub(crate) fn reset(&mut self) {
        self.failures = 0;
    }
}
