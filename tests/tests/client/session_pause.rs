//! Tests of process pauses that approach or exceed the session timeout (fs K3).

use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::fake::FakeServer;
use zk_client::{CreateMode, ErrorKind, OpCode, SessionState};

use crate::support::builder_via;

const SESSION_TIMEOUT: Duration = Duration::from_secs(3);

/// Simulates SIGSTOP by advancing the paused clock without letting any other task run.
async fn stall(pause: Duration) {
    // `advance` moves the clock on its first poll, and only then yields.
    drop_after(tokio::time::advance(pause), 1).await;
}

#[tokio::test(start_paused = true)]
async fn fs_k3_session_is_reported_lost_immediately_after_long_pause() {
    let fake = FakeServer::start().await;
    let builder = builder_via(fake.proxy()).session_timeout(SESSION_TIMEOUT);
    let client = builder.connect().await.unwrap();
    client
        .create("/lock", "")
        .mode(CreateMode::Ephemeral)
        .await
        .unwrap();
    let session = client.session_id();
    let mut states = client.state_changes();
    assert!(states.next().await.unwrap().is_connected());
    let reader = client.with_session(session);
    let read = tokio::spawn(async move { reader.get_data("/lock").send().await });
    while fake.request_count(OpCode::GET_DATA) == 0 {
        tokio::task::yield_now().await;
    }
    stall(SESSION_TIMEOUT * 2).await;
    // The session is reported as lost even before the session task runs again.
    assert_eq!(client.state(), SessionState::Lost { session });
    // The read can succeed only if its reply was received before the pause. A reply that arrived
    // during the pause must be discarded.
    if let Err(error) = read.await.unwrap() {
        assert!(matches!(error.kind(), ErrorKind::SessionExpired), "{error}");
    }
    // The next request succeeds in a new session. The state stream reports the loss of the old
    // session before the new connection.
    client.exists("/").await.unwrap();
    assert_ne!(client.session_id(), session);
    assert_eq!(states.next().await, Some(SessionState::Lost { session }));
    assert!(states.next().await.unwrap().is_connected());
}

/// The pause is shorter than the session timeout, so the session has not expired. However, the
/// client must not report it as healthy until a server replies again.
#[tokio::test(start_paused = true)]
async fn fs_k3_short_pause_makes_session_unhealthy_until_next_reply() {
    let fake = FakeServer::start().await;
    let builder = builder_via(fake.proxy()).session_timeout(SESSION_TIMEOUT);
    let client = builder.connect().await.unwrap();
    client.exists("/").await.unwrap();
    let session = client.session_id();
    let healthy_for = client.healthy_for();
    assert!(
        !healthy_for.is_zero() && healthy_for <= SESSION_TIMEOUT * 2 / 3,
        "{healthy_for:?}"
    );
    stall(SESSION_TIMEOUT * 3 / 4).await;
    // The session is unhealthy before the session task has had a chance to run.
    assert_eq!(client.healthy_for(), Duration::ZERO);
    assert!(
        client.state().is_connected(),
        "the session must not have expired"
    );
    client.exists("/").await.unwrap();
    assert_eq!(
        client.session_id(),
        session,
        "the session must survive the pause"
    );
    assert!(!client.healthy_for().is_zero());
}
