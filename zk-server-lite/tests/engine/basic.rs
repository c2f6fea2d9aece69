//! The engine end to end: sessions, nodes, watches and order, with the log as a step of its own.

use std::collections::BTreeMap;

use crate::support::{Client, Harness, Received, config, create, response};
use bytes::BytesMut;
use zk_proto::jute::Encode as _;
use zk_proto::session::*;
use zk_proto::txn::{Txn, decode_txn};
use zk_proto::{ErrorCode, OpCode, SessionId, Zxid};
use zk_server_lite::pipeline::{Append, CloseReason, Database};

#[test]
fn a_node_lives_from_create_to_delete() {
    let mut harness = Harness::new(config());
    let mut client = harness.connect();
    let (_, header, body) = harness.call(&mut client, OpCode::CREATE, &create("/a", "one", 0));
    assert_eq!((header.err, header.zxid), (ErrorCode::OK, Zxid(2)));
    response(OpCode::CREATE, &body, |reply| {
        assert_eq!(reply, Response::Path(PathResponse { path: "/a".into() }));
    });
    let get = PathWatchRequest {
        path: "/a".into(),
        watch: false,
    };
    let (_, _, body) = harness.call(&mut client, OpCode::GET_DATA, &get);
    response(OpCode::GET_DATA, &body, |reply| {
        let Response::Data(reply) = reply else {
            panic!("{reply:?}")
        };
        assert_eq!(reply.data.as_deref(), Some(&b"one"[..]));
        assert_eq!(
            (reply.stat.czxid, reply.stat.ctime),
            (Zxid(2), crate::support::WALL)
        );
    });
    let set = SetDataRequest {
        path: "/a".into(),
        data: None,
        version: 0,
    };
    assert_eq!(
        harness.code(&mut client, OpCode::SET_DATA, &set),
        ErrorCode::OK
    );
    assert_eq!(
        harness.code(&mut client, OpCode::SET_DATA, &set),
        ErrorCode::BAD_VERSION
    );
    let delete = DeleteRequest {
        path: "/a".into(),
        version: 1,
    };
    assert_eq!(
        harness.code(&mut client, OpCode::DELETE, &delete),
        ErrorCode::OK
    );
    assert_eq!(
        harness.code(&mut client, OpCode::EXISTS, &get),
        ErrorCode::NO_NODE
    );
    // The failed write took a zxid too.
    assert_eq!(harness.engine.tree().last_zxid(), Zxid(5));
}

#[test]
fn replies_wait_for_the_log_and_keep_their_order() {
    let mut harness = Harness::new(config());
    let (mut writer, mut reader) = (harness.connect(), harness.connect());
    let get = PathWatchRequest {
        path: "/a".into(),
        watch: false,
    };
    let first = harness.send(&mut writer, OpCode::CREATE, &create("/a", "", 0));
    let second = harness.send(&mut writer, OpCode::GET_DATA, &get);
    let third = harness.send(
        &mut writer,
        OpCode::SET_DATA,
        &SetDataRequest {
            path: "/a".into(),
            data: Some("x".into()),
            version: -1,
        },
    );
    let fourth = harness.send(&mut writer, OpCode::GET_DATA, &get);
    assert_eq!(harness.received(&mut writer), []);
    // Another connection does not wait, and sees the state before.
    harness.send(&mut reader, OpCode::GET_DATA, &get);
    assert!(
        matches!(&harness.received(&mut reader)[..], [Received::Reply(header, _)] if header.err == ErrorCode::NO_NODE)
    );
    harness.commit();
    let lengths: Vec<_> = harness
        .received(&mut writer)
        .into_iter()
        .map(|received| match received {
            Received::Reply(header, body) => (header.xid, header.err, body.len()),
            event @ Received::Event(..) => panic!("{event:?}"),
        })
        .collect();
    let ok = ErrorCode::OK;
    // The read between the writes sees the first and not the second.
    assert_eq!(
        lengths,
        [
            (first, ok, 6),
            (second, ok, 72),
            (third, ok, 68),
            (fourth, ok, 73)
        ]
    );
}

#[test]
fn an_event_comes_before_the_reply_that_shows_its_change() {
    let mut harness = Harness::new(config());
    let mut client = harness.connect();
    let watch = PathWatchRequest {
        path: "/a".into(),
        watch: true,
    };
    assert_eq!(
        harness.code(&mut client, OpCode::EXISTS, &watch),
        ErrorCode::NO_NODE
    );
    let (events, _, _) = harness.call(&mut client, OpCode::CREATE, &create("/a", "", 0));
    assert_eq!(events, [(1, "/a".to_owned())]);
    let (events, _, _) = harness.call(
        &mut client,
        OpCode::DELETE,
        &DeleteRequest {
            path: "/a".into(),
            version: -1,
        },
    );
    assert_eq!(events, []);
}

