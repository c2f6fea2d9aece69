//! A distributed counting semaphore, and a mutex built on a semaphore with one lease.
//!
//! This module contains the public API. The acquisition logic is in [`leases`](super::leases).

use std::sync::Arc;
use std::time::Duration;

use zk_client::{Client, IntoPath};

use super::leases::{LeaseCount, Semaphore};
use super::lock::{acquiring, queueing_options};
use crate::contender::wait_queue::QueueOptions;
use crate::debug::debug_fields;
use crate::error::Error;
use crate::guard::Guard;

/// A distributed semaphore with a limited number of leases.
///
/// The node layout is compatible with Curator's `InterProcessSemaphoreV2`. Curator's deprecated
/// `InterProcessSemaphore` uses a different layout and is not supported.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::locks::InterProcessSemaphoreV2;
/// use zk_recipes::shared::SharedCount;
///
/// let uploads = InterProcessSemaphoreV2::new(&client, "/app/uploads", 3)?;
/// let two = uploads.acquire_many(2).await?;
/// let one = uploads.acquire().await?;
/// assert!(uploads.try_acquire().await.is_err_and(|error| error.is_timed_out()));
/// two.release().await?;
/// assert!(uploads.try_acquire().await.is_ok());
///
/// // The limit can be stored in a node and changed while leases are held.
/// let limit = SharedCount::new(&client, "/app/workers/limit", 5)?;
/// let workers = InterProcessSemaphoreV2::new(&client, "/app/workers/semaphore", &limit)?;
/// # let lease = workers.acquire().await?;
/// # Ok(()) }
/// ```
///
/// All clients that use the same path must agree on the number of leases. While their fixed limits
/// differ, the highest governs, and timed calls with a lower one get a smaller share. For a limit
/// that changes, use a [`SharedCount`](crate::shared::SharedCount). Lowering that does not revoke
/// existing leases. Instead, no new leases are granted until enough of them have been released.
///
/// Leases that are acquired together share one [`Guard`], which is lost as soon as any of them is
/// lost. To make a write conditional on holding a lease, use [`fenced_multi`](Guard::fenced_multi).
/// Do not rely on comparing fencing tokens. Concurrent holders have different tokens, so a resource
/// that accepts only the highest token it has seen would reject a valid holder.
///
/// If a lock or election already uses the path, acquiring fails with
/// [`RecipeConflict`](crate::error::ErrorKind::RecipeConflict).
///
/// While more leases are free than clients wait, a call for one lease takes it in one round trip.
/// Otherwise clients take turns, so that none starves. A timed call whose time runs out behind
/// others makes a last attempt if enough leases are free. For several leases, or in a large burst,
/// that attempt waits up to a second for its turn.
///
/// [`participants`](Self::participants) can list a client twice if it is granted a lease during the
/// reads.
///
/// Clones refer to the same semaphore instance. The semaphore handles ACLs and session loss in the
/// same way as [`InterProcessMutex`](crate::InterProcessMutex). Leases are not reentrant, but a
/// [`Guard`] can be cloned.
#[derive(Clone)]
#[doc(alias = "Semaphore")]
pub struct InterProcessSemaphoreV2 {
    pub(super) lock: Arc<Semaphore>,
}

debug_fields!(InterProcessSemaphoreV2, |semaphore| { path: semaphore.path() });

acquiring!(InterProcessSemaphoreV2, "a lease", "the lease holders");

/// A builder for an [`InterProcessSemaphoreV2`].
///
/// Created by [`InterProcessSemaphoreV2::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct SemaphoreBuilder {
    client: Client,
    path: String,
    leases: LeaseCount,
    options: QueueOptions,
}

queueing_options!(SemaphoreBuilder);

impl SemaphoreBuilder {
    /// Builds the semaphore without contacting the server.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](crate::error::ErrorKind::BadPath) if the path is malformed.
    /// * [`TooLarge`](crate::error::ErrorKind::TooLarge) if the node data exceeds the size limit.
    pub fn build(self) -> Result<InterProcessSemaphoreV2, Error> {
        let lock = Semaphore::new(&self.client, &self.path, self.leases, self.options)?;
        Ok(InterProcessSemaphoreV2 { lock })
    }
}

impl InterProcessSemaphoreV2 {
    /// Creates a semaphore on `path` with the given number of leases.
    ///
    /// This uses the default [options](Self::builder) and does not contact the server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](crate::error::ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        leases: impl Into<LeaseCount>,
    ) -> Result<Self, Error> {
        Self::builder(client, path, leases).build()
    }

    /// Returns a builder for a semaphore on `path` with the given number of leases.
    pub fn builder<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        leases: impl Into<LeaseCount>,
    ) -> SemaphoreBuilder {
        SemaphoreBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            leases: leases.into(),
            options: QueueOptions::default(),
        }
    }

    /// Acquires several leases and returns one guard for all of them.
    ///
    /// Once the call is first in the queue, it creates a node for each lease, up to 64 at a time,
    /// and waits until they all fit. Later callers cannot take those leases meanwhile.
    /// [`participants`](Self::participants) lists the call once for each node, and those within the
    /// limit as holders.
    ///
    /// If a shared limit is below `leases`, the call leaves the queue when it is first, or a second
    /// after the limit has fallen. It holds nothing until the limit fits it, and then queues again
    /// at the back. At a limit of zero, it keeps its place.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidLeaseCount`](crate::error::LockError::InvalidLeaseCount) if `leases` is
    /// zero or exceeds the semaphore's fixed limit. See [`acquire`](Self::acquire) for the other
    /// errors.
    ///
    /// # Cancellation
    ///
    /// See [`acquire`](Self::acquire).
    pub async fn acquire_many(&self, leases: u32) -> Result<Guard, Error> {
        self.lock.acquire_many(leases).await
    }

    /// Like [`acquire_many`](Self::acquire_many), but waits for at most `timeout`.
    ///
    /// A call that times out after it was first has written up to two transactions per lease.
    ///
    /// # Errors
    ///
    /// See [`acquire_many`](Self::acquire_many) and [`acquire_timeout`](Self::acquire_timeout).
    ///
    /// # Cancellation
    ///
    /// See [`acquire`](Self::acquire).
    pub async fn acquire_many_timeout(
        &self,
        leases: u32,
        timeout: Duration,
    ) -> Result<Guard, Error> {
        self.lock.acquire_many_timeout(leases, timeout).await
    }
}

/// A distributed mutex implemented as a semaphore with one lease.
///
/// The node layout is compatible with Curator's `InterProcessSemaphoreMutex`. Unless the lock is
/// shared with a Java program, prefer [`InterProcessMutex`](crate::InterProcessMutex), which needs
/// fewer requests.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::locks::InterProcessSemaphoreMutex;
///
/// let mutex = InterProcessSemaphoreMutex::new(&client, "/locks/report")?;
/// let guard = mutex.acquire().await?;
/// assert!(mutex.try_acquire().await.is_err_and(|error| error.is_timed_out()));
/// guard.release().await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct InterProcessSemaphoreMutex {
    pub(super) lock: Arc<Semaphore>,
}

debug_fields!(InterProcessSemaphoreMutex, |mutex| { path: mutex.path() });

acquiring!(InterProcessSemaphoreMutex, "the lock", "the lock's holders");

impl InterProcessSemaphoreMutex {
    /// Creates a mutex on `path` without contacting the server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](crate::error::ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        let path = path.into_path();
        let lock = Semaphore::new(client, &path, LeaseCount::from(1), QueueOptions::default())?;
        Ok(Self { lock })
    }
}
