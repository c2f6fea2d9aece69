//! The server's monotonic clock and wall clock.
//!
//! Both follow the system's clocks, unless the server was started while tokio's time was paused.
//! They then follow that runtime's clock for the server's whole life, including restarts.

use std::io;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::runtime::Handle;

use crate::state::Time;

/// The source of a server's time. The members of an in-process ensemble share one.
#[derive(Debug, Clone)]
pub(crate) enum TimeSource {
    System,
    /// The clock of a runtime with paused time. The server runs as tasks on that runtime.
    Paused {
        runtime: Handle,
        /// An instant, and the wall-clock time at that instant.
        origin: (Instant, SystemTime),
    },
}

impl TimeSource {
    /// Returns the source that the caller's timers use.
    pub(crate) fn current() -> Self {
        if !is_time_paused() {
            return Self::System;
        }
        let now = tokio::time::Instant::now().into_std();
        let wall = match zk_seed::wall_clock() {
            Some(clock) => clock.now(),
            None => wall_time_at(now),
        };
        Self::Paused {
            runtime: Handle::current(),
            origin: (now, wall),
        }
    }

    pub(crate) fn is_paused(&self) -> bool {
        matches!(self, Self::Paused { .. })
    }

    /// Fails if the caller's timers use another clock. Timeouts on one side would then fire while
    /// no time passes on the other.
    pub(crate) fn check_caller(&self) -> io::Result<()> {
        let is_current = |runtime: &Handle| {
            Handle::try_current().is_ok_and(|current| current.id() == runtime.id())
        };
        let reason = match self {
            Self::System if is_time_paused() => {
                "the server runs on real time, but the caller's time is paused; pause time first, \
                 as `#[tokio::test(start_paused = true)]` does, and then await the server's `start`"
            }
            Self::Paused { runtime, .. } if !is_current(runtime) => {
                "the server runs on the paused time of another runtime; use it from the runtime \
                 that started it, or do not pause time"
            }
            _ => return Ok(()),
        };
        Err(io::Error::new(io::ErrorKind::Unsupported, reason))
    }

    /// Like [`check_caller`](Self::check_caller), for a wait that cannot return an error.
    pub(crate) fn assert_caller(&self) {
        if let Err(error) = self.check_caller() {
            panic!("{error}");
        }
    }

    pub(crate) fn wall_time(&self) -> SystemTime {
        match self {
            Self::System => SystemTime::now(),
            Self::Paused { origin, .. } => origin.1 + (self.now() - origin.0),
        }
    }

    fn now(&self) -> Instant {
        match self {
            Self::System => Instant::now(),
            Self::Paused { runtime, .. } => {
                // A test may inject a fault from another thread.
                let _context = runtime.enter();
                tokio::time::Instant::now().into_std()
            }
        }
    }
}

/// The clocks of one run of a server.
#[derive(Debug)]
pub(crate) struct Clock {
    pub(crate) source: TimeSource,
    start: Instant,
}

impl Clock {
    pub(crate) fn new(source: TimeSource) -> Self {
        let start = source.now();
        Self { source, start }
    }

    pub(crate) fn now(&self) -> Time {
        Time::from_duration(self.source.now() - self.start)
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    ///
    /// Use this only for ctime, mtime and transaction timestamps.
    pub(crate) fn wall_ms(&self) -> i64 {
        let now = self.source.wall_time();
        let since_epoch = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX)
    }
}

/// Converts a reading of tokio's paused clock to wall-clock time.
///
/// Tokio's clock starts at the system's. Using that origin gives all servers on a runtime the same
/// wall clock, whenever they start.
fn wall_time_at(instant: Instant) -> SystemTime {
    static ORIGIN: LazyLock<(Instant, SystemTime)> =
        LazyLock::new(|| (Instant::now(), SystemTime::now()));
    // One of these two durations saturates at zero.
    ORIGIN.1 + (instant - ORIGIN.0) - (ORIGIN.0 - instant)
}

/// Returns whether time is paused in the calling runtime.
fn is_time_paused() -> bool {
    let tokio_now = || tokio::time::Instant::now();
    let (before, first) = (Instant::now(), tokio_now());
    // Fast path: if tokio's clock matches the system clock, time is not paused.
    if before <= first.into_std() && first.into_std() <= Instant::now() {
        return false;
    }
    // The clocks also differ if time was paused earlier and has since been resumed, so check
    // whether tokio's clock advances.
    let start = Instant::now();
    while start.elapsed() < Duration::from_micros(1) {}
    tokio_now() == first
}
