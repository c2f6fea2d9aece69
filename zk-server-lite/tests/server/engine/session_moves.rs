//! Tests for sessions that move between connections, in an ensemble of three engines.

use std::assert_matches;

use zk_proto::quorum::QuorumMessage;
use zk_proto::session::Request;
use zk_proto::{ErrorCode, OpCode, Xid};
use zk_server_lite::engine::{CloseReason, Command, EngineConfig, PeerEvent, Work};

use super::busy_ensemble::{Ensemble, FOLLOWER, LEADER};
use super::support::config;
use crate::request::read;

const OTHER: usize = 1;

#[test]
fn idle_session_resumes_without_disk_writes() {
    for to in [FOLLOWER, OTHER, LEADER] {
        let mut ensemble = Ensemble::start(&config(), None);
        let old = ensemble.connect(FOLLOWER);
        let logged = ensemble.members[LEADER].log.len();
        ensemble.stalled_disks = vec![0, 1, 2];
        let mut new = ensemble.resume(to, &old).unwrap();
        ensemble.members[to].send(&mut new, OpCode::EXISTS, &read("/", false));
        assert_eq!(ensemble.replies(to, &mut new), [ErrorCode::OK]);
        assert_eq!(ensemble.members[LEADER].log.len(), logged);
    }
}

#[test]
fn resumed_session_gets_only_ping_replies_until_its_earlier_write_commits() {
    for to in [FOLLOWER, OTHER, LEADER] {
        let mut ensemble = Ensemble::start(&config(), None);
        let mut old = ensemble.connect(FOLLOWER);
        ensemble.stalled_disks = vec![0, 1, 2];
        ensemble.members[FOLLOWER].send_create(&mut old, "/old", 0);
        ensemble.settle();
        let mut new = ensemble.resume(to, &old).unwrap();
        ensemble.members[to].send(&mut new, OpCode::EXISTS, &read("/old", false));
        ensemble.members[to].send(&mut new, OpCode::PING, &Request::Empty);
        ensemble.settle();
        let replies = ensemble.members[to].replies(&mut new);
        assert_matches!(replies[..], [(ping, _)] if ping.xid == Xid::PING);

        ensemble.stalled_disks.clear();
        ensemble.settle();
        assert_eq!(ensemble.replies(to, &mut new), [ErrorCode::OK]);
    }
}

/// Such a write waits for two commits in a row, so on slow disks its client would otherwise time
/// out on every attempt.
#[test]
fn pings_do_not_wait_for_a_write_that_the_handshake_has_delayed() {
    for (is_pipelined, outcome) in [(false, ErrorCode::OK), (true, ErrorCode::CONNECTION_LOSS)] {
        let mut ensemble = Ensemble::start(&config(), None);
        let mut old = ensemble.connect(FOLLOWER);
        ensemble.stalled_disks = vec![0, 1, 2];
        ensemble.members[FOLLOWER].send_create(&mut old, "/old", 0);
        ensemble.settle();
        let mut new = ensemble.send_handshake(OTHER, Some(&old));
        if is_pipelined {
            ensemble.members[OTHER].engine.mark_pipelined(new.conn);
        }
        ensemble.settle();
        ensemble.members[OTHER].connect_response(&mut new).unwrap();
        ensemble.members[OTHER].send_create(&mut new, "/new", 0);
        ensemble.finish_stalled_writes();
        ensemble.members[OTHER].send(&mut new, OpCode::PING, &Request::Empty);
        ensemble.settle();
        let replies = ensemble.members[OTHER].replies(&mut new);
        assert_matches!(replies[..], [(ping, _)] if ping.xid == Xid::PING);
        ensemble.finish_stalled_writes();
        assert_eq!(ensemble.replies(OTHER, &mut new), [outcome]);
    }
}

#[test]
fn write_in_flight_to_leader_does_not_commit_after_session_moves() {
    for to in [FOLLOWER, OTHER, LEADER] {
        let mut ensemble = Ensemble::start(&config(), None);
        let mut old = ensemble.connect(FOLLOWER);
        let follower = &mut ensemble.members[FOLLOWER];
        follower.send_create(&mut old, "/old", 0);
        follower.take_writes();
        // On the same member, the handshake follows the write on one connection.
        let delayed = match to {
            FOLLOWER => Vec::new(),
            _ => std::mem::take(&mut follower.commands),
        };
        let mut new = ensemble.resume(to, &old).unwrap();
        assert_eq!(ensemble.create(to, &mut new, "/new", 0), ErrorCode::OK);
        let has_old = |it: &Ensemble| it.members[LEADER].engine.tree().find("/old").is_some();
        assert_eq!(has_old(&ensemble), to == FOLLOWER);

        ensemble.members[FOLLOWER].commands = delayed;
        ensemble.settle();
        assert_eq!(has_old(&ensemble), to == FOLLOWER);
        let reason = ensemble.members[FOLLOWER].close_reason(&old);
        assert_eq!(reason, Some(CloseReason::SessionMoved));
    }
}

