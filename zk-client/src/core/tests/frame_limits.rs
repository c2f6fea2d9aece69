//! Tests that an oversized request or reply does not affect other requests or drop the connection.

use std::assert_matches;

use super::*;

/// The request and reply size limits in the test configuration returned by `config`.
const MAX_REQUEST_BYTES: usize = 0xf_ffff;
const MAX_REPLY_BYTES: usize = 1 << 21;

impl Script {
    /// Submits a request with a body of the given size.
    fn submit_bytes(&mut self, op: OpCode, bytes: usize) -> u32 {
        self.callers += 1;
        let caller = self.callers;
        let submission = Submission {
            op,
            path: None,
            body: vec![7; bytes].into(),
            watch: None,
            pinned_session: None,
        };
        self.input(Input::Submit(submission, Caller(caller, false)));
        caller
    }

    /// Submits a request that watches a path of the given length.
    fn submit_watch(&mut self, path_bytes: usize, kind: WatchKind) -> u32 {
        let path = format!("/{}", "p".repeat(path_bytes - 1));
        self.submit(OpCode::GET_DATA, &path, Some(kind))
    }
}

/// Builds a reply of the given size, excluding the length prefix.
fn large_reply(xid: i32, bytes: usize) -> BytesMut {
    frame(|out| {
        ReplyHeader {
            xid: Xid(xid),
            zxid: Zxid(9),
            err: ErrorCode::OK,
        }
        .encode(out);
        out.resize(4 + bytes, 0);
    })
}

#[test]
fn oversized_request_fails_without_being_sent() {
    let mut script = Script::connected(config(1));
    let rejected = script.submit_bytes(OpCode::SET_DATA, MAX_REQUEST_BYTES - 8 + 1);
    let (kind, outcome) = script.failure(rejected);
    assert!(
        matches!(
            kind,
            ErrorKind::RequestTooLarge {
                bytes: 0x10_0000,
                limit: MAX_REQUEST_BYTES
            }
        ) && outcome == Outcome::NotDone,
        "{kind:?}"
    );
    let error = script.result(rejected).unwrap().as_ref().unwrap_err();
    assert!(!error.is_transient());
    let text = error.to_string();
    for expected in ["1048576", "1048575", "jute.maxbuffer", "max_request_bytes"] {
        assert!(text.contains(expected), "{text}");
    }
    assert_eq!(script.ops(), []);
    script.submit_bytes(OpCode::SET_DATA, MAX_REQUEST_BYTES - 8);
    assert_eq!(script.sent()[0].body.len(), MAX_REQUEST_BYTES - 8);
    assert_eq!(script.states(), []);
    // While disconnected, an oversized request fails without waiting for a connection.
    script.disconnect();
    let rejected = script.submit_bytes(OpCode::SET_DATA, MAX_REQUEST_BYTES);
    assert_matches!(
        script.failure(rejected).0,
        ErrorKind::RequestTooLarge { .. }
    );
}

#[test]
fn watch_is_rejected_if_path_is_too_long_to_restore() {
    let mut script = Script::connected(config(1));
    // The read request fits within the limit, but the `setWatches` request for its path would not.
    let rejected = script.submit_watch(MAX_REQUEST_BYTES - 20, WatchKind::Data);
    assert_matches!(
        script.failure(rejected),
        (ErrorKind::RequestTooLarge { .. }, Outcome::NotDone)
    );
    for length in [MAX_REQUEST_BYTES - 40, MAX_REQUEST_BYTES - 41, 200_000, 3] {
        let caller = script.submit_watch(length, WatchKind::Persistent);
        let xid = script.sent()[0].xid;
        script.receive(&reply(xid, 9, ErrorCode::OK));
        assert!(script.result(caller).unwrap().is_ok());
    }
    // The watches are restored in batches that each stay within the limit.
    script.disconnect();
    script.attach(SESSION);
    let sent = script.sent();
    let lengths: Vec<_> = sent.iter().map(|request| 8 + request.body.len()).collect();
    assert!(
        lengths.iter().all(|length| *length <= MAX_REQUEST_BYTES),
        "{lengths:?}"
    );
    let mut paths = 0;
    for request in &sent {
        let mut reader = Reader::new(&request.body, "SetWatches2");
        let set_watches = SetWatches2::decode(&mut reader).unwrap();
        paths += set_watches.persistent_watches.unwrap().len();
    }
    assert_eq!(paths, 4);
}

