//! Tests of the leader's protocol rules. The leader is member 2, and the test acts as its learners.

use bytes::Bytes;
use zk_proto::quorum::{ForwardedRequest, LearnerInfo, QuorumMessage, ServerId};
use zk_proto::{OpCode, SessionId, Xid};
use zk_zab::{EndReason, Epoch, QuorumConnId, RecoveredState, Role};

use crate::harness::{Harness, TIMEOUTS, recovered, txn, zxid};

/// Returns a harness whose member is the leader of epoch 2. Its log contains transactions 1:1 to
/// 1:3, and member 1 is its only learner.
pub(crate) fn leader() -> Harness {
    leader_with(recovered(1..4))
}

fn leader_with(state: RecoveredState) -> Harness {
    let last = state.txns.last().expect("the history is not empty").zxid;
    let mut harness = Harness::leader(state);
    let (conn_id, outputs) = harness.connect_learner(1, 1, b"");
    assert_eq!(outputs, ["writes acceptedEpoch 2", "LEADERINFO 2:0"]);
    harness.conn_id = conn_id;
    harness.recv(QuorumMessage::AckEpoch(last, Some(1)));
    harness.recv(QuorumMessage::Ack(zxid(2, 0)));
    assert_eq!(harness.member.role(), Role::Leading(Epoch(2)));
    harness
}

/// Connects a `zk-zab` learner that reports `last` and `epoch` in its ACKEPOCH.
pub(crate) fn join(
    harness: &mut Harness,
    sid: i64,
    last: (u32, u32),
    epoch: Option<i32>,
) -> (QuorumConnId, Vec<String>) {
    let (conn_id, _) = harness.connect_learner(sid, 1, b"zk-zab 1");
    let message = QuorumMessage::AckEpoch(zxid(last.0, last.1), epoch);
    (conn_id, harness.recv_on(conn_id, message))
}

/// Connects an observer whose log ends at 1:3.
fn join_as_observer(harness: &mut Harness, sid: i64) -> (QuorumConnId, Vec<String>) {
    let conn_id = harness.member.next_conn_id();
    harness.member.on_connect(harness.now, conn_id);
    let info = LearnerInfo {
        id: ServerId(sid),
        protocol: LearnerInfo::PROTOCOL,
        config_version: Some(0),
        extension: Bytes::new(),
    };
    harness.recv_on(conn_id, QuorumMessage::ObserverInfo(zxid(1, 0), info));
    (conn_id, harness.ack_epoch(conn_id, zxid(1, 3), Some(1)))
}

pub(crate) fn propose(harness: &mut Harness, counter: u32) -> Vec<String> {
    assert!(harness.member.propose(txn(2, counter)));
    harness.drain_outputs()
}

#[test]
fn p1_new_epoch_is_higher_than_all_previously_accepted_epochs() {
    let mut harness = Harness::leader(recovered(1..4));
    harness.disk_is_slow = true;
    let (_, outputs) = harness.connect_learner(1, 6, b"");
    assert_eq!(outputs, ["writes acceptedEpoch 7", "LEADERINFO 7:0"]);
    let (_, outputs) = harness.connect_learner(3, 1, b"");
    assert_eq!(outputs, ["LEADERINFO 7:0"]);
}

#[test]
fn p2_repeated_ackepoch_does_not_count_toward_quorum() {
    let mut harness = Harness::leader(recovered(1..4));
    let (one, _) = harness.connect_learner(1, 1, b"");
    let (other, _) = harness.connect_learner(3, 1, b"");
    assert!(harness.ack_epoch(one, zxid(1, 3), None).is_empty());
    let outputs = harness.ack_epoch(other, zxid(1, 3), Some(1));
    assert_eq!(outputs[0], "writes currentEpoch 2");
}

