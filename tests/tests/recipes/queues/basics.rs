//! Work queue tests without network faults: ordering, the delivery lifecycle, concurrent clients
//! and cleanup.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use testkit::wait::{WAIT_TIMEOUT, eventually, wait_stable, with_timeout};
use tests::queue_workload::item_text;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, stable_request_count};
use tests::server::Connect as _;
use tokio::task::JoinSet;
use zk_client::Client;
use zk_recipes::{
    Delivery, DistributedDelayQueue, DistributedIdQueue, DistributedPriorityQueue,
    DistributedQueue, Error, ErrorKind, QueueConsumer, QueueError,
};

/// How long to wait before concluding that no item will arrive.
const SHORT_WAIT: Duration = Duration::from_millis(100);
/// How long a consumer can be idle before it releases the items that it has prefetched.
const PREFETCH_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a fixture whose `path` is the queue path. The queue's auxiliary paths, such as
/// `{path}-locks`, have the same prefix.
pub(crate) async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("work-{test}")).await
}

pub(crate) async fn next_delivery(consumer: &mut QueueConsumer) -> Delivery {
    with_timeout(consumer.next())
        .await
        .expect("the stream should not end")
        .unwrap()
}

/// Returns the consumer's next result, which must be an error.
pub(crate) async fn next_error(consumer: &mut QueueConsumer) -> Error {
    with_timeout(consumer.next())
        .await
        .expect("the stream should not end")
        .unwrap_err()
}

/// Receives and acknowledges `count` items, and returns their text.
pub(crate) async fn drain(consumer: &mut QueueConsumer, count: usize) -> Vec<String> {
    let mut taken = Vec::new();
    for _ in 0..count {
        let delivery = next_delivery(consumer).await;
        taken.push(item_text(&delivery));
        with_timeout(delivery.ack()).await.unwrap();
    }
    taken
}

/// Lists the children of `path` after a sync, so that writes made through other servers are
/// visible.
pub(crate) async fn child_names(client: &Client, path: &str) -> Vec<String> {
    client.sync(path).await.unwrap();
    match client.get_children(path).await {
        Ok(children) => children.names,
        Err(error) if error.is_no_node() => Vec::new(),
        Err(error) => panic!("{error}"),
    }
}

/// Waits until the queue holds exactly `items` items, and all claims, commit markers and watches
/// are gone.
pub(crate) async fn wait_remaining(fixture: &RecipeFixture, client: &Client, items: usize) {
    eventually(
        &format!("{items} items and no claims or watches"),
        WAIT_TIMEOUT,
        async || {
            let locks = format!("{}-locks", fixture.path);
            for name in child_names(client, &locks).await {
                // An expired session leaves an empty node, which a later consumer deletes.
                let is_owner = name.starts_with("owner-");
                if !is_owner
                    || !child_names(client, &format!("{locks}/{name}"))
                        .await
                        .is_empty()
                {
                    return None;
                }
            }
            let is_clean = fixture.watches().await == 0;
            (is_clean && fixture.children(client).await.len() == items).then_some(())
        },
    )
    .await;
}

