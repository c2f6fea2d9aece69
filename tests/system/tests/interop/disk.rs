//! On-disk compatibility between `zk-server` and Apache ZooKeeper 3.8.0.
//!
//! The servers open the same data directory in turn, and each must serve what the other wrote. The
//! tests compare every node's data, ACL and full `Stat` (including timestamps) through the client
//! protocol.
//!
//! A session that was open at shutdown is restored, which the tests verify by checking its
//! ephemeral node. However, a client cannot resume that session on the other server, because the
//! servers generate different session passwords.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use testkit::dump::{self, SUPER_DIGEST};
use testkit::options::Options;
use testkit::raw::{RawConnection, four_letter};
use testkit::wait::wait_until;
use tests::server::{Kind, TestServer};
use zk_proto::jute::{Encode, put_count};
use zk_proto::session::{
    AuthPacket, CreateRequest, CreateTtlRequest, DeleteRequest, MultiOp, MultiRequest, Request,
    SetAclRequest, SetDataRequest,
};
use zk_proto::txn::{CreateTxn, SetAclTxn, Txn, TxnHeader, encode_txn};
use zk_proto::{Acl, ErrorCode, Id, OpCode, Perms, SessionId, Xid, Zxid};
use zk_server_lite::engine::{Budget, Database};
use zk_server_lite::state::tree::DataTree;
use zk_server_lite::storage::format::{
    Compression, LogOptions, RealDisk, Recovery, SnapshotWriter, TxnLog,
};

fn options() -> Options {
    Options::default()
        .set("DigestAuthenticationProvider.superDigest", SUPER_DIGEST)
        // Keep sessions from expiring while the servers are swapped.
        .set("minSessionTimeout", 600_000)
}

fn call(conn: &mut RawConnection, op: OpCode, body: &impl Encode) -> ErrorCode {
    conn.call(op, body).unwrap().header.err
}

fn create(path: &str, data: &[u8], acl: Vec<Acl>, flags: i32) -> CreateRequest<'static> {
    CreateRequest {
        path: path.to_owned().into(),
        data: Some(Bytes::copy_from_slice(data)),
        acl: Some(acl),
        flags,
    }
}

fn log_in(conn: &mut RawConnection, user: &str) {
    let packet = AuthPacket {
        auth_type: 0,
        scheme: "digest".into(),
        auth: Bytes::from(format!("{user}:secret")).into(),
    };
    assert_eq!(call(conn, OpCode::AUTH, &packet), ErrorCode::OK);
}

