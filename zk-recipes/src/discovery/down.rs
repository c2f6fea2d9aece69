//! Temporary exclusion of service instances that callers have reported as failing.
//!
//! This module performs no I/O and reads no clock. The caller passes in the current time.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Controls when a [`ServiceProvider`](crate::discovery::ServiceProvider) considers an instance to
/// be down.
///
/// The provider skips an instance once the number of consecutive [reported
/// errors](crate::discovery::ServiceProvider::note_error) reaches a threshold. A [reported
/// success](crate::discovery::ServiceProvider::note_success) resets the count. By default, an
/// instance is marked as down after 2 errors, and becomes available again 30 seconds after the
/// first of them.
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
    /// Once `timeout` has elapsed since the first of them, the error count resets and the instance
    /// becomes available again.
    pub fn new(error_threshold: u32, timeout: Duration) -> Self {
        Self {
            error_threshold,
            timeout,
        }
    }
}

impl Default for DownInstancePolicy {
    fn default() -> Self {
        Self::new(2, Duration::from_secs(30))
    }
}

/// Tracks the number of consecutive errors reported for each instance, keyed by instance id and
/// registration time.
#[derive(Debug)]
pub(super) struct DownInstances {
    policy: DownInstancePolicy,
    windows: BTreeMap<(String, i64), ErrorWindow>,
}

#[derive(Debug)]
struct ErrorWindow {
    first_error_at: Instant,
    count: u32,
    is_marked: bool,
}

/// Describes a new down mark.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Mark {
    pub(super) errors: u32,
    /// The time until the instance is available again.
    pub(super) duration: Duration,
}

impl ErrorWindow {
    fn is_active(&self, timeout: Duration, now: Instant) -> bool {
        now.duration_since(self.first_error_at) < timeout
    }
}

impl DownInstances {
    pub(super) fn new(policy: DownInstancePolicy) -> Self {
        Self {
            policy,
            windows: BTreeMap::new(),
        }
    }

    /// Counts an error. Returns the mark if this error marked the instance as down.
    pub(super) fn record_error(
        &mut self,
        (id, registered_ms): (&str, i64),
        now: Instant,
    ) -> Option<Mark> {
        self.prune(now);
        let timeout = self.policy.timeout;
        let window = self
            .windows
            .entry((id.to_owned(), registered_ms))
            .or_insert(ErrorWindow {
                first_error_at: now,
                count: 0,
                is_marked: false,
            });
        if window.is_marked {
            return None;
        }
        window.count += 1;
        // A zero timeout turns marking off.
        window.is_marked =
            window.count >= self.policy.error_threshold && window.is_active(timeout, now);
        window.is_marked.then(|| Mark {
            errors: window.count,
            duration: timeout - now.duration_since(window.first_error_at),
        })
    }

    /// Resets the error count of an instance that is not marked as down.
    ///
    /// A mark stays, because the successful call may have started before the errors.
    pub(super) fn record_success(&mut self, (id, registered_ms): (&str, i64)) {
        if let Entry::Occupied(window) = self.windows.entry((id.to_owned(), registered_ms))
            && !window.get().is_marked
        {
            window.remove();
        }
    }

    /// Returns the id and registration time of each instance that is down at time `now`, in
    /// sorted order.
    pub(super) fn down_at(&mut self, now: Instant) -> Vec<(&str, i64)> {
        self.prune(now);
        let down = self.windows.iter().filter(|(_, window)| window.is_marked);
        down.map(|((id, registered_ms), _)| (&**id, *registered_ms))
            .collect()
    }

    fn prune(&mut self, now: Instant) {
        let timeout = self.policy.timeout;
        self.windows
            .retain(|_, window| window.is_active(timeout, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_is_marked_down_at_error_threshold_and_recovers_after_timeout() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut down = DownInstances::new(DownInstancePolicy::default());
        let (ada, ben) = (("ada", 1), ("ben", 1));
        down.record_error(ada, at(0));
        down.record_error(ben, at(1));
        assert!(down.down_at(at(1)).is_empty());
        down.record_error(ada, at(29));
        assert_eq!(down.down_at(at(29)), [ada]);
        // A restarted process counts as a new registration.
        assert!(!down.down_at(at(29)).contains(&("ada", 2)));
        assert!(down.down_at(at(30)).is_empty());
        // The earlier errors of both instances have expired by now.
        down.record_error(ben, at(31));
        down.record_error(ada, at(31));
        assert!(down.down_at(at(31)).is_empty());
        assert_eq!(down.windows.len(), 2);
        down.record_error(ben, at(32));
        assert_eq!(down.down_at(at(32)), [ben]);
        // With an infinite timeout, instances stay down forever.
        let mut down = DownInstances::new(DownInstancePolicy::new(1, Duration::MAX));
        down.record_error(ada, at(0));
        down.record_error(ben, at(1_000_000));
        assert_eq!(down.down_at(at(2_000_000)), [ada, ben]);
    }

    #[test]
    fn success_resets_error_count_but_does_not_lift_mark() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut down = DownInstances::new(DownInstancePolicy::default());
        let ada = ("ada", 1);
        down.record_error(ada, at(0));
        down.record_success(ada);
        assert_eq!(down.record_error(ada, at(10)), None);
        // Only a success of the same registration counts.
        down.record_success(("ada", 2));
        down.record_success(("ben", 1));
        let mark = Mark {
            errors: 2,
            duration: Duration::from_secs(25),
        };
        assert_eq!(down.record_error(ada, at(15)), Some(mark));
        down.record_success(ada);
        // Further errors neither report the mark again nor extend it.
        assert_eq!(down.record_error(ada, at(39)), None);
        assert_eq!(down.down_at(at(39)), [ada]);
        assert!(down.down_at(at(40)).is_empty());
        // Expired marks must not slow down later picks.
        assert!(down.windows.is_empty());
    }

    #[test]
    fn zero_timeout_never_marks_an_instance() {
        let mut down = DownInstances::new(DownInstancePolicy::new(1, Duration::ZERO));
        assert_eq!(down.record_error(("ada", 1), Instant::now()), None);
    }
}
