//! Tests of watches: triggers, connection loss, session expiry and removal on drop.

use std::time::Duration;

use crate::support::builder_via;
use crate::support::{connect, connect_retrying};
use testkit::fake::{FakeServer, Fault};
use testkit::wait::with_timeout;
use zk_client::{CreateMode, EventKind, OpCode, WatchedEvent, WatcherType, zpath};

fn kind_and_path(event: &WatchedEvent) -> (EventKind, &str) {
    (event.kind, event.path.as_str())
}

fn create(tree: &mut testkit::fake::Tree, path: &str) {
    tree.create(path, "", CreateMode::Persistent, 0).unwrap();
}

#[tokio::test(start_paused = true)]
async fn one_shot_watches_fire_on_node_data_and_child_changes() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let (stat, created) = client.exists("/a").watch().await.unwrap();
    assert_eq!((stat, created.path()), (None, zpath!("/a")));
    let (_, child) = client.get_children("/").watch().await.unwrap();
    fake.update_tree(|tree| create(tree, "/a"));
    assert_eq!(
        kind_and_path(&with_timeout(created).await),
        (EventKind::Created, "/a")
    );
    assert_eq!(
        kind_and_path(&with_timeout(child).await),
        (EventKind::ChildrenChanged, "/")
    );

    let (_, changed) = client.get_data("/a").watch().await.unwrap();
    let (stat, deleted) = client.exists("/a").watch().await.unwrap();
    assert!(stat.is_some());
    fake.update_tree(|tree| tree.set("/a", "x", -1)).unwrap();
    assert_eq!(
        kind_and_path(&with_timeout(changed).await),
        (EventKind::DataChanged, "/a")
    );
    assert_eq!(
        kind_and_path(&with_timeout(deleted).await),
        (EventKind::DataChanged, "/a")
    );

    let (_, gone) = client.get_children("/a").watch().await.unwrap();
    fake.update_tree(|tree| tree.delete("/a", -1)).unwrap();
    assert_eq!(
        kind_and_path(&with_timeout(gone).await),
        (EventKind::Deleted, "/a")
    );
}

