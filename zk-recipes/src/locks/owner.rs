//! [`Owner`], an explicit identity for reentrant locking.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::pin::pin;
use std::sync::{Arc, Weak};

use super::grant::{Grant, Location, Share};
use super::scope;
use super::turn::Level;
use crate::kit::contention::contender::NodeTag;
use crate::sync::Mutex;

/// The number of locks that an owner tracks before it first evicts idle ones.
const MIN_EVICTION_THRESHOLD: usize = 8;

/// An identity that holds locks, as a thread does in Java.
///
/// Code inside [`with_lock`](crate::InterProcessMutex::with_lock) or
/// [`Guard::run`](crate::Guard::run) reenters a lock without an owner. Use an owner if the
/// acquisitions are not nested in that way, or happen in different tasks.
///
/// Every mutex, read lock and write lock that is acquired inside [`scope`](Self::scope) belongs to
/// the owner until its last guard is released. Until then, the owner reenters the lock through any
/// instance with the same client and path. Clones are the same owner.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::{InterProcessMutex, Owner};
///
/// let mutex = InterProcessMutex::new(&client, "/locks/report")?;
/// let other = InterProcessMutex::new(&client, "/locks/report")?;
/// let owner = Owner::new();
/// let outer = mutex.acquire_as(&owner).await?;
/// let inner = owner.scope(other.try_acquire()).await?; // reenters without a request
/// drop(outer);
/// assert!(mutex.is_held_by(&owner) && inner.is_held());
/// # Ok(()) }
/// ```
///
/// Tasks that share an owner share its locks, so their `acquire` calls do not exclude each other.
/// Their `with_lock` calls do. If a lock is lost, the owner's attempts to acquire it fail with
/// [`Lost`](crate::ErrorKind::Lost) until all guards for the lost lock are dropped.
#[derive(Clone, Default)]
pub struct Owner(Arc<Mutex<Slots>>);

#[derive(Default)]
struct Slots {
    by_location: BTreeMap<Arc<Location>, Arc<Slot>>,
    /// The number of slots that the last eviction kept.
    kept: usize,
}

impl Owner {
    /// Creates an owner that is distinct from all others.
    pub fn new() -> Self {
        Self::default()
    }

    /// Runs `work`, which acquires all of its locks on behalf of this owner.
    ///
    /// `work` can be a single call, such as `mutex.acquire_timeout(timeout)`, or a whole request
    /// handler. Tasks that it spawns are not in the scope. If scopes are nested, the innermost
    /// owner applies.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `work` is.
    pub async fn scope<F: IntoFuture>(&self, work: F) -> F::Output {
        scope::with_owner(self, pin!(work.into_future())).await
    }

    /// Returns this owner's state for the locks at `location`.
    pub(super) fn slot(&self, location: &Arc<Location>) -> Arc<Slot> {
        let mut slots = self.0.lock();
        // Evicting only after the map has doubled keeps the amortized cost constant.
        if slots.by_location.len() >= MIN_EVICTION_THRESHOLD.max(slots.kept * 2) {
            let is_used = |slot: &Arc<Slot>| Arc::strong_count(slot) > 1 || slot.holds_any();
            slots.by_location.retain(|_, slot| is_used(slot));
            slots.kept = slots.by_location.len();
        }
        Arc::clone(slots.by_location.entry(Arc::clone(location)).or_default())
    }
}

impl PartialEq for Owner {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Owner {}

impl Hash for Owner {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).hash(state);
    }
}

impl fmt::Debug for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Owner").field(&Arc::as_ptr(&self.0)).finish()
    }
}

/// An owner's state for the locks at one location.
#[derive(Debug, Default)]
pub(super) struct Slot {
    /// Locked while the owner is in the queue, so that its concurrent calls share one node.
    pub(super) acquiring: tokio::sync::Mutex<()>,
    /// Notified when the owner gains a node, so that its calls in the queue can reenter the lock.
    pub(super) inserted: tokio::sync::Notify,
    /// Identifies the owner's nodes in the queue.
    pub(super) tag: NodeTag,
    held: Mutex<Vec<WeakShare>>,
}

/// A [`Share`] that does not keep its lock held.
#[derive(Debug)]
struct WeakShare {
    grant: Weak<Grant>,
    level: Option<Arc<Level>>,
}

impl Slot {
    /// Returns a share of each node that the owner holds.
    pub(super) fn shares(&self) -> Vec<Share> {
        let upgrade = |weak: &WeakShare| {
            Some(Share {
                grant: weak.grant.upgrade()?,
                level: weak.level.clone(),
                view: None,
            })
        };
        self.held.lock().iter().filter_map(upgrade).collect()
    }

    /// Records that the owner holds the node of `share`.
    pub(super) fn insert(&self, share: &Share) {
        let grant = Arc::downgrade(&share.grant);
        let mut held = self.held.lock();
        held.retain(|weak| weak.grant.strong_count() > 0);
        if !held.iter().any(|weak| weak.grant.ptr_eq(&grant)) {
            // The owner's other tasks are not nested in the caller's `with_lock` calls.
            let level = share.level.as_ref().map(Level::outermost);
            held.push(WeakShare { grant, level });
            drop(held);
            self.inserted.notify_waiters();
        }
    }

    fn holds_any(&self) -> bool {
        let held = self.held.lock();
        held.iter().any(|weak| weak.grant.strong_count() > 0)
    }
}

#[cfg(test)]
mod tests {
    use zk_client::Client;
    use zk_server_lite::ZkServer;

    use super::*;
    use crate::InterProcessMutex;

    #[tokio::test]
    async fn owner_evicts_idle_locks_and_keeps_held_ones() {
        let server = ZkServer::start().await.unwrap();
        let client = Client::connect(server.connect_string()).await.unwrap();
        let mutex = |name| InterProcessMutex::new(&client, format!("/locks/{name}")).unwrap();
        let owner = Owner::new();
        let _held = mutex(0).acquire_as(&owner).await.unwrap();
        for name in 1..50 {
            drop(mutex(name).acquire_as(&owner).await.unwrap());
        }
        assert!(owner.0.lock().by_location.len() <= MIN_EVICTION_THRESHOLD);
        assert!(mutex(0).is_held_by(&owner));
    }
}
