//! What a leader does, rule by rule. It is member 2, and the test is its learners.

use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{ForwardedRequest, LearnerInfo, QuorumMessage as Says, ServerId};
use zk_proto::{OpCode, SessionId, Xid};
use zk_zab::{QuorumConnId, RecoveredState, Role};

use crate::alone::{Alone, LIMITS, at, found, txn};

/// It leads epoch 2 with the transactions 1:1 to 1:3. Its one learner is member 1.
fn leader() -> Alone {
    leader_with(found(1..4))
}

fn leader_with(found: RecoveredState) -> Alone {
    let last = found.txns.last().expect("there is a history").zxid;
    let mut alone = Alone::leader(found);
    let (link, said) = alone.greet(1, 1, b"");
    assert_eq!(said, ["writes acceptedEpoch 2", "LEADERINFO 2:0"]);
    alone.link = link;
    alone.hear(Says::AckEpoch(last, Some(1)));
    alone.hear(Says::Ack(at(2, 0)));
    assert_eq!(alone.member.role(), Role::Leading(2));
    alone
}

/// A learner comes that has this.
fn joins(
    alone: &mut Alone,
    id: i64,
    last: (u32, u32),
    epoch: Option<i32>,
) -> (QuorumConnId, Vec<String>) {
    let (link, _) = alone.greet(id, 1, b"zk-zab 1");
    let said = Says::AckEpoch(at(last.0, last.1), epoch);
    (link, alone.hear_from(link, said))
}

fn propose(alone: &mut Alone, counter: u32) -> Vec<String> {
    assert!(alone.member.propose(txn(2, counter)));
    alone.outcome()
}

#[test]
fn p1_the_new_epoch_is_later_than_all_that_a_quorum_knows() {
    let mut alone = Alone::leader(found(1..4));
    alone.disk_is_slow = true;
    let (_, said) = alone.greet(1, 6, b"");
    assert_eq!(said, ["writes acceptedEpoch 7"]);
    assert_eq!(alone.written(), ["LEADERINFO 7:0"]);
    let (_, said) = alone.greet(3, 1, b"");
    assert_eq!(said, ["LEADERINFO 7:0"]);
}

#[test]
fn p2_only_who_accepts_the_epoch_now_is_counted() {
    let mut alone = Alone::leader(found(1..4));
    let (one, _) = alone.greet(1, 1, b"");
    let (other, _) = alone.greet(3, 1, b"");
    assert!(
        alone
            .hear_from(one, Says::AckEpoch(at(1, 3), None))
            .is_empty()
    );
    let said = alone.hear_from(other, Says::AckEpoch(at(1, 3), Some(1)));
    assert_eq!(said[0], "writes currentEpoch 2");
}

/// Else all would wait for `initLimit`: whoever has accepted the epoch already can only accept a later one.
#[test]
fn p2_a_leader_without_hope_for_its_epoch_gives_up() {
    let hopeless = |other_answers: bool| {
        let mut alone = Alone::leader(found(1..4));
        let (one, _) = alone.greet(1, 1, b"");
        let (other, _) = alone.greet(3, 1, b"");
        let again = Says::AckEpoch(at(1, 3), None);
        assert!(alone.hear_from(one, again.clone()).is_empty());
        if other_answers {
            return alone.hear_from(other, again);
        }
        alone.member.on_disconnect(alone.now, other);
        alone.outcome()
    };
    assert_eq!(hopeless(true), ["hangs up", "hangs up"]);
    assert_eq!(hopeless(false), ["hangs up"]);
}

#[test]
fn p3_nobody_follows_who_has_more() {
    for (last, epoch) in [(at(1, 4), 1), (at(1, 1), 2)] {
        let mut alone = Alone::leader(found(1..4));
        let (link, _) = alone.greet(1, 1, b"");
        let said = alone.hear_from(link, Says::AckEpoch(last, Some(epoch)));
        assert_eq!(said, ["hangs up"]);
    }
}

#[test]
fn p4_nobody_follows_who_knows_later_members() {
    let mut alone = Alone::leader(found(1..4));
    let link = alone.member.next_conn_id();
    alone.member.on_connect(alone.now, link);
    let info = LearnerInfo {
        id: ServerId(1),
        protocol: LearnerInfo::PROTOCOL,
        config_version: Some(1),
        extension: Bytes::new(),
    };
    let said = alone.hear_from(link, Says::FollowerInfo(at(1, 0), info));
    assert_eq!(said, ["hangs up"]);
}

