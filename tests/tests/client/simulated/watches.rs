//! Tests of watches that are unread, dropped, or interrupted by a disconnect or session expiry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use testkit::sync::Mutex;
use testkit::wait::{eventually, with_timeout};
use tests::server::Connect as _;
use tokio::task::JoinSet;
use zk_client::retry::{Retry, RetryForever};
use zk_client::{Client, EventKind, OpCode, WatcherType, Zxid};

use super::{direct, simulated, start, start_outage, start_with_timeout};
use crate::support::{assert_next, create_all, until};

/// The test leaves watch events unread for twice the session timeout. The client must keep sending
/// pings during that time and must not lose any events.
#[tokio::test(start_paused = true)]
async fn fs_c12_unread_watch_events_do_not_block_session() {
    let timeout = Duration::from_secs(3);
    let (server, _proxy, client) = start_with_timeout(timeout).await;
    client.create("/a", "").await.unwrap();
    let session = client.session_id();
    let mut watch = client.watch("/a").await.unwrap();
    let (writer, changes) = (direct(&server).await, 5_000);
    let mut multi = writer.multi();
    for _ in 0..changes {
        multi.set_data("/a", "x");
    }
    multi.commit().await.unwrap();
    // Only pings are exchanged from here on. If the unread events blocked the ping replies, the
    // client would drop the connection and the watch would report a `Gap` event.
    tokio::time::sleep(timeout * 2).await;
    assert_eq!(client.exists("/a").await.unwrap().unwrap().version, changes);
    assert_eq!(client.session_id(), session);
    for _ in 0..changes {
        assert_next(&mut watch, EventKind::DataChanged, "/a").await;
    }
}

#[tokio::test(start_paused = true)]
async fn persistent_watches_survive_reconnect_and_report_gap() {
    let (server, proxy, client) = start().await;
    let writer = direct(&server).await;
    client.create("/a", "").await.unwrap();
    let mut node = client.watch("/a").await.unwrap();
    let mut tree = client.watch("/a").recursive().await.unwrap();
    create_all(&writer, &["/a/b", "/a/b/c"]).await;
    writer.set_data("/a", "x").await.unwrap();
    assert_next(&mut node, EventKind::ChildrenChanged, "/a").await;
    assert_next(&mut node, EventKind::DataChanged, "/a").await;
    assert_next(&mut tree, EventKind::Created, "/a/b").await;
    assert_next(&mut tree, EventKind::Created, "/a/b/c").await;
    assert_next(&mut tree, EventKind::DataChanged, "/a").await;

    start_outage(&proxy, &client).await;
    writer.set_data("/a", "unseen").await.unwrap();
    proxy.heal();
    client.sync("/").await.unwrap();
    writer.delete("/a/b/c").await.unwrap();
    assert_next(&mut tree, EventKind::Gap, "/a").await;
    assert_next(&mut tree, EventKind::Deleted, "/a/b/c").await;
}

#[tokio::test(start_paused = true)]
async fn fs_c6_every_watch_receives_one_closed_event_on_session_expiry() {
    let (server, _proxy, client) = start().await;
    let (_, changed) = client.get_data("/").watch().await.unwrap();
    let mut persistent = client.watch("/").await.unwrap();
    server.kill_session(&client).await;
    assert_eq!(with_timeout(changed).await.kind, EventKind::Closed);
    assert_next(&mut persistent, EventKind::Closed, "/").await;
    assert_eq!(persistent.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn dropped_watches_are_removed_from_server() {
    let (_server, proxy, client) = start().await;
    let removals = || proxy.request_count(OpCode::REMOVE_WATCHES);
    client.create("/a", "").await.unwrap();
    let first = client.get_data("/a").watch().await.unwrap();
    let second = client.get_data("/a").watch().await.unwrap();
    let persistent = client.watch("/p").await.unwrap();
    drop((first, persistent));
    until("the persistent watch is removed", || removals() == 1).await;
    // The second data watch keeps the server-side watch registered.
    assert!(client.check_watches("/a", WatcherType::Data).await.unwrap());
    drop(second);
    until("the data watch is removed", || removals() == 2).await;
    assert!(!client.check_watches("/a", WatcherType::Any).await.unwrap());
}

type Seen = Arc<Mutex<BTreeMap<(String, bool), Option<Zxid>>>>;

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
            let (stat, watch) = client.exists(&*path).watch().await.unwrap();
            (stat.map(|stat| stat.mzxid), watch)
        };
        // Skip the check if the node does not exist, because it may have been created and deleted
        // between the two reads.
        let is_fresh = zxid != last || zxid.is_none() || event.is_none();
        assert!(is_fresh, "{path}: duplicate event {event:?}");
        last = zxid;
        seen.lock().insert((path.clone(), children), zxid);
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
    let mut changes = client.watch(root).recursive().await.unwrap();
    loop {
        for number in 0..5 {
            let path = format!("{root}/{number}");
            let stat = client.exists(&*path).await.unwrap();
            let zxid = stat.map(|stat| stat.mzxid);
            seen.lock().insert((path, false), zxid);
        }
        changes.next().await.expect("session should not expire");
    }
}

/// This test lowers the request size limit so that the client needs many setWatches requests to
/// restore its watches.
#[tokio::test(start_paused = true)]
async fn fs_c8_no_event_is_lost_or_duplicated_under_random_faults() {
    let seed = testkit::seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let (server, proxy) = simulated();
    let writer = direct(&server).await;
    proxy.latency(Duration::from_millis(1));
    let builder = proxy
        .builder(Duration::from_secs(3_000))
        .max_request_bytes(300);
    let client = builder.connect().await.unwrap();
    let (seen, timeout) = (Seen::default(), Duration::from_secs(600));
    let mut watchers = JoinSet::new();
    for number in 0..20 {
        let parent = format!("/parent-{number}");
        writer.create(&*parent, "").await.unwrap();
        for (path, children) in [(format!("{parent}/child"), false), (parent, true)] {
            let watch = |rng, seen| watch_node(client.clone(), path.clone(), children, rng, seen);
            watchers.spawn(watch(Some(rng.fork()), Seen::default()));
            watchers.spawn(watch(None, seen.clone()));
        }
    }
    writer.create("/tree", "").await.unwrap();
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
        let is_current = async || (*seen.lock() == expected).then_some(());
        let all_seen = eventually("the watchers catch up", timeout, is_current);
        tokio::select! {
            () = all_seen => {}
            result = watchers.join_next() => panic!("watcher task exited: {result:?}"),
        }
    }
    watchers.shutdown().await;
    let no_watches = async || (server.watches() == 0).then_some(());
    eventually("all watches are removed", timeout, no_watches).await;
}