/// Creates every kind of node under `/<name>`, using every kind of transaction. Returns the
/// connection, which is left open because its session owns the ephemeral nodes.
fn write_all_kinds(addr: SocketAddr, name: &str) -> RawConnection {
    let open = || vec![Acl::open_unsafe()];
    let path_of = |rest: &str| format!("/{name}{rest}");
    let node = |rest: &str, data: &[u8], flags| create(&path_of(rest), data, open(), flags);
    let ttl_node = |rest: &str| CreateTtlRequest {
        path: path_of(rest).into(),
        data: Some(Bytes::from_static(b"t")),
        acl: Some(open()),
        flags: 5,
        ttl: 86_400_000,
    };
    let set = |data: &[u8]| SetDataRequest {
        path: path_of("/plain").into(),
        data: Some(Bytes::copy_from_slice(data)),
        version: -1,
    };
    let delete = |rest: &str, version| DeleteRequest {
        path: path_of(rest).into(),
        version,
    };
    let (mut conn, _) = RawConnection::session(addr, 600_000).unwrap();
    log_in(&mut conn, "disk");
    let mut send = |op: OpCode, request: Request<'_>| {
        assert_eq!(call(&mut conn, op, &request), ErrorCode::OK, "{op:?}");
    };

    let with_acl = |rest: &str, acl| create(&path_of(rest), b"x", acl, 0);
    let owned = vec![Acl::creator_all(), Acl::read_unsafe()];
    let (perms, id) = (Perms::ALL, Id::new("ip", "10.0.0.0/8"));
    let mut null = node("/null", b"", 0);
    null.data = None;
    let non_ascii = node("/utf8-\u{e4}\u{4e2d}", b"\xff\x00\x01", 0);
    for (op, request) in [
        (OpCode::CREATE, node("", b"", 0)),
        (OpCode::CREATE, node("/plain", b"some data", 0)),
        (OpCode::CREATE2, non_ascii),
        (OpCode::CREATE, node("/seq-", b"1", 2)),
        (OpCode::CREATE, node("/seq-", b"2", 2)),
        (OpCode::CREATE, node("/ephemeral", b"mine", 1)),
        (OpCode::CREATE, node("/ephemeral-", b"mine too", 3)),
        (OpCode::CREATE_CONTAINER, node("/container", b"", 4)),
        (OpCode::CREATE, node("/container/child", b"", 0)),
        (OpCode::CREATE, with_acl("/owned", owned)),
        (
            OpCode::CREATE,
            with_acl("/by-address", vec![Acl { perms, id }]),
        ),
        (OpCode::CREATE, node("/gone", b"x", 0)),
        (OpCode::CREATE, null),
    ] {
        send(op, Request::Create(request));
    }
    send(OpCode::CREATE_TTL, Request::CreateTtl(ttl_node("/ttl")));
    for len in [0, 1000, 2000] {
        send(OpCode::SET_DATA, Request::SetData(set(&vec![b'd'; len])));
    }
    let set_acl = SetAclRequest {
        path: path_of("/owned").into(),
        acl: Some(vec![Acl::creator_all()]),
        version: 0,
    };
    send(OpCode::SET_ACL, Request::SetAcl(set_acl));
    send(OpCode::DELETE, Request::Delete(delete("/gone", -1)));
    // Cover every kind of create, because Apache 3.8.0 replays only some types in a multi.
    let succeeding = vec![
        MultiOp::Create(node("/in-multi", b"m", 0)),
        MultiOp::Create2(node("/in-multi/create2", b"m", 0)),
        MultiOp::CreateContainer(node("/in-multi/container", b"m", 4)),
        MultiOp::CreateTtl(ttl_node("/in-multi/ttl")),
        MultiOp::Create(node("/in-multi/below", b"m", 0)),
        MultiOp::SetData(set(b"from a multi")),
        MultiOp::Delete(delete("/in-multi/below", 0)),
    ];
    // A failed multi writes an error transaction to the log.
    let failing = vec![
        MultiOp::Create(node("/never", b"m", 0)),
        MultiOp::Delete(delete("/nowhere", 0)),
    ];
    for ops in [succeeding, failing] {
        send(OpCode::MULTI, Request::Multi(MultiRequest { ops }));
    }
    conn
}

/// Writes the largest transaction that our server accepts. This is also the largest transaction
/// that Apache ZooKeeper can read.
///
/// The transaction is a multi of several create operations. Their `auth` ACLs expand to a long
/// identity, and the last node is padded with as much data as fits.
fn write_largest_transaction(conn: &mut RawConnection) {
    log_in(conn, &"u".repeat(60_000));
    let multi = |padding: usize| {
        let (perms, id) = (Perms::ALL, Id::new("auth", ""));
        let expanding = create("/long-", b"", vec![Acl { perms, id }], 2);
        let mut ops = vec![MultiOp::Create(expanding); 34];
        let last = create("/long-", &vec![7; padding], vec![Acl::open_unsafe()], 2);
        ops.push(MultiOp::Create(last));
        MultiRequest { ops }
    };
    let mut padding = 100_000;
    loop {
        match call(conn, OpCode::MULTI, &multi(padding)) {
            ErrorCode::OK => break,
            code => assert_eq!(code, ErrorCode::MARSHALLING_ERROR),
        }
        padding -= 100;
    }
    assert!(
        padding < 100_000,
        "the first attempt must exceed the size limit"
    );
}

/// Replays a data directory and checks the tree against the digests recorded in its snapshots and
/// transactions.
fn verify_digests(directory: &Path) {
    let files = directory.join("data/version-2");
    let mut database = Database::for_restore(true);
    Recovery::scan(&RealDisk, &files, &files, false, &mut database)
        .and_then(Recovery::complete)
        .unwrap();
    assert_eq!(database.digest_mismatch(), None);
}

