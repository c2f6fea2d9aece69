//! Tests that only a failed delivery counts as one: releases, merged consumers and dead letters.

use std::time::Duration;

use testkit::wait::with_timeout;
use tests::recipe_support::queues::{drain, next_delivery, queue_at};
use tests::recipe_support::{
    FATES, TICK, anyone, assert_kind, assert_unreachable, fails, next_err, ok, simulate,
    start_outage,
};
use tests::server::Connect as _;
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Client, OpCode, Outcome, Perms};
use zk_recipes::DistributedQueue;
use zk_recipes::queues::{
    DistributedDelayQueue, DistributedIdQueue, DistributedPriorityQueue, QueueConsumer,
    QueueSharder, SimpleDistributedQueue,
};

use super::simulated_delivery::{LOCKS, PATH, SECOND, claims, dead_letters, queue};
use super::simulated_load::put_multi;
use crate::locks::simulated_chaos::TIMEOUT;

const OTHER_PATH: &str = "/other";
const OTHER_LOCKS: &str = "/other-locks";
const MAX_DELIVERIES: u32 = 3;
const LATENCY: Duration = Duration::from_millis(5);

/// Returns a queue with a delivery limit, and a backoff that no test waits for.
fn strict_queue(client: &Client, path: &str) -> DistributedQueue {
    let backoff = Duration::from_secs(3_600);
    let builder = DistributedQueue::builder(client, path).max_deliveries(MAX_DELIVERIES);
    builder
        .redelivery_backoff(backoff, backoff)
        .build()
        .unwrap()
}

fn merged(client: &Client) -> QueueConsumer {
    let first = strict_queue(client, PATH).consume();
    first.merge(strict_queue(client, OTHER_PATH).consume())
}

#[tokio::test(start_paused = true)]
async fn clean_shutdowns_do_not_dead_letter_healthy_item() {
    let (server, _, observer) = simulate(TICK, TIMEOUT).await;
    ok(queue(&observer).put_all(["long", "next"])).await;
    for _ in 0..2 * MAX_DELIVERIES {
        let worker = server.client(TIMEOUT).await;
        let job = next_delivery(&mut strict_queue(&worker, PATH).consume()).await;
        assert_eq!((job.data().as_ref(), job.attempt()), (&b"long"[..], 1));
        assert!(timeout(SECOND, job.run(sleep(60 * SECOND))).await.is_err());
        ok(job.release()).await;
        ok(worker.close()).await;
    }
    assert!(dead_letters(&observer).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn released_item_keeps_earlier_failures_and_dropping_still_counts() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    ok(queue(&client).put("job")).await;
    let mut consumer = queue(&client).consume();
    for attempt in 1..=3 {
        let job = next_delivery(&mut consumer).await;
        assert_eq!(job.attempt(), attempt);
        ok(job.release()).await;
        let job = next_delivery(&mut consumer).await;
        assert_eq!(job.attempt(), attempt);
        drop(job);
    }
}

#[tokio::test(start_paused = true)]
async fn idle_consumer_receives_item_that_is_released_by_running_task() {
    let (server, _, client) = simulate(TICK, TIMEOUT).await;
    ok(queue(&client).put("job")).await;
    let job = next_delivery(&mut strict_queue(&client, PATH).consume()).await;
    let mut idle = strict_queue(&server.client(TIMEOUT).await, PATH).consume();
    assert!(timeout(SECOND, idle.next()).await.is_err());

    let started = Instant::now();
    let task = job.spawn(async |job| {
        job.release().await.unwrap();
        sleep(10 * SECOND).await;
    });
    let job = next_delivery(&mut idle).await;
    assert_eq!(job.attempt(), 1);
    assert!(started.elapsed() < SECOND);
    ok(task).await;
    // The end of the task must not touch the new claim.
    ok(job.ack()).await;
}

#[tokio::test(start_paused = true)]
async fn release_survives_lost_reply_cancellation_and_outage() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    ok(queue(&client).put("job")).await;
    let mut consumer = strict_queue(&client, PATH).consume();
    for fate in FATES {
        let job = next_delivery(&mut consumer).await;
        proxy.disconnect_at_request(OpCode::MULTI, 1, fate);
        ok(job.release()).await;
    }
    drop(next_delivery(&mut consumer).await.release());

    let job = next_delivery(&mut consumer).await;
    start_outage(&client, &proxy).await;
    assert_unreachable(
        &fails(job.release().timeout(SECOND)).await,
        Outcome::Unknown,
    );
    proxy.heal();
    assert_eq!(next_delivery(&mut consumer).await.attempt(), 1);
}

#[tokio::test(start_paused = true)]
async fn release_reports_lost_claim_and_leaves_next_claim_alone() {
    let (server, _, client) = simulate(TICK, TIMEOUT).await;
    let other = server.client(TIMEOUT).await;
    ok(queue(&client).put("job")).await;
    let lost = next_delivery(&mut queue(&client).consume()).await;
    server.kill_session(&client).await;
    let job = next_delivery(&mut queue(&other).consume()).await;
    assert_eq!(job.attempt(), 2);
    assert_kind!(fails(lost.release()).await, Lost(_));
    ok(job.ack()).await;
}

