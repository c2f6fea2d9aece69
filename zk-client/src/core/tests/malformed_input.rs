//! Tests that the client drops the connection, and never panics, on malformed server input.

use super::*;

#[test]
fn fs_c14_client_disconnects_on_malformed_frame() {
    let malformed: [&[u8]; 9] = [
        &[0xff, 0xff, 0xff, 0xff],
        // An oversized reply that matches no request.
        b"\x7f\xff\xff\xff 0123456789abcdef",
        &[0, 0, 0, 0],
        &[0, 0, 0, 3, 1, 2, 3],
        &reply(1, 9, ErrorCode::OK),
        &reply(-4, 0, ErrorCode::OK),
        &event(EventType(99), "/a"),
        &event(EventType::NONE, "/a"),
        // An event header without a body.
        &reply(-1, 0, ErrorCode::OK),
    ];
    for bytes in malformed {
        let mut script = Script::connected(config(1));
        script.receive(bytes);
        assert_eq!(
            script.states(),
            [SessionState::Suspended { session: SESSION }],
            "{bytes:?}"
        );
        script.attach(SESSION);
    }
    // An event whose path is not valid UTF-8 matches no watch, and does not cause a disconnect.
    let mut script = Script::connected(config(1));
    let mut bytes = event(EventType::NODE_CREATED, "/a");
    let last = bytes.len() - 1;
    bytes[last] = 0xff;
    script.receive(&bytes);
    assert_eq!(script.states(), []);
}

#[test]
fn fs_c14_invalid_connect_response_does_not_establish_session() {
    let zero_session_id = connect_response(SessionId(0), T, false);
    let expired = connect_response(SessionId(0), 0, false);
    for bytes in [&b"\0\0\0\x02hi"[..], &expired, &zero_session_id] {
        let mut script = Script::new(config(1));
        script.start_handshake();
        script.log.clear();
        script.receive(bytes);
        assert_eq!(script.states(), []);
        script.attach(SESSION);
    }
}

proptest::proptest! {
    /// Arbitrary server input never causes a panic, and every request completes exactly once.
    #[test]
    fn fs_c14_all_requests_complete_despite_arbitrary_input(frames in proptest::collection::vec(
        (proptest::option::of(-8i32..6), proptest::collection::vec(proptest::prelude::any::<u8>(), 0..80)), 0..12,
    )) {
        let mut script = Script::connected(config(2));
        for path in ["/a", "/b", "/c"] {
            script.submit(OpCode::GET_DATA, path, Some(WatchKind::Data));
        }
        for (xid, bytes) in frames {
            let bytes = match xid {
                // A plausible xid followed by random bytes.
                Some(xid) => frame(|out| {
                    out.extend_from_slice(&xid.to_be_bytes());
                    out.extend_from_slice(&bytes);
                }),
                None => BytesMut::from(&bytes[..]),
            };
            script.receive(&bytes);
            if !matches!(script.core.phase, crate::core::Phase::Connected { .. }) {
                script.attach(SESSION);
            }
        }
        script.input(Input::Close);
        script.advance(T);
        for caller in 1..=3 {
            assert!(script.result(caller).is_some());
        }
        assert!(script.core.is_terminated());
    }
}
