//! Tests for request ordering when a session moves from one ensemble member to another.

use system::fencing;
use system::mixed::Kind::{Ours, Process};
use system::mixed::MixedEnsemble;
use testkit::raw::{self, RawConnection};
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use zk_client::Client;
use zk_proto::session::Request;
use zk_proto::{ErrorCode, OpCode};

use crate::support::start_ensemble;

#[tokio::test]
async fn delayed_write_does_not_commit_after_leader_change() {
    let mut ensemble = MixedEnsemble::start(None, &[Ours; 3], 0).await;
    fencing::delayed_write_after_leader_change(&mut ensemble).await;
}

#[tokio::test]
async fn in_flight_write_does_not_commit_after_client_has_reconnected() {
    let ensemble = MixedEnsemble::start(None, &[Ours; 3], 0).await;
    for to in 0..2 {
        fencing::reconnect_with_write_in_flight(&ensemble, to).await;
    }
}

#[tokio::test]
async fn pipelined_write_on_abandoned_connection_does_not_commit() {
    let ensemble = MixedEnsemble::start(None, &[Ours; 3], 0).await;
    for to in 0..3 {
        fencing::delayed_handshake_with_pipelined_write(&ensemble, to).await;
        fencing::delayed_handshake_after_newer_read(&ensemble, to).await;
    }
}

#[tokio::test]
async fn pipelined_write_on_closed_connection_does_not_commit_after_a_newer_read() {
    // The larger write does not fit in the server's first read.
    for size in [3, 20_000] {
        let ensemble = MixedEnsemble::start(None, &[Ours; 3], 0).await;
        fencing::delayed_handshake_on_closed_connection(&ensemble, size).await;
    }
}

#[tokio::test]
async fn write_after_the_reply_to_a_pipelined_read_commits() {
    let ensemble = MixedEnsemble::start(None, &[Ours; 3], 0).await;
    fencing::write_after_pipelined_read(&ensemble).await;
}

#[tokio::test]
async fn pipelined_write_that_arrives_during_an_election_does_not_commit() {
    let mut ensemble = MixedEnsemble::start(None, &[Process; 3], 0).await;
    fencing::delayed_handshake_during_election(&mut ensemble).await;
}

#[tokio::test]
async fn pipelined_write_is_rejected_by_member_that_missed_session_move() {
    let mut ensemble = MixedEnsemble::start(None, &[Ours; 3], 0).await;
    fencing::delayed_handshake_after_snap_sync(&mut ensemble).await;
}

/// A client reconnects to another member while its original member is partitioned. The original
/// member is unaware of this, and still has the client's requests buffered when it rejoins. Those
/// requests must not commit.
#[tokio::test]
async fn requests_sent_to_partitioned_member_do_not_commit_after_session_moves() {
    let ensemble = start_ensemble(3).await;
    let leader = with_timeout(ensemble.wait_for_leader()).await;
    let (stale, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let addr = |member| ensemble.member(member).unwrap().addr().unwrap();
    let (first, second) = (addr(stale), addr(other));
    let (mut old, session) = blocking(move || RawConnection::session(first, 20_000).unwrap()).await;

    ensemble.partition(&[&[stale], &[leader, other]]);
    old.send(OpCode::CREATE, &raw::create("/stale", b"", 0))
        .unwrap();
    old.send(OpCode::CLOSE_SESSION, &Request::Empty).unwrap();
    let mut new = blocking(move || {
        let mut new = RawConnection::open(second).unwrap();
        let attached = new.attach(20_000, session.session_id, session.passwd.as_bytes());
        attached.unwrap().expect("the session is alive");
        new
    })
    .await;
    eventually("the member enters LOOKING", WAIT_TIMEOUT, async || {
        let reply = blocking(move || raw::four_letter(first, "srvr").unwrap()).await;
        (!reply.contains("Mode: ")).then_some(())
    })
    .await;
    ensemble.heal();

    // Open a new session on the rejoined member. Its creation is ordered after any requests that
    // the member still forwards.
    let reader = Client::connect(first.to_string()).await.unwrap();
    assert!(reader.exists("/stale").await.unwrap().is_none());
    blocking(move || {
        old.expect_closed();
        assert_eq!(new.create("/current", b"", 0), ErrorCode::OK);
    })
    .await;
}
