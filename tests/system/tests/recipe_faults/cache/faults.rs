//! Fault tests for `CuratorCache`: after connection loss or session expiry, the cache converges to
//! the server's state and reports what changed.

use std::assert_matches;

use testkit::cancel::{drop_at, drop_points};
use tests::cache_checker::{ChangeReplayer, server_nodes, snapshot_nodes};
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::cache::live_cache;
use tests::recipe_support::{
    assert_unreachable, create, fails, next_ok, ok, setup, setup_pair, setup_proxied,
    setup_proxied_pair, start_outage, wait_for,
};
use zk_client::Outcome;
use zk_recipes::cache::{CacheState, CuratorCache, PersistentWatcher};

/// Regression test for CURATOR-391. The cache must detect that a node was deleted and recreated,
/// even if its version and child count are the same as before.
#[tokio::test]
async fn fs_r16_cache_reports_exactly_the_missed_changes_after_reconnect() {
    let (fixture, writer) = setup("cache-gap").await;
    let root = &fixture.path;
    let path = |name: &str| format!("{root}/{name}");
    let create_with_child = async |name: &str| {
        let child = format!("{}/child", path(name));
        writer.create(child, "").with_parents().await.unwrap();
    };
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    for name in ["gone", "made-again", "same", "written"] {
        create_with_child(name).await;
    }
    // In an ensemble, the cache's server may lag behind the writer's.
    client.sync(root).await.unwrap();
    let cache = CuratorCache::start(&client, root).unwrap();
    let mut replayer = ChangeReplayer::new(cache.changes());
    replayer.wait_live().await;
    for is_new_session in [false, true] {
        start_outage(&client, &proxy).await;
        assert_matches!(cache.state(), CacheState::Stale);
        writer.delete(path("gone")).with_children().await.unwrap();
        ok(writer.delete(path("made-again")).with_children()).await;
        create_with_child("made-again").await;
        writer.set_data(path("written"), "now").await.unwrap();
        create_with_child("new").await;
        if is_new_session {
            fixture.kill_session(&client).await;
        }
        proxy.refuse(false);
        let server_state = server_nodes(&writer, root).await;
        let mut events = replayer.wait_for_nodes(&server_state).await;
        assert_eq!(events.first().unwrap(), "stale");
        events.retain(|event| !["stale", "live"].contains(&&**event));
        events.sort();
        let created = ["made-again", "made-again/child", "new", "new/child"];
        let deleted = ["gone", "gone/child", "made-again", "made-again/child"];
        let mut expected = vec![format!("= {}", path("written"))];
        expected.extend(created.map(|name| format!("+ {}", path(name))));
        expected.extend(deleted.map(|name| format!("- {}", path(name))));
        expected.sort();
        assert_eq!(events, expected, "new session: {is_new_session}");
        assert!(cache.state().is_live());
        writer.delete(path("new")).with_children().await.unwrap();
        create_with_child("gone").await;
        replayer.catch_up(&writer, root).await;
    }
    drop((cache, replayer));
    writer.delete(root).with_children().await.unwrap();
    fixture.wait_clean(&writer).await;
}

#[tokio::test]
async fn curator_328_cache_starts_while_disconnected() {
    let (fixture, client, proxy, writer) = setup_proxied_pair("cache-offline").await;
    start_outage(&client, &proxy).await;
    let cache = CuratorCache::start(&client, &fixture.path).unwrap();
    let mut replayer = ChangeReplayer::new(cache.changes());
    assert_matches!(cache.state(), CacheState::Loading);
    writer.create(&fixture.path, "on").await.unwrap();
    proxy.refuse(false);
    replayer.catch_up(&writer, &fixture.path).await;
    writer.delete(&fixture.path).await.unwrap();
}

