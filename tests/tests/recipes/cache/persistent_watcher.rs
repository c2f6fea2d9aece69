//! Tests that `PersistentWatcher` never misses a change silently. If connection loss, session
//! expiry or a slow reader causes it to miss changes, it must emit a `Gap` event.

use std::collections::BTreeMap;
use std::time::Duration;

use testkit::cancel::{drop_at, drop_points};
use testkit::wait::with_timeout;
use tests::recipe_fixture::RecipeFixture;
use tests::recipe_support::{
    assert_kind, assert_message, fails, next_err, next_ok, ok, setup, setup_pair, setup_proxied,
    setup_proxied_pair, start_outage, unreadable, wait_for,
};
use tests::server::Kind;
use tokio::time::Instant;
use zk_client::EventKind::{ChildrenChanged, Created, DataChanged, Deleted, Gap};
use zk_client::{Client, ErrorCode, EventKind, OpCode, WatchedEvent};
use zk_recipes::cache::PersistentWatcher;

/// Returns a fixture whose path exists, a client that has seen the path and a client for writes.
async fn setup_with_root(name: &str) -> (RecipeFixture, Client, Client) {
    let (fixture, client, writer) = setup_pair(name).await;
    writer.create(&fixture.path, "").await.unwrap();
    client.sync(&fixture.path).await.unwrap();
    (fixture, client, writer)
}

async fn watch_recursive(client: &Client, path: &str) -> PersistentWatcher {
    let watcher = PersistentWatcher::builder(client, path).recursive().start();
    ok(watcher).await
}

async fn next_event(watcher: &mut PersistentWatcher) -> WatchedEvent {
    next_ok(watcher.next()).await
}

async fn assert_events(watcher: &mut PersistentWatcher, events: &[(EventKind, &str)]) {
    for (kind, path) in events {
        let event = next_event(watcher).await;
        assert_eq!((event.kind, event.path.as_str()), (*kind, *path));
    }
}

/// Regression test for Curator GitHub issue 1259. When the client has a namespace, event paths must
/// be relative to that namespace.
#[tokio::test]
async fn github_1259_watcher_keeps_working_when_path_is_created_and_deleted() {
    let (fixture, client, writer) = setup_pair("watcher-life").await;
    let app = client.with_namespace(&fixture.path).unwrap();
    let mut node = ok(PersistentWatcher::start(&app, "/a")).await;
    let mut tree = watch_recursive(&app, "/a").await;
    assert_eq!(tree.path().as_str(), "/a");
    let path = &format!("{}/a", fixture.path);
    for _ in 0..2 {
        writer.create(path, "").with_parents().await.unwrap();
        writer.create(format!("{path}/b"), "").await.unwrap();
        writer.set_data(format!("{path}/b"), "").await.unwrap();
        writer.delete(path).with_children().await.unwrap();
        let node_events = [Created, ChildrenChanged, ChildrenChanged, Deleted];
        assert_events(&mut node, &node_events.map(|kind| (kind, "/a"))).await;
        assert_events(&mut tree, &[(Created, "/a"), (Created, "/a/b")]).await;
        assert_events(&mut tree, &[(DataChanged, "/a/b")]).await;
        assert_events(&mut tree, &[(Deleted, "/a/b"), (Deleted, "/a")]).await;
    }
    client.close().await.unwrap();
    let closed = next_err(tree.next()).await;
    assert!(closed.is_closed(), "{closed}");
    assert!(with_timeout(tree.next()).await.is_none());
}

#[tokio::test]
async fn fs_r17_watcher_emits_gap_after_reconnect_or_session_expiry() {
    let (fixture, client, proxy, writer) = setup_proxied_pair("watcher-gaps").await;
    writer.create(&fixture.path, "").await.unwrap();
    client.sync(&fixture.path).await.unwrap();
    let mut tree = watch_recursive(&client, &fixture.path).await;
    let mut node = ok(PersistentWatcher::start(&client, &fixture.path)).await;
    for expire_session in [false, true] {
        start_outage(&client, &proxy).await;
        if expire_session {
            fixture.kill_session(&client).await;
        } else {
            writer.set_data(&fixture.path, "unseen").await.unwrap();
        }
        proxy.refuse(false);
        for watcher in [&mut tree, &mut node] {
            assert_eq!(next_event(watcher).await.kind, Gap);
        }
        writer.set_data(&fixture.path, "").await.unwrap();
        for watcher in [&mut tree, &mut node] {
            assert_events(watcher, &[(DataChanged, &fixture.path)]).await;
        }
    }
}

