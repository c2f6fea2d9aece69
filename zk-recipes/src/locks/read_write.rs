//! `InterProcessReadWriteLock`: many readers or one writer, between processes.
//!
//! Here are the names of its nodes, their rules, and what an owner may hold at the same time. The rest is common to all
//! [locks](super::lock).

use std::sync::Arc;

use zk_client::{Client, IntoPath};
use zk_proto::ZPath;

use super::lock::{QueueLock, queueing_lock, queueing_options};
use super::owner::Owner;
use crate::error::{Error, ErrorKind};
use crate::guard::Guard;
use crate::kit::acquisition;
use crate::kit::names::{READER_NAME, WRITER_NAME};
use crate::kit::order::{QueueRules, Role};
use crate::kit::queue::{Queue, QueueOptions};

/// A lock between processes that many can hold for reading, or one for writing. First come first served: a reader waits for the
/// writers that came before it, a writer for everybody who did. It uses the same nodes as Curator's `InterProcessReadWriteLock`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::InterProcessReadWriteLock;
///
/// let lock = InterProcessReadWriteLock::new(&client, "/locks/catalogue")?;
/// let one = lock.read_lock().acquire().await?;
/// let other = lock.read_lock().acquire().await?;
/// assert!(lock.write_lock().try_acquire().await?.is_none());
/// drop((one, other));
///
/// let writer = lock.write_lock().acquire().await?;
/// let reader = lock.downgrade(writer).await?; // no other writer comes in between
/// assert!(lock.read_lock().try_acquire().await?.is_some());
/// # drop(reader);
/// # Ok(()) }
/// ```
///
/// A clone is the same instance. Access lists, lost sessions and other recipes on the same path are as with
/// [`InterProcessMutex`](crate::InterProcessMutex), which is one of those others.
///
/// # From one side to the other
///
/// A writer can go on as a reader: with [`downgrade`](Self::downgrade), or as an [`Owner`] that acquires the
/// [`read_lock`](Self::read_lock) while it holds the [`write_lock`](Self::write_lock). It keeps its
/// [fencing token](Guard::fencing_token).
///
/// A reader cannot become a writer: two that tried would wait for each other. It has to release the lock first. An owner that
/// tries is [told so](ErrorKind::UpgradeWouldDeadlock); without an owner the lock does not know who asks, and a task that waits for the
/// write lock while it holds the read lock waits for itself.
///
/// # Fencing tokens
///
/// The token of a writer is greater than those of all earlier holders. Several readers hold at the same time, and a resource that
/// refuses smaller tokens would refuse the first of them: readers that write use [`fenced_multi`](Guard::fenced_multi).
#[derive(Clone, Debug)]
#[doc(alias = "ReadLock")]
#[doc(alias = "WriteLock")]
pub struct InterProcessReadWriteLock {
    read: ReadLock,
    write: WriteLock,
}

/// The side of an [`InterProcessReadWriteLock`] that many can hold. From [`read_lock`](InterProcessReadWriteLock::read_lock).
#[derive(Clone, Debug)]
pub struct ReadLock {
    pub(super) lock: QueueLock,
}

/// The side of an [`InterProcessReadWriteLock`] that one can hold. From [`write_lock`](InterProcessReadWriteLock::write_lock).
#[derive(Clone, Debug)]
pub struct WriteLock {
    pub(super) lock: QueueLock,
}

queueing_lock!(ReadLock);
queueing_lock!(WriteLock);

/// Options of an [`InterProcessReadWriteLock`]. From [`InterProcessReadWriteLock::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it builds"]
pub struct ReadWriteLockBuilder {
    client: Client,
    path: String,
    options: QueueOptions,
}

queueing_options!(ReadWriteLockBuilder);

