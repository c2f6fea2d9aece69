//! A common interface to the lock and election recipes, so that one test can cover all of them.
//!
//! A test takes a [`LockKind`] and creates [`LockRecipe`] objects from it. Nothing is generic over
//! the recipe, so the test is compiled only once.

use std::any::Any;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use testkit::sync::Mutex;
use testkit::wait::{WAIT_TIMEOUT, eventually};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use zk_client::{Client, SessionId};
use zk_recipes::guard::{GuardWatcher, LockState};
use zk_recipes::inspect::{Contenders, Participant};
use zk_recipes::leader::LeaderTerm;
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreMutex,
    InterProcessSemaphoreV2, ReadLock,
};
use zk_recipes::{Error, Guard, InterProcessMutex, LeaderLatch, LeaderSelector};

use crate::recipe_fixture::{RecipeFixture, synced_stat};

type Call<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// A recipe in which clients wait in a queue to acquire a lock, a lease or leadership.
///
/// A selector has no guards, so it supports only `hold` and `participants`.
pub trait LockRecipe: Any + Send + Sync {
    /// Acquires the recipe, waiting indefinitely.
    fn acquire(&self) -> Call<'_, Guard>;

    /// Acquires the recipe, or returns `None` on timeout.
    fn acquire_timeout(&self, timeout: Duration) -> Call<'_, Option<Guard>>;

    /// Acquires the recipe, or returns `None` if that requires waiting for other clients.
    fn try_acquire(&self) -> Call<'_, Option<Guard>>;

    /// Like [`acquire`](Self::acquire), for tests that do not need a guard.
    fn hold(&self) -> Call<'_, Held> {
        Box::pin(async { self.acquire().await.map(Held::from) })
    }

    /// Returns all holders and waiters, in queue order.
    fn participants(&self) -> Call<'_, Vec<Participant>>;
}

/// An acquired lock, lease or leadership. Dropping it starts a release in the background.
pub struct Held {
    watcher: GuardWatcher,
    release: Call<'static, ()>,
}

impl Held {
    /// Releases the lock, lease or leadership, and waits for the release to complete.
    pub fn release(self) -> Call<'static, ()> {
        self.release
    }

    /// Returns whether the lock, lease or leadership is still held, as far as the client knows.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.state() == LockState::Held
    }
}

impl Deref for Held {
    type Target = GuardWatcher;

    fn deref(&self) -> &GuardWatcher {
        &self.watcher
    }
}

impl From<Guard> for Held {
    fn from(guard: Guard) -> Self {
        Self {
            watcher: guard.watcher(),
            release: Box::pin(async { guard.release().await }),
        }
    }
}

/// The recipes that implement [`LockRecipe`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// An [`InterProcessMutex`].
    Mutex,
    /// The read lock of an [`InterProcessReadWriteLock`].
    ReadLock,
    /// The write lock of an [`InterProcessReadWriteLock`].
    WriteLock,
    /// An [`InterProcessSemaphoreV2`] with three leases. Each acquisition takes one.
    Semaphore,
    /// An [`InterProcessSemaphoreMutex`].
    SemaphoreMutex,
    /// An [`InterProcessMultiLock`] of two mutexes. Contenders wait in the queue of the first.
    MultiLock,
    /// A new [`LeaderLatch`] for each acquisition, of which only the guard is kept.
    Latch,
    /// A new [`LeaderSelector`] for each acquisition, whose job runs until the release.
    Selector,
}

impl LockKind {
    /// Creates an independent instance of the recipe at `path`.
    ///
    /// # Panics
    /// If the path is invalid.
    #[must_use]
    pub fn on(self, client: &Client, path: &str) -> Arc<dyn LockRecipe> {
        self.build(client, path).expect("the path should be valid")
    }

    fn build(self, client: &Client, path: &str) -> Result<Arc<dyn LockRecipe>, Error> {
        let read_write = || InterProcessReadWriteLock::new(client, path);
        Ok(match self {
            Self::Mutex => Arc::new(InterProcessMutex::new(client, path)?),
            Self::ReadLock => Arc::new(read_write()?.read_lock().clone()),
            Self::WriteLock => Arc::new(read_write()?),
            Self::Semaphore => Arc::new(InterProcessSemaphoreV2::new(client, path, 3)?),
            Self::SemaphoreMutex => Arc::new(InterProcessSemaphoreMutex::new(client, path)?),
            Self::MultiLock => {
                let mut builder = InterProcessMultiLock::builder();
                for path in self.parents(path) {
                    builder = builder.lock(&InterProcessMutex::new(client, path)?);
                }
                Arc::new(builder.build()?)
            }
            Self::Latch => Arc::new(LatchRecipe {
                client: client.clone(),
                path: path.to_owned(),
                terms: Mutex::default(),
            }),
            Self::Selector => Arc::new(SelectorRecipe {
                client: client.clone(),
                path: path.to_owned(),
            }),
        })
    }

