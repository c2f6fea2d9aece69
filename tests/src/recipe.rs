//! What a recipe must be able to do so that the tests that all recipes share can check it: take something, and say who is in the
//! queue. Each recipe with a queue implements [`LockRecipe`] here, for the tests of `conformance/queueing.rs`, and [`ExclusiveRecipe`] if
//! one client holds at a time, for those of `conformance/one_at_a_time.rs`. Those that hand out guards are also [`TimedRecipe`].

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use testkit::wait::{WAIT_TIMEOUT, eventually};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use zk_client::{Client, SessionId};
use zk_recipes::{
    Contenders, Error, FencingToken, Guard, GuardWatcher, InterProcessMultiLock, InterProcessMutex,
    InterProcessReadWriteLock, InterProcessSemaphoreMutex, InterProcessSemaphoreV2, LeaderLatch,
    LeaderSelector, Participant, ReadLock,
};

use crate::recipe_fixture::{RecipeFixture, synced_stat};

/// A recipe whose clients queue for something that they hold then.
pub trait LockRecipe: Clone + Send + Sync + 'static {
    /// What is held.
    type Held: Held;

    /// For paths and messages.
    const NAME: &'static str;

    /// An instance of its own on a path.
    #[must_use]
    fn on(client: &Client, path: &str) -> Self;

    /// Waits for as long as it takes.
    fn acquire(&self) -> impl Future<Output = Result<Self::Held, Error>> + Send;

    /// All who hold or wait, first come first.
    fn participants(&self) -> impl Future<Output = Result<Vec<Participant>, Error>> + Send;

    /// The nodes whose children are those of the recipe.
    #[must_use]
    fn parents(path: &str) -> Vec<String>;
}

