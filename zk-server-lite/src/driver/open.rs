//! Opens a data directory at a start: it is locked and read. If the files do not lead to the state that was read, a snapshot
//! of it is written before anything is logged.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use zk_proto::jute::{Encode, put_count};
use zk_proto::txn::SessionEntry;
use zk_proto::{SessionId, Zxid};

use super::snapshot_policy::LogSize;
use super::snapshotter::CHUNK_LIMIT;
use crate::Secret;
use crate::config::{ServerConfig, SnapshotCompression};
use crate::pipeline::Database;
use crate::storage::{
    Compression, DataDir, Disk, LogOptions, RecoverOptions, SnapshotWriter, StorageError, TxnLog,
    open_session_secret, recover,
};

/// The highest zxid that a server starts from. Above it, too few zxids would be left.
const MAX_STARTUP_ZXID: Zxid = Zxid(i64::MAX - (1 << 56));

/// A directory that was opened and read.
#[derive(Debug)]
pub(crate) struct OpenedDataDir {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: DataDir,
    pub(super) log: TxnLog,
    pub(crate) database: Database,
    pub(crate) secret: Secret,
    pub(crate) elapsed: Duration,
    /// How much of the log was read because the newest snapshot does not include it.
    pub(super) since_snapshot: LogSize,
    /// The unpacked length of that snapshot.
    pub(super) snapshot_bytes: u64,
}

/// Locks the directory, reads it, and makes it ready to be written.
pub(crate) fn open(
    config: &ServerConfig,
    data_dir: &Path,
    disk: Arc<dyn Disk>,
) -> Result<OpenedDataDir, StorageError> {
    let start = Instant::now();
    let dir = DataDir::open(&*disk, data_dir, config.data_log_dir.as_deref())?;
    let secret = open_session_secret(&*disk, dir.snap_dir())?;
    let mut database = Database::empty(config.extended_types);
    let options = RecoverOptions {
        trust_empty: config.trust_empty,
        ..RecoverOptions::default()
    };
    let recovered = recover(
        &*disk,
        dir.snap_dir(),
        dir.log_dir(),
        &options,
        &mut database,
    )?;
    if let Some(zxid) = database.digest_mismatch() {
        tracing::warn!(
            %zxid,
            "the tree is not the one that the server had which wrote this transaction; compare with a backup"
        );
    }
    let matches_disk = !database.finish_standalone_recovery();
    let last_zxid = database.tree.last_zxid();
    if last_zxid > recovered.last_zxid {
        tracing::warn!(
            %last_zxid,
            logged = %recovered.last_zxid,
            "the newest snapshot knows later transactions than the log, some of which are lost; history goes on after them"
        );
    }
    if last_zxid > MAX_STARTUP_ZXID {
        return Err(StorageError::ZxidExhausted {
            dir: dir.snap_dir().to_owned(),
            last: last_zxid,
        });
    }
    // What snapshot and log do not lead to is saved before anything is logged after it: the next start would miss it, or find
    // a gap. That Java refuses a log without a snapshot is the other reason.
    let mut since_snapshot = LogSize {
        transactions: recovered.replayed,
        bytes: recovered.replayed_bytes,
    };
    let mut snapshot_bytes = recovered.snapshot_bytes;
    if recovered.snapshot.is_none() || !matches_disk {
        since_snapshot = LogSize::default();
        let writer = SnapshotWriter::create(
            Arc::clone(&disk),
            dir.snap_dir(),
            last_zxid,
            compression(config),
        )?;
        snapshot_bytes = write_snapshot(writer, &database)?;
    }
    let options = log_options(config);
    let log = TxnLog::open(Arc::clone(&disk), dir.log_dir().to_owned(), options)?;
    let elapsed = start.elapsed();
    tracing::info!(
        %last_zxid,
        replayed = recovered.replayed,
        nodes = database.tree.node_count(),
        took_ms = elapsed.as_millis() as u64,
        "the data directory is read"
    );
    Ok(OpenedDataDir {
        disk,
        dir,
        log,
        database,
        secret,
        elapsed,
        since_snapshot,
        snapshot_bytes,
    })
}

pub(crate) fn log_options(config: &ServerConfig) -> LogOptions {
    LogOptions {
        preallocate: config.pre_alloc_kb.saturating_mul(1024),
        force_sync: config.force_sync,
        size_limit: config.txn_log_size_limit_kb.saturating_mul(1024),
    }
}

pub(crate) fn compression(config: &ServerConfig) -> Compression {
    match config.snapshot_compression {
        SnapshotCompression::None => Compression::None,
        SnapshotCompression::Gzip => Compression::Gzip,
        SnapshotCompression::Snappy => Compression::Snappy,
    }
}

/// Writes what a server starts from as a snapshot. Returns its unpacked length.
pub(crate) fn write_snapshot(
    mut writer: SnapshotWriter,
    database: &Database,
) -> Result<u64, StorageError> {
    let tree = &database.tree;
    let mut out = BytesMut::new();
    let sessions: Vec<_> = database
        .sessions
        .iter()
        .map(|(id, ms)| (*id, *ms))
        .collect();
    put_sessions(&sessions, &mut out);
    let mut cursor = tree.start_snapshot();
    let mut acls = BytesMut::new();
    while !tree.snapshot_acls(&mut cursor, CHUNK_LIMIT, &mut acls) {}
    put_count(&mut out, cursor.acl_count());
    out.unsplit(acls);
    while !tree.snapshot_nodes(&mut cursor, CHUNK_LIMIT, &mut out) {
        writer.write(&out)?;
        out.clear();
    }
    writer.write(&out)?;
    let bytes = writer.bytes_written();
    writer.finish(Some(tree.snapshot_digest()))?;
    Ok(bytes)
}

/// The table of sessions that a snapshot begins with.
pub(super) fn put_sessions(sessions: &[(SessionId, i32)], out: &mut BytesMut) {
    put_count(out, sessions.len());
    for (id, timeout) in sessions {
        let (id, timeout) = (*id, *timeout);
        SessionEntry { id, timeout }.encode(out);
    }
}
