//! Reads a data directory at a start: the newest complete snapshot, and all transactions after it (disk-formats, 6).
//!
//! Damage that a crash explains is repaired, with a warning. Any other damage is an error that names the file and the
//! position. Everything that was read is forced to the disk before the server goes on. There is never a gap in the
//! transactions, because their numbers are checked from the snapshot on.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use zk_proto::Zxid;

use super::Restore;
use super::compression::Compression;
use super::disk::Disk;
use super::error::{Corruption, StorageError};
use super::names;
use super::reader::LogReader;
use super::replay::Replay;
use super::snapshot_read::{self, looks_complete};

/// Snapshots tried before giving up, as in Java.
const MAX_SNAPSHOT_CANDIDATES: usize = 100;

/// How to recover. The names in quotes are those of `zoo.cfg`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecoverOptions {
    /// `snapshot.trust.empty`: replay a log without any snapshot, on the operator's word that it is whole. Default false.
    pub trust_empty: bool,
    /// `db.autocreate`: an empty directory is a new database, also without the `initialize` file. Default true.
    pub autocreate: bool,
    /// Whether to cut torn tails, remove leftovers and force what was read. Default true; false leaves the directory as it is.
    pub repair: bool,
}

impl Default for RecoverOptions {
    fn default() -> Self {
        Self {
            trust_empty: false,
            autocreate: true,
            repair: true,
        }
    }
}

/// Where the recovered history came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryOrigin {
    /// From a snapshot, or from a log that was trusted without one.
    Restored,
    /// There was none, and that is intended: write a snapshot at zxid 0 before the first transaction, or Java will refuse
    /// the log.
    New,
    /// There was none, and nobody said that this is intended (`db.autocreate=false`, no `initialize` file): such a server
    /// must not vote as if it knew that nothing ever happened.
    Uninitialized,
}

/// What recovery found.
#[derive(Debug)]
pub struct RecoveryReport {
    /// The last transaction in the database; 0 for none.
    pub last_zxid: Zxid,
    /// The snapshot used.
    pub snapshot: Option<Zxid>,
    /// Its length in bytes, unpacked.
    pub snapshot_bytes: u64,
    /// Transactions replayed from the log.
    pub replayed: u64,
    /// Bytes these take in the log.
    pub replayed_bytes: u64,
    /// Where the history came from.
    pub history: HistoryOrigin,
    /// What a crash left, and was dropped.
    pub warnings: Vec<RecoveryWarning>,
}

/// Something that was dropped because a crash explains it. Already logged.
#[derive(Debug)]
#[non_exhaustive]
pub enum RecoveryWarning {
    /// The last write did not arrive whole.
    TornTail {
        /// The log file.
        file: PathBuf,
        /// Where it now ends.
        offset: u64,
        /// Bytes dropped.
        bytes: u64,
    },
    /// A log file without even a header.
    MissingHeader {
        /// The log file.
        file: PathBuf,
    },
    /// A snapshot that is not whole; an older one was used, and the log up to it is complete.
    CorruptSnapshot {
        /// What is wrong with it.
        error: StorageError,
    },
}

impl fmt::Display for RecoveryWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TornTail {
                file,
                offset,
                bytes,
            } => write!(
                f,
                "the last write to {} did not arrive whole: dropped {bytes} bytes at byte {offset}",
                file.display()
            ),
            Self::MissingHeader { file } => {
                write!(
                    f,
                    "{} is empty: a crash came before its first entry",
                    file.display()
                )
            }
            Self::CorruptSnapshot { error } => write!(f, "using an older snapshot: {error}"),
        }
    }
}

/// Fills `restore` from the snapshots of `snap_dir` and the logs of `log_dir` (both `version-2` folders, often the same).
///
/// # Errors
/// When the directory holds damage that no crash explains, or a hole in its history, or cannot be read. `restore` is then
/// filled in part and must not be used.
pub fn recover(
    disk: &dyn Disk,
    snap_dir: &Path,
    log_dir: &Path,
    options: &RecoverOptions,
    restore: &mut (impl Restore + ?Sized),
) -> Result<RecoveryReport, StorageError> {
    if options.repair {
        remove_temp_files(disk, snap_dir)?;
        remove_temp_files(disk, log_dir)?;
    }
    let logs = list_logs(disk, log_dir)?;
    let (loaded, corrupt) = load_snapshot(disk, snap_dir, restore)?;
    let (snapshot, snapshot_bytes) = loaded.unzip();
    let mut history = HistoryOrigin::Restored;
    if snapshot.is_none() {
        restore.reset();
        restore.on_snapshot_loaded(Zxid(0), None);
        match first_nonempty_log(disk, &logs)? {
            Some(log) if !options.trust_empty => return Err(StorageError::NoSnapshot { log }),
            Some(_) => {}
            None => history = classify_empty_dir(disk, snap_dir, log_dir, options)?,
        }
    }
    let base = snapshot.unwrap_or_default();
    // The file with the first transaction above the snapshot is the last one that begins at or before it.
    let next_zxid = Zxid(base.0.saturating_add(1));
    let from = logs
        .iter()
        .rposition(|(first_zxid, _)| *first_zxid <= next_zxid)
        .unwrap_or(0);
    let files: Vec<_> = logs[from..].iter().map(|(_, path)| path.clone()).collect();
    let mut replay = Replay {
        disk,
        files: &files,
        options,
        snapshot_zxid: base,
        restore,
        last_zxid: base,
        count: 0,
        bytes: 0,
        last_entry_offset: 0,
        required_zxids: corrupt.iter().map(|(zxid, _)| *zxid).collect(),
        warnings: Vec::new(),
    };
    replay.run()?;
    // Falling back is safe only if the log leads from the older snapshot to where the damaged one was (disk-formats, 2).
    if let Some(unreached) = replay.required_zxids.first() {
        return Err(StorageError::CannotFallBack {
            dir: snap_dir.to_owned(),
            corrupt: *unreached,
            fallback: base,
        });
    }
    if options.repair {
        // A name can be there and not be durable, as a file's bytes can (see `Replay::make_durable`).
        let both = [snap_dir, log_dir];
        for dir in &both[usize::from(snap_dir == log_dir)..] {
            disk.sync_dir(dir).map_err(StorageError::io("force", dir))?;
        }
    }
    let mut warnings = replay.warnings;
    let (last_zxid, replayed, replayed_bytes) = (replay.last_zxid, replay.count, replay.bytes);
    for (_, error) in corrupt {
        let warning = RecoveryWarning::CorruptSnapshot { error };
        tracing::warn!("{warning}");
        warnings.push(warning);
    }
    Ok(RecoveryReport {
        last_zxid,
        snapshot,
        snapshot_bytes: snapshot_bytes.unwrap_or_default(),
        replayed,
        replayed_bytes,
        history,
        warnings,
    })
}

