//! Bursts of puts, each of which needs a commit marker of its own.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use testkit::proxy::{Direction, RequestFate};
use tests::recipe_support::{TICK, child_names, create, fails, ok, simulate, start_outage};
use tests::server::Connect as _;
use tokio::task::{JoinSet, unconstrained};
use tokio::time::{Instant, sleep};
use zk_client::OpCode;
use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::{DistributedBarrier, InterProcessMutex};

use super::simulated_delivery::{PATH, SECOND, queue};

const MARKERS: &str = "/jobs-commits";
const MAX_TRANSACTIONS: usize = 1_000;
const IDLE_MARKERS: usize = 128;
const SESSION: Duration = Duration::from_secs(40);
const ROUND_TRIP: Duration = Duration::from_millis(20);

#[tokio::test(start_paused = true)]
async fn bursts_reuse_their_markers_and_leave_few_behind() {
    const BURST: usize = 400;
    let (_server, proxy, client) = simulate(TICK, SESSION).await;
    let queue = queue(&client);
    ok(queue.put("first")).await;
    proxy.latency(ROUND_TRIP / 2);
    proxy.clear_requests();
    let start = Instant::now();
    for _ in 0..3 {
        ok(try_join_all((0..BURST).map(|_| queue.put("job")))).await;
    }
    // Only the first burst waits for new markers.
    assert_eq!(start.elapsed(), 4 * ROUND_TRIP);
    assert_eq!(proxy.request_count(OpCode::CREATE2), BURST - 1);
    assert_eq!(proxy.request_count(OpCode::MULTI), 3 * BURST);
    assert_eq!(proxy.request_count(OpCode::DELETE), 0);

    sleep(3 * SECOND).await;
    assert_eq!(child_names(&client, MARKERS).await.len(), IDLE_MARKERS);
}

#[tokio::test(start_paused = true)]
async fn bursts_that_lose_their_connection_do_not_stall_later_calls() {
    const BURSTS: usize = 5;
    let (_server, proxy, client) = simulate(TICK, SESSION).await;
    let queue = queue(&client);
    ok(queue.put("first")).await;
    proxy.latency(ROUND_TRIP / 2);
    let start = Instant::now();
    for _ in 0..BURSTS {
        proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Withheld);
        ok(try_join_all(
            (0..MAX_TRANSACTIONS).map(|_| queue.put("job")),
        ))
        .await;
        // Otherwise the next burst would reuse the markers.
        sleep(3 * SECOND).await;
    }
    assert!(
        start.elapsed() < 4 * SECOND * BURSTS as u32,
        "{:?}",
        start.elapsed()
    );
    assert_eq!(child_names(&client, MARKERS).await.len(), IDLE_MARKERS);

    let start = Instant::now();
    let counter = DistributedAtomicLong::new(&client, "/counter").unwrap();
    ok(counter.add(1)).await;
    ok(DistributedBarrier::new(&client, "/gate").unwrap().set()).await;
    ok(try_join_all(
        (0..MAX_TRANSACTIONS).map(|_| queue.put("job")),
    ))
    .await;
    assert!(start.elapsed() < SECOND, "{:?}", start.elapsed());
    let items = (BURSTS + 1) * MAX_TRANSACTIONS + 1;
    assert_eq!(ok(queue.len()).await as usize, items);
}

#[tokio::test(start_paused = true)]
async fn put_after_burst_does_not_try_every_deleted_marker() {
    let (server, proxy, client) = simulate(TICK, SESSION).await;
    let queue = queue(&client);
    ok(try_join_all((0..IDLE_MARKERS).map(|_| queue.put("job")))).await;
    ok(server.client(SESSION).await.delete(MARKERS).with_children()).await;
    proxy.clear_requests();
    ok(queue.put("job")).await;
    // The first fails on its marker, and the second creates another with its container.
    assert_eq!(proxy.request_count(OpCode::MULTI), 3);
}

/// Starts `puts` puts during an outage of ten seconds, beside a held lock.
async fn put_through_outage(puts: usize, is_silent: bool) {
    let (_server, proxy, client) = simulate(TICK, SESSION).await;
    let queue = queue(&client);
    ok(queue.put("first")).await;
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let guard = ok(mutex.acquire()).await;
    match is_silent {
        true => proxy.blackhole(true),
        false => start_outage(&client, &proxy).await,
    }
    let mut tasks = JoinSet::new();
    for _ in 0..puts {
        let queue = queue.clone();
        tasks.spawn(async move { queue.put("job").await });
    }
    sleep(10 * SECOND).await;
    proxy.heal();
    proxy.latency(ROUND_TRIP / 2);

    let other_lock = InterProcessMutex::new(&client, "/other-lock").unwrap();
    let _other_guard = ok(other_lock.acquire()).await;
    for result in tasks.join_all().await {
        result.unwrap();
    }
    // A container's `cversion` counts the children that were created or deleted.
    let markers = ok(client.exists(MARKERS)).await.unwrap().cversion;
    assert!(markers as usize <= 2 * MAX_TRANSACTIONS, "{markers}");
    assert_eq!(ok(queue.len()).await as usize, puts + 1);
    ok(guard.release()).await;
}

