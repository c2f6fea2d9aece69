//! The files of a member: what the ensemble's protocol wants to have written, in the order in which it must be durable.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use zk_proto::Zxid;
use zk_zab::{RecoveredState, Txn, Write};

use crate::driver::disk::error_chain;
use crate::driver::open::write_snapshot;
use crate::driver::snapshot_policy::LogSize;
use crate::pipeline::Database;
use crate::storage::{
    Compression, DataDir, Disk, EpochFiles, HistoryOrigin, LogChunkReader, LogEntry, LogOptions,
    MIN_RETAIN_COUNT, RecoverOptions, RecoveryReport, SnapshotWriter, StorageError, TxnLog,
    classify_empty_dir, file_len, log_bytes_after, names, purge, read_log_tail, recover, truncate,
};
use crate::summary::Summary;

/// Transactions that a member keeps in memory for others.
const COMMITTED_LOG_TXNS: usize = 500;

/// An empty file beside the snapshots: the log may have less than this member has acknowledged.
const LOST_LOG_MARKER_FILE: &str = "blank";
/// The name of a file that is there if an operator has said that nothing is missing: until there is a leader, each start asks for that again.
const NEW_ENSEMBLE_MARKER_FILE: &str = "new";

/// Bytes of the log that a learner is sent at a time.
const MAX_LOG_CHUNK_BYTES: usize = 1 << 20;

/// So many bytes of the log are sent to a learner in any case: an image replaces all that it has, and ends the connections of its clients.
const ALWAYS_DIFF_BYTES: u64 = 8 << 20;

/// Where the files of a member are, and how they are read and written. The names in quotes are those of `zoo.cfg`.
#[derive(Debug, Clone, Default)]
pub struct MemberStoreOptions {
    /// `dataDir`: snapshots and epochs.
    pub data_dir: PathBuf,
    /// `dataLogDir`: the log. `None`: where the snapshots are.
    pub data_log_dir: Option<PathBuf>,
    /// How the log is written.
    pub log: LogOptions,
    /// Whether there are containers and nodes with a time to live.
    pub extended_types: bool,
    /// `snapshot.trust.empty`: whether a log without any snapshot is taken for whole.
    pub trust_empty: bool,
}

/// The directory of a member, opened. Its calls block.
#[derive(Debug)]
pub struct MemberStore {
    disk: Arc<dyn Disk>,
    dir: DataDir,
    options: MemberStoreOptions,
    /// How much of the log was read at the start because the newest snapshot does not include it.
    since_snapshot: LogSize,
    /// The unpacked length of that snapshot.
    snapshot_bytes: u64,
    epochs: EpochFiles,
    /// `None` only while it is cut or read.
    log: Option<TxnLog>,
    /// The image that was read last from a leader.
    staged_snapshot: Vec<Bytes>,
    pending_appends: Vec<Txn>,
    /// The log is whole from this transaction on.
    log_start: Zxid,
    chunk_reader: LogChunkReader,
    fsync_times: Arc<Summary>,
}

impl MemberStore {
    /// Opens and reads a member's directory: the state of its replica, and what its part in the ensemble begins with.
    ///
    /// # Errors
    /// When another server uses the directory, or it cannot be read or written, or is damaged.
    pub fn open(
        disk: Arc<dyn Disk>,
        options: MemberStoreOptions,
    ) -> Result<(Self, Database, RecoveredState), StorageError> {
        let dir = DataDir::open(&*disk, &options.data_dir, options.data_log_dir.as_deref())?;
        let (database, state, recovered) = recover_state(&*disk, &dir, &options)?;
        let mut snapshot_bytes = recovered.snapshot_bytes;
        if recovered.snapshot.is_none() {
            // Apache ZooKeeper refuses a log without one, and so does the next start. It is that of the beginning, also if a log was trusted: then the
            // log can still be cut anywhere.
            let (disk, compression) = (Arc::clone(&disk), Compression::None);
            let writer = SnapshotWriter::create(disk, dir.snap_dir(), Zxid(0), compression)?;
            snapshot_bytes = write_snapshot(writer, &Database::empty(options.extended_types))?;
        }
        let last_zxid = database.tree.last_zxid();
        let epochs = EpochFiles::open(Arc::clone(&disk), dir.snap_dir(), last_zxid)?;
        let log = TxnLog::open(Arc::clone(&disk), dir.log_dir().to_owned(), options.log)?;
        let is_empty = last_zxid == Zxid(0) && epochs.current() == 0;
        let is_new = is_empty && is_new_ensemble(&*disk, &dir, recovered.history)?;
        let state = RecoveredState {
            accepted_epoch: epochs.accepted(),
            current_epoch: epochs.current(),
            // Who has followed no leader knows nothing, also if it has been started before. Who has only begun to has a part.
            may_have_lost_log: is_empty && !is_new
                || has_file(&*disk, dir.snap_dir(), LOST_LOG_MARKER_FILE)?,
            ..state
        };
        let store = Self {
            disk,
            dir,
            options,
            since_snapshot: LogSize {
                transactions: recovered.replayed,
                bytes: recovered.replayed_bytes,
            },
            snapshot_bytes,
            epochs,
            log: Some(log),
            staged_snapshot: Vec::new(),
            pending_appends: Vec::new(),
            log_start: state.log_start,
            chunk_reader: LogChunkReader::default(),
            fsync_times: Arc::default(),
        };
        Ok((store, database, state))
    }

