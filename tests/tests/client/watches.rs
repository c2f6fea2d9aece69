//! Tests that watches survive reconnects and server restarts.

use futures_util::future::try_join_all;
use testkit::options::Options;
use testkit::proxy::Direction;
use testkit::wait::blocking;
use tests::recipe_fixture::LONG_SESSION;
use tests::server::TestServer;
use tests::session_fixture::{SessionFixture, retrying, subscribe_state, wait_for_change};
use zk_client::{EventKind, OpCode, SessionState, WatcherType};

use crate::support::{assert_fires, assert_next, create_ephemeral, poll_once};

#[tokio::test]
async fn fs_c8_watch_fires_once_if_node_changed_while_disconnected() {
    let fixture = SessionFixture::start(LONG_SESSION).await;
    let (client, proxy, direct) = (&fixture.client, &fixture.proxy, &fixture.direct);
    client.create("/same", "").await.unwrap();
    let (_, data) = client.get_data("/a").watch().await.unwrap();
    let (_, mut children) = client.get_children("/a").watch().await.unwrap();
    let (_, created) = client.exists("/b").watch().await.unwrap();
    let (_, root) = client.get_children("/").watch().await.unwrap();
    let (_, same_data) = client.get_data("/same").watch().await.unwrap();
    let (_, same_children) = client.get_children("/same").watch().await.unwrap();
    proxy.refuse(true);
    proxy.disconnect_all();
    direct.set_data("/a", "1").await.unwrap();
    direct.create("/b", "").await.unwrap();
    proxy.heal();
    assert_fires(data, EventKind::DataChanged, "/a").await;
    assert_fires(created, EventKind::Created, "/b").await;
    assert_fires(root, EventKind::ChildrenChanged, "/").await;
    // A child watch ignores a data change that it missed.
    client.sync("/").await.unwrap();
    assert_eq!(poll_once(&mut children), None);
    direct.create("/a/child", "").await.unwrap();
    assert_fires(children, EventKind::ChildrenChanged, "/a").await;
    assert!(!client.check_watches("/a", WatcherType::Any).await.unwrap());
    // The other watches were restored too, and the child watch ignores data changes.
    direct.set_data("/same", "2").await.unwrap();
    direct.create("/same/child", "").await.unwrap();
    assert_fires(same_data, EventKind::DataChanged, "/same").await;
    assert_fires(same_children, EventKind::ChildrenChanged, "/same").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fs_c8_no_event_is_lost_if_connection_drops_while_restoring_watches() {
    // Use enough watches to require several setWatches requests.
    const WATCHES: usize = 900;
    // Wire sizes of the connect response and of one setWatches reply.
    const HANDSHAKE_BYTES: usize = 41;
    const REPLY_BYTES: usize = 20;
    let fixture = SessionFixture::start(LONG_SESSION).await;
    let (client, proxy, direct) = (&fixture.client, &fixture.proxy, &fixture.direct);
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
        assert_fires(watches.pop().unwrap(), EventKind::DataChanged, &last).await;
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
    let fixture = SessionFixture::start(LONG_SESSION).await;
    let (client, proxy, direct) = (&fixture.client, &fixture.proxy, &fixture.direct);
    // Long names add up to megabytes of paths, well above the server's frame limit.
    let path = |number: usize| format!("/{}-{number:05}", "n".repeat(200));
    let mut watches = Vec::new();
    for start in (0..WATCHES).step_by(500) {
        let reads = (start..start + 500).map(|number| client.exists(path(number)).watch());
        for (stat, watch) in try_join_all(reads).await.unwrap() {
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
    retrying(client).sync("/").await.unwrap();
    assert_eq!(client.session_id(), session);
    let batches = proxy.request_count(OpCode::SET_WATCHES);
    assert!(batches >= WATCHES * 200 / (128 * 1024), "{batches}");
    direct.create(path(9_999), "").await.unwrap();
    for number in [9_999, 7] {
        assert_fires(watches.remove(number), EventKind::Created, &path(number)).await;
    }
    // A watch on an unchanged node must not fire.
    client.sync("/").await.unwrap();
    assert_eq!(poll_once(&mut watches[8]), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn server_restart_preserves_session_and_its_watches_and_ephemerals() {
    let server = TestServer::real(Options::default()).await;
    let client = server.client(LONG_SESSION).await;
    create_ephemeral(&client, "/mine").await;
    let session = client.session_id();
    let (_, child) = client.get_children("/").watch().await.unwrap();
    // Use a different path, since servers before 3.9 cannot keep a one-shot and a persistent watch
    // on the same path.
    let mut recursive = client.watch("/top").recursive().await.unwrap();
    let mut events = subscribe_state(&client).await;
    let restarting = server.clone();
    blocking(move || restarting.restart()).await;
    wait_for_change(&mut events, SessionState::is_connected).await;
    assert_eq!(client.session_id(), session);
    let stat = client.exists("/mine").await.unwrap().unwrap();
    assert_eq!(stat.ephemeral_owner, session);
    assert_next(&mut recursive, EventKind::Gap, "/top").await;
    let other = server.client(LONG_SESSION).await;
    other.create("/top", "").await.unwrap();
    assert_fires(child, EventKind::ChildrenChanged, "/").await;
    assert_next(&mut recursive, EventKind::Created, "/top").await;
}
