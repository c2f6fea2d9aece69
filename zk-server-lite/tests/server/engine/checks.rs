//! Tests for the order in which the server validates a request (client-protocol, 6.2).
//!
//! Each test case is a request that violates several rules. The server must return the error code
//! of the rule that is checked first.

use std::time::Duration;

use bytes::Bytes;
use zk_proto::jute::Ustring;
use zk_proto::session::*;
use zk_proto::txn::NodeEntry;
use zk_proto::{Acl, ErrorCode as E, OpCode, Perms, SessionId, StatPersisted, Zxid};
use zk_server_lite::engine::{CloseReason, Database, EngineConfig};

use super::support::{Client, Harness, Raw, config, created_path};
use crate::modes::{Mode, in_every_mode};
use crate::request;

in_every_mode! {
    create_validation_order_matches_apache,
    ttl_is_validated_before_path,
    invalid_delete_and_set_requests_fail_with_same_error_as_apache,
    quota_is_checked_last_for_create_and_before_version_for_set_data,
    read_validation_order_matches_apache,
    malformed_body_returns_marshalling_error_and_keeps_connection,
    internal_and_unknown_opcodes_close_connection,
    sequence_number_increases_with_each_child_created,
    emptied_containers_and_expired_ttl_nodes_are_deleted,
    container_deletion_rate_limit_applies_across_sweeps,
    sequence_number_saturates,
    versions_skip_minus_one,
}

fn open_acl() -> Option<Vec<Acl>> {
    Some(vec![Acl::open_unsafe()])
}

fn create(path: &str, flags: i32) -> Request<'_> {
    create_with(Some(path), open_acl(), flags)
}

fn create_with<'a>(path: Option<&'a str>, acl: Option<Vec<Acl>>, flags: i32) -> Request<'a> {
    Request::Create(CreateRequest {
        path: path.map_or_else(Ustring::null, Into::into),
        data: Some(Bytes::from_static(b"x")),
        acl,
        flags,
    })
}

fn create_ttl(path: &str, flags: i32, ttl: i64) -> Request<'_> {
    Request::CreateTtl(request::create_ttl(path, flags, ttl))
}

fn delete(path: &str, version: i32) -> Request<'_> {
    Request::Delete(request::delete(path, version))
}

fn set_data(path: &str, version: i32) -> Request<'_> {
    Request::SetData(request::set_data(path, Some("yy".into()), version))
}

fn set_acl(path: &str, acl: Option<Vec<Acl>>, version: i32) -> Request<'_> {
    Request::SetAcl(request::set_acl(path, acl, version))
}

/// Starts an engine and creates the nodes that most test cases need.
///
/// The nodes are `/p`, `/p/c`, `/locked`, `/locked/c` and the ephemeral node `/e`. The client has
/// no permissions on `/locked` or its child.
fn setup(mode: Mode, config: EngineConfig) -> (Harness, Client) {
    let mut harness = Harness::start(mode, config);
    let mut client = harness.connect();
    let inaccessible = || Some(vec![request::acl(Perms::ALL, "digest", "no:body")]);
    for (path, node_acl, flags) in [
        ("/p", open_acl(), 0),
        ("/p/c", open_acl(), 0),
        ("/locked", open_acl(), 0),
        ("/locked/c", inaccessible(), 0),
        ("/e", open_acl(), 1),
    ] {
        let request = create_with(Some(path), node_acl, flags);
        harness.ok(&mut client, OpCode::CREATE, &request);
    }
    let request = set_acl("/locked", inaccessible(), -1);
    harness.ok(&mut client, OpCode::SET_ACL, &request);
    (harness, client)
}

