//! Loads that compete with a steady stream of writes, in simulated time.

use std::collections::BTreeMap;
use std::time::Duration;

use testkit::proxy::Proxy;
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::{TICK, create, next_ok, simulate};
use tests::server::TestServer;
use tokio::time::{sleep, timeout};
use zk_client::{Client, ErrorCode, Multi, OpCode};
use zk_recipes::cache::CuratorCache;
use zk_recipes::config::Configuration;
use zk_recipes::discovery::ServiceDiscovery;
use zk_recipes::nodes::Group;

const ROUND_TRIP: Duration = Duration::from_millis(40);
const MILLISECOND: Duration = Duration::from_millis(1);
const HOT_NODES: usize = 200;

/// Creates `/top` and the given nodes. Returns a distant reader and a nearby writer.
async fn setup(
    nodes: impl Iterator<Item = String>,
    data: &'static str,
) -> (TestServer, Proxy, Client, Client) {
    let (server, proxy, reader) = simulate(TICK, LONG_SESSION).await;
    let writer = server.client(LONG_SESSION).await;
    create(&writer, "/top", "").await;
    let mut multi = writer.multi();
    for path in nodes {
        multi.create(path, data);
    }
    multi.commit().await.unwrap();
    proxy.latency(ROUND_TRIP / 2);
    (server, proxy, reader, writer)
}

/// Returns the paths of `count` folders with one child each.
fn folders(count: usize) -> impl Iterator<Item = String> {
    (0..count).flat_map(|n| [format!("/top/{n}"), format!("/top/{n}/child")])
}

fn hot_node(n: usize) -> String {
    format!("/top/hot/{}", n % HOT_NODES)
}

fn hot_nodes() -> impl Iterator<Item = String> {
    std::iter::once("/top/hot".to_owned()).chain((0..HOT_NODES).map(hot_node))
}

/// Runs `load` for up to `round_trips`, while `writer` commits a multi at every `interval`.
async fn while_writing<T>(
    writer: &Client,
    interval: Duration,
    write: impl Fn(&mut Multi<'_>, usize),
    round_trips: u32,
    load: impl Future<Output = T>,
) -> T {
    let writes = async {
        for step in 1..usize::MAX {
            let mut multi = writer.multi();
            write(&mut multi, step);
            multi.commit().await.unwrap();
            sleep(interval).await;
        }
    };
    tokio::select! {
        loaded = timeout(ROUND_TRIP * round_trips, load) => loaded.expect("the load starved"),
        () = writes => unreachable!(),
    }
}

#[tokio::test(start_paused = true)]
async fn cache_loads_in_a_few_round_trips_while_other_nodes_are_written() {
    for writes_per_millisecond in [1, 20] {
        let (_server, _, reader, writer) = setup(folders(1_000).chain(hot_nodes()), "").await;
        let write = |multi: &mut Multi<'_>, step| {
            for n in 0..writes_per_millisecond {
                multi.set_data(hot_node(step * writes_per_millisecond + n), "");
            }
        };
        let cache = CuratorCache::start(&reader, "/top").unwrap();
        let live = while_writing(&writer, MILLISECOND, write, 40, cache.wait_live());
        live.await.unwrap();
        assert_eq!(cache.snapshot().len(), 2_202);
    }
}

/// New nodes appear faster than the cache can read them.
#[tokio::test(start_paused = true)]
async fn cache_loads_while_nodes_are_created_and_written() {
    let (_server, _, reader, writer) = setup(folders(20), "").await;
    let write = |multi: &mut Multi<'_>, step| {
        for path in (0..15).map(|n| format!("/top/new-{step}-{n}")) {
            multi.create(path.clone(), "");
            multi.set_data(path, "");
        }
    };
    let cache = CuratorCache::start(&reader, "/top").unwrap();
    let live = while_writing(&writer, MILLISECOND, write, 30, cache.wait_live());
    live.await.unwrap();
    assert!(folders(20).all(|path| cache.get(path).is_some()));
}

