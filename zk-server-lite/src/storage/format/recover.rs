//! Startup recovery, which loads the newest valid snapshot and replays the log (disk-formats, 6).
//!
//! Recovery first reads everything and changes nothing. It either proves the history complete, or
//! finds the prefix that it can vouch for. Only then does it clean up after a crash.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use zk_proto::Zxid;
use zk_proto::txn::{FileHeader, decode_txn};

use super::disk::{Disk, exists, read_full, read_value};
use super::displace::DisplacedSet;
use super::entry::OVERHEAD_BYTES;
use super::error::{Corruption, StorageError};
use super::history::{Doubt, HistoryReader};
use super::manifest::{Manifest, TOKEN_FILE};
use super::names;
use super::read_ahead::read_ahead;
use super::reader::{LogEntry, LogReader};
use super::snapshot_read;
use super::txn_log::MAX_UNSYNCED_BYTES;
use super::{EpochFiles, Restore};

/// The size at which the reader thread hands a batch of entries to the replaying thread.
const BATCH_BYTES: usize = 256 << 10;
/// The number of recent transactions that a member keeps in memory for syncing learners.
const RECENT_TXNS: usize = 500;
/// The size limit for those transactions.
const RECENT_BYTES: u64 = 16 << 20;
/// The maximum number of snapshots to try, as in Apache ZooKeeper.
const MAX_SNAPSHOT_CANDIDATES: usize = 100;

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
    /// Whether the log repeats entries or its files overlap, as an Apache follower's can.
    pub has_overlap: bool,
    /// Warnings about crash damage that was found during recovery.
    pub warnings: Vec<RecoveryWarning>,
}

/// A non-fatal problem found during recovery, most likely caused by a crash.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryWarning {
    /// A log file ends with an incomplete write, which is not part of the history.
    #[error("transaction log {} ends with an incomplete write at byte {offset}", file.display())]
    TornTail {
        /// The log file.
        file: PathBuf,
        /// The offset at which the valid entries end.
        offset: u64,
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

/// Where the verified prefix of a damaged history ends.
#[derive(Debug)]
pub(crate) struct Cut {
    pub(crate) last_zxid: Zxid,
    /// The zxid in the name of the last log file to keep, or one after.
    pub(crate) last_file: Zxid,
    pub(crate) corrupt_snapshots: Vec<Zxid>,
    pub(crate) has_snapshot: bool,
}

/// What the operator has said about the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trust {
    Nothing,
    /// `snapshot.trust.empty`: a log without a snapshot is complete.
    Empty,
    /// `zk repair`: the files may have been replaced, so our own records alone prove no gap.
    Files,
}

/// The result of reading a data directory.
#[derive(Debug)]
pub struct Recovery<'a> {
    disk: &'a dyn Disk,
    snap_dir: &'a Path,
    log_dir: &'a Path,
    /// Describes the verified prefix if there is damage.
    pub report: RecoveryReport,
    /// The reason why the history may be incomplete.
    pub damage: Option<StorageError>,
    /// The stored manifest, or else an empty one.
    pub(crate) manifest: Manifest,
    /// Whether the directories have a manifest or a token, even an unreadable one.
    pub(crate) has_manifest: bool,
    /// Whether the logs belong to another server.
    is_unrelated: bool,
    /// The last transactions, and the zxid that precedes them.
    pub(crate) recent: (Zxid, VecDeque<LogEntry>),
    logs: Vec<(Zxid, PathBuf)>,
    /// The corrupt snapshots after the one that was loaded, newest first.
    corrupt_snapshots: Vec<Zxid>,
    history: Option<HistoryReader>,
    /// Whether more than the verified prefix had to be replayed to find its end.
    has_overshot: bool,
}

impl<'a> Recovery<'a> {
    /// Loads as much of the history into `restore` as can be verified. Changes no file.
    ///
    /// `snap_dir` and `log_dir` are `version-2` directories and may be the same. `trust_empty` is
    /// `snapshot.trust.empty` in `zoo.cfg`.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, on intact transactions that this server cannot decode, and on logs that
    /// hold two histories.
    pub fn scan(
        disk: &'a dyn Disk,
        snap_dir: &'a Path,
        log_dir: &'a Path,
        trust_empty: bool,
        restore: &mut (impl Restore + ?Sized),
    ) -> Result<Self, StorageError> {
        let trust = if trust_empty {
            Trust::Empty
        } else {
            Trust::Nothing
        };
        Self::scan_until(disk, [snap_dir, log_dir], trust, Zxid(i64::MAX), restore)
    }