/// This test uses a multi-threaded runtime so that the replies to a consumer's claim requests can
/// be processed in any order.
#[tokio::test(flavor = "multi_thread")]
async fn each_queue_type_delivers_in_expected_order() {
    let fixture = fixture("order").await;
    let client = fixture.client().await;
    let path = |kind: &str| format!("{}/{kind}", fixture.path);

    let plain = DistributedQueue::new(&client, path("plain")).unwrap();
    for item in ["1", "2"] {
        with_timeout(plain.put(item).send()).await.unwrap();
    }
    with_timeout(plain.put_all(["3", "4"]).send())
        .await
        .unwrap();
    assert_eq!(plain.len().await.unwrap(), 4);
    assert_eq!(drain(&mut plain.consume(), 4).await, ["1", "2", "3", "4"]);
    assert!(plain.is_empty().await.unwrap());

    let priority_queue = DistributedPriorityQueue::new(&client, path("priority")).unwrap();
    for (item, priority) in [
        ("e", i32::MAX),
        ("c", 5),
        ("a", i32::MIN),
        ("b", -1),
        ("d", 5),
    ] {
        with_timeout(priority_queue.put(item, priority).send())
            .await
            .unwrap();
    }
    let mut consumer = priority_queue.consume();
    for (item, priority) in [
        ("a", i32::MIN),
        ("b", -1),
        ("c", 5),
        ("d", 5),
        ("e", i32::MAX),
    ] {
        let delivery = next_delivery(&mut consumer).await;
        assert_eq!(
            (item_text(&delivery).as_str(), delivery.priority()),
            (item, Some(priority))
        );
        with_timeout(delivery.ack()).await.unwrap();
    }

    let delay_queue = DistributedDelayQueue::new(&client, path("delay")).unwrap();
    with_timeout(delay_queue.put("second", Duration::ZERO).send())
        .await
        .unwrap();
    let due = SystemTime::now() + Duration::from_millis(400);
    with_timeout(delay_queue.put_at("third", due).send())
        .await
        .unwrap();
    let past = SystemTime::UNIX_EPOCH + Duration::from_secs(1);
    with_timeout(delay_queue.put_at("first", past).send())
        .await
        .unwrap();
    assert_eq!(
        drain(&mut delay_queue.consume(), 3).await,
        ["first", "second", "third"]
    );
    assert!(
        SystemTime::now() >= due,
        "item was delivered before it was due"
    );

    let id_queue = DistributedIdQueue::new(&client, path("id")).unwrap();
    for (item, id) in [("1", "z"), ("2", "a"), ("3", "m/n|o")] {
        with_timeout(id_queue.put(item, id).send()).await.unwrap();
    }
    let mut consumer = id_queue.consume();
    for (item, id) in [("1", "z"), ("2", "a"), ("3", "m_n_o")] {
        let delivery = next_delivery(&mut consumer).await;
        assert_eq!(
            (item_text(&delivery).as_str(), delivery.id()),
            (item, Some(id))
        );
        with_timeout(delivery.ack()).await.unwrap();
    }
}

#[tokio::test]
async fn higher_priority_item_overtakes_queued_items() {
    let fixture = fixture("urgent").await;
    let client = fixture.client().await;
    let queue = DistributedPriorityQueue::new(&client, &fixture.path).unwrap();
    for number in 0..10 {
        with_timeout(queue.put(number.to_string(), 10).send())
            .await
            .unwrap();
    }
    let mut consumer = queue.consume();
    let slow = next_delivery(&mut consumer).await;
    with_timeout(queue.put("fire", 1).send()).await.unwrap();
    assert_eq!(item_text(&next_delivery(&mut consumer).await), "fire");
    with_timeout(slow.ack()).await.unwrap();
}

#[tokio::test]
async fn items_can_be_acked_out_of_order() {
    let fixture = fixture("any-order").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    with_timeout(queue.put_all(["1", "2", "3", "4"]).send())
        .await
        .unwrap();
    let mut consumer = queue.consume();
    let mut held = Vec::new();
    for _ in 0..4 {
        held.push(next_delivery(&mut consumer).await);
    }
    let [one, two, three, four] = <[_; 4]>::try_from(held).unwrap();
    with_timeout(three.ack()).await.unwrap();
    with_timeout(one.ack()).await.unwrap();
    assert_eq!(queue.len().await.unwrap(), 2);
    // Unacknowledged items are not delivered to another consumer.
    let other_queue = DistributedQueue::new(&other, &fixture.path).unwrap();
    let mut other = other_queue.consume();
    assert!(
        tokio::time::timeout(SHORT_WAIT, other.next())
            .await
            .is_err()
    );
    with_timeout(four.ack()).await.unwrap();
    drop(two);
    drop(consumer);
    assert_eq!(drain(&mut other, 1).await, ["2"]);
    drop(other);
    drop((queue, other_queue));
    wait_remaining(&fixture, &client, 0).await;
}

/// `flush` waits for all background acks and reports any that failed.
#[tokio::test]
async fn flush_waits_for_background_acks_and_reports_failures() {
    let fixture = fixture("background-ack").await;
    let client = fixture.client().await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    queue
        .put_all((0..300).map(|item| item.to_string()))
        .await
        .unwrap();
    let mut consumer = queue.consume();
    for item in 0..300 {
        let delivery = next_delivery(&mut consumer).await;
        assert_eq!(item_text(&delivery), item.to_string());
        with_timeout(delivery.ack_in_background()).await.unwrap();
    }
    with_timeout(queue.flush()).await.unwrap();
    assert!(queue.is_empty().await.unwrap());
    queue.put("another").await.unwrap();
    let delivery = next_delivery(&mut consumer).await;
    // An operator deletes the item before it is acknowledged.
    let node = format!("{}/{}", fixture.path, delivery.node());
    client.delete(&node).await.unwrap();
    delivery.ack_in_background().await.unwrap();
    assert!(with_timeout(queue.flush()).await.unwrap_err().is_lost());
    with_timeout(queue.flush()).await.unwrap();
}

