//! Tests for resending credentials and for authentication failures.

use std::assert_matches;

use super::*;

#[test]
fn fs_c15_auth_failure_terminates_client() {
    let secret = || Secret::from(Bytes::from_static(b"bob:hunter2"));
    let mut script = Script::new(Config {
        credentials: vec![("digest".to_owned(), secret())],
        ..config(1)
    });
    script.attach(SESSION);
    assert_eq!(script.ops(), [OpCode::AUTH]);
    script.receive(&reply(-4, 0, ErrorCode::OK));
    script.disconnect();
    script.log.clear();
    let auth = secret();
    script.input(Input::AddAuth {
        scheme: "sasl".to_owned(),
        auth,
        slot: Caller(50, false),
    });
    script.attach(SESSION);
    // Both credentials are sent, in order, before anything else.
    assert_eq!(script.ops(), [OpCode::AUTH, OpCode::AUTH]);
    script.receive(&reply(-4, 0, ErrorCode::OK));
    let waiting = script.submit(OpCode::EXISTS, "/a", None);
    script.receive(&reply(-4, 0, ErrorCode::AUTH_FAILED));
    assert_matches!(
        script.failure(50),
        (ErrorKind::AuthFailed, Outcome::NotDone)
    );
    assert_matches!(
        script.failure(waiting),
        (ErrorKind::AuthFailed, Outcome::Unknown)
    );
    let error = script.result(waiting).unwrap().as_ref().unwrap_err();
    assert!(error.to_string().contains("\"sasl\""), "{error}");
    assert_eq!(script.states().last(), Some(&SessionState::AuthFailed));
    assert!(script.core.is_terminated() && script.core.next_deadline().is_none());
    let debug_text = format!("{:?}", script.core);
    assert!(!debug_text.contains("hunter2") && !debug_text.contains("0123456789abcdef"));
}

/// The client must not report `Connected` right after the handshake, because the server may still
/// reject the credentials.
#[test]
fn fs_c15_connected_state_is_published_only_after_auth_succeeds() {
    let secret = || Secret::from(Bytes::from_static(b"bob:hunter2"));
    let with_two = || Config {
        credentials: vec![("a".to_owned(), secret()), ("b".to_owned(), secret())],
        ..config(1)
    };
    let mut script = Script::new(with_two());
    script.attach(SESSION);
    script.receive(&reply(-4, 0, ErrorCode::OK));
    assert_eq!(script.states(), []);
    script.receive(&reply(-4, 0, ErrorCode::AUTH_FAILED));
    assert_eq!(script.states(), [SessionState::AuthFailed]);
    // `Connected` is published on each connection once all credentials are accepted.
    let mut script = Script::new(with_two());
    for _ in 0..2 {
        script.attach(SESSION);
        script.receive(&reply(-4, 0, ErrorCode::OK));
        script.receive(&reply(-4, 0, ErrorCode::OK));
        assert_eq!(script.states().last(), Some(&connected(SESSION)));
        script.disconnect();
    }
    // A reply to a later request also implies that the credentials were accepted.
    script.attach(SESSION);
    script.submit(OpCode::EXISTS, "/a", None);
    let xid = script.sent().last().unwrap().xid;
    script.receive(&reply(xid, 9, ErrorCode::OK));
    assert_eq!(script.states().last(), Some(&connected(SESSION)));
}

#[test]
fn credentials_are_resent_after_reconnect() {
    let mut script = Script::connected(config(1));
    script.input(Input::AddAuth {
        scheme: "digest".to_owned(),
        auth: Bytes::from_static(b"a:b").into(),
        slot: Caller(50, false),
    });
    assert_eq!(script.ops(), [OpCode::AUTH]);
    script.disconnect();
    assert!(script.result(50).is_none());
    script.attach(SESSION);
    assert_eq!(script.ops(), [OpCode::AUTH]);
    script.receive(&reply(-4, 0, ErrorCode::OK));
    assert!(script.result(50).unwrap().is_ok());
}
