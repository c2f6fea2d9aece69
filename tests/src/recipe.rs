//! Traits that let one test suite cover every lock and election recipe.
//!
//! * [`LockRecipe`] is implemented by every recipe with a wait queue. The tests in
//!   `recipes/locks/wait_queue.rs` use it.
//! * [`ExclusiveRecipe`] is implemented by recipes with a single holder. The tests in
//!   `recipes/locks/exclusive.rs` use it.
//! * [`TimedRecipe`] is implemented by recipes that return guards.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use testkit::sync::Mutex;
use testkit::wait::{WAIT_TIMEOUT, eventually};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use zk_client::{Client, SessionId};
use zk_recipes::guard::{FencingToken, GuardWatcher};
use zk_recipes::inspect::{Contenders, Participant};
use zk_recipes::leader::LeaderTerm;
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreMutex,
    InterProcessSemaphoreV2, ReadLock,
};
use zk_recipes::{Error, Guard, InterProcessMutex, LeaderLatch, LeaderSelector};

use crate::recipe_fixture::{RecipeFixture, synced_stat};

/// A recipe in which clients wait in a queue to acquire a lock, a lease or leadership.
pub trait LockRecipe: Clone + Send + Sync + 'static {
    /// The handle returned by a successful acquire.
    type Held: Held;

    /// The recipe's name, used in paths and messages.
    const NAME: &'static str;

    /// Creates an independent instance of the recipe at `path`.
    #[must_use]
    fn on(client: &Client, path: &str) -> Self;

    /// Acquires the recipe, waiting indefinitely.
    fn acquire(&self) -> impl Future<Output = Result<Self::Held, Error>> + Send;

    /// Returns all holders and waiters, in queue order.
    fn participants(&self) -> impl Future<Output = Result<Vec<Participant>, Error>> + Send;

    /// Returns the paths under which the recipe creates its nodes.
    #[must_use]
    fn parents(path: &str) -> Vec<String>;
}

/// Spawns a task that acquires `lock`, and returns once its node is in the queue.
///
/// # Panics
/// If a request fails.
pub async fn spawn_queued<R: LockRecipe>(lock: &R) -> JoinHandle<Result<R::Held, Error>> {
    let paths = async || {
        let participants = lock.participants().await;
        let participants = participants.expect("listing participants should succeed");
        Vec::from_iter(participants.into_iter().map(|node| node.path))
    };
    let (before, waiter) = (paths().await, lock.clone());
    let task = tokio::spawn(async move { waiter.acquire().await });
    let joined = async || {
        paths()
            .await
            .into_iter()
            .find(|path| !before.contains(path))
    };
    eventually("the waiter is queued", WAIT_TIMEOUT, joined).await;
    task
}

/// A handle to an acquired lock, lease or leadership.
///
/// Dropping the handle starts a release in the background.
pub trait Held: Send + Sync + 'static {
    /// Returns a watcher that reports whether this lock, lease or leadership is still held.
    fn watcher(&self) -> GuardWatcher;

    /// Releases the lock, lease or leadership, and waits for the release to complete.
    fn release(self) -> impl Future<Output = Result<(), Error>> + Send;

    /// Returns whether the lock, lease or leadership is still held, as far as the client knows.
    fn is_held(&self) -> bool {
        self.watcher().state() == zk_recipes::guard::LockState::Held
    }

    /// Returns the fencing token, which increases with each acquisition.
    fn fencing_token(&self) -> FencingToken {
        self.watcher().fencing_token()
    }

    /// Returns the id of the holder's session.
    fn session_id(&self) -> SessionId {
        self.watcher().session_id()
    }

    /// Asserts that the holder's node exists and is owned by the holder's session.
    fn assert_node_exists(&self, client: &Client) -> impl Future<Output = ()> + Send {
        let (client, held) = (client.clone(), self.watcher());
        async move {
            let node = synced_stat(&client, held.path())
                .await
                .expect("the holder's node should exist");
            assert_eq!(node.ephemeral_owner, held.session_id());
        }
    }
}

impl Held for Guard {
    fn watcher(&self) -> GuardWatcher {
        self.watcher()
    }

    async fn release(self) -> Result<(), Error> {
        self.release().await
    }
}

/// Returns `None` if a timed wait failed because other clients blocked it.
pub fn unless_timed_out<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_timed_out() => Ok(None),
        result => result.map(Some),
    }
}

