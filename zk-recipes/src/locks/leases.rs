//! Lease acquisition, shared by all semaphore types.
//!
//! As in Curator, a semaphore's path has two children, `locks` and `leases`. A client first
//! acquires the internal mutex under `locks`, then creates one node under `leases` for each lease
//! it needs. A lease is granted once the number of lease nodes is within the semaphore's limit. As
//! a result, only the mutex holder waits for a lease to be returned, while all other clients wait
//! for the mutex.
//!
//! Invariant: a lease node is always created by the session that holds the internal mutex.

use std::sync::Arc;
use std::time::Duration;

use zk_client::{Client, CreateMode};
use zk_proto::{SessionId, ZPath, ZPathBuf};

use crate::error::{Error, ErrorKind, LockError};
use crate::guard::Guard;
use crate::inspect::participant::Explanation;
use crate::kit::cache::wait_until;
use crate::kit::contention::acquisition::Acquisition;
use crate::kit::contention::contender::LastRead;
use crate::kit::contention::names::{LEASE_NAME, LOCK_NAME, SEMAPHORE_CHILDREN};
use crate::kit::contention::order::{QueueRules, Role};
use crate::kit::contention::queue::{Queue, QueueOptions};
use crate::kit::hold::Hold;
use crate::kit::node::OwnedNode;
use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::connection::ConnectionMonitor;
use crate::kit::session::wait_timeout::WaitTimeout;
use crate::operation::Operation;
use crate::values::SharedCount;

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
#[derive(Clone, Debug)]
pub(super) struct Semaphore {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    path: ZPathBuf,
    /// The wait queue for the internal mutex, which lets only one client acquire leases at a time.
    locks: Arc<Queue>,
    leases: Queue,
    count: LeaseCount,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseStatus {
    Granted,
    Waiting,
    /// The lease node was deleted externally.
    NodeGone,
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
    ) -> Result<Self, Error> {
        let bad_path = |error| Error::new(path, ErrorKind::BadPath(error));
        let path = ZPathBuf::new(path).map_err(bad_path)?;
        let child = |name: &str| path.join(name).map_err(bad_path);
        let [locks_name, leases_name] = SEMAPHORE_CHILDREN;
        // Custom node data is stored only in the lease nodes. As in Curator, the mutex nodes
        // contain the default data.
        let mut locks = Queue::new(
            client,
            child(locks_name)?.as_path().as_str(),
            QueueRules::new(Role::exclusive(LOCK_NAME)),
            QueueOptions {
                data: None,
                ..options
            },
        )?;
        let leases = Queue::new(
            client,
            child(leases_name)?.as_path().as_str(),
            QueueRules::new(Role::shared(LEASE_NAME)),
            options,
        )?;
        locks.pending_releases = Arc::clone(&leases.pending_releases);
        Ok(Self {
            inner: Arc::new(Inner {
                path,
                locks: Arc::new(locks),
                leases,
                count,
            }),
        })
    }

    /// Returns the wait queue for the semaphore's internal mutex.
    pub(super) fn queue(&self) -> &Queue {
        &self.inner.locks
    }

