//! Tests for work queue errors that retrying cannot fix: oversized replies, restrictive ACLs,
//! conflicting paths, and losing the session or the claim on an item while a request is in flight.

use std::assert_matches;
use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::RequestFate;
use testkit::wait::with_timeout;
use tests::queue_workload::item_text;
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::queues::{CONSUME_MODES, drain, next_delivery, queue_at};
use tests::recipe_support::{
    anyone, assert_kind, assert_message, child_names, create, fails, next_err, next_ok, ok, setup,
    setup_proxied, setup_proxied_pair, wait_disconnected,
};
use tests::server::TestServer;
use zk_client::ErrorKind::ReplyTooLarge;
use zk_client::{ErrorCode, OpCode, Outcome, Perms};
use zk_recipes::DistributedQueue;
use zk_recipes::error::ErrorKind;
use zk_recipes::error::QueueError::TakeOutcomeUnknown;
use zk_recipes::queues::{DistributedIdQueue, QueueSharder, SimpleDistributedQueue};

/// Consuming and peeking fail if the child list exceeds the reply size limit. Operations that do
/// not list the items, such as `put_all` and `len`, must keep working.
#[tokio::test]
async fn fs_r15_consume_and_peek_fail_if_child_list_is_too_large() {
    let (fixture, client) = setup("work-long-list").await;
    let limited = fixture.server.builder(LONG_SESSION);
    let limited = limited.max_request_bytes(4_096).max_reply_bytes(0);
    let limited = limited.connect().await.unwrap();
    let queue = queue_at(&limited, &fixture.path);
    let items: Vec<_> = (0..300).map(|number| number.to_string()).collect();
    for items in items.chunks(20) {
        ok(queue.put_all(items)).await;
    }
    assert_eq!(queue.len().await.unwrap(), 300);
    let mut consumer = queue.consume();
    for error in [next_err(consumer.next()).await, fails(queue.peek()).await] {
        let cause = error.client_error().map(zk_client::Error::kind);
        assert_matches!(cause, Some(ReplyTooLarge { .. }), "{error}");
        assert_message(&error, "max_reply_bytes");
    }
    assert!(with_timeout(consumer.next()).await.is_none());
    // Use a client with a higher limit to remove items until the child list fits within the lower
    // limit.
    let unlimited = queue_at(&client, &fixture.path);
    assert_eq!(drain(&mut unlimited.consume(), 200).await, items[..200]);
    assert_eq!(drain(&mut queue.consume(), 100).await, items[200..]);
}

/// A stale listing would look like contention, and make a sole consumer reorder items.
#[tokio::test]
async fn consumer_syncs_before_listing_the_queue() {
    let (fixture, client, proxy) = setup_proxied("work-sync-first").await;
    let queue = queue_at(&client, &fixture.path);
    ok(queue.put("1")).await;
    let sent = proxy.requests().len();
    assert_eq!(drain(&mut queue.consume(), 1).await, ["1"]);
    let relevant = [OpCode::SYNC, OpCode::GET_CHILDREN, OpCode::GET_CHILDREN2];
    let mut requests = proxy.requests().into_iter().skip(sent);
    let first = requests.find(|op| relevant.contains(op));
    assert_eq!(first, Some(OpCode::SYNC));
}

#[tokio::test]
async fn consumer_continues_after_no_auth_error_on_unreadable_item() {
    let (fixture, client) = setup("work-forbidden").await;
    let create_unreadable = async |name: &str| {
        let node = format!("{}/{name}0000000000", fixture.path);
        ok(client.create(node, "secret").acl([anyone(Perms::WRITE)])).await;
    };
    client.create(&fixture.path, "").await.unwrap();
    create_unreadable("queue-").await;
    let queue = queue_at(&client, &fixture.path);
    for consume in CONSUME_MODES {
        ok(queue.put_all(["1", "2"])).await;
        let mut consumer = consume(&queue);
        let error = next_err(consumer.next()).await;
        assert_eq!(error.code(), Some(ErrorCode::NO_AUTH), "{error}");
        assert_eq!(drain(&mut consumer, 2).await, ["1", "2"]);
    }

    create_unreadable("qn-").await;
    let simple = SimpleDistributedQueue::new(&client, &fixture.path).unwrap();
    ok(simple.put("hint")).await;
    let error = fails(simple.take()).await;
    assert_eq!(error.code(), Some(ErrorCode::NO_AUTH), "{error}");
    assert_eq!(ok(simple.take()).await, "hint");
}

