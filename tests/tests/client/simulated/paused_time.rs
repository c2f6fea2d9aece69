//! Tests that run the embedded server and its clients with tokio's clock paused.

use std::assert_matches;
use std::time::Duration;

use tests::recipe_fixture::wait_state;
use tests::server::{Connect as _, TestServer};
use tokio::time::{Instant, sleep, timeout};
use zk_client::{Client, CreateMode, ErrorKind, SessionState};
use zk_recipes::DistributedDoubleBarrier;
use zk_server_lite::{Operation, ZkServer};

use crate::support::is_read_only;

const TIMEOUT: Duration = Duration::from_secs(10);

async fn client(server: &ZkServer) -> Client {
    let builder = Client::builder(server.connect_string()).unwrap();
    let builder = builder
        .session_timeout(TIMEOUT)
        .connector(server.connector());
    builder.connect().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn requests_do_not_advance_clock_and_idle_sessions_do_not_expire() {
    let server = ZkServer::start().await.unwrap();
    let started = Instant::now();
    let (one, two) = (client(&server).await, client(&server).await);
    for round in 0..50 {
        let path = format!("/{round}");
        let created = two.exists(&path).watch().await.unwrap().1;
        one.create(&path, "").await.unwrap();
        timeout(Duration::from_millis(1), created).await.unwrap();
    }
    assert_eq!(started.elapsed(), Duration::ZERO);
    let session = one.session_id();
    sleep(Duration::from_secs(3600)).await;
    one.get_data("/1").await.unwrap();
    assert_eq!(one.session_id(), session);
    assert_eq!(server.sessions().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn paused_session_expires_after_its_timeout() {
    let server = ZkServer::start().await.unwrap();
    let (one, two) = (client(&server).await, client(&server).await);
    let node = one.create("/here", "").mode(CreateMode::Ephemeral);
    node.await.unwrap();
    let started = Instant::now();
    server.pause_session(one.session_id());
    while two.exists("/here").await.unwrap().is_some() {
        sleep(Duration::from_millis(10)).await;
    }
    let elapsed = started.elapsed();
    assert!(
        TIMEOUT <= elapsed && elapsed < TIMEOUT * 3 / 2,
        "{elapsed:?}"
    );
    server.resume();
    wait_state(&one, SessionState::is_connected).await;
}

/// A session that stops sending requests and pings must expire on time, whether the clock advances
/// in one jump or in small steps.
#[tokio::test(start_paused = true)]
async fn silent_session_expires_within_one_tick_of_its_timeout() {
    let tick = Duration::from_millis(500);
    for step in [tick, TIMEOUT, TIMEOUT + tick, TIMEOUT * 360] {
        let server = ZkServer::start().await.unwrap();
        let (client, other) = (client(&server).await, client(&server).await);
        let session = client.session_id();
        server.pause_session(session);
        let started = Instant::now();
        while started.elapsed() < TIMEOUT {
            assert!(server.sessions().contains(&session));
            sleep(step).await;
        }
        // The server's timer may be due in the very millisecond that the tick ends.
        let latest = TIMEOUT + tick + Duration::from_millis(1);
        sleep(latest.saturating_sub(started.elapsed())).await;
        assert!(!server.sessions().contains(&session), "{step:?}");
        assert!(server.sessions().contains(&other.session_id()));
    }
}

#[tokio::test(start_paused = true)]
async fn client_reconnects_to_restarted_server() {
    let server = ZkServer::start().await.unwrap();
    let client = client(&server).await;
    client.create("/a", "kept").await.unwrap();
    let server = server.stop().await.restart().await.unwrap();
    assert_eq!(&client.get_data("/a").await.unwrap().data[..], b"kept");
    let delay = server.delay_replies(Operation::GetData, Duration::from_millis(5));
    client.get_data("/a").await.unwrap();
    assert!(delay.triggered());
    drop(server);
    let started = Instant::now();
    let error = client.get_data("/a").await.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::Unreachable(_), "{error}");
    assert!(
        started.elapsed() >= TIMEOUT,
        "the client should wait for a server before failing"
    );
}

#[tokio::test(start_paused = true)]
async fn tcp_connect_error_suggests_in_process_connector() {
    let server = ZkServer::start().await.unwrap();
    let error = Client::connect(server.connect_string()).await.unwrap_err();
    let text = error.to_string();
    assert!(
        text.contains("time is paused") && text.contains("ZkServer::connector"),
        "{text}"
    );
}

/// The barrier treats a read-only connection the same as a disconnection. `enter` and `leave` must
/// wait for a read-write server, and must not leak nodes.
#[tokio::test(start_paused = true)]
async fn double_barrier_waits_for_read_write_server() {
    let server = TestServer::simulated(Duration::from_millis(100));
    let proxy = server.proxy();
    let client = proxy.builder(TIMEOUT).allow_read_only().connect();
    let client = client.await.unwrap();
    let enter_read_only = async || {
        proxy.emulate_read_only(true);
        proxy.disconnect_all();
        wait_state(&client, is_read_only).await;
    };
    let leave_read_only = async || {
        sleep(TIMEOUT / 2).await;
        proxy.emulate_read_only(false);
        proxy.disconnect_all();
    };
    let barrier = DistributedDoubleBarrier::new(&client, "/gate", 1).unwrap();
    enter_read_only().await;
    let (guard, ()) = tokio::join!(barrier.enter(), leave_read_only());
    let guard = guard.unwrap();
    wait_state(&client, SessionState::is_connected).await;
    enter_read_only().await;
    let (left, ()) = tokio::join!(guard.leave(), leave_read_only());
    left.unwrap();
    let children = client.get_children("/gate").await.unwrap();
    assert_eq!(children.names, [""; 0]);
}
