//! Locks and semaphores for which more tasks of one client wait than may queue on the server.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use testkit::sync::Mutex;
use tests::recipe::LockKind;
use tests::recipe_support::locks::{
    Exclusion, LOCK_PATH, create_contender, new_mutex, release_when_granted, simulated_server,
    spawn_acquire,
};
use tests::recipe_support::{assert_kind, assert_times_out, child_names, ok, start_outage};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep};
use zk_client::{Client, OpCode};
use zk_recipes::guard::LossReason;
use zk_recipes::locks::{InterProcessSemaphoreV2, KeyedMutex, Revoker};
use zk_recipes::{Error, InterProcessMutex};

use super::simulated_handoff::{ROUND_TRIP, SETTLE, connect};

/// How many tasks of a client queue on the server.
const MAX_NODES: usize = 16;
/// Enough tasks that most of them wait in memory.
const TASKS: usize = 40;
const SECOND: Duration = Duration::from_secs(1);

/// What the calls of [`overload`] have seen.
#[derive(Debug, Default)]
struct Outcomes {
    grants_in_last_second: u32,
    longest_wait: Duration,
}

/// Starts `calls_per_ms` timed calls each millisecond for `seconds`, on `clients` in turn.
async fn overload(
    kind: LockKind,
    clients: &[Client],
    calls_per_ms: usize,
    hold: Duration,
    seconds: u32,
) -> Outcomes {
    const TIMEOUT: Duration = Duration::from_millis(500);
    let locks = clients.iter().map(|client| kind.on(client, LOCK_PATH));
    let locks: Vec<_> = locks.collect();
    let mut locks = locks.iter().cycle();
    let outcomes = Arc::new(Mutex::new(Outcomes::default()));
    let end = Instant::now() + seconds * SECOND;
    let mut ticks = interval(Duration::from_millis(1));
    let mut calls = JoinSet::new();
    while ticks.tick().await < end {
        for lock in locks.by_ref().take(calls_per_ms) {
            let (lock, outcomes) = (Arc::clone(lock), Arc::clone(&outcomes));
            calls.spawn(async move {
                let started = Instant::now();
                let guard = lock.acquire_timeout(TIMEOUT).await.unwrap();
                {
                    let mut outcomes = outcomes.lock();
                    outcomes.longest_wait = outcomes.longest_wait.max(started.elapsed());
                    let is_counted = (end - SECOND..end).contains(&Instant::now());
                    outcomes.grants_in_last_second += u32::from(is_counted && guard.is_some());
                }
                if let Some(guard) = guard {
                    sleep(hold).await;
                    guard.release().await.unwrap();
                }
            });
        }
    }
    calls.join_all().await;
    std::mem::take(&mut outcomes.lock())
}

#[tokio::test(start_paused = true)]
async fn overloaded_lock_grants_once_per_round_trip() {
    for (kind, calls_per_ms) in [
        (LockKind::Mutex, 1),
        (LockKind::Mutex, 4),
        (LockKind::WriteLock, 1),
    ] {
        let (client, proxy) = connect(&simulated_server()).await;
        let outcomes = overload(kind, &[client], calls_per_ms, Duration::ZERO, 2).await;
        let case = format!("{kind:?}, {calls_per_ms} calls per ms: {outcomes:?}");
        assert!(outcomes.grants_in_last_second >= 490, "{case}");
        assert!(outcomes.longest_wait.as_millis() <= 510, "{case}");
        assert!(proxy.largest_reply() < 100 * MAX_NODES, "{case}");
    }
}

async fn connect_clients(count: usize) -> Vec<Client> {
    let server = simulated_server();
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(connect(&server).await.0);
    }
    clients
}

/// In strict FIFO order, each client would send only tasks that are about to time out.
#[tokio::test(start_paused = true)]
async fn lock_that_several_clients_overload_keeps_granting() {
    for count in [4, 16] {
        let clients = connect_clients(count).await;
        let outcomes = overload(LockKind::Mutex, &clients, 2, Duration::ZERO, 3).await;
        let case = format!("{count} clients: {outcomes:?}");
        assert!(outcomes.grants_in_last_second >= 450, "{case}");
        assert!(outcomes.longest_wait.as_millis() <= 510, "{case}");
    }
}

