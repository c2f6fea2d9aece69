//! Tests of calls that start on a read-only server, and end on a read-write one.
//!
//! `simulated_outage` checks how long each method waits, and what it reports if it gives up.

use std::pin::pin;
use std::time::Duration;

use testkit::proxy::Proxy;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, wait_state};
use tests::recipe_support::locks::is_read_only;
use tests::recipe_support::{TICK, assert_unreachable, create, fails, ok, simulate};
use tests::server::{Connect as _, TestServer};
use tokio::time::{sleep, timeout};
use zk_client::{Client, ErrorCode, OpCode, Outcome};
use zk_recipes::nodes::PersistentNode;
use zk_recipes::shared::{SharedCount, SharedValue};
use zk_recipes::{DistributedBarrier, DistributedDoubleBarrier, InterProcessMutex};

const PATH: &str = "/recipe";
/// Long enough for any call to finish, unless it waits.
const SETTLE: Duration = Duration::from_secs(2);

struct Scenario {
    _server: TestServer,
    proxy: Proxy,
    client: Client,
    /// A client that stays connected to a read-write server.
    other: Client,
}

impl Scenario {
    async fn new() -> Self {
        let (server, _, other) = simulate(TICK, LONG_SESSION).await;
        let proxy = server.proxy();
        let client = ok(proxy.builder(LONG_SESSION).allow_read_only().connect()).await;
        Self {
            _server: server,
            proxy,
            client,
            other,
        }
    }

    async fn lose_quorum(&self) {
        self.proxy.emulate_read_only(true);
        self.proxy.disconnect_all();
        wait_state(&self.client, is_read_only).await;
    }

    fn regain_quorum(&self) {
        self.proxy.emulate_read_only(false);
        self.proxy.disconnect_all();
    }
}

#[tokio::test(start_paused = true)]
async fn refused_writes_are_sent_again_only_to_a_read_write_server() {
    let scenario = Scenario::new().await;
    let barrier = DistributedBarrier::new(&scenario.client, "/barrier").unwrap();
    let count = SharedCount::new(&scenario.client, "/count", 1).unwrap();
    ok(barrier.set()).await;
    ok(count.set(2)).await;
    scenario.lose_quorum().await;

    let count_writes = || {
        let requests = scenario.proxy.requests();
        let writes = requests.iter().filter(|op| **op == OpCode::SET_DATA);
        writes.count()
    };
    let writes_before = count_writes();
    let mut calls = pin!(async { tokio::try_join!(barrier.remove(), count.set(3)) });
    assert!(timeout(SETTLE, &mut calls).await.is_err());
    assert_eq!(count_writes() - writes_before, 1);

    scenario.regain_quorum();
    ok(calls).await;
    assert_eq!(count_writes() - writes_before, 2);
    assert_eq!(ok(scenario.other.exists("/barrier")).await, None);
    assert_eq!(ok(count.get()).await.value, 3);
}

#[tokio::test(start_paused = true)]
async fn write_that_has_timed_out_is_not_sent_to_the_next_server() {
    let scenario = Scenario::new().await;
    let value = SharedValue::new(&scenario.client, PATH, "old").unwrap();
    ok(value.get()).await;
    scenario.lose_quorum().await;
    let error = fails(value.set("new").timeout(SETTLE)).await;
    assert_unreachable(&error, Outcome::NotDone);

    scenario.regain_quorum();
    sleep(SETTLE).await;
    assert_eq!(ok(scenario.other.get_data(PATH)).await.data, "old");
}

#[tokio::test(start_paused = true)]
async fn write_is_not_done_if_every_connection_was_read_only() {
    let scenario = Scenario::new().await;
    scenario.proxy.emulate_read_only(true);
    let builder = scenario.proxy.builder(LONG_SESSION).allow_read_only();
    let client = builder.start().unwrap();
    let barrier = DistributedBarrier::new(&client, PATH).unwrap();
    let error = fails(barrier.remove().timeout(SETTLE)).await;
    assert!(is_read_only(&client.state()));
    assert_unreachable(&error, Outcome::NotDone);
}

/// The read-only server serves the read that is pipelined behind the refused sync.
#[tokio::test(start_paused = true)]
async fn comparison_does_not_use_a_read_from_before_the_wait() {
    let scenario = Scenario::new().await;
    let value = SharedValue::new(&scenario.client, PATH, "old").unwrap();
    let previous = ok(value.get()).await;
    scenario.lose_quorum().await;
    let mut try_set = pin!(value.try_set(&previous, "new"));
    assert!(timeout(SETTLE, &mut try_set).await.is_err());

    // The new node has the same version as the old one.
    ok(scenario.other.delete(PATH)).await;
    create(&scenario.other, PATH, "other").await;
    scenario.regain_quorum();
    assert!(ok(try_set).await.is_none());
    assert_eq!(ok(scenario.other.get_data(PATH)).await.data, "other");
}

#[tokio::test(start_paused = true)]
async fn double_barrier_cleanup_does_not_use_a_listing_from_before_the_wait() {
    let scenario = Scenario::new().await;
    let barrier = DistributedDoubleBarrier::new(&scenario.client, PATH, 1).unwrap();
    let guard = ok(barrier.enter()).await;
    let proxy = &scenario.proxy;
    // The cleanup reads `ready` once it has deleted the member's node.
    let outage = proxy.before_request(OpCode::GET_DATA, 1, async {
        proxy.emulate_read_only(true);
        proxy.disconnect_all();
    });
    tokio::join!(biased; with_timeout(outage), async { drop(guard) });
    wait_state(&scenario.client, is_read_only).await;
    sleep(SETTLE).await;

    // Curator opens a round without changing the parent's version.
    let ready = format!("{PATH}/ready");
    let member = format!("{PATH}/00000000-0000-4000-8000-000000000000");
    ok(scenario.other.delete(&ready)).await;
    create(&scenario.other, &member, "").await;
    create(&scenario.other, &ready, "").await;
    scenario.regain_quorum();
    sleep(SETTLE).await;
    assert!(ok(scenario.other.exists(&ready)).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn dropped_persistent_node_is_deleted_after_the_wait() {
    let scenario = Scenario::new().await;
    let client = scenario.client.without_retries();
    let builder = PersistentNode::builder(&client, PATH);
    let node = builder.persistent().start().unwrap();
    ok(node.wait_created()).await;
    let mut errors = client.background_errors();
    scenario.lose_quorum().await;
    drop(node);
    assert!(timeout(SETTLE, errors.next()).await.is_err());

    scenario.regain_quorum();
    sleep(SETTLE).await;
    assert_eq!(ok(scenario.other.exists(PATH)).await, None);
}

#[tokio::test(start_paused = true)]
async fn plain_writes_under_a_guard_fail_at_once() {
    let scenario = Scenario::new().await;
    let mutex = InterProcessMutex::new(&scenario.client, PATH).unwrap();
    let guard = ok(mutex.acquire()).await;
    scenario.lose_quorum().await;

    let error = fails(guard.client().create("/node", "")).await;
    assert_eq!(error.code(), Some(ErrorCode::NOT_READ_ONLY));
    let mut multi = guard.fenced_multi();
    multi.create("/node", "");
    let failed = fails(multi.commit()).await;
    assert_eq!(failed.error().code(), Some(ErrorCode::NOT_READ_ONLY));
}