    pub(super) fn path(&self) -> ZPath<'_> {
        self.inner.path.as_path()
    }

    pub(super) async fn acquire_many(&self, requested: u32) -> Result<Guard, Error> {
        self.validate_count(requested)?;
        let timeout = WaitTimeout::default();
        loop {
            if let Some(guard) = self.acquire_with_retry(requested, &timeout).await? {
                return Ok(guard);
            }
        }
    }

    pub(super) async fn acquire_many_timeout(
        &self,
        requested: u32,
        timeout: Duration,
    ) -> Result<Guard, Error> {
        self.validate_count(requested)?;
        let client = &self.inner.locks.client;
        let wait_timeout = WaitTimeout::new(timeout);
        let acquire = async {
            self.inner
                .leases
                .pending_releases
                .wait_deleted(client)
                .await;
            self.acquire_with_retry(requested, &wait_timeout).await
        };
        wait_timeout
            .wait(client, self.inner.path.as_str(), acquire)
            .await
    }

    /// Returns an error if `requested` is zero or exceeds the semaphore's fixed limit.
    fn validate_count(&self, requested: u32) -> Result<(), Error> {
        let max_leases = match self.inner.count.0 {
            Count::Fixed(max_leases) => max_leases,
            Count::Shared(_) => u32::MAX,
        };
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
        let locks = &self.inner.locks;
        loop {
            let failure = match self.acquire_once(requested, timeout).await {
                Ok(holds) => return Ok(holds.map(|holds| Guard::from_holds(self.path(), holds))),
                Err(AcquireError::Count(error)) => return Err(error),
                Err(AcquireError::Attempt(error)) => error,
            };
            locks
                .recover(failure)
                .await
                .map_err(|error| Error::from_attempt(self.path(), error))?;
        }
    }

    async fn acquire_once(
        &self,
        requested: u32,
        timeout: &WaitTimeout,
    ) -> Result<Option<Vec<Hold>>, AcquireError> {
        let mut acquisition = Acquisition::new(&self.inner.locks);
        let no_timeout = WaitTimeout::default();
        let lock = tokio::select! {
            biased;
            lock = acquisition.acquire(&no_timeout) => lock?,
            full = self.time_out_when_full(requested, timeout) => {
                full?;
                None
            }
        };
        let Some(lock) = lock else {
            acquisition.leave().await?;
            return Ok(None);
        };
        let taken = self
            .take_leases(requested, lock.watcher().session, timeout)
            .await?;
        match lock.release().await {
            // It does not matter if the mutex node was deleted, as the mutex is no longer needed.
            Ok(()) | Err(AttemptError::NodeGone) => Ok(taken),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits until fewer than `requested` leases are available, and then waits for `timeout` to
    /// expire.
    ///
    /// The timeout does not start while enough leases are available. In that case, the clients
    /// ahead of this one each hold the internal mutex for only a few round trips, so the wait is
    /// short.
    async fn time_out_when_full(
        &self,
        requested: u32,
        timeout: &WaitTimeout,
    ) -> Result<(), AcquireError> {
        if timeout.is_unlimited() {
            return std::future::pending().await;
        }
        self.wait_until(&self.inner.leases.client, |names, count| {
            let taken = self.inner.leases.count(names);
            (i64::from(taken) + i64::from(requested) > count).then_some(())
        })
        .await?;
        timeout.expired().await;
        Ok(())
    }

    /// Acquires `requested` leases using `session`. That session must already hold the internal
    /// mutex.
    ///
    /// On timeout, releases any leases taken so far and returns `None`.
    async fn take_leases(
        &self,
        requested: u32,
        session: SessionId,
        timeout: &WaitTimeout,
    ) -> Result<Option<Vec<Hold>>, AcquireError> {
        let leases = &self.inner.leases;
        let client = leases.client.with_session(session);
        let mut holds: Vec<Hold> = Vec::new();
        while holds.len() < usize::try_from(requested).unwrap_or(usize::MAX) {
            let connection = ConnectionMonitor::new(&client);
            let create = || {
                let mode = CreateMode::EphemeralSequential;
                OwnedNode::create(
                    &client,
                    leases.path(),
                    leases.new_id(),
                    LEASE_NAME,
                    mode,
                    leases.data(),
                )
            };
            // `biased` ensures that the create request is sent first, so the list of children
            // normally includes the new node. Pipelining the two requests saves a round trip.
            let (node, prefetched_children) = tokio::join!(biased; connection.retry_on_read_only(create), leases.children(&client));
            let node = node?;
            if !self
                .wait_granted(&client, &node, prefetched_children.ok(), timeout)
                .await?
            {
                node.delete(&connection).await?;
                for hold in holds.iter().rev() {
                    hold.release().await?;
                }
                return Ok(None);
            }
            holds.push(leases.start_hold(node, LastRead::default(), connection));
        }
        Ok(Some(holds))
    }

    /// Waits until the lease for `node` is granted. Returns `false` on timeout.
    ///
    /// The lease is granted once the number of lease nodes is within the semaphore's limit.
    /// `prefetched_children` contains the names of the lease nodes, as listed right after `node`
    /// was created.
    async fn wait_granted(
        &self,
        client: &Client,
        node: &OwnedNode,
        mut prefetched_children: Option<Vec<String>>,
        timeout: &WaitTimeout,
    ) -> Result<bool, AcquireError> {
        let (leases, name) = (&self.inner.leases, node.name().to_owned());
        let status_of = |names: &[String], count| {
            if !names.contains(&name) {
                return LeaseStatus::NodeGone;
            }
            if i64::from(leases.count(names)) > count {
                return LeaseStatus::Waiting;
            }
            LeaseStatus::Granted
        };
        let mut connection = ConnectionMonitor::new(client);
        loop {
            let current = |names: &[String], count| Some(status_of(names, count));
            let resolved = |names: &[String], count| {
                let status = status_of(names, count);
                (status != LeaseStatus::Waiting).then_some(status)
            };
            let prefetched = match prefetched_children.take() {
                Some(names) => status_of(&names, self.inner.count.get().await?),
                None => LeaseStatus::NodeGone,
            };
            let found = match prefetched {
                // If the create was retried, the prefetched list may predate the node. List the
                // children again.
                LeaseStatus::NodeGone => self.wait_until(client, current).await?,
                found => found,
            };
            let status = match found {
                // Start the timeout here, so that it only counts time spent waiting for other
                // clients to release their leases.
                LeaseStatus::Waiting => tokio::select! {
                    biased;
                    status = self.wait_until(client, resolved) => status?,
                    () = timeout.expired() => return Ok(false),
                },
                status => status,
            };
            if status == LeaseStatus::NodeGone {
                node.mark_gone();
                return Err(AttemptError::NodeGone.into());
            }
            let confirmed = connection.confirm_session(node.session()).await;
            if confirmed.map_err(AttemptError::from)? {
                return Ok(true);
            }
        }
    }

    /// Waits until `predicate` returns `Some`.
    ///
    /// The predicate is called with two arguments: the names of the current lease nodes, and the
    /// maximum number of leases.
    async fn wait_until<T>(
        &self,
        client: &Client,
        predicate: impl Fn(&[String], i64) -> Option<T>,
    ) -> Result<T, AcquireError> {
        let (path, leases) = (self.inner.leases.path(), &self.inner.count);
        let mut count = leases.get().await?;
        loop {
            let found = tokio::select! {
                biased;
                found = wait_until::children(client, path, |names| predicate(names, count)) => found?,
                changed = leases.changed(count) => {
                    count = changed?;
                    continue;
                }
            };
            // The count may have changed before the nodes were listed, so check it again.
            let latest = leases.get().await?;
            if latest == count {
                return Ok(found);
            }
            count = latest;
        }
    }

    /// Returns a report that lists the lease holders followed by the waiters.
    pub(super) fn explain(&self) -> Operation<'_, Explanation> {
        let client = &self.inner.leases.user_client;
        Operation::read(client, self.inner.path.as_str(), self.read_explanation())
    }

    async fn read_explanation(&self) -> Result<Explanation, Error> {
        let count = self.inner.count.get().await?;
        let mut leases = self.inner.leases.explain().await?;
        let locks = self.inner.locks.explain().await?;
        let count = usize::try_from(count.max(0)).unwrap_or(usize::MAX);
        // When the semaphore is full, the mutex holder already has a lease node. Avoid listing it
        // twice.
        let already_listed = leases.participants.len().saturating_sub(count).min(1);
        let first = leases.participants.first().map(|first| first.path.clone());
        for waiting in leases.participants.iter_mut().skip(count) {
            waiting.waits_for.clone_from(&first);
        }
        leases
            .participants
            .extend(locks.participants.into_iter().skip(already_listed));
        if let Some(waiters) = leases.participants.get_mut(count..) {
            for waiting in waiters
                .iter_mut()
                .filter(|participant| participant.waits_for.is_none())
            {
                waiting.waits_for.clone_from(&first);
            }
        }
        for (position, participant) in leases.participants.iter_mut().enumerate() {
            participant.position = position;
        }
        leases.path = self.inner.path.clone();
        leases.foreign_children.extend(locks.foreign_children);
        Ok(leases)
    }

    pub(super) async fn acquire(&self) -> Result<Guard, Error> {
        self.acquire_many(1).await
    }

    pub(super) async fn acquire_timeout(&self, timeout: Duration) -> Result<Guard, Error> {
        self.acquire_many_timeout(1, timeout).await
    }

    pub(super) fn try_acquire(&self) -> Operation<'_, Guard> {
        let (leases, count) = (&self.inner.leases, &self.inner.count);
        Operation::read(&leases.user_client, self.inner.path.as_str(), async {
            let unavailable = || Error::timed_out(self.path(), Duration::ZERO);
            leases.pending_releases.wait_deleted(&leases.client).await;
            // Check availability with a read first, which saves four writes if the semaphore is
            // full.
            let taken = leases.fetch_count().await?;
            if i64::from(taken) >= count.get().await? {
                return Err(unavailable());
            }
            self.validate_count(1)?;
            let timeout = WaitTimeout::new(Duration::ZERO);
            let guard = self.acquire_with_retry(1, &timeout).await?;
            guard.ok_or_else(unavailable)
        })
    }
}