/// Starts a server on `directory` and checks that its tree matches `before`. Then writes more nodes
/// and returns the resulting tree.
fn take_over(
    kind: Kind,
    directory: &Path,
    options: &Options,
    before: &dump::Tree,
    name: &str,
) -> dump::Tree {
    verify_digests(directory);
    let target = TestServer::start_in(kind, options.clone(), directory).unwrap();
    let found = dump::tree(target.addr()).unwrap();
    let differences = dump::diff(before, &found);
    assert!(
        differences.is_empty(),
        "{kind:?} does not serve the previously written tree:\n{differences}"
    );
    let conn = write_all_kinds(target.addr(), name);
    let after = dump::tree(target.addr()).unwrap();
    assert!(after.contains_key(&format!("/{name}/ephemeral")));
    // Close the socket without closing the session.
    conn.close();
    after
}

fn alternate_servers(options: &Options) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let first = {
        let target = TestServer::start_in(Kind::Embedded, options.clone(), path).unwrap();
        let mut conn = write_all_kinds(target.addr(), "ours-1");
        write_largest_transaction(&mut conn);
        let tree = dump::tree(target.addr()).unwrap();
        conn.close();
        tree
    };
    assert_eq!(first["/ours-1/plain"].stat.version, 4);
    let second = take_over(Kind::Apache, path, options, &first, "theirs-1");
    let third = take_over(Kind::Embedded, path, options, &second, "ours-2");
    let fourth = take_over(Kind::Apache, path, options, &third, "theirs-2");
    let last = take_over(Kind::Embedded, path, options, &fourth, "ours-3");
    let sizes = [&first, &second, &third, &fourth, &last].map(|tree| tree.len());
    assert!(sizes.is_sorted_by(|before, after| before + 10 < *after));
}

#[test]
#[ignore = "needs Apache ZooKeeper"]
fn logs_are_portable_between_servers() {
    alternate_servers(&options());
}

#[test]
#[ignore = "needs Apache ZooKeeper"]
fn snapshots_and_logs_are_portable_between_servers() {
    alternate_servers(&options().set("snapCount", 8));
}

/// Apache ZooKeeper applies transactions while it writes a snapshot, so each snapshot captures the
/// tree at an arbitrary point, possibly in the middle of a transaction.
#[test]
#[ignore = "needs Apache ZooKeeper"]
fn every_fuzzy_apache_snapshot_replays_to_the_same_tree() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let options = options().set("snapCount", 8).set("forceSync", "no");
    let target = TestServer::start_in(Kind::Apache, options, path).unwrap();
    let addr = target.addr();
    std::thread::scope(|scope| {
        for writer in 0..4 {
            scope.spawn(move || {
                for round in 0..8 {
                    let mut conn = write_all_kinds(addr, &format!("{writer}-{round}"));
                    let closed = call(&mut conn, OpCode::CLOSE_SESSION, &Request::Empty);
                    assert_eq!(closed, ErrorCode::OK);
                }
            });
        }
    });
    drop(target);

    let logs = path.join("data/version-2");
    let mut snapshots = list_files(path, "snapshot.");
    // The server may have been killed while writing the newest snapshot.
    snapshots.pop();
    assert!(snapshots.len() > 1, "{snapshots:?}");
    let mut digests = BTreeSet::new();
    for (_, snapshot) in snapshots {
        let temp_dir = tempfile::tempdir().unwrap();
        let copy = temp_dir.path().join(snapshot.file_name().unwrap());
        std::fs::copy(&snapshot, copy).unwrap();
        let mut database = Database::for_restore(true);
        Recovery::scan(&RealDisk, temp_dir.path(), &logs, false, &mut database)
            .and_then(Recovery::complete)
            .unwrap();
        assert_eq!(database.digest_mismatch(), None, "{}", snapshot.display());
        digests.insert(database.tree.digest());
    }
    assert_eq!(digests.len(), 1);
}

/// Both servers must be able to replay the log of each ensemble member. The digests in the log must
/// match the ones that Apache ZooKeeper computes.
#[test]
#[ignore = "needs Apache ZooKeeper"]
fn ensemble_member_logs_have_digests_that_apache_accepts() {
    let directory = tempfile::tempdir().unwrap();
    let target = TestServer::start_in(Kind::Ensemble, options(), directory.path()).unwrap();
    write_all_kinds(target.addr(), "ours").close();
    let mut before = dump::Tree::new();
    for _ in 0..3 {
        // Each dump connects to a different member, which may lag slightly.
        wait_until("the member has applied all writes", || {
            before = dump::tree(target.addr()).unwrap();
            before.contains_key("/ours/in-multi")
        });
    }
    drop(target);
    for member in 1..=3 {
        let temp_dir = tempfile::tempdir().unwrap();
        let files = directory.path().join(format!("data/{member}"));
        std::fs::rename(files, temp_dir.path().join("data")).unwrap();
        verify_digests(temp_dir.path());
        let target = TestServer::start_in(Kind::Apache, options(), temp_dir.path()).unwrap();
        let mut after = dump::tree(target.addr()).unwrap();
        // A standalone server lists no members in its config node.
        for tree in [&mut before, &mut after] {
            tree.remove("/zookeeper/config");
        }
        let differences = dump::diff(&before, &after);
        assert!(differences.is_empty(), "{differences}");
        let metrics = four_letter(target.addr(), "mntr").unwrap();
        assert!(
            metrics.contains("zk_digest_mismatches_count\t0\n"),
            "{metrics}"
        );
    }
}