/// An ACKEPOCH does not count toward the quorum if the learner had already accepted the epoch. The
/// leader must step down when too few ACKEPOCHs count, or the ensemble would stall until
/// `initLimit` expires.
#[test]
fn p2_leader_steps_down_when_ackepoch_quorum_is_impossible() {
    let run = |other_replies: bool| {
        let mut harness = Harness::leader(recovered(1..4));
        let (one, _) = harness.connect_learner(1, 1, b"");
        let (other, _) = harness.connect_learner(3, 1, b"");
        let repeated_ack = QuorumMessage::AckEpoch(zxid(1, 3), None);
        assert!(harness.recv_on(one, repeated_ack.clone()).is_empty());
        if other_replies {
            return harness.recv_on(other, repeated_ack);
        }
        harness.member.on_disconnect(harness.now, other);
        harness.drain_outputs()
    };
    assert_eq!(run(true), ["closes connection", "closes connection"]);
    assert_eq!(run(false), ["closes connection"]);
}

#[test]
fn p3_learner_with_newer_history_is_rejected() {
    for (last, epoch) in [(zxid(1, 4), 1), (zxid(1, 1), 2)] {
        let mut harness = Harness::leader(recovered(1..4));
        let (conn_id, _) = harness.connect_learner(1, 1, b"");
        let outputs = harness.ack_epoch(conn_id, last, Some(epoch));
        assert_eq!(outputs, ["closes connection"]);
    }
}

#[test]
fn p4_learner_with_newer_config_is_rejected() {
    let mut harness = Harness::leader(recovered(1..4));
    let conn_id = harness.member.next_conn_id();
    harness.member.on_connect(harness.now, conn_id);
    let info = LearnerInfo {
        id: ServerId(1),
        protocol: LearnerInfo::PROTOCOL,
        config_version: Some(1),
        extension: Bytes::new(),
    };
    let outputs = harness.recv_on(conn_id, QuorumMessage::FollowerInfo(zxid(1, 0), info));
    assert_eq!(outputs, ["closes connection"]);
}

#[test]
fn p5_b4_observer_receives_txns_but_does_not_count_toward_quorum() {
    let mut harness = Harness::leader(recovered(1..4));
    assert!(harness.connect_learner(7, 1, b"").1.is_empty());
    let mut harness = leader();
    let (observer, outputs) = join_as_observer(&mut harness, 7);
    assert_eq!(outputs, ["DIFF 1:3", "NEWLEADER 2:0"]);
    assert_eq!(harness.ack(observer, 2, 0), ["UPTODATE"]);
    assert_eq!(propose(&mut harness, 1), ["PROPOSAL 2:1", "logs 2:1"]);
    assert!(harness.ack(observer, 2, 1).is_empty());
    let outputs = harness.recv(QuorumMessage::Ack(zxid(2, 1)));
    assert_eq!(outputs, ["applies 2:1", "COMMIT 2:1", "INFORM 2:1"]);
}

#[test]
fn d6_unknown_follower_receives_proposals_but_does_not_count_toward_quorum() {
    let mut harness = leader();
    let (unknown, _) = join(&mut harness, 4, (1, 3), Some(1));
    harness.ack(unknown, 2, 0);
    assert_eq!(
        propose(&mut harness, 1),
        ["PROPOSAL 2:1", "PROPOSAL 2:1", "logs 2:1"]
    );
    assert!(harness.ack(unknown, 2, 1).is_empty());
    let outputs = harness.recv(QuorumMessage::Ack(zxid(2, 1)));
    assert_eq!(outputs, ["applies 2:1", "COMMIT 2:1", "COMMIT 2:1"]);
}

#[test]
fn d6_voter_that_connects_as_observer_is_informed_and_does_not_count_toward_quorum() {
    let mut harness = leader();
    let (demoted, _) = join_as_observer(&mut harness, 3);
    harness.ack(demoted, 2, 0);
    assert_eq!(propose(&mut harness, 1), ["PROPOSAL 2:1", "logs 2:1"]);
    assert!(harness.ack(demoted, 2, 1).is_empty());
    let outputs = harness.recv(QuorumMessage::Ack(zxid(2, 1)));
    assert_eq!(outputs, ["applies 2:1", "COMMIT 2:1", "INFORM 2:1"]);
}