#[tokio::test(start_paused = true)]
async fn groups_and_service_caches_load_while_members_are_written() {
    const INSTANCE: &str = r#"{"name":"top","id":"a","serviceType":"PERMANENT"}"#;
    let member = |n: usize| format!("/top/{n}");
    let (_server, _, reader, writer) = setup((0..1_000).map(member), INSTANCE).await;
    let write = |multi: &mut Multi<'_>, step| {
        for n in 0..20 {
            multi.set_data(member((step * 20 + n) % 800), INSTANCE);
        }
    };
    let mut group = Group::new(&reader, "/top").unwrap().changes();
    let discovery = ServiceDiscovery::new(&reader, "/").unwrap();
    let mut service = discovery.cache("top").unwrap().changes();
    let load = async { tokio::join!(next_ok(group.next()), next_ok(service.next())) };
    let (group, service) = while_writing(&writer, MILLISECOND, write, 20, load).await;
    assert_eq!((group.joined.len(), service.added.len()), (1_000, 1_000));
}

#[tokio::test(start_paused = true)]
async fn configuration_publishes_whole_multis_while_keys_are_written() {
    type Settings = BTreeMap<String, BTreeMap<String, usize>>;
    let (_server, _, reader, writer) = setup(folders(100).chain(hot_nodes()), "0").await;
    let write = |multi: &mut Multi<'_>, step: usize| {
        multi.set_data(hot_node(step), step.to_string());
        multi.set_data(hot_node(step + HOT_NODES / 2), step.to_string());
    };
    let config = Configuration::<Settings>::start(&reader, "/top").unwrap();
    let mut changes = config.changes();
    let load = async {
        for _ in 0..2 {
            let hot = &next_ok(changes.next()).await["hot"];
            let value = |n: usize| hot[&n.to_string()];
            assert!((0..HOT_NODES / 2).all(|n| value(n) == value(n + HOT_NODES / 2)));
        }
    };
    while_writing(&writer, MILLISECOND, write, 75, load).await;
    // The last write must be published too, although no event follows it.
    let last = writer.get_data(hot_node(0)).await.unwrap().data;
    while next_ok(changes.next()).await["hot"]["0"].to_string() != last {}
}

/// Reading each key twice takes more reads than a server accepts in one multi-read.
#[tokio::test(start_paused = true)]
async fn configuration_publishes_while_hundreds_of_keys_are_written() {
    const KEYS: usize = 501;
    // Out of step with the round trip, or a write would fall among the reads of every attempt.
    const INTERVAL: Duration = Duration::from_millis(29);
    let key = |n: usize| format!("/top/{n}");
    for refuses_every_batch in [false, true] {
        let (_server, proxy, reader, writer) = setup((0..KEYS).map(key), "0").await;
        if refuses_every_batch {
            proxy.reject(OpCode::MULTI_READ, ErrorCode::BAD_ARGUMENTS);
        }
        let write = |multi: &mut Multi<'_>, step: usize| {
            for n in 0..KEYS {
                multi.set_data(key(n), step.to_string());
            }
        };
        let config = Configuration::<BTreeMap<String, usize>>::start(&reader, "/top").unwrap();
        let mut changes = config.changes();
        let load = next_ok(changes.next());
        let values = while_writing(&writer, INTERVAL, write, 100, load).await;
        assert!(values.values().all(|value| *value == values["0"]));
    }
}

#[tokio::test(start_paused = true)]
async fn members_are_read_singly_if_the_server_refuses_a_batch() {
    let (_server, proxy, reader, _) = setup((0..50).map(|n| format!("/top/{n}")), "").await;
    proxy.reject(OpCode::MULTI_READ, ErrorCode::BAD_ARGUMENTS);
    let group = Group::new(&reader, "/top").unwrap();
    assert_eq!(group.members().await.unwrap().len(), 50);
    assert_eq!(next_ok(group.changes().next()).await.joined.len(), 50);
}
