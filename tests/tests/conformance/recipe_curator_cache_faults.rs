//! `CuratorCache` when connections, replies and sessions are lost: in the end it is equal to the server, and has told all that happened.

use testkit::cancel::{drop_at, drop_points};
use testkit::proxy::Proxy;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::backend::Connect as _;
use tests::cache_checker::{ChangeReplayer, server_nodes, snapshot_nodes};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, wait_state};
use zk_client::Client;
use zk_recipes::{CacheState, CuratorCache};

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("cache-{test}")).await
}

async fn client(fixture: &RecipeFixture, is_old: bool) -> (Client, Proxy) {
    let proxy = fixture.server.proxy().await;
    proxy.emulate_pre_3_6(is_old);
    (proxy.client(LONG_SESSION).await, proxy)
}

/// CURATOR-391, and what a version and a number of children do not show: a node that was deleted and made again looks as before.
#[tokio::test]
async fn fs_r16_what_happens_in_a_gap_is_told_and_nothing_else() {
    let fixture = fixture("gap").await;
    let writer = fixture.client().await;
    let top = &fixture.path;
    let path = |name: &str| format!("{top}/{name}");
    let make = async |name: &str| {
        let child = format!("{}/child", path(name));
        writer.create(child, "").with_parents().await.unwrap();
    };
    for is_old in [false, true] {
        let (client, proxy) = client(&fixture, is_old).await;
        for name in ["gone", "made-again", "same", "written"] {
            make(name).await;
        }
        // In an ensemble, the cache's server may lag behind the writer's.
        client.sync(top).await.unwrap();
        let cache = CuratorCache::start(&client, top).unwrap();
        let mut reader = ChangeReplayer::new(cache.changes());
        reader.wait_live().await;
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
            make("made-again").await;
            writer.set_data(path("written"), "now").await.unwrap();
            make("new").await;
            if is_new_session {
                fixture.kill_session(&client).await;
            }
            proxy.refuse(false);
            let truth = server_nodes(&writer, top).await;
            let mut told = reader.wait_for_nodes(&truth).await;
            assert_eq!(told.first().unwrap(), "stale");
            told.retain(|told| !["stale", "live"].contains(&&**told));
            told.sort();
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
            .map(|[what, name]| format!("{what} {}", path(name)));
            expected.sort();
            assert_eq!(
                told, expected,
                "old: {is_old}, new session: {is_new_session}"
            );
            assert!(cache.state().is_live());
            writer.delete(path("new")).with_children().await.unwrap();
            make("gone").await;
            reader
                .wait_for_nodes(&server_nodes(&writer, top).await)
                .await;
        }
        drop(cache);
        writer.delete(top).with_children().await.unwrap();
        fixture.wait_clean(&writer).await;
    }
}

/// CURATOR-328: it is started while there is no server.
#[tokio::test]
async fn curator_328_it_may_start_without_a_connection() {
    let fixture = fixture("offline").await;
    let writer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    let cache = CuratorCache::start(&client, &fixture.path).unwrap();
    let mut reader = ChangeReplayer::new(cache.changes());
    assert!(matches!(cache.state(), CacheState::Loading));
    writer.create(&fixture.path, "on").await.unwrap();
    proxy.refuse(false);
    reader
        .wait_for_nodes(&server_nodes(&writer, &fixture.path).await)
        .await;
    writer.delete(&fixture.path).await.unwrap();
}

