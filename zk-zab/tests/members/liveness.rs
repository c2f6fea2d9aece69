//! Tests of the rules that tell slow members from failed ones, and that end failed elections.
//!
//! `initLimit` is 20 seconds and `syncLimit` is 10.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use zk_proto::Zxid;
use zk_proto::quorum::{LearnerInfo, PacketKind, PeerState, QuorumMessage, QuorumPacket, ServerId};
use zk_zab::{EndReason, QuorumConnId, Role, Timeouts};

use crate::harness::{Harness, TIMEOUTS, proposal, recovered, txn, zxid};
use crate::leader_rules::{join, leader, propose};
use crate::learner_rules::{ZK_ZAB_EXTENSION, follower};

fn heartbeat(has_progress: bool) -> QuorumMessage {
    QuorumMessage::Other(QuorumPacket {
        kind: PacketKind(0x7a6b),
        zxid: Zxid(has_progress.into()),
        data: None,
        authinfo: None,
    })
}

fn pong() -> QuorumMessage {
    QuorumMessage::Pong(zxid(1, 3), Vec::new())
}

/// Calls `each_second` for up to a minute. Returns the second in which the member closes a
/// connection, if it does.
fn seconds_until_close(
    harness: &mut Harness,
    mut each_second: impl FnMut(&mut Harness),
) -> Option<u64> {
    (1..=60).find(|_| {
        each_second(harness);
        harness
            .run_ms(1000)
            .iter()
            .any(|line| line == "closes connection")
    })
}

/// Returns a leader with two serving followers. The second runs `zk-zab`.
fn leader_of_two() -> (Harness, [QuorumConnId; 2]) {
    let mut harness = leader();
    let (second, _) = join(&mut harness, 3, (1, 3), Some(1));
    harness.ack(second, 2, 0);
    let conns = [harness.conn_id, second];
    (harness, conns)
}

/// Like [`seconds_until_close`], for a follower whose only other peer has lost the leader.
fn seconds_until_close_with_quorum(harness: &mut Harness) -> Option<u64> {
    (1..=60).find(|_| {
        harness.run_ms(1000);
        harness.notify(1, PeerState::Looking, 1, 1);
        harness.end_reason.is_some()
    })
}

#[test]
fn b7_follower_leaves_silent_leader_early_only_if_quorum_has_lost_it() {
    let (looking, following) = (PeerState::Looking, PeerState::Following);
    for (state, vote, leader_replies, expected) in [
        (following, 3, false, 10),
        (following, 1, false, 2),
        (looking, 1, false, 2),
        (looking, 1, true, 10),
    ] {
        let mut harness = follower(ZK_ZAB_EXTENSION);
        let left = (1..=60).find(|_| {
            harness.run_ms(1000);
            harness.notify(1, state, vote, 0);
            if leader_replies {
                harness.notify(3, PeerState::Leading, 3, 0);
            }
            harness.end_reason.is_some()
        });
        assert_eq!(left, Some(expected), "{state:?} {vote} {leader_replies}");
    }
}

#[test]
fn b7_leader_steps_down_early_only_if_quorum_is_silent() {
    for (sends_pongs, replies_to_probes, expected) in
        [(true, false, 11), (false, true, 11), (false, false, 2)]
    {
        let mut harness = Harness::leader(recovered(1..4));
        let conns = [1, 3].map(|sid| {
            let (conn_id, _) = harness.connect_learner(sid, 1, b"zk-zab 1");
            harness.ack_epoch(conn_id, zxid(1, 3), Some(1));
            harness.ack(conn_id, 2, 0);
            conn_id
        });
        let closed = seconds_until_close(&mut harness, |harness| {
            if sends_pongs {
                harness.recv_on(conns[0], pong());
            }
            if replies_to_probes {
                harness.notify(1, PeerState::Following, 2, 0);
            }
        });
        assert_eq!(closed, Some(expected));
    }
}

#[test]
fn b7_peer_timeout_is_suspended_while_pauses_are_expected() {
    let mut harness = follower(ZK_ZAB_EXTENSION);
    harness.member.expect_pauses(harness.now);
    assert_eq!(seconds_until_close_with_quorum(&mut harness), Some(10));
}

#[test]
fn b7_partial_packet_keeps_connection_open() {
    let mut harness = follower(ZK_ZAB_EXTENSION);
    let closed = seconds_until_close(&mut harness, |harness| {
        harness
            .member
            .on_partial_packet(harness.now, harness.conn_id);
    });
    assert_eq!(closed, None);
    assert!(harness.heartbeats.contains(&heartbeat(true)));

    let (mut harness, [first, second]) = leader_of_two();
    let closed = seconds_until_close(&mut harness, |harness| {
        harness.recv_on(first, pong());
        harness.member.on_partial_packet(harness.now, second);
    });
    assert_eq!(closed, None);
}

