//! Tests of the learner's protocol rules. The learner is member 2, and the test acts as the leader
//! (member 3).

use std::assert_matches;

use bytes::Bytes;
use zk_proto::Zxid;
use zk_proto::quorum::{LearnerInfo, PeerState, QuorumMessage};
use zk_zab::{Epoch, RecoveredState, Role};

use crate::harness::{Harness, TIMEOUTS, proposal, recovered, zxid};

pub(crate) const ZK_ZAB_EXTENSION: Bytes = Bytes::from_static(b"zk-zab 1");

fn leader_info(epoch: u32) -> QuorumMessage {
    QuorumMessage::LeaderInfo(zxid(epoch, 0), LearnerInfo::PROTOCOL, Bytes::new())
}

/// Returns a harness whose member is a follower in epoch 2. Its log contains transactions 1:1 to
/// 1:3.
pub(crate) fn follower(leader_extension: Bytes) -> Harness {
    let mut harness = Harness::follower(recovered(1..4));
    harness.recv(QuorumMessage::LeaderInfo(
        zxid(2, 0),
        LearnerInfo::PROTOCOL,
        leader_extension,
    ));
    harness.recv(QuorumMessage::Diff(zxid(1, 3)));
    harness.recv(QuorumMessage::NewLeader(zxid(2, 0), Bytes::new()));
    harness.recv(QuorumMessage::UpToDate);
    assert_matches!(
        harness.member.role(),
        Role::Following {
            epoch: Epoch(2),
            ..
        }
    );
    harness
}

#[test]
fn p7_p8_epoch_is_accepted_once_and_persisted_before_ackepoch() {
    let accepted = |epoch| RecoveredState {
        accepted_epoch: Epoch(epoch),
        ..recovered(1..4)
    };
    let mut harness = Harness::follower(accepted(1));
    harness.disk_is_slow = true;
    assert_eq!(harness.recv(leader_info(2)), ["writes acceptedEpoch 2"]);
    assert_eq!(harness.complete_writes(), ["ACKEPOCH 1:3 currentEpoch=1"]);
    let mut harness = Harness::follower(accepted(2));
    let outputs = harness.recv(leader_info(2));
    assert_eq!(outputs, ["ACKEPOCH 1:3 currentEpoch=-1"]);
    let mut harness = Harness::follower(accepted(3));
    assert_eq!(harness.recv(leader_info(2)), ["closes connection"]);
}

#[test]
fn p10_learner_tries_for_four_seconds_to_connect_to_leader() {
    let mut harness = Harness::follower(recovered(1..4));
    for attempt in 1..40 {
        // A busy Apache member takes a second to notice that it has won, and longer to listen.
        if attempt >= 10 {
            harness.notify(3, PeerState::Leading, 3, 0);
        }
        harness.member.on_disconnect(harness.now, harness.conn_id);
        assert!(harness.drain_outputs().is_empty());
        assert_eq!(
            harness.advance_ms(100),
            ["connects to 3", "FOLLOWERINFO 1:0 sid=2 zk-zab 1"]
        );
    }
    harness.member.on_disconnect(harness.now, harness.conn_id);
    assert_eq!(harness.drain_outputs(), ["closes connection"]);
}

#[test]
fn h9_sync_must_start_with_diff_trunc_or_snap() {
    for message in [
        proposal(1, 4),
        QuorumMessage::NewLeader(zxid(2, 0), Bytes::new()),
        QuorumMessage::UpToDate,
    ] {
        let mut harness = Harness::follower(recovered(1..4));
        harness.recv(leader_info(2));
        assert_eq!(harness.recv(message), ["closes connection"]);
    }
    // After a SNAP, the learner skips transactions that the snapshot already contains.
    let mut harness = Harness::follower(recovered(1..4));
    harness.recv(leader_info(2));
    assert!(harness.recv(QuorumMessage::Snap(zxid(1, 9))).is_empty());
    harness.snapshot_received();
    let outputs = harness.drain_outputs();
    assert_eq!(outputs, ["writes snapshot 1:9", "installs snapshot"]);
    assert!(harness.recv(proposal(1, 9)).is_empty());
    assert!(harness.recv(QuorumMessage::Commit(zxid(1, 9))).is_empty());
    assert_eq!(harness.recv(proposal(1, 10)), ["logs 1:10"]);
}

#[test]
fn learner_expects_snapshot_until_it_arrives_or_the_connection_closes() {
    let mut harness = Harness::follower(recovered(1..4));
    harness.recv(leader_info(2));
    assert!(!harness.member.expects_snapshot(harness.conn_id));
    harness.recv(QuorumMessage::Snap(zxid(1, 9)));
    assert!(harness.member.expects_snapshot(harness.conn_id));
    assert!(harness.snapshot_received());
    assert!(!harness.member.expects_snapshot(harness.conn_id));

    let mut harness = Harness::follower(recovered(1..4));
    harness.recv(leader_info(2));
    harness.recv(QuorumMessage::Snap(zxid(1, 9)));
    let conn_id = harness.conn_id;
    // The member closes the connection itself, so `on_disconnect` is never called.
    assert_eq!(harness.recv(proposal(1, 10))[0], "closes connection");
    assert!(!harness.member.expects_snapshot(conn_id));
    assert!(!harness.member.on_snapshot_received(harness.now, conn_id));
}