/// Dropping a `Delivery` returns the item to its original position in the queue. The item is then
/// redelivered before any later unclaimed items.
#[tokio::test]
async fn dropped_delivery_is_redelivered() {
    let fixture = fixture("dropped").await;
    let client = fixture.client().await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    with_timeout(queue.put_all(["1", "2"]).send())
        .await
        .unwrap();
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
        with_timeout(delivery.ack()).await.unwrap();
    }
    // A delivery that outlives its consumer is also released on drop.
    with_timeout(queue.put("3").send()).await.unwrap();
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
    let fixture = fixture("requeue").await;
    let client = fixture.client().await;
    let path = |kind: &str| format!("{}/{kind}", fixture.path);
    let requeue_repeatedly = async |mut consumer: QueueConsumer, times: usize| {
        let mut first = None;
        for _ in 0..times {
            let delivery = next_delivery(&mut consumer).await;
            let node = delivery.node();
            let attributes = (
                node.split_at(node.len() - 10).0.to_owned(),
                delivery.id().map(str::to_owned),
                delivery.priority(),
                delivery.due(),
                item_text(&delivery),
            );
            assert_eq!(*first.get_or_insert_with(|| attributes.clone()), attributes);
            with_timeout(delivery.requeue()).await.unwrap();
        }
        first.unwrap()
    };
    let plain = DistributedQueue::builder(&client, path("plain"))
        .redelivery_backoff(Duration::ZERO, Duration::ZERO)
        .build()
        .unwrap();
    with_timeout(plain.put("x").send()).await.unwrap();
    assert_eq!(requeue_repeatedly(plain.consume(), 20).await.0, "queue-");
    let id_queue = DistributedIdQueue::builder(&client, path("id"))
        .redelivery_backoff(Duration::ZERO, Duration::ZERO)
        .build()
        .unwrap();
    with_timeout(id_queue.put("x", "7").send()).await.unwrap();
    assert_eq!(
        requeue_repeatedly(id_queue.consume(), testkit::scaled(20, 1000))
            .await
            .1
            .as_deref(),
        Some("7")
    );
    let priority_queue = DistributedPriorityQueue::builder(&client, path("priority"))
        .redelivery_backoff(Duration::ZERO, Duration::ZERO)
        .build()
        .unwrap();
    with_timeout(priority_queue.put("x", -7).send())
        .await
        .unwrap();
    assert_eq!(
        requeue_repeatedly(priority_queue.consume(), 20).await.2,
        Some(-7)
    );
    let delay_queue = DistributedDelayQueue::builder(&client, path("delay"))
        .redelivery_backoff(Duration::ZERO, Duration::ZERO)
        .build()
        .unwrap();
    let due = SystemTime::UNIX_EPOCH + Duration::from_millis(1_700_000_000_123);
    with_timeout(delay_queue.put_at("x", due).send())
        .await
        .unwrap();
    assert_eq!(
        requeue_repeatedly(delay_queue.consume(), 20).await.3,
        Some(due)
    );
}

#[tokio::test]
async fn requeued_item_moves_to_back_of_queue() {
    let fixture = fixture("behind").await;
    let client = fixture.client().await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    with_timeout(queue.put_all(["1", "2", "3"]).send())
        .await
        .unwrap();
    let mut consumer = queue.consume();
    with_timeout(next_delivery(&mut consumer).await.requeue())
        .await
        .unwrap();
    assert_eq!(drain(&mut consumer, 3).await, ["2", "3", "1"]);
}