/// Asserts that each request in `rows` fails with the expected error code.
///
/// Each failed request must also consume one zxid and leave the tree unchanged.
fn assert_rejected(mode: Mode, rows: &[(OpCode, Request<'_>, E)], config: EngineConfig) {
    let (mut harness, mut client) = setup(mode, config);
    for (op, request, code) in rows {
        let tree = harness.engine.tree();
        let before = (tree.digest(), tree.last_zxid());
        let (_, header, body) = harness.call(&mut client, *op, request);
        assert_eq!(header.err, *code, "{op:?} {request:?}");
        assert!(body.is_empty(), "{op:?} {request:?}");
        let after = harness.engine.tree();
        assert_eq!(after.digest(), before.0, "{op:?} {request:?}");
        // A member rejects deleteContainer without forwarding it.
        let is_logged = mode == Mode::Standalone || *op != OpCode::DELETE_CONTAINER;
        assert_eq!(
            after.last_zxid(),
            Zxid(before.1.0 + i64::from(is_logged)),
            "{op:?} {request:?}"
        );
        assert_eq!(header.zxid, after.last_zxid());
    }
}

fn create_validation_order_matches_apache(mode: Mode) {
    let unauthenticated = Some(vec![request::acl(Perms::ALL, "auth", "")]);
    let unknown_scheme = Some(vec![request::acl(Perms::ALL, "no", "x")]);
    let rows = [
        (create_with(None, open_acl(), 0), E::MARSHALLING_ERROR),
        (create("no-slash", 9), E::BAD_ARGUMENTS),
        (create_with(None, open_acl(), 9), E::BAD_ARGUMENTS),
        (create("/x", -1), E::BAD_ARGUMENTS),
        (create("/x", 5), E::BAD_ARGUMENTS),
        (create_with(Some("no-slash"), None, 0), E::BAD_ARGUMENTS),
        (create_with(Some("/n\0ul"), None, 0), E::BAD_ARGUMENTS),
        (create("", 0), E::BAD_ARGUMENTS),
        (create_with(Some("/nope/x"), None, 0), E::INVALID_ACL),
        (create_with(Some("/x/"), Some(vec![]), 0), E::INVALID_ACL),
        (create_with(Some("/x"), unauthenticated, 0), E::INVALID_ACL),
        (create_with(Some("/x"), unknown_scheme, 0), E::INVALID_ACL),
        (create("/nope/", 0), E::NO_NODE),
        (create("/./x", 0), E::NO_NODE),
        (create("//x", 0), E::BAD_ARGUMENTS),
        (create("/locked/c", 0), E::NO_AUTH),
        (create("/locked/..", 0), E::NO_AUTH),
        (create("/p/", 0), E::BAD_ARGUMENTS),
        (create("/p/..", 0), E::BAD_ARGUMENTS),
        (create("/p/\u{7f}", 0), E::BAD_ARGUMENTS),
        (create("/p/\u{e000}", 0), E::BAD_ARGUMENTS),
        (create("/p/\u{fffb}", 0), E::BAD_ARGUMENTS),
        (create("/p/\u{1f600}", 0), E::BAD_ARGUMENTS),
        (create("/p/c", 0), E::NODE_EXISTS),
        (create("/", 0), E::NODE_EXISTS),
        (create("/e/x", 0), E::NO_CHILDREN_FOR_EPHEMERALS),
    ];
    let rows = rows.map(|(request, code)| (OpCode::CREATE, request, code));
    assert_rejected(mode, &rows, config());

    let rows = [
        (OpCode::CREATE2, create("/x", 6), E::BAD_ARGUMENTS),
        (OpCode::CREATE_CONTAINER, create("/x", 5), E::BAD_ARGUMENTS),
        // createContainer accepts non-container modes, but 7 is not a valid create mode.
        (OpCode::CREATE_CONTAINER, create("/x", 7), E::BAD_ARGUMENTS),
    ];
    assert_rejected(mode, &rows, config());
}

fn ttl_is_validated_before_path(mode: Mode) {
    let op = OpCode::CREATE_TTL;
    let ttl_disabled = EngineConfig {
        extended_types: false,
        ..config()
    };
    let rows = [
        (op, create_ttl("bad", 5, 0), E::UNIMPLEMENTED),
        (OpCode::CREATE, create("bad", 6), E::UNIMPLEMENTED),
        // A createTTL request with a non-TTL mode crashes Apache ZooKeeper.
        (op, create_ttl("/x", 0, -1), E::BAD_ARGUMENTS),
    ];
    assert_rejected(mode, &rows, ttl_disabled);
    let rows = [
        (op, create_ttl("/x", 5, 0), E::BAD_ARGUMENTS),
        (op, create_ttl("/x", 5, -1), E::BAD_ARGUMENTS),
        (op, create_ttl("/x", 6, 1 << 40), E::BAD_ARGUMENTS),
        (op, create_ttl("/x", 0, 5), E::BAD_ARGUMENTS),
        (op, create_ttl("/x", 0, -1), E::BAD_ARGUMENTS),
        (op, create_ttl("/x", 4, -1), E::BAD_ARGUMENTS),
        (op, create_ttl("/x", 7, 5), E::BAD_ARGUMENTS),
        (op, create_ttl("/nope/x", 5, 5), E::NO_NODE),
    ];
    assert_rejected(mode, &rows, config());
}

fn invalid_delete_and_set_requests_fail_with_same_error_as_apache(mode: Mode) {
    let (del, set, acl) = (OpCode::DELETE, OpCode::SET_DATA, OpCode::SET_ACL);
    let rows = [
        (del, delete("x", 5), E::BAD_ARGUMENTS),
        (del, delete("/n\0", 5), E::BAD_ARGUMENTS),
        (del, delete("/", 5), E::BAD_ARGUMENTS),
        (del, delete("/zookeeper", 5), E::BAD_ARGUMENTS),
        (del, delete("/zookeeper/quota", 5), E::BAD_ARGUMENTS),
        (del, delete("/zookeeper/config", 5), E::BAD_ARGUMENTS),
        (del, delete("/nope/x", 5), E::NO_NODE),
        (del, delete("/locked/missing", 5), E::NO_AUTH),
        (del, delete("/p/missing", 5), E::NO_NODE),
        (del, delete("/p/", 5), E::NO_NODE),
        (del, delete("/p", 5), E::BAD_VERSION),
        (del, delete("/p", -2), E::BAD_VERSION),
        (del, delete("/p", 0), E::NOT_EMPTY),
        (set, set_data("/p/", 5), E::BAD_ARGUMENTS),
        (set, set_data("", 5), E::BAD_ARGUMENTS),
        (set, set_data("/nope", 5), E::NO_NODE),
        (set, set_data("/locked", 5), E::NO_AUTH),
        (set, set_data("/zookeeper/config", -1), E::NO_AUTH),
        (set, set_data("/p", 5), E::BAD_VERSION),
        (acl, set_acl("/p/", None, 5), E::BAD_ARGUMENTS),
        (acl, set_acl("/nope", None, 5), E::INVALID_ACL),
        (acl, set_acl("/locked", None, 5), E::INVALID_ACL),
        (acl, set_acl("/nope", open_acl(), 5), E::NO_NODE),
        (acl, set_acl("/locked", open_acl(), 5), E::NO_AUTH),
        (acl, set_acl("/p", open_acl(), 5), E::BAD_VERSION),
        (
            OpCode::RECONFIG,
            Request::Reconfig(ReconfigRequest::default()),
            E::RECONFIG_DISABLED,
        ),
        // Apache ZooKeeper 3.9 allows any client to delete a node with this request.
        (
            OpCode::DELETE_CONTAINER,
            Request::Path(PathRequest {
                path: "/p/c".into(),
            }),
            E::BAD_ARGUMENTS,
        ),
    ];
    assert_rejected(mode, &rows, config());
}

fn quota_is_checked_last_for_create_and_before_version_for_set_data(mode: Mode) {
    let mut harness = Harness::start_with(mode, |config| config.enforce_quota = true);
    let mut client = harness.connect();
    let node = |path, data| super::support::create(path, data, 0);
    let limits = "count=-1,bytes=-1=;byteHardLimit=10;countHardLimit=3";
    for request in [
        node("/q", "12345"),
        node("/zookeeper/quota/q", ""),
        node("/zookeeper/quota/q/zookeeper_limits", limits),
        node("/zookeeper/quota/q/zookeeper_stats", "count=0,bytes=0"),
        node("/q/a", "123"),
    ] {
        harness.ok(&mut client, OpCode::CREATE, &request);
    }
    let usage = |harness: &Harness| {
        let tree = harness.engine.tree();
        let id = tree.find("/zookeeper/quota/q/zookeeper_stats").unwrap();
        let node = tree.node(id);
        assert_eq!((node.stat.version, node.stat.mzxid), (0, node.stat.czxid));
        String::from_utf8(node.data().unwrap().to_vec()).unwrap()
    };
    assert_eq!(usage(&harness), "count=2,bytes=8");
    let mut code = |op, request| harness.code(&mut client, op, &request);
    assert_eq!(code(OpCode::CREATE, node("/q/b", "123")), E::QUOTA_EXCEEDED);
    assert_eq!(code(OpCode::CREATE, node("/q/a", "123")), E::NODE_EXISTS);
    assert_eq!(code(OpCode::CREATE, node("/q/b", "12")), E::OK);
    assert_eq!(code(OpCode::CREATE, node("/q/c", "")), E::QUOTA_EXCEEDED);
    let set = |data: &'static str, version| {
        Request::SetData(request::set_data("/q/a", Some(data.into()), version))
    };
    assert_eq!(code(OpCode::SET_DATA, set("1234", 9)), E::QUOTA_EXCEEDED);
    assert_eq!(code(OpCode::SET_DATA, set("123", 9)), E::BAD_VERSION);
    assert_eq!(code(OpCode::SET_DATA, set("", 0)), E::OK);
    assert_eq!(code(OpCode::DELETE, delete("/q/b", -1)), E::OK);
    assert_eq!(usage(&harness), "count=2,bytes=5");
    // Deleting the limits node removes the quota.
    let delete_limits = delete("/zookeeper/quota/q/zookeeper_limits", -1);
    harness.ok(&mut client, OpCode::DELETE, &delete_limits);
    harness.ok(&mut client, OpCode::CREATE, &node("/q/d", "1234567890"));
    assert_eq!(usage(&harness), "count=2,bytes=5");
}

fn read_validation_order_matches_apache(mode: Mode) {
    let (mut harness, mut client) = setup(mode, config());
    let watch = |path: Option<&'static str>| {
        Request::PathWatch(PathWatchRequest {
            path: path.map_or_else(Ustring::null, Into::into),
            watch: false,
        })
    };
    let path = |path: Option<&'static str>| {
        Request::Path(PathRequest {
            path: path.map_or_else(Ustring::null, Into::into),
        })
    };
    let node_reads = [
        OpCode::GET_DATA,
        OpCode::GET_CHILDREN,
        OpCode::GET_CHILDREN2,
    ];
    let mut rows = vec![
        (OpCode::EXISTS, watch(None), E::MARSHALLING_ERROR),
        (OpCode::EXISTS, watch(Some("/n\0")), E::BAD_ARGUMENTS),
        (OpCode::EXISTS, watch(Some("/locked")), E::NO_AUTH),
        (OpCode::EXISTS, watch(Some("zzz")), E::NO_NODE),
        (OpCode::EXISTS, watch(Some("")), E::OK),
        (OpCode::GET_ACL, path(None), E::MARSHALLING_ERROR),
        (OpCode::GET_ACL, path(Some("/nope")), E::NO_NODE),
        (OpCode::GET_ACL, path(Some("/locked")), E::NO_AUTH),
        (OpCode::GET_ACL, path(Some("")), E::OK),
        (
            OpCode::GET_ALL_CHILDREN_NUMBER,
            path(Some("/nope")),
            E::NO_NODE,
        ),
        (
            OpCode::GET_ALL_CHILDREN_NUMBER,
            path(Some("/locked")),
            E::NO_AUTH,
        ),
        (OpCode::SYNC, path(None), E::OK),
        (OpCode::SYNC, path(Some("not a path")), E::OK),
        (OpCode::GET_EPHEMERALS, path(None), E::OK),
    ];
    for op in node_reads {
        rows.extend([
            (op, watch(None), E::MARSHALLING_ERROR),
            (op, watch(Some("/n\0")), E::NO_NODE),
            (op, watch(Some("/p/")), E::NO_NODE),
            (op, watch(Some("zzz")), E::NO_NODE),
            (op, watch(Some("/locked")), E::NO_AUTH),
            (op, watch(Some("")), E::OK),
        ]);
    }
    let zxid = harness.engine.tree().last_zxid();
    for (op, request, code) in &rows {
        let (_, header, _) = harness.call(&mut client, *op, request);
        assert_eq!(
            (header.err, header.zxid),
            (*code, zxid),
            "{op:?} {request:?}"
        );
    }
}