#[test]
fn a_session_ends_with_its_ephemeral_nodes() {
    let mut harness = Harness::new(config());
    let (mut owner, mut other) = (harness.connect_for(1000), harness.connect_for(10_000));
    for name in ["/e1", "/e2"] {
        assert_eq!(
            harness.code(&mut owner, OpCode::CREATE, &create(name, "", 1)),
            ErrorCode::OK
        );
    }
    let watch = PathWatchRequest {
        path: "/e1".into(),
        watch: true,
    };
    assert_eq!(
        harness.code(&mut other, OpCode::EXISTS, &watch),
        ErrorCode::OK
    );
    harness.advance(900);
    assert_eq!(harness.engine.tree().ephemeral_count(), 2);
    harness.advance(300);
    assert_eq!(harness.engine.tree().ephemeral_count(), 0);
    assert_eq!(harness.closed(&owner), Some(CloseReason::SessionExpired));
    assert!(
        matches!(&harness.received(&mut other)[..], [Received::Event(2, path, Zxid(5))] if path == "/e1")
    );
    let mut again = harness.attach();
    (again.session, again.passwd) = (owner.session, owner.passwd.clone());
    let refused = harness.handshake(&mut again, 1000, Zxid(0)).unwrap();
    assert_eq!((refused.timeout, refused.session_id), (0, SessionId(0)));
    assert_eq!(harness.closed(&again), Some(CloseReason::SessionRejected));
}

/// The list of a closeSession is what the session will own when it is applied, not what it owns now.
#[test]
fn a_session_ends_with_what_is_on_its_way() {
    let mut harness = Harness::new(config());
    let (mut ending, mut staying) = (harness.connect(), harness.connect());
    for path in ["/kept", "/passed-on"] {
        let made = harness.code(&mut ending, OpCode::CREATE, &create(path, "", 1));
        assert_eq!(made, ErrorCode::OK);
    }
    let passed_on = DeleteRequest {
        path: "/passed-on".into(),
        version: -1,
    };
    harness.send(&mut ending, OpCode::DELETE, &passed_on);
    harness.send(&mut staying, OpCode::CREATE, &create("/passed-on", "", 1));
    harness.send(&mut ending, OpCode::CREATE, &create("/late", "", 1));
    harness.send(&mut ending, OpCode::CREATE, &create("/taken-back", "", 1));
    let taken_back = DeleteRequest {
        path: "/taken-back".into(),
        version: -1,
    };
    harness.send(&mut ending, OpCode::DELETE, &taken_back);
    harness.send(
        &mut ending,
        OpCode::CLOSE_SESSION,
        &crate::support::Raw(vec![]),
    );
    harness.commit();
    let last = harness.log.last().expect("the session's end is logged");
    let (_, txn, _) = decode_txn(&last.payload).expect("it decodes");
    let paths = ["/kept", "/late"].map(Into::into).to_vec();
    assert_eq!(txn, Txn::CloseSession { paths: Some(paths) });
    let left: Vec<_> = harness.engine.tree().ephemerals(staying.session).collect();
    assert_eq!(left, ["/passed-on"]);
    assert_eq!(harness.engine.tree().ephemeral_count(), 1);
}

#[test]
fn only_the_password_moves_a_session() {
    let mut harness = Harness::new(config());
    let client = harness.connect();
    let mut thief = harness.attach();
    (thief.session, thief.passwd) = (client.session, vec![1; 16].into());
    assert_eq!(
        harness
            .handshake(&mut thief, 1000, Zxid(0))
            .unwrap()
            .timeout,
        0
    );
    assert_eq!(
        harness.closed(&client),
        None,
        "a wrong password must not cut the rightful client"
    );
    let mut again = harness.attach();
    (again.session, again.passwd) = (client.session, client.passwd.clone());
    assert_eq!(
        harness
            .handshake(&mut again, 7000, Zxid(0))
            .unwrap()
            .timeout,
        7000
    );
    assert_eq!(harness.closed(&client), Some(CloseReason::SessionMoved));
    assert_eq!(harness.closed(&again), None);
    let mut ahead = harness.attach();
    assert_eq!(harness.handshake(&mut ahead, 1000, Zxid(99)), None);
    assert_eq!(harness.closed(&ahead), Some(CloseReason::ClientAhead));
}

