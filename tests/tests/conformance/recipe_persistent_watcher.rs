//! `PersistentWatcher`: each change is told, or a gap is, whatever happens to connections, sessions and readers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use testkit::cancel::{drop_at, drop_points};
use testkit::fake::FakeServer;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, wait_state};
use zk_client::{Acl, Client, ErrorCode, EventKind, Id, OpCode, Perms, WatchedEvent};
use zk_recipes::{ErrorKind, PersistentWatcher};

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("watcher-{test}")).await
}

async fn below(client: &Client, path: &str) -> PersistentWatcher {
    let watcher = PersistentWatcher::builder(client, path).recursive().start();
    with_timeout(watcher).await.unwrap()
}

async fn next(watcher: &mut PersistentWatcher) -> WatchedEvent {
    with_timeout(watcher.next()).await.unwrap().unwrap()
}

async fn expect(watcher: &mut PersistentWatcher, events: &[(EventKind, &str)]) {
    for (kind, path) in events {
        let event = next(watcher).await;
        assert_eq!((event.kind, event.path.as_str()), (*kind, *path));
    }
}

/// GitHub 1259: also in a namespace, whose paths the events have.
#[tokio::test]
async fn github_1259_a_path_may_be_missing_deleted_and_made_again() {
    let fixture = fixture("life").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
    let app = client.with_namespace(&fixture.path).unwrap();
    let mut node = with_timeout(PersistentWatcher::start(&app, "/a"))
        .await
        .unwrap();
    let mut tree = below(&app, "/a").await;
    assert_eq!(tree.path().as_str(), "/a");
    let path = &format!("{}/a", fixture.path);
    for _ in 0..2 {
        writer.create(path, "").with_parents().await.unwrap();
        writer.create(format!("{path}/b"), "").await.unwrap();
        writer.set_data(format!("{path}/b"), "").await.unwrap();
        writer.delete(path).with_children().await.unwrap();
        let mut of_node = vec![
            (EventKind::Created, "/a"),
            (EventKind::ChildrenChanged, "/a"),
        ];
        of_node.extend([
            (EventKind::ChildrenChanged, "/a"),
            (EventKind::Deleted, "/a"),
        ]);
        expect(&mut node, &of_node).await;
        let of_tree = [
            (EventKind::Created, "/a"),
            (EventKind::Created, "/a/b"),
            (EventKind::DataChanged, "/a/b"),
            (EventKind::Deleted, "/a/b"),
            (EventKind::Deleted, "/a"),
        ];
        expect(&mut tree, &of_tree).await;
    }
    client.close().await.unwrap();
    let closed = with_timeout(tree.next()).await.unwrap().unwrap_err();
    assert!(closed.is_closed(), "{closed}");
    assert!(with_timeout(tree.next()).await.is_none());
}

#[tokio::test]
async fn fs_r17_a_lost_connection_and_a_new_session_are_gaps() {
    let fixture = fixture("gaps").await;
    let writer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    writer.create(&fixture.path, "").await.unwrap();
    client.sync(&fixture.path).await.unwrap();
    let mut tree = below(&client, &fixture.path).await;
    let mut node = PersistentWatcher::start(&client, &fixture.path)
        .await
        .unwrap();
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    writer.set_data(&fixture.path, "unseen").await.unwrap();
    proxy.refuse(false);
    for watcher in [&mut tree, &mut node] {
        assert_eq!(next(watcher).await.kind, EventKind::Gap);
    }
    writer.set_data(&fixture.path, "").await.unwrap();
    for watcher in [&mut tree, &mut node] {
        expect(watcher, &[(EventKind::DataChanged, &fixture.path)]).await;
    }

    fixture.kill_session(&client).await;
    for watcher in [&mut tree, &mut node] {
        assert_eq!(next(watcher).await.kind, EventKind::Gap);
    }
    writer.set_data(&fixture.path, "").await.unwrap();
    for watcher in [&mut tree, &mut node] {
        expect(watcher, &[(EventKind::DataChanged, &fixture.path)]).await;
    }
}