#[test]
fn h10_learner_with_inconsistent_log_requests_one_snapshot_per_epoch() {
    let expect_snap_sync = |harness: &mut Harness| {
        // The learner has reconnected to the same leader without an election.
        let outputs = harness.recv(leader_info(2));
        assert_eq!(outputs, ["ACKEPOCH 0:0 currentEpoch=-1"]);
        harness.recv(QuorumMessage::Snap(zxid(2, 0)));
        harness.snapshot_received();
        harness.drain_outputs();
    };
    let reconnect = ["connects to 3", "FOLLOWERINFO 2:0 sid=2 zk-zab 1"];
    for gap in [
        proposal(2, 2),
        proposal(1, 3),
        proposal(1, 5),
        QuorumMessage::Commit(zxid(2, 1)),
    ] {
        let mut harness = follower(ZK_ZAB_EXTENSION);
        let outputs = harness.recv(gap.clone());
        assert_eq!(
            outputs,
            [&["closes connection", "enters LOOKING"], &reconnect[..]].concat()
        );
        expect_snap_sync(&mut harness);
        assert_eq!(
            harness.recv(proposal(2, 2)),
            ["closes connection"],
            "only one SNAP may be requested per epoch"
        );
    }
    // The TRUNC zxid precedes the start of the learner's log.
    let mut harness = Harness::follower(RecoveredState {
        log_start: zxid(1, 3),
        ..recovered([])
    });
    harness.recv(leader_info(2));
    let outputs = harness.recv(QuorumMessage::Trunc(zxid(1, 2)));
    assert_eq!(outputs, [&["closes connection"], &reconnect[..]].concat());
    expect_snap_sync(&mut harness);
}

#[test]
fn h10_learner_reports_its_last_zxid_to_new_leader_before_requesting_snapshot() {
    let mut harness = follower(ZK_ZAB_EXTENSION);
    harness.recv(proposal(2, 2));
    let outputs = harness.recv(leader_info(3));
    assert_eq!(
        outputs,
        ["writes acceptedEpoch 3", "ACKEPOCH 1:3 currentEpoch=2"]
    );
    assert_eq!(
        harness.recv(QuorumMessage::Diff(zxid(1, 3)))[..2],
        ["closes connection", "connects to 3"]
    );
    let outputs = harness.recv(leader_info(3));
    assert_eq!(outputs, ["ACKEPOCH 0:0 currentEpoch=-1"]);
    // A leader with an empty history sends no snapshot, so the learner discards its whole log.
    let outputs = harness.recv(QuorumMessage::Diff(Zxid(0)));
    assert_eq!(
        outputs,
        ["truncates log after 0:0", "rebuilds tree from disk"]
    );
}

#[test]
fn h12_h13_history_is_durable_before_newleader_is_acked() {
    let mut harness = Harness::follower(recovered(1..4));
    harness.recv(leader_info(2));
    harness.disk_is_slow = true;
    harness.recv(QuorumMessage::Diff(zxid(1, 4)));
    harness.recv(proposal(1, 4));
    harness.recv(QuorumMessage::Commit(zxid(1, 4)));
    assert_eq!(harness.recv(proposal(1, 5)), ["logs 1:5"]);
    let outputs = harness.recv(QuorumMessage::NewLeader(zxid(2, 0), Bytes::new()));
    assert_eq!(outputs, ["writes currentEpoch 2"]);
    assert_eq!(harness.complete_writes(), ["ACK 2:0", "ACK 1:5"]);
    // On UPTODATE, the learner applies only committed transactions, so 1:5 waits for its COMMIT.
    let outputs = harness.recv(QuorumMessage::UpToDate);
    assert_eq!(outputs, ["applies 1:4", "follows 3 in epoch 2", "ACK 2:0"]);
    let outputs = harness.recv(QuorumMessage::Commit(zxid(1, 5)));
    assert_eq!(outputs, ["applies 1:5"]);
}

