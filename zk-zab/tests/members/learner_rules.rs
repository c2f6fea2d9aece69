//! What a learner does, rule by rule. The test is its leader, member 3.

use bytes::Bytes;
use zk_proto::Zxid;
use zk_proto::quorum::{LearnerInfo, QuorumMessage as Says};
use zk_zab::{RecoveredState, Role};

use crate::harness::{Harness, TIMEOUTS, proposal, recovered, zxid};

const ZK_ZAB_EXTENSION: Bytes = Bytes::from_static(b"zk-zab 1");

fn leader_info(epoch: u32) -> Says {
    Says::LeaderInfo(zxid(epoch, 0), LearnerInfo::PROTOCOL, Bytes::new())
}

/// It has the transactions 1:1 to 1:3, and follows in epoch 2.
fn follower(leader_extension: Bytes) -> Harness {
    let mut harness = Harness::follower(recovered(1..4));
    harness.recv(Says::LeaderInfo(
        zxid(2, 0),
        LearnerInfo::PROTOCOL,
        leader_extension,
    ));
    harness.recv(Says::Diff(zxid(1, 3)));
    harness.recv(Says::NewLeader(zxid(2, 0), Bytes::new()));
    harness.recv(Says::UpToDate);
    assert!(matches!(harness.member.role(), Role::Following(2, _)));
    harness
}

#[test]
fn p7_p8_epoch_is_accepted_once_and_persisted_before_ackepoch() {
    let accepted = |accepted_epoch| RecoveredState {
        accepted_epoch,
        ..recovered(1..4)
    };
    let mut harness = Harness::follower(accepted(1));
    harness.disk_is_slow = true;
    assert_eq!(harness.recv(leader_info(2)), ["writes acceptedEpoch 2"]);
    assert_eq!(harness.complete_writes(), ["ACKEPOCH 1:3 of epoch 1"]);
    let mut harness = Harness::follower(accepted(2));
    assert_eq!(harness.recv(leader_info(2)), ["ACKEPOCH 1:3 -1"]);
    let mut harness = Harness::follower(accepted(3));
    assert_eq!(harness.recv(leader_info(2)), ["hangs up"]);
}

#[test]
fn p10_learner_tries_five_times_to_connect_to_leader() {
    let mut harness = Harness::follower(recovered(1..4));
    for _ in 1..5 {
        harness.member.on_disconnect(harness.now, harness.conn_id);
        assert!(harness.drain_outputs().is_empty());
        assert_eq!(
            harness.advance_ms(100),
            ["dials 3", "FOLLOWERINFO 1:0 I am 2 zk-zab 1"]
        );
    }
    harness.member.on_disconnect(harness.now, harness.conn_id);
    assert_eq!(harness.drain_outputs(), ["hangs up"]);
}

#[test]
fn h9_sync_must_start_with_diff_trunc_or_snap() {
    for message in [
        proposal(1, 4),
        Says::NewLeader(zxid(2, 0), Bytes::new()),
        Says::UpToDate,
    ] {
        let mut harness = Harness::follower(recovered(1..4));
        harness.recv(leader_info(2));
        assert_eq!(harness.recv(message), ["hangs up"]);
    }
    // Behind an image comes what it has.
    let mut harness = Harness::follower(recovered(1..4));
    harness.recv(leader_info(2));
    assert!(harness.recv(Says::Snap(zxid(1, 9))).is_empty());
    harness
        .member
        .on_snapshot_received(harness.now, harness.conn_id);
    assert_eq!(
        harness.drain_outputs(),
        ["writes the image of 1:9", "uses the image"]
    );
    assert!(harness.recv(proposal(1, 9)).is_empty());
    assert!(harness.recv(Says::Commit(zxid(1, 9))).is_empty());
    assert_eq!(harness.recv(proposal(1, 10)), ["writes 1:10"]);
}

