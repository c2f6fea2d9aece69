//! Displaced files: the logs and snapshots that a sync, restore or repair took out of the history.
//!
//! They may be the last copy of acknowledged writes, so they are moved to `displaced-<time>` beside
//! `version-2` instead of being deleted (disk-formats, 7.2).

use std::ffi::OsStr;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use zk_proto::Zxid;
use zk_proto::jute::Encode as _;
use zk_proto::txn::FileHeader;

use super::disk::{Disk, file_len, list_files, read_full, remove_files, remove_temp_file};
use super::entry::OVERHEAD_BYTES;
use super::error::StorageError;
use super::names::{self, list_logs};
use super::reader::{LogReader, written_len};

const PREFIX: &str = "displaced-";
/// How long displaced files are kept. A count would let a resync loop evict the good copy.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// The size limit on a large volume.
const MAX_BYTES: u64 = 1 << 30;
const COPY_BLOCK_BYTES: u64 = 1 << 20;

/// The files that an operation displaces. They stay on their volume.
#[derive(Debug)]
pub struct DisplacedSet<'a> {
    disk: &'a dyn Disk,
    name: String,
}

impl<'a> DisplacedSet<'a> {
    /// Names a new set after the current time. `dirs` are the `version-2` directories.
    pub fn new(disk: &'a dyn Disk, dirs: [&Path; 2]) -> Result<Self, StorageError> {
        let mut time = unix_time();
        for dir in dirs {
            let newest = list_sets(disk, dir)?.pop();
            time = time.max(newest.map_or(0, |(time, _)| time.saturating_add(1)));
        }
        let name = format!("{PREFIX}{time}");
        Ok(Self { disk, name })
    }

    /// Moves `files` out of `dir`. Pass the newest first, so that a crash leaves a prefix.
    pub(crate) fn move_files(&self, dir: &Path, files: &[PathBuf]) -> Result<(), StorageError> {
        if files.is_empty() {
            return Ok(());
        }
        let set = self.create(dir)?;
        for file in files {
            let to = set.join(file.file_name().unwrap_or_default());
            let moved = match self.disk.rename(file, &to) {
                // `version-2` may be a mount point or a link.
                Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                    self.copy(dir, file)?;
                    self.disk.remove(file)
                }
                moved => moved,
            };
            moved.map_err(StorageError::io("move", file))?;
        }
        for dir in [&set, dir] {
            (self.disk.sync_dir(dir)).map_err(StorageError::io("fsync", dir))?;
        }
        Ok(())
    }

    /// Copies `file`, which is about to be overwritten.
    pub(crate) fn copy(&self, dir: &Path, file: &Path) -> Result<(), StorageError> {
        let name = file.file_name().unwrap_or_default();
        self.copy_from(dir, file, 0..file_len(self.disk, file)?, name)
    }

    /// Copies a part of `file`. The rest of a log gets a header, so that it stays readable.
    fn copy_from(
        &self,
        dir: &Path,
        file: &Path,
        part: Range<u64>,
        name: &OsStr,
    ) -> Result<(), StorageError> {
        let set = self.create(dir)?;
        let copy = || {
            let (from, to) = (
                self.disk.open(file, false)?,
                self.disk.create(&set.join(name))?,
            );
            let mut block = bytes::BytesMut::new();
            if part.start > 0 {
                FileHeader::LOG.encode(&mut block);
                to.write_at(&block, 0)?;
            }
            let header_len = block.len() as u64;
            for start in part.clone().step_by(COPY_BLOCK_BYTES as usize) {
                block.resize(COPY_BLOCK_BYTES.min(part.end - start) as usize, 0);
                let read = read_full(&*from, &mut block, start)?;
                to.write_at(&block[..read], header_len + start - part.start)?;
            }
            to.sync()?;
            self.disk.sync_dir(&set)
        };
        let copied = copy().inspect_err(|_| remove_temp_file(self.disk, &set.join(name)));
        copied.map_err(StorageError::io("keep a copy of", file))
    }

    /// Displaces everything in the log after the transaction `zxid`.
    ///
    /// Files that start after `last_file` are displaced as a whole. That can be lower than `zxid` if
    /// files overlap. No [`TxnLog`](super::TxnLog) may be open on `log_dir`.
    pub fn truncate_log(
        &self,
        log_dir: &Path,
        zxid: Zxid,
        last_file: Zxid,
    ) -> Result<(), StorageError> {
        let (mut later, mut cut) = (Vec::new(), None);
        for (first, path) in list_logs(self.disk, log_dir)?.into_iter().rev() {
            if first <= last_file
                && let Some(kept) = self.kept_part(&path, zxid)?
            {
                cut = Some((path, kept));
                break;
            }
            later.push(path);
        }
        self.move_files(log_dir, &later)?;
        if let Some((path, (size, true))) = cut {
            // Under the log's own name, a tail that is copied back would overwrite the kept part.
            let next = log_dir.join(names::log(Zxid(zxid.0.saturating_add(1))));
            let name = if later.contains(&next) { &path } else { &next };
            let tail = size..written_len(self.disk, &path)?;
            self.copy_from(log_dir, &path, tail, name.file_name().unwrap_or_default())?;
            let file = self.disk.open(&path, true);
            file.and_then(|file| file.set_size(size).and_then(|()| file.sync()))
                .map_err(StorageError::io("truncate", &path))?;
        }
        Ok(())
    }

    /// Returns the size of a log up to `zxid` and whether data follows, or `None` if it has no
    /// transaction up to `zxid`.
    fn kept_part(&self, path: &Path, zxid: Zxid) -> Result<Option<(u64, bool)>, StorageError> {
        let (mut reader, mut size) = (LogReader::open(self.disk, path)?, None);
        let (mut last, mut has_more) = (Zxid(0), false);
        loop {
            match reader.next_entry()? {
                Some(entry) if entry.zxid <= zxid && last < zxid => {
                    size = Some(entry.offset + (entry.payload.len() + OVERHEAD_BYTES) as u64);
                    (last, has_more) = (entry.zxid, false);
                }
                Some(_) => return Ok(size.map(|size| (size, true))),
                None => {
                    has_more |= reader.end().is_some_and(|end| end.data_end > end.offset);
                    if !reader.skip_damage() {
                        return Ok(size.map(|size| (size, has_more)));
                    }
                }
            }
        }
    }

    fn create(&self, dir: &Path) -> Result<PathBuf, StorageError> {
        let set = parent(dir).join(&self.name);
        if self.disk.list(&set).is_err() {
            let created = self.disk.create_dir(&set);
            let created = created.and_then(|()| self.disk.sync_dir(parent(dir)));
            created.map_err(StorageError::io("create", &set))?;
            tracing::warn!(
                path = %set.display(),
                "taking files out of this server's history; they are kept for up to seven days, in \
                 case they hold writes that it lacks"
            );
        }
        Ok(set)
    }
}

