//! Tests that `PersistentWatcher` never misses a change silently. If connection loss, session
//! expiry or a slow reader causes it to miss changes, it must emit a `Gap` event.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use testkit::cancel::{drop_at, drop_points};
use testkit::fake::FakeServer;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, wait_state};
use tests::server::Kind;
use zk_client::{Acl, Client, ErrorCode, EventKind, Id, OpCode, Perms, WatchedEvent};
use zk_recipes::{ErrorKind, PersistentWatcher};

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("watcher-{test}")).await
}

async fn watch_recursive(client: &Client, path: &str) -> PersistentWatcher {
    let watcher = PersistentWatcher::builder(client, path).recursive().start();
    with_timeout(watcher).await.unwrap()
}

async fn next_event(watcher: &mut PersistentWatcher) -> WatchedEvent {
    with_timeout(watcher.next()).await.unwrap().unwrap()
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
    let fixture = fixture("life").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
    let app = client.with_namespace(&fixture.path).unwrap();
    let mut node = with_timeout(PersistentWatcher::start(&app, "/a"))
        .await
        .unwrap();
    let mut tree = watch_recursive(&app, "/a").await;
    assert_eq!(tree.path().as_str(), "/a");
    let path = &format!("{}/a", fixture.path);
    for _ in 0..2 {
        writer.create(path, "").with_parents().await.unwrap();
        writer.create(format!("{path}/b"), "").await.unwrap();
        writer.set_data(format!("{path}/b"), "").await.unwrap();
        writer.delete(path).with_children().await.unwrap();
        let mut node_events = vec![
            (EventKind::Created, "/a"),
            (EventKind::ChildrenChanged, "/a"),
        ];
        node_events.extend([
            (EventKind::ChildrenChanged, "/a"),
            (EventKind::Deleted, "/a"),
        ]);
        assert_events(&mut node, &node_events).await;
        let tree_events = [
            (EventKind::Created, "/a"),
            (EventKind::Created, "/a/b"),
            (EventKind::DataChanged, "/a/b"),
            (EventKind::Deleted, "/a/b"),
            (EventKind::Deleted, "/a"),
        ];
        assert_events(&mut tree, &tree_events).await;
    }
    client.close().await.unwrap();
    let closed = with_timeout(tree.next()).await.unwrap().unwrap_err();
    assert!(closed.is_closed(), "{closed}");
    assert!(with_timeout(tree.next()).await.is_none());
}

#[tokio::test]
async fn fs_r17_watcher_emits_gap_after_reconnect_or_session_expiry() {
    let fixture = fixture("gaps").await;
    let writer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    writer.create(&fixture.path, "").await.unwrap();
    client.sync(&fixture.path).await.unwrap();
    let mut tree = watch_recursive(&client, &fixture.path).await;
    let mut node = PersistentWatcher::start(&client, &fixture.path)
        .await
        .unwrap();
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    writer.set_data(&fixture.path, "unseen").await.unwrap();
    proxy.refuse(false);
    for watcher in [&mut tree, &mut node] {
        assert_eq!(next_event(watcher).await.kind, EventKind::Gap);
    }
    writer.set_data(&fixture.path, "").await.unwrap();
    for watcher in [&mut tree, &mut node] {
        assert_events(watcher, &[(EventKind::DataChanged, &fixture.path)]).await;
    }

    fixture.kill_session(&client).await;
    for watcher in [&mut tree, &mut node] {
        assert_eq!(next_event(watcher).await.kind, EventKind::Gap);
    }
    writer.set_data(&fixture.path, "").await.unwrap();
    for watcher in [&mut tree, &mut node] {
        assert_events(watcher, &[(EventKind::DataChanged, &fixture.path)]).await;
    }
}

/// A reader must converge on the server's state if it reloads the tree after each `Gap` event and
/// applies all other events.
#[tokio::test]
async fn fs_r17_reader_converges_under_random_faults() {
    let seed = testkit::seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let fixture = fixture("chaos").await;
    let writer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let root = fixture.path.clone();
    writer.create(&root, "").await.unwrap();
    let reader = fixture.client().await;
    // Without a sync, a lagging server could report the creation of the root as an event.
    client.sync(&root).await.unwrap();
    // The buffer is small enough to overflow occasionally.
    let watcher = PersistentWatcher::builder(&client, &root).recursive();
    let mut watcher = with_timeout(watcher.buffer(5).start()).await.unwrap();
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
                EventKind::Gap => paths.clone(),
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
    let fixture = fixture("slow").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
    writer.create(&fixture.path, "").await.unwrap();
    client.sync(&fixture.path).await.unwrap();
    let slow = PersistentWatcher::builder(&client, &fixture.path).buffer(3);
    let mut slow = slow.start().await.unwrap();
    let mut other = watch_recursive(&client, &fixture.path).await;
    let changed = (EventKind::DataChanged, &*fixture.path);
    for _ in 0..2 {
        for _ in 0..10 {
            writer.set_data(&fixture.path, "").await.unwrap();
        }
        // The slow reader does not block other watchers.
        assert_events(&mut other, &[changed; 10]).await;
        assert_events(&mut slow, &[changed; 3]).await;
        assert_eq!(next_event(&mut slow).await.kind, EventKind::Gap);
    }
    writer.set_data(&fixture.path, "").await.unwrap();
    assert_events(&mut slow, &[changed]).await;
}

