//! End-to-end engine tests for sessions, nodes, watches and request ordering.
//!
//! Each test decides when transactions become durable.

use std::assert_matches;
use std::collections::BTreeMap;

use zk_proto::session::*;
use zk_proto::txn::{Txn, decode_txn};
use zk_proto::{ErrorCode, OpCode, SessionId, Zxid};
use zk_server_lite::engine::CloseReason;

use super::support::{
    Client, Harness, Received, START_WALL_MS, config, create, created_path, encode, replay_log,
    response,
};
use crate::modes::{Mode, in_every_mode};
use crate::request;

in_every_mode! {
    node_can_be_created_read_updated_and_deleted,
    pipelined_replies_wait_for_log_and_keep_request_order,
    watch_event_precedes_reply_to_triggering_write,
    session_expiry_deletes_ephemeral_nodes,
    close_session_accounts_for_in_flight_creates_and_deletes,
    reconnect_requires_correct_password_and_known_zxid,
    session_ids_are_not_reused_after_restart_with_same_seed,
    session_reads_its_own_writes_across_reconnects,
}

fn node_can_be_created_read_updated_and_deleted(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let (_, header, body) = harness.call(&mut client, OpCode::CREATE, &create("/a", "one", 0));
    assert_eq!((header.err, header.zxid), (ErrorCode::OK, mode.zxid(2)));
    assert_eq!(created_path(OpCode::CREATE, &body), "/a");
    let get = request::read("/a", false);
    let (_, _, body) = harness.call(&mut client, OpCode::GET_DATA, &get);
    response(OpCode::GET_DATA, &body, |reply| {
        let Response::Data(reply) = reply else {
            panic!("{reply:?}")
        };
        assert_eq!(reply.data.as_deref(), Some(&b"one"[..]));
        assert_eq!(
            (reply.stat.czxid, reply.stat.ctime),
            (mode.zxid(2), START_WALL_MS)
        );
    });
    let set = request::set_data("/a", None, 0);
    harness.ok(&mut client, OpCode::SET_DATA, &set);
    let code = harness.code(&mut client, OpCode::SET_DATA, &set);
    assert_eq!(code, ErrorCode::BAD_VERSION);
    let delete = request::delete("/a", 1);
    harness.ok(&mut client, OpCode::DELETE, &delete);
    let code = harness.code(&mut client, OpCode::EXISTS, &get);
    assert_eq!(code, ErrorCode::NO_NODE);
    // The failed write also consumed a zxid.
    assert_eq!(harness.engine.tree().last_zxid(), mode.zxid(5));
}