impl ReadWriteLockBuilder {
    /// The lock. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed; [`TooLarge`](ErrorKind::TooLarge).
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
    /// A lock on `path`, with the defaults of the [builder](Self::builder). Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::builder(client, path).build()
    }

    /// Starts to describe a lock on `path`, the parent of the lock's nodes. It is made when needed, as a container.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> ReadWriteLockBuilder {
        ReadWriteLockBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            options: QueueOptions::default(),
        }
    }

    /// The path that is contended for.
    pub fn path(&self) -> ZPath<'_> {
        self.read.path()
    }

    /// The side that many can hold at the same time.
    #[doc(alias = "readLock")]
    pub fn read_lock(&self) -> &ReadLock {
        &self.read
    }

    /// The side that one can hold, while nobody holds the other one.
    #[doc(alias = "writeLock")]
    pub fn write_lock(&self) -> &WriteLock {
        &self.write
    }

    /// Goes on as a reader: other readers may hold the lock then, too, and no writer comes in between. The new guard has the token of
    /// the writer. Other guards of the same acquisition keep the lock for writing until they are gone.
    ///
    /// After 2^31 creates below the lock's path the numbers of its nodes say nothing about their order, and a node cannot be given
    /// the place of another one. Then the lock stays held for writing.
    ///
    /// # Errors
    ///
    /// The lock is released then, if it is still held.
    ///
    /// * [`WriteLockNotHeld`](ErrorKind::WriteLockNotHeld): this is no guard of the lock's other side, or one of a multi-lock, or another
    ///   client acquired it;
    /// * [`Lost`](ErrorKind::Lost), [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request) if the server refuses a request.
    ///
    /// # Cancellation
    ///
    /// The lock is released, in the background.
    pub async fn downgrade(&self, writer: Guard) -> Result<Guard, Error> {
        let node = writer.path();
        let rules = &self.write.lock.queue.rules;
        let is_ours = node.parent().is_some_and(|parent| parent == self.path())
            && rules.has_own_role(node.name().unwrap_or_default())
            // The guard of a multi-lock has nodes of other locks, too, whose places say nothing here.
            && writer.holds().len() == 1;
        // The session first: when the client has another one, it does not hold any more what it held in the last.
        let session = self.write.lock.queue.client.session_id();
        let is_other_session = session != writer.session_id() && writer.is_held();
        if !is_ours || is_other_session {
            return Err(Error::new(
                self.path().as_str(),
                ErrorKind::WriteLockNotHeld,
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
    /// Acquires the lock for reading, for `owner`: at once if that owner holds it already through this instance, for reading or for
    /// writing. What it holds for writing stays held until those guards are gone.
    ///
    /// # Errors
    ///
    /// As [`acquire`](Self::acquire).
    ///
    /// # Cancellation
    ///
    /// As [`acquire`](Self::acquire).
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

    /// Whether `owner` holds the lock for reading through this instance, and is not in doubt about it.
    pub fn is_held_by(&self, owner: &Owner) -> bool {
        self.lock.is_held_by(owner, |state| &state.shared)
    }

    /// Another guard, for reading, of what `writer` holds; `None` where that is not possible.
    async fn downgrade_from(&self, writer: &Guard) -> Result<Option<Guard>, Error> {
        let queue = &self.lock.queue;
        let held = &writer.holds()[0];
        let downgraded = acquisition::downgrade(queue, held).await;
        let downgraded = downgraded.map_err(|error| Error::from_attempt(queue.path(), error))?;
        Ok(downgraded.map(|hold| Guard::from_holds(queue.path(), vec![hold])))
    }
}

impl WriteLock {
    /// Acquires the lock for writing, for `owner`: at once, and without a request, if that owner holds it so already through this
    /// instance.
    ///
    /// # Errors
    ///
    /// As [`acquire`](Self::acquire); [`UpgradeWouldDeadlock`](ErrorKind::UpgradeWouldDeadlock) if the owner would wait for itself.
    ///
    /// # Cancellation
    ///
    /// As [`acquire`](Self::acquire).
    pub async fn acquire_as(&self, owner: &Owner) -> Result<Guard, Error> {
        let state = self.lock.owners.state_of(owner);
        let _acquire_guard = state.acquire_lock.lock().await;
        if let Some(guard) = state.exclusive.reenter() {
            return Ok(guard);
        }
        if state.shared.reenter().is_some() {
            let path = self.path().as_str();
            return Err(Error::new(path, ErrorKind::UpgradeWouldDeadlock));
        }
        let guard = self.acquire().await?;
        state.exclusive.set(&guard);
        Ok(guard)
    }

    /// Whether `owner` holds the lock for writing through this instance, and is not in doubt about it.
    pub fn is_held_by(&self, owner: &Owner) -> bool {
        self.lock.is_held_by(owner, |state| &state.exclusive)
    }
}
