//! Tests for `CuratorCache` contents and change events.

use std::assert_matches;

use testkit::wait::with_timeout;
use tests::cache_checker::{ChangeReplayer, server_nodes, snapshot_nodes};
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::cache::live_cache;
use tests::recipe_support::{
    assert_kind, create, fails, ok, request_count, setup, setup_pair, unreadable, wait_for,
};
use zk_client::{Acl, ErrorCode};
use zk_recipes::cache::{CacheState, CuratorCache};
use zk_recipes::nodes::Group;

fn cached_paths(cache: &CuratorCache) -> Vec<String> {
    Vec::from_iter(cache.snapshot().iter().map(|node| node.path().to_string()))
}

/// Regression test for CURATOR-388. The cache must keep working if its root node does not exist
/// yet, or is deleted and recreated.
#[tokio::test]
async fn curator_388_cache_tracks_server_and_reports_each_change() {
    let (fixture, writer) = setup("cache-life").await;
    let root = &fixture.path;
    let client = fixture.client().await;
    // Start the cache before the root exists.
    let cache = live_cache(&client, root).await;
    assert!(cache.snapshot().is_empty() && cache.get(root).is_none());
    let mut reader = ChangeReplayer::new(cache.changes());
    assert_eq!(reader.wait_live().await, ["live"]);
    for _ in 0..2 {
        let (a, b) = (&format!("{root}/a"), &format!("{root}/a/b"));
        writer.create(b, "1").with_parents().await.unwrap();
        let events = reader.catch_up(&writer, root).await;
        assert_eq!(events, [root, a, b].map(|path| format!("+ {path}")));
        ok(cache.sync()).await;
        let snapshot = cache.snapshot();
        assert_eq!(snapshot.len(), 3);
        assert_eq!(snapshot.get(b).unwrap().data(), &b"1"[..]);
        assert_eq!(cache.children(a), [snapshot.get(b).unwrap()]);
        assert_eq!(cache.children(a)[0].name(), "b");
        assert_eq!(cache.children(a)[0].path().to_string(), *b);

        writer.set_data(b, "2").await.unwrap();
        let events = reader.catch_up(&writer, root).await;
        assert_eq!(events, [format!("= {b}")]);
        assert_eq!(cache.get(b).unwrap().data(), b"2");
        assert_eq!(cache.get(b).unwrap().stat().version, 1);

        writer.delete(root).with_children().await.unwrap();
        let events = reader.catch_up(&writer, root).await;
        assert_eq!(events, [b, a, root].map(|path| format!("- {path}")));
        assert!(cache.snapshot().is_empty() && cache.children(a).is_empty());
        assert_eq!(snapshot.get(b).unwrap().data(), b"1");
    }
    assert!(cache.state().is_live());
    drop((cache, reader));
    fixture.wait_clean(&writer).await;
    assert_eq!(client.exists(root).await.unwrap(), None);
}

/// Tests the configurations that correspond to Curator's `NodeCache` and `PathChildrenCache`, using
/// a namespaced client.
#[tokio::test]
async fn cache_honors_max_depth_and_without_data_options() {
    let (fixture, writer) = setup("cache-depth").await;
    let path = |suffix: &str| format!("{}/top{suffix}", fixture.path);
    create(&writer, path("/a/b/c"), "data").await;
    let client = fixture.client().await;
    let client = client.with_namespace(&fixture.path).unwrap();
    let start = |depth| {
        let cache = CuratorCache::builder(&client, "/top");
        cache.max_depth(depth).start().unwrap()
    };
    let caches = [start(0), start(1), start(2), start(usize::MAX)];
    let without_data = CuratorCache::builder(&client, "/top").without_data();
    let without_data = without_data.start().unwrap();
    let names = ["/top", "/top/a", "/top/a/b", "/top/a/b/c"];
    for round in 0..2 {
        for (cache, len) in caches.iter().zip(1..) {
            ok(cache.sync()).await;
            assert_eq!(cached_paths(cache), names[..len], "round {round}");
        }
        ok(without_data.sync()).await;
        let node = without_data.get("/top/a/b/c").unwrap();
        assert_eq!((node.data(), node.stat().data_length), (&[][..], 4));
        // Changes below a cache's maximum depth must not affect it.
        writer.delete(path("/a/b")).with_children().await.unwrap();
        create(&writer, path("/a/b/c"), "data").await;
    }
    assert!(caches.iter().all(|cache| cache.path().as_str() == "/top"));
}

