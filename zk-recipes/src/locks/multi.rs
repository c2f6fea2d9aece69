//! `InterProcessMultiLock`: several locks as one.
//!
//! The members are acquired one after the other, in their order, and released in the reverse order. It stores nothing of its own.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use zk_proto::ZPath;

use super::leases::Semaphore;
use super::lock::QueueLock;
use super::mutex::InterProcessMutex;
use super::read_write::{ReadLock, WriteLock};
use super::semaphore::{InterProcessSemaphoreMutex, InterProcessSemaphoreV2};
use crate::error::{Error, ErrorKind};
use crate::guard::Guard;
use crate::kit::connection::ConnectionMonitor;
use crate::kit::queue::Queue;
use crate::kit::wait_timeout::WaitTimeout;
use crate::participant::Participant;

/// A lock, or a lease of a semaphore, as a part of an [`InterProcessMultiLock`].
#[derive(Clone, Debug)]
pub struct LockMember(Member);

#[derive(Clone, Debug)]
enum Member {
    Queue(QueueLock),
    Semaphore(Semaphore),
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
    /// Its path.
    pub fn path(&self) -> ZPath<'_> {
        match &self.0 {
            Member::Queue(lock) => lock.path(),
            Member::Semaphore(lock) => lock.path(),
        }
    }

    fn queue(&self) -> &Queue {
        match &self.0 {
            Member::Queue(lock) => &lock.queue,
            Member::Semaphore(lock) => lock.queue(),
        }
    }

    /// All who hold this lock or wait for it, first come first, each as of one moment.
    ///
    /// # Errors
    ///
    /// As `participants` of the lock.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn participants(&self) -> Result<Vec<Participant>, Error> {
        let explanation = match &self.0 {
            Member::Queue(lock) => lock.explain().await?,
            Member::Semaphore(lock) => lock.explain().await?,
        };
        Ok(explanation.participants)
    }

    async fn acquire(&self, mode: WaitMode) -> Result<Option<Guard>, Error> {
        match (&self.0, mode) {
            (Member::Queue(lock), WaitMode::Forever) => lock.acquire().await.map(Some),
            (Member::Queue(lock), WaitMode::Until(deadline)) => {
                lock.acquire_timeout(time_until(deadline)).await
            }
            (Member::Queue(lock), WaitMode::NoWait) => lock.try_acquire().await,
            (Member::Semaphore(lock), WaitMode::Forever) => lock.acquire().await.map(Some),
            (Member::Semaphore(lock), WaitMode::Until(deadline)) => {
                lock.acquire_timeout(time_until(deadline)).await
            }
            (Member::Semaphore(lock), WaitMode::NoWait) => lock.try_acquire().await,
        }
    }
}

/// How long each of the locks is waited for.
#[derive(Clone, Copy, Debug)]
enum WaitMode {
    Forever,
    Until(Instant),
    NoWait,
}

fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

/// Releases what is not wanted without the rest: others must not find it in their way, nor our next attempt. Without a connection that
/// is left to the background, because the time is up.
async fn release_partial(held: Guard) -> Result<(), Error> {
    let connection = ConnectionMonitor::new(held.client());
    let timeout = WaitTimeout::new(Duration::ZERO);
    match timeout.run(connection, held.release()).await {
        Some(Err(error)) if !error.is_lost() => Err(error),
        _ => Ok(()),
    }
}

/// Several locks as one: all of them are held, or none.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::{InterProcessMultiLock, InterProcessMutex};
///
/// let from = InterProcessMutex::new(&client, "/accounts/1")?;
/// let to = InterProcessMutex::new(&client, "/accounts/2")?;
/// let both = InterProcessMultiLock::builder().lock(&from).lock(&to).build()?;
/// let guard = both.acquire().await?;
/// assert!(to.try_acquire().await?.is_none());
/// guard.release().await?;
/// assert!(to.try_acquire().await?.is_some());
/// # Ok(()) }
/// ```
///
/// The locks are acquired in the order in which they were given. Give them in the same order everywhere, such as that of their paths:
/// one client that has the first lock and wants the second, and another one that has the second and wants the first, wait for each
/// other for ever.
///
/// One [`Guard`] holds all of them, and is lost with the first that is. Each lock has a token of its own:
/// [`fencing_tokens`](Guard::fencing_tokens) has them in the order of the locks. [`fencing_token`](Guard::fencing_token) is that of the last
/// lock only; do not give it to a resource that another one of them protects. Its [`fenced_multi`](Guard::fenced_multi) checks all of them, which needs them to be on one ensemble.
#[derive(Clone, Debug)]
pub struct InterProcessMultiLock {
    members: Arc<[LockMember]>,
}

