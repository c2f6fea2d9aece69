//! Tests for work queue errors that retrying cannot fix: oversized replies, restrictive ACLs,
//! conflicting paths, and losing the session or the claim on an item while a request is in flight.

use std::time::Duration;

use testkit::proxy::RequestFate;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::queue_workload::item_text;
use tests::recipe_fixture::LONG_SESSION;
use zk_client::{Acl, ErrorCode, Id, OpCode, Perms};
use zk_recipes::{
    DistributedIdQueue, DistributedQueue, ErrorKind, QueueConsumer, QueueError, QueueSharder,
    SimpleDistributedQueue,
};

use crate::queues::basics::{child_names, drain, fixture, next_delivery, next_error};

/// Consuming and peeking fail if the child list exceeds the reply size limit. Operations that do
/// not list the items, such as `put_all` and `len`, must keep working.
#[tokio::test]
async fn fs_r15_consume_and_peek_fail_if_child_list_is_too_large() {
    let fixture = fixture("long-list").await;
    let client = fixture.client().await;
    let limited = fixture.server.builder(LONG_SESSION);
    let limited = limited.max_request_bytes(4_096).max_reply_bytes(0);
    let limited = limited.connect().await.unwrap();
    let queue = DistributedQueue::new(&limited, &fixture.path).unwrap();
    let items: Vec<_> = (0..300).map(|number| number.to_string()).collect();
    for items in items.chunks(20) {
        with_timeout(queue.put_all(items).send()).await.unwrap();
    }
    assert_eq!(queue.len().await.unwrap(), 300);
    let mut consumer = queue.consume();
    for error in [
        next_error(&mut consumer).await,
        with_timeout(queue.peek()).await.unwrap_err(),
    ] {
        let cause = error.client_error().map(zk_client::Error::kind);
        assert!(
            matches!(cause, Some(zk_client::ErrorKind::ReplyTooLarge { .. })),
            "{error}"
        );
        assert!(error.to_string().contains("max_reply_bytes"), "{error}");
    }
    assert!(with_timeout(consumer.next()).await.is_none());
    // Use a client with a higher limit to remove items until the child list fits within the lower
    // limit.
    let unlimited = DistributedQueue::new(&client, &fixture.path).unwrap();
    assert_eq!(drain(&mut unlimited.consume(), 200).await, items[..200]);
    assert_eq!(drain(&mut queue.consume(), 100).await, items[200..]);
}

/// A stale listing would look like contention, and make a sole consumer reorder items.
#[tokio::test]
async fn consumer_syncs_before_listing_the_queue() {
    use zk_client::OpCode;

    let fixture = fixture("sync-first").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    with_timeout(queue.put("1")).await.unwrap();
    let sent = proxy.requests().len();
    assert_eq!(drain(&mut queue.consume(), 1).await, ["1"]);
    let relevant = [OpCode::SYNC, OpCode::GET_CHILDREN, OpCode::GET_CHILDREN2];
    let mut requests = proxy.requests().into_iter().skip(sent);
    assert_eq!(
        requests.find(|op| relevant.contains(op)),
        Some(OpCode::SYNC)
    );
}

#[tokio::test]
async fn consumer_continues_after_no_auth_error_on_unreadable_item() {
    let fixture = fixture("forbidden").await;
    let client = fixture.client().await;
    let create_unreadable = async |name: &str| {
        let acl = vec![Acl {
            perms: Perms::WRITE,
            id: Id::anyone(),
        }];
        let node = format!("{}/{name}0000000000", fixture.path);
        let create = client.create(node, "secret").acl(acl);
        create.await.unwrap();
    };
    client.create(&fixture.path, "").await.unwrap();
    create_unreadable("queue-").await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    for consume in [
        DistributedQueue::consume,
        DistributedQueue::consume_at_most_once,
    ] {
        with_timeout(queue.put_all(["1", "2"]).send())
            .await
            .unwrap();
        let mut consumer = consume(&queue);
        let error = next_error(&mut consumer).await;
        assert_eq!(error.code(), Some(ErrorCode::NO_AUTH), "{error}");
        assert_eq!(drain(&mut consumer, 2).await, ["1", "2"]);
    }

    create_unreadable("qn-").await;
    let simple = SimpleDistributedQueue::new(&client, &fixture.path).unwrap();
    with_timeout(simple.put("hint").send()).await.unwrap();
    let error = with_timeout(simple.take()).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NO_AUTH), "{error}");
    assert_eq!(with_timeout(simple.take()).await.unwrap(), "hint");
}

