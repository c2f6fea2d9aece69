//! Log truncation, which discards transactions that the leader does not have (disk-formats, 2,
//! "Truncate").

use std::path::Path;

use zk_proto::Zxid;
use zk_proto::txn::FileHeader;

use super::disk::Disk;
use super::error::StorageError;
use super::names;
use super::reader::LogReader;

/// Removes all transactions after `zxid` from the log and returns the last remaining zxid.
///
/// No [`TxnLog`](super::TxnLog) may be open on `log_dir`. Snapshots are not modified, so the caller
/// must ensure that the server does not restart from a snapshot later than `zxid`.
///
/// # Errors
///
/// Returns an error if the log has no transaction at or before `zxid`, a file cannot be modified,
/// or reading up to the truncation point fails.
pub fn truncate(disk: &dyn Disk, log_dir: &Path, zxid: Zxid) -> Result<Zxid, StorageError> {
    let mut logs: Vec<_> = disk
        .list(log_dir)
        .map_err(StorageError::io("list", log_dir))?
        .into_iter()
        .filter_map(|name| names::parse_log(&name).map(|first_zxid| (first_zxid, name)))
        .collect();
    logs.sort_unstable();
    let out_of_range = || StorageError::TruncateBeforeLogStart {
        dir: log_dir.to_owned(),
        zxid,
    };
    let last_kept_index = logs
        .iter()
        .rposition(|(first_zxid, _)| *first_zxid <= zxid)
        .ok_or_else(out_of_range)?;
    let path = log_dir.join(&logs[last_kept_index].1);
    let mut reader = LogReader::open(disk, &path)?;
    let mut last = None;
    let mut size = FileHeader::LENGTH as u64;
    while let Some(entry) = reader.next_entry()? {
        size = entry.offset;
        if entry.zxid > zxid {
            break;
        }
        last = Some(entry.zxid);
        size = entry.offset + (entry.payload.len() + super::entry::OVERHEAD_BYTES) as u64;
    }
    let last = last.ok_or_else(out_of_range)?;
    // Remove the newest files first, so that a crash cannot leave a gap in the history.
    for (_, name) in logs[last_kept_index + 1..].iter().rev() {
        let path = log_dir.join(name);
        disk.remove(&path)
            .map_err(StorageError::io("remove", &path))?;
        disk.sync_dir(log_dir)
            .map_err(StorageError::io("fsync", log_dir))?;
    }
    let file = disk
        .open(&path, true)
        .map_err(StorageError::io("open", &path))?;
    file.set_size(size)
        .and_then(|()| file.sync())
        .map_err(StorageError::io("truncate", &path))?;
    Ok(last)
}