#[tokio::test(start_paused = true)]
async fn refused_release_is_reported_and_retried() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    ok(queue(&client).put("job")).await;
    let mut consumer = strict_queue(&client, PATH).consume();
    let job = next_delivery(&mut consumer).await;
    let no_delete = Perms(Perms::ALL.0 & !Perms::DELETE.0);
    ok(client.set_acl(LOCKS, [anyone(no_delete)])).await;
    assert!(fails(job.release()).await.is_no_auth());
    ok(client.set_acl(LOCKS, [anyone(Perms::ALL)])).await;
    assert_eq!(next_delivery(&mut consumer).await.attempt(), 1);
}

#[tokio::test(start_paused = true)]
async fn multi_item_node_returns_when_its_last_delivery_ends() {
    // The last delivery is released, or its ack is still in flight when another is released.
    for is_ack_in_flight in [false, true] {
        let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
        proxy.latency(LATENCY);
        put_multi(&client, &["x", "y", "z"].map(String::from)).await;
        let mut consumer = strict_queue(&client, PATH).consume();
        let x = next_delivery(&mut consumer).await;
        let y = next_delivery(&mut consumer).await;
        let z = next_delivery(&mut consumer).await;
        ok(x.release()).await;
        assert!(timeout(5 * SECOND, consumer.next()).await.is_err());
        assert_eq!(claims(&client, LOCKS).await, 1);

        if is_ack_in_flight {
            let ack = y.ack();
            ok(z.release()).await;
            ok(ack).await;
        } else {
            ok(y.ack()).await;
            ok(z.release()).await;
        }
        for expected in ["x", "z"] {
            let job = next_delivery(&mut consumer).await;
            assert_eq!(job.data(), expected);
            assert_eq!(job.attempt(), 1);
            ok(job.ack()).await;
        }
        assert!(ok(queue(&client).is_empty()).await);
    }
}

#[tokio::test(start_paused = true)]
async fn lost_moves_from_multi_item_node_are_applied_once() {
    for fate in FATES {
        let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
        let items = ["x", "y", "z"];
        put_multi(&client, &items.map(String::from)).await;
        let mut consumer = strict_queue(&client, PATH).consume();
        for _ in items {
            let job = next_delivery(&mut consumer).await;
            proxy.disconnect_at_request(OpCode::MULTI, 1, fate);
            ok(job.dead_letter()).await;
        }
        assert_eq!(dead_letters(&client).await, items, "{fate:?}");
        assert!(ok(queue(&client).is_empty()).await);
    }
}

