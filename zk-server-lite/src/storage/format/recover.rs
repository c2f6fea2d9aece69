//! Startup recovery, which loads the newest valid snapshot and replays the log (disk-formats, 6).
//!
//! Recovery first reads everything and changes nothing. It either proves the history complete, or
//! finds the prefix that it can vouch for. Only then does it clean up after a crash.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use zk_proto::Zxid;
use zk_proto::txn::decode_txn;

use super::Restore;
use super::disk::{Disk, read_full, read_value};
use super::entry::OVERHEAD_BYTES;
use super::epochs::EpochFiles;
use super::error::{Corruption, StorageError};
use super::history::HistoryReader;
use super::manifest::{Manifest, TOKEN_FILE};
use super::names;
use super::read_ahead::read_ahead;
use super::reader::{LogEnd, LogEntry, LogReader};
use super::snapshot_read;
use super::txn_log::MAX_UNSYNCED_BYTES;

/// The size at which the reader thread hands a batch of entries to the replaying thread.
const BATCH_BYTES: usize = 256 << 10;
/// The number of recent transactions that a member keeps in memory for syncing learners.
const RECENT_TXNS: usize = 500;
/// The size limit for those transactions.
const RECENT_BYTES: u64 = 16 << 20;
/// The maximum number of snapshots to try, as in Apache ZooKeeper.
const MAX_SNAPSHOT_CANDIDATES: usize = 100;

/// Options for [`recover()`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoverOptions {
    /// Whether to replay the log even if there is no snapshot. This assumes that the log is
    /// complete.
    ///
    /// Corresponds to `snapshot.trust.empty` in `zoo.cfg`. Defaults to `false`.
    pub trust_empty: bool,
    /// Whether to erase incomplete log entries, remove temporary files and fsync the recovered
    /// data.
    ///
    /// Defaults to `true`. If `false`, recovery does not modify the directory.
    pub repair: bool,
}

impl Default for RecoverOptions {
    fn default() -> Self {
        Self {
            trust_empty: false,
            repair: true,
        }
    }
}

/// A summary of a successful recovery.
#[derive(Debug, Default)]
pub struct RecoveryReport {
    /// The zxid of the last transaction in the database, or 0 if there is none.
    pub last_zxid: Zxid,
    /// The zxid of the snapshot that was loaded, if any.
    pub snapshot: Option<Zxid>,
    /// The uncompressed size of the loaded snapshot in bytes.
    pub snapshot_bytes: u64,
    /// The number of transactions replayed from the log.
    pub replayed: u64,
    /// The total size of the replayed log entries in bytes.
    pub replayed_bytes: u64,
    /// Warnings about crash damage that was found during recovery.
    pub warnings: Vec<RecoveryWarning>,
}

/// A non-fatal problem found during recovery, most likely caused by a crash.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryWarning {
    /// A log file ended with an incomplete write, which was discarded.
    #[error(
        "transaction log {} ends with an incomplete write; discarded {bytes} bytes at offset \
         {offset}",
        file.display()
    )]
    TornTail {
        /// The log file.
        file: PathBuf,
        /// The offset at which the valid entries end.
        offset: u64,
        /// The number of bytes discarded.
        bytes: u64,
    },
    /// A log file has no header.
    #[error(
        "ignoring empty transaction log {}, left by a crash before its first entry was written",
        file.display()
    )]
    MissingHeader {
        /// The log file.
        file: PathBuf,
    },
    /// A log file is damaged, but no transaction after the snapshot is affected.
    #[error("ignoring damage that affects no needed transaction: {error}")]
    CorruptLog {
        /// The damage.
        error: StorageError,
    },
    /// A snapshot is corrupt, so recovery loaded an older snapshot and replayed more of the log.
    #[error("falling back to an older snapshot: {error}")]
    CorruptSnapshot {
        /// The error from loading the corrupt snapshot.
        error: StorageError,
    },
}

