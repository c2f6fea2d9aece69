//! Property test that applies arbitrary transaction logs to the data tree.
//!
//! As long as the transactions can be decoded, applying them must not panic or leave the tree
//! inconsistent. A transaction is logged before it is applied, so a panic would recur on every
//! restart.
//!
//! The generated logs contain transactions that a correct server would never write: invalid paths,
//! nodes without parents, deletes of non-empty nodes and of the `/zookeeper` nodes, extreme
//! numbers, and out-of-order zxids. Each log is applied, snapshotted, restored and applied again.
//! An engine then serves requests from the resulting tree, and its log is replayed as well.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use proptest::sample::select;
use zk_proto::session::*;
use zk_proto::txn::*;
use zk_proto::{Acl, ErrorCode, Id, OpCode, Perms, SessionId, Xid, Zxid};
use zk_server_lite::engine::{Database, EngineConfig};
use zk_server_lite::state::tree::DataTree;

use super::support::{Harness, config};
use super::tree_checks::{SnapshotWalk, audit, audit_usage, dump_tree};
use crate::request;

const PATHS: [&str; 24] = [
    "/a",
    "/a/b",
    "/a/b/c",
    "/a/b/c/d",
    "/b",
    "/b/a",
    "/zookeeper",
    "/zookeeper/config",
    "/zookeeper/quota",
    "/zookeeper/quota/a",
    "/zookeeper/quota/a/zookeeper_limits",
    "/zookeeper/quota/a/zookeeper_stats",
    "/zookeeper/quota/a/b",
    "/zookeeper/quota/a/b/zookeeper_limits",
    "/zookeeper/quota/a/b/zookeeper_stats",
    "/zookeeper/quota/zookeeper_stats",
    "",
    "/",
    "//",
    "//a",
    "/a/",
    "/a//b",
    "a",
    "a/b",
];
const DATA: [&str; 9] = [
    "",
    "x",
    "count=9223372036854775807,bytes=9223372036854775807",
    "count=-9223372036854775808,bytes=-9223372036854775808",
    "count=0,bytes=0",
    "count=1,bytes=10=;byteHardLimit=9223372036854775807;countHardLimit=9223372036854775807",
    "count=1,bytes=10=;byteHardLimit=0;countHardLimit=3",
    "count=99999999999999999999,bytes=",
    "=;,=;count",
];
const INTS: [i32; 7] = [0, 1, 2, -1, i32::MAX, i32::MAX - 1, i32::MIN];
/// Test values for the `ephemeralOwner` field: session ids, the special values for container and
/// TTL nodes, and boundary values.
const OWNERS: [i64; 8] = [
    0,
    1,
    2,
    -1,
    i64::MIN,
    i64::MAX,
    0xff << 56,
    (0xff << 56) | 5,
];
/// The zxids to use in generated transactions.
///
/// Values near `i64::MAX` are excluded. A server stops long before its zxid gets that high, and
/// recovery rejects such values.
const ZXIDS: [i64; 7] = [0, 1, -1, i64::MIN, 0xffff_ffff, 0x1_0000_0000, 1 << 61];

fn path() -> impl Strategy<Value = zk_proto::jute::Ustring<'static>> {
    prop_oneof![
        30 => select(&PATHS[..15]).prop_map(Into::into),
        8 => select(&PATHS[15..]).prop_map(Into::into),
        1 => Just(zk_proto::jute::Ustring::null()),
    ]
}

fn data() -> impl Strategy<Value = Option<Bytes>> {
    prop::option::weighted(
        0.9,
        select(&DATA[..]).prop_map(|text| Bytes::from_static(text.as_bytes())),
    )
}

fn acl() -> impl Strategy<Value = Option<Vec<Acl>>> {
    let deny_all = Acl {
        perms: Perms(0),
        id: Id::anyone(),
    };
    select(vec![
        None,
        Some(vec![]),
        Some(vec![Acl::open_unsafe()]),
        Some(vec![Acl::read_unsafe()]),
        Some(vec![Acl::open_unsafe(), Acl::read_unsafe()]),
        Some(vec![deny_all]),
    ])
}