#[test]
fn p5_b4_who_has_no_vote_is_served_and_not_counted() {
    let mut alone = Alone::leader(found(1..4));
    assert!(alone.greet(7, 1, b"").1.is_empty());
    let mut alone = leader();
    let (observer, said) = joins(&mut alone, 7, (1, 3), Some(1));
    assert_eq!(said, ["DIFF 1:3", "NEWLEADER 2:0"]);
    assert_eq!(alone.hear_from(observer, Says::Ack(at(2, 0))), ["UPTODATE"]);
    assert_eq!(propose(&mut alone, 1), ["PROPOSAL 2:1", "writes 2:1"]);
    assert!(alone.hear_from(observer, Says::Ack(at(2, 1))).is_empty());
    let said = alone.hear(Says::Ack(at(2, 1)));
    assert_eq!(said, ["applies 2:1", "COMMIT 2:1", "INFORM 2:1"]);
}

#[test]
fn p6_a_learner_with_a_later_epoch_ends_this_one() {
    let mut alone = leader();
    let (_, said) = alone.greet(3, 5, b"");
    assert_eq!(said, ["hangs up", "hangs up", "looks for a leader"]);
}

#[test]
fn p9_our_members_know_each_other() {
    let mut alone = leader();
    assert_eq!(
        alone.greet(3, 1, b"zk-zab 1").1,
        ["LEADERINFO 2:0 zk-zab 1"]
    );
    assert_eq!(alone.greet(7, 1, b"").1, ["LEADERINFO 2:0"]);
}

#[test]
fn p10_a_leader_without_a_quorum_gives_up() {
    let mut alone = Alone::leader(found(1..4));
    let limit = LIMITS.tick_time * LIMITS.init_limit;
    assert!(alone.pass(limit.as_millis() as u64 - 1).is_empty());
    assert!(alone.member.next_deadline() > Some(alone.now));
    alone.pass(1);
    assert_eq!(alone.member.next_zxid(), None);
    // It looks again, and does not propose an epoch.
    assert!(alone.greet(1, 1, b"").1.is_empty());
}

#[test]
fn p10_who_comes_before_the_leader_knows_waits() {
    for (leader, said) in [
        (2, &["writes acceptedEpoch 2", "LEADERINFO 2:0"][..]),
        (
            3,
            &["hangs up", "dials 3", "FOLLOWERINFO 1:0 I am 2 zk-zab 1"],
        ),
    ] {
        let mut alone = Alone::looking(found(1..4));
        assert!(alone.greet(1, 1, b"").1.is_empty());
        let (hasty, _) = alone.greet(1, 1, b"");
        assert_eq!(alone.hear_from(hasty, Says::Ack(at(1, 1))), ["hangs up"]);
        assert_eq!(alone.elect(leader), said);
    }
}

#[test]
fn h1_h14_the_whole_log_is_the_history_of_a_new_epoch() {
    let mut alone = Alone::leader(found(1..4));
    alone.link = alone.greet(1, 1, b"").0;
    let said = alone.hear(Says::AckEpoch(at(1, 2), Some(1)));
    let history = ["DIFF 1:3", "PROPOSAL 1:3", "COMMIT 1:3", "NEWLEADER 2:0"];
    assert_eq!(said[1..], history);
    // Some acknowledge transactions first.
    assert!(alone.hear(Says::Ack(at(1, 3))).is_empty());
    let said = alone.hear(Says::Ack(at(2, 0)));
    assert_eq!(said, ["leads epoch 2", "UPTODATE"]);
}

#[test]
fn h2_h3_a_learner_that_joins_misses_nothing() {
    let mut alone = leader();
    propose(&mut alone, 1);
    alone.hear(Says::Ack(at(2, 1)));
    propose(&mut alone, 2);
    let (link, said) = joins(&mut alone, 3, (1, 3), Some(1));
    let history = [
        "DIFF 2:1",
        "PROPOSAL 2:1",
        "COMMIT 2:1",
        "PROPOSAL 2:2",
        "NEWLEADER 2:0",
    ];
    assert_eq!(said, history);
    let said = propose(&mut alone, 3);
    assert_eq!(said, ["PROPOSAL 2:3", "PROPOSAL 2:3", "writes 2:3"]);
    let said = alone.hear(Says::Ack(at(2, 3)));
    let told = ["applies 2:2", "applies 2:3", "COMMIT 2:2", "COMMIT 2:3"];
    assert_eq!(said, told, "the learner hears of them later");
    let said = alone.hear_from(link, Says::Ack(at(2, 0)));
    // B9: it is one of ours.
    assert_eq!(said, ["UPTODATE", "COMMIT 2:3"]);
}

