//! Tests of session state through expiry, read-only mode and process pauses.

use std::assert_matches;
use std::pin::pin;
use std::time::Duration;

use testkit::cancel::drop_after;
use tests::recipe_fixture::wait_state;
use tests::session_fixture::{subscribe_state, wait_connected};
use zk_client::__private::ClientExt as _;
use zk_client::{Client, ErrorKind, EventKind, ExpiryPolicy, OpCode, Outcome, SessionState};
use zk_server_lite::ZkEnsemble;

use super::{
    builder, lose_reply, sent, simulated, start, start_outage, start_retrying, start_with_timeout,
};
use crate::support::{assert_fires, create_ephemeral, is_read_only, poll_once};

const SESSION_TIMEOUT: Duration = Duration::from_secs(3);

#[track_caller]
fn assert_expired(result: Result<impl std::fmt::Debug, zk_client::Error>) {
    let error = result.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::SessionExpired, "{error}");
    assert_eq!(error.outcome(), Outcome::NotDone);
    assert!(!error.is_transient());
}

#[tokio::test(start_paused = true)]
async fn locally_expired_session_is_replaced() {
    let (_server, proxy, client) = start_with_timeout(SESSION_TIMEOUT).await;
    let mut states = subscribe_state(&client).await;
    let session = client.session_id();
    start_outage(&proxy, &client).await;
    // The first request is pinned to this session, so it fails on expiry. The second request is not
    // pinned and waits for the next session.
    assert_expired(client.with_session(session).exists("/").await);
    assert_eq!(client.state(), SessionState::Lost { session });
    let mut waiting = pin!(client.exists("/"));
    assert!(poll_once(&mut waiting).is_none());
    proxy.heal();
    waiting.await.unwrap();
    let connected = client.state();
    assert!(connected.is_connected() && connected.session_id() != Some(session));
    client.close().await.unwrap();
    for expected in [
        SessionState::Suspended { session },
        SessionState::Lost { session },
        connected,
        SessionState::Closed,
    ] {
        assert_eq!(states.next().await, Some(expected));
    }
    assert_eq!(states.next().await, None);
}

