//! Fault tests for persistent nodes: shutdown with requests in flight, stale owners and deleted
//! parents.

use std::any::Any;
use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::{Direction, Proxy};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, synced_stat};
use tests::recipe_support::{
    next_ok, ok, request_count, setup, setup_pair, setup_proxied_pair, start_node, start_outage,
    take_over, wait_deleted, wait_disconnected, wait_exists, wait_for, wait_request,
};
use tests::server::{Connect as _, TestServer};
use zk_client::{Client, OpCode};
use zk_recipes::nodes::{Group, GroupMember, NodeState, PersistentNode, PersistentTtlNode};

/// How long the proxy delays replies, so that a test can act while a request is in flight.
const REPLY_DELAY: Duration = Duration::from_millis(20);

/// Waits until the proxy has seen `before + count` requests, or gives up after a short timeout.
async fn wait_for_requests(proxy: &Proxy, before: usize, count: usize) {
    let is_sent = async || request_count(proxy) >= before + count;
    let sent = wait_for("the next request", is_sent);
    drop(tokio::time::timeout(REPLY_DELAY * 5, sent).await);
}

/// CURATOR-297: `close` must delete the node even if the create request is still in flight.
#[tokio::test]
async fn curator_297_node_is_deleted_if_recipe_is_closed_at_any_point() {
    let (fixture, client, proxy, observer) = setup_proxied_pair("node-faults-closed").await;
    proxy.delay(Direction::ToClient, REPLY_DELAY);
    let path = &format!("{}/a", fixture.path);
    for persistent in [false, true] {
        for sent in 0..5 {
            let before = request_count(&proxy);
            let node = PersistentNode::builder(&client, path);
            let node = if persistent { node.persistent() } else { node };
            let node = node.start().unwrap();
            wait_for_requests(&proxy, before, sent).await;
            ok(node.close()).await;
            let leaked = synced_stat(&observer, path).await;
            assert_eq!(leaked, None, "{sent} requests, persistent: {persistent}");
        }
    }
    fixture.wait_clean(&observer).await;
}

/// Regression test for CURATOR-545. The node must expire after its TTL no matter when the process
/// that created it crashes.
#[tokio::test]
async fn curator_545_ttl_node_expires_after_crash_at_any_point() {
    let options = Options::default()
        .set("znode.container.checkIntervalMs", 10)
        .set("znode.container.maxPerMinute", 60_000_000);
    let server = TestServer::start(options).await;
    let observer = server.client(LONG_SESSION).await;
    for sent in 0..6 {
        let proxy = server.proxy();
        let client = proxy.client(LONG_SESSION).await;
        proxy.delay(Direction::ToClient, REPLY_DELAY);
        let before = request_count(&proxy);
        let path = format!("/services/{sent}");
        let ttl = Duration::from_millis(100);
        let node = PersistentTtlNode::start(&client, &path, "", ttl).unwrap();
        wait_for_requests(&proxy, before, sent).await;
        proxy.refuse(true);
        proxy.disconnect_all();
        wait_deleted(&observer, &path).await;
        drop(node);
    }
}

/// A function that starts a recipe. The recipe keeps a node at the given path until the returned
/// value is dropped.
type StartRecipe = fn(&Client, &str, Duration) -> Box<dyn Any>;

/// Dropping a recipe must stop its background task. The task holds the last client handle, so the
/// test detects its exit by waiting for the connection to close.
#[tokio::test]
async fn github_1263_dropping_recipe_stops_its_background_task() {
    let (fixture, observer) = setup("node-faults-ended").await;
    let path = &format!("{}/a", fixture.path);
    let ttl = Duration::from_millis(50);
    let recipes: [StartRecipe; 3] = [
        |client, path, _| Box::new(PersistentNode::start(client, path, "").unwrap()),
        |client, path, ttl| Box::new(PersistentTtlNode::start(client, path, "", ttl).unwrap()),
        |client, path, _| Box::new(GroupMember::join(client, path, "ada", "").unwrap()),
    ];
    for start in recipes {
        let (client, proxy) = fixture.proxied(LONG_SESSION).await;
        let recipe = start(&client, path, ttl);
        drop(client);
        wait_exists(&observer, path).await;
        assert_eq!(proxy.open(), 1, "the recipe should keep the client alive");
        drop(recipe);
        wait_disconnected(&proxy).await;
        ok(observer.delete(path).with_children().quietly()).await;
    }
}