/// If `put` accepts an item, it must also be possible to requeue and acknowledge that item. Requeue
/// and ack requests are larger than the put request because they repeat the node name.
#[tokio::test]
async fn maximum_size_items_can_be_requeued_and_acked() {
    let fixture = fixture("largest").await;
    let client = fixture.client().await;
    let queue = DistributedIdQueue::new(&client, &fixture.path).unwrap();
    let error = with_timeout(queue.put("", &"i".repeat(400_000)).send()).await;
    let error = error.unwrap_err();
    let ErrorKind::TooLarge { limit, .. } = *error.kind() else {
        panic!("{error}");
    };
    let mut consumer = queue.consume();
    for (data, id) in [(0, limit / 6 - 1_000), (limit - 1_000, 1)] {
        let (data, id) = ("d".repeat(data), "i".repeat(id));
        with_timeout(queue.put(data.as_str(), &id).send())
            .await
            .unwrap();
        with_timeout(next_delivery(&mut consumer).await.requeue())
            .await
            .unwrap();
        let redelivered = next_delivery(&mut consumer).await;
        assert!(redelivered.id() == Some(&*id) && *redelivered.data() == data);
        with_timeout(redelivered.ack()).await.unwrap();
        assert!(queue.is_empty().await.unwrap());
    }
}

/// The queue, lock and dead-letter paths must all differ. Otherwise an item's node could double as
/// its lock node, or a dead-lettered item could be redelivered to the same consumer forever.
#[tokio::test]
async fn builder_rejects_equal_paths_and_invalid_limits() {
    let fixture = fixture("paths").await;
    let client = fixture.client().await;
    let builder = || DistributedQueue::builder(&client, "/jobs");
    for builder in [
        builder().lock_path("/jobs"),
        builder().dead_letter_path("/jobs"),
        builder().dead_letter_path("/jobs-locks"),
        builder().max_deliveries(0),
        builder().redelivery_backoff(Duration::MAX, Duration::ZERO),
    ] {
        let error = builder.build().unwrap_err();
        assert!(
            matches!(error.kind(), ErrorKind::InvalidArgument(_)),
            "{error}"
        );
    }
}

/// The session expires while a request to take an item is in flight. The error must contain the
/// item's data, and the consumer must keep receiving later items.
#[tokio::test]
async fn take_reports_unknown_outcome_if_session_expires() {
    let fixture = fixture("doubt").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let other_queue = DistributedQueue::new(&observer, &fixture.path).unwrap();
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    with_timeout(other_queue.put("precious").send())
        .await
        .unwrap();
    proxy.refuse(true);
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Delivered);
    let mut consumer = queue.consume_at_most_once();
    let waiting = tokio::spawn(async move { (next_error(&mut consumer).await, consumer) });
    eventually("deletion of the item", WAIT_TIMEOUT, async || {
        fixture.children(&observer).await.is_empty().then_some(())
    })
    .await;
    fixture.kill_session(&client).await;
    proxy.heal();
    let (error, mut consumer): (_, QueueConsumer) = with_timeout(waiting).await.unwrap();
    match error.kind() {
        ErrorKind::Queue(QueueError::TakeOutcomeUnknown { data }) => assert_eq!(data, "precious"),
        _ => panic!("{error}"),
    }
    with_timeout(other_queue.put("next").send()).await.unwrap();
    assert_eq!(drain(&mut consumer, 1).await, ["next"]);
}

/// The ack request is lost, and an operator deletes the consumer's claim (the item's lock node).
/// The item is still queued, so the retried ack must not report success.
#[tokio::test]
async fn retried_ack_fails_if_claim_was_deleted() {
    let fixture = fixture("no-proof").await;
    let operator = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    with_timeout(queue.put("1").send()).await.unwrap();
    let mut consumer = queue.consume();
    let held = next_delivery(&mut consumer).await;
    assert_eq!(item_text(&held), "1");
    proxy.refuse(true);
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Withheld);
    let ack = tokio::spawn(held.ack());
    eventually("connection loss", WAIT_TIMEOUT, async || {
        (proxy.open() == 0).then_some(())
    })
    .await;
    let locks = format!("{}-locks", fixture.path);
    let claims = child_names(&operator, &locks).await;
    let claim = claims.iter().find(|name| name.starts_with("queue-"));
    let claim = format!("{locks}/{}", claim.unwrap());
    operator.delete(claim).await.unwrap();
    proxy.heal();
    let error = with_timeout(ack).await.unwrap().unwrap_err();
    assert!(error.is_lost(), "{error}");
    assert_eq!(drain(&mut consumer, 1).await, ["1"]);
}

#[tokio::test]
async fn sharder_does_not_treat_leader_or_lock_nodes_as_shards() {
    let fixture = fixture("own-nodes").await;
    let client = fixture.client().await;
    let child = |name: &str| format!("{}/{name}", fixture.path);
    for name in ["own/leader", "own/locks"] {
        let create = client.create(child(name), "").with_parents();
        create.await.unwrap();
    }
    let sharder = QueueSharder::<DistributedQueue>::builder(&client, &fixture.path)
        .leader_path(child("own/leader"))
        .lock_path(child("own/locks"))
        .interval(Duration::from_millis(20));
    let sharder = sharder.start().unwrap();
    let shard = with_timeout(sharder.queue()).await.unwrap();
    assert!(
        shard.path().as_str().starts_with(&child("queue-")),
        "{}",
        shard.path()
    );
    with_timeout(shard.put("1").send()).await.unwrap();
    let mut consumer = sharder.consume();
    let delivery = with_timeout(consumer.next()).await.unwrap().unwrap();
    with_timeout(delivery.ack()).await.unwrap();
    assert_eq!(sharder.queues().len(), 1);
}
