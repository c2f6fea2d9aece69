//! The server's monotonic clock and wall clock.
//!
//! The monotonic clock is used to expire sessions, and normally follows the system clock. If a
//! client pauses time in its runtime (`tokio::time::pause`), the server follows that runtime's
//! clock instead. This lets sessions expire when the client advances time.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::state::Time;

/// A monotonic clock that can follow either the system clock or tokio's paused time.
#[derive(Debug)]
pub(crate) struct Clock {
    start: Instant,
    /// The readings of the external clock and this clock at the first call to `sync_to`.
    anchor: OnceLock<(Instant, Duration)>,
    /// Whether the clock is paused. If so, the current time is `paused_nanos`.
    is_paused: AtomicBool,
    /// The current time while the clock is paused, in nanoseconds since `start`.
    paused_nanos: AtomicU64,
    /// The offset between this clock and the system clock, in nanoseconds. Unused while the clock
    /// is paused.
    offset_nanos: AtomicI64,
}

impl Clock {
    pub(crate) fn new() -> Self {
        Self {
            start: Instant::now(),
            anchor: OnceLock::new(),
            is_paused: AtomicBool::new(false),
            paused_nanos: AtomicU64::new(0),
            offset_nanos: AtomicI64::new(0),
        }
    }

    pub(crate) fn now(&self) -> Time {
        let nanos = if self.is_paused() {
            self.paused_nanos.load(Ordering::Acquire)
        } else {
            self.system_nanos()
                .saturating_add_signed(self.offset_nanos.load(Ordering::Acquire))
        };
        Time::from_duration(Duration::from_nanos(nanos))
    }

    /// Returns the real time elapsed since `start`, in nanoseconds.
    fn system_nanos(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns whether the clock is paused. A paused clock advances only through
    /// [`sync_to`](Self::sync_to).
    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Acquire)
    }

    /// Synchronizes this clock with an external clock. `other` is the external clock's current
    /// time.
    ///
    /// This also pauses the clock, so it does not advance between calls.
    pub(crate) fn sync_to(&self, other: Instant) {
        let now = self.now().since(Time::default());
        let (other_anchor, own_anchor) = *self.anchor.get_or_init(|| (other, now));
        let advanced = own_anchor + other.saturating_duration_since(other_anchor);
        let target = advanced.max(now);
        let nanos = u64::try_from(target.as_nanos()).unwrap_or(u64::MAX);
        self.paused_nanos.fetch_max(nanos, Ordering::AcqRel);
        self.is_paused.store(true, Ordering::Release);
    }

    /// Resumes a paused clock. It continues from its current value and advances in real time.
    pub(crate) fn resume(&self) {
        if self.is_paused() {
            let offset_nanos = self.paused_nanos.load(Ordering::Acquire).cast_signed()
                - self.system_nanos().cast_signed();
            self.offset_nanos.store(offset_nanos, Ordering::Release);
            self.is_paused.store(false, Ordering::Release);
        }
    }
}

/// Returns the wall-clock time in milliseconds since the Unix epoch.
///
/// Use this only for ctime, mtime and transaction timestamps.
pub(crate) fn wall_ms() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| {
            i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_tracks_paused_time_and_stays_monotonic() {
        let hour = Duration::from_secs(3600);
        let clock = Clock::new();
        let before = clock.now();
        let other = Instant::now() + Duration::from_secs(500);
        clock.sync_to(other);
        let first = clock.now();
        assert!(first >= before && first.since(before) < hour);
        assert_eq!(clock.now(), first, "a paused clock should not advance");
        clock.sync_to(other + hour);
        assert_eq!(clock.now().since(first), hour);
        clock.sync_to(other);
        assert_eq!(clock.now().since(first), hour);
        clock.resume();
        let resumed = clock.now();
        assert!(resumed.since(first) >= hour);
        while clock.now() == resumed {
            std::thread::yield_now();
        }
    }
}