/// Dead-lettered items move to a separate queue and keep their id.
#[tokio::test]
async fn dead_lettered_item_can_be_consumed_from_dead_letter_queue() {
    let fixture = fixture("aside").await;
    let client = fixture.client().await;
    let queue = DistributedIdQueue::new(&client, &fixture.path).unwrap();
    with_timeout(queue.put("bad", "7").send()).await.unwrap();
    let mut consumer = queue.consume();
    with_timeout(next_delivery(&mut consumer).await.dead_letter())
        .await
        .unwrap();
    assert!(queue.is_empty().await.unwrap());
    let dead_letters = DistributedIdQueue::new(&client, format!("{}-aside", fixture.path)).unwrap();
    let seen = dead_letters.peek_many(2).await.unwrap();
    assert_eq!(seen.len(), 1);
    assert_eq!(
        (&*seen[0].data, seen[0].id.as_deref()),
        (&b"bad"[..], Some("7"))
    );
    let delivery = next_delivery(&mut dead_letters.consume()).await;
    assert_eq!(
        (item_text(&delivery).as_str(), delivery.id()),
        ("bad", Some("7"))
    );
    with_timeout(delivery.ack()).await.unwrap();
}

/// The consumer must move a malformed item to the dead-letter queue and report an error. It must
/// ignore nodes whose names do not match the item name format.
#[tokio::test]
async fn malformed_item_does_not_block_queue() {
    let fixture = fixture("unreadable").await;
    let client = fixture.client().await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    let (bad, stray) = (
        format!("{}/queue-0", fixture.path),
        format!("{}/README", fixture.path),
    );
    for consume in [
        DistributedQueue::consume,
        DistributedQueue::consume_at_most_once,
    ] {
        client
            .create(&bad, "plain text")
            .with_parents()
            .await
            .unwrap();
        client.create(&stray, "").await.unwrap();
        with_timeout(queue.put("good").send()).await.unwrap();
        let mut consumer = consume(&queue);
        let error = next_error(&mut consumer).await;
        let ErrorKind::Queue(QueueError::InvalidItem { node, .. }) = error.kind() else {
            panic!("{error}");
        };
        assert_eq!(node, "queue-0");
        assert_eq!(drain(&mut consumer, 1).await, ["good"]);
        assert_eq!(fixture.children(&client).await, ["README"]);
        let dead_letters = format!("{}-aside", fixture.path);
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
    let fixture = fixture("several").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    let node = format!("{}/queue-0000000000", fixture.path);
    client
        .create(&node, THREE_ITEM_NODE)
        .with_parents()
        .await
        .unwrap();
    for (count, expected) in [(0, &[][..]), (2, &["x", "y"]), (9, &["x", "y", "z"])] {
        let seen = queue.peek_many(count).await.unwrap();
        let seen: Vec<_> = seen.into_iter().map(|item| item.data).collect();
        assert_eq!(seen, expected);
    }
    let mut consumer = queue.consume();
    let (x, y, z) = (
        next_delivery(&mut consumer).await,
        next_delivery(&mut consumer).await,
        next_delivery(&mut consumer).await,
    );
    assert_eq!([&x, &y, &z].map(item_text), ["x", "y", "z"]);
    with_timeout(y.ack()).await.unwrap();
    // Requeuing one of the items moves it to a separate node.
    with_timeout(x.requeue()).await.unwrap();
    assert_eq!(fixture.children(&client).await.len(), 2);
    // The consumer crashes while it holds the last item.
    fixture.kill_session(&client).await;
    let other_queue = DistributedQueue::new(&other, &fixture.path).unwrap();
    let mut consumer = other_queue.consume();
    let mut rest = drain(&mut consumer, 2).await;
    rest.sort();
    assert_eq!(rest, ["x", "z"]);
    assert!(with_timeout(z.ack()).await.unwrap_err().is_lost());
    assert!(other_queue.is_empty().await.unwrap());
}

/// At-most-once delivery may lose items in a crash, but not when the caller pauses or stops
/// consuming.
#[tokio::test]
async fn at_most_once_consumer_loses_no_items_when_idle_or_dropped() {
    let fixture = fixture("at-most-once").await;
    let client = fixture.client().await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    let node = format!("{}/queue-0000000000", fixture.path);
    client
        .create(&node, THREE_ITEM_NODE)
        .with_parents()
        .await
        .unwrap();
    let mut consumer = queue.consume_at_most_once();
    let first = next_delivery(&mut consumer).await;
    assert_eq!(item_text(&first), "x");
    assert!(first.watcher().is_none());
    assert!(
        queue.is_empty().await.unwrap(),
        "the item should be deleted before it is delivered"
    );
    // Sleep past the point where prefetched claims are released.
    tokio::time::sleep(2 * PREFETCH_IDLE_TIMEOUT).await;
    assert_eq!(drain(&mut consumer, 1).await, ["y"]);
    assert_eq!(drain(&mut consumer, 1).await, ["z"]);
    // The next item arrives after this call has been canceled.
    assert!(
        tokio::time::timeout(SHORT_WAIT, consumer.next())
            .await
            .is_err()
    );
    with_timeout(queue.put("late").send()).await.unwrap();
    drop(consumer);
    let mut consumer = queue.consume_at_most_once();
    let late = next_delivery(&mut consumer).await;
    assert_eq!(item_text(&late), "late");
    with_timeout(late.requeue()).await.unwrap();
    let late = next_delivery(&mut consumer).await;
    assert_eq!(with_timeout(late.run(async { 7 })).await.unwrap(), 7);
    with_timeout(late.ack()).await.unwrap();
    drop((consumer, queue, first));
    wait_remaining(&fixture, &client, 0).await;
}

/// Every blocked producer must resume once there is room.
#[tokio::test]
async fn full_queue_applies_backpressure_to_producers() {
    const LIMIT: usize = 5;
    const PRODUCERS: usize = 4;
    const ITEMS_PER_PRODUCER: usize = 25;
    let fixture = fixture("full").await;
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
                    queue.put(item).in_background().await.unwrap();
                } else {
                    queue.put(item).await.unwrap();
                }
            }
            queue.flush().await.unwrap();
        });
    }
    let client = fixture.client().await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    eventually("a full queue", WAIT_TIMEOUT, async || {
        (queue.len().await.unwrap() as usize >= LIMIT).then_some(())
    })
    .await;
    let full = wait_stable("queue length", async || queue.len().await.unwrap()).await as usize;
    // The limit is soft, because separate instances check for room concurrently, and because
    // background puts are sent in batches.
    assert!(
        (LIMIT..2 * LIMIT + PRODUCERS).contains(&full),
        "{full} items"
    );
    let mut consumer = queue.consume();
    let taken: BTreeSet<_> = drain(&mut consumer, PRODUCERS * ITEMS_PER_PRODUCER)
        .await
        .into_iter()
        .collect();
    assert_eq!(taken.len(), PRODUCERS * ITEMS_PER_PRODUCER);
    while let Some(done) = with_timeout(producers.join_next()).await {
        done.unwrap();
    }
    drop((consumer, queue));
    wait_remaining(&fixture, &client, 0).await;

    let small = DistributedQueue::builder(&client, &fixture.path)
        .max_items(1)
        .build()
        .unwrap();
    let error = small.put_all(["1", "2"]).await.unwrap_err();
    assert!(
        matches!(
            error.kind(),
            ErrorKind::Queue(QueueError::TooManyItems { items: 2, limit: 1 })
        ),
        "{error}"
    );
}

