//! Tests for the checkers.
//!
//! Each test checks that a short, valid sequence of events passes, and that the sequence fails once
//! a violation is added.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use zk_proto::session::EventType;
use zk_proto::txn::{CreateTxn, DeleteTxn, SetDataTxn, Txn, TxnHeader, encode_txn};
use zk_proto::{ErrorCode, SessionId, Stat, Xid, Zxid};
use zk_server_lite::state::Time;
use zk_zab::{Epoch, Role, Ticket, Write as DiskWrite};

use crate::Checks;

use super::*;

const SESSION: SessionId = SessionId(7);

fn zx(epoch: u32, counter: u32) -> Zxid {
    Zxid::new(epoch, counter)
}

/// Encodes a transaction in its log format. A `cxid` of 0 means that the leader initiated the
/// transaction.
fn txn(zxid: Zxid, cxid: i32, txn: &Txn<'_>) -> Bytes {
    let header = TxnHeader {
        client_id: SESSION,
        cxid: Xid(cxid),
        zxid,
        time: 0,
        op: txn.op(),
    };
    let mut bytes = BytesMut::new();
    encode_txn(&header, txn, None, &mut bytes);
    bytes.freeze()
}

fn assert_violation<T: std::fmt::Debug>(result: Result<T, String>, expected: &str) {
    let error = result.expect_err("the checker should report a violation");
    assert!(error.contains(expected), "{error}");
}

/// A test ensemble of three members whose writes become durable immediately.
struct Ensemble {
    logs: LogChecker,
    tickets: Vec<Ticket>,
}

impl Ensemble {
    /// Creates an ensemble in which member 0 leads epoch 1, and members 0 and 1 have logged two
    /// transactions.
    fn new() -> Self {
        let mut ensemble = Self {
            logs: LogChecker::new(3, 3),
            tickets: tickets(40),
        };
        for member in 0..3 {
            ensemble
                .logs
                .on_start(member, DiskState::default())
                .unwrap();
            ensemble
                .write(member, &DiskWrite::AcceptedEpoch(Epoch(1)))
                .unwrap();
            ensemble
                .write(member, &DiskWrite::CurrentEpoch(Epoch(1)))
                .unwrap();
        }
        ensemble.logs.on_role(0, Role::Leading(Epoch(1))).unwrap();
        for member in 0..2 {
            ensemble.append(member, zx(1, 1), 1).unwrap();
            ensemble.append(member, zx(1, 2), 1).unwrap();
        }
        ensemble
    }

    fn write(&mut self, member: usize, write: &DiskWrite) -> Result<bool, String> {
        let ticket = self.tickets.remove(0);
        let is_new = self.logs.on_write(member, ticket, write)?;
        self.logs.on_persisted(member, ticket);
        Ok(is_new)
    }

    fn append(&mut self, member: usize, zxid: Zxid, content: i32) -> Result<bool, String> {
        let bytes = txn(zxid, content, &Txn::Error(ErrorCode::OK));
        self.write(member, &DiskWrite::Append(zk_zab::Txn { zxid, bytes }))
    }
}

/// Collects tickets from a real `Member`, since they cannot be constructed directly.
fn tickets(count: usize) -> Vec<Ticket> {
    use zk_proto::quorum::ServerId;
    use zk_zab::{Member, Output, RecoveredState, Timeouts};
    let timeouts = Timeouts::new(Duration::from_secs(2), 10, 5);
    let quorum = zk_zab::QuorumConfig::majority([ServerId(1)]);
    let (now, recovered) = (Duration::ZERO, RecoveredState::default());
    let mut member = Member::start(now, ServerId(1), quorum.into(), timeouts, recovered);
    let mut tickets = Vec::new();
    while tickets.len() < count {
        if let Some(Output::Write(ticket, _)) = member.poll_output() {
            member.on_persisted(now, ticket);
            tickets.push(ticket);
        } else if let Some(zxid) = member.next_zxid() {
            let bytes = Bytes::new();
            member.propose(zk_zab::Txn { zxid, bytes });
        }
    }
    tickets
}

#[test]
fn i1_detects_different_txns_with_same_zxid() {
    let mut ensemble = Ensemble::new();
    ensemble.append(2, zx(1, 1), 1).unwrap();
    assert_violation(ensemble.append(2, zx(1, 2), 9), "I1");
}

