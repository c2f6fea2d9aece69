//! Work queue tests without network faults: ordering, the delivery lifecycle, concurrent clients
//! and cleanup.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use testkit::wait::{wait_stable, with_timeout};
use tests::queue_workload::item_text;
use tests::recipe_fixture::{RecipeFixture, stable_request_count};
use tests::recipe_support::queues::{
    CONSUME_MODES, drain, next_delivery, queue_at, wait_claims_released, wait_remaining,
};
use tests::recipe_support::{
    anyone, assert_kind, child_names, create, fails, next_err, ok, setup, setup_pair,
    setup_proxied_pair, wait_for,
};
use tokio::task::JoinSet;
use tokio::time::timeout;
use zk_client::{Outcome, Perms};
use zk_recipes::DistributedQueue;
use zk_recipes::error::QueueError::{InvalidItem, TooManyItems};
use zk_recipes::queues::{
    DistributedDelayQueue, DistributedIdQueue, DistributedPriorityQueue, QueueConsumer,
};

/// How long to wait before concluding that no item will arrive.
const SHORT_WAIT: Duration = Duration::from_millis(100);
/// How long a consumer can be idle before it releases the items that it has prefetched.
const PREFETCH_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// This test uses a multi-threaded runtime so that the replies to a consumer's claim requests can
/// be processed in any order.
#[tokio::test(flavor = "multi_thread")]
async fn each_queue_type_delivers_in_expected_order() {
    let (fixture, client) = setup("work-order").await;
    let path = |kind: &str| format!("{}/{kind}", fixture.path);

    let plain = DistributedQueue::new(&client, path("plain")).unwrap();
    for item in ["1", "2"] {
        ok(plain.put(item)).await;
    }
    ok(plain.put_all(["3", "4"])).await;
    assert_eq!(plain.len().await.unwrap(), 4);
    assert_eq!(drain(&mut plain.consume(), 4).await, ["1", "2", "3", "4"]);
    assert!(plain.is_empty().await.unwrap());

    let priority_queue = DistributedPriorityQueue::new(&client, path("priority")).unwrap();
    let (min, max) = (i32::MIN, i32::MAX);
    for (item, priority) in [("e", max), ("c", 5), ("a", min), ("b", -1), ("d", 5)] {
        ok(priority_queue.put(item, priority)).await;
    }
    let mut consumer = priority_queue.consume();
    for (item, priority) in [("a", min), ("b", -1), ("c", 5), ("d", 5), ("e", max)] {
        let delivery = next_delivery(&mut consumer).await;
        assert_eq!(item_text(&delivery).as_str(), item);
        assert_eq!(delivery.priority(), Some(priority));
        ok(delivery.ack()).await;
    }

    let delay_queue = DistributedDelayQueue::new(&client, path("delay")).unwrap();
    ok(delay_queue.put("second", Duration::ZERO)).await;
    let due = client.wall_time() + Duration::from_millis(400);
    ok(delay_queue.put_at("third", due)).await;
    let past = SystemTime::UNIX_EPOCH + Duration::from_secs(1);
    ok(delay_queue.put_at("first", past)).await;
    let items = drain(&mut delay_queue.consume(), 3).await;
    assert_eq!(items, ["first", "second", "third"]);
    assert!(client.wall_time() >= due, "an item was delivered early");

    let id_queue = DistributedIdQueue::new(&client, path("id")).unwrap();
    for (item, id) in [("1", "z"), ("2", "a"), ("3", "m_n_o")] {
        ok(id_queue.put(item, id)).await;
    }
    let mut consumer = id_queue.consume();
    for (item, id) in [("1", "z"), ("2", "a"), ("3", "m_n_o")] {
        let delivery = next_delivery(&mut consumer).await;
        assert_eq!(item_text(&delivery).as_str(), item);
        assert_eq!(delivery.id(), Some(id));
        ok(delivery.ack()).await;
    }
}