#[test]
fn oversized_credentials_are_rejected_and_not_stored() {
    let mut script = Script::connected(config(1));
    let add = |script: &mut Script, caller: u32, bytes: usize| {
        script.input(Input::AddAuth {
            scheme: "digest".to_owned(),
            auth: Bytes::from(vec![b'a'; bytes]).into(),
            slot: Caller(caller, false),
        });
    };
    let max_bytes = MAX_REQUEST_BYTES - 8 - 12 - "digest".len();
    add(&mut script, 50, max_bytes + 1);
    assert_matches!(
        script.failure(50),
        (ErrorKind::RequestTooLarge { .. }, Outcome::NotDone)
    );
    add(&mut script, 51, max_bytes);
    script.disconnect();
    script.attach(SESSION);
    let sent = script.sent();
    assert_eq!(sent.len(), 1);
    assert_eq!(sent[0].body.len(), MAX_REQUEST_BYTES - 8);
}

#[test]
fn oversized_reply_does_not_fail_other_requests() {
    for chunk_bytes in [1 << 22, 100_000, 7_001] {
        let mut script = Script::connected(config(1));
        let read = script.submit(OpCode::GET_CHILDREN2, "/a", None);
        let write = script.submit(OpCode::MULTI, "/a", None);
        let last = script.submit(OpCode::EXISTS, "/a", None);
        let mut bytes = large_reply(1, MAX_REPLY_BYTES + 1);
        bytes.extend_from_slice(&large_reply(2, MAX_REPLY_BYTES + 500));
        bytes.extend_from_slice(&reply(3, 9, ErrorCode::OK));
        let mut buffer = BytesMut::new();
        for chunk in bytes.chunks(chunk_bytes) {
            buffer.extend_from_slice(chunk);
            script.input(Input::Received(&mut buffer));
            assert!(
                buffer.len() < 20,
                "{} bytes are still buffered",
                buffer.len()
            );
        }
        let (kind, outcome) = script.failure(read);
        assert_matches!(
            kind,
            ErrorKind::ReplyTooLarge { bytes, limit: MAX_REPLY_BYTES }
                if *bytes == MAX_REPLY_BYTES + 1
        );
        assert_eq!(outcome, Outcome::Done);
        let error = script.result(read).unwrap().as_ref().unwrap_err();
        assert!(!error.is_transient());
        assert!(error.to_string().contains("max_reply_bytes"), "{error}");
        // The header alone does not show whether a multi succeeded.
        assert_eq!(script.failure(write).1, Outcome::Unknown);
        assert!(script.result(last).unwrap().is_ok());
        assert_eq!(script.states(), []);
    }
}

#[test]
fn watch_is_removed_if_reply_is_oversized() {
    let mut script = Script::connected(config(1));
    let caller = script.submit(OpCode::GET_CHILDREN2, "/a", Some(WatchKind::Child));
    script.sent();
    script.receive(&large_reply(1, MAX_REPLY_BYTES + 1));
    assert_matches!(script.failure(caller).0, ErrorKind::ReplyTooLarge { .. });
    assert_eq!(script.ops(), [OpCode::REMOVE_WATCHES]);
    script.disconnect();
    script.attach(SESSION);
    assert_eq!(script.ops(), []);
}

#[test]
fn oversized_watch_event_is_replaced_by_gap_event() {
    let mut script = Script::connected(config(1));
    script.watch(OpCode::ADD_WATCH, "/", WatchKind::Recursive, ErrorCode::OK);
    let path = format!("/{}", "p".repeat(MAX_REPLY_BYTES));
    script.receive(&event(EventType::NODE_CREATED, &path));
    let gap = (
        EventType::NONE,
        KeeperState::SYNC_CONNECTED,
        "/".to_owned(),
        false,
    );
    assert_eq!(script.events(), [gap]);
    assert_eq!(script.states(), []);
}

/// A slow connection must not be mistaken for a dead one.
#[test]
fn connection_stays_alive_while_large_reply_arrives_slowly() {
    for length in [MAX_REPLY_BYTES, MAX_REPLY_BYTES + 1] {
        let mut script = Script::connected(config(1));
        let caller = script.submit(OpCode::GET_CHILDREN2, "/a", None);
        script.sent();
        let bytes = large_reply(1, length);
        let mut buffer = BytesMut::new();
        let mut pings = 0;
        for chunk in bytes.chunks(bytes.len() / 30) {
            script.advance(T / 2);
            pings += script.ops().len();
            buffer.extend_from_slice(chunk);
            script.input(Input::Received(&mut buffer));
        }
        assert_eq!(script.states(), []);
        assert!(script.result(caller).is_some());
        assert!(
            pings > 30,
            "pings should continue during the transfer, but only {pings} were sent"
        );
        // After the transfer, the server must reply to pings again.
        for _ in 0..pings {
            script.receive(&reply(-2, 0, ErrorCode::OK));
        }
        script.advance(T);
        assert_eq!(
            script.states(),
            [SessionState::Suspended { session: SESSION }]
        );
    }
}