#[test]
fn d1_leader_limits_unknown_learners_but_still_accepts_members() {
    let mut harness = leader();
    for sid in 10..18 {
        assert_eq!(harness.connect_learner(sid, 1, b"").1, ["LEADERINFO 2:0"]);
    }
    assert_eq!(harness.connect_learner(18, 1, b"").1, ["closes connection"]);
    assert_eq!(harness.connect_learner(3, 1, b"").1, ["LEADERINFO 2:0"]);
}

#[test]
fn p6_leader_steps_down_if_a_learner_has_accepted_a_later_epoch() {
    let mut harness = leader();
    let (_, outputs) = harness.connect_learner(3, 5, b"");
    assert_eq!(
        outputs,
        [
            "writes acceptedEpoch 5",
            "closes connection",
            "closes connection",
            "enters LOOKING"
        ]
    );
}

#[test]
fn p6_non_voter_with_later_epoch_is_rejected() {
    let mut harness = leader();
    assert_eq!(harness.connect_learner(7, 5, b"").1, ["closes connection"]);
    assert_eq!(harness.member.role(), Role::Leading(Epoch(2)));
}

#[test]
fn p5_non_voter_learns_the_epoch_only_once_it_is_established() {
    let mut harness = Harness::leader(recovered(1..4));
    harness.connect_learner(7, 1, b"");
    let (voter, outputs) = harness.connect_learner(1, 1, b"");
    assert_eq!(outputs, ["writes acceptedEpoch 2", "LEADERINFO 2:0"]);
    assert_eq!(harness.connect_learner(8, 1, b"").1, [""; 0]);
    let outputs = harness.recv_on(voter, QuorumMessage::AckEpoch(zxid(1, 3), Some(1)));
    let is_leader_info = |output: &&String| output.contains("LEADERINFO");
    assert_eq!(outputs.iter().filter(is_leader_info).count(), 2);
}

#[test]
fn p9_extension_marker_is_sent_only_to_zk_zab_learners() {
    let mut harness = leader();
    assert_eq!(
        harness.connect_learner(3, 1, b"zk-zab 1").1,
        ["LEADERINFO 2:0 zk-zab 1"]
    );
    assert_eq!(harness.connect_learner(7, 1, b"").1, ["LEADERINFO 2:0"]);
}

#[test]
fn p1_leader_does_not_propose_an_epoch_beyond_the_maximum() {
    let accepted = Epoch::MAX;
    let mut harness = Harness::leader(RecoveredState {
        accepted_epoch: accepted,
        ..recovered(1..4)
    });
    assert!(harness.connect_learner(1, 1, b"").1.is_empty());
    assert_eq!(harness.run_ms(300), ["closes connection"]);
    assert_eq!(
        harness.end_reason,
        Some(EndReason::EpochsExhausted { accepted })
    );
}

#[test]
fn p2_h1_leader_counts_itself_only_once_its_epochs_are_durable() {
    let mut harness = Harness::leader(recovered(1..4));
    harness.disk_is_slow = true;
    harness.conn_id = harness.connect_learner(1, 1, b"").0;
    assert!(
        harness
            .recv(QuorumMessage::AckEpoch(zxid(1, 3), Some(1)))
            .is_empty()
    );
    assert_eq!(
        harness.complete_writes(),
        ["writes currentEpoch 2", "DIFF 1:3", "NEWLEADER 2:0"]
    );
    assert!(harness.recv(QuorumMessage::Ack(zxid(2, 0))).is_empty());
    assert_eq!(harness.complete_writes(), ["leads epoch 2", "UPTODATE"]);
}

