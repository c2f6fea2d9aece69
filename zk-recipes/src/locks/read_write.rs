//! A distributed read-write lock, [`InterProcessReadWriteLock`].
//!
//! This module defines the node names and the ordering rules. It also determines when an owner may
//! hold the read and write locks at the same time. The rest of the implementation is shared with
//! the other [locks](super::lock).

use std::sync::Arc;

use zk_client::{Client, IntoPath};
use zk_proto::ZPath;

use super::lock::{QueueLock, queueing_lock, queueing_options};
use super::owner::Owner;
use crate::error::{Error, ErrorKind, LockError};
use crate::guard::Guard;
use crate::kit::contention::acquisition;
use crate::kit::contention::names::{READER_NAME, WRITER_NAME};
use crate::kit::contention::order::{QueueRules, Role};
use crate::kit::contention::queue::{Queue, QueueOptions};

/// A fair distributed lock that is held by either many readers or one writer.
///
/// A reader waits for all earlier writers, and a writer waits for all earlier readers and writers.
/// The node layout is compatible with Curator's `InterProcessReadWriteLock`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::InterProcessReadWriteLock;
///
/// let lock = InterProcessReadWriteLock::new(&client, "/locks/catalog")?;
/// let first = lock.read_lock().acquire().await?;
/// let second = lock.read_lock().acquire().await?;
/// assert!(lock.write_lock().try_acquire().await.is_err_and(|error| error.is_timed_out()));
/// drop((first, second));
///
/// let writer = lock.write_lock().acquire().await?;
/// let reader = lock.downgrade(writer).await?; // no other writer can get in between
/// assert!(lock.read_lock().try_acquire().await.is_ok());
/// # drop(reader);
/// # Ok(()) }
/// ```
///
/// Clones refer to the same lock instance. See [`InterProcessMutex`](crate::InterProcessMutex) for
/// how the lock handles ACLs, session loss and other recipes on the same path. A read-write lock
/// and a mutex cannot share a path.
///
/// # Downgrading and upgrading
///
/// A writer can become a reader by calling [`downgrade`](Self::downgrade), or by acquiring the
/// [`read_lock`](Self::read_lock) with the [`Owner`] that holds the
/// [`write_lock`](Self::write_lock). The downgraded lock keeps the writer's [fencing
/// token](Guard::fencing_token).
///
/// A reader cannot upgrade to a writer, because two readers that tried to upgrade at the same time
/// would deadlock. Release the read lock first. If the locks are acquired with an `Owner`, an
/// attempt to upgrade fails with [`UpgradeWouldDeadlock`](crate::LockError::UpgradeWouldDeadlock).
/// Without an `Owner`, the attempt cannot be detected, so a task deadlocks if it waits for the
/// write lock while holding the read lock.
///
/// # Fencing tokens
///
/// A writer's token is greater than the tokens of all earlier holders. Concurrent readers have
/// different tokens. A resource that accepts only the highest token it has seen would therefore
/// reject an earlier reader that still holds the lock. Readers that need to write should use
/// [`fenced_multi`](Guard::fenced_multi) instead.
#[derive(Clone, Debug)]
#[doc(alias = "ReadLock")]
#[doc(alias = "WriteLock")]
pub struct InterProcessReadWriteLock {
    read: ReadLock,
    write: WriteLock,
}

/// The shared side of an [`InterProcessReadWriteLock`].
///
/// Returned by [`read_lock`](InterProcessReadWriteLock::read_lock).
#[derive(Clone, Debug)]
pub struct ReadLock {
    pub(super) lock: QueueLock,
}

/// The exclusive side of an [`InterProcessReadWriteLock`].
///
/// Returned by [`write_lock`](InterProcessReadWriteLock::write_lock).
#[derive(Clone, Debug)]
pub struct WriteLock {
    pub(super) lock: QueueLock,
}

queueing_lock!(ReadLock);
queueing_lock!(WriteLock);

/// A builder for an [`InterProcessReadWriteLock`].
///
/// Created by [`InterProcessReadWriteLock::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct ReadWriteLockBuilder {
    client: Client,
    path: String,
    options: QueueOptions,
}

queueing_options!(ReadWriteLockBuilder);

impl ReadWriteLockBuilder {
    /// Builds the lock without contacting the server.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    /// * [`TooLarge`](ErrorKind::TooLarge) if the node data exceeds the size limit.
    pub fn build(self) -> Result<InterProcessReadWriteLock, Error> {
        let side = |own: Role, other: Role| {
            let rules = QueueRules::new(own).with_role(other).reject_other_recipes();
            Queue::new(&self.client, &self.path, rules, self.options.clone())
        };
        let mut read = side(Role::shared(READER_NAME), Role::exclusive(WRITER_NAME))?;
        let write = side(Role::exclusive(WRITER_NAME), Role::shared(READER_NAME))?;
        read.pending_releases = Arc::clone(&write.pending_releases);
        let write = QueueLock::new(write);
        let read = QueueLock {
            queue: Arc::new(read),
            owners: Arc::clone(&write.owners),
        };
        Ok(InterProcessReadWriteLock {
            read: ReadLock { lock: read },
            write: WriteLock { lock: write },
        })
    }
}

