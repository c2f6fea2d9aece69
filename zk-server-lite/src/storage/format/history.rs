//! The one reader of the history, which recovery, DIFF syncs, truncation and scrubbing share.
//!
//! It returns consecutive transactions or fails. Invalid bytes are an error only if they may hide a
//! transaction that the caller needs, so a snapshot makes the damage before it harmless.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use zk_proto::Zxid;
use zk_proto::txn::FileHeader;

use super::disk::Disk;
use super::entry::{is_error, is_successor};
use super::error::{Corruption, StorageError};
use super::manifest::Manifest;
use super::names;
use super::reader::{LogEnd, LogEntry, LogReader};

/// How far back a repeated entry is recognized.
const MAX_REPEATED_TXNS: usize = 1 << 18;
/// How many earlier files of Apache ZooKeeper to read too. A file that starts with a repeated entry
/// sorts before files that were written earlier.
const OVERLAPPING_FILES: usize = 3;

/// What has been read so far, with which repeated entries are recognized.
#[derive(Debug, Default)]
pub(crate) struct SeenTxns {
    /// The zxids and checksums of the latest transactions.
    latest: VecDeque<(Zxid, u32)>,
    /// The highest zxid that was read, even if its entry was skipped.
    highest_read: Option<Zxid>,
    /// The epoch of the current file's first entry, if that entry is a repeat.
    repeated_epoch: Option<u32>,
    /// The epochs that a file has left after it started with a repeat of theirs.
    abandoned_epochs: BTreeSet<u32>,
}

impl SeenTxns {
    /// Records that `entry` was read. Call this first, for every entry.
    pub(crate) fn on_read(&mut self, entry: &LogEntry) {
        let epoch = entry.zxid.epoch();
        if is_first_in_file(entry) {
            let covers = |highest: Zxid| highest.epoch() == epoch && entry.zxid <= highest;
            let is_repeat = self.highest_read.is_some_and(covers) && !is_error(&entry.payload);
            self.repeated_epoch = is_repeat.then_some(epoch);
        }
        if let Some(left) = self.repeated_epoch.take_if(|repeated| *repeated < epoch) {
            self.abandoned_epochs.insert(left);
        }
        self.highest_read = self.highest_read.max(Some(entry.zxid));
    }

    /// Records a new transaction.
    pub(crate) fn push(&mut self, entry: &LogEntry) {
        if self.latest.len() == MAX_REPEATED_TXNS {
            self.latest.pop_front();
        }
        self.latest.push_back((entry.zxid, entry.checksum));
    }

    fn last_zxid(&self) -> Option<Zxid> {
        self.latest.back().map(|(zxid, _)| *zxid)
    }

    fn checksum(&self, zxid: Zxid) -> Option<u32> {
        let found = self.latest.binary_search_by_key(&zxid, |(seen, _)| *seen);
        found.ok().map(|index| self.latest[index].1)
    }

    /// Returns whether the log has continued into a later epoch without `zxid`.
    fn has_skipped(&self, zxid: Zxid) -> bool {
        let is_later = |last: Zxid| last.epoch() > zxid.epoch();
        self.last_zxid().is_some_and(is_later) && self.checksum(zxid).is_none()
    }

    /// Returns whether `entry`, whose zxid is not the highest so far, is one that Apache ZooKeeper
    /// logs out of order (disk-formats, 2).
    pub(crate) fn is_repeat(&self, entry: &LogEntry) -> bool {
        let is_exact = self.checksum(entry.zxid) == Some(entry.checksum);
        let is_error_after_last = Some(entry.zxid) == self.last_zxid() && is_error(&entry.payload);
        // A file that starts with a repeat sorts before files that were written earlier. What it
        // has skipped was never committed. Nothing else explains that order.
        let is_uncommitted =
            self.has_skipped(entry.zxid) && self.abandoned_epochs.contains(&entry.zxid.epoch());
        is_exact || is_error_after_last || is_uncommitted
    }
}

fn is_first_in_file(entry: &LogEntry) -> bool {
    entry.offset == FileHeader::LENGTH as u64
}

/// Fails if `entry` starts the log that is named after `name`, but belongs to a later epoch than
/// both that name and `next_name`. It would then hide the transactions in the next log.
pub(crate) fn check_log_name(
    entry: &LogEntry,
    name: Zxid,
    next_name: Option<Zxid>,
) -> Result<(), Corruption> {
    let found = entry.zxid;
    let is_earlier = |other: Zxid| other.epoch() < found.epoch();
    if is_first_in_file(entry) && is_earlier(name) && next_name.is_some_and(is_earlier) {
        return Err(Corruption::MisnamedLog { found });
    }
    Ok(())
}

