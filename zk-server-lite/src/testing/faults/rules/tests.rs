//! Unit tests for each kind of fault injection rule, using wire-format requests and replies.

use bytes::BytesMut;
use zk_proto::frame::{begin_frame, end_frame};
use zk_proto::jute::Encode;
use zk_proto::session::{
    CreateRequest, DeleteRequest, MultiOp, MultiRequest, PathWatchRequest, ReplyHeader,
};
use zk_proto::{OpCode, Zxid};

use super::*;
use crate::testing::faults::Operation;

const CONN: ConnId = ConnId(1);
const SESSION: SessionId = SessionId(7);

fn request(xid: i32, op: OpCode, body: &impl Encode) -> Bytes {
    let mut frame = BytesMut::new();
    RequestHeader { xid: Xid(xid), op }.encode(&mut frame);
    body.encode(&mut frame);
    frame.freeze()
}

fn create(xid: i32, path: &'static str) -> Bytes {
    let body = CreateRequest {
        path: path.into(),
        data: Some(Bytes::new()),
        acl: None,
        flags: 0,
    };
    request(xid, OpCode::CREATE2, &body)
}

fn read(xid: i32, op: OpCode, path: &'static str) -> Bytes {
    let body = PathWatchRequest {
        path: path.into(),
        watch: false,
    };
    request(xid, op, &body)
}

fn replies(headers: &[(i32, ErrorCode)]) -> BytesMut {
    let mut out = BytesMut::new();
    for (xid, err) in headers {
        let mark = begin_frame(&mut out);
        let header = ReplyHeader {
            xid: Xid(*xid),
            zxid: Zxid(1),
            err: *err,
        };
        header.encode(&mut out);
        end_frame(&mut out, mark);
    }
    out
}

/// Tests a drop-reply rule with the given `filter` against each request in `exchanges`.
///
/// Returns the indices of the requests whose replies were dropped. Each request is tested against a
/// fresh set of rules.
fn dropped_indices(
    filter: impl Into<RequestFilter>,
    exchanges: &[(SessionId, Bytes, ErrorCode)],
) -> Vec<usize> {
    let filter = filter.into();
    let is_dropped = |(session, frame, err): &(SessionId, Bytes, ErrorCode)| {
        let mut rules = Rules::default();
        rules.add(Effect::DropReply(filter.clone(), AfterDrop::Close), "lost");
        rules.on_request(CONN, *session, frame);
        let xid = read_i32(frame, 0).unwrap();
        let action = rules.on_output(CONN, &replies(&[(xid, *err)]));
        action.drop.is_some()
    };
    (0..exchanges.len())
        .filter(|index| is_dropped(&exchanges[*index]))
        .collect()
}

#[test]
fn request_filter_matches_only_if_all_conditions_are_met() {
    let ok = ErrorCode::OK;
    let multi = MultiRequest {
        ops: vec![
            MultiOp::Create(CreateRequest {
                path: "/b".into(),
                data: None,
                acl: None,
                flags: 0,
            }),
            MultiOp::Delete(DeleteRequest {
                path: "/a/c".into(),
                version: -1,
            }),
        ],
    };
    let exchanges = [
        (SESSION, create(1, "/a"), ok),
        (SESSION, create(2, "/a/b"), ErrorCode::NODE_EXISTS),
        (SESSION, create(3, "/ab"), ok),
        (SessionId(8), create(4, "/a/b"), ok),
        (SESSION, read(5, OpCode::GET_DATA, "/a"), ok),
        (SESSION, read(6, OpCode::GET_CHILDREN2, "/a"), ok),
        (SESSION, request(7, OpCode::MULTI, &multi), ok),
        (SESSION, request(-2, OpCode::PING, &Request::Empty), ok),
    ];
    assert_eq!(dropped_indices(Operation::Create, &exchanges), [0, 1, 2, 3]);
    assert_eq!(
        dropped_indices(Operation::Create.under("/a"), &exchanges),
        [0, 1, 3]
    );
    assert_eq!(
        dropped_indices(Operation::Create.under("/a/"), &exchanges),
        [0, 1, 3]
    );
    assert_eq!(
        dropped_indices(Operation::Create.succeeded(), &exchanges),
        [0, 2, 3]
    );
    let all = Operation::Create
        .under("a")
        .succeeded()
        .for_session(SESSION);
    assert_eq!(dropped_indices(all, &exchanges), [0]);
    assert_eq!(dropped_indices(Operation::GetChildren, &exchanges), [5]);
    assert_eq!(
        dropped_indices(Operation::Multi.under("/a"), &exchanges),
        [6]
    );
    assert_eq!(
        dropped_indices(Operation::Multi.under("/c"), &exchanges),
        [0; 0]
    );
    assert_eq!(
        dropped_indices(Operation::Any, &exchanges),
        [0, 1, 2, 3, 4, 5, 6]
    );
    assert_eq!(
        dropped_indices(Operation::Any.under("/"), &exchanges).len(),
        7
    );
}

