//! Access to transaction logs and snapshots, for offline tools.
//!
//! [`DataFiles`] uses the server's own readers, so it accepts and rejects what a server does at
//! startup. It takes no locks and never modifies a file. All I/O is blocking.
//!
//! ```no_run
//! use zk_server_lite::inspect::{DataFiles, Record};
//!
//! let files = DataFiles::find(&["zk-data".into()])?;
//! let reports = files.scan(|path, record| {
//!     if let Record::Txn { header, .. } = record {
//!         println!("{}: {}", path.display(), header.zxid);
//!     }
//!     Ok(())
//! })?;
//! assert!(reports.iter().all(|report| report.damage.is_empty()));
//! # Ok::<_, Box<dyn std::error::Error>>(())
//! ```

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use zk_proto::txn::{FileHeader, NodeEntry, Txn, TxnDigest, TxnHeader, decode_txn};
use zk_proto::{Acl, SessionId, Zxid};

use crate::engine::Database;
pub use crate::storage::format::Loss;
use crate::storage::format::entry::is_successor;
use crate::storage::format::manifest::{MANIFEST_FILE, Manifest, TOKEN_FILE};
use crate::storage::format::{
    Compression, Corruption, Discard, LogEntry, LogReader, RealDisk, Recovery, Restore,
    RestoreError, SeenTxns, StorageError, VERSION_DIR, check_log_name, names, snapshot_read,
};
pub use crate::storage::store::Repair;

/// Reports what is given up if a server's files are accepted as they are.
///
/// With `apply`, this creates a file in `data_dir` that makes the next start accept them. The server
/// then moves any damaged part to a `displaced-*` directory. If it serves this history, it skips far
/// past the old zxids and lets no earlier session resume. It ignores the file if the history has
/// changed by then. `data_log_dir` is needed if the server has a separate one.
///
/// # Errors
///
/// Returns an error if a directory has no `version-2`, or a file cannot be read or created.
pub fn repair(
    data_dir: &Path,
    data_log_dir: Option<&Path>,
    apply: bool,
) -> Result<Repair, StorageError> {
    crate::storage::store::repair(&RealDisk, data_dir, data_log_dir, apply)
}

/// A record of a transaction log or a snapshot.
#[derive(Debug)]
pub enum Record<'a> {
    /// A transaction in a log.
    Txn {
        /// The byte offset of the log entry.
        offset: u64,
        /// The transaction's header.
        header: &'a TxnHeader,
        /// The transaction.
        txn: &'a Txn<'a>,
        /// The digest of the tree after the transaction, if it was logged.
        digest: Option<TxnDigest>,
    },
    /// A session in a snapshot, and its timeout in milliseconds.
    Session(SessionId, i32),
    /// An ACL in a snapshot, and the id by which nodes refer to it.
    Acl(i64, &'a [Acl]),
    /// A node in a snapshot. The root's path is empty.
    Node(&'a NodeEntry<'a>),
}

/// The result of reading one file.
#[derive(Debug)]
#[non_exhaustive]
pub struct FileReport {
    /// The file's path.
    pub path: PathBuf,
    /// The number of records that were read.
    pub records: u64,
    /// The zxids of the first and last valid transactions of a log.
    pub zxids: Option<(Zxid, Zxid)>,
    /// The problems found. An intact file has none.
    pub damage: Vec<Damage>,
}

/// A problem at a position in a file.
#[derive(Debug)]
#[non_exhaustive]
pub struct Damage {
    /// The kind of problem.
    pub kind: DamageKind,
    /// The byte offset. In a compressed snapshot, it refers to the uncompressed data.
    pub offset: u64,
    /// The zxid of the last valid transaction before the problem, possibly in an earlier log.
    pub last_good_zxid: Option<Zxid>,
    /// A description of the problem. It may quote node paths from the file.
    pub reason: String,
}

/// The kind of a [`Damage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DamageKind {
    /// A log ends with an incomplete write, which a server displaces at startup.
    TornTail,
    /// The file has damage that a crash cannot explain.
    Corrupt,
    /// Transactions are missing, and no snapshot covers them.
    ZxidGap,
    /// The tree does not match the digest that was stored with it.
    DigestMismatch,
    /// The file could not be read.
    Unreadable,
}

impl Damage {
    fn from_error(error: &StorageError, last_good_zxid: Option<Zxid>) -> Self {
        match error {
            StorageError::Corrupt {
                offset, corruption, ..
            } => Self::new(
                DamageKind::Corrupt,
                *offset,
                last_good_zxid,
                corruption.to_string(),
            ),
            _ => Self::new(DamageKind::Unreadable, 0, last_good_zxid, error.to_string()),
        }
    }