/// Curator stores both characters as `_`, which would make these ids equal.
#[tokio::test]
async fn id_queue_refuses_ids_with_a_slash_or_a_bar() {
    let (fixture, client) = setup("work-bad-id").await;
    let queue = DistributedIdQueue::new(&client, &fixture.path).unwrap();
    ok(queue.put("kept", "a_b")).await;
    for id in ["a/b", "a|b"] {
        for error in [
            fails(queue.remove(id)).await,
            fails(queue.put("item", id)).await,
            fails(queue.put_all(["item"], id).buffered()).await,
        ] {
            assert_kind!(error, InvalidArgument(_));
            assert_eq!(error.outcome(), Outcome::NotDone);
        }
    }
    assert_eq!(ok(queue.len()).await, 1);
}

#[tokio::test]
async fn higher_priority_item_overtakes_queued_items() {
    let (fixture, client) = setup("work-urgent").await;
    let queue = DistributedPriorityQueue::new(&client, &fixture.path).unwrap();
    for number in 0..10 {
        ok(queue.put(number.to_string(), 10)).await;
    }
    let mut consumer = queue.consume();
    let slow = next_delivery(&mut consumer).await;
    ok(queue.put("fire", 1)).await;
    assert_eq!(item_text(&next_delivery(&mut consumer).await), "fire");
    ok(slow.ack()).await;
}

#[tokio::test]
async fn items_can_be_acked_out_of_order() {
    let (fixture, client, other) = setup_pair("work-any-order").await;
    let queue = queue_at(&client, &fixture.path);
    ok(queue.put_all(["1", "2", "3", "4"])).await;
    let mut consumer = queue.consume();
    let mut next = async || next_delivery(&mut consumer).await;
    let [one, two, three, four] = [next().await, next().await, next().await, next().await];
    ok(three.ack()).await;
    ok(one.ack()).await;
    assert_eq!(queue.len().await.unwrap(), 2);
    // Unacknowledged items are not delivered to another consumer.
    let other_queue = queue_at(&other, &fixture.path);
    let mut other = other_queue.consume();
    timeout(SHORT_WAIT, other.next()).await.unwrap_err();
    ok(four.ack()).await;
    drop(two);
    drop(consumer);
    assert_eq!(drain(&mut other, 1).await, ["2"]);
    drop(other);
    drop((queue, other_queue));
    wait_remaining(&fixture, &client, 0).await;
}

#[tokio::test]
async fn background_acks_start_without_an_await_and_flush_waits_for_all() {
    let (fixture, client) = setup("work-eager-ack").await;
    let queue = queue_at(&client, &fixture.path);
    // More than can be in flight at once.
    ok(queue.put_all((0..300).map(|item| item.to_string()))).await;
    let (mut consumer, mut deliveries) = (queue.consume(), Vec::new());
    for _ in 0..300 {
        deliveries.push(next_delivery(&mut consumer).await);
    }
    for delivery in deliveries {
        delivery.ack_in_background();
    }
    ok(queue.flush()).await;
    assert_eq!(queue.len().await.unwrap(), 0);
}

/// `flush` waits for all background acks and reports any that failed.
#[tokio::test]
async fn flush_waits_for_background_acks_and_reports_failures() {
    let (fixture, client) = setup("work-background-ack").await;
    let queue = queue_at(&client, &fixture.path);
    ok(queue.put_all((0..300).map(|item| item.to_string()))).await;
    let mut consumer = queue.consume();
    for item in 0..300 {
        let delivery = next_delivery(&mut consumer).await;
        assert_eq!(item_text(&delivery), item.to_string());
        delivery.ack_in_background();
    }
    ok(queue.flush()).await;
    assert!(queue.is_empty().await.unwrap());
    queue.put("another").await.unwrap();
    let delivery = next_delivery(&mut consumer).await;
    // An operator deletes the item before it is acknowledged.
    let node = format!("{}/{}", fixture.path, delivery.node());
    client.delete(&node).await.unwrap();
    delivery.ack_in_background();
    assert!(fails(queue.flush()).await.is_lost());
    ok(queue.flush()).await;
}