#[test]
fn snapshot_is_expected_until_received_or_connection_closes() {
    let mut harness = Harness::follower(recovered(1..4));
    harness.recv(leader_info(2));
    assert!(!harness.member.expects_snapshot(harness.conn_id));
    harness.recv(Says::Snap(zxid(1, 9)));
    assert!(harness.member.expects_snapshot(harness.conn_id));
    assert!(
        harness
            .member
            .on_snapshot_received(harness.now, harness.conn_id)
    );
    assert!(!harness.member.expects_snapshot(harness.conn_id));

    let mut harness = Harness::follower(recovered(1..4));
    harness.recv(leader_info(2));
    harness.recv(Says::Snap(zxid(1, 9)));
    let conn_id = harness.conn_id;
    // This member itself ends it, so nobody tells it that the connection is gone.
    assert_eq!(harness.recv(proposal(1, 10))[0], "hangs up");
    assert!(!harness.member.expects_snapshot(conn_id));
    assert!(!harness.member.on_snapshot_received(harness.now, conn_id));
}

#[test]
fn h10_inconsistent_learner_requests_snap_once_per_epoch() {
    let expect_snap_sync = |harness: &mut Harness| {
        // It is back at the same leader, without an election.
        assert_eq!(harness.recv(leader_info(2)), ["ACKEPOCH 0:0 -1"]);
        harness.recv(Says::Snap(zxid(2, 0)));
        harness
            .member
            .on_snapshot_received(harness.now, harness.conn_id);
        harness.drain_outputs();
    };
    let reconnect = ["dials 3", "FOLLOWERINFO 2:0 I am 2 zk-zab 1"];
    for gap in [
        proposal(2, 2),
        proposal(1, 3),
        proposal(1, 5),
        Says::Commit(zxid(2, 1)),
    ] {
        let mut harness = follower(ZK_ZAB_EXTENSION);
        let outputs = harness.recv(gap.clone());
        assert_eq!(
            outputs,
            [&["hangs up", "looks for a leader"], &reconnect[..]].concat()
        );
        expect_snap_sync(&mut harness);
        assert_eq!(harness.recv(proposal(2, 2)), ["hangs up"], "one is enough");
    }
    // The disk has nothing to which it could go back.
    let mut harness = Harness::follower(RecoveredState {
        log_start: zxid(1, 3),
        ..recovered([])
    });
    harness.recv(leader_info(2));
    assert_eq!(
        harness.recv(Says::Trunc(zxid(1, 2))),
        [&["hangs up"], &reconnect[..]].concat()
    );
    expect_snap_sync(&mut harness);
}

#[test]
fn h10_learner_reports_real_zxid_to_new_epoch_before_requesting_snap() {
    let mut harness = follower(ZK_ZAB_EXTENSION);
    harness.recv(proposal(2, 2));
    let outputs = harness.recv(leader_info(3));
    assert_eq!(
        outputs,
        ["writes acceptedEpoch 3", "ACKEPOCH 1:3 of epoch 2"]
    );
    assert_eq!(
        harness.recv(Says::Diff(zxid(1, 3)))[..2],
        ["hangs up", "dials 3"]
    );
    assert_eq!(harness.recv(leader_info(3)), ["ACKEPOCH 0:0 -1"]);
    // A leader without a history has no image: then there is nothing to keep.
    let outputs = harness.recv(Says::Diff(Zxid(0)));
    assert_eq!(
        outputs,
        ["cuts its log behind 0:0", "builds its tree from disk"]
    );
}

#[test]
fn h11_digest_mismatch_requests_snap_once() {
    let mut harness = follower(ZK_ZAB_EXTENSION);
    assert!(harness.member.on_digest_mismatch(harness.now));
    assert_eq!(
        harness.drain_outputs()[..3],
        ["hangs up", "looks for a leader", "dials 3"]
    );
    assert_eq!(harness.recv(leader_info(2)), ["ACKEPOCH 0:0 -1"]);
    harness.recv(Says::Snap(zxid(2, 0)));
    harness
        .member
        .on_snapshot_received(harness.now, harness.conn_id);
    harness.recv(Says::NewLeader(zxid(2, 0), Bytes::new()));
    harness.recv(Says::UpToDate);
    assert!(
        !harness.member.on_digest_mismatch(harness.now),
        "another one would not help"
    );
    assert!(harness.drain_outputs().is_empty());
}

