//! What a learner does, rule by rule. The test is its leader, member 3.

use bytes::Bytes;
use zk_proto::Zxid;
use zk_proto::quorum::{LearnerInfo, QuorumMessage as Says};
use zk_zab::{RecoveredState, Role};

use crate::alone::{Alone, LIMITS, at, found, proposal};

const OURS: Bytes = Bytes::from_static(b"zk-zab 1");

fn proposes(epoch: u32) -> Says {
    Says::LeaderInfo(at(epoch, 0), LearnerInfo::PROTOCOL, Bytes::new())
}

/// It has the transactions 1:1 to 1:3, and follows in epoch 2.
fn follower(leader: Bytes) -> Alone {
    let mut alone = Alone::follower(found(1..4));
    alone.hear(Says::LeaderInfo(at(2, 0), LearnerInfo::PROTOCOL, leader));
    alone.hear(Says::Diff(at(1, 3)));
    alone.hear(Says::NewLeader(at(2, 0), Bytes::new()));
    alone.hear(Says::UpToDate);
    assert!(matches!(alone.member.role(), Role::Following(2, _)));
    alone
}

#[test]
fn p7_p8_an_epoch_is_accepted_once_and_on_disk() {
    let accepted = |accepted_epoch| RecoveredState {
        accepted_epoch,
        ..found(1..4)
    };
    let mut alone = Alone::follower(accepted(1));
    alone.disk_is_slow = true;
    assert_eq!(alone.hear(proposes(2)), ["writes acceptedEpoch 2"]);
    assert_eq!(alone.written(), ["ACKEPOCH 1:3 of epoch 1"]);
    let mut alone = Alone::follower(accepted(2));
    assert_eq!(alone.hear(proposes(2)), ["ACKEPOCH 1:3 -1"]);
    let mut alone = Alone::follower(accepted(3));
    assert_eq!(alone.hear(proposes(2)), ["hangs up"]);
}

#[test]
fn p10_a_leader_that_does_not_answer_yet_is_tried_again() {
    let mut alone = Alone::follower(found(1..4));
    for _ in 1..5 {
        alone.member.on_disconnect(alone.now, alone.link);
        assert!(alone.outcome().is_empty());
        assert_eq!(
            alone.pass(100),
            ["dials 3", "FOLLOWERINFO 1:0 I am 2 zk-zab 1"]
        );
    }
    alone.member.on_disconnect(alone.now, alone.link);
    assert_eq!(alone.outcome(), ["hangs up"]);
}

#[test]
fn h9_a_history_has_a_beginning() {
    for says in [
        proposal(1, 4),
        Says::NewLeader(at(2, 0), Bytes::new()),
        Says::UpToDate,
    ] {
        let mut alone = Alone::follower(found(1..4));
        alone.hear(proposes(2));
        assert_eq!(alone.hear(says), ["hangs up"]);
    }
    // Behind an image comes what it has.
    let mut alone = Alone::follower(found(1..4));
    alone.hear(proposes(2));
    assert!(alone.hear(Says::Snap(at(1, 9))).is_empty());
    alone.member.on_snapshot_received(alone.now, alone.link);
    assert_eq!(
        alone.outcome(),
        ["writes the image of 1:9", "uses the image"]
    );
    assert!(alone.hear(proposal(1, 9)).is_empty());
    assert!(alone.hear(Says::Commit(at(1, 9))).is_empty());
    assert_eq!(alone.hear(proposal(1, 10)), ["writes 1:10"]);
}

#[test]
fn an_image_is_awaited_until_it_is_read_or_the_connection_ends() {
    let mut alone = Alone::follower(found(1..4));
    alone.hear(proposes(2));
    assert!(!alone.member.expects_snapshot(alone.link));
    alone.hear(Says::Snap(at(1, 9)));
    assert!(alone.member.expects_snapshot(alone.link));
    assert!(alone.member.on_snapshot_received(alone.now, alone.link));
    assert!(!alone.member.expects_snapshot(alone.link));

    let mut alone = Alone::follower(found(1..4));
    alone.hear(proposes(2));
    alone.hear(Says::Snap(at(1, 9)));
    let link = alone.link;
    // This member itself ends it, so nobody tells it that the connection is gone.
    assert_eq!(alone.hear(proposal(1, 10))[0], "hangs up");
    assert!(!alone.member.expects_snapshot(link));
    assert!(!alone.member.on_snapshot_received(alone.now, link));
}

