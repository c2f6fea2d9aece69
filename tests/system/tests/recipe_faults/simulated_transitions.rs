//! Streams and waiters must report a transition even if a later one undoes it.

use std::assert_matches;
use std::fmt::Debug;
use std::pin::pin;

use futures_util::{Stream, StreamExt as _};
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::{TICK, create, next_ok, ok, simulate, start_node, start_outage};
use tokio::time::{sleep, timeout};
use zk_client::Client;
use zk_recipes::cache::{CacheChange, CuratorCache};
use zk_recipes::config::TypedNode;
use zk_recipes::discovery::ServiceDiscovery;
use zk_recipes::leader::{LeaderObserver, LeaderState};
use zk_recipes::nodes::Group;
use zk_recipes::shared::{SharedCount, SharedValue};
use zk_recipes::{DistributedBarrier, LeaderLatch};

/// Returns the items that `stream` yields until it is idle. Simulated time passes only then.
async fn drain<T>(stream: &mut (impl Stream<Item = T> + Unpin)) -> Vec<T> {
    stream.take_until(sleep(TICK)).collect().await
}

async fn drain_ok<T, E: Debug>(stream: &mut (impl Stream<Item = Result<T, E>> + Unpin)) -> Vec<T> {
    let items = drain(stream).await.into_iter();
    items.map(Result::unwrap).collect()
}

