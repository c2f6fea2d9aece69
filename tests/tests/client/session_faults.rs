//! Tests of connection faults: disconnects at every byte offset, missing replies, unusable hosts
//! and long outages.

use std::time::Duration;

use crate::support::builder_via;
use crate::support::connect;
use testkit::fake::{FakeServer, Fault};
use testkit::proxy::{Direction, Proxy};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use zk_client::{
    Client, Error, ErrorKind, EventKind, ExpiryPolicy, OpCode, Outcome, SessionId, SessionState,
};

/// An upper bound on the size of the create requests in this file.
const MAX_FRAME_BYTES: usize = 100;

/// The client must flush its writes, because TLS and other buffered streams may accept bytes
/// without sending them.
#[tokio::test]
async fn buffered_custom_stream_is_flushed() {
    let fake = FakeServer::start().await;
    let address = fake.addr;
    let builder = Client::builder("fake")
        .unwrap()
        .connector(move |_| async move {
            let stream = TcpStream::connect(address).await?;
            Ok(tokio::io::BufWriter::new(stream))
        });
    let client = builder.connect().await.unwrap();
    client.create("/a", "").await.unwrap();
    client.close().await.unwrap();
}

async fn connect_via_proxy(fake: &FakeServer) -> (Client, Proxy) {
    let proxy = fake.proxy();
    let builder = builder_via(proxy.clone());
    let client = builder.reconnect_jitter(Duration::ZERO).connect().await;
    (client.unwrap(), proxy)
}

fn is_connection_loss(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::ConnectionLost) && error.outcome() == Outcome::Unknown
}

async fn wait_for_state(
    client: &Client,
    predicate: impl FnMut(&SessionState) -> bool,
) -> SessionState {
    let mut states = client.state_changes();
    let reached = tokio::time::timeout(Duration::from_secs(10), states.wait_for(predicate)).await;
    reached
        .expect("timed out waiting for the expected session state")
        .unwrap()
}

/// Creates a node through the proxy, checks the outcome, and returns whether the reply arrived.
async fn create_and_check(fake: &FakeServer, client: &Client, proxy: &Proxy, path: &str) -> bool {
    let session = client.session_id();
    let result = client.create(path, "data").send().await;
    proxy.heal();
    if let Err(error) = &result {
        assert!(is_connection_loss(error), "{error}");
    }
    // The next request must succeed in the same session and get the matching reply.
    let exists = client.exists(path).await.unwrap().is_some();
    assert_eq!(client.session_id(), session);
    let request = (OpCode::CREATE2, path.to_owned());
    let arrived = fake
        .requests()
        .iter()
        .filter(|entry| **entry == request)
        .count();
    assert!(arrived <= 1, "the create was sent {arrived} times");
    assert_eq!(exists, arrived == 1);
    assert!(
        exists || result.is_err(),
        "the create succeeded but the node does not exist"
    );
    result.is_ok()
}

#[tokio::test(start_paused = true)]
async fn fs_c1_session_survives_disconnect_at_every_request_byte() {
    let fake = FakeServer::start().await;
    let (client, proxy) = connect_via_proxy(&fake).await;
    let mut replied = Vec::new();
    for bytes in 0..MAX_FRAME_BYTES {
        proxy.disconnect_after_bytes(Direction::ToServer, bytes);
        replied.push(create_and_check(&fake, &client, &proxy, &format!("/n{bytes:03}")).await);
    }
    // The create fails if the proxy disconnects partway through the request. It succeeds whenever
    // the proxy forwards the whole request.
    let first_success = replied.iter().position(|ok| *ok).unwrap();
    assert!(
        first_success > 40 && replied[first_success..].iter().all(|ok| *ok),
        "{replied:?}"
    );
    assert!(proxy.accepted() > first_success);
}

