//! Tests of connections: disconnects at every byte offset, missing or malformed replies, reconnect
//! backoff and custom streams.

use std::assert_matches;
use std::time::Duration;

use testkit::proxy::{Direction, Proxy};
use tests::server::Connect as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufWriter};
use tokio::net::TcpListener;
use tokio::time::Instant;
use zk_client::__private::BuilderExt as _;
use zk_client::{Client, CreateMode, Error, ErrorCode, ErrorKind, EventKind, OpCode, Outcome};

use super::{
    builder, children, direct, embedded, simulated, start, start_outage, start_with_timeout,
    wait_usable,
};
use crate::support::until;

const MINUTE: Duration = Duration::from_secs(60);

#[track_caller]
fn assert_connection_lost(error: &Error) {
    assert_matches!(error.kind(), ErrorKind::ConnectionLost, "{error}");
    assert_eq!(error.outcome(), Outcome::Unknown);
}

#[tokio::test(start_paused = true)]
async fn fs_c1_session_survives_disconnect_at_every_request_and_reply_byte() {
    for (direction, frame_bytes) in [
        (Direction::ToServer, 41..100),
        (Direction::ToClient, 61..200),
    ] {
        let (_server, proxy) = simulated();
        // The session is long enough that no ping uses up the bytes.
        let client = proxy.client(60 * MINUTE).await;
        let session = client.session_id();
        let mut replied = Vec::new();
        for bytes in 0..frame_bytes.end {
            let path = format!("/n{bytes:03}");
            proxy.disconnect_after_bytes(direction, bytes);
            let result = client.create(&path, "data").await;
            let result = result.inspect_err(assert_connection_lost);
            proxy.heal();
            // The next request must succeed in the same session and get the matching reply.
            let exists = client.exists(&path).await.unwrap().is_some();
            assert_eq!(client.session_id(), session);
            let arrived = result.is_ok() || direction == Direction::ToClient;
            assert_eq!(exists, arrived, "{direction:?}, {bytes} bytes");
            assert_eq!(proxy.request_count(OpCode::CREATE2), bytes + 1, "resent");
            replied.push(result.is_ok());
        }
        // The create fails if the proxy disconnects partway through the frame, and only then.
        let first_success = replied.iter().position(|ok| *ok).unwrap();
        assert!(frame_bytes.contains(&first_success), "{replied:?}");
        assert!(replied[first_success..].iter().all(|ok| *ok), "{replied:?}");
        assert!(proxy.accepted() > first_success);
    }
}

