//! Temporary exclusion of service instances that callers have reported as failing.
//!
//! This module performs no I/O and reads no clock. The caller passes in the current time.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Envoy's default. Curator's 2 often marks healthy instances, because random errors come in pairs.
const DEFAULT_ERROR_THRESHOLD: u32 = 5;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// How many timeouts an error count lasts without another error. It must outlast a mark, during
/// which the instance gets no calls.
const COUNT_LIFETIME_TIMEOUTS: u32 = 2;

/// Controls when a [`ServiceProvider`](crate::discovery::ServiceProvider) considers an instance to
/// be down.
///
/// The provider counts each instance's [reported
/// errors](crate::discovery::ServiceProvider::note_error). Once the count reaches a threshold, the
/// instance is marked as down, and the provider skips it for a timeout. The defaults are 5 errors
/// and 30 seconds.
///
/// The count lasts until a [reported success](crate::discovery::ServiceProvider::note_success), or
/// until twice the timeout passes without an error. One error therefore renews a mark that has just
/// expired, and errors that are further apart than twice the timeout never add up to a mark.
///
/// Unlike Curator's, the provider ignores the marks if they would leave it with no instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DownInstancePolicy {
    error_threshold: u32,
    timeout: Duration,
}

impl DownInstancePolicy {
    /// Creates a policy that marks an instance as down after `error_threshold` consecutive errors.
    ///
    /// A mark lasts for `timeout` from the error that set it. A zero timeout turns marking off.
    pub fn new(error_threshold: u32, timeout: Duration) -> Self {
        Self {
            error_threshold,
            timeout,
        }
    }
}

impl Default for DownInstancePolicy {
    fn default() -> Self {
        Self::new(DEFAULT_ERROR_THRESHOLD, DEFAULT_TIMEOUT)
    }
}

/// Tracks the number of consecutive errors reported for each instance, keyed by instance id and
/// registration time.
#[derive(Debug)]
pub(super) struct DownInstances {
    policy: DownInstancePolicy,
    histories: BTreeMap<(String, i64), ErrorHistory>,
}

#[derive(Debug)]
struct ErrorHistory {
    /// The errors since the last success.
    count: u32,
    last_error_at: Instant,
    /// When the current mark was set.
    marked_at: Option<Instant>,
}

/// Describes a new down mark.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Mark {
    pub(super) errors: u32,
    /// The time until the instance is available again.
    pub(super) duration: Duration,
}

impl DownInstances {
    pub(super) fn new(policy: DownInstancePolicy) -> Self {
        Self {
            policy,
            histories: BTreeMap::new(),
        }
    }

    /// Counts an error. Returns the mark if this error marked the instance as down.
    pub(super) fn record_error(
        &mut self,
        (id, registered_ms): (&str, i64),
        now: Instant,
    ) -> Option<Mark> {
        if self.policy.timeout.is_zero() {
            return None;
        }
        self.expire(now);
        let history = self
            .histories
            .entry((id.to_owned(), registered_ms))
            .or_insert(ErrorHistory {
                count: 0,
                last_error_at: now,
                marked_at: None,
            });
        history.count = history.count.saturating_add(1);
        history.last_error_at = now;
        if history.marked_at.is_some() || history.count < self.policy.error_threshold {
            return None;
        }
        history.marked_at = Some(now);
        Some(Mark {
            errors: history.count,
            duration: self.policy.timeout,
        })
    }

    /// Resets the error count of an instance.
    ///
    /// A mark stays, because the successful call may have started before the errors.
    pub(super) fn record_success(&mut self, (id, registered_ms): (&str, i64)) {
        if let Some(history) = self.histories.get_mut(&(id.to_owned(), registered_ms)) {
            history.count = 0;
        }
    }

    /// Returns the id and registration time of each instance that is down at time `now`, in
    /// sorted order.
    pub(super) fn down_at(&mut self, now: Instant) -> Vec<(&str, i64)> {
        self.expire(now);
        self.histories
            .iter()
            .filter(|(_, history)| history.marked_at.is_some())
            .map(|((id, registered_ms), _)| (&**id, *registered_ms))
            .collect()
    }

