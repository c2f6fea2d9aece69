//! Thread-safe duration statistics, for the work that happens outside the engine lock.

use std::time::{Duration, Instant};

use super::Distribution;
use crate::state::Time;
use crate::sync::Mutex;

/// A [`Distribution`] with its own lock and clock.
#[derive(Debug)]
pub(crate) struct Summary {
    origin: Instant,
    times: Mutex<Distribution>,
}

impl Default for Summary {
    fn default() -> Self {
        Self {
            origin: Instant::now(),
            times: Mutex::default(),
        }
    }
}

impl Summary {
    pub(crate) fn add(&self, elapsed: Duration) {
        self.times.lock().add(elapsed, self.now());
    }

    pub(crate) fn get(&self) -> Distribution {
        let mut times = self.times.lock().clone();
        times.advance(self.now());
        times
    }

    pub(crate) fn reset(&self) {
        *self.times.lock() = Distribution::default();
    }

    fn now(&self) -> Time {
        Time::from_duration(self.origin.elapsed())
    }
}
