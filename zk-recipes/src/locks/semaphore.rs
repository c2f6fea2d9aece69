//! `InterProcessSemaphoreV2`, which has a limited number of leases, and `InterProcessSemaphoreMutex`, which has one.
//!
//! Here is what users see of them. How leases are acquired is in [`leases`](super::leases).

use std::time::Duration;

use zk_client::{Client, IntoPath};

use super::leases::{LeaseCount, Semaphore};
use super::lock::{acquiring, queueing_options};
use crate::error::Error;
use crate::guard::Guard;
use crate::kit::queue::QueueOptions;

/// A semaphore between processes: a limited number of leases, first come first served. It uses the same nodes as Curator's
/// `InterProcessSemaphoreV2`. Curator's older `InterProcessSemaphore` is
/// deprecated and uses other nodes; this crate does not have it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::{InterProcessSemaphoreV2, SharedCount};
///
/// let uploads = InterProcessSemaphoreV2::new(&client, "/app/uploads", 3)?;
/// let two = uploads.acquire_many(2).await?;
/// let one = uploads.acquire().await?;
/// assert!(uploads.try_acquire().await?.is_none());
/// two.release().await?;
/// assert!(uploads.try_acquire().await?.is_some());
///
/// // The number may be in a node, and change while leases are out.
/// let limit = SharedCount::new(&client, "/app/workers/limit", 5)?;
/// let workers = InterProcessSemaphoreV2::new(&client, "/app/workers/semaphore", &limit)?;
/// # let lease = workers.acquire().await?;
/// # Ok(()) }
/// ```
///
/// All who use one path must agree on the number of leases. If it becomes smaller, nobody loses a lease: new ones are given again when
/// enough have been returned.
///
/// Several leases are one [`Guard`], which is lost with the first of them. Work that writes under a lease uses
/// [`fenced_multi`](Guard::fenced_multi): a resource that refuses smaller fencing tokens would refuse one of two holders.
///
/// A clone is the same instance. Access lists and lost sessions are as with [`InterProcessMutex`](crate::InterProcessMutex); leases are
/// not re-entrant, but [`Guard::reenter`] shares one.
#[derive(Clone, Debug)]
#[doc(alias = "Semaphore")]
pub struct InterProcessSemaphoreV2 {
    pub(super) lock: Semaphore,
}

acquiring!(
    InterProcessSemaphoreV2,
    "a lease",
    "The leases that are out, and those who wait for one"
);

/// Options of an [`InterProcessSemaphoreV2`]. From [`InterProcessSemaphoreV2::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it builds"]
pub struct SemaphoreBuilder {
    client: Client,
    path: String,
    leases: LeaseCount,
    options: QueueOptions,
}

queueing_options!(SemaphoreBuilder);

impl SemaphoreBuilder {
    /// The semaphore. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](crate::ErrorKind::BadPath): the path is malformed; [`TooLarge`](crate::ErrorKind::TooLarge).
    pub fn build(self) -> Result<InterProcessSemaphoreV2, Error> {
        let lock = Semaphore::new(&self.client, &self.path, self.leases, self.options)?;
        Ok(InterProcessSemaphoreV2 { lock })
    }
}

impl InterProcessSemaphoreV2 {
    /// A semaphore on `path` with so many leases, and the defaults of the [builder](Self::builder). Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](crate::ErrorKind::BadPath): the path is malformed.
    pub fn new<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        leases: impl Into<LeaseCount>,
    ) -> Result<Self, Error> {
        Self::builder(client, path, leases).build()
    }

    /// Starts to describe a semaphore on `path` with so many leases.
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

    /// Acquires several leases. While it waits for the last of them it keeps the others, and those behind it wait.
    ///
    /// # Errors
    ///
    /// As [`acquire`](Self::acquire); [`InvalidLeaseCount`](crate::ErrorKind::InvalidLeaseCount) if there never are so many, or for none.
    ///
    /// # Cancellation
    ///
    /// As [`acquire`](Self::acquire).
    pub async fn acquire_many(&self, leases: u32) -> Result<Guard, Error> {
        self.lock.acquire_many(leases).await
    }

    /// As [`acquire_many`](Self::acquire_many), but waits for `timeout` at most; `None` when the time is up, with all of them returned.
    ///
    /// # Errors
    ///
    /// As [`acquire_many`](Self::acquire_many).
    ///
    /// # Cancellation
    ///
    /// As [`acquire`](Self::acquire).
    pub async fn acquire_many_timeout(
        &self,
        leases: u32,
        timeout: Duration,
    ) -> Result<Option<Guard>, Error> {
        self.lock.acquire_many_timeout(leases, timeout).await
    }
}

/// A mutex between processes that is a semaphore with one lease. It uses the same nodes as Curator's `InterProcessSemaphoreMutex`; a
/// lock that no Java program shares is better an [`InterProcessMutex`](crate::InterProcessMutex), which takes half the requests.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::InterProcessSemaphoreMutex;
///
/// let mutex = InterProcessSemaphoreMutex::new(&client, "/locks/report")?;
/// let guard = mutex.acquire().await?;
/// assert!(mutex.try_acquire().await?.is_none());
/// guard.release().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct InterProcessSemaphoreMutex {
    pub(super) lock: Semaphore,
}

acquiring!(
    InterProcessSemaphoreMutex,
    "the lock",
    "All who hold the lock or wait for it"
);

impl InterProcessSemaphoreMutex {
    /// A mutex on `path`. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](crate::ErrorKind::BadPath): the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        let (path, options) = (path.into_path(), QueueOptions::default());
        let lock = Semaphore::new(client, &path, LeaseCount::from(1), options)?;
        Ok(Self { lock })
    }
}
