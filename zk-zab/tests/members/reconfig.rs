//! Tests of the reconfiguration rules. The member under test is server 2.

use bytes::{Bytes, BytesMut};
use zk_proto::quorum::{LearnerInfo, Notification, PeerState, QuorumMessage, ServerId, Vote};
use zk_proto::session::ReconfigRequest;
use zk_proto::txn::{self, SetDataTxn, TxnHeader, encode_txn};
use zk_proto::{ErrorCode, OpCode, SessionId, Xid, Zxid};
use zk_zab::{Membership, QuorumConfig, QuorumConnId, Txn};

use crate::harness::{Harness, TIMEOUTS, proposal, recovered, txn, zxid};

fn config(voters: &[i64], version: Zxid) -> QuorumConfig {
    QuorumConfig::majority(voters.iter().copied().map(ServerId)).with_version(version)
}

fn reconfig(voters: &[i64], zxid: Zxid) -> Txn {
    reconfig_to(&config(voters, zxid))
}

fn reconfig_to(config: &QuorumConfig) -> Txn {
    reconfig_with_text(config.version(), config.to_string().into())
}

fn reconfig_with_text(zxid: Zxid, text: Bytes) -> Txn {
    let header = TxnHeader {
        client_id: SessionId(0),
        cxid: Xid(0),
        zxid,
        time: 0,
        op: OpCode::RECONFIG,
    };
    let body = txn::Txn::Reconfig(SetDataTxn {
        path: "/zookeeper/config".into(),
        data: Some(text),
        version: -1,
    });
    let mut bytes = BytesMut::new();
    encode_txn(&header, &body, None, &mut bytes);
    Txn {
        zxid,
        bytes: bytes.freeze(),
    }
}

/// Starts a member whose log ends at 1:3, in a committed configuration of servers 1 to 3.
fn looking(version: Zxid, pending: Option<QuorumConfig>) -> Harness {
    let mut membership = Membership::from(config(&[1, 2, 3], version));
    membership.reconfig_enabled = true;
    membership.pending = pending.map(Into::into);
    Harness::looking_in(membership, recovered(1..4), TIMEOUTS)
}

/// Syncs an Apache follower, and returns its connection and the leader's outputs.
fn join(harness: &mut Harness, sid: i64) -> (QuorumConnId, Vec<String>) {
    let (conn_id, mut outputs) = harness.connect_learner(sid, 1, b"");
    outputs.extend(harness.ack_epoch(conn_id, zxid(1, 3), Some(1)));
    outputs.extend(harness.ack(conn_id, 2, 0));
    (conn_id, outputs)
}

/// Returns a leader of epoch 2 and the connections of its followers 1, 3 and 4.
fn leader() -> (Harness, [QuorumConnId; 3]) {
    let mut harness = looking(zxid(1, 0), None);
    harness.elect(2);
    let conns = [1, 3, 4].map(|sid| join(&mut harness, sid).0);
    (harness, conns)
}

/// Returns a follower of server 3 that expects NEWLEADER for epoch 2.
fn syncing_follower(pending: Option<QuorumConfig>) -> Harness {
    let mut harness = looking(zxid(1, 0), pending);
    harness.elect(3);
    harness.recv(QuorumMessage::LeaderInfo(
        zxid(2, 0),
        LearnerInfo::PROTOCOL,
        Bytes::new(),
    ));
    harness.recv(QuorumMessage::Diff(zxid(1, 3)));
    harness
}

fn new_leader(config: &QuorumConfig) -> QuorumMessage {
    QuorumMessage::NewLeader(zxid(2, 0), config.to_string().into())
}

fn propose(harness: &mut Harness, txn: Txn) -> Vec<String> {
    assert!(harness.member.propose(txn));
    harness.drain_outputs()
}

fn pong(harness: &mut Harness, conn_id: QuorumConnId) -> Vec<String> {
    harness.recv_on(conn_id, QuorumMessage::Pong(zxid(2, 1), Vec::new()))
}

