//! Calls for several leases, which create their nodes together.

use std::time::Duration;

use testkit::proxy::RequestFate;
use tests::recipe_support::locks::{cancel_at_each_poll, proxied, simulated_server};
use tests::recipe_support::{
    FATES, assert_times_out, child_names, create, ok, request_count, wait_disconnected,
};
use tokio::time::{Instant, sleep};
use zk_client::{Client, OpCode};
use zk_recipes::locks::InterProcessSemaphoreV2;

use super::simulated_handoff::{ROUND_TRIP, SETTLE, connect};

const PATH: &str = "/semaphore";
const LEASES: &str = "/semaphore/leases";
const LOCKS: &str = "/semaphore/locks";

fn semaphore(client: &Client, limit: u32) -> InterProcessSemaphoreV2 {
    InterProcessSemaphoreV2::new(client, PATH, limit).unwrap()
}

async fn count_nodes(client: &Client) -> usize {
    child_names(client, LEASES).await.len() + child_names(client, LOCKS).await.len()
}

#[tokio::test(start_paused = true)]
async fn up_to_64_leases_take_two_round_trips_beside_those_of_the_internal_mutex() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let semaphore = semaphore(&client, 200);
    ok(ok(semaphore.acquire_many(2)).await.release()).await;
    for (leases, round_trips) in [(2, 4), (64, 4), (65, 5), (200, 10)] {
        let started = Instant::now();
        let guard = ok(semaphore.acquire_many(leases)).await;
        assert_eq!(started.elapsed(), round_trips * ROUND_TRIP, "{leases}");
        assert_eq!(count_nodes(&client).await, leases as usize);
        ok(guard.release()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn call_is_granted_only_once_all_of_its_leases_fit() {
    for (limit, wanted) in [(10, 8), (100, 98)] {
        let server = simulated_server();
        let ((client, _), (other, _)) = (connect(&server).await, connect(&server).await);
        let theirs = semaphore(&other, limit);
        let (one, _two) = (ok(theirs.acquire()).await, ok(theirs.acquire()).await);
        let three = ok(theirs.acquire_many(3)).await;
        let ours = semaphore(&client, limit);
        let call = tokio::spawn(async move { ours.acquire_many(wanted + 1).await });
        for released in [three, one] {
            sleep(SETTLE).await;
            assert!(!call.is_finished());
            assert_times_out(theirs.try_acquire()).await;
            drop(released);
        }
        let _guard = ok(call).await.unwrap();
        assert_eq!(count_nodes(&other).await, limit as usize);
    }
}

#[tokio::test(start_paused = true)]
async fn call_that_times_out_deletes_its_nodes_together() {
    let (client, proxy) = connect(&simulated_server()).await;
    let semaphore = semaphore(&client, 50);
    let _held = ok(semaphore.acquire_many(2)).await;
    proxy.clear_requests();
    let started = Instant::now();
    assert_times_out(semaphore.acquire_many_timeout(50, Duration::ZERO)).await;
    assert!(
        started.elapsed() <= 6 * ROUND_TRIP,
        "{:?}",
        started.elapsed()
    );
    let writes = [OpCode::CREATE2, OpCode::DELETE].map(|op| proxy.request_count(op));
    assert_eq!(writes, [50 + 1; 2]);
    assert_eq!(count_nodes(&client).await, 2);
}

#[tokio::test(start_paused = true)]
async fn canceled_call_leaves_no_node() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let semaphore = semaphore(&client, 5);
    let check = async || {
        sleep(SETTLE).await;
        assert_eq!(count_nodes(&client).await, 0);
    };
    let polls = cancel_at_each_poll(async || semaphore.acquire_many(5).await.unwrap(), check);
    assert!(polls.await > 3);
}

#[tokio::test(start_paused = true)]
async fn call_has_exactly_its_leases_after_a_lost_create_or_the_end_of_its_session() {
    const WANTED: usize = 4;
    let faults = FATES.map(|fate| (fate, false)).into_iter();
    for (fate, expires) in faults.chain([(RequestFate::Delivered, true)]) {
        // The first create is for the internal mutex.
        for nth in 2..=WANTED + 1 {
            let server = simulated_server();
            let ((client, proxy), (other, _)) = (connect(&server).await, connect(&server).await);
            create(&other, LEASES, "").await;
            create(&other, LOCKS, "").await;
            proxy.disconnect_at_request(OpCode::CREATE2, nth, fate);
            proxy.refuse(true);
            let ours = semaphore(&client, WANTED as u32);
            let call = tokio::spawn(async move { ours.acquire_many(WANTED as u32).await });
            wait_disconnected(&proxy).await;
            if expires {
                server.kill_session(&client).await;
            }
            proxy.heal();
            let guard = ok(call).await.unwrap();
            ok(guard.verify()).await;
            assert_eq!(count_nodes(&other).await, WANTED, "{nth}, {fate:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_call_rejoins_if_any_of_its_nodes_is_deleted() {
    const WANTED: u32 = 3;
    for index in 0..WANTED as usize {
        let server = simulated_server();
        let ((client, _), (other, _)) = (connect(&server).await, connect(&server).await);
        let theirs = semaphore(&other, WANTED);
        let held = ok(theirs.acquire()).await;
        let ours = semaphore(&client, WANTED);
        let call = tokio::spawn(async move { ours.acquire_many(WANTED).await });
        sleep(SETTLE).await;
        let listed = ok(theirs.participants()).await;
        ok(other.delete(&listed[1 + index].path)).await;
        sleep(SETTLE).await;
        assert!(!call.is_finished(), "{index}");
        drop(held);
        let guard = ok(call).await.unwrap();
        ok(guard.verify()).await;
        assert_eq!(count_nodes(&other).await, WANTED as usize);
    }
}

#[tokio::test(start_paused = true)]
async fn missing_container_is_created_once_for_all_the_nodes() {
    const WANTED: u32 = 50;
    let (client, proxy) = connect(&simulated_server()).await;
    create(&client, LOCKS, "").await;
    proxy.clear_requests();
    let _guard = ok(semaphore(&client, WANTED).acquire_many(WANTED)).await;
    // Each of the first creates fails once.
    assert_eq!(proxy.request_count(OpCode::CREATE2), 2 * WANTED as usize);
    let containers = proxy.request_count(OpCode::CREATE_CONTAINER);
    assert!((1..=2).contains(&containers), "{containers}");
}

#[tokio::test(start_paused = true)]
async fn waiting_call_sends_no_quorum_heartbeats() {
    const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
    let server = simulated_server();
    let _held = ok(semaphore(&connect(&server).await.0, 3).acquire_many(3)).await;
    let (client, proxy) = proxied(&server, SESSION_TIMEOUT).await;
    let _call = tokio::spawn(async move { semaphore(&client, 3).acquire_many(3).await });
    sleep(SETTLE).await;
    proxy.clear_requests();
    sleep(3 * SESSION_TIMEOUT).await;
    assert_eq!(request_count(&proxy), 0);
}