/// As [`h11_digest_mismatch_requests_snap_once`]: it goes on as well as it can, and the next leader is asked.
#[test]
fn h11_persistent_digest_mismatch_requests_snap_from_next_leader() {
    let mut harness = follower(ZK_ZAB_EXTENSION);
    harness.member.on_digest_mismatch(harness.now);
    harness.drain_outputs();
    harness.recv(leader_info(2));
    harness.recv(Says::Snap(zxid(2, 0)));
    harness
        .member
        .on_snapshot_received(harness.now, harness.conn_id);
    harness.recv(Says::NewLeader(zxid(2, 0), Bytes::new()));
    harness.recv(Says::UpToDate);
    harness.member.on_digest_mismatch(harness.now);
    // The connection is lost, and the leader is still there: nothing has changed.
    harness.member.on_disconnect(harness.now, harness.conn_id);
    harness.elect(3);
    assert_eq!(harness.recv(leader_info(2)), ["ACKEPOCH 2:0 -1"]);
    harness.member.on_disconnect(harness.now, harness.conn_id);
    harness.elect(3);
    harness.recv(leader_info(3));
    assert_eq!(
        harness.recv(Says::Diff(zxid(2, 0)))[..2],
        ["hangs up", "dials 3"]
    );
    assert_eq!(harness.recv(leader_info(3)), ["ACKEPOCH 0:0 -1"]);
}

#[test]
fn h11_digest_mismatch_during_recovery_requests_snap() {
    let mut harness = Harness::follower(RecoveredState {
        has_digest_mismatch: true,
        ..recovered(1..4)
    });
    harness.recv(leader_info(2));
    harness.recv(Says::Diff(zxid(1, 3)));
    assert_eq!(harness.recv(leader_info(2)), ["ACKEPOCH 0:0 -1"]);
}

#[test]
fn h11_member_with_digest_mismatch_rebuilds_tree_before_leading() {
    let mut harness = follower(ZK_ZAB_EXTENSION);
    harness.member.on_digest_mismatch(harness.now);
    harness.drain_outputs();
    // The leader is gone, too.
    for _ in 0..5 {
        harness.member.on_disconnect(harness.now, harness.conn_id);
        harness.advance_ms(100);
    }
    assert_eq!(harness.elect(2), ["builds its tree from disk"]);
}

#[test]
fn h12_h13_history_is_durable_before_newleader_is_acked() {
    let mut harness = Harness::follower(recovered(1..4));
    harness.recv(leader_info(2));
    harness.disk_is_slow = true;
    harness.recv(Says::Diff(zxid(1, 4)));
    harness.recv(proposal(1, 4));
    harness.recv(Says::Commit(zxid(1, 4)));
    assert_eq!(harness.recv(proposal(1, 5)), ["writes 1:5"]);
    let outputs = harness.recv(Says::NewLeader(zxid(2, 0), Bytes::new()));
    assert_eq!(outputs, ["writes currentEpoch 2"]);
    assert_eq!(harness.complete_writes(), ["ACK 2:0", "ACK 1:5"]);
    // What was not committed before waits.
    let outputs = harness.recv(Says::UpToDate);
    assert_eq!(outputs, ["applies 1:4", "follows 3 in epoch 2", "ACK 2:0"]);
    assert_eq!(harness.recv(Says::Commit(zxid(1, 5))), ["applies 1:5"]);
}

#[test]
fn b5_proposals_are_acked_and_committed_in_order() {
    let mut harness = follower(Bytes::new());
    harness.disk_is_slow = true;
    harness.recv(proposal(2, 1));
    harness.recv(proposal(2, 2));
    assert_eq!(harness.complete_writes(), ["ACK 2:1", "ACK 2:2"]);
    let outputs = harness.recv(Says::Commit(zxid(2, 2)));
    assert_eq!(
        outputs[..2],
        ["hangs up", "looks for a leader"],
        "2:1 is older"
    );
}