/// Whoever reads at the start and after each gap, and applies events in between, ends with what the server has.
#[tokio::test]
async fn fs_r17_nothing_is_missed_in_any_weather() {
    let seed = testkit::seed();
    let mut random = fastrand::Rng::with_seed(seed);
    let fixture = fixture("weather").await;
    let writer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let top = fixture.path.clone();
    writer.create(&top, "").await.unwrap();
    let reader = fixture.client().await;
    // Its server may lag, and tell of the creation later.
    client.sync(&top).await.unwrap();
    // Small enough to run over now and then.
    let watcher = PersistentWatcher::builder(&client, &top).recursive();
    let mut watcher = with_timeout(watcher.buffer(5).start()).await.unwrap();
    let version = async |path: &str| {
        // The watcher may be ahead of the reader's member.
        reader.sync(path).await.unwrap();
        let stat = reader.exists(path).await.unwrap();
        stat.map(|stat| stat.mzxid)
    };
    let paths: Vec<_> = (0..5).map(|number| format!("{top}/{number}")).collect();
    let mut known: BTreeMap<_, _> = paths.iter().map(|path| (path.clone(), None)).collect();
    for round in 0..40 {
        for _ in 0..random.u8(..12) {
            let path = &*paths[random.usize(..5)];
            // Some are refused, for there is a node or none.
            let _ = match random.u8(..3) {
                0 => writer.delete(path).await,
                1 => writer.create(path, "").await.map(drop),
                _ => writer.set_data(path, "").await.map(drop),
            };
            if random.u8(..20) == 0 {
                proxy.disconnect_all();
            }
        }
        if round % 10 == 9 {
            fixture.kill_session(&client).await;
        }
        let mut truth = BTreeMap::new();
        for path in &paths {
            truth.insert(path.clone(), version(path).await);
        }
        while known != truth {
            let event = next(&mut watcher).await;
            let stale = match event.kind {
                EventKind::Gap => paths.clone(),
                _ => vec![event.path.to_string()],
            };
            for path in stale {
                let now = version(&path).await;
                known.insert(path, now);
            }
        }
    }
    writer.delete(&top).with_children().await.unwrap();
}

#[tokio::test]
async fn a_reader_that_is_too_slow_is_told_so() {
    let fixture = fixture("slow").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
    writer.create(&fixture.path, "").await.unwrap();
    client.sync(&fixture.path).await.unwrap();
    let slow = PersistentWatcher::builder(&client, &fixture.path).buffer(3);
    let mut slow = slow.start().await.unwrap();
    let mut other = below(&client, &fixture.path).await;
    let changed = (EventKind::DataChanged, &*fixture.path);
    for _ in 0..2 {
        for _ in 0..10 {
            writer.set_data(&fixture.path, "").await.unwrap();
        }
        // Nobody else is held up.
        expect(&mut other, &[changed; 10]).await;
        expect(&mut slow, &[changed; 3]).await;
        assert_eq!(next(&mut slow).await.kind, EventKind::Gap);
    }
    writer.set_data(&fixture.path, "").await.unwrap();
    expect(&mut slow, &[changed]).await;
}

#[tokio::test]
async fn a_watcher_that_is_dropped_leaves_the_others_theirs() {
    let fixture = fixture("several").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
    writer.create(&fixture.path, "").await.unwrap();
    client.sync(&fixture.path).await.unwrap();
    let changed = [(EventKind::DataChanged, &*fixture.path)];
    let first = below(&client, &fixture.path).await;
    let mut second = below(&client, &fixture.path).await;
    let third = PersistentWatcher::start(&client, &fixture.path).await;
    drop(first);
    writer.set_data(&fixture.path, "").await.unwrap();
    expect(&mut second, &changed).await;
    drop(third.unwrap());
    writer.set_data(&fixture.path, "").await.unwrap();
    expect(&mut second, &changed).await;
    drop(second);
    fixture.wait_clean(&writer).await;
}

/// GitHub 1292: nothing of a watcher outlives it, also where the server cannot be told.
#[tokio::test]
async fn github_1292_a_watcher_that_is_dropped_while_cut_off_leaves_no_watch() {
    let fixture = fixture("cut-off").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let node = PersistentWatcher::start(&client, &fixture.path).await;
    let tree = below(&client, &fixture.path).await;
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    drop((node.unwrap(), tree));
    proxy.refuse(false);
    // Whatever is set again is set before this is answered.
    with_timeout(client.exists("/").send()).await.unwrap();
    fixture.wait_clean(&client).await;
}

