//! Tests for work queues under production traffic: many workers, crashes, long backlogs, and other
//! clients that interfere.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use testkit::scaled;
use testkit::wait::with_timeout;
use tests::queue_workload::item_text;
use tests::recipe_support::queues::{CONSUME_MODES, drain, next_delivery};
use tests::recipe_support::{
    TICK, anyone, assert_kind, assert_message, assert_times_out, assert_unreachable, child_names,
    fails, next_err, ok, request_count, simulate, start_outage,
};
use tests::server::Connect as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Client, CreateMode, ErrorCode, OpCode, Outcome, Perms};
use zk_recipes::DistributedQueue;
use zk_recipes::error::QueueError::InvalidItem;
use zk_recipes::format::Format;
use zk_recipes::queues::{DistributedIdQueue, DistributedPriorityQueue, SimpleDistributedQueue};

use super::simulated_delivery::{LOCKS, PATH, SECOND, claims, dead_letters, queue};
use crate::locks::simulated_chaos::TIMEOUT;

fn numbers(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| number.to_string())
}

/// Adds one node with several items, as Curator's `putMulti` does.
pub(super) async fn put_multi(client: &Client, items: &[String]) {
    let mut data = vec![0, 1, 0, 1];
    for item in items {
        data.push(1);
        data.extend((item.len() as u32).to_be_bytes());
        data.extend(item.bytes());
    }
    data.push(2);
    let create = client.create("/jobs/queue-", data).with_parents();
    create.mode(CreateMode::PersistentSequential).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn item_that_kills_its_worker_is_dead_lettered_alone() {
    for (poison, limit, is_one_node) in [
        ("0", 3, false),
        ("4", 3, false),
        ("0", 2, false),
        ("4", 3, true),
    ] {
        let (server, _, observer) = simulate(TICK, TIMEOUT).await;
        match is_one_node {
            true => put_multi(&observer, &Vec::from_iter(numbers(20))).await,
            false => queue(&observer).put_all(numbers(20)).await.unwrap(),
        }
        let (mut done, mut crashes) = (BTreeSet::new(), 0);
        while !queue(&observer).is_empty().await.unwrap() {
            let proxy = server.proxy();
            let builder = DistributedQueue::builder(&proxy.client(TIMEOUT).await, PATH);
            let builder = builder.prefetch(10).max_deliveries(limit);
            let mut consumer = builder.build().unwrap().consume();
            while let Ok(job) = timeout(5 * SECOND, next_delivery(&mut consumer)).await {
                sleep(SECOND / 10).await;
                if job.data() == poison {
                    crashes += 1;
                    proxy.blackhole(true);
                    sleep(2 * TIMEOUT).await;
                    break;
                }
                assert!(job.attempt() <= 2, "{job:?}");
                done.insert(job.data().clone());
                job.ack().await.unwrap();
            }
        }
        assert_eq!(dead_letters(&observer).await, [poison]);
        assert_eq!((done.len(), crashes), (19, limit));
    }
}

/// Workers that start together stay in lockstep, which is the worst case for races.
#[tokio::test(start_paused = true)]
async fn item_is_overtaken_by_at_most_about_one_item_per_worker() {
    let items = scaled(300, 800);
    for (workers, work, latency) in [(16, 300, 1), (16, 300, 20), (8, 0, 1), (2, 0, 1)] {
        let (server, _, producer) = simulate(TICK, TIMEOUT).await;
        queue(&producer).put_all(numbers(items)).await.unwrap();
        let proxy = server.proxy();
        proxy.latency(Duration::from_millis(latency));
        let mut clients = Vec::new();
        for _ in 0..workers {
            clients.push(proxy.client(TIMEOUT).await);
        }
        let (started_tx, mut started) = tokio::sync::mpsc::unbounded_channel();
        let (mut tasks, start) = (JoinSet::new(), Instant::now());
        for client in clients {
            let (mut consumer, started) = (queue(&client).json().consume(), started_tx.clone());
            tasks.spawn(async move {
                loop {
                    let job: zk_recipes::queues::Delivery<usize> =
                        next_delivery(&mut consumer).await;
                    started.send(*job.item()).unwrap();
                    sleep(Duration::from_millis(work)).await;
                    job.ack().await.unwrap();
                }
            });
        }
        let (mut order, mut worst) = (Vec::new(), 0);
        while order.len() < items {
            let item = with_timeout(started.recv()).await.unwrap();
            worst = worst.max(order.iter().filter(|other| **other > item).count());
            order.push(item);
        }
        let lost_races = proxy.request_count(OpCode::MULTI).saturating_sub(2 * items);
        let requests = request_count(&proxy);
        println!(
            "{workers} workers, {work} ms, latency {latency} ms: overtaken by {worst}, \
             {lost_races} lost races, {requests} requests, {:?}",
            start.elapsed()
        );
        assert!(worst <= 2 * workers, "overtaken by {worst}");
        assert!(lost_races < items * 3 / 2, "{lost_races} lost races");
    }
}

#[tokio::test(start_paused = true)]
async fn run_stops_when_operator_deletes_claim() {
    for (is_running, keeps_consumer) in [(true, true), (true, false), (false, true)] {
        let (server, _, client) = simulate(TICK, TIMEOUT).await;
        let operator = server.proxy().client(TIMEOUT).await;
        queue(&client).put("job").await.unwrap();
        let mut consumer = queue(&client).consume();
        let job = next_delivery(&mut consumer).await;
        let _consumer = keeps_consumer.then_some(consumer);
        let delete = ok(operator.delete(format!("{LOCKS}/{}", job.node())));
        let error = if is_running {
            let work = job.run(std::future::pending::<()>());
            tokio::join!(fails(work), delete).0
        } else {
            delete.await;
            sleep(SECOND).await;
            assert_eq!(job.safe_for(), Duration::ZERO);
            fails(job.run(async {})).await
        };
        assert!(error.is_lost(), "{error}");
    }
}

/// The event for the claim's deletion arrives before the reply to the ack.
#[tokio::test(start_paused = true)]
async fn spawned_work_is_not_stopped_by_its_own_ack() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    queue(&client).put("job").await.unwrap();
    let job = next_delivery(&mut queue(&client).consume()).await;
    proxy.throttle(500);
    let task = job.spawn(async |job| {
        sleep(SECOND).await;
        job.ack().await
    });
    ok(task).await.unwrap();
}