#[test]
fn r1_leader_rejects_invalid_requests() {
    let (mut harness, _) = leader();
    let prepare = |harness: &Harness, joining: &str, leaving: &str, cur_config_id| {
        let request = ReconfigRequest {
            joining_servers: joining.into(),
            leaving_servers: leaving.into(),
            cur_config_id,
            ..ReconfigRequest::default()
        };
        let config = harness.member.prepare_reconfig(&request, false);
        config
            .map(|it| it.voters().map(|id| id.0).collect::<Vec<_>>())
            .map_err(|it| it.code())
    };
    assert_eq!(
        prepare(&harness, "4=d:1:2;3", "1, 9", 1 << 32),
        Ok(vec![2, 3, 4])
    );
    assert_eq!(prepare(&harness, "", "1", 0), Err(ErrorCode::BAD_VERSION));
    assert_eq!(
        prepare(&harness, "5=e:1:2;3", "1,3", -1),
        Err(ErrorCode::NEW_CONFIG_NO_QUORUM)
    );
    for suspicious in [
        "4=0.0.0.0:1:2:observer;0.0.0.0:3",
        "4=d:1:0:observer;1",
        "4=d:1:2:observer;3,5=d:4:5:observer;3",
        "4=localhost:1:2:observer;3,5=localhost:1:2:observer;3",
    ] {
        let result = prepare(&harness, suspicious, "", -1);
        assert_eq!(result, Ok(vec![1, 2, 3]), "{suspicious}");
    }
    for (joining, leaving) in [
        ("", "1,3"),
        ("4=d:1:2", ""),
        ("-4=d:1:2;3", ""),
        ("4=d\nskipACL yes:1:2;3", ""),
        ("4=d:1:2|e:1:2;3", ""),
        ("4=d:1:2;3,5=d:2:4;5", ""),
    ] {
        let result = prepare(&harness, joining, leaving, -1);
        assert_eq!(result, Err(ErrorCode::BAD_ARGUMENTS), "{joining}");
    }
    propose(&mut harness, reconfig(&[2, 3], zxid(2, 1)));
    assert_eq!(
        prepare(&harness, "", "1", -1),
        Err(ErrorCode::RECONFIG_IN_PROGRESS)
    );
}

#[test]
fn r1_follower_that_was_just_demoted_does_not_count_as_synced() {
    let (mut harness, conns) = leader();
    let text = "server.1=a:1:2\nserver.2=127.0.0.1:0:0\nserver.3=c:1:2:observer\nversion=200000001";
    propose(&mut harness, reconfig_to(&text.parse().unwrap()));
    harness.ack(conns[0], 2, 1);
    pong(&mut harness, conns[0]);
    let request = ReconfigRequest {
        new_members: "server.3=c:1:2".into(),
        cur_config_id: -1,
        ..ReconfigRequest::default()
    };
    let result = harness.member.prepare_reconfig(&request, true);
    assert_eq!(result, Err(zk_zab::ReconfigError::NoQuorum));
}

#[test]
fn r2_r3_r4_reconfig_needs_both_quorums_and_holds_back_later_proposals() {
    let (mut harness, [one, three, four]) = leader();
    harness.member.on_disconnect(harness.now, three);
    let outputs = propose(&mut harness, reconfig(&[2, 4], zxid(2, 1)));
    assert_eq!(
        outputs,
        [
            "stores pending config 2:1",
            "PROPOSAL 2:1",
            "PROPOSAL 2:1",
            "logs 2:1"
        ]
    );
    assert_eq!(propose(&mut harness, txn(2, 2)), ["logs 2:2"]);
    assert!(harness.ack(one, 2, 1).is_empty());
    assert_eq!(harness.ack(four, 2, 1)[0], "stores committed config 2:1");
    assert_eq!(
        pong(&mut harness, four)[..3],
        [
            "applies 2:1",
            "COMMITANDACTIVATE 2:1 leader=2",
            "PROPOSAL 2:2"
        ]
    );
    assert!(harness.ack(one, 2, 2).is_empty());
    assert_eq!(harness.ack(four, 2, 2)[0], "applies 2:2");
}

