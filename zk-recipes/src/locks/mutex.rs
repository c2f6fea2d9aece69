//! `InterProcessMutex`, a fair, reentrant distributed mutex.
//!
//! This module defines the mutex's node names and options. The rest of the implementation is shared
//! with the other [locks](super::lock).

use zk_client::{Client, IntoPath};

use super::handle::LockHandle;
use super::lock::{QueueLock, acquiring, queueing_options};
use crate::contender::order::{LOCK_NAME, QueueRules, Role};
use crate::contender::wait_queue::{QueueOptions, WaitQueue};
use crate::debug::debug_fields;
use crate::error::Error;
use crate::guard::share::LockKind;

fn mutex_rules(name: impl Into<String>) -> QueueRules {
    QueueRules::new(Role::exclusive(name)).reject_other_recipes()
}

/// A fair, reentrant distributed mutex, which clients get in the order of their nodes.
///
/// The node layout matches Curator's `InterProcessMutex`, so Java and Rust programs can contend for
/// the same lock.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::InterProcessMutex;
///
/// let mutex = InterProcessMutex::new(&client, "/locks/report")?;
/// let guard = mutex.acquire().await?;
///
/// // The lock excludes other code in this process, too.
/// let other = InterProcessMutex::new(&client, "/locks/report")?;
/// assert!(other.try_acquire().await.is_err_and(|error| error.is_timed_out()));
///
/// guard.release().await?;
/// assert!(other.try_acquire().await.is_ok());
/// # Ok(()) }
/// ```
///
/// The lock's nodes, and any parents created for them, use the [client's ACL](Client::with_acl).
/// All contenders need permission to create and delete nodes under the path. They must also be able
/// to read each other's nodes, or an acquire fails as soon as it has to wait.
///
/// # Reentrancy
///
/// **Reentry follows the call stack.** Code that is called inside [`with_lock`](Self::with_lock) or
/// [`Guard::run`](crate::Guard::run) can acquire the lock again, without a request:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::zk_client::Client;
/// use zk_recipes::{Error, InterProcessMutex};
///
/// async fn append(client: &Client, line: &str) -> Result<(), Error> {
///     let mutex = InterProcessMutex::new(client, "/locks/report")?;
///     mutex.with_lock(async |_| println!("{line}")).await
/// }
///
/// let mutex = InterProcessMutex::new(&client, "/locks/report")?;
/// mutex
///     .with_lock(async |_| {
///         append(&client, "header").await?;
///         append(&client, "body").await
///     })
///     .await??;
/// # Ok(()) }
/// ```
///
/// * This works at any depth, with every method that acquires the lock, and through any instance
///   with the same client, server-side path and lock names. Clones and namespace views of a client
///   count as the same client.
/// * Other futures in the same task wait for the lock, and so do tasks from `tokio::spawn`. A task
///   from [`Guard::spawn`](crate::Guard::spawn) would wait for itself, so its call fails at once.
/// * The rule also applies to the nested guard, so concurrent nested acquisitions, as in `join!`,
///   exclude each other. They cannot exclude the holder's own code, if that runs beside them.
/// * The lock is released when its last guard is released or dropped, in any order.
/// * Reentering a lock that is or may be lost fails as [`Guard::run`](crate::Guard::run) does.
///
/// Merely owning a guard is not enough, because two calls in a row look the same as two branches of
/// a `join!`. The second call waits forever, as with tokio's mutex, and logs a warning after five
/// seconds. To nest `acquire` and `release`, as Java code does, use a [`handle`](Self::handle).
///
/// # Many waiters
///
/// A client has one node in the queue, and its other tasks wait in a line in memory, whichever
/// instance they use. Clients therefore take turns, and [`participants`](Self::participants) lists
/// one contender for each. The same applies to the waiters of a semaphore, and to write locks that
/// have [no readers](super::InterProcessReadWriteLock).
///
/// The line is in FIFO order, except that a call that times out or is dropped leaves its place to
/// the last in line. That keeps an overloaded lock from serving only calls that are about to time
/// out. The oldest call takes that place instead if it has waited longer, so a call without a
/// timeout always reaches the front.
///
/// # Other recipes on the same path
///
/// A [`LeaderSelector`](crate::LeaderSelector), from either this crate or Curator, uses the same
/// nodes as a mutex. The two are mutually exclusive: the mutex cannot be held while a selector on
/// the same path is the leader.
///
/// [`LeaderLatch`](crate::LeaderLatch),
/// [`InterProcessReadWriteLock`](crate::locks::InterProcessReadWriteLock),
/// [semaphores](crate::locks::InterProcessSemaphoreV2) and kazoo's locks use different nodes, which a
/// mutex does not wait for. If a mutex finds such a node ahead of its own node, the acquire fails
/// with [`RecipeConflict`](crate::error::ErrorKind::RecipeConflict).
///
/// If a conflicting recipe starts using the path while the mutex is held, the holder is not
/// affected. Recipes from this crate detect the conflict and fail with `RecipeConflict`. Java and
/// kazoo recipes do not detect the conflict, so they acquire their lock while the mutex is still
/// held.
///
/// # Connection loss and session expiry
///
/// While the lock is held:
///
/// * If the connection is lost, the guard becomes `Suspended`. Work started with
///   [`run`](crate::Guard::run) keeps running as long as the lock is guaranteed to be held.
/// * If the client reconnects with the same session, the guard verifies its node and returns to
///   `Held`, unless the safety deadline has canceled its work. It is then `Lost`.
/// * If the session expires, the guard is permanently `Lost`, and `release` reports the loss.
/// * If the client is closed, the guard is `Lost`.
///
/// While waiting for the lock:
///
/// * If the connection is lost, the contender keeps its place in the queue for as long as the
///   session lives. Its watches are restored on reconnect.
/// * If the session expires, the contender rejoins at the back of the queue in the new session, or
///   fails if [`fail_on_session_loss`](MutexBuilder::fail_on_session_loss) is set.
/// * If the client is closed, the acquire fails with [`Closed`](crate::error::ErrorKind::Closed).
#[derive(Clone)]
#[doc(alias = "InterProcessLock")]
#[doc(alias = "Lock")]
pub struct InterProcessMutex {
    pub(super) lock: QueueLock,
}

