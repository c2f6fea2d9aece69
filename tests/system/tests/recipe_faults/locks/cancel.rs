//! Cancel safety tests for `InterProcessMutex`.
//!
//! Each future is dropped after every possible number of polls. No node, watch or task may leak,
//! and a lock that was already held must stay held. Replies are delayed so that the future is
//! polled between them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use testkit::cancel::{DropFlag, drop_after};
use testkit::proxy::{Direction, Proxy};
use testkit::wait::{WAIT_TIMEOUT, wait_stable, with_timeout};
use tests::recipe::LockKind;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, holder, participant_paths};
use tests::recipe_support::locks::{
    acquire_and_release, alive_tasks, cancel_at_each_poll, completes_within, setup_for,
};
use tests::recipe_support::{assert_times_out, ok, start_outage, wait_for, wait_watches};
use zk_client::Client;
use zk_recipes::InterProcessMutex;
use zk_recipes::locks::LockHandle;
use zk_recipes::locks::Revoker;

/// A fixture with two clients. The operations to be canceled run on `client`, which connects
/// through a slow proxy. `watcher` connects directly and is used to check for leaks.
pub(super) struct Scenario {
    kind: LockKind,
    pub(super) fixture: RecipeFixture,
    pub(super) watcher: Client,
    pub(super) client: Client,
    proxy: Proxy,
    /// The number of live tasks when the test is idle.
    idle_tasks: usize,
}

impl Scenario {
    async fn new(name: &str) -> Self {
        let scenario = Self::for_kind(LockKind::Mutex, &format!("cancel-{name}")).await;
        // Create the parent nodes up front so that every run sends the same requests.
        acquire_and_release(&scenario.mutex()).await;
        scenario.wait_no_leaks().await;
        scenario
    }

    pub(super) async fn for_kind(kind: LockKind, name: &str) -> Self {
        let (fixture, watcher) = setup_for(kind, name).await;
        let (client, proxy) = fixture.proxied(LONG_SESSION).await;
        proxy.delay(Direction::ToClient, Duration::from_millis(1));
        let idle_tasks = wait_stable("tasks", async || alive_tasks()).await;
        Self {
            kind,
            fixture,
            watcher,
            client,
            proxy,
            idle_tasks,
        }
    }

    fn mutex(&self) -> InterProcessMutex {
        self.fixture.mutex(&self.client)
    }

    pub(super) async fn wait_no_leaks(&self) {
        self.kind.wait_clean(&self.fixture, &self.watcher).await;
        wait_for("all tasks exit", async || alive_tasks() == self.idle_tasks).await;
    }

    /// Cancels `op` at each await point, and checks that nothing leaks.
    pub(super) async fn assert_cancel_safe<T>(&self, op: impl AsyncFnMut() -> T) {
        cancel_everywhere(op, async || self.wait_no_leaks().await).await;
    }
}

async fn cancel_everywhere<T>(op: impl AsyncFnMut() -> T, check: impl AsyncFnMut()) {
    let polls = cancel_at_each_poll(op, check).await;
    assert!(polls > 1, "no cancellation was tested");
}

#[tokio::test]
async fn acquire_cancelled_while_creating_parents_leaks_nothing() {
    let scenario = Scenario::new("parents").await;
    for polls in 1.. {
        let path = format!("{}-{polls}/a/b", scenario.fixture.path);
        let mutex = InterProcessMutex::new(&scenario.client, &path).unwrap();
        let finished = completes_within(polls, mutex.acquire()).await;
        scenario.wait_no_leaks().await;
        scenario.watcher.sync(&path).await.unwrap();
        let left = scenario.watcher.get_children(&path).await;
        assert!(left.is_err() || left.unwrap().names.is_empty());
        if finished {
            assert!(polls > 3, "parent creation was not canceled");
            break;
        }
    }
}

#[tokio::test]
async fn acquire_timeout_leaks_nothing_if_cancelled_or_timed_out() {
    let scenario = Scenario::new("limited").await;
    let mutex = scenario.mutex();
    let acquire = async || mutex.acquire_timeout(WAIT_TIMEOUT).await.unwrap();
    scenario.assert_cancel_safe(acquire).await;
    // The timeout itself can also cancel the acquire at any point.
    let rival = scenario.fixture.mutex(&scenario.watcher);
    let holder = ok(rival.acquire()).await;
    for micros in (0..6_000).step_by(100) {
        let timeout = Duration::from_micros(micros);
        assert_times_out(mutex.acquire_timeout(timeout)).await;
        assert_eq!(scenario.fixture.children(&scenario.watcher).await.len(), 1);
    }
    holder.release().await.unwrap();
    scenario.wait_no_leaks().await;
}