impl InterProcessReadWriteLock {
    /// Creates a lock on `path` with the default [options](Self::builder), without contacting the
    /// server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::builder(client, path).build()
    }

    /// Returns a builder for a lock on `path`.
    ///
    /// `path` is the parent of the lock nodes. It is created on demand as a container node.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> ReadWriteLockBuilder {
        ReadWriteLockBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            options: QueueOptions::default(),
        }
    }

    /// Returns the lock's path.
    pub fn path(&self) -> ZPath<'_> {
        self.read.path()
    }

    /// Returns the read lock, which many readers can hold concurrently.
    #[doc(alias = "readLock")]
    pub fn read_lock(&self) -> &ReadLock {
        &self.read
    }

    /// Returns the write lock, which excludes all readers and other writers.
    #[doc(alias = "writeLock")]
    pub fn write_lock(&self) -> &WriteLock {
        &self.write
    }

    /// Atomically downgrades a write lock to a read lock.
    ///
    /// Other readers may then acquire the lock, but no other writer can acquire it during the
    /// downgrade. The returned guard keeps the writer's fencing token. If the write lock was
    /// acquired reentrantly, it remains held until its other guards are dropped.
    ///
    /// The sequence counter overflows after 2^31 nodes have been created under the lock's path.
    /// From then on, a read node cannot take over the write node's position in the queue, so the
    /// returned guard still holds the write lock.
    ///
    /// # Errors
    ///
    /// On error, `writer` is dropped, which releases the lock if it is still held.
    ///
    /// * [`WriteLockNotHeld`](crate::LockError::WriteLockNotHeld) if `writer` is not a write guard
    ///   of this lock, belongs to a multi-lock, or was acquired by another client.
    /// * [`Lost`](ErrorKind::Lost) if the lock was lost.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if the server rejects a request.
    ///
    /// # Cancellation
    ///
    /// Dropping the future releases the lock in the background.
    pub async fn downgrade(&self, writer: Guard) -> Result<Guard, Error> {
        let node = writer.path();
        let rules = &self.write.lock.queue.rules;
        let is_ours = node.parent().is_some_and(|parent| parent == self.path())
            && rules.has_own_role(node.name().unwrap_or_default())
            // Reject multi-lock guards, because they also hold nodes that belong to other locks'
            // queues.
            && writer.holds().len() == 1;
        // Read the session id before calling `is_held`. If this client has started a new session,
        // `is_held` then returns `false` for a guard from the old session. In the opposite order,
        // such a guard could appear to belong to another client.
        let session = self.write.lock.queue.client.session_id();
        let is_other_session = session != writer.session_id() && writer.is_held();
        if !is_ours || is_other_session {
            return Err(Error::new(
                self.path().as_str(),
                ErrorKind::Lock(LockError::WriteLockNotHeld),
            ));
        }
        let Some(reader) = self.read.downgrade_from(&writer).await? else {
            return Ok(writer);
        };
        writer.release().await?;
        Ok(reader)
    }
}

impl ReadLock {
    /// Acquires the read lock on behalf of `owner`.
    ///
    /// This does not wait for other holders if `owner` already holds the read lock or the write
    /// lock through this instance. If the owner holds the write lock, it keeps that lock until the
    /// write guards are dropped.
    ///
    /// # Errors
    ///
    /// See [`acquire`](Self::acquire).
    ///
    /// # Cancellation
    ///
    /// See [`acquire`](Self::acquire).
    pub async fn acquire_as(&self, owner: &Owner) -> Result<Guard, Error> {
        let state = self.lock.owners.state_of(owner);
        let _acquire_guard = state.acquire_lock.lock().await;
        if let Some(guard) = state.shared.reenter() {
            return Ok(guard);
        }
        let guard = match state.exclusive.reenter() {
            Some(writer) => self.downgrade_from(&writer).await?.unwrap_or(writer),
            None => self.acquire().await?,
        };
        state.shared.set(&guard);
        Ok(guard)
    }

    /// Returns `true` if `owner` holds the read lock through this instance and the lock is neither
    /// suspended nor lost.
    pub fn is_held_by(&self, owner: &Owner) -> bool {
        self.lock.is_held_by(owner, |state| &state.shared)
    }

    /// Acquires a read lock that has the same queue position as `writer`. Returns `None` if the
    /// write lock cannot be downgraded.
    async fn downgrade_from(&self, writer: &Guard) -> Result<Option<Guard>, Error> {
        let queue = &self.lock.queue;
        let held = &writer.holds()[0];
        let downgraded = acquisition::downgrade(queue, held).await;
        let downgraded = downgraded.map_err(|error| Error::from_attempt(queue.path(), error))?;
        Ok(downgraded.map(|hold| Guard::from_holds(queue.path(), vec![hold])))
    }
}

impl WriteLock {
    /// Acquires the write lock on behalf of `owner`.
    ///
    /// If `owner` already holds the write lock through this instance, this returns immediately
    /// without sending a request.
    ///
    /// # Errors
    ///
    /// Returns [`UpgradeWouldDeadlock`](crate::LockError::UpgradeWouldDeadlock) if `owner` holds
    /// only the read lock. See [`acquire`](Self::acquire) for the other errors.
    ///
    /// # Cancellation
    ///
    /// See [`acquire`](Self::acquire).
    pub async fn acquire_as(&self, owner: &Owner) -> Result<Guard, Error> {
        let state = self.lock.owners.state_of(owner);
        let _acquire_guard = state.acquire_lock.lock().await;
        if let Some(guard) = state.exclusive.reenter() {
            return Ok(guard);
        }
        if state.shared.reenter().is_some() {
            let path = self.path().as_str();
            return Err(Error::new(
                path,
                ErrorKind::Lock(LockError::UpgradeWouldDeadlock),
            ));
        }
        let guard = self.acquire().await?;
        state.exclusive.set(&guard);
        Ok(guard)
    }

    /// Returns `true` if `owner` holds the write lock through this instance and the lock is neither
    /// suspended nor lost.
    pub fn is_held_by(&self, owner: &Owner) -> bool {
        self.lock.is_held_by(owner, |state| &state.exclusive)
    }
}
