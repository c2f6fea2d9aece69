//! Each check fails when it should: a short story that is true passes, and the same story with one thing that must not happen does not.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use zk_proto::session::EventType;
use zk_proto::txn::{CreateTxn, DeleteTxn, SetDataTxn, Txn, TxnHeader, encode_txn};
use zk_proto::{ErrorCode, SessionId, Stat, Xid, Zxid};
use zk_server_lite::time::Time;
use zk_zab::{Role, Ticket, Write as DiskWrite};

use super::*;

const SESSION: SessionId = SessionId(7);

fn at(epoch: u32, counter: u32) -> Zxid {
    Zxid::new(epoch, counter)
}

/// A transaction as logs have it. Without a number the leader itself has asked for it.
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

fn fails<T: std::fmt::Debug>(result: Result<T, String>, name: &str) {
    let wrong = result.expect_err("it must not hold");
    assert!(wrong.contains(name), "{wrong}");
}

/// Three members whose disks answer at once.
struct Ensemble {
    logs: Logs,
    tickets: Vec<Ticket>,
}

impl Ensemble {
    /// Members 0 and 1 have two transactions of epoch 1, which member 0 leads.
    fn new() -> Self {
        let mut ensemble = Self {
            logs: Logs::new(3, 3),
            tickets: tickets(40),
        };
        for member in 0..3 {
            ensemble.logs.starts(member, Kept::default()).unwrap();
            ensemble
                .write(member, &DiskWrite::AcceptedEpoch(1))
                .unwrap();
            ensemble.write(member, &DiskWrite::CurrentEpoch(1)).unwrap();
        }
        ensemble.logs.takes_role(0, Role::Leading(1)).unwrap();
        for member in 0..2 {
            ensemble.append(member, at(1, 1), 1).unwrap();
            ensemble.append(member, at(1, 2), 1).unwrap();
        }
        ensemble
    }

    fn write(&mut self, member: usize, write: &DiskWrite) -> Result<bool, String> {
        let ticket = self.tickets.remove(0);
        let is_new = self.logs.writes(member, ticket, write)?;
        self.logs.written(member, ticket);
        Ok(is_new)
    }

    fn append(&mut self, member: usize, zxid: Zxid, content: i32) -> Result<bool, String> {
        let bytes = txn(zxid, content, &Txn::Error(ErrorCode::OK));
        self.write(member, &DiskWrite::Append(zk_zab::Txn { zxid, bytes }))
    }
}

/// Tickets can only be had from a member.
fn tickets(count: usize) -> Vec<Ticket> {
    use zk_proto::quorum::ServerId;
    use zk_zab::{Found, Limits, Member, Output};
    let limits = Limits {
        tick: Duration::from_secs(2),
        init: 10,
        sync: 5,
    };
    let alone = zk_zab::Ensemble::majority([ServerId(1)]);
    let (now, found) = (Duration::ZERO, Found::default());
    let mut member = Member::start(now, ServerId(1), alone, "version=0".into(), limits, found);
    let mut tickets = Vec::new();
    while tickets.len() < count {
        if let Some(Output::Write(ticket, _)) = member.next_output() {
            member.written(now, ticket);
            tickets.push(ticket);
        } else if let Some(zxid) = member.next_zxid() {
            let bytes = Bytes::new();
            member.propose(zk_zab::Txn { zxid, bytes });
        }
    }
    tickets
}

#[test]
fn i1_two_transactions_have_one_place() {
    let mut ensemble = Ensemble::new();
    ensemble.append(2, at(1, 1), 1).unwrap();
    fails(ensemble.append(2, at(1, 2), 9), "I1");
}

#[test]
fn i1_a_member_shows_what_the_others_do_not_have() {
    let mut ensemble = Ensemble::new();
    assert_eq!(ensemble.logs.shows(0, at(1, 2)).unwrap().len(), 2);
    assert_eq!(ensemble.logs.shows(1, at(1, 1)).unwrap().len(), 0);
    fails(ensemble.logs.shows(1, at(0, 9)), "I1");
}

#[test]
fn i2_a_history_has_a_hole() {
    let mut ensemble = Ensemble::new();
    fails(ensemble.append(2, at(1, 2), 1), "I2");
}

#[test]
fn i3_a_follower_makes_up_a_transaction() {
    let mut ensemble = Ensemble::new();
    assert!(ensemble.append(0, at(1, 3), 1).unwrap());
    assert!(!ensemble.append(1, at(1, 3), 1).unwrap());
    fails(ensemble.append(1, at(1, 4), 1), "I3");
    fails(ensemble.logs.shows(1, at(1, 4)), "I3");
}