/// A recipe that returns guards and supports acquiring with a timeout.
pub trait TimedRecipe: LockRecipe<Held = Guard> {
    /// Acquires the recipe, or returns `None` on timeout.
    fn acquire_timeout(
        &self,
        timeout: Duration,
    ) -> impl Future<Output = Result<Option<Guard>, Error>> + Send;

    /// Tries to acquire the recipe without waiting for other clients. Returns `None` if it is not
    /// available.
    fn try_acquire(&self) -> impl Future<Output = Result<Option<Guard>, Error>> + Send;
}

/// A recipe that has one holder at a time and serves waiters in FIFO order.
pub trait ExclusiveRecipe: LockRecipe {}

/// Returns the session ids of all holders and waiters, in queue order.
///
/// # Panics
/// If a request fails.
pub async fn contender_sessions(recipe: &impl LockRecipe) -> Vec<SessionId> {
    let participants = recipe
        .participants()
        .await
        .expect("listing participants should succeed")
        .into_iter();
    participants
        .map(|participant| participant.session)
        .collect()
}

/// Like [`contender_sessions()`], but calls `sync` first so that writes made through other ensemble
/// members are visible.
///
/// # Panics
/// If a request fails.
pub async fn synced_contender_sessions<R: LockRecipe>(
    client: &Client,
    path: &str,
) -> Vec<SessionId> {
    client.sync(path).await.expect("sync should succeed");
    contender_sessions(&R::on(client, path)).await
}

/// Creates a fixture with a path that is unique to the given recipe and test.
pub async fn fixture<R: LockRecipe>(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("{}-{test}", R::NAME)).await
}

/// Spawns a task that acquires the recipe, and returns once the task has joined the wait queue.
///
/// # Panics
/// If the contender does not join the queue in time.
pub async fn spawn_contender<R: LockRecipe>(
    client: &Client,
    path: &str,
) -> JoinHandle<Result<R::Held, Error>> {
    let before = synced_contender_sessions::<R>(client, path).await.len();
    let recipe = R::on(client, path);
    let task = tokio::spawn(async move { recipe.acquire().await });
    eventually("the contender joins the queue", WAIT_TIMEOUT, async || {
        (synced_contender_sessions::<R>(client, path).await.len() > before).then_some(())
    })
    .await;
    task
}

/// Counts the nodes that the recipe currently has under `path`.
///
/// # Panics
/// If a request fails.
pub async fn node_count<R: LockRecipe>(client: &Client, path: &str) -> usize {
    let mut count = 0;
    client.sync(path).await.expect("sync should succeed");
    for parent in R::parents(path) {
        match client.get_children(&parent).await {
            Ok(children) => count += children.names.len(),
            Err(error) if error.is_no_node() => {}
            Err(error) => panic!("{error}"),
        }
    }
    count
}

/// Waits until there are exactly `count` holders and waiters in total.
///
/// # Panics
/// On timeout.
pub async fn wait_contenders<R: LockRecipe>(
    fixture: &RecipeFixture,
    client: &Client,
    count: usize,
) {
    eventually(
        &format!("the queue has {count} contenders"),
        WAIT_TIMEOUT,
        async || {
            (synced_contender_sessions::<R>(client, &fixture.path)
                .await
                .len()
                == count)
                .then_some(())
        },
    )
    .await;
}

/// Waits until all of the recipe's nodes and watches have been removed.
///
/// # Panics
/// On timeout.
pub async fn wait_clean<R: LockRecipe>(fixture: &RecipeFixture, client: &Client) {
    eventually(
        "all nodes and watches are removed",
        WAIT_TIMEOUT,
        async || {
            (node_count::<R>(client, &fixture.path).await == 0 && fixture.watches().await == 0)
                .then_some(())
        },
    )
    .await;
}

impl ExclusiveRecipe for InterProcessMultiLock {}

/// Tests the multi-lock with two mutexes. Contenders wait in the queue of the first mutex.
impl LockRecipe for InterProcessMultiLock {
    type Held = Guard;
    const NAME: &'static str = "multi-lock";

    fn on(client: &Client, path: &str) -> Self {
        let [first, second] = ["first", "second"].map(|name| {
            InterProcessMutex::new(client, format!("{path}/{name}"))
                .expect("the path should be valid")
        });
        let builder = Self::builder().lock(&first).lock(&second);
        builder
            .build()
            .expect("two distinct mutexes form a valid multi-lock")
    }

    async fn acquire(&self) -> Result<Guard, Error> {
        self.acquire().await
    }

    async fn participants(&self) -> Result<Vec<Participant>, Error> {
        self.members()[0].participants().await
    }