/// What somebody has whose turn it is. Dropped, it is let go in the background.
pub trait Held: Send + Sync + 'static {
    /// What is known of it.
    fn watcher(&self) -> GuardWatcher;

    /// Lets go, and waits until that is done.
    fn release(self) -> impl Future<Output = Result<(), Error>> + Send;

    /// Whether this is held, as far as is known.
    fn is_held(&self) -> bool {
        self.watcher().is_held()
    }

    /// Grows with each grant.
    fn fencing_token(&self) -> FencingToken {
        self.watcher().fencing_token()
    }

    /// The session that holds.
    fn session_id(&self) -> SessionId {
        self.watcher().session_id()
    }

    /// Asserts that the server has the node of this session.
    fn assert_node_exists(&self, client: &Client) -> impl Future<Output = ()> + Send {
        let (client, held) = (client.clone(), self.watcher());
        async move {
            let node = synced_stat(&client, held.path()).await.expect("a node");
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

/// A recipe that hands out guards, and that can be told how long to wait.
pub trait TimedRecipe: LockRecipe<Held = Guard> {
    /// Waits for a limited time.
    fn acquire_timeout(
        &self,
        timeout: Duration,
    ) -> impl Future<Output = Result<Option<Guard>, Error>> + Send;

    /// Does not wait for others.
    fn try_acquire(&self) -> impl Future<Output = Result<Option<Guard>, Error>> + Send;
}

/// A recipe that lets one client hold at a time, first come first served.
pub trait ExclusiveRecipe: LockRecipe {}

/// The sessions of all who hold or wait, first come first.
///
/// # Panics
/// When the server cannot be asked.
pub async fn contender_sessions(recipe: &impl LockRecipe) -> Vec<SessionId> {
    let participants = recipe.participants().await.expect("an answer").into_iter();
    participants
        .map(|participant| participant.session)
        .collect()
}

/// As [`contender_sessions()`], with everything that was done before, also by clients of other members of an ensemble.
///
/// # Panics
/// When the server cannot be asked.
pub async fn synced_contender_sessions<R: LockRecipe>(
    client: &Client,
    path: &str,
) -> Vec<SessionId> {
    client.sync(path).await.expect("an answer");
    contender_sessions(&R::on(client, path)).await
}

/// The server, and a path of this recipe and test.
pub async fn fixture<R: LockRecipe>(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("{}-{test}", R::NAME)).await
}

/// Starts to wait on a task, and returns when the place in the queue is certain.
///
/// # Panics
/// When there is none in time.
pub async fn spawn_contender<R: LockRecipe>(
    client: &Client,
    path: &str,
) -> JoinHandle<Result<R::Held, Error>> {
    let before = synced_contender_sessions::<R>(client, path).await.len();
    let recipe = R::on(client, path);
    let task = tokio::spawn(async move { recipe.acquire().await });
    eventually("a place in the queue", WAIT_TIMEOUT, async || {
        (synced_contender_sessions::<R>(client, path).await.len() > before).then_some(())
    })
    .await;
    task
}

/// How many nodes the recipe has on a path.
///
/// # Panics
/// When the server cannot be asked.
pub async fn node_count<R: LockRecipe>(client: &Client, path: &str) -> usize {
    let mut count = 0;
    client.sync(path).await.expect("an answer");
    for parent in R::parents(path) {
        match client.get_children(&parent).await {
            Ok(children) => count += children.names.len(),
            Err(error) if error.is_no_node() => {}
            Err(error) => panic!("{error}"),
        }
    }
    count
}

/// Waits until so many hold or wait.
///
/// # Panics
/// When they do not in time.
pub async fn wait_contenders<R: LockRecipe>(
    fixture: &RecipeFixture,
    client: &Client,
    count: usize,
) {
    eventually(&format!("{count} in the queue"), WAIT_TIMEOUT, async || {
        (synced_contender_sessions::<R>(client, &fixture.path)
            .await
            .len()
            == count)
            .then_some(())
    })
    .await;
}

/// Waits until nothing is left: no node, no watch.
///
/// # Panics
/// When something is left.
pub async fn wait_clean<R: LockRecipe>(fixture: &RecipeFixture, client: &Client) {
    eventually("no nodes and no watches", WAIT_TIMEOUT, async || {
        (node_count::<R>(client, &fixture.path).await == 0 && fixture.watches().await == 0)
            .then_some(())
    })
    .await;
}

impl ExclusiveRecipe for InterProcessMultiLock {}

/// Two mutexes as one lock. Those who wait are in the queue of the first.
impl LockRecipe for InterProcessMultiLock {
    type Held = Guard;
    const NAME: &'static str = "multi-lock";

    fn on(client: &Client, path: &str) -> Self {
        let [first, second] = ["first", "second"]
            .map(|name| InterProcessMutex::new(client, format!("{path}/{name}")).expect("a path"));
        let builder = Self::builder().lock(&first).lock(&second);
        builder.build().expect("two locks")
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
        self.acquire_timeout(timeout).await
    }

    async fn try_acquire(&self) -> Result<Option<Guard>, Error> {
        self.try_acquire().await
    }
}

impl ExclusiveRecipe for LatchRecipe {}

/// Each time a latch of its own, which is closed as soon as it leads: its guard goes on.
#[derive(Clone)]
pub struct LatchRecipe {
    client: Client,
    path: String,
    /// What was led before.
    terms: Arc<Mutex<Vec<GuardWatcher>>>,
}

impl LatchRecipe {
    fn start(&self) -> Result<LeaderLatch, Error> {
        LeaderLatch::start(&self.client, &self.path)
    }

    fn terms(&self) -> MutexGuard<'_, Vec<GuardWatcher>> {
        self.terms.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A latch does not know others of the same program: the node of a guard that was dropped just now would be ahead.
    async fn wait_old_nodes_deleted(&self) {
        let is_finished = |term: &mut GuardWatcher| term.state().is_final();
        let finished: Vec<_> = self.terms().extract_if(.., is_finished).collect();
        for term in finished {
            eventually("the last term's node is gone", WAIT_TIMEOUT, async || {
                let stat = self.client.exists(term.path()).await;
                stat.expect("an answer").is_none().then_some(())
            })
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
        let guard = latch.leadership_timeout(timeout).await?;
        match &guard {
            Some(guard) => self.terms().push(guard.watcher()),
            None => latch.close().await?,
        }
        Ok(guard)
    }

    async fn try_acquire(&self) -> Result<Option<Guard>, Error> {
        self.wait_old_nodes_deleted().await;
        // Whoever wants it at once does not queue in vain.
        if !self.participants().await?.is_empty() {
            return Ok(None);
        }
        self.acquire_timeout(Duration::ZERO).await
    }
}

impl ExclusiveRecipe for SelectorRecipe {}

/// Each time a selector of its own, whose work lasts until it is released.
#[derive(Clone, Debug)]
pub struct SelectorRecipe {
    client: Client,
    path: String,
}

type RunFuture = Pin<Box<dyn Future<Output = Result<Result<(), ()>, Error>> + Send>>;

/// A term of a selector. Its run goes on in [`release`](Held::release) only: what is dropped here is dropped at its await point.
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
        // The run may have ended without being asked.
        let _ = done.send(());
        let run = run.into_inner().unwrap_or_else(PoisonError::into_inner);
        run.await.map(|work| work.expect("it does not fail"))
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
            let work = |term| {
                let (done, done_rx) = oneshot::channel();
                terms_tx.send((term, done)).expect("somebody waits");
                async move {
                    done_rx.await.expect("who drops this drops the run");
                    Ok(())
                }
            };
            selector.run(work).await
        });
        tokio::select! {
            biased;
            result = &mut run => Err(result.expect_err("the work did not end")),
            term = terms.recv() => {
                let (term, done) = term.expect("the run goes on");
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
                ($new)(client, path).expect("a path")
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
                ($side)(self).acquire_timeout(timeout).await
            }

            async fn try_acquire(&self) -> Result<Option<Guard>, Error> {
                ($side)(self).try_acquire().await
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
// One lease of several.
impl_lock_recipe!(
    InterProcessSemaphoreV2,
    "semaphore",
    |client, path| Self::new(client, path, 3),
    |semaphore: &Self| semaphore.clone(),
    ["/locks", "/leases"]
);
