//! Monotonic timestamps.
//!
//! The engine never reads a clock. Instead, the I/O driver passes it the current time.

use std::ops::Add;
use std::time::Duration;

/// A monotonic timestamp, measured from an arbitrary origin.
///
/// The I/O driver chooses the origin. Every connection holds several timestamps, so the value is
/// stored as nanoseconds in a `u64` to save memory. This gives a range of 584 years.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Hash)]
pub struct Time(u64);

impl Time {
    /// Creates a timestamp from the time elapsed since the origin.
    #[must_use]
    pub fn from_duration(since_start: Duration) -> Self {
        Self(saturating_nanos(since_start))
    }

    /// Creates a timestamp from the number of milliseconds since the origin.
    #[must_use]
    pub const fn from_millis(ms: u64) -> Self {
        Self(ms.saturating_mul(1_000_000))
    }

    /// Returns the number of whole milliseconds since the origin.
    #[must_use]
    pub fn as_millis(self) -> u64 {
        self.0 / 1_000_000
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Time {
    type Output = Self;
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(saturating_nanos(duration)))
    }
}

fn saturating_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