/// It may have asked for one of them on its last connection, and is not told that it is proposed.
#[test]
fn h2_an_observer_waits_until_older_proposals_are_committed() {
    let mut alone = leader();
    propose(&mut alone, 1);
    let (_, said) = joins(&mut alone, 7, (1, 3), Some(1));
    assert!(said.is_empty());
    propose(&mut alone, 2);
    let said = alone.hear(Says::Ack(at(2, 1)));
    let history = ["DIFF 2:1", "PROPOSAL 2:1", "COMMIT 2:1", "NEWLEADER 2:0"];
    assert_eq!(
        said,
        [&["applies 2:1"], &history[..], &["COMMIT 2:1"]].concat()
    );
}

#[test]
fn h6_what_is_only_on_disk_comes_in_pieces() {
    let in_memory = || RecoveredState {
        base_zxid: at(1, 6),
        txns: (7..9).map(|counter| txn(1, counter)).collect(),
        log_start: at(1, 2),
        ..found([])
    };
    let history =
        |counters: std::ops::Range<u32>| counters.map(|counter| txn(1, counter)).collect();
    let mut alone = leader_with(in_memory());
    let (link, said) = joins(&mut alone, 3, (1, 3), Some(1));
    assert_eq!(said, ["reads its log behind 1:3, or its tree"]);
    alone
        .member
        .on_log_read(alone.now, link, at(1, 3), history(4..6));
    let said = alone.outcome();
    let piece = [
        "DIFF 1:8",
        "PROPOSAL 1:4",
        "COMMIT 1:4",
        "PROPOSAL 1:5",
        "COMMIT 1:5",
    ];
    assert_eq!(said, [&piece[..], &["reads its log behind 1:5"]].concat());
    // Meanwhile there is something new, and the log goes further than it has to.
    propose(&mut alone, 1);
    alone.hear(Says::Ack(at(2, 1)));
    alone
        .member
        .on_log_read(alone.now, link, at(1, 5), history(6..9));
    let said = alone.outcome();
    let proposed = said
        .iter()
        .filter_map(|said| said.strip_prefix("PROPOSAL "));
    assert_eq!(proposed.collect::<Vec<_>>(), ["1:6", "1:7", "1:8", "2:1"]);
    assert_eq!(said.last().unwrap(), "NEWLEADER 2:0");

    // Not there, with a gap, or without an end: an image, or the next time, if something was sent already.
    for (floor, counters) in [(at(1, 4), 5..7), (at(1, 3), 5..7), (at(1, 3), 4..4)] {
        let mut alone = leader_with(in_memory());
        let (link, _) = joins(&mut alone, 3, (1, 3), Some(1));
        alone
            .member
            .on_log_read(alone.now, link, floor, history(counters));
        assert_eq!(alone.outcome(), ["SNAP 2:0", "image", "NEWLEADER 2:0"]);
    }
    let mut alone = leader_with(in_memory());
    let (link, _) = joins(&mut alone, 3, (1, 3), Some(1));
    alone
        .member
        .on_log_read(alone.now, link, at(1, 3), history(4..5));
    alone.outcome();
    alone.member.on_log_unavailable(alone.now, link);
    assert_eq!(alone.outcome(), ["hangs up"]);
    assert_eq!(joins(&mut alone, 3, (1, 4), None).1[0], "SNAP 2:0");
    // A piece from which a part of the log was purged meanwhile.
    let mut alone = leader_with(in_memory());
    let (link, _) = joins(&mut alone, 3, (1, 3), Some(1));
    let begun = history(4..5);
    alone.member.on_log_read(alone.now, link, at(1, 3), begun);
    alone.outcome();
    let later = vec![txn(2, 1)];
    alone.member.on_log_read(alone.now, link, at(0, 9), later);
    assert_eq!(alone.outcome(), ["hangs up"]);
    // The log is not whole from there on.
    let (_, said) = joins(&mut alone, 3, (1, 1), Some(1));
    assert_eq!(said[0], "SNAP 2:0");
}

