//! Thread-safe latency summaries, as reported by `mntr`.

use std::time::Duration;

use crate::pipeline::Latency;
use crate::sync::Mutex;

/// The count, minimum, maximum and sum of durations, in whole milliseconds as in Apache ZooKeeper.
#[derive(Debug, Default)]
pub(crate) struct Summary(Mutex<Latency>);

impl Summary {
    pub(crate) fn add(&self, elapsed: Duration) {
        self.0.lock().add(elapsed.as_millis() as u64);
    }

    pub(crate) fn get(&self) -> Latency {
        *self.0.lock()
    }

    pub(crate) fn reset(&self) {
        *self.0.lock() = Latency::default();
    }
}