/// An Apache leader handles REVALIDATE on arrival, ahead of the requests in its queue.
#[test]
fn delayed_write_does_not_commit_after_client_returns_to_same_member_under_apache_leader() {
    // Without the extensions, the follower cannot tell its leader from an Apache one.
    let mut ensemble = Ensemble::start(&config(), Some(FOLLOWER));
    let mut old = ensemble.connect(FOLLOWER);
    ensemble.members[FOLLOWER].send_create(&mut old, "/old", 0);
    ensemble.members[FOLLOWER].take_writes();
    let mut delayed = std::mem::take(&mut ensemble.members[FOLLOWER].commands);
    let mut new = ensemble.resume(OTHER, &old).unwrap();
    assert_eq!(ensemble.create(OTHER, &mut new, "/new", 0), ErrorCode::OK);

    let mut back = ensemble.send_handshake(FOLLOWER, Some(&old));
    let follower = &mut ensemble.members[FOLLOWER];
    follower.take_writes();
    delayed.append(&mut follower.commands);
    delayed.sort_by_key(|it| !matches!(it, Command::Send(_, QuorumMessage::Revalidate(_))));
    follower.commands = delayed;
    ensemble.settle();
    assert_eq!(ensemble.members[LEADER].engine.tree().find("/old"), None);
    ensemble.members[FOLLOWER].connect_response(&mut back);
    assert_eq!(
        ensemble.create(FOLLOWER, &mut back, "/back", 0),
        ErrorCode::OK
    );
}

#[test]
fn handshake_under_apache_leader_does_not_wait_for_writes_of_other_sessions() {
    let mut ensemble = Ensemble::start(&config(), Some(FOLLOWER));
    let (mut old, mut busy) = (ensemble.connect(FOLLOWER), ensemble.connect(FOLLOWER));
    ensemble.members[FOLLOWER].send_create(&mut old, "/old", 0);
    ensemble.members[FOLLOWER].engine.detach(old.conn);
    ensemble.settle();
    ensemble.stalled_disks = vec![0, 1, 2];
    ensemble.members[FOLLOWER].send_create(&mut busy, "/busy", 0);
    assert!(ensemble.resume(FOLLOWER, &old).is_some());
}

/// The new leader does not know that the session has moved.
#[test]
fn write_on_abandoned_connection_does_not_commit_after_leader_change() {
    let mut ensemble = Ensemble::start(&config(), None);
    let mut old = ensemble.connect(FOLLOWER);
    let mut new = ensemble.resume(OTHER, &old).unwrap();
    assert_eq!(ensemble.create(OTHER, &mut new, "/new", 0), ErrorCode::OK);
    ensemble.stop(LEADER);
    ensemble.wait_for_leader();
    ensemble.members[FOLLOWER].send_create(&mut old, "/old", 0);
    ensemble.settle();
    assert_eq!(ensemble.members[OTHER].engine.tree().find("/old"), None);
    let reason = ensemble.members[OTHER].close_reason(&new);
    assert_eq!(reason, Some(CloseReason::NoLeader));
    assert!(ensemble.resume(FOLLOWER, &new).is_some());
}

/// A member with a backlog could otherwise forward an old connection's write to the next leader.
#[test]
fn follower_stops_serving_ahead_of_its_backlog_of_commits() {
    let config = EngineConfig {
        work_limit: Work { items: 1, bytes: 1 },
        ..config()
    };
    let mut ensemble = Ensemble::start(&config, None);
    let (conn_id, last) = ensemble.build_backlog(FOLLOWER);
    let follower = &mut ensemble.members[FOLLOWER];
    follower.deliver(PeerEvent::QuorumDisconnected(conn_id));
    assert!(follower.engine.tree().last_zxid() < last);
    assert!(!follower.engine.is_serving());
}