#[test]
fn malformed_proposal_from_learner_only_closes_its_connection() {
    let mut harness = leader();
    let proposal = QuorumMessage::Proposal(zxid(2, 1), Bytes::new());
    harness
        .member
        .on_malformed_txn(harness.now, harness.conn_id, proposal);
    assert_eq!(harness.drain_outputs(), ["closes connection"]);
    assert_eq!(harness.end_reason, None);
}

#[test]
fn p10_early_learner_connection_stays_open_until_election_ends() {
    for (leader, expected) in [
        (2, &["writes acceptedEpoch 2", "LEADERINFO 2:0"][..]),
        (
            3,
            &[
                "closes connection",
                "connects to 3",
                "FOLLOWERINFO 1:0 sid=2 zk-zab 1",
            ],
        ),
    ] {
        let mut harness = Harness::looking(recovered(1..4));
        assert!(harness.connect_learner(1, 1, b"").1.is_empty());
        let (premature, _) = harness.connect_learner(1, 1, b"");
        assert_eq!(harness.ack(premature, 1, 1), ["closes connection"]);
        assert_eq!(harness.elect(leader), expected);
    }
}

#[test]
fn h1_h14_leader_commits_its_entire_log_when_an_epoch_starts() {
    let mut harness = Harness::leader(recovered(1..4));
    harness.conn_id = harness.connect_learner(1, 1, b"").0;
    let outputs = harness.recv(QuorumMessage::AckEpoch(zxid(1, 2), Some(1)));
    let history = ["DIFF 1:3", "PROPOSAL 1:3", "COMMIT 1:3", "NEWLEADER 2:0"];
    assert_eq!(outputs[1..], history);
    // Some learners acknowledge transactions before they acknowledge NEWLEADER.
    assert!(harness.recv(QuorumMessage::Ack(zxid(1, 3))).is_empty());
    let outputs = harness.recv(QuorumMessage::Ack(zxid(2, 0)));
    assert_eq!(outputs, ["leads epoch 2", "UPTODATE"]);
}

#[test]
fn h2_h3_new_learner_receives_every_proposal_and_commit() {
    let mut harness = leader();
    propose(&mut harness, 1);
    harness.recv(QuorumMessage::Ack(zxid(2, 1)));
    propose(&mut harness, 2);
    let (conn_id, outputs) = join(&mut harness, 3, (1, 3), Some(1));
    let history = [
        "DIFF 2:1",
        "PROPOSAL 2:1",
        "COMMIT 2:1",
        "PROPOSAL 2:2",
        "NEWLEADER 2:0",
    ];
    assert_eq!(outputs, history);
    let outputs = propose(&mut harness, 3);
    assert_eq!(outputs, ["PROPOSAL 2:3", "PROPOSAL 2:3", "logs 2:3"]);
    let outputs = harness.recv(QuorumMessage::Ack(zxid(2, 3)));
    let expected = ["applies 2:2", "applies 2:3", "COMMIT 2:2", "COMMIT 2:3"];
    assert_eq!(
        outputs, expected,
        "COMMITs for the joining learner must wait for UPTODATE"
    );
    let outputs = harness.ack(conn_id, 2, 0);
    // B9: a zk-zab learner gets one cumulative COMMIT.
    assert_eq!(outputs, ["UPTODATE", "COMMIT 2:3"]);
}

