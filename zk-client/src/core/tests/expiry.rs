//! Tests for session expiry, whether reported by a server or detected locally.

use std::assert_matches;

use super::*;

#[test]
fn fs_c6_client_ends_watches_and_starts_new_session_when_server_reports_expiry() {
    let mut script = Script::connected(config(1));
    script.watch(OpCode::GET_DATA, "/a", WatchKind::Data, ErrorCode::OK);
    script.watch(
        OpCode::ADD_WATCH,
        "/b",
        WatchKind::Persistent,
        ErrorCode::OK,
    );
    script.disconnect();
    let unsent = script.submit(OpCode::CREATE2, "/a", None);
    let pinned = script.submit_pinned(SESSION, OpCode::CREATE2, "/b");
    script.start_handshake();
    script.receive(&connect_response(SessionId(0), 0, false));
    assert_matches!(
        script.failure(pinned),
        (ErrorKind::SessionExpired, Outcome::NotDone)
    );
    assert!(
        script.result(unsent).is_none(),
        "an unpinned request should wait for the next session"
    );
    let expired_event = |path: &str| (EventType::NONE, KeeperState::EXPIRED, path.to_owned(), true);
    assert_eq!(script.events(), [expired_event("/a"), expired_event("/b")]);
    script.log.clear();
    // The client automatically starts a new session and keeps no state from the old one.
    let request = script.attach(SessionId(8));
    assert_eq!(
        (request.session_id, request.last_zxid_seen),
        (SessionId(0), Zxid(0))
    );
    assert_eq!(script.ops(), [OpCode::CREATE2]);
    assert_eq!(script.states(), [connected(SessionId(8))]);
    assert_eq!(script.events(), []);
    let late = script.submit_pinned(SESSION, OpCode::CREATE2, "/b");
    assert_matches!(
        script.failure(late),
        (ErrorKind::SessionExpired, Outcome::NotDone)
    );
    script.submit_pinned(SessionId(8), OpCode::CREATE2, "/b");
    assert_eq!(script.ops(), [OpCode::CREATE2]);
}

#[test]
fn fs_c18_queued_write_fails_if_session_expires_with_write_in_flight() {
    let mut script = Script::connected(Config {
        max_in_flight: 2,
        ..config(1)
    });
    script.submit(OpCode::EXISTS, "/a", None);
    let lost = script.submit(OpCode::CREATE2, "/a", None);
    let write = script.submit(OpCode::CREATE2, "/b", None);
    let read = script.submit(OpCode::EXISTS, "/b", None);
    script.sent();
    // The process pauses for longer than both the read timeout and the session timeout.
    script.now += T * 4 / 3;
    script.tick();
    assert_matches!(
        script.failure(lost),
        (ErrorKind::SessionExpired, Outcome::Unknown)
    );
    assert_matches!(
        script.failure(write),
        (ErrorKind::SessionExpired, Outcome::NotDone)
    );
    assert!(script.result(read).is_none());
    script.attach(SessionId(8));
    assert_eq!(script.ops(), [OpCode::EXISTS]);
}

#[test]
fn fs_c6_client_terminates_on_expiry_if_renewal_is_disabled() {
    let mut script = Script::connected(Config {
        renew_session: false,
        ..config(1)
    });
    script.disconnect();
    script.start_handshake();
    script.receive(&connect_response(SessionId(0), 0, false));
    assert!(script.core.is_terminated());
    assert_eq!(
        script.states().last(),
        Some(&SessionState::Lost { session: SESSION })
    );
    let late = script.submit(OpCode::EXISTS, "/a", None);
    assert_matches!(
        script.failure(late),
        (ErrorKind::SessionExpired, Outcome::NotDone)
    );
    assert_eq!(script.core.next_deadline(), None);
}

#[test]
fn session_expires_locally_if_no_server_is_reachable() {
    let mut script = Script::connected(config(2));
    script.disconnect();
    script.log.clear();
    let unsent = script.submit(OpCode::EXISTS, "/a", None);
    // Every connection attempt fails immediately.
    while script.now < T * 4 / 3 - 1 {
        script.advance(1);
        script.disconnect();
        assert!(script.result(unsent).is_none());
    }
    assert_eq!(script.states(), []);
    script.advance(1);
    assert_eq!(script.states(), [SessionState::Lost { session: SESSION }]);
    assert!(script.result(unsent).is_none());
}