#[test]
fn i1_detects_visible_txn_outside_committed_history() {
    let mut ensemble = Ensemble::new();
    assert_eq!(ensemble.logs.on_visible(0, zx(1, 2)).unwrap().len(), 2);
    assert_eq!(ensemble.logs.on_visible(1, zx(1, 1)).unwrap().len(), 0);
    assert_violation(ensemble.logs.on_visible(1, zx(0, 9)), "I1");
}

#[test]
fn i2_detects_gap_in_log() {
    let mut ensemble = Ensemble::new();
    assert_violation(ensemble.append(2, zx(1, 2), 1), "I2");
}

#[test]
fn i3_detects_txn_that_no_leader_proposed() {
    let mut ensemble = Ensemble::new();
    assert!(ensemble.append(0, zx(1, 3), 1).unwrap());
    assert!(!ensemble.append(1, zx(1, 3), 1).unwrap());
    assert_violation(ensemble.append(1, zx(1, 4), 1), "I3");
    assert_violation(ensemble.logs.on_visible(1, zx(1, 4)), "I3");
}

#[test]
fn i3_detects_request_committed_twice() {
    let mut history = History::default();
    let error_txn = Txn::Error(ErrorCode::NO_NODE);
    history
        .push(zx(1, 1), &txn(zx(1, 1), 5, &error_txn))
        .unwrap();
    assert_violation(history.push(zx(1, 2), &txn(zx(1, 2), 5, &error_txn)), "I3");
    assert_violation(history.push(zx(1, 1), &txn(zx(1, 1), 6, &error_txn)), "I3");
}

#[test]
fn i4_detects_two_leaders_in_one_epoch() {
    let mut ensemble = Ensemble::new();
    ensemble.logs.on_role(0, Role::Looking).unwrap();
    ensemble.logs.on_role(0, Role::Leading(Epoch(1))).unwrap();
    assert_violation(ensemble.logs.on_role(1, Role::Leading(Epoch(1))), "I4");
}

#[test]
fn i4_detects_decreasing_or_unaccepted_epoch() {
    assert_violation(
        Ensemble::new().write(0, &DiskWrite::AcceptedEpoch(Epoch(0))),
        "I4",
    );
    assert_violation(
        Ensemble::new().write(0, &DiskWrite::CurrentEpoch(Epoch(0))),
        "I4",
    );
    assert_violation(
        Ensemble::new().write(0, &DiskWrite::CurrentEpoch(Epoch(2))),
        "I4",
    );
}

#[test]
fn i5_detects_leader_skipping_zxid() {
    let mut ensemble = Ensemble::new();
    assert_violation(ensemble.append(0, zx(1, 4), 1), "I5");
    let mut ensemble = Ensemble::new();
    ensemble
        .write(1, &DiskWrite::AcceptedEpoch(Epoch(2)))
        .unwrap();
    ensemble
        .write(1, &DiskWrite::CurrentEpoch(Epoch(2)))
        .unwrap();
    ensemble.logs.on_role(1, Role::Leading(Epoch(2))).unwrap();
    ensemble.append(1, zx(2, 1), 1).unwrap();
    assert_violation(ensemble.append(1, zx(2, 3), 1), "I5");
}

#[test]
fn i6_detects_txn_visible_before_majority_has_persisted_it() {
    let mut ensemble = Ensemble::new();
    ensemble.append(0, zx(1, 3), 1).unwrap();
    assert_violation(ensemble.logs.on_visible(0, zx(1, 3)), "I6");
    ensemble.append(1, zx(1, 3), 1).unwrap();
    assert_eq!(ensemble.logs.on_visible(0, zx(1, 3)).unwrap().len(), 3);
}

#[test]
fn i6_detects_new_leader_missing_committed_txn() {
    let mut ensemble = Ensemble::new();
    ensemble.logs.on_visible(0, zx(1, 2)).unwrap();
    for member in 1..3 {
        ensemble
            .write(member, &DiskWrite::AcceptedEpoch(Epoch(2)))
            .unwrap();
        ensemble
            .write(member, &DiskWrite::CurrentEpoch(Epoch(2)))
            .unwrap();
    }
    // Member 2 never logged the two committed transactions.
    ensemble.logs.on_role(2, Role::Leading(Epoch(2))).unwrap();
    ensemble.append(2, zx(2, 1), 1).unwrap();
    ensemble.write(1, &DiskWrite::Truncate(Zxid(0))).unwrap();
    ensemble.append(1, zx(2, 1), 1).unwrap();
    assert_violation(ensemble.logs.on_visible(2, zx(2, 1)), "I6");
}

