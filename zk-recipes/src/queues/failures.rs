//! Error reporting for background puts and acks.
//!
//! As with `fsync` errors on Linux, a failure is reported once by every queue handle that existed
//! when it occurred. A handle that is created later reports the failure only if no other handle has
//! reported it yet.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};

use crate::error::Error;
use crate::sync::Mutex;

/// The record of background failures, shared by all handles of a queue.
#[derive(Clone, Debug, Default)]
pub(super) struct Failures(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    count: u64,
    latest: Option<Error>,
    /// The value of `count` when any handle last reported. New handles start from this value.
    reported: u64,
}

impl Failures {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(super) fn record(&self, error: Error) {
        let mut state = self.state();
        state.count += 1;
        state.latest = Some(error);
    }

    pub(super) fn cursor(&self) -> FailureCursor {
        FailureCursor {
            failures: self.clone(),
            reported: AtomicU64::new(self.state().reported),
        }
    }
}

/// A cursor that tracks how many failures one queue handle has reported. Each clone keeps a
/// separate count.
#[derive(Debug)]
pub(super) struct FailureCursor {
    failures: Failures,
    reported: AtomicU64,
}

impl Clone for FailureCursor {
    fn clone(&self) -> Self {
        self.failures.cursor()
    }
}

impl FailureCursor {
    /// Waits for `flushed`, then returns the latest failure unless this handle has already reported
    /// it.
    ///
    /// Only reports made before the wait began count, so concurrent calls all return the failure. A
    /// canceled call does not mark the failure as reported.
    pub(super) async fn report_after(
        &self,
        flushed: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        let reported = self.reported.load(Ordering::Relaxed);
        flushed.await?;
        let mut state = self.failures.state();
        state.reported = state.count;
        self.reported.store(state.count, Ordering::Relaxed);
        match &state.latest {
            Some(error) if state.count > reported => Err(error.clone()),
            _ => Ok(()),
        }
    }
}