/// Dropping a `Delivery` returns the item to its original position in the queue. The item is then
/// redelivered before any later unclaimed items.
#[tokio::test]
async fn dropped_delivery_is_redelivered() {
    let (fixture, client) = setup("work-redelivered").await;
    let queue = queue_at(&client, &fixture.path);
    ok(queue.put_all(["1", "2"])).await;
    let mut consumer = queue.consume();
    let first = next_delivery(&mut consumer).await;
    let node = first.node().to_owned();
    drop(first);
    let mut seen = BTreeSet::new();
    while seen.len() < 2 {
        let delivery = next_delivery(&mut consumer).await;
        if item_text(&delivery) == "1" {
            assert_eq!(delivery.node(), node);
        }
        seen.insert(item_text(&delivery));
        ok(delivery.ack()).await;
    }
    // A delivery that outlives its consumer is also released on drop.
    ok(queue.put("3")).await;
    let last = next_delivery(&mut consumer).await;
    drop(consumer);
    drop(last);
    let mut consumer = queue.consume();
    assert_eq!(drain(&mut consumer, 1).await, ["3"]);
    drop((consumer, queue));
    wait_remaining(&fixture, &client, 0).await;
}

/// CURATOR-56, CURATOR-224, CURATOR-250: requeuing an item repeatedly must not lengthen its node
/// name or lose its id, priority or due time.
#[tokio::test]
async fn curator_56_requeue_preserves_item_attributes() {
    let (fixture, client) = setup("work-requeue").await;
    let path = |kind: &str| format!("{}/{kind}", fixture.path);
    let requeue_repeatedly = async |mut consumer: QueueConsumer, times: usize| {
        let mut first = None;
        for _ in 0..times {
            let delivery = next_delivery(&mut consumer).await;
            let node = delivery.node();
            let name = node[..node.len() - 10].to_owned();
            let (id, text) = (delivery.id().map(str::to_owned), item_text(&delivery));
            let attributes = (name, id, delivery.priority(), delivery.due(), text);
            assert_eq!(*first.get_or_insert_with(|| attributes.clone()), attributes);
            ok(delivery.requeue()).await;
        }
        first.unwrap()
    };
    let zero = Duration::ZERO;
    let plain = DistributedQueue::builder(&client, path("plain")).redelivery_backoff(zero, zero);
    let plain = plain.build().unwrap();
    ok(plain.put("x")).await;
    assert_eq!(requeue_repeatedly(plain.consume(), 20).await.0, "queue-");
    let id_queue = DistributedIdQueue::builder(&client, path("id")).redelivery_backoff(zero, zero);
    let id_queue = id_queue.build().unwrap();
    ok(id_queue.put("x", "7")).await;
    let (_, id, ..) = requeue_repeatedly(id_queue.consume(), testkit::scaled(20, 1000)).await;
    assert_eq!(id.as_deref(), Some("7"));
    let priority_queue =
        DistributedPriorityQueue::builder(&client, path("priority")).redelivery_backoff(zero, zero);
    let priority_queue = priority_queue.build().unwrap();
    ok(priority_queue.put("x", -7)).await;
    let priority = requeue_repeatedly(priority_queue.consume(), 20).await.2;
    assert_eq!(priority, Some(-7));
    let delay_queue =
        DistributedDelayQueue::builder(&client, path("delay")).redelivery_backoff(zero, zero);
    let delay_queue = delay_queue.build().unwrap();
    let due = SystemTime::UNIX_EPOCH + Duration::from_millis(1_700_000_000_123);
    ok(delay_queue.put_at("x", due)).await;
    let requeued_due = requeue_repeatedly(delay_queue.consume(), 20).await.3;
    assert_eq!(requeued_due, Some(due));
}

#[tokio::test]
async fn requeued_item_moves_to_back_of_queue() {
    let (fixture, client) = setup("work-behind").await;
    let queue = queue_at(&client, &fixture.path);
    ok(queue.put_all(["1", "2", "3"])).await;
    let mut consumer = queue.consume();
    ok(next_delivery(&mut consumer).await.requeue()).await;
    assert_eq!(drain(&mut consumer, 3).await, ["2", "3", "1"]);
}

