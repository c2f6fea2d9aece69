//! Fault tests for work queues: lost connections and replies, session expiry, crashes, cancellation
//! and deleted paths.
//!
//! An item must stay queued until it is acknowledged, and two consumers must never hold it at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use testkit::cancel::{DropPoint, drop_at};
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, with_timeout};
use tests::queue_workload::{SharedLedger, item_text, run_consumer};
use tests::recipe_fixture::SHORT_SESSION;
use tests::recipe_support::queues::{
    drain, next_delivery, queue_at, wait_claims_released, wait_remaining,
};
use tests::recipe_support::{
    FATES, child_names, fails, ok, setup, setup_pair, setup_proxied, setup_proxied_pair,
    start_outage, wait_request,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Client, OpCode};
use zk_recipes::DistributedQueue;
use zk_recipes::queues::DistributedIdQueue;

use crate::cancel::sweep;

/// Returns a queue that redelivers items without a backoff.
fn eager_queue(client: &Client, path: &str) -> DistributedIdQueue {
    let queue = DistributedIdQueue::builder(client, path);
    let queue = queue.redelivery_backoff(Duration::ZERO, Duration::ZERO);
    queue.build().unwrap()
}

/// Runs every queue operation on `path`, and checks that each took effect exactly once. The checks
/// use `observer`, which bypasses the proxy.
async fn run_all_operations(client: &Client, observer: &Client, path: &str) {
    let children = async |suffix: &str| child_names(observer, &format!("{path}{suffix}")).await;
    let count = async |suffix: &str| children(suffix).await.len();
    let queue = eager_queue(client, path);
    ok(queue.put("1", "one")).await;
    assert_eq!(count("").await, 1, "item count after put");
    let mut consumer = queue.consume();
    let delivery = next_delivery(&mut consumer).await;
    assert_eq!(item_text(&delivery), "1");
    ok(delivery.requeue()).await;
    assert_eq!(count("").await, 1, "item count after requeue");
    assert_eq!(drain(&mut consumer, 1).await, ["1"]);
    assert_eq!(count("").await, 0, "item count after ack");
    ok(queue.put("2", "two").buffered()).await;
    ok(queue.flush()).await;
    assert_eq!(count("").await, 1, "item count after background put");
    ok(next_delivery(&mut consumer).await.dead_letter()).await;
    assert_eq!(count("").await, 0, "item count after dead_letter");
    assert_eq!(count("-dead-letters").await, 1, "dead letter count");
    drop(consumer);
    ok(queue.put("3", "three")).await;
    assert_eq!(ok(queue.remove("three")).await, 1);
    assert_eq!(count("").await, 0, "item count after remove");
    ok(queue.put("4", "four")).await;
    let mut consumer = queue.consume_at_most_once();
    assert_eq!(item_text(&next_delivery(&mut consumer).await), "4");
    assert_eq!(count("").await, 0, "item count after at-most-once delivery");
}

/// Drops the connection at each request in turn (fs R3, fs R5). Every request is tested twice. In
/// the first run the request is lost, and in the second run its reply is lost.
#[tokio::test]
async fn operations_apply_once_despite_disconnect_at_any_request() {
    let (fixture, client, proxy, observer) = setup_proxied_pair("work-each-request").await;
    run_all_operations(&client, &observer, &format!("{}/first", fixture.path)).await;
    let mut counts = BTreeMap::<u32, (OpCode, usize)>::new();
    for op in proxy.requests() {
        counts.entry(op.0.cast_unsigned()).or_insert((op, 0)).1 += 1;
    }
    let excluded = [OpCode::PING, OpCode::CREATE_SESSION, OpCode::CLOSE_SESSION];
    counts.retain(|_, (op, _)| !excluded.contains(op));
    for (op, count) in counts.into_values() {
        for nth in 1..=count {
            for fate in FATES {
                println!("{op} {nth} {fate:?}");
                let path = format!("{}/{op}-{nth}-{fate:?}", fixture.path).replace(' ', "");
                proxy.disconnect_at_request(op, nth, fate);
                run_all_operations(&client, &observer, &path).await;
                proxy.heal();
            }
        }
    }
}