    /// Writes all of it, in order. When this returns, it is durable.
    ///
    /// # Errors
    /// When some of it may not be. Nothing more may be written, and nothing of it acknowledged.
    pub fn write(&mut self, writes: impl IntoIterator<Item = Write>) -> Result<(), StorageError> {
        for write in writes {
            if let Write::Append(txn) = write {
                self.pending_appends.push(txn);
                continue;
            }
            self.sync_appends()?;
            match write {
                Write::Append(_) => {}
                Write::AcceptedEpoch(epoch) => self.epochs.set_accepted(epoch)?,
                Write::CurrentEpoch(epoch) => self.epochs.set_current(epoch)?,
                Write::Truncate(last_zxid) => self.truncate(last_zxid)?,
                Write::InstallSnapshot(last_zxid) => self.install_snapshot(last_zxid)?,
                Write::MayHaveLostLog(true) => {
                    create_marker_file(&*self.disk, self.dir.snap_dir(), LOST_LOG_MARKER_FILE)?
                }
                Write::MayHaveLostLog(false) => {
                    self.remove_files(self.dir.snap_dir(), |name| name == LOST_LOG_MARKER_FILE)?
                }
            }
        }
        self.sync_appends()
    }

    /// What comes behind this transaction in the log, or a part of it, and the one before that. `None` if the log is not known to be whole
    /// there, or if an image may take its place and is shorter than all that comes behind. Also if it cannot be read, which is logged: an old file may
    /// be purged at any time, and this member does not need it.
    pub fn read_log(&mut self, last_zxid: Zxid, allow_snapshot: bool) -> Option<(Zxid, Vec<Txn>)> {
        self.try_read_log(last_zxid, allow_snapshot)
            .unwrap_or_else(|error| {
                let error = error_chain(&error);
                tracing::error!(
                    error,
                    "cannot read the log for another member, which is sent the whole tree instead"
                );
                None
            })
    }

    fn try_read_log(
        &mut self,
        last_zxid: Zxid,
        allow_snapshot: bool,
    ) -> Result<Option<(Zxid, Vec<Txn>)>, StorageError> {
        if last_zxid < self.log_start || allow_snapshot && self.is_snapshot_smaller(last_zxid)? {
            return Ok(None);
        }
        let (disk, log_dir) = (&*self.disk, self.dir.log_dir());
        let chunk = self
            .chunk_reader
            .next_chunk(disk, log_dir, last_zxid, MAX_LOG_CHUNK_BYTES)?;
        let chunk = chunk.filter(|(_, entries)| !entries.is_empty());
        Ok(chunk.map(|(floor, entries)| (floor, entries.into_iter().map(entry_to_txn).collect())))
    }

    fn is_snapshot_smaller(&self, last_zxid: Zxid) -> Result<bool, StorageError> {
        let diff_bytes = log_bytes_after(&*self.disk, self.dir.log_dir(), last_zxid)?;
        if diff_bytes <= ALWAYS_DIFF_BYTES {
            return Ok(false);
        }
        // The tree was as long when the last snapshot was taken.
        let dir = self.dir.snap_dir();
        let listed = self.disk.list(dir).map_err(StorageError::io("list", dir))?;
        let zxid = |name: &String| names::parse_snapshot(name).map(|(zxid, _)| zxid);
        let newest = listed.iter().max_by_key(|name| zxid(name));
        let Some(newest) = newest.filter(|name| zxid(name).is_some()) else {
            return Ok(false);
        };
        Ok(file_len(&*self.disk, &dir.join(newest))? < diff_bytes)
    }

