//! A server's data directory: recovery, the transaction log, snapshots and epochs.
//!
//! All operations use blocking I/O. The log thread and
//! the simulator both drive a [`Store`] through [`Store::run_next`] and [`SnapshotJob`].

mod config_files;
mod jobs;
mod open;
mod restore;
mod snapshot;
mod snapshot_policy;

pub use jobs::Job;
pub(crate) use jobs::next_batch;
pub(crate) use snapshot::CHUNK_LIMIT;
pub use snapshot::SnapshotJob;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use zk_proto::Zxid;
use zk_zab::{Txn, Write};

use crate::engine::Database;
use crate::storage::{
    Compression, DataDir, Disk, EpochFiles, LogChunkReader, LogEntry, LogOptions, LogState,
    MIN_RETAIN_COUNT, SnapshotWriter, StorageError, TxnLog, file_len, list_logs, log_bytes_after,
    names, purge, truncate, write_value,
};
use crate::summary::Summary;
use crate::sync::Mutex;
use config_files::ConfigFiles;
use snapshot_policy::SnapshotPolicy;

/// The file in the snapshot directory that holds a member's ensemble id.
const ENSEMBLE_ID_FILE: &str = "ensembleId";
/// Maximum number of bytes to read from the log at a time when syncing a learner.
const MAX_LOG_CHUNK_BYTES: usize = 1 << 20;

/// If a learner is at most this many bytes behind, a DIFF is used even if a snapshot would be
/// smaller.
///
/// A SNAP is more disruptive, because it replaces the learner's entire state and disconnects its
/// clients.
const ALWAYS_DIFF_BYTES: u64 = 8 << 20;

/// The disk metrics that `mntr` reports.
#[derive(Debug, Default)]
pub(crate) struct StoreMetrics {
    pub(crate) fsync: Arc<Summary>,
    pub(crate) snapshot: Summary,
    pub(crate) snapshot_errors: AtomicU64,
    pub(crate) recovery: Summary,
}

/// The part of a store that snapshots and purges share with it. It keeps the directory locked.
#[derive(Debug)]
pub(crate) struct Files {
    disk: Arc<dyn Disk>,
    dir: DataDir,
    compression: Compression,
    /// Excludes purges while the history is rewritten. Otherwise a purge could delete the older
    /// snapshots while a truncation deletes the newer ones.
    purge_lock: Mutex<()>,
    /// The unfinished file of the running [`SnapshotJob`].
    snapshot_writer: Mutex<Option<SnapshotWriter>>,
    is_snapshot_running: AtomicBool,
    /// The uncompressed size of the last snapshot.
    snapshot_bytes: AtomicU64,
    /// The number of bytes logged since the last snapshot started.
    log_bytes: AtomicU64,
    pub(crate) metrics: Arc<StoreMetrics>,
}

impl Files {
    fn new(disk: Arc<dyn Disk>, dir: DataDir, compression: Compression) -> Self {
        Self {
            disk,
            dir,
            compression,
            purge_lock: Mutex::default(),
            snapshot_writer: Mutex::default(),
            is_snapshot_running: AtomicBool::new(false),
            snapshot_bytes: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            metrics: Arc::default(),
        }
    }

    /// Deletes all but the newest `retain` snapshots and the logs that they need. Errors are
    /// logged.
    pub(crate) fn purge(&self, retain: usize) {
        let _guard = self.purge_lock.lock();
        match purge(&*self.disk, self.dir.snap_dir(), self.dir.log_dir(), retain) {
            Ok(removed) => tracing::info!(files = removed.len(), "purged old snapshots and logs"),
            Err(error) => tracing::warn!(%error, "failed to purge old snapshots and logs"),
        }
    }

    fn create_snapshot(&self, zxid: Zxid) -> Result<SnapshotWriter, StorageError> {
        SnapshotWriter::create(
            Arc::clone(&self.disk),
            self.dir.snap_dir(),
            zxid,
            self.compression,
        )
    }
}