#[tokio::test(start_paused = true)]
async fn released_at_most_once_item_goes_to_back_without_attempt() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let plain = strict_queue(&client, PATH);
    let simple = SimpleDistributedQueue::new(&client, OTHER_PATH).unwrap();
    ok(plain.put_all(["x", "y"])).await;
    ok(simple.put_all(["x", "y"])).await;
    for mut consumer in [plain.consume_at_most_once(), simple.consume_at_most_once()] {
        ok(next_delivery(&mut consumer).await.release()).await;
        assert_eq!(drain(&mut consumer, 1).await, ["y"]);
        let job = next_delivery(&mut consumer).await;
        assert_eq!(job.data(), "x");
        assert_eq!(job.attempt(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn merged_consumer_takes_turns_and_claims_one_item_at_a_time() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    proxy.latency(LATENCY);
    ok(queue(&client).put_all(["job"; 5])).await;
    ok(queue_at(&client, OTHER_PATH).put_all(["job"; 3])).await;
    let mut consumer = merged(&client);
    let mut paths = Vec::new();
    for _ in 0..8 {
        let job = next_delivery(&mut consumer).await;
        for pause in [20 * LATENCY, 60 * SECOND] {
            sleep(pause).await;
            assert_eq!(
                claims(&client, LOCKS).await + claims(&client, OTHER_LOCKS).await,
                1
            );
        }
        paths.push(job.queue_path().to_string());
        ok(job.ack()).await;
    }
    assert_eq!(paths[..6], [PATH, OTHER_PATH].repeat(3));
    assert_eq!(paths[6..], [PATH; 2]);
}

#[tokio::test(start_paused = true)]
async fn poison_item_does_not_affect_other_queue_of_merged_consumer() {
    let (server, _, observer) = simulate(TICK, TIMEOUT).await;
    ok(queue(&observer).put("poison")).await;
    ok(queue_at(&observer, OTHER_PATH).put("healthy")).await;
    let mut crashes = 0;
    loop {
        let proxy = server.proxy();
        proxy.latency(LATENCY);
        let mut consumer = merged(&proxy.client(TIMEOUT).await);
        let job = next_delivery(&mut consumer).await;
        if job.data() == "healthy" {
            assert_eq!(job.attempt(), 1);
            break;
        }
        sleep(20 * LATENCY).await;
        proxy.blackhole(true);
        crashes += 1;
        sleep(2 * TIMEOUT).await;
    }
    assert_eq!(crashes, MAX_DELIVERIES);
    assert_eq!(dead_letters(&observer).await, ["poison"]);
}

/// Otherwise, a crash on the other queue's item would count against the rest of the node.
#[tokio::test(start_paused = true)]
async fn merged_consumer_finishes_multi_item_node_before_it_claims_again() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    proxy.latency(LATENCY);
    put_multi(&client, &["1", "invalid", "2", "3"].map(String::from)).await;
    ok(queue(&client).put("5")).await;
    ok(queue_at(&client, OTHER_PATH).put("4")).await;
    let consume = |path| strict_queue(&client, path).json::<u32>().consume();
    let mut consumer = consume(PATH).merge(consume(OTHER_PATH));
    assert_kind!(next_err(consumer.next()).await, Queue(_));
    for expected in 1..=5 {
        let job = next_delivery(&mut consumer).await;
        assert_eq!(*job.item(), expected);
        assert_eq!(
            claims(&client, LOCKS).await + claims(&client, OTHER_LOCKS).await,
            1
        );
        ok(job.ack()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn prefetching_queue_does_not_starve_other_queue_of_merged_consumer() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    proxy.latency(LATENCY);
    let fast = DistributedQueue::builder(&client, PATH)
        .prefetch(8)
        .build()
        .unwrap();
    let urgent = DistributedPriorityQueue::new(&client, OTHER_PATH).unwrap();
    ok(fast.put_all(["fast"; 50])).await;
    let mut consumer = fast.consume().merge(urgent.consume());
    drain(&mut consumer, 5).await;
    ok(urgent.put("urgent", 0)).await;
    sleep(SECOND / 2).await;
    assert!(drain(&mut consumer, 2).await.contains(&"urgent".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn closing_merged_consumer_releases_item_of_canceled_call() {
    let (_server, proxy, client) = simulate(TICK, TIMEOUT).await;
    proxy.latency(LATENCY);
    ok(queue_at(&client, OTHER_PATH).put("job")).await;
    let mut consumer = merged(&client);
    sleep(SECOND).await;
    assert!(timeout(LATENCY, consumer.next()).await.is_err());
    sleep(20 * LATENCY).await;
    assert_eq!(claims(&client, OTHER_LOCKS).await, 1);

    assert!(ok(consumer.close()).await.is_empty());
    assert!(with_timeout(consumer.next()).await.is_none());
    assert_eq!(claims(&client, OTHER_LOCKS).await, 0);
    assert_eq!(next_delivery(&mut merged(&client)).await.attempt(), 1);
}

#[tokio::test(start_paused = true)]
async fn dead_letters_of_every_kind_can_be_consumed() {
    let (_server, _, client) = simulate(TICK, TIMEOUT).await;
    let plain = DistributedQueue::builder(&client, "/plain").dead_letter_path("/graveyard");
    let plain = plain.build().unwrap().json::<u32>();
    let priority = DistributedPriorityQueue::new(&client, "/priority")
        .unwrap()
        .json::<u32>();
    let delay = DistributedDelayQueue::new(&client, "/delay")
        .unwrap()
        .json::<u32>();
    let id = DistributedIdQueue::new(&client, "/id")
        .unwrap()
        .json::<u32>();
    let sharder = QueueSharder::<DistributedPriorityQueue>::builder(&client, "/shards");
    let shard = ok(sharder.start().unwrap().queue()).await.json::<u32>();
    ok(plain.put(&7)).await;
    ok(priority.put(&7, 5)).await;
    ok(delay.put(&7, Duration::ZERO)).await;
    ok(id.put(&7, "17")).await;
    ok(shard.put(&7, 5)).await;
    for (mut consumer, mut dead_letters) in [
        (plain.consume(), plain.dead_letters().consume()),
        (priority.consume(), priority.dead_letters().consume()),
        (delay.consume(), delay.dead_letters().consume()),
        (id.consume(), id.dead_letters().consume()),
        (shard.consume(), shard.dead_letters().consume()),
    ] {
        let job = next_delivery(&mut consumer).await;
        let metadata = (job.priority(), job.due(), job.id().map(str::to_owned));
        ok(job.dead_letter()).await;
        let dead = next_delivery(&mut dead_letters).await;
        assert_eq!(*dead.item(), 7);
        assert_eq!(
            (dead.priority(), dead.due(), dead.id().map(str::to_owned)),
            metadata
        );
    }

    let simple = SimpleDistributedQueue::new(&client, "/simple").unwrap();
    ok(simple.put("job")).await;
    ok(next_delivery(&mut simple.consume_at_most_once())
        .await
        .dead_letter())
    .await;
    assert_eq!(ok(simple.dead_letters().take()).await, "job");
}
