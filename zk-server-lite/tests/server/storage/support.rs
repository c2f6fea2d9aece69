//! A minimal database model for storage tests. It applies recovered transactions and recomputes
//! digests as Apache ZooKeeper does.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zk_proto::jute::Encode;
use zk_proto::txn::{
    NodeEntry, SessionEntry, SnapshotDigest, Txn, TxnDigest, TxnHeader, encode_txn,
};
use zk_proto::{Acl, OpCode, SessionId, StatPersisted, Xid, Zxid};
use zk_server_lite::storage::format::memory::MemoryDisk;
use zk_server_lite::storage::format::{
    Compression, Disk, DisplacedSet, LogOptions, Recovery, RecoveryReport, Restore, RestoreError,
    SnapshotWriter, StorageError, TxnLog,
};
use zk_server_lite::storage::store::{Job, Store};

pub(crate) const SNAP: &str = "/snap";
pub(crate) const LOG: &str = "/log";

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Node {
    pub(crate) data: Option<Bytes>,
    pub(crate) acl: i64,
    pub(crate) stat: StatPersisted,
}

/// A simplified in-memory database that holds the recovered state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Model {
    pub(crate) nodes: BTreeMap<String, Node>,
    pub(crate) sessions: BTreeMap<SessionId, i32>,
    pub(crate) acls: BTreeMap<i64, Vec<Acl>>,
    pub(crate) last_zxid: Zxid,
    pub(crate) pending_digest: Option<(Zxid, u64)>,
    /// The zxids of the replayed transactions, in order.
    pub(crate) zxids: Vec<Zxid>,
    /// The number of transaction and snapshot digests that matched the recomputed value.
    pub(crate) digests_checked: usize,
    pub(crate) digest_mismatches: Vec<Zxid>,
    pub(crate) resets: usize,
}

impl Model {
    /// Returns the sum of the digests of all nodes outside `/zookeeper/` (disk-formats, 4).
    pub(crate) fn digest(&self) -> u64 {
        self.nodes
            .iter()
            .filter(|(path, _)| !path.starts_with("/zookeeper/"))
            .fold(0, |sum, (path, node)| {
                let mut crc = crc32fast::Hasher::new();
                crc.update(path.as_bytes());
                crc.update(node.data.as_deref().unwrap_or_default());
                let stat = &node.stat;
                for long in [
                    stat.czxid.0,
                    stat.mzxid.0,
                    stat.pzxid.0,
                    stat.ctime,
                    stat.mtime,
                ] {
                    crc.update(&long.to_be_bytes());
                }
                for int in [stat.version, stat.cversion, stat.aversion] {
                    crc.update(&int.to_be_bytes());
                }
                crc.update(&stat.ephemeral_owner.to_be_bytes());
                sum + u64::from(crc.finalize())
            })
    }

    fn check_digest(&mut self, zxid: Zxid, digest: u64) {
        if self.digest() == digest {
            self.digests_checked += 1;
        } else {
            self.digest_mismatches.push(zxid);
        }
    }

    fn create(
        &mut self,
        header: &TxnHeader,
        path: &str,
        data: Option<Bytes>,
        owner: i64,
        cversion: Option<i32>,
    ) {
        let Some(parent) = parent(path).filter(|parent| self.nodes.contains_key(*parent)) else {
            return;
        };
        let parent = self.nodes.get_mut(parent).unwrap();
        let count = cversion.unwrap_or(parent.stat.cversion + 1);
        if count > parent.stat.cversion {
            parent.stat.cversion = count;
            parent.stat.pzxid = header.zxid;
        }
        self.nodes.entry(path.to_owned()).or_insert_with(|| Node {
            data,
            acl: 0,
            stat: StatPersisted {
                czxid: header.zxid,
                mzxid: header.zxid,
                pzxid: header.zxid,
                ctime: header.time,
                mtime: header.time,
                ephemeral_owner: owner,
                ..StatPersisted::default()
            },
        });
    }

    fn delete(&mut self, header: &TxnHeader, path: &str) {
        self.nodes.remove(path);
        if let Some(parent) = parent(path).and_then(|parent| self.nodes.get_mut(parent)) {
            parent.stat.pzxid = parent.stat.pzxid.max(header.zxid);
        }
    }