#[test]
fn h7_an_image_counts_as_later_than_what_it_replaces() {
    let mut alone = leader();
    assert_eq!(joins(&mut alone, 3, (0, 0), None).1[0], "SNAP 2:0");
    propose(&mut alone, 1);
    let (_, said) = joins(&mut alone, 3, (0, 0), None);
    assert_eq!(
        said,
        [
            "hangs up",
            "SNAP 2:0",
            "image",
            "PROPOSAL 2:1",
            "NEWLEADER 2:0"
        ][1..]
    );
    alone.hear(Says::Ack(at(2, 1)));
    assert_eq!(joins(&mut alone, 3, (0, 0), None).1[0], "SNAP 2:1");
}

#[test]
fn h8_others_forget_in_two_steps() {
    let joins = |alone: &mut Alone, last| {
        let (link, _) = alone.greet(3, 1, b"");
        let said = Says::AckEpoch(last, Some(1));
        (link, alone.hear_from(link, said))
    };
    // It has 1:4, and a quorum stands without it.
    let mut alone = leader();
    assert_eq!(joins(&mut alone, at(1, 4)).1, ["TRUNC 1:3", "hangs up"]);
    let (link, said) = joins(&mut alone, at(1, 3));
    assert_eq!(said[0], "SNAP 2:0", "whatever it says");
    alone.hear_from(link, Says::Ack(at(2, 0)));
    assert_eq!(
        joins(&mut alone, at(1, 3)).1[0],
        "DIFF 1:3",
        "nothing is owed"
    );
    // One of ours forgets at once.
    let (link, _) = alone.greet(3, 1, b"zk-zab 1");
    let said = alone.hear_from(link, Says::AckEpoch(at(1, 4), Some(1)));
    assert_eq!(said, ["TRUNC 1:3", "NEWLEADER 2:0"]);
}

#[test]
fn h8_nobody_is_sent_away_who_is_needed() {
    let mut alone = Alone::leader(found(1..4));
    alone.link = alone.greet(1, 1, b"").0;
    // Its history is of an earlier epoch than the leader's would be, but longer.
    alone.hear(Says::AckEpoch(at(1, 4), Some(0)));
    alone.hear(Says::Ack(at(2, 0)));
    assert_eq!(alone.member.role(), Role::Leading(2));
    assert!(!alone.pass(300).contains(&"hangs up".to_owned()));
    let (link, _) = joins(&mut alone, 3, (1, 3), Some(1));
    alone.hear_from(link, Says::Ack(at(2, 0)));
    assert!(alone.pass(300).contains(&"hangs up".to_owned()));
    let (link, _) = alone.greet(1, 2, b"");
    let said = alone.hear_from(link, Says::AckEpoch(at(1, 3), None));
    assert_eq!(said, ["TRUNC 1:3", "hangs up"]);
}

/// The same where nobody knows how much it would have to forget: an image does not change what is in its log.
#[test]
fn h8_an_image_is_not_enough_for_who_had_something_else() {
    let mut found = found(1..4);
    found.txns.push(txn(3, 1));
    (found.current_epoch, found.accepted_epoch) = (3, 3);
    let mut alone = Alone::leader(found);
    alone.link = alone.greet(1, 1, b"").0;
    let said = alone.hear(Says::AckEpoch(at(1, 5), Some(1)));
    assert_eq!(said[1], "SNAP 3:1");
    alone.hear(Says::Ack(at(4, 0)));
    let (link, _) = joins(&mut alone, 3, (3, 1), Some(3));
    alone.hear_from(link, Says::Ack(at(4, 0)));
    assert!(alone.pass(300).contains(&"hangs up".to_owned()));
    for expected in [
        &["TRUNC 1:3", "hangs up"][..],
        &["SNAP 4:0", "image", "NEWLEADER 4:0"],
    ] {
        let (link, _) = alone.greet(1, 4, b"");
        assert_eq!(
            alone.hear_from(link, Says::AckEpoch(at(3, 1), None)),
            expected
        );
    }
}

