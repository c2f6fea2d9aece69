//! Tests that a client of a lagging member does not proceed because of a stale read.
//!
//! Our server confirms each sync with a quorum, and Apache ZooKeeper does not. The client's proxy
//! therefore replies to syncs itself, so that reads stay stale after one.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use testkit::proxy::{DUPLEX_BYTES, Direction, HEARTBEAT, Proxy};
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::{assert_times_out, create, ok};
use tests::server::Connect as _;
use tokio::time::{sleep, timeout};
use zk_client::{Client, CreateMode, ErrorCode, OpCode, ZPath};
use zk_recipes::atomic::{DistributedAtomicLong, DistributedAtomicValue};
use zk_recipes::cache::CuratorCache;
use zk_recipes::config::{Configuration, TypedNode};
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
use zk_recipes::jobs::JobControl;
use zk_recipes::partitions::PartitionSet;
use zk_recipes::queues::DistributedIdQueue;
use zk_recipes::shared::SharedValue;
use zk_recipes::two_phase_commit::TransactionCoordinator;
use zk_recipes::{DistributedBarrier, DistributedQueue};
use zk_server_lite::ZkEnsemble;

use crate::support::{connect_to, ensemble_builder};

const PATH: &str = "/recipe";
const LAG: Duration = Duration::from_millis(20);
/// Long enough for the lagging member to catch up, and too short for it to lose its leader.
const SETTLE: Duration = Duration::from_secs(2);

/// An ensemble in which one follower lags.
struct Lagging {
    ensemble: ZkEnsemble,
    follower: usize,
    /// A client of the leader.
    writer: Client,
    /// A client of the lagging follower.
    reader: Client,
    /// The reader's proxy.
    proxy: Proxy,
}

impl Lagging {
    async fn start() -> Self {
        let builder = ensemble_builder().tick_time(Duration::from_secs(2));
        let ensemble = builder.start().await.unwrap();
        let leader = ensemble.wait_for_leader().await;
        let follower = (leader + 1) % ensemble.len();
        let writer = connect_to(&ensemble, leader).await;
        let proxy = proxy_to(&ensemble, follower);
        proxy.emulate_stale_sync();
        let reader = proxy.client(LONG_SESSION).await;
        ensemble.set_latency(leader, follower, LAG);
        Self {
            ensemble,
            follower,
            writer,
            reader,
            proxy,
        }
    }

    /// Returns the writer's and the reader's handles to the recipe that `new` creates.
    fn handles<R>(&self, new: impl Fn(&Client) -> Result<R, zk_recipes::Error>) -> [R; 2] {
        [&self.writer, &self.reader].map(|client| new(client).unwrap())
    }

    /// Returns the writer's and the reader's handles to one barrier.
    fn barriers(&self) -> [DistributedBarrier; 2] {
        self.handles(|client| DistributedBarrier::new(client, PATH))
    }

    async fn assert_deleted(&self) {
        assert_eq!(ok(self.writer.exists(PATH)).await, None);
    }

    /// Runs `delete`, whose first request with opcode `op` is lost. The writer replaces the node
    /// just before the retry checks its identity, and the new node must survive.
    async fn assert_retry_keeps_new_node(&self, op: OpCode, delete: impl Future<Output = ()>) {
        create(&self.writer, PATH, "old").await;
        sleep(SETTLE).await;
        let replace = async {
            let lose_request = async {
                self.proxy.disconnect_all();
                self.proxy.stall_at_request(&[OpCode::SYNC, HEARTBEAT]);
            };
            self.proxy.before_request(op, 1, lose_request).await;
            sleep(SETTLE).await;
            ok(self.writer.delete(PATH)).await;
            create(&self.writer, PATH, "new").await;
            self.proxy.stall(Direction::ToServer, false);
        };
        tokio::join!(biased; replace, delete);
        sleep(SETTLE).await;
        assert_eq!(ok(self.writer.get_data(PATH)).await.data, "new");
    }
}