/// Dead-lettered items move to a separate queue and keep their id.
#[tokio::test]
async fn dead_lettered_item_can_be_consumed_from_dead_letter_queue() {
    let (fixture, client) = setup("work-dead-letter").await;
    let queue = DistributedIdQueue::new(&client, &fixture.path).unwrap();
    ok(queue.put("bad", "7")).await;
    let mut consumer = queue.consume();
    ok(next_delivery(&mut consumer).await.dead_letter()).await;
    assert!(queue.is_empty().await.unwrap());
    let dead_letters =
        DistributedIdQueue::new(&client, format!("{}-dead-letters", fixture.path)).unwrap();
    let seen = dead_letters.peek_many(2).await.unwrap();
    assert_eq!(seen.len(), 1);
    assert_eq!(&*seen[0].data, &b"bad"[..]);
    assert_eq!(seen[0].id.as_deref(), Some("7"));
    let delivery = next_delivery(&mut dead_letters.consume()).await;
    assert_eq!(item_text(&delivery).as_str(), "bad");
    assert_eq!(delivery.id(), Some("7"));
    ok(delivery.ack()).await;
}

/// The consumer must move a malformed item to the dead-letter queue and report an error. It must
/// ignore nodes whose names do not match the item name format.
#[tokio::test]
async fn malformed_item_does_not_block_queue() {
    let (fixture, client) = setup("work-unreadable").await;
    let queue = queue_at(&client, &fixture.path);
    let bad = format!("{}/queue-0", fixture.path);
    let stray = format!("{}/README", fixture.path);
    for consume in CONSUME_MODES {
        create(&client, &bad, "plain text").await;
        client.create(&stray, "").await.unwrap();
        ok(queue.put("good")).await;
        let mut consumer = consume(&queue);
        let error = next_err(consumer.next()).await;
        assert_kind!(error, Queue(InvalidItem { node, .. }) if node == "queue-0");
        assert_eq!(drain(&mut consumer, 1).await, ["good"]);
        assert_eq!(fixture.children(&client).await, ["README"]);
        let dead_letters = format!("{}-dead-letters", fixture.path);
        let moved = child_names(&client, &dead_letters).await;
        let moved = format!("{dead_letters}/{}", moved[0]);
        assert_eq!(client.get_data(&moved).await.unwrap().data, "plain text");
        client.delete(&moved).await.unwrap();
        client.delete(&stray).await.unwrap();
    }
}

/// Node data holding three items, as written by Curator's `putMulti`.
const THREE_ITEM_NODE: &[u8] = b"\0\x01\0\x01\x01\0\0\0\x01x\x01\0\0\0\x01y\x01\0\0\0\x01z\x02";

#[tokio::test]
async fn only_unacked_items_of_multi_item_node_are_redelivered() {
    let (fixture, client, other) = setup_pair("work-several").await;
    let queue = queue_at(&client, &fixture.path);
    let node = format!("{}/queue-0000000000", fixture.path);
    create(&client, &node, THREE_ITEM_NODE).await;
    for (count, expected) in [(0, &[][..]), (2, &["x", "y"]), (9, &["x", "y", "z"])] {
        let seen = queue.peek_many(count).await.unwrap();
        let seen: Vec<_> = seen.into_iter().map(|item| item.data).collect();
        assert_eq!(seen, expected);
    }
    let mut consumer = queue.consume();
    let mut next = async || next_delivery(&mut consumer).await;
    let [x, y, z] = [next().await, next().await, next().await];
    assert_eq!([&x, &y, &z].map(item_text), ["x", "y", "z"]);
    ok(y.ack()).await;
    // Requeuing one of the items moves it to a separate node.
    ok(x.requeue()).await;
    assert_eq!(fixture.children(&client).await.len(), 2);
    // The consumer crashes while it holds the last item.
    fixture.kill_session(&client).await;
    let other_queue = queue_at(&other, &fixture.path);
    let mut consumer = other_queue.consume();
    let mut rest = drain(&mut consumer, 2).await;
    rest.sort();
    assert_eq!(rest, ["x", "z"]);
    assert!(fails(z.ack()).await.is_lost());
    assert!(other_queue.is_empty().await.unwrap());
}

