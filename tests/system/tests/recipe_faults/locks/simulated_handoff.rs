//! The round trips of a handoff, and the faults that can strike a waiter that has looked ahead.

use std::sync::Arc;
use std::time::Duration;

use testkit::proxy::{Direction, Proxy};
use testkit::wait::with_timeout;
use tests::recipe::{Held, LockKind, spawn_hold};
use tests::recipe_support::locks::{
    LOCK_PATH, create_contender, new_mutex, release_or_drop, release_when_granted,
    simulated_server, world_acl,
};
use tests::recipe_support::{assert_kind, child_names, ok, request_count, unreadable};
use tests::server::{Connect as _, TestServer};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};
use zk_client::{Client, OpCode, Perms};
use zk_recipes::locks::{InterProcessMultiLock, KeyedMutex, Revoker};
use zk_recipes::{Error, InterProcessMutex};

pub(super) const ROUND_TRIP: Duration = Duration::from_millis(2);
/// Long enough that no quorum heartbeats are sent.
const SESSION_TIMEOUT: Duration = Duration::from_secs(36_000);
/// Long enough for every reaction to an event.
pub(super) const SETTLE: Duration = Duration::from_millis(100);

pub(super) async fn connect(server: &TestServer) -> (Client, Proxy) {
    let proxy = server.proxy();
    proxy.latency(ROUND_TRIP / 2);
    (proxy.client(SESSION_TIMEOUT).await, proxy)
}

async fn connect_all(server: &TestServer, count: usize) -> Vec<(Client, Proxy)> {
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(connect(server).await);
    }
    clients
}

/// Starts a waiter, and lets it list the queue and set its watches.
async fn enqueue(kind: LockKind, client: &Client) -> JoinHandle<Result<Held, Error>> {
    let waiter = spawn_hold(kind.on(client, LOCK_PATH));
    sleep(SETTLE).await;
    waiter
}

/// Lets a task per client acquire the lock in a loop, and `release` it or drop its guard. Returns
/// the round trips and the requests per grant.
async fn cost_per_grant(
    kind: LockKind,
    clients: &[Client],
    proxy: &Proxy,
    release: bool,
) -> (f64, f64) {
    const GRANTS: u32 = 200;
    let (granted, mut grants) = tokio::sync::mpsc::unbounded_channel();
    let mut tasks = JoinSet::<()>::new();
    for client in clients {
        let (lock, granted) = (kind.on(client, LOCK_PATH), granted.clone());
        tasks.spawn(async move {
            loop {
                let held = lock.hold().await.unwrap();
                granted.send(()).unwrap();
                release_or_drop(held, release).await;
            }
        });
    }
    let mut wait_grants = async || {
        for _ in 0..GRANTS {
            with_timeout(grants.recv()).await;
        }
    };
    wait_grants().await;
    proxy.clear_requests();
    let started = Instant::now();
    wait_grants().await;
    let round_trips = started.elapsed().div_duration_f64(ROUND_TRIP * GRANTS);
    let requests = f64::from(u32::try_from(request_count(proxy)).unwrap());
    tasks.shutdown().await;
    (round_trips, requests / f64::from(GRANTS))
}

#[tokio::test(start_paused = true)]
async fn handoff_between_clients_takes_one_round_trip_and_seven_requests() {
    for kind in [LockKind::Mutex, LockKind::Latch, LockKind::Selector] {
        for count in [8, 40] {
            let proxy = simulated_server().proxy();
            proxy.latency(ROUND_TRIP / 2);
            let mut clients = Vec::new();
            for _ in 0..count {
                clients.push(proxy.client(SESSION_TIMEOUT).await);
            }
            let (round_trips, requests) = cost_per_grant(kind, &clients, &proxy, true).await;
            let cost = format!("{count} of {kind:?}: {round_trips} and {requests}");
            assert!(round_trips < 1.05 && requests < 7.05, "{cost}");
        }
    }
}