/// A sign that transactions are missing before the first one of an epoch, whose digest can refute it.
#[derive(Debug)]
pub(super) struct Doubt {
    pub(super) damage: StorageError,
    /// Whether the manifest knows of a transaction in between. Otherwise the previous file ends with
    /// invalid data, which may be a torn write that Apache ZooKeeper went past.
    pub(super) contradicts_manifest: bool,
}

/// A reader of the transactions after a given zxid, across log files.
#[derive(Debug)]
pub(crate) struct HistoryReader {
    dir: PathBuf,
    /// The files that have not been opened yet.
    files: VecDeque<(Zxid, PathBuf)>,
    /// The zxid in the name of the file in which the transactions after `base` should start.
    start_file: Zxid,
    reader: Option<LogReader>,
    /// The zxid in the name of the last file that was opened.
    first_in_file: Zxid,
    manifest: Manifest,
    base: Zxid,
    /// The zxid up to which the history is verified.
    pub(crate) last: Zxid,
    /// The zxid in the name of the file that had `last` first, or else `last`.
    pub(crate) last_file: Zxid,
    seen: SeenTxns,
    /// Whether an entry was skipped as a repeat, or came from a file that sorts too early.
    pub(super) has_overlap: bool,
    /// The zxid up to which the caller takes and resolves [`doubt`](Self::doubt) after each entry.
    pub(super) doubt_until: Zxid,
    /// Whether the operator may have replaced the files that the manifest describes.
    pub(super) may_be_replaced: bool,
    pub(super) doubt: Option<Doubt>,
    /// The invalid data since the last entry, unless a crash explains it.
    hole: Option<StorageError>,
    /// The first invalid data that turned out to hide no transaction after `base`.
    pub(super) harmless: Option<StorageError>,
    /// The last zxid of each epoch that was found to end with its file.
    pub(super) epoch_ends: BTreeSet<Zxid>,
    /// The files that have been read to their end.
    pub(super) finished: Vec<(PathBuf, LogEnd)>,
}

impl HistoryReader {
    /// Starts reading after `base`. `logs` are all log files in `dir`, oldest first.
    pub(crate) fn new(
        dir: &Path,
        mut logs: Vec<(Zxid, PathBuf)>,
        base: Zxid,
        manifest: Manifest,
    ) -> Self {
        let next = Zxid(base.0.saturating_add(1));
        let starts_at = |zxid| logs.iter().position(|(first, _)| *first == zxid);
        // The next file may start with a repeated zxid, so prefer one that is known to be needed.
        let from = starts_at(base).or_else(|| logs.iter().rposition(|(first, _)| *first <= next));
        let from = from.unwrap_or(0);
        let is_apache =
            manifest.unsynced.is_none() && logs.iter().any(|(first, _)| *first > manifest.last);
        let earlier = if is_apache { OVERLAPPING_FILES } else { 0 };
        Self {
            dir: dir.to_owned(),
            start_file: logs.get(from).map_or(Zxid(0), |(first, _)| *first),
            files: logs.split_off(from.saturating_sub(earlier)).into(),
            reader: None,
            first_in_file: Zxid(0),
            manifest,
            base,
            last: base,
            last_file: base,
            seen: SeenTxns::default(),
            has_overlap: false,
            doubt_until: Zxid(0),
            may_be_replaced: false,
            doubt: None,
            hole: None,
            harmless: None,
            epoch_ends: BTreeSet::new(),
            finished: Vec::new(),
        }
    }

    /// Returns the next transaction of a log that is known to reach `end`, or `None` from there on.
    ///
    /// This reads nothing after `end`, so the log may be written concurrently.
    pub(crate) fn next_until(
        &mut self,
        disk: &dyn Disk,
        end: Zxid,
    ) -> Result<Option<LogEntry>, StorageError> {
        if self.last >= end {
            return Ok(None);
        }
        let entry = self.next(disk)?;
        entry.map(Some).ok_or_else(|| self.missing(end))
    }

    /// Returns the next transaction, or `None` after the last file. Call
    /// [`check_end`](Self::check_end) then.
    pub(super) fn next(&mut self, disk: &dyn Disk) -> Result<Option<LogEntry>, StorageError> {
        loop {
            let Some(reader) = &mut self.reader else {
                let Some((first, path)) = self.files.pop_front() else {
                    return Ok(None);
                };
                (self.first_in_file, self.reader) = (first, Some(LogReader::open(disk, &path)?));
                continue;
            };
            if let Some(entry) = reader.next_entry()? {
                let next_name = self.files.front().map(|(name, _)| *name);
                if let Err(corruption) = check_log_name(&entry, self.first_in_file, next_name) {
                    let error = StorageError::corrupt(reader.path(), entry.offset, corruption);
                    self.skip_misnamed_log(error)?;
                } else if self.accept(&entry)? {
                    return Ok(Some(entry));
                }
            } else if let Some(mut end) = reader.end() {
                // Only a snapshot or the file's name can vouch for an entry after invalid data.
                let is_known = |(_, zxid)| zxid <= self.base || zxid == self.first_in_file;
                let is_end = !end.next_valid.is_some_and(is_known);
                let file = (self.first_in_file, reader.path());
                if is_end && self.manifest.classify(disk, file, self.last, &mut end)? {
                    self.hole = None;
                } else if let Err(error) = end.check(reader.path()) {
                    self.hole.get_or_insert(error);
                }
                if is_end || !reader.skip_damage() {
                    self.finished.push((reader.path().to_owned(), end));
                    self.reader = None;
                }
            }
        }
    }