    fn apply(&mut self, header: &TxnHeader, txn: &Txn<'_>) {
        let session = header.client_id;
        match txn {
            Txn::CreateSession { timeout } => {
                self.sessions.insert(session, *timeout);
            }
            Txn::CloseSession { .. } => {
                self.sessions.remove(&session);
                let owned: Vec<_> = self
                    .nodes
                    .iter()
                    .filter(|(_, node)| node.stat.ephemeral_owner == session.0)
                    .map(|(path, _)| path.clone())
                    .collect();
                for path in owned {
                    self.delete(header, &path);
                }
            }
            Txn::Create(create) | Txn::Create2(create) => {
                let owner = if create.ephemeral { session.0 } else { 0 };
                self.create(
                    header,
                    create.path.or_empty(),
                    create.data.clone(),
                    owner,
                    create.parent_cversion,
                );
            }
            Txn::CreateContainer(create) => self.create(
                header,
                create.path.or_empty(),
                create.data.clone(),
                i64::MIN,
                Some(create.parent_cversion),
            ),
            Txn::CreateTtl(create) => self.create(
                header,
                create.path.or_empty(),
                create.data.clone(),
                (0xff_i64 << 56) | create.ttl,
                Some(create.parent_cversion),
            ),
            Txn::Delete(delete) | Txn::DeleteContainer(delete) => {
                self.delete(header, delete.path.or_empty());
            }
            Txn::SetData(set) | Txn::Reconfig(set) => {
                if let Some(node) = self.nodes.get_mut(set.path.or_empty()) {
                    node.data = set.data.clone();
                    node.stat.version = set.version;
                    node.stat.mzxid = header.zxid;
                    node.stat.mtime = header.time;
                }
            }
            Txn::SetAcl(set) => {
                if let Some(node) = self.nodes.get_mut(set.path.or_empty()) {
                    node.stat.aversion = set.version;
                }
            }
            Txn::Multi(txns) => {
                if !txns.iter().any(|txn| matches!(txn, Txn::Error(_))) {
                    for txn in txns {
                        self.apply(header, txn);
                    }
                }
            }
            Txn::Check(_) | Txn::Error(_) => {}
            other => panic!("unknown transaction {other:?}"),
        }
    }
}

fn parent(path: &str) -> Option<&str> {
    path.rfind('/').map(|slash| &path[..slash])
}

impl Restore for Model {
    fn reset(&mut self) {
        *self = Self {
            resets: self.resets + 1,
            ..Self::default()
        };
    }

    fn restore_session(&mut self, id: SessionId, timeout_ms: i32) {
        self.sessions.insert(id, timeout_ms);
    }

    fn restore_acl(&mut self, id: i64, acl: Vec<Acl>) {
        self.acls.insert(id, acl);
    }

    fn restore_node(&mut self, entry: NodeEntry<'_>) -> Result<(), RestoreError> {
        let path = entry.path.or_empty().to_owned();
        if parent(&path).is_some_and(|parent| !self.nodes.contains_key(parent)) {
            return Err(RestoreError::NoParent { path });
        }
        let node = Node {
            data: entry.data,
            acl: entry.acl_id,
            stat: entry.stat,
        };
        self.nodes.insert(path, node);
        Ok(())
    }

    fn on_snapshot_loaded(&mut self, zxid: Zxid, digest: Option<(Zxid, u64)>) {
        self.last_zxid = zxid;
        match digest {
            Some((digest_zxid, digest)) if digest_zxid == zxid => self.check_digest(zxid, digest),
            later => self.pending_digest = later,
        }
        if self.nodes.is_empty() {
            self.nodes = initial_model().nodes;
        }
    }

    fn replay_txn(&mut self, header: &TxnHeader, txn: &Txn<'_>, digest: Option<TxnDigest>) {
        self.apply(header, txn);
        self.last_zxid = header.zxid;
        self.zxids.push(header.zxid);
        if let Some(digest) = digest {
            self.check_digest(header.zxid, digest.tree_digest.cast_unsigned());
        }
        if let Some((digest_zxid, digest)) = self.pending_digest
            && digest_zxid == header.zxid
        {
            self.check_digest(digest_zxid, digest);
        }
    }
}

/// Returns a model that contains only ZooKeeper's built-in nodes.
pub(crate) fn initial_model() -> Model {
    let mut model = Model::default();
    for (path, acl, aversion) in [
        ("", -1, 0),
        ("/zookeeper", -1, 0),
        ("/zookeeper/config", 1, -1),
        ("/zookeeper/quota", -1, 0),
    ] {
        let stat = StatPersisted {
            aversion,
            ..StatPersisted::default()
        };
        let node = Node {
            data: Some(Bytes::new()),
            acl,
            stat,
        };
        model.nodes.insert(path.to_owned(), node);
    }
    model.acls.insert(1, vec![Acl::read_unsafe()]);
    model
}

/// Writes the model to a snapshot in [`SNAP`], with the tree digest if `digest` is true.
pub(crate) fn write_snapshot(
    disk: &MemoryDisk,
    zxid: i64,
    compression: Compression,
    model: &Model,
    digest: bool,
) -> Result<PathBuf, StorageError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    write_snapshot_to(
        disk,
        Path::new(SNAP),
        Zxid(zxid),
        compression,
        model,
        digest,
    )
}

