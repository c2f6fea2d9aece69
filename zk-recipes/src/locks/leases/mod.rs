//! Lease acquisition, shared by all semaphore types.
//!
//! As in Curator, a semaphore's path has two children, `locks` and `leases`, and each lease is a
//! node under `leases`. If more leases are free than clients wait, a call just takes one.
//! Otherwise, or to take several, it first acquires the internal mutex under `locks`. As a result,
//! only the mutex holder waits for a lease to be returned, while all other clients wait for the
//! mutex. A client's other tasks wait in that mutex's [line](crate::line).
//!
//! | Module | Responsibility | Pure |
//! |---|---|---|
//! | [`attempt`] | Taking a call past the mutex or through it | |
//! | [`grant`] | Creating lease nodes and waiting until they are granted | |
//! | [`listing`] | Reading the nodes that a grant depends on | |
//! | [`calls`] | What a client's calls know of each other | |
//! | [`explain`] | Reporting the holders and the waiters | |
//! | [`usage`] | Deciding from a listing | yes |
//!
//! Invariants:
//!
//! * A lease is granted only if its node and all older lease nodes are within the limit. This alone
//!   enforces the limit, because the newest holder has counted all the others. The mutex provides
//!   fairness and prevents deadlocks.
//! * Only the mutex holder waits with lease nodes, or watches the list of leases. Newer nodes
//!   count its nodes, so they cannot take the leases that it waits for.
//! * Without the mutex, a call creates a node only if the last listing showed a free lease. A
//!   waiter with a shared limit, or Curator's, also counts newer nodes, so a stream of hopeless
//!   attempts would keep it waiting.

mod attempt;
mod calls;
mod explain;
mod grant;
mod listing;
mod usage;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use zk_client::Client;
use zk_proto::{ZPath, ZPathBuf};

use self::calls::Calls;
use crate::contender::order::{LEASE_NAME, LOCK_NAME, QueueRules, Role, SEMAPHORE_CHILDREN};
use crate::contender::wait_queue::{QueueOptions, WaitQueue};
use crate::error::{Error, ErrorKind, LockError};
use crate::guard::Guard;
use crate::guard::hold::Hold;
use crate::guard::location::Location;
use crate::guard::reentrancy;
use crate::guard::share::Share;
use crate::operation::Operation;
use crate::session::{AttemptError, WaitTimeout};
use crate::shared::SharedCount;
use crate::telemetry::LockInfo;
use crate::znode::{join_path, validate_path};

/// The maximum number of leases that a semaphore grants at a time.
///
/// This is either a fixed number or a [`SharedCount`], which can change while leases are held.
#[derive(Clone, Debug)]
pub struct LeaseCount(Count);

#[derive(Clone, Debug)]
enum Count {
    Fixed(u32),
    Shared(SharedCount),
}

impl From<u32> for LeaseCount {
    fn from(leases: u32) -> Self {
        Self(Count::Fixed(leases))
    }
}

impl From<&SharedCount> for LeaseCount {
    fn from(leases: &SharedCount) -> Self {
        Self(Count::Shared(leases.clone()))
    }
}

impl LeaseCount {
    async fn get(&self) -> Result<i64, Error> {
        match &self.0 {
            Count::Fixed(leases) => Ok((*leases).into()),
            Count::Shared(leases) => Ok(leases.get_retrying_forever().await?.value.into()),
        }
    }

    fn fixed(&self) -> Option<u32> {
        match self.0 {
            Count::Fixed(leases) => Some(leases),
            Count::Shared(_) => None,
        }
    }

    async fn wait_at_least(&self, leases: u32) -> Result<(), Error> {
        let mut limit = self.get().await?;
        while limit < leases.into() {
            limit = self.changed(limit).await?;
        }
        Ok(())
    }

    /// Waits until the lease count differs from `last`. If the count is fixed, this never
    /// completes.
    async fn changed(&self, last: i64) -> Result<i64, Error> {
        match (&self.0, i32::try_from(last)) {
            (Count::Shared(leases), Ok(last)) => Ok(leases.wait_changed(last).await?.into()),
            _ => std::future::pending().await,
        }
    }
}

/// The implementation behind `InterProcessSemaphoreV2` and `InterProcessSemaphoreMutex`.
#[derive(Debug)]
pub(super) struct Semaphore {
    path: ZPathBuf,
    location: Location,
    /// The wait queue for the internal mutex, which lets only one client wait for leases at a time.
    locks: Arc<WaitQueue>,
    leases: WaitQueue,
    count: LeaseCount,
    calls: Arc<Calls>,
}

#[derive(Debug)]
enum AcquireError {
    Attempt(AttemptError),
    /// Reading the shared lease count failed.
    Count(Error),
}

impl From<AttemptError> for AcquireError {
    fn from(error: AttemptError) -> Self {
        Self::Attempt(error)
    }
}

impl From<zk_client::Error> for AcquireError {
    fn from(error: zk_client::Error) -> Self {
        Self::Attempt(error.into())
    }
}

impl From<Error> for AcquireError {
    fn from(error: Error) -> Self {
        Self::Count(error)
    }
}

