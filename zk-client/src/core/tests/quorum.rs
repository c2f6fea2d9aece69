//! Tests for the safety deadline and quorum heartbeats.

use zk_proto::session::{
    CheckVersionRequest, MultiHeader, MultiOp, MultiRequest, QUORUM_HEARTBEAT,
};

use super::*;

fn multi_reply(xid: i32, err: ErrorCode) -> BytesMut {
    frame(|out| {
        ReplyHeader {
            xid: Xid(xid),
            zxid: Zxid(5),
            err: ErrorCode::OK,
        }
        .encode(out);
        let (op, done) = (OpCode::CHECK, false);
        MultiHeader { op, done, err }.encode(out);
        MultiHeader::END.encode(out);
    })
}

impl Script {
    fn holding(config: Config) -> Self {
        let mut script = Self::connected(config);
        script.input(Input::Holding(true));
        script
    }

    fn safe_ms(&self) -> u64 {
        self.core
            .safety_deadline()
            .unwrap()
            .0
            .saturating_sub(self.now)
    }

    /// Acts as the server for `ms` milliseconds, replying to every request. Heartbeat replies use
    /// `result` as their error code.
    ///
    /// Returns the number of heartbeats received and the minimum time remaining until the safety
    /// deadline during that period.
    pub(super) fn serve(&mut self, ms: u64, result: ErrorCode) -> (usize, u64) {
        let (mut heartbeats, mut min_safe_ms) = (0, u64::MAX);
        for _ in 0..ms / 10 {
            self.advance(10);
            min_safe_ms = min_safe_ms.min(self.safe_ms());
            for request in self.sent() {
                if request.op == OpCode::MULTI {
                    heartbeats += 1;
                    self.receive(&multi_reply(request.xid, result));
                } else {
                    self.receive(&reply(request.xid, 5, ErrorCode::OK));
                }
            }
        }
        (heartbeats, min_safe_ms)
    }
}

#[test]
fn heartbeat_contains_only_check_op_on_config_node() {
    let multi =
        MultiRequest::decode(&mut Reader::new(&QUORUM_HEARTBEAT.into(), "Multi")).map(|multi| {
            let path = "/zookeeper/config".into();
            multi.ops == [MultiOp::Check(CheckVersionRequest { path, version: -1 })]
        });
    assert_eq!(multi, Ok(true));
}

#[test]
fn safety_deadline_is_not_extended_by_pings_alone() {
    let mut script = Script::connected(config(1));
    assert_eq!(script.safe_ms(), T);
    assert_eq!(script.serve(2 * T, ErrorCode::OK), (0, 0));
    assert_eq!(script.states(), []);
}

#[test]
fn heartbeats_keep_extending_safety_deadline_until_stopped() {
    // A heartbeat that fails with `NoAuth` or `NoNode` has passed the session check, so it is still
    // committed.
    for result in [ErrorCode::OK, ErrorCode::NO_AUTH, ErrorCode::NO_NODE] {
        let mut script = Script::holding(config(1));
        assert_eq!(script.serve(T / 2 - 10, result).0, 0);
        let (heartbeats, min_safe_ms) = script.serve(10 * T, result);
        assert!((60..=130).contains(&heartbeats), "{heartbeats}");
        assert!(min_safe_ms >= T * 38 / 100, "{min_safe_ms}");
        script.input(Input::Holding(false));
        assert!(script.serve(2 * T, result).0 <= 1);
    }
}

#[test]
fn heartbeats_are_skipped_while_application_is_writing() {
    let mut script = Script::holding(config(1));
    for _ in 0..100 {
        script.submit(OpCode::SET_DATA, "/a", None);
        let (heartbeats, min_safe_ms) = script.serve(T / 30, ErrorCode::OK);
        assert!(
            heartbeats == 0 && min_safe_ms > T / 2,
            "{heartbeats}, {min_safe_ms}"
        );
    }
}

#[test]
fn rejected_writes_do_not_extend_deadline() {
    for result in [ErrorCode::OK, ErrorCode::BAD_VERSION] {
        let mut script = Script::connected(config(1));
        for _ in 0..20 {
            script.advance(T / 10);
            script.submit(OpCode::SET_DATA, "/a", None);
            for request in script.sent() {
                script.receive(&reply(request.xid, 5, result));
            }
        }
        assert_eq!(script.states(), []);
        assert_eq!(script.safe_ms() > 0, result == ErrorCode::OK, "{result}");
    }
}

#[test]
fn rejected_heartbeats_back_off_and_do_not_extend_deadline() {
    for result in [ErrorCode::SESSION_EXPIRED, ErrorCode::SESSION_MOVED] {
        let mut script = Script::holding(config(1));
        let (heartbeats, min_safe_ms) = script.serve(2 * T, result);
        assert!((1..=32).contains(&heartbeats), "{heartbeats}");
        assert_eq!(min_safe_ms, 0);
    }
}

#[test]
fn handshake_extends_deadline_only_after_commit() {
    let mut script = Script::connected(config(1));
    script.serve(2 * T, ErrorCode::OK);
    script.disconnect();
    script.attach(SESSION);
    assert_eq!(
        script.safe_ms(),
        0,
        "the handshake must not extend the deadline, since the reply may come from a deposed leader"
    );
    script.input(Input::Holding(true));
    assert_eq!(script.serve(10, ErrorCode::OK).0, 1);
    assert_eq!(script.safe_ms(), T - 10);
}

#[test]
fn read_only_server_gets_no_heartbeats_and_does_not_extend_deadline() {
    let mut script = Script::holding(Config {
        allow_read_only: true,
        ..config(1)
    });
    script.disconnect();
    script.start_handshake();
    script.receive(&connect_response(SESSION, T, true));
    assert_eq!(script.serve(2 * T, ErrorCode::OK), (0, 0));
}

#[test]
fn client_disconnects_before_safety_deadline_if_heartbeat_times_out() {
    let mut script = Script::holding(config(3));
    script.serve(2 * T, ErrorCode::OK);
    while script.states().is_empty() {
        script.advance(10);
    }
    assert_eq!(
        script.states(),
        [SessionState::Suspended { session: SESSION }]
    );
    assert!(script.safe_ms() > T / 7, "{}", script.safe_ms());
}

#[test]
fn replies_alone_extend_deadline_if_heartbeats_are_disabled() {
    let mut script = Script::holding(Config {
        quorum_heartbeat: false,
        ..config(1)
    });
    let (heartbeats, min_safe_ms) = script.serve(3 * T, ErrorCode::OK);
    assert!(
        heartbeats == 0 && min_safe_ms >= T * 2 / 3,
        "{heartbeats}, {min_safe_ms}"
    );
}

/// Simulates a leader election while one host is frozen. Like Apache ZooKeeper servers, the other
/// hosts refuse connections until the election finishes.
#[test]
fn client_reconnects_before_safety_deadline_even_if_one_host_is_frozen() {
    for (frozen, phase) in (0..4).flat_map(|frozen| (0..10).map(move |phase| (frozen, phase))) {
        let mut script = Script::holding(config(3));
        script.serve(2 * T + phase * T / 30, ErrorCode::OK);
        let elected = script.now + T / 3;
        script.disconnect();
        loop {
            // There are only three hosts, so no host is frozen when `frozen` is 3.
            let is_frozen = script.advance_until_connect() == frozen;
            script.log.clear();
            if is_frozen {
                script.input(Input::Opened);
                script.core.outgoing().clear();
            } else if script.now < elected {
                script.disconnect();
            } else {
                break;
            }
        }
        assert!(script.safe_ms() > 0, "host {frozen}, phase {phase}");
    }
}
