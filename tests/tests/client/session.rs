//! Tests that the client accurately reports request outcomes and session state when the network
//! fails, and that it keeps its credentials.

use std::assert_matches;
use std::time::Duration;

use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually};
use tests::recipe_fixture::LONG_SESSION;
use tests::server::Connect as _;
use tests::session_fixture::{
    SessionFixture, retrying, subscribe_state, wait_connected, wait_for_change,
};
use zk_client::{Acl, ErrorCode, ErrorKind, EventKind, OpCode, Outcome, SessionState};

use crate::support::{create_ephemeral, until};

#[tokio::test]
async fn fs_c1_outcome_is_correct_or_unknown_after_mid_frame_disconnect() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
    let (client, proxy, direct) = (&fixture.client, &fixture.proxy, &fixture.direct);
    let (mut known, mut unknown) = (0, 0);
    // This setData request is 37 bytes and its reply is 88 bytes. Disconnect before, during and
    // after each of the two frames.
    let disconnect_points = (0..40)
        .step_by(3)
        .map(|offset| (Direction::ToServer, offset))
        .chain(
            (0..92)
                .step_by(7)
                .map(|offset| (Direction::ToClient, offset)),
        );
    for (direction, offset) in disconnect_points {
        wait_connected(client).await;
        let before = direct.get_data("/a").await.unwrap().stat.version;
        proxy.disconnect_after_bytes(direction, offset);
        let result = client.set_data("/a", "1").send().await;
        proxy.heal();
        if result.is_err() {
            // The server finishes processing the old connection's requests before it resumes the
            // session. The `exists` call resets the reconnect backoff, which is only reset when a
            // reply arrives.
            wait_connected(client).await;
            client.exists("/").await.unwrap();
        }
        direct.sync("/a").await.unwrap();
        let after = direct.get_data("/a").await.unwrap().stat.version;
        let applied = after - before;
        match result {
            Ok(stat) => assert_eq!(
                (applied, stat.version),
                (1, after),
                "{direction:?} {offset}"
            ),
            Err(error) if error.outcome() == Outcome::NotDone => {
                assert_eq!(applied, 0, "{direction:?} {offset}: {error}");
            }
            Err(error) => {
                assert!(!error.is_transient(), "{direction:?} {offset}: {error}");
                assert!(
                    (0..=1).contains(&applied),
                    "the write was sent twice; disconnected {direction:?} at byte {offset}"
                );
                unknown += 1;
                continue;
            }
        }
        known += 1;
    }
    assert!(
        known > 0 && unknown > 10,
        "poor fault coverage: {known} writes with a known outcome, {unknown} with an unknown \
         outcome"
    );
}

#[tokio::test]
async fn fs_c5_session_is_suspended_during_stall_and_resumes_afterwards() {
    let fixture = SessionFixture::start(Duration::from_secs(3)).await;
    let (client, proxy) = (&fixture.client, &fixture.proxy);
    let session = client.session_id();
    let mut events = subscribe_state(client).await;
    proxy.stall(Direction::ToServer, true);
    proxy.stall(Direction::ToClient, true);
    let state = wait_for_change(&mut events, |_| true).await;
    assert_eq!(state, SessionState::Suspended { session });
    proxy.disconnect_all();
    proxy.heal();
    let state = wait_for_change(&mut events, |_| true).await;
    assert_eq!(state.session_id(), Some(session), "{state:?}");
    client.get_data("/a").await.unwrap();
}

#[tokio::test]
async fn fs_c6_session_expiry_closes_watches_and_starts_new_session() {
    let fixture = SessionFixture::start(Duration::from_secs(4)).await;
    let (client, proxy) = (&fixture.client, &fixture.proxy);
    let session = client.session_id();
    let mut events = subscribe_state(client).await;
    let (_, watch) = client.get_data("/a").watch().await.unwrap();
    create_ephemeral(client, "/mine").await;
    proxy.refuse(true);
    proxy.disconnect_all();
    let lost = wait_for_change(&mut events, |state| {
        !matches!(state, SessionState::Suspended { .. })
    })
    .await;
    assert_eq!(lost, SessionState::Lost { session });
    assert_eq!(watch.await.kind, EventKind::Closed);
    let is_gone = async || {
        fixture
            .direct
            .exists("/mine")
            .await
            .unwrap()
            .is_none()
            .then_some(())
    };
    eventually("the ephemeral node is deleted", WAIT_TIMEOUT, is_gone).await;
    proxy.heal();
    let new = wait_for_change(&mut events, SessionState::is_connected).await;
    assert_ne!(new.session_id(), Some(session), "expected a new session id");
    client.get_data("/a").await.unwrap();
}

#[tokio::test]
async fn fs_c16_connection_closes_when_client_is_closed_or_dropped() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
    let (client, proxy) = (&fixture.client, &fixture.proxy);
    let wait_disconnected = |what| until(what, || proxy.open() == 0);
    create_ephemeral(client, "/mine").await;
    client.close().await.unwrap();
    wait_disconnected("the closed client disconnects").await;
    assert!(fixture.direct.exists("/mine").await.unwrap().is_none());
    assert!(client.get_data("/a").await.is_err());
    let another = proxy.client(Duration::from_secs(10)).await;
    let clone = another.clone();
    drop(another);
    clone.get_data("/a").await.unwrap();
    drop(clone);
    wait_disconnected("the dropped client disconnects").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_are_resent_on_every_connection_and_hidden_in_debug_output() {
    let fixture = SessionFixture::start(LONG_SESSION).await;
    let (proxy, other) = (&fixture.proxy, &fixture.direct);
    let builder = proxy.builder(LONG_SESSION).auth("digest", "bob:hunter2");
    assert!(!format!("{builder:?}").contains("hunter"));
    let client = builder.connect().await.unwrap();
    let create = client.create("/bob", "1").acl(Acl::creator_all());
    create.await.unwrap();
    let error = other.get_data("/bob").await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NO_AUTH));
    client.add_auth("digest", "eve:hunter3").await.unwrap();
    assert!(!format!("{client:?}").contains("hunter"));
    assert_eq!(proxy.request_count(OpCode::AUTH), 2);
    // After a reconnect, the credentials are resent before any other request.
    proxy.disconnect_at_request(OpCode::GET_DATA, 1, RequestFate::Withheld);
    retrying(&client).get_data("/bob").await.unwrap();
    assert_eq!(proxy.request_count(OpCode::AUTH), 4);
    // Credentials can also be added after connecting.
    other.add_auth("digest", "bob:hunter2").await.unwrap();
    assert_eq!(other.get_data("/bob").await.unwrap().data, "1");
    // Rejected credentials make the client permanently unusable.
    let error = other.add_auth("nonsense", "x").await.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::AuthFailed, "{error}");
    assert_eq!(other.state(), SessionState::AuthFailed);
    assert!(other.get_data("/").await.is_err());
}

#[tokio::test]
async fn read_that_is_pipelined_between_a_write_and_the_close_succeeds() {
    let fixture = SessionFixture::start(LONG_SESSION).await;
    let client = &fixture.client;
    let (write, read) = (client.create("/last", "x"), client.get_data("/last"));
    let (_, node, ()) = tokio::try_join!(write, read, client.close()).unwrap();
    assert_eq!(node.data, "x");
}