#[tokio::test]
async fn consumer_explains_that_it_cannot_drain_a_queue_that_fills_a_quota() {
    let server = TestServer::start(Options::default().with_lines("enforceQuota=true")).await;
    // ZooKeeper 3.7 added hard quotas.
    if server.kind().is_apache_before([3, 7, 0]) {
        return;
    }
    let client = server.client(LONG_SESSION).await;
    create(&client, "/app", "").await;
    let limits = "count=-1,bytes=-1=;byteHardLimit=-1;countHardLimit=20";
    create(&client, "/zookeeper/quota/app/zookeeper_limits", limits).await;
    let stats = "count=1,bytes=0";
    create(&client, "/zookeeper/quota/app/zookeeper_stats", stats).await;
    let queue = queue_at(&client, "/app/jobs");
    let simple = SimpleDistributedQueue::new(&client, "/app/hints").unwrap();
    create(&client, "/app/hints/qn-0000000000", "hint").await;
    let mut stored = 0;
    while queue.put("job").await.is_ok() {
        stored += 1;
    }

    let error = next_err(queue.consume().next()).await;
    assert_eq!(error.code(), Some(ErrorCode::QUOTA_EXCEEDED), "{error}");
    for part in ["cannot be drained", "lock_path", "max_items"] {
        assert_message(&error, part);
    }
    // A take needs no claim, and goes without its commit marker.
    assert_eq!(ok(simple.take()).await, "hint");

    let advised = DistributedQueue::builder(&client, "/app/jobs").lock_path("/claims");
    drain(&mut advised.build().unwrap().consume(), stored).await;
    assert!(ok(queue.is_empty()).await);
}

/// The claim fits into the quota, but counting the previous consumer's crash does not.
#[tokio::test]
async fn consumer_reports_a_quota_that_keeps_it_from_recovering_an_item() {
    let server = TestServer::start(Options::default().with_lines("enforceQuota=true")).await;
    // ZooKeeper 3.7 added hard quotas.
    if server.kind().is_apache_before([3, 7, 0]) {
        return;
    }
    let client = server.client(LONG_SESSION).await;
    let crashing = server.client(LONG_SESSION).await;
    ok(queue_at(&crashing, "/jobs").put("job")).await;
    let _held = next_delivery(&mut queue_at(&crashing, "/jobs").consume()).await;
    server.kill_session(&crashing).await;
    let limits = "count=-1,bytes=-1=;byteHardLimit=1;countHardLimit=-1";
    create(&client, "/zookeeper/quota/jobs/zookeeper_limits", limits).await;
    let stats = "count=2,bytes=13";
    create(&client, "/zookeeper/quota/jobs/zookeeper_stats", stats).await;
    let error = next_err(queue_at(&client, "/jobs").consume().next()).await;
    assert_eq!(error.code(), Some(ErrorCode::QUOTA_EXCEEDED), "{error}");
}

/// If `put` accepts an item, it must also be possible to requeue and acknowledge that item. Requeue
/// and ack requests are larger than the put request because they repeat the node name.
#[tokio::test]
async fn maximum_size_items_can_be_requeued_and_acked() {
    let (fixture, client) = setup("work-largest").await;
    let queue = DistributedIdQueue::new(&client, &fixture.path).unwrap();
    let error = fails(queue.put("", &"i".repeat(400_000))).await;
    let ErrorKind::TooLarge { limit, .. } = *error.kind() else {
        panic!("{error}");
    };
    let mut consumer = queue.consume();
    for (data, id) in [(0, limit / 7 - 1_000), (limit - 1_000, 1)] {
        let (data, id) = ("d".repeat(data), "i".repeat(id));
        ok(queue.put(data.as_str(), &id)).await;
        ok(next_delivery(&mut consumer).await.requeue()).await;
        let redelivered = next_delivery(&mut consumer).await;
        assert!(redelivered.id() == Some(&*id) && *redelivered.data() == data);
        ok(redelivered.ack()).await;
        assert!(queue.is_empty().await.unwrap());
    }
}

/// The queue, lock and dead-letter paths must all differ. Otherwise an item's node could double as
/// its lock node, or a dead-lettered item could be redelivered to the same consumer forever.
#[tokio::test]
async fn builder_rejects_overlapping_paths_and_invalid_limits() {
    let (_fixture, client) = setup("work-paths").await;
    let builder = || DistributedQueue::builder(&client, "/jobs");
    for builder in [
        builder().lock_path("/jobs"),
        builder().dead_letter_path("/jobs"),
        builder().dead_letter_path("/jobs-locks"),
        builder().lock_path("/jobs/locks"),
        builder().dead_letter_path("/jobs/dead"),
        builder().max_deliveries(0),
        builder().max_deliveries(1).prefetch(1),
        builder().redelivery_backoff(Duration::MAX, Duration::ZERO),
    ] {
        assert_kind!(builder.build().unwrap_err(), InvalidArgument(_));
    }
}

/// The session expires while a request to take an item is in flight. The error must contain the
/// item's data, and the consumer must keep receiving later items.
#[tokio::test]
async fn take_reports_unknown_outcome_if_session_expires() {
    let (fixture, client, proxy, observer) = setup_proxied_pair("work-doubt").await;
    let other_queue = queue_at(&observer, &fixture.path);
    let queue = queue_at(&client, &fixture.path);
    ok(other_queue.put("precious")).await;
    proxy.refuse(true);
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Delivered);
    let mut consumer = queue.consume_at_most_once();
    let waiting = tokio::spawn(async move { (next_err(consumer.next()).await, consumer) });
    fixture.wait_children(&observer, 0).await;
    fixture.kill_session(&client).await;
    proxy.heal();
    let (error, mut consumer) = ok(waiting).await;
    assert_kind!(error, Queue(TakeOutcomeUnknown { data, .. }) if data == "precious");
    ok(other_queue.put("next")).await;
    assert_eq!(drain(&mut consumer, 1).await, ["next"]);
}

