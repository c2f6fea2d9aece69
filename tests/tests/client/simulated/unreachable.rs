//! Tests of calls to unreachable servers.
//!
//! Such calls must fail within the connection timeout, and the error must describe the failed
//! connection attempts.
//!
//! Tests that depend on the OS (refused connections, unresolvable names, dropped packets) use real
//! sockets. The other tests use paused time.

use std::assert_matches;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use testkit::proxy::Direction;
use tests::recipe_fixture::wait_state;
use tokio::time::Instant;
use zk_client::retry::{Retry, RetryForever, RetryNTimes};
use zk_client::{Client, Error, ErrorKind, OpCode, Outcome, SessionState};

use super::{builder, children, sent, simulated, start_outage, start_with_timeout};

/// A short connection timeout for the tests that run in real time.
const SHORT_TIMEOUT: Duration = Duration::from_millis(400);
/// The default connection timeout, as documented on `ClientBuilder`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);

/// Asserts that `error` is a transient `Unreachable` error, and returns its reason.
fn unreachable_reason(error: &Error) -> &str {
    assert_eq!(error.outcome(), Outcome::NotDone, "{error}");
    assert!(error.is_transient(), "{error}");
    match error.kind() {
        ErrorKind::Unreachable(reason) => reason,
        _ => panic!("{error}"),
    }
}

/// Asserts that both connecting to `host` and sending a request to it time out.
///
/// The errors must mention `host` and `cause`.
async fn assert_unreachable(host: &str, cause: &str) {
    let builder = Client::builder(host).unwrap();
    let builder = builder.connection_timeout(SHORT_TIMEOUT);
    let start = Instant::now();
    let connect = builder.clone().connect().await.unwrap_err();
    assert_eq!(connect.op(), OpCode::CREATE_SESSION);
    let client = builder.start().unwrap();
    let create = client.create("/a", "").await.unwrap_err();
    assert_eq!((create.op(), create.path()), (OpCode::CREATE2, Some("/a")));
    assert!(start.elapsed() >= 2 * SHORT_TIMEOUT);
    let prefix = format!("failed to connect to any server within 400ms: {host}: ");
    for reason in [&connect, &create].map(unreachable_reason) {
        assert!(reason.starts_with(&prefix), "{reason}");
        assert!(reason.contains(cause), "{reason}");
    }
    // Later requests time out too.
    unreachable_reason(&client.exists("/").await.unwrap_err());
}

#[tokio::test]
async fn fs_c13_closed_port_is_reported_as_unreachable() {
    // Bind without listening, so that no other server can take the port.
    let reserved = tokio::net::TcpSocket::new_v4().unwrap();
    reserved.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = reserved.local_addr().unwrap();
    assert_unreachable(&address.to_string(), "refused").await;
}

#[tokio::test]
async fn fs_c13_unresolvable_name_is_reported_as_unreachable() {
    // The resolver's error text varies between machines, so only the host is checked.
    assert_unreachable("name.invalid:2181", "").await;
}

#[tokio::test]
async fn fs_c5_host_that_drops_packets_is_reported_as_unreachable() {
    // Once the listen backlog is full, the kernel drops new SYNs as a firewall would.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(1).unwrap();
    let address = listener.local_addr().unwrap();
    let mut waiting = Vec::new();
    loop {
        let connecting = tokio::net::TcpStream::connect(address);
        match tokio::time::timeout(Duration::from_millis(200), connecting).await {
            Ok(stream) => waiting.push(stream.unwrap()),
            Err(_) => break,
        }
        assert!(waiting.len() < 100, "failed to fill the listen backlog");
    }
    assert_unreachable(&address.to_string(), "no response yet").await;
}

