//! Tests that the client accurately reports request outcomes, session state and watch events when
//! the network fails.

use std::time::Duration;

use testkit::proxy::Direction;
use testkit::wait::{WAIT_TIMEOUT, eventually};
use tests::server::Connect as _;
use tests::session_fixture::{SessionFixture, subscribe_state, wait_connected, wait_for_change};
use zk_client::{EventKind, Outcome, SessionState};

#[tokio::test]
async fn fs_c1_outcome_is_correct_or_unknown_after_mid_frame_disconnect() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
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
        wait_connected(&fixture.client).await;
        let before = fixture.direct.get_data("/a").await.unwrap().stat.version;
        fixture.proxy.disconnect_after_bytes(direction, offset);
        let result = fixture.client.set_data("/a", "1").send().await;
        fixture.proxy.heal();
        if result.is_err() {
            // The server finishes processing the old connection's requests before it resumes the
            // session. The `exists` call resets the reconnect backoff, which is only reset when a
            // reply arrives.
            wait_connected(&fixture.client).await;
            fixture.client.exists("/").await.unwrap();
        }
        fixture.direct.sync("/a").await.unwrap();
        let after = fixture.direct.get_data("/a").await.unwrap().stat.version;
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
                assert!(error.is_transient(), "{direction:?} {offset}: {error}");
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
    let session = fixture.client.session_id();
    let mut events = subscribe_state(&fixture.client).await;
    fixture.proxy.stall(Direction::ToServer, true);
    fixture.proxy.stall(Direction::ToClient, true);
    let state = wait_for_change(&mut events, |_| true).await;
    assert_eq!(state, SessionState::Suspended { session });
    fixture.proxy.disconnect_all();
    fixture.proxy.heal();
    let state = wait_for_change(&mut events, |_| true).await;
    assert_eq!(state.session_id(), Some(session), "{state:?}");
    fixture.client.get_data("/a").await.unwrap();
}

#[tokio::test]
async fn fs_c6_session_expiry_closes_watches_and_starts_new_session() {
    let fixture = SessionFixture::start(Duration::from_secs(4)).await;
    let session = fixture.client.session_id();
    let mut events = subscribe_state(&fixture.client).await;
    let (_, watch) = fixture.client.get_data("/a").watch().await.unwrap();
    fixture
        .client
        .create("/mine", "")
        .mode(zk_client::CreateMode::Ephemeral)
        .await
        .unwrap();
    fixture.proxy.refuse(true);
    fixture.proxy.disconnect_all();
    let lost = wait_for_change(&mut events, |state| {
        !matches!(state, SessionState::Suspended { .. })
    })
    .await;
    assert_eq!(lost, SessionState::Lost { session });
    assert_eq!(watch.await.kind, EventKind::Closed);
    eventually("the ephemeral node is deleted", WAIT_TIMEOUT, || async {
        fixture
            .direct
            .exists("/mine")
            .await
            .unwrap()
            .is_none()
            .then_some(())
    })
    .await;
    fixture.proxy.heal();
    let new = wait_for_change(&mut events, SessionState::is_connected).await;
    assert_ne!(new.session_id(), Some(session), "expected a new session id");
    fixture.client.get_data("/a").await.unwrap();
}

#[tokio::test]
async fn fs_c8_watch_fires_once_if_node_changed_while_disconnected() {
    let fixture = SessionFixture::start(Duration::from_secs(20)).await;
    let (_, data_watch) = fixture.client.get_data("/a").watch().await.unwrap();
    let (_, children_watch) = fixture.client.get_children("/a").watch().await.unwrap();
    fixture.proxy.refuse(true);
    fixture.proxy.disconnect_all();
    fixture.direct.set_data("/a", "1").await.unwrap();
    fixture.proxy.heal();
    let event = tokio::time::timeout(WAIT_TIMEOUT, data_watch)
        .await
        .unwrap();
    assert_eq!(event.kind, EventKind::DataChanged);
    // The child watch was restored too, and it ignores data changes.
    fixture.direct.set_data("/a", "2").await.unwrap();
    fixture.direct.create("/a/child", "").await.unwrap();
    let event = tokio::time::timeout(WAIT_TIMEOUT, children_watch)
        .await
        .unwrap();
    assert_eq!(event.kind, EventKind::ChildrenChanged);
}

#[tokio::test]
async fn fs_c16_connection_closes_when_client_is_closed_or_dropped() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
    let wait_disconnected = |what: &'static str| {
        eventually(what, WAIT_TIMEOUT, || async {
            (fixture.proxy.open() == 0).then_some(())
        })
    };
    fixture
        .client
        .create("/mine", "")
        .mode(zk_client::CreateMode::Ephemeral)
        .await
        .unwrap();
    fixture.client.close().await.unwrap();
    wait_disconnected("the closed client disconnects").await;
    assert!(fixture.direct.exists("/mine").await.unwrap().is_none());
    assert!(fixture.client.get_data("/a").await.is_err());
    let another = fixture.proxy.client(Duration::from_secs(10)).await;
    let clone = another.clone();
    drop(another);
    clone.get_data("/a").await.unwrap();
    drop(clone);
    wait_disconnected("the dropped client disconnects").await;
}