    /// Lifts the marks that have expired, and forgets the instances that have no mark and no count.
    fn expire(&mut self, now: Instant) {
        let timeout = self.policy.timeout;
        let count_lifetime = timeout.saturating_mul(COUNT_LIFETIME_TIMEOUTS);
        self.histories.retain(|_, history| {
            history
                .marked_at
                .take_if(|marked_at| now.duration_since(*marked_at) >= timeout);
            let is_recent = now.duration_since(history.last_error_at) < count_lifetime;
            history.marked_at.is_some() || (history.count > 0 && is_recent)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADA: (&str, i64) = ("ada", 1);
    const BEN: (&str, i64) = ("ben", 1);

    /// A tracker, with times in seconds from its start.
    struct Fixture {
        start: Instant,
        down: DownInstances,
    }

    impl Fixture {
        fn new(policy: DownInstancePolicy) -> Self {
            Self {
                start: Instant::now(),
                down: DownInstances::new(policy),
            }
        }

        /// Returns a tracker with the default policy, in which Ada was marked at time 0.
        fn with_mark() -> Self {
            let mut fixture = Self::new(DownInstancePolicy::default());
            for _ in 1..DEFAULT_ERROR_THRESHOLD {
                assert_eq!(fixture.error(ADA, 0), None);
            }
            assert_eq!(fixture.error(ADA, 0), mark(DEFAULT_ERROR_THRESHOLD));
            fixture
        }

        fn error(&mut self, instance: (&str, i64), seconds: u64) -> Option<Mark> {
            let now = self.start + Duration::from_secs(seconds);
            self.down.record_error(instance, now)
        }

        fn down_at(&mut self, seconds: u64) -> Vec<(&str, i64)> {
            self.down.down_at(self.start + Duration::from_secs(seconds))
        }
    }

    fn mark(errors: u32) -> Option<Mark> {
        Some(Mark {
            errors,
            duration: DEFAULT_TIMEOUT,
        })
    }

    #[test]
    fn mark_lasts_for_the_timeout_from_the_error_that_set_it() {
        let mut fixture = Fixture::new(DownInstancePolicy::default());
        for seconds in [0, 59, 118, 177] {
            assert_eq!(fixture.error(ADA, seconds), None);
        }
        // Neither another instance nor another registration of the same id adds to the count.
        assert_eq!(fixture.error(BEN, 200), None);
        assert_eq!(fixture.error(("ada", 2), 200), None);
        assert!(fixture.down_at(200).is_empty());
        assert_eq!(fixture.error(ADA, 200), mark(5));
        // Further errors neither report the mark again nor extend it.
        assert_eq!(fixture.error(ADA, 229), None);
        assert_eq!(fixture.down_at(229), [ADA]);
        assert!(fixture.down_at(230).is_empty());
    }

    #[test]
    fn one_error_renews_an_expired_mark() {
        let mut fixture = Fixture::with_mark();
        assert_eq!(fixture.error(ADA, 30), mark(6));
        assert!(fixture.down_at(60).is_empty());
        assert_eq!(fixture.error(ADA, 89), mark(7));
        assert_eq!(fixture.down_at(118), [ADA]);
    }

    #[test]
    fn count_is_forgotten_after_twice_the_timeout_without_an_error() {
        let mut fixture = Fixture::with_mark();
        for minutes in 1..=10 {
            assert_eq!(fixture.error(ADA, minutes * 60), None);
        }
        // Old errors must not slow down later picks.
        assert!(fixture.down_at(11 * 60).is_empty());
        assert!(fixture.down.histories.is_empty());
    }

    #[test]
    fn success_resets_error_count_but_does_not_lift_mark() {
        let mut fixture = Fixture::with_mark();
        fixture.down.record_success(ADA);
        assert_eq!(fixture.down_at(29), [ADA]);
        assert!(fixture.down_at(30).is_empty());
        assert!(fixture.down.histories.is_empty());

        for _ in 1..DEFAULT_ERROR_THRESHOLD {
            assert_eq!(fixture.error(ADA, 30), None);
        }
        fixture.down.record_success(ADA);
        for _ in 1..DEFAULT_ERROR_THRESHOLD {
            assert_eq!(fixture.error(ADA, 30), None);
        }
        // Only a success of the same registration counts.
        fixture.down.record_success(("ada", 2));
        fixture.down.record_success(BEN);
        assert_eq!(fixture.error(ADA, 30), mark(5));
    }

    #[test]
    fn longest_timeout_keeps_marks_forever() {
        let mut fixture = Fixture::new(DownInstancePolicy::new(1, Duration::MAX));
        fixture.error(ADA, 0);
        fixture.error(BEN, 1_000_000);
        assert_eq!(fixture.down_at(2_000_000), [ADA, BEN]);
    }

    #[test]
    fn zero_timeout_never_marks_an_instance() {
        let mut fixture = Fixture::new(DownInstancePolicy::new(1, Duration::ZERO));
        assert_eq!(fixture.error(ADA, 0), None);
        assert!(fixture.down_at(0).is_empty());
    }
}
