//! Tests that no item, result or error is lost when calls are canceled or run concurrently.

use std::pin::{Pin, pin};
use std::time::Duration;

use futures_core::Stream;
use testkit::cancel::{drop_at, drop_points, is_pending};
use testkit::proxy::{Direction, Proxy};
use testkit::wait::with_timeout;
use tests::queue_workload::item_text;
use tests::recipe_fixture::stable_request_count;
use tests::recipe_support::queues::{drain, next_delivery, queue_at};
use tests::recipe_support::{
    anyone, assert_kind, fails, ok, setup, setup_proxied, start_node, wait_request,
};
use tokio::time::timeout;
use zk_client::{Client, ErrorCode, OpCode, Perms};
use zk_recipes::DistributedQueue;
use zk_recipes::error::QueueError::TakeOutcomeUnknown;
use zk_recipes::queues::{DistributedIdQueue, SimpleDistributedQueue};
use zk_recipes::two_phase_commit::TransactionCoordinator;

const SHORT_WAIT: Duration = Duration::from_millis(100);
/// An item id that is not valid in a path, so any `put` that uses it fails.
const BAD_ID: &str = "no\0name";

/// Drops `call` once it has sent a multi request. The proxy holds that request until `heal` is
/// called.
async fn cancel_at_multi<T>(proxy: &Proxy, call: impl Future<Output = T>) {
    let before = proxy.requests().len();
    proxy.stall_at_request(&[OpCode::MULTI]);

    tokio::select! {
        biased;
        _ = call => panic!("the call returned without a reply"),
        () = wait_request(proxy, before, &[OpCode::MULTI]) => {}
    }
}

async fn set_perms(client: &Client, path: &str, perms: Perms) {
    client.set_acl(path, [anyone(perms)]).await.unwrap();
}

#[tokio::test]
async fn put_error_is_not_lost_if_flush_is_cancelled() {
    let (fixture, client) = setup("results-flush").await;
    let queue = DistributedIdQueue::new(&client, &fixture.path).unwrap();
    for point in drop_points(2) {
        queue.put("1", BAD_ID).buffered().await.unwrap();
        let result = match with_timeout(drop_at(queue.flush(), point)).await {
            Some(result) => result,
            None => with_timeout(queue.flush()).await,
        };
        assert!(result.is_err(), "{point:?}");
        ok(queue.flush()).await;
    }
}

#[tokio::test]
async fn put_and_ack_errors_are_not_lost_if_flush_is_cancelled_during_ack() {
    let (fixture, client, proxy) = setup_proxied("results-ack").await;
    let queue = DistributedIdQueue::new(&client, &fixture.path).unwrap();
    for put_fails in [false, true] {
        queue.put("1", "id").await.unwrap();
        let delivery = next_delivery(&mut queue.consume()).await;
        if put_fails {
            queue.put("2", BAD_ID).buffered().await.unwrap();
        } else {
            let item = format!("{}/{}", fixture.path, delivery.node());
            client.delete(item).await.unwrap();
        }
        proxy.stall(Direction::ToServer, true);
        delivery.ack_in_background();
        timeout(SHORT_WAIT, queue.flush()).await.unwrap_err();
        proxy.heal();
        fails(queue.flush()).await;
        ok(queue.flush()).await;
    }
}

#[tokio::test]
async fn put_error_is_reported_by_flush_on_every_clone() {
    let (fixture, client) = setup("results-clones").await;
    let one = DistributedIdQueue::new(&client, &fixture.path).unwrap();
    let two = one.clone();
    one.put("1", BAD_ID).buffered().await.unwrap();
    fails(two.flush()).await;
    fails(one.flush()).await;
    ok(one.flush()).await;

    // Concurrent `flush` calls on one handle both report the error.
    one.put("1", BAD_ID).buffered().await.unwrap();
    let (first, second) = tokio::join!(with_timeout(one.flush()), with_timeout(one.flush()));
    assert!(first.is_err() && second.is_err());

    // A newly cloned handle reports an error only if no other handle has already reported it.
    ok(two.clone().flush()).await;
    let mut errors = client.background_errors();
    one.put("1", BAD_ID).buffered().await.unwrap();
    with_timeout(errors.next()).await.unwrap();
    fails(two.clone().flush()).await;
}