#[tokio::test(start_paused = true)]
async fn fs_c1_session_survives_disconnect_at_every_reply_byte() {
    let fake = FakeServer::start().await;
    let (client, proxy) = connect_via_proxy(&fake).await;
    let mut replied = Vec::new();
    for bytes in 0..2 * MAX_FRAME_BYTES {
        proxy.disconnect_after_bytes(Direction::ToClient, bytes);
        replied.push(create_and_check(&fake, &client, &proxy, &format!("/n{bytes:03}")).await);
    }
    let first_success = replied.iter().position(|ok| *ok).unwrap();
    assert!(
        first_success > 60 && replied[first_success..].iter().all(|ok| *ok),
        "{replied:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn fs_c1_session_survives_disconnect_at_every_handshake_byte() {
    let fake = FakeServer::start().await;
    let (client, proxy) = connect_via_proxy(&fake).await;
    client.create("/a", "").await.unwrap();
    let session = client.session_id();
    for bytes in 0..49 {
        proxy.disconnect_after_bytes(Direction::ToServer, bytes);
        fake.disconnect_all();
        // Reads have no side effects, so they can be retried until the client has reconnected.
        while client.exists("/a").await.is_err() {}
        proxy.heal();
        proxy.disconnect_after_bytes(Direction::ToClient, bytes);
        fake.disconnect_all();
        while client.exists("/a").await.is_err() {}
        proxy.heal();
        assert_eq!(client.session_id(), session, "after {bytes} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn fs_c5_request_fails_with_connection_loss_if_server_stops_replying() {
    let fake = FakeServer::start().await;
    let client = builder_via(fake.proxy())
        .session_timeout(Duration::from_secs(3))
        .connect()
        .await
        .unwrap();
    let session = client.session_id();
    // The server replies to neither the request nor the pings that follow it.
    fake.inject_fault(OpCode::CREATE2, Fault::NoReply);
    for _ in 0..4 {
        fake.inject_fault(OpCode::PING, Fault::NoReply);
    }
    let error = client.create("/a", "").send().await.unwrap_err();
    assert!(is_connection_loss(&error), "{error}");
    assert_eq!((error.op(), error.path()), (OpCode::CREATE2, Some("/a")));
    fake.clear_faults();
    client.create("/a", "").await.unwrap();
    assert_eq!(client.session_id(), session);
}

#[tokio::test(start_paused = true)]
async fn locally_expired_session_is_replaced() {
    let fake = FakeServer::start().await;
    let client = builder_via(fake.proxy())
        .session_timeout(Duration::from_millis(600))
        .connect()
        .await
        .unwrap();
    let mut events = client.state_changes();
    assert!(events.next().await.unwrap().is_connected());
    let session = client.session_id();
    fake.set_accepting(false);
    fake.disconnect_all();
    wait_for_state(&client, |state| {
        *state == SessionState::Suspended { session }
    })
    .await;
    // The first request is pinned to this session, so it fails on expiry. The second request is not
    // pinned and waits for the next session.
    let bound = client.with_session(session);
    let (bound_result, _) = tokio::join!(
        bound.exists("/").send(),
        wait_for_state(&client, |state| *state == SessionState::Lost { session })
    );
    let other = client.clone();
    let waiting = tokio::spawn(async move { other.exists("/").await });
    let error = bound_result.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::SessionExpired), "{error}");
    assert_eq!(error.outcome(), Outcome::NotDone);
    assert_eq!(client.state(), SessionState::Lost { session });
    fake.set_accepting(true);
    let state = wait_for_state(&client, SessionState::is_connected).await;
    assert_ne!(state.session_id(), Some(session));
    waiting.await.unwrap().unwrap();
    assert_eq!(
        events.next().await,
        Some(SessionState::Suspended { session })
    );
    assert_eq!(events.next().await, Some(SessionState::Lost { session }));
    assert_eq!(events.next().await, Some(state));
    client.close().await.unwrap();
    assert_eq!(events.next().await, Some(SessionState::Closed));
    assert_eq!(events.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn fs_c6_expiry_policy_determines_whether_new_session_starts() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let session = client.session_id();
    fake.expire_all();
    let state = wait_for_state(&client, |state| {
        state.is_connected() && state.session_id() != Some(session)
    })
    .await;
    assert!(state.session_id() > Some(session));

    let client = builder_via(fake.proxy())
        .on_expiry(ExpiryPolicy::Close)
        .connect()
        .await
        .unwrap();
    let session = client.session_id();
    fake.expire_all();
    wait_for_state(&client, |state| *state == SessionState::Lost { session }).await;
    let error = client.exists("/").await.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::SessionExpired), "{error}");
    client.close().await.unwrap();
}

