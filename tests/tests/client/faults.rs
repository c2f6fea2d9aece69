//! Tests for the session failure scenarios (fs C1 to C20) that require a real server.
//!
//! Each test checks what the client reports after the fault.

use std::assert_matches;
use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{blocking, with_timeout};
use tests::server::{Kind, TestServer};
use tests::session_fixture::{
    SessionFixture, retrying, subscribe_state, wait_connected, wait_for_change,
};
use zk_client::__private::{ClientExt as _, protected};
use zk_client::{CreateMode, ErrorKind, EventKind, OpCode, Outcome, SessionState};

use crate::support::{poll_once, until};

#[tokio::test]
async fn fs_c2_protected_create_does_not_duplicate_node_if_reply_is_lost() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
    let (client, proxy, direct) = (retrying(&fixture.client), &fixture.proxy, &fixture.direct);
    let create = || {
        client
            .create("/a/n-", "")
            .mode(CreateMode::EphemeralSequential)
    };
    let assert_sent_and_applied = async |count| {
        assert_eq!(direct.get_children("/a").await.unwrap().names.len(), count);
        assert_eq!(proxy.request_count(OpCode::CREATE2), count);
    };
    for (number, then_disconnect) in [true, false].into_iter().enumerate() {
        proxy.drop_next_reply(OpCode::CREATE2, then_disconnect);
        // If the connection stays open, the client detects the missing reply when the next reply
        // arrives.
        let (created, _) = tokio::join!(create().protected(), client.exists("/"));
        let created = created.unwrap();
        assert_sent_and_applied(number + 1).await;
        assert_eq!(
            direct.exists(&created.path).await.unwrap(),
            Some(created.stat)
        );
        assert_eq!(created.stat.ephemeral_owner, client.session_id());
        // The protection prefix must be added only once (CURATOR-190).
        let name = protected::normalize(created.path.name().unwrap());
        assert_eq!(name, format!("n-{number:010}"));
    }
    // An unprotected create reports an unknown outcome.
    proxy.drop_next_reply(OpCode::CREATE2, true);
    let error = create().await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    assert!(!error.is_transient());
    assert_sent_and_applied(3).await;
}

#[tokio::test]
async fn fs_c4_session_survives_rejection_by_lagging_server() {
    let server = TestServer::real(Options::default()).await;
    let fixture = SessionFixture::on(server, Duration::from_secs(20)).await;
    let (client, proxy) = (&fixture.client, &fixture.proxy);
    // The lagging server must be standalone. A fresh ensemble may need two elections, and its zxid
    // would then be higher than the client's.
    let kind = match Kind::from_env() {
        Kind::Ensemble | Kind::Leader | Kind::Follower | Kind::Secure => Kind::Embedded,
        standalone => standalone,
    };
    let lagging = blocking(move || TestServer::of_kind(kind, Options::default())).await;
    // Advance the client's zxid so that the fresh server looks like a lagging follower.
    for number in 0..50 {
        client.set_data("/a", number.to_string()).await.unwrap();
    }
    let session = client.session_id();
    let mut events = subscribe_state(client).await;
    proxy.set_upstream(lagging.addr());
    let before = proxy.accepted();
    proxy.disconnect_all();
    // The lagging server rejects each connection attempt by closing the socket.
    until("three attempts fail", || proxy.accepted() >= before + 3).await;
    assert_eq!(client.state(), SessionState::Suspended { session });
    proxy.set_upstream(fixture.server.addr());
    wait_connected(client).await;
    assert_eq!(client.session_id(), session);
    let first = events.next().await;
    assert_eq!(first, Some(SessionState::Suspended { session }));
    assert!(events.next().await.unwrap().is_connected());
    client.get_data("/a").await.unwrap();
}

