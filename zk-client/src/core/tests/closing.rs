//! Tests for closing or dropping the client.

use std::assert_matches;

use super::*;

#[test]
fn fs_c16_close_request_is_sent_after_earlier_requests() {
    let mut script = Script::connected(config(1));
    let before = script.submit(OpCode::EXISTS, "/a", None);
    script.input(Input::Close);
    let after = script.submit(OpCode::EXISTS, "/b", None);
    assert_eq!(script.ops(), [OpCode::EXISTS, OpCode::CLOSE_SESSION]);
    assert_matches!(script.failure(after), (ErrorKind::Closed, Outcome::NotDone));
    script.receive(&reply(1, 9, ErrorCode::OK));
    assert!(script.result(before).unwrap().is_ok());
    script.receive(&reply(2, 10, ErrorCode::OK));
    assert_matches!(
        script.log.last(),
        Some(Output::Terminated { confirmed: true })
    );
    assert_eq!(script.states(), [SessionState::Closed]);
}

#[test]
fn fs_c16_close_request_is_sent_after_queued_requests() {
    let mut script = Script::connected(Config {
        max_in_flight: 1,
        ..config(1)
    });
    script.submit(OpCode::CREATE2, "/a", None);
    script.submit(OpCode::CREATE2, "/b", None);
    script.input(Input::Close);
    assert_eq!(
        script.ops(),
        [OpCode::CREATE2, OpCode::CREATE2, OpCode::CLOSE_SESSION]
    );
}

/// Lock holders must be notified before the server can grant their locks to another client.
#[test]
fn fs_c16_closed_state_is_published_before_close_request_is_sent() {
    let mut script = Script::connected(config(1));
    script.input(Input::Close);
    assert_eq!(script.states(), [SessionState::Closed]);
    // Reconnecting to finish closing the session does not publish another state change.
    script.disconnect();
    script.attach(SESSION);
    assert_eq!(script.ops(), [OpCode::CLOSE_SESSION]);
    script.receive(&reply(2, 9, ErrorCode::OK));
    assert!(script.core.is_terminated());
    assert_eq!(script.states(), [SessionState::Closed]);
}

/// The client must resend the close request to a read-write server. A read-only server cannot
/// forward the request to the quorum, and may not even recognize a live session.
#[test]
fn fs_c17_close_is_resent_if_read_only_server_replies() {
    let mut script = Script::connected(Config {
        allow_read_only: true,
        ..config(2)
    });
    script.disconnect();
    script.start_handshake();
    script.receive(&connect_response(SESSION, T, true));
    script.input(Input::Close);
    for read_only in [true, false] {
        assert!(!script.core.is_terminated());
        let [close] = &script.sent()[..] else {
            panic!("expected exactly one request");
        };
        assert_eq!(close.op, OpCode::CLOSE_SESSION);
        script.receive(&reply(close.xid, 9, ErrorCode::OK));
        if read_only {
            script.start_handshake();
            script.receive(&connect_response(SessionId(0), 0, true));
            script.attach(SESSION);
        }
    }
    let last = script.log.last();
    assert_matches!(last, Some(Output::Terminated { confirmed: true }));
}

#[test]
fn fs_c16_closing_client_reconnects_without_backoff() {
    let mut script = Script::connected(Config {
        jitter_ms: 0,
        ..config(1)
    });
    script.disconnect();
    for _ in 0..3 {
        script.advance_until_connect();
        script.disconnect();
    }
    let remaining = script.core.next_deadline().unwrap().0 - script.now;
    assert!(remaining >= 400, "{remaining}");
    script.input(Input::Close);
    let closed_at = script.now;
    script.attach(SESSION);
    assert_eq!(script.now, closed_at);
    assert_eq!(script.ops(), [OpCode::CLOSE_SESSION]);
}

#[test]
fn fs_c16_client_can_be_closed_in_every_connection_phase() {
    // The server never replies.
    let mut script = Script::connected(config(1));
    script.input(Input::Close);
    script.advance(T / 3);
    assert_matches!(
        script.log.last(),
        Some(Output::Terminated { confirmed: false })
    );
    // The connection drops before the reply. The next handshake shows whether the server received
    // the close request.
    let mut script = Script::connected(config(1));
    script.input(Input::Close);
    script.disconnect();
    script.start_handshake();
    script.receive(&connect_response(SessionId(0), 0, false));
    assert_matches!(
        script.log.last(),
        Some(Output::Terminated { confirmed: true })
    );
    let mut script = Script::connected(config(1));
    script.input(Input::Close);
    script.disconnect();
    script.attach(SESSION);
    assert_eq!(script.ops(), [OpCode::CLOSE_SESSION]);
    // If the client is closed while reconnecting, it sends the close request on the next
    // connection.
    let mut script = Script::connected(config(1));
    script.disconnect();
    script.input(Input::Close);
    script.attach(SESSION);
    assert_eq!(script.ops(), [OpCode::CLOSE_SESSION]);
    // Without a session, the close completes immediately.
    let mut script = Script::new(config(1));
    script.input(Input::Close);
    assert_matches!(
        script.log.last(),
        Some(Output::Terminated { confirmed: true })
    );
}

#[test]
fn fs_c16_disconnected_client_briefly_reconnects_to_close_session() {
    let mut script = Script::connected(config(1));
    script.disconnect();
    script.input(Input::Close);
    // The server is busy.
    script.advance(500);
    script.attach(SESSION);
    assert_eq!(script.ops(), [OpCode::CLOSE_SESSION]);
    let mut script = Script::connected(config(1));
    script.disconnect();
    script.input(Input::Close);
    script.advance(script.core.keepalive.close_timeout_ms());
    assert_matches!(
        script.log.last(),
        Some(Output::Terminated { confirmed: false })
    );
    // Without a session, the client terminates immediately.
    let mut script = Script::new(config(1));
    script.input(Input::Close);
    assert_matches!(script.log.last(), Some(Output::Terminated { .. }));
}