/// Returns an in-memory proxy to `member`.
fn proxy_to(ensemble: &ZkEnsemble, member: usize) -> Proxy {
    let connect = ensemble.connector();
    let host = ensemble.member(member).unwrap().connect_string();
    Proxy::in_memory(move || {
        let (near, mut far) = tokio::io::duplex(DUPLEX_BYTES);
        let connecting = connect(host.clone());
        tokio::spawn(async move {
            let mut server = connecting.await?;
            tokio::io::copy_bidirectional(&mut far, &mut server).await
        });
        near
    })
}

#[tokio::test(start_paused = true)]
async fn fixture_serves_stale_read_after_sync() {
    let lagging = Lagging::start().await;
    create(&lagging.writer, PATH, "").await;
    ok(lagging.reader.sync(PATH)).await;
    assert_eq!(ok(lagging.reader.exists(PATH)).await, None);
}

#[tokio::test(start_paused = true)]
async fn ephemeral_or_set_data_creates_node_that_another_session_has_deleted() {
    let lagging = Lagging::start().await;
    ok(lagging.writer.create(PATH, "").mode(CreateMode::Ephemeral)).await;
    sleep(SETTLE).await;
    ok(lagging.writer.delete(PATH)).await;
    let create = lagging.reader.create(PATH, "").or_set_data();
    let node = ok(create.mode(CreateMode::Ephemeral)).await;
    assert_eq!(node.stat.ephemeral_owner, lagging.reader.session_id());
}

/// Asserts that `waiter` blocks until `owner` removes the barrier.
async fn assert_blocks_until_removed(waiter: &DistributedBarrier, owner: &DistributedBarrier) {
    let mut wait = pin!(waiter.wait());
    assert!(timeout(SETTLE, &mut wait).await.is_err());
    ok(owner.remove()).await;
    ok(wait).await;
}

#[tokio::test(start_paused = true)]
async fn wait_blocks_if_lagging_member_has_no_barrier_yet() {
    let lagging = Lagging::start().await;
    let [owner, waiter] = lagging.barriers();
    ok(owner.set()).await;
    assert_eq!(ok(lagging.reader.exists(PATH)).await, None);
    assert_blocks_until_removed(&waiter, &owner).await;
}

/// The wait finds a node, so it would not be enough to commit only after finding none.
#[tokio::test(start_paused = true)]
async fn wait_blocks_if_lagging_member_still_has_previous_barrier() {
    let lagging = Lagging::start().await;
    let [owner, waiter] = lagging.barriers();
    ok(owner.set()).await;
    sleep(SETTLE).await;
    ok(owner.remove()).await;
    ok(owner.set()).await;
    assert_ne!(
        ok(lagging.reader.exists(PATH)).await,
        ok(lagging.writer.exists(PATH)).await
    );
    assert_blocks_until_removed(&waiter, &owner).await;
}

#[tokio::test(start_paused = true)]
async fn wait_blocks_if_member_is_partitioned() {
    let lagging = Lagging::start().await;
    let [owner, waiter] = lagging.barriers();
    let majority: Vec<_> = (0..3)
        .filter(|member| *member != lagging.follower)
        .collect();
    lagging.ensemble.partition(&[&majority]);
    sleep(SETTLE).await;
    ok(owner.set()).await;
    let mut wait = pin!(waiter.wait());
    assert!(timeout(SETTLE, &mut wait).await.is_err());
    lagging.ensemble.heal();
    assert!(timeout(SETTLE, &mut wait).await.is_err());
    ok(owner.remove()).await;
    ok(wait).await;
}

#[tokio::test(start_paused = true)]
async fn wait_after_a_canceled_one_blocks_if_member_lags() {
    let lagging = Lagging::start().await;
    let [owner, waiter] = lagging.barriers();
    // Neither call may leave anything behind that lets a later one pass.
    for _ in 0..2 {
        assert!(waiter.wait().now_or_never().is_none());
        sleep(SETTLE).await;
    }
    ok(owner.set()).await;
    assert_times_out(waiter.wait_timeout(SETTLE)).await;
}