fn pipelined_replies_wait_for_log_and_keep_request_order(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let (mut writer, mut reader) = (harness.connect(), harness.connect());
    let get = request::read("/a", false);
    let first = harness.send_create(&mut writer, "/a", 0);
    let second = harness.send(&mut writer, OpCode::GET_DATA, &get);
    let third = harness.send(
        &mut writer,
        OpCode::SET_DATA,
        &request::set_data("/a", Some("x".into()), -1),
    );
    let fourth = harness.send(&mut writer, OpCode::GET_DATA, &get);
    assert_eq!(harness.received(&mut writer), []);
    // Another connection is served immediately and sees the state before the writes.
    harness.send(&mut reader, OpCode::GET_DATA, &get);
    assert_eq!(harness.codes(&mut reader), [ErrorCode::NO_NODE]);
    harness.commit();
    let replies = harness.replies(&mut writer).into_iter();
    let lengths: Vec<_> = replies
        .map(|(header, body)| (header.xid, header.err, body.len()))
        .collect();
    let ok = ErrorCode::OK;
    // The read between the two writes sees only the first.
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

fn watch_event_precedes_reply_to_triggering_write(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let watch = request::read("/a", true);
    let code = harness.code(&mut client, OpCode::EXISTS, &watch);
    assert_eq!(code, ErrorCode::NO_NODE);
    let (events, _, _) = harness.call(&mut client, OpCode::CREATE, &create("/a", "", 0));
    assert_eq!(events, [(1, "/a".to_owned())]);
    let (events, _, _) = harness.call(&mut client, OpCode::DELETE, &request::delete("/a", -1));
    assert_eq!(events, []);
}

fn session_expiry_deletes_ephemeral_nodes(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let (mut owner, mut other) = (
        harness.connect_with_timeout(1000),
        harness.connect_with_timeout(10_000),
    );
    for name in ["/e1", "/e2"] {
        harness.create(&mut owner, name, "", 1);
    }
    let watch = request::read("/e1", true);
    harness.ok(&mut other, OpCode::EXISTS, &watch);
    harness.advance(900);
    assert_eq!(harness.engine.tree().ephemeral_count(), 2);
    harness.advance(300);
    assert_eq!(harness.engine.tree().ephemeral_count(), 0);
    assert_eq!(
        harness.close_reason(&owner),
        Some(CloseReason::SessionExpired)
    );
    assert_matches!(
        &harness.received(&mut other)[..],
        [Received::Event(2, path, zxid)] if path == "/e1" && *zxid == mode.zxid(5)
    );
    let mut reconnected = harness.reattach(&owner);
    let rejection = harness.handshake(&mut reconnected, 1000, Zxid(0)).unwrap();
    assert_eq!((rejection.timeout, rejection.session_id), (0, SessionId(0)));
    assert_eq!(
        harness.close_reason(&reconnected),
        Some(CloseReason::SessionRejected)
    );
}

/// Creates and deletes may still be in flight when a session closes. The `closeSession` transaction
/// must take them into account when it lists the session's ephemeral nodes.
fn close_session_accounts_for_in_flight_creates_and_deletes(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let (mut closing, mut other) = (harness.connect(), harness.connect());
    for path in ["/kept", "/passed-on"] {
        harness.create(&mut closing, path, "", 1);
    }
    let delete_passed_on = request::delete("/passed-on", -1);
    harness.send(&mut closing, OpCode::DELETE, &delete_passed_on);
    harness.send_create(&mut other, "/passed-on", 1);
    harness.send_create(&mut closing, "/late", 1);
    harness.send_create(&mut closing, "/taken-back", 1);
    let delete_taken_back = request::delete("/taken-back", -1);
    harness.send(&mut closing, OpCode::DELETE, &delete_taken_back);
    harness.send(&mut closing, OpCode::CLOSE_SESSION, &Request::Empty);
    harness.commit();
    let last = harness.log.last().expect("closeSession was logged");
    let (_, txn, _) = decode_txn(&last.bytes).expect("logged transactions decode");
    let paths = ["/kept", "/late"].map(Into::into).to_vec();
    assert_eq!(txn, Txn::CloseSession { paths: Some(paths) });
    let remaining: Vec<_> = harness.engine.tree().ephemerals(other.session).collect();
    assert_eq!(remaining, ["/passed-on"]);
    assert_eq!(harness.engine.tree().ephemeral_count(), 1);
}

fn reconnect_requires_correct_password_and_known_zxid(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let client = harness.connect();
    let mut attacker = harness.attach();
    (attacker.session, attacker.passwd) = (client.session, vec![1; 16].into());
    let rejection = harness.handshake(&mut attacker, 1000, Zxid(0));
    assert_eq!(rejection.unwrap().timeout, 0);
    assert_eq!(
        harness.close_reason(&client),
        None,
        "a wrong password must not disconnect the session's owner"
    );
    let mut reconnected = harness.reattach(&client);
    let response = harness.handshake(&mut reconnected, 7000, Zxid(0));
    assert_eq!(response.unwrap().timeout, 7000);
    assert_eq!(
        harness.close_reason(&client),
        Some(CloseReason::SessionMoved)
    );
    assert_eq!(harness.close_reason(&reconnected), None);
    let mut ahead = harness.attach();
    assert_eq!(harness.handshake(&mut ahead, 1000, mode.zxid(99)), None);
    assert_eq!(harness.close_reason(&ahead), Some(CloseReason::ClientAhead));
}

/// Session ids are generated from a random seed. The server must not reuse an id, even if it picks
/// the same seed after a restart. This also applies to closed sessions, because their clients may
/// still try to reconnect.
fn session_ids_are_not_reused_after_restart_with_same_seed(mode: Mode) {
    let mut log: Vec<zk_zab::Txn> = Vec::new();
    let mut issued = BTreeMap::new();
    for run in 0..4 {
        let recover = || replay_log(&log);
        let mut harness = Harness::restart(mode, config(), recover);
        for number in 0..6 {
            let mut client = harness.connect();
            let previous = issued.insert(client.session, client.passwd.clone());
            assert_eq!(
                previous, None,
                "session id {} was reused in run {run}",
                client.session
            );
            if number % 2 == 1 {
                harness.call(&mut client, OpCode::CLOSE_SESSION, &Request::Empty);
            }
        }
        log.append(&mut harness.log);
    }
    // The top byte identifies the server and must not change.
    assert!(issued.keys().all(|id| id.0 >> 56 == 1));
}

fn session_reads_its_own_writes_across_reconnects(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let get = request::read("/a", false);
    harness.send_create(&mut client, "/a", 0);
    // While the log is stalled, the client reconnects three times. The second of the new
    // connections is closed before the third opens.
    let mut reconnects: Vec<Client> = Vec::new();
    for _ in 0..3 {
        if let [_, second] = &reconnects[..] {
            harness.engine.detach(second.conn);
        }
        let mut next = harness.attach();
        let handshake = ConnectRequest {
            timeout: 5000,
            session_id: client.session,
            passwd: client.passwd.clone().into(),
            ..ConnectRequest::default()
        };
        harness.send_frame(&next, encode(&handshake));
        // A follower's handshake waits for its leader, which runs only in `commit`.
        let has_response = harness.next_frame(&mut next).is_some();
        assert_eq!(has_response, mode != Mode::Follower);
        reconnects.push(next);
    }
    let mut last = reconnects.pop().expect("three connections were opened");
    if mode == Mode::Follower {
        harness.commit();
        assert!(harness.next_frame(&mut last).is_some());
        // The superseded connections may get a connect response before they are closed.
        harness.next_frame(&mut reconnects[0]);
    }
    let read = harness.send(&mut last, OpCode::GET_DATA, &get);
    let second = harness.send_create(&mut last, "/b", 0);
    let after = harness.send(&mut last, OpCode::GET_DATA, &get);
    assert!(
        mode == Mode::Follower || harness.received(&mut last).is_empty(),
        "replies must wait for the earlier write"
    );
    harness.commit();
    let replies = harness.replies(&mut last).into_iter();
    let replies: Vec<_> = replies
        .map(|(header, _)| (header.xid, header.err))
        .collect();
    let ok = ErrorCode::OK;
    assert_eq!(replies, [(read, ok), (second, ok), (after, ok)]);
    assert_eq!(
        harness.received(&mut reconnects[0]),
        [],
        "the old connection must not receive any replies"
    );
}