#[tokio::test]
async fn flush_stores_the_acks_of_a_multi_item_node() {
    let (fixture, client) = setup("work-flush-several").await;
    for drops_consumer in [true, false] {
        let path = format!("{}/{drops_consumer}", fixture.path);
        let queue = queue_at(&client, &path);
        create(&client, format!("{path}/queue-0000000000"), THREE_ITEM_NODE).await;
        let mut consumer = queue.consume();
        ok(next_delivery(&mut consumer).await.ack()).await;
        next_delivery(&mut consumer).await.ack_in_background();
        let kept = (!drops_consumer).then_some(consumer);
        ok(queue.flush()).await;
        let stored = ok(queue.peek_many(3)).await;
        let stored: Vec<_> = stored.into_iter().map(|item| item.data).collect();
        assert_eq!(stored, ["z"], "{drops_consumer}");
        let mut consumer = kept.unwrap_or_else(|| queue.consume());
        assert_eq!(drain(&mut consumer, 1).await, ["z"]);
        assert!(ok(queue.is_empty()).await);
    }
}

#[tokio::test]
async fn flush_reports_acks_of_a_multi_item_node_that_cannot_be_stored() {
    let (fixture, client) = setup("work-flush-denied").await;
    for closes_consumer in [true, false] {
        let path = format!("{}/{closes_consumer}", fixture.path);
        let queue = queue_at(&client, &path);
        let node = format!("{path}/queue-0000000000");
        create(&client, &node, THREE_ITEM_NODE).await;
        ok(client.set_acl(&node, [anyone(Perms::READ)])).await;
        let mut consumer = queue.consume();
        ok(next_delivery(&mut consumer).await.ack()).await;
        if closes_consumer {
            ok(consumer.close()).await;
        }
        let error = fails(queue.flush()).await;
        assert!(error.is_no_auth(), "{error}");
        ok(queue.flush()).await;
    }
}

/// At-most-once delivery may lose items in a crash, but not when the caller pauses or stops
/// consuming.
#[tokio::test]
async fn at_most_once_consumer_loses_no_items_when_idle_or_dropped() {
    let (fixture, client) = setup("work-at-most-once").await;
    let queue = queue_at(&client, &fixture.path);
    let node = format!("{}/queue-0000000000", fixture.path);
    create(&client, &node, THREE_ITEM_NODE).await;
    let mut consumer = queue.consume_at_most_once();
    let first = next_delivery(&mut consumer).await;
    assert_eq!(item_text(&first), "x");
    assert!(first.watcher().is_none());
    // The item is deleted before it is delivered.
    assert!(queue.is_empty().await.unwrap());
    // Sleep past the point where prefetched claims are released.
    tokio::time::sleep(2 * PREFETCH_IDLE_TIMEOUT).await;
    assert_eq!(drain(&mut consumer, 1).await, ["y"]);
    assert_eq!(drain(&mut consumer, 1).await, ["z"]);
    // The next item arrives after this call has been canceled.
    timeout(SHORT_WAIT, consumer.next()).await.unwrap_err();
    ok(queue.put("late")).await;
    drop(consumer);
    let mut consumer = queue.consume_at_most_once();
    let late = next_delivery(&mut consumer).await;
    assert_eq!(item_text(&late), "late");
    ok(late.requeue()).await;
    let late = next_delivery(&mut consumer).await;
    assert_eq!(ok(late.run(async { 7 })).await, 7);
    ok(late.ack()).await;
    drop((consumer, queue, first));
    wait_remaining(&fixture, &client, 0).await;
}

/// Every blocked producer must resume once there is room.
#[tokio::test]
async fn full_queue_applies_backpressure_to_producers() {
    const LIMIT: usize = 5;
    const PRODUCERS: usize = 4;
    const ITEMS_PER_PRODUCER: usize = 25;
    let fixture = RecipeFixture::new("work-full").await;
    let mut producers = JoinSet::new();
    for producer in 0..PRODUCERS {
        let client = fixture.client().await;
        let queue = DistributedQueue::builder(&client, &fixture.path).max_items(LIMIT as u32);
        let queue = queue.build().unwrap();
        producers.spawn(async move {
            for number in 0..ITEMS_PER_PRODUCER {
                let item = format!("{producer}-{number}");
                // The limit also applies to background puts.
                if producer == 0 {
                    queue.put(item).buffered().await.unwrap();
                } else {
                    queue.put(item).await.unwrap();
                }
            }
            queue.flush().await.unwrap();
        });
    }
    let client = fixture.client().await;
    let queue = queue_at(&client, &fixture.path);
    let is_full = async || queue.len().await.unwrap() as usize >= LIMIT;
    wait_for("a full queue", is_full).await;
    let full = wait_stable("queue length", async || queue.len().await.unwrap()).await as usize;
    // The limit is soft, because separate instances check for room concurrently, and because
    // background puts are sent in batches.
    assert!((LIMIT..2 * LIMIT + PRODUCERS).contains(&full), "{full}");
    let mut consumer = queue.consume();
    let taken = BTreeSet::from_iter(drain(&mut consumer, PRODUCERS * ITEMS_PER_PRODUCER).await);
    assert_eq!(taken.len(), PRODUCERS * ITEMS_PER_PRODUCER);
    with_timeout(producers.join_all()).await;
    drop((consumer, queue));
    wait_remaining(&fixture, &client, 0).await;

    let small = DistributedQueue::builder(&client, &fixture.path).max_items(1);
    let small = small.build().unwrap();
    let error = small.put_all(["1", "2"]).await.unwrap_err();
    assert_kind!(
        error,
        Queue(TooManyItems {
            items: 2,
            limit: 1,
            ..
        })
    );
}