#[test]
fn fs_k3_session_loss_is_reported_before_buffered_replies_after_long_pause() {
    let mut script = Script::connected(config(1));
    script.watch(OpCode::GET_DATA, "/a", WatchKind::Data, ErrorCode::OK);
    let caller = script.submit(OpCode::EXISTS, "/a", None);
    script.sent();
    // The process pauses while the reply sits in the socket buffer.
    script.now += T * 4 / 3;
    let mut bytes = event(EventType::NODE_DATA_CHANGED, "/a");
    bytes.extend_from_slice(&reply(2, 9, ErrorCode::OK));
    script.receive(&bytes);
    assert_matches!(
        script.log[0],
        Output::State(SessionState::Lost { session: SESSION }),
        "{:?}",
        script.log
    );
    assert_matches!(
        script.failure(caller),
        (ErrorKind::SessionExpired, Outcome::Unknown)
    );
    let expired_event = (EventType::NONE, KeeperState::EXPIRED, "/a".to_owned(), true);
    assert_eq!(script.events(), [expired_event]);
}

fn health_deadline_and_expiry(script: &Script) -> (u64, u64) {
    let deadlines = (script.core.health_deadline(), script.core.session_expiry());
    (deadlines.0.unwrap().0, deadlines.1.unwrap().0)
}

fn safety_deadline(script: &Script) -> Option<u64> {
    script.core.safety_deadline().map(|at| at.0)
}

#[test]
fn fs_k3_replies_extend_safety_deadline_if_heartbeats_are_disabled() {
    let mut script = Script::connected(Config {
        quorum_heartbeat: false,
        ..config(1)
    });
    script.now = 1_000;
    let caller = script.submit(OpCode::EXISTS, "/a", None);
    script.now = 1_200;
    script.receive(&reply(1, 9, ErrorCode::OK));
    assert!(script.result(caller).unwrap().is_ok());
    assert_eq!(safety_deadline(&script), Some(1_000 + T));
    // Neither a connection loss nor a request without a reply moves the deadline.
    script.submit(OpCode::EXISTS, "/a", None);
    script.disconnect();
    script.start_handshake();
    script.disconnect();
    assert_eq!(safety_deadline(&script), Some(1_000 + T));
    // A successful handshake extends the deadline, measured from when the connect request was sent.
    script.now = 5_000;
    script.start_handshake();
    let sent_at = script.now;
    script.now += 300;
    script.receive(&connect_response(SESSION, T, false));
    assert_eq!(safety_deadline(&script), Some(sent_at + T));
    // The safety deadline is reached before the session expires locally. The deadline is cleared
    // when the session ends.
    script.disconnect();
    while script.core.session_expiry().is_some() {
        assert_eq!(safety_deadline(&script), Some(sent_at + T));
        script.advance(100);
        script.disconnect();
    }
    assert!(script.now > sent_at + T);
    assert_eq!(safety_deadline(&script), None);
    script.attach(SessionId(8));
    assert_eq!(safety_deadline(&script), Some(script.now + T));
}

#[test]
fn fs_c7_shorter_timeout_after_reconnect_shortens_safety_deadline() {
    let mut script = Script::connected(config(1));
    assert_eq!(safety_deadline(&script), Some(T));
    script.disconnect();
    script.start_handshake();
    let sent_at = script.now;
    script.receive(&connect_response(SESSION, 2_000, false));
    assert_eq!(safety_deadline(&script), Some(sent_at + 2_000));
    assert!(sent_at + 2_000 < T);
}

/// A read-only server is partitioned from the quorum, so it cannot report session activity to the
/// leader.
#[test]
fn fs_k3_replies_from_read_only_server_do_not_extend_safety_deadline() {
    let read_only = || Config {
        allow_read_only: true,
        quorum_heartbeat: false,
        ..config(1)
    };
    let mut script = Script::connected(read_only());
    script.disconnect();
    script.start_handshake();
    // The read-only server grants a longer timeout.
    script.receive(&connect_response(SESSION, 2 * T, true));
    script.now += 1_000;
    script.submit(OpCode::EXISTS, "/a", None);
    script.receive(&reply(1, 9, ErrorCode::OK));
    assert_eq!(safety_deadline(&script), Some(T));
    // Reconnect to a writable server.
    script.disconnect();
    script.attach(SESSION);
    assert_eq!(safety_deadline(&script), Some(script.now + T));
    // A session known only to read-only servers never has a safety deadline.
    let mut script = Script::new(read_only());
    script.start_handshake();
    script.receive(&connect_response(SESSION, T, true));
    assert_eq!(script.states().len(), 1);
    assert_eq!(safety_deadline(&script), None);
}

