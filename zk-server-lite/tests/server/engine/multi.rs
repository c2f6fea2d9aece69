//! Tests for the results, atomicity and validation of `multi` and `multiRead` (client-protocol, 5).

use std::assert_matches;

use bytes::{Bytes, BytesMut};
use zk_proto::jute::{Encode, Ustring};
use zk_proto::session::*;
use zk_proto::{EphemeralOwner, ErrorCode, OpCode};

use super::support::{Harness, Raw, config, created_path, multi_results};
use crate::modes::{Mode, in_every_mode};
use crate::request;

in_every_mode! {
    multi_returns_one_result_per_operation,
    container_flag_on_plain_create_takes_effect_only_inside_multi,
    failed_multi_identifies_failing_operation_and_has_no_effect,
    failed_multi_is_invisible_to_later_requests_in_same_batch,
    multi_and_multi_read_reject_unsupported_operations,
    multi_read_operations_succeed_or_fail_independently,
    fs_m5_multi_with_20000_operations_is_one_transaction #[ignore = "slow"],
}

fn create(path: &str, flags: i32) -> MultiOp<'static> {
    MultiOp::Create(request::create(path, flags))
}

fn set(path: &'static str, version: i32) -> MultiOp<'static> {
    MultiOp::SetData(request::set_data(path, Some("x".into()), version))
}

fn delete(path: &'static str) -> MultiOp<'static> {
    MultiOp::Delete(request::delete(path, -1))
}

fn check(path: &'static str, version: i32) -> MultiOp<'static> {
    MultiOp::Check(request::check(path, version))
}

fn read(path: &'static str) -> PathWatchRequest<'static> {
    request::read(path, true)
}

fn multi(ops: Vec<MultiOp<'static>>) -> Request<'static> {
    Request::Multi(MultiRequest { ops })
}

/// Runs a multi and returns the error code of each operation, or `None` for an operation that
/// succeeded.
fn result_codes(harness: &mut Harness, ops: Vec<MultiOp<'static>>) -> Vec<Option<ErrorCode>> {
    let mut client = harness.connect();
    let (_, header, body) = harness.call(&mut client, OpCode::MULTI, &multi(ops));
    assert_eq!(
        header.err,
        ErrorCode::OK,
        "failures are reported per operation, not in the header"
    );
    let code = |result: &MultiResult<'_>| match result {
        MultiResult::Error(code) => Some(*code),
        _ => None,
    };
    multi_results(OpCode::MULTI, &body, |results| {
        results.iter().map(code).collect()
    })
}

fn multi_returns_one_result_per_operation(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let ops = vec![
        create("/m", 0),
        MultiOp::Create2(request::create("/m/s-", 2)),
        MultiOp::CreateContainer(request::create("/m/s-", 2)),
        MultiOp::CreateTtl(request::create_ttl("/m/ttl", 5, 1)),
        set("/m", 0),
        set("/m", 1),
        check("/m", 2),
        delete("/m/s-0000000000"),
    ];
    let (_, header, body) = harness.call(&mut client, OpCode::MULTI, &multi(ops));
    assert_eq!(
        (header.err, header.zxid),
        (ErrorCode::OK, mode.zxid(2)),
        "all operations share one zxid"
    );
    multi_results(OpCode::MULTI, &body, |results| {
        let [
            MultiResult::Create(m),
            MultiResult::Create2(first, stat),
            MultiResult::Create2(second, _),
            MultiResult::Create2(ttl, _),
            MultiResult::SetData(one),
            MultiResult::SetData(two),
            MultiResult::Check,
            MultiResult::Delete,
        ] = results
        else {
            panic!("{results:?}")
        };
        let paths = [m, first, second, ttl].map(Ustring::or_empty);
        assert_eq!(
            paths,
            ["/m", "/m/s-0000000000", "/m/s-0000000001", "/m/ttl"]
        );
        assert_eq!((stat.czxid, stat.version), (mode.zxid(2), 0));
        assert_eq!((one.version, one.num_children, two.version), (1, 3, 2));
    });
    let tree = harness.engine.tree();
    let stat = tree.stat(tree.find("/m").unwrap());
    assert_eq!(
        (stat.num_children, stat.cversion, stat.pzxid),
        (2, 4, mode.zxid(2))
    );
}

/// Inside a `multi`, Apache ZooKeeper determines the node type from the create flags. Outside a
/// `multi`, it uses the opcode instead. This behavior was found by differential testing.
fn container_flag_on_plain_create_takes_effect_only_inside_multi(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let ops = vec![create("/a", 4), MultiOp::Create2(request::create("/b", 4))];
    let (_, _, body) = harness.call(&mut client, OpCode::MULTI, &multi(ops));
    multi_results(OpCode::MULTI, &body, |results| {
        assert_matches!(
            results,
            [MultiResult::Create2(..), MultiResult::Create2(..)]
        );
    });
    harness.call(&mut client, OpCode::CREATE, &request::create("/c", 4));
    let tree = harness.engine.tree();
    let is_container = |path| {
        let owner = tree.owner(tree.find(path).unwrap());
        owner == EphemeralOwner::Container
    };
    assert_eq!(["/a", "/b", "/c"].map(is_container), [true, true, false]);
}

fn failed_multi_identifies_failing_operation_and_has_no_effect(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let some = Some;
    use ErrorCode as E;
    let rows = vec![
        (vec![delete("/nope")], vec![some(E::NO_NODE)]),
        (
            vec![create("/a", 0), delete("/nope"), set("/a", 0), set("/b", 0)],
            vec![
                some(E::OK),
                some(E::NO_NODE),
                some(E::RUNTIME_INCONSISTENCY),
                some(E::RUNTIME_INCONSISTENCY),
            ],
        ),
        (
            vec![create("/a", 0), create("/a", 0)],
            vec![some(E::OK), some(E::NODE_EXISTS)],
        ),
        (
            vec![check("/zookeeper", 7), set("/zookeeper", 0)],
            vec![some(E::BAD_VERSION), some(E::RUNTIME_INCONSISTENCY)],
        ),
        (vec![create("/a", 9)], vec![some(E::BAD_ARGUMENTS)]),
        (
            vec![create("/s-", 2), delete("/zookeeper")],
            vec![some(E::OK), some(E::BAD_ARGUMENTS)],
        ),
        // Nodes that are created and deleted within one transaction.
        (
            vec![
                create("/a", 0),
                create("/a/b", 1),
                delete("/a/b"),
                delete("/a"),
            ],
            vec![None; 4],
        ),
        (vec![], vec![]),
    ];
    for (ops, expected) in rows {
        let before = harness.engine.tree().node_count();
        let text = format!("{ops:?}");
        assert_eq!(result_codes(&mut harness, ops), expected, "{text}");
        assert_eq!(harness.engine.tree().node_count(), before);
    }
    // Failed `multi` requests must not advance the root's sequence counter. The counter is 1
    // because `/a` was created successfully once.
    let mut client = harness.connect();
    let (_, _, body) = harness.call(&mut client, OpCode::CREATE, &request::create("/n", 2));
    assert_eq!(created_path(OpCode::CREATE, &body), "/n0000000001");
}

fn failed_multi_is_invisible_to_later_requests_in_same_batch(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let failing = multi(vec![create("/a", 0), delete("/nope")]);
    harness.send(&mut client, OpCode::MULTI, &failing);
    harness.send(&mut client, OpCode::CREATE, &request::create("/a/b", 0));
    harness.send(&mut client, OpCode::CREATE, &request::create("/a", 0));
    harness.commit();
    let errors = harness.codes(&mut client);
    assert_eq!(errors, [ErrorCode::OK, ErrorCode::NO_NODE, ErrorCode::OK]);
}

fn multi_and_multi_read_reject_unsupported_operations(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let mixed = || multi(vec![MultiOp::GetData(read("/")), create("/a", 0)]);
    let (_, header, body) = harness.call(&mut client, OpCode::MULTI, &mixed());
    assert_eq!((header.err, body.len()), (ErrorCode::MARSHALLING_ERROR, 0));
    let (_, header, body) = harness.call(&mut client, OpCode::MULTI_READ, &mixed());
    assert_eq!((header.err, body.len()), (ErrorCode::MARSHALLING_ERROR, 0));
    let writes = multi(vec![create("/a", 0), delete("/a")]);
    let (_, header, body) = harness.call(&mut client, OpCode::MULTI_READ, &writes);
    // As in Apache ZooKeeper, the body of this error reply is an empty result list. It contains
    // only the end-of-list marker.
    assert_eq!(header.err, ErrorCode::MARSHALLING_ERROR);
    assert_eq!(&body[..], [255, 255, 255, 255, 1, 255, 255, 255, 255]);
    // These opcodes are not allowed in either kind of multi.
    for op in [
        OpCode::EXISTS,
        OpCode::DELETE_CONTAINER,
        OpCode::MULTI,
        OpCode(77),
    ] {
        let mut bytes = BytesMut::new();
        MultiHeader {
            op,
            done: false,
            err: ErrorCode(-1),
        }
        .encode(&mut bytes);
        PathRequest { path: "/".into() }.encode(&mut bytes);
        for code in [OpCode::MULTI, OpCode::MULTI_READ] {
            let (_, header, body) = harness.call(&mut client, code, &Raw(bytes.to_vec()));
            assert_eq!(
                (header.err, body.len()),
                (ErrorCode::MARSHALLING_ERROR, 0),
                "{op:?} in {code:?}"
            );
        }
    }
    assert!(harness.engine.tree().find("/a").is_none());
}

fn multi_read_operations_succeed_or_fail_independently(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let ops = vec![
        MultiOp::GetData(read("/nope")),
        MultiOp::GetChildren(read("/zookeeper")),
        MultiOp::GetData(read("/zookeeper")),
    ];
    let (_, header, body) = harness.call(&mut client, OpCode::MULTI_READ, &multi(ops));
    assert_eq!(header.err, ErrorCode::OK);
    multi_results(OpCode::MULTI_READ, &body, |results| {
        let stat = {
            let tree = harness.engine.tree();
            tree.stat(tree.find("/zookeeper").unwrap())
        };
        assert_eq!(
            results,
            [
                MultiResult::Error(ErrorCode::NO_NODE),
                MultiResult::GetChildren(Some(vec!["quota".into(), "config".into()])),
                MultiResult::GetData(Some(Bytes::new()), stat),
            ]
        );
    });
    assert_eq!(
        harness.engine.watch_count(),
        0,
        "multiRead must ignore the watch flag"
    );
}

fn fs_m5_multi_with_20000_operations_is_one_transaction(mode: Mode) {
    let mut harness = Harness::start(mode, config());
    let mut client = harness.connect();
    let ops = (0..20_000).map(|_| create("/n", 2)).collect();
    harness.ok(&mut client, OpCode::MULTI, &multi(ops));
    assert_eq!(harness.engine.tree().node_count(), 20_004);
    assert_eq!(harness.engine.tree().last_zxid(), mode.zxid(2));
}
