//! Tests for readers that fall behind by more than the default watch buffer.
//!
//! These tests always use an in-process server, whatever `ZK_TEST_SERVER` selects.

use tests::cache_checker::{ChangeReplayer, server_nodes, snapshot_nodes};
use tests::recipe_support::{ok, wait_for};
use tokio::runtime::{Builder, Runtime};
use tokio::task::yield_now;
use zk_client::{Client, EventKind, PersistentWatch};
use zk_recipes::cache::CuratorCache;
use zk_server_lite::ZkServer;

/// Triggers enough events to fill a watch's buffer, then creates `/top/last`.
async fn overflow(client: &Client) {
    for _ in 0..PersistentWatch::DEFAULT_BUFFER_EVENTS / 1000 {
        let mut multi = client.multi();
        for _ in 0..1000 {
            multi.set_data("/top", "");
        }
        multi.commit().await.unwrap();
    }
    client.create("/top/last", "").await.unwrap();
}

async fn start() -> (ZkServer, Client) {
    let server = ZkServer::start().await.unwrap();
    let client = Client::connect(server.connect_string()).await.unwrap();
    client.create("/top", "").await.unwrap();
    (server, client)
}

#[tokio::test]
async fn fs_c12_unread_events_are_bounded_by_default() {
    let (_server, client) = start().await;
    let mut watch = client.watch("/top").recursive().await.unwrap();
    overflow(&client).await;
    for _ in 0..PersistentWatch::DEFAULT_BUFFER_EVENTS {
        assert_eq!(watch.next().await.unwrap().kind, EventKind::DataChanged);
    }
    assert_eq!(watch.next().await.unwrap().kind, EventKind::Gap);
    client.delete("/top/last").await.unwrap();
    assert_eq!(watch.next().await.unwrap().kind, EventKind::Deleted);
}

#[test]
fn cache_resyncs_after_its_watch_overflows() {
    let client_runtime = Runtime::new().unwrap();
    let (_server, client) = client_runtime.block_on(start());
    // The cache's task runs only inside this runtime's `block_on`.
    let cache_runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let (cache, mut reader) = cache_runtime.block_on(async {
        let cache = CuratorCache::start(&client, "/top").unwrap();
        let mut reader = ChangeReplayer::new(cache.changes());
        reader.wait_live().await;
        (cache, reader)
    });
    client_runtime.block_on(overflow(&client));
    cache_runtime.block_on(async {
        ok(cache.sync()).await;
        let nodes = server_nodes(&client, "/top").await;
        assert_eq!(snapshot_nodes(&cache.snapshot()), nodes);
        assert_eq!(reader.wait_for_nodes(&nodes).await[0], "stale");
    });
}

#[test]
fn overflow_does_not_discard_a_load_in_progress() {
    // The client and the cache take turns, because each runs only inside its own `block_on`.
    let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
    let (client_runtime, cache_runtime) = (runtime(), runtime());
    let (_server, client) = client_runtime.block_on(start());
    let cache = cache_runtime.block_on(async { CuratorCache::start(&client, "/top").unwrap() });
    let round_trip = || {
        cache_runtime.block_on(yield_now());
        client_runtime.block_on(ok(client.sync("/top")));
    };
    // Set the watch, and read the root node.
    round_trip();
    round_trip();
    client_runtime.block_on(overflow(&client));
    let has_root = async || cache.get("/top").is_some();
    cache_runtime.block_on(wait_for("the reply is applied", has_root));
    while !cache.state().is_live() {
        round_trip();
    }
    assert!(cache.get("/top/last").is_some());
}