/// The open data directory of a standalone server or an ensemble member.
#[derive(Debug)]
pub struct Store {
    /// The transaction log. `None` only during recovery and while the history is rewritten.
    ///
    /// Declared before `files`, so that it closes before the directory is unlocked.
    log: Option<TxnLog>,
    pub(crate) files: Arc<Files>,
    log_options: LogOptions,
    extended_types: bool,
    trust_empty: bool,
    policy: SnapshotPolicy,
    /// `None` on a standalone server.
    epochs: Option<EpochFiles>,
    /// `None` on a standalone server.
    log_state: Option<LogState>,
    /// `None` until [`open_config`](Self::open_config) is called.
    config_files: Option<ConfigFiles>,
    /// The snapshot from a leader or a backup that is awaiting installation.
    staged_snapshot: Vec<Bytes>,
    pending_appends: Vec<Txn>,
    /// The log is known to be complete from this zxid onward.
    log_start: Zxid,
    chunk_reader: LogChunkReader,
}

impl Store {
    /// Executes `writes` in order and returns once all of them are durable.
    ///
    /// # Errors
    ///
    /// Returns an error if the writes could not all be made durable. In that case, the caller must
    /// not acknowledge any of them and must not write to the store again.
    ///
    /// # Panics
    ///
    /// Panics if a standalone server's store is given an epoch, or if a configuration is written
    /// before [`open_config`](Self::open_config) is called.
    pub fn write(&mut self, writes: impl IntoIterator<Item = Write>) -> Result<(), StorageError> {
        for write in writes {
            if !matches!(write, Write::Append(_)) {
                self.sync_appends()?;
            }
            match write {
                Write::Append(txn) => self.pending_appends.push(txn),
                Write::AcceptedEpoch(epoch) => self.epochs().set_accepted(epoch.0)?,
                Write::CurrentEpoch(epoch) => self.epochs().set_current(epoch.0)?,
                Write::Truncate(zxid) => self.rewrite(|store| store.truncate(zxid))?,
                Write::InstallSnapshot(zxid) => {
                    self.rewrite(|store| store.install_snapshot(zxid))?
                }
                Write::MayHaveLostLog(is_lost) => {
                    self.update_log_state(|state| state.is_lost = is_lost)?;
                }
                Write::PendingConfig(config) => self.config_files().set_pending(config)?,
                Write::CommittedConfig(config) => self.config_files().set_committed(&config)?,
                Write::EnsembleId(id) => {
                    write_value(self.disk(), &self.snap_dir().join(ENSEMBLE_ID_FILE), id)?;
                }
            }
        }
        self.sync_appends()
    }

    /// Returns whether the log has grown enough for a new snapshot.
    pub(crate) fn is_snapshot_due(&self) -> bool {
        self.policy
            .is_due(self.files.snapshot_bytes.load(Ordering::Acquire))
    }

    /// Rolls over to a new log file and starts a snapshot, unless one is in progress.
    ///
    /// # Errors
    ///
    /// Returns an error if the log file cannot be finished. The server must then stop.
    pub fn start_snapshot(&mut self) -> Result<Option<SnapshotJob>, StorageError> {
        let Some(job) = SnapshotJob::start(&self.files) else {
            return Ok(None);
        };
        self.policy.reset();
        self.files.log_bytes.store(0, Ordering::Relaxed);
        self.log.as_mut().map_or(Ok(()), TxnLog::roll)?;
        // Nothing else can free an in-memory disk.
        if !self.disk().is_shared() {
            self.files.purge(MIN_RETAIN_COUNT);
        }
        Ok(Some(job))
    }

