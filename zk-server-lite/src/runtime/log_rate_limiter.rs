//! Rate limiting for log messages that clients can trigger.
//!
//! Each kind of message has a per-minute limit. Messages over the limit are counted but not logged.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::state::Time;
use crate::sync::Mutex;

/// The maximum number of messages of one kind to log per [`WINDOW_DURATION`].
const MAX_LINES_PER_WINDOW: u32 = 10;
const WINDOW_DURATION: Duration = Duration::from_secs(60);

/// A fixed-window rate limiter that tracks each kind of log message separately.
#[derive(Debug, Default)]
pub(crate) struct LogRateLimiter {
    /// The current window for each kind of message. The keys are string literals, so the map cannot
    /// grow without bound.
    windows: Mutex<BTreeMap<&'static str, Window>>,
}

/// Counters for the logged and suppressed messages in one rate limit window.
#[derive(Debug)]
struct Window {
    started_at: Time,
    logged: u32,
    suppressed: u64,
}

impl LogRateLimiter {
    /// Returns whether a message of this kind should be logged. If not, the message is counted as
    /// suppressed.
    pub(crate) fn should_log(&self, kind: &'static str, now: Time) -> bool {
        let mut windows = self.windows.lock();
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

    /// Removes expired windows.
    ///
    /// Returns a `(kind, count)` pair for each removed window in which messages were suppressed.
    pub(crate) fn expire_windows(&self, now: Time) -> Vec<(&'static str, u64)> {
        let mut suppressed = Vec::new();
        self.windows.lock().retain(|kind, window| {
            let is_expired = now.since(window.started_at) >= WINDOW_DURATION;
            if is_expired && window.suppressed > 0 {
                suppressed.push((*kind, window.suppressed));
            }
            !is_expired
        });
        suppressed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_messages_are_suppressed_and_counted_per_kind() {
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