#[tokio::test]
async fn unreadable_nodes_are_omitted() {
    let (fixture, writer) = setup("cache-acl").await;
    let root = &fixture.path;

    let secret = format!("{root}/secret");
    writer.create(root, "").await.unwrap();
    ok(writer.create(&secret, "").acl([unreadable()])).await;
    writer.create(format!("{secret}/below"), "").await.unwrap();
    let client = fixture.client().await;
    let cache = live_cache(&client, root).await;
    ok(writer.set_data(format!("{secret}/below"), "")).await;
    writer.create(format!("{root}/open"), "").await.unwrap();
    ok(cache.sync()).await;
    assert_eq!(cached_paths(&cache), [root.clone(), format!("{root}/open")]);

    // A cache with an unreadable root reports the error and keeps retrying.
    let denied = CuratorCache::start(&client, &secret).unwrap();
    let error = fails(denied.wait_live()).await;
    assert_eq!(error.code(), Some(ErrorCode::NO_AUTH), "{error}");
    assert_matches!(denied.state(), CacheState::Refused(_));
    assert!(with_timeout(denied.sync()).await.is_err());
    ok(writer.set_acl(&secret, vec![Acl::open_unsafe()])).await;
    let mut reader = ChangeReplayer::new(denied.changes());
    reader.catch_up(&writer, &secret).await;
    assert!(denied.state().is_live());
    writer.delete(root).with_children().await.unwrap();
}

/// The cache batches its reads. It must still load when a full batch exceeds the reply size limit,
/// as long as each individual node fits.
#[tokio::test]
async fn cache_loads_all_nodes_with_small_reply_limit() {
    const NODE_BYTES: usize = 60_000;
    let (fixture, writer) = setup("cache-small-replies").await;
    let path = |number: usize| format!("{}/{number:02}", fixture.path);
    for number in 0..30 {
        create(&writer, path(number), vec![7; NODE_BYTES]).await;
    }
    writer.sync(&fixture.path).await.unwrap();
    let limited = fixture.server.builder(LONG_SESSION);
    let limited = limited.max_reply_bytes(0).connect().await.unwrap();
    limited.sync(&fixture.path).await.unwrap();
    let cache = live_cache(&limited, &fixture.path).await;
    assert_eq!(cache.snapshot().len(), 31);
    writer.set_data(path(3), "new").await.unwrap();
    ok(cache.sync()).await;
    assert_eq!(cache.get(path(3)).unwrap().data(), b"new");
    assert_eq!(cache.get(path(4)).unwrap().data().len(), NODE_BYTES);

    let group = Group::new(&limited, &fixture.path).unwrap();
    assert_eq!(ok(group.members()).await.len(), 30);
}

/// Regression test for CURATOR-690. The cache must handle a node with more than 65,535 children.
#[tokio::test]
#[ignore = "slow: 70,000 nodes"]
async fn curator_690_cache_loads_70000_children_in_batches() {
    const CHILDREN: usize = 70_000;
    let (fixture, writer) = setup("cache-many").await;
    let root = &fixture.path;
    writer.create(root, "").await.unwrap();
    for first in (0..CHILDREN).step_by(100) {
        let mut multi = writer.multi();
        for number in first..first + 100 {
            multi.create(format!("{root}/{number}"), number.to_string());
        }
        multi.commit().await.unwrap();
    }
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let cache = CuratorCache::start(&client, root).unwrap();
    // Only a stall is a failure. The total time depends on the machine.
    for loaded in (0..CHILDREN).step_by(5000) {
        wait_for("the load makes progress", async || {
            cache.snapshot().len() > loaded
        })
        .await;
    }
    ok(cache.wait_live()).await;
    let found = cache.snapshot();
    assert_eq!(found.len(), 1 + CHILDREN);
    for number in 0..CHILDREN {
        let node = found.get(format!("{root}/{number}")).unwrap();
        assert_eq!(node.data(), number.to_string().as_bytes());
    }
    let reads = request_count(&proxy);
    assert!(reads < CHILDREN / 30, "{reads} requests");
    drop(cache);
    // A recursive delete would list every child first.
    for first in (0..CHILDREN).step_by(100) {
        let mut multi = writer.multi();
        for number in first..first + 100 {
            multi.delete(format!("{root}/{number}"));
        }
        multi.commit().await.unwrap();
    }
}

