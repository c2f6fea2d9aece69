//! Checks that a lock fails only on proof: a proven deadlock or overlap is refused at once, a
//! suspected deadlock is logged, and slow work just waits.

use std::cell::Cell;
use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt as _, stream};
use testkit::log::{Level, LogCapture};
use tests::recipe_fixture::LONG_SESSION;
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Client, Outcome};
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreMutex,
    InterProcessSemaphoreV2, KeyedMutex, reentrant,
};
use zk_recipes::shared::SharedCount;
use zk_recipes::{Error, InterProcessMutex, LeaderSelector};

use super::helpers::{LOCK_PATH, new_mutex, proxied, simulated_server};
use crate::support::{assert_message, assert_times_out, fails, ok};

const FAST: Duration = Duration::from_millis(20);
const SLOW: Duration = Duration::from_secs(7);

const DEADLOCK: &str = "would deadlock";
const CONCURRENT: &str = "use with_lock in concurrent code";
const WORK_RUNNING: &str = "inside that guard's run";
const WARNING: &str = "may be waiting for itself";

async fn setup() -> (Client, InterProcessMutex) {
    let client = simulated_server().client(LONG_SESSION).await;
    let mutex = new_mutex(&client);
    (client, mutex)
}

/// Asserts that `call` fails without waiting, and that its error contains `message`.
async fn is_refused<T>(message: &str, call: impl Future<Output = Result<T, Error>>) {
    let (start, error) = (Instant::now(), fails(call).await);
    assert!(start.elapsed() < FAST, "{:?}", start.elapsed());
    assert_message(&error, message);
    assert_eq!(error.outcome(), Outcome::NotDone);
}