/// Deletes all logs and all snapshots except the newest, then changes the zxid in that snapshot's
/// file name to `zxid`.
///
/// Passing a zxid that is lower than the original simulates a fuzzy snapshot whose transaction log
/// was lost.
fn keep_only_snapshot_as(directory: &Path, zxid: i64) {
    let (newest_zxid, newest_path) = list_files(directory, "snapshot.").pop().unwrap();
    assert_ne!(newest_zxid, zxid);
    for prefix in ["snapshot.", "log."] {
        for (_, path) in list_files(directory, prefix) {
            if path != newest_path {
                std::fs::remove_file(path).unwrap();
            }
        }
    }
    let name = format!("snapshot.{zxid:x}");
    std::fs::rename(&newest_path, newest_path.with_file_name(name)).unwrap();
}

/// Returns the files whose names start with `prefix`, sorted by the zxid in the name.
fn list_files(directory: &Path, prefix: &str) -> Vec<(i64, PathBuf)> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory.join("data/version-2")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if let Some(zxid) = name.strip_prefix(prefix) {
            files.push((i64::from_str_radix(zxid, 16).unwrap(), path));
        }
    }
    files.sort_unstable();
    files
}

#[test]
#[ignore = "needs Apache ZooKeeper"]
fn fuzzy_snapshot_without_log_is_portable_between_servers() {
    for (first, second) in [
        (Kind::Embedded, Kind::Apache),
        (Kind::Apache, Kind::Embedded),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let snapshot_options = options().set("snapCount", 2);
        let target = TestServer::start_in(Kind::Embedded, snapshot_options, path).unwrap();
        let mut conn = write_all_kinds(target.addr(), "before");
        let last = dump::tree(target.addr()).unwrap()["/before"].stat.pzxid.0;
        wait_until("a snapshot contains all writes", || {
            let request = create("/numbered-", b"", vec![Acl::open_unsafe()], 2);
            assert_eq!(call(&mut conn, OpCode::CREATE, &request), ErrorCode::OK);
            list_files(path, "snapshot.").last().unwrap().0 >= last
        });
        conn.close();
        drop(target);
        keep_only_snapshot_as(path, 5);
        // With `forceSync=no`, the manifest does not know about the lost log either.
        std::fs::remove_file(path.join("data/version-2/txnLogState")).unwrap();
        let options = options();

        // Use the first server to modify nodes whose zxids are higher than the one in the
        // snapshot's file name. The second server must recover those writes.
        let target = TestServer::start_in(first, options.clone(), path).unwrap();
        let found = dump::tree(target.addr()).unwrap();
        let (mut conn, _) = RawConnection::session(target.addr(), 600_000).unwrap();
        let open = || vec![Acl::open_unsafe()];
        let after = Some(Bytes::from_static(b"after"));
        let mut changed = Vec::new();
        for (node, _) in found.range("/before".to_owned()..="/before/plain".to_owned()) {
            let set = SetDataRequest {
                path: node.as_str().into(),
                data: after.clone(),
                version: -1,
            };
            if call(&mut conn, OpCode::SET_DATA, &set) == ErrorCode::OK {
                changed.push(node.as_str());
            }
        }
        assert!(changed.len() > 3, "{changed:?}");
        let child = create("/before/after", b"x", open(), 0);
        assert_eq!(call(&mut conn, OpCode::CREATE, &child), ErrorCode::OK);
        conn.close();
        let tree = dump::tree(target.addr()).unwrap();
        for node in changed {
            assert_eq!(tree[node].data, after, "{first:?} {node}");
        }
        drop(target);
        let tree = take_over(second, path, &options, &tree, "second");
        take_over(first, path, &options, &tree, "third");
    }
}

