//! Tests that `PersistentNode` and `PersistentTtlNode` keep their node alive across connection
//! loss, session expiry and deletion.

use std::time::Duration;

use testkit::cancel::{drop_after, drop_at, drop_points};
use testkit::options::Options;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, SHORT_SESSION, synced_stat, wait_state};
use tests::recipe_support::{
    FATES, assert_kind, assert_message, create, fails, ok, replace_session, setup, setup_pair,
    setup_proxied_pair, start_node, start_outage, take_over, wait_data, wait_exists, wait_for,
};
use tests::server::TestServer;
use zk_client::{Acl, Client, CreateMode, ErrorCode, EventKind, OpCode, SessionId, Stat};
use zk_recipes::nodes::{NodeState, PersistentNode, PersistentTtlNode};

async fn stat(client: &Client, path: &str) -> Stat {
    synced_stat(client, path).await.unwrap()
}

async fn owner(client: &Client, path: &str) -> SessionId {
    stat(client, path).await.ephemeral_owner
}

/// Waits until `session` is the node's ephemeral owner.
async fn wait_owned_by(observer: &Client, path: &str, session: impl Fn() -> SessionId) {
    eventually("a node owned by the session", WAIT_TIMEOUT, async || {
        let stat = observer.exists(path).await.unwrap()?;
        (stat.ephemeral_owner == session()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn node_exists_until_closed_or_dropped() {
    let (fixture, client) = setup("persistent-node-life").await;
    let path = &format!("{}/a", fixture.path);
    let node = start_node(&client, path, "data").await;
    assert_eq!(&client.get_data(path).await.unwrap().data[..], b"data");
    assert_eq!(owner(&client, path).await, client.session_id());
    ok(node.close()).await;
    assert_eq!(client.exists(path).await.unwrap(), None);

    drop(start_node(&client, path, "data").await);
    fixture.wait_clean(&client).await;

    let persistent = PersistentNode::builder(&client, path).persistent().start();
    let persistent = persistent.unwrap();
    ok(persistent.wait_created()).await;
    let node = client.get_data(path).await.unwrap();
    assert_eq!(node.stat.ephemeral_owner, SessionId(0));
    assert_eq!(node.data, client.default_data());
    ok(persistent.close()).await;
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn deleted_node_is_recreated() {
    let (fixture, client) = setup("persistent-node-deleted").await;
    let path = &format!("{}/a", fixture.path);
    let node = start_node(&client, path, "data").await;
    let mut states = node.state_changes();
    let first = states.next().await.unwrap();
    let created = stat(&client, path).await.czxid;
    assert_eq!(first, NodeState::Present(created));
    client.delete(path).await.unwrap();
    let recreated = loop {
        match with_timeout(states.next()).await.unwrap() {
            NodeState::Present(czxid) => break czxid,
            state => assert_eq!(state, NodeState::Absent),
        }
    };
    assert!(recreated > created);
    assert_eq!(stat(&client, path).await.czxid, recreated);
}

/// Regression test for CURATOR-258. The recipe detects deletion with a one-shot watch, so it must
/// set the watch again after every other event.
#[tokio::test]
async fn curator_258_node_is_recreated_after_another_client_updates_and_deletes_it() {
    let (fixture, client, other) = setup_pair("persistent-node-written").await;
    let path = &format!("{}/a", fixture.path);
    let node = start_node(&client, path, "data").await;
    let created = stat(&other, path).await.czxid;
    for data in ["one", "two", "three"] {
        other.set_data(path, data).await.unwrap();
    }
    // The version shows that the recipe wrote nothing between the external writes and this one.
    ok(node.set_data("mine")).await;
    let now = stat(&other, path).await;
    assert_eq!((now.czxid, now.version), (created, 4));
    other.set_data(path, "theirs").await.unwrap();
    other.delete(path).await.unwrap();
    wait_owned_by(&other, path, || client.session_id()).await;
    assert_eq!(&other.get_data(path).await.unwrap().data[..], b"mine");
    drop(node);
}

#[tokio::test]
async fn curator_320_reconnect_does_not_modify_node() {
    let (fixture, client, proxy, observer) = setup_proxied_pair("persistent-node-suspended").await;
    let path = &format!("{}/a", fixture.path);
    let node = start_node(&client, path, "data").await;
    let created = stat(&observer, path).await;
    let mut events = observer.watch(path).recursive().await.unwrap();
    start_outage(&client, &proxy).await;
    assert_eq!(node.state(), NodeState::Suspended);
    proxy.refuse(false);
    wait_state(&client, |state| state.is_connected()).await;
    // This write is ordered after anything that the reconnect could have triggered.
    ok(node.set_data("more")).await;
    assert_eq!(events.next().await.unwrap().kind, EventKind::DataChanged);
    let now = stat(&observer, path).await;
    assert_eq!((now.czxid, now.version), (created.czxid, 1));
    assert_eq!(node.state(), NodeState::Present(created.czxid));
}

/// The recipe must replace a node left by a previous session. Such a node can still exist because
/// the server may keep a session alive after the client has abandoned it.
#[tokio::test]
async fn fs_r19_node_from_previous_session_is_replaced_atomically() {
    let (fixture, observer) = setup("persistent-node-session").await;
    let path = &format!("{}/a", fixture.path);

    // Simulates a previous process whose session has not expired yet.
    let previous = fixture.client().await;
    let create = previous.create(path, "old").mode(CreateMode::Ephemeral);
    create.with_parents().await.unwrap();
    observer.sync(path).await.unwrap();
    let (client, _proxy) = fixture.proxied(SHORT_SESSION).await;
    let mut events = observer.watch(&fixture.path).recursive().await.unwrap();
    let node = take_over(&client, path, "data").await;
    // The delete and the create share a transaction, so a read triggered by the first event already
    // sees the new node.
    let deleted = with_timeout(events.next()).await.unwrap();
    assert_eq!(deleted.kind, EventKind::Deleted);
    assert_eq!(owner(&observer, path).await, client.session_id());
    let created = with_timeout(events.next()).await.unwrap();
    assert_eq!(created.kind, EventKind::Created);
    previous.close().await.unwrap();
    assert!(observer.exists(path).await.unwrap().is_some());

    let first = client.session_id();
    fixture.kill_session(&client).await;
    wait_owned_by(&observer, path, || client.session_id()).await;
    ok(node.wait_created()).await;
    assert_ne!(client.session_id(), first);
    assert_eq!(&client.get_data(path).await.unwrap().data[..], b"data");
}

#[tokio::test]
async fn original_owner_regains_node_after_new_owner_closes() {
    let (fixture, early, late) = setup_pair("persistent-node-two").await;
    let path = &format!("{}/a", fixture.path);
    let first = start_node(&early, path, "data").await;
    let second = take_over(&late, path, "data").await;
    let mut states = first.state_changes();
    while with_timeout(states.next()).await.unwrap() != NodeState::TakenOver {}
    assert_eq!(owner(&late, path).await, late.session_id());
    ok(second.close()).await;
    ok(first.wait_created()).await;
    assert_eq!(owner(&late, path).await, early.session_id());
}

#[tokio::test]
async fn data_is_updated_in_place_and_restored_after_session_expiry() {
    let (fixture, client) = setup("persistent-node-data").await;
    let path = &format!("{}/a", fixture.path);
    let node = start_node(&client, path, "data").await;
    let created = stat(&client, path).await.czxid;
    ok(node.set_data("second")).await;
    let now = client.get_data(path).await.unwrap();
    assert_eq!((&now.data[..], now.stat.czxid), (&b"second"[..], created));
    // A single poll is enough to hand the data to the background task.
    assert!(drop_after(node.set_data("third"), 1).await.is_none());
    wait_data(&client, path, "third").await;
    // Rejected data must not prevent the node from being recreated.
    let error = fails(node.set_data(vec![0; 2 << 20])).await;
    assert_message(&error, "bytes");
    fixture.kill_session(&client).await;
    let observer = fixture.client().await;
    wait_owned_by(&observer, path, || client.session_id()).await;
    assert_eq!(&observer.get_data(path).await.unwrap().data[..], b"third");
}

/// Drops the connection once for each request that creates or deletes the node, both before and
/// after the server applies the request.
#[tokio::test]
async fn create_and_close_survive_lost_requests_and_replies() {
    let (fixture, observer) = setup("persistent-node-replies").await;
    let path = &format!("{}/a", fixture.path);
    for op in [
        OpCode::EXISTS,
        OpCode::CREATE2,
        OpCode::MULTI,
        OpCode::DELETE,
    ] {
        for fate in FATES {
            if op == OpCode::MULTI {
                let old = observer.create(path, "old").mode(CreateMode::Ephemeral);
                old.with_container_parents().await.unwrap();
            }
            let (client, proxy) = fixture.proxied(LONG_SESSION).await;
            proxy.disconnect_at_request(op, 1, fate);
            let node = take_over(&client, path, "data").await;
            let owner = owner(&observer, path).await;
            assert_eq!(owner, client.session_id(), "{op} {fate:?}");
            ok(node.close()).await;
            assert_eq!(synced_stat(&observer, path).await, None, "{op} {fate:?}");
            assert_eq!(proxy.accepted(), 2, "{op} {fate:?}: connections");
        }
    }
}

#[tokio::test]
async fn no_node_or_watch_leaks_if_recipe_is_dropped_at_any_point() {
    let (fixture, client) = setup("persistent-node-dropped").await;
    for drop_point in drop_points(8) {
        let node = PersistentNode::start(&client, format!("{}/a", fixture.path), "").unwrap();
        drop(drop_at(node.wait_created(), drop_point).await);
        drop(node);
    }
    fixture.wait_clean(&client).await;
    // Drop the client too. Its session closes as soon as the node is deleted.
    let other = fixture.client().await;
    let node = start_node(&other, &format!("{}/b", fixture.path), "data").await;
    drop((node, other));
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn wait_created_fails_on_node_kind_conflict_or_no_auth() {
    let (fixture, client) = setup("persistent-node-refused").await;
    let path = &format!("{}/a", fixture.path);
    create(&client, path, "precious").await;
    let node = PersistentNode::start(&client, path, "").unwrap();
    let error = fails(node.wait_created()).await;
    assert_kind!(
        error,
        NodeKindConflict {
            ephemeral: false,
            ..
        }
    );
    // Every `set_data` call reports the conflict too.
    for data in ["one", "two"] {
        assert_kind!(fails(node.set_data(data)).await, NodeKindConflict { .. });
    }
    client.delete(path).version(0).await.unwrap();
    let is_created = async || node.wait_created().await.is_ok();
    wait_for("node creation", is_created).await;
    ok(node.close()).await;

    client.delete(&fixture.path).await.unwrap();
    let read_only = client.create(&fixture.path, "");
    read_only.acl(vec![Acl::read_unsafe()]).await.unwrap();
    let node = PersistentNode::start(&client, path, "").unwrap();
    let error = fails(node.wait_created()).await;
    assert_eq!(error.code(), Some(ErrorCode::NO_AUTH), "{error}");
    assert!(PersistentNode::start(&client, "a", "").is_err());
    client.close().await.unwrap();
    assert!(fails(node.wait_created()).await.is_closed());
    assert_eq!(node.state(), NodeState::Closed);
}

#[tokio::test]
async fn ttl_node_is_refreshed_periodically_and_recreated_if_deleted() {
    let (fixture, client) = setup("persistent-node-ttl").await;
    let path = &format!("{}/a", fixture.path);
    let ttl = Duration::from_millis(50);
    let node = PersistentTtlNode::start(&client, path, "data", ttl).unwrap();
    ok(node.wait_created()).await;
    eventually("three touches", WAIT_TIMEOUT, async || {
        let touch = client.exists(format!("{path}/touch")).await.unwrap()?;
        (touch.version > 2).then_some(())
    })
    .await;
    assert_eq!(&client.get_data(path).await.unwrap().data[..], b"data");
    client.delete(path).with_children().await.unwrap();
    wait_exists(&client, &format!("{path}/touch")).await;
    drop(node);
    // Dropping the handle does not delete the node. The server deletes it when the TTL expires.
    assert!(client.exists(path).await.unwrap().is_some());
}

#[tokio::test]
async fn non_ephemeral_nodes_are_unchanged_by_reconnect_and_expiry() {
    let (fixture, client, proxy, observer) = setup_proxied_pair("persistent-node-lasting").await;
    let paths = ["ttl", "plain"].map(|name| format!("{}/{name}", fixture.path));
    let hour = Duration::from_secs(3_600);
    let with_ttl = PersistentTtlNode::start(&client, &paths[0], "data", hour).unwrap();
    let plain = PersistentNode::builder(&client, &paths[1]).persistent();
    let plain = plain.start().unwrap();
    ok(with_ttl.wait_created()).await;
    ok(plain.wait_created()).await;
    let stats = async || {
        [
            stat(&observer, &paths[0]).await,
            stat(&observer, &paths[1]).await,
        ]
    };
    let before = stats().await.map(|stat| stat.czxid);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    wait_state(&client, |state| state.is_connected()).await;
    replace_session(&fixture, &client).await;
    // Once these writes complete, both background tasks have seen the new session.
    ok(with_ttl.set_data("more")).await;
    ok(plain.set_data("more")).await;
    let after = stats().await;
    assert_eq!(after.map(|stat| stat.czxid), before);
    assert_eq!(after.map(|stat| stat.version), [1, 1]);
    ok(plain.close()).await;
}

#[tokio::test]
async fn ttl_node_fails_when_server_has_ttl_disabled() {
    let options = Options::default().set("extendedTypesEnabled", false);
    let server = TestServer::start(options).await;
    let client = server.client(LONG_SESSION).await;
    let hour = Duration::from_secs(3_600);
    let node = PersistentTtlNode::start(&client, "/a", "", hour).unwrap();
    let error = fails(node.wait_created()).await;
    assert_eq!(error.code(), Some(ErrorCode::UNIMPLEMENTED), "{error}");
    assert_message(&error, "extendedTypesEnabled=true");
}

#[tokio::test]
async fn node_of_another_live_session_is_left_alone() {
    let (fixture, early, late) = setup_pair("persistent-node-waits").await;
    let path = &format!("{}/a", fixture.path);
    let first = start_node(&early, path, "first").await;
    let before = synced_stat(&late, path).await;
    let second = PersistentNode::start(&late, path, "second").unwrap();
    let mut states = second.state_changes();
    while with_timeout(states.next()).await.unwrap() != NodeState::TakenOver {}
    assert_eq!(synced_stat(&late, path).await, before);
    ok(first.close()).await;
    ok(second.wait_created()).await;
    assert_eq!(owner(&late, path).await, late.session_id());
}
