//! Checks that a task that waits for itself gets an error, and that other long waits do not.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};
use tests::recipe_fixture::LONG_SESSION;
use tokio::time::{advance, sleep, timeout};
use zk_client::Client;
use zk_recipes::error::LockError;
use zk_recipes::guard::StopWhen;
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreMutex,
    InterProcessSemaphoreV2, KeyedMutex, reentrant,
};
use zk_recipes::shared::SharedCount;
use zk_recipes::{Error, InterProcessMutex, LeaderSelector};

use super::helpers::simulated_server;
use crate::support::{assert_kind, assert_message, fails, ok};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

async fn setup() -> (Client, InterProcessMutex, InterProcessMutex) {
    let client = simulated_server().client(LONG_SESSION).await;
    let [a, b] = ["/a", "/b"].map(|path| InterProcessMutex::new(&client, path).unwrap());
    (client, a, b)
}

fn multi(first: &InterProcessMutex, second: &InterProcessMutex) -> InterProcessMultiLock {
    let builder = InterProcessMultiLock::builder();
    builder.lock(first).lock(second).build().unwrap()
}

const IDLE: &str = "wrap both calls in zk_recipes::locks::reentrant";
const NOT_REENTRANT: &str = "release the guard first";
const CYCLE: &str = "take the locks in the same order";
const ABANDONED: &str = "poll or drop that future";

/// Asserts that `call` fails with `WouldDeadlock`, and that the error names `remedy`.
async fn deadlocks<T>(remedy: &str, call: impl Future<Output = Result<T, Error>>) {
    let error = fails(call).await;
    assert_kind!(error, Lock(LockError::WouldDeadlock));
    assert_message(&error, remedy);
}

#[tokio::test(start_paused = true)]
async fn waiting_for_own_guard_fails_and_names_the_remedy() {
    let (client, mutex, _) = setup().await;
    let keyed = KeyedMutex::new(&client, "/keyed").unwrap();
    let lock = InterProcessReadWriteLock::new(&client, "/read-write").unwrap();
    let twice = async |mutex: &InterProcessMutex| {
        let first = mutex.acquire().await.unwrap();
        let second = mutex.acquire().await;
        assert!(first.is_held());
        second
    };
    let joined = async || tokio::try_join!(mutex.acquire(), mutex.acquire());
    deadlocks(IDLE, twice(&mutex)).await;
    deadlocks(IDLE, twice(&keyed.key("a").unwrap())).await;
    deadlocks(IDLE, async { mutex.with_lock(|_| twice(&mutex)).await? }).await;
    deadlocks(IDLE, joined()).await;
    deadlocks(IDLE, reentrant(joined())).await;
    let _reader = ok(lock.read_lock().acquire()).await;
    deadlocks(IDLE, lock.write_lock().acquire()).await;
}

#[tokio::test(start_paused = true)]
async fn waiting_for_own_guard_that_cannot_be_reentered_fails() {
    let (client, mutex, _) = setup().await;
    let count = SharedCount::new(&client, "/count", 2).unwrap();
    let one = InterProcessSemaphoreMutex::new(&client, "/one").unwrap();
    let two = InterProcessSemaphoreV2::new(&client, "/two", 2).unwrap();
    let shared = InterProcessSemaphoreV2::new(&client, "/shared", &count).unwrap();
    let renamed = InterProcessMutex::builder(&client, mutex.path()).lock_name("other-");
    let renamed = renamed.extra_lock_name("lock-").build().unwrap();
    let _lease = ok(one.acquire()).await;
    deadlocks(NOT_REENTRANT, one.acquire()).await;
    let other_name = async { mutex.with_lock(|_| renamed.acquire()).await? };
    deadlocks(NOT_REENTRANT, other_name).await;
    for semaphore in [two, shared] {
        let both = async { semaphore.with_lock(|_| semaphore.acquire_many(2)).await? };
        deadlocks(NOT_REENTRANT, both).await;
    }
}

