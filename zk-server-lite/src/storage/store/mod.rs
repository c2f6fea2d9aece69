//! A server's data directory: recovery, the transaction log, snapshots and epochs.
//!
//! All operations use blocking I/O. The log thread and
//! the simulator both drive a [`Store`] through [`Store::run_next`] and [`SnapshotJob`].

mod config_files;
mod jobs;
mod open;
mod repair;
mod restore;
mod scrub;
mod snapshot;
mod snapshot_policy;

pub use jobs::Job;
pub(crate) use jobs::next_batch;
pub(crate) use repair::check_not_member;
pub use repair::{Repair, repair};
pub(crate) use snapshot::CHUNK_LIMIT;
pub use snapshot::SnapshotJob;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use tokio::time::Instant;
use zk_proto::Zxid;
use zk_zab::{Epoch, EpochEnds, Txn, Write};

use crate::engine::Database;
use crate::metrics::Summary;
use crate::storage::format::manifest::{ManifestFile, TOKEN_FILE};
use crate::storage::format::{
    Compression, Cut, DataDir, Disk, DisplacedSet, ENSEMBLE_ID_FILE, EpochFiles, HistoryReader,
    LogEntry, LogOptions, MIN_RETAIN_COUNT, Recovery, Restore, SnapshotWriter, StorageError,
    TxnLog, Watermark, can_displace_all, expire_displaced, file_len, list_logs, log_bytes_after,
    names, purge, remove_files, write_checksummed,
};
use crate::sync::Mutex;
use config_files::ConfigFiles;
use snapshot_policy::SnapshotPolicy;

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
    /// The number of times that damage was found in a file.
    pub(crate) damage: AtomicU64,
    pub(crate) displaced_bytes: AtomicU64,
}