    fn parents(path: &str) -> Vec<String> {
        vec![format!("{path}/first"), format!("{path}/second")]
    }
}

impl TimedRecipe for InterProcessMultiLock {
    async fn acquire_timeout(&self, timeout: Duration) -> Result<Option<Guard>, Error> {
        unless_timed_out(self.acquire_timeout(timeout).await)
    }

    async fn try_acquire(&self) -> Result<Option<Guard>, Error> {
        unless_timed_out(self.try_acquire().await)
    }
}

impl ExclusiveRecipe for LatchRecipe {}

/// A [`LockRecipe`] adapter for [`LeaderLatch`].
///
/// Each acquisition starts a new latch, waits for leadership and then drops the latch. The returned
/// guard stays valid after the latch is dropped.
#[derive(Clone)]
pub struct LatchRecipe {
    client: Client,
    path: String,
    /// Watchers for previous leadership terms.
    terms: Arc<Mutex<Vec<GuardWatcher>>>,
}

impl LatchRecipe {
    fn start(&self) -> Result<LeaderLatch, Error> {
        LeaderLatch::start(&self.client, &self.path)
    }

    fn terms(&self) -> MutexGuard<'_, Vec<GuardWatcher>> {
        self.terms.lock()
    }

    /// Waits until the nodes from previous leadership terms have been deleted.
    ///
    /// Dropping a guard deletes its node in the background, and latches in the same process do not
    /// coordinate. Without this wait, a new latch could be queued behind the old node.
    async fn wait_old_nodes_deleted(&self) {
        let is_finished = |term: &mut GuardWatcher| term.state().is_final();
        let finished: Vec<_> = self.terms().extract_if(.., is_finished).collect();
        for term in finished {
            eventually(
                "the previous term's node is deleted",
                WAIT_TIMEOUT,
                async || {
                    let stat = self.client.exists(term.path()).await;
                    stat.expect("exists should succeed").is_none().then_some(())
                },
            )
            .await;
        }
    }
}

impl LockRecipe for LatchRecipe {
    type Held = Guard;
    const NAME: &'static str = "latch";

    fn on(client: &Client, path: &str) -> Self {
        Self {
            client: client.clone(),
            path: path.to_owned(),
            terms: Arc::default(),
        }
    }

    async fn acquire(&self) -> Result<Guard, Error> {
        let latch = self.start()?;
        let guard = latch.leadership().await?;
        self.terms().push(guard.watcher());
        drop(latch);
        Ok(guard)
    }

    async fn participants(&self) -> Result<Vec<Participant>, Error> {
        Ok(Contenders::read(&self.client, &self.path)
            .await?
            .by_recipe
            .into_iter()
            .flat_map(|(_, participants)| participants)
            .collect())
    }

    fn parents(path: &str) -> Vec<String> {
        vec![path.to_owned()]
    }
}

impl TimedRecipe for LatchRecipe {
    async fn acquire_timeout(&self, timeout: Duration) -> Result<Option<Guard>, Error> {
        self.wait_old_nodes_deleted().await;
        let latch = self.start()?;
        let guard = unless_timed_out(latch.leadership_timeout(timeout).await)?;
        match &guard {
            Some(guard) => self.terms().push(guard.watcher()),
            None => latch.close().await?,
        }
        Ok(guard)
    }

    async fn try_acquire(&self) -> Result<Option<Guard>, Error> {
        self.wait_old_nodes_deleted().await;
        // Do not join the queue if leadership is not available immediately.
        if !self.participants().await?.is_empty() {
            return Ok(None);
        }
        self.acquire_timeout(Duration::ZERO).await
    }
}

impl ExclusiveRecipe for SelectorRecipe {}

/// A [`LockRecipe`] adapter for [`LeaderSelector`].
///
/// Each acquisition starts a new selector, which keeps leadership until the returned
/// [`SelectorTerm`] is released.
#[derive(Clone, Debug)]
pub struct SelectorRecipe {
    client: Client,
    path: String,
}

type RunFuture = Pin<Box<dyn Future<Output = Result<Result<(), Infallible>, Error>> + Send>>;

/// A handle to the leadership acquired through a [`SelectorRecipe`].
///
/// The selector's `run` future is not polled again until [`release`](Held::release) is called.
/// Dropping this handle cancels the future.
pub struct SelectorTerm {
    term: GuardWatcher,
    done: oneshot::Sender<()>,
    run: Mutex<RunFuture>,
}

