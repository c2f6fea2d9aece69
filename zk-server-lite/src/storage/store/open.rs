//! Locking and recovery of the data directory at startup.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use tokio::time::Instant;
use zk_proto::Zxid;
use zk_proto::quorum::ServerId;
use zk_zab::{Epoch, Membership, RecoveredState};

use super::repair::{member_refusal, parent, refusal, repair_command};
use super::snapshot_policy::{LogSize, SnapshotPolicy};
use super::{CHUNK_LIMIT, ConfigFiles, Files, Store, entry_to_txn};
use crate::Secret;
use crate::config::ServerConfig;
use crate::engine::{Database, SnapshotEncoder};
use crate::storage::format::RecoveryWarning::{CorruptLog, CorruptSnapshot};
use crate::storage::format::manifest::Manifest;
use crate::storage::format::names::is_temp;
use crate::storage::format::{
    DataDir, Disk, ENSEMBLE_ID_FILE, EpochFiles, LogEntry, LogOptions, MIN_RETAIN_COUNT, Recovery,
    RecoveryReport, StorageError, Watermark, list_files, member_files, open_session_secret,
    read_value, remove_files,
};

/// The maximum zxid that the server accepts from recovery. A higher value would leave too few zxids
/// for new transactions.
const MAX_STARTUP_ZXID: Zxid = Zxid(i64::MAX - (1 << 56));

const DAMAGE_ADVICE: &str = "Check that dataDir and dataLogDir are mounted. To use the files as they \
    are, because you changed them on purpose or have no better copy";