/// Loads the newest valid snapshot into `restore`, then replays the transactions logged after that
/// snapshot.
///
/// `snap_dir` and `log_dir` are `version-2` directories and may be the same.
///
/// # Errors
///
/// Returns an error if a file cannot be read, transactions are missing, or a file has damage that
/// cannot have been caused by a crash. In that case, `restore` is only partially loaded and must
/// not be used.
pub fn recover(
    disk: &dyn Disk,
    snap_dir: &Path,
    log_dir: &Path,
    options: &RecoverOptions,
    restore: &mut (impl Restore + ?Sized),
) -> Result<RecoveryReport, StorageError> {
    let recovery = Recovery::scan(disk, snap_dir, log_dir, options.trust_empty, restore)?;
    if let Some(damage) = recovery.damage {
        return Err(damage);
    }
    if options.repair {
        recovery.clean_up()?;
    }
    Ok(recovery.report)
}

/// What a repair of a damaged history loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Loss {
    /// The zxid up to which the history is intact. Everything after it is lost.
    pub last_good_zxid: Zxid,
    /// The highest zxid that the server is known to have logged.
    pub last_known_zxid: Zxid,
    /// The number of lost transactions that can still be read from the files.
    pub readable_txns: u64,
}

/// The result of reading a data directory.
#[derive(Debug)]
pub(crate) struct Recovery<'a> {
    disk: &'a dyn Disk,
    snap_dir: &'a Path,
    log_dir: &'a Path,
    /// Describes the verified prefix if there is damage.
    pub(crate) report: RecoveryReport,
    /// The reason why the history may be incomplete.
    pub(crate) damage: Option<StorageError>,
    /// The stored manifest, or else an empty one.
    pub(crate) manifest: Manifest,
    /// Whether the directories have a manifest or a token, even an unreadable one.
    pub(crate) has_manifest: bool,
    /// Whether the logs belong to another server.
    pub(crate) is_unrelated: bool,
    /// The last transactions, and the zxid that precedes them.
    pub(crate) recent: (Zxid, VecDeque<LogEntry>),
    logs: Vec<(Zxid, PathBuf)>,
    history: Option<HistoryReader>,
}

impl<'a> Recovery<'a> {
    /// Loads as much of the history into `restore` as can be verified. Changes no file.
    ///
    /// Fails on I/O errors, and on intact transactions that this server cannot decode.
    pub(crate) fn scan(
        disk: &'a dyn Disk,
        snap_dir: &'a Path,
        log_dir: &'a Path,
        trust_empty: bool,
        restore: &mut (impl Restore + ?Sized),
    ) -> Result<Self, StorageError> {
        let mut recovery = Self {
            disk,
            snap_dir,
            log_dir,
            report: RecoveryReport::default(),
            damage: None,
            manifest: Manifest::default(),
            has_manifest: false,
            is_unrelated: false,
            recent: Default::default(),
            logs: names::list_logs(disk, log_dir)?,
            history: None,
        };
        let manifest = Manifest::read(disk, snap_dir);
        let token = read_value::<u64>(disk, &log_dir.join(TOKEN_FILE), "a number");
        // Without its manifest, a log may lack its first epochs.
        let trust_empty =
            trust_empty && (matches!(manifest, Ok(Some(_))) || matches!(token, Ok(None)));
        recovery.has_manifest = !matches!((&manifest, &token), (Ok(None), Ok(None)));
        let token = recovery.note_damage(token)?.flatten();
        match recovery.note_damage(manifest)?.flatten() {
            Some(manifest) => recovery.manifest = manifest,
            None => recovery.manifest.token = token.unwrap_or(0),
        }
        recovery.is_unrelated = token.is_some_and(|token| token != recovery.manifest.token);
        let replayed = recovery.load(trust_empty, restore);
        recovery.note_damage(replayed)?;
        Ok(recovery)
    }