#[tokio::test]
async fn fs_c7_client_uses_negotiated_session_timeout() {
    let options = Options::default().set("maxSessionTimeout", "2000");
    let server = TestServer::start(options).await;
    let fixture = SessionFixture::on(server, Duration::from_secs(60)).await;
    assert_eq!(fixture.client.session_timeout(), Duration::from_secs(2));
    let healthy_for = fixture.client.healthy_for();
    assert!(
        healthy_for <= Duration::from_secs(2) * 2 / 3,
        "{healthy_for:?}"
    );
    // The read timeout must derive from the negotiated 2 s, not the requested 60 s.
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
async fn fs_c9_watch_is_registered_at_most_once_if_reply_is_lost() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
    let (client, proxy) = (&fixture.client, &fixture.proxy);
    // The server registers the watch, but discards it because the connection closes before the
    // reply is delivered.
    proxy.drop_next_reply(OpCode::GET_DATA, true);
    let no_retries = client.without_retries();
    let error = no_retries.get_data("/a").watch().await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    wait_connected(client).await;
    let any_watch = zk_client::WatcherType::Any;
    assert!(!client.check_watches("/a", any_watch).await.unwrap());
    // A retried request registers one watch, which fires once.
    proxy.drop_next_reply(OpCode::GET_DATA, true);
    let (_, watch) = retrying(client).get_data("/a").watch().await.unwrap();
    fixture.direct.set_data("/a", "1").await.unwrap();
    assert_eq!(with_timeout(watch).await.kind, EventKind::DataChanged);
    // The failed attempts must not leave behind a stale event that would trigger a new watch.
    let (_, next) = client.get_data("/a").watch().await.unwrap();
    client.sync("/a").await.unwrap();
    assert_eq!(poll_once(next), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn fs_c10_watch_event_arrives_before_change_is_visible() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
    let client = &fixture.client;
    let mut recursive = client.watch("/b").recursive().await.unwrap();
    client.create("/b", "").await.unwrap();
    assert_eq!(
        with_timeout(recursive.next()).await.unwrap().kind,
        EventKind::Created
    );
    for round in 1..=testkit::scaled(50, 200) {
        let (_, changed) = client.get_data("/a").watch().await.unwrap();
        // For another client's write, the event must arrive before any read returns the new data.
        let (direct, value) = (fixture.direct.clone(), round.to_string());
        let writing = tokio::spawn(async move { direct.set_data("/a", value).await.unwrap() });
        while client.get_data("/a").await.unwrap().data != round.to_string() {}
        let event = poll_once(changed).map(|event| event.kind);
        assert_eq!(event, Some(EventKind::DataChanged), "round {round}");
        writing.await.unwrap();
        // For the client's own write, the event must arrive before the reply.
        client.set_data("/b", round.to_string()).await.unwrap();
        assert!(
            poll_once(recursive.next()).flatten().is_some(),
            "round {round}"
        );
        let (_, changed) = client.get_data("/a").watch().await.unwrap();
        client.set_data("/a", "").await.unwrap();
        let event = poll_once(changed).map(|event| event.kind);
        assert_eq!(event, Some(EventKind::DataChanged), "round {round}");
    }
}

#[tokio::test]
async fn fs_c11_replies_still_match_requests_after_cancellation() {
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
        // Poll each request once, so that it is queued or in flight, and then drop it.
        for number in 0..5 {
            drop(tokio::time::timeout(Duration::ZERO, read(round + number)).await);
        }
        let node = with_timeout(read(round)).await.unwrap();
        assert_eq!(node.data, (round % 10).to_string());
    }
}

#[tokio::test]
async fn fs_c18_pipelined_writes_are_applied_without_gaps_if_connection_drops() {
    let fixture = SessionFixture::start(Duration::from_secs(10)).await;
    let (client, proxy, direct) = (&fixture.client, &fixture.proxy, &fixture.direct);
    const PIPELINE_LEN: usize = 8;
    let mut lengths = Vec::new();
    for round in 0..2 * PIPELINE_LEN {
        let parent = format!("/p{round}");
        direct.create(&parent, "").await.unwrap();
        let fate = [RequestFate::Withheld, RequestFate::Delivered][round % 2];
        proxy.disconnect_at_request(OpCode::CREATE2, 1 + round / 2, fate);
        let creates: Vec<_> = (0..PIPELINE_LEN)
            .map(|number| {
                let (client, path) = (client.clone(), format!("{parent}/{number}"));
                // Requests are sent in the order in which they are first polled. On a single
                // thread, that is the order in which the tasks are spawned.
                tokio::spawn(async move { client.create(path, "").send().await })
            })
            .collect();
        let mut results = Vec::new();
        for create in creates {
            results.push(with_timeout(create).await.unwrap());
        }
        proxy.heal();
        wait_connected(client).await;
        // Once this sync returns, the server has processed all requests from the old connection.
        // The reply also resets the reconnect backoff.
        client.sync("/").await.unwrap();
        direct.sync("/").await.unwrap();
        let mut names = direct.get_children(&parent).await.unwrap().names;
        names.sort();
        let prefix: Vec<_> = (0..names.len()).map(|number| number.to_string()).collect();
        assert_eq!(names, prefix, "round {round}");
        for (number, result) in results.iter().enumerate() {
            let was_applied = number < names.len();
            match result {
                Ok(_) => assert!(
                    was_applied,
                    "round {round}: create {number} succeeded but was not applied"
                ),
                Err(error) if error.outcome() == Outcome::NotDone => {
                    assert!(!was_applied, "round {round}: {number}: {error}");
                }
                Err(error) => assert_matches!(
                    error.kind(),
                    ErrorKind::ConnectionLost,
                    "round {round}: {number}: {error}"
                ),
            }
        }
        lengths.push(names.len());
    }
    assert!(
        lengths
            .iter()
            .any(|length| (1..PIPELINE_LEN).contains(length)),
        "{lengths:?}"
    );
}