#[tokio::test(start_paused = true)]
async fn requests_pinned_to_session_fail_after_it_expires() {
    let (server, proxy, client) = start_retrying().await;
    let session = client.session_id();
    let view = client.with_session(session);
    view.create("/a", "").await.unwrap();
    // The session expires while a request is waiting for a connection.
    start_outage(&proxy, &client).await;
    let mut waiting = pin!(view.create("/late", ""));
    assert!(poll_once(&mut waiting).is_none());
    server.kill_session(&client).await;
    proxy.heal();
    assert_expired(waiting.await);
    wait_connected(&client).await;
    assert_ne!(client.session_id(), session);
    assert_expired(view.create("/b", "").await);
    assert_eq!(sent(&proxy), [OpCode::CREATE2]);
    client.create("/b", "").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn fs_c6_expiry_policy_determines_whether_new_session_starts() {
    let (server, proxy, client) = start().await;
    let session = Some(client.session_id());
    server.kill_session(&client).await;
    let is_new = |state: &SessionState| state.is_connected() && state.session_id() > session;
    wait_state(&client, is_new).await;

    let client = builder(&proxy).on_expiry(ExpiryPolicy::Close).connect();
    let client = client.await.unwrap();
    let session = client.session_id();
    server.kill_session(&client).await;
    wait_state(&client, |state| *state == SessionState::Lost { session }).await;
    let error = client.exists("/").await.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::SessionExpired, "{error}");
    client.close().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn client_that_closes_on_expiry_retries_after_connection_loss() {
    let (_server, proxy) = simulated();
    let client = builder(&proxy).on_expiry(ExpiryPolicy::Close).connect();
    let client = client.await.unwrap();
    lose_reply(&proxy, OpCode::EXISTS);
    client.exists("/").await.unwrap();
    assert_eq!(proxy.request_count(OpCode::EXISTS), 2);
}

#[tokio::test(start_paused = true)]
async fn fs_c17_client_moves_from_read_only_to_read_write_server() {
    let ensemble = ZkEnsemble::builder().read_only_mode().start().await;
    let ensemble = ensemble.unwrap();
    let leader = ensemble.wait_for_leader().await;
    let (isolated, other) = ((leader + 1) % 3, (leader + 2) % 3);
    ensemble.partition(&[&[isolated], &[leader, other]]);
    let [isolated, writable] = [isolated, leader].map(|index| ensemble.member(index).unwrap());
    isolated.wait_read_only().await;
    let refusal = writable.refuse_connections();
    let hosts = [isolated, writable].map(|member| member.connect_string());
    let builder = Client::builder(hosts.join(",")).unwrap();
    let builder = builder.connector(ensemble.connector());
    // A client must opt in before it connects to a read-only server.
    let strict = builder.clone().connection_timeout(SESSION_TIMEOUT);
    assert!(strict.connect().await.is_err());
    let client = builder.allow_read_only().connect().await.unwrap();
    assert!(is_read_only(&client.state()));
    let session = client.session_id();
    let (_, watch) = client.exists("/a").watch().await.unwrap();
    // The quorum may expire the session of a read-only client at any time.
    assert!(client.healthy_for().is_zero() && client.safe_for().is_zero());

    refusal.clear();
    wait_state(&client, |state| {
        state.is_connected() && !is_read_only(state)
    })
    .await;
    assert_ne!(client.session_id(), session);
    assert!(!client.healthy_for().is_zero() && !client.safe_for().is_zero());
    // The watch carries over to the new session.
    client.create("/a", "").await.unwrap();
    assert_fires(watch, EventKind::Created, "/a").await;
}

#[tokio::test(start_paused = true)]
async fn fs_k3_safe_for_stays_positive_while_disconnected() {
    let (_server, proxy) = simulated();
    let client = builder(&proxy).start().unwrap();
    assert_eq!(client.safe_for(), Duration::ZERO, "no session yet");
    client.exists("/").await.unwrap();
    let connected = client.safe_for();
    assert!(client.healthy_for() <= connected && connected <= client.session_timeout());
    start_outage(&proxy, &client).await;
    assert!(!client.safe_for().is_zero() && client.safe_for() <= connected);
    assert_eq!(client.healthy_for(), Duration::ZERO);
    // `safe_for` drops to zero as soon as the client is closed, even though no server is reachable
    // to confirm the close.
    let closing = client.clone();
    let closing = tokio::spawn(async move { closing.close().await });
    wait_state(&client, |state| *state == SessionState::Closed).await;
    assert!(!closing.is_finished());
    assert_eq!(client.safe_for(), Duration::ZERO);
    proxy.heal();
    closing.await.unwrap().unwrap();
}

/// Simulates SIGSTOP by advancing the paused clock without letting any other task run.
async fn stall(pause: Duration) {
    // `advance` moves the clock on its first poll, and only then yields.
    drop_after(tokio::time::advance(pause), 1).await;
}

#[tokio::test(start_paused = true)]
async fn fs_k3_session_is_reported_lost_immediately_after_long_pause() {
    let (_server, proxy, client) = start_with_timeout(SESSION_TIMEOUT).await;
    create_ephemeral(&client, "/lock").await;
    let session = client.session_id();
    let mut states = subscribe_state(&client).await;
    let reader = client.with_session(session);
    let read = tokio::spawn(async move { reader.get_data("/lock").await });
    while proxy.request_count(OpCode::GET_DATA) == 0 {
        tokio::task::yield_now().await;
    }
    stall(SESSION_TIMEOUT * 2).await;
    // The session is reported as lost even before the session task runs again.
    assert_eq!(client.state(), SessionState::Lost { session });
    // The read can succeed only if its reply was received before the pause. A reply that arrived
    // during the pause must be discarded.
    if let Err(error) = read.await.unwrap() {
        assert_matches!(error.kind(), ErrorKind::SessionExpired, "{error}");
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
    let (_server, _proxy, client) = start_with_timeout(SESSION_TIMEOUT).await;
    client.exists("/").await.unwrap();
    let session = client.session_id();
    assert!(!client.healthy_for().is_zero() && client.healthy_for() <= SESSION_TIMEOUT * 2 / 3);
    stall(SESSION_TIMEOUT * 3 / 4).await;
    // The session is unhealthy before the session task has had a chance to run.
    assert_eq!(client.healthy_for(), Duration::ZERO);
    assert!(client.state().is_connected());
    client.exists("/").await.unwrap();
    assert_eq!(client.session_id(), session);
    assert!(!client.healthy_for().is_zero());
}