fn malformed_body_returns_marshalling_error_and_keeps_connection(mode: Mode) {
    let (mut harness, mut client) = setup(mode, config());
    let zxid = harness.engine.tree().last_zxid();
    for op in [
        OpCode::CREATE,
        OpCode::CREATE_TTL,
        OpCode::DELETE,
        OpCode::SET_DATA,
        OpCode::SET_ACL,
        OpCode::GET_DATA,
        OpCode::EXISTS,
        OpCode::GET_ACL,
        OpCode::SET_WATCHES2,
        OpCode::ADD_WATCH,
        OpCode::REMOVE_WATCHES,
        OpCode::MULTI_READ,
        OpCode::AUTH,
    ] {
        let (_, header, _) = harness.call(&mut client, op, &Raw(vec![0x7f, 0xff, 0xff, 0xff]));
        assert_eq!(header.err, E::MARSHALLING_ERROR, "{op:?}");
        let expected = if op == OpCode::AUTH { Zxid(0) } else { zxid };
        assert_eq!(
            header.zxid, expected,
            "{op:?}: only a malformed multi consumes a zxid"
        );
    }
    let (_, header, _) = harness.call(&mut client, OpCode::MULTI, &Raw(vec![1, 2]));
    // A member rejects it without forwarding it.
    assert_eq!(
        (header.err, header.zxid),
        (
            E::MARSHALLING_ERROR,
            Zxid(zxid.0 + i64::from(mode == Mode::Standalone))
        )
    );
    assert_eq!(harness.close_reason(&client), None);
}