/// When only part of a batch of background puts fits in the queue, that part must be written. There
/// may never be room for the whole batch.
#[tokio::test]
async fn background_puts_make_progress_when_queue_is_partly_full() {
    let (fixture, client) = setup("work-partly-full").await;
    let queue = DistributedQueue::builder(&client, &fixture.path).max_items(4);
    let queue = queue.build().unwrap();
    ok(queue.put("long work")).await;
    let mut consumer = queue.consume();
    let long = next_delivery(&mut consumer).await;
    for number in 0..8 {
        ok(queue.put(number.to_string()).buffered()).await;
    }
    let items = drain(&mut consumer, 8).await;
    assert_eq!(items, ["0", "1", "2", "3", "4", "5", "6", "7"]);
    ok(queue.flush()).await;
    ok(long.ack()).await;
}

/// Background puts share a transaction, but one invalid item must not make the rest of the batch
/// fail.
#[tokio::test]
async fn rejected_background_put_is_reported_without_failing_batch() {
    let (fixture, client) = setup("work-refused").await;
    let queue = DistributedIdQueue::new(&client, &fixture.path).unwrap();
    for number in 0..20 {
        let id = if number == 7 { "no\0name" } else { "name" };
        ok(queue.put(number.to_string(), id).buffered()).await;
    }
    assert_kind!(fails(queue.flush()).await, Request(_));
    // The error is reported only once.
    ok(queue.flush()).await;
    let expected = Vec::from_iter((0..7).chain(8..20).map(|n: i32| n.to_string()));
    assert_eq!(drain(&mut queue.consume(), 19).await, expected);
    let large = vec![0; 2 << 20];
    let error = queue.put(large, "large").buffered().await.unwrap_err();
    assert_kind!(error, TooLarge { .. });
}

#[tokio::test]
async fn remove_by_id_skips_claimed_items() {
    let (fixture, client, other) = setup_pair("work-remove").await;
    let queue = DistributedIdQueue::new(&client, &fixture.path).unwrap();
    for (item, id) in [("1", "a"), ("2", "a"), ("3", "b"), ("4", "a")] {
        ok(queue.put(item, id)).await;
    }
    let first = queue.peek().await.unwrap().unwrap();
    assert_eq!((&*first.data, first.id.as_deref()), (&b"1"[..], Some("a")));
    let mut consumer = queue.consume();
    let held = next_delivery(&mut consumer).await;
    other.sync(&fixture.path).await.unwrap();
    let other_queue = DistributedIdQueue::new(&other, &fixture.path).unwrap();
    assert_eq!(ok(other_queue.remove("a")).await, 2);
    assert_eq!(ok(other_queue.remove("a")).await, 0);
    assert_eq!(ok(other_queue.remove("nobody")).await, 0);
    ok(held.ack()).await;
    assert_eq!(drain(&mut consumer, 1).await, ["3"]);
}

