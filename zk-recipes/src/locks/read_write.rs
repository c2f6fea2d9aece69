//! A distributed read-write lock, [`InterProcessReadWriteLock`].
//!
//! This module defines the node names and the ordering rules. The rest of the implementation is
//! shared with the other [locks](super::lock).

use std::sync::Arc;

use zk_client::{Client, IntoPath};
use zk_proto::ZPath;

use super::lock::{QueueLock, acquiring, queueing_options};
use crate::contender::order::{QueueRules, READER_NAME, Role, WRITER_NAME};
use crate::contender::wait_queue::{QueueOptions, WaitQueue};
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind, LockError};
use crate::guard::Guard;
use crate::guard::share::LockKind;
use crate::operation::Operation;

/// A fair distributed lock that is held by either many readers or one writer.
///
/// Contenders are served in the order of their nodes: a reader waits for the writers ahead of it,
/// and a writer for everyone ahead. A writer has no node while it
/// [waits in memory](crate::InterProcessMutex#many-waiters), so a later reader can go first.
///
/// Readers and batches of a client's writers alternate, and get about equal time. When a writer
/// sees a reader, the client's waiting writers get nodes: up to 16 at first, and then as many as
/// would have fit into the last batch's wait, from 4 to 16. A later writer joins a batch that has
/// room, which takes one more read, unless a reader has queued behind it.
///
/// The node layout is compatible with Curator's `InterProcessReadWriteLock`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::locks::InterProcessReadWriteLock;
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
/// # Reentrancy, downgrading and upgrading
///
/// Both locks are [reentrant](crate::InterProcessMutex#reentrancy), and a writer can also acquire
/// the read lock. A reader reenters even if a writer is waiting. There is no
/// [`LockHandle`](super::LockHandle) for this lock, so nest `with_lock` calls to reenter it.
///
/// A writer can become a reader by calling [`downgrade`](Self::downgrade), or by acquiring the read
/// lock reentrantly and keeping that guard. Either way, the read lock gets its own node and keeps
/// the writer's [fencing token](Guard::fencing_token).
///
/// A reader cannot upgrade to a writer, because two readers that tried to upgrade at the same time
/// would deadlock. Release the read lock, acquire the write lock, and read the data again, because
/// another writer may have changed it in between. Wherever the read lock could be reentered, an
/// attempt to upgrade fails at once with
/// [`UpgradeWouldDeadlock`](crate::error::LockError::UpgradeWouldDeadlock). Elsewhere, it waits
/// like any other writer.
///
/// # Fencing tokens
///
/// A writer's token is greater than the tokens of all earlier holders. Concurrent readers have
/// different tokens. A resource that accepts only the highest token it has seen would therefore
/// reject an earlier reader that still holds the lock. Readers that need to write should use
/// [`fenced_multi`](Guard::fenced_multi) instead.
#[derive(Clone)]
#[doc(alias = "ReadLock")]
#[doc(alias = "WriteLock")]
pub struct InterProcessReadWriteLock {
    read: ReadLock,
    write: WriteLock,
}

debug_fields!(InterProcessReadWriteLock, |lock| { path: lock.path() });

/// The shared side of an [`InterProcessReadWriteLock`].
///
/// Returned by [`read_lock`](InterProcessReadWriteLock::read_lock).
#[derive(Clone)]
pub struct ReadLock {
    pub(super) lock: QueueLock,
}

debug_fields!(ReadLock, |lock| { path: lock.path() });

/// The exclusive side of an [`InterProcessReadWriteLock`].
///
/// Returned by [`write_lock`](InterProcessReadWriteLock::write_lock).
#[derive(Clone)]
pub struct WriteLock {
    pub(super) lock: QueueLock,
}

debug_fields!(WriteLock, |lock| { path: lock.path() });

acquiring!(ReadLock, "the lock", "the lock's holders");
acquiring!(WriteLock, "the lock", "the lock's holders");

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
            WaitQueue::new(&self.client, &self.path, rules, self.options.clone())
        };
        let read = side(Role::shared(READER_NAME), Role::exclusive(WRITER_NAME))?;
        let write = side(Role::exclusive(WRITER_NAME), Role::shared(READER_NAME))?;
        let read = QueueLock::new(read, LockKind::Read);
        let write = QueueLock::new(write, LockKind::Write);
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
    /// Work that was spawned through `writer` continues, and keeps the write lock until it ends.
    /// The returned guard takes the place of `writer`, so its work can run alongside that work.
    ///
    /// # Errors
    ///
    /// On error, `writer` is dropped, which releases the lock if it is still held.
    ///
    /// * [`WriteLockNotHeld`](crate::error::LockError::WriteLockNotHeld) if `writer` is not a write
    ///   guard of this lock, belongs to a multi-lock, or was acquired by another client.
    /// * [`Lost`](ErrorKind::Lost) if the lock was lost.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * [`Request`](ErrorKind::Request) if the server rejects a request, or the client's retry
    ///   policy gives up.
    ///
    /// # Cancellation
    ///
    /// Dropping the future releases the lock in the background.
    pub fn downgrade(&self, writer: Guard) -> Operation<'_, Guard> {
        let queue = &self.read.lock.queue;
        Operation::read(
            &queue.user_client,
            queue.path.as_str(),
            self.replace_writer(writer),
        )
    }

    async fn replace_writer(&self, writer: Guard) -> Result<Guard, Error> {
        let node = writer.path();
        let rules = &self.write.lock.queue.rules;
        let is_ours = node.parent().is_some_and(|parent| parent == self.path())
            && rules.has_own_role(node.name().unwrap_or_default())
            // Reject multi-lock guards, because they also hold nodes that belong to other locks'
            // queues.
            && writer.shares().len() == 1;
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
        let lock = &self.read.lock;
        let share = &writer.shares()[0];
        let Some(reader) = lock.downgrade(share).await? else {
            return Ok(writer);
        };
        let reader = lock.first_guard(reader, Arc::clone(&share.level));
        writer.release().await?;
        Ok(reader)
    }
}