/// The part of a store that snapshots and purges share with it. It keeps the directory locked.
#[derive(Debug)]
pub(crate) struct Files {
    disk: Arc<dyn Disk>,
    dir: DataDir,
    compression: Compression,
    /// Excludes purges while the history is rewritten. Otherwise a purge could delete the older
    /// snapshots while a truncation displaces the newer ones. It counts the rewrites.
    rewrite_lock: Mutex<u64>,
    manifest: Arc<ManifestFile>,
    /// Set while a damaged member waits for a leader. No data file may be removed until then.
    pending_cut: Mutex<Option<Cut>>,
    /// The zxid of the last durable transaction.
    last_logged: AtomicI64,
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
            manifest: Arc::new(ManifestFile::new(Arc::clone(&disk), dir.snap_dir())),
            last_logged: AtomicI64::new(0),
            disk,
            dir,
            compression,
            rewrite_lock: Mutex::default(),
            pending_cut: Mutex::default(),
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
        let (_guard, retain) = (self.rewrite_lock.lock(), retain.max(MIN_RETAIN_COUNT));
        if self.has_pending_cut() {
            return;
        }
        match purge(&*self.disk, self.dir.snap_dir(), self.dir.log_dir(), retain) {
            Ok(removed) => tracing::info!(files = removed.len(), "purged old snapshots and logs"),
            Err(error) => tracing::warn!(%error, "failed to purge old snapshots and logs"),
        }
    }

    /// Deletes the displaced files that need not be kept, and measures the rest. Errors are logged.
    ///
    /// The caller must hold `rewrite_lock`, or be the only user of the files.
    fn expire_displaced(&self) {
        let dirs = [self.dir.snap_dir(), self.dir.log_dir()];
        let sizes = dirs[usize::from(dirs[0] == dirs[1])..].iter();
        match sizes.map(|dir| expire_displaced(&*self.disk, dir)).sum() {
            Ok(bytes) => self.metrics.displaced_bytes.store(bytes, Ordering::Relaxed),
            Err(error) => tracing::warn!(%error, "failed to expire displaced files"),
        }
    }

    /// Expires displaced files while the server is running.
    pub(crate) fn maintain_displaced(&self) {
        let _guard = self.rewrite_lock.lock();
        self.expire_displaced();
    }

    pub(crate) fn watermark(&self) -> Option<&Watermark> {
        self.manifest.watermark.get()
    }

    fn has_pending_cut(&self) -> bool {
        self.pending_cut.lock().is_some()
    }

    fn write_token(&self) -> Result<(), StorageError> {
        let path = self.dir.log_dir().join(TOKEN_FILE);
        write_checksummed(&*self.disk, &path, self.manifest.get().token)
    }

    fn scan(
        &self,
        trust_empty: bool,
        restore: &mut impl Restore,
    ) -> Result<Recovery<'_>, StorageError> {
        let (snap_dir, log_dir) = (self.dir.snap_dir(), self.dir.log_dir());
        Recovery::scan(&*self.disk, snap_dir, log_dir, trust_empty, restore)
    }

    fn create_snapshot(&self) -> Result<SnapshotWriter, StorageError> {
        SnapshotWriter::create(
            Arc::clone(&self.disk),
            self.dir.snap_dir(),
            self.compression,
        )
    }

    /// See [`Store::stage_snapshot`].
    pub(crate) fn stage_snapshot(&self) -> Result<SnapshotWriter, StorageError> {
        SnapshotWriter::stage(
            Arc::clone(&self.disk),
            self.dir.snap_dir(),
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
    /// The number of snapshots to keep, if autopurge is enabled.
    retain_count: Option<usize>,
    policy: SnapshotPolicy,
    /// `None` on a standalone server.
    epochs: Option<EpochFiles>,
    /// `None` until [`open_config`](Self::open_config) is called.
    config_files: Option<ConfigFiles>,
    /// The snapshot from a leader or a backup that is awaiting installation.
    staged_snapshot: Option<Box<SnapshotWriter>>,
    pending_appends: Vec<Txn>,
    /// The log is known to be complete from this zxid onward.
    log_start: Zxid,
    /// The reader of the last chunk for a learner, and the zxid up to which it may read.
    chunk_reader: Option<(HistoryReader, Zxid)>,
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
    /// Panics if a standalone server's store is given an epoch, if a configuration is written
    /// before [`open_config`](Self::open_config) is called, or if no snapshot has been staged for
    /// [`Write::InstallSnapshot`].
    pub fn write(&mut self, writes: impl IntoIterator<Item = Write>) -> Result<(), StorageError> {
        for write in writes {
            if !matches!(write, Write::Append(_)) {
                self.sync_appends()?;
            }
            // Any other write shows that a quorum has chosen a leader's history.
            if !matches!(write, Write::AcceptedEpoch(_) | Write::CommittedConfig(_))
                && self.files.has_pending_cut()
            {
                self.rewrite(|store| store.cut_to_prefix())?;
            }
            match write {
                Write::Append(txn) => self.pending_appends.push(txn),
                Write::AcceptedEpoch(epoch) => {
                    let previous = Epoch(self.epochs().accepted());
                    self.record_skip(previous, epoch)?;
                    self.epochs().set_accepted(epoch.0)?;
                }
                Write::CurrentEpoch(epoch) => self.epochs().set_current(epoch.0)?,
                Write::Truncate(zxid) => self.rewrite(|store| store.truncate(zxid))?,
                Write::InstallSnapshot(zxid, ends) => {
                    self.rewrite(|store| store.install_snapshot(zxid, ends))?
                }
                Write::MayHaveLostLog(is_lost) => self.files.manifest.update(|manifest| {
                    manifest.lost = is_lost.then(|| manifest.lost.unwrap_or_default());
                    manifest.consent.take_if(|_| !is_lost);
                })?,
                Write::PendingConfig(config) => self.config_files().set_pending(config)?,
                Write::CommittedConfig(config) => self.config_files().set_committed(&config)?,
                Write::EnsembleId(id) => {
                    write_checksummed(self.disk(), &self.snap_dir().join(ENSEMBLE_ID_FILE), id)?;
                }
            }
        }
        self.sync_appends()
    }

    /// Creates a file for [`Job::StageSnapshot`], which any thread may write.
    pub fn stage_snapshot(&self) -> Result<SnapshotWriter, StorageError> {
        self.files.stage_snapshot()
    }

    /// Returns whether the log has grown enough for a new snapshot.
    pub(crate) fn is_snapshot_due(&self) -> bool {
        self.policy
            .is_due(self.files.snapshot_bytes.load(Ordering::Acquire))
            && !self.files.has_pending_cut()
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
    /// If reading fails, this logs the error and returns `None`, also for later requests for the
    /// same part of the log. The learners then receive a snapshot.
    pub fn read_log(&mut self, last_zxid: Zxid, allow_snapshot: bool) -> Option<(Zxid, Vec<Txn>)> {
        self.try_read_log(last_zxid, allow_snapshot)
            .unwrap_or_else(|error| {
                tracing::error!(
                    zxid = %last_zxid,
                    %error,
                    "failed to read the transaction log for a learner; falling back to a SNAP sync"
                );
                // A purge can remove an old file at any time.
                if !matches!(error, StorageError::Io { .. }) {
                    self.files.metrics.damage.fetch_add(1, Ordering::Relaxed);
                    self.policy.force();
                }
                self.log_start = self.files.last_logged();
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
        let resumed = self.chunk_reader.take();
        let resumed = resumed.filter(|(reader, end)| reader.last == last_zxid && last_zxid < *end);
        let (mut history, end) = match resumed {
            Some(resumed) => resumed,
            None => {
                // If no file starts this early, a purge may have removed a whole epoch.
                let logs = list_logs(self.disk(), self.log_dir())?;
                let Some((first, _)) = logs.iter().rfind(|(first, _)| *first <= last_zxid) else {
                    return Ok(None);
                };
                let (base, manifest) = (self.log_start.max(*first), self.files.manifest.get());
                let history = HistoryReader::new(self.log_dir(), logs, base, manifest);
                (history, self.files.last_logged())
            }
        };
        let (mut floor, mut txns, mut bytes) = (history.last, Vec::new(), 0);
        while bytes < MAX_LOG_CHUNK_BYTES
            && let Some(entry) = history.next_until(self.disk(), end)?
        {
            if entry.zxid <= last_zxid {
                floor = entry.zxid;
            } else {
                bytes += entry.payload.len();
                txns.push(entry_to_txn(entry));
            }
        }
        self.chunk_reader = (history.last < end).then_some((history, end));
        Ok((!txns.is_empty()).then_some((floor, txns)))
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
    pub fn rebuild(&mut self) -> Result<Database, StorageError> {
        self.rewrite(|store| {
            let (started, files) = (Instant::now(), Arc::clone(&store.files));
            let mut database = Database::empty(store.extended_types);
            let recovery = files.scan(store.trust_empty, &mut database)?.complete()?;
            store.finish_recovery(recovery, &database, started)?;
            Ok(database)
        })
    }

    /// Closes the transaction log cleanly.
    ///
    /// # Errors
    ///
    /// Returns an error if pending writes could not be made durable.
    pub fn close(mut self) -> Result<(), StorageError> {
        self.log.take().map_or(Ok(()), TxnLog::close)?;
        // Only a standalone server without fsyncs is left unsynced by that.
        let (disk, dir, manifest) = (self.disk(), self.log_dir(), self.files.manifest.get());
        if manifest.unsynced.is_none() || self.epochs.is_some() {
            return Ok(());
        }
        for (_, path) in list_logs(disk, dir)?
            .iter()
            .filter(|(first, _)| *first > manifest.last)
        {
            let synced = disk.open(path, true).and_then(|file| file.sync());
            synced.map_err(StorageError::io("fsync", path))?;
        }
        disk.sync_dir(dir).map_err(StorageError::io("fsync", dir))?;
        let last = self.files.last_logged();
        (self.files.manifest).update(|manifest| (manifest.last, manifest.unsynced) = (last, None))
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
        if let Some(txn) = self.pending_appends.last() {
            self.files.last_logged.store(txn.zxid.0, Ordering::Release);
        }
        (self.files.manifest).on_logged(self.pending_appends.drain(..).map(|txn| txn.zxid));
        Ok(())
    }

    /// Runs `change` with the log closed, after canceling any snapshot in progress.
    fn rewrite<T>(
        &mut self,
        change: impl FnOnce(&mut Self) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let files = Arc::clone(&self.files);
        let mut rewrites = files.rewrite_lock.lock();
        *rewrites += 1;
        let mut snapshot_writer = files.snapshot_writer.lock();
        *snapshot_writer = None;
        self.chunk_reader = None;
        self.log.take().map_or(Ok(()), TxnLog::close)?;
        let result = change(self)?;
        self.open_log();
        Ok(result)
    }

    /// Displaces all transactions after `last_zxid`, which may be the start of an epoch.
    fn truncate(&mut self, last_zxid: Zxid) -> Result<(), StorageError> {
        // Verify what stays, or the new end of the log would hide any damage to it.
        let snapshots = names::list_snapshots(self.disk(), self.snap_dir())?.into_iter();
        let base = snapshots
            .map(|(zxid, ..)| zxid)
            .find(|zxid| *zxid <= last_zxid);
        let (mut kept, end) = (base.unwrap_or_default(), self.files.last_logged());
        let logs = list_logs(self.disk(), self.log_dir())?;
        let mut history = HistoryReader::new(self.log_dir(), logs, kept, self.files.manifest.get());
        let mut last_file = kept;
        while kept < last_zxid
            && let Some(entry) = history.next_until(self.disk(), end)?
            && entry.zxid <= last_zxid
        {
            (kept, last_file) = (entry.zxid, history.last_file);
        }
        self.displace(kept, last_file, |zxid| zxid > last_zxid)?;
        self.log_start = self.log_start.min(last_zxid);
        if last_zxid == Zxid(0) {
            // A SNAP sync may have displaced `snapshot.0`, and recovery rejects a log without one.
            self.write_snapshot(&Database::empty(self.extended_types))?;
        }
        Ok(())
    }

    /// Replaces the history with the staged snapshot, which `ends` summarizes.
    fn install_snapshot(&mut self, last_zxid: Zxid, ends: EpochEnds) -> Result<(), StorageError> {
        let current_epoch = |epochs: &EpochFiles| epochs.current().max(last_zxid.epoch());
        if let Some(epochs) = &self.epochs {
            epochs.stage_current(current_epoch(epochs))?;
        }
        self.record_skip(Epoch::of(self.files.last_logged()), Epoch::of(last_zxid))?;
        let writer = self.staged_snapshot.take().expect("a snapshot is staged");
        self.files
            .snapshot_bytes
            .store(writer.bytes_written(), Ordering::Release);
        let (disk, snap_dir, log_dir) = (self.disk(), self.snap_dir(), self.log_dir());
        let set = DisplacedSet::new(disk, [snap_dir, log_dir])?;
        let mut shared = ends.shared_with(self.files.last_logged());
        let has_diverged = shared < self.files.last_logged();
        // The operator can go back only to a whole history, so keep all of it if there is room.
        if has_diverged && can_displace_all(disk, snap_dir)? && can_displace_all(disk, log_dir)? {
            shared = Zxid(0);
        } else if has_diverged
            && shared == Zxid(0)
            && self.retain_count.is_some()
            && self.files.check_history(&mut |_| true).is_ok()
        {
            // An intact last state does not need the files that autopurge would have deleted later.
            purge(disk, snap_dir, log_dir, 1)?;
        }
        let (mut displaced, mut redundant) = (Vec::new(), Vec::new());
        for (zxid, _, path) in names::list_snapshots(disk, snap_dir)? {
            match (
                zxid <= shared && (shared > Zxid(0) || !has_diverged),
                zxid == last_zxid,
            ) {
                (false, false) => displaced.push(path),
                (false, true) => set.copy(snap_dir, &path)?,
                (true, false) => redundant.push(path),
                (true, true) => {}
            }
        }
        writer.finish(last_zxid, None)?;
        self.end_history_at(last_zxid, Some(ends), || {
            if has_diverged {
                set.truncate_log(log_dir, shared, shared)?;
            }
            set.move_files(snap_dir, &displaced)?;
            remove_files(disk, snap_dir, &redundant)?;
            let logs = list_logs(disk, log_dir)?.into_iter().map(|(_, path)| path);
            remove_files(disk, log_dir, &logs.collect::<Vec<_>>())
        })?;
        self.log_start = last_zxid;
        self.policy.reset();
        match &mut self.epochs {
            Some(epochs) => epochs.commit_current(current_epoch(epochs)),
            None => Ok(()),
        }
    }

    /// Displaces the matching snapshots and then the log after `last`, which `log.<last_file>`
    /// holds. A snapshot that outlived its log would restore the displaced writes.
    fn displace(
        &self,
        last: Zxid,
        last_file: Zxid,
        is_displaced: impl Fn(Zxid) -> bool,
    ) -> Result<(), StorageError> {
        let (disk, snap_dir, log_dir) = (self.disk(), self.snap_dir(), self.log_dir());
        let set = DisplacedSet::new(disk, [snap_dir, log_dir])?;
        let snapshots = names::list_snapshots(disk, snap_dir)?.into_iter();
        let snapshots = snapshots.filter_map(|(zxid, _, path)| is_displaced(zxid).then_some(path));
        self.end_history_at(last, None, || {
            set.move_files(snap_dir, &snapshots.collect::<Vec<_>>())?;
            set.truncate_log(log_dir, last, last_file)
        })
    }

    /// Runs `displace`, after which the history ends at `last`. `ends` is set if it is a new one.
    ///
    /// The later checkpoints stay until then, so that recovery notices if a crash leaves a hole.
    fn end_history_at(
        &self,
        last: Zxid,
        ends: Option<EpochEnds>,
        displace: impl FnOnce() -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let manifest = &self.files.manifest;
        manifest.update(|manifest| {
            manifest.ends = ends.unwrap_or_else(|| manifest.ends.clone());
            manifest.seal(last);
        })?;
        displace()?;
        manifest.update(|manifest| manifest.checkpoints.retain(|zxid| *zxid <= last))?;
        self.files.last_logged.store(last.0, Ordering::Release);
        self.files.expire_displaced();
        Ok(())
    }

    fn open_log(&mut self) {
        let (disk, dir) = (Arc::clone(&self.files.disk), self.log_dir().to_owned());
        let log = self.log.insert(TxnLog::open(disk, dir, self.log_options));
        log.fsync_times = Arc::clone(&self.files.metrics.fsync);
        // Without fsyncs, a standalone server must start on whatever a power failure leaves.
        let is_recorded = self.log_options.force_sync || self.epochs.is_some();
        log.manifest = is_recorded.then(|| Arc::clone(&self.files.manifest));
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

    fn dirs(&self) -> [&Path; 2] {
        [self.snap_dir(), self.log_dir()]
    }

    fn snap_dir(&self) -> &Path {
        self.files.dir.snap_dir()
    }

    fn log_dir(&self) -> &Path {
        self.files.dir.log_dir()
    }
}

fn entry_to_txn(entry: LogEntry) -> Txn {
    Txn {
        zxid: entry.zxid,
        bytes: entry.payload,
    }
}