/// Deletes and re-creates a node before any other client can read it.
async fn replace(client: &Client, path: &str, data: &'static str) {
    let mut multi = client.multi();
    multi.delete(path);
    multi.create(path, data);
    multi.commit().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn barrier_waiter_passes_if_barrier_is_removed_and_set_again() {
    for is_disconnected in [false, true] {
        let (server, proxy, client) = simulate(TICK, LONG_SESSION).await;
        let writer = server.client(LONG_SESSION).await;
        let barrier = DistributedBarrier::new(&client, "/gate").unwrap();
        ok(barrier.set()).await;
        let mut wait = pin!(barrier.wait());
        assert!(timeout(TICK, &mut wait).await.is_err());
        writer.set_data("/gate", "still set").await.unwrap();
        assert!(timeout(TICK, &mut wait).await.is_err());
        if is_disconnected {
            start_outage(&client, &proxy).await;
        }
        replace(&writer, "/gate", "").await;
        proxy.heal();
        ok(wait).await;
    }
}

#[tokio::test(start_paused = true)]
async fn value_streams_report_a_value_that_was_changed_back() {
    let (_server, _, client) = simulate(TICK, LONG_SESSION).await;
    let count = SharedCount::new(&client, "/count", 0).unwrap();
    let value = SharedValue::new(&client, "/count", [0; 4]).unwrap();
    let (mut counts, mut values) = (count.changes(), value.changes());
    assert_eq!(drain_ok(&mut counts).await, [0]);
    assert_eq!(drain_ok(&mut values).await.len(), 1);
    for number in [1, 0] {
        ok(count.set(number)).await;
        sleep(TICK).await;
    }
    // No reader can see the first of these values, but it can tell that there was a write.
    let mut multi = client.multi();
    multi.set_data("/count", [1; 4]);
    multi.set_data("/count", [0; 4]);
    multi.commit().await.unwrap();
    assert_eq!(drain_ok(&mut counts).await, [1, 0, 0]);
    assert_eq!(drain_ok(&mut values).await.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn changes_are_coalesced_once_the_buffer_is_full() {
    let (_server, _, client) = simulate(TICK, LONG_SESSION).await;
    let count = SharedCount::new(&client, "/count", 0).unwrap();
    let mut counts = count.changes();
    next_ok(counts.next()).await;
    for number in 1..=300 {
        ok(count.set(number)).await;
        sleep(TICK / 100).await;
    }
    let expected: Vec<_> = (1..=256).chain([300]).collect();
    assert_eq!(drain_ok(&mut counts).await, expected);
}

#[tokio::test(start_paused = true)]
async fn node_streams_report_short_lived_and_replaced_nodes() {
    const INSTANCE: &str = r#"{"name":"top","id":"a","serviceType":"PERMANENT"}"#;
    let (_server, _, client) = simulate(TICK, LONG_SESSION).await;
    create(&client, "/top", "").await;
    let mut cache = CuratorCache::start(&client, "/top").unwrap().changes();
    let mut group = Group::new(&client, "/top").unwrap().changes();
    let discovery = ServiceDiscovery::new(&client, "/").unwrap();
    let mut service = discovery.cache("top").unwrap().changes();
    let node = TypedNode::<serde_json::Value>::new(&client, "/top/a").unwrap();
    let mut node = node.changes();
    while next_ok(cache.next()).await != CacheChange::Live {}
    next_ok(group.next()).await;
    next_ok(service.next()).await;
    next_ok(node.next()).await;

    create(&client, "/top/a", INSTANCE).await;
    sleep(TICK).await;
    replace(&client, "/top/a", INSTANCE).await;
    sleep(TICK).await;
    client.delete("/top/a").await.unwrap();
    sleep(TICK).await;

    let mut cache = cache.map(|it| it.map(|change| matches!(change, CacheChange::Created(_))));
    assert_eq!(drain_ok(&mut cache).await, [true, false, true, false]);
    let mut node = node.map(|it| it.map(|value| value.is_some()));
    assert_eq!(drain_ok(&mut node).await, [true, false, true, false]);
    let expected = [[1, 0, 0], [0, 1, 0], [0, 0, 1]];
    let mut group = group.map(|it| it.map(|it| [it.joined, it.changed, it.left].map(|v| v.len())));
    assert_eq!(drain_ok(&mut group).await, expected);
    let mut service =
        service.map(|it| it.map(|it| [it.added, it.changed, it.removed].map(|v| v.len())));
    assert_eq!(drain_ok(&mut service).await, expected);
}

#[tokio::test(start_paused = true)]
async fn election_streams_report_a_term_that_has_already_ended() {
    let (_server, _, client) = simulate(TICK, LONG_SESSION).await;
    let first = LeaderLatch::start(&client, "/leader").unwrap();
    drop(ok(first.leadership()).await);
    let second = LeaderLatch::start(&client, "/leader").unwrap();
    let mut states = second.state_changes();
    let mut leaders = LeaderObserver::new(&client, "/leader").unwrap().changes();
    assert_eq!(drain(&mut states).await, [LeaderState::Waiting]);
    assert_eq!(drain_ok(&mut leaders).await.len(), 1);
    for latch in [first, second] {
        ok(latch.close()).await;
        sleep(TICK).await;
    }
    let states = drain(&mut states).await;
    assert_matches!(states[0], LeaderState::Leading(_), "{states:?}");
    assert_matches!(drain_ok(&mut leaders).await[..], [Some(_), None]);
}

#[tokio::test(start_paused = true)]
async fn state_streams_report_an_outage_that_has_already_ended() {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let latch = LeaderLatch::start(&client, "/leader").unwrap();
    let guard = ok(latch.leadership()).await;
    let node = start_node(&client, "/node", "").await;
    let mut streams = [
        client.state_changes().map(drop).boxed(),
        latch.state_changes().map(drop).boxed(),
        guard.state_changes().map(drop).boxed(),
        node.state_changes().map(drop).boxed(),
    ];
    for stream in &mut streams {
        assert_eq!(drain(stream).await.len(), 1);
    }
    start_outage(&client, &proxy).await;
    sleep(TICK).await;
    proxy.heal();
    ok(guard.verify()).await;
    for (index, stream) in streams.iter_mut().enumerate() {
        assert_eq!(drain(stream).await.len(), 2, "stream {index}");
    }
}

#[tokio::test(start_paused = true)]
async fn cache_waiter_sees_a_load_that_an_outage_followed() {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let cache = CuratorCache::start(&client, "/top").unwrap();
    let mut live = pin!(cache.wait_live());
    assert!(futures_util::FutureExt::now_or_never(&mut live).is_none());
    ok(cache.sync()).await;
    start_outage(&client, &proxy).await;
    sleep(TICK).await;
    ok(live).await;
}