#[tokio::test(start_paused = true)]
async fn background_task_does_not_hide_a_wait_for_own_guard() {
    let (_client, mutex, _) = setup().await;
    let with_heartbeat = async || {
        let guard = mutex.acquire().await.unwrap();
        let nested = mutex.clone();
        let heartbeat = guard.spawn(async move {
            loop {
                nested.with_lock(|_| sleep(SECOND)).await.unwrap();
            }
        });
        let result = mutex.with_lock(async |_| ()).await;
        heartbeat.abort();
        result
    };
    deadlocks(IDLE, with_heartbeat()).await;
    deadlocks(IDLE, reentrant(with_heartbeat())).await;

    let guard = ok(mutex.acquire()).await;
    let mut task = guard.spawn(sleep(2 * SECOND));
    timeout(SECOND, &mut task).await.unwrap_err();
    deadlocks(IDLE, mutex.acquire()).await;
}

#[tokio::test(start_paused = true)]
async fn waiting_behind_own_future_that_is_no_longer_polled_fails() {
    let (_client, mutex, _) = setup().await;
    let behind_holder = async || {
        let mut holder = pin!(mutex.with_lock(|_| pending::<()>()));
        timeout(SECOND, &mut holder).await.unwrap_err();
        mutex.acquire().await
    };
    let behind_waiter = async || {
        let calls = stream::iter(0..2).map(|_| mutex.with_lock(|_| sleep(SECOND)));
        let mut calls = calls.buffer_unordered(2);
        calls.next().await.unwrap().unwrap();
        mutex.acquire().await
    };
    deadlocks(IDLE, behind_holder()).await;
    deadlocks(ABANDONED, behind_waiter()).await;
    deadlocks(IDLE, async { mutex.with_lock(|_| behind_holder()).await? }).await;
}

