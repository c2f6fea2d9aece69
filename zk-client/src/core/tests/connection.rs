//! Tests for the handshake, read timeouts, host rotation and read-only servers.

use super::*;

#[test]
fn first_connect_request_has_no_session_state() {
    let mut script = Script::new(config(1));
    let request = script.attach(SESSION);
    assert_eq!(
        (request.session_id, request.last_zxid_seen, request.timeout),
        (SessionId(0), Zxid(0), 9_000)
    );
    assert_eq!(
        (request.read_only, request.passwd),
        (Some(false), SessionPassword::zero())
    );
    assert_eq!(script.states(), [connected(SESSION)]);
}

#[test]
fn fs_c4_session_survives_rejection_by_lagging_servers() {
    let mut script = Script::connected(config(3));
    let caller = script.submit(OpCode::EXISTS, "/a", None);
    script.sent();
    script.receive(&reply(1, 77, ErrorCode::OK));
    assert!(script.result(caller).is_some());
    script.disconnect();
    let mut tried = Vec::new();
    for _ in 0..2 {
        tried.push(script.advance_until_connect());
        let request = script.start_handshake();
        assert_eq!(
            (request.last_zxid_seen, request.session_id),
            (Zxid(77), SESSION)
        );
        script.log.clear();
        script.disconnect();
    }
    tried.push(script.advance_until_connect());
    tried.sort_unstable();
    assert_eq!(tried, [0, 1, 2]);
    assert_eq!(script.attach(SESSION).session_id, SESSION);
}

#[test]
fn fs_c5_read_timeout_is_two_thirds_of_session_timeout() {
    let mut script = Script::connected(config(1));
    script.advance(T * 2 / 3 - 1);
    assert_eq!(script.states(), []);
    assert!(script.ops().contains(&OpCode::PING));
    script.advance(1);
    assert_eq!(
        script.states(),
        [SessionState::Suspended { session: SESSION }]
    );
    assert!(
        script
            .log
            .iter()
            .any(|output| matches!(output, Output::Disconnect { .. }))
    );
}

#[test]
fn pings_keep_idle_session_alive() {
    let mut script = Script::connected(config(1));
    for _ in 0..50 {
        script.advance(T / 3);
        let pings = script.ops();
        assert!(!pings.is_empty() && pings.iter().all(|op| *op == OpCode::PING));
        for _ in pings {
            script.receive(&reply(-2, 0, ErrorCode::OK));
        }
    }
    assert_eq!(script.states(), []);
}

#[test]
fn fs_c7_read_timeout_uses_negotiated_session_timeout() {
    let mut script = Script::new(config(1));
    script.start_handshake();
    script.receive(&connect_response(SESSION, 3_000, false));
    script.log.clear();
    script.advance(1_999);
    assert_eq!(script.states(), []);
    script.advance(1);
    assert_eq!(
        script.states(),
        [SessionState::Suspended { session: SESSION }]
    );
    script.log.clear();
    assert_eq!(
        script.start_handshake().timeout,
        9_000,
        "a reconnect should request the configured timeout, not the negotiated one"
    );
}

#[test]
fn fs_c17_client_moves_from_read_only_to_writable_server() {
    let mut script = Script::new(Config {
        allow_read_only: true,
        ..config(2)
    });
    let first = script.advance_until_connect();
    assert_eq!(script.start_handshake().read_only, Some(true));
    let read_only_session = SessionId(0x7f);
    script.receive(&connect_response(read_only_session, T, true));
    script.watch(OpCode::GET_DATA, "/a", WatchKind::Data, ErrorCode::OK);
    script.advance(100);
    let [Output::Probe { host }] = script.log[..] else {
        panic!("{:?}", script.log);
    };
    assert_ne!(host, first);
    script.input(Input::Probed {
        host,
        writable: false,
    });
    script.log.clear();
    script.advance(199);
    assert!(script.log.is_empty(), "{:?}", script.log);
    script.advance(1);
    let Some(Output::Probe { host }) = script.log.first() else {
        panic!("{:?}", script.log);
    };
    let host = *host;
    script.sent();
    script.input(Input::Probed {
        host,
        writable: true,
    });
    assert_eq!(script.advance_until_connect(), host);
    // A session created by a read-only server is unknown to other servers.
    assert_eq!(script.attach(SESSION).session_id, SessionId(0));
    assert_eq!(script.states().last(), Some(&connected(SESSION)));
    assert_eq!(script.ops(), [OpCode::SET_WATCHES]);
}

/// Runs 12 cycles of connecting and calling `disconnect`. Returns the delay before each reconnect.
fn measure_backoffs(script: &mut Script, mut disconnect: impl FnMut(&mut Script)) -> Vec<u64> {
    let mut backoffs = Vec::new();
    for _ in 0..12 {
        script.attach(SESSION);
        disconnect(script);
        let lost_at = script.now;
        script.advance_until_connect();
        backoffs.push(script.now - lost_at);
    }
    backoffs
}

#[test]
fn fs_c13_backoff_grows_when_server_disconnects_after_handshake() {
    let mut script = Script::new(config(1));
    let backoffs = measure_backoffs(&mut script, Script::disconnect);
    assert!(backoffs[0] <= 300 && backoffs[11] >= 2_500, "{backoffs:?}");
    // The backoff is not reset even if the server expires the session on every reconnect.
    let backoffs = measure_backoffs(&mut script, |script| {
        script.disconnect();
        script.start_handshake();
        script.receive(&connect_response(SessionId(0), 0, false));
    });
    assert!(
        backoffs.iter().all(|backoff| *backoff <= 100),
        "a new session should be requested without backoff: {backoffs:?}"
    );
    assert!(
        script.now > 12 * 2_500,
        "attempts to resume the old session should still back off"
    );
    // A reply to a request resets the backoff.
    script.attach(SESSION);
    script.submit(OpCode::EXISTS, "/a", None);
    let xid = script.sent().last().unwrap().xid;
    script.receive(&reply(xid, 9, ErrorCode::OK));
    let lost_at = script.now;
    script.disconnect();
    script.advance_until_connect();
    assert!(script.now - lost_at <= 100);
}

#[test]
fn fs_c8_backoff_grows_when_server_rejects_set_watches() {
    let mut script = Script::connected(config(1));
    script.watch(OpCode::GET_DATA, "/data", WatchKind::Data, ErrorCode::OK);
    script.disconnect();
    let backoffs = measure_backoffs(&mut script, |script| {
        // This request is sent after `setWatches` and never gets a reply.
        script.submit(OpCode::EXISTS, "/a", None);
        let xid = script.sent()[0].xid;
        script.receive(&reply(xid, 6, ErrorCode::THROTTLED_OP));
    });
    assert!(backoffs[0] <= 300 && backoffs[11] >= 2_500, "{backoffs:?}");
}

#[test]
fn client_tries_next_host_after_handshake_timeout() {
    let mut script = Script::new(config(3));
    let first = script.advance_until_connect();
    script.start_handshake();
    script.log.clear();
    script.advance(T / 3 - 1);
    assert!(script.log.is_empty(), "{:?}", script.log);
    script.advance(1);
    assert_ne!(script.advance_until_connect(), first);
}