#[tokio::test(start_paused = true)]
async fn outage_does_not_lift_limit_on_markers() {
    for is_silent in [false, true] {
        put_through_outage(2 * MAX_TRANSACTIONS + 100, is_silent).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: 20,000 puts"]
async fn large_burst_through_outage_leaves_room_for_locks() {
    put_through_outage(20_000, true).await;
}

#[tokio::test(start_paused = true)]
async fn burst_leaves_room_for_locks_under_low_ephemeral_limit() {
    let (_server, proxy, _) = simulate(TICK, SESSION).await;
    let builder = proxy.builder(SESSION).max_ephemeral_bytes(4_000);
    let client = ok(builder.connect()).await;
    create(&client, PATH, "").await;
    create(&client, MARKERS, "").await;
    create(&client, "/lock", "").await;
    proxy.latency(ROUND_TRIP / 2);
    let queue = queue(&client);
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let puts = try_join_all((0..200).map(|_| queue.put("job")));
    let (_, _guard) = tokio::join!(biased; ok(puts), ok(mutex.acquire()));
    assert!(child_names(&client, MARKERS).await.len() <= 20);
}

/// The markers of canceled puts cannot be deleted at once.
#[tokio::test(start_paused = true)]
async fn puts_that_time_out_on_flapping_link_leave_room_for_locks() {
    const FLAPS: usize = 10;
    const PUT_INTERVAL: Duration = Duration::from_millis(10);
    const PUT_TIMEOUT: Duration = Duration::from_millis(600);

    for silent_direction in [Direction::ToClient, Direction::ToServer] {
        let (_server, proxy, _) = simulate(TICK, SESSION).await;
        let client = ok(proxy.builder(SESSION).max_ephemeral_bytes(16_000).connect()).await;
        let queue = queue(&client);
        ok(queue.put("first")).await;
        let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
        proxy.latency(ROUND_TRIP / 2);
        let produce = async {
            loop {
                sleep(PUT_INTERVAL).await;
                let queue = queue.clone();
                tokio::spawn(async move { queue.put("job").timeout(PUT_TIMEOUT).await });
            }
        };
        let flap = async {
            for _ in 0..FLAPS {
                proxy.stall(silent_direction, true);
                sleep(SECOND).await;
                proxy.reset_all();
                proxy.stall(silent_direction, false);
                sleep(SECOND).await;
                ok(ok(mutex.acquire()).await.release()).await;
                let markers = child_names(&client, MARKERS).await.len();
                assert!(markers < 200, "{silent_direction:?}: {markers}");
            }
        };
        tokio::select! {
            biased;
            () = flap => {}
            () = produce => {}
        }
        sleep(2 * SESSION).await;
        ok(queue.put("last")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn puts_that_time_out_during_silence_cost_no_transaction_later() {
    const PUTS: usize = 500;
    let (_server, proxy, client) = simulate(TICK, SESSION).await;
    let queue = queue(&client);
    ok(queue.put("first")).await;
    proxy.stall_open_connections();
    join_all((0..PUTS).map(|_| fails(queue.put("job").timeout(SECOND)))).await;
    proxy.reset_all();
    proxy.clear_requests();
    sleep(2 * SESSION).await;
    // Only the marker of the first put exists.
    assert_eq!(proxy.request_count(OpCode::DELETE), 1);
}

#[tokio::test(start_paused = true)]
async fn puts_that_are_not_being_polled_delay_other_puts_only_once() {
    let (_server, _proxy, client) = simulate(TICK, SESSION).await;
    let queue = queue(&client);
    ok(queue.put("first")).await;
    let puts = stream::iter(0..2 * MAX_TRANSACTIONS).map(|_| queue.put("job").send());
    let mut puts = puts.buffer_unordered(2 * MAX_TRANSACTIONS);
    // Start every put, and then stop polling them.
    assert!(unconstrained(puts.next()).now_or_never().is_none());
    let start = Instant::now();
    for _ in 0..3 {
        ok(queue.put("job")).await;
    }
    assert!((5 * SECOND..7 * SECOND).contains(&start.elapsed()));
}
