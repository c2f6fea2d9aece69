//! Tests for the number of requests that work queues send with many consumers, with many items,
//! or after timeouts.

use std::pin::pin;
use std::time::Duration;

use testkit::proxy::{HEARTBEAT, Proxy, RequestFate};
use testkit::scaled;
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::queues::next_delivery;
use tests::recipe_support::{TICK, next_ok, ok, request_count, simulate};
use tests::server::Connect as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};
use zk_client::OpCode;
use zk_recipes::DistributedQueue;
use zk_recipes::queues::{
    DistributedDelayQueue, DistributedIdQueue, DistributedPriorityQueue, QueueSharder,
    SimpleDistributedQueue,
};

use super::simulated_delivery::{PATH, SECOND, queue};
use crate::locks::simulated_chaos::TIMEOUT;

const CONSUMERS: usize = 50;

/// For each item, every idle Curator consumer lists the queue at least once, and usually also tries
/// to claim the item and lists the queue again. Ours must not poll while a long job runs.
#[tokio::test(start_paused = true)]
#[ignore = "slow: 50 consumers"]
async fn idle_consumers_do_not_race_for_new_items() {
    const ITEMS: usize = 10;
    for (mode, work, latency) in [
        ("claim", Duration::ZERO, 1),
        ("claim", 10 * SECOND, 1),
        ("claim", SECOND, 20),
        ("at most once", Duration::ZERO, 1),
        ("simple", Duration::ZERO, 1),
    ] {
        let (server, _, producer) = simulate(TICK, TIMEOUT).await;
        let proxy = server.proxy();
        proxy.latency(Duration::from_millis(latency));
        let mut consumers = JoinSet::new();
        for _ in 0..CONSUMERS {
            let client = proxy.client(TIMEOUT).await;
            consumers.spawn(async move {
                let mut consumer = match mode {
                    "claim" => queue(&client).consume(),
                    "at most once" => queue(&client).consume_at_most_once(),
                    _ => {
                        let queue = SimpleDistributedQueue::new(&client, PATH).unwrap();
                        loop {
                            queue.take().await.unwrap();
                        }
                    }
                };
                while let Some(job) = consumer.next().await {
                    sleep(work).await;
                    job.unwrap().ack().await.unwrap();
                }
            });
        }
        sleep(SECOND).await;
        let (jobs, before) = (queue(&producer), request_count(&proxy));
        let simple = SimpleDistributedQueue::new(&producer, PATH).unwrap();
        for _ in 0..ITEMS {
            match mode {
                "simple" => simple.put("job").await.unwrap(),
                _ => jobs.put("job").await.unwrap(),
            }
            sleep(work + 2 * SECOND).await;
            assert!(jobs.is_empty().await.unwrap());
        }
        let per_item = (request_count(&proxy) - before) / ITEMS;
        println!("{mode}, {work:?}: {per_item} requests per item");
        assert!(per_item < CONSUMERS / 2, "{mode}, {work:?}: {per_item}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: thousands of items"]
async fn long_queue_is_listed_once_and_costs_constant_requests_per_item() {
    const TAKEN: usize = 100;
    let items = scaled(3_000, 100_000);
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    let plain = DistributedQueue::new(&client, "/shards/plain").unwrap();
    let priority = DistributedPriorityQueue::new(&client, "/priority").unwrap();
    let delay = DistributedDelayQueue::new(&client, "/delay").unwrap();
    let id = DistributedIdQueue::new(&client, "/id").unwrap();
    let simple = SimpleDistributedQueue::new(&client, "/simple").unwrap();
    for _ in 0..items / 1_000 {
        let batch = [""; 1_000];
        plain.put_all(batch).await.unwrap();
        priority.put_all(batch, 1).await.unwrap();
        delay.put_all(batch, Duration::ZERO).await.unwrap();
        id.put_all(batch, "id").await.unwrap();
        simple.put_all(batch).await.unwrap();
    }
    let listings = || proxy.request_count(OpCode::GET_CHILDREN2);
    let (before, listings_before) = (request_count(&proxy), listings());
    for mut consumer in [
        plain.consume(),
        priority.consume(),
        delay.consume(),
        id.consume(),
        simple.consume_at_most_once(),
    ] {
        for _ in 0..TAKEN {
            next_delivery(&mut consumer).await.ack().await.unwrap();
        }
    }
    let sharder = QueueSharder::<DistributedQueue>::builder(&client, "/shards");
    let mut sharded = sharder.start().unwrap().consume();
    for _ in 0..TAKEN {
        let job = next_ok(sharded.next()).await;
        job.ack().await.unwrap();
    }
    let spent = request_count(&proxy) - before;
    assert!(spent < 6 * TAKEN * 4, "{spent} requests");
    let listings = listings() - listings_before;
    assert!(listings < 30, "{listings} listings");

    // Sorting the names must give other tasks a turn.
    let mut peek = pin!(priority.peek());
    let mut polls = 0;
    let counted = std::future::poll_fn(|cx| {
        polls += 1;
        peek.as_mut().poll(cx)
    });
    counted.await.unwrap().unwrap();
    assert!(polls >= 3 + (items - TAKEN) / 1024, "{polls} polls");
}

#[tokio::test(start_paused = true)]
async fn simple_queue_consumers_do_not_try_every_item_that_others_took() {
    const ROUNDS: usize = 5;
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    let open = || SimpleDistributedQueue::new(&client, PATH).unwrap();
    let items = (0..CONSUMERS * ROUNDS).map(|number| number.to_string());
    open().put_all(items.clone()).await.unwrap();
    let consumers: Vec<_> = (0..CONSUMERS).map(|_| open()).collect();
    let before = request_count(&proxy);
    for (expected, consumer) in items.zip(consumers.iter().cycle()) {
        assert_eq!(consumer.take().await.unwrap(), expected);
    }
    let spent = request_count(&proxy) - before;
    assert!(spent <= 4 * CONSUMERS * ROUNDS, "{spent} requests");
}

/// Returns the number of transactions that a producer has sent, including no-ops and failed ones.
fn transaction_count(proxy: &Proxy) -> usize {
    let writes = [OpCode::MULTI, HEARTBEAT, OpCode::DELETE];
    writes.into_iter().map(|op| proxy.request_count(op)).sum()
}

#[tokio::test(start_paused = true)]
async fn lost_put_after_timed_out_put_is_retried_once() {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let queue = queue(&client);
    ok(queue.put("first")).await;
    proxy.discard(|op| op == OpCode::MULTI);
    assert!(timeout(SECOND, queue.put("timed out")).await.is_err());
    proxy.clear_requests();
    proxy.heal();

    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Withheld);
    ok(queue.put("lost")).await;
    assert_eq!(proxy.request_count(OpCode::MULTI), 2);
    assert_eq!(ok(queue.len()).await, 2);
}

#[tokio::test(start_paused = true)]
async fn steady_producer_with_timeouts_recovers_without_retry_storm() {
    const PUT_INTERVAL: Duration = Duration::from_millis(2);
    const PUT_TIMEOUT: Duration = Duration::from_secs(1);
    const LATENCY: Duration = Duration::from_millis(5);
    const SILENCE: Duration = Duration::from_secs(5);
    const PUTS_AFTER_RESET: usize = 2_000;
    /// One for each put, and a few for each of the 500 that are in flight at the reset.
    const MAX_TRANSACTIONS: usize = 5_000;
    /// Enough time to reconnect and to retry a put.
    const RECOVERY: Duration = Duration::from_millis(500);

    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let queue = queue(&client);
    ok(queue.put("first")).await;
    proxy.latency(LATENCY);
    let mut puts = JoinSet::new();
    let mut ticks = interval(PUT_INTERVAL);
    let mut produce = async |duration| {
        let end = Instant::now() + duration;
        while ticks.tick().await < end {
            let queue = queue.clone();
            // Each task returns the time at which its put timed out, if it did.
            puts.spawn(async move {
                match timeout(PUT_TIMEOUT, queue.put("job")).await {
                    Ok(result) => result.map(|_| None).unwrap(),
                    Err(_) => Some(Instant::now()),
                }
            });
        }
    };

    produce(SECOND).await;
    proxy.stall_open_connections();
    produce(SILENCE).await;
    proxy.reset_all();
    proxy.clear_requests();
    let reset = Instant::now();
    produce(PUT_INTERVAL * PUTS_AFTER_RESET as u32).await;

    let timeouts = puts.join_all().await.into_iter().flatten();
    let needless_timeouts = timeouts.filter(|time| *time > reset + RECOVERY).count();
    // The delayed deletes of markers count too.
    sleep(2 * LONG_SESSION).await;
    let transactions = transaction_count(&proxy);
    println!("{transactions} transactions, {needless_timeouts} needless timeouts");
    assert!(transactions < MAX_TRANSACTIONS, "{transactions}");
    assert_eq!(needless_timeouts, 0);
}
