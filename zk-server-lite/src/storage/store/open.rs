//! Locking and recovery of the data directory at startup.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::BytesMut;
use zk_proto::Zxid;
use zk_proto::quorum::ServerId;
use zk_zab::{Epoch, Membership, RecoveredState};

use super::snapshot_policy::{LogSize, SnapshotPolicy};
use super::{CHUNK_LIMIT, ConfigFiles, ENSEMBLE_ID_FILE, Files, Store, entry_to_txn};
use crate::Secret;
use crate::config::ServerConfig;
use crate::engine::{Database, SnapshotEncoder};
use crate::storage::format::RecoveryWarning::{CorruptLog, CorruptSnapshot};
use crate::storage::format::manifest::Manifest;
use crate::storage::format::names::STAGED_SNAPSHOT;
use crate::storage::format::{
    DataDir, Disk, EpochFiles, LogEntry, LogOptions, RecoveryReport, StorageError,
    check_not_member, exists, open_session_secret, read_value, remove_temp_files,
};

/// The maximum zxid that the server accepts from recovery. A higher value would leave too few zxids
/// for new transactions.
const MAX_STARTUP_ZXID: Zxid = Zxid(i64::MAX - (1 << 56));

/// The end of a damaged log is often unknown, so this is more than any one log file holds.
const ZXIDS_SKIPPED_AFTER_REPAIR: i64 = 1 << 27;

/// The last transactions of the log, and the zxid that precedes them.
type Recent = (Zxid, VecDeque<LogEntry>);

impl Store {
    /// Opens a standalone server's data directory, and returns its database and session secret.
    ///
    /// # Errors
    ///
    /// Returns an error if the directory is locked by another server, cannot be read or written,
    /// is corrupt, or belongs to an ensemble member.
    pub fn open_standalone(
        disk: Arc<dyn Disk>,
        data_dir: &Path,
        config: &ServerConfig,
    ) -> Result<(Self, Database, Secret), StorageError> {
        let mut store = Self::lock(disk, data_dir, config)?;
        check_not_member(store.disk(), store.snap_dir())?;
        let (mut database, report, _) = store.recover(false)?;
        let secret = open_session_secret(store.disk(), store.snap_dir())?;
        // Clients may have seen the zxids that `zk repair` dropped, so do not reuse them.
        let lost = store.files.manifest.get().lost;
        let resumed = lost.map(|zxid| Zxid(zxid.0.saturating_add(ZXIDS_SKIPPED_AFTER_REPAIR)));
        database.tree.advance_last_zxid(resumed.unwrap_or_default());
        let was_repaired = database.finish_standalone_recovery() || lost.is_some();
        let last_zxid = database.tree.last_zxid();
        if last_zxid > report.last_zxid {
            tracing::warn!(
                zxid = %last_zxid,
                last_logged_zxid = %report.last_zxid,
                "transactions may be lost, because the log was repaired or ends before the \
                 latest snapshot; continuing with higher zxids"
            );
        }
        if last_zxid > MAX_STARTUP_ZXID {
            return Err(StorageError::ZxidExhausted {
                dir: store.snap_dir().to_owned(),
                last: last_zxid,
            });
        }
        // Without a snapshot of the repaired state, the next startup would miss the repairs or find
        // a zxid gap. Apache ZooKeeper also rejects a log without a snapshot.
        if was_repaired || report.snapshot.is_none() {
            store.write_snapshot(&database)?;
            store.policy.reset();
            store.end_history_at(last_zxid, || Ok(()))?;
            store
                .files
                .manifest
                .update(|manifest| manifest.lost = None)?;
        }
        store.open_log();
        Ok((store, database, secret))
    }

