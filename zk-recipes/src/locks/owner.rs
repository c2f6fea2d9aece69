//! [`Owner`] tokens, which let code reenter a lock without having access to its guard.
//!
//! A token identifies an owner and has no other state. As in Curator, reentrancy is per lock
//! instance, so each instance tracks its own owners.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, Weak};

use crate::guard::{Guard, GuardInner};
use crate::sync::Mutex;

static NEXT_OWNER_ID: AtomicU64 = AtomicU64::new(1);

/// A token that identifies the holder of a lock, so that the lock can be acquired reentrantly.
///
/// An owner that holds a lock can acquire it again through the same lock instance without waiting.
/// Java identifies the holder by its thread, but async tasks move between threads, so an explicit
/// token is needed. Clones represent the same owner; each call to [`new`](Self::new) creates a
/// distinct one.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::{InterProcessMutex, Owner};
///
/// let mutex = InterProcessMutex::new(&client, "/locks/report")?;
/// let owner = Owner::new();
/// let outer = mutex.acquire_as(&owner).await?;
/// let inner = mutex.acquire_as(&owner).await?; // reentrant: returns immediately
/// drop(outer);
/// assert!(mutex.is_held_by(&owner));
/// assert!(inner.is_held());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner(u64);

impl Owner {
    /// Creates an owner that is unique within this process.
    #[expect(
        clippy::new_without_default,
        reason = "a `Default` that returns a different value each time would be surprising"
    )]
    pub fn new() -> Self {
        Self(NEXT_OWNER_ID.fetch_add(1, Ordering::Relaxed))
    }
}

/// The state that a lock instance keeps for one [`Owner`].
#[derive(Debug, Default)]
pub(crate) struct OwnerState {
    /// Serializes this owner's acquire calls, so that two tasks with the same owner do not each
    /// join the lock's queue.
    pub(crate) acquire_lock: tokio::sync::Mutex<()>,
    pub(crate) exclusive: OwnerHold,
    pub(crate) shared: OwnerHold,
}

/// A weak reference to a lock that an owner has acquired.
///
/// The reference is valid as long as at least one guard for the lock exists. It can be read even
/// while the same owner is waiting in another acquire call.
#[derive(Debug, Default)]
pub(crate) struct OwnerHold(Mutex<Weak<GuardInner>>);

impl OwnerHold {
    /// Returns another guard for the owner's lock, or `None` if the lock has been released or lost.
    ///
    /// This also returns a guard if the lock is suspended. The lock's node may still exist, in
    /// which case acquiring the lock again would block on that node.
    pub(crate) fn reenter(&self) -> Option<Guard> {
        let inner = self.lock().upgrade()?;
        (!inner.state().is_final()).then(|| Guard::new(inner))
    }

    pub(crate) fn set(&self, guard: &Guard) {
        *self.lock() = guard.weak_inner();
    }

    fn lock(&self) -> MutexGuard<'_, Weak<GuardInner>> {
        self.0.lock()
    }
}

/// The per-owner state of one lock instance.
#[derive(Debug, Default)]
pub(crate) struct Owners(Mutex<BTreeMap<u64, Arc<OwnerState>>>);

impl Owners {
    /// Returns the state for `owner`.
    ///
    /// This also removes the entries of idle owners, which neither hold the lock nor are waiting
    /// for it.
    pub(crate) fn state_of(&self, owner: &Owner) -> Arc<OwnerState> {
        let mut owners = self.0.lock();
        owners.retain(|_, state| {
            let sides = [&state.exclusive, &state.shared];
            Arc::strong_count(state) > 1 || sides.iter().any(|hold| hold.lock().strong_count() > 0)
        });
        Arc::clone(owners.entry(owner.0).or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_owners_are_evicted() {
        let owners = Owners::default();
        let busy = Owner::new();
        let acquiring = owners.state_of(&busy);
        for _ in 0..100 {
            drop(owners.state_of(&Owner::new()));
        }
        // The last idle owner is not evicted until the next call.
        assert_eq!(owners.0.lock().len(), 2);
        assert!(Arc::ptr_eq(&acquiring, &owners.state_of(&busy)));
        drop(acquiring);
        drop(owners.state_of(&Owner::new()));
        assert_eq!(owners.0.lock().len(), 1);
    }
}
