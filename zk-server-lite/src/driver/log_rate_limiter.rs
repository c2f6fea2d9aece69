//! Limits how often the log repeats lines that clients cause. After some lines of a kind in a minute, the others are only
//! counted.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::time::Time;

/// Lines of one kind in one [`WINDOW_DURATION`].
const MAX_LINES_PER_WINDOW: u32 = 10;
const WINDOW_DURATION: Duration = Duration::from_secs(60);

/// See the [module page](self).
#[derive(Debug, Default)]
pub(crate) struct LogRateLimiter {
    /// By kind: as many as there are such texts in the source.
    windows: Mutex<BTreeMap<&'static str, Window>>,
}

/// Lines of one kind since its period began.
#[derive(Debug)]
struct Window {
    started_at: Time,
    logged: u32,
    suppressed: u64,
}

impl LogRateLimiter {
    /// Whether to write one more line of this kind; if not, it is counted.
    pub(crate) fn should_log(&self, kind: &'static str, now: Time) -> bool {
        let mut windows = self.lock();
        let window = windows.entry(kind).or_insert(Window {
            started_at: now,
            logged: 0,
            suppressed: 0,
        });
        let is_allowed = window.logged < MAX_LINES_PER_WINDOW;
        if is_allowed {
            window.logged += 1;
        } else {
            window.suppressed += 1;
        }
        is_allowed
    }

    /// Ends the periods that are over. Gives the kinds of which lines were left out, and how many.
    pub(crate) fn expire_windows(&self, now: Time) -> Vec<(&'static str, u64)> {
        let mut suppressed = Vec::new();
        self.lock().retain(|kind, window| {
            let is_expired = now.since(window.started_at) >= WINDOW_DURATION;
            if is_expired && window.suppressed > 0 {
                suppressed.push((*kind, window.suppressed));
            }
            !is_expired
        });
        suppressed
    }

    /// The lock guards plain counts that no panic leaves half changed.
    fn lock(&self) -> MutexGuard<'_, BTreeMap<&'static str, Window>> {
        self.windows.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_is_limited_per_kind_and_suppressed_count_is_reported() {
        let limiter = LogRateLimiter::default();
        let start = Time::from_millis(5);
        let logged = (0..1000).filter(|_| limiter.should_log("flood", start));
        assert_eq!(logged.count(), 10);
        assert!(limiter.should_log("other", start));
        assert_eq!(limiter.expire_windows(start + WINDOW_DURATION / 2), []);
        let end = start + WINDOW_DURATION;
        assert_eq!(limiter.expire_windows(end), [("flood", 990)]);
        assert_eq!(limiter.expire_windows(end), []);
        assert!(limiter.should_log("flood", end));
    }
}