/// A snapshot sent at the start of an epoch has a zxid with counter 0, so its zxid does not match
/// any transaction. The snapshot contains all earlier transactions, including any that no client
/// has seen yet.
#[test]
fn snapshot_at_epoch_start_covers_earlier_epochs() {
    for seen in [2, 1] {
        let mut ensemble = Ensemble::new();
        ensemble.logs.on_visible(0, zx(1, seen)).unwrap();
        for member in [0, 2] {
            ensemble
                .write(member, &DiskWrite::AcceptedEpoch(Epoch(3)))
                .unwrap();
            ensemble
                .write(member, &DiskWrite::CurrentEpoch(Epoch(3)))
                .unwrap();
        }
        ensemble.logs.on_role(0, Role::Leading(Epoch(3))).unwrap();
        ensemble
            .write(2, &DiskWrite::InstallSnapshot(zx(3, 0), Default::default()))
            .unwrap();
        let committed = ensemble.logs.on_visible(2, zx(3, 0)).unwrap();
        assert_eq!(committed.len() as u32, 2 - seen);
        for member in [0, 2] {
            ensemble.append(member, zx(3, 1), 1).unwrap();
        }
        assert_eq!(ensemble.logs.on_visible(2, zx(3, 1)).unwrap().len(), 1);
    }
}

#[test]
fn i6_detects_durable_write_lost_on_restart() {
    let start_with = |change: &dyn Fn(&mut DiskState)| {
        let mut ensemble = Ensemble::new();
        // These two writes are never acknowledged.
        for epoch in [2, 3] {
            let ticket = ensemble.tickets.remove(0);
            let write = DiskWrite::AcceptedEpoch(Epoch(epoch));
            ensemble.logs.on_write(0, ticket, &write).unwrap();
        }
        let mut recovered = ensemble.logs.durable_state(0);
        change(&mut recovered);
        ensemble.logs.on_start(0, recovered)
    };
    for accepted in 1..=3 {
        start_with(&|recovered| recovered.accepted_epoch = Epoch(accepted)).unwrap();
    }
    assert_violation(
        start_with(&|recovered| recovered.accepted_epoch = Epoch(4)),
        "I6",
    );
    assert_violation(
        start_with(&|recovered| recovered.last_zxid = zx(1, 1)),
        "I6",
    );
    assert_violation(
        start_with(&|recovered| *recovered = DiskState::default()),
        "I6",
    );
    let mut ensemble = Ensemble::new();
    ensemble.logs.on_wipe(0);
    ensemble.logs.on_start(0, DiskState::default()).unwrap();
}

#[test]
fn i8_detects_premature_session_expiry() {
    let create_session = txn(zx(1, 1), 1, &Txn::CreateSession { timeout: 1000 });
    let expire = txn(zx(1, 2), 0, &Txn::CloseSession { paths: None });
    let close = txn(zx(1, 2), 2, &Txn::CloseSession { paths: None });
    let ms = Time::from_millis;
    let mut checker = ExpiryChecker::default();
    checker.on_leading(0, ms(0));
    checker.on_proposal(0, &create_session, ms(100)).unwrap();
    assert_violation(checker.on_proposal(0, &expire, ms(1099)), "I8");
    checker.on_proposal(0, &close, ms(1099)).unwrap();
    checker.on_touch(0, SESSION, ms(900));
    assert_violation(checker.on_proposal(0, &expire, ms(1899)), "I8");
    checker.on_proposal(0, &expire, ms(1900)).unwrap();
    // A new leader restarts the session's timeout.
    checker.on_leading(1, ms(1500));
    assert_violation(checker.on_proposal(1, &expire, ms(2499)), "I8");
    checker.on_proposal(1, &expire, ms(2500)).unwrap();
}

fn create<'a>(path: &'a str, data: &'static str, ephemeral: bool) -> Txn<'a> {
    Txn::Create(CreateTxn {
        path: path.into(),
        data: Some(Bytes::from_static(data.as_bytes())),
        acl: None,
        ephemeral,
        parent_cversion: None,
    })
}

fn set<'a>(path: &'a str, data: &'static str, version: i32) -> Txn<'a> {
    Txn::SetData(SetDataTxn {
        path: path.into(),
        data: Some(Bytes::from_static(data.as_bytes())),
        version,
    })
}

