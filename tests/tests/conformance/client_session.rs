//! A session behind a faulty network, on a real server: the client reports what was lost, and nothing else.

use std::time::Duration;

use testkit::proxy::Direction;
use testkit::wait::{WAIT_TIMEOUT, eventually};
use tests::backend::Connect as _;
use tests::session_fixture::{SessionFixture, subscribe_state, wait_connected, wait_for_change};
use zk_client::{EventKind, Outcome, SessionState};

#[tokio::test]
async fn fs_c1_a_cut_at_every_byte_gives_the_truth_or_says_that_it_is_not_known() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
    let (mut sure, mut unknown) = (0, 0);
    // A setData frame of this size has 37 bytes, its reply 88: cuts before, within and after both.
    let cuts = (0..40)
        .step_by(3)
        .map(|at| (Direction::ToServer, at))
        .chain((0..92).step_by(7).map(|at| (Direction::ToClient, at)));
    for (direction, at) in cuts {
        wait_connected(&fixture.client).await;
        let before = fixture.direct.get_data("/a").await.unwrap().stat.version;
        fixture.proxy.disconnect_after_bytes(direction, at);
        let result = fixture.client.set_data("/a", "1").send().await;
        fixture.proxy.heal();
        if result.is_err() {
            // What the server still had of the old connection is done before it attaches the session again. Something
            // must be answered, too: a server that answers nothing is asked ever less often.
            wait_connected(&fixture.client).await;
            fixture.client.exists("/").await.unwrap();
        }
        fixture.direct.sync("/a").await.unwrap();
        let after = fixture.direct.get_data("/a").await.unwrap().stat.version;
        let done = after - before;
        match result {
            Ok(stat) => assert_eq!((done, stat.version), (1, after), "{direction:?} {at}"),
            Err(error) if error.outcome() == Outcome::NotDone => {
                assert_eq!(done, 0, "{direction:?} {at}: {error}");
            }
            Err(error) => {
                assert!(error.is_transient(), "{direction:?} {at}: {error}");
                assert!((0..=1).contains(&done), "sent twice: {direction:?} {at}");
                unknown += 1;
                continue;
            }
        }
        sure += 1;
    }
    assert!(sure > 0 && unknown > 10, "{sure} sure, {unknown} unknown");
}

#[tokio::test]
async fn fs_c5_silence_is_noticed_and_survived() {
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
async fn fs_c6_an_expired_session_ends_its_watches_once_and_a_new_one_follows() {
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
    eventually("the ephemeral goes", WAIT_TIMEOUT, || async {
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
    assert_ne!(new.session_id(), Some(session), "an epoch of its own");
    fixture.client.get_data("/a").await.unwrap();
}

#[tokio::test]
async fn fs_c8_a_change_while_away_fires_a_watch_once() {
    let fixture = SessionFixture::start(Duration::from_secs(20)).await;
    let (_, fired) = fixture.client.get_data("/a").watch().await.unwrap();
    let (_, kept) = fixture.client.get_children("/a").watch().await.unwrap();
    fixture.proxy.refuse(true);
    fixture.proxy.disconnect_all();
    fixture.direct.set_data("/a", "1").await.unwrap();
    fixture.proxy.heal();
    let event = tokio::time::timeout(WAIT_TIMEOUT, fired).await.unwrap();
    assert_eq!(event.kind, EventKind::DataChanged);
    // The other watch is there again too, and hears only what concerns it.
    fixture.direct.set_data("/a", "2").await.unwrap();
    fixture.direct.create("/a/child", "").await.unwrap();
    let event = tokio::time::timeout(WAIT_TIMEOUT, kept).await.unwrap();
    assert_eq!(event.kind, EventKind::ChildrenChanged);
}

#[tokio::test]
async fn fs_c16_closing_and_dropping_leave_no_connection() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
    let gone = |what: &'static str| {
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
    gone("a closed client's connection ends").await;
    assert!(fixture.direct.exists("/mine").await.unwrap().is_none());
    assert!(fixture.client.get_data("/a").await.is_err());
    let another = fixture.proxy.client(Duration::from_secs(10)).await;
    let clone = another.clone();
    drop(another);
    clone.get_data("/a").await.unwrap();
    drop(clone);
    gone("a dropped client's connection ends").await;
}