/// The consumers share a session, so the `ephemeralOwner` of an item's lock node does not show
/// which consumer claimed the item.
#[tokio::test]
async fn consumers_sharing_a_client_do_not_claim_the_same_item() {
    let (fixture, client, proxy, observer) = setup_proxied_pair("work-one-client").await;
    for round in 0..24 {
        let path = format!("{}/{round}", fixture.path);
        let queue = queue_at(&client, &path);
        ok(queue.put("1")).await;
        let fate = FATES[round % 2];
        proxy.disconnect_at_request(OpCode::MULTI, 1 + round / 2 % 3, fate);
        let (mut one, mut two) = (queue.consume(), queue.consume());
        // Both consumers race for the item, and the winner holds it until the loser times out.
        let wait = Duration::from_millis(400);
        let (first, second) = tokio::join!(timeout(wait, one.next()), timeout(wait, two.next()));
        assert!(first.is_err() || second.is_err(), "{first:?}, {second:?}");
        drop((first, second, one, two));
        proxy.heal();
        wait_claims_released(&observer, &path).await;
    }
}

#[tokio::test]
async fn dead_letter_reports_lost_claim_if_session_ends_while_creating_its_path() {
    let (fixture, client, proxy) = setup_proxied("work-dead-path").await;
    let queue = queue_at(&client, &fixture.path);
    ok(queue.put("1")).await;
    let mut consumer = queue.consume();
    let delivery = next_delivery(&mut consumer).await;
    let creates = [OpCode::CREATE, OpCode::CREATE2];
    proxy.clear_requests();
    proxy.stall_at_request(&creates);
    let expire = async {
        wait_request(&proxy, 0, &creates).await;
        fixture.kill_session(&client).await;
        proxy.disconnect_all();
        proxy.heal();
    };
    let (error, ()) = tokio::join!(fails(delivery.dead_letter()), expire);
    assert!(error.is_lost(), "{error:?}");
}

/// When a consumer crashes, its items must be redelivered, but only after its session has ended.
#[tokio::test]
async fn fs_r14_items_are_redelivered_after_consumer_crash() {
    let (fixture, other) = setup("work-dies").await;
    let other_queue = queue_at(&other, &fixture.path);
    for killed in [false, true] {
        let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
        let queue = queue_at(&client, &fixture.path);
        ok(queue.put_all(["1", "2"])).await;
        let mut consumer = queue.consume();
        let one = next_delivery(&mut consumer).await;
        let two = next_delivery(&mut consumer).await;
        let work = tokio::spawn(async move { one.run(std::future::pending::<()>()).await });
        if killed {
            fixture.kill_session(&client).await;
        } else {
            // Partition the client from the server until its session expires.
            proxy.stall(Direction::ToServer, true);
            proxy.stall(Direction::ToClient, true);
        }
        let mut consumer = other_queue.consume();
        let mut next = async || next_delivery(&mut consumer).await;
        let mut redelivered = [next().await, next().await];
        redelivered.sort_by_key(item_text);
        assert_eq!(redelivered.each_ref().map(item_text), ["1", "2"]);
        assert!(killed || work.is_finished(), "old consumer still runs");
        ok(work).await.unwrap_err();
        proxy.heal();
        let error = fails(two.ack()).await;
        assert!(error.is_lost(), "{error}");
        for delivery in redelivered {
            ok(delivery.ack()).await;
        }
    }
    drop(other_queue);
    wait_remaining(&fixture, &other, 0).await;
}

/// Dropping the last client handle closes the session, which releases the items that its consumers
/// had claimed.
#[tokio::test]
async fn fs_r14_items_are_redelivered_after_client_is_dropped() {
    let (fixture, other, client) = setup_pair("work-client-dropped").await;
    let queue = queue_at(&client, &fixture.path);
    ok(queue.put_all(["1", "2"])).await;
    let mut consumer = queue.consume();
    let held = next_delivery(&mut consumer).await;
    drop((client, queue, consumer, held));
    let other_queue = queue_at(&other, &fixture.path);
    let mut all = drain(&mut other_queue.consume(), 2).await;
    all.sort();
    assert_eq!(all, ["1", "2"]);
    drop(other_queue);
    wait_remaining(&fixture, &other, 0).await;
}