#[test]
fn i3_a_request_is_done_twice() {
    let mut history = History::default();
    let nothing = Txn::Error(ErrorCode::NO_NODE);
    history.push(at(1, 1), &txn(at(1, 1), 5, &nothing)).unwrap();
    fails(history.push(at(1, 2), &txn(at(1, 2), 5, &nothing)), "I3");
    fails(history.push(at(1, 1), &txn(at(1, 1), 6, &nothing)), "I3");
}

#[test]
fn i4_an_epoch_has_two_leaders() {
    let mut ensemble = Ensemble::new();
    ensemble.logs.takes_role(0, Role::Looking).unwrap();
    ensemble.logs.takes_role(0, Role::Leading(1)).unwrap();
    fails(ensemble.logs.takes_role(1, Role::Leading(1)), "I4");
}

#[test]
fn i4_epochs_go_back() {
    fails(Ensemble::new().write(0, &DiskWrite::AcceptedEpoch(0)), "I4");
    fails(Ensemble::new().write(0, &DiskWrite::CurrentEpoch(0)), "I4");
    fails(Ensemble::new().write(0, &DiskWrite::CurrentEpoch(2)), "I4");
}

#[test]
fn i5_a_leader_leaves_out_a_number() {
    let mut ensemble = Ensemble::new();
    fails(ensemble.append(0, at(1, 4), 1), "I5");
    let mut ensemble = Ensemble::new();
    ensemble.write(1, &DiskWrite::AcceptedEpoch(2)).unwrap();
    ensemble.write(1, &DiskWrite::CurrentEpoch(2)).unwrap();
    ensemble.logs.takes_role(1, Role::Leading(2)).unwrap();
    ensemble.append(1, at(2, 1), 1).unwrap();
    fails(ensemble.append(1, at(2, 3), 1), "I5");
}

#[test]
fn i6_a_minority_has_what_is_shown() {
    let mut ensemble = Ensemble::new();
    ensemble.append(0, at(1, 3), 1).unwrap();
    fails(ensemble.logs.shows(0, at(1, 3)), "I6");
    ensemble.append(1, at(1, 3), 1).unwrap();
    assert_eq!(ensemble.logs.shows(0, at(1, 3)).unwrap().len(), 3);
}

#[test]
fn i6_a_later_leader_lacks_what_was_shown() {
    let mut ensemble = Ensemble::new();
    ensemble.logs.shows(0, at(1, 2)).unwrap();
    for member in 1..3 {
        ensemble
            .write(member, &DiskWrite::AcceptedEpoch(2))
            .unwrap();
        ensemble.write(member, &DiskWrite::CurrentEpoch(2)).unwrap();
    }
    // Member 2 never had the two.
    ensemble.logs.takes_role(2, Role::Leading(2)).unwrap();
    ensemble.append(2, at(2, 1), 1).unwrap();
    ensemble.write(1, &DiskWrite::Truncate(Zxid(0))).unwrap();
    ensemble.append(1, at(2, 1), 1).unwrap();
    fails(ensemble.logs.shows(2, at(2, 1)), "I6");
}

/// An image that a leader gives after the beginning of its epoch ends with the number 0, which no transaction has. It has all before that, also
/// what no client has seen yet.
#[test]
fn an_image_may_end_with_the_beginning_of_an_epoch() {
    for seen in [2, 1] {
        let mut ensemble = Ensemble::new();
        ensemble.logs.shows(0, at(1, seen)).unwrap();
        for member in [0, 2] {
            ensemble
                .write(member, &DiskWrite::AcceptedEpoch(3))
                .unwrap();
            ensemble.write(member, &DiskWrite::CurrentEpoch(3)).unwrap();
        }
        ensemble.logs.takes_role(0, Role::Leading(3)).unwrap();
        ensemble.write(2, &DiskWrite::Install(at(3, 0))).unwrap();
        let more = ensemble.logs.shows(2, at(3, 0)).unwrap();
        assert_eq!(more.len() as u32, 2 - seen);
        for member in [0, 2] {
            ensemble.append(member, at(3, 1), 1).unwrap();
        }
        assert_eq!(ensemble.logs.shows(2, at(3, 1)).unwrap().len(), 1);
    }
}