    /// Opens a member's data directory, and returns its database and initial ZAB state.
    ///
    /// # Errors
    ///
    /// Returns an error if the directory is locked, cannot be read or written, or is corrupt.
    pub fn open_member(
        disk: Arc<dyn Disk>,
        data_dir: &Path,
        config: &ServerConfig,
    ) -> Result<(Self, Database, RecoveredState), StorageError> {
        let mut store = Self::lock(Arc::clone(&disk), data_dir, config)?;
        let has_run = EpochFiles::exist(&*disk, store.snap_dir());
        let (database, report, (base_zxid, recent)) = store.recover(true)?;
        let last_zxid = database.tree.last_zxid();
        let manifest = &store.files.manifest;
        let mark_lost = || manifest.update(|it| it.lost = it.lost.max(Some(last_zxid)));
        let on_damage = |name: &str| {
            tracing::error!(
                path = %store.snap_dir().join(name).display(),
                "this file is damaged or missing; this member does not vote until it has synced"
            );
            store.files.metrics.damage.fetch_add(1, Ordering::Relaxed);
            mark_lost()
        };
        // A new member looks like one that has lost everything.
        if last_zxid == Zxid(0) && !has_run {
            mark_lost()?;
        }
        if report.snapshot.is_none() {
            // Nothing shows that a log without a snapshot is complete, whatever this member's
            // `snapshot.trust.empty` says.
            if report.replayed > 0 {
                mark_lost()?;
            }
            // Use zxid 0 even if a log was just replayed because of `snapshot.trust.empty`. A
            // snapshot at a later zxid would prevent truncating the log to an earlier point.
            store.write_snapshot(&Database::empty(config.extended_types))?;
        }
        let mut epochs = EpochFiles::open(Arc::clone(&disk), store.snap_dir(), last_zxid, || {
            on_damage("currentEpoch")
        })?;
        let id_path = store.snap_dir().join(ENSEMBLE_ID_FILE);
        let ensemble_id = match read_value(&*disk, &id_path, "a hexadecimal ensemble id") {
            Err(StorageError::Malformed { .. }) => {
                on_damage(ENSEMBLE_ID_FILE)?;
                None
            }
            read => read?,
        };
        store.apply_initialize_file(&mut epochs, last_zxid)?;
        let lost = manifest.get().lost;
        store.log_start = report.snapshot.unwrap_or_default();
        let state = RecoveredState {
            accepted_epoch: Epoch(epochs.accepted()),
            current_epoch: Epoch(epochs.current()),
            base_zxid,
            txns: recent.into_iter().map(entry_to_txn).collect(),
            log_start: store.log_start,
            may_have_lost_log: lost.is_some(),
            last_known_zxid: lost.unwrap_or_default(),
            ensemble_id,
            ensemble_id_seed: random(data_dir)?,
        };
        store.epochs = Some(epochs);
        store.open_log();
        Ok((store, database, state))
    }

    /// Returns a member's current membership, given the one that it was first configured with.
    ///
    /// Reconfigurations are stored in and beside the `zoo.cfg` at `path`, which need not exist.
    ///
    /// # Errors
    ///
    /// Returns an error if a stored configuration is invalid, or if a disk operation fails.
    pub fn open_config(
        &mut self,
        path: PathBuf,
        my_id: ServerId,
        mut membership: Membership,
    ) -> Result<Membership, StorageError> {
        let disk = Arc::clone(&self.files.disk);
        let data_dir = self.snap_dir().parent().expect("`version-2` has a parent");
        let files = ConfigFiles::open(disk, path, data_dir, my_id, &mut membership)?;
        self.config_files = Some(files);
        Ok(membership)
    }

    pub(super) fn lock(
        disk: Arc<dyn Disk>,
        data_dir: &Path,
        config: &ServerConfig,
    ) -> Result<Self, StorageError> {
        let dir = DataDir::open(&*disk, data_dir, config.data_log_dir.as_deref())?;
        // Not part of recovery, which also runs while a snapshot is arriving.
        remove_temp_files(&*disk, dir.snap_dir(), |name| {
            name.starts_with(STAGED_SNAPSHOT)
        })?;
        Ok(Self {
            files: Arc::new(Files::new(disk, dir, config.snapshot_compression)),
            log_options: LogOptions {
                preallocate: config.pre_alloc_kb.saturating_mul(1024),
                force_sync: config.force_sync,
                size_limit: config.txn_log_size_limit_kb.saturating_mul(1024),
            },
            extended_types: config.extended_types,
            trust_empty: config.trust_empty,
            policy: SnapshotPolicy::new(config),
            epochs: None,
            config_files: None,
            log: None,
            staged_snapshot: None,
            pending_appends: Vec::new(),
            log_start: Zxid(0),
            chunk_reader: None,
        })
    }