/// Many unanswered pings can accumulate while a large reply is being received. When their replies
/// arrive, the safety deadline must be measured from the send time of the matching ping.
#[test]
fn fs_k3_delayed_ping_replies_do_not_overextend_safety_deadline() {
    let mut script = Script::connected(config(1));
    script.submit(OpCode::GET_CHILDREN2, "/a", None);
    script.sent();
    let bytes = large_reply(1, MAX_REPLY_BYTES);
    let mut buffer = BytesMut::new();
    let mut pings = Vec::new();
    for chunk in bytes.chunks(bytes.len() / 30) {
        script.advance(T / 2);
        pings.extend(script.ops().iter().map(|_| script.now));
        buffer.extend_from_slice(chunk);
        script.input(Input::Received(&mut buffer));
    }
    let last = pings.len() - 10;
    for (index, at) in pings.into_iter().enumerate() {
        // Delay the last replies so that the client sends more pings in between.
        script.advance(if index < last { 0 } else { T / 4 });
        script.receive(&reply(-2, 0, ErrorCode::OK));
        let safety_deadline = script.core.safety_deadline().unwrap();
        assert!(
            safety_deadline <= Time(at + T),
            "deadline {safety_deadline:?} is too late for a ping sent at {at}"
        );
    }
}

/// Asserts that the last request failed with `ConnectionLost`, and returns the error message.
fn last_error_text(script: &Script) -> String {
    let error = script.result(script.callers).unwrap().as_ref().unwrap_err();
    assert_matches!(error.kind(), ErrorKind::ConnectionLost);
    error.to_string()
}

#[test]
fn connection_lost_error_includes_reason_and_hint() {
    let mut script = Script::connected(config(1));
    script.submit_bytes(OpCode::SET_DATA, 500_000);
    script.disconnect();
    let text = last_error_text(&script);
    for expected in [
        "unplugged",
        "set_data request of 500008 bytes",
        "jute.maxbuffer",
    ] {
        assert!(text.contains(expected), "{text}");
    }
    script.attach(SESSION);
    script.submit(OpCode::EXISTS, "/a", None);
    script.disconnect();
    assert_eq!(
        last_error_text(&script),
        "exists \"/a\": connection lost: unplugged (outcome unknown)"
    );
    // The reason is also included when the client drops the connection.
    script.attach(SESSION);
    script.submit(OpCode::EXISTS, "/a", None);
    script.receive(&reply(99, 9, ErrorCode::OK));
    assert!(
        last_error_text(&script).contains("out-of-order xid"),
        "{}",
        last_error_text(&script)
    );
}

#[test]
fn session_expired_error_distinguishes_server_and_local_expiry() {
    for (by_server, expected) in [
        (true, "no longer recognizes"),
        (false, "no server responded"),
    ] {
        let mut script = Script::connected(config(1));
        script.disconnect();
        let caller = script.submit_pinned(SESSION, OpCode::EXISTS, "/a");
        if by_server {
            script.start_handshake();
            script.receive(&connect_response(SessionId(0), 0, false));
        } else {
            script.advance(T * 4 / 3);
        }
        let error = script.result(caller).unwrap().as_ref().unwrap_err();
        assert_matches!(error.kind(), ErrorKind::SessionExpired);
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn failed_handshake_error_suggests_likely_cause() {
    let mut script = Script::new(Config {
        connection_timeout_ms: 500,
        ..config(1)
    });
    let responses: [(&[u8], &str); 3] = [
        (b"", "maxClientCnxns"),
        (b"\x15\x03\x01\x00\x02\x02\x46", "TLS"),
        (b"HTTP/1.1 400 Bad Request\r\n", "HTTP"),
    ];
    for (response, expected) in responses {
        let caller = script.submit(OpCode::EXISTS, "/a", None);
        script.start_handshake();
        if response.is_empty() {
            script.disconnect();
        } else {
            script.receive(response);
        }
        // The client's later attempts are still pending when the request times out, so the error
        // reports the reason from this attempt.
        while script.result(caller).is_none() {
            script.now = script.core.next_deadline().unwrap().0;
            script.tick();
        }
        let (kind, _) = script.failure(caller);
        let ErrorKind::Unreachable(reason) = kind else {
            panic!("{kind:?}");
        };
        assert!(reason.contains(expected), "{reason}");
        script.log.clear();
        script.disconnect();
    }
}
