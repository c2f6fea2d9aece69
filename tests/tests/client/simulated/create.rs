//! Tests of `create`: validation, parents, ACLs, and recovery from lost replies and session expiry.

use std::time::Duration;

use testkit::proxy::Proxy;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use zk_client::retry::RetryNTimes;
use zk_client::{Acl, Client, Create, CreateMode, ErrorCode, OpCode, Outcome, Perms};

use super::{
    builder, children, direct, lose_reply, lose_requests, sent, simulated, start, start_retrying,
    wait_children,
};
use crate::support::assert_code;

const CREATE: OpCode = OpCode::CREATE2;
const SECOND: Duration = Duration::from_secs(1);

fn lock_node(client: &Client) -> Create<'_> {
    let create = client.create("/lock-", "me");
    create.mode(CreateMode::EphemeralSequential)
}

#[tokio::test(start_paused = true)]
async fn invalid_create_fails_without_sending_request() {
    let (_server, proxy, client) = start().await;
    let create = |path| client.create(path, "");
    let sequential = |path| create(path).mode(CreateMode::PersistentSequential);
    for (invalid, reason) in [
        (create("relative"), ""),
        (create("/a/"), ""),
        (create("/a").ttl(SECOND), ""),
        (create("/a").mode(CreateMode::PersistentWithTtl), ""),
        (create("/a").acl(vec![]), ""),
        (sequential("/a-").idempotent(), ""),
        (sequential("/a-").or_set_data(), "always creates a new node"),
    ] {
        let error = invalid.await.unwrap_err();
        let text = error.to_string();
        assert_eq!(error.outcome(), Outcome::NotDone, "{text}");
        assert!(!error.is_transient(), "{text}");
        assert!(text.contains("create") && text.contains(reason), "{text}");
    }

    let mut multi = client.multi();
    multi.delete("/x");
    let bad = multi.create("no-slash", "").handle();
    let error = multi.commit().await.unwrap_err();
    assert!(error.is_caused_by(bad) && error.code().is_none());
    // Path validation depends on the create mode. A trailing slash is valid for a sequential node.
    let mut multi = client.multi();
    let with_ttl = multi.create("/t", "").ttl(SECOND).handle();
    multi.create("/", "").mode(CreateMode::PersistentSequential);
    let error = multi.commit().await.unwrap_err();
    assert!(error.is_caused_by(with_ttl) && !error.is_caused_by(bad));
    assert_eq!(
        error.to_string(),
        "multi, operation 1 of 2: create \"/t\": a TTL requires a TTL mode; call mode() with \
         CreateMode::PersistentWithTtl or PersistentSequentialWithTtl"
    );
    assert_eq!(sent(&proxy), []);
    assert_eq!(sequential("/").await.unwrap().path.as_str(), "/0000000000");
}