fn delete(path: &str) -> Txn<'_> {
    Txn::Delete(DeleteTxn { path: path.into() })
}

/// Builds a history in which one session is created and then commits `txns` in order.
fn history(txns: &[Txn<'_>]) -> Result<History, String> {
    let mut history = History::default();
    let create_session = Txn::CreateSession { timeout: 1000 };
    for (zxid, next) in (1..).zip([&create_session].into_iter().chain(txns)) {
        let cxid = i32::try_from(zxid).expect("test histories are short");
        history.push(zx(1, zxid), &txn(zx(1, zxid), cxid, next))?;
    }
    Ok(history)
}

#[test]
fn i3_detects_committed_txn_that_cannot_be_applied() {
    let a = create("/a", "1", false);
    for (expected, txns) in [
        ("already exists", vec![a.clone(), create("/a", "2", false)]),
        ("does not exist", vec![create("/a/b", "1", false)]),
        ("does not exist", vec![delete("/a")]),
        ("does not exist", vec![set("/a", "1", 1)]),
        (
            "children",
            vec![a.clone(), create("/a/b", "2", false), delete("/a")],
        ),
        ("repeats the payload", vec![a.clone(), set("/a", "1", 1)]),
        ("again", vec![Txn::CreateSession { timeout: 1 }]),
    ] {
        assert_violation(history(&txns), expected);
    }
    history(&[a, set("/a", "2", 1), create("/a/b", "3", false)]).unwrap();
}

#[test]
fn i8_detects_double_close_and_invalid_ephemeral_node_changes() {
    let close = |paths: &[&'static str]| Txn::CloseSession {
        paths: Some(paths.iter().map(|path| (*path).into()).collect()),
    };
    let (own, other) = (create("/own", "1", true), create("/other", "2", false));
    let after = history(&[own.clone(), other.clone(), close(&["/own"])]).unwrap();
    let left: Vec<_> = after.nodes().map(|(path, _)| path).collect();
    assert_eq!((left, after.is_live(SESSION)), (vec!["/other"], false));
    // Ephemeral nodes are deleted even if the transaction does not list them.
    assert_eq!(
        history(&[own.clone(), close(&[])]).unwrap().nodes().count(),
        0
    );
    assert_violation(history(&[close(&[]), close(&[])]), "is not live");
    assert_violation(history(&[close(&[]), own]), "I8");
    assert_violation(history(&[other, close(&["/other"])]), "does not own");
}

/// Checks `observations` for a client connected with `SESSION`.
fn check_client(
    history: &History,
    observations: impl IntoIterator<Item = Observation>,
) -> Result<(), String> {
    let mut checker = ClientChecker::default();
    checker.observe(Observation::Connected(SESSION));
    observations
        .into_iter()
        .for_each(|observation| checker.observe(observation));
    checker.check_final(history)
}

fn reply(zxid: u32, request: Request, err: ErrorCode, body: ReplyBody) -> Observation {
    Observation::Reply(Box::new(Reply {
        request,
        global_zxid: Zxid(0),
        zxid: zx(1, zxid),
        err,
        body,
    }))
}

fn event(zxid: u32, kind: EventType, path: &str) -> Observation {
    Observation::Event(zx(1, zxid), kind, path.to_owned())
}

/// Returns a history of five transactions. The first creates a session, and the rest create, set,
/// delete and recreate `/a`.
fn sample_history() -> History {
    let txns = [
        create("/a", "one", false),
        set("/a", "two", 1),
        delete("/a"),
        create("/a", "three", false),
    ];
    history(&txns).unwrap()
}

/// Returns the expected reply body for a read of `/a`. `mzxid` is the transaction that last
/// modified the node, and must be 2 or 3.
fn node_a(mzxid: u32, data: &'static str) -> ReplyBody {
    let stat = Stat {
        czxid: zx(1, 2),
        mzxid: zx(1, mzxid),
        version: i32::try_from(mzxid).expect("test histories are short") - 2,
        ..Stat::default()
    };
    ReplyBody::Node(stat, Some(Bytes::from_static(data.as_bytes())))
}

fn read(watch: bool) -> Request {
    Request::Read(Read::Data, "/a".to_owned(), watch)
}

#[test]
fn i6_detects_acknowledged_write_missing_from_history() {
    let history = sample_history();
    let write = |data: &'static str| {
        Request::Write(Write::Set {
            path: "/a".to_owned(),
            data: Bytes::from_static(data.as_bytes()),
            version: -1,
        })
    };
    let check =
        |zxid, data, err| check_client(&history, [reply(zxid, write(data), err, ReplyBody::Empty)]);
    check(3, "two", ErrorCode::OK).unwrap();
    assert_violation(check(3, "other", ErrorCode::OK), "I6");
    assert_violation(check(3, "two", ErrorCode::BAD_VERSION), "I9");
    // This zxid never commits.
    assert_violation(check(9, "two", ErrorCode::OK), "I6");
}