/// Asserts that `call` keeps waiting, and logs one warning.
async fn warns(call: impl Future) {
    let (log, _capture) = LogCapture::start(Level::WARN);
    assert!(timeout(3 * SLOW, Box::pin(call)).await.is_err());
    let lines = log.lines_with(WARNING);
    assert_eq!(lines.len(), 1, "{lines:?}");
    for part in ["/locks/", "with_lock", "reentrant"] {
        assert!(lines[0].contains(part), "{lines:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn joined_futures_hold_plain_guards_for_slow_work() {
    let (_client, mutex) = setup().await;
    let hold = async || {
        let guard = mutex.acquire().await?;
        sleep(SLOW).await;
        guard.release().await
    };
    tokio::try_join!(hold(), hold()).unwrap();
}

/// An HTTP server handles the requests of a keep-alive connection in one task, like this loop.
#[tokio::test(start_paused = true)]
async fn task_waits_for_a_guard_that_it_moved_to_a_slow_task() {
    let (client, mutex) = setup().await;
    let semaphore = |path, leases| InterProcessSemaphoreV2::new(&client, path, leases).unwrap();
    let semaphores = [semaphore("/one", 1), semaphore("/two", 2)];
    for semaphore in [None, semaphores.first(), semaphores.last()] {
        for _ in 0..3 {
            let guard = match semaphore {
                None => ok(mutex.acquire()).await,
                Some(semaphore) => ok(semaphore.acquire()).await,
            };
            tokio::spawn(async move { (sleep(SLOW).await, drop(guard)) });
        }
    }
}

#[tokio::test(start_paused = true)]
async fn buffered_calls_succeed_although_the_loop_body_is_slow() {
    let (client, proxy) = proxied(&simulated_server(), LONG_SESSION).await;
    proxy.latency(Duration::from_millis(15));
    let mutex = new_mutex(&client);
    let calls = stream::iter(0..24).map(|_| mutex.with_lock(|_| sleep(FAST)));
    let mut calls = calls.buffer_unordered(8);
    while let Some(result) = calls.next().await {
        result.unwrap();
        sleep(Duration::from_millis(2500)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn release_of_several_nodes_succeeds_although_it_is_polled_late() {
    let (client, _) = setup().await;
    let semaphore = InterProcessSemaphoreV2::new(&client, "/three", 3).unwrap();
    let mut release = pin!(ok(semaphore.acquire_many(3)).await.release());
    assert!(testkit::cancel::is_pending(release.as_mut()).await);
    sleep(SLOW).await;
    ok(release).await;
}

#[tokio::test(start_paused = true)]
async fn scope_is_refused_beside_a_spawned_task_however_long_that_takes() {
    let (_client, mutex) = setup().await;
    for duration in [Duration::ZERO, SLOW] {
        let scope = reentrant(async {
            let (outer, inner) = (mutex.acquire().await?, mutex.acquire().await?);
            let reporter = outer.spawn(sleep(duration));
            sleep(FAST).await;
            let helper = || mutex.with_lock(async |_| ());
            is_refused(WORK_RUNNING, helper()).await;
            is_refused(WORK_RUNNING, mutex.acquire()).await;
            is_refused(WORK_RUNNING, inner.run(async {})).await;
            is_refused(WORK_RUNNING, inner.spawn(async {})).await;
            // Both remedies work.
            outer.run(helper()).await??;
            reporter.await?;
            // An acquisition waits for the task of a released guard, but other work cannot.
            drop((inner.spawn(sleep(duration)), inner));
            sleep(FAST).await;
            is_refused(WORK_RUNNING, outer.run(async {})).await;
            helper().await
        });
        ok(scope).await;
    }
}

#[tokio::test(start_paused = true)]
async fn scope_waits_for_the_slow_task_of_a_released_guard() {
    let (client, mutex) = setup().await;
    let other = InterProcessMutex::new(&client, "/other").unwrap();
    let both = InterProcessMultiLock::builder().lock(&mutex).lock(&other);
    let (both, start) = (both.build().unwrap(), Instant::now());
    let scope = reentrant(async {
        let _outer = both.acquire().await?;
        for _ in 0..3 {
            drop(both.acquire().await?.spawn(sleep(SLOW)));
        }
        both.with_lock(async |_| start.elapsed()).await
    });
    assert!(ok(scope).await >= 3 * SLOW);
}

#[tokio::test(start_paused = true)]
async fn concurrent_helpers_in_a_scope_lose_no_update() {
    let ((_client, mutex), counter) = (setup().await, Cell::new(0));
    let increment = async || {
        let value = counter.get();
        sleep(FAST).await;
        counter.set(value + 1);
    };
    let helper = async |_| {
        let guard = mutex.acquire().await?;
        increment().await;
        guard.release().await
    };
    let staggered = async |n| {
        sleep(FAST * n / 3).await;
        mutex.acquire().await?.run(increment()).await
    };
    for (case, is_held) in (0..6).flat_map(|case| [(case, true), (case, false)]) {
        let results = reentrant(async {
            let _outer = Some(ok(mutex.acquire()).await).filter(|_| is_held);
            let buffered = stream::iter(0..20).map(&helper).buffer_unordered(8);
            match case {
                0 => join_all((0..20).map(&helper)).await,
                1 => buffered.collect().await,
                2 => join_all((0..20).map(&staggered)).await,
                // The remedies.
                3 => join_all((0..20).map(|_| mutex.with_lock(|_| increment()))).await,
                4 => join_all((0..20).map(async |n| mutex.with_lock(|_| helper(n)).await?)).await,
                _ => join_all((0..20).map(|n| reentrant(helper(n)))).await,
            }
        });
        let errors = Vec::from_iter(results.await.into_iter().filter_map(Result::err));
        assert_eq!(counter.take(), 20 - errors.len(), "case {case}");
        assert_eq!(errors.is_empty(), case >= 3, "case {case}");
        for error in errors {
            assert_message(&error, if case == 2 { WORK_RUNNING } else { CONCURRENT });
        }
    }
}

#[tokio::test(start_paused = true)]
async fn plain_guard_inside_a_scopes_work_excludes_that_works_tasks() {
    let ((_client, mutex), start) = (setup().await, Instant::now());
    let shared = mutex.clone();
    let work = mutex.with_lock(async |guard| {
        let task = guard.spawn(async move {
            sleep(FAST).await;
            shared.with_lock(async |_| start.elapsed()).await
        });
        let guards = (mutex.acquire().await?, mutex.acquire().await?);
        sleep(SLOW).await;
        drop(guards);
        task.await?
    });
    assert!(ok(reentrant(work)).await.unwrap() >= SLOW);
}

#[tokio::test(start_paused = true)]
async fn scope_reenters_the_guards_that_its_work_returns() {
    let (client, mutex) = setup().await;
    let other = InterProcessMutex::new(&client, "/other").unwrap();
    let scope = reentrant(async {
        let outer = mutex.acquire().await?;
        for lock in [&other, &mutex] {
            let _returned = outer.run(lock.acquire()).await??;
            lock.acquire().await?.release().await?;
        }
        outer.release().await
    });
    ok(scope).await;
}

#[tokio::test(start_paused = true)]
async fn scope_allows_canceled_acquisitions_and_concurrency_that_needs_no_exclusion() {
    let (client, mutex) = setup().await;
    let lock = InterProcessReadWriteLock::new(&client, "/read-write").unwrap();
    let other = InterProcessMutex::new(&client, "/other").unwrap();
    let scope = reentrant(async {
        assert!(testkit::cancel::is_pending(pin!(mutex.acquire())).await);
        let read = || lock.read_lock().acquire();
        let all = async || tokio::try_join!(mutex.acquire(), other.acquire(), read(), read());
        let _first = all().await?;
        all().await.map(drop)
    });
    ok(scope).await;
}

#[tokio::test(start_paused = true)]
async fn waiting_for_an_enclosing_guard_fails_at_once() {
    let (client, mutex) = setup().await;
    let one = InterProcessSemaphoreMutex::new(&client, "/one").unwrap();
    let two = InterProcessSemaphoreV2::new(&client, "/two", 2).unwrap();
    let renamed = InterProcessMutex::builder(&client, LOCK_PATH).lock_name("other-");
    let renamed = renamed.extra_lock_name("lock-").build().unwrap();
    ok(one.with_lock(|_| is_refused(DEADLOCK, one.acquire()))).await;
    ok(two.with_lock(|_| is_refused(DEADLOCK, two.acquire_many(2)))).await;
    ok(mutex.with_lock(|_| is_refused(DEADLOCK, renamed.acquire()))).await;
    let selector = LeaderSelector::new(&client, LOCK_PATH).unwrap();
    is_refused(DEADLOCK, async { selector.run(|_| mutex.acquire()).await? }).await;
}

#[tokio::test(start_paused = true)]
async fn enclosing_guard_that_may_leave_room_is_not_a_deadlock() {
    let (client, _) = setup().await;
    let two = InterProcessSemaphoreV2::new(&client, "/two", 2).unwrap();
    let lease = ok(two.acquire()).await;
    drop(ok(lease.run(ok(lease.run(ok(two.acquire()))))).await);
    ok(lease.run(assert_times_out(two.acquire_many_timeout(2, SLOW)))).await;

    let named = |name| InterProcessMutex::builder(&client, LOCK_PATH).lock_name(name);
    let [a, b] = ["a-", "b-"].map(|name| named(name).build().unwrap());
    drop(ok(a.with_lock(|_| ok(b.acquire()))).await);

    let count = SharedCount::new(&client, "/count", 1).unwrap();
    let shared = InterProcessSemaphoreV2::new(&client, "/shared", &count).unwrap();
    let raise = async {
        sleep(SLOW).await;
        count.set(2).await
    };
    drop(tokio::try_join!(shared.with_lock(|_| ok(shared.acquire())), raise).unwrap());
}

#[tokio::test(start_paused = true)]
async fn task_that_seems_to_wait_for_itself_warns_once_and_keeps_waiting() {
    let (client, mutex) = setup().await;
    let keyed = KeyedMutex::new(&client, "/locks/keyed").unwrap();
    let lock = InterProcessReadWriteLock::new(&client, "/locks/read-write").unwrap();
    let one = InterProcessSemaphoreMutex::new(&client, "/locks/one").unwrap();
    let twice = async |mutex: &InterProcessMutex| (mutex.acquire().await, mutex.acquire().await);
    warns(twice(&mutex)).await;
    warns(twice(&keyed.key("a").unwrap())).await;
    warns(mutex.with_lock(|_| twice(&mutex))).await;
    warns(try_join_all((0..10).map(|_| mutex.acquire()))).await;
    warns(async { (one.acquire().await, one.acquire().await) }).await;
    let (read, write) = (lock.read_lock(), lock.write_lock());
    warns(async { (read.acquire().await, write.acquire().await) }).await;
    let behind_unpolled_future = async {
        let calls = stream::iter(0..2).map(|_| mutex.with_lock(|_| sleep(FAST)));
        let mut calls = calls.buffer_unordered(2);
        (calls.next().await, mutex.acquire().await)
    };
    warns(behind_unpolled_future).await;
    let behind_endless_task = async {
        let _outer = mutex.acquire().await?;
        drop(mutex.acquire().await?.spawn(pending::<()>()));
        mutex.acquire().await
    };
    warns(reentrant(behind_endless_task)).await;
}

#[tokio::test(start_paused = true)]
async fn waiting_for_another_task_or_with_a_timeout_logs_nothing() {
    let (client, mutex) = setup().await;
    let (log, _capture) = LogCapture::start(Level::WARN);
    let lost = ok(mutex.acquire()).await;
    ok(client.delete(lost.path())).await;
    assert!(fails(lost.run(pending::<()>())).await.is_lost());
    let dispatch = async || {
        drop(ok(mutex.acquire()).await.spawn(sleep(SLOW)));
        let _guard = ok(mutex.acquire()).await;
        assert_times_out(mutex.acquire_timeout(SLOW)).await;
    };
    dispatch().await;
    ok(mutex.with_lock(|_| dispatch())).await;
    assert_eq!(log.lines_with(WARNING), [""; 0]);
}