#[tokio::test]
async fn fs_c13_unreachable_hosts_are_skipped() {
    let fake = FakeServer::start().await;
    // The host list contains the real server, an unresolvable name and two closed ports.
    let mut hosts = vec!["name.invalid:1".to_owned(), fake.addr.to_string()];
    for _ in 0..2 {
        let unused = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        hosts.push(unused.local_addr().unwrap().to_string());
    }
    for seed in 0..8 {
        let builder = Client::builder(hosts.join(",")).unwrap().seed(seed);
        let client = builder.connect().await.unwrap();
        assert_ne!(client.session_id(), SessionId(0));
    }
}

#[tokio::test]
async fn fs_c13_every_resolved_address_is_tried() {
    let fake = FakeServer::start().await;
    // If `localhost` resolves to several addresses, all but one refuse the connection.
    let host = format!("localhost:{}", fake.addr.port());
    for _ in 0..4 {
        let client = Client::connect(&host).await.unwrap();
        client.exists("/").await.unwrap();
    }
}

#[tokio::test]
async fn fs_c17_client_moves_from_read_only_to_read_write_server() {
    let (partitioned, read_write) = (FakeServer::start().await, FakeServer::start().await);
    partitioned.read_only(true);
    read_write.set_accepting(false);
    let hosts = format!("{},{}", partitioned.addr, read_write.addr);
    // A client must opt in before it connects to a read-only server.
    let timeout = Duration::from_millis(300);
    let strict = Client::builder(&hosts).unwrap().connection_timeout(timeout);
    assert!(strict.connect().await.is_err());
    let client = Client::builder(&hosts)
        .unwrap()
        .allow_read_only(true)
        .connect()
        .await
        .unwrap();
    let read_only_state = wait_for_state(&client, SessionState::is_connected).await;
    let session = read_only_state.session_id().unwrap();
    assert_eq!(
        read_only_state,
        SessionState::Connected {
            session,
            read_only: true
        }
    );
    client.exists("/").await.unwrap();
    let remaining = (client.healthy_for(), client.safe_for());
    assert_eq!(
        remaining,
        (Duration::ZERO, Duration::ZERO),
        "both durations must be zero in read-only mode, because the quorum may expire the session \
         at any time"
    );
    let (_, watch) = client.exists("/a").watch().await.unwrap();
    // Connect another client to the read-write server first, so that the server does not assign the
    // same session id as the read-only server.
    read_write.set_accepting(true);
    Client::connect(read_write.addr.to_string()).await.unwrap();
    let read_write_state = wait_for_state(
        &client,
        |state| matches!(state, SessionState::Connected { read_only, .. } if !read_only),
    )
    .await;
    assert_ne!(
        read_write_state.session_id(),
        Some(session),
        "the read-write server should have started a new session"
    );
    assert!(!client.healthy_for().is_zero() && !client.safe_for().is_zero());
    // The watch carries over to the new session.
    client.create("/a", "").await.unwrap();
    let event = tokio::time::timeout(Duration::from_secs(10), watch)
        .await
        .unwrap();
    assert_ne!(event.kind, EventKind::Closed);
    assert_eq!(read_write.children("/"), ["a"]);
}