/// Generates a transaction that can appear either on its own or inside a multi.
fn single_txn() -> impl Strategy<Value = Txn<'static>> {
    let int = || select(&INTS[..]);
    prop_oneof![
        6 => (path(), data(), acl(), any::<bool>(), prop::option::weighted(0.9, int())).prop_map(
            |(path, data, acl, ephemeral, parent_cversion)| {
                let create = CreateTxn { path, data, acl, ephemeral, parent_cversion };
                if ephemeral { Txn::Create2(create) } else { Txn::Create(create) }
            }
        ),
        1 => (path(), data(), acl(), int()).prop_map(|(path, data, acl, parent_cversion)| {
            Txn::CreateContainer(CreateContainerTxn { path, data, acl, parent_cversion })
        }),
        1 => (path(), data(), acl(), int(), select(&OWNERS[..])).prop_map(|(path, data, acl, parent_cversion, ttl)| {
            Txn::CreateTtl(CreateTtlTxn { path, data, acl, parent_cversion, ttl })
        }),
        2 => path().prop_map(|path| Txn::Delete(DeleteTxn { path })),
        1 => path().prop_map(|path| Txn::DeleteContainer(DeleteTxn { path })),
        3 => (path(), data(), int()).prop_map(|(path, data, version)| Txn::SetData(SetDataTxn { path, data, version })),
        1 => (path(), data(), int()).prop_map(|(path, data, version)| Txn::Reconfig(SetDataTxn { path, data, version })),
        1 => (path(), acl(), int()).prop_map(|(path, acl, version)| Txn::SetAcl(SetAclTxn { path, acl, version })),
        1 => (path(), int()).prop_map(|(path, version)| Txn::Check(CheckTxn { path, version })),
    ]
}

fn txn() -> impl Strategy<Value = Txn<'static>> {
    prop_oneof![
        12 => single_txn(),
        2 => prop::collection::vec(single_txn(), 0..6).prop_map(Txn::Multi),
        1 => select(&INTS[..]).prop_map(|err| Txn::Error(ErrorCode(err))),
        1 => prop::collection::vec(single_txn(), 0..3).prop_map(|mut txns| {
            txns.push(Txn::Error(ErrorCode::NO_NODE));
            Txn::Multi(txns)
        }),
        2 => select(&INTS[..]).prop_map(|timeout| Txn::CreateSession { timeout }),
        1 => prop::option::of(prop::collection::vec(path(), 0..4)).prop_map(|paths| Txn::CloseSession { paths }),
    ]
}

/// Generates a log of encoded transactions.
///
/// Transactions that cannot be decoded are left out, because the server would reject them at
/// startup.
fn log() -> impl Strategy<Value = Vec<Bytes>> {
    let zxid = prop_oneof![3 => 1..50_i64, 1 => select(&ZXIDS[..])];
    let entry =
        (txn(), zxid, select(&OWNERS[..]), any::<i64>()).prop_map(|(txn, zxid, session, time)| {
            let header = TxnHeader {
                client_id: SessionId(session),
                cxid: Xid(0),
                zxid: Zxid(zxid),
                time,
                op: txn.op(),
            };
            let mut payload = BytesMut::new();
            encode_txn(&header, &txn, None, &mut payload);
            payload.freeze()
        });
    prop::collection::vec(
        entry.prop_filter("decodes", |payload| decode_txn(payload).is_ok()),
        1..60,
    )
}

/// A randomly generated client action.
///
/// The fields are the action type, an index into [`PATHS`], an index into [`DATA`] and a numeric
/// argument.
type Action = (u8, usize, usize, i32);

fn actions() -> impl Strategy<Value = Vec<Action>> {
    prop::collection::vec(
        (0..16_u8, 0..PATHS.len(), 0..DATA.len(), select(&INTS[..])),
        0..40,
    )
}

fn replay(database: &mut Database, log: &[Bytes]) {
    for payload in log {
        let (header, txn, digest) = decode_txn(payload).unwrap();
        database.replay(&header, &txn, digest);
    }
}

fn take_snapshot(tree: &DataTree, sessions: &BTreeMap<SessionId, i32>) -> SnapshotWalk {
    let mut snapshot = SnapshotWalk::start(
        tree,
        sessions
            .iter()
            .map(|(id, timeout)| (*id, *timeout))
            .collect(),
    );
    snapshot.advance(tree, usize::MAX);
    snapshot
}

/// Returns a dump of the tree's nodes, for comparing the live tree with a recovered one.
///
/// Quota stats nodes are excluded, because the server recomputes them at startup and overwrites
/// anything that clients wrote to them.
fn comparable_nodes(tree: &DataTree) -> BTreeMap<String, String> {
    let mut nodes = dump_tree(tree);
    nodes.retain(|path, _| {
        !(path.starts_with("/zookeeper/quota/") && path.ends_with("/zookeeper_stats"))
    });
    nodes
}