fn internal_and_unknown_opcodes_close_connection(mode: Mode) {
    for op in [
        OpCode::CREATE_SESSION,
        OpCode::CHECK,
        OpCode::ERROR,
        OpCode::NOTIFICATION,
        OpCode(10),
        OpCode(999),
    ] {
        let mut harness = Harness::start(mode, config());
        let mut client = harness.connect();
        let (_, header, body) = harness.call(&mut client, op, &Raw(vec![0; 64]));
        assert_eq!(
            (header.err, header.zxid),
            (E::UNIMPLEMENTED, Zxid(-1)),
            "{op:?}"
        );
        assert!(body.is_empty());
        assert_eq!(
            harness.close_reason(&client),
            Some(CloseReason::UnknownOperation)
        );
    }
}

fn sequence_number_increases_with_each_child_created(mode: Mode) {
    let (mut harness, mut client) = setup(mode, config());
    let mut name_of = |path: &'static str, op, flags| {
        let (_, header, body) = harness.call(&mut client, op, &create(path, flags));
        assert_eq!(header.err, E::OK, "{path}");
        created_path(op, &body)
    };
    // `/p` already has one child, so the counter starts at 1.
    assert_eq!(name_of("/p/a", OpCode::CREATE, 2), "/p/a0000000001");
    assert_eq!(name_of("/p/", OpCode::CREATE2, 2), "/p/0000000002");
    assert_eq!(name_of("/p/.", OpCode::CREATE, 3), "/p/.0000000003");
    assert_eq!(
        name_of("/p/k", OpCode::CREATE_CONTAINER, 2),
        "/p/k0000000004"
    );
    assert_eq!(name_of("/p/plain", OpCode::CREATE, 4), "/p/plain");
    assert_eq!(name_of("/p/b-", OpCode::CREATE, 2), "/p/b-0000000006");
    let stat = {
        let tree = harness.engine.tree();
        tree.stat(tree.find("/p").unwrap())
    };
    assert_eq!((stat.cversion + stat.num_children) / 2, 7);
    // Neither a failed create nor a delete advances the counter.
    let code = harness.code(&mut client, OpCode::CREATE, &create("/p/c", 0));
    assert_eq!(code, E::NODE_EXISTS);
    harness.ok(&mut client, OpCode::DELETE, &delete("/p/plain", -1));
    let (_, _, body) = harness.call(&mut client, OpCode::CREATE, &create("/p/z", 2));
    assert_eq!(created_path(OpCode::CREATE, &body), "/p/z0000000007");
}

