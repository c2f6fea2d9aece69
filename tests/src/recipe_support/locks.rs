//! Helpers for the lock and election tests.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use testkit::cancel::drop_after;
use testkit::proxy::{Direction, Proxy};
use testkit::sync::Mutex;
use testkit::wait::{WAIT_TIMEOUT, with_timeout};
use tokio::task::{JoinHandle, JoinSet};
use zk_client::{Acl, Client, CreateMode, ErrorCode, OpCode, Perms, SessionState};
use zk_proto::ZPathBuf;
use zk_recipes::guard::FencingToken;
use zk_recipes::{Error, Guard, InterProcessMutex};

use super::{ok, setup, wait_for};
use crate::recipe::{Held, LockKind, LockRecipe, spawn_hold};
use crate::recipe_fixture::RecipeFixture;
use crate::server::{Connect as _, TestServer};

/// The lock path of tests that have a server to themselves.
pub const LOCK_PATH: &str = "/locks/a";
/// The timing tolerance in simulated time: timers and the client have millisecond resolution.
pub const TOLERANCE: Duration = Duration::from_millis(2);

/// Like [`setup`], with a path that is unique to the recipe.
pub async fn setup_for(kind: LockKind, name: &str) -> (RecipeFixture, Client) {
    setup(&format!("{kind:?}-{name}")).await
}

pub fn simulated_server() -> TestServer {
    TestServer::simulated(Duration::from_millis(100))
}

/// Connects a client through a dedicated proxy.
pub async fn proxied(server: &TestServer, session_timeout: Duration) -> (Client, Proxy) {
    let proxy = server.proxy();
    (proxy.client(session_timeout).await, proxy)
}

/// Returns a new, independent mutex at [`LOCK_PATH`].
pub fn new_mutex(client: &Client) -> InterProcessMutex {
    InterProcessMutex::new(client, LOCK_PATH).unwrap()
}

/// Creates an ephemeral sequential node, as another library's contender would.
pub async fn create_contender(client: &Client, prefix: &str) -> ZPathBuf {
    let create = client.create(prefix, "").with_parents();
    let create = create.mode(CreateMode::EphemeralSequential);
    create.await.unwrap().path
}

/// Sends every call of the semaphore at `path` through its internal mutex, which stays free.
///
/// A call counts each child of `locks` as a waiter, but only contenders block it.
pub async fn force_internal_mutex(client: &Client, path: &str, limit: u32) {
    for index in 0..limit {
        let child = format!("{path}/locks/other-{index}");
        ok(client.create(child, "").with_parents()).await;
    }
}

/// Returns an ACL that grants `perms` to everyone.
pub fn world_acl(perms: Perms) -> Vec<Acl> {
    let mut acl = Acl::open_unsafe();
    acl.perms = perms;
    vec![acl]
}

/// Asserts that the server rejected a request of type `op` with `NoAuth`.
#[track_caller]
pub fn assert_no_auth(error: &Error, op: OpCode) {
    let source = error.client_error().unwrap();
    assert_eq!((source.code(), source.op()), (Some(ErrorCode::NO_AUTH), op));
}

/// Asserts that `future` does not complete within `millis` milliseconds.
pub async fn assert_pending_for(millis: u64, future: impl Future) {
    let waited = tokio::time::timeout(Duration::from_millis(millis), future);
    assert!(waited.await.is_err(), "completed within {millis} ms");
}

pub fn is_read_only(state: &SessionState) -> bool {
    matches!(state, SessionState::Connected { read_only, .. } if *read_only)
}

pub fn count_op(requests: &[OpCode], op: OpCode) -> usize {
    requests.iter().filter(|sent| **sent == op).count()
}

pub fn alive_tasks() -> usize {
    let runtime = tokio::runtime::Handle::current();
    runtime.metrics().num_alive_tasks()
}

pub async fn acquire_and_release(recipe: &dyn LockRecipe) {
    ok(recipe.hold()).await.release().await.unwrap();
}

pub fn spawn_acquire(recipe: &(impl LockRecipe + Clone)) -> JoinHandle<Result<Guard, Error>> {
    let recipe = recipe.clone();
    tokio::spawn(async move { recipe.acquire().await })
}

