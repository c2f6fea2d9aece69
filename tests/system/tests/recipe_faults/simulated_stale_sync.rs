//! Tests of the no-op commit that recipes use because a sync can be stale on Apache ZooKeeper.
//!
//! [`RequestFate::Deferred`] hides a lost write from reads until the client's next write. The tests
//! of other clients' writes need a lagging member, and are in the `ensemble` target.

use std::collections::BTreeMap;
use std::time::Duration;

use testkit::proxy::{HEARTBEAT, Proxy, RequestFate};
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::queues::{next_delivery, queue_at};
use tests::recipe_support::{
    TICK, anyone, assert_kind, assert_times_out, child_names, create, fails, ok, simulate,
    start_outage, unreadable, wait_disconnected,
};
use tests::server::Connect as _;
use tokio::time::{sleep, timeout};
use zk_client::{Client, CreateMode, ErrorCode, OpCode, Perms, zpath};
use zk_recipes::atomic::{DistributedAtomicLong, DistributedAtomicValue};
use zk_recipes::cache::CuratorCache;
use zk_recipes::config::Configuration;
use zk_recipes::discovery::ServiceDiscovery;
use zk_recipes::nodes::PersistentNode;
use zk_recipes::shared::SharedValue;
use zk_recipes::{DistributedBarrier, InterProcessMutex, LeaderLatch};

const PATH: &str = "/recipe";
/// Long enough for a reconnect and the cleanup after it, and too short for a heartbeat to be due.
const SETTLE: Duration = Duration::from_secs(2);

async fn start() -> (Client, Proxy) {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    (client, proxy)
}

/// Lets background work finish, and then makes any deferred write visible.
async fn settle(client: &Client) {
    sleep(SETTLE).await;
    create(client, "/unrelated", "").await;
}

/// Makes the next create deferred, and keeps the client disconnected after it.
fn defer_create_and_disconnect(proxy: &Proxy) {
    proxy.disconnect_at_request(OpCode::CREATE2, 1, RequestFate::Deferred);
    proxy.refuse(true);
}

/// Returns the number of no-op commits that `call` sends.
async fn count_commits(proxy: &Proxy, call: impl Future) -> usize {
    proxy.clear_requests();
    call.await;
    proxy.request_count(HEARTBEAT)
}

#[tokio::test(start_paused = true)]
async fn put_is_applied_once() {
    let (client, proxy) = start().await;
    let queue = queue_at(&client, PATH);
    ok(queue.put("first")).await;
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Deferred);
    proxy.disconnect_after_reply(OpCode::EXISTS);
    ok(queue.put("second")).await;
    assert_eq!(ok(queue.len()).await, 2);
}

#[tokio::test(start_paused = true)]
async fn increment_is_applied_once() {
    let (client, proxy) = start().await;
    let counter = DistributedAtomicLong::new(&client, PATH).unwrap();
    ok(counter.set(1)).await;
    ok(counter.increment()).await;
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Deferred);
    assert_eq!(ok(counter.increment()).await, 3);
    assert_eq!(ok(counter.get()).await, 3);
}

