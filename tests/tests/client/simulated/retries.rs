//! Tests of which requests are retried after a connection loss, and which outcome they report.

use std::time::Duration;

use testkit::proxy::RequestFate;
use zk_client::ErrorCode as Code;
use zk_client::retry::{Retry, RetryForever, RetryNTimes};
use zk_client::{OpCode, Outcome};

use super::{
    builder, children, direct, lose_reply, lose_requests, simulated, start, start_retrying,
};
use crate::support::{assert_code, create_all};

#[tokio::test(start_paused = true)]
async fn unknown_outcome_is_retried_for_reads_but_not_for_writes() {
    let (_server, proxy, client) = start_retrying().await;
    client.create("/a", "0").await.unwrap();
    lose_requests(&proxy, OpCode::GET_DATA, 1);
    proxy.disconnect_at_request(OpCode::GET_DATA, 2, RequestFate::Delivered);
    assert_eq!(client.get_data("/a").await.unwrap().data, "0");
    assert_eq!(proxy.request_count(OpCode::GET_DATA), 3);

    for (attempts, version) in [(1, -1), (2, 0)] {
        lose_requests(&proxy, OpCode::SET_DATA, 1);
        let result = client.set_data("/a", "1").version(version).await;
        assert_eq!(result.unwrap_err().outcome(), Outcome::Unknown);
        assert_eq!(proxy.request_count(OpCode::SET_DATA), attempts);
    }
    lose_requests(&proxy, OpCode::DELETE, 1);
    let error = client.delete("/a").await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert_eq!(proxy.request_count(OpCode::DELETE), 1);
}

#[tokio::test(start_paused = true)]
async fn fs_r18_idempotent_set_data_is_applied_once() {
    let (server, proxy, client) = start_retrying().await;
    let other = direct(&server).await;
    let set = |data, version| client.set_data("/a", data).version(version).idempotent();
    client.create("/a", "0").await.unwrap();
    lose_reply(&proxy, OpCode::SET_DATA);
    assert_eq!(set("mine", 0).await.unwrap().version, 1);
    assert_eq!(proxy.request_count(OpCode::SET_DATA), 2);

    // The write is applied, but another client overwrites it before the retry. The client cannot
    // determine whether its write took effect, so the outcome is unknown.
    lose_reply(&proxy, OpCode::SET_DATA);
    let overwrite = proxy.before_request(OpCode::SET_DATA, 2, other.set_data("/a", "theirs"));
    let (_, result) = tokio::join!(overwrite, set("again", 1));
    assert_code(result, Code::BAD_VERSION, Outcome::Unknown);

    // Without a lost reply, a version conflict means that the write was not applied.
    assert_code(set("late", 0).await, Code::BAD_VERSION, Outcome::NotDone);
}

/// The first attempt may have been applied, so the outcome must remain unknown even if the last
/// attempt was rejected or never sent.
#[tokio::test(start_paused = true)]
async fn fs_r18_outcome_stays_unknown_when_retry_fails() {
    let (server, proxy, client) = start_retrying().await;
    let other = direct(&server).await;
    create_all(&client, &["/a", "/b"]).await;
    lose_reply(&proxy, OpCode::SET_DATA);
    let delete = proxy.before_request(OpCode::SET_DATA, 2, other.delete("/a"));
    let (_, result) = tokio::join!(delete, client.set_data("/a", "1").idempotent());
    assert_code(result, Code::NO_NODE, Outcome::Unknown);

    lose_requests(&proxy, OpCode::DELETE, 1);
    let overwrite = proxy.before_request(OpCode::DELETE, 2, other.set_data("/b", "theirs"));
    let (_, result) = tokio::join!(overwrite, client.delete("/b").version(0).idempotent());
    assert_code(result, Code::BAD_VERSION, Outcome::Unknown);

    // The children are deleted, but the server rejects the delete of the node itself.
    client.create("/b/below", "").await.unwrap();
    proxy.reject(OpCode::DELETE, Code::NO_AUTH);
    let result = client.delete("/b").with_children().await;
    assert_code(result, Code::NO_AUTH, Outcome::Unknown);
    assert!(children(&server, "/b").await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn pipelined_write_is_retried_after_connection_loss_only_if_idempotent() {
    let (server, proxy, client) = start().await;
    lose_requests(&proxy, OpCode::CREATE2, 1);
    let (first, second, third) = tokio::join!(
        client.create("/first", ""),
        client.create("/second", ""),
        client.create("/third", "").idempotent(),
    );
    for lost in [first, second] {
        assert_eq!(lost.unwrap_err().outcome(), Outcome::Unknown);
    }
    third.unwrap();
    assert_eq!(children(&server, "/").await, ["third"]);
}

#[tokio::test(start_paused = true)]
async fn call_fails_at_retry_deadline_if_server_never_replies() {
    let (_server, proxy, client) = start().await;
    proxy.discard(|op| op == OpCode::GET_DATA);
    let retry = Retry::new(RetryForever::new(Duration::from_millis(1)));
    let client = client.with_retry(retry.deadline(Duration::from_millis(50)));
    let error = client.get_data("/").await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown);
}

#[tokio::test(start_paused = true)]
async fn reads_are_retried_according_to_policy_set_on_builder() {
    let (_server, proxy) = simulated();
    let policy = |retries| RetryNTimes::new(retries, Duration::from_millis(1));
    for (builder, is_retried) in [
        (builder(&proxy), true),
        (builder(&proxy).without_retries(), false),
        (builder(&proxy).retry(policy(0)), false),
        (builder(&proxy).retry(policy(1)), true),
    ] {
        let client = builder.connect().await.unwrap();
        lose_reply(&proxy, OpCode::GET_DATA);
        let read = client.get_data("/").await;
        assert_eq!(read.is_ok(), is_retried, "{read:?}");
    }
}
