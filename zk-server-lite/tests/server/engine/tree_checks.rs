//! Helpers that verify a data tree by restoring it from a snapshot, dumping its fields or
//! recomputing its counters.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use zk_proto::jute::{Decode, Reader};
use zk_proto::quota::StatsTrack;
use zk_proto::txn::{AclEntry, NodeEntry, SnapshotDigest, decode_txn};
use zk_proto::{EphemeralOwner, SessionId, StatPersisted, Zxid};
use zk_server_lite::engine::{Database, Work};
use zk_server_lite::state::tree::{DataTree, SnapshotCursor};

/// A snapshot in progress.
pub(crate) struct SnapshotWalk {
    sessions: Vec<(SessionId, i32)>,
    acls: BytesMut,
    has_acls: bool,
    nodes: BytesMut,
    pub(crate) cursor: SnapshotCursor,
    digest: Option<SnapshotDigest>,
}

impl SnapshotWalk {
    pub(crate) fn start(tree: &DataTree, sessions: Vec<(SessionId, i32)>) -> Self {
        Self {
            sessions,
            acls: BytesMut::new(),
            has_acls: false,
            nodes: BytesMut::new(),
            cursor: tree.start_snapshot(),
            digest: None,
        }
    }

    pub(crate) fn advance(&mut self, tree: &DataTree, steps: usize) {
        let limit = Work {
            items: steps as u64,
            bytes: u64::MAX,
        };
        if !self.has_acls {
            self.has_acls = tree.snapshot_acls(&mut self.cursor, limit, &mut self.acls);
        }
        if self.has_acls
            && self.digest.is_none()
            && tree.snapshot_nodes(&mut self.cursor, limit, &mut self.nodes)
        {
            self.digest = Some(tree.snapshot_digest());
        }
    }

    /// Loads the snapshot and replays the later transactions in `log`.
    pub(crate) fn restore(&self, extended_types: bool, log: &[zk_zab::Txn]) -> Database {
        let digest = self.digest.expect("the snapshot is complete");
        let mut database = Database::for_restore(extended_types);
        for (session, timeout) in &self.sessions {
            database.restore_session(*session, *timeout);
        }
        let acls = self.acls.clone().freeze();
        let mut reader = Reader::new(&acls, "snapshot");
        for _ in 0..self.cursor.acl_count() {
            let entry = AclEntry::decode(&mut reader).unwrap();
            database.restore_acl(entry.id, &entry.acl.unwrap());
        }
        assert_eq!(reader.remaining(), 0);
        let nodes = self.nodes.clone().freeze();
        let mut reader = Reader::new(&nodes, "snapshot");
        // The last five bytes are the end-of-tree marker.
        while reader.remaining() > 5 {
            let entry = NodeEntry::decode(&mut reader).unwrap();
            database.restore_node(&entry).unwrap();
        }
        let digest = (digest.zxid, digest.digest as u64);
        database.on_snapshot_loaded(self.cursor.zxid, Some(digest));
        replay(&mut database, self.cursor.zxid, log);
        assert_eq!(database.digest_mismatch(), None);
        database
    }
}

/// An in-progress snapshot that traverses the tree in the same way as Apache ZooKeeper.
///
/// When Apache ZooKeeper visits a node, it records the names of the children and looks them up by
/// path later. The snapshot may therefore contain nodes that were created after the snapshot
/// started.
pub(crate) struct JavaSnapshotWalk {
    pub(crate) zxid: Zxid,
    database: Database,
    todo: Vec<String>,
}

impl JavaSnapshotWalk {
    pub(crate) fn start(tree: &DataTree, sessions: Vec<(SessionId, i32)>) -> Self {
        let mut database = Database::for_restore(true);
        for (session, timeout) in sessions {
            database.restore_session(session, timeout);
        }
        for (id, acl) in tree.acls().iter_stored() {
            database.restore_acl(id, acl);
        }
        Self {
            zxid: tree.last_zxid(),
            database,
            todo: vec![String::new()],
        }
    }

    pub(crate) fn advance(&mut self, tree: &DataTree, nodes: usize) {
        for _ in 0..nodes {
            let Some(path) = self.todo.pop() else { return };
            let Some(id) = tree.find(&path) else { continue };
            let node = tree.node(id);
            let stat = &node.stat;
            let entry = NodeEntry {
                path: path.as_str().into(),
                data: node.data().map(Bytes::copy_from_slice),
                acl_id: node.acl().to_stored(),
                stat: StatPersisted {
                    czxid: Zxid(stat.czxid),
                    mzxid: Zxid(stat.mzxid),
                    ctime: stat.ctime,
                    mtime: stat.mtime,
                    version: stat.version,
                    cversion: stat.cversion,
                    aversion: stat.aversion,
                    ephemeral_owner: stat.owner,
                    pzxid: Zxid(stat.pzxid),
                },
            };
            self.database.restore_node(&entry).unwrap();
            let children = tree.children(id).map(|name| format!("{path}/{name}"));
            self.todo.extend(children);
        }
    }

    /// Loads the snapshot and replays the later transactions in `log`.
    pub(crate) fn restore(mut self, log: &[zk_zab::Txn]) -> Database {
        assert!(self.todo.is_empty());
        self.database.on_snapshot_loaded(self.zxid, None);
        replay(&mut self.database, self.zxid, log);
        self.database
    }
}

