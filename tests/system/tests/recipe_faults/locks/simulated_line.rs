//! The line in memory, in which a client's tasks wait for a lock or a semaphore.

use std::assert_matches;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use testkit::sync::Mutex;
use testkit::wait::with_timeout;
use tests::recipe::LockKind;
use tests::recipe_support::locks::{
    Exclusion, LOCK_PATH, create_contender, new_mutex, release_when_granted, simulated_server,
    spawn_acquire,
};
use tests::recipe_support::{assert_kind, assert_times_out, child_names, ok, start_outage};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Client, ErrorCode, OpCode};
use zk_recipes::guard::LossReason;
use zk_recipes::locks::{InterProcessSemaphoreV2, KeyedMutex, Revoker};
use zk_recipes::{Error, InterProcessMutex};

use super::simulated_handoff::{ROUND_TRIP, SETTLE, connect};

const TASKS: usize = 40;
const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn waiters_in_memory_send_nothing_and_are_granted_in_order() {
    for count in [TASKS, 10 * TASKS] {
        let server = simulated_server();
        let ((client, proxy), (other, _)) = (connect(&server).await, connect(&server).await);
        let holder = ok(new_mutex(&other).acquire()).await;
        let (exclusion, order) = (Exclusion::default(), Arc::new(Mutex::new(Vec::new())));
        let mut tasks = JoinSet::new();
        for index in 0..count {
            let (mutex, exclusion, order) = (new_mutex(&client), exclusion.clone(), order.clone());
            tasks.spawn(async move {
                let guard = mutex.acquire().await.unwrap();
                order.lock().push(index);
                exclusion.visit(guard.fencing_token(), 1).await;
            });
        }
        sleep(SETTLE).await;
        assert_eq!(proxy.request_count(OpCode::CREATE2), 1);
        assert_eq!(proxy.request_count(OpCode::GET_CHILDREN2), 1);
        let participants = ok(new_mutex(&other).participants()).await;
        assert_eq!(participants.len(), 2);

        // Another client overtakes the tasks in memory, but not the first.
        let remote = spawn_acquire(&new_mutex(&other));
        sleep(SETTLE).await;
        drop(holder);
        let remote = ok(remote).await.unwrap();
        sleep(SETTLE).await;
        assert_eq!(order.lock().len(), 1);
        assert_eq!(child_names(&other, LOCK_PATH).await.len(), 2);
        let started = Instant::now();
        drop(remote);
        tasks.join_all().await;
        assert!(order.lock().iter().copied().eq(0..count));
        // The next task's create follows the delete of a dropped guard in the same round trip.
        assert!(started.elapsed() <= ROUND_TRIP * u32::try_from(count).unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn call_that_gives_up_leaves_its_place_to_the_last() {
    for (leaver, expected) in [(0, [3, 1, 2]), (1, [0, 3, 2]), (3, [0, 1, 2])] {
        let server = simulated_server();
        let (client, _proxy) = connect(&server).await;
        let (other, _) = connect(&server).await;
        let holder = ok(new_mutex(&other).acquire()).await;
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut tasks = JoinSet::new();
        let mut spawn = |index| {
            let mutex = new_mutex(&client);
            let order = Arc::clone(&order);
            tasks.spawn(async move { mutex.with_lock(async |_| order.lock().push(index)).await })
        };
        let calls = [0, 1, 2, 3].map(&mut spawn);
        sleep(SETTLE).await;
        calls[leaver].abort();
        sleep(SETTLE).await;
        assert_eq!(child_names(&other, LOCK_PATH).await.len(), 2);
        drop(holder);
        while with_timeout(tasks.join_next()).await.is_some() {}
        assert_eq!(*order.lock(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn patient_call_is_served_although_impatient_ones_keep_arriving() {
    for kind in [LockKind::Mutex, LockKind::SemaphoreMutex] {
        let server = simulated_server();
        let (client, _proxy) = connect(&server).await;
        let (other, _) = connect(&server).await;
        // The lock is never free within the impatient calls' timeout.
        let rival = kind.on(&other, LOCK_PATH);
        let mut tasks = JoinSet::<()>::new();
        tasks.spawn(async move {
            loop {
                let _guard = rival.acquire().await.unwrap();
                sleep(SECOND).await;
            }
        });
        let lock = kind.on(&client, LOCK_PATH);
        for _ in 0..TASKS {
            let lock = Arc::clone(&lock);
            tasks.spawn(async move {
                loop {
                    let work = async { lock.acquire().await.unwrap().run(sleep(SECOND)).await };
                    timeout(SETTLE, work).await.unwrap_err();
                }
            });
            sleep(ROUND_TRIP).await;
        }
        assert!(ok(lock.acquire()).await.is_held());
        assert!(tasks.try_join_next().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn timed_call_does_not_fail_behind_a_dropped_node_whose_delete_backs_off() {
    for kind in [LockKind::Mutex, LockKind::WriteLock] {
        let (client, proxy) = connect(&simulated_server()).await;
        let lock = kind.on(&client, LOCK_PATH);
        let guard = ok(lock.acquire()).await;
        proxy.reject(OpCode::DELETE, ErrorCode::THROTTLED_OP);
        drop(guard);
        sleep(SECOND).await;
        proxy.heal();
        let granted = ok(lock.acquire_timeout(Duration::ZERO)).await;
        assert!(granted.is_some(), "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn try_behind_a_future_that_nobody_polls_fails_after_a_second() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let mutex = new_mutex(&client);
    let mut unpolled = pin!(mutex.acquire());
    assert!(unpolled.as_mut().now_or_never().is_none());
    let started = Instant::now();
    assert_times_out(mutex.try_acquire()).await;
    assert!((SECOND..SECOND + SETTLE).contains(&started.elapsed()));
}

#[tokio::test(start_paused = true)]
async fn try_takes_over_from_a_first_call_that_leaves_before_it_has_a_node() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let mutex = new_mutex(&client);
    let mut first = Box::pin(mutex.try_acquire());
    assert!(first.as_mut().now_or_never().is_none());
    let cancel = async {
        sleep(SETTLE).await;
        drop(first);
    };
    let (guard, ()) = tokio::join!(ok(mutex.try_acquire()), cancel);
    assert!(guard.is_held());
}

#[tokio::test(start_paused = true)]
async fn holder_reenters_and_can_be_revoked_while_tasks_wait_in_memory() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let mutex = new_mutex(&client);
    let holder = ok(mutex.acquire()).await;
    let _waiters: Vec<_> = (0..TASKS).map(|_| spawn_acquire(&mutex)).collect();
    sleep(SETTLE).await;
    assert_times_out(mutex.try_acquire()).await;
    let nested = ok(holder.run(mutex.try_acquire())).await.unwrap();
    assert_eq!(nested.path(), holder.path());
    let mut revocations = holder.revocations();
    ok(Revoker::attempt_revoke(&client, holder.path())).await;
    assert!(with_timeout(revocations.next()).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn mutexes_with_different_lock_names_have_separate_lines() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let [busy, free] = ["busy-", "free-"].map(|name| {
        let builder = InterProcessMutex::builder(&client, LOCK_PATH);
        builder.lock_name(name).build().unwrap()
    });
    let _waiters: Vec<_> = (0..TASKS).map(|_| spawn_acquire(&busy)).collect();
    sleep(SETTLE).await;
    assert_times_out(busy.try_acquire()).await;
    assert!(ok(free.try_acquire()).await.is_held());
}

#[tokio::test(start_paused = true)]
async fn task_that_is_about_to_time_out_keeps_its_place() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let key = KeyedMutex::new(&client, "/keys").unwrap().key("a").unwrap();
    let holder = ok(key.acquire()).await;
    let later = spawn_acquire(&key);
    let release = async {
        sleep(SECOND - 10 * ROUND_TRIP).await;
        ok(holder.release()).await;
    };
    let (guard, ()) = tokio::join!(biased; key.acquire_timeout(SECOND), release);
    assert!(guard.is_ok() && !later.is_finished());
}

/// Makes [`TASKS`] timed and as many try calls at once on each type of lock. All must fail.
async fn errors_of_burst(client: &Client) -> Vec<Error> {
    let mutex = new_mutex(client);
    let key = KeyedMutex::new(client, "/keys").unwrap().key("a").unwrap();
    let semaphore = InterProcessSemaphoreV2::new(client, "/semaphore", 1).unwrap();
    let bursts = (0..TASKS).map(|_| async {
        let results = tokio::join!(
            mutex.acquire_timeout(SECOND),
            mutex.try_acquire().timeout(SECOND),
            key.acquire_timeout(SECOND),
            key.try_acquire().timeout(SECOND),
            semaphore.acquire_timeout(SECOND),
            semaphore.try_acquire().timeout(SECOND),
        );
        <[_; 6]>::from(results).map(Result::unwrap_err)
    });
    join_all(bursts).await.concat()
}

#[tokio::test(start_paused = true)]
async fn waiters_in_memory_tell_contention_from_an_outage() {
    let server = simulated_server();
    let (client, proxy) = connect(&server).await;
    for prefix in [
        "/locks/a/lock-",
        "/keys/a/lock-",
        "/semaphore/leases/lease-",
    ] {
        create_contender(&client, prefix).await;
    }
    let started = Instant::now();
    for error in errors_of_burst(&client).await {
        assert!(error.is_timed_out(), "{error}");
    }
    assert!(started.elapsed() < SECOND + SETTLE);

    // The client still considers itself connected.
    proxy.blackhole(true);
    for error in errors_of_burst(&client).await {
        assert!(error.is_unreachable(), "{error}");
    }
    proxy.heal();
    start_outage(&client, &proxy).await;
    for error in errors_of_burst(&client).await {
        assert!(error.is_unreachable(), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn session_loss_fails_waiters_in_memory_only_with_fail_on_session_loss() {
    let server = simulated_server();
    let ((client, _proxy), (other, _)) = (connect(&server).await, connect(&server).await);
    let holder = ok(new_mutex(&other).acquire()).await;
    create_contender(&other, "/keys/a/lock-").await;
    create_contender(&other, "/semaphore/leases/lease-").await;
    let builder = |path| InterProcessMutex::builder(&client, path).fail_on_session_loss();
    let mutex = builder(LOCK_PATH).build().unwrap();
    let key = builder("/keys").build_keyed().unwrap().key("a").unwrap();
    let semaphore = InterProcessSemaphoreV2::builder(&client, "/semaphore", 1);
    let semaphore = semaphore.fail_on_session_loss().build().unwrap();
    let mut failing = Vec::new();
    let mut rejoining = Vec::new();
    for _ in 0..TASKS {
        rejoining.push(spawn_acquire(&new_mutex(&client)));
        failing.push(spawn_acquire(&mutex));
        failing.push(spawn_acquire(&key));
        failing.push(spawn_acquire(&semaphore));
    }
    sleep(SETTLE).await;
    server.kill_session(&client).await;
    for waiter in failing {
        assert_kind!(
            ok(waiter).await.unwrap_err(),
            Lost(LossReason::SessionEnded)
        );
    }
    drop(holder);
    join_all(rejoining.into_iter().map(release_when_granted)).await;
}

#[tokio::test(start_paused = true)]
async fn waiters_in_memory_end_with_their_pinned_session_or_their_client() {
    let server = simulated_server();
    let ((client, _proxy), (other, _)) = (connect(&server).await, connect(&server).await);
    let _holder = ok(new_mutex(&other).acquire()).await;
    let mutex = new_mutex(&client);
    let waiters: Vec<_> = (0..TASKS).map(|_| spawn_acquire(&mutex)).collect();
    let pinned = spawn_acquire(&new_mutex(&client.with_session(client.session_id())));
    sleep(SETTLE).await;
    server.kill_session(&client).await;
    let error = ok(pinned).await.unwrap_err();
    let kind = error.client_error().map(zk_client::Error::kind);
    assert_matches!(kind, Some(zk_client::ErrorKind::SessionExpired), "{error}");
    sleep(SETTLE * 100).await;
    ok(client.close()).await;
    for waiter in waiters {
        assert_kind!(ok(waiter).await.unwrap_err(), Closed);
    }
}

#[tokio::test(start_paused = true)]
async fn semaphore_waiters_in_memory_take_free_leases_when_their_time_runs_out() {
    const CALLS: u32 = 100;
    let (client, _proxy) = connect(&simulated_server()).await;
    create_contender(&client, "/semaphore/locks/lock-").await;
    let semaphore = InterProcessSemaphoreV2::new(&client, "/semaphore", CALLS).unwrap();
    // This call stays first in line, behind the holder of the internal mutex.
    let mut first = pin!(semaphore.acquire_many(2));
    assert!(timeout(SETTLE, &mut first).await.is_err());

    let started = Instant::now();
    let results = join_all((0..CALLS).map(|_| semaphore.acquire_timeout(SECOND))).await;
    assert!(results.iter().all(Result::is_ok));
    let elapsed = started.elapsed();
    assert!((SECOND..SECOND + SETTLE).contains(&elapsed), "{elapsed:?}");
}
