//! Replays the transaction log on top of a snapshot, and checks the end of each log file for
//! damage.
//!
//! A helper thread reads the files and verifies checksums while the calling thread decodes and
//! applies the transactions.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;

use zk_proto::Zxid;
use zk_proto::txn::decode_txn;

use super::Restore;
use super::disk::{Disk, read_full};
use super::entry;
use super::error::{Corruption, StorageError};
use super::reader::{LogEnd, LogEntry, LogReader};
use super::recover::{RecoverOptions, RecoveryWarning};
use super::txn_log::MAX_UNSYNCED_BYTES;

/// The maximum number of log entries in each batch that the reader thread sends.
const BATCH_ENTRIES: usize = 2048;
/// The payload size threshold for a batch, in bytes. A batch that reaches this size is sent even if
/// it has fewer than [`BATCH_ENTRIES`] entries.
const BATCH_BYTES: usize = 1 << 20;
/// The maximum number of batches that can be queued between the reader thread and the replay
/// thread.
const MAX_QUEUED_BATCHES: usize = 4;

/// A batch of consecutive entries from one log file. `end` is set only for the last batch of each
/// file.
struct Batch {
    file_index: usize,
    entries: Vec<LogEntry>,
    end: Option<LogEnd>,
}

/// A reader that yields batches of entries from a sequence of log files.
struct BatchReader<'a> {
    disk: &'a dyn Disk,
    files: &'a [PathBuf],
    file_index: usize,
    reader: Option<LogReader>,
}

impl BatchReader<'_> {
    fn next_batch(&mut self) -> Result<Option<Batch>, StorageError> {
        let Some(path) = self.files.get(self.file_index) else {
            return Ok(None);
        };
        let mut reader = match self.reader.take() {
            Some(reader) => reader,
            None => LogReader::open(self.disk, path)?,
        };
        let mut batch = Batch {
            file_index: self.file_index,
            entries: Vec::new(),
            end: None,
        };
        let mut bytes = 0;
        while batch.entries.len() < BATCH_ENTRIES && bytes < BATCH_BYTES {
            let Some(entry) = reader.next_entry()? else {
                batch.end = reader.end();
                self.file_index += 1;
                return Ok(Some(batch));
            };
            bytes += entry.payload.len();
            batch.entries.push(entry);
        }
        self.reader = Some(reader);
        Ok(Some(batch))
    }
}

/// The state of a log replay.
pub(crate) struct Replay<'a, R: ?Sized> {
    pub(crate) disk: &'a dyn Disk,
    /// The log files that may contain transactions after the snapshot, oldest first.
    pub(crate) files: &'a [PathBuf],
    pub(crate) options: &'a RecoverOptions,
    /// The zxid of the loaded snapshot. Replay starts after it.
    pub(crate) snapshot_zxid: Zxid,
    pub(crate) restore: &'a mut R,
    /// The zxid of the last transaction in the database.
    pub(crate) last_zxid: Zxid,
    pub(crate) count: u64,
    pub(crate) bytes: u64,
    /// The offset of the last entry read from the current file.
    pub(crate) last_entry_offset: u64,
    /// The zxids of the corrupt snapshots that were skipped. The log must contain each of these
    /// zxids. A zxid is removed from the list once its transaction has been replayed.
    pub(crate) required_zxids: Vec<Zxid>,
    pub(crate) warnings: Vec<RecoveryWarning>,
}

