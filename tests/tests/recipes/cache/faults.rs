//! Fault tests for `CuratorCache`: after connection loss or session expiry, the cache converges to
//! the server's state and reports what changed.

use testkit::cancel::{drop_at, drop_points};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::cache_checker::{ChangeReplayer, server_nodes, snapshot_nodes};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, wait_state};
use zk_client::Outcome;
use zk_recipes::{CacheState, CuratorCache, PersistentWatcher};

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("cache-{test}")).await
}

/// Regression test for CURATOR-391. The cache must detect that a node was deleted and recreated,
/// even if its version and child count are the same as before.
#[tokio::test]
async fn fs_r16_cache_reports_exactly_the_missed_changes_after_reconnect() {
    let fixture = fixture("gap").await;
    let writer = fixture.client().await;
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
        proxy.refuse(true);
        proxy.disconnect_all();
        wait_state(&client, |state| !state.is_connected()).await;
        assert!(matches!(cache.state(), CacheState::Stale));
        writer.delete(path("gone")).with_children().await.unwrap();
        writer
            .delete(path("made-again"))
            .with_children()
            .await
            .unwrap();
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
        let mut expected = [
            ["+", "made-again"],
            ["+", "made-again/child"],
            ["+", "new"],
            ["+", "new/child"],
            ["-", "gone"],
            ["-", "gone/child"],
            ["-", "made-again"],
            ["-", "made-again/child"],
            ["=", "written"],
        ]
        .map(|[op, name]| format!("{op} {}", path(name)));
        expected.sort();
        assert_eq!(events, expected, "new session: {is_new_session}");
        assert!(cache.state().is_live());
        writer.delete(path("new")).with_children().await.unwrap();
        create_with_child("gone").await;
        replayer
            .wait_for_nodes(&server_nodes(&writer, root).await)
            .await;
    }
    drop((cache, replayer));
    writer.delete(root).with_children().await.unwrap();
    fixture.wait_clean(&writer).await;
}

#[tokio::test]
async fn curator_328_cache_starts_while_disconnected() {
    let fixture = fixture("offline").await;
    let writer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    let cache = CuratorCache::start(&client, &fixture.path).unwrap();
    let mut replayer = ChangeReplayer::new(cache.changes());
    assert!(matches!(cache.state(), CacheState::Loading));
    writer.create(&fixture.path, "on").await.unwrap();
    proxy.refuse(false);
    replayer
        .wait_for_nodes(&server_nodes(&writer, &fixture.path).await)
        .await;
    writer.delete(&fixture.path).await.unwrap();
}

/// Performs random writes while dropping connections and expiring sessions. The cache must converge
/// to the server's state, and so must a copy rebuilt from the change stream.
#[tokio::test]
async fn fs_r16_cache_converges_after_random_faults() {
    let seed = testkit::seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let fixture = fixture("random-faults").await;
    let writer = fixture.client().await;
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
                _ => writer
                    .set_data(path, rng.u8(..).to_string())
                    .await
                    .map(drop),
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
        eventually("the cache matches the server", WAIT_TIMEOUT, async || {
            (snapshot_nodes(&cache.snapshot()) == server_state).then_some(())
        })
        .await;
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
    let fixture = fixture("several").await;
    let writer = fixture.client().await;
    let root = &fixture.path;
    let client = fixture.client().await;
    let first = CuratorCache::start(&client, root).unwrap();
    let second = CuratorCache::start(&client, root).unwrap();
    let single_node = CuratorCache::builder(&client, root)
        .single_node()
        .start()
        .unwrap();
    for cache in [&first, &second, &single_node] {
        with_timeout(cache.wait_live()).await.unwrap();
    }
    drop(first);
    writer
        .create(format!("{root}/a"), "")
        .with_parents()
        .await
        .unwrap();
    for (cache, len) in [(&second, 2), (&single_node, 1)] {
        with_timeout(cache.sync()).await.unwrap();
        assert_eq!(cache.snapshot().len(), len);
    }
    drop(second);
    writer.set_data(root, "last").await.unwrap();
    with_timeout(single_node.sync()).await.unwrap();
    assert_eq!(single_node.get(root).unwrap().data(), b"last");
    drop(single_node);
    writer.delete(root).with_children().await.unwrap();
    fixture.wait_clean(&writer).await;
}

#[tokio::test]
async fn no_change_is_lost_when_cache_calls_are_cancelled() {
    let fixture = fixture("dropped").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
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
    with_timeout(cache.sync()).await.unwrap();
    let version = writer.get_data(root).await.unwrap().stat.version;
    assert_eq!(cache.get(root).unwrap().stat().version, version);
    while !received.iter().any(|change| match change {
        zk_recipes::CacheChange::Created(node) => node.stat().version == version,
        zk_recipes::CacheChange::Changed { new, .. } => new.stat().version == version,
        _ => false,
    }) {
        received.push(with_timeout(changes.next()).await.unwrap().unwrap());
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
    let fixture = fixture("outage").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let cache = CuratorCache::start(&client, &fixture.path).unwrap();
    with_timeout(cache.wait_live()).await.unwrap();
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    let timeout = std::time::Duration::from_millis(50);
    let watcher = PersistentWatcher::start(&client, &fixture.path);
    for error in [
        cache.sync().timeout(timeout).await.unwrap_err(),
        watcher.timeout(timeout).await.unwrap_err(),
    ] {
        assert!(error.is_unreachable(), "{error}");
        assert_eq!(error.outcome(), Outcome::NotDone);
    }
    cache.close().await.unwrap();
}