/// Deletes the sets beside `dir` that are too old or exceed the limit, and returns the size of the
/// rest in bytes.
pub(crate) fn expire_displaced(disk: &dyn Disk, dir: &Path) -> Result<u64, StorageError> {
    let sets = list_sets(disk, dir)?;
    let sizes = sets.iter().map(|(_, set)| dir_len(disk, set));
    let sizes = sizes.collect::<Result<Vec<_>, _>>()?;
    let (mut older, mut between, mut newer) = (0, 0, sizes.iter().sum());
    let limit = size_limit(disk, dir, newer);
    for ((time, set), size) in sets.iter().zip(sizes) {
        newer -= size;
        // The first sync after a fault displaces the good copy, and later ones only repeat it. The
        // fault may be the latest event, too. Small sets do not take those two places.
        let is_between = older.min(newer) > limit / 8;
        let is_excess = is_between && between + size > limit;
        let is_old = unix_time().saturating_sub(*time) >= RETENTION.as_secs();
        let files = list_files(disk, set, |_| true)?;
        if !(is_excess || is_old || files.is_empty()) {
            older += size;
            between += if is_between { size } else { 0 };
            continue;
        }
        remove_files(disk, set, &files)?;
        (disk.remove_dir(set)).map_err(StorageError::io("remove", set))?;
        tracing::info!(path = %set.display(), bytes = size, "deleted displaced files");
    }
    Ok(older)
}

/// Returns whether all of `dir` could be displaced without taking the place of a more valuable set.
pub(crate) fn can_displace_all(disk: &dyn Disk, dir: &Path) -> Result<bool, StorageError> {
    let displaced = expire_displaced(disk, dir)?;
    Ok(displaced + dir_len(disk, dir)? <= size_limit(disk, dir, displaced) / 8)
}

fn size_limit(disk: &dyn Disk, dir: &Path, displaced: u64) -> u64 {
    (disk.free_space(dir)).map_or(MAX_BYTES, |free| {
        MAX_BYTES.min(free.saturating_add(displaced) / 4)
    })
}

fn dir_len(disk: &dyn Disk, dir: &Path) -> Result<u64, StorageError> {
    let is_data = |name: &str| name.starts_with("log.") || name.starts_with("snapshot.");
    (list_files(disk, dir, is_data)?.iter())
        .map(|file| file_len(disk, file))
        .sum()
}

/// Returns the time and path of each set beside `dir`, oldest first.
fn list_sets(disk: &dyn Disk, dir: &Path) -> Result<Vec<(u64, PathBuf)>, StorageError> {
    let dir = parent(dir);
    let names = disk.list(dir).map_err(StorageError::io("list", dir))?;
    let parse = |name: &String| Some((name.strip_prefix(PREFIX)?.parse().ok()?, dir.join(name)));
    let mut sets: Vec<_> = names.iter().filter_map(parse).collect();
    sets.sort_unstable();
    Ok(sets)
}

fn parent(dir: &Path) -> &Path {
    dir.parent().unwrap_or(dir)
}

fn unix_time() -> u64 {
    let now = zk_seed::wall_clock().map_or_else(SystemTime::now, |clock| clock.now());
    now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}