#[tokio::test]
async fn dropping_watcher_does_not_affect_others_on_same_path() {
    let fixture = fixture("several").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
    writer.create(&fixture.path, "").await.unwrap();
    client.sync(&fixture.path).await.unwrap();
    let changed = [(EventKind::DataChanged, &*fixture.path)];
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
    let fixture = fixture("cut-off").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let node = PersistentWatcher::start(&client, &fixture.path).await;
    let tree = watch_recursive(&client, &fixture.path).await;
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    drop((node.unwrap(), tree));
    proxy.refuse(false);
    // The client restores its watches before this request completes.
    with_timeout(client.exists("/").send()).await.unwrap();
    fixture.wait_clean(&client).await;
}

/// CURATOR-729: retries must back off, and must stop when the client is closed.
#[tokio::test]
async fn curator_729_add_watch_is_not_retried_after_client_is_closed() {
    let fake = FakeServer::start().await;
    let client = Client::connect(fake.addr.to_string()).await.unwrap();
    let mut watcher = with_timeout(PersistentWatcher::start(&client, "/a"))
        .await
        .unwrap();
    fake.set_rejected(Some((OpCode::ADD_WATCH, ErrorCode::THROTTLED_OP)));
    fake.expire_all();
    let (start, before) = (Instant::now(), fake.request_count(OpCode::ADD_WATCH));
    let closed = async {
        let attempts = |fake: &FakeServer| fake.request_count(OpCode::ADD_WATCH) >= before + 5;
        fake.wait_until("five attempts", attempts).await;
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
    let fixture = fixture("dropped").await;
    let client = fixture.client().await;
    for drop_point in drop_points(8) {
        let builder = PersistentWatcher::builder(&client, &fixture.path).recursive();
        drop(drop_at(builder.start(), drop_point).await);
    }
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn no_event_is_lost_when_next_is_cancelled() {
    let fixture = fixture("waits").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
    writer.create(&fixture.path, "").await.unwrap();
    client.sync(&fixture.path).await.unwrap();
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
            let expected = [EventKind::DataChanged, EventKind::Gap][round];
            assert_eq!(event.kind, expected, "{drop_point:?}");
        }
    }
    drop(watcher);
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn unreadable_nodes_produce_no_events() {
    let fixture = fixture("acl").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
    writer.create(&fixture.path, "").await.unwrap();
    client.sync(&fixture.path).await.unwrap();
    let mut watcher = watch_recursive(&client, &fixture.path).await;
    let secret = format!("{}/secret", fixture.path);
    let unreadable = Acl {
        perms: Perms(Perms::ALL.0 & !Perms::READ.0),
        id: Id::anyone(),
    };
    let create = writer.create(&secret, "").acl(vec![unreadable]);
    create.await.unwrap();
    writer.delete(&secret).await.unwrap();
    writer.set_data(&fixture.path, "").await.unwrap();
    if Kind::from_env() == Kind::Apache36 {
        // This release does not filter events by ACL (CVE-2024-23944).
        let leaked = [
            (EventKind::Created, &*secret),
            (EventKind::Deleted, &*secret),
        ];
        assert_events(&mut watcher, &leaked).await;
    }
    assert_events(&mut watcher, &[(EventKind::DataChanged, &fixture.path)]).await;
}

#[tokio::test]
async fn watcher_fails_when_server_lacks_persistent_watches() {
    let fake = FakeServer::start().await;
    let client = Client::connect(fake.addr.to_string()).await.unwrap();
    fake.set_rejected(Some((OpCode::ADD_WATCH, ErrorCode::UNIMPLEMENTED)));
    let error = with_timeout(PersistentWatcher::start(&client, "/a")).await;
    let error = error.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::UNIMPLEMENTED));
    assert!(
        error.to_string().contains("require ZooKeeper 3.6 or later"),
        "{error}"
    );
    let error = PersistentWatcher::start(&client, "a").await.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::BadPath(_)), "{error}");

    // If the server rejects the watch in a later session, the stream yields the error and then
    // ends.
    fake.set_rejected(None);
    client.sync("/").await.unwrap();
    fake.disconnect_all();
    client.sync("/").await.unwrap();
    let mut watcher = with_timeout(PersistentWatcher::start(&client, "/a"))
        .await
        .unwrap();
    fake.set_rejected(Some((OpCode::ADD_WATCH, ErrorCode::UNIMPLEMENTED)));
    fake.expire_all();
    let error = with_timeout(watcher.next()).await.unwrap().unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::UNIMPLEMENTED));
    assert!(with_timeout(watcher.next()).await.is_none());
}