#[test]
fn r5_removed_leader_stops_proposing_and_follows_its_successor() {
    let (mut harness, [one, three, _]) = leader();
    propose(&mut harness, reconfig(&[1, 3, 4], zxid(2, 1)));
    assert_eq!(harness.member.next_zxid(), None);
    harness.ack(one, 2, 1);
    harness.ack(three, 2, 1);
    assert_eq!(harness.member.next_zxid(), None);
    pong(&mut harness, one);
    let outputs = pong(&mut harness, three);
    // Server 4 has not acknowledged the reconfig, so it may lack part of the history.
    assert_eq!(outputs[1], "COMMITANDACTIVATE 2:1 leader=3");
    assert!(outputs.contains(&"connects to 3".to_owned()), "{outputs:?}");
}

#[test]
fn r6_leader_announces_its_configuration_before_the_history() {
    let (mut harness, _) = leader();
    let (conn_id, _) = harness.connect_learner(5, 1, b"zk-zab 1");
    let outputs = harness.ack_epoch(conn_id, zxid(1, 3), Some(1));
    assert!(outputs[0].ends_with("version=100000000"), "{outputs:?}");
    assert_eq!(outputs[1..], ["DIFF 1:3", "NEWLEADER 2:0"]);
}

#[test]
fn r7_pending_configuration_binds_only_its_holder_as_candidate() {
    let pending = || Some(config(&[2, 4, 5], zxid(1, 3)));
    let mut candidate = looking(zxid(1, 0), pending());
    candidate.elect(2);
    assert_eq!(
        candidate.notifications.last().unwrap().state,
        PeerState::Looking
    );
    candidate.notify(4, PeerState::Looking, 2, 0);
    candidate.advance_ms(200);
    candidate.notify(1, PeerState::Looking, 2, -1);
    assert_eq!(
        candidate.notifications.last().unwrap().state,
        PeerState::Leading
    );
    assert_eq!(looking(zxid(1, 0), pending()).elect(3)[0], "connects to 3");
}

#[test]
fn r8_looking_member_adopts_later_configuration_from_any_peer() {
    let mut harness = looking(zxid(1, 0), Some(config(&[2, 4], zxid(1, 3))));
    for (version, expected) in [
        (zxid(5, 1), &["stores committed config 5:1"][..]),
        (zxid(4, 1), &[]),
    ] {
        // An Apache member that was designated reports round -1.
        let notification = Notification {
            state: PeerState::Leading,
            vote: Vote {
                leader: ServerId(7),
                zxid: version,
                peer_epoch: 6,
            },
            round: -1,
            config: Some(config(&[2, 7, 8], version).to_string().into()),
            ..Notification::default()
        };
        harness
            .member
            .on_notification(harness.now, ServerId(7), &notification);
        assert_eq!(harness.drain_outputs(), expected);
    }
    assert_eq!(harness.member.membership().pending, None);
    harness.notify(8, PeerState::Following, 7, -1);
    assert_eq!(
        harness.notify(7, PeerState::Leading, 7, -1)[0],
        "connects to 7"
    );
}