#[tokio::test(start_paused = true)]
async fn fs_c10_watch_event_is_delivered_before_write_reply() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.create("/a", "0").await.unwrap();
    for round in 1..100 {
        let (_, mut changed) = client.get_data("/a").watch().await.unwrap();
        client.set_data("/a", round.to_string()).await.unwrap();
        // Poll only once: the event must already be available.
        let event = std::future::poll_fn(|cx| {
            std::task::Poll::Ready(match std::pin::Pin::new(&mut changed).poll(cx) {
                std::task::Poll::Ready(event) => Some(event),
                std::task::Poll::Pending => None,
            })
        });
        assert_eq!(
            event.await.map(|event| event.kind),
            Some(EventKind::DataChanged),
            "round {round}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn watch_is_not_set_if_read_fails_with_no_node() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    assert!(client.get_data("/a").watch().await.is_err());
    assert!(client.get_children("/a").watch().await.is_err());
    assert!(!client.check_watches("/a", WatcherType::Any).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn fs_c8_watch_fires_once_if_node_changed_while_disconnected() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    client.create("/a", "").await.unwrap();
    let (_, changed) = client.get_data("/a").watch().await.unwrap();
    let (_, created) = client.exists("/b").watch().await.unwrap();
    let (_, child) = client.get_children("/").watch().await.unwrap();
    fake.set_accepting(false);
    fake.disconnect_all();
    fake.update_tree(|tree| {
        tree.set("/a", "x", -1).unwrap();
        create(tree, "/b");
    });
    fake.set_accepting(true);
    assert_eq!(
        kind_and_path(&with_timeout(changed).await),
        (EventKind::DataChanged, "/a")
    );
    assert_eq!(
        kind_and_path(&with_timeout(created).await),
        (EventKind::Created, "/b")
    );
    assert_eq!(
        kind_and_path(&with_timeout(child).await),
        (EventKind::ChildrenChanged, "/")
    );
    assert!(!client.check_watches("/a", WatcherType::Any).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn untriggered_watch_survives_reconnect() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    client.create("/a", "").await.unwrap();
    let (_, changed) = client.get_data("/a").watch().await.unwrap();
    fake.disconnect_all();
    // Once this sync succeeds, the client has reconnected and restored its watches.
    client.sync("/").await.unwrap();
    fake.update_tree(|tree| tree.set("/a", "x", -1)).unwrap();
    assert_eq!(
        kind_and_path(&with_timeout(changed).await),
        (EventKind::DataChanged, "/a")
    );
}

#[tokio::test(start_paused = true)]
async fn fs_c9_watch_is_set_when_read_is_retried_after_lost_reply() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    client.create("/a", "").await.unwrap();
    fake.inject_fault(OpCode::GET_DATA, Fault::DisconnectAfter);
    let (_, changed) = client.get_data("/a").watch().await.unwrap();
    fake.update_tree(|tree| tree.set("/a", "x", -1)).unwrap();
    assert_eq!(
        kind_and_path(&with_timeout(changed).await),
        (EventKind::DataChanged, "/a")
    );
}

/// The test leaves watch events unread for twice the session timeout. The client must keep sending
/// pings during that time and must not lose any events.
#[tokio::test(start_paused = true)]
async fn fs_c12_unread_watch_events_do_not_block_session() {
    let fake = FakeServer::start().await;
    let timeout = Duration::from_secs(3);
    let client = builder_via(fake.proxy())
        .session_timeout(timeout)
        .connect()
        .await
        .unwrap();
    client.create("/a", "").await.unwrap();
    let session = client.session_id();
    let mut watch = client.watch("/a").await.unwrap();
    let changes = 5_000;
    for _ in 0..changes {
        fake.update_tree(|tree| tree.set("/a", "x", -1)).unwrap();
    }
    // Only pings are exchanged from here on. If the unread events blocked the ping replies, the
    // client would drop the connection and the watch would report a `Gap` event.
    let start = tokio::time::Instant::now();
    fake.wait_until("two session timeouts have elapsed", |_| {
        start.elapsed() >= timeout * 2
    })
    .await;
    assert_eq!(client.exists("/a").await.unwrap().unwrap().version, changes);
    assert_eq!(client.session_id(), session);
    for _ in 0..changes {
        let event = with_timeout(async { watch.next().await.unwrap() }).await;
        assert_eq!(kind_and_path(&event), (EventKind::DataChanged, "/a"));
    }
}

#[tokio::test(start_paused = true)]
async fn persistent_watches_survive_reconnect_and_report_gap() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    client.create("/a", "").await.unwrap();
    let mut node = client.watch("/a").await.unwrap();
    let mut tree_watch = client.watch("/a").recursive().await.unwrap();
    fake.update_tree(|tree| {
        create(tree, "/a/b");
        create(tree, "/a/b/c");
        tree.set("/a", "x", -1).unwrap();
    });
    for expected in [
        (EventKind::ChildrenChanged, "/a"),
        (EventKind::DataChanged, "/a"),
    ] {
        assert_eq!(
            kind_and_path(&with_timeout(async { node.next().await.unwrap() }).await),
            expected
        );
    }
    for expected in [
        (EventKind::Created, "/a/b"),
        (EventKind::Created, "/a/b/c"),
        (EventKind::DataChanged, "/a"),
    ] {
        assert_eq!(
            kind_and_path(&with_timeout(async { tree_watch.next().await.unwrap() }).await),
            expected
        );
    }

    fake.set_accepting(false);
    fake.disconnect_all();
    fake.update_tree(|tree| tree.set("/a", "unseen", -1))
        .unwrap();
    fake.set_accepting(true);
    client.sync("/").await.unwrap();
    fake.update_tree(|tree| tree.delete("/a/b/c", -1)).unwrap();
    let gap = with_timeout(async { tree_watch.next().await.unwrap() }).await;
    assert_eq!(gap.kind, EventKind::Gap);
    let event = with_timeout(async { tree_watch.next().await.unwrap() }).await;
    assert_eq!(kind_and_path(&event), (EventKind::Deleted, "/a/b/c"));
}

#[tokio::test(start_paused = true)]
async fn fs_c6_every_watch_receives_one_closed_event_on_session_expiry() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.create("/a", "").await.unwrap();
    let (_, changed) = client.get_data("/a").watch().await.unwrap();
    let mut persistent = client.watch("/a").await.unwrap();
    fake.expire_all();
    let event = with_timeout(changed).await;
    assert_eq!(event.kind, EventKind::Closed);
    let event = with_timeout(async { persistent.next().await.unwrap() }).await;
    assert_eq!(event.kind, EventKind::Closed);
    assert_eq!(persistent.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn dropped_watches_are_removed_from_server() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.create("/a", "").await.unwrap();
    let first = client.get_data("/a").watch().await.unwrap();
    let second = client.get_data("/a").watch().await.unwrap();
    let persistent = client.watch("/p").await.unwrap();
    drop(first);
    drop(persistent);
    fake.wait_until("the persistent watch is removed", |fake| {
        fake.request_count(OpCode::REMOVE_WATCHES) == 1
    })
    .await;
    // The second data watch keeps the server-side watch registered.
    assert!(client.check_watches("/a", WatcherType::Data).await.unwrap());
    drop(second);
    fake.wait_until("the data watch is removed", |fake| {
        fake.request_count(OpCode::REMOVE_WATCHES) == 2
    })
    .await;
    assert!(!client.check_watches("/a", WatcherType::Any).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn namespace_is_stripped_from_event_paths() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let app = client.with_namespace("/app").unwrap();
    app.ensure_namespace().await.unwrap();
    let mut recursive = app.watch("/").recursive().await.unwrap();
    let (_, child) = app.get_children("/").watch().await.unwrap();
    fake.update_tree(|tree| create(tree, "/app/x"));
    assert_eq!(
        kind_and_path(&with_timeout(async { recursive.next().await.unwrap() }).await),
        (EventKind::Created, "/x")
    );
    assert_eq!(
        kind_and_path(&with_timeout(child).await),
        (EventKind::ChildrenChanged, "/")
    );
}

#[tokio::test(start_paused = true)]
async fn canceled_reads_do_not_leak_watches() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.create("/a", "").await.unwrap();
    for drop_point in testkit::cancel::drop_points(8) {
        let _ = testkit::cancel::drop_at(client.get_data("/a").watch().send(), drop_point).await;
        let _ = testkit::cancel::drop_at(client.exists("/nope").watch().send(), drop_point).await;
        let _ = testkit::cancel::drop_at(client.watch("/a").send(), drop_point).await;
        for path in ["/a", "/nope"] {
            fake.wait_until("no watch remains", |fake| fake.watches(path) == 0)
                .await;
        }
        client.sync("/").await.unwrap();
    }
}
