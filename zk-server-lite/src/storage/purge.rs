//! Removal of old snapshots and logs (disk-formats, 9; `autopurge.*`).
//!
//! A purge keeps the newest snapshots and every log needed to recover from any of them.

use std::path::{Path, PathBuf};

use super::disk::Disk;
use super::error::StorageError;
use super::names;
use super::snapshot_read::looks_complete;

/// The minimum number of snapshots that a purge retains, as in Apache ZooKeeper.
pub const MIN_RETAIN_COUNT: usize = 3;

/// Removes old snapshots and logs, and returns the paths of the removed files.
///
/// Keeps the `retain` newest snapshots (at least [`MIN_RETAIN_COUNT`]) and the logs needed to
/// recover from them. Snapshots that look incomplete do not count toward `retain`.
///
/// # Errors
///
/// Returns an error if a directory cannot be read or a file cannot be removed. Some files may
/// already have been removed.
pub fn purge(
    disk: &dyn Disk,
    snap_dir: &Path,
    log_dir: &Path,
    retain: usize,
) -> Result<Vec<PathBuf>, StorageError> {
    let list = |dir: &Path| disk.list(dir).map_err(StorageError::io("list", dir));
    let mut snapshots: Vec<_> = list(snap_dir)?
        .into_iter()
        .filter_map(|name| {
            names::parse_snapshot(&name).map(|(zxid, compression)| (zxid, compression, name))
        })
        .collect();
    snapshots.sort_unstable_by_key(|(zxid, ..)| std::cmp::Reverse(*zxid));
    let mut kept = 0;
    let mut oldest = None;
    for (zxid, compression, name) in &snapshots {
        if looks_complete(disk, &snap_dir.join(name), *compression)? {
            kept += 1;
            oldest = Some(*zxid);
        }
        if kept == retain.max(MIN_RETAIN_COUNT) {
            break;
        }
    }
    // There is nothing to purge if there are fewer snapshots than the retain count.
    let Some(oldest) = oldest.filter(|_| kept == retain.max(MIN_RETAIN_COUNT)) else {
        return Ok(Vec::new());
    };
    let mut logs: Vec<_> = list(log_dir)?
        .into_iter()
        .filter_map(|name| names::parse_log(&name).map(|first_zxid| (first_zxid, name)))
        .collect();
    logs.sort_unstable();
    // Keep the last log that starts at or before the oldest retained snapshot, because that log may
    // also contain transactions after the snapshot.
    let needed = logs
        .iter()
        .rev()
        .find(|(first_zxid, _)| *first_zxid <= oldest)
        .map(|(first_zxid, _)| *first_zxid);
    let old_snapshots = snapshots
        .iter()
        .filter(|(zxid, ..)| *zxid < oldest)
        .map(|(.., name)| snap_dir.join(name));
    let old_logs = logs
        .iter()
        .filter(|(first_zxid, _)| needed.is_some_and(|needed| *first_zxid < needed))
        .map(|(_, name)| log_dir.join(name));
    // Remove the snapshots and fsync the directory before removing any logs. A crash can then leave
    // extra logs behind, but never a snapshot without its logs. Also fsync the directory before the
    // first removal, because the rename of the newest snapshot may not be durable yet.
    let mut removed = Vec::new();
    for old in [old_snapshots.collect::<Vec<_>>(), old_logs.collect()] {
        if !old.is_empty() {
            disk.sync_dir(snap_dir)
                .map_err(StorageError::io("fsync", snap_dir))?;
        }
        for path in old {
            disk.remove(&path)
                .map_err(StorageError::io("remove", &path))?;
            removed.push(path);
        }
    }
    Ok(removed)
}
