//! What the calls of one client know of each other, whichever instance of a semaphore they use.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use tokio::sync::{Semaphore, SemaphorePermit};
use zk_client::Client;
use zk_proto::ZPath;

use super::usage::Usage;
use crate::contender::order::LEASE_NAME;
use crate::line::registry::{self, Registration};

/// How many last attempts have requests in flight. Each lists all the leases, so with a large
/// limit, a burst of them would hold up the client's connection.
const MAX_CONCURRENT_ATTEMPTS: usize = 64;

/// The state of a client's calls of one semaphore. The limit does not depend on it.
#[derive(Debug)]
pub(super) struct Calls {
    /// Whether the last listing showed a spare lease, which saves the next call a round trip.
    saw_spare_lease: AtomicBool,
    /// The number of last attempts that are under way without the mutex.
    last_attempts: AtomicI64,
    /// Has [`MAX_CONCURRENT_ATTEMPTS`] permits.
    in_flight: Semaphore,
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
            in_flight: Semaphore::new(MAX_CONCURRENT_ATTEMPTS),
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

impl LastAttempt<'_> {
    /// Waits until the attempt may send its requests.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(super) async fn wait_turn(&self) -> SemaphorePermit<'_> {
        let permit = self.0.in_flight.acquire().await;
        permit.expect("the semaphore is never closed")
    }
}

impl Drop for LastAttempt<'_> {
    fn drop(&mut self) {
        self.0.last_attempts.fetch_sub(1, Ordering::Relaxed);
    }
}