#[tokio::test(start_paused = true)]
async fn fs_c1_session_survives_disconnect_at_every_handshake_byte() {
    let (_server, proxy) = simulated();
    let client = proxy.client(MINUTE).await;
    let session = client.session_id();
    for bytes in 0..49 {
        for direction in [Direction::ToServer, Direction::ToClient] {
            proxy.disconnect_after_bytes(direction, bytes);
            proxy.disconnect_all();
            wait_usable(&client).await;
            proxy.heal();
            assert_eq!(client.session_id(), session, "{direction:?}, {bytes} bytes");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn fs_c5_request_fails_with_connection_loss_if_server_stops_replying() {
    let (_server, proxy, client) = start_with_timeout(Duration::from_secs(3)).await;
    let session = client.session_id();
    proxy.discard(|_| true);
    let error = client.create("/a", "").await.unwrap_err();
    assert_connection_lost(&error);
    assert_eq!((error.op(), error.path()), (OpCode::CREATE2, Some("/a")));
    proxy.heal();
    client.create("/a", "").await.unwrap();
    assert_eq!(client.session_id(), session);
}

#[tokio::test]
async fn fs_c14_client_skips_server_that_sends_garbage() {
    let replies: [&[u8]; 5] = [
        b"\xff\xff\xff\xff",
        b"\x7f\xff\xff\xff garbage",
        b"\0\0\0\x25 this is no connect response at all",
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        b"",
    ];
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let hostile = listener.local_addr().unwrap();
    let (sent_sender, sent) = std::sync::mpsc::channel();
    tokio::spawn(async move {
        for reply in replies.into_iter().cycle() {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut connect_request = [0; 49];
            socket.read_exact(&mut connect_request).await.unwrap();
            socket.write_all(reply).await.unwrap();
            sent_sender.send(reply).unwrap();
        }
    });
    let server = embedded();
    let proxy = server.proxy();
    let client = Client::builder(format!("{hostile},{}", proxy.addr())).unwrap();
    let client = client.seed(1).connect().await.unwrap();
    for _ in 0..8 {
        proxy.disconnect_all();
        wait_usable(&client).await;
    }
    let sent: Vec<_> = sent.try_iter().take(replies.len()).collect();
    assert_eq!(sent, replies);
}

#[tokio::test(start_paused = true)]
async fn fs_c15_connect_fails_when_credentials_are_rejected() {
    let (_server, proxy) = simulated();
    for _ in 0..20 {
        let builder = builder(&proxy).auth("nonsense", "a:b");
        let error = builder.connect().await.unwrap_err();
        assert_matches!(error.kind(), ErrorKind::AuthFailed, "{error}");
    }
}

/// The client must flush its writes, because TLS and other buffered streams may accept bytes
/// without sending them.
#[tokio::test(start_paused = true)]
async fn session_works_over_small_buffered_custom_stream() {
    let (server, proxy) = simulated();
    direct(&server).await.create("/app", "").await.unwrap();
    let upstream = proxy.clone();
    let builder = Client::builder("in-process:7/app").unwrap();
    let builder = builder.connector(move |host| {
        assert_eq!(host.to_string(), "in-process:7");
        let (client_end, mut relayed) = tokio::io::duplex(64);
        let proxy = upstream.clone();
        tokio::spawn(async move {
            tokio::io::copy_bidirectional(&mut relayed, &mut proxy.connect().await).await
        });
        std::future::ready(Ok(BufWriter::new(client_end)))
    });
    let client = builder.connect().await.unwrap();
    // The data is larger than the stream's buffer, so neither the request nor the reply fits in it.
    let data = "x".repeat(10_000);
    client.create("/a", data.clone()).await.unwrap();
    proxy.disconnect_all();
    assert_eq!(client.get_data("/a").await.unwrap().data, data);
    assert_eq!(children(&server, "/app").await, ["a"]);
    client.close().await.unwrap();
}

/// Asserts that the client backs off while the proxy's fault lasts, and reconnects afterwards.
async fn assert_backs_off_then_recovers(proxy: &Proxy, client: &Client) {
    let (session, before) = (client.session_id(), proxy.accepted());
    proxy.disconnect_all();
    tokio::time::sleep(MINUTE).await;
    // The delay doubles from 200 ms to 5 s, and half of each delay is random jitter. This gives
    // about 20 handshakes per minute, compared to 1200 without backoff.
    let handshakes = proxy.accepted() - before;
    assert!((5..30).contains(&handshakes), "{handshakes}");

    let assert_connects_within = async |millis: u64| {
        let (started, before) = (Instant::now(), proxy.accepted());
        until("the client reconnects", || proxy.accepted() > before).await;
        let elapsed = started.elapsed();
        // A reconnect at the last possible instant is seen by the next poll, 5 ms later.
        let limit = Duration::from_millis(millis + 5);
        assert!(elapsed <= limit, "{elapsed:?}");
        wait_usable(client).await;
        assert_eq!(
            (client.session_id(), proxy.accepted()),
            (session, before + 1)
        );
    };
    proxy.heal();
    // This is the maximum backoff plus the reconnect jitter.
    assert_connects_within(5_200).await;
    // The backoff has been reset, so only the jitter delays the next reconnect.
    proxy.disconnect_all();
    assert_connects_within(100).await;
}

#[tokio::test(start_paused = true)]
async fn fs_c8_client_backs_off_when_server_rejects_set_watches() {
    let (_server, proxy, client) = start().await;
    let (_, watch) = client.exists("/a").watch().await.unwrap();
    proxy.reject(OpCode::SET_WATCHES, ErrorCode::MARSHALLING_ERROR);
    assert_backs_off_then_recovers(&proxy, &client).await;
    // The watch survived all the reconnects.
    client.create("/a", "").await.unwrap();
    assert_eq!(watch.await.kind, EventKind::Created);
}

#[tokio::test(start_paused = true)]
async fn fs_c13_client_backs_off_when_server_closes_after_handshake() {
    let (_server, proxy, client) = start().await;
    client.exists("/").await.unwrap();
    proxy.close_after_handshake();
    assert_backs_off_then_recovers(&proxy, &client).await;
}

/// Other clients may be waiting for the node, so its session must not expire during a backoff.
#[tokio::test(start_paused = true)]
async fn session_with_an_ephemeral_node_resumes_soon_after_an_outage() {
    const SESSION_TIMEOUT: Duration = Duration::from_secs(2);
    let (_server, proxy, client) = start_with_timeout(SESSION_TIMEOUT).await;
    let create = client.create("/node", "").mode(CreateMode::Ephemeral);
    create.await.unwrap();
    let session = client.session_id();
    for percent in 50..60 {
        start_outage(&proxy, &client).await;
        tokio::time::sleep(SESSION_TIMEOUT * percent / 100).await;
        proxy.heal();
        let healed = Instant::now();
        client.exists("/node").await.unwrap();
        let delay = healed.elapsed();
        assert!(delay <= SESSION_TIMEOUT / 30, "{percent}%: {delay:?}");
        assert_eq!(client.session_id(), session);
    }
}