fn replay(database: &mut Database, after: Zxid, log: &[zk_zab::Txn]) {
    for append in log.iter().filter(|append| append.zxid > after) {
        let (header, txn, digest) = decode_txn(&append.bytes).unwrap();
        database.replay(&header, &txn, digest);
    }
}

/// Returns the data, stat and ACL of every node, keyed by path. Comparing dumps is stricter than
/// comparing digests.
pub(crate) fn dump_tree(tree: &DataTree) -> BTreeMap<String, String> {
    let mut dump = BTreeMap::new();
    let mut todo = vec![String::new()];
    while let Some(path) = todo.pop() {
        let id = tree.find(&path).unwrap();
        let node = tree.node(id);
        dump.insert(
            path.clone(),
            format!("{:?} {:?} {:?}", node.data(), node.stat, tree.acl(id)),
        );
        todo.extend(tree.children(id).map(|name| format!("{path}/{name}")));
    }
    dump
}

/// Recomputes every counter and index that the tree maintains incrementally, and asserts that the
/// stored values match.
pub(crate) fn audit(tree: &DataTree, extended_types: bool) {
    let (mut nodes, mut bytes, mut digest) = (0, 0, 0_u64);
    let mut ephemerals: BTreeMap<SessionId, BTreeSet<String>> = BTreeMap::new();
    let mut sweepable = BTreeSet::new();
    let mut descendants: BTreeMap<String, u32> = BTreeMap::new();
    let mut todo = vec![String::new()];
    while let Some(path) = todo.pop() {
        let id = tree
            .find(&path)
            .unwrap_or_else(|| panic!("{path:?} is listed as a child but does not exist"));
        let node = tree.node(id);
        assert_eq!(tree.path(id), path);
        let children: Vec<_> = tree
            .children(id)
            .map(|name| format!("{path}/{name}"))
            .collect();
        let distinct: BTreeSet<_> = children.iter().collect();
        assert_eq!(
            (node.child_count() as usize, distinct.len()),
            (children.len(), children.len()),
            "{path:?}"
        );
        nodes += 1;
        let data = node.data().unwrap_or_default();
        bytes += (path.len() + data.len()) as u64;
        if !path.starts_with("/zookeeper/") {
            digest = digest.wrapping_add(node_digest(&path, node).into());
        }
        match EphemeralOwner::from_stored(node.stat.owner, extended_types) {
            _ if path.is_empty() => {}
            EphemeralOwner::None => {}
            EphemeralOwner::Session(session) => {
                ephemerals.entry(session).or_default().insert(path.clone());
            }
            EphemeralOwner::Container | EphemeralOwner::Ttl(_) => {
                sweepable.insert(path.clone());
            }
        }
        let mut ancestor = path.as_str();
        while let Some((parent, _)) = ancestor.rsplit_once('/') {
            *descendants.entry(parent.to_owned()).or_default() += 1;
            ancestor = parent;
        }
        todo.extend(children);
    }
    assert_eq!(tree.node_count(), nodes);
    assert_eq!(tree.data_size(), bytes);
    assert_eq!(tree.digest(), digest);
    for (path, count) in descendants {
        assert_eq!(
            tree.descendants(tree.find(&path).unwrap()),
            count,
            "descendants of {path:?}"
        );
    }
    let tracked: BTreeMap<_, _> = tree
        .all_ephemerals()
        .map(|(session, paths)| (session, paths.iter().map(|path| path.to_string()).collect()))
        .collect();
    assert_eq!(tracked, ephemerals);
    let count: usize = ephemerals.values().map(BTreeSet::len).sum();
    assert_eq!(tree.ephemeral_count(), count);
    let mut swept = BTreeSet::new();
    let mut cursor = "";
    while let Some(path) = tree.next_sweepable(cursor) {
        swept.insert(path.to_owned());
        cursor = path;
    }
    assert_eq!(swept, sweepable);
}

/// Recomputes the usage of every subtree with a quota, and asserts that it matches the usage
/// recorded at startup.
pub(crate) fn audit_usage(tree: &DataTree) {
    for subject in tree.quotas().iter() {
        let stats = tree.find(&format!("/zookeeper/quota{subject}/zookeeper_stats"));
        let (Some(root), Some(stats)) = (tree.find(subject), stats) else {
            continue;
        };
        let (mut count, mut bytes) = (0, 0);
        let mut todo = vec![tree.path(root)];
        while let Some(path) = todo.pop() {
            let id = tree.find(&path).unwrap();
            count += 1;
            bytes += i64::from(tree.node(id).data_length());
            todo.extend(tree.children(id).map(|name| format!("{path}/{name}")));
        }
        let recorded = tree.node(stats).data().unwrap();
        assert_eq!(
            recorded,
            StatsTrack::format_usage(count, bytes).as_bytes(),
            "{subject}"
        );
    }
}

/// Computes the digest of a node, using version 2 of ZooKeeper's digest algorithm
/// (disk-formats, 4).
fn node_digest(path: &str, node: &zk_server_lite::state::tree::Node) -> u32 {
    let stat = &node.stat;
    let mut crc = crc32fast::Hasher::new();
    crc.update(path.as_bytes());
    crc.update(node.data().unwrap_or_default());
    for long in [stat.czxid, stat.mzxid, stat.pzxid, stat.ctime, stat.mtime] {
        crc.update(&long.to_be_bytes());
    }
    for int in [stat.version, stat.cversion, stat.aversion] {
        crc.update(&int.to_be_bytes());
    }
    crc.update(&stat.owner.to_be_bytes());
    crc.finalize()
}