/// A reader must converge on the server's state if it reloads the tree after each `Gap` event and
/// applies all other events.
#[tokio::test]
async fn fs_r17_reader_converges_under_random_faults() {
    let seed = testkit::seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let (fixture, client, proxy, writer) = setup_proxied_pair("watcher-chaos").await;
    let root = fixture.path.clone();
    writer.create(&root, "").await.unwrap();
    let reader = fixture.client().await;
    // Without a sync, a lagging server could report the creation of the root as an event.
    client.sync(&root).await.unwrap();
    // The buffer is small enough to overflow occasionally.
    let watcher = PersistentWatcher::builder(&client, &root).recursive();
    let mut watcher = ok(watcher.buffer(5).start()).await;
    let mzxid = async |path: &str| {
        // The reader's server may lag behind the watcher's.
        reader.sync(path).await.unwrap();
        let stat = reader.exists(path).await.unwrap();
        stat.map(|stat| stat.mzxid)
    };
    let paths: Vec<_> = (0..5).map(|number| format!("{root}/{number}")).collect();
    let mut cached: BTreeMap<_, _> = paths.iter().map(|path| (path.clone(), None)).collect();
    for round in 0..40 {
        for _ in 0..rng.u8(..12) {
            let path = &*paths[rng.usize(..5)];
            // Some of these fail with `NoNode` or `NodeExists`.
            let _ = match rng.u8(..3) {
                0 => writer.delete(path).await,
                1 => writer.create(path, "").await.map(drop),
                _ => writer.set_data(path, "").await.map(drop),
            };
            if rng.u8(..20) == 0 {
                proxy.disconnect_all();
            }
        }
        if round % 10 == 9 {
            fixture.kill_session(&client).await;
        }
        let mut expected = BTreeMap::new();
        for path in &paths {
            expected.insert(path.clone(), mzxid(path).await);
        }
        while cached != expected {
            let event = next_event(&mut watcher).await;
            let stale = match event.kind {
                Gap => paths.clone(),
                _ => vec![event.path.to_string()],
            };
            for path in stale {
                let now = mzxid(&path).await;
                cached.insert(path, now);
            }
        }
    }
    writer.delete(&root).with_children().await.unwrap();
}

#[tokio::test]
async fn only_slow_reader_receives_gap_when_its_buffer_overflows() {
    let (fixture, client, writer) = setup_with_root("watcher-slow").await;
    let slow = PersistentWatcher::builder(&client, &fixture.path).buffer(3);
    let mut slow = slow.start().await.unwrap();
    let mut other = watch_recursive(&client, &fixture.path).await;
    let changed = (DataChanged, &*fixture.path);
    for _ in 0..2 {
        for _ in 0..10 {
            writer.set_data(&fixture.path, "").await.unwrap();
        }
        // The slow reader does not block other watchers.
        assert_events(&mut other, &[changed; 10]).await;
        assert_events(&mut slow, &[changed; 3]).await;
        assert_eq!(next_event(&mut slow).await.kind, Gap);
    }
    writer.set_data(&fixture.path, "").await.unwrap();
    assert_events(&mut slow, &[changed]).await;
}

#[tokio::test]
async fn dropping_watcher_does_not_affect_others_on_same_path() {
    let (fixture, client, writer) = setup_with_root("watcher-several").await;
    let changed = [(DataChanged, &*fixture.path)];
    let first = watch_recursive(&client, &fixture.path).await;
    let mut second = watch_recursive(&client, &fixture.path).await;
    let third = PersistentWatcher::start(&client, &fixture.path).await;
    drop(first);
    writer.set_data(&fixture.path, "").await.unwrap();
    assert_events(&mut second, &changed).await;
    drop(third.unwrap());
    writer.set_data(&fixture.path, "").await.unwrap();
    assert_events(&mut second, &changed).await;
    drop(second);
    fixture.wait_clean(&writer).await;
}

/// Regression test for Curator GitHub issue 1292. The watch must not leak even if the client cannot
/// send the removeWatches request.
#[tokio::test]
async fn github_1292_no_watch_leaks_if_watcher_is_dropped_while_disconnected() {
    let (fixture, client, proxy) = setup_proxied("watcher-cut-off").await;
    let node = PersistentWatcher::start(&client, &fixture.path).await;
    let tree = watch_recursive(&client, &fixture.path).await;
    start_outage(&client, &proxy).await;
    drop((node.unwrap(), tree));
    proxy.refuse(false);
    // The client restores its watches before this request completes.
    ok(client.exists("/").send()).await;
    fixture.wait_clean(&client).await;
}