#[test]
fn h6_history_on_disk_is_sent_in_chunks() {
    let in_memory = || RecoveredState {
        base_zxid: zxid(1, 6),
        txns: (7..9).map(|counter| txn(1, counter)).collect(),
        log_start: zxid(1, 2),
        ..recovered([])
    };
    let history =
        |counters: std::ops::Range<u32>| counters.map(|counter| txn(1, counter)).collect();
    let mut harness = leader_with(in_memory());
    let (conn_id, outputs) = join(&mut harness, 3, (1, 3), Some(1));
    assert_eq!(outputs, ["reads log after 1:3 (may fall back to SNAP)"]);
    let outputs = harness.log_read(conn_id, zxid(1, 3), history(4..6));
    let chunk = [
        "DIFF 1:8",
        "PROPOSAL 1:4",
        "COMMIT 1:4",
        "PROPOSAL 1:5",
        "COMMIT 1:5",
    ];
    assert_eq!(outputs, [&chunk[..], &["reads log after 1:5"]].concat());
    // A new transaction commits in the meantime, and the next chunk overlaps the in-memory history.
    propose(&mut harness, 1);
    harness.recv(QuorumMessage::Ack(zxid(2, 1)));
    let outputs = harness.log_read(conn_id, zxid(1, 5), history(6..9));
    let proposed = outputs
        .iter()
        .filter_map(|line| line.strip_prefix("PROPOSAL "));
    assert_eq!(proposed.collect::<Vec<_>>(), ["1:6", "1:7", "1:8", "2:1"]);
    assert_eq!(outputs.last().unwrap(), "NEWLEADER 2:0");

    // If the chunk starts too late, has a gap or is empty, the leader falls back to SNAP. If it has
    // already started a DIFF, it disconnects and sends SNAP on the next connection.
    for (base_zxid, counters) in [(zxid(1, 4), 5..7), (zxid(1, 3), 5..7), (zxid(1, 3), 4..4)] {
        let mut harness = leader_with(in_memory());
        let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
        let outputs = harness.log_read(conn_id, base_zxid, history(counters));
        assert_eq!(outputs, ["SNAP 2:0", "snapshot data", "NEWLEADER 2:0"]);
    }
    let mut harness = leader_with(in_memory());
    let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
    harness.log_read(conn_id, zxid(1, 3), history(4..5));
    harness.member.on_log_read(harness.now, conn_id, None);
    assert_eq!(harness.drain_outputs(), ["closes connection"]);
    assert_eq!(join(&mut harness, 3, (1, 4), None).1[0], "SNAP 2:0");
    // Part of the log is purged between two chunks.
    let mut harness = leader_with(in_memory());
    let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
    let first_chunk = history(4..5);
    harness.log_read(conn_id, zxid(1, 3), first_chunk);
    let later = vec![txn(2, 1)];
    let outputs = harness.log_read(conn_id, zxid(0, 9), later);
    assert_eq!(outputs, ["closes connection"]);
    // The learner's last zxid precedes the start of the log.
    let (_, outputs) = join(&mut harness, 3, (1, 1), Some(1));
    assert_eq!(outputs[0], "SNAP 2:0");
}

#[test]
fn h7_snapshot_zxid_is_later_than_the_history_it_replaces() {
    let mut harness = leader();
    assert_eq!(join(&mut harness, 3, (0, 0), None).1[0], "SNAP 2:0");
    propose(&mut harness, 1);
    let (_, outputs) = join(&mut harness, 3, (0, 0), None);
    assert_eq!(
        outputs,
        [
            "closes connection",
            "SNAP 2:0",
            "snapshot data",
            "PROPOSAL 2:1",
            "NEWLEADER 2:0"
        ][1..]
    );
    harness.recv(QuorumMessage::Ack(zxid(2, 1)));
    let (_, outputs) = join(&mut harness, 3, (0, 0), None);
    assert_eq!(
        outputs[..2],
        ["LEADERINFO 2:0 zk-zab 1 ends=200000001", "SNAP 2:1"]
    );
}

#[test]
fn h8_diverged_apache_learner_gets_trunc_then_snap() {
    let join_apache = |harness: &mut Harness, last| {
        let (conn_id, _) = harness.connect_learner(3, 1, b"");
        let message = QuorumMessage::AckEpoch(last, Some(1));
        (conn_id, harness.recv_on(conn_id, message))
    };
    // The learner has transaction 1:4, which the leader lacks. The leader has a quorum without this
    // learner.
    let mut harness = leader();
    assert_eq!(
        join_apache(&mut harness, zxid(1, 4)).1,
        ["TRUNC 1:3", "closes connection"]
    );
    let (conn_id, outputs) = join_apache(&mut harness, zxid(1, 3));
    assert_eq!(
        outputs[0], "SNAP 2:0",
        "SNAP must follow regardless of the reported zxid"
    );
    harness.ack(conn_id, 2, 0);
    assert_eq!(
        join_apache(&mut harness, zxid(1, 3)).1[0],
        "DIFF 1:3",
        "the learner must get a normal DIFF after the resync"
    );
    // A zk-zab learner needs only the TRUNC.
    let (conn_id, _) = harness.connect_learner(3, 1, b"zk-zab 1");
    let outputs = harness.ack_epoch(conn_id, zxid(1, 4), Some(1));
    assert_eq!(outputs, ["TRUNC 1:3", "NEWLEADER 2:0"]);
}

