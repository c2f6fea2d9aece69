//! Tests that no tasks or sessions leak when a client is closed or dropped, or a call is canceled.

use std::assert_matches;
use std::time::Duration;

use testkit::cancel::{drop_at, drop_points};
use testkit::wait::with_timeout;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};
use zk_client::__private::ClientExt as _;
use zk_client::{Client, ErrorKind, EventKind, OpCode, Outcome, SessionState};

use super::{builder, children, connect, embedded, simulated, start, start_outage, wait_usable};
use crate::support::{assert_next, create_ephemeral, until};

const CLOSE: OpCode = OpCode::CLOSE_SESSION;

/// Returns the number of tasks, including those that serve the simulated server's connections.
fn alive_tasks() -> usize {
    Handle::current().metrics().num_alive_tasks()
}

async fn wait_for_task_count(expected: usize) {
    until("the client's tasks exit", || alive_tasks() == expected).await;
}

#[tokio::test(start_paused = true)]
async fn fs_c16_close_cleans_up_session_watches_and_tasks() {
    let (server, proxy) = simulated();
    let before = alive_tasks();
    let client = connect(&proxy).await;
    create_ephemeral(&client, "/e").await;
    let (_, watch) = client.exists("/other").watch().await.unwrap();
    client.close().await.unwrap();
    assert!(children(&server, "/").await.is_empty());
    assert_eq!(watch.await.kind, EventKind::Closed);
    let error = client.exists("/").await.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::Closed, "{error}");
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
    let (_server, _proxy, client) = start().await;
    let mut errors = client.background_errors();
    client.report_background_error("it failed", std::io::Error::other("known"));
    client.close().await.unwrap();
    assert_eq!(errors.next().await.unwrap().context, "it failed");
    assert!(with_timeout(errors.next()).await.is_none());
    assert!(client.background_errors().next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn fs_c16_dropping_last_handle_closes_session() {
    let (server, proxy) = simulated();
    let before = alive_tasks();
    let client = connect(&proxy).await;
    let view = client.with_namespace("/x").unwrap();
    let mut watch = client.watch("/e").await.unwrap();
    create_ephemeral(&client, "/e").await;
    assert_next(&mut watch, EventKind::Created, "/e").await;
    drop(client);
    // A view keeps the session open.
    view.exists("/").await.unwrap();
    assert_eq!(proxy.request_count(CLOSE), 0);
    drop(view);
    wait_for_task_count(before).await;
    assert_eq!(proxy.request_count(CLOSE), 1);
    assert!(children(&server, "/").await.is_empty());
    let mut last = None;
    while let Some(event) = watch.next().await {
        last = Some(event);
    }
    assert_eq!(last.unwrap().kind, EventKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn fs_c16_dropping_disconnected_client_leaks_nothing() {
    let (_server, proxy) = simulated();
    let before = alive_tasks();
    let client = connect(&proxy).await;
    start_outage(&proxy, &client).await;
    // Dropping the future cancels a request that is waiting for a connection.
    let waiting = timeout(Duration::from_millis(20), client.exists("/"));
    waiting.await.unwrap_err();
    drop(client);
    wait_for_task_count(before).await;
    // Drop a client that never connected.
    drop(builder(&proxy).start().unwrap());
    wait_for_task_count(before).await;
    // If the server comes back soon, the client closes the session instead of leaving it to expire.
    proxy.heal();
    let client = connect(&proxy).await;
    start_outage(&proxy, &client).await;
    drop(client);
    proxy.heal();
    wait_for_task_count(before).await;
    assert_eq!(proxy.request_count(CLOSE), 1);
}

#[tokio::test(start_paused = true)]
async fn fs_c16_close_completes_despite_pending_requests_or_connection_faults() {
    let (_server, proxy) = simulated();
    let before = alive_tasks();
    // In-flight requests complete before the session closes.
    let client = connect(&proxy).await;
    tokio::try_join!(client.create("/a", ""), client.close()).unwrap();
    // If `close` is called during a reconnect, the close request is sent on the next connection.
    let client = connect(&proxy).await;
    proxy.disconnect_all();
    client.close().await.unwrap();
    assert_eq!(proxy.request_count(CLOSE), 2);
    // The server never replies to the close request.
    let client = builder(&proxy).session_timeout(Duration::from_millis(900));
    let client = client.connect().await.unwrap();
    proxy.discard(|op| op == CLOSE);
    let error = client.close().await.unwrap_err();
    assert_eq!((error.op(), error.outcome()), (CLOSE, Outcome::Unknown));
    wait_for_task_count(before).await;
}

#[tokio::test(start_paused = true)]
async fn close_gives_up_after_three_seconds_in_an_outage() {
    let (_server, proxy, client) = start().await;
    assert!(client.session_timeout() > Duration::from_secs(9));
    start_outage(&proxy, &client).await;
    let started = Instant::now();
    let error = client.close().await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert_eq!(started.elapsed(), Duration::from_secs(3));
}

#[tokio::test]
async fn canceled_connect_add_auth_and_close_calls_do_not_leak_tasks() {
    let server = embedded();
    let before = alive_tasks();
    let mut finished = false;
    for point in drop_points(8) {
        if let Some(client) = drop_at(Client::connect(server.connect_string()), point).await {
            let client = client.unwrap();
            drop_at(client.add_auth("digest", "a:b"), point).await;
            client.exists("/").await.unwrap();
            finished |= drop_at(client.close(), point).await.is_some();
        }
        wait_for_task_count(before).await;
    }
    assert!(finished);
}

#[tokio::test(start_paused = true)]
async fn dropping_many_clients_closes_all_sessions() {
    let (_server, proxy) = simulated();
    let before = alive_tasks();
    let mut clients = Vec::new();
    for _ in 0..50 {
        clients.push(connect(&proxy).await);
    }
    proxy.disconnect_all();
    for client in &clients {
        wait_usable(client).await;
    }
    drop(clients);
    wait_for_task_count(before).await;
    assert_eq!(proxy.request_count(CLOSE), 50);
}