/// An idle consumer must release all claimed items, regardless of how quickly it was consuming
/// before it became idle.
#[tokio::test]
async fn idle_consumer_releases_claims_and_sends_no_requests() {
    let (fixture, proxied, proxy, client) = setup_proxied_pair("work-quiet").await;
    let queue = DistributedQueue::builder(&proxied, &fixture.path).prefetch(16);
    let queue = queue.build().unwrap();
    let items: Vec<_> = (0..300).map(|number| number.to_string()).collect();
    ok(queue.put_all(&items)).await;
    let mut consumer = queue.consume();
    drain(&mut consumer, 100).await;
    stable_request_count(&proxied, &proxy).await;
    // The consumer releases its prefetched claims and makes no new ones.
    wait_claims_released(&client, &fixture.path).await;
    let before = stable_request_count(&proxied, &proxy).await;
    tokio::time::sleep(2 * PREFETCH_IDLE_TIMEOUT).await;
    let after = stable_request_count(&proxied, &proxy).await;
    assert_eq!(after, before, "an idle consumer sent requests");
    assert_eq!(drain(&mut consumer, 200).await, items[100..]);
}

/// Each item must be delivered exactly once, whether the consumers use separate clients or share
/// one.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_consumers_receive_each_item_once() {
    let items: usize = testkit::scaled(300, 1_500);
    let (fixture, client) = setup("work-many").await;
    let queue = queue_at(&client, &fixture.path);
    for number in 0..items {
        ok(queue.put(number.to_string()).buffered()).await;
    }
    ok(queue.flush()).await;
    assert_eq!(queue.len().await.unwrap() as usize, items);
    let (done, mut taken) = tokio::sync::mpsc::unbounded_channel();
    let mut consumers = JoinSet::new();
    for consumer_count in [1, 1, 2] {
        let client = fixture.client().await;
        for _ in 0..consumer_count {
            let queue = queue_at(&client, &fixture.path);
            let done = done.clone();
            consumers.spawn(async move {
                let mut consumer = queue.consume();
                while let Some(delivery) = consumer.next().await {
                    let delivery = delivery.unwrap();
                    let item = item_text(&delivery);
                    delivery.ack().await.unwrap();
                    done.send(item).unwrap();
                }
            });
        }
    }
    let mut seen = BTreeSet::new();
    while seen.len() < items {
        let item = with_timeout(taken.recv()).await.unwrap();
        assert!(seen.insert(item.clone()), "{item} was delivered twice");
    }
    client.sync(&fixture.path).await.unwrap();
    assert!(queue.is_empty().await.unwrap());
    consumers.shutdown().await;
    assert!(taken.try_recv().is_err());
    drop(queue);
    wait_remaining(&fixture, &client, 0).await;
}

#[tokio::test]
async fn stream_ends_and_claims_are_released_when_client_is_closed() {
    let (fixture, other, client) = setup_pair("work-closed").await;
    let queue = queue_at(&client, &fixture.path);
    ok(queue.put("held")).await;
    let mut consumer = queue.consume();
    let held = next_delivery(&mut consumer).await;
    let consume = async {
        while let Some(next) = consumer.next().await {
            assert_kind!(next.unwrap_err(), Closed);
        }
    };
    let close = async {
        tokio::task::yield_now().await;
        ok(client.close()).await;
    };
    tokio::join!(with_timeout(consume), close);
    assert!(with_timeout(held.ack()).await.is_err());
    assert!(with_timeout(queue.put("late")).await.is_err());
    assert!(fails(queue.put("late").buffered()).await.is_closed());
    let queue = queue_at(&other, &fixture.path);
    assert_eq!(drain(&mut queue.consume(), 1).await, ["held"]);
    drop(queue);
    wait_remaining(&fixture, &other, 0).await;
}

#[tokio::test]
async fn recipe_below_a_queue_is_not_an_item() {
    let (fixture, client) = setup("work-nested").await;
    let queue = queue_at(&client, &fixture.path);
    let nested = queue_at(&client, &format!("{}/urgent", fixture.path));
    ok(nested.put("job")).await;
    assert_eq!(ok(queue.len()).await, 0);
    assert!(ok(queue.is_empty()).await);

    // A handle of the wrong kind must not report that the queue has been drained.
    let by_priority = DistributedPriorityQueue::new(&client, &fixture.path).unwrap();
    ok(by_priority.put("job", 1)).await;
    assert_eq!(ok(queue.len()).await, 1);
    assert!(!ok(queue.is_empty()).await);
}