#[test]
fn i9_detects_read_inconsistent_with_history() {
    let history = sample_history();
    let check = |zxid, err, body| check_client(&history, [reply(zxid, read(false), err, body)]);
    check(2, ErrorCode::OK, node_a(2, "one")).unwrap();
    check(3, ErrorCode::OK, node_a(3, "two")).unwrap();
    check(4, ErrorCode::NO_NODE, ReplyBody::Empty).unwrap();
    assert_violation(check(3, ErrorCode::OK, node_a(2, "one")), "I9");
    assert_violation(check(2, ErrorCode::OK, node_a(2, "two")), "I9");
    assert_violation(check(3, ErrorCode::NO_NODE, ReplyBody::Empty), "I9");
    assert_violation(check(4, ErrorCode::OK, node_a(3, "two")), "I9");
}

#[test]
fn i9_detects_sync_that_misses_txn_seen_by_another_client() {
    let history = sample_history();
    let check = |newest| {
        let reply = Reply {
            request: Request::Sync,
            global_zxid: zx(1, newest),
            zxid: zx(1, 3),
            err: ErrorCode::OK,
            body: ReplyBody::Empty,
        };
        check_client(&history, [Observation::Reply(Box::new(reply))])
    };
    check(3).unwrap();
    assert_violation(check(4), "linearizability");
}

#[test]
fn i9_detects_out_of_order_commits_after_connection_loss() {
    let create_sequential = |data: &'static str| {
        Request::Write(Write::Create {
            path: "/n-".to_owned(),
            data: Bytes::from_static(data.as_bytes()),
            is_ephemeral: false,
            is_sequential: true,
        })
    };
    let history = history(&[create("/n-0", "1", false), create("/n-1", "2", false)]).unwrap();
    let lost = |data: &[&'static str]| {
        let pending = data.iter().map(|data| create_sequential(data)).collect();
        check_client(&history, [Observation::Disconnected(pending)])
    };
    lost(&["1", "2", "3"]).unwrap();
    lost(&["3"]).unwrap();
    assert_violation(lost(&["3", "1"]), "I9");
    assert_violation(lost(&["2", "1"]), "I9");
}

#[test]
fn i10_watch_event_must_arrive_before_reply_with_new_data() {
    let (history, ok) = (sample_history(), ErrorCode::OK);
    let watch_read = || reply(2, read(true), ok, node_a(2, "one"));
    let later_read = || reply(3, read(false), ok, node_a(3, "two"));
    let changed = || event(3, EventType::NODE_DATA_CHANGED, "/a");
    check_client(&history, [watch_read(), changed(), later_read()]).unwrap();
    assert_violation(
        check_client(&history, [watch_read(), later_read(), changed()]),
        "I10",
    );
    assert_violation(check_client(&history, [watch_read(), later_read()]), "I10");
    // The event is required even if no further reply follows.
    assert_violation(check_client(&history, [watch_read()]), "I10");
    check_client(&history, [watch_read(), changed()]).unwrap();
}

#[test]
fn i10_watch_fires_once_unless_persistent() {
    let (history, ok) = (sample_history(), ErrorCode::OK);
    let watch_read = || reply(2, read(true), ok, node_a(2, "one"));
    let changed = || event(3, EventType::NODE_DATA_CHANGED, "/a");
    let deleted = || event(4, EventType::NODE_DELETED, "/a");
    assert_violation(
        check_client(&history, [watch_read(), changed(), changed()]),
        "I10",
    );
    assert_violation(
        check_client(&history, [watch_read(), changed(), deleted()]),
        "I10",
    );
    assert_violation(check_client(&history, [changed()]), "I10");
    // A persistent watch keeps firing.
    let persistent = || {
        reply(
            2,
            Request::AddWatch("/a".to_owned(), false),
            ok,
            ReplyBody::Empty,
        )
    };
    let created = || event(5, EventType::NODE_CREATED, "/a");
    check_client(&history, [persistent(), changed(), deleted(), created()]).unwrap();
    assert_violation(
        check_client(&history, [persistent(), changed(), created()]),
        "I10",
    );
}