#[test]
fn b7_leader_that_hangs_in_the_middle_of_a_packet_is_silent() {
    for parts in [1, 2, 100] {
        let mut harness = follower(ZK_ZAB_EXTENSION);
        for _ in 0..parts {
            let conn_id = harness.conn_id;
            harness.member.on_partial_packet(harness.now, conn_id);
        }
        assert_eq!(seconds_until_close_with_quorum(&mut harness), Some(2));
    }
}

#[test]
fn w5_member_with_hung_disk_reports_its_history_to_empty_peers() {
    let mut harness = follower(ZK_ZAB_EXTENSION);
    harness.disk_is_slow = true;
    harness.recv(proposal(2, 1));
    harness.member.on_disconnect(harness.now, harness.conn_id);
    harness.run_ms(1000);
    harness.notifications.clear();
    let from_empty_peer = zk_proto::quorum::Notification {
        state: PeerState::Looking,
        round: 1,
        extension: Bytes::from_static(b"zk-zab 1 epoch=0 zxid=0 lost"),
        ..Default::default()
    };
    // The peers reply to the report, which must not start an endless exchange.
    for _ in 0..3 {
        (harness.member).on_notification(harness.now, ServerId(1), &from_empty_peer);
    }
    harness.drain_outputs();
    assert_eq!(harness.notifications.len(), 2);
    for report in &harness.notifications {
        assert_eq!((report.round, report.vote.zxid.0), (0, -1));
        assert!(report.extension.ends_with(b"zxid=100000003"));
    }
}

#[test]
fn b7_heartbeats_without_progress_keep_connection_open_only_for_sync_limit() {
    let mut harness = follower(ZK_ZAB_EXTENSION);
    let closed = seconds_until_close(&mut harness, |harness| drop(harness.recv(heartbeat(false))));
    assert_eq!(closed, Some(10));

    let (mut harness, [first, second]) = leader_of_two();
    let closed = seconds_until_close(&mut harness, |harness| {
        harness.recv_on(first, pong());
        harness.recv_on(second, heartbeat(false));
    });
    assert_eq!(closed, Some(11));
}

#[test]
fn b7_apache_members_receive_no_heartbeats() {
    for mut harness in [leader(), follower(Bytes::new())] {
        harness.run_ms(5000);
        assert_eq!(harness.heartbeats, []);
    }
}

#[test]
fn b7_peer_timeout_is_configurable_up_to_sync_limit() {
    for (peer_timeout, expected) in [(3, 3), (30, 10)] {
        let timeouts = Timeouts {
            peer_timeout: Some(Duration::from_secs(peer_timeout)),
            ..TIMEOUTS
        };
        let mut harness = Harness::looking_with(recovered(1..4), timeouts);
        harness.elect(3);
        harness.recv(heartbeat(true));
        assert_eq!(seconds_until_close(&mut harness, |_| {}), Some(expected));
    }
}

#[test]
fn b8_follower_that_reports_progress_is_not_disconnected() {
    let (mut harness, [first, second]) = leader_of_two();
    propose(&mut harness, 1);
    harness.ack(first, 2, 1);
    let closed = seconds_until_close(&mut harness, |harness| {
        harness.recv_on(first, pong());
        harness.recv_on(second, heartbeat(true));
    });
    assert_eq!(closed, None);
}

#[test]
fn b8_b11_follower_with_hung_disk_reports_no_progress_and_stops_serving() {
    let mut harness = follower(ZK_ZAB_EXTENSION);
    harness.disk_is_slow = true;
    let mut counter = 0;
    let closed = seconds_until_close(&mut harness, |harness| {
        counter += 1;
        harness.recv(proposal(2, counter));
    });
    assert_eq!(closed, Some(20));
    assert!(!harness.heartbeats[1..].contains(&heartbeat(true)));
}

#[test]
fn b8_b11_uniformly_slow_disks_get_init_limit() {
    let (mut harness, conns) = leader_of_two();
    harness.disk_is_slow = true;
    propose(&mut harness, 1);
    let closed = seconds_until_close(&mut harness, |harness| {
        for conn_id in conns {
            harness.recv_on(conn_id, pong());
        }
    });
    assert_eq!(closed, Some(21));
}