#[test]
fn i6_a_disk_forgets_what_it_has_confirmed() {
    let starts = |change: &dyn Fn(&mut Kept)| {
        let mut ensemble = Ensemble::new();
        // These two are not confirmed.
        for epoch in [2, 3] {
            let ticket = ensemble.tickets.remove(0);
            let write = DiskWrite::AcceptedEpoch(epoch);
            ensemble.logs.writes(0, ticket, &write).unwrap();
        }
        let mut found = ensemble.logs.kept(0);
        change(&mut found);
        ensemble.logs.starts(0, found)
    };
    for accepted in 1..=3 {
        starts(&|found| found.accepted = accepted).unwrap();
    }
    fails(starts(&|found| found.accepted = 4), "I6");
    fails(starts(&|found| found.last = at(1, 1)), "I6");
    fails(starts(&|found| *found = Kept::default()), "I6");
    let mut ensemble = Ensemble::new();
    ensemble.logs.wiped(0);
    ensemble.logs.starts(0, Kept::default()).unwrap();
}

#[test]
fn i8_a_session_ends_too_early() {
    let begin = txn(at(1, 1), 1, &Txn::CreateSession { timeout: 1000 });
    let end = txn(at(1, 2), 0, &Txn::CloseSession { paths: None });
    let asked = txn(at(1, 2), 2, &Txn::CloseSession { paths: None });
    let ms = Time::from_millis;
    let mut lives = Lives::default();
    lives.leads(0, ms(0));
    lives.proposes(0, &begin, ms(100)).unwrap();
    fails(lives.proposes(0, &end, ms(1099)), "I8");
    lives.proposes(0, &asked, ms(1099)).unwrap();
    lives.hears(0, SESSION, ms(900));
    fails(lives.proposes(0, &end, ms(1899)), "I8");
    lives.proposes(0, &end, ms(1900)).unwrap();
    // The next leader gives it all its time.
    lives.leads(1, ms(1500));
    fails(lives.proposes(1, &end, ms(2499)), "I8");
    lives.proposes(1, &end, ms(2500)).unwrap();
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

/// What follows the session of a client, each as request of its number.
fn history(txns: &[Txn<'_>]) -> Result<History, String> {
    let mut history = History::default();
    let begin = Txn::CreateSession { timeout: 1000 };
    for (zxid, next) in (1..).zip([&begin].into_iter().chain(txns)) {
        let number = i32::try_from(zxid).expect("a short story");
        history.push(at(1, zxid), &txn(at(1, zxid), number, next))?;
    }
    Ok(history)
}

#[test]
fn i3_nothing_is_agreed_on_that_cannot_be_done() {
    let a = create("/a", "1", false);
    for (wrong, txns) in [
        ("there", vec![a.clone(), create("/a", "2", false)]),
        ("not there", vec![create("/a/b", "1", false)]),
        ("not there", vec![delete("/a")]),
        ("not there", vec![set("/a", "1", 1)]),
        (
            "children",
            vec![a.clone(), create("/a/b", "2", false), delete("/a")],
        ),
        ("has written", vec![a.clone(), set("/a", "1", 1)]),
        ("again", vec![Txn::CreateSession { timeout: 1 }]),
    ] {
        fails(history(&txns), wrong);
    }
    history(&[a, set("/a", "2", 1), create("/a/b", "3", false)]).unwrap();
}

#[test]
fn i8_a_session_ends_once_and_nothing_outlives_it() {
    let end = |paths: &[&'static str]| Txn::CloseSession {
        paths: Some(paths.iter().map(|path| (*path).into()).collect()),
    };
    let (own, other) = (create("/own", "1", true), create("/other", "2", false));
    let after = history(&[own.clone(), other.clone(), end(&["/own"])]).unwrap();
    let left: Vec<_> = after.nodes().map(|(path, _)| path).collect();
    assert_eq!((left, after.lives(SESSION)), (vec!["/other"], false));
    // Also if the list has not all of it.
    assert_eq!(
        history(&[own.clone(), end(&[])]).unwrap().nodes().count(),
        0
    );
    fails(history(&[end(&[]), end(&[])]), "does not live");
    fails(history(&[end(&[]), own]), "I8");
    fails(history(&[other, end(&["/other"])]), "does not own");
}

/// What a client hears that has the session.
fn judge(history: &History, told: impl IntoIterator<Item = Told>) -> Result<(), String> {
    let mut witness = Witness::default();
    witness.hear(Told::Session(SESSION));
    told.into_iter().for_each(|told| witness.hear(told));
    witness.end(history)
}

fn answer(zxid: u32, asked: Asked, err: ErrorCode, got: Got) -> Told {
    Told::Answer(Box::new(Answer {
        asked,
        newest: Zxid(0),
        zxid: at(1, zxid),
        err,
        got,
    }))
}

fn event(zxid: u32, kind: EventType, path: &str) -> Told {
    Told::Event(at(1, zxid), kind, path.to_owned())
}

/// The session, `/a`, its second data, its end, and `/a` again.
fn story() -> History {
    let txns = [
        create("/a", "one", false),
        set("/a", "two", 1),
        delete("/a"),
        create("/a", "three", false),
    ];
    history(&txns).unwrap()
}

/// `/a` as it is read from transaction 2 or 3 on.
fn a(set: u32, data: &'static str) -> Got {
    let stat = Stat {
        czxid: at(1, 2),
        mzxid: at(1, set),
        version: i32::try_from(set).expect("a short story") - 2,
        ..Stat::default()
    };
    Got::Node(stat, Some(Bytes::from_static(data.as_bytes())))
}

fn read(watch: bool) -> Asked {
    Asked::Read(Read::Data, "/a".to_owned(), watch)
}

#[test]
fn i6_a_write_was_confirmed_and_not_done() {
    let history = story();
    let write = |data: &'static str| {
        Asked::Write(Write::Set {
            path: "/a".to_owned(),
            data: Bytes::from_static(data.as_bytes()),
            version: -1,
        })
    };
    let told = |zxid, data, err| judge(&history, [answer(zxid, write(data), err, Got::Nothing)]);
    told(3, "two", ErrorCode::OK).unwrap();
    fails(told(3, "other", ErrorCode::OK), "I6");
    fails(told(3, "two", ErrorCode::BAD_VERSION), "I9");
    // Nobody has agreed on it at the end.
    fails(told(9, "two", ErrorCode::OK), "I6");
}

#[test]
fn i9_what_is_read_was_never_true() {
    let history = story();
    let told = |zxid, err, got| judge(&history, [answer(zxid, read(false), err, got)]);
    told(2, ErrorCode::OK, a(2, "one")).unwrap();
    told(3, ErrorCode::OK, a(3, "two")).unwrap();
    told(4, ErrorCode::NO_NODE, Got::Nothing).unwrap();
    fails(told(3, ErrorCode::OK, a(2, "one")), "I9");
    fails(told(2, ErrorCode::OK, a(2, "two")), "I9");
    fails(told(3, ErrorCode::NO_NODE, Got::Nothing), "I9");
    fails(told(4, ErrorCode::OK, a(3, "two")), "I9");
}

#[test]
fn i9_a_sync_misses_what_others_have_seen() {
    let history = story();
    let told = |newest| {
        let told = Answer {
            asked: Asked::Sync,
            newest: at(1, newest),
            zxid: at(1, 3),
            err: ErrorCode::OK,
            got: Got::Nothing,
        };
        judge(&history, [Told::Answer(Box::new(told))])
    };
    told(3).unwrap();
    fails(told(4), "linearizability");
}

#[test]
fn i9_later_writes_of_a_connection_are_done_without_earlier_ones() {
    let line = |data: &'static str| {
        Asked::Write(Write::Create {
            path: "/n-".to_owned(),
            data: Bytes::from_static(data.as_bytes()),
            is_ephemeral: false,
            is_numbered: true,
        })
    };
    let history = history(&[create("/n-0", "1", false), create("/n-1", "2", false)]).unwrap();
    let lost = |data: &[&'static str]| {
        let unanswered = data.iter().map(|data| line(data)).collect();
        judge(&history, [Told::Lost(unanswered)])
    };
    lost(&["1", "2", "3"]).unwrap();
    lost(&["3"]).unwrap();
    fails(lost(&["3", "1"]), "I9");
    fails(lost(&["2", "1"]), "I9");
}