#[test]
fn b5_proposals_are_acked_and_committed_in_order() {
    let mut harness = follower(Bytes::new());
    harness.disk_is_slow = true;
    harness.recv(proposal(2, 1));
    harness.recv(proposal(2, 2));
    assert_eq!(harness.complete_writes(), ["ACK 2:1", "ACK 2:2"]);
    let outputs = harness.recv(QuorumMessage::Commit(zxid(2, 2)));
    assert_eq!(
        outputs[..2],
        ["closes connection", "enters LOOKING"],
        "2:1 must be committed before 2:2"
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
    let outputs = harness.recv(QuorumMessage::Commit(zxid(2, 2)));
    assert_eq!(outputs, ["applies 2:1", "applies 2:2"]);
    let outputs = harness.recv(QuorumMessage::Commit(zxid(2, 4)));
    assert_eq!(outputs[0], "closes connection", "2:4 was never proposed");
    let mut harness = follower(ZK_ZAB_EXTENSION);
    harness.recv(proposal(2, 1));
    harness.recv(QuorumMessage::Commit(zxid(2, 1)));
    let outputs = harness.recv(QuorumMessage::Commit(zxid(2, 1)));
    assert_eq!(outputs[0], "closes connection", "2:1 is already committed");
}

#[test]
fn b7_learner_disconnects_from_unresponsive_leader() {
    let limit = TIMEOUTS.tick_time * TIMEOUTS.sync_limit;
    for mut harness in [follower(ZK_ZAB_EXTENSION), follower(Bytes::new())] {
        assert!(harness.run_ms(limit.as_millis() as u64 - 1).is_empty());
        assert_eq!(
            harness.advance_ms(1),
            ["closes connection", "enters LOOKING"]
        );
    }
}

#[test]
fn w2_current_epoch_is_persisted_before_txns_from_that_epoch() {
    let mut harness = Harness::follower(recovered(1..4));
    harness.recv(leader_info(4));
    harness.recv(QuorumMessage::Diff(zxid(3, 1)));
    assert_eq!(harness.recv(proposal(1, 4)), ["logs 1:4"]);
    let outputs = harness.recv(proposal(3, 1));
    assert_eq!(outputs, ["writes currentEpoch 3", "logs 3:1"]);
    let outputs = harness.recv(QuorumMessage::NewLeader(zxid(4, 0), Bytes::new()));
    assert_eq!(outputs[..2], ["writes currentEpoch 4", "ACK 4:0"]);
}

#[test]
fn w1_w3_w4_log_is_truncated_before_new_txns_are_appended() {
    let mut harness = Harness::follower(recovered(1..4));
    harness.recv(leader_info(2));
    harness.disk_is_slow = true;
    let outputs = harness.recv(QuorumMessage::Trunc(zxid(1, 2)));
    assert_eq!(
        outputs,
        ["truncates log after 1:2", "rebuilds tree from disk"]
    );
    assert_eq!(harness.recv(proposal(1, 3)), ["logs 1:3"]);
    let outputs = harness.recv(QuorumMessage::NewLeader(zxid(2, 0), Bytes::new()));
    assert_eq!(
        outputs,
        ["writes currentEpoch 2"],
        "no ACK may be sent before the writes are durable"
    );
    assert_eq!(harness.complete_writes(), ["ACK 2:0", "ACK 1:3"]);
}

#[test]
fn w5_member_votes_only_after_pending_writes_complete() {
    let mut harness = follower(ZK_ZAB_EXTENSION);
    harness.disk_is_slow = true;
    harness.recv(proposal(2, 1));
    harness.member.on_disconnect(harness.now, harness.conn_id);
    let outputs = harness.drain_outputs();
    assert_eq!(outputs, ["closes connection", "enters LOOKING"]);
    assert_eq!(
        harness.member.next_deadline(),
        None,
        "the election must wait for the pending write"
    );
    harness.complete_writes();
    assert!(harness.member.next_deadline().is_some());
}

#[test]
fn w6_log_is_marked_as_incomplete_until_sync_finishes() {
    let mut harness = Harness::follower(RecoveredState {
        may_have_lost_log: true,
        ..RecoveredState::default()
    });
    harness.recv(leader_info(2));
    let outputs = harness.recv(QuorumMessage::Diff(zxid(2, 1)));
    assert_eq!(outputs, ["sets lost-log marker"]);
    harness.recv(proposal(2, 1));
    let outputs = harness.recv(QuorumMessage::NewLeader(zxid(2, 0), Bytes::new()));
    assert_eq!(outputs[..2], ["clears lost-log marker", "ACK 2:0"]);
}

/// A leader whose state is a snapshot from the start of an epoch has no transaction at its last
/// zxid.
#[test]
fn h5_learner_follows_after_trunc_to_start_of_epoch() {
    let mut state = recovered(1..4);
    state.txns.push(crate::harness::txn(3, 1));
    (state.current_epoch, state.accepted_epoch) = (Epoch(3), Epoch(3));
    let mut harness = Harness::follower(state);
    harness.recv(leader_info(4));
    harness.recv(QuorumMessage::Trunc(zxid(3, 0)));
    harness.recv(QuorumMessage::NewLeader(zxid(4, 0), "".into()));
    harness.recv(QuorumMessage::UpToDate);
    assert_matches!(harness.member.role(), Role::Following { .. });
}

#[test]
fn h10_learner_requests_snap_after_trunc_to_zxid_that_it_never_logged() {
    for unknown in [zxid(1, 7), zxid(2, 1)] {
        let mut state = recovered(1..4);
        state.txns.push(crate::harness::txn(3, 1));
        (state.current_epoch, state.accepted_epoch) = (Epoch(3), Epoch(3));
        let mut harness = Harness::follower(state);
        harness.recv(leader_info(4));
        let outputs = harness.recv(QuorumMessage::Trunc(unknown));
        assert_eq!(outputs[..2], ["closes connection", "connects to 3"]);
    }
}
