//! Tests for the connection timeout, including its error message and its effect on write ordering.

use std::assert_matches;

use super::*;

fn expect_unreachable(script: &Script, caller: u32) -> String {
    match script.failure(caller) {
        (ErrorKind::Unreachable(reason), Outcome::NotDone) => reason.to_string(),
        other => panic!("{other:?}"),
    }
}

/// Advances the clock to `until`, failing every connection attempt as soon as it starts.
fn fail_attempts(script: &mut Script, until: u64) {
    while script.now < until {
        if matches!(
            script.core.phase,
            crate::core::Phase::Connecting { .. } | crate::core::Phase::Handshaking { .. }
        ) {
            script.disconnect();
        }
        let next = script.core.next_deadline().map_or(until, |at| at.0);
        script.now = next.clamp(script.now, until);
        script.tick();
    }
}

#[test]
fn fs_c13_requests_time_out_if_client_never_connects() {
    let mut script = Script::new(config(2));
    script.now = 1_000;
    let first = script.submit(OpCode::CREATE2, "/a", None);
    fail_attempts(&mut script, 1_000 + CONNECTION_TIMEOUT_MS - 1);
    let second = script.submit(OpCode::CREATE2, "/b", None);
    assert!(script.result(first).is_none());
    script.now += 1;
    script.tick();
    let reason = expect_unreachable(&script, first);
    assert_eq!(
        reason.replace("timed out connecting", "unplugged"),
        "failed to connect to any server within 20s: host-1: unplugged; host-2: unplugged"
    );
    // Later requests fail too, including those that have not reached the core yet.
    expect_unreachable(&script, second);
    let outputs = script.log.iter();
    assert_eq!(
        outputs
            .filter(|output| matches!(output, Output::ConnectionTimedOut))
            .count(),
        1
    );
    let error_after_loss = |script: &Script| script.core.error_after_loss(OpCode::CREATE2, None);
    assert_matches!(
        error_after_loss(&script).unwrap().kind(),
        ErrorKind::Unreachable(_)
    );
    script.log.clear();
    // The next request gets a full timeout again.
    script.now += 5_000;
    let later = script.submit(OpCode::EXISTS, "/a", None);
    let deadline = script.now + CONNECTION_TIMEOUT_MS;
    // Stop early enough that the client can reconnect even after the maximum backoff.
    fail_attempts(&mut script, deadline - 6_000);
    assert!(script.result(later).is_none());
    script.attach(SESSION);
    assert_eq!(script.ops(), [OpCode::EXISTS]);
    assert_matches!(
        error_after_loss(&script).unwrap().kind(),
        ErrorKind::ConnectionLost
    );
    // The timeout no longer applies once the request is sent.
    for _ in 0..20 {
        script.advance(T / 3);
        script.receive(&event(EventType::NODE_CREATED, "/x"));
        for _ in script.sent() {
            script.receive(&reply(-2, 0, ErrorCode::OK));
        }
    }
    assert!(script.result(later).is_none() && script.states() == [connected(SESSION)]);
}

#[test]
fn fs_c6_queued_requests_wait_for_connection_timeout_even_if_session_expires() {
    let mut script = Script::connected(config(1));
    script.disconnect();
    let before_expiry = script.submit(OpCode::CREATE2, "/a", None);
    let deadline = script.now + CONNECTION_TIMEOUT_MS;
    fail_attempts(&mut script, T * 4 / 3);
    assert!(script.result(before_expiry).is_none());
    let after_expiry = script.submit(OpCode::EXISTS, "/a", None);
    fail_attempts(&mut script, deadline);
    // The error is `Unreachable`, not `SessionExpired`.
    expect_unreachable(&script, before_expiry);
    expect_unreachable(&script, after_expiry);
    assert_eq!(
        script.states(),
        [
            SessionState::Suspended { session: SESSION },
            SessionState::Lost { session: SESSION }
        ],
        "a request timeout should not change the session state"
    );
    script.attach(SessionId(8));
}

