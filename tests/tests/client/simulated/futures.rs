//! Tests that operations work wherever a future is expected, without calling `send`.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use testkit::log::{Level, LogCapture};
use tracing::Instrument as _;
use zk_client::retry::{Retry, RetryOneTime};
use zk_client::{CreateMode, OpCode};

use super::start;

#[tokio::test(start_paused = true)]
async fn instrumented_request_is_traced_inside_the_span() {
    let (log, _guard) = LogCapture::start(Level::DEBUG);
    let (_server, _proxy, client) = start().await;
    let span = tracing::info_span!("checkout");
    client.create("/a", "").instrument(span).await.unwrap();
    let spans = log.lines_with("checkout:zk_request");
    assert_eq!(spans.len(), 1, "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn try_join_all_sends_operations_in_order_with_their_options() {
    let (_server, _proxy, client) = start().await;
    let mode = CreateMode::PersistentSequential;
    let creates = (0..200).map(|n| client.create("/n-", n.to_string()).mode(mode));
    let created = try_join_all(creates).await.unwrap();
    let reads = created.iter().map(|created| client.get_data(&created.path));
    for (n, node) in try_join_all(reads).await.unwrap().iter().enumerate() {
        assert_eq!(node.data, n.to_string());
    }
    assert!(created.is_sorted_by_key(|created| &created.path));
}

#[tokio::test(start_paused = true)]
async fn operation_that_loses_a_select_continues_without_being_sent_again() {
    let (_server, proxy, client) = start().await;
    client.create("/a", "").await.unwrap();
    let mut first = pin!(client.set_data("/a", "1"));
    let mut second = pin!(client.set_data("/a", "2"));
    tokio::select! {
        biased;
        _ = &mut first => unreachable!("the server has not run yet"),
        _ = &mut second => unreachable!("the server has not run yet"),
        () = std::future::ready(()) => {}
    }
    assert_eq!(second.await.unwrap().version, 2);
    assert_eq!(first.await.unwrap().version, 1);
    assert_eq!(proxy.request_count(OpCode::SET_DATA), 2);
}

#[tokio::test(start_paused = true)]
async fn timeout_retry_and_combinators_accept_operations() {
    let (_server, _proxy, client) = start().await;
    let retry = Retry::new(RetryOneTime::new(Duration::ZERO));
    retry.run(|| client.create("/a", "")).await.unwrap();
    let set = || client.set_data("/a", "1");
    retry.run_idempotent(set).await.unwrap();
    let read = tokio::time::timeout(Duration::from_secs(1), client.get_data("/a").watch());
    assert_eq!(read.await.unwrap().unwrap().0.data, "1");
    assert!(client.delete("/a").map(|result| result.is_ok()).await);
}

#[tokio::test(start_paused = true)]
async fn loop_of_operations_that_fail_locally_yields() {
    let (_server, _proxy, client) = start().await;
    client.close().await.unwrap();
    for call in 0..3 {
        let other_task = tokio::spawn(async {});
        for _ in 0..1000 {
            match call {
                0 => drop(client.exists("no path").await.unwrap_err()),
                1 => drop(client.exists("/").send().await.unwrap_err()),
                _ => client.close().await.unwrap(),
            }
        }
        assert!(other_task.is_finished(), "call {call}");
    }
}

#[tokio::test(start_paused = true)]
async fn loop_over_ended_watch_yields() {
    let (_server, _proxy, client) = start().await;
    let (_, mut oneshot) = client.exists("/a").watch().await.unwrap();
    let mut persistent = client.watch("/b").await.unwrap();
    client.close().await.unwrap();
    (&mut oneshot).await;
    while persistent.next().await.is_some() {}
    for is_persistent in [false, true] {
        let other_task = tokio::spawn(async {});
        for _ in 0..1000 {
            match is_persistent {
                true => assert_eq!(persistent.next().await, None),
                false => assert_eq!((&mut oneshot).await.kind, zk_client::EventKind::Closed),
            }
        }
        assert!(other_task.is_finished(), "persistent: {is_persistent}");
    }
}
