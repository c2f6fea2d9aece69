//! Semaphore tests that depend on exact timing.

use std::sync::Arc;
use std::time::Duration;

use testkit::proxy::{Proxy, RequestFate};
use testkit::wait::with_timeout;
use tests::recipe::assert_node_exists;
use tests::recipe_fixture::wait_state;
use tests::recipe_support::locks::{
    create_contender, force_internal_mutex, proxied, simulated_server, spawn_acquire,
    spawn_stalled_at_create,
};
use tests::recipe_support::{
    assert_kind, assert_times_out, child_names, fails, ok, unreadable, wait_disconnected,
};
use tests::server::{Connect as _, TestServer};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use zk_client::{Client, OpCode, SessionState};
use zk_recipes::guard::LossReason;
use zk_recipes::locks::InterProcessSemaphoreV2;
use zk_recipes::{Error, InterProcessMutex};

const PATH: &str = "/semaphore";
const LATENCY: Duration = Duration::from_millis(5);
const SESSION_TIMEOUT: Duration = Duration::from_secs(600);

async fn connect(server: &TestServer) -> (Client, Proxy) {
    let proxy = server.proxy();
    proxy.latency(LATENCY);
    (proxy.client(SESSION_TIMEOUT).await, proxy)
}

fn semaphore(client: &Client, leases: u32) -> InterProcessSemaphoreV2 {
    InterProcessSemaphoreV2::new(client, PATH, leases).unwrap()
}

/// Contention for the internal mutex must not fail a call while leases are free.
#[tokio::test(start_paused = true)]
async fn simultaneous_calls_with_zero_timeout_take_exactly_the_free_leases() {
    let server = simulated_server();
    let (client, _proxy) = connect(&server).await;
    let mut calls = JoinSet::new();
    for _ in 0..30 {
        let semaphore = semaphore(&client, 20);
        calls.spawn(async move { semaphore.acquire_timeout(Duration::ZERO).await });
    }
    let results = calls.join_all().await;
    let timed_out = results
        .iter()
        .filter(|result| result.as_ref().is_err_and(Error::is_timed_out));
    assert_eq!(timed_out.count(), 10);
    assert_eq!(results.iter().flatten().count(), 20);
}