#[derive(Clone)]
struct PanicsOnTwo;

impl Format<u8> for PanicsOnTwo {
    type Error = std::io::Error;

    fn serialize(&self, item: &u8) -> Result<Vec<u8>, Self::Error> {
        Ok(vec![*item])
    }

    fn deserialize(&self, data: &[u8]) -> Result<u8, Self::Error> {
        assert!(data != [2], "bug in the format");
        Ok(data[0])
    }
}

#[tokio::test(start_paused = true)]
async fn deserializer_panic_affects_only_its_item() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let queue = DistributedQueue::builder(&client, PATH).prefetch(3);
    let queue = queue.build().unwrap().with_format(PanicsOnTwo);
    queue.put_all(&[1, 2, 3]).await.unwrap();
    let (mut consumer, mut items) = (queue.consume(), Vec::new());
    for _ in 0..3 {
        match with_timeout(consumer.next()).await.unwrap() {
            Ok(job) => {
                items.push(*job.item());
                job.ack().await.unwrap();
            }
            Err(error) => {
                assert_kind!(error, Queue(InvalidItem { .. }));
                assert_message(&error, "panicked: bug in the format");
            }
        }
    }
    assert_eq!(items, [1, 3]);
    assert_eq!(dead_letters(&client).await, [&[2][..]]);
    assert_eq!(claims(&client, LOCKS).await, 0);
}

