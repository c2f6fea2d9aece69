//! What a leader does, rule by rule. It is member 2, and the test is its learners.

use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{ForwardedRequest, LearnerInfo, QuorumMessage as Says, ServerId};
use zk_proto::{OpCode, SessionId, Xid};
use zk_zab::{QuorumConnId, RecoveredState, Role};

use crate::harness::{Harness, TIMEOUTS, recovered, txn, zxid};

/// It leads epoch 2 with the transactions 1:1 to 1:3. Its one learner is member 1.
fn leader() -> Harness {
    leader_with(recovered(1..4))
}

fn leader_with(state: RecoveredState) -> Harness {
    let last = state.txns.last().expect("there is a history").zxid;
    let mut harness = Harness::leader(state);
    let (conn_id, outputs) = harness.connect_learner(1, 1, b"");
    assert_eq!(outputs, ["writes acceptedEpoch 2", "LEADERINFO 2:0"]);
    harness.conn_id = conn_id;
    harness.recv(Says::AckEpoch(last, Some(1)));
    harness.recv(Says::Ack(zxid(2, 0)));
    assert_eq!(harness.member.role(), Role::Leading(2));
    harness
}

/// A learner comes that has this.
fn join(
    harness: &mut Harness,
    sid: i64,
    last: (u32, u32),
    epoch: Option<i32>,
) -> (QuorumConnId, Vec<String>) {
    let (conn_id, _) = harness.connect_learner(sid, 1, b"zk-zab 1");
    let message = Says::AckEpoch(zxid(last.0, last.1), epoch);
    (conn_id, harness.recv_on(conn_id, message))
}

fn propose(harness: &mut Harness, counter: u32) -> Vec<String> {
    assert!(harness.member.propose(txn(2, counter)));
    harness.drain_outputs()
}

#[test]
fn p1_new_epoch_exceeds_accepted_epochs_of_quorum() {
    let mut harness = Harness::leader(recovered(1..4));
    harness.disk_is_slow = true;
    let (_, outputs) = harness.connect_learner(1, 6, b"");
    assert_eq!(outputs, ["writes acceptedEpoch 7"]);
    assert_eq!(harness.complete_writes(), ["LEADERINFO 7:0"]);
    let (_, outputs) = harness.connect_learner(3, 1, b"");
    assert_eq!(outputs, ["LEADERINFO 7:0"]);
}

#[test]
fn p2_repeated_ackepoch_does_not_count_toward_quorum() {
    let mut harness = Harness::leader(recovered(1..4));
    let (one, _) = harness.connect_learner(1, 1, b"");
    let (other, _) = harness.connect_learner(3, 1, b"");
    assert!(
        harness
            .recv_on(one, Says::AckEpoch(zxid(1, 3), None))
            .is_empty()
    );
    let outputs = harness.recv_on(other, Says::AckEpoch(zxid(1, 3), Some(1)));
    assert_eq!(outputs[0], "writes currentEpoch 2");
}

/// Else all would wait for `initLimit`: whoever has accepted the epoch already can only accept a later one.
#[test]
fn p2_leader_steps_down_when_ackepoch_quorum_is_impossible() {
    let run = |other_replies: bool| {
        let mut harness = Harness::leader(recovered(1..4));
        let (one, _) = harness.connect_learner(1, 1, b"");
        let (other, _) = harness.connect_learner(3, 1, b"");
        let repeated_ack = Says::AckEpoch(zxid(1, 3), None);
        assert!(harness.recv_on(one, repeated_ack.clone()).is_empty());
        if other_replies {
            return harness.recv_on(other, repeated_ack);
        }
        harness.member.on_disconnect(harness.now, other);
        harness.drain_outputs()
    };
    assert_eq!(run(true), ["hangs up", "hangs up"]);
    assert_eq!(run(false), ["hangs up"]);
}