#[test]
fn i10_the_event_comes_before_what_it_tells_of() {
    let (history, ok) = (story(), ErrorCode::OK);
    let watches = || answer(2, read(true), ok, a(2, "one"));
    let shows = || answer(3, read(false), ok, a(3, "two"));
    let changed = || event(3, EventType::NODE_DATA_CHANGED, "/a");
    judge(&history, [watches(), changed(), shows()]).unwrap();
    fails(judge(&history, [watches(), shows(), changed()]), "I10");
    fails(judge(&history, [watches(), shows()]), "I10");
    // Also if nobody asks any more.
    fails(judge(&history, [watches()]), "I10");
    judge(&history, [watches(), changed()]).unwrap();
}

#[test]
fn i10_a_watch_fires_once() {
    let (history, ok) = (story(), ErrorCode::OK);
    let watches = || answer(2, read(true), ok, a(2, "one"));
    let changed = || event(3, EventType::NODE_DATA_CHANGED, "/a");
    let deleted = || event(4, EventType::NODE_DELETED, "/a");
    fails(judge(&history, [watches(), changed(), changed()]), "I10");
    fails(judge(&history, [watches(), changed(), deleted()]), "I10");
    fails(judge(&history, [changed()]), "I10");
    // One that is persistent goes on.
    let persistent = || answer(2, Asked::Watch("/a".to_owned(), false), ok, Got::Nothing);
    let created = || event(5, EventType::NODE_CREATED, "/a");
    judge(&history, [persistent(), changed(), deleted(), created()]).unwrap();
    fails(judge(&history, [persistent(), changed(), created()]), "I10");
}