/// A waiter usually finds its predecessor gone, which takes no further listing.
#[tokio::test(start_paused = true)]
async fn two_clients_that_hold_only_briefly_do_not_list_twice() {
    // A task that waits for its release takes three round trips for each grant of its own.
    for (tasks, release, max_round_trips) in [(1, false, 1.05), (4, true, 1.05), (1, true, 1.55)] {
        let proxy = simulated_server().proxy();
        proxy.latency(ROUND_TRIP / 2);
        let mut clients = Vec::new();
        for _ in 0..2 {
            clients.extend(vec![proxy.client(SESSION_TIMEOUT).await; tasks]);
        }
        let (round_trips, _) = cost_per_grant(LockKind::Mutex, &clients, &proxy, release).await;
        assert!(
            round_trips < max_round_trips,
            "{tasks} tasks: {round_trips}"
        );
    }
}

/// The predecessor and the waiter's node are deleted at once, just after the waiter's listing.
#[tokio::test(start_paused = true)]
async fn waiter_that_finds_its_predecessor_gone_checks_its_own_node() {
    let server = simulated_server();
    let other = server.client(SESSION_TIMEOUT).await;
    create_contender(&other, &format!("{LOCK_PATH}/lock-")).await;
    let (client, proxy) = connect(&server).await;
    proxy.stall(Direction::ToClient, true);
    let mutex = InterProcessMutex::builder(&client, LOCK_PATH).fail_on_session_loss();
    let waiter = spawn_hold(Arc::new(mutex.build().unwrap()));
    sleep(SETTLE).await;
    ok(other.delete(LOCK_PATH).with_children()).await;
    proxy.stall(Direction::ToClient, false);
    assert_kind!(ok(waiter).await.map(drop).unwrap_err(), Lost(_));
}

