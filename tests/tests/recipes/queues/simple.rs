//! Tests for `SimpleDistributedQueue` and `QueueSharder`.

use std::collections::BTreeSet;
use std::time::Duration;

use testkit::proxy::RequestFate;
use testkit::wait::with_timeout;
use tests::recipe_fixture::RecipeFixture;
use tests::recipe_support::{
    FATES, assert_kind, next_ok, ok, setup, setup_pair, setup_proxied, setup_proxied_pair, wait_for,
};
use tokio::task::JoinSet;
use zk_client::{Client, OpCode};
use zk_recipes::DistributedQueue;
use zk_recipes::error::QueueError::TakeOutcomeUnknown;
use zk_recipes::queues::{QueueSharder, SimpleDistributedQueue};

fn simple_queue(fixture: &RecipeFixture, client: &Client) -> SimpleDistributedQueue {
    SimpleDistributedQueue::new(client, &fixture.path).unwrap()
}

#[tokio::test]
async fn items_are_taken_in_fifo_order() {
    let (fixture, client) = setup("simple-order").await;
    let queue = simple_queue(&fixture, &client);
    assert_eq!(queue.poll().await.unwrap(), None);
    assert_eq!(queue.peek().await.unwrap(), None);
    queue.put_all(["a", "b"]).await.unwrap();
    queue.put("c").await.unwrap();
    // The queue ignores nodes whose names do not match the item name format.
    let stray = format!("{}/stray", fixture.path);
    client.create(&stray, "").await.unwrap();
    assert_eq!(queue.peek().await.unwrap().unwrap().data, "a");
    assert_eq!(queue.peek_many(1).await.unwrap()[0].data, "a");
    assert_eq!(queue.len().await.unwrap(), 3);
    for expected in ["a", "b", "c"] {
        assert_eq!(ok(queue.take()).await, expected);
    }
    let taken = queue.take_timeout(Duration::from_millis(20)).await;
    assert!(taken.unwrap_err().is_timed_out());
    assert_eq!(fixture.children(&client).await, ["stray"]);
}

#[tokio::test]
async fn take_on_empty_queue_waits_for_next_item() {
    let (fixture, client, other) = setup_pair("simple-wait").await;
    let queue = simple_queue(&fixture, &client);
    let theirs = simple_queue(&fixture, &other);
    let waiting = tokio::spawn(async move { theirs.take().await });
    wait_for("a watch on the queue", async || fixture.watches().await > 0).await;
    queue.put("one").await.unwrap();
    assert_eq!(ok(waiting).await.unwrap(), "one");
    other.close().await.unwrap();
    let closed = simple_queue(&fixture, &other).take().await;
    assert!(closed.unwrap_err().is_closed());
}

/// Six consumers run concurrently with one producer, and each item must be taken exactly once. Each
/// pair of consumers shares a queue instance.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_consumers_take_each_item_once() {
    const ITEMS: usize = 200;
    let fixture = RecipeFixture::new("simple-many").await;
    let mut consumers = Vec::new();
    for _ in 0..3 {
        let queue = simple_queue(&fixture, &fixture.client().await);
        consumers.extend([queue.clone(), queue]);
    }
    let mut tasks = JoinSet::new();
    for queue in consumers {
        tasks.spawn(async move {
            let mut taken = Vec::new();
            // Each "end" item stops one consumer.
            loop {
                match queue.take().await.unwrap() {
                    item if item == "end" => return taken,
                    item => taken.push(item),
                }
            }
        });
    }
    let client = fixture.client().await;
    let queue = simple_queue(&fixture, &client);
    for item in 0..ITEMS {
        queue.put(item.to_string()).buffered().await.unwrap();
    }
    queue.flush().await.unwrap();
    queue.put_all(vec!["end"; tasks.len()]).await.unwrap();
    let all = with_timeout(tasks.join_all()).await.concat();
    assert_eq!(all.len(), ITEMS);
    let all: BTreeSet<_> = all.into_iter().collect();
    assert_eq!(all.len(), ITEMS, "an item was taken twice");
}

/// A lost reply must not duplicate a put or lose a taken item.
#[tokio::test]
async fn put_and_take_apply_once_despite_connection_loss() {
    let (fixture, client, proxy) = setup_proxied("simple-each-request").await;
    let queue = simple_queue(&fixture, &client);
    queue.put("first").await.unwrap();
    assert_eq!(queue.take().await.unwrap(), "first");
    for op in [
        OpCode::MULTI,
        OpCode::GET_DATA,
        OpCode::GET_CHILDREN2,
        OpCode::EXISTS,
    ] {
        for fate in FATES {
            let item = format!("{op} {fate:?}");
            proxy.disconnect_at_request(op, 1, fate);
            ok(queue.put(&item)).await;
            assert_eq!(queue.len().await.unwrap(), 1, "{item}");
            proxy.disconnect_at_request(op, 1, fate);
            assert_eq!(ok(queue.take()).await, item);
            proxy.heal();
            assert_eq!(ok(queue.poll()).await, None);
        }
    }
}

#[tokio::test]
async fn take_error_contains_item_data_if_session_expires() {
    let (fixture, client, proxy, observer) = setup_proxied_pair("simple-doubt").await;
    let queue = simple_queue(&fixture, &client);
    queue.put("precious").await.unwrap();
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Delivered);
    proxy.refuse(true);
    let taking = tokio::spawn(async move { queue.take().await });
    fixture.wait_children(&observer, 0).await;
    fixture.kill_session(&client).await;
    proxy.heal();
    let error = ok(taking).await.unwrap_err();
    assert_kind!(error, Queue(TakeOutcomeUnknown { data, .. }) if data == "precious");
}

fn sharder(fixture: &RecipeFixture, client: &Client) -> QueueSharder<DistributedQueue> {
    let sharder = QueueSharder::builder(client, &fixture.path);
    let sharder = sharder.threshold(2).max_queues(3);
    sharder.interval(Duration::from_millis(20)).start().unwrap()
}

#[tokio::test]
async fn sharder_adds_shards_and_consumes_from_all() {
    let (fixture, client, other) = setup_pair("sharder").await;
    let (one, two) = (sharder(&fixture, &client), sharder(&fixture, &other));
    let first = ok(one.queue()).await;
    let agree = async || two.queues().len() == one.queues().len();
    wait_for("discovery of the first shard by both sharders", agree).await;
    // Both sharders may race to create an initial shard.
    let initial_shards = one.queues().len();
    assert!(initial_shards <= 2);
    let mut pending = BTreeSet::new();
    while one.queues().len() < 3 {
        let item = format!("item {}", pending.len());
        let queue = ok(one.queue()).await;
        ok(queue.put(&item)).await;
        pending.insert(item);
        // The sharders check the queue sizes on a timer.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    ok(first.put("last")).await;
    pending.insert("last".to_owned());
    let mut consumer = two.consume();
    while !pending.is_empty() {
        let delivery = next_ok(consumer.next()).await;
        let item = String::from_utf8(delivery.data().to_vec()).unwrap();
        assert!(pending.remove(&item), "{item} was delivered twice");
        delivery.ack().await.unwrap();
    }
    // The shard count stops at `max_queues`.
    assert_eq!(fixture.children(&client).await.len(), 3);
    other.close().await.unwrap();
    while let Some(end) = with_timeout(consumer.next()).await {
        assert!(end.unwrap_err().is_closed());
    }
}