fn request((kind, path, data, number): Action) -> (OpCode, Request<'static>) {
    let path = PATHS[path];
    let data = Some(Bytes::from_static(DATA[data].as_bytes()));
    let create = |flags| CreateRequest {
        path: path.into(),
        data: data.clone(),
        acl: Some(vec![if number < 0 {
            Acl::read_unsafe()
        } else {
            Acl::open_unsafe()
        }]),
        flags,
    };
    let set = |version| request::set_data(path, data.clone(), version);
    match kind {
        0..=3 => (OpCode::CREATE, Request::Create(create(kind.into()))),
        4 => (OpCode::CREATE_CONTAINER, Request::Create(create(4))),
        5 => (
            OpCode::CREATE_TTL,
            Request::CreateTtl(CreateTtlRequest {
                path: path.into(),
                data: data.clone(),
                acl: create(0).acl,
                flags: 5,
                ttl: number.into(),
            }),
        ),
        6 | 7 => (OpCode::DELETE, Request::Delete(request::delete(path, -1))),
        8 => (
            OpCode::SET_ACL,
            Request::SetAcl(request::set_acl(path, create(0).acl, -1)),
        ),
        9 | 10 => (
            OpCode::MULTI,
            Request::Multi(MultiRequest {
                ops: vec![MultiOp::SetData(set(-1)), MultiOp::Create(create(2))],
            }),
        ),
        11 => (OpCode::SET_DATA, Request::SetData(set(number))),
        _ => (OpCode::SET_DATA, Request::SetData(set(-1))),
    }
}

/// Starts an engine from `database` and runs `actions` on it, then checks that replaying the
/// engine's log produces the same tree.
///
/// Some writes are persisted only after later actions have been submitted.
fn serve(database: Database, actions: &[Action], extended_types: bool, enforce_quota: bool) {
    let config = EngineConfig {
        extended_types,
        enforce_quota,
        ..config()
    };
    let mut harness = Harness::with_database(config, database);
    audit(harness.engine.tree(), extended_types);
    audit_usage(harness.engine.tree());
    let snapshot = take_snapshot(harness.engine.tree(), &harness.engine.sessions().collect());
    let mut client = harness.connect();
    for action in actions {
        match action.0 {
            14 => harness.advance(action.3.unsigned_abs().min(20_000).into()),
            15 => {
                harness.send(&mut client, OpCode::CLOSE_SESSION, &Request::Empty);
                harness.commit();
                client = harness.connect();
            }
            _ => {
                let (op, request) = request(*action);
                harness.send(&mut client, op, &request);
            }
        }
        if action.3 != 0 {
            harness.commit();
        }
    }
    harness.commit();
    audit(harness.engine.tree(), extended_types);
    let replayed = snapshot.restore(extended_types, &harness.log);
    audit(&replayed.tree, extended_types);
    assert_eq!(
        comparable_nodes(&replayed.tree),
        comparable_nodes(harness.engine.tree())
    );
    assert_eq!(*replayed.sessions, harness.engine.sessions().collect());
}

/// Its session expires together with another one that owns a descendant.
#[test]
fn ephemeral_node_with_children_can_be_served() {
    let create = |path: &'static str| {
        Txn::Create(CreateTxn {
            path: path.into(),
            data: None,
            acl: Some(vec![Acl::open_unsafe()]),
            ephemeral: path == "/a",
            parent_cversion: None,
        })
    };
    let session = Txn::CreateSession { timeout: 0 };
    let mut database = Database::empty(true);
    for (zxid, txn) in (1..).zip([session, create("/a"), create("/a/b")]) {
        let header = TxnHeader {
            client_id: SessionId(1),
            cxid: Xid(0),
            zxid: Zxid(zxid),
            time: 0,
            op: txn.op(),
        };
        database.replay(&header, &txn, None);
    }
    let (create_ephemeral_grandchild, wait) = ((1, 2, 0, 0), (14, 0, 0, 20_000));
    let actions = [create_ephemeral_grandchild, wait, wait];
    serve(database, &actions, true, false);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: testkit::scaled(60, 1000), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_decodable_log_can_be_replayed_and_served(
        log in log(),
        actions in actions(),
        extended_types: bool,
        enforce_quota: bool,
    ) {
        let mut database = Database::empty(extended_types);
        replay(&mut database, &log);
        audit(&database.tree, extended_types);

        let mut loaded = take_snapshot(&database.tree, &database.sessions).restore(extended_types, &[]);
        prop_assert_eq!(dump_tree(&loaded.tree), dump_tree(&database.tree));
        prop_assert_eq!(&*loaded.sessions, &*database.sessions);
        audit(&loaded.tree, extended_types);
        replay(&mut loaded, &log);
        audit(&loaded.tree, extended_types);

        serve(database, &actions, extended_types, enforce_quota);
        serve(loaded, &actions, extended_types, enforce_quota);
    }
}
