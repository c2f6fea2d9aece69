//! Tests that watches and credentials survive reconnects and server restarts.
//!
//! Randomized tests that need many iterations use simulated time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::{Direction, Proxy};
use testkit::wait::{eventually, with_timeout};
use tests::server::{Connect as _, TestServer};
use tests::session_fixture::subscribe_state;
use tokio::task::JoinSet;
use zk_client::retry::{Retry, RetryForever};
use zk_client::{
    Acl, Client, CreateMode, ErrorCode, EventKind, OpCode, SessionState, WatchedEvent, Zxid,
};

async fn connect(address: impl ToString) -> Client {
    Client::connect(address.to_string()).await.unwrap()
}

async fn wait_reconnected(client: &Client) {
    let mut states = client.state_changes();
    with_timeout(states.wait_for(SessionState::is_connected))
        .await
        .unwrap();
}

fn kind_and_path(event: &WatchedEvent) -> (EventKind, &str) {
    (event.kind, event.path.as_str())
}

#[tokio::test(flavor = "multi_thread")]
async fn fs_c8_no_event_is_lost_if_connection_drops_while_restoring_watches() {
    // Use enough watches to require several setWatches requests.
    const WATCHES: usize = 900;
    // Wire sizes of the connect response and of one setWatches reply.
    const HANDSHAKE_BYTES: usize = 41;
    const REPLY_BYTES: usize = 20;
    let target = TestServer::real(Options::default()).await;
    let proxy = target.proxy();
    let (client, direct) = (connect(proxy.addr()).await, connect(target.addr()).await);
    let path = |number: usize| format!("/{number:05}-{}", "n".repeat(400));
    let last = path(WATCHES - 1);
    for replies in 1..=2 {
        direct.create(&last, "").await.unwrap();
        let mut watches = Vec::new();
        for number in 0..WATCHES {
            let (_, watch) = client.exists(path(number)).watch().await.unwrap();
            watches.push(watch);
        }
        proxy.refuse(true);
        proxy.disconnect_all();
        direct.set_data(&last, "changed").await.unwrap();
        let before = proxy.accepted();
        proxy.disconnect_after_bytes(Direction::ToClient, HANDSHAKE_BYTES + replies * REPLY_BYTES);
        proxy.refuse(false);
        let event = with_timeout(watches.pop().unwrap()).await;
        assert_eq!(kind_and_path(&event), (EventKind::DataChanged, &*last));
        assert!(
            proxy.accepted() > before + 1,
            "expected the first reconnect to be interrupted"
        );
        direct.delete(&last).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fs_c8_ten_thousand_watches_are_restored_in_batches() {
    const WATCHES: usize = 10_000;
    let target = TestServer::real(Options::default()).await;
    let proxy = target.proxy();
    let (client, direct) = (connect(proxy.addr()).await, connect(target.addr()).await);
    // Long names add up to megabytes of paths, well above the server's frame limit.
    let path = |number: usize| format!("/{}-{number:05}", "n".repeat(200));
    let mut watches = Vec::new();
    for start in (0..WATCHES).step_by(500) {
        let numbers = start..start + 500;
        let mut reads = Vec::new();
        for number in numbers {
            let (client, path) = (client.clone(), path(number));
            reads.push(tokio::spawn(async move {
                client.exists(&path).watch().await.unwrap()
            }));
        }
        for read in reads {
            let (stat, watch) = read.await.unwrap();
            assert_eq!(stat, None);
            watches.push(watch);
        }
    }
    let session = client.session_id();
    proxy.refuse(true);
    proxy.disconnect_all();
    // Create one node while the client is disconnected, and another after it reconnects.
    direct.create(path(7), "").await.unwrap();
    proxy.refuse(false);
    wait_reconnected(&client).await;
    client.sync("/").await.unwrap();
    assert_eq!(client.session_id(), session);
    let batches = proxy.requests();
    let batches = batches
        .iter()
        .filter(|op| **op == OpCode::SET_WATCHES)
        .count();
    assert!(batches >= WATCHES * 200 / (128 * 1024), "{batches}");
    direct.create(path(9_999), "").await.unwrap();
    for number in [7, 9_999] {
        let event = with_timeout(&mut watches[number]).await;
        assert_eq!(
            kind_and_path(&event),
            (EventKind::Created, path(number).as_str())
        );
    }
    // A watch on an unchanged node must not fire.
    client.sync("/").await.unwrap();
    let unchanged = tokio::time::timeout(Duration::ZERO, &mut watches[8]).await;
    assert!(unchanged.is_err(), "{unchanged:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn server_restart_preserves_session_and_its_watches_and_ephemerals() {
    let mut target = TestServer::real(Options::default()).await;
    let client = connect(target.addr()).await;
    client
        .create("/mine", "")
        .mode(CreateMode::Ephemeral)
        .await
        .unwrap();
    let session = client.session_id();
    let (_, child) = client.get_children("/").watch().await.unwrap();
    // Use a different path, since servers before 3.9 cannot keep a one-shot and a persistent watch
    // on the same path.
    let mut recursive = client.watch("/top").recursive().await.unwrap();
    let mut events = subscribe_state(&client).await;
    let target = tokio::task::spawn_blocking(move || {
        target.kill();
        target.restart();
        target
    })
    .await
    .unwrap();
    while !with_timeout(events.next()).await.unwrap().is_connected() {}
    assert_eq!(client.session_id(), session);
    let stat = client.exists("/mine").await.unwrap().unwrap();
    assert_eq!(stat.ephemeral_owner, session);
    let gap = with_timeout(recursive.next()).await.unwrap();
    assert_eq!(gap.kind, EventKind::Gap);
    let direct = connect(target.addr()).await;
    direct.create("/top", "").await.unwrap();
    let event = with_timeout(child).await;
    assert_eq!(kind_and_path(&event), (EventKind::ChildrenChanged, "/"));
    let event = with_timeout(recursive.next()).await.unwrap();
    assert_eq!(kind_and_path(&event), (EventKind::Created, "/top"));
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_are_resent_on_every_connection() {
    let target = TestServer::real(Options::default()).await;
    let proxy = target.proxy();
    let client = Client::builder(proxy.addr().to_string())
        .unwrap()
        .auth("digest", "bob:secret")
        .connect()
        .await
        .unwrap();
    client
        .create("/bob", "1")
        .acl(vec![Acl::creator_all()])
        .await
        .unwrap();
    let other = connect(target.addr()).await;
    let error = other.get_data("/bob").await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NO_AUTH));
    // After a reconnect, the credentials are resent before any other request.
    proxy.disconnect_all();
    while let Err(error) = client.get_data("/bob").await {
        assert!(error.is_transient(), "{error}");
    }
    // Credentials can also be added after connecting.
    other.add_auth("digest", "bob:secret").await.unwrap();
    assert_eq!(&other.get_data("/bob").await.unwrap().data[..], b"1");
    // Rejected credentials make the client permanently unusable.
    let error = other.add_auth("nonsense", "x").await.unwrap_err();
    assert!(
        matches!(error.kind(), zk_client::ErrorKind::AuthFailed),
        "{error}"
    );
    assert_eq!(other.state(), SessionState::AuthFailed);
    assert!(other.get_data("/").await.is_err());
}

/// Rereads a node each time its watch fires, and panics on a duplicate event.
///
/// An event counts as a duplicate if the next read shows no change. If `cancel_rng` is set, the
/// watch is also dropped and re-registered after a random timeout.
async fn watch_node(
    client: Client,
    path: String,
    children: bool,
    mut cancel_rng: Option<fastrand::Rng>,
    seen: Seen,
) {
    let client = client.with_retry(Retry::new(RetryForever::new(Duration::from_millis(20))));
    let mut last = None;
    let mut event = None;
    loop {
        let (zxid, watch) = if children {
            let read = client.get_children(&*path).watch().await;
            let (children, watch) = read.expect("parent is never deleted");
            (Some(children.stat.pzxid), watch)
        } else {
            let (stat, watch) = client
                .exists(&*path)
                .watch()
                .await
                .expect("exists is retried forever");
            (stat.map(|stat| stat.mzxid), watch)
        };
        // Skip the check if the node does not exist, because it may have been created and deleted
        // between the two reads.
        let is_fresh = zxid != last || zxid.is_none() || event.is_none();
        assert!(is_fresh, "{path}: duplicate event {event:?}");
        last = zxid;
        seen.lock()
            .expect("mutex is not poisoned")
            .insert((path.clone(), children), zxid);
        event = match &mut cancel_rng {
            // Drop the watch while other tasks are waiting on the same path or have just set a
            // watch on it.
            Some(rng) => {
                let timeout = Duration::from_millis(rng.u64(..1_000));
                tokio::time::timeout(timeout, watch).await.ok()
            }
            None => Some(watch.await),
        };
    }
}

/// Rereads the nodes under `root` after every event from a recursive watch, including `Gap` events.
async fn watch_tree(client: Client, root: &'static str, seen: Seen) {
    let client = client.with_retry(Retry::new(RetryForever::new(Duration::from_millis(20))));
    let mut changes = client
        .watch(root)
        .recursive()
        .await
        .expect("addWatch is retried forever");
    loop {
        for number in 0..5 {
            let path = format!("{root}/{number}");
            let stat = client
                .exists(&*path)
                .await
                .expect("exists is retried forever");
            let zxid = stat.map(|stat| stat.mzxid);
            seen.lock()
                .expect("mutex is not poisoned")
                .insert((path, false), zxid);
        }
        changes.next().await.expect("session should not expire");
    }
}

type Seen = Arc<Mutex<BTreeMap<(String, bool), Option<Zxid>>>>;

/// This test lowers the request size limit so that the client needs many setWatches requests to
/// restore its watches.
#[tokio::test(start_paused = true)]
async fn fs_c8_no_event_is_lost_or_duplicated_under_random_faults() {
    let seed = testkit::seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let server = TestServer::simulated(Duration::from_millis(100));
    let writer = server.proxy().client(Duration::from_secs(30)).await;
    let proxy = server.proxy();
    proxy.latency(Duration::from_millis(1));
    let builder = proxy
        .builder(Duration::from_secs(3_000))
        .max_request_bytes(300);
    let client = builder.connect().await.expect("client should connect");
    let seen = Seen::default();
    let mut watchers = JoinSet::new();
    for number in 0..20 {
        let parent = format!("/parent-{number}");
        writer
            .create(&*parent, "")
            .await
            .expect("create should succeed");
        for (path, children) in [(format!("{parent}/child"), false), (parent, true)] {
            let cancel_rng = rng.fork();
            let (client, path) = (client.clone(), path.clone());
            let ignored = Seen::default();
            watchers.spawn(watch_node(
                client.clone(),
                path.clone(),
                children,
                Some(cancel_rng),
                ignored,
            ));
            watchers.spawn(watch_node(client, path, children, None, seen.clone()));
        }
    }
    writer
        .create("/tree", "")
        .await
        .expect("create should succeed");
    watchers.spawn(watch_tree(client.clone(), "/tree", seen.clone()));
    for _ in 0..testkit::scaled(8, 50) {
        for _ in 0..rng.u8(..20) {
            let path = match rng.u8(..25) {
                number @ ..20 => format!("/parent-{number}/child"),
                number => format!("/tree/{}", number - 20),
            };
            // `NoNode` and `NodeExists` errors are expected.
            let _ = match rng.u8(..4) {
                0 => writer.delete(&*path).await,
                1 => writer.create(&*path, "").await.map(drop),
                _ => writer.set_data(&*path, "").await.map(drop),
            };
            match rng.u8(..6) {
                0 => proxy.disconnect_all(),
                1 => {
                    proxy.disconnect_all();
                    // This often disconnects partway through the setWatches replies.
                    proxy.disconnect_after_frames(rng.usize(..30));
                }
                2 => proxy.latency(Duration::from_millis(rng.u64(..50))),
                3 => proxy.blackhole(rng.bool()),
                _ => {}
            }
            tokio::time::sleep(Duration::from_millis(rng.u64(..500))).await;
        }
        proxy.blackhole(false);
        let mut expected = BTreeMap::new();
        for number in 0..20 {
            let parent = format!("/parent-{number}");
            let child = format!("{parent}/child");
            let stat = writer.exists(&*child).await.unwrap();
            expected.insert((child, false), stat.map(|stat| stat.mzxid));
            let stat = writer.exists(&*parent).await.unwrap();
            expected.insert((parent, true), stat.map(|stat| stat.pzxid));
        }
        for number in 0..5 {
            let path = format!("/tree/{number}");
            let stat = writer.exists(&*path).await.unwrap();
            expected.insert((path, false), stat.map(|stat| stat.mzxid));
        }
        let all_seen = eventually(
            "the watchers see the latest state",
            Duration::from_secs(600),
            async || (*seen.lock().unwrap() == expected).then_some(()),
        );
        tokio::select! {
            () = all_seen => {}
            result = watchers.join_next() => panic!("watcher task exited: {result:?}"),
        }
    }
    watchers.shutdown().await;
    let no_watches = async || (server.watches() == 0).then_some(());
    eventually(
        "all watches are removed",
        Duration::from_secs(600),
        no_watches,
    )
    .await;
}