#[test]
fn fs_c16_session_has_no_safety_deadline_while_closing() {
    let mut script = Script::connected(config(1));
    script.input(Input::Close);
    assert_eq!(script.ops(), [OpCode::CLOSE_SESSION]);
    assert_eq!(safety_deadline(&script), None);
}

#[test]
fn fs_k3_health_deadline_uses_send_time_when_reply_is_delayed() {
    let mut script = Script::connected(config(1));
    let sent_at = script.now + 100;
    script.now = sent_at;
    let caller = script.submit(OpCode::EXISTS, "/a", None);
    // The event keeps the connection alive but does not prove that the session was renewed.
    script.now = sent_at + T / 2;
    script.receive(&event(EventType::NODE_DATA_CHANGED, "/a"));
    assert_eq!(
        health_deadline_and_expiry(&script).0,
        T,
        "the deadline should still be measured from session creation"
    );
    script.now = sent_at + T * 9 / 10;
    script.receive(&reply(1, 9, ErrorCode::OK));
    assert!(script.result(caller).unwrap().is_ok());
    // The health deadline is measured from when the request was sent. Local expiry is measured from
    // when the reply arrived, since the session may still be alive.
    assert_eq!(
        health_deadline_and_expiry(&script),
        (sent_at + T, script.now + T * 4 / 3),
        "{:?}",
        script.log
    );
    assert_eq!(script.states(), []);
}

#[test]
fn fs_k3_health_deadline_uses_send_time_of_each_request() {
    let mut script = Script::connected(config(1));
    script.now = 1_000;
    script.submit(OpCode::EXISTS, "/a", None);
    script.now = 2_000;
    script.submit(OpCode::EXISTS, "/b", None);
    // The renewal from a ping is also measured from its send time.
    script.advance(3_000);
    assert_eq!(script.ops().last(), Some(&OpCode::PING));
    script.now = 5_500;
    script.receive(&reply(1, 9, ErrorCode::OK));
    assert_eq!(health_deadline_and_expiry(&script).0, 1_000 + T);
    script.receive(&reply(2, 9, ErrorCode::NO_NODE));
    assert_eq!(health_deadline_and_expiry(&script).0, 2_000 + T);
    script.now = 8_000;
    script.receive(&reply(-2, 9, ErrorCode::OK));
    assert_eq!(
        health_deadline_and_expiry(&script).0,
        4_000 + T,
        "the ping was sent two seconds after the last request"
    );
    // The health deadline is capped at the read deadline.
    script.now = 8_500;
    script.submit(OpCode::EXISTS, "/c", None);
    script.receive(&reply(3, 9, ErrorCode::OK));
    assert_eq!(health_deadline_and_expiry(&script).0, 8_500 + T * 2 / 3);
}

#[test]
fn fs_k3_health_deadline_uses_send_time_of_connect_request() {
    let mut script = Script::new(config(1));
    script.advance_until_connect();
    script.now = 500;
    script.input(Input::Opened);
    script.core.outgoing().clear();
    script.now = 500 + T * 9 / 10;
    script.receive(&connect_response(SESSION, T, false));
    assert_eq!(health_deadline_and_expiry(&script).0, 500 + T);
    // A failed handshake does not renew the session.
    script.disconnect();
    script.start_handshake();
    let sent_at = script.now;
    script.disconnect();
    assert_eq!(health_deadline_and_expiry(&script).0, 500 + T);
    script.advance_until_connect();
    script.now += 10;
    script.start_handshake();
    script.now += 700;
    script.receive(&connect_response(SESSION, T, false));
    assert!(script.now > sent_at + 700);
    assert_eq!(
        health_deadline_and_expiry(&script).0,
        (script.now - 700 + T).min(script.now + T * 2 / 3)
    );
}

#[test]
fn fs_k3_session_errors_and_auth_replies_do_not_renew_session() {
    for code in [ErrorCode::SESSION_EXPIRED, ErrorCode::SESSION_MOVED] {
        let mut script = Script::connected(config(1));
        // No ping is due yet.
        script.now = 1_500;
        script.submit(OpCode::EXISTS, "/a", None);
        script.now = 3_100;
        script.receive(&reply(1, 9, code));
        assert_eq!(script.ops(), [OpCode::EXISTS]);
        assert_eq!(health_deadline_and_expiry(&script).0, T, "{code:?}");
        script.input(Input::AddAuth {
            scheme: "digest".to_owned(),
            auth: Bytes::from_static(b"a:b").into(),
            slot: Caller(50, false),
        });
        script.receive(&reply(-4, 0, ErrorCode::OK));
        // An unsolicited ping reply does not renew the session either.
        script.receive(&reply(-2, 0, ErrorCode::OK));
        assert_eq!(health_deadline_and_expiry(&script).0, T);
        assert_eq!(script.states(), []);
    }
}