#[tokio::test(start_paused = true)]
async fn full_semaphore_with_stalled_holder_of_internal_mutex_reports_contention() {
    let server = simulated_server();
    let (client, _proxy) = connect(&server).await;
    create_contender(&client, &format!("{PATH}/locks/lock-")).await;
    create_contender(&client, &format!("{PATH}/leases/lease-")).await;
    let semaphore = semaphore(&client, 2);
    let started = Instant::now();
    assert_times_out(semaphore.acquire_many_timeout(2, LATENCY)).await;
    let _last = ok(semaphore.try_acquire()).await;
    assert_times_out(semaphore.acquire_timeout(LATENCY)).await;
    assert_times_out(semaphore.try_acquire()).await;
    assert!(started.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn acquire_fails_with_no_auth_if_it_needs_an_unreadable_node() {
    for (child, leases, is_needed) in [("leases", 1, true), ("locks", 1, false), ("locks", 2, true)]
    {
        let server = simulated_server();
        let (client, _proxy) = connect(&server).await;
        let path = format!("{PATH}/{child}");
        ok(client.create(&path, "").with_parents()).await;
        ok(client.set_acl(&path, [unreadable()])).await;
        match with_timeout(semaphore(&client, 2).acquire_many(leases)).await {
            Ok(_) => assert!(!is_needed, "{child}"),
            Err(error) => assert!(is_needed && error.is_no_auth(), "{child}: {error}"),
        }
    }
}

/// The lease is free when the call checks, but is taken before its create is retried.
#[tokio::test(start_paused = true)]
async fn limit_holds_if_create_of_lease_is_retried() {
    for is_queued in [false, true] {
        let server = simulated_server();
        let ((client, proxy), (other, _)) = (connect(&server).await, connect(&server).await);
        create_parents(&other, is_queued).await;
        let nth = 1 + usize::from(is_queued);
        proxy.disconnect_at_request(OpCode::CREATE2, nth, RequestFate::Withheld);
        proxy.refuse(true);
        let acquiring = spawn_acquire(&semaphore(&client, 1));
        wait_disconnected(&proxy).await;
        let lease = ok(semaphore(&other, 1).try_acquire()).await;
        proxy.heal();
        sleep(SESSION_TIMEOUT / 10).await;
        assert!(!acquiring.is_finished());
        assert_eq!(contender_count(&other).await, 3, "the call must queue");
        lease.release().await.unwrap();
        assert!(ok(acquiring).await.unwrap().is_held());
    }
}

async fn create_parents(client: &Client, is_queued: bool) {
    ok(client.create(format!("{PATH}/leases"), "").with_parents()).await;
    ok(client.create(format!("{PATH}/locks"), "")).await;
    if is_queued {
        force_internal_mutex(client, PATH, 1).await;
    }
}

/// Counts the nodes of the internal mutex and of the leases.
async fn contender_count(client: &Client) -> usize {
    let mut names = child_names(client, &format!("{PATH}/locks")).await;
    names.extend(child_names(client, &format!("{PATH}/leases")).await);
    names.iter().filter(|name| name.starts_with("_c_")).count()
}

#[tokio::test(start_paused = true)]
async fn acquire_survives_a_lost_request_or_reply_and_the_end_of_its_session() {
    let requests = [
        (false, OpCode::MULTI_READ, 1),
        (false, OpCode::CREATE2, 1),
        (false, OpCode::MULTI_READ, 2),
        (true, OpCode::CREATE2, 1),
        (true, OpCode::GET_CHILDREN2, 1),
        (true, OpCode::GET_DATA, 1),
        (true, OpCode::CREATE2, 2),
        (true, OpCode::MULTI_READ, 2),
        (true, OpCode::DELETE, 1),
    ];
    for (is_queued, op, nth) in requests {
        for (fate, expires) in [
            (RequestFate::Withheld, false),
            (RequestFate::Delivered, false),
            (RequestFate::Withheld, true),
            (RequestFate::Delivered, true),
        ] {
            let case = format!("{op} {nth}, queued: {is_queued}, {fate:?}, expires: {expires}");
            let server = simulated_server();
            let ((client, proxy), (other, _)) = (connect(&server).await, connect(&server).await);
            create_parents(&other, is_queued).await;
            proxy.disconnect_at_request(op, nth, fate);
            proxy.refuse(true);
            let acquiring = spawn_acquire(&semaphore(&client, 1));
            wait_disconnected(&proxy).await;
            if expires {
                server.kill_session(&client).await;
            }
            proxy.heal();
            let lease = ok(acquiring).await.unwrap();
            ok(lease.verify()).await;
            assert_eq!(lease.session_id(), client.session_id(), "{case}");
            assert_eq!(contender_count(&other).await, 1, "{case}");
        }
    }
}

/// The client gives up its session while the server still has the node.
#[tokio::test(start_paused = true)]
async fn node_of_previous_session_is_not_adopted() {
    for (is_queued, nth) in [(false, 1), (true, 1), (true, 2)] {
        let server = simulated_server();
        let (other, _) = connect(&server).await;
        let (client, proxy) = proxied(&server, Duration::from_secs(4)).await;
        create_parents(&other, is_queued).await;
        let old_session = client.session_id();
        let recipe = Arc::new(semaphore(&client, 1));
        let acquiring = spawn_stalled_at_create(recipe, &proxy, nth).await;
        wait_state(&client, |state| matches!(state, SessionState::Lost { .. })).await;
        assert_eq!(contender_count(&other).await, nth);
        proxy.heal();
        let lease = ok(acquiring).await.unwrap();
        assert_ne!(lease.session_id(), old_session);
        assert_node_exists(&other, &lease).await;
        assert_eq!(contender_count(&other).await, 1);
    }
}

/// The session ends between the reply to a lease's create and the reply to its listing.
#[tokio::test(start_paused = true)]
async fn fail_on_session_loss_names_the_session_with_and_without_internal_mutex() {
    for is_queued in [false, true] {
        let server = simulated_server();
        let ((client, proxy), (other, _)) = (connect(&server).await, connect(&server).await);
        create_parents(&other, is_queued).await;
        let builder = InterProcessSemaphoreV2::builder(&client, PATH, 1);
        let semaphore = builder.fail_on_session_loss().build().unwrap();
        let expire = async {
            sleep(LATENCY * 20).await;
            server.kill_session(&client).await;
        };
        let expire = proxy.before_request(OpCode::MULTI_READ, 2, expire);
        let ((), error) = tokio::join!(biased; expire, fails(semaphore.acquire()));
        assert_kind!(error, Lost(LossReason::SessionEnded));
    }
}

/// Starts the mutex at every offset from the semaphore, including those at which each recipe sees
/// the other's node.
#[tokio::test(start_paused = true)]
async fn exactly_one_of_mutex_and_semaphore_is_granted_when_both_start_together() {
    let server = simulated_server();
    let ((client, _), (other, _)) = (connect(&server).await, connect(&server).await);
    let mut mutex_wins = Vec::new();
    for offset in 0..120 {
        let path = format!("{PATH}-{offset}");
        if offset % 2 == 0 {
            let leases = client.create(format!("{path}/leases"), "");
            leases.with_parents().await.unwrap();
        }
        let semaphore = InterProcessSemaphoreV2::new(&client, &path, 1).unwrap();
        let mutex = InterProcessMutex::new(&other, &path).unwrap();
        let lock = async {
            sleep(Duration::from_millis(offset)).await;
            mutex.acquire().await
        };
        match tokio::join!(lock, semaphore.acquire()) {
            (Ok(guard), Err(error)) | (Err(error), Ok(guard)) => {
                assert_kind!(error, RecipeConflict { .. });
                mutex_wins.push(guard.path().parent().unwrap().as_str() == path);
            }
            results => panic!("offset {offset} ms: {results:?}"),
        }
    }
    assert!(mutex_wins.contains(&true) && mutex_wins.contains(&false));
}

/// The mutex's first create fails because the path is missing, so the list that was pipelined with
/// it predates the semaphore's nodes.
#[tokio::test(start_paused = true)]
async fn mutex_detects_lease_that_was_taken_before_its_create_was_retried() {
    let server = simulated_server();
    let ((client, _proxy), (slow, slow_proxy)) = (connect(&server).await, connect(&server).await);
    slow_proxy.latency(Duration::from_secs(1));
    let mutex = InterProcessMutex::new(&slow, PATH).unwrap();
    let lease = async {
        sleep(Duration::from_millis(1500)).await;
        semaphore(&client, 1).acquire().await.unwrap()
    };
    let (locked, _lease) = tokio::join!(mutex.acquire(), lease);
    assert_kind!(locked.unwrap_err(), RecipeConflict { .. });
}