#[test]
fn b10_stalled_member_gets_one_grace_period() {
    for mut harness in [leader(), follower(ZK_ZAB_EXTENSION)] {
        harness.advance_ms(60_000);
        assert_ne!(harness.member.role(), Role::Looking);
        harness.advance_ms(60_000);
        assert_eq!(harness.member.role(), Role::Looking);
    }
}

#[test]
fn b11_w5_leader_with_hung_disk_steps_down_and_stays_silent() {
    let (mut harness, conns) = leader_of_two();
    harness.disk_is_slow = true;
    propose(&mut harness, 1);
    let closed = seconds_until_close(&mut harness, |harness| {
        for conn_id in conns {
            harness.ack(conn_id, 2, 1);
        }
    });
    assert_eq!(closed, Some(11));
    assert_matches!(harness.end_reason, Some(EndReason::DiskStalled { .. }));
    harness.notifications.clear();
    harness.notify(1, PeerState::Looking, 1, 1);
    harness.run_ms(60_000);
    assert_eq!(harness.notifications, []);
    harness.complete_writes();
    assert_eq!(harness.notifications[0].state, PeerState::Looking);
}

#[test]
fn p10_leader_waits_for_learner_only_while_it_makes_progress() {
    for (has_progress, expected) in [(true, None), (false, Some(21))] {
        let mut harness = Harness::leader(recovered(1..4));
        harness.conn_id = join(&mut harness, 1, (1, 3), Some(1)).0;
        let closed = seconds_until_close(&mut harness, |harness| {
            harness.recv(heartbeat(has_progress));
        });
        assert_eq!(closed, expected);
    }
}

#[test]
fn p10_learner_waits_for_apache_leader_while_packets_arrive_or_writes_complete() {
    let mut harness = Harness::follower(recovered(1..4));
    harness.disk_is_slow = true;
    harness.recv(QuorumMessage::LeaderInfo(
        zxid(2, 0),
        LearnerInfo::PROTOCOL,
        Bytes::new(),
    ));
    assert!(harness.run_ms(15_000).is_empty());
    harness.complete_writes();
    assert!(harness.run_ms(15_000).is_empty());
    harness.recv(QuorumMessage::Diff(zxid(1, 3)));
    assert_eq!(seconds_until_close(&mut harness, |_| {}), Some(20));
}

#[test]
fn p11_leader_steps_down_if_no_quorum_connects() {
    let mut harness = Harness::leader(recovered(1..4));
    harness.run_ms(900);
    assert_eq!(harness.end_reason, None);
    harness.run_ms(300);
    assert_matches!(
        harness.end_reason,
        Some(EndReason::NoQuorumConnected { .. })
    );
}

#[test]
fn p11_leader_backs_off_when_it_repeatedly_gathers_no_quorum() {
    let mut harness = Harness::looking(recovered(1..4));
    let mut waits_ms = Vec::new();
    for _ in 0..6 {
        harness.elect(2);
        while harness.end_reason.is_none() {
            harness.run_ms(100);
        }
        match harness.end_reason.take() {
            Some(EndReason::NoQuorumConnected { timeout }) => waits_ms.push(timeout.as_millis()),
            other => panic!("unexpected reason {other:?}"),
        }
    }
    assert_eq!(waits_ms, [1200, 1200, 1200, 1200, 2400, 4800]);
}

#[test]
fn p11_learner_waits_for_leaderinfo_only_while_leader_replies_to_probes() {
    for (state, expected) in [(PeerState::Leading, 20), (PeerState::Looking, 1)] {
        let mut harness = Harness::follower(recovered(1..4));
        harness.run_ms(300);
        let probe = harness.notifications.pop().unwrap();
        assert_eq!((probe.round, probe.vote.zxid), (0, zxid(1, 3)));
        let closed = seconds_until_close(&mut harness, |harness| {
            harness.notify(3, state, 3, 0);
        });
        assert_eq!(closed, Some(expected));
    }
}

#[test]
fn p12_leader_yields_to_looking_voter_after_max_epoch_wait() {
    for max_epoch_wait in [None, Some(Duration::from_millis(500))] {
        let timeouts = Timeouts {
            max_epoch_wait,
            ..TIMEOUTS
        };
        let mut harness = Harness::looking_with(recovered(1..4), timeouts);
        harness.elect(2);
        harness.notify(1, PeerState::Looking, 1, 1);
        harness.run_ms(600);
        assert_eq!(harness.end_reason, None);
        harness.notify(1, PeerState::Looking, 1, 1);
        let expected = max_epoch_wait.map(|_| EndReason::MaxEpochWaitExceeded);
        assert_eq!(harness.end_reason, expected);
    }
}

