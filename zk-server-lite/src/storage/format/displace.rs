//! Displaced files: the logs and snapshots that a sync, restore or repair took out of the history.
//!
//! They may be the last copy of acknowledged writes, so they are moved to `displaced-<time>` beside
//! `version-2` instead of being deleted (disk-formats, 7.2).

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use zk_proto::Zxid;
use zk_proto::jute::Encode as _;
use zk_proto::txn::FileHeader;

use super::disk::{Disk, file_len, read_full};
use super::entry::OVERHEAD_BYTES;
use super::error::StorageError;
use super::names::{self, list_logs};
use super::reader::LogReader;

const PREFIX: &str = "displaced-";
/// How long displaced files are kept. A count would let a resync loop evict the good copy.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// The size above which only the oldest sets and the newest one are kept.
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
    ///
    /// # Errors
    ///
    /// Returns an error if a parent directory cannot be read.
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
        self.copy_from(dir, file, 0, file.file_name().unwrap_or_default())
    }

    /// Copies `file` from `offset` on. The rest of a log gets a header, so that it stays readable.
    fn copy_from(
        &self,
        dir: &Path,
        file: &Path,
        offset: u64,
        name: &OsStr,
    ) -> Result<(), StorageError> {
        let set = self.create(dir)?;
        let copy = || {
            let from = self.disk.open(file, false)?;
            let to = self.disk.create(&set.join(name))?;
            let mut header = bytes::BytesMut::new();
            if offset > 0 {
                FileHeader::LOG.encode(&mut header);
                to.write_at(&header, 0)?;
            }
            let size = from.size()?.saturating_sub(offset);
            let mut block = vec![0; size.min(COPY_BLOCK_BYTES) as usize];
            for start in (0..size).step_by(COPY_BLOCK_BYTES as usize) {
                let read = read_full(&*from, &mut block, offset + start)?;
                // Preallocated space stays sparse.
                if block[..read].iter().any(|byte| *byte != 0) {
                    to.write_at(&block[..read], header.len() as u64 + start)?;
                }
            }
            to.set_size(header.len() as u64 + size)?;
            to.sync()?;
            self.disk.sync_dir(&set)
        };
        copy().map_err(StorageError::io("keep a copy of", file))
    }

    /// Displaces everything in the log after the transaction `zxid`.
    ///
    /// No [`TxnLog`](super::TxnLog) may be open on `log_dir`.
    ///
    /// # Errors
    ///
    /// Returns an error if a file cannot be read, moved or truncated.
    pub fn truncate_log(&self, log_dir: &Path, zxid: Zxid) -> Result<(), StorageError> {
        let (mut later, mut cut) = (Vec::new(), None);
        for (first, path) in list_logs(self.disk, log_dir)?.into_iter().rev() {
            if first <= zxid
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
            self.copy_from(log_dir, &path, size, name.file_name().unwrap_or_default())?;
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
            tracing::warn!(
                path = %set.display(),
                "replacing this server's history; the old files are kept for seven days, in case \
                 they hold writes that the new history lacks"
            );
        }
        let created = self.disk.create_dir(&set);
        let created = created.and_then(|()| self.disk.sync_dir(parent(dir)));
        created.map_err(StorageError::io("create", &set))?;
        Ok(set)
    }
}

/// Deletes the sets beside `dir` that are too old or exceed the limit, and returns the size of the
/// rest in bytes.
pub(crate) fn expire_displaced(disk: &dyn Disk, dir: &Path) -> Result<u64, StorageError> {
    let (sets, mut total) = (list_sets(disk, dir)?, 0);
    for (index, (time, set)) in sets.iter().enumerate() {
        let names = disk.list(set).map_err(StorageError::io("list", set))?;
        let files: Vec<_> = names.iter().map(|name| set.join(name)).collect();
        let sizes = files.iter().map(|file| file_len(disk, file));
        let size: u64 = sizes.sum::<Result<_, _>>()?;
        // The first sync after a fault displaces the good copy, and later ones only repeat it.
        let is_excess = total > MAX_BYTES && index + 1 < sets.len();
        if !is_excess && unix_time().saturating_sub(*time) < RETENTION.as_secs() {
            total += size;
            continue;
        }
        let removed = files.iter().try_for_each(|file| disk.remove(file));
        (removed.and_then(|()| disk.remove_dir(set))).map_err(StorageError::io("remove", set))?;
        tracing::info!(path = %set.display(), bytes = size, "deleted displaced files");
    }
    Ok(total)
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
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_secs()
}