/// The ack request is lost, and an operator deletes the consumer's claim (the item's lock node).
/// The item is still queued, so the retried ack must not report success.
#[tokio::test]
async fn retried_ack_fails_if_claim_was_deleted() {
    let (fixture, client, proxy, operator) = setup_proxied_pair("work-no-proof").await;
    let queue = queue_at(&client, &fixture.path);
    ok(queue.put("1")).await;
    let mut consumer = queue.consume();
    let held = next_delivery(&mut consumer).await;
    assert_eq!(item_text(&held), "1");
    proxy.refuse(true);
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Withheld);
    let ack = tokio::spawn(held.ack());
    wait_disconnected(&proxy).await;
    let locks = format!("{}-locks", fixture.path);
    let claims = child_names(&operator, &locks).await;
    let claim = claims.iter().find(|name| name.starts_with("queue-"));
    let claim = format!("{locks}/{}", claim.unwrap());
    operator.delete(claim).await.unwrap();
    proxy.heal();
    let error = ok(ack).await.unwrap_err();
    assert!(error.is_lost(), "{error}");
    assert_eq!(drain(&mut consumer, 1).await, ["1"]);
}

/// Without its marker, nothing shows whether the put has committed, so it must not be retried.
#[tokio::test]
async fn put_has_unknown_outcome_if_its_reply_is_lost_and_its_marker_is_deleted() {
    let (fixture, client, proxy, operator) = setup_proxied_pair("work-no-marker").await;
    let queue = queue_at(&client, &fixture.path);
    ok(queue.put("creates the marker")).await;
    proxy.refuse(true);
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Delivered);
    let delete_marker = async {
        fixture.wait_children(&operator, 2).await;
        let markers = format!("{}-commits", fixture.path);
        let marker = child_names(&operator, &markers).await.remove(0);
        ok(operator.delete(format!("{markers}/{marker}"))).await;
        proxy.heal();
    };
    let (error, ()) = tokio::join!(fails(queue.put("job")), delete_marker);
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    assert_eq!(fixture.children(&operator).await.len(), 2);
}

#[tokio::test]
async fn refused_remove_has_unknown_outcome_only_if_it_has_removed_an_item() {
    let (fixture, client, proxy, operator) = setup_proxied_pair("work-half-removed").await;
    // With a lock path, each item takes one multi.
    create(&client, format!("{}-locks", fixture.path), "").await;
    let queue = DistributedIdQueue::new(&client, &fixture.path).unwrap();
    ok(queue.put("1", "id")).await;
    ok(queue.put("2", "id")).await;
    let deny = proxy.before_request(OpCode::MULTI, 2, async {
        ok(operator.set_acl(&fixture.path, [anyone(Perms::READ)])).await;
    });
    let ((), partial) = tokio::join!(biased; deny, fails(queue.remove("id")));
    assert_eq!(partial.outcome(), Outcome::Unknown, "{partial}");
    let refused = fails(queue.remove("id")).await;
    assert_eq!(refused.outcome(), Outcome::NotDone, "{refused}");
    assert_eq!(ok(queue.len()).await, 1);
}

#[tokio::test]
async fn sharder_rejects_limits_of_zero() {
    let (fixture, client) = setup("work-zero").await;
    let builder = || QueueSharder::<DistributedQueue>::builder(&client, &fixture.path);
    for builder in [
        builder().interval(Duration::ZERO),
        builder().threshold(0),
        builder().max_queues(0),
    ] {
        assert_kind!(builder.start().unwrap_err(), InvalidArgument(_));
    }
}

#[tokio::test]
async fn sharder_does_not_treat_leader_or_lock_nodes_as_shards() {
    let (fixture, client) = setup("work-own-nodes").await;
    let child = |name: &str| format!("{}/{name}", fixture.path);
    for name in ["own/leader", "own/locks"] {
        create(&client, child(name), "").await;
    }
    let sharder = QueueSharder::<DistributedQueue>::builder(&client, &fixture.path)
        .leader_path(child("own/leader"))
        .lock_path(child("own/locks"))
        .interval(Duration::from_millis(20));
    let sharder = sharder.start().unwrap();
    let shard = ok(sharder.queue()).await;
    let shard_path = shard.path().as_str();
    assert!(shard_path.starts_with(&child("queue-")), "{shard_path}");
    ok(shard.put("1")).await;
    let mut consumer = sharder.consume();
    let delivery = next_ok(consumer.next()).await;
    ok(delivery.ack()).await;
    assert_eq!(sharder.queues().len(), 1);
}
