//! `InterProcessMultiLock`, which manages several locks as a single lock.
//!
//! The member locks are acquired one at a time. The multi-lock creates no additional nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;
use zk_proto::ZPath;

use super::leases::Semaphore;
use super::lock::{QueueLock, WaitMode};
use super::mutex::InterProcessMutex;
use super::read_write::{ReadLock, WriteLock};
use super::section::scoped_locking;
use super::semaphore::{InterProcessSemaphoreMutex, InterProcessSemaphoreV2};
use crate::contender::participant::Participant;
use crate::contender::wait_queue::WaitQueue;
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind};
use crate::guard::{Guard, LockState};
use crate::operation::Operation;
use crate::session::{ConnectionMonitor, WaitTimeout};

/// A lock or semaphore that is part of an [`InterProcessMultiLock`].
#[derive(Clone)]
pub struct LockMember(Member);

debug_fields!(LockMember, |member| { path: member.path() });

#[derive(Clone, Debug)]
enum Member {
    Queue(QueueLock),
    Semaphore(Arc<Semaphore>),
}

macro_rules! member {
    ($($type:ty => $kind:ident),*) => {
        $(impl From<&$type> for LockMember {
            fn from(lock: &$type) -> Self {
                Self(Member::$kind(lock.lock.clone()))
            }
        })*
    };
}
member!(
    InterProcessMutex => Queue,
    ReadLock => Queue,
    WriteLock => Queue,
    InterProcessSemaphoreMutex => Semaphore,
    InterProcessSemaphoreV2 => Semaphore
);

impl LockMember {
    /// Returns the path of the underlying lock or semaphore.
    pub fn path(&self) -> ZPath<'_> {
        match &self.0 {
            Member::Queue(lock) => lock.path(),
            Member::Semaphore(lock) => lock.path(),
        }
    }

    fn queue(&self) -> &WaitQueue {
        match &self.0 {
            Member::Queue(lock) => &lock.queue,
            Member::Semaphore(lock) => lock.queue(),
        }
    }

    /// Returns the lock's holders and waiters, in queue order.
    ///
    /// Each entry is a point-in-time snapshot.
    ///
    /// The result [may be stale](crate#stale-reads).
    ///
    /// # Errors
    ///
    /// Same as the `participants` method of the underlying lock.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn participants(&self) -> Operation<'_, Vec<Participant>> {
        let explanation = match &self.0 {
            Member::Queue(lock) => lock.explain(),
            Member::Semaphore(lock) => lock.explain(),
        };
        explanation.and_then(|explanation| Ok(explanation.participants))
    }

    async fn acquire(&self, mode: WaitMode) -> Result<Guard, Error> {
        match (&self.0, mode) {
            (Member::Queue(lock), WaitMode::Forever) => lock.acquire().await,
            (Member::Queue(lock), WaitMode::Timeout(time)) => lock.acquire_timeout(time).await,
            (Member::Queue(lock), WaitMode::NoWait) => lock.try_acquire().await,
            (Member::Semaphore(lock), WaitMode::Forever) => lock.acquire().await,
            (Member::Semaphore(lock), WaitMode::Timeout(time)) => lock.acquire_timeout(time).await,
            (Member::Semaphore(lock), WaitMode::NoWait) => lock.try_acquire().await,
        }
    }
}

/// Releases the locks acquired so far, so that they do not block other clients or the next attempt.
///
/// If the client is disconnected, this does not wait for it to reconnect, because the caller's
/// timeout has already expired. The locks are released in the background instead.
async fn release_partial(held: Guard) -> Result<(), Error> {
    let connection = ConnectionMonitor::new(held.client());
    let timeout = WaitTimeout::new(Duration::ZERO);
    match timeout.run(connection, held.release()).await {
        Some(Err(error)) if !error.is_lost() => Err(error),
        _ => Ok(()),
    }
}