    /// Keeps the image that came from a leader, for [`Write::InstallSnapshot`].
    pub fn stage_snapshot(&mut self, chunks: Vec<Bytes>) {
        self.staged_snapshot = chunks;
    }

    /// Reads the state again, after it was cut.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn rebuild(&mut self) -> Result<Database, StorageError> {
        // Reading removes what looks unfinished, and so does the file that an open log has prepared.
        self.close_log()?;
        let (database, ..) = recover_state(&*self.disk, &self.dir, &self.options)?;
        self.open_log()?;
        Ok(database)
    }

    /// Adds the duration of every later fsync of the log to `summary`.
    pub(crate) fn record_fsyncs(&mut self, summary: Arc<Summary>) {
        if let Some(log) = &mut self.log {
            log.record_fsyncs(Arc::clone(&summary));
        }
        self.fsync_times = summary;
    }

    /// The log, for whoever counts what is in it.
    pub(crate) fn log(&mut self) -> Option<&mut TxnLog> {
        self.log.as_mut()
    }

    /// How much of the log was read at the start because the newest snapshot does not include it.
    pub(crate) fn since_snapshot(&self) -> LogSize {
        self.since_snapshot
    }

    /// The unpacked length of that snapshot.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes
    }

    /// Where the snapshots are.
    pub(crate) fn snap_dir(&self) -> &Path {
        self.dir.snap_dir()
    }

    /// Where the logs are.
    pub(crate) fn log_dir(&self) -> &Path {
        self.dir.log_dir()
    }

    /// Removes old snapshots, and logs that nobody needs.
    ///
    /// # Errors
    /// When a file cannot be removed.
    pub(crate) fn purge(&self) -> Result<(), StorageError> {
        let (snap_dir, log_dir) = (self.dir.snap_dir(), self.dir.log_dir());
        purge(&*self.disk, snap_dir, log_dir, MIN_RETAIN_COUNT).map(drop)
    }

    /// Ends the log cleanly.
    ///
    /// # Errors
    /// When what was written may not be durable.
    pub fn close(mut self) -> Result<(), StorageError> {
        self.log.take().map_or(Ok(()), TxnLog::close)
    }

    fn sync_appends(&mut self) -> Result<(), StorageError> {
        if self.pending_appends.is_empty() {
            return Ok(());
        }
        if let Some(log) = &mut self.log {
            log.append(
                self.pending_appends
                    .iter()
                    .map(|txn| (txn.zxid, &txn.bytes[..])),
            )?;
            log.fsync()?;
        }
        self.pending_appends.clear();
        Ok(())
    }

    /// The snapshots first: one that is left would bring back what is cut.
    fn truncate(&mut self, last_zxid: Zxid) -> Result<(), StorageError> {
        self.close_log()?;
        self.remove_files(self.dir.snap_dir(), |name| {
            names::parse_snapshot(name).is_some_and(|(zxid, _)| zxid > last_zxid)
        })?;
        self.log_start = self.log_start.min(last_zxid);
        match truncate(&*self.disk, self.dir.log_dir(), last_zxid) {
            // A snapshot has all that is kept.
            Err(StorageError::TruncateBeforeLogStart { .. }) => self.remove_logs(|_| true)?,
            result => drop(result?),
        }
        self.open_log()
    }

    fn install_snapshot(&mut self, last_zxid: Zxid) -> Result<(), StorageError> {
        self.close_log()?;
        let epoch = self.epochs.current().max(last_zxid.epoch());
        self.epochs.stage_current(epoch)?;
        let chunks = std::mem::take(&mut self.staged_snapshot);
        let mut writer = SnapshotWriter::create(
            Arc::clone(&self.disk),
            self.dir.snap_dir(),
            last_zxid,
            Compression::None,
        )?;
        for chunk in chunks {
            writer.write(&chunk)?;
        }
        writer.finish(None)?;
        // All of it is another history.
        self.remove_logs(|_| true)?;
        self.remove_files(self.dir.snap_dir(), |name| {
            names::parse_snapshot(name).is_some_and(|(zxid, _)| zxid != last_zxid)
        })?;
        self.epochs.commit_current(epoch)?;
        self.log_start = last_zxid;
        self.open_log()
    }

    fn close_log(&mut self) -> Result<(), StorageError> {
        // The files may be other ones afterwards.
        self.chunk_reader = LogChunkReader::default();
        self.log.take().map_or(Ok(()), TxnLog::close)
    }

    fn open_log(&mut self) -> Result<(), StorageError> {
        let dir = self.dir.log_dir().to_owned();
        let mut log = TxnLog::open(Arc::clone(&self.disk), dir, self.options.log)?;
        log.record_fsyncs(Arc::clone(&self.fsync_times));
        self.log = Some(log);
        Ok(())
    }

    /// The newest first: a crash in between leaves a history without a hole.
    fn remove_logs(&self, should_remove: impl Fn(Zxid) -> bool) -> Result<(), StorageError> {
        let is_log = |name: &str| names::parse_log(name).is_some_and(&should_remove);
        self.remove_files(self.dir.log_dir(), is_log)
    }

    fn remove_files(
        &self,
        dir: &Path,
        should_remove: impl Fn(&str) -> bool,
    ) -> Result<(), StorageError> {
        let listed = self.disk.list(dir).map_err(StorageError::io("list", dir))?;
        let mut names: Vec<_> = listed
            .into_iter()
            .filter(|name| should_remove(name))
            .collect();
        names.sort_by_key(|name| {
            let zxid = names::parse_snapshot(name).map(|(zxid, _)| zxid);
            let zxid = names::parse_log(name).or(zxid);
            std::cmp::Reverse(zxid)
        });
        for name in names {
            let path = dir.join(name);
            self.disk
                .remove(&path)
                .map_err(StorageError::io("remove", &path))?;
            self.disk
                .sync_dir(dir)
                .map_err(StorageError::io("force", dir))?;
        }
        Ok(())
    }
}

