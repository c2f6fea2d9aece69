//! Tests of the faulty network itself: a fault that does not happen would let all tests that use it pass.

use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::{Direction, Proxy, RequestFate};
use testkit::raw::{RawConnection, Received, create};
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually};
use tests::target::Target;
use zk_proto::{ErrorCode, OpCode};

/// Long enough to see that nothing comes, short enough to be done often.
const A_WHILE: Duration = Duration::from_millis(300);

fn exists(addr: std::net::SocketAddr, path: &'static str) -> bool {
    let (mut connection, _) = RawConnection::session(addr, 10_000).unwrap();
    connection.exists(path, false) == ErrorCode::OK
}

/// A server, a proxy before it, and a session through the proxy.
async fn through_a_proxy() -> (Target, Proxy, RawConnection) {
    let target = Target::start(Options::default()).unwrap();
    let proxy = Proxy::start(target.addr()).await.unwrap();
    let addr = proxy.addr();
    let connection = blocking(move || RawConnection::session(addr, 10_000).unwrap().0).await;
    (target, proxy, connection)
}

#[tokio::test]
async fn a_swallowed_reply_is_lost_and_its_operation_done() {
    let (target, proxy, mut connection) = through_a_proxy().await;
    proxy.drop_next_reply(OpCode::CREATE, false);
    let received = blocking(move || {
        connection
            .send(OpCode::CREATE, &create("/a", b"x", 0))
            .unwrap();
        let lost = connection.receive(A_WHILE);
        // The connection is good: the next one is answered.
        let next = connection
            .call(OpCode::CREATE, &create("/a", b"x", 0))
            .unwrap();
        (lost, next.header.err)
    })
    .await;
    assert_eq!(received, (Received::TimedOut, ErrorCode::NODE_EXISTS));
    let addr = target.addr();
    assert!(blocking(move || exists(addr, "/a")).await);
}

#[tokio::test]
async fn a_request_at_which_the_way_is_held_waits_for_the_end_of_that() {
    let (target, proxy, mut connection) = through_a_proxy().await;
    proxy.stall_at_request(&[OpCode::DELETE, OpCode::CREATE]);
    let (mut connection, received) = blocking(move || {
        assert_eq!(connection.exists("/a", false), ErrorCode::NO_NODE);
        connection
            .send(OpCode::CREATE, &create("/a", b"x", 0))
            .unwrap();
        let held = connection.receive(A_WHILE);
        (connection, held)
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
async fn a_connection_ends_before_or_after_the_request_reached_the_server() {
    for (reach, path) in [
        (RequestFate::Withheld, "/before"),
        (RequestFate::Delivered, "/after"),
    ] {
        let (target, proxy, mut connection) = through_a_proxy().await;
        proxy.disconnect_at_request(OpCode::CREATE, 2, reach);
        let received = blocking(move || {
            connection
                .call(OpCode::CREATE, &create("/first", b"x", 0))
                .unwrap();
            connection
                .send(OpCode::CREATE, &create(path, b"x", 0))
                .unwrap();
            connection.receive(WAIT_TIMEOUT)
        })
        .await;
        assert_eq!(received, Received::Closed);
        let addr = target.addr();
        let done = blocking(move || exists(addr, path)).await;
        assert_eq!(done, reach == RequestFate::Delivered, "{reach:?}");
    }
}

#[tokio::test]
async fn a_connection_ends_inside_a_reply() {
    let (_target, proxy, mut connection) = through_a_proxy().await;
    proxy.disconnect_after_bytes(Direction::ToClient, 7);
    let received = blocking(move || {
        connection
            .send(OpCode::CREATE, &create("/a", b"x", 0))
            .unwrap();
        connection.receive(WAIT_TIMEOUT)
    })
    .await;
    assert_eq!(received, Received::Closed);
    assert_eq!(proxy.requests(), [OpCode::CREATE]);
}

#[tokio::test]
async fn held_bytes_arrive_when_they_are_let_go() {
    let (_target, proxy, mut connection) = through_a_proxy().await;
    proxy.stall(Direction::ToClient, true);
    let (silent, mut connection) = blocking(move || {
        connection
            .send(OpCode::CREATE, &create("/a", b"x", 0))
            .unwrap();
        (connection.receive(A_WHILE), connection)
    })
    .await;
    assert_eq!(silent, Received::TimedOut);
    proxy.heal();
    let received = blocking(move || connection.receive(WAIT_TIMEOUT)).await;
    assert!(matches!(received, Received::Frame(_)), "{received:?}");
}

#[tokio::test]
async fn delayed_bytes_arrive_late() {
    let (_target, proxy, mut connection) = through_a_proxy().await;
    proxy.delay(Direction::ToServer, A_WHILE);
    let took = blocking(move || {
        let started = std::time::Instant::now();
        connection
            .call(OpCode::CREATE, &create("/a", b"x", 0))
            .unwrap();
        started.elapsed()
    })
    .await;
    assert!(took >= A_WHILE, "{took:?}");
}

#[tokio::test]
async fn cut_reset_and_refuse_end_connections() {
    let (_target, proxy, mut connection) = through_a_proxy().await;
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
    eventually("all connections are gone", WAIT_TIMEOUT, async || {
        (proxy.open() == 0).then_some(())
    })
    .await;
}