#[test]
fn b9_ack_and_commit_are_cumulative_between_zk_zab_members() {
    let mut harness = follower(ZK_ZAB_EXTENSION);
    harness.disk_is_slow = true;
    for counter in 1..4 {
        harness.recv(proposal(2, counter));
    }
    assert_eq!(harness.complete_writes(), ["ACK 2:3"]);
    let outputs = harness.recv(Says::Commit(zxid(2, 2)));
    assert_eq!(outputs, ["applies 2:1", "applies 2:2"]);
    let outputs = harness.recv(Says::Commit(zxid(2, 4)));
    assert_eq!(outputs[0], "hangs up", "it was not proposed");
    let mut harness = follower(ZK_ZAB_EXTENSION);
    harness.recv(proposal(2, 1));
    harness.recv(Says::Commit(zxid(2, 1)));
    let outputs = harness.recv(Says::Commit(zxid(2, 1)));
    assert_eq!(outputs[0], "hangs up", "it was committed before");
}

#[test]
fn b7_learner_disconnects_from_silent_leader() {
    let (mut with_zk_zab, mut with_apache) = (follower(ZK_ZAB_EXTENSION), follower(Bytes::new()));
    for harness in [&mut with_zk_zab, &mut with_apache] {
        assert!(harness.advance_ms(1199).is_empty());
    }
    assert_eq!(
        with_zk_zab.advance_ms(1),
        ["hangs up", "looks for a leader"]
    );
    let remaining =
        TIMEOUTS.tick_time * TIMEOUTS.sync_limit - std::time::Duration::from_millis(1199);
    assert!(
        with_apache
            .advance_ms(remaining.as_millis() as u64 - 1)
            .is_empty()
    );
    assert_eq!(
        with_apache.advance_ms(1),
        ["hangs up", "looks for a leader"]
    );
}

#[test]
fn w2_current_epoch_is_written_before_its_transactions() {
    let mut harness = Harness::follower(recovered(1..4));
    harness.recv(leader_info(4));
    harness.recv(Says::Diff(zxid(3, 1)));
    assert_eq!(harness.recv(proposal(1, 4)), ["writes 1:4"]);
    assert_eq!(
        harness.recv(proposal(3, 1)),
        ["writes currentEpoch 3", "writes 3:1"]
    );
    let outputs = harness.recv(Says::NewLeader(zxid(4, 0), Bytes::new()));
    assert_eq!(outputs[..2], ["writes currentEpoch 4", "ACK 4:0"]);
}

#[test]
fn w1_w3_w4_truncation_and_appends_are_written_in_order() {
    let mut harness = Harness::follower(recovered(1..4));
    harness.recv(leader_info(2));
    harness.disk_is_slow = true;
    let outputs = harness.recv(Says::Trunc(zxid(1, 2)));
    assert_eq!(
        outputs,
        ["cuts its log behind 1:2", "builds its tree from disk"]
    );
    assert_eq!(harness.recv(proposal(1, 3)), ["writes 1:3"]);
    let outputs = harness.recv(Says::NewLeader(zxid(2, 0), Bytes::new()));
    assert_eq!(outputs, ["writes currentEpoch 2"], "and says nothing");
    assert_eq!(harness.complete_writes(), ["ACK 2:0", "ACK 1:3"]);
}

#[test]
fn w5_member_votes_only_after_pending_writes_complete() {
    let mut harness = follower(ZK_ZAB_EXTENSION);
    harness.disk_is_slow = true;
    harness.recv(proposal(2, 1));
    harness.member.on_disconnect(harness.now, harness.conn_id);
    assert_eq!(harness.drain_outputs(), ["hangs up", "looks for a leader"]);
    assert_eq!(
        harness.member.next_deadline(),
        None,
        "it waits for the disk"
    );
    harness.complete_writes();
    assert!(harness.member.next_deadline().is_some());
}

#[test]
fn w6_lost_log_marker_stays_on_disk_until_sync_completes() {
    let mut harness = Harness::follower(RecoveredState {
        may_have_lost_log: true,
        ..RecoveredState::default()
    });
    harness.recv(leader_info(2));
    assert_eq!(
        harness.recv(Says::Diff(zxid(2, 1))),
        ["writes that it is blank"]
    );
    harness.recv(proposal(2, 1));
    let outputs = harness.recv(Says::NewLeader(zxid(2, 0), Bytes::new()));
    assert_eq!(outputs[..2], ["writes that it is not blank", "ACK 2:0"]);
}