/// The internal mutex is the bottleneck, so the calls wait through their grace period.
#[tokio::test(start_paused = true)]
#[ignore = "slow: thousands of waiters"]
async fn semaphore_with_free_leases_that_several_clients_overload_keeps_granting() {
    let clients = connect_clients(4).await;
    let outcomes = overload(LockKind::Semaphore, &clients, 1, Duration::ZERO, 10).await;
    assert!(outcomes.grants_in_last_second >= 200, "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn overloaded_semaphore_keeps_its_leases_busy() {
    const HOLD: Duration = Duration::from_millis(100);
    for calls_per_ms in [1, 2] {
        let (client, proxy) = connect(&simulated_server()).await;
        let outcomes = overload(LockKind::Semaphore, &[client], calls_per_ms, HOLD, 2).await;
        let case = format!("{calls_per_ms} calls per ms: {outcomes:?}");
        assert!(outcomes.grants_in_last_second >= 27, "{case}");
        assert!(outcomes.longest_wait < SECOND, "{case}");
        assert!(proxy.largest_reply() < 100 * MAX_NODES, "{case}");
    }
}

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
        assert_eq!(proxy.request_count(OpCode::CREATE2), MAX_NODES);
        assert_eq!(proxy.request_count(OpCode::GET_CHILDREN2), MAX_NODES);
        let participants = ok(new_mutex(&other).participants()).await;
        assert_eq!(participants.len(), 1 + MAX_NODES);

        // Another client overtakes the tasks in memory, but not those on the server.
        let remote = spawn_acquire(&new_mutex(&other));
        sleep(SETTLE).await;
        drop(holder);
        let remote = ok(remote).await.unwrap();
        sleep(SETTLE).await;
        assert_eq!(order.lock().len(), MAX_NODES);
        assert_eq!(child_names(&other, LOCK_PATH).await.len(), 2);
        let started = Instant::now();
        drop(remote);
        tasks.join_all().await;
        assert!(order.lock().iter().copied().eq(0..count));
        // A dropped guard is deleted in the background, which the next task waits for.
        assert!(started.elapsed() <= ROUND_TRIP * 3 * u32::try_from(count).unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn tasks_queue_on_the_server_again_once_none_waits_in_memory() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let mutex = new_mutex(&client);
    let mut waiters: Vec<_> = (0..=MAX_NODES).map(|_| spawn_acquire(&mutex)).collect();
    let last = waiters.pop().unwrap();
    join_all(waiters.into_iter().map(release_when_granted)).await;
    let _holder = ok(last).await.unwrap();
    let _waiters: Vec<_> = (0..TASKS).map(|_| spawn_acquire(&mutex)).collect();
    sleep(SETTLE).await;
    assert_eq!(ok(mutex.participants()).await.len(), MAX_NODES);
}

/// The looping tasks keep the local queue from ever being empty.
#[tokio::test(start_paused = true)]
async fn client_regains_its_share_after_a_burst() {
    const LOOPS: usize = 8;
    let (client, _proxy) = connect(&simulated_server()).await;
    let mutex = new_mutex(&client);
    let mut loops = JoinSet::<()>::new();
    for _ in 0..LOOPS {
        let mutex = mutex.clone();
        loops.spawn(async move {
            loop {
                mutex.with_lock(|_| sleep(SETTLE)).await.unwrap();
            }
        });
    }
    sleep(SECOND).await;
    join_all((0..TASKS).map(|_| release_when_granted(spawn_acquire(&mutex)))).await;
    sleep(5 * SECOND).await;
    assert!(ok(mutex.participants()).await.len() >= LOOPS - 1);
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
    assert!(
        testkit::wait::with_timeout(revocations.next())
            .await
            .is_some()
    );
}

#[tokio::test(start_paused = true)]
async fn mutexes_with_different_lock_names_have_separate_local_queues() {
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

/// A task gives way near its timeout only after another has run out of time on the server.
#[tokio::test(start_paused = true)]
async fn task_that_is_about_to_time_out_keeps_its_place_without_overload() {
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
    assert!(
        matches!(kind, Some(zk_client::ErrorKind::SessionExpired)),
        "{error}"
    );
    sleep(SETTLE * 100).await;
    ok(client.close()).await;
    for waiter in waiters {
        assert_kind!(ok(waiter).await.unwrap_err(), Closed);
    }
}

#[tokio::test(start_paused = true)]
async fn semaphore_waiters_in_memory_have_one_grace_period_while_leases_are_free() {
    const GRACE_PERIOD: Duration = Duration::from_secs(4);
    // Granting all of these takes most of the grace period.
    const CALLS: u32 = 300;
    let (client, proxy) = connect(&simulated_server()).await;
    proxy.latency(Duration::from_millis(5));
    let semaphore = InterProcessSemaphoreV2::new(&client, "/semaphore", CALLS).unwrap();
    let calls = || join_all((0..CALLS).map(|_| semaphore.acquire_timeout(Duration::ZERO)));
    let leases: Vec<_> = calls().await.into_iter().map(Result::unwrap).collect();
    join_all(leases.into_iter().map(|lease| ok(lease.release()))).await;

    create_contender(&client, "/semaphore/locks/lock-").await;
    let started = Instant::now();
    for result in calls().await {
        assert!(result.unwrap_err().is_timed_out());
    }
    let elapsed = started.elapsed();
    assert!(
        (GRACE_PERIOD..GRACE_PERIOD + SETTLE).contains(&elapsed),
        "{elapsed:?}"
    );
}
