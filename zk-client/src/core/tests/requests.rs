//! Tests for request ordering, at-most-once sending and in-flight limits.

use std::assert_matches;

use super::*;

#[test]
fn replies_are_matched_in_order() {
    let mut script = Script::connected(config(1));
    let first = script.submit(OpCode::EXISTS, "/a", None);
    let second = script.submit(OpCode::EXISTS, "/b", None);
    let xids: Vec<_> = script.sent().iter().map(|request| request.xid).collect();
    assert_eq!(xids, [1, 2]);
    let mut both = reply(1, 9, ErrorCode::OK);
    both.extend_from_slice(&reply(2, 10, ErrorCode::NO_NODE));
    // Deliver one byte at a time. The driver's buffer retains partial frames.
    let mut pending = BytesMut::new();
    for byte in &both {
        pending.extend_from_slice(&[*byte]);
        script.input(Input::Received(&mut pending));
    }
    assert!(pending.is_empty());
    assert_eq!(
        script.result(first).unwrap().as_ref().unwrap().zxid,
        Zxid(9)
    );
    assert_matches!(
        script.failure(second),
        (ErrorKind::Server(ErrorCode::NO_NODE), Outcome::NotDone)
    );
}

#[test]
fn fs_c1_in_flight_request_fails_on_disconnect_and_is_not_resent() {
    let mut script = Script::connected(config(1));
    let caller = script.submit(OpCode::CREATE2, "/a", None);
    assert_eq!(script.ops(), [OpCode::CREATE2]);
    script.disconnect();
    assert_matches!(
        script.failure(caller),
        (ErrorKind::ConnectionLost, Outcome::Unknown)
    );
    let request = script.attach(SESSION);
    assert_eq!(request.session_id, SESSION);
    assert_eq!(script.ops(), []);
    assert_eq!(
        script.states(),
        [
            SessionState::Suspended { session: SESSION },
            connected(SESSION)
        ]
    );
}

/// Returns a `Submit` input for a request whose caller has stopped waiting.
fn abandoned() -> Input<'static, Caller> {
    let submission = Submission {
        op: OpCode::CREATE2,
        path: None,
        body: [][..].into(),
        watch: None,
        pinned_session: None,
    };
    Input::Submit(submission, Caller(99, true))
}

#[test]
fn unsent_request_waits_for_next_connection() {
    let mut script = Script::connected(config(1));
    script.disconnect();
    script.submit(OpCode::EXISTS, "/a", None);
    script.input(abandoned());
    script.attach(SESSION);
    // The abandoned request is not sent (fs C11).
    assert_eq!(script.ops(), [OpCode::EXISTS]);
}

#[test]
fn fs_c11_abandoned_request_is_not_sent() {
    let mut script = Script::connected(config(1));
    script.input(abandoned());
    script.submit(OpCode::EXISTS, "/a", None);
    assert_eq!(script.ops(), [OpCode::EXISTS]);
}

#[test]
fn fs_c18_queued_write_fails_after_earlier_write_is_lost() {
    let mut script = Script::connected(Config {
        max_in_flight: 1,
        ..config(1)
    });
    script.submit(OpCode::CREATE2, "/first", None);
    let second = script.submit(OpCode::CREATE2, "/second", None);
    script.disconnect();
    assert_matches!(
        script.failure(second),
        (ErrorKind::ConnectionLost, Outcome::NotDone)
    );
    // `writes_lost` makes the driver fail the writes that have not reached the core yet.
    let outputs = script.log.iter();
    let lost =
        |output: &&Output<Caller>| matches!(output, Output::Disconnect { writes_lost: true });
    assert_eq!(outputs.filter(lost).count(), 1);
    script.attach(SESSION);
    assert_eq!(script.ops(), []);
}

#[test]
fn in_flight_auth_packets_are_bounded() {
    let mut script = Script::connected(Config {
        max_in_flight: 2,
        ..config(1)
    });
    let add = |script: &mut Script, number: u32| {
        script.input(Input::AddAuth {
            scheme: "digest".to_owned(),
            auth: Bytes::from(number.to_string()).into(),
            slot: Caller(number, false),
        });
    };
    add(&mut script, 51);
    assert!(script.core.has_capacity());
    add(&mut script, 52);
    assert!(!script.core.has_capacity());
    script.receive(&reply(-4, 0, ErrorCode::OK));
    assert!(script.core.has_capacity());
    add(&mut script, 53);
    script.disconnect();
    assert!(
        script.core.has_capacity(),
        "no auth packets should be in flight after a disconnect"
    );
}

#[test]
fn in_flight_requests_are_bounded() {
    let mut script = Script::connected(Config {
        max_in_flight: 2,
        ..config(1)
    });
    script.submit(OpCode::EXISTS, "/a", None);
    assert!(script.core.has_capacity());
    script.submit(OpCode::EXISTS, "/b", None);
    assert!(!script.core.has_capacity());
    script.submit(OpCode::EXISTS, "/c", None);
    assert_eq!(script.sent().len(), 2);
    script.receive(&reply(1, 9, ErrorCode::OK));
    assert_eq!(script.sent().len(), 1);
}

#[test]
fn unimplemented_error_may_arrive_before_earlier_replies() {
    let mut script = Script::connected(config(1));
    let write = script.submit(OpCode::SET_DATA, "/a", None);
    let watch = script.submit(OpCode::ADD_WATCH, "/a", Some(WatchKind::Persistent));
    script.receive(&reply(2, -1, ErrorCode::UNIMPLEMENTED));
    let failure = script.failure(watch);
    assert_matches!(
        failure,
        (
            ErrorKind::Server(ErrorCode::UNIMPLEMENTED),
            Outcome::NotDone
        )
    );
    // The server closes the connection next, so the client does not wait for the earlier reply.
    assert_matches!(
        script.failure(write),
        (ErrorKind::ConnectionLost, Outcome::Unknown)
    );
}

#[test]
fn out_of_order_reply_is_accepted_only_for_specific_errors() {
    use ErrorCode as E;
    for code in [E::NOT_READ_ONLY, E::NO_AUTH, E::INVALID_ACL] {
        let mut script = Script::connected(config(1));
        let read = script.submit(OpCode::GET_DATA, "/a", None);
        let write = script.submit(OpCode::SET_DATA, "/a", None);
        script.receive(&reply(2, 9, code));
        let failure = script.failure(write);
        assert_matches!(failure, (ErrorKind::Server(got), Outcome::NotDone) if *got == code);
        script.receive(&reply(1, 7, E::OK));
        assert!(script.result(read).unwrap().is_ok());
        assert_eq!(script.states(), []);
    }
    for code in [E::OK, E::NO_NODE] {
        let mut script = Script::connected(config(1));
        script.submit(OpCode::GET_DATA, "/a", None);
        script.submit(OpCode::SET_DATA, "/a", None);
        script.receive(&reply(2, 9, code));
        let suspended = SessionState::Suspended { session: SESSION };
        assert_eq!(script.states(), [suspended]);
    }
}