#[test]
fn h10_what_cannot_go_on_asks_for_an_image_once() {
    let image = |alone: &mut Alone| {
        // It is back at the same leader, without an election.
        assert_eq!(alone.hear(proposes(2)), ["ACKEPOCH 0:0 -1"]);
        alone.hear(Says::Snap(at(2, 0)));
        alone.member.on_snapshot_received(alone.now, alone.link);
        alone.outcome();
    };
    let again = ["dials 3", "FOLLOWERINFO 2:0 I am 2 zk-zab 1"];
    for gap in [
        proposal(2, 2),
        proposal(1, 3),
        proposal(1, 5),
        Says::Commit(at(2, 1)),
    ] {
        let mut alone = follower(OURS);
        let said = alone.hear(gap.clone());
        assert_eq!(
            said,
            [&["hangs up", "looks for a leader"], &again[..]].concat()
        );
        image(&mut alone);
        assert_eq!(alone.hear(proposal(2, 2)), ["hangs up"], "one is enough");
    }
    // The disk has nothing to which it could go back.
    let mut alone = Alone::follower(RecoveredState {
        log_start: at(1, 3),
        ..found([])
    });
    alone.hear(proposes(2));
    assert_eq!(
        alone.hear(Says::Trunc(at(1, 2))),
        [&["hangs up"], &again[..]].concat()
    );
    image(&mut alone);
}

#[test]
fn h10_a_later_epoch_is_told_the_truth_and_then_asked_for_an_image() {
    let mut alone = follower(OURS);
    alone.hear(proposal(2, 2));
    let said = alone.hear(proposes(3));
    assert_eq!(said, ["writes acceptedEpoch 3", "ACKEPOCH 1:3 of epoch 2"]);
    assert_eq!(
        alone.hear(Says::Diff(at(1, 3)))[..2],
        ["hangs up", "dials 3"]
    );
    assert_eq!(alone.hear(proposes(3)), ["ACKEPOCH 0:0 -1"]);
    // A leader without a history has no image: then there is nothing to keep.
    let said = alone.hear(Says::Diff(Zxid(0)));
    assert_eq!(
        said,
        ["cuts its log behind 0:0", "builds its tree from disk"]
    );
}

#[test]
fn h11_a_tree_that_differs_is_replaced_once() {
    let mut alone = follower(OURS);
    assert!(alone.member.on_digest_mismatch(alone.now));
    assert_eq!(
        alone.outcome()[..3],
        ["hangs up", "looks for a leader", "dials 3"]
    );
    assert_eq!(alone.hear(proposes(2)), ["ACKEPOCH 0:0 -1"]);
    alone.hear(Says::Snap(at(2, 0)));
    alone.member.on_snapshot_received(alone.now, alone.link);
    alone.hear(Says::NewLeader(at(2, 0), Bytes::new()));
    alone.hear(Says::UpToDate);
    assert!(
        !alone.member.on_digest_mismatch(alone.now),
        "another one would not help"
    );
    assert!(alone.outcome().is_empty());
}

/// As [`h11_a_tree_that_differs_is_replaced_once`]: it goes on as well as it can, and the next leader is asked.
#[test]
fn h11_who_differs_all_the_same_asks_the_next_leader() {
    let mut alone = follower(OURS);
    alone.member.on_digest_mismatch(alone.now);
    alone.outcome();
    alone.hear(proposes(2));
    alone.hear(Says::Snap(at(2, 0)));
    alone.member.on_snapshot_received(alone.now, alone.link);
    alone.hear(Says::NewLeader(at(2, 0), Bytes::new()));
    alone.hear(Says::UpToDate);
    alone.member.on_digest_mismatch(alone.now);
    // The connection is lost, and the leader is still there: nothing has changed.
    alone.member.on_disconnect(alone.now, alone.link);
    alone.elect(3);
    assert_eq!(alone.hear(proposes(2)), ["ACKEPOCH 2:0 -1"]);
    alone.member.on_disconnect(alone.now, alone.link);
    alone.elect(3);
    alone.hear(proposes(3));
    assert_eq!(
        alone.hear(Says::Diff(at(2, 0)))[..2],
        ["hangs up", "dials 3"]
    );
    assert_eq!(alone.hear(proposes(3)), ["ACKEPOCH 0:0 -1"]);
}

#[test]
fn h11_a_tree_that_the_log_contradicts_is_replaced() {
    let mut alone = Alone::follower(RecoveredState {
        has_digest_mismatch: true,
        ..found(1..4)
    });
    alone.hear(proposes(2));
    alone.hear(Says::Diff(at(1, 3)));
    assert_eq!(alone.hear(proposes(2)), ["ACKEPOCH 0:0 -1"]);
}

#[test]
fn h11_who_has_to_lead_builds_its_tree_anew() {
    let mut alone = follower(OURS);
    alone.member.on_digest_mismatch(alone.now);
    alone.outcome();
    // The leader is gone, too.
    for _ in 0..5 {
        alone.member.on_disconnect(alone.now, alone.link);
        alone.pass(100);
    }
    assert_eq!(alone.elect(2), ["builds its tree from disk"]);
}

