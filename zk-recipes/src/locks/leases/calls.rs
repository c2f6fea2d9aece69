//! What the calls of one client know of each other, whichever instance of a semaphore they use.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use zk_client::Client;
use zk_proto::ZPath;

use super::usage::Usage;
use crate::contender::order::LEASE_NAME;
use crate::line::registry::{self, Registration};

/// The state of a client's calls of one semaphore. The limit does not depend on it.
#[derive(Debug)]
pub(super) struct Calls {
    /// Whether the last listing showed a spare lease, which saves the next call a round trip.
    saw_spare_lease: AtomicBool,
    /// The number of last attempts that are under way without the mutex.
    last_attempts: AtomicI64,
    _registration: Registration<Self>,
}

/// Counts a last attempt until it is dropped.
#[derive(Debug)]
pub(super) struct LastAttempt<'a>(&'a Calls);

impl Calls {
    /// Returns the state of the semaphore whose leases are under `leases`.
    pub(super) fn of(client: &Client, leases: ZPath<'_>) -> Arc<Self> {
        registry::find_or_create(client, leases, LEASE_NAME, |registration| Self {
            saw_spare_lease: AtomicBool::new(false),
            last_attempts: AtomicI64::new(0),
            _registration: registration,
        })
    }

    pub(super) fn on_listing(&self, usage: Usage) {
        self.saw_spare_lease
            .store(usage.has_spare_lease(), Ordering::Relaxed);
    }

    /// Returns whether the last listing showed a spare lease. Each listing serves only one call,
    /// because a call that is canceled would not replace it.
    pub(super) fn take_spare_lease(&self) -> bool {
        self.saw_spare_lease.swap(false, Ordering::Relaxed)
    }

    /// Returns `None` if `limit` attempts are under way. Calls that list together all see the same
    /// free leases, but no more than that can succeed.
    pub(super) fn start_last_attempt(&self, limit: i64) -> Option<LastAttempt<'_>> {
        let start = |attempts| (attempts < limit).then_some(attempts + 1);
        let started = self
            .last_attempts
            .try_update(Ordering::Relaxed, Ordering::Relaxed, start);
        started.ok().map(|_| LastAttempt(self))
    }
}

impl Drop for LastAttempt<'_> {
    fn drop(&mut self) {
        self.0.last_attempts.fetch_sub(1, Ordering::Relaxed);
    }
}