#[test]
fn fs_c5_unreachable_error_explains_why_each_host_timed_out() {
    let mut script = Script::new(Config {
        connection_timeout_ms: T + 50,
        ..config(2)
    });
    // The first host never accepts the connection. The second accepts it but never replies.
    let caller = script.submit(OpCode::EXISTS, "/a", None);
    script.advance(T / 2);
    script.start_handshake();
    script.advance(T / 2 + 50);
    let reason = expect_unreachable(&script, caller);
    assert!(
        reason.contains(": timed out connecting")
            && reason.contains("connected, but the handshake timed out"),
        "{reason}"
    );
}

#[test]
fn credentials_are_kept_after_add_auth_times_out() {
    let mut script = Script::connected(config(1));
    let auth = || Bytes::from_static(b"a:b").into();
    // The auth packet is in flight when the connection drops, which starts the timeout.
    script.input(Input::AddAuth {
        scheme: "digest".to_owned(),
        auth: auth(),
        slot: Caller(50, false),
    });
    script.now += 1_000;
    script.disconnect();
    let deadline = script.now + CONNECTION_TIMEOUT_MS;
    fail_attempts(&mut script, deadline - 1);
    assert!(script.result(50).is_none());
    fail_attempts(&mut script, deadline);
    // The error is `Unreachable` even though the session expired in the meantime.
    expect_unreachable(&script, 50);
    script.attach(SessionId(8));
    assert_eq!(script.ops(), [OpCode::AUTH]);
    script.receive(&reply(-4, 0, ErrorCode::OK));
}

#[test]
fn requests_never_time_out_if_connection_timeout_is_u64_max() {
    let mut script = Script::new(Config {
        connection_timeout_ms: u64::MAX,
        ..config(1)
    });
    let caller = script.submit(OpCode::EXISTS, "/a", None);
    fail_attempts(&mut script, 10 * CONNECTION_TIMEOUT_MS);
    assert!(script.result(caller).is_none());
    script.attach(SESSION);
    assert_eq!(script.ops(), [OpCode::EXISTS]);
}

#[test]
fn fs_c13_add_auth_times_out_when_server_disconnects_after_handshake() {
    let mut script = Script::connected(config(1));
    script.input(Input::AddAuth {
        scheme: "digest".to_owned(),
        auth: Bytes::from_static(b"a:b").into(),
        slot: Caller(50, false),
    });
    script.disconnect();
    let deadline = script.now + CONNECTION_TIMEOUT_MS;
    while script.now < deadline {
        assert!(script.result(50).is_none(), "at {}", script.now);
        script.attach(SESSION);
        assert_eq!(script.ops(), [OpCode::AUTH]);
        script.disconnect();
    }
    script.tick();
    expect_unreachable(&script, 50);
    // An auth reply resets the connection timeout, so later calls get the full timeout.
    script.input(Input::AddAuth {
        scheme: "digest".to_owned(),
        auth: Bytes::from_static(b"a:b").into(),
        slot: Caller(51, false),
    });
    script.attach(SESSION);
    script.receive(&reply(-4, 0, ErrorCode::OK));
    assert!(script.result(51).unwrap().is_ok());
    script.disconnect();
    assert_eq!(script.core.connection_deadline(), None);
}

/// The connection timeout must not start when a request is queued because of the in-flight limit.
///
/// Otherwise, the timeout could elapse while the client is still connected. If the connection were
/// then lost with an auth packet in flight, all waiting callers would fail immediately.
#[test]
fn waiting_for_capacity_does_not_start_connection_timeout() {
    let mut script = Script::connected(Config {
        max_in_flight: 1,
        connection_timeout_ms: 1_000,
        ..config(1)
    });
    for _ in 0..2 {
        script.submit(OpCode::EXISTS, "/a", None);
    }
    for xid in [1, 2] {
        script.receive(&reply(xid, 7, ErrorCode::OK));
    }
    script.advance(1_500);
    script.input(Input::AddAuth {
        scheme: "digest".to_owned(),
        auth: Bytes::from_static(b"a:b").into(),
        slot: Caller(50, false),
    });
    script.disconnect();
    let waiting = script.submit(OpCode::EXISTS, "/a", None);
    script.advance(500);
    assert!(script.result(50).is_none() && script.result(waiting).is_none());
}