/// CURATOR-729: a client that is closed while the watch is being set ends the watcher, and until then the attempts have pauses.
#[tokio::test]
async fn curator_729_a_closed_client_ends_a_watcher_that_is_being_set() {
    let fake = FakeServer::start().await;
    let client = Client::connect(fake.addr.to_string()).await.unwrap();
    let mut watcher = with_timeout(PersistentWatcher::start(&client, "/a"))
        .await
        .unwrap();
    fake.set_rejected(Some((OpCode::ADD_WATCH, ErrorCode::THROTTLED_OP)));
    fake.expire_all();
    let (begun, before) = (Instant::now(), fake.request_count(OpCode::ADD_WATCH));
    let closed = async {
        let attempts = |fake: &FakeServer| fake.request_count(OpCode::ADD_WATCH) >= before + 5;
        fake.wait_until("five attempts", attempts).await;
        let took = begun.elapsed();
        client.close().await.unwrap();
        took
    };
    let (last, took) = tokio::join!(with_timeout(watcher.next()), closed);
    assert!(took >= Duration::from_millis(80), "{took:?}");
    assert!(last.unwrap().unwrap_err().is_closed());
    assert!(with_timeout(watcher.next()).await.is_none());
}

#[tokio::test]
async fn a_start_that_is_dropped_anywhere_leaves_no_watch() {
    let fixture = fixture("dropped").await;
    let client = fixture.client().await;
    for way in drop_points(8) {
        let start = PersistentWatcher::builder(&client, &fixture.path).recursive();
        drop(drop_at(start.start(), way).await);
    }
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn a_wait_that_is_dropped_anywhere_loses_no_event() {
    let fixture = fixture("waits").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
    writer.create(&fixture.path, "").await.unwrap();
    client.sync(&fixture.path).await.unwrap();
    let mut watcher = below(&client, &fixture.path).await;
    // In the second round the watch has to be set in a new session.
    for round in 0..2 {
        for way in drop_points(8) {
            if round == 1 {
                fixture.kill_session(&client).await;
            } else {
                writer.set_data(&fixture.path, "").await.unwrap();
            }
            let event = match drop_at(watcher.next(), way).await {
                Some(event) => event.unwrap().unwrap(),
                None => next(&mut watcher).await,
            };
            let expected = [EventKind::DataChanged, EventKind::Gap][round];
            assert_eq!(event.kind, expected, "{way:?}");
        }
    }
    drop(watcher);
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn nodes_that_may_not_be_read_are_not_told_of() {
    let fixture = fixture("acl").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
    writer.create(&fixture.path, "").await.unwrap();
    client.sync(&fixture.path).await.unwrap();
    let mut watcher = below(&client, &fixture.path).await;
    let secret = format!("{}/secret", fixture.path);
    let unreadable = Acl {
        perms: Perms(Perms::ALL.0 & !Perms::READ.0),
        id: Id::anyone(),
    };
    let create = writer.create(&secret, "").acl(vec![unreadable]);
    create.await.unwrap();
    writer.delete(&secret).await.unwrap();
    writer.set_data(&fixture.path, "").await.unwrap();
    expect(&mut watcher, &[(EventKind::DataChanged, &fixture.path)]).await;
}

#[tokio::test]
async fn a_server_without_persistent_watches_is_an_error_at_the_start() {
    let fake = FakeServer::start().await;
    let client = Client::connect(fake.addr.to_string()).await.unwrap();
    fake.set_rejected(Some((OpCode::ADD_WATCH, ErrorCode::UNIMPLEMENTED)));
    let error = with_timeout(PersistentWatcher::start(&client, "/a")).await;
    let error = error.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::UNIMPLEMENTED));
    assert!(error.to_string().contains("since ZooKeeper 3.6"), "{error}");
    let error = PersistentWatcher::start(&client, "a").await.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::BadPath(_)), "{error}");

    // The same in a later session, as the last item.
    fake.set_rejected(None);
    let mut watcher = with_timeout(PersistentWatcher::start(&client, "/a"))
        .await
        .unwrap();
    fake.set_rejected(Some((OpCode::ADD_WATCH, ErrorCode::UNIMPLEMENTED)));
    fake.expire_all();
    let error = with_timeout(watcher.next()).await.unwrap().unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::UNIMPLEMENTED));
    assert!(with_timeout(watcher.next()).await.is_none());
}