#[test]
fn h8_resync_is_deferred_while_learner_is_needed_for_quorum() {
    let mut harness = Harness::leader(recovered(1..4));
    harness.conn_id = harness.connect_learner(1, 1, b"").0;
    // The learner's current epoch is older than the leader's, but its log is longer.
    harness.recv(QuorumMessage::AckEpoch(zxid(1, 4), Some(0)));
    harness.recv(QuorumMessage::Ack(zxid(2, 0)));
    assert_eq!(harness.member.role(), Role::Leading(Epoch(2)));
    assert!(!harness.closes_after_ms(300));
    let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
    harness.ack(conn_id, 2, 0);
    assert!(harness.closes_after_ms(300));
    let (conn_id, _) = harness.connect_learner(1, 2, b"");
    let outputs = harness.ack_epoch(conn_id, zxid(1, 3), None);
    assert_eq!(outputs, ["TRUNC 1:3", "closes connection"]);
}

/// The leader cannot determine where the histories diverge, so it first sends a SNAP. An Apache
/// learner keeps the discarded transactions in its log after a SNAP, so the two-step resync is
/// still required.
#[test]
fn h8_diverged_apache_learner_is_resynced_even_after_snap() {
    let mut state = recovered(1..4);
    state.txns.push(txn(3, 1));
    (state.current_epoch, state.accepted_epoch) = (Epoch(3), Epoch(3));
    let mut harness = Harness::leader(state);
    harness.conn_id = harness.connect_learner(1, 1, b"").0;
    let outputs = harness.recv(QuorumMessage::AckEpoch(zxid(1, 5), Some(1)));
    assert_eq!(outputs[1], "SNAP 3:1");
    harness.recv(QuorumMessage::Ack(zxid(4, 0)));
    let (conn_id, _) = join(&mut harness, 3, (3, 1), Some(3));
    harness.ack(conn_id, 4, 0);
    assert!(harness.closes_after_ms(300));
    for expected in [
        &["TRUNC 1:3", "closes connection"][..],
        &["SNAP 4:0", "snapshot data", "NEWLEADER 4:0"],
    ] {
        let (conn_id, _) = harness.connect_learner(1, 4, b"");
        assert_eq!(harness.ack_epoch(conn_id, zxid(3, 1), None), expected);
    }
}

#[test]
fn b7_learner_does_not_time_out_while_leader_waits_for_quorum() {
    let mut harness = Harness::leader(recovered(1..4));
    let (voter, _) = harness.connect_learner(1, 1, b"zk-zab 1");
    let (observer, _) = harness.connect_learner(7, 1, b"zk-zab 1");
    for conn_id in [voter, observer] {
        harness.ack_epoch(conn_id, zxid(1, 3), Some(1));
    }
    assert!(harness.ack(observer, 2, 0).is_empty());
    harness.advance_ms(5000);
    harness.ack(voter, 2, 0);
    assert_eq!(harness.advance_ms(0), ["PING 1:3", "PING 1:3"]);
}

#[test]
fn b1_proposal_is_rejected_unless_it_has_the_next_zxid() {
    let mut harness = leader();
    assert_eq!(harness.member.next_zxid(), Some(zxid(2, 1)));
    assert!(!harness.member.propose(txn(2, 2)));
    assert!(!harness.member.propose(txn(3, 1)));
    // `b1_new_epoch_starts_when_zxid_counter_is_exhausted` in `transcripts.rs` covers the rest of
    // rule B1.
}

