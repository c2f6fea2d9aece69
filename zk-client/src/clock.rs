//! The client's clock, which keeps running while the machine is suspended.
//!
//! `Instant` stops during a suspend on Linux and macOS, but the servers' session timers do not.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::sys;

#[derive(Debug)]
pub(crate) struct Clock {
    origin: Instant,
    /// A reading of a clock that stops during a suspend. It is not `origin`, because tests can
    /// pause tokio's clock.
    awake_origin: std::time::Instant,
    /// A reading of a clock that does not stop during a suspend.
    boot_origin: Duration,
    suspended_ms: AtomicU64,
}

impl Clock {
    pub(crate) fn new(origin: Instant) -> Self {
        Self {
            origin,
            awake_origin: std::time::Instant::now(),
            boot_origin: sys::time_since_boot(),
            suspended_ms: AtomicU64::new(0),
        }
    }

    /// Returns the time since the origin.
    pub(crate) fn elapsed(&self) -> Duration {
        // With the clocks read in this order, a delay between the reads only lowers the result.
        let total = sys::time_since_boot().saturating_sub(self.boot_origin);
        let suspended = total.saturating_sub(self.awake_origin.elapsed());
        let suspended_ms = u64::try_from(suspended.as_millis()).unwrap_or(u64::MAX);
        if suspended_ms > self.suspended_ms.load(Ordering::Relaxed) {
            self.suspended_ms.fetch_max(suspended_ms, Ordering::Relaxed);
        }
        self.origin.elapsed() + self.suspended()
    }

    /// Returns the instant at which [`elapsed`](Self::elapsed) reaches `elapsed`, unless the
    /// machine is suspended before then.
    pub(crate) fn instant_at(&self, elapsed: Duration) -> Instant {
        self.origin + elapsed.saturating_sub(self.suspended())
    }

    #[cfg(feature = "unstable-internals")]
    pub(crate) fn add_suspended(&self, time: Duration) {
        let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        self.suspended_ms.fetch_add(millis, Ordering::Relaxed);
    }

    /// Returns the total time that the machine was suspended, as of the last reading.
    pub(crate) fn suspended(&self) -> Duration {
        Duration::from_millis(self.suspended_ms.load(Ordering::Relaxed))
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn suspended_time_counts_as_elapsed() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut clock = Clock::new(start);
        tokio::time::advance(second).await;
        assert_eq!(clock.elapsed(), second);

        // The time since boot has advanced by ten seconds more than `Instant` has.
        clock.boot_origin -= 10 * second;
        assert!((10 * second..=11 * second).contains(&clock.elapsed()));
        assert_eq!(clock.instant_at(clock.elapsed()), start + second);
    }
}