/// When only part of a batch of background puts fits in the queue, that part must be written. There
/// may never be room for the whole batch.
#[tokio::test]
async fn background_puts_make_progress_when_queue_is_partly_full() {
    let fixture = fixture("full-background").await;
    let client = fixture.client().await;
    let queue = DistributedQueue::builder(&client, &fixture.path)
        .max_items(4)
        .build()
        .unwrap();
    with_timeout(queue.put("long work").send()).await.unwrap();
    let mut consumer = queue.consume();
    let long = next_delivery(&mut consumer).await;
    for number in 0..8 {
        with_timeout(queue.put(number.to_string()).in_background())
            .await
            .unwrap();
    }
    assert_eq!(
        drain(&mut consumer, 8).await,
        ["0", "1", "2", "3", "4", "5", "6", "7"]
    );
    with_timeout(queue.flush()).await.unwrap();
    with_timeout(long.ack()).await.unwrap();
}

/// Background puts share a transaction, but one invalid item must not make the rest of the batch
/// fail.
#[tokio::test]
async fn rejected_background_put_is_reported_without_failing_batch() {
    let fixture = fixture("refused").await;
    let client = fixture.client().await;
    let queue = DistributedIdQueue::new(&client, &fixture.path).unwrap();
    for number in 0..20 {
        let id = if number == 7 { "no\0name" } else { "name" };
        with_timeout(queue.put(number.to_string(), id).in_background())
            .await
            .unwrap();
    }
    let error = with_timeout(queue.flush()).await.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Request(_)), "{error}");
    with_timeout(queue.flush())
        .await
        .expect("the error should be reported only once");
    let expected: Vec<_> = (0..20)
        .filter(|n| *n != 7)
        .map(|n: i32| n.to_string())
        .collect();
    assert_eq!(drain(&mut queue.consume(), 19).await, expected);
    let large = vec![0; 2 << 20];
    let error = queue.put(large, "large").in_background().await.unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::TooLarge { .. }),
        "{error}"
    );
}