/// Performs random writes while dropping connections and expiring sessions. The cache must converge
/// to the server's state, and so must a copy rebuilt from the change stream.
#[tokio::test]
async fn fs_r16_cache_converges_after_random_faults() {
    let seed = testkit::seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let (fixture, writer) = setup("cache-random-faults").await;
    let root = &fixture.path;
    let mut paths = vec![root.clone()];
    for parent in 0..7 {
        paths.extend(["a", "b"].map(|name| format!("{}/{name}", paths[parent])));
    }
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let cache = CuratorCache::start(&client, root).unwrap();
    let mut replayer = ChangeReplayer::new(cache.changes());
    for round in 0..30 {
        for _ in 0..rng.u8(..20) {
            let path = &*paths[rng.usize(..paths.len())];
            // `NoNode`, `NodeExists` and `NotEmpty` errors are expected.
            let _ = match rng.u8(..5) {
                0 => writer.delete(path).await,
                1 | 2 => writer.create(path, "").await.map(drop),
                _ => writer.set_data(path, [rng.u8(..)]).await.map(drop),
            };
            if rng.u8(..15) == 0 {
                proxy.disconnect_all();
            }
        }
        if round % 10 == 9 {
            fixture.kill_session(&client).await;
        }
        let server_state = server_nodes(&writer, root).await;
        // A match does not mean that the cache has caught up. It may reflect an earlier,
        // identical state while events are still in flight.
        let matches = async || snapshot_nodes(&cache.snapshot()) == server_state;
        wait_for("the cache matches the server", matches).await;
        replayer.wait_for_nodes(&server_state).await;
    }
    drop((cache, replayer));
    if writer.exists(root).await.unwrap().is_some() {
        writer.delete(root).with_children().await.unwrap();
    }
    fixture.wait_clean(&writer).await;
}

/// Caches that share a client also share server-side watches, so dropping one cache must not affect
/// the others.
#[tokio::test]
async fn caches_sharing_session_are_independent() {
    let (fixture, writer) = setup("cache-several").await;
    let root = &fixture.path;
    let client = fixture.client().await;
    let first = CuratorCache::start(&client, root).unwrap();
    let second = CuratorCache::start(&client, root).unwrap();
    let single_node = CuratorCache::builder(&client, root).single_node();
    let single_node = single_node.start().unwrap();
    for cache in [&first, &second, &single_node] {
        ok(cache.wait_live()).await;
    }
    drop(first);
    create(&writer, format!("{root}/a"), "").await;
    for (cache, len) in [(&second, 2), (&single_node, 1)] {
        ok(cache.sync()).await;
        assert_eq!(cache.snapshot().len(), len);
    }
    drop(second);
    writer.set_data(root, "last").await.unwrap();
    ok(single_node.sync()).await;
    assert_eq!(single_node.get(root).unwrap().data(), b"last");
    drop(single_node);
    writer.delete(root).with_children().await.unwrap();
    fixture.wait_clean(&writer).await;
}

#[tokio::test]
async fn no_change_is_lost_when_cache_calls_are_cancelled() {
    let (fixture, client, writer) = setup_pair("cache-dropped").await;
    let root = &fixture.path;
    writer.create(root, "").await.unwrap();
    let cache = CuratorCache::start(&client, root).unwrap();
    let mut changes = cache.changes();
    let mut received = Vec::new();
    for point in drop_points(6) {
        drop(drop_at(cache.wait_live(), point).await);
        writer.set_data(root, "").await.unwrap();
        drop(drop_at(cache.sync(), point).await);
        if let Some(change) = drop_at(changes.next(), point).await {
            received.push(change.unwrap().unwrap());
        }
    }
    ok(cache.sync()).await;
    let version = writer.get_data(root).await.unwrap().stat.version;
    assert_eq!(cache.get(root).unwrap().stat().version, version);
    while !received.iter().any(|change| match change {
        zk_recipes::cache::CacheChange::Created(node) => node.stat().version == version,
        zk_recipes::cache::CacheChange::Changed { new, .. } => new.stat().version == version,
        _ => false,
    }) {
        received.push(next_ok(changes.next()).await);
    }
    for point in drop_points(6) {
        let cache = CuratorCache::start(&client, root).unwrap();
        drop(drop_at(cache.wait_live(), point).await);
    }
    drop((cache, changes));
    writer.delete(root).await.unwrap();
    fixture.wait_clean(&writer).await;
}

#[tokio::test]
async fn sync_and_watcher_start_time_out_during_outage_but_close_succeeds() {
    let (fixture, client, proxy) = setup_proxied("cache-outage").await;
    let cache = live_cache(&client, &fixture.path).await;
    start_outage(&client, &proxy).await;
    let limit = std::time::Duration::from_millis(50);
    let watcher = PersistentWatcher::start(&client, &fixture.path);
    assert_unreachable(&fails(cache.sync().timeout(limit)).await, Outcome::NotDone);
    assert_unreachable(&fails(watcher.timeout(limit)).await, Outcome::NotDone);
    cache.close().await.unwrap();
}
