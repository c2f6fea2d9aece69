//! Which instances are left out for a while, because their clients had errors. Pure: time is an argument.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// When a [`ServiceProvider`](crate::ServiceProvider) leaves out an instance with which its clients had
/// [errors](crate::ServiceProvider::note_error). By default that is after 2 errors, until 30 seconds after the first of them.
#[derive(Clone, Copy, Debug)]
pub struct DownInstancePolicy {
    error_threshold: u32,
    timeout: Duration,
}

impl DownInstancePolicy {
    /// After so many errors, until this long after the first of them. Errors that are further apart do not count together.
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

/// The errors of each registration: an id, and when it was made.
#[derive(Debug)]
pub(super) struct DownInstances {
    policy: DownInstancePolicy,
    windows: BTreeMap<(String, i64), ErrorWindow>,
}

#[derive(Debug)]
struct ErrorWindow {
    first_error_at: Instant,
    count: u32,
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

    pub(super) fn record_error(&mut self, (id, registered_ms): (&str, i64), now: Instant) {
        let timeout = self.policy.timeout;
        self.windows
            .retain(|_, window| window.is_active(timeout, now));
        let window = self
            .windows
            .entry((id.to_owned(), registered_ms))
            .or_insert(ErrorWindow {
                first_error_at: now,
                count: 0,
            });
        window.count = window.count.saturating_add(1);
    }

    /// The registrations that are left out now.
    pub(super) fn now(&self, now: Instant) -> Vec<(&str, i64)> {
        let DownInstancePolicy {
            error_threshold,
            timeout,
        } = self.policy;
        let is_down = |window: &ErrorWindow| {
            window.count >= error_threshold && window.is_active(timeout, now)
        };
        let down = self.windows.iter().filter(|(_, window)| is_down(window));
        down.map(|((id, registered_ms), _)| (&**id, *registered_ms))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_is_down_from_error_threshold_until_timeout() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut down = DownInstances::new(DownInstancePolicy::default());
        let (ada, ben) = (("ada", 1), ("ben", 1));
        down.record_error(ada, at(0));
        down.record_error(ben, at(1));
        assert!(down.now(at(1)).is_empty());
        down.record_error(ada, at(29));
        assert_eq!(down.now(at(29)), [ada]);
        // The same process, started again, is another registration.
        assert!(!down.now(at(29)).contains(&("ada", 2)));
        assert!(down.now(at(30)).is_empty());
        // The first error of each is forgotten by now.
        down.record_error(ben, at(31));
        down.record_error(ada, at(31));
        assert!(down.now(at(31)).is_empty());
        assert_eq!(down.windows.len(), 2);
        down.record_error(ben, at(32));
        assert_eq!(down.now(at(32)), [ben]);
        // For good.
        let mut down = DownInstances::new(DownInstancePolicy::new(1, Duration::MAX));
        down.record_error(ada, at(0));
        down.record_error(ben, at(1_000_000));
        assert_eq!(down.now(at(2_000_000)), [ada, ben]);
    }
}