    /// Skips the rest of the open file, or fails with `error` if its name says that it is needed.
    ///
    /// Apache ZooKeeper does not read the files before `start_file` at all.
    fn skip_misnamed_log(&mut self, error: StorageError) -> Result<(), StorageError> {
        if self.first_in_file >= self.start_file {
            return Err(error);
        }
        self.harmless.get_or_insert(error);
        self.reader = None;
        Ok(())
    }

    /// Checks that `entry` continues the history, and returns whether it is a new transaction.
    fn accept(&mut self, entry: &LogEntry) -> Result<bool, StorageError> {
        let (previous, zxid) = (self.last, entry.zxid);
        self.seen.on_read(entry);
        // The log before a snapshot may have gaps, or hold another history.
        if zxid <= self.base || zxid <= previous && self.seen.is_repeat(entry) {
            self.has_overlap |= zxid > self.base;
            // An entry that the snapshot covers says nothing about damage after later ones.
            if zxid > self.base || previous == self.base {
                self.close_hole();
            }
            return Ok(false);
        }
        let is_next = previous.0.checked_add(1) == Some(zxid.0);
        if !is_next || self.hole.is_some() {
            let file = self.reader.as_ref().map_or(&*self.dir, LogReader::path);
            if self.seen.has_skipped(zxid) {
                return Err(StorageError::ConflictingLogs {
                    file: file.to_owned(),
                    offset: entry.offset,
                    found: zxid,
                    previous_file: self.dir.join(names::log(self.last_file)),
                    previous,
                });
            }
            if zxid <= previous {
                let corruption = Corruption::ZxidOutOfOrder { previous };
                return Err(StorageError::corrupt(file, entry.offset, corruption));
            }
            let (manifest, starts_file) = (&self.manifest, zxid == self.first_in_file);
            let is_skipped = |known: &Zxid| previous < *known && *known < zxid;
            let known = || manifest.checkpoints.iter().chain([&manifest.last]);
            let is_proven = starts_file && (is_next || known().any(|known| *known == previous));
            let has_hole = self.hole.is_some() && !is_proven;
            let contradicts_manifest = known().any(is_skipped);
            if has_hole || contradicts_manifest || !is_successor(previous, zxid) {
                let damage = self.hole.take().unwrap_or_else(|| StorageError::ZxidGap {
                    file: file.to_owned(),
                    offset: entry.offset,
                    previous,
                    found: zxid,
                });
                let is_refutable = is_successor(previous, zxid)
                    && zxid <= self.doubt_until
                    && (starts_file || !has_hole)
                    && (self.may_be_replaced || !contradicts_manifest);
                if !is_refutable {
                    return Err(damage);
                }
                self.doubt = Some(Doubt {
                    damage,
                    contradicts_manifest,
                });
            }
            if starts_file && !is_next {
                self.epoch_ends.insert(previous);
            }
        }
        (self.last, self.last_file) = (zxid, self.first_in_file);
        self.has_overlap |= self.first_in_file < self.start_file;
        self.seen.push(entry);
        self.close_hole();
        Ok(true)
    }

    fn close_hole(&mut self) {
        if let Some(error) = self.hole.take() {
            self.harmless.get_or_insert(error);
        }
    }

    /// Checks that nothing is missing after the last transaction.
    pub(super) fn check_end(&mut self) -> Result<(), StorageError> {
        if self.last < self.manifest.last {
            return Err(self.missing(self.manifest.last));
        }
        if self.is_sealed() {
            self.close_hole();
        }
        match (self.hole.take(), self.manifest.open) {
            (Some(error), _) => Err(error),
            (None, Some((first, _))) if self.first_in_file < first => {
                let file = self.dir.join(names::log(first));
                Err(StorageError::MissingLog { file })
            }
            _ => Ok(()),
        }
    }

    /// Returns whether the manifest says that nothing was logged after the last transaction.
    pub(super) fn is_sealed(&self) -> bool {
        let manifest = &self.manifest;
        let is_listed = self.first_in_file <= manifest.last;
        manifest.open.is_none() && is_listed && self.last == manifest.last.max(self.base)
    }

    fn missing(&mut self, expected: Zxid) -> StorageError {
        self.hole.take().unwrap_or_else(|| StorageError::ShortLog {
            dir: self.dir.clone(),
            last: self.last,
            expected,
        })
    }
}