    /// Records an error that describes damage, and returns any other.
    fn note_damage<T>(
        &mut self,
        result: Result<T, StorageError>,
    ) -> Result<Option<T>, StorageError> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(
                error @ (StorageError::Io { .. }
                | StorageError::Corrupt {
                    corruption: Corruption::Decode(_),
                    ..
                }),
            ) => Err(error),
            Err(damage) => {
                self.damage = Some(damage);
                Ok(None)
            }
        }
    }

    fn load(
        &mut self,
        trust_empty: bool,
        restore: &mut (impl Restore + ?Sized),
    ) -> Result<(), StorageError> {
        let corrupt = self.load_snapshot(restore)?;
        let base = self.report.snapshot.unwrap_or_default();
        (self.report.last_zxid, self.recent.0) = (base, base);
        if self.is_unrelated {
            let dir = self.log_dir.to_owned();
            return Err(StorageError::UnrelatedLog { dir });
        }
        if self.report.snapshot.is_none() {
            restore.reset();
            restore.on_snapshot_loaded(Zxid(0), None);
            if let Some(log) = self.first_nonempty_log()?.filter(|_| !trust_empty) {
                return Err(StorageError::NoSnapshot { log });
            }
        }
        // Falling back to an older snapshot is safe only if the log contains the zxids of the
        // corrupt ones (disk-formats, 2).
        let mut manifest = self.manifest.clone();
        manifest.checkpoints.extend(&corrupt);
        let mut history = HistoryReader::new(self.log_dir, self.logs.clone(), base, manifest);
        let replayed = self.replay(&mut history, restore);
        let replayed = replayed.and_then(|()| history.check_end(self.disk));
        for (file, end) in &history.finished {
            let (file, offset, bytes) = (file.clone(), end.offset, end.data_end - end.offset);
            self.report.warnings.push(match end.check(&file) {
                Ok(()) if offset == 0 => RecoveryWarning::MissingHeader { file },
                Ok(()) if bytes > 0 => RecoveryWarning::TornTail {
                    file,
                    offset,
                    bytes,
                },
                _ => continue,
            });
        }
        let harmless = history.harmless.take();
        (self.report.warnings).extend(harmless.map(|error| RecoveryWarning::CorruptLog { error }));
        self.history = Some(history);
        match (replayed, corrupt.first()) {
            (Err(error @ StorageError::Io { .. }), _) => Err(error),
            (_, Some(&corrupt)) if corrupt > self.report.last_zxid => {
                Err(StorageError::CannotFallBack {
                    dir: self.snap_dir.to_owned(),
                    corrupt,
                    fallback: base,
                })
            }
            (replayed, _) => replayed,
        }
    }

    /// Loads the newest valid snapshot, and returns the zxids of the corrupt ones after it.
    fn load_snapshot(
        &mut self,
        restore: &mut (impl Restore + ?Sized),
    ) -> Result<Vec<Zxid>, StorageError> {
        let candidates = names::list_snapshots(self.disk, self.snap_dir)?;
        let count = candidates.len();
        let mut corrupt = Vec::new();
        for (zxid, compression, path) in candidates.into_iter().take(MAX_SNAPSHOT_CANDIDATES) {
            restore.reset();
            match snapshot_read::read(self.disk, &path, zxid, compression, restore) {
                Ok(bytes) => {
                    (self.report.snapshot, self.report.snapshot_bytes) = (Some(zxid), bytes);
                    // A valid copy with another extension is not a fallback.
                    corrupt.retain(|(other, _)| *other != zxid);
                    let (zxids, errors): (_, Vec<_>) = corrupt.into_iter().unzip();
                    let warn = |error| RecoveryWarning::CorruptSnapshot { error };
                    self.report.warnings.extend(errors.into_iter().map(warn));
                    return Ok(zxids);
                }
                Err(error @ StorageError::Corrupt { .. }) => corrupt.push((zxid, error)),
                Err(error) => return Err(error),
            }
        }
        match corrupt.into_iter().next() {
            None => Ok(Vec::new()),
            Some((_, error)) => Err(StorageError::NoValidSnapshot {
                dir: self.snap_dir.to_owned(),
                count,
                source: Box::new(error),
            }),
        }
    }

    fn first_nonempty_log(&self) -> Result<Option<PathBuf>, StorageError> {
        for (_, path) in &self.logs {
            if LogReader::open(self.disk, path)?.next_entry()?.is_some() {
                return Ok(Some(path.clone()));
            }
        }
        Ok(None)
    }

    /// Applies the log. A helper thread reads and verifies it, unless it is short.
    fn replay(
        &mut self,
        history: &mut HistoryReader,
        restore: &mut (impl Restore + ?Sized),
    ) -> Result<(), StorageError> {
        let (disk, mut read) = (self.disk, Ok(()));
        let batches = std::iter::from_fn(|| {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while bytes < BATCH_BYTES && read.is_ok() {
                match history.next(disk) {
                    Ok(Some(entry)) => {
                        bytes += entry.payload.len();
                        batch.push(entry);
                    }
                    Ok(None) => break,
                    Err(error) => read = Err(error),
                }
            }
            (!batch.is_empty()).then_some(batch)
        });
        read_ahead(self.log_dir, batches, |mut batches| {
            (&mut batches).try_for_each(|batch| self.apply(batch, restore))
        })?;
        read
    }

    fn apply(
        &mut self,
        batch: Vec<LogEntry>,
        restore: &mut (impl Restore + ?Sized),
    ) -> Result<(), StorageError> {
        for entry in &batch {
            let (header, txn, digest) = decode_txn(&entry.payload).map_err(|error| {
                let log = self.logs.iter().rfind(|(first, _)| *first <= entry.zxid);
                let file = log.map_or(self.log_dir, |(_, path)| path);
                StorageError::corrupt(file, entry.offset, error)
            })?;
            restore.replay_txn(&header, &txn, digest);
            self.report.last_zxid = entry.zxid;
            self.report.replayed += 1;
            self.report.replayed_bytes += (entry.payload.len() + OVERHEAD_BYTES) as u64;
        }
        let (base, recent) = &mut self.recent;
        recent.extend(batch);
        let sizes = recent
            .iter()
            .rev()
            .take(RECENT_TXNS)
            .scan(0, |bytes, entry| {
                let before = *bytes;
                *bytes += entry.payload.len() as u64;
                (before < RECENT_BYTES).then_some(())
            });
        let excess = recent.len() - sizes.count();
        *base = (recent.drain(..excess).next_back()).map_or(*base, |entry| entry.zxid);
        Ok(())
    }

    /// Returns what is lost if the history is cut to the verified prefix.
    pub(crate) fn loss(&self) -> Result<Loss, StorageError> {
        let last_good_zxid = self.report.last_zxid;
        let (mut last, mut readable_txns) = (last_good_zxid.max(self.manifest.last), 0);
        match self.damage {
            Some(StorageError::CannotFallBack { corrupt, .. }) => last = last.max(corrupt),
            // A whole entry is unreadable, as opposed to preallocated space.
            Some(StorageError::Corrupt {
                corruption: Corruption::ChecksumMismatch,
                ..
            }) => last = last.max(Zxid(last_good_zxid.0.saturating_add(1))),
            _ => {}
        }
        let from = (self.logs.iter()).rposition(|(first, _)| *first <= last_good_zxid);
        for (_, path) in self.logs[from.unwrap_or(0)..]
            .iter()
            .filter(|_| !self.is_unrelated)
        {
            let mut reader = LogReader::open(self.disk, path)?;
            loop {
                match reader.next_entry()? {
                    Some(entry) => {
                        readable_txns += u64::from(entry.zxid > last_good_zxid);
                        last = last.max(entry.zxid);
                    }
                    None if reader.skip_damage() => {}
                    None => break,
                }
            }
        }
        Ok(Loss {
            last_good_zxid,
            last_known_zxid: last,
            readable_txns,
        })
    }

    /// Returns what the operator should do instead, if cutting the log is no way to repair this.
    pub(crate) fn other_remedy(&self) -> Option<String> {
        let token = self.log_dir.join(TOKEN_FILE);
        let has_token = self.disk.open(&token, false).is_ok();
        let token = token.display();
        Some(if self.is_member() {
            "This is an ensemble member: start it, and it resyncs from the others".into()
        } else if self.report.snapshot.is_none() && self.history.is_some() {
            "The log cannot replace a missing snapshot. Check dataDir, or restore a backup".into()
        } else if self.report.snapshot.is_none() {
            format!(
                "Check dataDir, or restore a backup. If the log is complete from log.1, move the \
                 snapshots away, delete {token} if dataDir has no txnLogState, and start once with \
                 snapshot.trust.empty=true"
            )
        } else if self.is_unrelated || self.logs.is_empty() && !has_token {
            format!(
                "Check that dataLogDir is set and mounted, and pass it to `zk repair` with \
                 --log-dir. If the logs are gone for good, restore a backup, or create an empty \
                 file {token}, alone in its directory, and run `zk repair`"
            )
        } else {
            return None;
        })
    }

    fn is_member(&self) -> bool {
        self.has_manifest && EpochFiles::exist(self.disk, self.snap_dir)
    }

    /// Fails if a member has cut its history because of damage, and has yet to resync.
    pub(crate) fn check_resynced(&self) -> Result<(), StorageError> {
        let last = self.report.last_zxid;
        match self
            .manifest
            .lost
            .filter(|_| self.damage.is_none() && self.is_member())
        {
            Some(logged) if logged > last => Err(StorageError::NotResynced { last, logged }),
            _ => Ok(()),
        }
    }

    /// Returns the manifest for the history that was verified, once it is durable.
    pub(crate) fn sealed_manifest(&self) -> Result<Manifest, StorageError> {
        let snapshots = names::list_snapshots(self.disk, self.snap_dir)?;
        let oldest = snapshots.iter().take(MAX_SNAPSHOT_CANDIDATES).next_back();
        let (oldest, last) = (oldest.map_or(Zxid(0), |it| it.0), self.report.last_zxid);
        let mut manifest = self.manifest.clone();
        let checkpoints = &mut manifest.checkpoints;
        // The log before the snapshot is not verified, so an older one must not skip this zxid.
        checkpoints.extend(self.report.snapshot);
        checkpoints.extend(self.history.iter().flat_map(|it| &it.epoch_ends));
        checkpoints.retain(|zxid| (oldest.max(Zxid(1))..=last).contains(zxid));
        if manifest.is_unsynced {
            tracing::warn!(
                "this member ran with forceSync=no and did not stop cleanly, so it may have lost \
                 writes; it does not vote until it has synced with a leader"
            );
            manifest.lost.get_or_insert_default();
        }
        manifest.seal(last);
        Ok(manifest)
    }

    /// Removes what a crash left behind, and makes everything that was replayed durable.
    pub(crate) fn clean_up(&self) -> Result<(), StorageError> {
        let disk = self.disk;
        for warning in &self.report.warnings {
            tracing::warn!("{warning}");
        }
        if let Some(history) = &self.history {
            for (index, (path, end)) in history.finished.iter().enumerate() {
                let is_last = index + 1 == history.finished.len();
                let cleaned = if is_last && end.offset == 0 && end.check(path).is_ok() {
                    disk.remove(path)
                } else {
                    let is_open = is_last && !history.is_sealed();
                    let recent = self.recent.1.back().map(|entry| entry.offset);
                    make_durable(disk, path, is_last, is_open.then_some((end, recent)))
                };
                cleaned.map_err(StorageError::io("fsync", path))?;
            }
        }
        // Like file contents, a directory entry can be visible without being durable.
        let both = [self.snap_dir, self.log_dir];
        for dir in &both[usize::from(self.snap_dir == self.log_dir)..] {
            remove_temp_files(disk, dir, |name| names::TEMP_FILES.contains(&name))?;
            disk.sync_dir(dir).map_err(StorageError::io("fsync", dir))?;
        }
        Ok(())
    }
}

