//! `SimpleDistributedQueue` and `QueueSharder`.

use std::collections::BTreeSet;
use std::time::Duration;

use testkit::proxy::RequestFate;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use zk_client::{Client, OpCode};
use zk_recipes::{DistributedQueue, ErrorKind, QueueSharder, SimpleDistributedQueue};

fn hints(fixture: &RecipeFixture, client: &Client) -> SimpleDistributedQueue {
    SimpleDistributedQueue::new(client, &fixture.path).unwrap()
}

#[tokio::test]
async fn items_are_taken_in_their_order() {
    let fixture = RecipeFixture::new("simple-order").await;
    let client = fixture.client().await;
    let queue = hints(&fixture, &client);
    assert_eq!(queue.poll().await.unwrap(), None);
    assert_eq!(queue.peek().await.unwrap(), None);
    queue.put_all(["a", "b"]).await.unwrap();
    queue.put("c").await.unwrap();
    // What is no item is left alone.
    let stray = format!("{}/stray", fixture.path);
    client.create(&stray, "").await.unwrap();
    assert_eq!(queue.peek().await.unwrap().unwrap().data, "a");
    assert_eq!(queue.peek_many(1).await.unwrap()[0].data, "a");
    assert_eq!(queue.len().await.unwrap(), 4);
    for expected in ["a", "b", "c"] {
        assert_eq!(with_timeout(queue.take()).await.unwrap(), expected);
    }
    assert_eq!(
        queue.take_timeout(Duration::from_millis(20)).await.unwrap(),
        None
    );
    assert_eq!(fixture.children(&client).await, ["stray"]);
}

#[tokio::test]
async fn whoever_waits_gets_the_next_one() {
    let fixture = RecipeFixture::new("simple-wait").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let queue = hints(&fixture, &client);
    let waiting = tokio::spawn({
        let queue = hints(&fixture, &other);
        async move { queue.take().await }
    });
    eventually("a watch on the queue", WAIT_TIMEOUT, async || {
        (fixture.watches().await > 0).then_some(())
    })
    .await;
    queue.put("one").await.unwrap();
    assert_eq!(with_timeout(waiting).await.unwrap().unwrap(), "one");
    other.close().await.unwrap();
    let closed = hints(&fixture, &other).take().await;
    assert!(closed.unwrap_err().is_closed());
}

/// Also those of one instance, and while others put.
#[tokio::test(flavor = "multi_thread")]
async fn many_takers_get_each_item_once() {
    const ITEMS: usize = 200;
    let fixture = RecipeFixture::new("simple-many").await;
    let mut takers = Vec::new();
    for _ in 0..3 {
        let queue = hints(&fixture, &fixture.client().await);
        takers.extend([queue.clone(), queue]);
    }
    let takers = takers.into_iter().map(|queue| {
        tokio::spawn(async move {
            let mut taken = Vec::new();
            // The word ends one taker.
            loop {
                match queue.take().await.unwrap() {
                    item if item == "end" => return taken,
                    item => taken.push(item),
                }
            }
        })
    });
    let takers: Vec<_> = takers.collect();
    let client = fixture.client().await;
    let queue = hints(&fixture, &client);
    for item in 0..ITEMS {
        queue.put(item.to_string()).in_background().await.unwrap();
    }
    queue.flush().await.unwrap();
    queue.put_all(takers.iter().map(|_| "end")).await.unwrap();
    let mut all = Vec::new();
    for taker in takers {
        all.extend(with_timeout(taker).await.unwrap());
    }
    assert_eq!(all.len(), ITEMS);
    let all: BTreeSet<_> = all.into_iter().collect();
    assert_eq!(all.len(), ITEMS, "no item twice");
}

/// An answer that is lost neither puts an item twice nor loses one that was taken.
#[tokio::test]
async fn each_request_may_lose_its_connection() {
    let fixture = RecipeFixture::new("simple-each-request").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let queue = hints(&fixture, &client);
    queue.put("first").await.unwrap();
    assert_eq!(queue.take().await.unwrap(), "first");
    for op in [
        OpCode::MULTI,
        OpCode::GET_DATA,
        OpCode::GET_CHILDREN2,
        OpCode::EXISTS,
    ] {
        for reach in [RequestFate::Withheld, RequestFate::Delivered] {
            let item = format!("{op} {reach:?}");
            proxy.disconnect_at_request(op, 1, reach);
            with_timeout(queue.put(&item).send()).await.unwrap();
            assert_eq!(queue.len().await.unwrap(), 1, "{item}");
            proxy.disconnect_at_request(op, 1, reach);
            assert_eq!(with_timeout(queue.take()).await.unwrap(), item);
            proxy.heal();
            assert_eq!(with_timeout(queue.poll()).await.unwrap(), None);
        }
    }
}

#[tokio::test]
async fn a_take_whose_session_ends_says_which_item_it_was() {
    let fixture = RecipeFixture::new("simple-doubt").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let queue = hints(&fixture, &client);
    queue.put("precious").await.unwrap();
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Delivered);
    proxy.refuse(true);
    let taking = tokio::spawn(async move { queue.take().await });
    eventually("the item is taken", WAIT_TIMEOUT, async || {
        fixture.children(&observer).await.is_empty().then_some(())
    })
    .await;
    fixture.kill_session(&client).await;
    proxy.heal();
    let error = with_timeout(taking).await.unwrap().unwrap_err();
    match error.kind() {
        ErrorKind::TakeOutcomeUnknown { data } => assert_eq!(data, "precious"),
        _ => panic!("{error}"),
    }
}

fn sharder(fixture: &RecipeFixture, client: &Client) -> QueueSharder<DistributedQueue> {
    let sharder = QueueSharder::builder(client, &fixture.path);
    let sharder = sharder.threshold(2).max_queues(3);
    sharder.interval(Duration::from_millis(20)).start().unwrap()
}

#[tokio::test]
async fn a_queue_grows_by_shards_and_is_consumed_as_one() {
    let fixture = RecipeFixture::new("sharder").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let (one, two) = (sharder(&fixture, &client), sharder(&fixture, &other));
    let first = with_timeout(one.queue()).await.unwrap();
    eventually("both know the first shard", WAIT_TIMEOUT, async || {
        (two.queues().len() == one.queues().len()).then_some(())
    })
    .await;
    // Two sharders may each make a first one.
    let begun = one.queues().len();
    assert!(begun <= 2);
    let mut put = BTreeSet::new();
    while one.queues().len() < 3 {
        let item = format!("item {}", put.len());
        let queue = with_timeout(one.queue()).await.unwrap();
        with_timeout(queue.put(&item).send()).await.unwrap();
        put.insert(item);
        // The sharders check the queue sizes on a timer.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    with_timeout(first.put("last").send()).await.unwrap();
    put.insert("last".to_owned());
    let mut consumer = two.consume();
    while !put.is_empty() {
        let delivery = with_timeout(consumer.next()).await.unwrap().unwrap();
        let item = String::from_utf8(delivery.data().to_vec()).unwrap();
        assert!(put.remove(&item), "{item} came twice");
        delivery.ack().await.unwrap();
    }
    assert_eq!(
        fixture.children(&client).await.len(),
        3,
        "there may be no more"
    );
    other.close().await.unwrap();
    while let Some(end) = with_timeout(consumer.next()).await {
        assert!(end.unwrap_err().is_closed());
    }
}