    /// Returns the paths under which the recipe creates its nodes.
    #[must_use]
    pub fn parents(self, path: &str) -> Vec<String> {
        let names: &[&str] = match self {
            Self::Semaphore | Self::SemaphoreMutex => &["/locks", "/leases"],
            Self::MultiLock => &["/first", "/second"],
            _ => &[""],
        };
        names.iter().map(|name| format!("{path}{name}")).collect()
    }

    /// Creates a fixture with a path that is unique to this recipe and `test`.
    pub async fn fixture(self, test: &str) -> RecipeFixture {
        RecipeFixture::new(&format!("{self:?}-{test}")).await
    }

    /// Like [`contender_sessions`], but calls `sync` first so that writes made through other
    /// ensemble members are visible.
    ///
    /// # Panics
    /// If a request fails.
    pub async fn synced_sessions(self, client: &Client, path: &str) -> Vec<SessionId> {
        client.sync(path).await.expect("sync should succeed");
        contender_sessions(&*self.on(client, path)).await
    }

    /// Spawns a task that acquires the recipe, and returns once the task has joined the queue.
    pub async fn spawn_contender(
        self,
        client: &Client,
        path: &str,
    ) -> JoinHandle<Result<Held, Error>> {
        let before = self.synced_sessions(client, path).await.len();
        let task = spawn_hold(self.on(client, path));
        eventually("the contender joins the queue", WAIT_TIMEOUT, async || {
            (self.synced_sessions(client, path).await.len() > before).then_some(())
        })
        .await;
        task
    }

    /// Counts the nodes that the recipe currently has under `path`.
    ///
    /// # Panics
    /// If a request fails.
    pub async fn node_count(self, client: &Client, path: &str) -> usize {
        let mut count = 0;
        client.sync(path).await.expect("sync should succeed");
        for parent in self.parents(path) {
            match client.get_children(&parent).await {
                Ok(children) => count += children.names.len(),
                Err(error) if error.is_no_node() => {}
                Err(error) => panic!("{error}"),
            }
        }
        count
    }

    /// Waits until there are exactly `count` holders and waiters in total.
    pub async fn wait_contenders(self, fixture: &RecipeFixture, client: &Client, count: usize) {
        let what = format!("the queue has {count} contenders");
        eventually(&what, WAIT_TIMEOUT, async || {
            (self.synced_sessions(client, &fixture.path).await.len() == count).then_some(())
        })
        .await;
    }

    /// Waits until all of the recipe's nodes and watches have been removed.
    pub async fn wait_clean(self, fixture: &RecipeFixture, client: &Client) {
        eventually("no nodes or watches are left", WAIT_TIMEOUT, async || {
            let nodes = self.node_count(client, &fixture.path).await;
            (nodes == 0 && fixture.watches().await == 0).then_some(())
        })
        .await;
    }
}

/// Spawns a task that acquires `recipe`.
pub fn spawn_hold(recipe: Arc<dyn LockRecipe>) -> JoinHandle<Result<Held, Error>> {
    tokio::spawn(async move { recipe.hold().await })
}

/// Spawns a task that acquires `lock`, and returns once its node is in the queue.
///
/// # Panics
/// If a request fails.
pub async fn spawn_queued(lock: &(impl LockRecipe + Clone)) -> JoinHandle<Result<Guard, Error>> {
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

/// Returns the session ids of all holders and waiters, in queue order.
///
/// # Panics
/// If a request fails.
pub async fn contender_sessions(recipe: &dyn LockRecipe) -> Vec<SessionId> {
    let participants = recipe.participants().await;
    let participants = participants.expect("listing participants should succeed");
    participants.iter().map(|node| node.session).collect()
}

/// Asserts that the holder's node exists and is owned by the holder's session.
///
/// # Panics
/// If it is not, or if a request fails.
pub async fn assert_node_exists(client: &Client, held: &GuardWatcher) {
    let node = synced_stat(client, held.path()).await;
    let node = node.expect("the holder's node should exist");
    assert_eq!(node.ephemeral_owner, held.session_id());
}

/// Returns `None` if a timed wait failed because other clients blocked it.
pub fn unless_timed_out<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_timed_out() => Ok(None),
        result => result.map(Some),
    }
}

/// Implements [`LockRecipe`] with the methods of `$lock` and the participants of `$queue`.
macro_rules! impl_lock_recipe {
    ($($recipe:ty: |$this:ident| $lock:expr, $queue:expr;)*) => {$(
        impl LockRecipe for $recipe {
            fn acquire(&self) -> Call<'_, Guard> {
                let $this = self;
                Box::pin(async move { $lock.acquire().await })
            }

            fn acquire_timeout(&self, timeout: Duration) -> Call<'_, Option<Guard>> {
                let $this = self;
                Box::pin(async move { unless_timed_out($lock.acquire_timeout(timeout).await) })
            }

            fn try_acquire(&self) -> Call<'_, Option<Guard>> {
                let $this = self;
                Box::pin(async move { unless_timed_out($lock.try_acquire().await) })
            }

            fn participants(&self) -> Call<'_, Vec<Participant>> {
                let $this = self;
                Box::pin(async move { $queue.participants().await })
            }
        }
    )*};
}

