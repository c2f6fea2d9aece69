//! Semaphore tests that depend on exact timing.

use std::time::Duration;

use testkit::proxy::{Proxy, RequestFate};
use tests::recipe_support::locks::{create_contender, simulated_server};
use tests::recipe_support::{assert_kind, fails, ok, unreadable};
use tests::server::{Connect as _, TestServer};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use zk_client::{Client, OpCode};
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
async fn stalled_holder_of_internal_mutex_is_reported_as_contention() {
    let server = simulated_server();
    let (client, _proxy) = connect(&server).await;
    create_contender(&client, &format!("{PATH}/locks/lock-")).await;
    let semaphore = semaphore(&client, 1);
    let error = semaphore.acquire_timeout(LATENCY).await.unwrap_err();
    assert!(error.is_timed_out(), "{error}");
    assert!(semaphore.try_acquire().await.unwrap_err().is_timed_out());

    // The wait ends soon after the last lease is taken, without using the whole grace period.
    let started = Instant::now();
    let fill = async {
        sleep(LATENCY * 20).await;
        create_contender(&client, &format!("{PATH}/leases/lease-")).await;
    };
    let (waited, ()) = tokio::join!(semaphore.acquire_timeout(Duration::ZERO), fill);
    assert!(waited.unwrap_err().is_timed_out());
    assert!(started.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn acquire_fails_with_no_auth_if_locks_or_leases_are_unreadable() {
    for child in ["locks", "leases"] {
        let server = simulated_server();
        let (client, _proxy) = connect(&server).await;
        let path = format!("{PATH}/{child}");
        ok(client.create(&path, "").with_parents()).await;
        ok(client.set_acl(&path, [unreadable()])).await;
        let error = fails(semaphore(&client, 1).acquire()).await;
        assert!(error.is_no_auth(), "{child}: {error}");
    }
}

/// The create is pipelined with the release of the internal mutex. If it has to be retried, another
/// client can take the free lease first.
#[tokio::test(start_paused = true)]
async fn limit_holds_if_lease_is_created_after_internal_mutex_is_released() {
    let server = simulated_server();
    let ((client, proxy), (other, _)) = (connect(&server).await, connect(&server).await);
    let (ours, theirs) = (semaphore(&client, 1), semaphore(&other, 1));
    ours.acquire().await.unwrap().release().await.unwrap();
    proxy.disconnect_at_request(OpCode::CREATE2, 2, RequestFate::Withheld);
    proxy.refuse(true);
    let acquiring = tokio::spawn(async move { ours.acquire().await });
    sleep(LATENCY * 20).await;
    // Complete the release on the disconnected client's behalf.
    let locks = other.delete(format!("{PATH}/locks"));
    locks.with_children().await.unwrap();
    let lease = theirs.acquire().await.unwrap();
    proxy.heal();
    sleep(SESSION_TIMEOUT / 10).await;
    assert!(!acquiring.is_finished());
    let locks = other.get_children(format!("{PATH}/locks")).await.unwrap();
    assert_eq!(locks.names.len(), 1, "the client must queue again");
    lease.release().await.unwrap();
    assert!(acquiring.await.unwrap().unwrap().is_held());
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
