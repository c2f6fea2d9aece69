//! The blocking mutex, which is reentrant per thread.

use std::sync::{Arc, Weak};
use std::thread::{self, ThreadId};
use std::time::Duration;

use zk_client::__private::ClientExt as _;
use zk_client::IntoPath;
use zk_client::blocking::Client;
use zk_proto::ZPath;

use super::block_on;
use super::guard::{Guard, Held};
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind, LockError};
use crate::inspect::Participant;
use crate::locks::MutexBuilder;
use crate::sync::Mutex;

/// A fair distributed mutex that is reentrant per thread, like Curator's `InterProcessMutex`.
///
/// The async [`InterProcessMutex`](crate::InterProcessMutex) describes its nodes and its behavior
/// when the connection or the session is lost.
///
/// ```
/// # let server = zk_server_lite::ZkServer::start_blocking()?;
/// # let client = zk_recipes::blocking::Client::connect(server.connect_string())?;
/// use zk_recipes::blocking::InterProcessMutex;
///
/// let mutex = InterProcessMutex::new(&client, "/locks/report")?;
/// let outer = mutex.acquire()?;
/// let inner = mutex.acquire()?; // reenters without a request
/// inner.release()?; // still held
///
/// std::thread::scope(|scope| {
///     scope.spawn(|| assert!(mutex.try_acquire().is_err_and(|error| error.is_timed_out())));
/// });
/// outer.release()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Reentrancy
///
/// * A thread that holds the lock can acquire it again through the same mutex or a clone. The lock
///   is released with the thread's last guard, in any order.
/// * Other threads [wait in the client's line](crate::InterProcessMutex#many-waiters).
/// * Reentry fails with [`Lost`](ErrorKind::Lost) or [`MayHaveExpired`](ErrorKind::MayHaveExpired)
///   if another client may hold the lock. Release the thread's guards, and acquire it again.
/// * A second mutex for the same path is a separate contender, even on the same thread. In Curator,
///   waiting for it hangs. Here, `acquire` fails with [`WouldDeadlock`](LockError::WouldDeadlock)
///   at once if both use the same client.
#[derive(Clone)]
pub struct InterProcessMutex {
    inner: crate::locks::InterProcessMutex,
    /// Identifies this mutex and its clones.
    id: Arc<()>,
    client: Client,
}

debug_fields!(InterProcessMutex, |mutex| { path: mutex.path() });

/// The acquisitions of all of a client's blocking mutexes.
type Holders = Mutex<Vec<Holder>>;

struct Holder {
    thread: ThreadId,
    mutex_id: Arc<()>,
    held: Weak<Held>,
}

impl InterProcessMutex {
    /// Creates a mutex on `path` with the default options, without contacting the server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::with_options(client, path, |builder| builder)
    }

    /// Like [`new`](Self::new), with the options that `configure` sets, as in
    /// `|builder| builder.node_data("web-3")`.
    ///
    /// # Errors
    ///
    /// The errors of [`MutexBuilder::build`].
    pub fn with_options<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        configure: impl FnOnce(MutexBuilder) -> MutexBuilder,
    ) -> Result<Self, Error> {
        Ok(Self {
            inner: configure(crate::locks::InterProcessMutex::builder(
                client.as_async(),
                path,
            ))
            .build()?,
            id: Arc::default(),
            client: client.clone(),
        })
    }

    /// Returns the path of the lock.
    pub fn path(&self) -> ZPath<'_> {
        self.inner.path()
    }

    /// Blocks until this thread holds the lock. Closing the client ends the wait.
    ///
    /// # Errors
    ///
    /// The errors of the async [`acquire`](crate::InterProcessMutex::acquire), or of
    /// [reentry](Self#reentrancy).
    pub fn acquire(&self) -> Result<Guard, Error> {
        self.acquire_with(async {
            // No other thread can release these guards, because they are not `Send`.
            let held = self.held_by_thread(|_| true);
            if held.iter().any(|held| self.inner.waits_for(&held.guard)) {
                let kind = ErrorKind::Lock(LockError::WouldDeadlock);
                return Err(Error::new(self.path().as_str(), kind).with_hint(
                    "this thread holds it through another mutex; use the same mutex or a clone of \
                     it for both calls",
                ));
            }
            self.inner.acquire().await
        })
    }

    /// Like [`acquire`](Self::acquire), but leaves the queue after waiting for `timeout`.
    ///
    /// # Errors
    ///
    /// The errors of the async [`acquire_timeout`](crate::InterProcessMutex::acquire_timeout), or
    /// of [reentry](Self#reentrancy).
    pub fn acquire_timeout(&self, timeout: Duration) -> Result<Guard, Error> {
        self.acquire_with(self.inner.acquire_timeout(timeout))
    }

    /// Acquires the lock if it is free or this thread holds it. Blocks until the server replies.
    ///
    /// # Errors
    ///
    /// [`TimedOut`](ErrorKind::TimedOut) if the lock is taken, the other errors of the async
    /// [`try_acquire`](crate::InterProcessMutex::try_acquire), or those of
    /// [reentry](Self#reentrancy).
    pub fn try_acquire(&self) -> Result<Guard, Error> {
        self.acquire_with(async { self.inner.try_acquire().await })
    }

    /// Returns whether this thread has a guard for the lock. The lock may have been lost since.
    #[doc(alias = "isOwnedByCurrentThread")]
    pub fn is_owned_by_current_thread(&self) -> bool {
        self.own_guard().is_some()
    }

    /// Lists the holder and the waiters in queue order.
    ///
    /// The result [may be stale](crate#stale-reads).
    ///
    /// # Errors
    ///
    /// The errors of the async [`participants`](crate::InterProcessMutex::participants).
    pub fn participants(&self) -> Result<Vec<Participant>, Error> {
        block_on(&self.client, self.path(), self.inner.participants())
    }

    fn holders(&self) -> Arc<Holders> {
        self.client.as_async().extension()
    }

    /// Returns what this thread holds through the mutexes whose ids match `filter`.
    fn held_by_thread(&self, filter: impl Fn(&Arc<()>) -> bool) -> Vec<Arc<Held>> {
        let holders = self.holders();
        let current = thread::current().id();
        let mut holders = holders.lock();
        holders.retain(|holder| holder.held.strong_count() > 0);
        holders
            .iter()
            .filter(|holder| holder.thread == current && filter(&holder.mutex_id))
            .filter_map(|holder| holder.held.upgrade())
            .collect()
    }

    fn own_guard(&self) -> Option<Guard> {
        let mut held = self.held_by_thread(|id| Arc::ptr_eq(id, &self.id));
        held.pop().map(Guard::share)
    }

    fn acquire_with(
        &self,
        acquire: impl Future<Output = Result<crate::guard::Guard, Error>>,
    ) -> Result<Guard, Error> {
        // Reentry does not block, but is refused in async code too: tasks share their threads.
        block_on(&self.client, self.path(), async {
            if let Some(guard) = self.own_guard() {
                let hint = "release this thread's guards before acquiring it again";
                let safe = guard.ensure_safe_for(Duration::ZERO);
                return safe.map(|()| guard).map_err(|error| error.with_hint(hint));
            }
            let guard = Guard::new(&self.client, acquire.await?)?;
            let holder = Holder {
                thread: thread::current().id(),
                mutex_id: Arc::clone(&self.id),
                held: guard.downgrade(),
            };
            self.holders().lock().push(holder);
            Ok(guard)
        })
    }
}