#[tokio::test(start_paused = true)]
async fn protected_create_makes_one_node() {
    let (client, proxy) = start().await;
    create(&client, PATH, "").await;
    proxy.disconnect_at_request(OpCode::CREATE2, 1, RequestFate::Deferred);
    let node = client.create(format!("{PATH}/node-"), "");
    ok(node.mode(CreateMode::EphemeralSequential).protected()).await;
    assert_eq!(child_names(&client, PATH).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn canceled_acquire_leaves_no_node() {
    let (client, proxy) = start().await;
    create(&client, PATH, "").await;
    let mutex = InterProcessMutex::new(&client, PATH).unwrap();
    defer_create_and_disconnect(&proxy);
    assert!(timeout(TICK, mutex.acquire()).await.is_err());
    proxy.heal();
    settle(&client).await;
    assert_eq!(child_names(&client, PATH).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn consumer_recognizes_its_claim() {
    let (client, proxy) = start().await;
    let queue = queue_at(&client, PATH);
    ok(queue.put("job")).await;
    create(&client, format!("{PATH}-locks/unrelated"), "").await;
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Deferred);
    let delivery = next_delivery(&mut queue.consume()).await;
    assert_eq!(delivery.attempt(), 1);
}

#[tokio::test(start_paused = true)]
async fn ack_reports_that_it_was_applied() {
    let (client, proxy) = start().await;
    let queue = queue_at(&client, PATH);
    ok(queue.put("job")).await;
    let mut consumer = queue.consume();
    let delivery = next_delivery(&mut consumer).await;
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Deferred);
    ok(delivery.ack()).await;
    assert_eq!(ok(queue.len()).await, 0);
}

#[tokio::test(start_paused = true)]
async fn closed_persistent_node_is_deleted() {
    for is_ephemeral in [true, false] {
        let (client, proxy) = start().await;
        defer_create_and_disconnect(&proxy);
        let mut builder = PersistentNode::builder(&client, PATH);
        if !is_ephemeral {
            builder = builder.persistent();
        }
        let node = builder.start().unwrap();
        wait_disconnected(&proxy).await;
        proxy.heal();
        ok(node.close()).await;
        settle(&client).await;
        assert_eq!(ok(client.exists(PATH)).await, None, "{is_ephemeral}");
    }
}

#[tokio::test(start_paused = true)]
async fn commit_needs_no_permission_and_ignores_chroot() {
    let (client, proxy) = start().await;
    create(&client, "/app", "").await;
    for path in ["/", "/zookeeper/config"] {
        // The root rejects a check. So does the configuration, if this client may change its ACL.
        match client.set_acl(path, [anyone(Perms::ADMIN)]).await {
            Err(error) => assert!(error.is_no_auth() && path != "/", "{error}"),
            Ok(_) => assert!(fails(client.get_data(path)).await.is_no_auth()),
        }
    }
    let connector = proxy.clone();
    let builder = Client::builder("simulated/app")
        .unwrap()
        .connector(move |_| {
            let proxy = connector.clone();
            async move { Ok(proxy.connect().await) }
        });
    let client = ok(builder.connect()).await;
    let barrier = DistributedBarrier::new(&client, PATH).unwrap();
    assert_eq!(count_commits(&proxy, ok(barrier.wait())).await, 1);
    ok(barrier.set()).await;
    assert_times_out(barrier.wait_timeout(Duration::ZERO)).await;
}

#[tokio::test(start_paused = true)]
async fn commit_is_retried_after_lost_reply() {
    let (client, proxy) = start().await;
    proxy.disconnect_at_request(HEARTBEAT, 1, RequestFate::Delivered);
    let delete = ok(client.delete(PATH).idempotent());
    assert_eq!(count_commits(&proxy, delete).await, 2);
}

#[tokio::test(start_paused = true)]
async fn refused_commit_gives_no_negative_result() {
    let (client, proxy) = start().await;
    let value = SharedValue::new(&client, "/value", "").unwrap();
    let previous = ok(value.get()).await;
    ok(client.delete("/value")).await;
    proxy.reject(HEARTBEAT, ErrorCode::NOT_READ_ONLY);
    let error = fails(client.delete(PATH).idempotent()).await;
    assert_eq!(error.code(), Some(ErrorCode::NOT_READ_ONLY));
    assert_eq!((error.op(), error.path()), (OpCode::DELETE, Some(PATH)));
    // A recipe would wait for another server after `NotReadOnly`.
    proxy.heal();
    proxy.reject(HEARTBEAT, ErrorCode::SYSTEM_ERROR);
    let error = fails(value.try_set(&previous, "new")).await;
    assert_eq!(error.code(), Some(ErrorCode::SYSTEM_ERROR), "{error}");
}

#[tokio::test(start_paused = true)]
async fn recipes_wait_for_read_write_server_before_they_commit() {
    let (_server, proxy, _) = simulate(TICK, LONG_SESSION).await;
    proxy.emulate_read_only(true);
    let builder = proxy.builder(LONG_SESSION).allow_read_only();
    let client = ok(builder.connect()).await;
    let barrier = DistributedBarrier::new(&client, PATH).unwrap();
    let queue = queue_at(&client, PATH);
    let mut calls = Box::pin(async { tokio::try_join!(barrier.wait(), queue.is_empty()) });
    assert!(timeout(SETTLE, &mut calls).await.is_err());
    proxy.heal();
    proxy.disconnect_all();
    assert_eq!(ok(calls).await, ((), true));
}

#[tokio::test(start_paused = true)]
async fn calls_that_write_send_no_commit() {
    let (client, proxy) = start().await;
    let calls = async {
        create(&client, "/node", "").await;
        ok(client.delete("/node").idempotent().guaranteed()).await;
        create(&client, "/node", "").await;
        client.delete_in_background(zpath!("/node"));

        let counter = DistributedAtomicLong::new(&client, "/counter").unwrap();
        ok(counter.increment()).await;
        assert!(ok(counter.compare_and_set(1, 2)).await);

        let shared = SharedValue::new(&client, "/shared", "").unwrap();
        let previous = ok(shared.get()).await;
        assert!(ok(shared.try_set(&previous, "1")).await.is_some());
        // A newer write proves that `previous` is stale.
        assert!(ok(shared.try_set(&previous, "2")).await.is_none());

        let config = Configuration::<Vec<u8>>::start(&client, "/config").unwrap();
        assert!(ok(config.initialize(&vec![1])).await);
        ok(config.update(|list| list.push(2))).await;

        let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
        let guard = ok(mutex.acquire()).await;
        let rival = InterProcessMutex::new(&client, "/lock").unwrap();
        assert_times_out(rival.acquire_timeout(TICK)).await;
        ok(guard.release()).await;

        let latch = LeaderLatch::start(&client, "/latch").unwrap();
        drop(ok(latch.leadership()).await);
        ok(latch.close()).await;

        let queue = queue_at(&client, "/queue");
        let mut consumer = queue.consume();
        ok(queue.put("job")).await;
        assert!(!ok(queue.is_empty()).await);
        ok(next_delivery(&mut consumer).await.release()).await;
        ok(next_delivery(&mut consumer).await.ack()).await;
        ok(consumer.close()).await;
        sleep(SETTLE).await;
    };
    assert_eq!(count_commits(&proxy, calls).await, 0);
}

#[tokio::test(start_paused = true)]
async fn negative_result_takes_one_commit() {
    let (client, proxy) = start().await;
    let value = DistributedAtomicValue::new(&client, PATH).unwrap();
    let queue = queue_at(&client, PATH);
    let commits = [
        count_commits(&proxy, ok(client.delete(PATH).idempotent())).await,
        count_commits(&proxy, ok(value.compare_and_set("1", "2"))).await,
        count_commits(&proxy, ok(value.delete())).await,
        count_commits(&proxy, ok(queue.is_empty())).await,
    ];
    assert_eq!(commits, [1; 4]);
}

#[tokio::test(start_paused = true)]
async fn public_sync_of_cache_or_configuration_takes_one_commit() {
    let (client, proxy) = start().await;
    let cache = CuratorCache::start(&client, PATH).unwrap();
    let discovery = ServiceDiscovery::new(&client, "/services").unwrap();
    let services = discovery.cache("web").unwrap();
    let config = Configuration::<BTreeMap<String, u8>>::start(&client, "/config").unwrap();
    let commits = [
        count_commits(&proxy, ok(cache.sync())).await,
        count_commits(&proxy, ok(services.sync())).await,
        count_commits(&proxy, ok(config.fetch_latest())).await,
    ];
    assert_eq!(commits, [1; 3]);
    assert_eq!(count_commits(&proxy, ok(client.sync(PATH))).await, 0);
}

#[tokio::test(start_paused = true)]
async fn sync_of_closed_cache_fails_without_waiting_for_server() {
    let (client, proxy) = start().await;
    let cache = CuratorCache::start(&client, PATH).unwrap();
    ok(cache.close()).await;
    proxy.blackhole(true);
    assert_kind!(fails(cache.sync()).await, Closed);
}

#[tokio::test(start_paused = true)]
async fn fetch_latest_fails_as_soon_as_client_closes_during_outage() {
    let (client, proxy) = start().await;
    let config = Configuration::<BTreeMap<String, u8>>::start(&client, PATH).unwrap();
    start_outage(&client, &proxy).await;
    let fetch = timeout(TICK, fails(config.fetch_latest()));
    let (fetched, _) = tokio::join!(biased; fetch, client.close());
    assert_kind!(fetched.unwrap(), Closed);
}

/// The no-op brings the server up to date, but the cache gets no event for an unreadable key.
#[tokio::test(start_paused = true)]
async fn configuration_update_that_writes_nothing_still_checks_keys() {
    let (client, _proxy) = start().await;
    let key = format!("{PATH}/key");
    create(&client, &key, "1").await;
    let config = Configuration::<BTreeMap<String, u8>>::start(&client, PATH).unwrap();
    ok(config.fetch_latest()).await;
    ok(client.set_acl(&key, [unreadable()])).await;
    ok(client.set_data(&key, "2")).await;
    let update = config.update(|keys| keys.values_mut().for_each(|value| *value = 1));
    assert!(fails(update).await.to_string().contains("NoAuth"));
}

#[tokio::test(start_paused = true)]
async fn update_that_skips_its_write_calls_closure_once() {
    let (client, proxy) = start().await;
    let counter = DistributedAtomicLong::new(&client, "/counter").unwrap();
    let config = Configuration::<Vec<u8>>::start(&client, "/config").unwrap();
    ok(counter.set(1)).await;
    ok(config.initialize(&vec![1])).await;

    let mut calls = 0;
    let skip = |_| {
        calls += 1;
        None
    };
    assert_eq!(count_commits(&proxy, ok(counter.try_update(skip))).await, 1);
    let keep = |_: &mut Vec<u8>| calls += 1;
    assert_eq!(count_commits(&proxy, ok(config.update(keep))).await, 1);
    assert_eq!(calls, 2);
}