#[test]
fn i10_a_watch_is_lost_with_its_connection() {
    let (history, ok) = (story(), ErrorCode::OK);
    let begin = || {
        let watches = answer(2, read(true), ok, a(2, "one"));
        vec![watches, Told::Lost(vec![]), Told::Session(SESSION)]
    };
    let watching = Watching {
        data: ["/a".to_owned()].into(),
        ..Watching::default()
    };
    let resumed = |now| {
        let asked = Asked::Resume(at(1, 2), watching.clone());
        answer(now, asked, ok, Got::Nothing)
    };
    let missed = |kind| Told::Event(Zxid(-1), kind, "/a".to_owned());
    let told = |more: Vec<Told>| judge(&history, begin().into_iter().chain(more));
    told(vec![missed(EventType::NODE_DATA_CHANGED), resumed(3)]).unwrap();
    told(vec![missed(EventType::NODE_DELETED), resumed(4)]).unwrap();
    fails(told(vec![resumed(3)]), "I10");
    fails(
        told(vec![missed(EventType::NODE_DELETED), resumed(3)]),
        "I10",
    );
    // Nothing has changed yet, and then it does.
    let changed = event(3, EventType::NODE_DATA_CHANGED, "/a");
    told(vec![resumed(2), changed]).unwrap();
    fails(told(vec![resumed(2)]), "I10");
}

#[test]
fn i8_a_session_that_was_refused_lives() {
    let refused = || [Told::Expired(SESSION)];
    fails(judge(&story(), refused()), "I8");
    let ended = history(&[Txn::CloseSession { paths: None }]).unwrap();
    judge(&ended, refused()).unwrap();
}

#[test]
fn i12_write_from_old_connection_commits_after_new_connection_was_served() {
    let write = Asked::Write(Write::Set {
        path: "/a".to_owned(),
        data: Bytes::from_static(b"two"),
        version: -1,
    });
    let reconnect = |session, zxid, data| {
        let read = answer(zxid, read(false), ErrorCode::OK, a(zxid, data));
        let lost = Told::Lost(vec![write.clone()]);
        judge(&story(), [lost, Told::Session(session), read])
    };
    reconnect(SESSION, 3, "two").unwrap();
    fails(reconnect(SESSION, 2, "one"), "I12");
    // Requests of different sessions are not ordered.
    reconnect(SessionId(SESSION.0 + 1), 2, "one").unwrap();
}

#[test]
fn i13_sequence_number_is_reused() {
    let (first, second) = ("/n-0000000001", "/n-0000000002");
    let reused = |path| {
        history(&[
            create(first, "1", false),
            delete(first),
            create(path, "2", false),
        ])
    };
    reused(second).unwrap();
    fails(reused(first), "I13");
}

#[test]
fn i14_reply_misses_an_old_transaction() {
    let mut timeliness = Timeliness::default();
    timeliness.seen(Duration::ZERO, at(1, 5));
    timeliness.check(Duration::from_secs(5), at(1, 4)).unwrap();
    timeliness.check(Duration::from_secs(6), at(1, 5)).unwrap();
    fails(timeliness.check(Duration::from_secs(6), at(1, 4)), "I14");
}

#[test]
fn i15_abandoned_session_never_expires() {
    fails(Checks::all_expired(&story()), "I15");
    Checks::all_expired(&history(&[Txn::CloseSession { paths: None }]).unwrap()).unwrap();
}