const MEMBER_ADVICE: &str = "If the other members are intact, move this one's version-2 directories \
    away, and it resyncs. To use the files as they are";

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
        let (mut database, report, _, has_consent) = store.start(false)?;
        let (disk, snap_dir) = (store.disk(), store.snap_dir());
        let has_lost = has_consent || store.files.manifest.get().lost.is_some();
        if has_lost {
            database
                .tree
                .advance_last_zxid(store.skip_epochs()?.zxid(0));
            remove_files(disk, snap_dir, &member_files(disk, snap_dir)?)?;
        }
        let secret = open_session_secret(disk, snap_dir)?;
        let was_repaired = database.finish_standalone_recovery() || has_lost;
        let last_zxid = database.tree.last_zxid();
        if last_zxid > report.last_zxid {
            database.sessions.revoke_all();
            tracing::warn!(
                zxid = %last_zxid,
                last_logged_zxid = %report.last_zxid,
                "transactions may be lost, because the log was repaired or ends before the \
                 latest snapshot; continuing with higher zxids, and no earlier session can resume"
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
        if was_repaired || report.has_overlap || report.snapshot.is_none() {
            store.write_snapshot(&database)?;
            store.policy.reset();
            store.end_history_at(last_zxid, None, || Ok(()))?;
            store
                .files
                .manifest
                .update(|manifest| (manifest.lost, manifest.consent) = (None, None))?;
        }
        store.clear_consents()?;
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
        let (database, report, (base_zxid, recent), has_consent) = store.start(true)?;
        let last_zxid = database.tree.last_zxid();
        let manifest = &store.files.manifest;
        let mark_lost =
            || manifest.update(|manifest| manifest.lost = manifest.lost.max(Some(last_zxid)));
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
        if report.snapshot.is_none() && !store.files.has_pending_cut() {
            // Nothing shows that a log without a snapshot is complete, whatever this member's
            // `snapshot.trust.empty` says.
            if report.replayed > 0 {
                mark_lost()?;
            }
            // Use zxid 0 even if a log was just replayed because of `snapshot.trust.empty`. A
            // snapshot at a later zxid would prevent truncating the log to an earlier point.
            store.write_snapshot(&Database::empty(config.extended_types))?;
        }
        let mut log_start = report.snapshot.unwrap_or_default();
        if report.has_overlap {
            // Later readers expect the files in order, so make sure that none needs these.
            StorageError::unless_disk_full(store.write_snapshot(&database))?;
            log_start = last_zxid;
        }
        if has_consent {
            // Like a wiped member, this one makes up for a forgotten promise by abstaining, or else
            // by skipping epochs.
            let epoch = EpochFiles::highest(&*disk, store.snap_dir()).max(last_zxid.epoch());
            EpochFiles::reset_accepted(&*disk, store.snap_dir(), epoch)?;
        }
        let epochs = EpochFiles::open(Arc::clone(&disk), store.snap_dir(), last_zxid, || {
            on_damage("currentEpoch")
        });
        let epochs = epochs.map_err(|error| match error {
            StorageError::AcceptedEpochLost { .. } => refusal(store.dirs(), error, MEMBER_ADVICE),
            error => error,
        })?;
        let id_path = store.snap_dir().join(ENSEMBLE_ID_FILE);
        let ensemble_id = match read_value(&*disk, &id_path, "a hexadecimal ensemble id") {
            Err(StorageError::Malformed { .. }) => {
                on_damage(ENSEMBLE_ID_FILE)?;
                None
            }
            read => read?,
        };
        store.allow_voting(has_consent)?;
        store.clear_consents()?;
        let Manifest {
            lost,
            consent,
            ends,
            ..
        } = manifest.get();
        store.log_start = log_start;
        let state = RecoveredState {
            accepted_epoch: Epoch(epochs.accepted()),
            current_epoch: Epoch(epochs.current()),
            base_zxid,
            txns: recent.into_iter().map(entry_to_txn).collect(),
            log_start,
            epoch_ends: ends,
            may_have_lost_log: lost.is_some(),
            is_known_new: false,
            consent,
            // Apache ZooKeeper may have left uncommitted transactions between the repeated ones.
            needs_snapshot: report.has_overlap && database.digest_mismatch().is_some(),
            last_known_zxid: lost.unwrap_or_default(),
            ensemble_id,
            ensemble_id_seed: random(data_dir)?,
            repair_command: repair_command(store.dirs()),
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
        let data_dir = parent(self.snap_dir());
        let files = ConfigFiles::open(disk, path, data_dir, my_id, &mut membership)?;
        self.config_files = Some(files);
        Ok(membership)
    }

    fn lock(
        disk: Arc<dyn Disk>,
        data_dir: &Path,
        config: &ServerConfig,
    ) -> Result<Self, StorageError> {
        let dir = DataDir::open(&*disk, data_dir, config.data_log_dir.as_deref())?;
        for dir in [dir.snap_dir(), dir.log_dir()] {
            remove_files(&*disk, dir, &list_files(&*disk, dir, is_temp)?)?;
        }
        Ok(Self {
            files: Arc::new(Files::new(disk, dir, config.snapshot_compression)),
            log_options: LogOptions {
                preallocate: config.pre_alloc_kb.saturating_mul(1024),
                force_sync: config.force_sync,
                size_limit: config.txn_log_size_limit_kb.saturating_mul(1024),
            },
            extended_types: config.extended_types,
            trust_empty: config.trust_empty,
            retain_count: (!config.purge_interval.is_zero()).then_some(config.snap_retain_count),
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

    /// Lets the member vote with the data that it has, after a repair or if there is an `initialize`
    /// file (disk-formats, 8.3).
    fn allow_voting(&self, has_consent: bool) -> Result<(), StorageError> {
        let (disk, manifest) = (self.disk(), &self.files.manifest);
        let allow = |epoch| {
            self.cut_to_prefix()?;
            // The operator has given up whatever the member is known to have logged.
            manifest.update(|manifest| {
                (manifest.lost, manifest.consent) =
                    (Some(Zxid(0)), manifest.consent.max(Some(epoch)))
            })
        };
        if has_consent {
            allow(self.skip_epochs()?)?;
        }
        // List them again each time, because the two directories may be the same.
        while let Some(marker) = self.initialize_files()?.pop() {
            if manifest.get().lost.is_some() {
                allow(Epoch(0))?;
            }
            remove_files(disk, parent(&marker), std::slice::from_ref(&marker))?;
        }
        Ok(())
    }

    fn initialize_files(&self) -> Result<Vec<PathBuf>, StorageError> {
        let mut markers = Vec::new();
        for dir in self.dirs().map(parent) {
            markers.extend(list_files(self.disk(), dir, |name| name == "initialize")?);
        }
        Ok(markers)
    }

    /// Recovers at startup, and also returns whether the operator has accepted the files.
    ///
    /// Fails if the history is damaged, unless something allows the server to cut it. A member's
    /// cut is left pending.
    fn start(
        &mut self,
        is_member: bool,
    ) -> Result<(Database, RecoveryReport, Recent, bool), StorageError> {
        let (started, files) = (Instant::now(), Arc::clone(&self.files));
        let mut database = Database::empty(self.extended_types);
        let accepted = files.scan_with_consent(&mut database)?;
        let has_consent = accepted.is_some();
        let may_be_rolled_back = !has_consent && files.has_consent_without_log(&mut database)?;
        let mut recovery = match accepted {
            Some(recovery) => recovery,
            None => files.scan(self.trust_empty, &mut database)?,
        };
        // Voting with the data that the member has must not cut an intact log either.
        let is_initialized = is_member && !self.initialize_files()?.is_empty();
        if is_initialized && recovery.may_be_replaced()? {
            let dirs = [files.dir.snap_dir(), files.dir.log_dir()];
            recovery = Recovery::scan_accepted(&*files.disk, dirs, &mut database)?;
        }
        let (report, manifest) = (&recovery.report, &recovery.manifest);
        if !is_member && !has_consent && !member_files(self.disk(), self.snap_dir())?.is_empty() {
            return Err(member_refusal(self.dirs()));
        }
        let is_unsynced = manifest.may_have_lost_unsynced(self.disk());
        let (may_cut, advice) = if is_member {
            // Files that only Apache ZooKeeper has used may be unusual on every member at once.
            (
                recovery.has_manifest || recovery.has_gap_within_file(),
                MEMBER_ADVICE,
            )
        } else {
            (is_unsynced && recovery.is_damage_in_tail(), DAMAGE_ADVICE)
        };
        if let Some(damage) = (recovery.damage.as_ref()).filter(|_| !may_cut && !has_consent) {
            return Err(refusal(self.dirs(), damage.clone(), advice));
        }
        // Make room before the first write.
        if let Some(retain) = self.retain_count.filter(|_| recovery.can_purge()) {
            // A corrupt snapshot can look complete, and must not take a valid one's place.
            let is_corrupt = |warning: &&_| matches!(warning, CorruptSnapshot { .. });
            let corrupt = report.warnings.iter().filter(is_corrupt).count();
            files.purge(retain.max(MIN_RETAIN_COUNT).saturating_add(corrupt));
        }
        files.expire_displaced();
        self.plan_cut(&mut recovery, is_member)?;
        if is_unsynced {
            tracing::warn!(
                "this server ran with forceSync=no, did not stop cleanly, and the machine may have \
                 restarted since, so it may have lost writes"
            );
        }
        // An empty directory proves nothing, even with the epoch files of Apache ZooKeeper.
        let is_empty = !recovery.has_manifest && recovery.report.last_zxid == Zxid(0);
        if is_unsynced || may_be_rolled_back || is_member && is_empty {
            recovery.manifest.mark_lost(recovery.report.last_zxid);
        }
        if has_consent || may_be_rolled_back || is_initialized && recovery.damage.is_some() {
            // The files may hold another history now.
            recovery.manifest.ends = Default::default();
        }
        // A member's log sets this for each file.
        let unsynced = (!is_member && !self.log_options.force_sync)
            .then(|| self.disk().boot_id().unwrap_or_default());
        // Until the cut is complete, the old value explains the damage.
        if recovery.damage.is_none() {
            recovery.manifest.unsynced.clone_from(&unsynced);
        }
        let (report, recent) = self.finish_recovery(recovery, &database, started)?;
        if !is_member && files.has_pending_cut() {
            self.cut_to_prefix()?;
            files
                .manifest
                .update(|manifest| manifest.unsynced = unsynced)?;
        }
        Ok((database, report, recent, has_consent))
    }

    /// Makes the verified history durable, and records where it ends. The log must be closed.
    pub(super) fn finish_recovery(
        &mut self,
        recovery: Recovery<'_>,
        database: &Database,
        started: Instant,
    ) -> Result<(RecoveryReport, Recent), StorageError> {
        recovery.clean_up()?;
        let mut manifest = recovery.verified_manifest()?;
        if manifest.token == 0 {
            manifest.token = random(self.snap_dir())?;
        }
        let (files, report) = (&self.files, recovery.report);
        files.manifest.set(manifest);
        // Until the cut, the files show the damage themselves, and a remount can still undo it.
        if recovery.damage.is_none() {
            // The stored manifest stays true until the next change, which writes all of it.
            let stored = files.manifest.update(|_| ());
            StorageError::unless_disk_full(stored.and_then(|()| files.write_token()))?;
            self.open_watermark()?;
        }
        (files.last_logged).store(report.last_zxid.0, Ordering::Release);
        files.expire_displaced();
        if (report.warnings.iter())
            .any(|warning| matches!(warning, CorruptSnapshot { .. } | CorruptLog { .. }))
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
        self.files.metrics.recovery.add(started.elapsed());
        tracing::info!(
            path = %self.snap_dir().display(),
            zxid = %database.tree.last_zxid(),
            replayed = report.replayed,
            nodes = database.tree.node_count(),
            took_ms = started.elapsed().as_millis() as u64,
            "recovered state from the data directory"
        );
        Ok((report, recovery.recent))
    }

    pub(super) fn open_watermark(&self) -> Result<(), StorageError> {
        if !self.log_options.force_sync {
            return Ok(());
        }
        let opened = Watermark::open(self.disk(), self.log_dir());
        StorageError::unless_disk_full(
            opened.map(|watermark| drop(self.files.manifest.watermark.set(watermark))),
        )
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
    crate::random::u64().map_err(StorageError::io("generate a random id for", dir))
}
