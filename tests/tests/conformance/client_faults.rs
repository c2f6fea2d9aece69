//! The faults of a client's session (fs C1 to C20) that need a real server: what the client must report after each of
//! them.

use std::time::Duration;

use tempfile::TempDir;
use testkit::options::Options;
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use tests::backend::Backend;
use tests::session_fixture::{
    SessionFixture, retrying, subscribe_state, wait_connected, wait_for_change,
};
use tests::target::{Kind, Target};
use zk_client::{
    CreateMode, ErrorKind, EventKind, OneshotWatch, OpCode, Outcome, SessionState, WatchedEvent,
};

/// The event, if it is there now.
async fn now(watch: &mut OneshotWatch) -> Option<WatchedEvent> {
    tokio::time::timeout(Duration::ZERO, watch).await.ok()
}

#[tokio::test]
async fn fs_c2_a_protected_create_whose_reply_is_lost_is_one_node_of_this_session() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
    let client = retrying(&fixture.client);
    for then_cut in [true, false] {
        let before = fixture.direct.get_children("/a").await.unwrap().names.len();
        fixture.proxy.drop_next_reply(OpCode::CREATE2, then_cut);
        let create = client
            .create("/a/n-", "")
            .mode(CreateMode::EphemeralSequential);
        let other = fixture.client.clone();
        let behind = async move {
            // A reply that is missing on a connection that stays is noticed by the one behind it.
            let _ = other.exists("/").await;
        };
        let (created, ()) = tokio::join!(with_timeout(create.protected().send()), behind);
        let created = created.unwrap();
        let names = fixture.direct.get_children("/a").await.unwrap().names;
        assert_eq!(names.len(), before + 1, "{names:?}");
        let stat = fixture.direct.exists(&created.path).await.unwrap().unwrap();
        assert_eq!(stat.ephemeral_owner, fixture.client.session_id());
    }
    // Without protection the caller is told that nobody knows.
    fixture.proxy.drop_next_reply(OpCode::CREATE2, true);
    let error = client
        .create("/a/n-", "")
        .mode(CreateMode::EphemeralSequential)
        .await
        .unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
}

#[tokio::test]
async fn fs_c4_a_server_that_lags_is_passed_over_without_losing_the_session() {
    let server = Backend::real(
        Target::start_async(Options::default())
            .await
            .unwrap()
            .into(),
    );
    let fixture = SessionFixture::on(server, Duration::from_secs(20)).await;
    // A server alone: an ensemble that had to elect twice would be ahead.
    let kind = match Kind::from_env() {
        Kind::Ensemble | Kind::LeaderChurn => Kind::Embedded,
        alone => alone,
    };
    let scratch = TempDir::new().unwrap();
    let directory = scratch.path().to_owned();
    let behind = blocking(move || Target::start_in(kind, Options::default(), &directory)).await;
    let behind = behind.unwrap();
    // A server of another history, of which it has seen almost nothing, is what a follower that lags looks like.
    for number in 0..50 {
        fixture
            .client
            .set_data("/a", number.to_string())
            .await
            .unwrap();
    }
    let session = fixture.client.session_id();
    let mut events = subscribe_state(&fixture.client).await;
    fixture.proxy.set_upstream(behind.addr());
    let before = fixture.proxy.accepted();
    fixture.proxy.disconnect_all();
    // It is asked, more than once, and refuses each time by closing.
    eventually("refused", WAIT_TIMEOUT, || async {
        (fixture.proxy.accepted() >= before + 3).then_some(())
    })
    .await;
    assert_eq!(fixture.client.state(), SessionState::Suspended { session });
    fixture.proxy.set_upstream(fixture.server.addr());
    wait_connected(&fixture.client).await;
    assert_eq!(fixture.client.session_id(), session);
    assert_eq!(
        events.next().await,
        Some(SessionState::Suspended { session }),
        "and nothing else in between"
    );
    assert!(events.next().await.unwrap().is_connected());
    fixture.client.get_data("/a").await.unwrap();
}

