//! Tests for the fault-injecting proxy.
//!
//! If a fault silently failed to trigger, every test that relies on it would pass vacuously.

use std::assert_matches;
use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::{Direction, Proxy, RequestFate};
use testkit::raw::{RawConnection, Received, create, four_letter, kill_session};
use testkit::wait::{WAIT_TIMEOUT, blocking};
use tests::server::TestServer;
use zk_proto::{ErrorCode, OpCode};

use crate::support::until;

/// How long to wait before concluding that no reply is coming. Kept short so that the tests run
/// quickly.
const SHORT_WAIT: Duration = Duration::from_millis(300);

fn exists(addr: std::net::SocketAddr, path: &'static str) -> bool {
    let (mut connection, _) = RawConnection::session(addr, 10_000).unwrap();
    connection.exists(path, false) == ErrorCode::OK
}

fn send_create(connection: &mut RawConnection, path: &str) {
    let request = create(path, b"x", 0);
    connection.send(OpCode::CREATE, &request).unwrap();
}

/// Starts a server behind a proxy and opens a session through the proxy.
async fn proxied_session() -> (TestServer, Proxy, RawConnection) {
    let target = TestServer::real(Options::default()).await.pinned();
    let proxy = target.proxy();
    let addr = proxy.addr();
    let connection = blocking(move || RawConnection::session(addr, 10_000).unwrap().0).await;
    (target, proxy, connection)
}

#[tokio::test]
async fn request_is_applied_when_its_reply_is_dropped() {
    let (target, proxy, mut connection) = proxied_session().await;
    proxy.drop_next_reply(OpCode::CREATE, false);
    let received = blocking(move || {
        send_create(&mut connection, "/a");
        let lost = connection.receive(SHORT_WAIT);
        // The connection stays open, so the next request gets a reply.
        let next = connection.create("/a", b"x", 0);
        (lost, next)
    })
    .await;
    assert_eq!(received, (Received::TimedOut, ErrorCode::NODE_EXISTS));
    let addr = target.addr();
    assert!(blocking(move || exists(addr, "/a")).await);
}

#[tokio::test]
async fn stalled_request_is_held_until_proxy_is_healed() {
    let (target, proxy, mut connection) = proxied_session().await;
    proxy.stall_at_request(&[OpCode::DELETE, OpCode::CREATE]);
    let (mut connection, received) = blocking(move || {
        assert_eq!(connection.exists("/a", false), ErrorCode::NO_NODE);
        send_create(&mut connection, "/a");
        let stalled = connection.receive(SHORT_WAIT);
        (connection, stalled)
    })
    .await;
    assert_eq!(received, Received::TimedOut);
    let addr = target.addr();
    assert!(!blocking(move || exists(addr, "/a")).await);
    proxy.heal();
    let received = blocking(move || connection.receive(WAIT_TIMEOUT)).await;
    assert_ne!(received, Received::TimedOut);
    assert!(blocking(move || exists(addr, "/a")).await);
}

#[tokio::test]
async fn proxy_can_disconnect_before_or_after_forwarding_request() {
    for (fate, path) in [
        (RequestFate::Withheld, "/before"),
        (RequestFate::Delivered, "/after"),
    ] {
        let (target, proxy, mut connection) = proxied_session().await;
        proxy.disconnect_at_request(OpCode::CREATE, 2, fate);
        let received = blocking(move || {
            connection.create("/first", b"x", 0);
            send_create(&mut connection, path);
            connection.receive(WAIT_TIMEOUT)
        })
        .await;
        assert_eq!(received, Received::Closed);
        let addr = target.addr();
        let applied = blocking(move || exists(addr, path)).await;
        assert_eq!(applied, fate == RequestFate::Delivered, "{fate:?}");
    }
}

#[tokio::test]
async fn disconnect_after_bytes_closes_connection_mid_reply() {
    let (_target, proxy, mut connection) = proxied_session().await;
    proxy.disconnect_after_bytes(Direction::ToClient, 7);
    let received = blocking(move || {
        send_create(&mut connection, "/a");
        connection.receive(WAIT_TIMEOUT)
    })
    .await;
    assert_eq!(received, Received::Closed);
    assert_eq!(proxy.requests(), [OpCode::CREATE]);
}

#[tokio::test]
async fn stalled_bytes_arrive_after_proxy_is_healed() {
    let (_target, proxy, mut connection) = proxied_session().await;
    proxy.stall(Direction::ToClient, true);
    let (stalled, mut connection) = blocking(move || {
        send_create(&mut connection, "/a");
        (connection.receive(SHORT_WAIT), connection)
    })
    .await;
    assert_eq!(stalled, Received::TimedOut);
    proxy.heal();
    let received = blocking(move || connection.receive(WAIT_TIMEOUT)).await;
    assert_matches!(received, Received::Frame(_));
}

#[tokio::test]
async fn delayed_bytes_arrive_late() {
    let (_target, proxy, mut connection) = proxied_session().await;
    proxy.delay(Direction::ToServer, SHORT_WAIT);
    let elapsed = blocking(move || {
        let started = std::time::Instant::now();
        connection.create("/a", b"x", 0);
        started.elapsed()
    })
    .await;
    assert!(elapsed >= SHORT_WAIT, "{elapsed:?}");
}

#[tokio::test]
async fn proxy_can_close_reset_and_refuse_connections() {
    let (_target, proxy, mut connection) = proxied_session().await;
    proxy.disconnect_all();
    assert_eq!(
        blocking(move || connection.receive(WAIT_TIMEOUT)).await,
        Received::Closed
    );

    let addr = proxy.addr();
    let mut connection = blocking(move || RawConnection::session(addr, 10_000).unwrap().0).await;
    proxy.reset_all();
    assert_eq!(
        blocking(move || connection.receive(WAIT_TIMEOUT)).await,
        Received::Closed
    );

    proxy.refuse(true);
    assert!(blocking(move || RawConnection::session(addr, 10_000).is_err()).await);
    proxy.heal();
    assert!(blocking(move || RawConnection::session(addr, 10_000).is_ok()).await);
    assert_eq!(proxy.accepted(), 4);
    until("all connections are closed", || proxy.open() == 0).await;
}

#[tokio::test]
async fn four_letter_word_is_a_connection_but_not_a_handshake() {
    let (_target, proxy, _connection) = proxied_session().await;
    let addr = proxy.addr();
    let reply = blocking(move || four_letter(addr, "srvr")).await.unwrap();
    assert!(reply.contains("Mode: "), "{reply}");
    assert_eq!((proxy.accepted(), proxy.handshakes()), (2, 1));
}

#[tokio::test]
async fn kill_session_retries_after_dropped_handshake() {
    let server = TestServer::shared().await.pinned();
    let (_owner, session) = RawConnection::session(server.addr(), 10_000).unwrap();
    let proxy = server.proxy();
    proxy.disconnect_after_bytes(Direction::ToClient, 0);
    let addr = proxy.addr();
    let kill = move || kill_session(addr, session.session_id, session.passwd.as_bytes());
    blocking(kill).await.unwrap();
    assert_eq!(proxy.request_count(OpCode::CLOSE_SESSION), 1);
}