/// The locks of an [`InterProcessMultiLock`]. From [`InterProcessMultiLock::builder`].
#[derive(Clone, Debug, Default)]
#[must_use = "a builder does nothing until it builds"]
pub struct MultiLockBuilder {
    members: Vec<LockMember>,
}

impl MultiLockBuilder {
    /// Adds a lock behind those that were added before: a mutex, a side of a read-write lock, or a semaphore, of which one lease is
    /// taken.
    pub fn lock(mut self, lock: impl Into<LockMember>) -> Self {
        self.members.push(lock.into());
        self
    }

    /// The lock. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](ErrorKind::InvalidArgument): there is no lock in it, or two on one path, or their clients see different roots.
    pub fn build(self) -> Result<InterProcessMultiLock, Error> {
        let lock = InterProcessMultiLock {
            members: self.members.into(),
        };
        let invalid = |reason| Err(Error::new(lock.paths(), ErrorKind::InvalidArgument(reason)));
        let Some((first, others)) = lock.members.split_first() else {
            return invalid("a multi-lock needs a lock; add one to its builder");
        };
        let root = first.queue().client.root();
        if others
            .iter()
            .any(|other| other.queue().client.root() != root)
        {
            return invalid(
                "the clients of these locks see different roots; make them from one view",
            );
        }
        for (index, member) in lock.members.iter().enumerate() {
            if lock.members[..index]
                .iter()
                .any(|other| other.path() == member.path())
            {
                return invalid(
                    "two of these locks are on one path, and the second would wait for the first",
                );
            }
        }
        Ok(lock)
    }
}

impl InterProcessMultiLock {
    /// Starts to list the locks.
    pub fn builder() -> MultiLockBuilder {
        MultiLockBuilder::default()
    }

    /// The locks, in the order in which they are acquired.
    pub fn members(&self) -> &[LockMember] {
        &self.members
    }

    /// For errors: all of them.
    fn paths(&self) -> String {
        let paths = self.members.iter().map(|member| member.path().to_string());
        paths.collect::<Vec<_>>().join(", ")
    }

    /// Waits for all locks, one after the other. If one is lost while others are waited for, all are released, and it begins again.
    ///
    /// # Errors
    ///
    /// Those of the locks. What was acquired is released then. [`Lost`](ErrorKind::Lost) only if one of the locks is told to fail with
    /// its session.
    ///
    /// # Panics
    ///
    /// As the locks.
    ///
    /// # Cancellation
    ///
    /// Safe: what was acquired is released, in the background.
    pub async fn acquire(&self) -> Result<Guard, Error> {
        loop {
            if let Some(guard) = self.acquire_all(WaitMode::Forever).await? {
                return Ok(guard);
            }
        }
    }

    /// As [`acquire`](Self::acquire), but waits for `timeout` at most, for all of them together; `None` when the time is up, with none
    /// held.
    ///
    /// # Errors
    ///
    /// As [`acquire`](Self::acquire).
    ///
    /// # Cancellation
    ///
    /// As [`acquire`](Self::acquire).
    pub async fn acquire_timeout(&self, timeout: Duration) -> Result<Option<Guard>, Error> {
        // A limit beyond what a clock can show is none.
        let deadline = Instant::now().checked_add(timeout);
        self.acquire_all(deadline.map_or(WaitMode::Forever, WaitMode::Until))
            .await
    }

    /// Acquires all locks if there is nobody to wait for; `None` otherwise.
    ///
    /// # Errors
    ///
    /// As [`acquire`](Self::acquire).
    ///
    /// # Cancellation
    ///
    /// As [`acquire`](Self::acquire).
    pub async fn try_acquire(&self) -> Result<Option<Guard>, Error> {
        self.acquire_all(WaitMode::NoWait).await
    }

    /// Acquires each, in order. `None` if one was not granted, with all released; it begins again when one is lost meanwhile.
    async fn acquire_all(&self, mode: WaitMode) -> Result<Option<Guard>, Error> {
        loop {
            let mut held = None::<Guard>;
            let mut lost = None;
            for member in &*self.members {
                let next = match &held {
                    None => member.acquire(mode).await?,
                    Some(held) => tokio::select! {
                        biased;
                        next = member.acquire(mode) => next?,
                        loss = held.lost() => {
                            lost = Some(loss);
                            break;
                        }
                    },
                };
                let Some(next) = next else {
                    if let Some(held) = held {
                        release_partial(held).await?;
                    }
                    return Ok(None);
                };
                held = Some(match held {
                    None => next,
                    Some(held) => held.merge(next, &self.paths()),
                });
            }
            let Some(loss) = lost else {
                return Ok(held);
            };
            drop(held);
            let fails_on_loss = |member: &LockMember| member.queue().fail_on_session_loss;
            if self.members.iter().any(fails_on_loss) {
                return Err(Error::lost(self.paths(), loss));
            }
        }
    }
}