/// CURATOR-623: an idle consumer must resume after an outage, whether or not its session expired.
#[tokio::test]
async fn curator_623_consumer_receives_new_items_after_reconnect() {
    let (fixture, other) = setup("work-cut-off").await;
    let other_queue = queue_at(&other, &fixture.path);
    let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
    let queue = queue_at(&client, &fixture.path);
    let mut consumer = queue.consume();
    for expire_session in [false, true] {
        ok(other_queue.put("before")).await;
        assert_eq!(drain(&mut consumer, 1).await, ["before"]);
        start_outage(&client, &proxy).await;
        if expire_session {
            fixture.kill_session(&client).await;
        }
        ok(other_queue.put("meanwhile")).await;
        proxy.refuse(false);
        assert_eq!(drain(&mut consumer, 1).await, ["meanwhile"]);
        ok(other_queue.put("after")).await;
        assert_eq!(drain(&mut consumer, 1).await, ["after"]);
    }
}

/// CURATOR-308: an operator deletes the queue and its lock path while a consumer is running
/// (fs R20). Sequence numbers restart, so new items reuse old names.
#[tokio::test]
async fn curator_308_consumer_recovers_when_queue_is_deleted() {
    let (fixture, client, proxy, other) = setup_proxied_pair("work-path-gone").await;
    let queue = queue_at(&client, &fixture.path);
    let other_queue = queue_at(&other, &fixture.path);
    let mut consumer = queue.consume();
    let delete_all = async || {
        for path in [fixture.path.clone(), format!("{}-locks", fixture.path)] {
            let delete = other.delete(&path).with_children();
            ok(delete.send()).await;
        }
    };
    for disconnect in [false, true, true] {
        ok(other_queue.put_all(["1", "2"])).await;
        let held = next_delivery(&mut consumer).await;
        assert_eq!(drain(&mut consumer, 1).await, ["2"]);
        delete_all().await;
        let error = fails(held.ack()).await;
        assert!(error.is_lost(), "{error}");
        ok(other_queue.put_all(["3", "4"])).await;
        assert_eq!(drain(&mut consumer, 2).await, ["3", "4"]);
        if disconnect {
            start_outage(&client, &proxy).await;
        }
        delete_all().await;
        ok(other_queue.put_all(["5", "6"])).await;
        proxy.refuse(false);
        assert_eq!(drain(&mut consumer, 2).await, ["5", "6"]);
        delete_all().await;
    }
}

/// Runs `call` until `point`, and returns whether it was canceled before it completed.
async fn is_cancelled(call: impl Future, point: DropPoint) -> bool {
    with_timeout(drop_at(call, point)).await.is_none()
}

/// Cancels every operation at each await point, both before and after the reply arrives (fs R6).
#[tokio::test]
async fn cancelled_operations_neither_lose_nor_duplicate_items() {
    let (fixture, client) = setup("work-dropped-anywhere").await;
    let queue = eager_queue(&client, &fixture.path);
    let dead_letters =
        DistributedIdQueue::new(&client, format!("{}-dead-letters", fixture.path)).unwrap();
    let len = async |queue: &DistributedIdQueue| ok(queue.len()).await;
    let drain_all = async || {
        let mut consumer = queue.consume();
        while len(&queue).await > 0 {
            drain(&mut consumer, 1).await;
        }
    };
    let drain_single = async || {
        // Requests are ordered, so this read sees any put that was sent.
        let queued = len(&queue).await;
        assert!(queued <= 1, "found {queued} copies of the item");
        drain_all().await;
    };
    sweep(async |point| {
        let cancelled = is_cancelled(queue.put("1", "a").send(), point).await;
        drain_single().await;
        cancelled
    })
    .await;
    sweep(async |point| {
        let cancelled = is_cancelled(queue.put("1", "a").buffered(), point).await;
        ok(queue.flush()).await;
        drain_single().await;
        cancelled
    })
    .await;
    let mut consumer = queue.consume();
    ok(queue.put("1", "a")).await;
    sweep(async |point| is_cancelled(consumer.next(), point).await).await;
    drop(consumer);
    drain_all().await;
    // A canceled ack, requeue or dead-letter either takes effect or leads to redelivery.
    for action in 0..3 {
        let mut consumer = queue.consume();
        sweep(async |point| {
            ok(queue.put("1", "a")).await;
            let delivery = next_delivery(&mut consumer).await;
            let settle = async {
                match action {
                    0 => delivery.ack().await,
                    1 => delivery.requeue().await,
                    _ => delivery.dead_letter().await,
                }
            };
            let cancelled = is_cancelled(settle, point).await;
            let (queued, moved) = (len(&queue).await, len(&dead_letters).await);
            match action {
                0 => assert!(queued <= 1),
                1 => assert_eq!(queued, 1),
                _ => assert_eq!(queued + moved, 1),
            }
            if queued > 0 {
                assert_eq!(drain(&mut consumer, 1).await, ["1"]);
            }
            if moved > 0 {
                assert_eq!(drain(&mut dead_letters.consume(), 1).await, ["1"]);
            }
            cancelled
        })
        .await;
    }
    sweep(async |point| {
        let put_and_remove = async {
            queue.put("1", "a").await.unwrap();
            queue.remove("a").await.unwrap()
        };
        let cancelled = is_cancelled(put_and_remove, point).await;
        drain_single().await;
        cancelled
    })
    .await;
    for _ in 0..20 {
        ok(queue.put("1", "a")).await;
        drop(queue.consume());
        let mut consumer = queue.consume();
        let _ = drop_at(consumer.next(), DropPoint::AfterPoll(1)).await;
    }
    assert_eq!(drain(&mut queue.consume(), 20).await.len(), 20);
    drop((queue, dead_letters));
    wait_remaining(&fixture, &client, 0).await;
}

