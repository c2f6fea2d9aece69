//! Locking and recovery of the data directory at startup.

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
use crate::storage::{
    DataDir, Disk, EpochFiles, LogChunkReader, LogOptions, LogState, RecoverOptions,
    RecoveryReport, StorageError, check_not_member, open_session_secret, read_log_tail, read_value,
    recover,
};

/// The maximum zxid that the server accepts from recovery. A higher value would leave too few zxids
/// for new transactions.
const MAX_STARTUP_ZXID: Zxid = Zxid(i64::MAX - (1 << 56));

/// Number of recent transactions kept in memory for syncing learners.
const COMMITTED_LOG_TXNS: usize = 500;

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
        let secret = open_session_secret(store.disk(), store.snap_dir())?;
        let (mut database, report) = store.recover()?;
        let was_repaired = database.finish_standalone_recovery();
        let last_zxid = database.tree.last_zxid();
        if last_zxid > report.last_zxid {
            tracing::warn!(
                zxid = %last_zxid,
                last_logged_zxid = %report.last_zxid,
                "latest snapshot is ahead of the transaction log, so some transactions are lost; \
                 continuing from the snapshot's highest zxid"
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
        }
        store.open_log()?;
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
        let id_path = store.snap_dir().join(ENSEMBLE_ID_FILE);
        let random = || {
            let number = getrandom::u64().map_err(std::io::Error::other);
            number.map_err(StorageError::io("generate a random id for", data_dir))
        };
        let mut log_state = LogState::open(&*disk, &store.files.dir, random()?)?;
        let (database, report) = store.recover()?;
        store.log_start = report.snapshot.unwrap_or_default();
        let (base_zxid, tail) =
            read_log_tail(&*disk, store.log_dir(), store.log_start, COMMITTED_LOG_TXNS)?;
        if report.snapshot.is_none() {
            // Nothing shows that a log without a snapshot is complete, whatever this member's
            // `snapshot.trust.empty` says.
            if report.replayed > 0 {
                log_state.is_lost = true;
                log_state.store(&*disk, &store.files.dir)?;
            }
            // Use zxid 0 even if a log was just replayed because of `snapshot.trust.empty`. A
            // snapshot at a later zxid would prevent truncating the log to an earlier point.
            store.write_snapshot(&Database::empty(config.extended_types))?;
        }
        let last_zxid = database.tree.last_zxid();
        let epochs = EpochFiles::open(Arc::clone(&disk), store.snap_dir(), last_zxid)?;
        log_state.apply_initialize_file(&*disk, &store.files.dir)?;
        let state = RecoveredState {
            accepted_epoch: Epoch(epochs.accepted()),
            current_epoch: Epoch(epochs.current()),
            base_zxid,
            txns: tail.into_iter().map(entry_to_txn).collect(),
            log_start: store.log_start,
            may_have_lost_log: log_state.is_lost,
            ensemble_id: read_value(store.disk(), &id_path, "a hexadecimal ensemble id")?,
            ensemble_id_seed: random()?,
        };
        (store.epochs, store.log_state) = (Some(epochs), Some(log_state));
        store.open_log()?;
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

    fn lock(
        disk: Arc<dyn Disk>,
        data_dir: &Path,
        config: &ServerConfig,
    ) -> Result<Self, StorageError> {
        let dir = DataDir::open(&*disk, data_dir, config.data_log_dir.as_deref())?;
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
            log_state: None,
            config_files: None,
            log: None,
            staged_snapshot: Vec::new(),
            pending_appends: Vec::new(),
            log_start: Zxid(0),
            chunk_reader: LogChunkReader::default(),
        })
    }

    /// Loads the newest snapshot and replays the log, which must be closed.
    pub(super) fn recover(&mut self) -> Result<(Database, RecoveryReport), StorageError> {
        let start = Instant::now();
        let mut database = Database::empty(self.extended_types);
        let options = RecoverOptions {
            trust_empty: self.trust_empty,
            ..RecoverOptions::default()
        };
        let report = recover(
            self.disk(),
            self.snap_dir(),
            self.log_dir(),
            &options,
            &mut database,
        )?;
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
        Ok((database, report))
    }

    pub(super) fn write_snapshot(&self, database: &Database) -> Result<(), StorageError> {
        let (mut encoder, mut chunk) = (SnapshotEncoder::new(&database.tree), BytesMut::new());
        let mut writer = self.files.create_snapshot(encoder.zxid())?;
        while !encoder.is_done() {
            encoder.next_chunk(&database.tree, &database.sessions, CHUNK_LIMIT, &mut chunk);
            writer.write(&chunk)?;
        }
        self.files
            .snapshot_bytes
            .store(writer.bytes_written(), Ordering::Release);
        writer
            .finish(Some(database.tree.snapshot_digest()))
            .map(drop)
    }
}