/// Makes a replayed log file durable before any new transactions are logged.
///
/// After a kill or a failed fsync, its end may exist only in the page cache. A power failure could
/// then lose those entries but keep the next file, or undo a truncation. A failed fsync marks the
/// pages clean, so an unsealed `tail` is written again, with zeros in place of a torn write. It
/// comes with the offset of the last entry.
fn make_durable(
    disk: &dyn Disk,
    path: &Path,
    is_last: bool,
    tail: Option<(&LogEnd, Option<u64>)>,
) -> io::Result<()> {
    let file = disk.open(path, true)?;
    // Overwrite nothing on a disk that is failing.
    file.sync()?;
    if !is_last {
        return Ok(());
    }
    // Setting the current size again would be a no-op, so grow the file by one byte first.
    let size = file.size()?;
    file.set_size(size + 1)?;
    file.set_size(size)?;
    if let Some((end, last_entry)) = tail {
        let from = end.offset.saturating_sub(MAX_UNSYNCED_BYTES);
        let from = from.min(last_entry.unwrap_or(from));
        let mut tail = vec![0; (end.data_end - from) as usize];
        let valid = &mut tail[..(end.offset - from) as usize];
        if read_full(&*file, valid, from)? < valid.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        file.write_at(&tail, from)?;
    }
    file.sync()
}

/// Removes temporary files left by a crash.
pub(crate) fn remove_temp_files(
    disk: &dyn Disk,
    dir: &Path,
    is_temp: fn(&str) -> bool,
) -> Result<(), StorageError> {
    let listed = disk.list(dir).map_err(StorageError::io("list", dir))?;
    for name in listed.iter().filter(|name| is_temp(name)) {
        let path = dir.join(name);
        disk.remove(&path)
            .map_err(StorageError::io("remove", &path))?;
    }
    Ok(())
}