#[tokio::test]
async fn fs_c5_silent_server_is_reported_as_unreachable() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let host = silent.local_addr().unwrap().to_string();
    let builder = Client::builder(&host)
        .unwrap()
        .session_timeout(Duration::from_millis(100))
        .connection_timeout(SHORT_TIMEOUT);
    let error = builder.connect().await.unwrap_err();
    let reason = unreachable_reason(&error);
    assert!(
        reason.ends_with("connected, but the handshake timed out")
            || reason.ends_with("no response yet"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn connection_timeout_defaults_to_15_seconds() {
    let (_server, proxy) = simulated();
    proxy.stall(Direction::ToServer, true);
    let client = builder(&proxy).start().unwrap();
    let start = Instant::now();
    let error = client.exists("/").await.unwrap_err();
    assert_eq!(start.elapsed(), DEFAULT_TIMEOUT);
    assert_eq!(
        unreachable_reason(&error),
        "failed to connect to any server within 15s: in-memory:2181: connected, but the handshake \
         timed out"
    );
    let start = Instant::now();
    let error = client.add_auth("digest", "a:b").await.unwrap_err();
    assert_eq!(start.elapsed(), DEFAULT_TIMEOUT);
    assert!(
        unreachable_reason(&error).contains("connected, but the handshake timed out")
            || unreachable_reason(&error).contains("no response yet")
    );
    // With a retry policy, each attempt waits for the full connection timeout. Adding a deadline
    // limits the total time.
    let start = Instant::now();
    let second = Duration::from_secs(1);
    let retrying = client.with_retry(Retry::new(RetryNTimes::new(2, second)));
    unreachable_reason(&retrying.exists("/").await.unwrap_err());
    assert_eq!(start.elapsed(), 3 * DEFAULT_TIMEOUT + 2 * second);
    let start = Instant::now();
    let bounded = Retry::new(RetryForever::new(second)).deadline(DEFAULT_TIMEOUT * 2);
    let error = client.with_retry(bounded).exists("/").await.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
    assert_eq!(start.elapsed(), DEFAULT_TIMEOUT * 2);
}

#[tokio::test(start_paused = true)]
async fn queued_requests_all_fail_after_one_connection_timeout() {
    let (server, proxy) = simulated();
    let is_down = Arc::new(AtomicBool::new(false));
    let network = (proxy.clone(), Arc::clone(&is_down));
    let builder = builder(&proxy).connector(move |_| {
        let (proxy, is_down) = network.clone();
        async move {
            if is_down.load(Ordering::SeqCst) {
                return Err(io::Error::other("network down"));
            }
            Ok(proxy.connect().await)
        }
    });
    let client = builder.connect().await.unwrap();
    let session = client.session_id();
    is_down.store(true, Ordering::SeqCst);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    // Submit more requests than the session task and its request queue can hold.
    let start = Instant::now();
    let requests: Vec<_> = (0..8_000)
        .map(|number| {
            let client = client.clone();
            tokio::spawn(async move { client.create(format!("/{number}"), "").send().await })
        })
        .collect();
    for request in requests {
        let error = request.await.unwrap().unwrap_err();
        assert_eq!(
            unreachable_reason(&error),
            "failed to connect to any server within 15s: in-memory:2181: network down"
        );
    }
    assert_eq!(start.elapsed(), DEFAULT_TIMEOUT);
    // After the network recovers, a new request succeeds and the failed requests are never sent.
    is_down.store(false, Ordering::SeqCst);
    client.create("/now", "").await.unwrap();
    assert_eq!(client.session_id(), session);
    assert_eq!(children(&server, "/").await, ["now"]);
    assert_eq!(sent(&proxy), [OpCode::CREATE2]);
}

#[tokio::test(start_paused = true)]
async fn fs_c6_request_keeps_waiting_for_connection_after_session_expiry() {
    let (_server, proxy, client) = start_with_timeout(Duration::from_secs(6)).await;
    start_outage(&proxy, &client).await;
    // The session expires first, but the caller gets `Unreachable` rather than `SessionExpired`.
    let start = Instant::now();
    let error = client.exists("/").await.unwrap_err();
    assert_eq!(start.elapsed(), DEFAULT_TIMEOUT);
    assert_matches!(client.state(), SessionState::Lost { .. });
    assert!(
        unreachable_reason(&error).contains("the server closed the connection"),
        "{error}"
    );
    proxy.heal();
    client.exists("/").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn unreachable_error_has_the_io_error() {
    let builder = Client::builder("zk1").unwrap().connector(|_| async {
        Err::<tokio::io::DuplexStream, _>(io::ErrorKind::HostUnreachable.into())
    });
    let client = builder.clone().start().unwrap();
    let errors = [
        builder.connect().await.unwrap_err(),
        client.exists("/").await.unwrap_err(),
    ];
    for error in errors {
        let cause = error.io_error();
        assert_eq!(cause.unwrap().kind(), io::ErrorKind::HostUnreachable);
    }
}