#[tokio::test]
async fn fs_c7_what_the_server_grants_counts() {
    let options = Options::default().set("maxSessionTimeout", "2000");
    let server = Backend::start(options).await;
    let fixture = SessionFixture::on(server, Duration::from_secs(60)).await;
    assert_eq!(fixture.client.session_timeout(), Duration::from_secs(2));
    let trusted = fixture.client.healthy_for();
    assert!(trusted <= Duration::from_secs(2) * 2 / 3, "{trusted:?}");
    // Silence is noticed in that time, not after two thirds of a minute.
    let mut events = subscribe_state(&fixture.client).await;
    let start = tokio::time::Instant::now();
    fixture.proxy.stall(Direction::ToClient, true);
    wait_for_change(&mut events, |state| {
        matches!(state, SessionState::Suspended { .. })
    })
    .await;
    assert!(
        start.elapsed() < Duration::from_secs(20),
        "{:?}",
        start.elapsed()
    );
}

#[tokio::test]
async fn fs_c9_a_watch_in_flight_is_set_once_or_not_at_all() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
    // Set at the server, the reply lost with the connection: the server's watch is gone too.
    fixture.proxy.drop_next_reply(OpCode::GET_DATA, true);
    let once = fixture.client.without_retries();
    let error = once.get_data("/a").watch().await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    wait_connected(&fixture.client).await;
    let no_watch = zk_client::WatcherType::Any;
    assert!(!fixture.client.check_watches("/a", no_watch).await.unwrap());
    // Repeated, it is one watch with one event.
    fixture.proxy.drop_next_reply(OpCode::GET_DATA, true);
    let (_, watch) = retrying(&fixture.client)
        .get_data("/a")
        .watch()
        .await
        .unwrap();
    fixture.direct.set_data("/a", "1").await.unwrap();
    assert_eq!(with_timeout(watch).await.kind, EventKind::DataChanged);
    // The next one is another: nothing of the first two is left to fire it.
    let (_, mut next) = fixture.client.get_data("/a").watch().await.unwrap();
    fixture.client.sync("/a").await.unwrap();
    assert_eq!(now(&mut next).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn fs_c10_an_event_is_there_before_anything_that_shows_its_change() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
    let mut below = fixture.client.watch("/b").recursive().await.unwrap();
    fixture.client.create("/b", "").await.unwrap();
    assert_eq!(
        with_timeout(below.next()).await.unwrap().kind,
        EventKind::Created
    );
    for round in 1..=200 {
        let (_, mut changed) = fixture.client.get_data("/a").watch().await.unwrap();
        // Another's change: whatever read shows it, the event is there before.
        let (witness, value) = (fixture.direct.clone(), round.to_string());
        let writing = tokio::spawn(async move { witness.set_data("/a", value).await.unwrap() });
        while fixture.client.get_data("/a").await.unwrap().data != round.to_string() {}
        let event = now(&mut changed).await.map(|event| event.kind);
        assert_eq!(event, Some(EventKind::DataChanged), "round {round}");
        writing.await.unwrap();
        // One's own change.
        fixture
            .client
            .set_data("/b", round.to_string())
            .await
            .unwrap();
        let event = tokio::time::timeout(Duration::ZERO, below.next()).await;
        assert!(event.is_ok_and(|event| event.is_some()), "round {round}");
    }
}

#[tokio::test]
async fn fs_c11_dropped_requests_shift_no_answer() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
    for number in 0..10 {
        let path = format!("/a/{number}");
        fixture
            .direct
            .create(path, number.to_string())
            .await
            .unwrap();
    }
    for round in 0..50 {
        let read = |number: usize| {
            fixture
                .client
                .get_data(format!("/a/{}", number % 10))
                .send()
        };
        // Polled once, so on its way or about to be, and dropped.
        for number in 0..5 {
            drop(tokio::time::timeout(Duration::ZERO, read(round + number)).await);
        }
        let node = with_timeout(read(round)).await.unwrap();
        assert_eq!(node.data, (round % 10).to_string());
    }
}