    /// Like [`scan`](Self::scan), but keeps everything up to a gap that the files themselves do not
    /// refute. The result does not depend on any setting.
    pub(crate) fn scan_accepted(
        disk: &'a dyn Disk,
        dirs: [&'a Path; 2],
        restore: &mut (impl Restore + ?Sized),
    ) -> Result<Self, StorageError> {
        let mut recovery = Self::scan_until(disk, dirs, Trust::Files, Zxid(i64::MAX), restore)?;
        // Another server's log may well continue the snapshot, unless its digests say otherwise.
        if std::mem::take(&mut recovery.is_unrelated) && restore.digest().is_none() {
            return Self::scan(disk, dirs[0], dirs[1], false, restore);
        }
        Ok(recovery)
    }

    fn scan_until(
        disk: &'a dyn Disk,
        [snap_dir, log_dir]: [&'a Path; 2],
        mut trust: Trust,
        doubt_until: Zxid,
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
            logs: Vec::new(),
            corrupt_snapshots: Vec::new(),
            history: None,
            has_overshot: false,
        };
        let manifest = Manifest::read(disk, snap_dir);
        let token = read_value::<u64>(disk, &log_dir.join(TOKEN_FILE), "a number");
        // Without its original manifest, a log may lack its first epochs.
        let is_original = matches!(manifest, Ok(Some(Manifest { lost: None, .. })));
        if trust == Trust::Empty && !is_original && !matches!(token, Ok(None)) {
            trust = Trust::Nothing;
        }
        recovery.has_manifest = !matches!((&manifest, &token), (Ok(None), Ok(None)));
        let token = recovery.note_damage(token)?.flatten();
        match recovery.note_damage(manifest)?.flatten() {
            Some(manifest) => recovery.manifest = manifest,
            None => recovery.manifest.token = token.unwrap_or(0),
        }
        recovery.is_unrelated = token.is_some_and(|token| token != recovery.manifest.token);
        recovery.manifest.add_watermark(disk, log_dir);
        let replayed = recovery.load(trust, doubt_until, restore);
        recovery.note_damage(replayed)?;
        if recovery.has_overshot {
            let last = recovery.report.last_zxid;
            return Self::scan_until(disk, [snap_dir, log_dir], trust, last, restore);
        }
        Ok(recovery)
    }

    /// Returns `self` if the history is complete.
    ///
    /// # Errors
    ///
    /// Returns the damage otherwise.
    pub fn complete(self) -> Result<Self, StorageError> {
        self.damage.clone().map_or(Ok(self), Err)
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
                | StorageError::ConflictingLogs { .. }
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
        trust: Trust,
        doubt_until: Zxid,
        restore: &mut (impl Restore + ?Sized),
    ) -> Result<(), StorageError> {
        self.corrupt_snapshots = self.load_snapshot(restore)?;
        // List these last, so that a running server's logs have all that its other files refer to.
        self.logs = names::list_logs(self.disk, self.log_dir)?;
        let base = self.report.snapshot.unwrap_or_default();
        (self.report.last_zxid, self.recent.0) = (base, base);
        // A snapshot that the manifest does not know of may be a restored backup.
        let open = self.manifest.open.map(|(first, _)| first);
        let is_open = open.is_some() && open == self.logs.last().map(|(first, _)| *first);
        if base > self.manifest.last && !is_open {
            self.manifest.ends = Default::default();
        }
        // Falling back to an older snapshot is safe only if the log contains the zxids of the
        // corrupt ones (disk-formats, 2).
        let mut manifest = self.manifest.clone();
        manifest.checkpoints.extend(&self.corrupt_snapshots);
        let mut is_usable = true;
        if self.report.snapshot.is_none() {
            restore.reset();
            restore.on_snapshot_loaded(Zxid(0), None);
            if let Some(log) = self.first_nonempty_log()?.filter(|_| trust != Trust::Empty) {
                self.damage.get_or_insert(StorageError::NoSnapshot { log });
            }
            // Only a log that starts with the first transaction is of any use without a snapshot.
            // If that is in a later epoch, the checkpoint raises a doubt about it.
            if self.damage.is_some() {
                manifest.checkpoints.insert(Zxid(1));
                is_usable = self.logs.first().is_some_and(|(first, _)| {
                    *first == Zxid(1) || first.counter() == 1 && trust == Trust::Files
                });
            }
        }
        if self.is_unrelated {
            let dir = self.log_dir.to_owned();
            self.damage = Some(StorageError::UnrelatedLog { dir });
            is_usable &= trust == Trust::Files;
        }
        if !is_usable {
            return Ok(());
        }
        let mut history = HistoryReader::new(self.log_dir, self.logs.clone(), base, manifest);
        (history.doubt_until, history.may_be_replaced) = (doubt_until, trust == Trust::Files);
        let replayed = self.replay(&mut history, restore);
        let replayed = replayed.and_then(|()| history.check_end());
        for (file, end) in &history.finished {
            let (file, offset) = (file.clone(), end.offset);
            if end.is_damaged {
                continue;
            }
            let warning = if end.data_end > offset {
                RecoveryWarning::TornTail { file, offset }
            } else if offset == 0 {
                RecoveryWarning::MissingHeader { file }
            } else {
                continue;
            };
            self.report.warnings.push(warning);
        }
        self.report.has_overlap = history.has_overlap;
        let harmless = history.harmless.take();
        (self.report.warnings).extend(harmless.map(|error| RecoveryWarning::CorruptLog { error }));
        self.history = Some(history);
        match (replayed, self.corrupt_snapshots.first()) {
            (Err(error @ StorageError::Io { .. }), _) => Err(error),
            (_, Some(&corrupt)) if corrupt > self.report.last_zxid && self.damage.is_none() => {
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
        let zxids = corrupt.iter().map(|(zxid, _)| *zxid).collect();
        if let Some((_, error)) = corrupt.into_iter().next() {
            let (dir, cause) = (self.snap_dir.to_owned(), Box::new(error));
            self.damage = Some(StorageError::NoValidSnapshot { dir, count, cause });
        }
        Ok(zxids)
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
            while bytes < BATCH_BYTES && read.is_ok() && history.doubt.is_none() {
                match history.next(disk) {
                    Ok(Some(entry)) => {
                        bytes += entry.payload.len();
                        batch.push(entry);
                    }
                    Ok(None) => break,
                    Err(error) => read = Err(error),
                }
            }
            (!batch.is_empty()).then(|| (batch, history.doubt.take()))
        });
        read_ahead(self.log_dir, batches, |mut batches| {
            (&mut batches).try_for_each(|(batch, doubt)| self.apply(batch, doubt, restore))
        })?;
        read
    }

    /// Replays a batch. `doubt` is damage unless the last entry's digest shows that nothing is missing.
    fn apply(
        &mut self,
        batch: Vec<LogEntry>,
        mut doubt: Option<Doubt>,
        restore: &mut (impl Restore + ?Sized),
    ) -> Result<(), StorageError> {
        for (entry, count) in batch.iter().zip(1..) {
            let (header, txn, digest) = decode_txn(&entry.payload).map_err(|error| {
                let log = self.logs.iter().rfind(|(first, _)| *first <= entry.zxid);
                let file = log.map_or(self.log_dir, |(_, path)| path);
                StorageError::corrupt(file, entry.offset, error)
            })?;
            let doubt = doubt.take_if(|_| count == batch.len());
            // After an earlier mismatch, the digests prove nothing.
            let expected = digest.filter(|_| doubt.is_some() && restore.digest().is_some());
            restore.replay_txn(&header, &txn, digest);
            if let Some(doubt) = doubt {
                let is_match = expected.map(|expected| Some(expected) == restore.digest());
                self.resolve(doubt, entry.zxid, is_match)?;
            }
            self.report.last_zxid = entry.zxid;
            self.manifest.ends.push(entry.zxid);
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

    /// Decides whether transaction `found` continues the history. `is_match` says whether its digest
    /// matches, if that is known.
    fn resolve(
        &mut self,
        doubt: Doubt,
        found: Zxid,
        is_match: Option<bool>,
    ) -> Result<(), StorageError> {
        let previous = self.report.last_zxid;
        let is_skipped = |zxid: &Zxid| previous < *zxid && *zxid < found;
        // Without a digest, accept only what Apache ZooKeeper logged after this server last ran.
        let is_foreign = match self.report.snapshot {
            Some(_) => is_skipped(&self.manifest.last),
            None => !self.has_manifest,
        };
        let is_clean = matches!(doubt.damage, StorageError::ZxidGap { .. })
            && self.corrupt_snapshots.is_empty();
        // The digest does not cover sessions or `/zookeeper`, so it cannot overrule a true record.
        let skips_txn = (self.manifest.checkpoints.iter())
            .any(|checkpoint| is_skipped(checkpoint) && checkpoint.counter() > 0);
        if !is_match.unwrap_or(is_foreign && is_clean) || skips_txn && self.is_anchored(found)? {
            self.has_overshot = true;
            return Err(doubt.damage);
        }
        if doubt.contradicts_manifest {
            self.manifest.checkpoints.retain(|zxid| !is_skipped(zxid));
            let dir = self.log_dir.to_owned();
            self.damage
                .get_or_insert_with(|| StorageError::ReplacedLog {
                    dir,
                    previous,
                    found,
                    is_verified: is_match.is_some(),
                });
        }
        Ok(())
    }

    /// Returns whether the history up to `zxid` is known to be the one that the manifest describes.
    fn is_anchored(&self, zxid: Zxid) -> Result<bool, StorageError> {
        let Some((first, checksum)) = self.manifest.anchor.filter(|(first, _)| zxid <= *first)
        else {
            return Ok(false);
        };
        let Some((_, path)) = self.logs.iter().find(|(start, _)| *start == first) else {
            return Ok(false);
        };
        let entry = LogReader::open(self.disk, path)?.next_entry()?;
        Ok(entry.is_some_and(|entry| u64::from(entry.checksum) == checksum))
    }

    /// Returns what is lost if the history is cut to the verified prefix.
    pub(crate) fn loss(&self) -> Result<Loss, StorageError> {
        let last_good_zxid = self.report.last_zxid;
        let known = [self.manifest.lost, self.corrupt_snapshots.first().copied()];
        let known = known.into_iter().flatten().chain([self.manifest.last]);
        let (mut last, mut readable_txns) = (known.fold(last_good_zxid, Zxid::max), 0);
        // A whole entry is unreadable, as opposed to preallocated space.
        if let Some(StorageError::Corrupt {
            corruption: Corruption::ChecksumMismatch,
            ..
        }) = self.damage
        {
            last = last.max(Zxid(last_good_zxid.0.saturating_add(1)));
        }
        let from = (self.logs.iter()).rposition(|(first, _)| *first <= last_good_zxid);
        // Without damage, any later entries are part of a torn write, or have been logged since.
        let has_lost_entries = self.damage.is_some() && !self.is_unrelated;
        for (_, path) in self.logs[from.unwrap_or(0)..]
            .iter()
            .filter(|_| has_lost_entries)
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

    pub(crate) fn cut(&self) -> Cut {
        Cut {
            last_zxid: self.report.last_zxid,
            last_file: if self.is_unrelated {
                Zxid(0)
            } else {
                self.last_file()
            },
            corrupt_snapshots: self.corrupt_snapshots.clone(),
            has_snapshot: self.report.snapshot.is_some(),
        }
    }

    /// Returns the zxid in the name of the log file in which the verified prefix ends, or one after.
    fn last_file(&self) -> Zxid {
        let last = self.report.last_zxid;
        self.history
            .as_ref()
            .map_or(last, |history| history.last_file.min(last))
    }

    /// Returns whether intact entries of one file skip zxids. An Apache follower can log that.
    pub(crate) fn has_gap_within_file(&self) -> bool {
        let first_entry = FileHeader::LENGTH as u64;
        matches!(self.damage, Some(StorageError::ZxidGap { offset, .. }) if offset > first_entry)
    }

    /// Returns whether the damage is a gap that only the manifest shows, before a log that this
    /// server may not have written.
    pub(crate) fn may_be_replaced(&self) -> Result<bool, StorageError> {
        let Some(StorageError::ZxidGap { found, .. }) = self.damage else {
            return Ok(false);
        };
        // A power failure can also take the anchor, but leaves no log that the manifest lacks.
        let is_explained =
            self.manifest.may_have_lost_unsynced(self.disk) && found <= self.manifest.last;
        Ok(found.counter() == 1 && !is_explained && !self.is_anchored(found)?)
    }

    pub(crate) fn has_logs(&self) -> bool {
        !self.logs.is_empty()
    }

    /// Returns whether the only damage is in the log that was written after the manifest.
    pub(crate) fn is_damage_in_tail(&self) -> bool {
        use StorageError::{Corrupt, ZxidGap};
        self.can_purge()
            && self.report.last_zxid >= self.manifest.last
            && matches!(self.damage, Some(Corrupt { .. } | ZxidGap { .. }))
    }

    /// Returns whether the files before the snapshot are known to be older parts of this history.
    pub(crate) fn can_purge(&self) -> bool {
        self.report.snapshot.is_some() && !self.is_unrelated && !self.report.has_overlap
    }

    /// Fails if a member has cut its history because of damage, and has yet to resync.
    pub(crate) fn check_resynced(&self) -> Result<(), StorageError> {
        let last = self.report.last_zxid;
        let is_member = self.damage.is_none() && EpochFiles::exist(self.disk, self.snap_dir);
        match self.manifest.lost.filter(|_| is_member) {
            Some(logged) if logged > last => Err(StorageError::NotResynced { last, logged }),
            _ => Ok(()),
        }
    }

    /// Returns the manifest for the history that was verified, once it is durable. It keeps the
    /// evidence of any damage.
    pub(crate) fn verified_manifest(&self) -> Result<Manifest, StorageError> {
        let snapshots = names::list_snapshots(self.disk, self.snap_dir)?;
        let oldest = snapshots.iter().take(MAX_SNAPSHOT_CANDIDATES).next_back();
        let (oldest, last) = (
            oldest.map_or(Zxid(0), |(zxid, ..)| *zxid),
            self.report.last_zxid,
        );
        let mut manifest = self.manifest.clone();
        let checkpoints = &mut manifest.checkpoints;
        // The log before the snapshot is not verified, so an older one must not skip this zxid.
        checkpoints.extend(self.report.snapshot);
        checkpoints.extend(self.history.iter().flat_map(|history| &history.epoch_ends));
        manifest.ends.truncate(last);
        if self.damage.is_none() {
            checkpoints.retain(|zxid| (oldest.max(Zxid(1))..=last).contains(zxid));
            manifest.seal(last);
        }
        Ok(manifest)
    }

    /// Makes everything that was replayed durable, and displaces a torn write unless there is damage.
    /// Needs no free space.
    pub fn clean_up(&self) -> Result<(), StorageError> {
        let disk = self.disk;
        for warning in &self.report.warnings {
            tracing::warn!("{warning}");
        }
        let both = [self.snap_dir, self.log_dir];
        let finished = self
            .history
            .as_ref()
            .map_or(&[][..], |history| &history.finished);
        for (index, (path, end)) in finished.iter().enumerate() {
            let is_last = index + 1 == finished.len();
            if is_last && end.data_end == 0 && self.damage.is_none() {
                (disk.remove(path)).map_err(StorageError::io("remove", path))?;
                continue;
            }
            // A purge may have removed an old file since it was read.
            if !is_last && !exists(disk, path)? {
                continue;
            }
            let is_open = is_last
                && self
                    .history
                    .as_ref()
                    .is_some_and(|history| !history.is_sealed());
            let recent = self.recent.1.back().map(|entry| entry.offset);
            make_durable(disk, path, is_last, is_open.then_some((end.offset, recent)))
                .map_err(StorageError::io("fsync", path))?;
            if is_open && end.data_end > end.offset && self.damage.is_none() {
                // If it stays, the next file's first zxid shows that it is not part of the history.
                let (set, last) = (DisplacedSet::new(disk, both)?, self.report.last_zxid);
                StorageError::unless_disk_full(set.truncate_log(
                    self.log_dir,
                    last,
                    self.last_file(),
                ))?;
            }
        }
        // Like file contents, a directory entry can be visible without being durable.
        for dir in &both[usize::from(self.snap_dir == self.log_dir)..] {
            disk.sync_dir(dir).map_err(StorageError::io("fsync", dir))?;
        }
        Ok(())
    }
}

/// Makes a replayed log file durable before any new transactions are logged.
///
/// After a kill or a failed fsync, its end may exist only in the page cache. A power failure could
/// then lose those entries but keep the next file, or undo a truncation. A failed fsync marks the
/// pages clean, so an unsealed `tail` is written again. It is the offset at which the valid
/// entries end, and the offset of the last one.
fn make_durable(
    disk: &dyn Disk,
    path: &Path,
    is_last: bool,
    tail: Option<(u64, Option<u64>)>,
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
        let from = end.saturating_sub(MAX_UNSYNCED_BYTES);
        let from = from.min(last_entry.unwrap_or(from));
        let mut tail = vec![0; (end - from) as usize];
        if read_full(&*file, &mut tail, from)? < tail.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        file.write_at(&tail, from)?;
    }
    file.sync()
}