/// A group of locks that are acquired and released as a single unit.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::InterProcessMutex;
/// use zk_recipes::locks::InterProcessMultiLock;
///
/// let from = InterProcessMutex::new(&client, "/accounts/1")?;
/// let to = InterProcessMutex::new(&client, "/accounts/2")?;
/// let both = InterProcessMultiLock::builder().lock(&from).lock(&to).sorted().build()?;
/// let guard = both.acquire().await?;
/// assert!(to.try_acquire().await.is_err_and(|error| error.is_timed_out()));
/// guard.release().await?;
/// assert!(to.try_acquire().await.is_ok());
/// # Ok(()) }
/// ```
///
/// Two clients that acquire the same locks in opposite orders can deadlock, which
/// [`sorted`](MultiLockBuilder::sorted) prevents. By default, as in Curator, the locks are acquired
/// in the order they were added.
///
/// A single [`Guard`] holds all the locks. The guard is lost as soon as any one of the locks is
/// lost.
///
/// Each member is [reentered](InterProcessMutex#reentrancy) separately. A multi-lock reenters the
/// members that the caller already holds and acquires the rest, and code that runs under its guard
/// can reenter any member. Semaphores are never reentered.
///
/// Each lock has its own fencing token. [`fencing_tokens`](Guard::fencing_tokens) returns all the
/// tokens in the order that the locks were added. [`fencing_token`](Guard::fencing_token) returns
/// only the last one, so do not pass it to a resource protected by one of the other locks.
/// [`fenced_multi`](Guard::fenced_multi) checks every lock, so it works only if all the locks are
/// on the same ensemble.
#[derive(Clone)]
pub struct InterProcessMultiLock {
    members: Arc<[LockMember]>,
    /// The indexes of the members, in acquisition order.
    order: Arc<[usize]>,
}

debug_fields!(InterProcessMultiLock, |lock| { members: lock.members.len() });

scoped_locking!(InterProcessMultiLock);

/// A builder for an [`InterProcessMultiLock`], created by [`InterProcessMultiLock::builder`].
#[derive(Clone, Debug, Default)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct MultiLockBuilder {
    members: Vec<LockMember>,
    is_sorted: bool,
}

impl MultiLockBuilder {
    /// Appends a mutex, a read lock, a write lock or a semaphore to the list of locks.
    ///
    /// For a semaphore, the multi-lock acquires one lease.
    pub fn lock(mut self, lock: impl Into<LockMember>) -> Self {
        self.members.push(lock.into());
        self
    }

    /// Acquires the locks in the order of their paths, whatever order they were added in.
    ///
    /// Sorted multi-locks cannot deadlock with each other, unless the caller already holds a lock
    /// that sorts after one that it needs. Java programs that share the locks must sort them too.
    pub fn sorted(mut self) -> Self {
        self.is_sorted = true;
        self
    }

    /// Builds the multi-lock without contacting the server.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidArgument`](ErrorKind::InvalidArgument) if no locks were added, if two locks
    /// have the same path, or if the locks were created from clients with different root paths.
    pub fn build(self) -> Result<InterProcessMultiLock, Error> {
        let mut order: Vec<_> = (0..self.members.len()).collect();
        if self.is_sorted {
            order.sort_by_key(|index| self.members[*index].path().as_str());
        }
        let lock = InterProcessMultiLock {
            members: self.members.into(),
            order: order.into(),
        };
        let invalid = |reason| Err(Error::new(lock.paths(), ErrorKind::InvalidArgument(reason)));
        let Some((first, others)) = lock.members.split_first() else {
            return invalid("multi-lock has no locks; add at least one to the builder");
        };
        let root = first.queue().client.root();
        if others
            .iter()
            .any(|other| other.queue().client.root() != root)
        {
            return invalid(
                "multi-lock members use clients with different root paths; create all the locks \
                 from the same client",
            );
        }
        let paths: BTreeSet<_> = lock.members.iter().map(LockMember::path).collect();
        if paths.len() < lock.members.len() {
            return invalid("two multi-lock members have the same path, which would deadlock");
        }
        Ok(lock)
    }
}

impl InterProcessMultiLock {
    /// Returns an empty builder for a multi-lock.
    pub fn builder() -> MultiLockBuilder {
        MultiLockBuilder::default()
    }

    /// Returns the member locks in the order they were added.
    pub fn members(&self) -> &[LockMember] {
        &self.members
    }

    /// Returns the member paths as a comma-separated list for error messages.
    fn paths(&self) -> String {
        let paths = self.members.iter().map(|member| member.path().to_string());
        paths.collect::<Vec<_>>().join(", ")
    }