#[test]
fn fs_k3_client_disconnects_if_server_sends_events_but_ignores_pings() {
    let mut script = Script::connected(config(1));
    let mut pings = 0;
    while script.states().is_empty() {
        assert!(pings <= 16, "too many pings in flight without a reply");
        script.advance(T / 4);
        pings += script.ops().len();
        script.receive(&event(EventType::NODE_DATA_CHANGED, "/a"));
    }
    assert_eq!(pings, 16);
    assert_eq!(
        script.states(),
        [SessionState::Suspended { session: SESSION }]
    );
}

#[test]
fn fs_k3_client_discards_buffered_replies_and_reconnects_after_short_pause() {
    let mut script = Script::connected(config(1));
    let caller = script.submit(OpCode::EXISTS, "/a", None);
    script.sent();
    script.now += T;
    script.receive(&reply(1, 9, ErrorCode::OK));
    assert_matches!(script.log[0], Output::Disconnect { .. });
    assert_matches!(
        script.failure(caller),
        (ErrorKind::ConnectionLost, Outcome::Unknown)
    );
    assert_eq!(script.attach(SESSION).session_id, SESSION);
}

/// If the session expires because the session task stalled, the reported reason must mention the
/// stall.
#[test]
fn session_loss_is_attributed_to_stalled_task() {
    // The session expires locally in the first case and on the server in the second.
    for late in [T * 3 / 2, T * 9 / 10] {
        let mut script = Script::connected(config(1));
        let caller = script.submit(OpCode::CREATE2, "/a", None);
        let deadline = script.core.next_deadline().unwrap().0;
        script.now = deadline + late;
        script.tick();
        if late < T {
            assert!(script.core.stall_ms().is_some());
            script.start_handshake();
            script.receive(&connect_response(SessionId(0), 0, false));
        }
        assert!(script.result(caller).is_some());
        assert_eq!(
            script.states().last(),
            Some(&SessionState::Lost { session: SESSION })
        );
        let (reason, expected) = (
            script.core.loss_reason().unwrap(),
            format!("could not run for {}.{} s", late / 1_000, late / 100 % 10),
        );
        assert!(reason.contains(&expected), "{reason}");
        // The stall does not carry over to the next session.
        script.attach(SessionId(8));
        assert_eq!(script.core.stall_ms(), None);
    }
    // Running on time or slightly late is not a stall.
    let mut script = Script::connected(config(1));
    for late in [0, T / 4] {
        script.now = script.core.next_deadline().unwrap().0 + late;
        script.tick();
        assert_eq!(script.core.stall_ms(), None);
    }
    script.disconnect();
    script.start_handshake();
    script.receive(&connect_response(SessionId(0), 0, false));
    assert_eq!(
        script.core.loss_reason().as_deref(),
        Some("the server no longer recognizes the session")
    );
}

#[test]
fn different_session_id_on_reconnect_loses_session() {
    let mut script = Script::connected(config(1));
    script.watch(OpCode::GET_DATA, "/a", WatchKind::Data, ErrorCode::OK);
    script.disconnect();
    let pinned = script.submit_pinned(SESSION, OpCode::DELETE, "/a");
    script.start_handshake();
    script.log.clear();
    script.receive(&connect_response(SessionId(99), T, false));
    assert_eq!(script.states(), [SessionState::Lost { session: SESSION }]);
    assert_eq!(script.events()[0].1, KeeperState::EXPIRED);
    assert_matches!(
        script.failure(pinned),
        (ErrorKind::SessionExpired, Outcome::NotDone)
    );
    assert_eq!(script.attach(SessionId(100)).session_id, SessionId(0));
}

#[test]
fn different_session_id_from_read_only_server_does_not_lose_session() {
    let mut script = Script::connected(config(1));
    script.disconnect();
    script.start_handshake();
    script.log.clear();
    script.receive(&connect_response(SessionId(99), T, true));
    assert_eq!(script.states(), []);
    assert_eq!(script.attach(SESSION).session_id, SESSION);
}
