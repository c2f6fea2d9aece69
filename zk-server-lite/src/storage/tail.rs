//! A stretch of the log as it is written, for members of the ensemble that lack it.

use std::collections::VecDeque;
use std::path::Path;

use zk_proto::Zxid;

use super::disk::{Disk, read_full};
use super::error::StorageError;
use super::names;
use super::reader::{LogEntry, LogReader};

/// Bytes that are looked at at a time, in search of the end of what is written.
const SCAN_BLOCK_BYTES: usize = 64 << 10;

/// The last `max_entries` transactions of a log that come after `base`, and the one before them.
///
/// Of entries with the same number only the first counts: 3.9 logs a request that does not decode under the number of the transaction before it.
///
/// # Errors
/// When the log cannot be read.
pub fn read_log_tail(
    disk: &dyn Disk,
    log_dir: &Path,
    base: Zxid,
    max_entries: usize,
) -> Result<(Zxid, VecDeque<LogEntry>), StorageError> {
    let (mut floor, mut entries) = (base, VecDeque::<LogEntry>::new());
    // From the newest file on, as many as are needed.
    for first_zxid in list_logs(disk, log_dir)?.into_iter().rev() {
        let mut reader = LogReader::open(disk, &log_dir.join(names::log(first_zxid)))?;
        let mut older = VecDeque::new();
        let mut last = base;
        while let Some(entry) = reader.next_entry()? {
            if entry.zxid > last {
                last = entry.zxid;
                older.push_back(entry);
            }
        }
        // A file can begin with such an entry.
        while entries.front().is_some_and(|entry| entry.zxid <= last) {
            entries.pop_front();
        }
        older.append(&mut entries);
        entries = older;
        if entries.len() > max_entries || first_zxid <= base {
            break;
        }
    }
    while entries.len() > max_entries
        && let Some(oldest) = entries.pop_front()
    {
        floor = oldest.zxid;
    }
    Ok((floor, entries))
}

/// Reads a log for a member that lacks a part of it, one stretch after the other.
#[derive(Debug, Default)]
pub struct LogChunkReader {
    /// Where the last one ended. Without it each would be looked for from the beginning of its file.
    resume_at: Option<(Zxid, LogReader)>,
}

impl LogChunkReader {
    /// Transactions that come after `last`, in order, up to so many bytes or the end, and the one before them. The log must be whole from `last` on.
    /// `None` if no file begins at `last` or before it: those that did may have been purged, and nobody can tell whether a whole epoch was in them.
    ///
    /// # Errors
    /// When the log cannot be read.
    pub fn next_chunk(
        &mut self,
        disk: &dyn Disk,
        log_dir: &Path,
        last: Zxid,
        max_bytes: usize,
    ) -> Result<Option<(Zxid, Vec<LogEntry>)>, StorageError> {
        let logs = list_logs(disk, log_dir)?;
        let mut resume_at = self.resume_at.take().filter(|(zxid, _)| *zxid == last);
        let Some(from) = logs.iter().rposition(|first_zxid| *first_zxid <= last) else {
            return Ok(None);
        };
        let (mut floor, mut entries, mut bytes) = (None, Vec::<LogEntry>::new(), 0);
        for (index, first_zxid) in logs.iter().enumerate().skip(from) {
            let path = log_dir.join(names::log(*first_zxid));
            let mut reader = match resume_at.take() {
                Some((_, reader)) if reader.path() == path => {
                    floor = Some(last);
                    reader
                }
                _ => LogReader::open(disk, &path)?,
            };
            while let Some(entry) = reader.next_entry()? {
                let zxid = entry.zxid;
                if zxid <= last {
                    floor = floor.max(Some(zxid));
                    continue;
                }
                // As in `read_log_tail`.
                if entries.last().is_some_and(|previous| previous.zxid == zxid) {
                    continue;
                }
                bytes += entry.payload.len();
                entries.push(entry);
                if bytes >= max_bytes {
                    // The newest file is still written, and the reader has read ahead.
                    let is_complete = index + 1 < logs.len();
                    self.resume_at = is_complete.then_some((zxid, reader));
                    return Ok(floor.map(|floor| (floor, entries)));
                }
            }
        }
        Ok(floor.map(|floor| (floor, entries)))
    }
}

/// How many bytes are written in the log files that begin behind this transaction.
///
/// # Errors
/// When they cannot be looked at.
pub fn log_bytes_after(disk: &dyn Disk, log_dir: &Path, last: Zxid) -> Result<u64, StorageError> {
    let newer = list_logs(disk, log_dir)?
        .into_iter()
        .filter(|first_zxid| *first_zxid > last);
    let lengths = newer.map(|first_zxid| written_len(disk, &log_dir.join(names::log(first_zxid))));
    lengths.sum()
}

/// How long a log file is without the zeros at its end, which were put there to be written over.
fn written_len(disk: &dyn Disk, path: &Path) -> Result<u64, StorageError> {
    let file = disk
        .open(path, false)
        .map_err(StorageError::io("open", path))?;
    let mut end = file.size().map_err(StorageError::io("measure", path))?;
    let mut block = vec![0; SCAN_BLOCK_BYTES];
    while end > 0 {
        let start = end.saturating_sub(SCAN_BLOCK_BYTES as u64);
        let part = &mut block[..(end - start) as usize];
        let filled = read_full(&*file, part, start).map_err(StorageError::io("read", path))?;
        if let Some(last) = part[..filled].iter().rposition(|byte| *byte != 0) {
            return Ok(start + last as u64 + 1);
        }
        end = start;
    }
    Ok(0)
}

/// How long a file is, in bytes.
///
/// # Errors
/// When it cannot be looked at.
pub fn file_len(disk: &dyn Disk, path: &Path) -> Result<u64, StorageError> {
    let size = disk.open(path, false).and_then(|file| file.size());
    size.map_err(StorageError::io("measure", path))
}

/// The first transactions of all log files, in order.
fn list_logs(disk: &dyn Disk, log_dir: &Path) -> Result<Vec<Zxid>, StorageError> {
    let listed = disk
        .list(log_dir)
        .map_err(StorageError::io("list", log_dir))?;
    let mut logs: Vec<_> = listed
        .iter()
        .filter_map(|name| names::parse_log(name))
        .collect();
    logs.sort_unstable();
    Ok(logs)
}