debug_fields!(InterProcessMutex, |mutex| { path: mutex.path() });

acquiring!(InterProcessMutex, "the lock", "the lock's holders");

/// A builder for an [`InterProcessMutex`], created by [`InterProcessMutex::builder`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::InterProcessMutex;
///
/// let mutex = InterProcessMutex::builder(&client, "/locks/report")
///     .node_data("web-3")
///     .build()?;
/// let _guard = mutex.acquire().await?;
/// let participants = mutex.participants().await?;
/// assert_eq!(&participants[0].data[..], b"web-3");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct MutexBuilder {
    client: Client,
    path: String,
    rules: QueueRules,
    options: QueueOptions,
}

queueing_options!(MutexBuilder);

impl MutexBuilder {
    /// Sets the part of the node name that precedes the sequence number.
    ///
    /// Defaults to `lock-`, as in Curator. Child nodes with other names are not treated as
    /// contenders.
    ///
    /// Set this to `__lock__` to interoperate with kazoo's `Lock` instead of Curator. To
    /// interoperate with kazoo's `ReadLock` as well, pass `__rlock__` to
    /// [`extra_lock_name`](Self::extra_lock_name). kazoo fails if the server deletes the empty lock
    /// path, so also set [`without_containers`](zk_client::ClientBuilder::without_containers).
    pub fn lock_name(mut self, name: impl Into<String>) -> Self {
        self.rules = mutex_rules(name);
        self
    }

    /// Makes the mutex also wait for lock nodes that use a different name, such as kazoo's.
    ///
    /// A node counts as a contender if its name ends in `name` followed by a sequence number.
    /// Without this option, acquiring the mutex fails with
    /// [`RecipeConflict`](crate::error::ErrorKind::RecipeConflict) if a kazoo lock node is ahead of
    /// it in the queue.
    ///
    /// This option does not make other clients, such as Curator, wait for this mutex.
    ///
    /// Calling [`lock_name`](Self::lock_name) clears the extra names, so call that method first.
    pub fn extra_lock_name(mut self, name: impl Into<String>) -> Self {
        self.rules = self.rules.with_role(Role::exclusive(name));
        self
    }

    /// Builds the mutex without contacting the server.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](crate::error::ErrorKind::BadPath) if the path is malformed.
    /// * [`BadName`](crate::error::ErrorKind::BadName) if the lock name is malformed.
    /// * [`TooLarge`](crate::error::ErrorKind::TooLarge) if the node data is too large.
    pub fn build(self) -> Result<InterProcessMutex, Error> {
        let lock = QueueLock::new(self.queue(&self.path)?, LockKind::Mutex);
        Ok(InterProcessMutex { lock })
    }

    pub(super) fn queue(&self, path: &str) -> Result<WaitQueue, Error> {
        WaitQueue::new(&self.client, path, self.rules.clone(), self.options.clone())
    }
}

impl InterProcessMutex {
    /// Creates a mutex on `path` with the [default options](Self::builder), without contacting the
    /// server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](crate::error::ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::builder(client, path).build()
    }

    /// Returns a builder for a mutex on `path`.
    ///
    /// `path` is the parent of the lock's nodes. It is created on demand as a container node.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> MutexBuilder {
        MutexBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            rules: mutex_rules(LOCK_NAME),
            options: QueueOptions::default(),
        }
    }

    /// Returns a new handle, which counts its acquisitions of this mutex as one Java thread does.
    pub fn handle(&self) -> LockHandle {
        LockHandle::new(&self.lock)
    }

    /// Returns whether a new contender would queue behind `guard`.
    #[cfg(feature = "blocking")]
    pub(crate) fn waits_for(&self, guard: &crate::guard::Guard) -> bool {
        guard
            .shares()
            .iter()
            .any(|share| self.lock.waits_for(share))
    }
}
