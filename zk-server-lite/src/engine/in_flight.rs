//! Tracks the number and size of the requests that are waiting for a response from the leader.
//!
//! A request is counted until it completes or its connection closes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::engine::prep::outstanding::Load;

/// The count and total size of the in-flight requests from all of a member's clients.
#[derive(Debug, Default)]
pub(super) struct InFlightRequests(Arc<Totals>);

#[derive(Debug, Default)]
struct Totals {
    count: AtomicUsize,
    bytes: AtomicUsize,
}

/// A guard that counts one request as in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct InFlightGuard {
    totals: Arc<Totals>,
    bytes: usize,
}

impl InFlightRequests {
    /// Registers an in-flight request with a body of `bytes` bytes.
    ///
    /// The request is counted until the returned guard is dropped.
    pub(super) fn add(&self, bytes: usize) -> InFlightGuard {
        // Relaxed ordering is enough because the engine lock serializes all access.
        self.0.count.fetch_add(1, Ordering::Relaxed);
        self.0.bytes.fetch_add(bytes, Ordering::Relaxed);
        InFlightGuard {
            totals: Arc::clone(&self.0),
            bytes,
        }
    }

    pub(super) fn load(&self) -> Load {
        Load {
            count: self.0.count.load(Ordering::Relaxed),
            bytes: self.0.bytes.load(Ordering::Relaxed),
        }
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.totals.count.fetch_sub(1, Ordering::Relaxed);
        self.totals.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