/// Damaged snapshots that were passed over, newest first.
type SkippedSnapshots = Vec<(Zxid, StorageError)>;

/// Loads the newest whole snapshot. Returns its zxid and its unpacked length.
fn load_snapshot(
    disk: &dyn Disk,
    dir: &Path,
    restore: &mut (impl Restore + ?Sized),
) -> Result<(Option<(Zxid, u64)>, SkippedSnapshots), StorageError> {
    let mut candidates: Vec<(Zxid, Compression, PathBuf)> = disk
        .list(dir)
        .map_err(StorageError::io("list", dir))?
        .into_iter()
        .filter_map(|name| {
            names::parse_snapshot(&name)
                .map(|(zxid, compression)| (zxid, compression, dir.join(name)))
        })
        .collect();
    candidates.sort_unstable_by_key(|(zxid, ..)| std::cmp::Reverse(*zxid));
    let count = candidates.len();
    let mut corrupt = SkippedSnapshots::new();
    for (zxid, compression, path) in candidates.into_iter().take(MAX_SNAPSHOT_CANDIDATES) {
        restore.reset();
        let loaded = if looks_complete(disk, &path, compression)? {
            snapshot_read::read(disk, &path, zxid, compression, restore)
        } else {
            Err(StorageError::corrupt(&path, 0, Corruption::Truncated))
        };
        match loaded {
            Ok(bytes) => {
                // The same snapshot under two extensions is one.
                corrupt.retain(|(other, _)| *other != zxid);
                return Ok((Some((zxid, bytes)), corrupt));
            }
            Err(error @ StorageError::Corrupt { .. }) => corrupt.push((zxid, error)),
            Err(error) => return Err(error),
        }
    }
    if corrupt.is_empty() {
        return Ok((None, corrupt));
    }
    Err(StorageError::NoValidSnapshot {
        dir: dir.to_owned(),
        count,
        source: Box::new(corrupt.remove(0).1),
    })
}

/// The log files, oldest first.
fn list_logs(disk: &dyn Disk, dir: &Path) -> Result<Vec<(Zxid, PathBuf)>, StorageError> {
    let mut logs: Vec<_> = disk
        .list(dir)
        .map_err(StorageError::io("list", dir))?
        .into_iter()
        .filter_map(|name| names::parse_log(&name).map(|first_zxid| (first_zxid, dir.join(name))))
        .collect();
    logs.sort_unstable();
    Ok(logs)
}

fn first_nonempty_log(
    disk: &dyn Disk,
    logs: &[(Zxid, PathBuf)],
) -> Result<Option<PathBuf>, StorageError> {
    for (_, path) in logs {
        if LogReader::open(disk, path)?.next_entry()?.is_some() {
            return Ok(Some(path.clone()));
        }
    }
    Ok(None)
}

/// Whether an empty directory is meant to be one (disk-formats, 8.3). The marker counts once.
pub(crate) fn classify_empty_dir(
    disk: &dyn Disk,
    snap_dir: &Path,
    log_dir: &Path,
    options: &RecoverOptions,
) -> Result<HistoryOrigin, StorageError> {
    let mut has_marker = false;
    for dir in [snap_dir, log_dir] {
        let marker = dir.parent().unwrap_or(dir).join("initialize");
        match disk.open(&marker, false) {
            Ok(_) => {
                has_marker = true;
                if options.repair {
                    disk.remove(&marker)
                        .map_err(StorageError::io("remove", &marker))?;
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(StorageError::io("open", &marker)(error)),
        }
    }
    Ok(if has_marker || options.autocreate {
        HistoryOrigin::New
    } else {
        HistoryOrigin::Uninitialized
    })
}

/// Removes unfinished files of ours.
fn remove_temp_files(disk: &dyn Disk, dir: &Path) -> Result<(), StorageError> {
    let listed = disk.list(dir).map_err(StorageError::io("list", dir))?;
    for name in listed
        .iter()
        .filter(|name| names::TEMP_FILES.contains(&name.as_str()))
    {
        let path = dir.join(name);
        disk.remove(&path)
            .map_err(StorageError::io("remove", &path))?;
    }
    Ok(())
}
