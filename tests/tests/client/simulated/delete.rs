//! Tests of guaranteed, background, idempotent and recursive deletes.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::join_all;
use testkit::proxy::RequestFate;
use testkit::wait::with_timeout;
use tokio::time::Instant;
use zk_client::{Client, ErrorCode, OpCode, Outcome, zpath};

use super::{children, direct, lose_reply, lose_requests, start, start_retrying, wait_children};
use crate::support::{assert_code, create_all, until};

const DELETE: OpCode = OpCode::DELETE;

#[tokio::test(start_paused = true)]
async fn fs_r5_guaranteed_delete_survives_connection_loss() {
    let (server, proxy, client) = start().await;
    client.create("/a", "").await.unwrap();
    lose_requests(&proxy, DELETE, 2);
    // The caller must still see the failure.
    let error = client.delete("/a").guaranteed().await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown);
    wait_children(&server, "/", &[]).await;
    assert_eq!(proxy.request_count(DELETE), 3);
}

/// The background delete must cover the whole subtree and use the settings of the original view.
#[tokio::test(start_paused = true)]
async fn guaranteed_recursive_delete_survives_connection_loss() {
    let (server, proxy, client) = start().await;
    let subtree = ["/t", "/t/a", "/t/a/1", "/t/b"];
    client.create("/app", "").await.unwrap();
    let view = client.with_namespace("/app").unwrap();
    for op in [OpCode::GET_CHILDREN2, OpCode::MULTI, DELETE] {
        create_all(&view, &subtree).await;
        lose_requests(&proxy, op, 2);
        // Reads are retried, so a failed `get_children` never reaches the caller.
        let result = view.delete("/t").with_children().guaranteed().await;
        assert_eq!(result.is_ok(), op == OpCode::GET_CHILDREN2, "{result:?}");
        wait_children(&server, "/app", &[]).await;
        proxy.heal();
    }
    // As in a foreground delete, the version applies only to the root of the subtree.
    create_all(&view, &subtree).await;
    lose_requests(&proxy, OpCode::MULTI, 1);
    let mut errors = client.background_errors();
    let delete = view.delete("/t").version(7).with_children();
    let error = delete.guaranteed().await.unwrap_err();
    assert_matches!(
        error.kind(),
        zk_client::ErrorKind::ConnectionLost,
        "{error}"
    );
    let message = with_timeout(errors.next()).await.unwrap().to_string();
    assert!(message.contains("version"), "{message}");
    assert_eq!(children(&server, "/app").await, ["t"]);
    assert!(children(&server, "/app/t").await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn guaranteed_delete_does_not_retry_server_errors() {
    let (server, proxy, client) = start().await;
    create_all(&client, &["/a", "/a/b"]).await;
    for (delete, code) in [
        (client.delete("/x"), ErrorCode::NO_NODE),
        (client.delete("/a"), ErrorCode::NOT_EMPTY),
        (client.delete("/a").version(7), ErrorCode::BAD_VERSION),
    ] {
        assert_code(delete.guaranteed().await, code, Outcome::NotDone);
    }
    // Flush the background queue. If any of the failed deletes above had enqueued a retry, it would
    // be sent before this delete completes.
    client.delete_in_background(zpath!("/a/b"));
    wait_children(&server, "/a", &[]).await;
    // No delete was sent for `/x`, because the client's initial read found that the node was
    // missing.
    assert_eq!(proxy.request_count(DELETE), 3);
}

/// The delete must not be retried in the next session, because another client may have created a
/// node at the same path by then.
#[tokio::test(start_paused = true)]
async fn guaranteed_delete_is_abandoned_when_its_pinned_session_expires() {
    let (server, proxy, client) = start().await;
    create_all(&client, &["/a", "/b"]).await;
    let session = client.session_id();
    let pinned = client.with_session(session);
    proxy.refuse(true);
    lose_requests(&proxy, DELETE, 1);
    let error = pinned.delete("/a").guaranteed().await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    server.kill_session(&client).await;
    // This delete is queued after the delete of `/a`, which is pinned to the expired session.
    client.delete_in_background(zpath!("/b"));
    proxy.heal();
    wait_children(&server, "/", &["a"]).await;
    assert_ne!(client.session_id(), session);
    assert_eq!(proxy.request_count(DELETE), 2);
}

/// Background deletes must retry after `NotReadOnly`, because the client is looking for a
/// read-write server and may already have found one.
#[tokio::test(start_paused = true)]
async fn background_delete_is_retried_while_server_is_read_only() {
    let (server, proxy, client) = start().await;
    create_all(&client, &["/a", "/b"]).await;
    proxy.reject(DELETE, ErrorCode::NOT_READ_ONLY);
    let error = client.delete("/a").guaranteed().await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NOT_READ_ONLY));
    client.delete_in_background(zpath!("/b"));
    until("both are retried", || proxy.request_count(DELETE) >= 5).await;
    proxy.heal();
    wait_children(&server, "/", &[]).await;
}