#[tokio::test(start_paused = true)]
async fn producer_never_creates_lock_path() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    for lock_path in [LOCKS, "/locks/of/jobs"] {
        let queue = DistributedIdQueue::builder(&client, PATH).lock_path(lock_path);
        let queue = queue.build().unwrap();
        queue.put("job", "id").await.unwrap();
        assert_eq!(ok(queue.remove("id")).await, 1);
        assert_eq!(client.exists(lock_path).await.unwrap(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn refused_claim_names_lock_path() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    ok(client.create(LOCKS, "").acl([anyone(Perms::READ)])).await;
    queue(&client).put_all(numbers(20)).await.unwrap();
    let error = next_err(queue(&client).consume().next()).await;
    assert_eq!(error.code(), Some(ErrorCode::NO_AUTH));
    assert_eq!(error.path(), LOCKS, "{error}");
}

#[tokio::test(start_paused = true)]
async fn unreadable_item_is_reported_once_and_delivered_when_readable() {
    for consume in CONSUME_MODES {
        let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
        queue(&client).put("job").await.unwrap();
        let item = "/jobs/queue-0000000000";
        ok(client.set_acl(item, [anyone(Perms::ADMIN)])).await;
        let mut consumer = consume(&queue(&client));
        next_err(consumer.next()).await;
        let before = request_count(&proxy);
        fails(timeout(25 * SECOND, consumer.next())).await;
        assert!(request_count(&proxy) - before < 10);
        ok(client.set_acl(item, [anyone(Perms::ALL)])).await;
        assert_eq!(drain(&mut consumer, 1).await, ["job"]);
    }
}

#[tokio::test(start_paused = true)]
async fn items_in_backoff_are_skipped_in_batches() {
    let items = scaled(200, 1_000);
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    let hour = 3_600 * SECOND;
    let queue = DistributedQueue::builder(&client, PATH).redelivery_backoff(hour, hour);
    let queue = queue.build().unwrap();
    queue.put_all(numbers(items)).await.unwrap();
    let mut consumer = queue.consume();
    for _ in 0..items {
        next_delivery(&mut consumer).await.requeue().await.unwrap();
    }
    consumer.close().await.unwrap();
    for consume in CONSUME_MODES {
        queue.put("fresh").await.unwrap();
        let before = request_count(&proxy);
        assert_eq!(drain(&mut consume(&queue), 1).await, ["fresh"]);
        let requests = request_count(&proxy) - before;
        assert!(requests < 20 + items / 32, "{requests} requests");
    }
}

#[tokio::test(start_paused = true)]
async fn node_with_many_items_is_written_only_when_released_or_finished() {
    const ITEMS: usize = 100;
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    put_multi(&client, &Vec::from_iter(numbers(ITEMS))).await;
    for half in [0..ITEMS / 2, ITEMS / 2..ITEMS] {
        let mut consumer = queue(&client).consume();
        for number in half {
            let job = next_delivery(&mut consumer).await;
            assert_eq!((item_text(&job), job.attempt()), (number.to_string(), 1));
            // Longer than a consumer keeps items that nobody has requested.
            sleep(2 * SECOND).await;
            job.ack().await.unwrap();
        }
        consumer.close().await.unwrap();
    }
    assert!(queue(&client).is_empty().await.unwrap());
    assert!(proxy.request_count(OpCode::MULTI) <= 5);
}

#[tokio::test(start_paused = true)]
async fn empty_simple_queue_leaves_only_its_own_node() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let queue = SimpleDistributedQueue::new(&client, "/replies/17").unwrap();
    queue.put("reply").await.unwrap();
    queue.take().await.unwrap();
    drop(queue);
    sleep(300 * SECOND).await;
    assert_eq!(child_names(&client, "/replies").await, ["17"]);
}

#[tokio::test(start_paused = true)]
async fn simple_queue_stays_fifo_when_its_path_is_recreated() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let queue = SimpleDistributedQueue::new(&client, PATH).unwrap();
    queue.put_all(["old"; 5]).await.unwrap();
    queue.take().await.unwrap();
    ok(client.delete(PATH).with_children().send()).await;
    queue.put_all(numbers(5)).await.unwrap();
    for expected in numbers(5) {
        assert_eq!(queue.take().await.unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn acks_of_shared_node_survive_graceful_shutdown() {
    let (server, proxy, client) = simulate(TICK, TIMEOUT).await;
    proxy.latency(Duration::from_millis(1));
    put_multi(&client, &Vec::from_iter(numbers(5))).await;
    let mut consumer = queue(&client).consume();
    drain(&mut consumer, 2).await;
    let job = next_delivery(&mut consumer).await;
    consumer.close().await.unwrap();
    job.ack().await.unwrap();
    client.close().await.unwrap();
    let client = server.proxy().client(TIMEOUT).await;
    assert_eq!(drain(&mut queue(&client).consume(), 2).await, ["3", "4"]);
}

#[tokio::test(start_paused = true)]
async fn canceled_flush_does_not_fail_later_acks_of_shared_node() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    put_multi(&client, &Vec::from_iter(numbers(3))).await;
    let queue = queue(&client);
    let mut consumer = queue.consume();
    drain(&mut consumer, 1).await;
    // The read takes one round trip, and the timeout expires while the write is in flight.
    proxy.latency(Duration::from_millis(20));
    fails(queue.flush().timeout(Duration::from_millis(65))).await;
    assert_eq!(drain(&mut consumer, 2).await, ["1", "2"]);
    assert!(ok(queue.is_empty()).await);
}

#[tokio::test(start_paused = true)]
async fn ack_after_canceled_move_does_not_report_false_success() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    put_multi(&client, &Vec::from_iter(numbers(3))).await;
    let mut consumer = queue(&client).consume();
    let job = next_delivery(&mut consumer).await;
    // The read takes one round trip, and the timeout expires while the move is in flight.
    proxy.latency(Duration::from_millis(20));
    fails(job.requeue().timeout(Duration::from_millis(65))).await;
    let error = fails(next_delivery(&mut consumer).await.ack()).await;
    assert!(error.is_lost(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn crash_that_cannot_be_counted_does_not_block_queue() {
    let (server, _, client) = simulate(TICK, TIMEOUT).await;
    // Curator can put this item, but it does not fit in one request with a claim.
    put_multi(&client, &["x".repeat(1_048_300)]).await;
    let _job = next_delivery(&mut queue(&client).consume()).await;
    client.close().await.unwrap();
    let client = server.proxy().client(TIMEOUT).await;
    ok(next_delivery(&mut queue(&client).consume()).await.ack()).await;
}

#[tokio::test(start_paused = true)]
async fn retries_of_refused_items_do_not_starve_later_items() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    client.create(PATH, "").await.unwrap();
    for _ in 0..40 {
        put_multi(&client.with_acl([anyone(Perms::ADMIN)]), &["secret".into()]).await;
    }
    queue(&client).put("job").await.unwrap();
    // One pass over the refused items takes longer than their retry delay.
    proxy.latency(Duration::from_millis(200));
    let mut consumer = queue(&client).consume();
    for _ in 0..40 {
        next_err(consumer.next()).await;
    }
    assert_eq!(drain(&mut consumer, 1).await, ["job"]);
}

#[tokio::test(start_paused = true)]
async fn sole_consumer_keeps_order_while_it_releases_prefetched_items() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    proxy.latency(Duration::from_millis(20));
    let queue = DistributedQueue::builder(&client, PATH).prefetch(10);
    let queue = queue.build().unwrap();
    queue.put_all(numbers(40)).await.unwrap();
    let mut consumer = queue.consume();
    for number in 0..12 {
        assert_eq!(drain(&mut consumer, 1).await, [number.to_string()]);
        sleep(Duration::from_millis(880 + number * 15)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn stream_of_urgent_items_does_not_prevent_claims() {
    let (server, proxy, client) = simulate(TICK, TIMEOUT).await;
    proxy.latency(Duration::from_millis(20));
    let open = |client: &Client| DistributedPriorityQueue::new(client, PATH).unwrap();
    let producer = open(&server.proxy().client(TIMEOUT).await);
    let _producer = tokio::spawn(async move {
        for priority in (0..i32::MAX).rev() {
            producer.put("job", priority).await.unwrap();
            sleep(Duration::from_millis(30)).await;
        }
    });
    drain(&mut open(&client).consume(), 3).await;
}

#[tokio::test(start_paused = true)]
async fn consumer_redelivers_item_whose_stuck_delivery_lost_its_claim() {
    for is_session_lost in [false, true] {
        let (server, _, client) = simulate(TICK, TIMEOUT).await;
        queue(&client).put("job").await.unwrap();
        let mut consumer = queue(&client).consume();
        let stuck = next_delivery(&mut consumer).await;
        match is_session_lost {
            true => server.kill_session(&client).await,
            false => ok(client.delete(format!("{LOCKS}/{}", stuck.node()))).await,
        }
        assert_eq!(drain(&mut consumer, 1).await, ["job"]);
    }
}

#[tokio::test(start_paused = true)]
async fn put_with_zero_timeout_always_fails_and_adds_nothing() {
    let (_server, _proxy, client) = simulate(TICK, TIMEOUT).await;
    let queue = queue(&client);
    queue.put("first").await.unwrap();
    for item in numbers(50) {
        let error = fails(queue.put(item).timeout(Duration::ZERO)).await;
        assert_unreachable(&error, Outcome::NotDone);
        assert!(error.to_string().contains("use fail_if_full"), "{error}");
    }
    assert_eq!(queue.len().await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn fail_if_full_fills_the_queue_exactly() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    proxy.latency(SECOND / 100);
    let builder = DistributedQueue::builder(&client, PATH).max_items(50);
    let queue = builder.build().unwrap();
    let puts = join_all(numbers(60).map(|item| queue.put(item).fail_if_full()));
    let results = with_timeout(puts).await;
    assert!(results[..50].iter().all(Result::is_ok), "{results:?}");
    for result in &results[50..] {
        let error = result.as_ref().unwrap_err();
        assert!(error.is_timed_out() && error.outcome() == Outcome::NotDone);
        assert_message(error, "room in the queue");
    }
    assert_eq!(queue.len().await.unwrap(), 50);
}

#[tokio::test(start_paused = true)]
async fn fail_if_full_waits_for_other_puts_but_not_for_consumers() {
    let (_server, _proxy, client) = simulate(TICK, TIMEOUT).await;
    let builder = DistributedQueue::builder(&client, PATH).max_items(3);
    let queue = builder.build().unwrap();
    queue.put_all(numbers(2)).await.unwrap();
    let put = |count| queue.put_all(numbers(count)).fail_if_full();

    // An earlier put waits for room, and keeps its place until it is dropped.
    tokio::select! {
        biased;
        _ = queue.put_all(numbers(2)) => panic!("there is no room for two items"),
        () = assert_times_out(put(1)) => {}
    }
    tokio::join!(biased; assert_times_out(put(2)), ok(put(1)));
    assert_eq!(queue.len().await.unwrap(), 3);
}

#[tokio::test(start_paused = true)]
async fn fail_if_full_is_bounded_by_timeout_or_buffer_during_outage() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    let builder = DistributedQueue::builder(&client, PATH).max_items(1);
    let queue = builder.build().unwrap();
    start_outage(&client, &proxy).await;
    let started = Instant::now();
    let error = fails(queue.put("1").fail_if_full().timeout(SECOND)).await;
    assert_unreachable(&error, Outcome::NotDone);

    let put = || queue.put(vec![0; 900 << 10]).fail_if_full().buffered();
    for _ in 0..9 {
        ok(put()).await;
    }
    assert_times_out(put()).await;
    assert_eq!(started.elapsed().as_secs(), 1);
}