#[tokio::test]
async fn at_most_once_consumer_removes_items_only_on_demand() {
    let (fixture, client, proxy) = setup_proxied("results-no-caller").await;
    let queue = queue_at(&client, &fixture.path);
    let mut consumer = queue.consume_at_most_once();
    for as_stream in [false, true] {
        if as_stream {
            let next = std::future::poll_fn(|cx| Pin::new(&mut consumer).poll_next(cx));
            timeout(SHORT_WAIT, next).await.unwrap_err();
        } else {
            timeout(SHORT_WAIT, consumer.next()).await.unwrap_err();
        }
        queue.put("1").await.unwrap();
        stable_request_count(&client, &proxy).await;
        assert_eq!(queue.len().await.unwrap(), 1, "as stream: {as_stream}");
        assert_eq!(drain(&mut consumer, 1).await, ["1"]);
    }
}

#[tokio::test]
async fn item_is_not_lost_if_next_is_cancelled_while_removing_it() {
    let (fixture, client, proxy) = setup_proxied("results-in-flight").await;
    let queue = queue_at(&client, &fixture.path);
    for then in ["next", "close", "drop"] {
        queue.put_all([then, "second"]).await.unwrap();
        let mut consumer = queue.consume_at_most_once();
        cancel_at_multi(&proxy, consumer.next()).await;
        let mut expected = vec!["second"];
        match then {
            "next" => {
                proxy.heal();
                assert_eq!(item_text(&next_delivery(&mut consumer).await), then);
                assert!(ok(consumer.close()).await.is_empty());
            }
            "close" => {
                timeout(SHORT_WAIT, consumer.close()).await.unwrap_err();
                proxy.heal();
                let left = ok(consumer.close()).await.into_iter();
                let left: Vec<_> = left.map(|item| item_text(&item.unwrap())).collect();
                assert_eq!(left, [then]);
                assert!(with_timeout(consumer.next()).await.is_none());
            }
            _ => {
                drop(consumer);
                proxy.heal();
                expected.push(then);
            }
        }
        let rest = drain(&mut queue.consume_at_most_once(), expected.len()).await;
        assert_eq!(rest, expected);
        assert!(queue.is_empty().await.unwrap());
    }
}

#[tokio::test]
async fn close_error_contains_item_if_removal_outcome_is_unknown() {
    let (fixture, client, proxy) = setup_proxied("results-in-doubt").await;
    let queue = queue_at(&client, &fixture.path);
    queue.put("1").await.unwrap();
    let mut consumer = queue.consume_at_most_once();
    cancel_at_multi(&proxy, consumer.next()).await;
    fixture.kill_session(&client).await;
    proxy.disconnect_all();
    proxy.heal();
    let left = ok(consumer.close()).await;
    let [Err(error)] = &left[..] else {
        panic!("{left:?}");
    };
    assert_kind!(error, Queue(TakeOutcomeUnknown { data, .. }) if data == "1");
}

#[tokio::test]
async fn prefetched_items_are_released_when_consumer_is_closed() {
    let (fixture, client) = setup("results-prefetched").await;
    let queue = DistributedQueue::builder(&client, &fixture.path).prefetch(8);
    let queue = queue.build().unwrap();
    queue.put_all(["item"; 10]).await.unwrap();
    let mut consumer = queue.consume();
    drain(&mut consumer, 4).await;
    assert!(ok(consumer.close()).await.is_empty());
    drain(&mut queue.consume(), 6).await;
    assert!(with_timeout(consumer.next()).await.is_none());
}

#[tokio::test]
async fn at_most_once_requeue_completes_even_if_cancelled() {
    let (fixture, client) = setup("results-requeue").await;
    let queue = DistributedQueue::builder(&client, &fixture.path);
    let queue = queue.redelivery_backoff(Duration::ZERO, Duration::ZERO);
    let queue = queue.build().unwrap();
    let mut consumer = queue.consume_at_most_once();
    queue.put("1").await.unwrap();
    for point in drop_points(3) {
        let delivery = next_delivery(&mut consumer).await;
        assert_eq!(item_text(&delivery), "1");
        if let Some(requeued) = with_timeout(drop_at(delivery.requeue(), point)).await {
            requeued.unwrap();
        }
    }
    assert_eq!(drain(&mut consumer, 1).await, ["1"]);
    assert!(queue.is_empty().await.unwrap());
}