/// Three clients with two consumers each share a queue while connections drop, replies are lost and
/// sessions expire.
#[tokio::test]
async fn fs_r14_each_item_is_acked_once_under_random_faults() {
    let seed = testkit::seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let (fixture, observer) = setup("work-chaos").await;
    let queue = queue_at(&observer, &fixture.path);
    let items = BTreeSet::from_iter((0..testkit::scaled(150, 600)).map(|n| n.to_string()));
    ok(queue.put_all(&items)).await;
    let ledger = SharedLedger::default();
    let (mut workers, mut clients) = (JoinSet::new(), Vec::new());
    for _ in 0..3 {
        let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
        // With the default backoff, an item that fails seven times outlasts the test.
        let backoff = Duration::from_millis(250);
        let queue = DistributedQueue::builder(&client, &fixture.path);
        let queue = queue.redelivery_backoff(backoff, backoff).build().unwrap();
        for _ in 0..2 {
            let (consumer, work) = (queue.consume(), Duration::from_millis(20));
            workers.spawn(run_consumer(consumer, ledger.clone(), rng.fork(), work));
        }
        clients.push((client, proxy));
    }
    // Stop injecting faults after a while. On a slow machine they can be so frequent that the
    // consumers make no progress.
    let faults_end = Instant::now() + WAIT_TIMEOUT;
    let deadline = faults_end + WAIT_TIMEOUT;
    while !queue.is_empty().await.unwrap() {
        assert!(Instant::now() < deadline, "timed out: {:?}", ledger.lock());
        if let Some(ended) = workers.try_join_next() {
            ended.unwrap();
            panic!("a consumer stream ended unexpectedly");
        }
        if Instant::now() > faults_end {
            clients.iter().for_each(|(_, proxy)| proxy.heal());
            sleep(Duration::from_millis(50)).await;
            continue;
        }
        let (client, proxy) = &clients[rng.usize(..clients.len())];
        let op = [OpCode::MULTI, OpCode::EXISTS, OpCode::GET_DATA][rng.usize(..3)];
        match rng.u8(..8) {
            0 => proxy.disconnect_all(),
            1 if client.state().is_connected() => {
                ledger.mark_killed(client.session_id());
                fixture.kill_session(client).await;
            }
            2 => proxy.stall_open_connections(),
            3 => proxy.disconnect_at_request(op, rng.usize(1..4), RequestFate::Withheld),
            _ => proxy.disconnect_at_request(op, rng.usize(1..4), RequestFate::Delivered),
        }
        sleep(Duration::from_millis(rng.u64(..100))).await;
    }
    for (_, proxy) in &clients {
        proxy.heal();
    }
    workers.shutdown().await;
    ledger.assert_none_lost(&items);
    drop(queue);
    wait_remaining(&fixture, &observer, 0).await;
}

#[tokio::test]
async fn put_on_stalled_connection_does_not_report_earlier_full_queue() {
    let (fixture, client, proxy) = setup_proxied("work-stale-full").await;
    let queue = DistributedQueue::builder(&client, &fixture.path).max_items(1);
    let queue = queue.build().unwrap();
    queue.put("first").await.unwrap();
    let timeout = Duration::from_millis(500);
    let error = queue.put("full").timeout(timeout).await.unwrap_err();
    assert!(error.client_error().is_none(), "{error}");

    proxy.blackhole(true);
    let error = queue.put("stalled").timeout(timeout).await.unwrap_err();
    assert!(error.client_error().is_some(), "{error}");
    proxy.heal();
}