impl Held for SelectorTerm {
    fn watcher(&self) -> GuardWatcher {
        self.term.clone()
    }

    async fn release(self) -> Result<(), Error> {
        let Self { done, run, .. } = self;
        // Ignore errors: the selector may already have stopped.
        let _ = done.send(());
        let run = run.into_inner();
        run.await
            .map(|work| work.expect("the leader callback never fails"))
    }
}

impl LockRecipe for SelectorRecipe {
    type Held = SelectorTerm;
    const NAME: &'static str = "selector";

    fn on(client: &Client, path: &str) -> Self {
        Self {
            client: client.clone(),
            path: path.to_owned(),
        }
    }

    async fn acquire(&self) -> Result<SelectorTerm, Error> {
        let selector = LeaderSelector::new(&self.client, &self.path)?;
        let (terms_tx, mut terms) = mpsc::unbounded_channel();
        let mut run: RunFuture = Box::pin(async move {
            let work = |term: LeaderTerm| {
                let (done, done_rx) = oneshot::channel();
                terms_tx
                    .send((term.watcher().clone(), done))
                    .expect("`acquire` should be waiting to receive the leadership term");
                async move {
                    done_rx
                        .await
                        .expect("the sender should outlive the selector's `run` future");
                    Ok(())
                }
            };
            selector.run(work).await
        });
        tokio::select! {
            biased;
            result = &mut run => Err(result.expect_err("the leader callback should not finish \
                before leadership is released")),
            term = terms.recv() => {
                let (term, done) = term.expect("the selector's `run` future should keep the \
                    channel open");
                Ok(SelectorTerm { term, done, run: Mutex::new(run) })
            }
        }
    }

    async fn participants(&self) -> Result<Vec<Participant>, Error> {
        let selector = LeaderSelector::new(&self.client, &self.path)?;
        selector.participants().await
    }

    fn parents(path: &str) -> Vec<String> {
        vec![path.to_owned()]
    }
}

macro_rules! impl_lock_recipe {
    ($recipe:ty, $name:literal, $new:expr, $side:expr, $parents:expr) => {
        impl LockRecipe for $recipe {
            type Held = Guard;
            const NAME: &'static str = $name;

            fn on(client: &Client, path: &str) -> Self {
                ($new)(client, path).expect("the path should be valid")
            }

            async fn acquire(&self) -> Result<Guard, Error> {
                ($side)(self).acquire().await
            }

            async fn participants(&self) -> Result<Vec<Participant>, Error> {
                ($side)(self).participants().await
            }

            fn parents(path: &str) -> Vec<String> {
                let parents: &[&str] = &$parents;
                parents.iter().map(|name| format!("{path}{name}")).collect()
            }
        }

        impl TimedRecipe for $recipe {
            async fn acquire_timeout(&self, timeout: Duration) -> Result<Option<Guard>, Error> {
                unless_timed_out(($side)(self).acquire_timeout(timeout).await)
            }

            async fn try_acquire(&self) -> Result<Option<Guard>, Error> {
                unless_timed_out(($side)(self).try_acquire().await)
            }
        }
    };
}

impl_lock_recipe!(
    InterProcessMutex,
    "mutex",
    InterProcessMutex::new,
    |lock: &Self| lock.clone(),
    [""]
);
impl_lock_recipe!(
    InterProcessReadWriteLock,
    "write-lock",
    InterProcessReadWriteLock::new,
    |lock: &Self| lock.write_lock().clone(),
    [""]
);
impl_lock_recipe!(
    InterProcessSemaphoreMutex,
    "semaphore-mutex",
    InterProcessSemaphoreMutex::new,
    |lock: &Self| lock.clone(),
    ["/locks", "/leases"]
);

impl ExclusiveRecipe for InterProcessMutex {}
impl ExclusiveRecipe for InterProcessReadWriteLock {}
impl ExclusiveRecipe for InterProcessSemaphoreMutex {}

impl_lock_recipe!(
    ReadLock,
    "read-lock",
    |client, path| Ok::<_, Error>(
        InterProcessReadWriteLock::new(client, path)?
            .read_lock()
            .clone()
    ),
    |lock: &Self| lock.clone(),
    [""]
);
// The semaphore has three leases, and each acquisition takes one.
impl_lock_recipe!(
    InterProcessSemaphoreV2,
    "semaphore",
    |client, path| Self::new(client, path, 3),
    |semaphore: &Self| semaphore.clone(),
    ["/locks", "/leases"]
);