#[tokio::test]
async fn item_is_returned_by_later_call_if_take_is_cancelled() {
    let (fixture, client, proxy) = setup_proxied("results-take").await;
    let queue = SimpleDistributedQueue::new(&client, &fixture.path).unwrap();
    for point in drop_points(5) {
        queue.put_all(["1", "2"]).await.unwrap();
        let first = match with_timeout(drop_at(queue.take(), point)).await {
            Some(first) => first,
            None => with_timeout(queue.clone().take()).await,
        };
        assert_eq!(first.unwrap(), "1", "{point:?}");
        assert_eq!(queue.poll().await.unwrap().unwrap(), "2", "{point:?}");
    }

    queue.put_all(["1", "2"]).await.unwrap();
    cancel_at_multi(&proxy, queue.take()).await;
    proxy.heal();
    assert_eq!(ok(queue.take_cancelled()).await.unwrap(), "1");
    assert_eq!(ok(queue.take_cancelled()).await, None);

    // A clone that is already waiting in `take` receives the item that the canceled call removed.
    let mut cancelled = Box::pin(queue.take());
    cancel_at_multi(&proxy, cancelled.as_mut()).await;
    proxy.heal();
    let clone = queue.clone();
    let cancel = async {
        stable_request_count(&client, &proxy).await;
        drop(cancelled);
    };
    let (taken, ()) = tokio::join!(with_timeout(clone.take()), cancel);
    assert_eq!(taken.unwrap(), "2");
    drop(clone);

    // If the queue handle is dropped before another `take`, the item goes back into the queue.
    queue.put("3").await.unwrap();
    cancel_at_multi(&proxy, queue.take()).await;
    drop(queue);
    proxy.heal();
    let queue = SimpleDistributedQueue::new(&client, &fixture.path).unwrap();
    assert_eq!(ok(queue.take()).await, "3");
}

#[tokio::test]
async fn each_set_data_call_gets_its_own_result() {
    let (fixture, client, proxy) = setup_proxied("results-set-data").await;
    let node = start_node(&client, &fixture.path, "").await;
    set_perms(&client, &fixture.path, Perms::READ | Perms::ADMIN).await;
    let mut rejected = pin!(node.set_data("1"));
    assert!(is_pending(rejected.as_mut()).await);
    stable_request_count(&client, &proxy).await;
    set_perms(&client, &fixture.path, Perms::ALL).await;
    ok(node.set_data("2")).await;
    let error = fails(rejected).await;
    assert_eq!(error.code(), Some(ErrorCode::NO_AUTH));
}

#[tokio::test]
async fn cancelled_set_data_and_close_report_failures_as_background_errors() {
    let (fixture, client) = setup("results-background").await;
    let path = format!("{}/node", fixture.path);
    let node = start_node(&client, &path, "").await;
    set_perms(&client, &path, Perms::READ).await;
    set_perms(&client, &fixture.path, Perms::READ).await;
    let mut errors = client.background_errors();
    let mut expect_error = async || {
        let error = with_timeout(errors.next()).await.unwrap().error;
        let error = error.downcast_ref::<zk_recipes::Error>().unwrap();
        assert_eq!(error.code(), Some(ErrorCode::NO_AUTH));
    };
    for point in drop_points(2).skip(2) {
        let written = with_timeout(drop_at(node.set_data("1"), point)).await;
        assert!(written.is_none());
        expect_error().await;
    }
    assert!(is_pending(pin!(node.close())).await);
    expect_error().await;
}

#[tokio::test]
async fn clones_of_a_coordinator_do_not_fence_each_other() {
    let (fixture, client) = setup("results-coordinator").await;
    let coordinator = TransactionCoordinator::new(&client, &fixture.path).unwrap();
    assert!(coordinator.unfinished().await.unwrap().is_empty());
    let records = format!("{}/transactions", fixture.path);
    client.delete(records).await.unwrap();
    let start = |id| coordinator.begin(id).participant("stock", "").start();
    ok(async { tokio::try_join!(start("1"), start("2"), start("3")) }).await;
}