#[test]
fn b2_b3_proposal_is_committed_once_any_quorum_acknowledges_it() {
    let mut harness = leader();
    let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
    harness.ack(conn_id, 2, 0);
    harness.disk_is_slow = true;
    let outputs = propose(&mut harness, 1);
    assert_eq!(outputs, ["PROPOSAL 2:1", "PROPOSAL 2:1", "logs 2:1"]);
    propose(&mut harness, 2);
    // An ACK must not count for transactions that have not been proposed yet.
    assert!(
        harness.recv(QuorumMessage::Ack(zxid(2, 9))).is_empty(),
        "one ACK is not a quorum"
    );
    let outputs = harness.ack(conn_id, 2, 1);
    assert_eq!(
        outputs[0], "applies 2:1",
        "two follower ACKs must be enough to commit a proposal, even if the leader has not logged \
         it yet"
    );
    assert_eq!(harness.complete_writes()[0], "applies 2:2");
    assert!(!propose(&mut harness, 3).contains(&"applies 2:3".to_owned()));
    assert!(harness.complete_writes().is_empty());
}

#[test]
fn b6_b7_leader_pings_learners_and_steps_down_if_too_few_respond() {
    let mut harness = leader();
    assert_eq!(harness.advance_ms(0), ["PING 1:3"]);
    assert!(harness.advance_ms(299).is_empty());
    assert_eq!(harness.advance_ms(1), ["PING 1:3"]);
    // This is an Apache learner, so `syncLimit` applies.
    let limit = TIMEOUTS.tick_time * TIMEOUTS.sync_limit;
    assert!(harness.run_ms(limit.as_millis() as u64 - 400).is_empty());
    let outputs = harness.advance_ms(300);
    assert_eq!(outputs, ["closes connection", "enters LOOKING"]);
}

#[test]
fn b8_follower_that_never_acks_is_disconnected() {
    let mut harness = leader();
    let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
    harness.ack(conn_id, 2, 0);
    harness.advance_ms(0);
    propose(&mut harness, 1);
    harness.recv(QuorumMessage::Ack(zxid(2, 1)));
    let mut elapsed_ms = 0;
    // The follower replies to pings, but its disk is stuck.
    while !harness.closes_after_ms(300) {
        elapsed_ms += 300;
        for conn_id in [harness.conn_id, conn_id] {
            harness.recv_on(conn_id, QuorumMessage::Pong(zxid(2, 1), Vec::new()));
        }
    }
    let limit = (TIMEOUTS.tick_time * TIMEOUTS.sync_limit).as_millis();
    assert!(
        (limit - 300..=limit + 300).contains(&elapsed_ms),
        "{elapsed_ms}"
    );
    assert_eq!(harness.member.role(), Role::Leading(Epoch(2)));
}

/// The leader must drop a pending request when its connection closes. The learner forwards the
/// request again after reconnecting, so it would otherwise be applied twice.
#[test]
fn q6_request_from_closed_connection_does_not_block_sync() {
    let mut harness = leader();
    let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
    harness.ack(conn_id, 2, 0);
    harness.advance_ms(0);
    let request = ForwardedRequest {
        session: SessionId(1),
        cxid: Xid(1),
        op: OpCode::CREATE,
        body: Bytes::new(),
        authinfo: None,
    };
    let outputs = harness.recv_on(conn_id, QuorumMessage::Request(request));
    assert_eq!(outputs, ["prepares CREATE cxid=1"]);
    assert!(harness.member.sync(harness.now, 7));
    assert!(
        harness.drain_outputs().is_empty(),
        "the sync must wait for the earlier request"
    );
    assert_eq!(harness.member.learner_stats().unwrap().pending_syncs, 1);
    harness.member.on_disconnect(harness.now, conn_id);
    assert!(!harness.member.is_connected(conn_id));
    // The first reply is for the earlier ping, and the second one is for the sync's ping.
    let pong = || QuorumMessage::Pong(zxid(1, 3), Vec::new());
    let outputs = [
        harness.drain_outputs(),
        harness.recv(pong()),
        harness.recv(pong()),
    ]
    .concat();
    assert_eq!(outputs, ["PING 1:3", "completes sync 7"]);
}