#[test]
fn h12_h13_the_history_is_on_disk_before_it_is_acknowledged() {
    let mut alone = Alone::follower(found(1..4));
    alone.hear(proposes(2));
    alone.disk_is_slow = true;
    alone.hear(Says::Diff(at(1, 4)));
    alone.hear(proposal(1, 4));
    alone.hear(Says::Commit(at(1, 4)));
    assert_eq!(alone.hear(proposal(1, 5)), ["writes 1:5"]);
    let said = alone.hear(Says::NewLeader(at(2, 0), Bytes::new()));
    assert_eq!(said, ["writes currentEpoch 2"]);
    assert_eq!(alone.written(), ["ACK 2:0", "ACK 1:5"]);
    // What was not committed before waits.
    let said = alone.hear(Says::UpToDate);
    assert_eq!(said, ["applies 1:4", "follows 3 in epoch 2", "ACK 2:0"]);
    assert_eq!(alone.hear(Says::Commit(at(1, 5))), ["applies 1:5"]);
}

#[test]
fn b5_each_proposal_is_acknowledged_in_its_order() {
    let mut alone = follower(Bytes::new());
    alone.disk_is_slow = true;
    alone.hear(proposal(2, 1));
    alone.hear(proposal(2, 2));
    assert_eq!(alone.written(), ["ACK 2:1", "ACK 2:2"]);
    let said = alone.hear(Says::Commit(at(2, 2)));
    assert_eq!(
        said[..2],
        ["hangs up", "looks for a leader"],
        "2:1 is older"
    );
}

#[test]
fn b9_between_ours_one_answer_speaks_for_a_group() {
    let mut alone = follower(OURS);
    alone.disk_is_slow = true;
    for counter in 1..4 {
        alone.hear(proposal(2, counter));
    }
    assert_eq!(alone.written(), ["ACK 2:3"]);
    let said = alone.hear(Says::Commit(at(2, 2)));
    assert_eq!(said, ["applies 2:1", "applies 2:2"]);
    let said = alone.hear(Says::Commit(at(2, 4)));
    assert_eq!(said[0], "hangs up", "it was not proposed");
    let mut alone = follower(OURS);
    alone.hear(proposal(2, 1));
    alone.hear(Says::Commit(at(2, 1)));
    let said = alone.hear(Says::Commit(at(2, 1)));
    assert_eq!(said[0], "hangs up", "it was committed before");
}

#[test]
fn b7_a_silent_leader_is_left() {
    let (mut ours, mut other) = (follower(OURS), follower(Bytes::new()));
    for alone in [&mut ours, &mut other] {
        assert!(alone.pass(1199).is_empty());
    }
    assert_eq!(ours.pass(1), ["hangs up", "looks for a leader"]);
    let left = LIMITS.tick_time * LIMITS.sync_limit - std::time::Duration::from_millis(1199);
    assert!(other.pass(left.as_millis() as u64 - 1).is_empty());
    assert_eq!(other.pass(1), ["hangs up", "looks for a leader"]);
}

#[test]
fn w2_no_transaction_is_written_before_its_epoch() {
    let mut alone = Alone::follower(found(1..4));
    alone.hear(proposes(4));
    alone.hear(Says::Diff(at(3, 1)));
    assert_eq!(alone.hear(proposal(1, 4)), ["writes 1:4"]);
    assert_eq!(
        alone.hear(proposal(3, 1)),
        ["writes currentEpoch 3", "writes 3:1"]
    );
    let said = alone.hear(Says::NewLeader(at(4, 0), Bytes::new()));
    assert_eq!(said[..2], ["writes currentEpoch 4", "ACK 4:0"]);
}

#[test]
fn w1_w3_w4_a_log_is_cut_and_replaced_in_the_order_of_writes() {
    let mut alone = Alone::follower(found(1..4));
    alone.hear(proposes(2));
    alone.disk_is_slow = true;
    let said = alone.hear(Says::Trunc(at(1, 2)));
    assert_eq!(
        said,
        ["cuts its log behind 1:2", "builds its tree from disk"]
    );
    assert_eq!(alone.hear(proposal(1, 3)), ["writes 1:3"]);
    let said = alone.hear(Says::NewLeader(at(2, 0), Bytes::new()));
    assert_eq!(said, ["writes currentEpoch 2"], "and says nothing");
    assert_eq!(alone.written(), ["ACK 2:0", "ACK 1:3"]);
}

#[test]
fn w5_a_member_votes_when_its_disk_is_done() {
    let mut alone = follower(OURS);
    alone.disk_is_slow = true;
    alone.hear(proposal(2, 1));
    alone.member.on_disconnect(alone.now, alone.link);
    assert_eq!(alone.outcome(), ["hangs up", "looks for a leader"]);
    assert_eq!(alone.member.next_deadline(), None, "it waits for the disk");
    alone.written();
    assert!(alone.member.next_deadline().is_some());
}

#[test]
fn w6_a_part_of_a_history_is_marked_on_disk() {
    let mut alone = Alone::follower(RecoveredState {
        may_have_lost_log: true,
        ..RecoveredState::default()
    });
    alone.hear(proposes(2));
    assert_eq!(
        alone.hear(Says::Diff(at(2, 1))),
        ["writes that it is blank"]
    );
    alone.hear(proposal(2, 1));
    let said = alone.hear(Says::NewLeader(at(2, 0), Bytes::new()));
    assert_eq!(said[..2], ["writes that it is not blank", "ACK 2:0"]);
}