#[test]
fn r9_newleader_replaces_pending_configuration_which_activates_once_leader_is_established() {
    let mut harness = syncing_follower(Some(config(&[2, 4], zxid(1, 4))));
    let outputs = harness.recv(new_leader(&config(&[1, 2, 3], zxid(1, 0))));
    assert_eq!(
        outputs[..2],
        ["drops pending config", "writes currentEpoch 2"]
    );

    let mut harness = syncing_follower(None);
    assert_eq!(
        harness.recv(new_leader(&config(&[2, 3], zxid(1, 3))))[0],
        "stores pending config 1:3"
    );
    assert_eq!(
        harness.recv(proposal(2, 1))[..2],
        ["stores committed config 1:3", "logs 2:1"]
    );

    // An Apache leader also sends the configuration of an outstanding reconfig.
    let mut harness = syncing_follower(None);
    harness.recv(QuorumMessage::Proposal(
        zxid(2, 1),
        reconfig(&[2, 3], zxid(2, 1)).bytes,
    ));
    harness.recv(new_leader(&config(&[2, 3], zxid(2, 1))));
    harness.recv(QuorumMessage::UpToDate);
    assert_eq!(harness.member.membership().committed.version(), zxid(1, 0));
    let outputs = harness.recv(QuorumMessage::CommitAndActivate(zxid(2, 1), ServerId(3)));
    assert_eq!(outputs, ["applies 2:1", "stores committed config 2:1"]);
}

#[test]
fn r10_first_leader_assigns_a_version_and_epochs_exceed_the_version() {
    let mut harness = looking(Zxid(0), None);
    harness.elect(2);
    let (_, mut outputs) = join(&mut harness, 1);
    outputs.retain(|line| line.contains("config"));
    assert_eq!(
        outputs,
        ["stores pending config 2:0", "stores committed config 2:0"]
    );

    let mut harness = looking(zxid(7, 1), None);
    harness.elect(2);
    assert_eq!(
        harness.connect_learner(1, 1, b"").1[0],
        "writes acceptedEpoch 8"
    );
}

#[test]
fn r11_reconfig_is_delivered_once_new_quorum_has_stored_it_as_committed() {
    let (mut harness, [one, ..]) = leader();
    let (five, _) = harness.connect_learner(5, 1, b"zk-zab 1");
    harness.ack_epoch(five, zxid(1, 3), Some(1));
    harness.ack(five, 2, 0);
    propose(&mut harness, reconfig(&[2, 5], zxid(2, 1)));
    harness.ack(one, 2, 1);
    harness.disk_is_slow = true;
    let outputs = harness.ack(five, 2, 1);
    assert_eq!(outputs[0], "stores committed config 2:1");
    assert!(outputs[1].ends_with("version=200000001"), "{outputs:?}");
    assert_eq!(outputs[2..], ["PING 2:1"; 4]);

    let request = ReconfigRequest::default();
    let result = harness.member.prepare_reconfig(&request, true);
    assert_eq!(result, Err(zk_zab::ReconfigError::InProgress));
    assert_eq!(harness.member.restore(harness.now, zk_zab::Epoch(0)), None);

    // The new quorum needs both server 5 and the leader's own disk.
    assert!(pong(&mut harness, one).is_empty());
    assert!(pong(&mut harness, five).is_empty());
    assert_eq!(
        harness.complete_writes()[..2],
        ["applies 2:1", "COMMITANDACTIVATE 2:1 leader=2"]
    );
}

#[test]
fn r11_follower_replies_to_ping_once_announced_configuration_is_durable() {
    let announcement = |configs: &str| {
        let extension = format!("zk-zab 1{configs}").into();
        QuorumMessage::LeaderInfo(zxid(2, 0), LearnerInfo::PROTOCOL, extension)
    };
    let mut harness = looking(zxid(1, 0), None);
    harness.elect(3);
    harness.recv(announcement(""));
    harness.recv(QuorumMessage::Diff(zxid(1, 3)));
    harness.recv(new_leader(&config(&[1, 2, 3], zxid(1, 0))));
    harness.recv(QuorumMessage::UpToDate);
    let next = config(&[2, 4], zxid(2, 1));
    harness.recv(QuorumMessage::Proposal(
        zxid(2, 1),
        reconfig_to(&next).bytes,
    ));

    harness.disk_is_slow = true;
    let outputs = harness.recv(announcement(&format!(" committed={next}")));
    assert_eq!(outputs, ["stores committed config 2:1"]);
    assert!(harness.recv(QuorumMessage::Ping(zxid(2, 1))).is_empty());
    assert_eq!(harness.complete_writes(), ["PING 2:1 sessions=0"]);
    let outputs = harness.recv(QuorumMessage::CommitAndActivate(zxid(2, 1), ServerId(4)));
    assert_eq!(outputs[0], "applies 2:1");
    assert!(outputs.contains(&"connects to 4".to_owned()), "{outputs:?}");
}

