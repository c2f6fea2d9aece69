//! Tests of reconnect backoff when the server accepts the session and then fails.
//!
//! The tests use paused time and in-memory streams, so a minute of reconnect attempts completes
//! instantly.

use std::time::Duration;

use testkit::fake::FakeServer;
use tokio::time::Instant;
use zk_client::{Client, ErrorCode, EventKind, OpCode};

use crate::support::connect;

const MINUTE: Duration = Duration::from_secs(60);
/// An upper bound on reconnect attempts per minute while the client is backing off.
///
/// The delay doubles from 200 ms to 5 s, and half of each delay is random jitter. This gives about
/// 20 handshakes per minute, compared to 1200 without backoff.
const MAX_HANDSHAKES_PER_MINUTE: usize = 30;
/// The longest expected wait before a reconnect: the maximum backoff plus the reconnect jitter.
const MAX_RECONNECT_DELAY: Duration = Duration::from_millis(5_200);

/// Asserts that the client backs off while the server is failing.
///
/// After one minute, calls `recover` to restore the server and asserts that the client reconnects.
async fn assert_backs_off_then_recovers(
    fake: &FakeServer,
    client: &Client,
    recover: impl FnOnce(),
) {
    let (session, before) = (client.session_id(), fake.handshakes());
    fake.disconnect_all();
    tokio::time::sleep(MINUTE).await;
    let handshakes = fake.handshakes() - before;
    assert!(
        (5..MAX_HANDSHAKES_PER_MINUTE).contains(&handshakes),
        "{handshakes}"
    );
    recover();
    let recovered_at = Instant::now();
    while client.exists("/").await.is_err() {}
    assert!(
        recovered_at.elapsed() <= MAX_RECONNECT_DELAY,
        "{:?}",
        recovered_at.elapsed()
    );
    assert_eq!(client.session_id(), session);
    // The backoff has been reset, so the client reconnects promptly after the next disconnect.
    let before = fake.handshakes();
    fake.disconnect_all();
    let disconnected_at = Instant::now();
    while client.exists("/").await.is_err() {}
    assert!(
        disconnected_at.elapsed() <= Duration::from_millis(100),
        "{:?}",
        disconnected_at.elapsed()
    );
    assert_eq!(fake.handshakes() - before, 1);
}

#[tokio::test(start_paused = true)]
async fn fs_c8_client_backs_off_when_server_rejects_set_watches() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    let (_, watch) = client.exists("/a").watch().await.unwrap();
    fake.set_rejected(Some((OpCode::SET_WATCHES, ErrorCode::MARSHALLING_ERROR)));
    assert_backs_off_then_recovers(&fake, &client, || fake.set_rejected(None)).await;
    // The watch survived all the reconnects.
    client.create("/a", "").await.unwrap();
    assert_ne!(watch.await.kind, EventKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn fs_c13_client_backs_off_when_server_closes_after_handshake() {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.exists("/").await.unwrap();
    fake.set_close_after_handshake(true);
    assert_backs_off_then_recovers(&fake, &client, || fake.set_close_after_handshake(false)).await;
}