#[test]
fn b7_who_has_waited_for_the_others_was_not_silent() {
    let mut alone = Alone::leader(found(1..4));
    let (voter, _) = alone.greet(1, 1, b"zk-zab 1");
    let (observer, _) = alone.greet(7, 1, b"zk-zab 1");
    for link in [voter, observer] {
        alone.hear_from(link, Says::AckEpoch(at(1, 3), Some(1)));
    }
    assert!(alone.hear_from(observer, Says::Ack(at(2, 0))).is_empty());
    alone.pass(5000);
    alone.hear_from(voter, Says::Ack(at(2, 0)));
    assert_eq!(alone.pass(0), ["PING 1:3", "PING 1:3"]);
}

#[test]
fn b1_the_last_number_of_an_epoch_is_not_used() {
    let mut alone = leader();
    assert_eq!(alone.member.next_zxid(), Some(at(2, 1)));
    assert!(!alone.member.propose(txn(2, 2)));
    assert!(!alone.member.propose(txn(3, 1)));
    // The rest is in the transcripts: `the_counter_is_used_up`.
}

#[test]
fn b2_b3_a_quorum_commits_whatever_the_order_of_answers() {
    let mut alone = leader();
    let (link, _) = joins(&mut alone, 3, (1, 3), Some(1));
    alone.hear_from(link, Says::Ack(at(2, 0)));
    alone.disk_is_slow = true;
    let said = propose(&mut alone, 1);
    assert_eq!(said, ["PROPOSAL 2:1", "PROPOSAL 2:1", "writes 2:1"]);
    propose(&mut alone, 2);
    // Nobody has what is not proposed yet.
    assert!(alone.hear(Says::Ack(at(2, 9))).is_empty(), "one of three");
    let said = alone.hear_from(link, Says::Ack(at(2, 1)));
    assert_eq!(said[0], "applies 2:1", "without the leader's own disk");
    assert_eq!(alone.written()[0], "applies 2:2");
    assert!(!propose(&mut alone, 3).contains(&"applies 2:3".to_owned()));
    assert!(alone.written().is_empty());
}

#[test]
fn b6_b7_learners_are_asked_and_a_silent_quorum_ends_the_role() {
    let mut alone = leader();
    assert_eq!(alone.pass(0), ["PING 1:3"]);
    assert!(alone.pass(299).is_empty());
    assert_eq!(alone.pass(1), ["PING 1:3"]);
    // It is none of ours: zoo.cfg decides.
    let limit = LIMITS.tick_time * LIMITS.sync_limit;
    assert_eq!(alone.pass(limit.as_millis() as u64 - 300), ["PING 1:3"]);
    assert_eq!(alone.pass(300), ["hangs up", "looks for a leader"]);

    let mut alone = leader();
    let (link, _) = joins(&mut alone, 3, (1, 3), Some(1));
    alone.hear_from(link, Says::Ack(at(2, 0)));
    alone.pass(1200);
    assert_eq!(alone.pass(300)[0], "hangs up", "one of ours");
    assert_eq!(alone.member.role(), Role::Leading(2));
}

#[test]
fn b8_a_learner_that_acknowledges_nothing_is_sent_away() {
    let mut alone = leader();
    let (link, _) = joins(&mut alone, 3, (1, 3), Some(1));
    alone.hear_from(link, Says::Ack(at(2, 0)));
    alone.pass(0);
    propose(&mut alone, 1);
    alone.hear(Says::Ack(at(2, 1)));
    let mut passed = 0;
    // It answers pings, but its disk does nothing.
    while !alone.pass(300).contains(&"hangs up".to_owned()) {
        passed += 300;
        for link in [alone.link, link] {
            alone.hear_from(link, Says::Pong(at(2, 1), Vec::new()));
        }
    }
    let limit = (LIMITS.tick_time * LIMITS.sync_limit).as_millis();
    assert!((limit - 300..=limit + 300).contains(&passed), "{passed}");
    assert_eq!(alone.member.role(), Role::Leading(2));
}