#[tokio::test(start_paused = true)]
async fn quiet_and_idempotent_deletes_succeed_if_node_is_missing() {
    let (server, proxy, client) = start_retrying().await;
    client.delete("/x").quietly().await.unwrap();
    client.create("/a", "").await.unwrap();
    lose_reply(&proxy, DELETE);
    client.delete("/a").idempotent().await.unwrap();
    assert!(children(&server, "/").await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn recursive_delete_removes_concurrently_created_children() {
    let (server, proxy, client) = start().await;
    let other = direct(&server).await;
    let subtree = ["/t", "/t/a", "/t/b", "/t/a/1", "/t/a/2", "/t/a/2/x"];
    create_all(&other, &subtree).await;
    let delete = |path| client.delete(path).with_children();
    let add_child = proxy.before_request(DELETE, 1, other.create("/t/late", ""));
    tokio::try_join!(add_child, delete("/t")).unwrap();
    assert!(children(&server, "/").await.is_empty());
    assert_code(delete("/t").await, ErrorCode::NO_NODE, Outcome::NotDone);
    assert_eq!(delete("/").await.unwrap_err().outcome(), Outcome::NotDone);
    // Two for the subtree, one for the missing node, and none for the root.
    assert_eq!(proxy.request_count(DELETE), 3);
}

/// Creates `/t` with `groups` children, which have 99 children each.
async fn create_tree(client: &Client, groups: u32) {
    client.create("/t", "").await.unwrap();
    for group in 0..groups {
        let group = format!("/t/{group}");
        client.create(&group, "").await.unwrap();
        let leaves = (0..99).map(|leaf| client.create(format!("{group}/{leaf}"), ""));
        assert!(join_all(leaves).await.iter().all(Result::is_ok));
    }
}

#[tokio::test(start_paused = true)]
async fn recursive_delete_takes_one_round_trip_per_hundred_nodes() {
    const ROUND_TRIP: Duration = Duration::from_millis(10);
    for groups in [3, 30] {
        let (server, proxy, client) = start().await;
        create_tree(&client, groups).await;
        proxy.latency(ROUND_TRIP / 2);
        let started = Instant::now();
        client.delete("/t").with_children().await.unwrap();
        // The constant covers the depth of the tree.
        assert!(started.elapsed() <= ROUND_TRIP * (groups + 4));
        assert!(children(&server, "/").await.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn disconnect_among_pipelined_listings_does_not_use_up_the_retries() {
    let (server, proxy, client) = start().await;
    create_tree(&client, 3).await;
    proxy.disconnect_at_request(OpCode::GET_CHILDREN2, 10, RequestFate::Withheld);
    client.delete("/t").with_children().await.unwrap();
    assert_eq!(proxy.accepted(), 2);
    assert!(children(&server, "/").await.is_empty());
}
