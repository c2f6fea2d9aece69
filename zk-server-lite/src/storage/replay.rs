//! Reads the log files after a snapshot, in order, and decides whether a file may end as it does.
//!
//! A second thread reads the files and checks the checksums, while this one decodes and applies the transactions.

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

/// Entries handed from thread to thread at a time.
const BATCH_ENTRIES: usize = 2048;
/// Or so many bytes of payload.
const BATCH_BYTES: usize = 1 << 20;
/// Batches that may wait between the threads.
const MAX_QUEUED_BATCHES: usize = 4;

/// Some entries of one file, and how it ends if these are its last.
struct Batch {
    file_index: usize,
    entries: Vec<LogEntry>,
    end: Option<LogEnd>,
}

/// Reads files one after another.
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
            match reader.next_entry() {
                Ok(Some(entry)) => {
                    bytes += entry.payload.len();
                    batch.entries.push(entry);
                }
                Ok(None) => {
                    batch.end = reader.end();
                    self.file_index += 1;
                    return Ok(Some(batch));
                }
                Err(error) => return Err(error),
            }
        }
        self.reader = Some(reader);
        Ok(Some(batch))
    }
}

/// Where replay stands.
pub(crate) struct Replay<'a, R: ?Sized> {
    pub(crate) disk: &'a dyn Disk,
    /// All log files that may matter, oldest first.
    pub(crate) files: &'a [PathBuf],
    pub(crate) options: &'a RecoverOptions,
    /// Replay starts above it.
    pub(crate) snapshot_zxid: Zxid,
    pub(crate) restore: &'a mut R,
    /// The last transaction that is in the database.
    pub(crate) last_zxid: Zxid,
    pub(crate) count: u64,
    pub(crate) bytes: u64,
    /// Where the last entry seen of the present file begins.
    pub(crate) last_entry_offset: u64,
    /// Damaged snapshots that the history must pass through.
    pub(crate) required_zxids: Vec<Zxid>,
    pub(crate) warnings: Vec<RecoveryWarning>,
}

impl<R: Restore + ?Sized> Replay<'_, R> {
    /// Replays all files.
    pub(crate) fn run(&mut self) -> Result<(), StorageError> {
        let mut source = BatchReader {
            disk: self.disk,
            files: self.files,
            file_index: 0,
            reader: None,
        };
        // A short log is not worth a thread.
        let first = source.next_batch()?;
        let Some(first) = first else {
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
                    loop {
                        let batch = source.next_batch().transpose();
                        let is_last = !matches!(&batch, Some(Ok(_)));
                        if let Some(batch) = batch
                            && sender.send(batch).is_err()
                        {
                            break;
                        }
                        if is_last {
                            break;
                        }
                    }
                })
                .map_err(StorageError::io("start a thread for", &self.files[0]))?;
            // Owned here, so that it is gone, and the reader with it, when damage ends the loop.
            let batches = batches;
            for batch in &batches {
                self.replay_batch(batch?)?;
            }
            Ok(())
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
        // The snapshot has it. Below a snapshot holes are legitimate: the leader may have sent one over them.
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
        // A request that does not decode is logged by 3.9 as an error under the zxid of the transaction before it.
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

    /// Section 2, "Our rule": a torn end of the last file is what a crash leaves; damage before whole entries is not.
    fn on_file_end(&mut self, path: &Path, end: LogEnd, is_last: bool) -> Result<(), StorageError> {
        if let Some(next) = end.next_valid_offset {
            // A power cut may lose any sector of the last, unforced group and keep others behind it. That, and nothing
            // acknowledged, is what may be dropped here.
            let is_unsynced_tail = is_last
                && end.has_zeroed_sector
                && end.data_end - end.offset <= 2 * MAX_UNSYNCED_BYTES;
            if !is_unsynced_tail {
                return Err(StorageError::corrupt(
                    path,
                    end.offset,
                    Corruption::TornEntry { next },
                ));
            }
        }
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

    /// Makes what was read from a file durable, before anything is written that comes after it.
    ///
    /// That a file can be read proves nothing: a process that was killed between a write and its force leaves entries that
    /// only the page cache has, and so does a force that failed, of which a later one says nothing (the pages count as
    /// clean). A power cut would then take them from under the next log file and leave a hole. So all that can have been
    /// unforced in the last file is written over with itself, which makes it dirty again, and forced. So is its size: whatever a cut has taken away
    /// would come back before the next log file.
    fn make_durable(&self, path: &Path, end: &LogEnd, is_last: bool) -> Result<(), StorageError> {
        let file = self
            .disk
            .open(path, true)
            .map_err(StorageError::io("open", path))?;
        if is_last {
            let size = file.size().map_err(StorageError::io("read", path))?;
            let size = if end.torn { end.offset } else { size };
            // The same size again would change nothing.
            file.set_size(size + 1)
                .and_then(|()| file.set_size(size))
                .map_err(StorageError::io("cut", path))?;
            let from = end
                .offset
                .saturating_sub(MAX_UNSYNCED_BYTES)
                .min(self.last_entry_offset);
            let length = usize::try_from(end.offset - from)
                .map_err(|error| StorageError::io("read", path)(io::Error::other(error)))?;
            let mut tail = vec![0; length];
            match read_full(&*file, &mut tail, from) {
                Ok(read) if read == length => {}
                Ok(_) => {
                    let shrunk = io::ErrorKind::UnexpectedEof.into();
                    return Err(StorageError::io("read", path)(shrunk));
                }
                Err(error) => return Err(StorageError::io("read", path)(error)),
            }
            file.write_at(&tail, from)
                .map_err(StorageError::io("write", path))?;
        }
        file.sync().map_err(StorageError::io("force", path))
    }

    fn warn(&mut self, warning: RecoveryWarning) {
        tracing::warn!("{warning}");
        self.warnings.push(warning);
    }
}
