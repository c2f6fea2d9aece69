//! Drops every future of `InterProcessMutex` at every poll. Afterwards no node, no watch and no task may be left, and a
//! lock that was held before must still be held. Replies come late and one by one, so that there are polls between them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use testkit::cancel::{DropFlag, drop_after};
use testkit::proxy::{Direction, Proxy};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, holder, participant_paths};
use zk_client::Client;
use zk_recipes::{InterProcessMutex, Owner, Revoker};

/// A path, a client behind a slow network whose futures are dropped, and one that looks.
struct Scenario {
    fixture: RecipeFixture,
    watcher: Client,
    client: Client,
    proxy: Proxy,
    /// Tasks of this test while nothing goes on.
    idle_tasks: usize,
}

fn alive_tasks() -> usize {
    tokio::runtime::Handle::current()
        .metrics()
        .num_alive_tasks()
}

impl Scenario {
    async fn new(name: &str) -> Self {
        let fixture = RecipeFixture::new(&format!("cancel-{name}")).await;
        let watcher = fixture.client().await;
        let (client, proxy) = fixture.proxied(LONG_SESSION).await;
        // The parents are there, so that later sweeps are alike.
        let warm = with_timeout(fixture.mutex(&client).acquire())
            .await
            .expect("a lock");
        let tasks_while_held = alive_tasks();
        warm.release().await.expect("let go");
        let idle_tasks = eventually("the keeper ends with its node", WAIT_TIMEOUT, async || {
            let now = alive_tasks();
            (now < tasks_while_held).then_some(now)
        })
        .await;
        proxy.delay(Direction::ToClient, Duration::from_millis(1));
        Self {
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

    async fn wait_no_leaks(&self) {
        self.fixture.wait_clean(&self.watcher).await;
        eventually("no more tasks than before", WAIT_TIMEOUT, async || {
            (alive_tasks() == self.idle_tasks).then_some(())
        })
        .await;
    }

    /// Drops `op` after one poll, after two, and so on until one run comes to its end; `after` is told the number of polls.
    async fn cancel_at_each_poll<T>(
        &self,
        mut op: impl AsyncFnMut() -> T,
        mut after: impl AsyncFnMut(usize),
    ) {
        for polls in 1.. {
            let done = with_timeout(drop_after(op(), polls)).await;
            let finished = done.is_some();
            drop(done);
            after(polls).await;
            if finished {
                assert!(polls > 1, "nothing was swept");
                return;
            }
        }
    }
}

#[tokio::test]
async fn cancelled_acquire_leaks_nothing() {
    let scenario = Scenario::new("acquire").await;
    let mutex = scenario.mutex();
    let acquire = async || mutex.acquire().await.unwrap();
    scenario
        .cancel_at_each_poll(acquire, async |_| scenario.wait_no_leaks().await)
        .await;
}

#[tokio::test]
async fn acquire_cancelled_while_creating_parents_leaks_nothing() {
    let scenario = Scenario::new("parents").await;
    for polls in 1.. {
        let path = format!("{}-{polls}/a/b", scenario.fixture.path);
        let mutex = InterProcessMutex::new(&scenario.client, &path).unwrap();
        let done = with_timeout(drop_after(mutex.acquire(), polls)).await;
        let finished = done.is_some();
        drop(done);
        scenario.wait_no_leaks().await;
        let left = scenario.watcher.get_children(&path).await;
        assert!(left.is_err() || left.unwrap().names.is_empty());
        if finished {
            assert!(polls > 6, "the making of the parents was not swept");
            break;
        }
    }
}

#[tokio::test]
async fn cancelled_contended_acquire_leaks_nothing() {
    let scenario = Scenario::new("hand-over").await;
    let mutex = scenario.mutex();
    for polls in 1.. {
        let holder = with_timeout(scenario.fixture.mutex(&scenario.watcher).acquire())
            .await
            .unwrap();
        let (fixture, watcher) = (&scenario.fixture, &scenario.watcher);
        let acquire = drop_after(mutex.acquire(), polls);
        let release_holder = async {
            // It may have been dropped before it had a place: then there is nobody to hand over to.
            let queued = async {
                while fixture.children(watcher).await.len() < 2 {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            let _ = tokio::time::timeout(Duration::from_millis(100), queued).await;
            holder.release().await.unwrap();
        };
        let (done, ()) = with_timeout(async { tokio::join!(acquire, release_holder) }).await;
        let finished = done.is_some();
        drop(done);
        scenario.wait_no_leaks().await;
        if finished {
            assert!(polls > 3, "neither the wait nor the hand-over was swept");
            break;
        }
    }
}

#[tokio::test]
async fn cancelled_or_expired_acquire_timeout_leaks_nothing() {
    let scenario = Scenario::new("limited").await;
    let mutex = scenario.mutex();
    let acquire = async || mutex.acquire_timeout(WAIT_TIMEOUT).await.unwrap().unwrap();
    scenario
        .cancel_at_each_poll(acquire, async |_| scenario.wait_no_leaks().await)
        .await;
    // The limit itself ends a wait, wherever that is.
    let rival = scenario.fixture.mutex(&scenario.watcher);
    let holder = with_timeout(rival.acquire()).await.unwrap();
    for micros in (0..6_000).step_by(100) {
        let timeout = Duration::from_micros(micros);
        assert!(mutex.acquire_timeout(timeout).await.unwrap().is_none());
        assert_eq!(scenario.fixture.children(&scenario.watcher).await.len(), 1);
    }
    holder.release().await.unwrap();
    scenario.wait_no_leaks().await;
}

#[tokio::test]
async fn cancelled_acquire_as_does_not_block_owner() {
    let scenario = Scenario::new("owner").await;
    let mutex = scenario.mutex();
    let owner = Owner::new();
    let acquire = async || mutex.acquire_as(&owner).await.unwrap();
    let after = async |_| {
        assert!(!mutex.is_held_by(&owner));
        scenario.wait_no_leaks().await;
    };
    scenario.cancel_at_each_poll(acquire, after).await;
    // A task that waits for what another one of the same owner acquires goes on when that one gives up.
    for polls in 1..6 {
        let first = drop_after(mutex.acquire_as(&owner), polls);
        let (first, second) =
            with_timeout(async { tokio::join!(biased; first, mutex.acquire_as(&owner)) }).await;
        assert!(second.unwrap().is_held());
        drop(first);
        scenario.wait_no_leaks().await;
    }
}

#[tokio::test]
async fn cancelled_try_acquire_leaks_nothing() {
    let scenario = Scenario::new("try").await;
    let mutex = scenario.mutex();
    let attempt = async || mutex.try_acquire().await.unwrap();
    scenario
        .cancel_at_each_poll(attempt, async |_| scenario.wait_no_leaks().await)
        .await;
    // With the node of a dropped guard on its way out, which is waited for.
    let again = async || {
        drop(mutex.try_acquire().await.unwrap());
        mutex.try_acquire().await.unwrap()
    };
    scenario
        .cancel_at_each_poll(again, async |_| scenario.wait_no_leaks().await)
        .await;
}

/// Two immediate attempts at once: the one that comes second takes its node back, and may be dropped while it does.
#[tokio::test]
async fn try_acquire_cancelled_after_losing_race_leaks_nothing() {
    let scenario = Scenario::new("try-second").await;
    let mutex = scenario.mutex();
    let rival = scenario.fixture.mutex(&scenario.client);
    let both = async || tokio::join!(biased; rival.try_acquire(), mutex.try_acquire());
    scenario
        .cancel_at_each_poll(both, async |_| scenario.wait_no_leaks().await)
        .await;
    let (first, second) = with_timeout(both()).await;
    assert!(first.unwrap().is_some() && second.unwrap().is_none());
    scenario.wait_no_leaks().await;
}

#[tokio::test]
async fn cancelled_release_still_releases_lock() {
    let scenario = Scenario::new("release").await;
    let mutex = scenario.mutex();
    for polls in 1.. {
        let guard = with_timeout(mutex.acquire()).await.unwrap();
        let done = with_timeout(drop_after(guard.release(), polls)).await;
        scenario.wait_no_leaks().await;
        if done.is_some() {
            break;
        }
    }
}

/// What only looks at a hold may be dropped anywhere, and the hold stays.
#[tokio::test]
async fn cancelled_queries_leave_lock_held() {
    let scenario = Scenario::new("looks").await;
    let mutex = scenario.mutex();
    let guard = with_timeout(mutex.acquire()).await.unwrap();
    let tasks_while_held = alive_tasks();
    let node = guard.path().to_owned();
    let after = async |_| {
        assert!(guard.is_held());
        assert_eq!(scenario.fixture.children(&scenario.watcher).await.len(), 1);
        eventually(
            "no more tasks and watches than before",
            WAIT_TIMEOUT,
            async || {
                (alive_tasks() == tasks_while_held && scenario.fixture.watches().await == 1)
                    .then_some(())
            },
        )
        .await;
    };
    scenario
        .cancel_at_each_poll(async || guard.verify().await.unwrap(), after)
        .await;
    scenario
        .cancel_at_each_poll(async || participant_paths(&mutex).await, after)
        .await;
    scenario
        .cancel_at_each_poll(async || holder(&mutex).await, after)
        .await;
    scenario
        .cancel_at_each_poll(async || mutex.try_acquire().await.unwrap(), after)
        .await;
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
    scenario.cancel_at_each_poll(work, after).await;
    assert!(drop_after(guard.lost(), 1).await.is_none());
    after(1).await;
    // A request to let go is not lost with the future that waited for it.
    let mut requests = guard.revocations();
    assert!(drop_after(requests.next(), 1).await.is_none());
    Revoker::attempt_revoke(&scenario.watcher, &node)
        .await
        .unwrap();
    assert_eq!(with_timeout(requests.next()).await, Some(()));
    scenario
        .cancel_at_each_poll(
            async || {
                Revoker::attempt_revoke(&scenario.client, &node)
                    .await
                    .unwrap();
            },
            after,
        )
        .await;
    drop(requests);
    guard.release().await.unwrap();
    scenario.wait_no_leaks().await;
}

/// In doubt: `wait_resolved`, `verify` and `release` wait for a connection, and may be dropped meanwhile.
#[tokio::test]
async fn operations_cancelled_while_disconnected_leak_nothing() {
    let scenario = Scenario::new("doubt").await;
    let mutex = scenario.mutex();
    let guard = with_timeout(mutex.acquire()).await.unwrap();
    let again = guard.reenter();
    scenario.proxy.refuse(true);
    scenario.proxy.disconnect_all();
    let mut states = scenario.client.state_changes();
    with_timeout(states.wait_for(|state| !state.is_connected()))
        .await
        .unwrap();
    assert!(guard.check_held().unwrap_err().is_in_doubt());
    for _ in 0..3 {
        assert!(drop_after(guard.wait_resolved(), 1).await.is_none());
        assert!(drop_after(guard.verify(), 1).await.is_none());
        assert!(drop_after(mutex.acquire(), 1).await.is_none());
        assert!(drop_after(mutex.try_acquire(), 1).await.is_none());
    }
    drop(again);
    assert!(drop_after(guard.release(), 1).await.is_none());
    scenario.proxy.refuse(false);
    scenario.wait_no_leaks().await;
}