#[test]
fn r12_promoted_observer_completes_the_epoch_but_not_the_broadcast_quorum() {
    let mut harness = looking(zxid(1, 0), Some(config(&[1, 2, 3, 4], zxid(1, 3))));
    harness.elect(2);
    harness.notify(4, PeerState::Looking, 2, 0);
    let (follower, _) = harness.connect_learner(1, 1, b"");

    let observer = harness.member.next_conn_id();
    harness.member.on_connect(harness.now, observer);
    let info = LearnerInfo {
        id: ServerId(4),
        protocol: LearnerInfo::PROTOCOL,
        config_version: Some(zxid(1, 0).0),
        extension: Bytes::new(),
    };
    harness.recv_on(observer, QuorumMessage::ObserverInfo(zxid(1, 0), info));
    for conn_id in [follower, observer] {
        harness.ack_epoch(conn_id, zxid(1, 3), Some(1));
    }
    assert!(harness.ack(follower, 2, 0).is_empty());

    let outputs = harness.ack(observer, 2, 0);
    assert_eq!(outputs[0], "stores committed config 1:3");
    assert!(!outputs.contains(&"UPTODATE".to_owned()), "{outputs:?}");
    let version = zxid(1, 3);
    assert_eq!(
        harness.end_reason,
        Some(zk_zab::EndReason::Reconfigured { version })
    );
}

/// Returns the text of a later configuration in a syntax that no release has yet.
fn unreadable_config() -> Bytes {
    "server.1=a:1:2;3;4;5\nversion=200000000".into()
}

/// Delivers a vote of `from` for itself with `config`, and returns whether the member abstains.
fn abstains_after_vote(harness: &mut Harness, from: i64, round: i64, config: Bytes) -> bool {
    vote(harness, from, round, Some(config));
    abstains(harness)
}

fn vote(harness: &mut Harness, from: i64, round: i64, config: Option<Bytes>) {
    let notification = Notification {
        state: PeerState::Looking,
        vote: Vote {
            leader: ServerId(from),
            zxid: zxid(9, 0),
            peer_epoch: 9,
        },
        round,
        config,
        ..Notification::default()
    };
    (harness.member).on_notification(harness.now, ServerId(from), &notification);
    harness.drain_outputs();
}

fn abstains(harness: &Harness) -> bool {
    harness.notifications.last().unwrap().vote.zxid == Zxid(-1)
}

fn set_connected(harness: &mut Harness, peer: i64, is_up: bool) {
    (harness.member).on_peer_connectivity(harness.now, ServerId(peer), is_up);
    harness.drain_outputs();
}

/// Returns a member that has left leader 3, because it cannot parse its configuration.
fn member_with_unreadable_config() -> Harness {
    let mut harness = syncing_follower(None);
    set_connected(&mut harness, 1, true);
    set_connected(&mut harness, 3, true);
    harness.recv(QuorumMessage::NewLeader(zxid(2, 0), unreadable_config()));
    assert!(abstains(&harness));
    harness
}

#[test]
fn e16_member_abstains_while_voters_have_a_config_that_it_cannot_parse() {
    let mut harness = member_with_unreadable_config();
    assert!(abstains_after_vote(
        &mut harness,
        1,
        50,
        unreadable_config()
    ));
    // The leader restarts, and the other voter must not win on this member's vote.
    set_connected(&mut harness, 3, false);
    assert!(abstains_after_vote(
        &mut harness,
        1,
        60,
        unreadable_config()
    ));
    harness.advance_ms(1_000);
    assert!(harness.member.is_electing());

    let corrected = config(&[1, 2, 3], zxid(2, 1)).to_string();
    assert!(!abstains_after_vote(&mut harness, 1, 70, corrected.into()));
}