#[tokio::test(start_paused = true)]
async fn handoff_within_a_client_takes_one_round_trip_and_no_look_ahead() {
    for (kind, max_requests) in [
        (LockKind::Mutex, 6.05),
        (LockKind::WriteLock, 6.05),
        (LockKind::Semaphore, 10.05),
    ] {
        for (count, release) in [(8, true), (8, false), (100, true)] {
            let (client, proxy) = connect(&simulated_server()).await;
            let (round_trips, requests) =
                cost_per_grant(kind, &vec![client; count], &proxy, release).await;
            let cost = format!("{count} of {kind:?}: {round_trips} and {requests}");
            assert!(round_trips < 1.05 && requests < max_requests, "{cost}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn release_wakes_two_waiters_and_one_of_them_lists() {
    for count in [4, 40] {
        let server = simulated_server();
        let clients = connect_all(&server, count).await;
        let mut waiters = Vec::new();
        for (client, proxy) in &clients {
            waiters.push(enqueue(LockKind::Mutex, client).await);
            proxy.clear_requests();
        }
        release_when_granted(waiters.remove(0)).await;
        sleep(SETTLE).await;
        assert!(waiters[0].is_finished());
        for (position, (_, proxy)) in clients.iter().enumerate() {
            let expected: &[_] = match position {
                0 => &[OpCode::DELETE],
                2 => &[OpCode::GET_CHILDREN2],
                _ => &[],
            };
            assert_eq!(proxy.requests(), expected, "position {position}");
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Exit {
    Timeout,
    Cancel,
    Expiry,
}

/// Every subset of four waiters leaves, from the front or from the back.
#[tokio::test(start_paused = true)]
async fn waiters_that_leave_at_any_position_let_no_one_overtake() {
    for exit in [Exit::Timeout, Exit::Cancel, Exit::Expiry] {
        for subset in 1..16 {
            let mut leavers: Vec<_> = (0..4).filter(|index| subset >> index & 1 == 1).collect();
            leave_and_drain(exit, &leavers).await;
            leavers.reverse();
            leave_and_drain(exit, &leavers).await;
        }
    }
}

/// Queues five waiters behind a holder, and makes `leavers` exit in that order.
async fn leave_and_drain(exit: Exit, leavers: &[usize]) {
    const EXIT_INTERVAL: Duration = Duration::from_secs(1);
    let case = format!("{exit:?} of {leavers:?}");
    let server = simulated_server();
    let (observer, _) = connect(&server).await;
    let mut holder = ok(new_mutex(&observer).acquire()).await;
    let clients = connect_all(&server, 5).await;
    let mut waiters = Vec::new();
    for (index, (client, _)) in clients.iter().enumerate() {
        let rank = (1..).zip(leavers).find(|(_, leaver)| **leaver == index);
        let timeout = match (exit, rank) {
            (Exit::Timeout, Some((rank, _))) => EXIT_INTERVAL * rank,
            _ => SESSION_TIMEOUT,
        };
        let mutex = InterProcessMutex::builder(client, LOCK_PATH).fail_on_session_loss();
        let mutex = mutex.build().unwrap();
        let acquire = async move { mutex.acquire_timeout(timeout).await };
        waiters.push(Some(tokio::spawn(acquire)));
        sleep(SETTLE).await;
    }
    for &index in leavers {
        let waiter = waiters[index].take().unwrap();
        match exit {
            Exit::Timeout => assert!(ok(waiter).await.unwrap_err().is_timed_out(), "{case}"),
            Exit::Cancel => waiter.abort(),
            Exit::Expiry => {
                server.kill_session(&clients[index].0).await;
                assert_kind!(ok(waiter).await.unwrap_err(), Lost(_));
            }
        }
        sleep(SETTLE).await;
    }
    let mut waiters: Vec<_> = waiters.into_iter().flatten().collect();
    while !waiters.is_empty() {
        sleep(SETTLE).await;
        assert!(!waiters.iter().any(JoinHandle::is_finished), "{case}");
        // Each node is watched by its owner and by up to two waiters.
        assert_eq!(server.watches(), 3 * waiters.len(), "{case}");
        let released = Instant::now();
        drop(holder);
        holder = ok(waiters.remove(0)).await.unwrap();
        assert_eq!(released.elapsed(), ROUND_TRIP, "{case}");
    }
    holder.release().await.unwrap();
    sleep(SETTLE).await;
    assert_eq!(server.watches(), 0, "{case}");
}

/// The listing from before the reconnect shows one node ahead, but proves nothing anymore.
#[tokio::test(start_paused = true)]
async fn waiter_lists_again_if_it_reconnects_between_its_listing_and_the_deletion() {
    for is_own_node_deleted in [false, true] {
        let server = simulated_server();
        let (other, _) = connect(&server).await;
        let prefix = format!("{LOCK_PATH}/lock-");
        let second = create_contender(&other, &prefix).await;
        let predecessor = create_contender(&other, &prefix).await;
        let (client, proxy) = connect(&server).await;
        let waiter = enqueue(LockKind::Mutex, &client).await;
        ok(other.delete(&second)).await;
        sleep(SETTLE).await;

        proxy.refuse(true);
        proxy.disconnect_all();
        proxy.clear_requests();
        ok(other.delete(&predecessor)).await;
        let first_name = child_names(&other, LOCK_PATH).await.remove(0);
        let successor = create_contender(&other, &prefix).await;
        if is_own_node_deleted {
            ok(other.delete(format!("{LOCK_PATH}/{first_name}"))).await;
        }
        proxy.refuse(false);
        sleep(SETTLE * 100).await;
        assert!(proxy.request_count(OpCode::GET_CHILDREN2) > 0);
        assert_eq!(waiter.is_finished(), !is_own_node_deleted);
        ok(other.delete(&successor)).await;
        release_when_granted(waiter).await;
    }
}

/// The next create follows the delete, but that can fail, so only the listing may grant the lock.
#[tokio::test(start_paused = true)]
async fn waiter_is_not_granted_if_its_own_clients_release_is_refused_or_expires() {
    let server = simulated_server();
    let (client, proxy) = connect(&server).await;
    let mutex = InterProcessMutex::builder(&client, LOCK_PATH).fail_on_session_loss();
    let mutex = mutex.build().unwrap();
    let holder = ok(mutex.acquire()).await;
    let waiter = spawn_hold(Arc::new(mutex));
    sleep(SETTLE).await;
    proxy.reject(OpCode::DELETE, zk_client::ErrorCode::NO_AUTH);
    assert!(holder.release().await.unwrap_err().is_no_auth());
    sleep(SETTLE * 10).await;
    assert!(!waiter.is_finished());
    assert!(proxy.request_count(OpCode::GET_CHILDREN2) <= 4);
    proxy.stall(Direction::ToServer, true);
    server.kill_session(&client).await;
    proxy.heal();
    assert!(ok(waiter).await.is_err_and(|error| error.is_lost()));
}

#[tokio::test(start_paused = true)]
async fn second_node_ahead_may_be_unreadable_or_revoked() {
    for is_readable in [false, true] {
        let server = simulated_server();
        let (other, _) = connect(&server).await;
        let prefix = format!("{LOCK_PATH}/lock-");
        let second = create_contender(&other, &prefix).await;
        let predecessor = create_contender(&other, &prefix).await;
        if !is_readable {
            ok(other.set_acl(&second, [unreadable()])).await;
        }
        let (client, _proxy) = connect(&server).await;
        let waiter = enqueue(LockKind::Mutex, &client).await;
        ok(Revoker::attempt_revoke(&other, &second)).await;
        ok(other.delete(&predecessor)).await;
        sleep(SETTLE).await;
        assert!(!waiter.is_finished());
        ok(other.delete(&second)).await;
        release_when_granted(waiter).await;
    }
}

#[tokio::test(start_paused = true)]
async fn free_key_takes_two_round_trips_or_three_if_it_is_cold() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let locks = KeyedMutex::new(&client, "/keys").unwrap();
    ok(ok(locks.key("first").unwrap().acquire()).await.release()).await;
    for keys in [1, 10] {
        let visit_keys = async || {
            for key in 0..keys {
                let mutex = locks.key(format!("{key} of {keys}")).unwrap();
                ok(ok(mutex.acquire()).await.release()).await;
            }
        };
        // A missing container adds a round trip to the acquire.
        for round_trips in [3, 2] {
            let started = Instant::now();
            visit_keys().await;
            assert_eq!(started.elapsed(), ROUND_TRIP * round_trips * keys);
        }
    }
}

/// The first acquire under each ACL waits for a read of its own node.
#[tokio::test(start_paused = true)]
async fn new_instance_acquires_in_one_round_trip_unless_its_acl_is_new() {
    let (client, _proxy) = connect(&simulated_server()).await;
    ok(ok(new_mutex(&client).acquire()).await.release()).await;
    let read_only = client.with_acl(world_acl(Perms::READ));
    for (view, round_trips) in [(&client, 1), (&read_only, 2), (&read_only, 1)] {
        let started = Instant::now();
        let guard = ok(new_mutex(view).acquire()).await;
        assert_eq!(started.elapsed(), ROUND_TRIP * round_trips);
        ok(guard.release()).await;
    }
    let unreadable = new_mutex(&client.with_acl([unreadable()]));
    assert!(unreadable.acquire().await.unwrap_err().is_no_auth());
}

/// A wait that watched all earlier members would clone the task's waker for each of them.
#[tokio::test(start_paused = true)]
async fn multi_lock_registers_as_many_wakers_per_member_at_any_size() {
    struct Forward(std::task::Waker);
    impl std::task::Wake for Forward {
        fn wake(self: Arc<Self>) {
            self.0.wake_by_ref();
        }
    }

    for members in [10, 100] {
        let (client, _proxy) = connect(&simulated_server()).await;
        let mut builder = InterProcessMultiLock::builder();
        for member in 0..members {
            let mutex = InterProcessMutex::new(&client, format!("/locks/{member}"));
            builder = builder.lock(&mutex.unwrap());
        }
        let lock = builder.build().unwrap();
        let mut acquire = Box::pin(lock.acquire());
        let mut most_clones = 0;
        let guard = ok(std::future::poll_fn(|cx| {
            let forward = Arc::new(Forward(cx.waker().clone()));
            let waker = Arc::clone(&forward).into();
            let mut cx = std::task::Context::from_waker(&waker);
            let polled = acquire.as_mut().poll(&mut cx);
            most_clones = most_clones.max(Arc::strong_count(&forward));
            polled
        }));
        assert_eq!(guard.await.fencing_tokens().len(), members);
        assert!(most_clones < 15, "{members} members: {most_clones}");
    }
}
