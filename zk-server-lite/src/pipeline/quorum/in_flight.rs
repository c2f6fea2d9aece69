//! How much a member has asked its leader for and has no answer to.
//!
//! A request counts as long as it is there, whatever ends it: its answer, or the end of its connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::pipeline::prep::outstanding::Load;

/// The requests of all clients of a member.
#[derive(Debug, Default)]
pub(super) struct InFlightRequests(Arc<Totals>);

#[derive(Debug, Default)]
struct Totals {
    count: AtomicUsize,
    bytes: AtomicUsize,
}

/// What one request adds to that, until it is dropped.
#[derive(Debug)]
pub(crate) struct InFlightGuard {
    totals: Arc<Totals>,
    bytes: usize,
}

impl InFlightRequests {
    /// Counts a request whose body has so many bytes.
    pub(super) fn add(&self, bytes: usize) -> InFlightGuard {
        // The engine's lock orders everything.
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