/// A reply does not show whether a node is a container or has a TTL, but the server's cleanup does.
#[tokio::test(start_paused = true)]
async fn server_cleans_up_only_containers_and_ttl_nodes() {
    let (server, _proxy, client) = start().await;
    let create = |path| client.create(path, "");
    let with_ttl = |path, mode| create(path).mode(mode).ttl(SECOND);
    let namespace = client.with_namespace("/namespace/x").unwrap();
    namespace.ensure_namespace().await.unwrap();
    for create in [
        with_ttl("/ttl", CreateMode::PersistentWithTtl),
        with_ttl("/ttl-", CreateMode::PersistentSequentialWithTtl),
        create("/container").mode(CreateMode::Container),
        create("/kept/leaf").with_container_parents(),
    ] {
        create.await.unwrap();
    }
    for create in [
        create("/container/child"),
        create("/kept/leaf/child"),
        create("/namespace/x/child"),
        create("/containers/a/child").with_container_parents(),
        create("/persistent/a/child").with_parents(),
    ] {
        client.delete(&create.await.unwrap().path).await.unwrap();
    }
    // Each pass of the cleanup removes one level.
    tokio::time::sleep(200 * SECOND).await;
    assert_eq!(children(&server, "/").await, ["kept", "persistent"]);
    assert_eq!(children(&server, "/persistent").await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn nodes_and_parents_get_the_acl_of_the_call_or_else_of_the_view() {
    let (_server, _proxy, client) = start().await;
    let acl = |extra| {
        let mut acl = Acl::open_unsafe();
        acl.perms = Perms::READ | Perms::CREATE | extra;
        vec![acl]
    };
    let (of_view, of_call) = (acl(Perms::WRITE), acl(Perms::DELETE));
    let view = client.with_acl(of_view.clone());
    view.create("/a/b", "").with_parents().await.unwrap();
    let mut multi = view.multi();
    multi.create("/c", "");
    multi.commit().await.unwrap();
    view.create("/d", "").acl(of_call[0].clone()).await.unwrap();
    let create = || client.create("/e/f", "");
    assert_code(create().await, ErrorCode::NO_NODE, Outcome::NotDone);
    let create = create().with_container_parents();
    create.parents_acl(of_call.clone()).await.unwrap();
    for (expected, paths) in [
        (of_view, &["/a", "/a/b", "/c"][..]),
        (of_call, &["/d", "/e"]),
        (vec![Acl::open_unsafe()], &["/e/f"]),
    ] {
        for path in paths {
            assert_eq!(client.get_acl(*path).await.unwrap().acl, expected, "{path}");
        }
    }
}

/// Relays a connection, and turns a `create2` at the start of a multi into a `create`.
async fn relay_without_create2(client: DuplexStream, proxy: Proxy) -> std::io::Result<()> {
    let (mut requests, mut to_client) = tokio::io::split(client);
    let (mut replies, mut to_server) = tokio::io::split(proxy.connect().await);
    tokio::spawn(async move { tokio::io::copy(&mut replies, &mut to_client).await });
    loop {
        let length = requests.read_u32().await?;
        let mut frame = vec![0_u8; length as usize];
        requests.read_exact(&mut frame).await?;
        // The xid is followed by the opcodes of the request and of its first operation.
        if let [_, _, _, _, 0, 0, 0, 14, 0, 0, 0, first @ 15, ..] = frame.as_mut_slice() {
            *first = 1;
        }
        to_server.write_u32(length).await?;
        to_server.write_all(&frame).await?;
    }
}

/// Servers before 3.9 reply to a `create2` in a multi as if it were a `create`.
#[tokio::test(start_paused = true)]
async fn create_in_multi_has_no_stat_if_server_returns_only_the_path() {
    let (_server, proxy) = simulated();
    let builder = builder(&proxy).connector(move |_| {
        let (client_end, relayed) = tokio::io::duplex(1024);
        tokio::spawn(relay_without_create2(relayed, proxy.clone()));
        std::future::ready(Ok(client_end))
    });
    let client = builder.connect().await.unwrap();
    let mut multi = client.multi();
    let create = multi.create("/n-", "");
    let create = create.mode(CreateMode::PersistentSequential).handle();
    let results = multi.commit().await.unwrap();
    assert_eq!(results[create].path.as_str(), "/n-0000000000");
    assert_eq!(results[create].stat, None);
}

#[tokio::test(start_paused = true)]
async fn fs_r20_deleted_parent_is_recreated_a_limited_number_of_times() {
    let (server, proxy, client) = start().await;
    let other = direct(&server).await;
    for (deletes, expected) in [(100, Some(ErrorCode::NO_NODE)), (4, None)] {
        // Act as the server's container cleanup, which deletes the parent before the child exists.
        let cleanup = async {
            for _ in 0..deletes {
                let delete = other.delete("/p").quietly();
                proxy.before_request(CREATE, 1, delete).await.unwrap();
            }
            std::future::pending().await
        };
        let result = tokio::select! {
            biased;
            () = cleanup => unreachable!(),
            result = client.create("/p/x", "").with_container_parents() => result,
        };
        assert_eq!(result.err().map(|error| error.code().unwrap()), expected);
        proxy.heal();
    }
    assert_eq!(children(&server, "/p").await, ["x"]);
}

#[tokio::test(start_paused = true)]
async fn protected_create_is_resent_when_request_was_lost() {
    let (server, proxy, client) = start_retrying().await;
    lose_requests(&proxy, CREATE, 2);
    lock_node(&client).protected().await.unwrap();
    assert_eq!(children(&server, "/").await.len(), 1);
    assert_eq!(proxy.request_count(CREATE), 3);
}

#[tokio::test(start_paused = true)]
async fn retries_are_counted_per_call() {
    let (_server, proxy, client) = start().await;
    let client = client.with_retry(RetryNTimes::new(2, Duration::from_millis(1)));
    lose_requests(&proxy, CREATE, 4);
    let create = client.create("/a", "").mode(CreateMode::Ephemeral);
    assert!(create.protected().await.unwrap_err().is_transient());
    assert_eq!(proxy.request_count(CREATE), 3);
}

#[tokio::test(start_paused = true)]
async fn fs_c3_protected_create_does_not_reuse_node_from_expired_session() {
    let (server, proxy, client) = start_retrying().await;
    let expired = client.session_id();
    lose_reply(&proxy, CREATE);
    proxy.emulate_expiry();
    let created = lock_node(&client).protected().await.unwrap();
    let name = created.path.name().unwrap();
    assert_ne!(client.session_id(), expired);
    assert_eq!(created.stat.ephemeral_owner, client.session_id());
    // The client deletes the old node: this wait is shorter than the session timeout.
    wait_children(&server, "/", &[name]).await;
}

#[tokio::test(start_paused = true)]
async fn orphan_node_is_deleted_after_protected_create_fails() {
    let (server, proxy, client) = start().await;
    lose_reply(&proxy, CREATE);
    let result = lock_node(&client.without_retries()).protected().await;
    assert_eq!(result.unwrap_err().outcome(), Outcome::Unknown);
    wait_children(&server, "/", &[]).await;
}

#[tokio::test(start_paused = true)]
async fn idempotent_create_succeeds_only_if_it_created_the_node() {
    let (server, proxy, client) = start_retrying().await;
    let create = |path| client.create(path, "mine").idempotent();
    lose_reply(&proxy, CREATE);
    assert_eq!(create("/a").await.unwrap().path.as_str(), "/a");
    assert_eq!(proxy.request_count(CREATE), 2);

    // Another client creates the node before the retry.
    let other = direct(&server).await;
    lose_requests(&proxy, CREATE, 1);
    let rival = proxy.before_request(CREATE, 2, other.create("/b", "theirs"));
    let (theirs, mine) = tokio::join!(rival, create("/b"));
    theirs.unwrap();
    assert_eq!(mine.unwrap_err().code(), Some(ErrorCode::NODE_EXISTS));

    // If the node existed before the first attempt, the create fails even though the data matches.
    assert_code(create("/a").await, ErrorCode::NODE_EXISTS, Outcome::NotDone);
}