/// Another client takes over the node while the original owner is disconnected. After reconnecting,
/// the original owner must not overwrite the node (fs R1).
#[tokio::test]
async fn fs_r1_stale_owner_does_not_overwrite_new_owners_node() {
    let (fixture, client, proxy, other) = setup_proxied_pair("node-faults-former").await;
    let path = &format!("{}/a", fixture.path);
    let former = start_node(&client, path, "former").await;
    for expire_session in [false, true] {
        start_outage(&client, &proxy).await;
        if expire_session {
            fixture.kill_session(&client).await;
        }
        let current = take_over(&other, path, "present").await;
        let mut states = former.state_changes();
        let pending_write = former.set_data("late");
        let takeover = async {
            proxy.refuse(false);
            while with_timeout(states.next()).await.unwrap() != NodeState::TakenOver {}
            other.sync(path).await.unwrap();
            let node = other.get_data(path).await.unwrap();
            assert_eq!(&node.data[..], b"present");
            assert_eq!(node.stat.mzxid, node.stat.czxid, "the node was modified");
            ok(current.close()).await;
        };
        // The original owner gets the node back and applies its pending write.
        let (written, ()) = tokio::join!(with_timeout(pending_write), takeover);
        written.unwrap();
        other.sync(path).await.unwrap();
        assert_eq!(&other.get_data(path).await.unwrap().data[..], b"late");
    }
}

/// A second client takes over the node before the first client has received its create reply. The
/// first client must not take the node back.
#[tokio::test]
async fn node_is_not_reclaimed_if_taken_over_before_create_reply_arrives() {
    let (fixture, client, proxy, other) = setup_proxied_pair("node-faults-overtaken").await;
    let path = &format!("{}/a", fixture.path);
    other.create(&fixture.path, "").await.unwrap();
    proxy.delay(Direction::ToClient, REPLY_DELAY);
    let early = PersistentNode::start(&client, path, "early").unwrap();
    wait_request(&proxy, 0, &[OpCode::CREATE2]).await;
    proxy.stall(Direction::ToClient, true);
    wait_exists(&other, path).await;
    let late = take_over(&other, path, "late").await;
    proxy.heal();
    let mut states = early.state_changes();
    while with_timeout(states.next()).await.unwrap() != NodeState::TakenOver {}
    assert_eq!(&other.get_data(path).await.unwrap().data[..], b"late");
    ok(late.close()).await;
    ok(early.wait_created()).await;
}

#[tokio::test]
async fn fs_r20_deleted_parents_are_recreated() {
    let (fixture, client, other) = setup_pair("node-faults-parents").await;
    let group = format!("{}/deep/group", fixture.path);
    let path = format!("{group}/ada");
    let node = PersistentNode::start(&client, format!("{group}/node"), "").unwrap();
    let member = GroupMember::join(&client, &group, "ada", "").unwrap();
    let mut changes = Group::new(&other, &group).unwrap().changes();
    ok(member.wait_created()).await;
    ok(node.wait_created()).await;
    for _ in 0..10 {
        let before = synced_stat(&other, &path).await.expect("a node").czxid;
        // The recursive delete can fail if it races with a node being recreated.
        let deleted = other.delete(&fixture.path).with_children().await;
        assert!(deleted.is_ok() || deleted.unwrap_err().code().is_some());
        eventually("recreation of both nodes", WAIT_TIMEOUT, async || {
            let ada = other.exists(&path).await.unwrap()?;
            let node = other.exists(node.path()).await.unwrap()?;
            (ada.czxid > before && node.czxid > before).then_some(())
        })
        .await;
    }
    while next_ok(changes.next()).await.members.len() != 2 {}
}
