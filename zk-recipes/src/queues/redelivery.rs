//! The backoff and the delivery limit for items whose processing failed.

use std::time::{Duration, SystemTime};

use zk_client::Client;
use zk_client::retry::{BoundedExponentialBackoff, RetryPolicy as _};

use super::names::to_millis;

/// The record of an item's failed deliveries. It is stored in the item's node, so that all
/// consumers see it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    pub(super) failures: u32,
    /// The length of the current backoff.
    pub(super) backoff_ms: i64,
    /// When the backoff started, in milliseconds since the Unix epoch.
    pub(super) failed_at_ms: i64,
}

impl History {
    /// Returns the rest of the backoff at the wall-clock time `wall_ms`, or `None` if it has ended.
    ///
    /// The result never exceeds the whole backoff, even if the writer's clock is far ahead.
    pub(super) fn remaining_backoff(self, wall_ms: i64) -> Option<Backoff> {
        let elapsed = wall_ms.saturating_sub(self.failed_at_ms).max(0);
        let remaining = u64::try_from(self.backoff_ms.saturating_sub(elapsed)).ok()?;
        (remaining > 0).then_some(Backoff {
            failures: self.failures,
            delay: Duration::from_millis(remaining),
        })
    }

    /// Returns the history after a consumer crashed. Waiting for its session to expire has already
    /// delayed the item, so there is no backoff.
    pub(super) fn after_crash(self) -> Self {
        Self {
            failures: self.failures.saturating_add(1),
            ..Self::default()
        }
    }
}

/// The time that a consumer must wait before it claims an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Backoff {
    /// Identifies the backoff among those of the same item.
    pub(super) failures: u32,
    pub(super) delay: Duration,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct RedeliveryPolicy {
    pub(super) initial_backoff: Duration,
    pub(super) max_backoff: Duration,
    pub(super) max_deliveries: Option<u32>,
}

impl Default for RedeliveryPolicy {
    fn default() -> Self {
        Self {
            initial_backoff: Duration::from_millis(250),
            max_backoff: Duration::from_secs(30),
            max_deliveries: None,
        }
    }
}

impl RedeliveryPolicy {
    /// Returns the history after one more failed delivery.
    pub(super) fn after_failure(self, history: History, wall_ms: i64) -> History {
        let mut next = history.after_crash();
        if !self.is_exhausted(next) {
            let policy =
                BoundedExponentialBackoff::new(self.initial_backoff, self.max_backoff, u32::MAX);
            let delay = policy.delay(history.failures, Duration::ZERO);
            next.backoff_ms = to_millis(delay.unwrap_or(self.max_backoff));
            next.failed_at_ms = wall_ms;
        }
        next
    }

    /// Returns `true` if the item must be dead-lettered instead of being delivered again.
    pub(super) fn is_exhausted(self, history: History) -> bool {
        self.max_deliveries
            .is_some_and(|limit| history.failures >= limit)
    }
}

/// Returns the time on the client's wall clock, in milliseconds since the Unix epoch.
pub(super) fn wall_ms(client: &Client) -> i64 {
    let since_epoch = client.wall_time().duration_since(SystemTime::UNIX_EPOCH);
    to_millis(since_epoch.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_never_extends_backoff() {
        let history = RedeliveryPolicy::default().after_failure(History::default(), 10_000);
        let remaining = |now| Some(history.remaining_backoff(now)?.delay.as_millis());
        assert_eq!(
            [i64::MIN, 10_000, 10_100, 10_250, i64::MAX].map(remaining),
            [Some(250), Some(250), Some(150), None, None]
        );
    }
}
