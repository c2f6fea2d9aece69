//! `PersistentNode` and `PersistentTtlNode`: the node is there for as long as a process wants it, whatever happens to connections,
//! sessions and the node itself.

use std::time::Duration;

use testkit::cancel::{DropPoint, drop_at, drop_points};
use testkit::options::Options;
use testkit::proxy::RequestFate;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::backend::Backend;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, SHORT_SESSION, synced_stat, wait_state};
use zk_client::{Acl, Client, CreateMode, ErrorCode, EventKind, OpCode, SessionId, Stat};
use zk_recipes::{ErrorKind, NodeState, PersistentNode, PersistentTtlNode};

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("presence-{test}")).await
}

async fn present(client: &Client, path: &str) -> PersistentNode {
    let node = PersistentNode::start(client, path, "data").unwrap();
    with_timeout(node.wait_created()).await.unwrap();
    node
}

async fn stat(client: &Client, path: &str) -> Stat {
    synced_stat(client, path).await.expect("a node")
}

/// Waits until the node belongs to the session.
async fn until_owned(observer: &Client, path: &str, session: impl Fn() -> SessionId) {
    eventually("the node of the session", WAIT_TIMEOUT, async || {
        let stat = observer.exists(path).await.unwrap()?;
        (stat.ephemeral_owner == session()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_node_is_there_until_it_is_closed_or_dropped() {
    let fixture = fixture("life").await;
    let (client, path) = (fixture.client().await, &format!("{}/a", fixture.path));
    let node = present(&client, path).await;
    assert_eq!(&client.get_data(path).await.unwrap().data[..], b"data");
    assert_eq!(
        stat(&client, path).await.ephemeral_owner,
        client.session_id()
    );
    with_timeout(node.close()).await.unwrap();
    assert_eq!(client.exists(path).await.unwrap(), None);

    drop(present(&client, path).await);
    fixture.wait_clean(&client).await;

    let lasting = PersistentNode::builder(&client, path).persistent().start();
    let lasting = lasting.unwrap();
    with_timeout(lasting.wait_created()).await.unwrap();
    let node = client.get_data(path).await.unwrap();
    assert_eq!(node.stat.ephemeral_owner, SessionId(0));
    assert_eq!(node.data, client.default_data());
    with_timeout(lasting.close()).await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn a_deleted_node_is_made_again() {
    let fixture = fixture("deleted").await;
    let (client, path) = (fixture.client().await, &format!("{}/a", fixture.path));
    let node = present(&client, path).await;
    let mut states = node.state_changes();
    let first = states.next().await.unwrap();
    let created = stat(&client, path).await.czxid;
    assert_eq!(first, NodeState::Present(created));
    client.delete(path).await.unwrap();
    let again = loop {
        match with_timeout(states.next()).await.unwrap() {
            NodeState::Present(since) => break since,
            state => assert_eq!(state, NodeState::Absent),
        }
    };
    assert!(again > created);
    assert_eq!(stat(&client, path).await.czxid, again);
}

/// CURATOR-258: the watch that tells of a deletion is there after each other event, too.
#[tokio::test]
async fn curator_258_a_node_that_others_write_into_is_still_kept() {
    let fixture = fixture("written").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let path = &format!("{}/a", fixture.path);
    let node = present(&client, path).await;
    let created = stat(&other, path).await.czxid;
    for data in ["one", "two", "three"] {
        other.set_data(path, data).await.unwrap();
    }
    // What this process writes comes after theirs, so that there is nothing of it in between.
    with_timeout(node.set_data("mine")).await.unwrap();
    let now = stat(&other, path).await;
    assert_eq!((now.czxid, now.version), (created, 4));
    other.set_data(path, "theirs").await.unwrap();
    other.delete(path).await.unwrap();
    until_owned(&other, path, || client.session_id()).await;
    assert_eq!(&other.get_data(path).await.unwrap().data[..], b"mine");
    drop(node);
}

#[tokio::test]
async fn curator_320_a_lost_connection_changes_nothing_that_others_see() {
    let fixture = fixture("suspended").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let path = &format!("{}/a", fixture.path);
    let node = present(&client, path).await;
    let created = stat(&observer, path).await;
    let mut events = observer.watch(path).recursive().await.unwrap();
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    assert_eq!(node.state(), NodeState::Suspended);
    proxy.refuse(false);
    wait_state(&client, |state| state.is_connected()).await;
    // What is written now is written after everything that the reconnect could have caused.
    with_timeout(node.set_data("more")).await.unwrap();
    assert_eq!(events.next().await.unwrap().kind, EventKind::DataChanged);
    let now = stat(&observer, path).await;
    assert_eq!((now.czxid, now.version), (created.czxid, 1));
    assert_eq!(node.state(), NodeState::Present(created.czxid));
}

/// Also when the server keeps the old session for longer than its client does.
#[tokio::test]
async fn fs_r19_the_node_of_an_earlier_session_is_replaced_without_a_gap() {
    let fixture = fixture("session").await;
    let observer = fixture.client().await;
    let path = &format!("{}/a", fixture.path);

    // The process before this one, which the server believes to be alive.
    let before = fixture.client().await;
    let create = before.create(path, "old").mode(CreateMode::Ephemeral);
    create.with_parents().await.unwrap();
    observer.sync(path).await.unwrap();
    let (client, _proxy) = fixture.proxied(SHORT_SESSION).await;
    let mut events = observer.watch(&fixture.path).recursive().await.unwrap();
    let node = present(&client, path).await;
    // Both in one transaction: whoever reads at the first event finds the new node.
    let gone = with_timeout(events.next()).await.unwrap();
    assert_eq!(gone.kind, EventKind::Deleted);
    assert_eq!(
        stat(&observer, path).await.ephemeral_owner,
        client.session_id()
    );
    let back = with_timeout(events.next()).await.unwrap();
    assert_eq!(back.kind, EventKind::Created);
    before.close().await.unwrap();
    assert!(observer.exists(path).await.unwrap().is_some());

    let first = client.session_id();
    fixture.kill_session(&client).await;
    until_owned(&observer, path, || client.session_id()).await;
    with_timeout(node.wait_created()).await.unwrap();
    assert_ne!(client.session_id(), first);
    assert_eq!(&client.get_data(path).await.unwrap().data[..], b"data");
}

#[tokio::test]
async fn of_two_live_clients_the_later_one_has_the_node() {
    let fixture = fixture("two").await;
    let (early, late) = (fixture.client().await, fixture.client().await);
    let path = &format!("{}/a", fixture.path);
    let first = present(&early, path).await;
    let second = present(&late, path).await;
    let mut states = first.state_changes();
    while with_timeout(states.next()).await.unwrap() != NodeState::TakenOver {}
    assert_eq!(stat(&late, path).await.ephemeral_owner, late.session_id());
    with_timeout(second.close()).await.unwrap();
    with_timeout(first.wait_created()).await.unwrap();
    assert_eq!(stat(&late, path).await.ephemeral_owner, early.session_id());
}

#[tokio::test]
async fn data_are_changed_in_place_and_stay_through_a_lost_session() {
    let fixture = fixture("data").await;
    let (client, path) = (fixture.client().await, &format!("{}/a", fixture.path));
    let node = present(&client, path).await;
    let created = stat(&client, path).await.czxid;
    with_timeout(node.set_data("second")).await.unwrap();
    let now = client.get_data(path).await.unwrap();
    assert_eq!((&now.data[..], now.stat.czxid), (&b"second"[..], created));
    // A future that is dropped at once has told the keeper.
    assert!(
        drop_at(node.set_data("third"), DropPoint::AfterPoll(1))
            .await
            .is_none()
    );
    eventually("the data", WAIT_TIMEOUT, async || {
        (client.get_data(path).await.unwrap().data == "third").then_some(())
    })
    .await;
    // What is refused does not keep the node from being made again.
    let too_long = with_timeout(node.set_data(vec![0; 2 << 20]))
        .await
        .unwrap_err();
    assert!(too_long.to_string().contains("bytes"), "{too_long}");
    fixture.kill_session(&client).await;
    let observer = fixture.client().await;
    until_owned(&observer, path, || client.session_id()).await;
    assert_eq!(&observer.get_data(path).await.unwrap().data[..], b"third");
}

/// Each request that makes or deletes the node loses its connection once, before or after the server has done it.
#[tokio::test]
async fn lost_replies_lead_to_one_node() {
    let fixture = fixture("replies").await;
    let observer = fixture.client().await;
    let path = &format!("{}/a", fixture.path);
    for op in [
        OpCode::EXISTS,
        OpCode::CREATE2,
        OpCode::MULTI,
        OpCode::DELETE,
    ] {
        for reach in [RequestFate::Delivered, RequestFate::Withheld] {
            if op == OpCode::MULTI {
                let old = observer.create(path, "old").mode(CreateMode::Ephemeral);
                old.with_container_parents().await.unwrap();
            }
            let (client, proxy) = fixture.proxied(LONG_SESSION).await;
            proxy.disconnect_at_request(op, 1, reach);
            let node = present(&client, path).await;
            let owner = stat(&observer, path).await.ephemeral_owner;
            assert_eq!(owner, client.session_id(), "{op} {reach:?}");
            with_timeout(node.close()).await.unwrap();
            assert_eq!(synced_stat(&observer, path).await, None, "{op} {reach:?}");
            assert_eq!(
                proxy.accepted(),
                2,
                "{op} {reach:?}: the connection was cut"
            );
        }
    }
}

/// Whatever the keeper is at when nobody wants the node any more.
#[tokio::test]
async fn a_node_that_is_dropped_at_any_time_leaves_nothing() {
    let fixture = fixture("dropped").await;
    let client = fixture.client().await;
    for way in drop_points(8) {
        let node = PersistentNode::start(&client, format!("{}/a", fixture.path), "").unwrap();
        drop(drop_at(node.wait_created(), way).await);
        drop(node);
    }
    fixture.wait_clean(&client).await;
    // With its client: the session ends as soon as the node is gone.
    let other = fixture.client().await;
    let node = present(&other, &format!("{}/b", fixture.path)).await;
    drop((node, other));
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn a_node_of_another_kind_and_a_refusal_are_told() {
    let fixture = fixture("refused").await;
    let client = fixture.client().await;
    let path = &format!("{}/a", fixture.path);
    client
        .create(path, "precious")
        .with_parents()
        .await
        .unwrap();
    let node = PersistentNode::start(&client, path, "").unwrap();
    let error = with_timeout(node.wait_created()).await.unwrap_err();
    assert!(
        matches!(
            error.kind(),
            ErrorKind::NodeKindConflict { ephemeral: false }
        ),
        "{error}"
    );
    // Each who wants to write something else is told, too.
    for data in ["one", "two"] {
        let error = with_timeout(node.set_data(data)).await.unwrap_err();
        assert!(
            matches!(error.kind(), ErrorKind::NodeKindConflict { .. }),
            "{error}"
        );
    }
    client.delete(path).version(0).await.unwrap();
    eventually("the node", WAIT_TIMEOUT, async || {
        node.wait_created().await.is_ok().then_some(())
    })
    .await;
    with_timeout(node.close()).await.unwrap();

    client.delete(&fixture.path).await.unwrap();
    let closed = client.create(&fixture.path, "");
    closed.acl(vec![Acl::read_unsafe()]).await.unwrap();
    let node = PersistentNode::start(&client, path, "").unwrap();
    let error = with_timeout(node.wait_created()).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NO_AUTH), "{error}");
    assert!(PersistentNode::start(&client, "a", "").is_err());
    client.close().await.unwrap();
    assert!(
        with_timeout(node.wait_created())
            .await
            .unwrap_err()
            .is_closed()
    );
    assert_eq!(node.state(), NodeState::Closed);
}

#[tokio::test]
async fn a_node_with_a_time_to_live_is_touched() {
    let fixture = fixture("ttl").await;
    let (client, path) = (fixture.client().await, &format!("{}/a", fixture.path));
    let ttl = Duration::from_millis(50);
    let node = PersistentTtlNode::start(&client, path, "data", ttl).unwrap();
    with_timeout(node.wait_created()).await.unwrap();
    eventually("three touches", WAIT_TIMEOUT, async || {
        let touch = client.exists(format!("{path}/touch")).await.unwrap()?;
        (touch.version > 2).then_some(())
    })
    .await;
    assert_eq!(&client.get_data(path).await.unwrap().data[..], b"data");
    client.delete(path).with_children().await.unwrap();
    eventually("both again", WAIT_TIMEOUT, async || {
        client.exists(format!("{path}/touch")).await.unwrap()
    })
    .await;
    drop(node);
    // The server deletes it.
    assert!(client.exists(path).await.unwrap().is_some());
}

/// Neither belongs to a session: both stay as they are.
#[tokio::test]
async fn nodes_of_no_session_stay_through_lost_connections_and_sessions() {
    let fixture = fixture("lasting").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let paths = ["ttl", "plain"].map(|name| format!("{}/{name}", fixture.path));
    let hour = Duration::from_secs(3_600);
    let with_ttl = PersistentTtlNode::start(&client, &paths[0], "data", hour).unwrap();
    let plain = PersistentNode::builder(&client, &paths[1]).persistent();
    let plain = plain.start().unwrap();
    with_timeout(with_ttl.wait_created()).await.unwrap();
    with_timeout(plain.wait_created()).await.unwrap();
    let stats = async || {
        [
            stat(&observer, &paths[0]).await,
            stat(&observer, &paths[1]).await,
        ]
    };
    let before = stats().await.map(|stat| stat.czxid);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    let session = client.session_id();
    wait_state(&client, |state| state.is_connected()).await;
    fixture.kill_session(&client).await;
    wait_state(&client, |state| {
        state.is_connected() && state.session_id() != Some(session)
    })
    .await;
    // Written by keepers that have seen the new session.
    with_timeout(with_ttl.set_data("more")).await.unwrap();
    with_timeout(plain.set_data("more")).await.unwrap();
    let after = stats().await;
    assert_eq!(after.map(|stat| stat.czxid), before);
    assert_eq!(after.map(|stat| stat.version), [1, 1]);
    with_timeout(plain.close()).await.unwrap();
}

#[tokio::test]
async fn a_server_without_times_to_live_is_told() {
    let options = Options::default().set("extendedTypesEnabled", false);
    let server = Backend::start(options).await;
    let client = server.client(LONG_SESSION).await;
    let hour = Duration::from_secs(3_600);
    let node = PersistentTtlNode::start(&client, "/a", "", hour).unwrap();
    let error = with_timeout(node.wait_created()).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::UNIMPLEMENTED), "{error}");
    assert!(error.to_string().contains("extendedTypesEnabled=true"));
}
