//! The clocks of a server: the one by which sessions expire, and the wall clock.
//!
//! The first one normally runs with the system. While a client's runtime has its time paused (`tokio::time::pause`), it shows
//! that time instead. Otherwise hours could pass for the client, and no session would expire.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::time::Time;

/// The clock of a server. It never goes back.
#[derive(Debug)]
pub(crate) struct Clock {
    start: Instant,
    /// The moment from which it followed another clock: what that clock showed, and what this one showed.
    anchor: OnceLock<(Instant, Duration)>,
    /// Whether it stands at `paused_nanos`. Otherwise it runs with the system.
    is_paused: AtomicBool,
    /// Nanoseconds since its start.
    paused_nanos: AtomicU64,
    /// The difference to the system's clock while it runs, in nanoseconds.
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

    /// Nanoseconds that the system's clock counted since the start.
    fn system_nanos(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Whether it moves only with another clock.
    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Acquire)
    }

    /// Moves on as far as the other clock has moved, which shows `other` now. Then it stands until the next call.
    pub(crate) fn sync_to(&self, other: Instant) {
        let now = self.now().since(Time::default());
        let (other_anchor, own_anchor) = *self.anchor.get_or_init(|| (other, now));
        let advanced = own_anchor + other.saturating_duration_since(other_anchor);
        let target = advanced.max(now);
        let nanos = u64::try_from(target.as_nanos()).unwrap_or(u64::MAX);
        self.paused_nanos.fetch_max(nanos, Ordering::AcqRel);
        self.is_paused.store(true, Ordering::Release);
    }

    /// Runs with the system again, from the time that it shows.
    pub(crate) fn resume(&self) {
        if self.is_paused() {
            let offset_nanos = self.paused_nanos.load(Ordering::Acquire).cast_signed()
                - self.system_nanos().cast_signed();
            self.offset_nanos.store(offset_nanos, Ordering::Release);
            self.is_paused.store(false, Ordering::Release);
        }
    }
}

/// The wall clock in milliseconds: for ctime, mtime and the log's records, and nothing else.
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
        assert_eq!(clock.now(), first, "it stands still");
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