    /// Consumes the `initialize` file, with which the operator lets the member vote with the data
    /// that it has (disk-formats, 8.3).
    fn apply_initialize_file(
        &self,
        epochs: &mut EpochFiles,
        last_zxid: Zxid,
    ) -> Result<(), StorageError> {
        let (disk, dirs) = (self.disk(), [self.snap_dir(), self.log_dir()]);
        for parent in dirs.into_iter().filter_map(Path::parent) {
            let path = parent.join("initialize");
            if !exists(disk, &path)? {
                continue;
            }
            tracing::info!(path = %path.display(), "voting with the data that this server has");
            // L1: `currentEpoch` may have outlived its history, and must not beat a longer one.
            if self.files.manifest.get().lost.is_some() {
                epochs.set_current(last_zxid.epoch())?;
            }
            self.files
                .manifest
                .update(|manifest| manifest.lost = None)?;
            let removed = disk.remove(&path).and_then(|()| disk.sync_dir(parent));
            removed.map_err(StorageError::io("remove", &path))?;
        }
        Ok(())
    }

    pub(super) fn assign_token(&self, manifest: &mut Manifest) -> Result<(), StorageError> {
        if manifest.token == 0 {
            manifest.token = random(self.snap_dir())?;
        }
        Ok(())
    }

    /// Loads the newest snapshot and replays the log, which must be closed.
    ///
    /// Fails if the history is damaged, unless this is the start of a member that can resync.
    pub(super) fn recover(
        &mut self,
        can_resync: bool,
    ) -> Result<(Database, RecoveryReport, Recent), StorageError> {
        let start = Instant::now();
        let mut database = Database::empty(self.extended_types);
        let files = Arc::clone(&self.files);
        let mut recovery = files.scan(self.trust_empty, &mut database)?;
        // Files that only Apache ZooKeeper has used may be unusual rather than damaged, on every
        // member at once.
        if let Some(damage) =
            (recovery.damage.as_ref()).filter(|_| can_resync && recovery.has_manifest)
        {
            self.repair_member(&recovery, damage)?;
            recovery = files.scan(self.trust_empty, &mut database)?;
        }
        if let Some(damage) = &recovery.damage {
            return Err(self.refusal(&recovery, damage));
        }
        recovery.clean_up()?;
        let mut manifest = recovery.sealed_manifest()?;
        self.assign_token(&mut manifest)?;
        let report = recovery.report;
        // An empty directory proves nothing, even with the epoch files of Apache ZooKeeper.
        if can_resync && !recovery.has_manifest && report.last_zxid == Zxid(0) {
            manifest.lost = Some(report.last_zxid);
        }
        files.manifest.update(|stored| *stored = manifest)?;
        files.write_token()?;
        files
            .last_logged
            .store(report.last_zxid.0, Ordering::Release);
        files.expire_displaced();
        if (report.warnings.iter())
            .any(|it| matches!(it, CorruptSnapshot { .. } | CorruptLog { .. }))
        {
            files.metrics.damage.fetch_add(1, Ordering::Relaxed);
            self.policy.force();
        }
        if let Some(zxid) = database.digest_mismatch() {
            tracing::warn!(
                %zxid,
                "data tree digest mismatch while replaying the transaction log; the data may be \
                 corrupt and should be compared with a backup"
            );
        }
        self.policy.since_snapshot = LogSize {
            transactions: report.replayed,
            bytes: report.replayed_bytes,
        };
        self.files
            .snapshot_bytes
            .store(report.snapshot_bytes, Ordering::Release);
        self.files.metrics.recovery.add(start.elapsed());
        tracing::info!(
            path = %self.snap_dir().display(),
            zxid = %database.tree.last_zxid(),
            replayed = report.replayed,
            nodes = database.tree.node_count(),
            took_ms = start.elapsed().as_millis() as u64,
            "recovered state from the data directory"
        );
        Ok((database, report, recovery.recent))
    }

    pub(super) fn write_snapshot(&self, database: &Database) -> Result<(), StorageError> {
        let mut writer = self.files.create_snapshot()?;
        let (mut encoder, mut chunk) = (SnapshotEncoder::new(&database.tree), BytesMut::new());
        while !encoder.is_done() {
            encoder.next_chunk(&database.tree, &database.sessions, CHUNK_LIMIT, &mut chunk);
            writer.write(&chunk)?;
        }
        self.files
            .snapshot_bytes
            .store(writer.bytes_written(), Ordering::Release);
        writer
            .finish(
                database.tree.last_zxid(),
                Some(database.tree.snapshot_digest()),
            )
            .map(drop)
    }
}

fn random(dir: &Path) -> Result<u64, StorageError> {
    let number = getrandom::u64().map_err(io::Error::other);
    number.map_err(StorageError::io("generate a random id for", dir))
}