/// CURATOR-729: retries must back off, and must stop when the client is closed.
#[tokio::test]
async fn curator_729_add_watch_is_not_retried_after_client_is_closed() {
    let (fixture, client, proxy) = setup_proxied("watcher-throttled").await;
    let mut watcher = ok(PersistentWatcher::start(&client, &fixture.path)).await;
    proxy.reject(OpCode::ADD_WATCH, ErrorCode::THROTTLED_OP);
    // Without an outage, the client could resume the old session first, which yields a gap.
    start_outage(&client, &proxy).await;
    fixture.kill_session(&client).await;
    proxy.refuse(false);
    wait_for("a new session", async || client.state().is_connected()).await;
    let (start, before) = (Instant::now(), proxy.request_count(OpCode::ADD_WATCH));
    let closed = async {
        let is_retried = async || proxy.request_count(OpCode::ADD_WATCH) >= before + 5;
        wait_for("five attempts", is_retried).await;
        let elapsed = start.elapsed();
        client.close().await.unwrap();
        elapsed
    };
    let (last, elapsed) = tokio::join!(with_timeout(watcher.next()), closed);
    assert!(elapsed >= Duration::from_millis(80), "{elapsed:?}");
    assert!(last.unwrap().unwrap_err().is_closed());
    assert!(with_timeout(watcher.next()).await.is_none());
}

#[tokio::test]
async fn cancelled_start_leaks_no_watch() {
    let (fixture, client) = setup("watcher-dropped").await;
    for drop_point in drop_points(8) {
        let builder = PersistentWatcher::builder(&client, &fixture.path).recursive();
        drop(drop_at(builder.start(), drop_point).await);
    }
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn no_event_is_lost_when_next_is_cancelled() {
    let (fixture, client, writer) = setup_with_root("watcher-waits").await;
    let mut watcher = watch_recursive(&client, &fixture.path).await;
    // In the second round, the watch must be re-added in a new session.
    for round in 0..2 {
        for drop_point in drop_points(8) {
            if round == 1 {
                fixture.kill_session(&client).await;
            } else {
                writer.set_data(&fixture.path, "").await.unwrap();
            }
            let event = match drop_at(watcher.next(), drop_point).await {
                Some(event) => event.unwrap().unwrap(),
                None => next_event(&mut watcher).await,
            };
            let expected = [DataChanged, Gap][round];
            assert_eq!(event.kind, expected, "{drop_point:?}");
        }
    }
    drop(watcher);
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn unreadable_nodes_produce_no_events() {
    let (fixture, client, writer) = setup_with_root("watcher-acl").await;
    let mut watcher = watch_recursive(&client, &fixture.path).await;
    let secret = format!("{}/secret", fixture.path);
    ok(writer.create(&secret, "").acl([unreadable()])).await;
    writer.delete(&secret).await.unwrap();
    writer.set_data(&fixture.path, "").await.unwrap();
    if !Kind::from_env().filters_events_by_acl() {
        let leaked = [(Created, &*secret), (Deleted, &*secret)];
        assert_events(&mut watcher, &leaked).await;
    }
    assert_events(&mut watcher, &[(DataChanged, &fixture.path)]).await;
}

#[tokio::test]
async fn watcher_fails_when_server_lacks_persistent_watches() {
    let (fixture, client, proxy) = setup_proxied("watcher-unsupported").await;
    proxy.reject(OpCode::ADD_WATCH, ErrorCode::UNIMPLEMENTED);
    let error = fails(PersistentWatcher::start(&client, &fixture.path)).await;
    assert_eq!(error.code(), Some(ErrorCode::UNIMPLEMENTED));
    assert_message(&error, "require ZooKeeper 3.6 or later");
    let error = PersistentWatcher::start(&client, "a").await.unwrap_err();
    assert_kind!(error, BadPath(_));

    // If the server rejects the watch in a later session, the stream yields the error and retries.
    proxy.heal();
    client.sync("/").await.unwrap();
    proxy.disconnect_all();
    client.sync("/").await.unwrap();
    let mut watcher = ok(PersistentWatcher::start(&client, &fixture.path)).await;
    proxy.reject(OpCode::ADD_WATCH, ErrorCode::UNIMPLEMENTED);
    // Without an outage, the client could resume the old session first, which yields a gap.
    start_outage(&client, &proxy).await;
    fixture.kill_session(&client).await;
    proxy.refuse(false);
    let error = next_err(watcher.next()).await;
    assert_eq!(error.code(), Some(ErrorCode::UNIMPLEMENTED));
    assert_eq!(next_err(watcher.next()).await.code(), error.code());
}