/// Elects the member, and returns its follower's connection and the milliseconds until LEADERINFO.
fn start_term(harness: &mut Harness) -> (QuorumConnId, u64) {
    harness.elect(2);
    let (conn_id, mut outputs) = harness.connect_learner(1, 1, b"");
    let mut millis = 0;
    while !outputs.iter().any(|line| line.starts_with("LEADERINFO")) {
        assert!(millis < 60_000, "the leader proposes no epoch");
        outputs = harness.run_ms(100);
        millis += 100;
    }
    (conn_id, millis)
}

/// Drops the only follower's connection, and waits until the leader has stepped down.
fn end_term(harness: &mut Harness, conn_id: QuorumConnId) {
    harness.member.on_disconnect(harness.now, conn_id);
    harness.run_ms(2000);
    assert!(harness.member.is_electing());
}

/// Syncs the follower, after which the leader sends UPTODATE and a PING.
fn sync_follower(harness: &mut Harness, conn_id: QuorumConnId, epoch: u32) {
    harness.ack_epoch(conn_id, zxid(1, 3), Some(1));
    harness.ack(conn_id, epoch, 0);
    harness.advance_ms(0);
    assert_matches!(harness.member.role(), Role::Leading(_));
}

#[test]
fn p13_leader_waits_after_three_failed_terms_until_one_serves() {
    // The connection drops either after LEADERINFO, or just after UPTODATE.
    for is_synced in [false, true] {
        let mut harness = Harness::looking(recovered(1..4));
        let mut waits = Vec::new();
        for epoch in 2..9 {
            let (conn_id, millis) = start_term(&mut harness);
            waits.push(millis);
            let serves = epoch == 6;
            if is_synced || serves {
                sync_follower(&mut harness, conn_id, epoch);
                harness.recv_on(conn_id, pong());
            }
            if serves {
                harness.run_ms(1000);
            }
            end_term(&mut harness, conn_id);
        }
        assert_eq!(waits, [0, 0, 0, 3000, 3000, 0, 0], "{is_synced}");
    }
}

#[test]
fn p13_short_term_that_commits_a_transaction_has_not_failed() {
    let mut harness = Harness::looking(recovered(1..4));
    for epoch in 2..9 {
        let (conn_id, millis) = start_term(&mut harness);
        assert_eq!(millis, 0, "epoch {epoch}");
        sync_follower(&mut harness, conn_id, epoch);
        assert!(harness.member.propose(txn(epoch, 1)));
        harness.drain_outputs();
        harness.ack(conn_id, epoch, 1);
        end_term(&mut harness, conn_id);
    }
}

#[test]
fn p13_wait_ends_before_learners_reach_init_limit() {
    let timeouts = Timeouts::new(Duration::from_millis(200), 10, 5);
    let mut harness = Harness::looking_with(recovered(1..4), timeouts);
    for _ in 0..3 {
        let (conn_id, _) = start_term(&mut harness);
        end_term(&mut harness, conn_id);
    }
    assert_eq!(start_term(&mut harness).1, 1000);
}

#[test]
fn e17_election_is_abandoned_once_its_voters_or_its_winner_move_on() {
    let mut harness = Harness::leader(recovered(1..4));
    harness.notify(3, PeerState::Looking, 3, 0);
    assert_eq!(harness.end_reason, None);
    harness.notify(1, PeerState::Following, 3, 0);
    assert_eq!(harness.end_reason, Some(EndReason::VotersMovedOn));

    let mut harness = Harness::follower(recovered(1..4));
    harness.notify(3, PeerState::Following, 1, 0);
    let leader = ServerId(3);
    assert_eq!(
        harness.end_reason,
        Some(EndReason::LeaderMovedOn { leader })
    );
}

#[test]
fn e18_candidate_that_failed_to_lead_is_avoided_for_a_limited_time() {
    let vote_after = |is_other_connected, wait_ms: u64| {
        let mut harness = Harness::follower(recovered(1..4));
        harness
            .member
            .on_peer_connectivity(harness.now, ServerId(1), is_other_connected);
        harness.run_ms(1200 + wait_ms);
        harness.notify(3, PeerState::Looking, 3, 5);
        harness.notifications.pop().unwrap().vote.leader.0
    };
    assert_eq!(vote_after(true, 2300), 2);
    assert_eq!(vote_after(true, 2400), 3);
    assert_eq!(
        vote_after(false, 0),
        3,
        "there is no quorum without the candidate"
    );
}
