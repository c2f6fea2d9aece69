//! Detects a disk that hangs, for the health probes.

use std::time::{Duration, Instant};

use crate::sync::Mutex;

/// How long a write of a few megabytes may take. It equals the default `syncLimit`.
pub(crate) const MAX_WRITE_TIME: Duration = Duration::from_secs(10);
/// How long an operation on all of the data may take.
pub(crate) const MAX_BULK_TIME: Duration = Duration::from_secs(300);

/// The deadlines of the running disk operations.
#[derive(Debug, Default)]
pub(crate) struct DiskWatchdog(Mutex<Vec<Instant>>);

/// A running disk operation, which ends when this is dropped.
#[must_use]
pub(crate) struct Watch<'a>(&'a DiskWatchdog, Instant);

impl DiskWatchdog {
    /// Starts watching an operation that should finish within `limit`.
    pub(crate) fn watch(&self, limit: Duration) -> Watch<'_> {
        let deadline = Instant::now() + limit;
        self.0.lock().push(deadline);
        Watch(self, deadline)
    }

    #[cfg(feature = "http")]
    pub(crate) fn is_overdue(&self) -> bool {
        let now = Instant::now();
        self.0.lock().iter().any(|deadline| *deadline <= now)
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        let mut deadlines = self.0.0.lock();
        if let Some(index) = deadlines.iter().position(|deadline| *deadline == self.1) {
            deadlines.swap_remove(index);
        }
    }
}