#[tokio::test(start_paused = true)]
async fn one_task_taking_two_locks_in_opposite_orders_fails() {
    let (_client, a, b) = setup().await;
    let nest = async |outer: &InterProcessMutex, inner: &InterProcessMutex| {
        let work = outer.with_lock(async |_| {
            sleep(SECOND).await;
            inner.with_lock(async |_| ()).await
        });
        work.await?
    };
    let crossed = async || tokio::try_join!(nest(&a, &b), nest(&b, &a));
    let (ab, ba) = (multi(&a, &b), multi(&b, &a));
    deadlocks(CYCLE, crossed()).await;
    deadlocks(CYCLE, async { ab.with_lock(|_| crossed()).await? }).await;
    deadlocks(CYCLE, async {
        tokio::try_join!(ab.acquire(), ba.acquire())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn multi_lock_does_not_wait_forever_for_work_that_needs_its_other_lock() {
    let (_client, a, b) = setup().await;
    let both = multi(&a, &b);
    let in_order = async || {
        let b = b.clone();
        let task = a.acquire().await?.spawn(async move {
            sleep(2 * SECOND).await;
            b.with_lock(async |_| ()).await
        });
        task.await.unwrap()?
    };
    let with_guard = async {
        sleep(SECOND).await;
        let run = async { both.acquire().await?.run(async {}).await };
        deadlocks("use the multi-lock's with_lock", run).await;
        Ok(())
    };
    let with_lock = async {
        sleep(SECOND).await;
        both.with_lock(async |_| ()).await
    };
    let held = async { tokio::try_join!(in_order(), with_guard) };
    ok(reentrant(async {
        let _outer = a.acquire().await?;
        held.await?;
        tokio::try_join!(in_order(), with_lock)
    }))
    .await;
}

#[tokio::test(start_paused = true)]
async fn waiting_for_running_work_of_the_same_task_is_not_a_deadlock() {
    let (client, mutex, _) = setup().await;
    let work = async |method| match method {
        0 => mutex.with_lock(|_| sleep(MINUTE)).await,
        1 => mutex.acquire().await?.spawn(sleep(MINUTE)).await.unwrap(),
        2 => mutex.acquire().await?.run(sleep(MINUTE)).await,
        _ => {
            let guard = mutex.acquire_timeout(10 * MINUTE).await?;
            guard.run_until(StopWhen::Lost, sleep(MINUTE)).await
        }
    };
    let all = || try_join_all([0, 1, 2, 3, 0].map(&work));
    all().await.unwrap();
    mutex.with_lock(|_| all()).await.unwrap().unwrap();
    let under_idle_guards = async {
        let _guards = (mutex.acquire().await?, mutex.acquire().await?);
        all().await
    };
    reentrant(under_idle_guards).await.unwrap();

    let selector = LeaderSelector::builder(&client, mutex.path());
    let selector = selector.build().unwrap();
    let job = selector.run(async |_| {
        sleep(MINUTE).await;
        Ok::<_, Error>(())
    });
    let queued = async {
        sleep(MINUTE / 2).await;
        mutex.with_lock(async |_| ()).await
    };
    tokio::try_join!(job, queued).unwrap().0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn chain_of_waits_without_a_cycle_is_not_a_deadlock() {
    let (client, a, b) = setup().await;
    drop(ok(b.acquire()).await.spawn(sleep(MINUTE)));
    let both = multi(&a, &b);
    let calls = [0, 1].map(|_| both.with_lock(|_| sleep(MINUTE)));
    try_join_all(calls).await.unwrap();

    // The lease that the first call waits for is not the one that the second call holds.
    let semaphore = InterProcessSemaphoreV2::new(&client, "/two", 2).unwrap();
    drop(ok(semaphore.acquire()).await.spawn(sleep(MINUTE)));
    let first = a.with_lock(async |_| {
        sleep(SECOND).await;
        semaphore.with_lock(async |_| ()).await.unwrap();
    });
    let second = semaphore.with_lock(async |_| {
        sleep(SECOND).await;
        a.with_lock(async |_| ()).await.unwrap();
    });
    tokio::try_join!(first, second).unwrap();
}

#[tokio::test(start_paused = true)]
async fn waiting_for_another_task_or_with_a_timeout_is_not_a_deadlock() {
    let (client, mutex, _) = setup().await;
    let semaphore = InterProcessSemaphoreV2::new(&client, "/two", 2).unwrap();
    for _ in 0..6 {
        let lease = semaphore.acquire().await.unwrap();
        tokio::spawn(async move {
            sleep(MINUTE).await;
            drop(lease);
        });
    }

    let guard = ok(mutex.acquire()).await;
    tokio::spawn(async move { guard.run(sleep(MINUTE)).await });
    let task = mutex.acquire().await.unwrap().spawn(sleep(MINUTE));
    let guard = mutex.acquire().await.unwrap();
    task.await.unwrap().unwrap();
    let timed = mutex.acquire_timeout(MINUTE).await;
    assert!(timed.unwrap_err().is_timed_out() && guard.is_held());

    let other_task = tokio::spawn(async move { mutex.acquire().await });
    sleep(MINUTE).await;
    drop(guard);
    drop(ok(other_task).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn process_pause_is_not_a_deadlock() {
    let (_client, mutex, _) = setup().await;
    let waiter = async {
        sleep(SECOND).await;
        mutex.with_lock(async |_| ()).await
    };
    let pause = async {
        sleep(2 * SECOND).await;
        advance(6 * SECOND).await;
        Ok(())
    };
    let holder = mutex.with_lock(|_| sleep(MINUTE));
    tokio::try_join!(biased; waiter, pause, holder).unwrap();
}

#[tokio::test(start_paused = true)]
async fn task_that_nobody_awaits_keeps_waiting_for_its_turn() {
    let (_client, mutex, _) = setup().await;
    let work = async {
        let guards = [mutex.acquire().await?, mutex.acquire().await?];
        let [_first, second] = guards.each_ref().map(|guard| guard.spawn(sleep(MINUTE)));
        sleep(3 * MINUTE).await;
        second.await.unwrap()
    };
    reentrant(work).await.unwrap();
}