#[test]
fn i10_set_watches_must_replay_missed_events() {
    let (history, ok) = (sample_history(), ErrorCode::OK);
    let prefix = || {
        let watch_read = reply(2, read(true), ok, node_a(2, "one"));
        vec![
            watch_read,
            Observation::Disconnected(vec![]),
            Observation::Connected(SESSION),
        ]
    };
    let watches = Watches {
        data: ["/a".to_owned()].into(),
        ..Watches::default()
    };
    let resumed = |now| {
        let request = Request::SetWatches(zx(1, 2), watches.clone());
        reply(now, request, ok, ReplyBody::Empty)
    };
    let missed = |kind| Observation::Event(Zxid(-1), kind, "/a".to_owned());
    let check = |rest: Vec<Observation>| check_client(&history, prefix().into_iter().chain(rest));
    check(vec![missed(EventType::NODE_DATA_CHANGED), resumed(3)]).unwrap();
    check(vec![missed(EventType::NODE_DELETED), resumed(4)]).unwrap();
    assert_violation(check(vec![resumed(3)]), "I10");
    assert_violation(
        check(vec![missed(EventType::NODE_DELETED), resumed(3)]),
        "I10",
    );
    // Nothing was missed, so the restored watch must fire on the next change.
    let changed = event(3, EventType::NODE_DATA_CHANGED, "/a");
    check(vec![resumed(2), changed]).unwrap();
    assert_violation(check(vec![resumed(2)]), "I10");
}

#[test]
fn i8_detects_live_session_reported_as_expired() {
    let expired = || [Observation::Expired(SESSION)];
    assert_violation(check_client(&sample_history(), expired()), "I8");
    let closed = history(&[Txn::CloseSession { paths: None }]).unwrap();
    check_client(&closed, expired()).unwrap();
}

#[test]
fn i8_detects_txn_that_is_neither_request_nor_close() {
    let push = |it: &Txn<'_>| sample_history().push(zx(2, 1), &txn(zx(2, 1), -1, it));
    assert_violation(push(&Txn::Error(ErrorCode::SESSION_MOVED)), "I8");
    assert_violation(push(&Txn::Delete(DeleteTxn { path: "/a".into() })), "I8");
    push(&Txn::CloseSession { paths: None }).unwrap();
}

#[test]
fn i12_detects_late_write_from_old_connection() {
    let write = Request::Write(Write::Set {
        path: "/a".to_owned(),
        data: Bytes::from_static(b"two"),
        version: -1,
    });
    let reconnect = |session, zxid, data| {
        let read = reply(zxid, read(false), ErrorCode::OK, node_a(zxid, data));
        let lost = Observation::Disconnected(vec![write.clone()]);
        check_client(
            &sample_history(),
            [
                Observation::Connected(SESSION),
                lost,
                Observation::Connected(session),
                read,
            ],
        )
    };
    reconnect(SESSION, 3, "two").unwrap();
    assert_violation(reconnect(SESSION, 2, "one"), "I12");
    // Requests of different sessions are not ordered.
    reconnect(SessionId(SESSION.0 + 1), 2, "one").unwrap();
}

#[test]
fn i13_detects_reused_sequence_number() {
    let (first, second) = ("/n-0000000001", "/n-0000000002");
    let reused = |path| {
        history(&[
            create(first, "1", false),
            delete(first),
            create(path, "2", false),
        ])
    };
    reused(second).unwrap();
    assert_violation(reused(first), "I13");
}

#[test]
fn i14_detects_reply_that_is_too_stale() {
    let mut timeliness = TimelinessChecker::default();
    timeliness.on_seen(Duration::ZERO, zx(1, 5));
    timeliness.check(Duration::from_secs(5), zx(1, 4)).unwrap();
    timeliness.check(Duration::from_secs(6), zx(1, 5)).unwrap();
    assert_violation(timeliness.check(Duration::from_secs(6), zx(1, 4)), "I14");
}

#[test]
fn i15_detects_abandoned_session_that_never_expires() {
    assert_violation(Checks::check_all_expired(&sample_history()), "I15");
    Checks::check_all_expired(&history(&[Txn::CloseSession { paths: None }]).unwrap()).unwrap();
}