#[tokio::test]
async fn handle_keeps_nothing_if_nested_calls_are_canceled_at_any_await() {
    async fn nest(lock: &mut LockHandle) -> Result<(), zk_recipes::Error> {
        let mut outer = lock.acquire().await?;
        let inner = outer.try_acquire().await?;
        tokio::task::yield_now().await;
        inner.release().await?;
        tokio::task::yield_now().await;
        outer.release().await
    }

    let scenario = Scenario::new("handle").await;
    let mut lock = scenario.mutex().handle();
    for polls in 1.. {
        let has_completed = completes_within(polls, nest(&mut lock)).await;
        assert_eq!(lock.count(), 0);
        scenario.wait_no_leaks().await;
        if has_completed {
            break;
        }
    }
    drop(ok(lock.acquire()).await.release());
    scenario.wait_no_leaks().await;
}

/// When two `try_acquire` calls race, the loser deletes its node. Canceling the loser during that
/// delete must not leak the node.
#[tokio::test]
async fn try_acquire_cancelled_after_losing_race_leaks_nothing() {
    let scenario = Scenario::new("try-second").await;
    let mutex = scenario.mutex();
    let rival = scenario.fixture.mutex(&scenario.client);
    let both = async || tokio::join!(biased; rival.try_acquire(), mutex.try_acquire());
    scenario.assert_cancel_safe(both).await;
    let (first, second) = with_timeout(both()).await;
    assert!(first.map(drop).is_ok() && second.unwrap_err().is_timed_out());
    scenario.wait_no_leaks().await;
}

#[tokio::test]
async fn lock_stays_held_when_queries_are_cancelled() {
    let scenario = Scenario::new("looks").await;
    let mutex = scenario.mutex();
    let guard = ok(mutex.acquire()).await;
    let tasks_while_held = alive_tasks();
    let node = guard.path().to_owned();
    let after = async || {
        assert!(guard.is_held());
        assert_eq!(scenario.fixture.children(&scenario.watcher).await.len(), 1);
        wait_watches(&scenario.fixture, 1).await;
        wait_for("all tasks exit", async || alive_tasks() == tasks_while_held).await;
    };
    cancel_everywhere(async || guard.verify().await.unwrap(), after).await;
    cancel_everywhere(async || participant_paths(&mutex).await, after).await;
    cancel_everywhere(async || holder(&mutex).await, after).await;
    cancel_everywhere(async || assert_times_out(mutex.try_acquire()).await, after).await;
    let work = async || {
        let dropped = Arc::new(AtomicBool::new(false));
        let flag = DropFlag(Arc::clone(&dropped));
        let steps = guard.run(async move {
            let _flag = flag;
            for _ in 0..3 {
                tokio::task::yield_now().await;
            }
        });
        steps.await.unwrap();
        assert!(dropped.load(Ordering::SeqCst));
    };
    cancel_everywhere(work, after).await;
    assert!(drop_after(guard.lost(), 1).await.is_none());
    after().await;
    // Canceling `next` must not lose a revocation request.
    let mut requests = guard.revocations();
    assert!(drop_after(requests.next(), 1).await.is_none());
    ok(Revoker::attempt_revoke(&scenario.watcher, &node)).await;
    assert_eq!(with_timeout(requests.next()).await, Some(()));
    drop(requests);
    let revoke = async || ok(Revoker::attempt_revoke(&scenario.client, &node)).await;
    cancel_everywhere(revoke, after).await;
    guard.release().await.unwrap();
    scenario.wait_no_leaks().await;
}

/// While the lock is suspended, `verify` and `release` block until the client
/// reconnects.
#[tokio::test]
async fn operations_cancelled_while_disconnected_leak_nothing() {
    let scenario = Scenario::new("doubt").await;
    let mutex = scenario.mutex();
    let guard = ok(mutex.acquire()).await;
    let again = guard.clone();
    start_outage(&scenario.client, &scenario.proxy).await;
    assert_eq!(guard.state(), zk_recipes::guard::LockState::Suspended);
    for _ in 0..3 {
        assert!(drop_after(guard.verify(), 1).await.is_none());
        assert!(drop_after(mutex.acquire(), 1).await.is_none());
        assert!(drop_after(mutex.try_acquire(), 1).await.is_none());
    }
    drop(again);
    assert!(drop_after(guard.release(), 1).await.is_none());
    scenario.proxy.refuse(false);
    scenario.wait_no_leaks().await;
}
