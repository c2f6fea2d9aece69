//! Thread-safe latency summaries, as reported by `mntr`.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::pipeline::Latency;

/// The count, minimum, maximum and sum of durations, in whole milliseconds as in Apache ZooKeeper.
#[derive(Debug, Default)]
pub(crate) struct Summary(Mutex<Latency>);

impl Summary {
    pub(crate) fn add(&self, elapsed: Duration) {
        self.lock().add(elapsed.as_millis() as u64);
    }

    pub(crate) fn get(&self) -> Latency {
        *self.lock()
    }

    pub(crate) fn reset(&self) {
        *self.lock() = Latency::default();
    }

    fn lock(&self) -> MutexGuard<'_, Latency> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