/// Like `write_snapshot`, but for any `Disk`.
pub(crate) fn write_snapshot_to(
    disk: Arc<dyn Disk>,
    dir: &Path,
    zxid: Zxid,
    compression: Compression,
    model: &Model,
    digest: bool,
) -> Result<PathBuf, StorageError> {
    let mut writer = SnapshotWriter::create(disk, dir, compression)?;
    let mut tables = BytesMut::new();
    zk_proto::jute::put_count(&mut tables, model.sessions.len());
    for (&id, &timeout) in &model.sessions {
        SessionEntry { id, timeout }.encode(&mut tables);
    }
    zk_proto::jute::put_count(&mut tables, model.acls.len());
    for (&id, acl) in &model.acls {
        let acl = Some(acl.clone());
        zk_proto::txn::AclEntry { id, acl }.encode(&mut tables);
    }
    writer.write(&tables)?;
    let mut out = BytesMut::new();
    for (path, node) in &model.nodes {
        NodeEntry {
            path: path.as_str().into(),
            data: node.data.clone(),
            acl_id: node.acl,
            stat: node.stat,
        }
        .encode(&mut out);
    }
    zk_proto::jute::put_ustring(&mut out, Some("/"));
    writer.write(&out)?;
    writer.finish(
        zxid,
        digest.then(|| SnapshotDigest {
            zxid,
            version: 2,
            digest: model.digest().cast_signed(),
        }),
    )
}

/// Returns an encoded transaction that creates a child of the root.
pub(crate) fn create(zxid: i64, path: &str, data: &[u8]) -> Bytes {
    let txn = zk_proto::txn::CreateTxn {
        path: path.into(),
        data: Some(Bytes::copy_from_slice(data)),
        acl: Some(vec![Acl::open_unsafe()]),
        ephemeral: false,
        parent_cversion: Some(i32::try_from(zxid & 0xffff).unwrap()),
    };
    let header = TxnHeader {
        client_id: SessionId(7),
        cxid: Xid(1),
        zxid: Zxid(zxid),
        time: 1_700_000_000_000 + zxid,
        op: OpCode::CREATE,
    };
    let mut out = BytesMut::new();
    encode_txn(&header, &Txn::Create(txn), None, &mut out);
    out.freeze()
}

/// Returns a disk on which [`SNAP`] and [`LOG`] are empty directories.
pub(crate) fn empty_disk() -> MemoryDisk {
    let disk = MemoryDisk::new();
    disk.create_dir(Path::new(SNAP)).unwrap();
    disk.create_dir(Path::new(LOG)).unwrap();
    disk
}

/// Returns a disk that has only the initial snapshot.
pub(crate) fn initialized_disk() -> MemoryDisk {
    let disk = empty_disk();
    write_snapshot(&disk, 0, Compression::None, &initial_model(), true).unwrap();
    disk
}

pub(crate) fn open_log(disk: &MemoryDisk, preallocate: u64) -> TxnLog {
    let options = LogOptions {
        preallocate,
        ..LogOptions::default()
    };
    TxnLog::open(Arc::new(disk.clone()), LOG.into(), options)
}

/// Loads a sample from `tests/data` onto a new in-memory disk, with its snapshots in `/snap` and
/// its logs in `/log`.
pub(crate) fn load_sample(snap: &str, log: &str) -> MemoryDisk {
    let disk = empty_disk();
    for (folder, to, prefix) in [(snap, "/snap", "log."), (log, "/log", "snapshot.")] {
        let from = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("tests/data")
            .join(folder);
        for entry in std::fs::read_dir(from).unwrap() {
            let entry = entry.unwrap();
            let name = entry.file_name().into_string().unwrap();
            if !name.starts_with(prefix) {
                disk.put(
                    &Path::new(to).join(name),
                    &std::fs::read(entry.path()).unwrap(),
                );
            }
        }
    }
    disk
}

/// Truncates the log in [`LOG`] after `zxid`.
pub(crate) fn truncate(disk: &MemoryDisk, zxid: Zxid) -> Result<(), StorageError> {
    DisplacedSet::new(disk, [SNAP, LOG].map(Path::new))?.truncate_log(Path::new(LOG), zxid, zxid)
}

/// Recovers `/snap` and `/log` into a fresh model.
pub(crate) fn recover_model(disk: &MemoryDisk) -> Result<(RecoveryReport, Model), StorageError> {
    recover_with(disk, false)
}

/// Like `recover_model`, but with `snapshot.trust.empty`.
pub(crate) fn recover_with(
    disk: &MemoryDisk,
    trust_empty: bool,
) -> Result<(RecoveryReport, Model), StorageError> {
    let mut model = Model::default();
    let recovery = Recovery::scan(
        disk,
        Path::new(SNAP),
        Path::new(LOG),
        trust_empty,
        &mut model,
    )?;
    let recovery = recovery.complete()?;
    recovery.clean_up()?;
    let recovered = recovery.report;
    assert_eq!(recovered.last_zxid, model.last_zxid);
    Ok((recovered, model))
}

/// Stages `snapshot` for the next [`Write::InstallSnapshot`](zk_zab::Write::InstallSnapshot).
pub(crate) fn stage(store: &mut Store, snapshot: &[u8]) -> Result<(), StorageError> {
    let mut writer = store.stage_snapshot()?;
    writer.write(snapshot)?;
    let job = Job::StageSnapshot(Box::new(writer));
    store.run_next(&mut [job].into()).map(drop)
}