impl<R: Restore + ?Sized> Replay<'_, R> {
    /// Replays all log files in order.
    pub(crate) fn run(&mut self) -> Result<(), StorageError> {
        let mut source = BatchReader {
            disk: self.disk,
            files: self.files,
            file_index: 0,
            reader: None,
        };
        // Avoid spawning a thread if the whole log fits in one batch.
        let Some(first) = source.next_batch()? else {
            return Ok(());
        };
        let is_single_batch = first.end.is_some() && self.files.len() == 1;
        self.replay_batch(first)?;
        if is_single_batch {
            return Ok(());
        }
        let (sender, batches) = sync_channel(MAX_QUEUED_BATCHES);
        std::thread::scope(|scope| {
            std::thread::Builder::new()
                .name("zk-log-read".to_owned())
                .spawn_scoped(scope, move || {
                    while let Some(batch) = source.next_batch().transpose() {
                        let has_failed = batch.is_err();
                        if sender.send(batch).is_err() || has_failed {
                            break;
                        }
                    }
                })
                .map_err(StorageError::io(
                    "spawn a reader thread for",
                    &self.files[0],
                ))?;
            // An early return drops the receiver, which stops the reader thread.
            batches
                .into_iter()
                .try_for_each(|batch| self.replay_batch(batch?))
        })
    }

    fn replay_batch(&mut self, batch: Batch) -> Result<(), StorageError> {
        let path = &self.files[batch.file_index];
        for entry in &batch.entries {
            self.replay_entry(path, entry)?;
        }
        if let Some(end) = batch.end {
            self.on_file_end(path, end, batch.file_index + 1 == self.files.len())?;
        }
        Ok(())
    }

    fn replay_entry(&mut self, path: &Path, entry: &LogEntry) -> Result<(), StorageError> {
        self.last_entry_offset = entry.offset;
        // Skip entries that the snapshot already covers. They are not checked for gaps, because a
        // SNAP sync leaves a legitimate gap in the log.
        if entry.zxid <= self.snapshot_zxid && self.last_zxid == self.snapshot_zxid {
            return Ok(());
        }
        if entry.zxid < self.last_zxid {
            let previous = self.last_zxid;
            return Err(StorageError::corrupt(
                path,
                entry.offset,
                Corruption::ZxidOutOfOrder { previous },
            ));
        }
        // Allow a repeated zxid: ZooKeeper 3.9 logs an undecodable request as an error transaction
        // with the previous transaction's zxid.
        if entry.zxid != self.last_zxid && !entry::is_successor(self.last_zxid, entry.zxid) {
            return Err(StorageError::ZxidGap {
                file: path.to_owned(),
                offset: entry.offset,
                previous: self.last_zxid,
                found: entry.zxid,
            });
        }
        let corrupt =
            |corruption: Corruption| StorageError::corrupt(path, entry.offset, corruption);
        let (header, txn, digest) =
            decode_txn(&entry.payload).map_err(|error| corrupt(error.into()))?;
        self.restore
            .replay_txn(&header, &txn, digest)
            .map_err(|error| corrupt(error.into()))?;
        self.last_zxid = entry.zxid;
        self.count += 1;
        self.bytes += (entry.payload.len() + entry::OVERHEAD_BYTES) as u64;
        self.required_zxids.retain(|zxid| *zxid != entry.zxid);
        Ok(())
    }

    /// Validates the tail of a log file and repairs it if needed (disk-formats, 2).
    ///
    /// A crash can leave an incomplete entry at the end of the last file. If valid entries follow
    /// an invalid one, the file is treated as corrupt. The exception is damage that could have been
    /// caused by losing a sector of the last, unsynced batch.
    fn on_file_end(&mut self, path: &Path, end: LogEnd, is_last: bool) -> Result<(), StorageError> {
        end.check(path, is_last)?;
        if end.offset == 0 {
            self.warn(RecoveryWarning::MissingHeader {
                file: path.to_owned(),
            });
            if is_last && self.options.repair {
                self.disk
                    .remove(path)
                    .map_err(StorageError::io("remove", path))?;
            }
        } else if end.torn {
            self.warn(RecoveryWarning::TornTail {
                file: path.to_owned(),
                offset: end.offset,
                bytes: end.data_end - end.offset,
            });
        }
        if self.options.repair && end.offset > 0 {
            self.make_durable(path, &end, is_last)?;
        }
        self.last_entry_offset = 0;
        Ok(())
    }

    /// Ensures that a replayed log file is durable before any new transactions are logged.
    ///
    /// Data that can be read is not necessarily on disk. If the process was killed between a write
    /// and its fsync, the entries exist only in the page cache. The same is true after a failed
    /// fsync, and retrying does not help because the pages are marked clean. A power failure could
    /// then lose those entries but keep the next log file, leaving a gap.
    ///
    /// To prevent this, the end of the last file is rewritten in place, which marks its pages
    /// dirty, and is then fsynced. The file size is also set again. Otherwise, an earlier
    /// truncation could be lost, and the discarded entries would reappear before those in the next
    /// log file.
    fn make_durable(&self, path: &Path, end: &LogEnd, is_last: bool) -> Result<(), StorageError> {
        let file = self
            .disk
            .open(path, true)
            .map_err(StorageError::io("open", path))?;
        if is_last {
            let size = file
                .size()
                .map_err(StorageError::io("get the size of", path))?;
            let size = if end.torn { end.offset } else { size };
            // Setting the current size again would be a no-op, so grow the file by one byte first.
            file.set_size(size + 1)
                .and_then(|()| file.set_size(size))
                .map_err(StorageError::io("truncate", path))?;
            let from = end
                .offset
                .saturating_sub(MAX_UNSYNCED_BYTES)
                .min(self.last_entry_offset);
            let length = usize::try_from(end.offset - from)
                .map_err(|error| StorageError::io("read", path)(io::Error::other(error)))?;
            let mut tail = vec![0; length];
            let read =
                read_full(&*file, &mut tail, from).map_err(StorageError::io("read", path))?;
            if read < length {
                let shrunk = io::ErrorKind::UnexpectedEof.into();
                return Err(StorageError::io("read", path)(shrunk));
            }
            file.write_at(&tail, from)
                .map_err(StorageError::io("write", path))?;
        }
        file.sync().map_err(StorageError::io("fsync", path))
    }

    fn warn(&mut self, warning: RecoveryWarning) {
        tracing::warn!("{warning}");
        self.warnings.push(warning);
    }
}
