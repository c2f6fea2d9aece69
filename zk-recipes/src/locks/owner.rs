//! Owner tokens: re-entry for code to which a guard cannot be passed.
//!
//! A token is an identity and nothing else. Each lock keeps what each owner holds, because re-entry is per instance, as
//! it is in Java.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use crate::guard::{Guard, GuardInner};

static NEXT_OWNER_ID: AtomicU64 = AtomicU64::new(1);

/// Who acquires: equal owners share what one of them holds through one instance of a lock.
///
/// Threads do not identify anybody here, since tasks move between them; a token does. Clones are equal; each
/// [`new`](Self::new) one is like no other.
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
/// let inner = mutex.acquire_as(&owner).await?; // at once: the owner holds the lock already
/// drop(outer);
/// assert!(mutex.is_held_by(&owner));
/// assert!(inner.is_held());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner(u64);

impl Owner {
    /// An owner unlike all others of this process.
    #[expect(
        clippy::new_without_default,
        reason = "a default value that differs each time would surprise"
    )]
    pub fn new() -> Self {
        Self(NEXT_OWNER_ID.fetch_add(1, Ordering::Relaxed))
    }
}

/// What an owner holds of one lock.
#[derive(Debug, Default)]
pub(crate) struct OwnerState {
    /// Locked over an acquire, so that two tasks of one owner do not queue behind each other.
    pub(crate) acquire_lock: tokio::sync::Mutex<()>,
    pub(crate) exclusive: OwnerHold,
    pub(crate) shared: OwnerHold,
}

/// What an owner holds, for as long as it has guards. It can be read while the owner acquires something else.
#[derive(Debug, Default)]
pub(crate) struct OwnerHold(Mutex<Weak<GuardInner>>);

impl OwnerHold {
    /// Another guard. In doubt it may still be held, and queueing behind the own node would last as long as the doubt.
    pub(crate) fn reenter(&self) -> Option<Guard> {
        let inner = self.lock().upgrade()?;
        (!inner.state().is_final()).then(|| Guard::new(inner))
    }

    pub(crate) fn set(&self, guard: &Guard) {
        *self.lock() = guard.weak_inner();
    }

    fn lock(&self) -> MutexGuard<'_, Weak<GuardInner>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What each owner holds of one lock.
#[derive(Debug, Default)]
pub(crate) struct Owners(Mutex<BTreeMap<u64, Arc<OwnerState>>>);

impl Owners {
    /// What this owner holds. Owners that hold nothing, and for whom nothing is acquired, are forgotten on the way.
    pub(crate) fn state_of(&self, owner: &Owner) -> Arc<OwnerState> {
        let mut owners = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
        // The last of the hundred goes with the next call.
        assert_eq!(owners.0.lock().unwrap().len(), 2);
        assert!(Arc::ptr_eq(&acquiring, &owners.state_of(&busy)));
        drop(acquiring);
        drop(owners.state_of(&Owner::new()));
        assert_eq!(owners.0.lock().unwrap().len(), 1);
    }
}
