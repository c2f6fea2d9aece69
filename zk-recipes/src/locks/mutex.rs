//! `InterProcessMutex`: a fair, re-entrant mutex between processes.
//!
//! Here are the names of its nodes and its options. The rest is common to all [locks](super::lock).

use zk_client::{Client, IntoPath};

use super::lock::{QueueLock, queueing_lock, queueing_options};
use super::owner::Owner;
use crate::error::Error;
use crate::guard::Guard;
use crate::kit::names::LOCK_NAME;
use crate::kit::order::{QueueRules, Role};
use crate::kit::queue::{Queue, QueueOptions};

fn mutex_rules(name: impl Into<String>) -> QueueRules {
    QueueRules::new(Role::exclusive(name)).reject_other_recipes()
}

/// A mutex between processes: one at a time holds it, first come first served. Same nodes as Curator's
/// `InterProcessMutex`, so Java and Rust can contend on one path.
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
/// // Another instance on the same path is another contender, in whichever process it is.
/// let other = InterProcessMutex::new(&client, "/locks/report")?;
/// assert!(other.try_acquire().await?.is_none());
///
/// guard.release().await?;
/// assert!(other.try_acquire().await?.is_some());
/// # Ok(()) }
/// ```
///
/// A clone is the same instance. Two instances on one path are two contenders, also in one process on one session: a task
/// that acquires one while holding the other waits for itself. Re-entry goes through a [guard](Guard::reenter) or an
/// [`Owner`] of one instance.
///
/// The access list of the lock's nodes, and of the parents that are made for them, is the [client's](Client::with_acl): all who
/// contend must be able to read each other's nodes, or else their acquire fails as soon as it has to wait, and to create and delete
/// nodes in the path.
///
/// # Other recipes on the same path
///
/// A [`LeaderSelector`](crate::LeaderSelector), also Curator's, queues with the nodes of a mutex: the two wait for each other, and on one
/// path either a selector leads or a mutex is held. All others have nodes of their own, for which a mutex does not wait: a
/// [`LeaderLatch`](crate::LeaderLatch), an [`InterProcessReadWriteLock`](crate::InterProcessReadWriteLock), a
/// [semaphore](crate::InterProcessSemaphoreV2) and the locks of kazoo. A mutex that finds one of them before its own fails with
/// [`RecipeConflict`](crate::ErrorKind::RecipeConflict). Those that come later do not end what is held. They are refused themselves if they are of
/// this crate, except for semaphores, which do not look at the path itself; Java's and kazoo's are not, and hold beside the holder.
///
/// # What a lost session means
///
/// | | holding | waiting |
/// |---|---|---|
/// | connection lost | guard `Suspended`: in doubt; [`run`](Guard::run) goes on while nobody else can hold | goes on waiting: the place in the queue lives with the session |
/// | back, same session | the node is looked at, then `GuardInner` again | nothing to do: the watches were restored |
/// | session over | guard `Lost`, for good; `release` says so | queues again at the back, with the new session; or [fails](MutexBuilder::fail_on_session_loss) |
/// | client closed | guard `Lost` | [`Closed`](crate::ErrorKind::Closed) |
#[derive(Clone, Debug)]
#[doc(alias = "InterProcessLock")]
#[doc(alias = "Lock")]
pub struct InterProcessMutex {
    pub(super) lock: QueueLock,
}

queueing_lock!(InterProcessMutex);

/// Options of an [`InterProcessMutex`]. From [`InterProcessMutex::builder`].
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
#[must_use = "a builder does nothing until it builds"]
pub struct MutexBuilder {
    client: Client,
    path: String,
    rules: QueueRules,
    options: QueueOptions,
}

queueing_options!(MutexBuilder);

impl MutexBuilder {
    /// Another name before the sequence number than Curator's `lock-`; children with other names are no contenders. With
    /// kazoo's `__lock__` a path can be shared with kazoo's `Lock`, and no longer with Curator; with kazoo's `ReadLock`, too, if the mutex
    /// [respects](Self::extra_lock_name) `__rlock__`.
    pub fn lock_name(mut self, name: impl Into<String>) -> Self {
        self.rules = mutex_rules(name);
        self
    }

    /// Also waits for children whose names end in `name` and a sequence number. One way only: whoever made them, Curator for
    /// one, may not wait for ours. Without this an acquire behind the locks of kazoo [fails](crate::ErrorKind::RecipeConflict). Call after [`lock_name`](Self::lock_name).
    pub fn extra_lock_name(mut self, name: impl Into<String>) -> Self {
        self.rules = self.rules.with_role(Role::exclusive(name));
        self
    }

    /// The mutex. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](crate::ErrorKind::BadPath) and [`BadName`](crate::ErrorKind::BadName): the path, or the lock's name, is
    /// malformed; [`TooLarge`](crate::ErrorKind::TooLarge).
    pub fn build(self) -> Result<InterProcessMutex, Error> {
        let queue = Queue::new(&self.client, &self.path, self.rules, self.options)?;
        Ok(InterProcessMutex {
            lock: QueueLock::new(queue),
        })
    }
}

impl InterProcessMutex {
    /// A mutex on `path`, with the defaults of the [builder](Self::builder). Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](crate::ErrorKind::BadPath): the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::builder(client, path).build()
    }

    /// Starts to describe a mutex on `path`, the parent of the lock's nodes. It is made when needed, as a container.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> MutexBuilder {
        MutexBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            rules: mutex_rules(LOCK_NAME),
            options: QueueOptions::default(),
        }
    }

    /// Acquires the lock for `owner`: at once, and without a request, if that owner holds it already through this instance.
    /// The lock is let go when the last of the owner's guards is.
    ///
    /// Two tasks that acquire for one owner at the same time share what the first of them gets.
    ///
    /// # Errors
    ///
    /// As [`acquire`](Self::acquire).
    ///
    /// # Cancellation
    ///
    /// As [`acquire`](Self::acquire).
    pub async fn acquire_as(&self, owner: &Owner) -> Result<Guard, Error> {
        self.lock.acquire_as(owner).await
    }

    /// Whether `owner` holds the lock through this instance, and is not in doubt about it.
    pub fn is_held_by(&self, owner: &Owner) -> bool {
        self.lock.is_held_by(owner, |holds| &holds.exclusive)
    }
}