    fn new(kind: DamageKind, offset: u64, last_good_zxid: Option<Zxid>, reason: String) -> Self {
        Self {
            kind,
            offset,
            last_good_zxid,
            reason,
        }
    }
}

impl FileReport {
    fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            records: 0,
            zxids: None,
            damage: Vec::new(),
        }
    }
}

/// The result of [`DataFiles::replay`].
#[derive(Debug)]
#[non_exhaustive]
pub struct ReplayReport {
    /// The zxid that a server would start from.
    pub last_zxid: Zxid,
    /// The first digest mismatch, and the file that stores that digest.
    pub mismatch: Option<(PathBuf, Damage)>,
}

/// The snapshots and transaction logs of one server, each in ascending zxid order.
#[derive(Debug, Default)]
pub struct DataFiles {
    snapshots: Vec<(Zxid, Compression, PathBuf)>,
    logs: Vec<(Zxid, PathBuf)>,
    snap_dir: Option<PathBuf>,
    log_dir: Option<PathBuf>,
}

impl DataFiles {
    /// Collects the files at `paths`, each of which is a file, a `dataDir`, a `dataLogDir` or a
    /// `version-2` directory. A file without a standard name is recognized by its first bytes.
    ///
    /// # Errors
    ///
    /// Returns an error if a path cannot be read, or is neither a snapshot, a log nor a directory
    /// that contains any. Two directories must not both have snapshots, or both have logs.
    pub fn find(paths: &[PathBuf]) -> Result<Self, StorageError> {
        let mut files = Self::default();
        for path in paths {
            if path.is_dir() {
                files.add_dir(path)?;
            } else {
                files.add_file(path)?;
            }
        }
        files
            .snapshots
            .sort_by(|a, b| (a.0, &a.2).cmp(&(b.0, &b.2)));
        files.snapshots.dedup();
        files.logs.sort_by_key(|(zxid, _)| *zxid);
        files.logs.dedup();
        Ok(files)
    }

    fn add_dir(&mut self, path: &Path) -> Result<(), StorageError> {
        let nested = path.join(VERSION_DIR);
        let dir = if nested.is_dir() { &nested } else { path };
        let snapshots = names::list_snapshots(&RealDisk, dir)?;
        let logs = names::list_logs(&RealDisk, dir)?;
        // A directory that has lost all its data files must still be checked.
        let has_snapshots = !snapshots.is_empty() || dir.join(MANIFEST_FILE).exists();
        // A server that has not written since its snapshot may have an empty `dataLogDir`.
        let is_log_dir = !has_snapshots && self.snap_dir.is_some() && self.log_dir.is_none();
        let has_logs =
            !logs.is_empty() || dir.join(TOKEN_FILE).exists() || is_log_dir && dir == nested;
        if !has_snapshots && !has_logs {
            return Err(StorageError::WrongPath {
                path: dir.to_owned(),
                expected: "a directory with snapshot.* or log.* files",
            });
        }
        for (slot, is_used) in [
            (&mut self.snap_dir, has_snapshots),
            (&mut self.log_dir, has_logs),
        ] {
            // Mixing the files of two servers would look like corruption.
            if is_used && slot.get_or_insert_with(|| dir.to_owned()) != dir {
                return Err(StorageError::SeveralServers {
                    dir: dir.to_owned(),
                });
            }
        }
        self.snapshots.extend(snapshots);
        self.logs.extend(logs);
        Ok(())
    }

    fn add_file(&mut self, path: &Path) -> Result<(), StorageError> {
        let mut magic = Vec::new();
        File::open(path)
            .and_then(|file| file.take(8).read_to_end(&mut magic))
            .map_err(StorageError::io("read", path))?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let path = path.to_owned();
        if let Some(zxid) = names::parse_log(&name) {
            self.logs.push((zxid, path));
        } else if let Some((zxid, compression)) = names::parse_snapshot(&name) {
            self.snapshots.push((zxid, compression, path));
        } else if magic.starts_with(&FileHeader::LOG_MAGIC.to_be_bytes()) {
            self.logs.push((Zxid(0), path));
        } else if let Some(compression) = snapshot_read::detect_compression(&magic) {
            self.snapshots.push((Zxid(0), compression, path));
        } else {
            return Err(StorageError::WrongPath {
                path,
                expected: "a transaction log or a snapshot",
            });
        }
        Ok(())
    }