impl Semaphore {
    pub(super) fn new(
        client: &Client,
        path: &str,
        count: LeaseCount,
        options: QueueOptions,
    ) -> Result<Arc<Self>, Error> {
        let path = validate_path(path)?;
        let [locks_name, leases_name] = SEMAPHORE_CHILDREN;
        // Custom node data is stored only in the lease nodes. As in Curator, the mutex nodes
        // contain the default data.
        let locks = WaitQueue::new(
            client,
            join_path(&path, locks_name)?.as_str(),
            QueueRules::new(Role::exclusive(LOCK_NAME)),
            QueueOptions {
                data: None,
                ..options
            },
        )?;
        let leases = WaitQueue::new(
            client,
            join_path(&path, leases_name)?.as_str(),
            QueueRules::new(Role::shared(LEASE_NAME)),
            options,
        )?;
        Ok(Arc::new(Self {
            location: Location::new(client, path.as_path()),
            path,
            locks: Arc::new(locks),
            calls: Calls::of(client, leases.path()),
            leases,
            count,
        }))
    }

    /// Returns the wait queue for the semaphore's internal mutex.
    pub(super) fn queue(&self) -> &WaitQueue {
        &self.locks
    }

    pub(super) fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    pub(super) fn acquire_many(&self, requested: u32) -> BoxFuture<'_, Result<Guard, Error>> {
        Box::pin(async move {
            self.validate_count(requested)?;
            let own =
                reentrancy::count_enclosing(|share| self.leases.contains(&self.location, share));
            // A shared limit proves nothing, because it may be raised.
            if let Some(limit) = self.count.fixed()
                && own > (limit - requested) as usize
            {
                let kind = ErrorKind::Lock(LockError::WouldDeadlock);
                let hint = "leases are not reentrant; release the enclosing lease first";
                return Err(Error::new(self.path.as_str(), kind).with_hint(hint));
            }
            let timeout = WaitTimeout::default();
            let guard = self.acquire_with_retry(requested, &timeout).await?;
            Ok(guard.expect("an untimed wait does not time out"))
        })
    }

    /// Waits for the deletes of the nodes that this client has dropped.
    async fn flush_deletes(&self) {
        self.leases.flush_deletes().await;
        self.locks.flush_deletes().await;
    }

    pub(super) fn acquire_many_timeout(
        &self,
        requested: u32,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Guard, Error>> {
        Box::pin(async move {
            self.validate_count(requested)?;
            let client = &self.locks.client;
            let wait_timeout = WaitTimeout::new(timeout);
            let acquire = async {
                self.flush_deletes().await;
                self.acquire_with_retry(requested, &wait_timeout).await
            };
            wait_timeout.wait(client, self.path.as_str(), acquire).await
        })
    }

    /// Returns an error if `requested` is zero or exceeds the semaphore's fixed limit.
    fn validate_count(&self, requested: u32) -> Result<(), Error> {
        let max_leases = self.count.fixed().unwrap_or(u32::MAX);
        if (1..=max_leases).contains(&requested) {
            return Ok(());
        }
        let kind = ErrorKind::Lock(LockError::InvalidLeaseCount {
            requested,
            max_leases,
        });
        Err(Error::new(self.path().as_str(), kind))
    }

    /// Acquires the leases, retrying after recoverable errors. Returns `None` on timeout.
    async fn acquire_with_retry(
        &self,
        requested: u32,
        timeout: &WaitTimeout,
    ) -> Result<Option<Guard>, Error> {
        let info = LockInfo {
            kind: "semaphore",
            path: self.path(),
            is_keyed: false,
        };
        let wait = pin!(self.wait_for_leases(requested, timeout));
        let holds = tokio::select! {
            biased;
            holds = info.wait(wait) => holds?,
            never = self.location.warn_of_self_wait(0, timeout.is_unlimited()) => never,
        };
        holds.iter().flatten().for_each(|hold| hold.report_as(info));
        let share = |hold| Share::new(self.path(), hold, None);
        let shares = holds.map(|holds| holds.into_iter().map(share).collect());
        Ok(shares.map(|shares| Guard::from_shares(self.path(), shares)))
    }

    async fn wait_for_leases(
        &self,
        requested: u32,
        timeout: &WaitTimeout,
    ) -> Result<Option<Vec<Hold>>, Error> {
        let locks = &self.locks;
        loop {
            let failure = match self.acquire_once(requested, timeout).await {
                Ok(holds) => return Ok(holds),
                Err(AcquireError::Count(error)) => return Err(error),
                Err(AcquireError::Attempt(error)) => error,
            };
            locks
                .recover(failure)
                .await
                .map_err(|error| Error::from_attempt(&locks.client, self.path(), error))?;
        }
    }

    pub(super) async fn acquire(&self) -> Result<Guard, Error> {
        self.acquire_many(1).await
    }

    pub(super) async fn acquire_timeout(&self, timeout: Duration) -> Result<Guard, Error> {
        self.acquire_many_timeout(1, timeout).await
    }

    pub(super) fn try_acquire(&self) -> Operation<'_, Guard> {
        let leases = &self.leases;
        Operation::read(&leases.user_client, self.path.as_str(), async {
            let unavailable = || Error::timed_out(self.path(), Duration::ZERO);
            self.flush_deletes().await;
            // If the semaphore is full, this is the only request.
            let usage = self.read_usage().await.map_err(|error| match error {
                AcquireError::Attempt(error) => {
                    Error::from_attempt(&leases.client, leases.path(), error)
                }
                AcquireError::Count(error) => error,
            })?;
            if !usage.has_free_leases(1) {
                return Err(unavailable());
            }
            self.validate_count(1)?;
            let timeout = WaitTimeout::new(Duration::ZERO);
            let guard = self.acquire_with_retry(1, &timeout).await?;
            guard.ok_or_else(unavailable)
        })
    }
}