impl_lock_recipe! {
    InterProcessMutex: |lock| lock, lock;
    ReadLock: |lock| lock, lock;
    InterProcessReadWriteLock: |lock| lock.write_lock(), lock.write_lock();
    InterProcessSemaphoreV2: |lock| lock, lock;
    InterProcessSemaphoreMutex: |lock| lock, lock;
    InterProcessMultiLock: |lock| lock, lock.members()[0];
}

struct LatchRecipe {
    client: Client,
    path: String,
    /// Watchers for previous leadership terms.
    terms: Mutex<Vec<GuardWatcher>>,
}

impl LatchRecipe {
    /// Waits until the nodes from previous leadership terms have been deleted.
    ///
    /// Dropping a guard deletes its node in the background, and latches in the same process do not
    /// coordinate. Without this wait, a new latch could be queued behind the old node.
    async fn wait_old_nodes_deleted(&self) {
        let is_finished = |term: &mut GuardWatcher| term.state().is_final();
        let finished: Vec<_> = self.terms.lock().extract_if(.., is_finished).collect();
        for term in finished {
            eventually("the old node is deleted", WAIT_TIMEOUT, async || {
                let stat = self.client.exists(term.path()).await;
                stat.expect("exists should succeed").is_none().then_some(())
            })
            .await;
        }
    }
}

impl LockRecipe for LatchRecipe {
    fn acquire(&self) -> Call<'_, Guard> {
        Box::pin(async {
            let latch = LeaderLatch::start(&self.client, &self.path)?;
            let guard = latch.leadership().await?;
            self.terms.lock().push(guard.watcher());
            Ok(guard)
        })
    }

    fn acquire_timeout(&self, timeout: Duration) -> Call<'_, Option<Guard>> {
        Box::pin(async move {
            self.wait_old_nodes_deleted().await;
            let latch = LeaderLatch::start(&self.client, &self.path)?;
            let guard = unless_timed_out(latch.leadership_timeout(timeout).await)?;
            match &guard {
                Some(guard) => self.terms.lock().push(guard.watcher()),
                None => latch.close().await?,
            }
            Ok(guard)
        })
    }

    fn try_acquire(&self) -> Call<'_, Option<Guard>> {
        Box::pin(async {
            self.wait_old_nodes_deleted().await;
            // Do not join the queue if leadership is not available immediately.
            if !self.participants().await?.is_empty() {
                return Ok(None);
            }
            self.acquire_timeout(Duration::ZERO).await
        })
    }

    fn participants(&self) -> Call<'_, Vec<Participant>> {
        Box::pin(async {
            let recipes = Contenders::read(&self.client, &self.path).await?.by_recipe;
            Ok(recipes.into_iter().flat_map(|(_, queue)| queue).collect())
        })
    }
}

struct SelectorRecipe {
    client: Client,
    path: String,
}

impl LockRecipe for SelectorRecipe {
    fn acquire(&self) -> Call<'_, Guard> {
        panic!("a selector has no guards")
    }

    fn acquire_timeout(&self, _: Duration) -> Call<'_, Option<Guard>> {
        panic!("a selector has no guards")
    }

    fn try_acquire(&self) -> Call<'_, Option<Guard>> {
        panic!("a selector has no guards")
    }

    /// The selector's `run` future is not polled again until the release.
    fn hold(&self) -> Call<'_, Held> {
        Box::pin(async {
            let selector = LeaderSelector::new(&self.client, &self.path)?;
            let (terms_tx, mut terms) = mpsc::unbounded_channel();
            let mut run: Call<'static, ()> = Box::pin(async move {
                let job = |term: LeaderTerm| {
                    let (done, done_rx) = oneshot::channel();
                    let sent = terms_tx.send((term.watcher().clone(), done));
                    sent.expect("`hold` should be waiting for the term");
                    async move {
                        done_rx.await.expect("the sender should outlive `run`");
                        Ok::<_, !>(())
                    }
                };
                selector.run(job).await.map(drop)
            });
            let (watcher, done) = tokio::select! {
                biased;
                result = &mut run => return Err(result.expect_err("the job ended early")),
                term = terms.recv() => term.expect("`run` should keep the channel open"),
            };
            let release = Box::pin(async move {
                // Ignore errors: the selector may already have stopped.
                let _ = done.send(());
                run.await
            });
            Ok(Held { watcher, release })
        })
    }

    fn participants(&self) -> Call<'_, Vec<Participant>> {
        Box::pin(async {
            let selector = LeaderSelector::new(&self.client, &self.path)?;
            selector.participants().await
        })
    }
}