/// Sending a large snapshot takes a long time, and clients keep writing in the meantime.
#[test]
fn h7_txns_committed_during_snapshot_transfer_are_sent_afterward() {
    let mut harness = leader();
    harness.snapshots_are_slow = true;
    let (conn_id, outputs) = join(&mut harness, 3, (0, 0), None);
    assert_eq!(outputs, ["SNAP 2:0", "snapshot data"]);
    propose(&mut harness, 1);
    harness.recv(QuorumMessage::Ack(zxid(2, 1)));
    // P10: the transfer may exceed `initLimit` as long as it makes progress.
    for _ in 0..20 {
        harness.now += TIMEOUTS.tick_time * (TIMEOUTS.init_limit - 1);
        harness.member.on_partial_packet(harness.now, conn_id);
    }
    assert!(
        propose(&mut harness, 2)
            .iter()
            .all(|line| line != "closes connection")
    );
    harness.member.on_snapshot_sent(harness.now, conn_id);
    let rest = [
        "PROPOSAL 2:1",
        "COMMIT 2:1",
        "PROPOSAL 2:2",
        "NEWLEADER 2:0",
    ];
    assert_eq!(harness.drain_outputs(), rest);

    // Commit more transactions than the leader keeps in memory.
    let (conn_id, _) = join(&mut harness, 3, (0, 0), None);
    for counter in 3..700 {
        propose(&mut harness, counter);
        harness.recv(QuorumMessage::Ack(zxid(2, counter)));
    }
    harness.member.on_snapshot_sent(harness.now, conn_id);
    assert_eq!(harness.drain_outputs(), ["reads log after 2:1"]);
}

/// A learner that requests a snapshot may have acknowledged transactions that the leader has logged
/// but not applied. The learner would lose these transactions if the snapshot did not include them.
#[test]
fn h16_snapshot_includes_all_txns_that_the_learner_may_have_acked() {
    for (epoch, expected) in [
        (
            None,
            &[
                "closes connection",
                "rebuilds tree from disk",
                "LEADERINFO 3:0 zk-zab 1 ends=200000001",
                "SNAP 2:1",
                "snapshot data",
            ][..],
        ),
        // This learner reports an empty history, so the leader need not rebuild its tree.
        (Some(0), &["SNAP 2:0", "snapshot data"]),
    ] {
        let mut harness = leader_with(RecoveredState {
            base_zxid: zxid(1, 2),
            log_start: zxid(1, 2),
            ..recovered(3..4)
        });
        harness.snapshots_are_slow = true;
        propose(&mut harness, 1);
        harness.member.on_disconnect(harness.now, harness.conn_id);
        harness.advance_ms(TIMEOUTS.tick_time.as_millis() as u64);
        assert_eq!(harness.member.role(), Role::Looking);
        harness.elect(2);
        let (first, _) = harness.connect_learner(1, 2, b"zk-zab 1");
        harness.ack_epoch(first, zxid(1, 3), Some(1));
        // An observer gets a snapshot of the leader's current tree.
        let (observer, _) = harness.connect_learner(7, 1, b"zk-zab 1");
        let outputs = harness.ack_epoch(observer, zxid(0, 0), Some(0));
        assert_eq!(outputs, ["SNAP 2:0", "snapshot data"]);

        let (conn_id, _) = harness.connect_learner(3, 3, b"zk-zab 1");
        let outputs = harness.ack_epoch(conn_id, zxid(0, 0), epoch);
        assert_eq!(outputs, expected);
    }
}