#[tokio::test]
async fn fs_k3_delayed_reply_reduces_remaining_session_time() {
    let timeout = Duration::from_secs(8);
    let fixture = SessionFixture::start(timeout).await;
    let delay = Duration::from_secs(3);
    fixture.client.exists("/").await.unwrap();
    fixture.proxy.delay(Direction::ToClient, delay);
    let sent_at = tokio::time::Instant::now();
    fixture.client.get_data("/a").await.unwrap();
    let (elapsed, healthy_for) = (sent_at.elapsed(), fixture.client.healthy_for());
    assert!(elapsed >= delay);
    // `healthy_for` is measured from when the request was sent, not from when its reply arrived. If
    // a ping completed in the meantime, it may be measured from when that ping was sent.
    assert!(
        healthy_for <= timeout - delay,
        "{healthy_for:?} after {elapsed:?}"
    );
}

/// The kind of network failure to simulate during a one-second outage.
#[derive(Clone, Copy, Debug)]
enum Interruption {
    /// Open connections are reset, and new ones are closed immediately.
    Resets,
    /// Packets are dropped, and TCP retransmits them when the network recovers.
    Stall,
    /// Packets are dropped, and existing connections stay dead after the network recovers.
    HalfOpen,
}

/// Reads must succeed whether they were already in flight when the outage began or were issued
/// during it.
#[tokio::test]
async fn fs_c1_reads_succeed_after_network_outage_with_default_settings() {
    const READS: usize = 100;
    for interruption in [
        Interruption::Resets,
        Interruption::Stall,
        Interruption::HalfOpen,
    ] {
        // The client abandons a stalled connection after two thirds of the session timeout.
        let fixture = SessionFixture::start(Duration::from_secs(4)).await;
        let (client, proxy) = (&fixture.client, &fixture.proxy);
        let read = || {
            let client = client.clone();
            tokio::spawn(async move { client.get_data("/a").await })
        };
        // Half of the reads are in flight when the outage starts.
        proxy.stall(Direction::ToClient, true);
        let mut reads: Vec<_> = (0..READS / 2).map(|_| read()).collect();
        let sent = || proxy.request_count(OpCode::GET_DATA);
        until("the reads are sent", || sent() == READS / 2).await;
        match interruption {
            Interruption::Resets => {
                proxy.refuse(true);
                proxy.reset_all();
            }
            Interruption::Stall => proxy.stall(Direction::ToServer, true),
            Interruption::HalfOpen => {
                proxy.stall_open_connections();
                proxy.stall(Direction::ToServer, true);
            }
        }
        reads.extend((0..READS / 2).map(|_| read()));
        let write = client.create("/once", "").send();
        let heal = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            proxy.heal();
        };
        let (written, ()) = tokio::join!(with_timeout(write), heal);
        for read in reads {
            let node = with_timeout(read).await.unwrap();
            let node = node.unwrap_or_else(|error| panic!("{interruption:?}: {error}"));
            assert_eq!(node.data, "0");
        }
        // If the write was in flight, its outcome is unknown. If it had not been sent yet, it waits
        // for the network to recover and then succeeds.
        if let Err(error) = written {
            let outcome = error.outcome();
            assert_eq!(outcome, Outcome::Unknown, "{interruption:?}: {error}");
        }
    }
}