/// Whoever starts the server draws where ids begin. Should it be the same place twice, nobody gets what others had: neither
/// the sessions that live nor those that are over, whose clients may still come back.
#[test]
fn an_id_is_not_given_again_though_a_start_draws_the_same() {
    let mut log = Vec::new();
    let mut had = BTreeMap::new();
    for life in 0..4 {
        let mut database = Database::empty(true);
        for append in &log {
            let append: &Append = append;
            let (header, txn, digest) = decode_txn(&append.payload).unwrap();
            database.replay(&header, &txn, digest);
        }
        let mut harness = Harness::with(config(), database);
        for number in 0..6 {
            let mut client = harness.connect();
            let former = had.insert(client.session, client.passwd.clone());
            assert_eq!(former, None, "{} in life {life}", client.session);
            if number % 2 == 1 {
                harness.call(&mut client, OpCode::CLOSE_SESSION, &Request::Empty);
            }
        }
        log.append(&mut harness.log);
    }
    // What the top byte says stays: one server, one range.
    assert!(had.keys().all(|id| id.0 >> 56 == 1));
}

#[test]
fn fs_i9_a_session_reads_what_it_wrote_on_an_earlier_connection() {
    let mut harness = Harness::new(config());
    let mut client = harness.connect();
    let get = PathWatchRequest {
        path: "/a".into(),
        watch: false,
    };
    harness.send(&mut client, OpCode::CREATE, &create("/a", "", 0));
    // The log is slow, the client gives the connection up and comes again, three times. The server hears of the end of the
    // second connection before it sees the third.
    let mut again: Vec<Client> = Vec::new();
    for _ in 0..3 {
        if let [_, second] = &again[..] {
            harness.engine.detach(second.conn);
        }
        let mut next = harness.attach();
        let mut hello = BytesMut::new();
        ConnectRequest {
            timeout: 5000,
            session_id: client.session,
            passwd: client.passwd.clone().into(),
            ..ConnectRequest::default()
        }
        .encode(&mut hello);
        harness.frame(&next, hello.freeze());
        assert!(harness.next_frame(&mut next).is_some(), "attached at once");
        again.push(next);
    }
    let mut last = again.pop().expect("three were made");
    let read = harness.send(&mut last, OpCode::GET_DATA, &get);
    let second = harness.send(&mut last, OpCode::CREATE, &create("/b", "", 0));
    let after = harness.send(&mut last, OpCode::GET_DATA, &get);
    assert_eq!(harness.received(&mut last), [], "the write comes first");
    harness.commit();
    let answers: Vec<_> = harness
        .received(&mut last)
        .into_iter()
        .map(|received| match received {
            Received::Reply(header, _) => (header.xid, header.err),
            event @ Received::Event(..) => panic!("{event:?}"),
        })
        .collect();
    let ok = ErrorCode::OK;
    assert_eq!(answers, [(read, ok), (second, ok), (after, ok)]);
    assert_eq!(harness.received(&mut again[0]), [], "it lost the session");
}

#[test]
fn a_multi_is_all_or_nothing() {
    let mut harness = Harness::new(config());
    let mut client = harness.connect();
    let op = |path: &'static str| {
        MultiOp::Create(CreateRequest {
            path: path.into(),
            data: None,
            acl: Some(vec![zk_proto::Acl::open_unsafe()]),
            flags: 0,
        })
    };
    let failing = MultiRequest {
        ops: vec![op("/m"), op("/no/parent"), op("/n")],
    };
    let (_, header, body) = harness.call(&mut client, OpCode::MULTI, &failing);
    assert_eq!(header.err, ErrorCode::OK);
    response(OpCode::MULTI, &body, |reply| {
        let Response::Multi(reply) = reply else {
            panic!("{reply:?}")
        };
        assert_eq!(
            reply.results,
            [
                MultiResult::Error(ErrorCode::OK),
                MultiResult::Error(ErrorCode::NO_NODE),
                MultiResult::Error(ErrorCode::RUNTIME_INCONSISTENCY),
            ]
        );
    });
    let passing = MultiRequest {
        ops: vec![
            op("/m"),
            op("/m/a"),
            MultiOp::Check(CheckVersionRequest {
                path: "/m/a".into(),
                version: 0,
            }),
        ],
    };
    let (_, _, body) = harness.call(&mut client, OpCode::MULTI, &passing);
    response(OpCode::MULTI, &body, |reply| {
        let Response::Multi(reply) = reply else {
            panic!("{reply:?}")
        };
        assert_eq!(
            reply.results,
            [
                MultiResult::Create("/m".into()),
                MultiResult::Create("/m/a".into()),
                MultiResult::Check,
            ]
        );
    });
    assert_eq!(harness.engine.tree().node_count(), 6);
}