fn has_file(disk: &dyn Disk, dir: &Path, name: &str) -> Result<bool, StorageError> {
    let names = disk.list(dir).map_err(StorageError::io("list", dir))?;
    Ok(names.iter().any(|other| other == name))
}

/// Makes an empty file that stays.
fn create_marker_file(disk: &dyn Disk, dir: &Path, name: &str) -> Result<(), StorageError> {
    let path = dir.join(name);
    let file = disk.create(&path);
    let result = file.and_then(|file| file.sync());
    result.map_err(StorageError::io("write", &path))?;
    disk.sync_dir(dir).map_err(StorageError::io("force", dir))
}

/// Whether an operator has said that a directory without a history lacks none, now or before.
fn is_new_ensemble(
    disk: &dyn Disk,
    dir: &DataDir,
    history: HistoryOrigin,
) -> Result<bool, StorageError> {
    if has_file(disk, dir.snap_dir(), NEW_ENSEMBLE_MARKER_FILE)? {
        return Ok(true);
    }
    let options = RecoverOptions {
        autocreate: false,
        ..RecoverOptions::default()
    };
    let is_new = history == HistoryOrigin::New
        || classify_empty_dir(disk, dir.snap_dir(), dir.log_dir(), &options)? == HistoryOrigin::New;
    if is_new {
        create_marker_file(disk, dir.snap_dir(), NEW_ENSEMBLE_MARKER_FILE)?;
    }
    Ok(is_new)
}

/// The state that the files lead to, the end of the log, and how much was read.
fn recover_state(
    disk: &dyn Disk,
    dir: &DataDir,
    options: &MemberStoreOptions,
) -> Result<(Database, RecoveredState, RecoveryReport), StorageError> {
    let mut database = Database::empty(options.extended_types);
    let options = RecoverOptions {
        trust_empty: options.trust_empty,
        autocreate: false,
        ..RecoverOptions::default()
    };
    let recovered = recover(disk, dir.snap_dir(), dir.log_dir(), &options, &mut database)?;
    let base = recovered.snapshot.unwrap_or_default();
    let (floor, entries) = read_log_tail(disk, dir.log_dir(), base, COMMITTED_LOG_TXNS)?;
    let state = RecoveredState {
        base_zxid: floor,
        txns: entries.into_iter().map(entry_to_txn).collect(),
        log_start: base,
        has_digest_mismatch: database.digest_mismatch().is_some(),
        ..RecoveredState::default()
    };
    Ok((database, state, recovered))
}

fn entry_to_txn(entry: LogEntry) -> Txn {
    Txn {
        zxid: entry.zxid,
        bytes: entry.payload,
    }
}