    /// Reads the next batch of transactions after `last_zxid`.
    ///
    /// Returns the zxid immediately before the batch, and the batch itself. Returns `None` if the
    /// log may have gaps after `last_zxid`, or if `allow_snapshot` is set and a snapshot would be
    /// smaller than the rest of the log.
    ///
    /// If reading fails, this logs the error and returns `None`. Read errors are not fatal, because
    /// old log files can be purged at any time and are needed only to sync learners.
    pub fn read_log(&mut self, last_zxid: Zxid, allow_snapshot: bool) -> Option<(Zxid, Vec<Txn>)> {
        self.try_read_log(last_zxid, allow_snapshot)
            .unwrap_or_else(|error| {
                let error = error.chain();
                tracing::error!(
                    zxid = %last_zxid,
                    error,
                    "failed to read the transaction log for a learner; falling back to a SNAP sync"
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
        let (disk, log_dir) = (&*self.files.disk, self.files.dir.log_dir());
        let chunk = self
            .chunk_reader
            .next_chunk(disk, log_dir, last_zxid, MAX_LOG_CHUNK_BYTES)?;
        let chunk = chunk.filter(|(_, entries)| !entries.is_empty());
        Ok(chunk.map(|(floor, entries)| (floor, entries.into_iter().map(entry_to_txn).collect())))
    }

    fn is_snapshot_smaller(&self, last_zxid: Zxid) -> Result<bool, StorageError> {
        let diff_bytes = log_bytes_after(self.disk(), self.log_dir(), last_zxid)?;
        if diff_bytes <= ALWAYS_DIFF_BYTES {
            return Ok(false);
        }
        // Estimate the size of the current tree from the latest snapshot.
        match names::list_snapshots(self.disk(), self.snap_dir())?.first() {
            Some((.., newest)) => Ok(file_len(self.disk(), newest)? < diff_bytes),
            None => Ok(false),
        }
    }

    /// Reloads the database from disk after the log has been truncated.
    ///
    /// # Errors
    ///
    /// Returns an error if the files cannot be read or are corrupt.
    pub fn rebuild(&mut self) -> Result<Database, StorageError> {
        Ok(self.rewrite(Self::recover)?.0)
    }

    /// Closes the transaction log cleanly.
    ///
    /// # Errors
    ///
    /// Returns an error if pending writes could not be made durable.
    pub fn close(mut self) -> Result<(), StorageError> {
        self.log.take().map_or(Ok(()), TxnLog::close)
    }

    fn sync_appends(&mut self) -> Result<(), StorageError> {
        if self.pending_appends.is_empty() {
            return Ok(());
        }
        let log = self
            .log
            .as_mut()
            .expect("a store is not written to after an error");
        let size_before = log.size();
        log.append(
            self.pending_appends
                .iter()
                .map(|txn| (txn.zxid, &txn.bytes[..])),
        )?;
        log.fsync()?;
        let growth = &mut self.policy.since_snapshot;
        growth.transactions += self.pending_appends.len() as u64;
        growth.bytes += log.size() - size_before;
        self.files.log_bytes.store(growth.bytes, Ordering::Relaxed);
        self.pending_appends.clear();
        // Record a new file before acknowledging its contents, so that its loss is always noticed.
        let newest_file = log.newest_file;
        self.update_log_state(|state| state.newest_log = newest_file.unwrap_or(state.newest_log))
    }

    /// Runs `change` with the log closed, after canceling any snapshot in progress.
    fn rewrite<T>(
        &mut self,
        change: impl FnOnce(&mut Self) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let files = Arc::clone(&self.files);
        let _no_purge = files.purge_lock.lock();
        let mut snapshot_writer = files.snapshot_writer.lock();
        *snapshot_writer = None;
        self.chunk_reader = LogChunkReader::default();
        self.log.take().map_or(Ok(()), TxnLog::close)?;
        let result = change(self)?;
        self.open_log()?;
        Ok(result)
    }

    /// Discards all transactions after `last_zxid`.
    ///
    /// Snapshots newer than `last_zxid` are deleted first. If such a snapshot survived a crash,
    /// recovery would restore the truncated transactions from it.
    fn truncate(&mut self, last_zxid: Zxid) -> Result<(), StorageError> {
        self.remove_snapshots(|zxid| zxid > last_zxid)?;
        self.log_start = self.log_start.min(last_zxid);
        let logs = list_logs(self.disk(), self.log_dir())?.into_iter();
        let newest_kept = logs.map(|(zxid, _)| zxid).rfind(|zxid| *zxid <= last_zxid);
        self.update_log_state(|state| state.newest_log = newest_kept.unwrap_or_default())?;
        match truncate(self.disk(), self.log_dir(), last_zxid) {
            // Every transaction in the log is newer than `last_zxid`, so delete the whole log. The
            // earlier transactions are stored in a snapshot.
            Err(StorageError::TruncateBeforeLogStart { .. }) => self.remove_logs()?,
            result => drop(result?),
        }
        if last_zxid == Zxid(0) {
            // A SNAP sync may have removed `snapshot.0`, and recovery rejects a log without one.
            self.write_snapshot(&Database::empty(self.extended_types))?;
        }
        Ok(())
    }

    fn install_snapshot(&mut self, last_zxid: Zxid) -> Result<(), StorageError> {
        let current_epoch = |epochs: &EpochFiles| epochs.current().max(last_zxid.epoch());
        if let Some(epochs) = &self.epochs {
            epochs.stage_current(current_epoch(epochs))?;
        }
        let mut writer = self.files.create_snapshot(last_zxid)?;
        for chunk in std::mem::take(&mut self.staged_snapshot) {
            writer.write(&chunk)?;
        }
        self.files
            .snapshot_bytes
            .store(writer.bytes_written(), Ordering::Release);
        writer.finish(None)?;
        // The existing logs and snapshots belong to the history that is being replaced.
        self.update_log_state(|state| state.newest_log = Zxid(0))?;
        self.remove_logs()?;
        self.remove_snapshots(|zxid| zxid != last_zxid)?;
        self.log_start = last_zxid;
        self.policy.reset();
        match &mut self.epochs {
            Some(epochs) => epochs.commit_current(current_epoch(epochs)),
            None => Ok(()),
        }
    }

    fn open_log(&mut self) -> Result<(), StorageError> {
        let (disk, dir) = (Arc::clone(&self.files.disk), self.log_dir().to_owned());
        let log = self.log.insert(TxnLog::open(disk, dir, self.log_options)?);
        log.record_fsyncs(Arc::clone(&self.files.metrics.fsync));
        Ok(())
    }

    fn epochs(&mut self) -> &mut EpochFiles {
        self.epochs.as_mut().expect("only a member writes epochs")
    }

    fn config_files(&mut self) -> &mut ConfigFiles {
        self.config_files
            .as_mut()
            .expect("the configuration is open")
    }

    fn disk(&self) -> &dyn Disk {
        &*self.files.disk
    }

    fn snap_dir(&self) -> &Path {
        self.files.dir.snap_dir()
    }

    fn log_dir(&self) -> &Path {
        self.files.dir.log_dir()
    }

    fn update_log_state(&mut self, change: impl FnOnce(&mut LogState)) -> Result<(), StorageError> {
        if let Some(state) = &mut self.log_state {
            let before = *state;
            change(state);
            if *state != before {
                state.store(&*self.files.disk, &self.files.dir)?;
            }
        }
        Ok(())
    }

    fn remove_logs(&self) -> Result<(), StorageError> {
        let logs = list_logs(self.disk(), self.log_dir())?.into_iter();
        self.remove_files(self.log_dir(), logs.rev().map(|(_, path)| path))
    }

    fn remove_snapshots(&self, matches: impl Fn(Zxid) -> bool) -> Result<(), StorageError> {
        let all = names::list_snapshots(self.disk(), self.snap_dir())?.into_iter();
        let paths = all.filter_map(|(zxid, _, path)| matches(zxid).then_some(path));
        self.remove_files(self.snap_dir(), paths)
    }

    /// Deletes files in order. Pass the newest first, so that a crash cannot leave a gap.
    fn remove_files(
        &self,
        dir: &Path,
        paths: impl Iterator<Item = PathBuf>,
    ) -> Result<(), StorageError> {
        for path in paths {
            self.disk()
                .remove(&path)
                .map_err(StorageError::io("remove", &path))?;
            self.disk()
                .sync_dir(dir)
                .map_err(StorageError::io("fsync", dir))?;
        }
        Ok(())
    }
}

fn entry_to_txn(entry: LogEntry) -> Txn {
    Txn {
        zxid: entry.zxid,
        bytes: entry.payload,
    }
}