/// Its learner asks again on the next connection, and must not have both.
#[test]
fn q6_what_came_on_a_lost_connection_holds_up_nobody() {
    let mut alone = leader();
    let (link, _) = joins(&mut alone, 3, (1, 3), Some(1));
    alone.hear_from(link, Says::Ack(at(2, 0)));
    alone.pass(0);
    let request = ForwardedRequest {
        session: SessionId(1),
        cxid: Xid(1),
        op: OpCode::CREATE,
        body: Bytes::new(),
        authinfo: None,
    };
    let said = alone.hear_from(link, Says::Request(request));
    assert_eq!(said, ["prepares CREATE with number 1"]);
    assert!(alone.member.sync(alone.now, 7));
    assert!(alone.outcome().is_empty(), "the request comes first");
    alone.member.on_disconnect(alone.now, link);
    assert!(!alone.member.is_connected(link));
    // One answer is for the ping before, the next one for the sync.
    let pong = || Says::Pong(at(1, 3), Vec::new());
    let said = [alone.outcome(), alone.hear(pong()), alone.hear(pong())].concat();
    assert_eq!(said, ["PING 1:3", "has synced 7"]);
}

/// What it would prepare next would rest on that tree. If the digests were wrong and not the tree, each transaction would cost an election.
#[test]
fn h15_a_leader_that_doubts_its_tree_gives_up_and_not_again_at_once() {
    let mut alone = leader_with(found(1..4));
    assert!(alone.member.on_digest_mismatch(alone.now));
    assert_eq!(alone.outcome().last().unwrap(), "looks for a leader");
    assert_eq!(alone.elect(2)[0], "builds its tree from disk");
    assert!(!alone.member.on_digest_mismatch(alone.now));
    alone.now += Duration::from_secs(60);
    assert!(alone.member.on_digest_mismatch(alone.now));
}

/// An image of a large tree takes long, and clients go on writing.
#[test]
fn h7_what_is_agreed_on_while_an_image_is_sent_comes_behind_it() {
    let mut alone = leader();
    alone.images_are_slow = true;
    let (link, said) = joins(&mut alone, 3, (0, 0), None);
    assert_eq!(said, ["SNAP 2:0", "image"]);
    propose(&mut alone, 1);
    alone.hear(Says::Ack(at(2, 1)));
    // P10: as long as it goes on, it may take longer than all the rest.
    for _ in 0..20 {
        alone.now += LIMITS.tick_time * (LIMITS.init_limit - 1);
        alone.member.on_snapshot_progress(alone.now, link);
    }
    assert!(propose(&mut alone, 2).iter().all(|said| said != "hangs up"));
    alone.member.on_snapshot_sent(alone.now, link);
    let rest = [
        "PROPOSAL 2:1",
        "COMMIT 2:1",
        "PROPOSAL 2:2",
        "NEWLEADER 2:0",
    ];
    assert_eq!(alone.outcome(), rest);

    // More than is kept in memory.
    let (link, _) = joins(&mut alone, 3, (0, 0), None);
    for counter in 3..700 {
        propose(&mut alone, counter);
        alone.hear(Says::Ack(at(2, counter)));
    }
    alone.member.on_snapshot_sent(alone.now, link);
    assert_eq!(alone.outcome(), ["reads its log behind 2:1"]);
}

/// A learner that asks for an image may have acknowledged what this leader has only in its log. With the image it forgets that.
#[test]
fn h16_an_image_has_all_that_its_learner_may_have_acknowledged() {
    for (epoch, expected) in [
        (
            None,
            &["hangs up", "builds its tree from disk", "SNAP 2:1", "image"][..],
        ),
        // It says that it has nothing: others need not wait for it.
        (Some(0), &["SNAP 2:0", "image"]),
    ] {
        let mut alone = leader_with(RecoveredState {
            base_zxid: at(1, 2),
            log_start: at(1, 2),
            ..found(3..4)
        });
        alone.images_are_slow = true;
        propose(&mut alone, 1);
        alone.member.on_disconnect(alone.now, alone.link);
        alone.pass(LIMITS.tick_time.as_millis() as u64);
        assert_eq!(alone.member.role(), Role::Looking);
        alone.elect(2);
        let (first, _) = alone.greet(1, 2, b"zk-zab 1");
        alone.hear_from(first, Says::AckEpoch(at(1, 3), Some(1)));
        // An observer is sent an image of the tree that the leader has so far.
        let (observer, _) = alone.greet(7, 1, b"zk-zab 1");
        let said = alone.hear_from(observer, Says::AckEpoch(at(0, 0), Some(0)));
        assert_eq!(said, ["SNAP 2:0", "image"]);

        let (link, _) = alone.greet(3, 3, b"zk-zab 1");
        let said = alone.hear_from(link, Says::AckEpoch(at(0, 0), epoch));
        assert_eq!(said, expected);
    }
}