    /// Acquires all the locks in order, waiting for each as needed.
    ///
    /// If one of the locks is lost while this method is waiting for a later one, the method
    /// releases all the locks and starts over.
    ///
    /// # Errors
    ///
    /// If acquiring any lock fails, this method releases the locks acquired so far and returns the
    /// error. [`Lost`](ErrorKind::Lost) is returned only if the lost lock was built with
    /// `fail_on_session_loss`, or was being reentered.
    ///
    /// # Panics
    ///
    /// Panics unless polled in a tokio runtime with timers.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The locks acquired so far are released in the background.
    pub async fn acquire(&self) -> Result<Guard, Error> {
        self.acquire_all(WaitMode::Forever).await
    }

    /// Like [`acquire`](Self::acquire), but fails if the locks are not all acquired within
    /// `timeout`.
    ///
    /// The timeout applies to the whole operation, not to each lock. On timeout, any locks acquired
    /// so far are released.
    ///
    /// # Errors
    ///
    /// * [`TimedOut`](ErrorKind::TimedOut) if other contenders block the caller.
    /// * An [unreachable](Error::is_unreachable) error if no server responds in time.
    /// * The errors of [`acquire`](Self::acquire).
    ///
    /// # Cancellation
    ///
    /// Same as [`acquire`](Self::acquire).
    pub async fn acquire_timeout(&self, timeout: Duration) -> Result<Guard, Error> {
        match self.acquire_all(WaitMode::Timeout(timeout)).await {
            // The member's error contains only the time that was left.
            Err(error) if error.is_timed_out() => Err(Error::timed_out(error.path(), timeout)),
            result => result,
        }
    }

    /// Tries to acquire all the locks without waiting for other contenders.
    ///
    /// # Errors
    ///
    /// * [`TimedOut`](ErrorKind::TimedOut) if other contenders block the caller.
    /// * An [unreachable](Error::is_unreachable) error if no server responds in time.
    /// * The errors of [`acquire`](Self::acquire).
    ///
    /// # Cancellation
    ///
    /// Same as [`acquire`](Self::acquire).
    pub fn try_acquire(&self) -> Operation<'_, Guard> {
        let client = &self.members[0].queue().user_client;
        Operation::read(client, self.paths(), self.acquire_all(WaitMode::NoWait))
    }

    /// Acquires the member locks in order, and starts over if an already acquired lock is lost.
    fn acquire_all(&self, mode: WaitMode) -> BoxFuture<'_, Result<Guard, Error>> {
        Box::pin(async move {
            let paths = self.paths();
            let start = Instant::now();
            let remaining = || match mode {
                WaitMode::Timeout(total) => {
                    WaitMode::Timeout(total.saturating_sub(start.elapsed()))
                }
                mode => mode,
            };
            // Do not wait for one member if another is certain to be refused.
            for member in &*self.members {
                if let Member::Queue(lock) = &member.0 {
                    lock.reentry()?;
                }
            }
            loop {
                // The guards so far, by the index of their member.
                let mut held = BTreeMap::new();
                match self.acquire_members(&mut held, remaining).await {
                    Err(error) if error.is_timed_out() && !held.is_empty() => {
                        release_partial(merge(&paths, held)).await?;
                        return Err(error);
                    }
                    acquired => acquired?,
                }
                let mut is_lost = false;
                for (&index, guard) in &held {
                    if let LockState::Lost(loss) = guard.state() {
                        if self.members[index].queue().fail_on_session_loss {
                            return Err(Error::lost(paths, loss));
                        }
                        is_lost = true;
                    }
                }
                if !is_lost {
                    return Ok(merge(&paths, held));
                }
            }
        })
    }

    /// Adds each member's guard to `held`. Stops early if one of them is lost.
    async fn acquire_members(
        &self,
        held: &mut BTreeMap<usize, Guard>,
        mode: impl Fn() -> WaitMode,
    ) -> Result<(), Error> {
        // This polls only the guards that have changed, so a member's cost does not grow with the
        // number of members before it.
        let mut losses = FuturesUnordered::new();
        for &index in &*self.order {
            let guard = tokio::select! {
                biased;
                Some(_) = losses.next() => break,
                guard = self.members[index].acquire(mode()) => guard?,
            };
            held.insert(index, guard.clone());
            losses.push(async move { guard.lost().await });
        }
        Ok(())
    }
}

/// Returns one guard for all of `held`, which must not be empty.
fn merge(paths: &str, held: BTreeMap<usize, Guard>) -> Guard {
    let shares = held.into_values().flat_map(|guard| guard.shares().to_vec());
    Guard::from_shares(paths, shares.collect())
}
