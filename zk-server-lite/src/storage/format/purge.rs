//! Removal of old snapshots and logs (disk-formats, 9; `autopurge.*`).
//!
//! A purge keeps the newest snapshots and every log needed to recover from any of them.

use std::path::{Path, PathBuf};

use super::disk::{Disk, remove_files};
use super::error::StorageError;
use super::names;
use super::snapshot_read::looks_complete;

/// The minimum number of snapshots that a purge retains, as in Apache ZooKeeper.
pub const MIN_RETAIN_COUNT: usize = 3;

/// Removes old snapshots and logs, and returns the paths of the removed files.
///
/// Keeps the `retain` newest snapshots (at least one) and the logs needed to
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
    let snapshots = names::list_snapshots(disk, snap_dir)?;
    let mut complete = Vec::new();
    let retain = retain.max(1);
    for (zxid, compression, path) in &snapshots {
        if complete.len() < retain && looks_complete(disk, path, *compression)? {
            complete.push(*zxid);
        }
    }
    // There is nothing to purge if there are fewer snapshots than the retain count.
    let Some(&oldest) = complete.get(retain - 1) else {
        return Ok(Vec::new());
    };
    let logs = names::list_logs(disk, log_dir)?;
    // Keep the last log that starts at or before the oldest retained snapshot, because that log may
    // also contain transactions after the snapshot.
    let needed = logs.iter().rposition(|(zxid, _)| *zxid <= oldest);
    let old_logs = logs.into_iter().take(needed.unwrap_or(0));
    let old_logs: Vec<_> = old_logs.map(|(_, path)| path).collect();
    let old_snapshots = snapshots.into_iter().filter(|(zxid, ..)| *zxid < oldest);
    let old_snapshots: Vec<_> = old_snapshots.map(|(.., path)| path).collect();
    // The rename of the newest snapshot may not be durable yet.
    (disk.sync_dir(snap_dir)).map_err(StorageError::io("fsync", snap_dir))?;
    // In this order, a crash can leave extra logs behind, but never a snapshot without its logs.
    remove_files(disk, snap_dir, &old_snapshots)?;
    remove_files(disk, log_dir, &old_logs)?;
    Ok([old_snapshots, old_logs].concat())
}