#[tokio::test(start_paused = true)]
async fn fs_k3_safe_for_stays_positive_while_disconnected() {
    let fake = FakeServer::start().await;
    let timeout = Duration::from_secs(60);
    let client = builder_via(fake.proxy())
        .session_timeout(timeout)
        .start()
        .unwrap();
    assert_eq!(client.safe_for(), Duration::ZERO, "no session yet");
    client.exists("/").await.unwrap();
    let connected = client.safe_for();
    assert!(client.healthy_for() <= connected && connected <= timeout);
    fake.set_accepting(false);
    fake.disconnect_all();
    wait_for_state(&client, |state| !state.is_connected()).await;
    let disconnected = client.safe_for();
    assert!(
        !disconnected.is_zero() && disconnected <= connected,
        "{disconnected:?}"
    );
    assert_eq!(client.healthy_for(), Duration::ZERO);
    // `safe_for` drops to zero as soon as the client is closed, even though no server is reachable
    // to confirm the close.
    let closing = client.clone();
    let closing = tokio::spawn(async move { closing.close().await });
    wait_for_state(&client, |state| *state == SessionState::Closed).await;
    assert!(!closing.is_finished());
    assert_eq!(client.safe_for(), Duration::ZERO);
    fake.set_accepting(true);
    closing.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn invalid_connect_string_or_session_timeout_is_rejected() {
    assert!(Client::connect("").await.is_err());
    let builder = Client::builder("a")
        .unwrap()
        .session_timeout(Duration::ZERO);
    assert!(builder.connect().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn session_works_over_custom_stream() {
    let fake = FakeServer::start().await;
    let server = fake.clone();
    let client = Client::builder("in-process:7/app")
        .unwrap()
        .connector(move |host| {
            assert_eq!(host.to_string(), "in-process:7");
            let (client_end, server_end) = tokio::io::duplex(64);
            tokio::spawn(server.clone().serve(server_end));
            std::future::ready(Ok(client_end))
        })
        .connect()
        .await
        .unwrap();
    fake.update_tree(|tree| tree.create("/app", "", zk_client::CreateMode::Persistent, 0))
        .unwrap();
    // The data is larger than the stream's buffer, so neither the request nor the reply fits in it.
    let data = "x".repeat(10_000);
    client.create("/a", data.clone()).await.unwrap();
    fake.disconnect_all();
    let node = loop {
        if let Ok(node) = client.get_data("/a").send().await {
            break node;
        }
    };
    assert_eq!(node.data, data);
    assert_eq!(fake.children("/app"), ["a"]);
}

#[tokio::test]
async fn fs_c14_client_skips_server_that_sends_garbage() {
    let fake = FakeServer::start().await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let hostile: [&'static [u8]; 5] = [
        b"\xff\xff\xff\xff",
        b"\x7f\xff\xff\xff garbage",
        b"\0\0\0\x25 this is no connect response at all",
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        b"",
    ];
    let bad = listener.local_addr().unwrap();
    tokio::spawn(async move {
        for reply in hostile.iter().cycle() {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut request = [0; 49];
            let _ = socket.read_exact(&mut request).await;
            let _ = socket.write_all(reply).await;
        }
    });
    let client = Client::builder(format!("{bad},{}", fake.addr)).unwrap();
    let client = client.seed(1).connect().await.unwrap();
    for _ in 0..8 {
        fake.disconnect_all();
        while client.exists("/").await.is_err() {}
    }
}

#[tokio::test(start_paused = true)]
async fn credentials_are_resent_on_reconnect_and_hidden_in_debug_output() {
    let fake = FakeServer::start().await;
    let builder = builder_via(fake.proxy()).auth("digest", "bob:hunter2");
    assert!(!format!("{builder:?}").contains("hunter2"));
    let client = builder.connect().await.unwrap();
    client.add_auth("digest", "eve:hunter3").await.unwrap();
    assert_eq!(fake.request_count(OpCode::AUTH), 2);
    fake.disconnect_all();
    while client.exists("/").await.is_err() {}
    assert_eq!(fake.request_count(OpCode::AUTH), 4);
    let debug = format!("{client:?}");
    assert!(!debug.contains("hunter"), "{debug}");
}

#[tokio::test(start_paused = true)]
async fn fs_c15_connect_fails_when_credentials_are_rejected() {
    let fake = FakeServer::start().await;
    fake.set_rejected(Some((OpCode::AUTH, zk_client::ErrorCode::AUTH_FAILED)));
    for _ in 0..20 {
        let builder = builder_via(fake.proxy());
        let error = builder.auth("digest", "a:b").connect().await.unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::AuthFailed), "{error}");
    }
}