fn emptied_containers_and_expired_ttl_nodes_are_deleted(mode: Mode) {
    let mut harness = Harness::start_with(mode, |config| {
        config.container_check_interval = Duration::from_secs(3)
    });
    let mut client = harness.connect_with_timeout(10_000);
    for (op, request) in [
        (OpCode::CREATE_CONTAINER, create("/used", 4)),
        (OpCode::CREATE_CONTAINER, create("/new", 0)),
        (OpCode::CREATE, create("/plain", 4)),
        (OpCode::CREATE_TTL, create_ttl("/ttl", 5, 4000)),
        (OpCode::CREATE_TTL, create_ttl("/kept", 5, 4000)),
        (OpCode::CREATE, create("/kept/child", 0)),
        (OpCode::CREATE, create("/used/child", 0)),
        (OpCode::CREATE, create("/plain/child", 0)),
        (OpCode::DELETE, delete("/plain/child", -1)),
    ] {
        harness.ok(&mut client, op, &request);
    }
    let present = |harness: &Harness| {
        ["/used", "/new", "/plain", "/ttl", "/kept"]
            .map(|path| harness.engine.tree().find(path).is_some())
    };
    // The TTL is stored in the `ephemeralOwner` field, but clients must see 0 there.
    let tree = harness.engine.tree();
    let stat = tree.stat(tree.find("/ttl").unwrap());
    assert_eq!(stat.ephemeral_owner, SessionId(0));
    harness.advance(3100);
    assert_eq!(present(&harness), [true; 5]);
    harness.ok(&mut client, OpCode::DELETE, &delete("/used/child", -1));
    // setData restarts the TTL, and a TTL node with children never expires.
    harness.ok(&mut client, OpCode::SET_DATA, &set_data("/ttl", -1));
    harness.advance(3100);
    assert_eq!(present(&harness), [false, true, true, true, true]);
    harness.advance(3100);
    assert_eq!(present(&harness), [false, true, true, false, true]);
}