#[test]
fn e16_member_votes_again_if_only_a_lost_leader_had_that_config() {
    let mut harness = member_with_unreadable_config();
    let known = Bytes::from(config(&[1, 2, 3], zxid(1, 0)).to_string());
    assert!(abstains_after_vote(&mut harness, 1, 50, known.clone()));
    set_connected(&mut harness, 3, false);
    assert!(!abstains_after_vote(&mut harness, 1, 60, known));
}

#[test]
fn e16_member_votes_again_if_an_unreadable_proposal_has_not_committed() {
    let dynamic_member = looking(zxid(1, 0), None);
    let static_member = Harness::looking(recovered(1..4));
    for mut harness in [dynamic_member, static_member] {
        let committed = config(&[1, 2, 3], zxid(1, 0));
        harness.elect(3);
        set_connected(&mut harness, 3, true);
        let leader_info =
            QuorumMessage::LeaderInfo(zxid(2, 0), LearnerInfo::PROTOCOL, Bytes::new());
        harness.recv(leader_info);
        harness.recv(QuorumMessage::Diff(zxid(1, 3)));
        harness.recv(new_leader(&committed));
        let txn = reconfig_with_text(zxid(2, 1), unreadable_config());
        harness.recv(QuorumMessage::Proposal(txn.zxid, txn.bytes));
        assert!(abstains(&harness));

        let text = committed.to_string().into();
        assert!(!abstains_after_vote(&mut harness, 3, 50, text));
    }
}

#[test]
fn e16_notification_without_a_readable_config_does_not_end_the_abstention() {
    let older_unreadable = "server.1=a:1:2;3;4;5\nversion=1";
    for text in [None, Some(""), Some("version=0"), Some(older_unreadable)] {
        let mut harness = member_with_unreadable_config();
        vote(&mut harness, 3, 50, text.map(Bytes::from));
        assert!(abstains(&harness), "{text:?}");
    }
}

#[test]
fn e16_readable_config_ends_the_abstention_only_for_its_sender() {
    let mut harness = member_with_unreadable_config();
    vote(&mut harness, 1, 50, Some(unreadable_config()));
    let older = Bytes::from(config(&[1, 2, 3], Zxid(0)).to_string());
    assert!(abstains_after_vote(&mut harness, 3, 60, older.clone()));
    assert!(!abstains_after_vote(&mut harness, 1, 70, older));
}

#[test]
fn e16_member_abstains_again_if_the_readable_config_was_stale() {
    let mut harness = member_with_unreadable_config();
    let stale = Bytes::from(config(&[1, 2, 3], zxid(1, 0)).to_string());
    assert!(!abstains_after_vote(&mut harness, 3, 50, stale));
    harness.advance_ms(200);
    let leader_info = QuorumMessage::LeaderInfo(zxid(3, 0), LearnerInfo::PROTOCOL, Bytes::new());
    harness.recv(leader_info);
    harness.recv(QuorumMessage::Diff(zxid(1, 3)));
    harness.recv(QuorumMessage::NewLeader(zxid(3, 0), unreadable_config()));
    assert!(abstains(&harness));
    assert!(abstains_after_vote(
        &mut harness,
        3,
        60,
        unreadable_config()
    ));
}

#[test]
fn e16_notification_alone_does_not_make_a_dynamic_member_abstain() {
    let mut harness = looking(zxid(1, 0), None);
    set_connected(&mut harness, 1, true);
    assert!(!abstains_after_vote(
        &mut harness,
        1,
        50,
        unreadable_config()
    ));
}