#[tokio::test]
async fn slow_reader_reaches_the_latest_state() {
    let (fixture, client, writer) = setup_pair("cache-slow").await;
    let root = &fixture.path;
    let path = |name: &str| format!("{root}/{name}");
    writer.create(path("a"), "").with_parents().await.unwrap();
    writer.create(path("b"), "").await.unwrap();
    // In an ensemble, the cache's server may lag behind the writer's.
    client.sync(root).await.unwrap();
    let cache = CuratorCache::start(&client, root).unwrap();
    let mut fast = ChangeReplayer::new(cache.changes());
    let mut slow = ChangeReplayer::new(cache.changes());
    fast.wait_live().await;
    slow.wait_live().await;
    for number in 0..testkit::scaled(50, 300) {
        ok(writer.set_data(path("a"), number.to_string())).await;
        writer.delete(path("b")).await.unwrap();
        writer.create(path("b"), number.to_string()).await.unwrap();
        writer.create(path("c"), "").await.unwrap();
        writer.delete(path("c")).await.unwrap();
    }
    let expected = server_nodes(&writer, root).await;
    fast.wait_for_nodes(&expected).await;
    ok(cache.sync()).await;
    slow.wait_for_nodes(&expected).await;
    assert_eq!(snapshot_nodes(&cache.snapshot()), expected);
    drop((cache, fast, slow));
    writer.delete(root).with_children().await.unwrap();
    fixture.wait_clean(&writer).await;
}

/// Regression test for CURATOR-476. Also checks that a stopped cache leaves no watches behind.
#[tokio::test]
async fn curator_476_cache_stops_when_it_or_its_client_is_closed() {
    let (fixture, client, writer) = setup_pair("cache-end").await;
    writer.create(&fixture.path, "on").await.unwrap();
    client.sync(&fixture.path).await.unwrap();
    let error = CuratorCache::start(&client, "a").unwrap_err();
    assert_kind!(error, BadPath(_));
    let cache = CuratorCache::start(&client, &fixture.path).unwrap();
    let clone = cache.clone();
    ok(cache.wait_live()).await;
    let (mut changes, snapshot) = (cache.changes(), cache.snapshot());
    drop(cache);
    assert!(clone.state().is_live());
    ok(clone.close()).await;
    assert_matches!(clone.state(), CacheState::Closed);
    assert!(clone.wait_live().await.unwrap_err().is_closed());
    assert!(clone.sync().await.unwrap_err().is_closed());
    clone.close().await.unwrap();
    // The stream delivers pending changes before it ends.
    assert!(with_timeout(changes.next()).await.unwrap().is_ok());
    while with_timeout(changes.next()).await.is_some() {}
    assert_eq!(snapshot.get(&fixture.path).unwrap().data(), b"on");

    let cache = live_cache(&client, &fixture.path).await;
    let mut changes = cache.changes();
    client.close().await.unwrap();
    let last = loop {
        match with_timeout(changes.next()).await.unwrap() {
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    assert!(last.is_closed(), "{last}");
    assert!(with_timeout(changes.next()).await.is_none());
    assert_matches!(cache.state(), CacheState::Closed);
    assert!(fails(cache.sync()).await.is_closed());
    assert_eq!(cache.get(&fixture.path).unwrap().data(), b"on");
    writer.delete(&fixture.path).await.unwrap();
    fixture.wait_clean(&writer).await;
}

#[tokio::test]
async fn change_stream_keeps_cache_running_until_it_is_dropped() {
    let (fixture, client) = setup("cache-stream-only").await;
    let cache = CuratorCache::start(&client, &fixture.path).unwrap();
    let mut reader = ChangeReplayer::new(cache.changes());
    drop(cache);
    reader.wait_live().await;
    client.create(&fixture.path, "").await.unwrap();
    let events = reader.catch_up(&client, &fixture.path).await;
    assert_eq!(events, [format!("+ {}", fixture.path)]);
    drop(reader);
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn oversized_nodes_are_omitted() {
    let (fixture, writer) = setup("cache-oversized").await;
    let path = |name: &str| format!("{}/{name}", fixture.path);
    create(&writer, path("small"), "").await;
    writer.create(path("large"), vec![7; 10_000]).await.unwrap();
    for number in 0..10 {
        let child = path(&format!("wide/{number:01000}"));
        writer.create(child, "").with_parents().await.unwrap();
    }
    let limited = fixture.server.builder(LONG_SESSION).max_request_bytes(2000);
    let limited = limited.max_reply_bytes(0).connect().await.unwrap();
    limited.sync(&fixture.path).await.unwrap();
    let cache = live_cache(&limited, &fixture.path).await;
    let children = cache.children(&fixture.path);
    let names = Vec::from_iter(children.iter().map(|node| node.name()));
    assert_eq!(names, ["small"]);
}
