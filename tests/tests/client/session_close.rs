//! Tests that no tasks or sessions leak when a client is closed or dropped, or a call is canceled.

use std::time::Duration;

use crate::support::builder_via;
use crate::support::connect;
use testkit::cancel::{drop_at, drop_points};
use testkit::fake::{FakeServer, Fault};
use testkit::wait::WAIT_TIMEOUT;
use tokio::runtime::Handle;
use zk_client::{Client, CreateMode, ErrorKind, EventKind, OpCode, Outcome, SessionState};

fn alive_tasks() -> usize {
    Handle::current().metrics().num_alive_tasks()
}

/// Waits until the number of live tasks, including the server's connection tasks, equals
/// `expected`.
async fn wait_for_task_count(expected: usize) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    while alive_tasks() != expected {
        let now = tokio::time::Instant::now();
        assert!(
            now < deadline,
            "{} tasks are alive, expected {expected}",
            alive_tasks()
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn fs_c16_close_cleans_up_session_watches_and_tasks() {
    let fake = FakeServer::start().await;
    let before = alive_tasks();
    let client = connect(&fake).await;
    client
        .create("/e", "")
        .mode(CreateMode::Ephemeral)
        .await
        .unwrap();
    let (_, watch) = client.exists("/other").watch().await.unwrap();
    client.close().await.unwrap();
    assert_eq!(fake.children("/"), Vec::<String>::new());
    assert_eq!(watch.await.kind, EventKind::Closed);
    let error = client.exists("/").await.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Closed), "{error}");
    assert_eq!(error.outcome(), Outcome::NotDone);
    assert_eq!(client.state(), SessionState::Closed);
    // `close` is idempotent, and the tasks exit even though a handle still exists.
    client.close().await.unwrap();
    wait_for_task_count(before).await;
}

/// Closing the client must end the stream. Otherwise, a listener would block until the last client
/// handle is dropped.
#[tokio::test(start_paused = true)]
async fn background_error_stream_ends_on_close() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let mut errors = client.background_errors();
    let cause = std::io::Error::other("known");
    client.report_background_error("it failed", cause);
    client.close().await.unwrap();
    assert_eq!(errors.next().await.unwrap().context, "it failed");
    let ended = tokio::time::timeout(WAIT_TIMEOUT, errors.next()).await;
    assert!(ended.unwrap().is_none());
    let mut late = client.background_errors();
    assert!(late.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn fs_c16_dropping_last_handle_closes_session() {
    let fake = FakeServer::start().await;
    let before = alive_tasks();
    let client = connect(&fake).await;
    let view = client.with_namespace("/x").unwrap();
    let mut watch = client.watch("/e").await.unwrap();
    client
        .create("/e", "")
        .mode(CreateMode::Ephemeral)
        .await
        .unwrap();
    drop(client);
    assert_eq!(
        fake.request_count(OpCode::CLOSE_SESSION),
        0,
        "a view must keep the session open"
    );
    drop(view);
    wait_for_task_count(before).await;
    assert_eq!(fake.request_count(OpCode::CLOSE_SESSION), 1);
    assert_eq!(fake.children("/"), Vec::<String>::new());
    let mut last = None;
    while let Some(event) = watch.next().await {
        last = Some(event);
    }
    assert_eq!(last.unwrap().kind, EventKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn fs_c16_dropping_disconnected_client_leaks_nothing() {
    let fake = FakeServer::start().await;
    let before = alive_tasks();
    let client = connect(&fake).await;
    fake.set_accepting(false);
    fake.disconnect_all();
    crate::support::wait_disconnected(&client).await;
    // Dropping the future cancels a request that is waiting for a connection.
    assert!(
        tokio::time::timeout(Duration::from_millis(20), client.exists("/").send())
            .await
            .is_err()
    );
    drop(client);
    wait_for_task_count(before).await;
    // If the server comes back soon, the client closes the session instead of leaving it to expire.
    fake.set_accepting(true);
    let client = connect(&fake).await;
    let closed = fake.request_count(OpCode::CLOSE_SESSION);
    fake.set_accepting(false);
    fake.disconnect_all();
    crate::support::wait_disconnected(&client).await;
    drop(client);
    fake.set_accepting(true);
    wait_for_task_count(before).await;
    assert_eq!(fake.request_count(OpCode::CLOSE_SESSION), closed + 1);
    // Drop a client that never connected.
    fake.set_accepting(false);
    let client = builder_via(fake.proxy()).start().unwrap();
    drop(client);
    wait_for_task_count(before).await;
}

#[tokio::test(start_paused = true)]
async fn fs_c16_close_completes_despite_pending_requests_or_connection_faults() {
    let fake = FakeServer::start().await;
    let before = alive_tasks();
    // In-flight requests complete before the session closes.
    let client = connect(&fake).await;
    let create = client.create("/a", "").send();
    let (created, closed) = tokio::join!(create, client.close());
    created.unwrap();
    closed.unwrap();
    // The server never replies to the close request.
    let client = builder_via(fake.proxy()).session_timeout(Duration::from_millis(900));
    let client = client.connect().await.unwrap();
    fake.inject_fault(OpCode::CLOSE_SESSION, Fault::NoReply);
    let error = client.close().await.unwrap_err();
    assert_eq!(
        (error.op(), error.outcome()),
        (OpCode::CLOSE_SESSION, Outcome::Unknown)
    );
    // If `close` is called during a reconnect, the close request is sent on the next connection.
    let client = connect(&fake).await;
    let closes = fake.request_count(OpCode::CLOSE_SESSION);
    fake.disconnect_all();
    client.close().await.unwrap();
    assert_eq!(fake.request_count(OpCode::CLOSE_SESSION), closes + 1);
    drop(client);
    wait_for_task_count(before).await;
}

#[tokio::test]
async fn canceled_connect_add_auth_and_close_calls_do_not_leak_tasks() {
    let fake = FakeServer::start().await;
    let before = alive_tasks();
    let mut finished = 0;
    for drop_point in drop_points(8) {
        let hosts = fake.addr.to_string();
        if let Some(client) = drop_at(Client::connect(&hosts), drop_point).await {
            let client = client.unwrap();
            let _ = drop_at(client.add_auth("digest", "a:b"), drop_point).await;
            client.exists("/").await.unwrap();
            finished += usize::from(drop_at(client.close(), drop_point).await.is_some());
        }
        wait_for_task_count(before).await;
    }
    assert!(finished > 0);
}

#[tokio::test(start_paused = true)]
async fn dropping_many_clients_closes_all_sessions() {
    let fake = FakeServer::start().await;
    let before = alive_tasks();
    let mut clients = Vec::new();
    for _ in 0..50 {
        clients.push(connect(&fake).await);
    }
    fake.disconnect_all();
    for client in &clients {
        while client.exists("/").await.is_err() {}
    }
    drop(clients);
    wait_for_task_count(before).await;
    assert_eq!(fake.request_count(OpCode::CLOSE_SESSION), 50);
}