/// Any number of writers, connections and sessions that come and go: a reader who applies what he is told has what the server has.
#[tokio::test]
async fn fs_r16_it_is_equal_to_the_server_after_any_weather() {
    let seed = testkit::seed();
    let mut random = fastrand::Rng::with_seed(seed);
    let fixture = fixture("weather").await;
    let writer = fixture.client().await;
    let top = &fixture.path;
    let mut paths = vec![top.clone()];
    for parent in 0..7 {
        paths.extend(["a", "b"].map(|name| format!("{}/{name}", paths[parent])));
    }
    for is_old in [false, true] {
        let (client, proxy) = client(&fixture, is_old).await;
        let cache = CuratorCache::start(&client, top).unwrap();
        let mut reader = ChangeReplayer::new(cache.changes());
        for round in 0..30 {
            for _ in 0..random.u8(..20) {
                let path = &*paths[random.usize(..paths.len())];
                // Some are refused, for there is a node or none.
                let _ = match random.u8(..5) {
                    0 => writer.delete(path).await,
                    1 | 2 => writer.create(path, "").await.map(drop),
                    _ => writer
                        .set_data(path, random.u8(..).to_string())
                        .await
                        .map(drop),
                };
                if random.u8(..15) == 0 {
                    proxy.disconnect_all();
                }
            }
            if round % 10 == 9 {
                fixture.kill_session(&client).await;
            }
            let truth = server_nodes(&writer, top).await;
            // The same may have been there before, and what happened in between is still to come.
            eventually("the cache is equal", WAIT_TIMEOUT, async || {
                (snapshot_nodes(&cache.snapshot()) == truth).then_some(())
            })
            .await;
            reader.wait_for_nodes(&truth).await;
        }
        drop(cache);
        if writer.exists(top).await.unwrap().is_some() {
            writer.delete(top).with_children().await.unwrap();
        }
        fixture.wait_clean(&writer).await;
    }
}

/// Several caches of one client do not disturb each other, nor do other watches.
#[tokio::test]
async fn several_caches_share_a_session() {
    let fixture = fixture("several").await;
    let writer = fixture.client().await;
    let top = &fixture.path;
    for is_old in [false, true] {
        let (client, _proxy) = client(&fixture, is_old).await;
        let first = CuratorCache::start(&client, top).unwrap();
        let second = CuratorCache::start(&client, top).unwrap();
        let node = CuratorCache::builder(&client, top)
            .single_node()
            .start()
            .unwrap();
        for cache in [&first, &second, &node] {
            with_timeout(cache.wait_live()).await.unwrap();
        }
        drop(first);
        writer
            .create(format!("{top}/a"), "")
            .with_parents()
            .await
            .unwrap();
        for (cache, len) in [(&second, 2), (&node, 1)] {
            with_timeout(cache.sync()).await.unwrap();
            assert_eq!(cache.snapshot().len(), len);
        }
        drop(second);
        writer.set_data(top, "last").await.unwrap();
        with_timeout(node.sync()).await.unwrap();
        assert_eq!(node.get(top).unwrap().data(), b"last");
        drop(node);
        writer.delete(top).with_children().await.unwrap();
        fixture.wait_clean(&writer).await;
    }
}

#[tokio::test]
async fn waits_that_are_dropped_anywhere_lose_nothing() {
    let fixture = fixture("dropped").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
    let top = &fixture.path;
    writer.create(top, "").await.unwrap();
    let cache = CuratorCache::start(&client, top).unwrap();
    let mut changes = cache.changes();
    let mut versions = Vec::new();
    for way in drop_points(6) {
        drop(drop_at(cache.wait_live(), way).await);
        writer.set_data(top, "").await.unwrap();
        drop(drop_at(cache.sync(), way).await);
        if let Some(change) = drop_at(changes.next(), way).await {
            versions.push(change.unwrap().unwrap());
        }
    }
    with_timeout(cache.sync()).await.unwrap();
    let version = writer.get_data(top).await.unwrap().stat.version;
    assert_eq!(cache.get(top).unwrap().stat().version, version);
    while !versions.iter().any(|change| match change {
        zk_recipes::CacheChange::Created(node) => node.stat().version == version,
        zk_recipes::CacheChange::Changed { new, .. } => new.stat().version == version,
        _ => false,
    }) {
        versions.push(with_timeout(changes.next()).await.unwrap().unwrap());
    }
    for way in drop_points(6) {
        let cache = CuratorCache::start(&client, top).unwrap();
        drop(drop_at(cache.wait_live(), way).await);
    }
    drop(cache);
    writer.delete(top).await.unwrap();
    fixture.wait_clean(&writer).await;
}