#[tokio::test]
async fn fs_c18_what_was_applied_of_a_pipeline_is_its_beginning() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
    const LONG: usize = 8;
    let mut lengths = Vec::new();
    for round in 0..2 * LONG {
        let parent = format!("/p{round}");
        fixture.direct.create(&parent, "").await.unwrap();
        let reach = if round % 2 == 0 {
            RequestFate::Withheld
        } else {
            RequestFate::Delivered
        };
        fixture
            .proxy
            .disconnect_at_request(OpCode::CREATE2, 1 + round / 2, reach);
        let creates: Vec<_> = (0..LONG)
            .map(|number| {
                let (client, path) = (fixture.client.clone(), format!("{parent}/{number}"));
                // In the order of the first poll, which on one thread is the order of the spawns.
                tokio::spawn(async move { client.create(path, "").send().await })
            })
            .collect();
        let mut results = Vec::new();
        for create in creates {
            results.push(with_timeout(create).await.unwrap());
        }
        fixture.proxy.heal();
        wait_connected(&fixture.client).await;
        // What the server still had of the old connection is done by now; an answer ends the waits between attempts.
        fixture.client.sync("/").await.unwrap();
        fixture.direct.sync("/").await.unwrap();
        let mut names = fixture.direct.get_children(&parent).await.unwrap().names;
        names.sort();
        let beginning: Vec<_> = (0..names.len()).map(|number| number.to_string()).collect();
        assert_eq!(names, beginning, "round {round}");
        for (number, result) in results.iter().enumerate() {
            let done = number < names.len();
            match result {
                Ok(_) => assert!(done, "round {round}: {number} is claimed"),
                Err(error) if error.outcome() == Outcome::NotDone => {
                    assert!(!done, "round {round}: {number}: {error}");
                }
                Err(error) => assert!(
                    matches!(error.kind(), ErrorKind::ConnectionLost),
                    "round {round}: {number}: {error}"
                ),
            }
        }
        lengths.push(names.len());
    }
    assert!(
        lengths.iter().any(|length| (1..LONG).contains(length)),
        "{lengths:?}"
    );
}

#[tokio::test]
async fn fs_k3_an_answer_that_was_long_on_its_way_is_trusted_for_less() {
    let timeout = Duration::from_secs(8);
    let fixture = SessionFixture::start(timeout).await;
    let slow = Duration::from_secs(3);
    fixture.client.exists("/").await.unwrap();
    fixture.proxy.delay(Direction::ToClient, slow);
    let asked = tokio::time::Instant::now();
    fixture.client.get_data("/a").await.unwrap();
    let (took, trusted) = (asked.elapsed(), fixture.client.healthy_for());
    assert!(took >= slow);
    // From the request on, not from its answer on; a ping in between may count from its own time.
    assert!(trusted <= timeout - slow, "{trusted:?} after {took:?}");
}

/// How the network fails for a second.
#[derive(Clone, Copy, Debug)]
enum Interruption {
    /// Each connection is reset, and each new one is closed at once.
    Resets,
    /// Packets are swallowed, and sent again by TCP when the network is back.
    Silence,
    /// Packets are swallowed, and the network has forgotten the connections when it is back.
    Forgotten,
}

/// What users get who set no option: all reads wait and succeed, whether they were on their way or came meanwhile.
#[tokio::test]
async fn fs_c1_a_client_with_its_defaults_reads_through_an_interruption() {
    const READS: usize = 100;
    for interruption in [
        Interruption::Resets,
        Interruption::Silence,
        Interruption::Forgotten,
    ] {
        // A silent connection is left after two thirds of it.
        let fixture = SessionFixture::start(Duration::from_secs(4)).await;
        let read = || {
            let client = fixture.client.clone();
            tokio::spawn(async move { client.get_data("/a").await })
        };
        // Half of them are on the wire when it happens.
        fixture.proxy.stall(Direction::ToClient, true);
        let mut reads: Vec<_> = (0..READS / 2).map(|_| read()).collect();
        eventually("the reads are sent", WAIT_TIMEOUT, || async {
            let requests = fixture.proxy.requests();
            let sent = requests.iter().filter(|op| **op == OpCode::GET_DATA);
            (sent.count() == READS / 2).then_some(())
        })
        .await;
        match interruption {
            Interruption::Resets => {
                fixture.proxy.refuse(true);
                fixture.proxy.reset_all();
            }
            Interruption::Silence => fixture.proxy.stall(Direction::ToServer, true),
            Interruption::Forgotten => {
                fixture.proxy.stall_open_connections();
                fixture.proxy.stall(Direction::ToServer, true);
            }
        }
        reads.extend((0..READS / 2).map(|_| read()));
        let write = fixture.client.create("/once", "").send();
        let back = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            fixture.proxy.heal();
        };
        let (written, ()) = tokio::join!(with_timeout(write), back);
        for read in reads {
            let node = with_timeout(read).await.unwrap();
            let node = node.unwrap_or_else(|error| panic!("{interruption:?}: {error}"));
            assert_eq!(node.data, "0");
        }
        // Nobody knows of a write that was on its way; one that was not sent waits as the reads do.
        match written {
            Ok(_) => {}
            Err(error) => assert_eq!(
                error.outcome(),
                Outcome::Unknown,
                "{interruption:?}: {error}"
            ),
        }
    }
}