/// With a limit of two deletions per minute, containers are deleted 30 seconds apart. The limit
/// applies even if the second container is created after the first one has been deleted.
fn container_deletion_rate_limit_applies_across_sweeps(mode: Mode) {
    let mut harness = Harness::start_with(mode, |config| {
        config.container_check_interval = Duration::from_secs(1);
        config.container_max_per_minute = 2;
    });
    let mut client = harness.connect_with_timeout(60_000);
    let mut create_emptied_container = |harness: &mut Harness, path: &str| {
        let child = format!("{path}/child");
        for (op, request) in [
            (OpCode::CREATE_CONTAINER, create(path, 4)),
            (OpCode::CREATE, create(&child, 0)),
            (OpCode::DELETE, delete(&child, -1)),
        ] {
            harness.ok(&mut client, op, &request);
        }
    };
    let exists = |harness: &Harness, path| harness.engine.tree().find(path).is_some();
    create_emptied_container(&mut harness, "/one");
    harness.advance(1_100);
    assert!(!exists(&harness, "/one"));
    create_emptied_container(&mut harness, "/two");
    for _ in 0..28 {
        harness.advance(1_000);
        assert!(exists(&harness, "/two"));
    }
    harness.advance(3_000);
    assert!(!exists(&harness, "/two"));
}

/// Starts a server on which `/p` has `stat`.
fn harness_with_stat(mode: Mode, stat: StatPersisted) -> Harness {
    Harness::restart(mode, config(), || {
        let mut database = Database::for_restore(true);
        for (path, stat) in [("", StatPersisted::default()), ("/p", stat)] {
            let entry = NodeEntry {
                path: path.into(),
                acl_id: -1,
                stat,
                ..NodeEntry::default()
            };
            database.restore_node(&entry).unwrap();
        }
        database.on_snapshot_loaded(Zxid(1), None);
        database
    })
}

fn versions_skip_minus_one(mode: Mode) {
    let stat = StatPersisted {
        version: -3,
        aversion: -3,
        ..StatPersisted::default()
    };
    let mut harness = harness_with_stat(mode, stat);
    let mut client = harness.connect();
    for version in [-3, -2, 0, 1] {
        harness.ok(&mut client, OpCode::SET_DATA, &set_data("/p", version));
        let set_acl = request::set_acl("/p", open_acl(), version);
        harness.ok(&mut client, OpCode::SET_ACL, &set_acl);
    }
}

/// The sequence counter saturates at `i32::MAX`, so later creates reuse the same suffix, even if
/// they are pipelined (client-protocol, 7.2).
fn sequence_number_saturates(mode: Mode) {
    let harness_with_cversion = |cversion| {
        let stat = StatPersisted {
            cversion,
            ..StatPersisted::default()
        };
        harness_with_stat(mode, stat)
    };
    let sequential = create("/p/a-", 2);
    let mut harness = harness_with_cversion(i32::MAX - 1);
    let mut client = harness.connect();
    for expected in ["/p/a-2147483646", "/p/a-2147483647"] {
        let (_, header, body) = harness.call(&mut client, OpCode::CREATE, &sequential);
        assert_eq!(header.err, E::OK);
        assert_eq!(created_path(OpCode::CREATE, &body), expected);
    }
    let code = harness.code(&mut client, OpCode::CREATE, &sequential);
    assert_eq!(code, E::NODE_EXISTS);

    let mut harness = harness_with_cversion(i32::MAX);
    let mut client = harness.connect();
    for prefix in ["/p/a-", "/p/b-", "/p/c-"] {
        harness.send_create(&mut client, prefix, 2);
    }
    harness.commit();
    let tree = harness.engine.tree();
    let names: Vec<_> = tree.children(tree.find("/p").unwrap()).collect();
    assert_eq!(names, ["a-2147483647", "b-2147483647", "c-2147483647"]);
    assert_eq!(harness.engine.counters().digest_mismatches, 0);
}