    /// Streams the records of all snapshots and then all logs to `visit`, checking checksums and
    /// the order of zxids. Returns one report per file.
    ///
    /// A snapshot's checksum is at its end, so `visit` may receive records of a corrupt snapshot.
    ///
    /// # Errors
    ///
    /// Returns the first error of `visit`. Problems with the files are in the reports.
    pub fn scan(
        &self,
        mut visit: impl FnMut(&Path, Record<'_>) -> io::Result<()>,
    ) -> io::Result<Vec<FileReport>> {
        let (mut reports, mut order) = (Vec::new(), LogOrder::default());
        if let (Some(snap_dir), Some(log_dir)) = (&self.snap_dir, &self.log_dir)
            // `replay` reports a damaged manifest.
            && let Ok(Some(manifest)) = Manifest::read(&RealDisk, snap_dir)
        {
            order.manifest = manifest;
            order.manifest.add_watermark(&RealDisk, log_dir);
        }
        for (zxid, compression, path) in &self.snapshots {
            let mut visitor = SnapshotVisitor {
                visit: |record: Record<'_>| visit(path, record),
                records: 0,
                result: Ok(()),
            };
            let read = snapshot_read::read(&RealDisk, path, *zxid, *compression, &mut visitor);
            visitor.result?;
            let mut report = FileReport::new(path);
            report.records = visitor.records;
            match read {
                Ok(_) => order.snapshot = Some(*zxid),
                Err(error) => report.damage.push(Damage::from_error(&error, None)),
            }
            reports.push(report);
        }
        for (index, (first, path)) in self.logs.iter().enumerate() {
            let next_name = self.logs.get(index + 1).map(|(name, _)| *name);
            let mut report = FileReport::new(path);
            let visit = |record: Record<'_>| visit(path, record);
            match scan_log(&mut report, *first, next_name, &mut order, visit) {
                Ok(visited) => visited?,
                Err(error) => report.damage.push(Damage::from_error(&error, order.last)),
            }
            reports.push(report);
        }
        Ok(reports)
    }

    /// Checks that the history is complete, as a starting server does. Returns `None` unless both
    /// snapshots and logs were found in directories.
    ///
    /// With `digests`, this also rebuilds the tree in memory and checks its digests. Without
    /// directories, it then loads just the newest snapshot.
    ///
    /// # Errors
    ///
    /// Returns the damage that a server would find at startup.
    pub fn replay(&self, digests: bool) -> Result<Option<ReplayReport>, StorageError> {
        let mut database = Database::for_restore(true);
        let restore: &mut dyn Restore = if digests { &mut database } else { &mut Discard };
        let newest = self.snapshots.last();
        let last_zxid = match (&self.snap_dir, &self.log_dir, newest) {
            (Some(snap_dir), Some(log_dir), _) => {
                let recovery = Recovery::scan(&RealDisk, snap_dir, log_dir, false, restore)?;
                recovery.check_resynced()?;
                recovery.complete()?.report.last_zxid
            }
            (.., Some((zxid, compression, path))) if digests => {
                snapshot_read::read(&RealDisk, path, *zxid, *compression, restore)?;
                // The name of a backup file has no zxid.
                match *zxid {
                    Zxid(0) => database.snapshot_end_zxid(),
                    zxid => zxid,
                }
            }
            _ => return Ok(None),
        };
        let mismatch = database.digest_mismatch().zip(newest);
        let mismatch = mismatch.map(|(at, (zxid, _, path))| self.locate_mismatch(at, *zxid, path));
        Ok(Some(ReplayReport {
            last_zxid,
            mismatch: mismatch.transpose()?,
        }))
    }

    fn locate_mismatch(
        &self,
        zxid: Zxid,
        snapshot_zxid: Zxid,
        snapshot: &Path,
    ) -> Result<(PathBuf, Damage), StorageError> {
        let reason = format!("the tree does not match the digest stored for zxid {zxid}");
        let mut damage = Damage::new(DamageKind::DigestMismatch, 0, None, reason);
        let mut previous = None;
        for (_, path) in self.logs.iter().filter(|_| zxid > snapshot_zxid) {
            let mut reader = LogReader::open(&RealDisk, path)?;
            while let Some(entry) = reader.next_entry()? {
                if entry.zxid == zxid {
                    (damage.offset, damage.last_good_zxid) = (entry.offset, previous);
                    return Ok((path.clone(), damage));
                }
                previous = Some(entry.zxid);
            }
        }
        Ok((snapshot.to_owned(), damage))
    }
}

/// Reads the log of `report`, which is named after `first`, including the entries after any damage.
/// `next_name` is the zxid in the next log's name. The inner error is the visitor's.
fn scan_log(
    report: &mut FileReport,
    first: Zxid,
    next_name: Option<Zxid>,
    order: &mut LogOrder,
    mut visit: impl FnMut(Record<'_>) -> io::Result<()>,
) -> Result<io::Result<()>, StorageError> {
    let (path, damage) = (&report.path, &mut report.damage);
    let mut reader = LogReader::open(&RealDisk, path)?;
    let mut is_misnamed = false;
    loop {
        let last = order.last;
        let Some(entry) = reader.next_entry()? else {
            let mut end = reader.end().expect("there are no more entries");
            (order.manifest).classify(
                &RealDisk,
                (first, path),
                last.unwrap_or_default(),
                &mut end,
            )?;
            if let Err(error) = end.check(path) {
                damage.push(Damage::from_error(&error, last));
            } else if end.data_end > end.offset && damage.is_empty() {
                let reason = "the log ends with an incomplete write".to_owned();
                damage.push(Damage::new(DamageKind::TornTail, end.offset, last, reason));
            }
            if reader.skip_damage() {
                continue;
            }
            return Ok(Ok(()));
        };
        let (offset, zxid) = (entry.offset, entry.zxid);
        let (header, txn, digest) = decode_txn(&entry.payload)
            .map_err(|error| StorageError::corrupt(path, offset, error))?;
        if let Err(corruption) = check_log_name(&entry, first, next_name) {
            let reason = corruption.to_string();
            damage.push(Damage::new(DamageKind::Corrupt, offset, last, reason));
            is_misnamed = true;
        }
        // A misnamed file must not make the later ones look out of order. Only a file's first
        // problem can be a gap of its own.
        if !is_misnamed
            && let Some((kind, reason)) = order.check(&entry)
            && damage.is_empty()
        {
            damage.push(Damage::new(kind, offset, last, reason));
        }
        report.zxids.get_or_insert((zxid, zxid)).1 = zxid;
        report.records += 1;
        let record = Record::Txn {
            offset,
            header: &header,
            txn: &txn,
            digest,
        };
        if let Err(error) = visit(record) {
            return Ok(Err(error));
        }
    }
}

/// What the files that were read so far say about the next log entry.
#[derive(Default)]
struct LogOrder {
    manifest: Manifest,
    /// The newest valid snapshot.
    snapshot: Option<Zxid>,
    last: Option<Zxid>,
    seen: SeenTxns,
}

impl LogOrder {
    /// Adds `entry`, and describes why it cannot follow the last one. A SNAP sync leaves a gap before
    /// its snapshot, so only the transactions after the snapshot are checked.
    fn check(&mut self, entry: &LogEntry) -> Option<(DamageKind, String)> {
        let (zxid, previous) = (entry.zxid, self.last.max(self.snapshot));
        self.last = self.last.max(Some(zxid));
        self.seen.on_read(entry);
        if Some(zxid) <= self.snapshot || Some(zxid) <= previous && self.seen.is_repeat(entry) {
            return None;
        }
        if Some(zxid) > previous {
            self.seen.push(entry);
        }
        let previous = previous.filter(|previous| !is_successor(*previous, zxid))?;
        Some(if zxid <= previous {
            (
                DamageKind::Corrupt,
                Corruption::ZxidOutOfOrder { previous }.to_string(),
            )
        } else {
            (
                DamageKind::ZxidGap,
                format!(
                    "transactions are missing between zxid {previous} and zxid {zxid}, and none of \
                     the given snapshots covers them"
                ),
            )
        })
    }
}

/// A [`Restore`] implementation that passes a snapshot's records on instead of storing them.
struct SnapshotVisitor<F> {
    visit: F,
    records: u64,
    result: io::Result<()>,
}

impl<F: FnMut(Record<'_>) -> io::Result<()>> SnapshotVisitor<F> {
    fn emit(&mut self, record: Record<'_>) {
        self.records += 1;
        if self.result.is_ok() {
            self.result = (self.visit)(record);
        }
    }
}

impl<F: FnMut(Record<'_>) -> io::Result<()>> Restore for SnapshotVisitor<F> {
    fn restore_session(&mut self, id: SessionId, timeout_ms: i32) {
        self.emit(Record::Session(id, timeout_ms));
    }

    fn restore_acl(&mut self, id: i64, acl: Vec<Acl>) {
        self.emit(Record::Acl(id, &acl));
    }

    fn restore_node(&mut self, entry: NodeEntry<'_>) -> Result<(), RestoreError> {
        self.emit(Record::Node(&entry));
        Ok(())
    }
}