#[tokio::test(start_paused = true)]
async fn resumed_wait_blocks_if_its_commit_is_being_retried() {
    let lagging = Lagging::start().await;
    let [owner, waiter] = lagging.barriers();
    ok(owner.set()).await;
    assert!(waiter.wait().now_or_never().is_none());
    lagging.proxy.reject(HEARTBEAT, ErrorCode::THROTTLED_OP);
    assert!(timeout(SETTLE, waiter.wait()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn queue_is_not_empty_after_put_through_other_member() {
    let lagging = Lagging::start().await;
    let [producer, observer] = lagging.handles(|client| DistributedQueue::new(client, PATH));
    ok(producer.put("job")).await;
    assert_eq!(ok(observer.len()).await, 0);
    assert!(!ok(observer.is_empty()).await);
}

#[tokio::test(start_paused = true)]
async fn id_queue_removes_item_that_was_put_through_other_member() {
    let lagging = Lagging::start().await;
    let [producer, remover] = lagging.handles(|client| DistributedIdQueue::new(client, PATH));
    ok(producer.put("job", "17")).await;
    assert_eq!(ok(remover.remove("17")).await, 1);
}

#[tokio::test(start_paused = true)]
async fn coordinator_finds_transaction_that_was_started_through_other_member() {
    let lagging = Lagging::start().await;
    let [starter, finder] = lagging.handles(|client| TransactionCoordinator::new(client, PATH));
    // A coordinator's first call writes, which hides the lag.
    assert!(ok(finder.unfinished()).await.is_empty());
    ok(starter.begin("1").participant("stock", "").start()).await;
    assert!(ok(finder.resume("1")).await.is_some());
    // `unfinished` proves no absence, so it only syncs.
    lagging.proxy.heal();
    ok(starter.begin("2").participant("stock", "").start()).await;
    assert_eq!(ok(finder.unfinished()).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn recursive_delete_removes_tree_that_was_created_through_other_member() {
    let lagging = Lagging::start().await;
    create(&lagging.writer, format!("{PATH}/child"), "").await;
    ok(lagging.reader.delete(PATH).with_children().quietly()).await;
    lagging.assert_deleted().await;
}

#[tokio::test(start_paused = true)]
async fn idempotent_delete_removes_node_that_member_has_not_seen() {
    let lagging = Lagging::start().await;
    create(&lagging.writer, PATH, "").await;
    ok(lagging.reader.delete(PATH).idempotent()).await;
    lagging.assert_deleted().await;
}

#[tokio::test(start_paused = true)]
async fn guaranteed_delete_removes_node_that_member_has_not_seen() {
    let lagging = Lagging::start().await;
    create(&lagging.writer, format!("{PATH}/child"), "").await;
    ok(lagging.reader.delete(PATH).with_children().guaranteed()).await;
    lagging.assert_deleted().await;
}

#[tokio::test(start_paused = true)]
async fn background_delete_removes_node_that_member_has_not_seen() {
    let lagging = Lagging::start().await;
    create(&lagging.writer, PATH, "").await;
    let path = ZPath::new(PATH).unwrap();
    lagging.reader.delete_in_background(path);
    sleep(SETTLE).await;
    lagging.assert_deleted().await;
}

#[tokio::test(start_paused = true)]
async fn delete_by_czxid_removes_node_whose_predecessor_member_still_has() {
    let lagging = Lagging::start().await;
    create(&lagging.writer, PATH, "").await;
    sleep(SETTLE).await;
    ok(lagging.writer.delete(PATH)).await;
    let czxid = ok(lagging.writer.create(PATH, "")).await.stat.czxid;
    ok(lagging.reader.delete(PATH).czxid(czxid)).await;
    lagging.assert_deleted().await;
}

#[tokio::test(start_paused = true)]
async fn retried_delete_keeps_node_that_was_created_again() {
    let lagging = Lagging::start().await;
    let delete = ok(lagging.reader.delete(PATH).idempotent());
    lagging
        .assert_retry_keeps_new_node(OpCode::DELETE, delete)
        .await;
}

#[tokio::test(start_paused = true)]
async fn guaranteed_delete_in_background_keeps_node_that_was_created_again() {
    let lagging = Lagging::start().await;
    let delete = async {
        lagging.reader.delete(PATH).guaranteed().await.unwrap_err();
    };
    lagging
        .assert_retry_keeps_new_node(OpCode::DELETE, delete)
        .await;
}

#[tokio::test(start_paused = true)]
async fn retried_delete_of_value_keeps_node_that_was_created_again() {
    let lagging = Lagging::start().await;
    let value = DistributedAtomicValue::new(&lagging.reader, PATH).unwrap();
    let delete = async { assert!(ok(value.delete()).await) };
    lagging
        .assert_retry_keeps_new_node(OpCode::MULTI, delete)
        .await;
}

#[tokio::test(start_paused = true)]
async fn remove_deletes_barrier_that_member_has_not_seen() {
    let lagging = Lagging::start().await;
    let [owner, remover] = lagging.barriers();
    ok(owner.set()).await;
    ok(remover.remove()).await;
    lagging.assert_deleted().await;
}

#[tokio::test(start_paused = true)]
async fn atomic_value_compares_with_latest_write() {
    let lagging = Lagging::start().await;
    let [first, second] = lagging.handles(|client| DistributedAtomicValue::new(client, PATH));
    ok(first.set("1")).await;
    assert!(ok(second.compare_and_set("1", "2")).await);
    ok(first.set("3")).await;
    assert!(ok(second.compare_and_set("3", "4")).await);
}

#[tokio::test(start_paused = true)]
async fn atomic_value_deletes_node_that_member_has_not_seen() {
    let lagging = Lagging::start().await;
    let [first, second] = lagging.handles(|client| DistributedAtomicValue::new(client, PATH));
    ok(first.set("1")).await;
    assert!(ok(second.delete()).await);
    lagging.assert_deleted().await;
}

#[tokio::test(start_paused = true)]
async fn counter_does_not_overflow_because_of_replaced_value() {
    let lagging = Lagging::start().await;
    let [first, second] = lagging.handles(|client| DistributedAtomicLong::new(client, PATH));
    ok(second.set(i64::MAX)).await;
    ok(first.set(1)).await;
    assert_eq!(ok(second.increment()).await, 2);
}

#[tokio::test(start_paused = true)]
async fn typed_node_update_does_not_skip_write_because_of_stale_value() {
    let lagging = Lagging::start().await;
    let [first, second] = lagging.handles(|client| TypedNode::<u8>::new(client, PATH));
    ok(first.set(&1)).await;
    assert_eq!(ok(second.update(|value| *value = 2)).await, Some(2));
    ok(first.set(&3)).await;
    assert_eq!(ok(second.update(|value| *value = 2)).await, Some(2));
    assert_eq!(ok(first.get()).await, Some(2));
}

#[tokio::test(start_paused = true)]
async fn shared_value_accepts_version_that_member_has_not_seen() {
    let lagging = Lagging::start().await;
    let [first, second] = lagging.handles(|client| SharedValue::new(client, PATH, ""));
    // The member has no node in the first round, and an older value in the second.
    for _ in 0..2 {
        ok(first.set("1")).await;
        let previous = ok(first.get()).await;
        assert!(ok(second.try_set(&previous, "2")).await.is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn cache_sync_sees_write_that_member_has_not_seen() {
    let lagging = Lagging::start().await;
    create(&lagging.writer, PATH, "old").await;
    let cache = CuratorCache::start(&lagging.reader, PATH).unwrap();
    sleep(SETTLE).await;
    ok(lagging.writer.set_data(PATH, "new")).await;
    ok(cache.sync()).await;
    assert_eq!(cache.get(PATH).unwrap().data(), b"new");
}

#[tokio::test(start_paused = true)]
async fn service_cache_sync_sees_instance_that_member_has_not_seen() {
    let lagging = Lagging::start().await;
    let [first, second] = lagging.handles(|client| ServiceDiscovery::new(client, PATH));
    let cache = second.cache("web").unwrap();
    sleep(SETTLE).await;
    let instance = ServiceInstance::builder("web").build();
    let registration = first.register(instance).unwrap();
    ok(registration.wait_created()).await;
    ok(cache.sync()).await;
    assert_eq!(cache.instances().len(), 1);
}

type Keys = BTreeMap<String, u8>;

#[tokio::test(start_paused = true)]
async fn fetch_latest_sees_key_that_member_has_not_seen() {
    let lagging = Lagging::start().await;
    let key = format!("{PATH}/key");
    create(&lagging.writer, &key, "1").await;
    let config = Configuration::<Keys>::start(&lagging.reader, PATH).unwrap();
    sleep(SETTLE).await;
    ok(lagging.writer.set_data(&key, "2")).await;
    assert_eq!(ok(config.fetch_latest()).await["key"], 2);
}

#[tokio::test(start_paused = true)]
async fn configuration_update_removes_key_that_member_has_not_seen() {
    let lagging = Lagging::start().await;
    create(&lagging.writer, format!("{PATH}/kept"), "1").await;
    let config = Configuration::<Keys>::start(&lagging.reader, PATH).unwrap();
    sleep(SETTLE).await;
    let removed = format!("{PATH}/removed");
    create(&lagging.writer, &removed, "1").await;
    ok(config.update(|keys| keys.retain(|name, _| name == "kept"))).await;
    assert_eq!(ok(lagging.writer.exists(&removed)).await, None);
}

#[tokio::test(start_paused = true)]
async fn configuration_update_does_not_fail_because_of_repaired_key() {
    let lagging = Lagging::start().await;
    let key = format!("{PATH}/key");
    create(&lagging.writer, &key, "not a number").await;
    let config = Configuration::<Keys>::start(&lagging.reader, PATH).unwrap();
    sleep(SETTLE).await;
    ok(lagging.writer.set_data(&key, "1")).await;
    let updated = config.update(|keys| keys.values_mut().for_each(|value| *value += 1));
    assert_eq!(ok(updated).await["key"], 2);
}

#[tokio::test(start_paused = true)]
async fn configuration_is_initialized_after_delete_that_member_has_not_seen() {
    let lagging = Lagging::start().await;
    create(&lagging.writer, format!("{PATH}/old"), "1").await;
    let config = Configuration::<Keys>::start(&lagging.reader, PATH).unwrap();
    sleep(SETTLE).await;
    ok(lagging.writer.delete(PATH).with_children()).await;
    let keys = Keys::from([("new".to_owned(), 2)]);
    assert!(ok(config.initialize(&keys)).await);
}

#[tokio::test(start_paused = true)]
async fn partition_set_changes_names_that_member_has_not_seen() {
    let lagging = Lagging::start().await;
    let [first, second] = lagging.handles(|client| PartitionSet::new(client, PATH));
    ok(first.create_or_add(["a"])).await;
    assert_eq!(ok(second.add(["b"])).await, 1);
    ok(first.add(["c"])).await;
    assert_eq!(ok(second.remove(["c"])).await, 1);
    ok(first.remove(["b"])).await;
    assert_eq!(ok(second.add(["b"])).await, 1);
}

#[tokio::test(start_paused = true)]
async fn job_control_finds_job_that_member_has_not_seen() {
    let lagging = Lagging::start().await;
    let [first, second] = lagging.handles(|client| JobControl::new(client, PATH));
    ok(first.create_paused()).await;
    ok(second.skip_backlog()).await;
}