#[test]
fn drop_rule_discards_only_the_first_matching_reply() {
    let mut rules = Rules::default();
    let effect = Effect::DropReply(Operation::Create.succeeded(), AfterDrop::Blackhole);
    rules.add(effect, "lost");
    for xid in 1..=3 {
        rules.on_request(CONN, SESSION, &create(xid, "/a"));
    }
    let out = replies(&[
        (1, ErrorCode::NODE_EXISTS),
        (2, ErrorCode::OK),
        (3, ErrorCode::OK),
    ]);
    let action = rules.on_output(CONN, &out);
    assert_eq!(action.drop, Some((20, AfterDrop::Blackhole, "lost")));
    assert!(
        rules.is_empty(),
        "the rule should be removed after firing once"
    );
    rules.on_request(CONN, SESSION, &create(4, "/a"));
    let action = rules.on_output(CONN, &replies(&[(4, ErrorCode::OK)]));
    assert_eq!(action.drop, None);
}

#[test]
fn delay_rule_applies_to_every_matching_reply() {
    let mut rules = Rules::default();
    let delay = Duration::from_secs(3);
    rules.add(Effect::Delay(Operation::GetData.into(), delay), "late");
    for _ in 0..2 {
        rules.on_request(CONN, SESSION, &create(1, "/a"));
        rules.on_request(CONN, SESSION, &read(2, OpCode::GET_DATA, "/a"));
        let out = replies(&[(1, ErrorCode::OK), (2, ErrorCode::OK)]);
        // The rule must not match a reply with the same xid on a different connection.
        assert_eq!(rules.on_output(ConnId(2), &out).delay, None);
        assert_eq!(rules.on_output(CONN, &out).delay, Some((20, delay, "late")));
    }
    rules.on_request(CONN, SESSION, &read(3, OpCode::GET_DATA, "/a"));
    rules.on_disconnect(CONN);
    let out = replies(&[(3, ErrorCode::OK)]);
    assert_eq!(rules.on_output(CONN, &out).delay, None);
}

#[test]
fn pause_and_refuse_rules_do_not_affect_other_sessions() {
    let handshake = |session_id| {
        let handshake = ConnectRequest {
            protocol_version: 0,
            last_zxid_seen: Zxid(0),
            timeout: 1000,
            session_id,
            passwd: Default::default(),
            read_only: Some(false),
        };
        let mut frame = BytesMut::new();
        handshake.encode(&mut frame);
        frame.freeze()
    };
    let ping = request(-2, OpCode::PING, &Request::Empty);
    let mut rules = Rules::default();
    rules.add(Effect::Pause(Some(SESSION)), "paused");
    assert_eq!(
        rules.admit(CONN, None, &handshake(SESSION)),
        Admission::Blackhole("paused")
    );
    assert_eq!(
        rules.admit(CONN, Some(SESSION), &ping),
        Admission::Blackhole("paused")
    );
    assert_eq!(
        rules.admit(CONN, None, &handshake(SessionId(0))),
        Admission::Accept
    );
    assert_eq!(
        rules.admit(CONN, Some(SessionId(8)), &ping),
        Admission::Accept
    );
    assert_eq!(rules.server_pause(), None);

    rules.add(Effect::Refuse(Some(SESSION)), "refused");
    assert_eq!(
        rules.admit(CONN, None, &handshake(SESSION)),
        Admission::Refuse("refused")
    );
    assert_eq!(
        rules.connection_refusal(),
        None,
        "other sessions should still be accepted"
    );
    rules.remove_if(|effect, _| matches!(effect, Effect::Pause(_)));
    assert_eq!(rules.admit(CONN, Some(SESSION), &ping), Admission::Accept);
    rules.remove_if(|_, fault| *fault == "refused");
    assert!(rules.is_empty());
}