/// A standalone server keeps incrementing the zxid when the lower 32 bits overflow. Both servers
/// must be able to read data that was written across that boundary.
#[test]
#[ignore = "needs Apache ZooKeeper"]
fn data_is_portable_between_servers_after_zxid_counter_overflows() {
    for (first, second) in [
        (Kind::Embedded, Kind::Apache),
        (Kind::Apache, Kind::Embedded),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        drop(TestServer::start_in(first, options(), path).unwrap());
        keep_only_snapshot_as(path, 0xffff_fff8);
        let target = TestServer::start_in(first, options(), path).unwrap();
        write_all_kinds(target.addr(), "first").close();
        let tree = dump::tree(target.addr()).unwrap();
        let zxids = ["/first/plain", "/first"].map(|node| tree[node].stat.pzxid);
        assert!(
            zxids[0] < Zxid(1 << 32) && zxids[1] > Zxid(1 << 32),
            "{zxids:?}"
        );
        drop(target);
        let tree = take_over(second, path, &options(), &tree, "second");
        take_over(first, path, &options(), &tree, "third");
    }
}

/// The server writes a snapshot's ACL table before it writes the nodes. If an ACL is set between
/// those steps, it is missing from the table. The affected node must not end up with an open ACL
/// when either server recovers from the snapshot.
#[test]
#[ignore = "needs Apache ZooKeeper"]
fn acls_set_during_snapshot_survive_recovery() {
    let digest_acl = |user: &'static str| {
        vec![Acl {
            perms: Perms::ALL,
            id: Id::new("digest", user),
        }]
    };
    let create_txn = |path: &'static str, acl, parent_cversion| {
        Txn::Create(CreateTxn {
            path: path.into(),
            data: None,
            acl: Some(acl),
            ephemeral: false,
            parent_cversion: Some(parent_cversion),
        })
    };
    let txns = [
        create_txn("/was-open", vec![Acl::open_unsafe()], 1),
        create_txn("/made-closed", digest_acl("a:b"), 2),
        Txn::SetAcl(SetAclTxn {
            path: "/was-open".into(),
            acl: Some(digest_acl("c:d")),
            version: 1,
        }),
    ];
    let directory = tempfile::tempdir().unwrap();
    let files = directory.path().join("data/version-2");
    std::fs::create_dir_all(&files).unwrap();
    let disk = || Arc::new(RealDisk);
    let mut log = TxnLog::open(disk(), files.clone(), LogOptions::default());
    let mut tree = DataTree::new(false);
    let mut out = BytesMut::new();
    let mut snapshot = None;
    for (txn, zxid) in txns.iter().zip(1..) {
        let header = TxnHeader {
            client_id: SessionId(1),
            cxid: Xid(1),
            zxid: Zxid(zxid),
            time: 0,
            op: txn.op(),
        };
        let mut payload = BytesMut::new();
        encode_txn(&header, txn, None, &mut payload);
        log.append([(header.zxid, &payload[..])]).unwrap();
        tree.apply(&header, txn, None, &mut Vec::new());
        if snapshot.is_none() {
            let mut cursor = tree.start_snapshot();
            let mut acls = BytesMut::new();
            while !tree.snapshot_acls(&mut cursor, Budget::DEFAULT_LIMIT, &mut acls) {}
            put_count(&mut out, 0);
            put_count(&mut out, cursor.acl_count());
            out.unsplit(acls);
            snapshot = Some(cursor);
        }
    }
    log.close().unwrap();
    let mut snapshot = snapshot.unwrap();
    while !tree.snapshot_nodes(&mut snapshot, Budget::DEFAULT_LIMIT, &mut out) {}
    let mut writer = SnapshotWriter::create(disk(), &files, Compression::None).unwrap();
    writer.write(&out).unwrap();
    writer
        .finish(snapshot.zxid, Some(tree.snapshot_digest()))
        .unwrap();

    for kind in [Kind::Apache, Kind::Embedded] {
        let target = TestServer::start_in(kind, options(), directory.path()).unwrap();
        let found = dump::tree(target.addr()).unwrap();
        for (path, user) in [("/made-closed", "a:b"), ("/was-open", "c:d")] {
            assert_eq!(found[path].acl, Some(digest_acl(user)), "{kind:?} {path}");
        }
    }
}