/// Spawns a task that acquires `recipe`, and stalls the replies from its `nth` create on.
pub async fn spawn_stalled_at_create(
    recipe: Arc<dyn LockRecipe>,
    proxy: &Proxy,
    nth: usize,
) -> JoinHandle<Result<Held, Error>> {
    let stall = async { proxy.stall(Direction::ToClient, true) };
    let stall = with_timeout(proxy.before_request(OpCode::CREATE2, nth, stall));
    // The stall must be set up before the task can run.
    tokio::join!(biased; stall, future::lazy(|_| spawn_hold(recipe))).1
}

/// Spawns a task that acquires the mutex, and waits until the task is queued and watching.
pub async fn spawn_waiter(
    fixture: &RecipeFixture,
    watcher: &Client,
    mutex: &InterProcessMutex,
) -> JoinHandle<Result<Guard, Error>> {
    let before = fixture.children(watcher).await.len();
    let waiting = spawn_acquire(mutex);
    fixture.wait_children(watcher, before + 1).await;
    // The waiter watches its own node and its predecessor, and the holder watches its own node.
    let is_watching = async || fixture.watches().await > before + 1;
    wait_for("the waiter has set its watches", is_watching).await;
    waiting
}

/// Waits until a spawned contender has acquired the lock, then releases it.
pub async fn release_when_granted(waiter: JoinHandle<Result<impl Into<Held>, Error>>) {
    release_or_drop(ok(waiter).await.unwrap(), true).await;
}

/// Releases a lock explicitly, or by dropping its guard.
pub async fn release_or_drop(held: impl Into<Held>, release: bool) {
    if release {
        held.into().release().await.unwrap();
    }
}

/// Returns the outputs of tasks that contend for a lock many times.
pub async fn join_contenders<T: 'static>(tasks: JoinSet<T>) -> Vec<T> {
    let outputs = tokio::time::timeout(WAIT_TIMEOUT * 4, tasks.join_all()).await;
    outputs.expect("contenders should not deadlock")
}

/// Drops `future` after `polls` polls, or its output if it completes. Returns whether it did.
pub async fn completes_within(polls: usize, future: impl Future) -> bool {
    let output = with_timeout(drop_after(Box::pin(future), polls)).await;
    output.is_some()
}

/// Runs `op` repeatedly, canceling it one poll later each time, until it completes. Calls `check`
/// after each run, and returns the number of polls that the last run needed.
pub async fn cancel_at_each_poll<T>(
    mut op: impl AsyncFnMut() -> T,
    mut check: impl AsyncFnMut(),
) -> usize {
    let mut polls = 0;
    loop {
        polls += 1;
        let finished = completes_within(polls, op()).await;
        check().await;
        if finished {
            return polls;
        }
    }
}

/// Checks that holders never overlap and that their tokens increase. Clones share their state.
#[derive(Clone, Default)]
pub struct Exclusion {
    section: Arc<tokio::sync::Mutex<()>>,
    last_token: Arc<Mutex<Option<FencingToken>>>,
}

impl Exclusion {
    /// Stays in the critical section while yielding `yields` times.
    pub async fn visit(&self, token: FencingToken, yields: u8) {
        let seed = testkit::seed();
        let section = self.section.try_lock();
        assert!(section.is_ok(), "two holders at once; seed {seed}");
        let last = self.last_token.lock().replace(token);
        assert!(last < Some(token), "{token} after {last:?}; seed {seed}");
        for _ in 0..yields {
            tokio::task::yield_now().await;
        }
    }
}

/// Spawns a task per mutex that acquires it once, checks for exclusion and returns its node's path.
pub fn spawn_visitors<'a>(
    mutexes: impl IntoIterator<Item = &'a InterProcessMutex>,
) -> JoinSet<ZPathBuf> {
    let (exclusion, mut tasks) = (Exclusion::default(), JoinSet::new());
    for mutex in mutexes {
        let (mutex, exclusion) = (mutex.clone(), exclusion.clone());
        tasks.spawn(async move {
            let guard = mutex.acquire().await.unwrap();
            let path = guard.path().to_owned();
            exclusion.visit(guard.fencing_token(), 1).await;
            // After a sequence overflow, the delete queues behind thousands of czxid reads.
            guard.release().timeout(WAIT_TIMEOUT).await.unwrap();
            path
        });
    }
    tasks
}