#[tokio::test]
async fn remove_by_id_skips_claimed_items() {
    let fixture = fixture("remove").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let queue = DistributedIdQueue::new(&client, &fixture.path).unwrap();
    for (item, id) in [("1", "a"), ("2", "a"), ("3", "b"), ("4", "a")] {
        with_timeout(queue.put(item, id).send()).await.unwrap();
    }
    let first = queue.peek().await.unwrap().unwrap();
    assert_eq!((&*first.data, first.id.as_deref()), (&b"1"[..], Some("a")));
    let mut consumer = queue.consume();
    let held = next_delivery(&mut consumer).await;
    let other_queue = DistributedIdQueue::new(&other, &fixture.path).unwrap();
    assert_eq!(with_timeout(other_queue.remove("a")).await.unwrap(), 2);
    assert_eq!(with_timeout(other_queue.remove("a")).await.unwrap(), 0);
    assert_eq!(with_timeout(other_queue.remove("nobody")).await.unwrap(), 0);
    with_timeout(held.ack()).await.unwrap();
    assert_eq!(drain(&mut consumer, 1).await, ["3"]);
}

/// An idle consumer must release all claimed items, regardless of how quickly it was consuming
/// before it became idle.
#[tokio::test]
async fn idle_consumer_releases_claims_and_sends_no_requests() {
    let fixture = fixture("quiet").await;
    let client = fixture.client().await;
    let proxy = fixture.server.proxy();
    let proxied = proxy.client(LONG_SESSION).await;
    let queue = DistributedQueue::builder(&proxied, &fixture.path)
        .prefetch(16)
        .build()
        .unwrap();
    let items: Vec<_> = (0..300).map(|number| number.to_string()).collect();
    with_timeout(queue.put_all(&items).send()).await.unwrap();
    let mut consumer = queue.consume();
    drain(&mut consumer, 100).await;
    stable_request_count(&proxied, &proxy).await;
    // The consumer releases its prefetched claims and makes no new ones.
    let claims = format!("{}-locks", fixture.path);
    eventually("release of all claims", WAIT_TIMEOUT, async || {
        let claims = child_names(&client, &claims).await;
        claims
            .iter()
            .all(|name| name.starts_with("receipt"))
            .then_some(())
    })
    .await;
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
    let fixture = fixture("many").await;
    let client = fixture.client().await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    for number in 0..items {
        with_timeout(queue.put(number.to_string()).in_background())
            .await
            .unwrap();
    }
    with_timeout(queue.flush()).await.unwrap();
    assert_eq!(queue.len().await.unwrap() as usize, items);
    let (done, mut taken) = tokio::sync::mpsc::unbounded_channel();
    let mut consumers = JoinSet::new();
    for consumer_count in [1, 1, 2] {
        let client = fixture.client().await;
        for _ in 0..consumer_count {
            let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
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
    let fixture = fixture("closed").await;
    let other = fixture.client().await;
    let client = fixture.client().await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    with_timeout(queue.put("held").send()).await.unwrap();
    let mut consumer = queue.consume();
    let held = next_delivery(&mut consumer).await;
    let (ended, closed) = tokio::join!(
        with_timeout(async {
            while let Some(next) = consumer.next().await {
                let error = next.unwrap_err();
                assert!(matches!(error.kind(), ErrorKind::Closed), "{error}");
            }
        }),
        async {
            tokio::task::yield_now().await;
            with_timeout(client.close()).await
        }
    );
    closed.unwrap();
    let () = ended;
    assert!(with_timeout(held.ack()).await.is_err());
    assert!(with_timeout(queue.put("late").send()).await.is_err());
    let error = with_timeout(queue.put("late").in_background()).await;
    assert!(error.unwrap_err().is_closed());
    let queue = DistributedQueue::new(&other, &fixture.path).unwrap();
    assert_eq!(drain(&mut queue.consume(), 1).await, ["held"]);
    drop(queue);
    wait_remaining(&fixture, &other, 0).await;
}