#[test]
fn p3_learner_with_newer_history_is_rejected() {
    for (last, epoch) in [(zxid(1, 4), 1), (zxid(1, 1), 2)] {
        let mut harness = Harness::leader(recovered(1..4));
        let (conn_id, _) = harness.connect_learner(1, 1, b"");
        let outputs = harness.recv_on(conn_id, Says::AckEpoch(last, Some(epoch)));
        assert_eq!(outputs, ["hangs up"]);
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
    let outputs = harness.recv_on(conn_id, Says::FollowerInfo(zxid(1, 0), info));
    assert_eq!(outputs, ["hangs up"]);
}

#[test]
fn p5_b4_observer_is_served_but_not_counted() {
    let mut harness = Harness::leader(recovered(1..4));
    assert!(harness.connect_learner(7, 1, b"").1.is_empty());
    let mut harness = leader();
    let (observer, outputs) = join(&mut harness, 7, (1, 3), Some(1));
    assert_eq!(outputs, ["DIFF 1:3", "NEWLEADER 2:0"]);
    assert_eq!(
        harness.recv_on(observer, Says::Ack(zxid(2, 0))),
        ["UPTODATE"]
    );
    assert_eq!(propose(&mut harness, 1), ["PROPOSAL 2:1", "writes 2:1"]);
    assert!(harness.recv_on(observer, Says::Ack(zxid(2, 1))).is_empty());
    let outputs = harness.recv(Says::Ack(zxid(2, 1)));
    assert_eq!(outputs, ["applies 2:1", "COMMIT 2:1", "INFORM 2:1"]);
}

#[test]
fn p6_leader_steps_down_when_learner_accepted_later_epoch() {
    let mut harness = leader();
    let (_, outputs) = harness.connect_learner(3, 5, b"");
    assert_eq!(outputs, ["hangs up", "hangs up", "looks for a leader"]);
}

#[test]
fn p9_leaderinfo_carries_extension_only_for_zk_zab_learners() {
    let mut harness = leader();
    assert_eq!(
        harness.connect_learner(3, 1, b"zk-zab 1").1,
        ["LEADERINFO 2:0 zk-zab 1"]
    );
    assert_eq!(harness.connect_learner(7, 1, b"").1, ["LEADERINFO 2:0"]);
}

#[test]
fn p10_leader_without_quorum_steps_down_after_init_limit() {
    let mut harness = Harness::leader(recovered(1..4));
    let limit = TIMEOUTS.tick_time * TIMEOUTS.init_limit;
    assert!(harness.advance_ms(limit.as_millis() as u64 - 1).is_empty());
    assert!(harness.member.next_deadline() > Some(harness.now));
    harness.advance_ms(1);
    assert_eq!(harness.member.next_zxid(), None);
    // It looks again, and does not propose an epoch.
    assert!(harness.connect_learner(1, 1, b"").1.is_empty());
}

#[test]
fn p10_early_learner_waits_for_election_result() {
    for (leader, expected) in [
        (2, &["writes acceptedEpoch 2", "LEADERINFO 2:0"][..]),
        (
            3,
            &["hangs up", "dials 3", "FOLLOWERINFO 1:0 I am 2 zk-zab 1"],
        ),
    ] {
        let mut harness = Harness::looking(recovered(1..4));
        assert!(harness.connect_learner(1, 1, b"").1.is_empty());
        let (premature, _) = harness.connect_learner(1, 1, b"");
        assert_eq!(
            harness.recv_on(premature, Says::Ack(zxid(1, 1))),
            ["hangs up"]
        );
        assert_eq!(harness.elect(leader), expected);
    }
}

#[test]
fn h1_h14_new_epoch_commits_entire_leader_log() {
    let mut harness = Harness::leader(recovered(1..4));
    harness.conn_id = harness.connect_learner(1, 1, b"").0;
    let outputs = harness.recv(Says::AckEpoch(zxid(1, 2), Some(1)));
    let history = ["DIFF 1:3", "PROPOSAL 1:3", "COMMIT 1:3", "NEWLEADER 2:0"];
    assert_eq!(outputs[1..], history);
    // Some acknowledge transactions first.
    assert!(harness.recv(Says::Ack(zxid(1, 3))).is_empty());
    let outputs = harness.recv(Says::Ack(zxid(2, 0)));
    assert_eq!(outputs, ["leads epoch 2", "UPTODATE"]);
}

#[test]
fn h2_h3_joining_learner_misses_no_proposal_or_commit() {
    let mut harness = leader();
    propose(&mut harness, 1);
    harness.recv(Says::Ack(zxid(2, 1)));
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
    assert_eq!(outputs, ["PROPOSAL 2:3", "PROPOSAL 2:3", "writes 2:3"]);
    let outputs = harness.recv(Says::Ack(zxid(2, 3)));
    let expected = ["applies 2:2", "applies 2:3", "COMMIT 2:2", "COMMIT 2:3"];
    assert_eq!(outputs, expected, "the learner hears of them later");
    let outputs = harness.recv_on(conn_id, Says::Ack(zxid(2, 0)));
    // B9: it is one of ours.
    assert_eq!(outputs, ["UPTODATE", "COMMIT 2:3"]);
}

/// It may have asked for one of them on its last connection, and is not told that it is proposed.
#[test]
fn h2_observer_sync_waits_for_earlier_proposals_to_commit() {
    let mut harness = leader();
    propose(&mut harness, 1);
    let (_, outputs) = join(&mut harness, 7, (1, 3), Some(1));
    assert!(outputs.is_empty());
    propose(&mut harness, 2);
    let outputs = harness.recv(Says::Ack(zxid(2, 1)));
    let history = ["DIFF 2:1", "PROPOSAL 2:1", "COMMIT 2:1", "NEWLEADER 2:0"];
    assert_eq!(
        outputs,
        [&["applies 2:1"], &history[..], &["COMMIT 2:1"]].concat()
    );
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
    assert_eq!(outputs, ["reads its log behind 1:3, or its tree"]);
    harness
        .member
        .on_log_read(harness.now, conn_id, zxid(1, 3), history(4..6));
    let outputs = harness.drain_outputs();
    let chunk = [
        "DIFF 1:8",
        "PROPOSAL 1:4",
        "COMMIT 1:4",
        "PROPOSAL 1:5",
        "COMMIT 1:5",
    ];
    assert_eq!(
        outputs,
        [&chunk[..], &["reads its log behind 1:5"]].concat()
    );
    // Meanwhile there is something new, and the log goes further than it has to.
    propose(&mut harness, 1);
    harness.recv(Says::Ack(zxid(2, 1)));
    harness
        .member
        .on_log_read(harness.now, conn_id, zxid(1, 5), history(6..9));
    let outputs = harness.drain_outputs();
    let proposed = outputs
        .iter()
        .filter_map(|line| line.strip_prefix("PROPOSAL "));
    assert_eq!(proposed.collect::<Vec<_>>(), ["1:6", "1:7", "1:8", "2:1"]);
    assert_eq!(outputs.last().unwrap(), "NEWLEADER 2:0");

    // Not there, with a gap, or without an end: an image, or the next time, if something was sent already.
    for (base_zxid, counters) in [(zxid(1, 4), 5..7), (zxid(1, 3), 5..7), (zxid(1, 3), 4..4)] {
        let mut harness = leader_with(in_memory());
        let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
        harness
            .member
            .on_log_read(harness.now, conn_id, base_zxid, history(counters));
        assert_eq!(
            harness.drain_outputs(),
            ["SNAP 2:0", "image", "NEWLEADER 2:0"]
        );
    }
    let mut harness = leader_with(in_memory());
    let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
    harness
        .member
        .on_log_read(harness.now, conn_id, zxid(1, 3), history(4..5));
    harness.drain_outputs();
    harness.member.on_log_unavailable(harness.now, conn_id);
    assert_eq!(harness.drain_outputs(), ["hangs up"]);
    assert_eq!(join(&mut harness, 3, (1, 4), None).1[0], "SNAP 2:0");
    // A piece from which a part of the log was purged meanwhile.
    let mut harness = leader_with(in_memory());
    let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
    let first_chunk = history(4..5);
    harness
        .member
        .on_log_read(harness.now, conn_id, zxid(1, 3), first_chunk);
    harness.drain_outputs();
    let later = vec![txn(2, 1)];
    harness
        .member
        .on_log_read(harness.now, conn_id, zxid(0, 9), later);
    assert_eq!(harness.drain_outputs(), ["hangs up"]);
    // The log is not whole from there on.
    let (_, outputs) = join(&mut harness, 3, (1, 1), Some(1));
    assert_eq!(outputs[0], "SNAP 2:0");
}

#[test]
fn h7_snap_zxid_is_later_than_history_it_replaces() {
    let mut harness = leader();
    assert_eq!(join(&mut harness, 3, (0, 0), None).1[0], "SNAP 2:0");
    propose(&mut harness, 1);
    let (_, outputs) = join(&mut harness, 3, (0, 0), None);
    assert_eq!(
        outputs,
        [
            "hangs up",
            "SNAP 2:0",
            "image",
            "PROPOSAL 2:1",
            "NEWLEADER 2:0"
        ][1..]
    );
    harness.recv(Says::Ack(zxid(2, 1)));
    assert_eq!(join(&mut harness, 3, (0, 0), None).1[0], "SNAP 2:1");
}

#[test]
fn h8_diverged_apache_learner_gets_trunc_then_snap() {
    let join_apache = |harness: &mut Harness, last| {
        let (conn_id, _) = harness.connect_learner(3, 1, b"");
        let message = Says::AckEpoch(last, Some(1));
        (conn_id, harness.recv_on(conn_id, message))
    };
    // It has 1:4, and a quorum stands without it.
    let mut harness = leader();
    assert_eq!(
        join_apache(&mut harness, zxid(1, 4)).1,
        ["TRUNC 1:3", "hangs up"]
    );
    let (conn_id, outputs) = join_apache(&mut harness, zxid(1, 3));
    assert_eq!(outputs[0], "SNAP 2:0", "whatever it says");
    harness.recv_on(conn_id, Says::Ack(zxid(2, 0)));
    assert_eq!(
        join_apache(&mut harness, zxid(1, 3)).1[0],
        "DIFF 1:3",
        "nothing is owed"
    );
    // One of ours forgets at once.
    let (conn_id, _) = harness.connect_learner(3, 1, b"zk-zab 1");
    let outputs = harness.recv_on(conn_id, Says::AckEpoch(zxid(1, 4), Some(1)));
    assert_eq!(outputs, ["TRUNC 1:3", "NEWLEADER 2:0"]);
}

#[test]
fn h8_resync_is_deferred_while_learner_is_needed_for_quorum() {
    let mut harness = Harness::leader(recovered(1..4));
    harness.conn_id = harness.connect_learner(1, 1, b"").0;
    // Its history is of an earlier epoch than the leader's would be, but longer.
    harness.recv(Says::AckEpoch(zxid(1, 4), Some(0)));
    harness.recv(Says::Ack(zxid(2, 0)));
    assert_eq!(harness.member.role(), Role::Leading(2));
    assert!(!harness.advance_ms(300).contains(&"hangs up".to_owned()));
    let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
    harness.recv_on(conn_id, Says::Ack(zxid(2, 0)));
    assert!(harness.advance_ms(300).contains(&"hangs up".to_owned()));
    let (conn_id, _) = harness.connect_learner(1, 2, b"");
    let outputs = harness.recv_on(conn_id, Says::AckEpoch(zxid(1, 3), None));
    assert_eq!(outputs, ["TRUNC 1:3", "hangs up"]);
}

/// The same where nobody knows how much it would have to forget: an image does not change what is in its log.
#[test]
fn h8_diverged_apache_learner_is_resynced_even_after_snap() {
    let mut state = recovered(1..4);
    state.txns.push(txn(3, 1));
    (state.current_epoch, state.accepted_epoch) = (3, 3);
    let mut harness = Harness::leader(state);
    harness.conn_id = harness.connect_learner(1, 1, b"").0;
    let outputs = harness.recv(Says::AckEpoch(zxid(1, 5), Some(1)));
    assert_eq!(outputs[1], "SNAP 3:1");
    harness.recv(Says::Ack(zxid(4, 0)));
    let (conn_id, _) = join(&mut harness, 3, (3, 1), Some(3));
    harness.recv_on(conn_id, Says::Ack(zxid(4, 0)));
    assert!(harness.advance_ms(300).contains(&"hangs up".to_owned()));
    for expected in [
        &["TRUNC 1:3", "hangs up"][..],
        &["SNAP 4:0", "image", "NEWLEADER 4:0"],
    ] {
        let (conn_id, _) = harness.connect_learner(1, 4, b"");
        assert_eq!(
            harness.recv_on(conn_id, Says::AckEpoch(zxid(3, 1), None)),
            expected
        );
    }
}

#[test]
fn b7_learner_waiting_for_quorum_does_not_time_out() {
    let mut harness = Harness::leader(recovered(1..4));
    let (voter, _) = harness.connect_learner(1, 1, b"zk-zab 1");
    let (observer, _) = harness.connect_learner(7, 1, b"zk-zab 1");
    for conn_id in [voter, observer] {
        harness.recv_on(conn_id, Says::AckEpoch(zxid(1, 3), Some(1)));
    }
    assert!(harness.recv_on(observer, Says::Ack(zxid(2, 0))).is_empty());
    harness.advance_ms(5000);
    harness.recv_on(voter, Says::Ack(zxid(2, 0)));
    assert_eq!(harness.advance_ms(0), ["PING 1:3", "PING 1:3"]);
}

#[test]
fn b1_proposal_must_use_next_zxid() {
    let mut harness = leader();
    assert_eq!(harness.member.next_zxid(), Some(zxid(2, 1)));
    assert!(!harness.member.propose(txn(2, 2)));
    assert!(!harness.member.propose(txn(3, 1)));
    // The rest is in the transcripts: `the_counter_is_used_up`.
}

#[test]
fn b2_b3_quorum_commits_regardless_of_ack_order() {
    let mut harness = leader();
    let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
    harness.recv_on(conn_id, Says::Ack(zxid(2, 0)));
    harness.disk_is_slow = true;
    let outputs = propose(&mut harness, 1);
    assert_eq!(outputs, ["PROPOSAL 2:1", "PROPOSAL 2:1", "writes 2:1"]);
    propose(&mut harness, 2);
    // Nobody has what is not proposed yet.
    assert!(
        harness.recv(Says::Ack(zxid(2, 9))).is_empty(),
        "one of three"
    );
    let outputs = harness.recv_on(conn_id, Says::Ack(zxid(2, 1)));
    assert_eq!(outputs[0], "applies 2:1", "without the leader's own disk");
    assert_eq!(harness.complete_writes()[0], "applies 2:2");
    assert!(!propose(&mut harness, 3).contains(&"applies 2:3".to_owned()));
    assert!(harness.complete_writes().is_empty());
}

#[test]
fn b6_b7_leader_pings_learners_and_steps_down_if_quorum_is_silent() {
    let mut harness = leader();
    assert_eq!(harness.advance_ms(0), ["PING 1:3"]);
    assert!(harness.advance_ms(299).is_empty());
    assert_eq!(harness.advance_ms(1), ["PING 1:3"]);
    // It is none of ours: zoo.cfg decides.
    let limit = TIMEOUTS.tick_time * TIMEOUTS.sync_limit;
    assert_eq!(
        harness.advance_ms(limit.as_millis() as u64 - 300),
        ["PING 1:3"]
    );
    assert_eq!(harness.advance_ms(300), ["hangs up", "looks for a leader"]);

    let mut harness = leader();
    let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
    harness.recv_on(conn_id, Says::Ack(zxid(2, 0)));
    harness.advance_ms(1200);
    assert_eq!(harness.advance_ms(300)[0], "hangs up", "one of ours");
    assert_eq!(harness.member.role(), Role::Leading(2));
}

#[test]
fn b8_follower_that_never_acks_is_disconnected() {
    let mut harness = leader();
    let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
    harness.recv_on(conn_id, Says::Ack(zxid(2, 0)));
    harness.advance_ms(0);
    propose(&mut harness, 1);
    harness.recv(Says::Ack(zxid(2, 1)));
    let mut elapsed_ms = 0;
    // It answers pings, but its disk does nothing.
    while !harness.advance_ms(300).contains(&"hangs up".to_owned()) {
        elapsed_ms += 300;
        for conn_id in [harness.conn_id, conn_id] {
            harness.recv_on(conn_id, Says::Pong(zxid(2, 1), Vec::new()));
        }
    }
    let limit = (TIMEOUTS.tick_time * TIMEOUTS.sync_limit).as_millis();
    assert!(
        (limit - 300..=limit + 300).contains(&elapsed_ms),
        "{elapsed_ms}"
    );
    assert_eq!(harness.member.role(), Role::Leading(2));
}

/// Its learner asks again on the next connection, and must not have both.
#[test]
fn q6_request_from_closed_connection_does_not_block_sync() {
    let mut harness = leader();
    let (conn_id, _) = join(&mut harness, 3, (1, 3), Some(1));
    harness.recv_on(conn_id, Says::Ack(zxid(2, 0)));
    harness.advance_ms(0);
    let request = ForwardedRequest {
        session: SessionId(1),
        cxid: Xid(1),
        op: OpCode::CREATE,
        body: Bytes::new(),
        authinfo: None,
    };
    let outputs = harness.recv_on(conn_id, Says::Request(request));
    assert_eq!(outputs, ["prepares CREATE with number 1"]);
    assert!(harness.member.sync(harness.now, 7));
    assert!(
        harness.drain_outputs().is_empty(),
        "the request comes first"
    );
    harness.member.on_disconnect(harness.now, conn_id);
    assert!(!harness.member.is_connected(conn_id));
    // One answer is for the ping before, the next one for the sync.
    let pong = || Says::Pong(zxid(1, 3), Vec::new());
    let outputs = [
        harness.drain_outputs(),
        harness.recv(pong()),
        harness.recv(pong()),
    ]
    .concat();
    assert_eq!(outputs, ["PING 1:3", "has synced 7"]);
}

/// What it would prepare next would rest on that tree. If the digests were wrong and not the tree, each transaction would cost an election.
#[test]
fn h15_leader_steps_down_on_digest_mismatch_at_most_once_per_minute() {
    let mut harness = leader_with(recovered(1..4));
    assert!(harness.member.on_digest_mismatch(harness.now));
    assert_eq!(
        harness.drain_outputs().last().unwrap(),
        "looks for a leader"
    );
    assert_eq!(harness.elect(2)[0], "builds its tree from disk");
    assert!(!harness.member.on_digest_mismatch(harness.now));
    harness.now += Duration::from_secs(60);
    assert!(harness.member.on_digest_mismatch(harness.now));
}

/// An image of a large tree takes long, and clients go on writing.
#[test]
fn h7_transactions_committed_during_snap_follow_snapshot() {
    let mut harness = leader();
    harness.snapshots_are_slow = true;
    let (conn_id, outputs) = join(&mut harness, 3, (0, 0), None);
    assert_eq!(outputs, ["SNAP 2:0", "image"]);
    propose(&mut harness, 1);
    harness.recv(Says::Ack(zxid(2, 1)));
    // P10: as long as it goes on, it may take longer than all the rest.
    for _ in 0..20 {
        harness.now += TIMEOUTS.tick_time * (TIMEOUTS.init_limit - 1);
        harness.member.on_snapshot_progress(harness.now, conn_id);
    }
    assert!(
        propose(&mut harness, 2)
            .iter()
            .all(|line| line != "hangs up")
    );
    harness.member.on_snapshot_sent(harness.now, conn_id);
    let rest = [
        "PROPOSAL 2:1",
        "COMMIT 2:1",
        "PROPOSAL 2:2",
        "NEWLEADER 2:0",
    ];
    assert_eq!(harness.drain_outputs(), rest);

    // More than is kept in memory.
    let (conn_id, _) = join(&mut harness, 3, (0, 0), None);
    for counter in 3..700 {
        propose(&mut harness, counter);
        harness.recv(Says::Ack(zxid(2, counter)));
    }
    harness.member.on_snapshot_sent(harness.now, conn_id);
    assert_eq!(harness.drain_outputs(), ["reads its log behind 2:1"]);
}

/// A learner that asks for an image may have acknowledged what this leader has only in its log. With the image it forgets that.
#[test]
fn h16_snapshot_includes_everything_learner_may_have_acked() {
    for (epoch, expected) in [
        (
            None,
            &["hangs up", "builds its tree from disk", "SNAP 2:1", "image"][..],
        ),
        // It says that it has nothing: others need not wait for it.
        (Some(0), &["SNAP 2:0", "image"]),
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
        harness.recv_on(first, Says::AckEpoch(zxid(1, 3), Some(1)));
        // An observer is sent an image of the tree that the leader has so far.
        let (observer, _) = harness.connect_learner(7, 1, b"zk-zab 1");
        let outputs = harness.recv_on(observer, Says::AckEpoch(zxid(0, 0), Some(0)));
        assert_eq!(outputs, ["SNAP 2:0", "image"]);

        let (conn_id, _) = harness.connect_learner(3, 3, b"zk-zab 1");
        let outputs = harness.recv_on(conn_id, Says::AckEpoch(zxid(0, 0), epoch));
        assert_eq!(outputs, expected);
    }
}
