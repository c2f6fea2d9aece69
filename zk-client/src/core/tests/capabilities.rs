//! Tests for servers that lack an operation.

use std::assert_matches;

use super::*;
use crate::core::Capabilities;

/// Returns a connected script that has not sent any request, and the index of its host.
fn new_client(hosts: usize) -> (Script, usize) {
    let mut script = Script::new(config(hosts));
    script.core.capabilities = Capabilities::new();
    let host = script.advance_until_connect();
    script.attach(SESSION);
    (script, host)
}

/// Replies with `code` to the only request in flight, which must have the opcode `op`.
#[track_caller]
fn complete(script: &mut Script, op: OpCode, code: ErrorCode) {
    let sent = script.sent();
    assert_eq!(Vec::from_iter(sent.iter().map(|sent| sent.op)), [op]);
    script.receive(&reply(sent[0].xid, -1, code));
}

#[track_caller]
fn assert_unimplemented(script: &Script, caller: u32) {
    assert_matches!(
        script.failure(caller),
        (
            ErrorKind::Server(ErrorCode::UNIMPLEMENTED),
            Outcome::NotDone
        )
    );
}

#[test]
fn unsupported_operation_costs_one_reconnect_and_fails_no_other_request() {
    let (mut script, host) = new_client(3);
    let before = script.submit(OpCode::SET_DATA, "/a", None);
    let watches =
        [0; 3].map(|_| script.submit(OpCode::ADD_WATCH, "/a", Some(WatchKind::Recursive)));
    let newer = [OpCode::MULTI_READ, OpCode::WHO_AM_I].map(|op| script.submit(op, "/a", None));
    let after = script.submit(OpCode::SET_DATA, "/a", None);
    complete(&mut script, OpCode::SET_DATA, ErrorCode::OK);
    complete(&mut script, OpCode::ADD_WATCH, ErrorCode::UNIMPLEMENTED);
    assert_eq!(script.advance_until_connect(), host);
    script.attach(SESSION);
    complete(&mut script, OpCode::SET_DATA, ErrorCode::OK);
    for caller in watches.into_iter().chain(newer) {
        assert_unimplemented(&script, caller);
    }
    for caller in [before, after] {
        assert!(script.result(caller).unwrap().is_ok());
    }
}

#[test]
fn missing_operation_does_not_disable_older_ones() {
    for (missing, older) in [
        (OpCode::WHO_AM_I, OpCode::MULTI_READ),
        (OpCode::CREATE_CONTAINER, OpCode::CREATE2),
    ] {
        let (mut script, _) = new_client(1);
        script.submit(missing, "/a", None);
        complete(&mut script, missing, ErrorCode::UNIMPLEMENTED);
        script.attach(SESSION);
        let again = script.submit(missing, "/a", None);
        assert_unimplemented(&script, again);
        script.submit(older, "/a", None);
        assert_eq!(script.ops(), [older]);
    }
}

#[test]
fn operation_is_tried_again_after_server_restarts_and_then_pipelined() {
    let (mut script, _) = new_client(1);
    script.submit(OpCode::MULTI_READ, "/a", None);
    complete(&mut script, OpCode::MULTI_READ, ErrorCode::UNIMPLEMENTED);
    script.attach(SESSION);
    script.disconnect();
    script.attach(SESSION);
    for _ in 0..3 {
        script.submit(OpCode::MULTI_READ, "/a", None);
    }
    complete(&mut script, OpCode::MULTI_READ, ErrorCode::OK);
    assert_eq!(script.ops(), [OpCode::MULTI_READ; 2]);
}

#[test]
fn disabled_ttl_nodes_do_not_close_connection() {
    let mut script = Script::connected(config(1));
    for _ in 0..2 {
        script.submit(OpCode::CREATE_TTL, "/a", None);
        complete(&mut script, OpCode::CREATE_TTL, ErrorCode::UNIMPLEMENTED);
    }
    assert_eq!(script.states(), []);
}

#[test]
fn persistent_watches_end_only_if_no_host_can_restore_them() {
    let mut script = Script::connected(config(3));
    script.watch(OpCode::ADD_WATCH, "/a", WatchKind::Recursive, ErrorCode::OK);
    script.watch(OpCode::GET_DATA, "/b", WatchKind::Data, ErrorCode::OK);
    script.disconnect();
    for _ in 0..3 {
        script.attach(SESSION);
        complete(&mut script, OpCode::SET_WATCHES2, ErrorCode::UNIMPLEMENTED);
    }
    assert_eq!(script.events(), []);
    script.attach(SESSION);
    assert_eq!(script.ops(), [OpCode::SET_WATCHES]);
    let closed = (EventType::NONE, KeeperState::CLOSED, "/a".to_owned(), true);
    assert_eq!(script.events(), [closed]);
}

#[test]
fn keeper_handshake_without_quorum_neither_starts_nor_ends_a_session() {
    for id in [-1, 0] {
        let mut refusal = connect_response(SessionId(id), 10_000, false);
        refusal[4..8].copy_from_slice(&42_i32.to_be_bytes());
        let mut resuming = Script::connected(config(1));
        resuming.disconnect();
        for mut script in [Script::new(config(1)), resuming] {
            let requested = script.start_handshake().session_id;
            let states = script.states();
            script.receive(&refusal);
            assert_eq!(script.states(), states);
            let reason = script.core.loss_reason().unwrap();
            assert!(reason.contains("ClickHouse Keeper"), "{reason}");
            assert_eq!(script.start_handshake().session_id, requested);
        }
    }
}
