//! A replica's wall clock.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

/// The wall clock of a [`ScheduledJob`](super::ScheduledJob). The default is the system's.
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use zk_recipes::jobs::Clock;
///
/// let clock = Clock::simulated("2027-03-28T00:00:00Z".parse()?);
/// tokio::time::sleep(Duration::from_secs(3600)).await; // Instant, if tokio's time is paused.
/// assert_eq!(clock.now().to_string(), "2027-03-28T01:00:00Z");
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Clock {
    now: Arc<dyn Fn() -> Timestamp + Send + Sync>,
    pub(super) is_simulated: bool,
}

impl Clock {
    /// Creates a clock for tests, which starts at `start` and follows tokio's clock.
    ///
    /// A job with this clock ignores the ensemble's clock, so give all replicas clones of it.
    /// [`JobControl::resume`](super::JobControl::resume) still counts periods by the ensemble's.
    pub fn simulated(start: Timestamp) -> Self {
        let started = Instant::now();
        Self {
            now: Arc::new(move || add(start, started.elapsed())),
            is_simulated: true,
        }
    }

    /// Creates a clock that calls `now`, for example to test clock skew.
    ///
    /// Like the system's clock, it is [checked](super::JobBuilder::max_clock_skew) against the
    /// ensemble's.
    pub fn from_fn(now: impl Fn() -> Timestamp + Send + Sync + 'static) -> Self {
        Self {
            now: Arc::new(now),
            is_simulated: false,
        }
    }

    /// Returns the current time.
    pub fn now(&self) -> Timestamp {
        (self.now)()
    }
}

impl Default for Clock {
    fn default() -> Self {
        Self::from_fn(Timestamp::now)
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Clock")
            .field("is_simulated", &self.is_simulated)
            .finish_non_exhaustive()
    }
}

pub(super) fn add(time: Timestamp, duration: Duration) -> Timestamp {
    time.checked_add(duration).unwrap_or(Timestamp::MAX)
}

pub(super) fn sub(time: Timestamp, duration: Duration) -> Timestamp {
    time.checked_sub(duration).unwrap_or(Timestamp::MIN)
}

/// Returns the time from `start` to `end`, or zero if `end` is earlier.
pub(super) fn between(start: Timestamp, end: Timestamp) -> Duration {
    start.duration_until(end).try_into().unwrap_or_default()
}
