//! The transaction log writer, with group commit.
//!
//! Only the log thread writes to the log. It appends a batch and fsyncs it before any of the
//! batch's transactions are acknowledged. This module treats each transaction as a zxid and an
//! opaque payload.
//!
//! Invariants:
//!
//! * A file is renamed to `log.<zxid>` only after its header and first batch are fsynced. This
//!   ensures that readers, including Apache ZooKeeper, never see a log file that they would reject.
//! * After a write or fsync fails, all further writes are refused. The affected data may or may not
//!   be on disk, even if a later fsync succeeds.
//! * At most [`MAX_UNSYNCED_BYTES`] are unsynced at any time, unless a single entry is larger than
//!   that and the manifest has its size. Recovery takes nothing longer for a torn write.
//! * The server starts a new file on every startup, as Apache ZooKeeper does. An incomplete entry
//!   at the end of the previous file is therefore never overwritten.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::BytesMut;
use tokio::time::Instant;
use zk_proto::Zxid;
use zk_proto::jute::Encode;
use zk_proto::txn::FileHeader;

use super::disk::{Disk, DiskFile};
use super::entry;
use super::error::StorageError;
use super::manifest::ManifestFile;
use super::names;
use super::preallocate::Preallocator;
use crate::metrics::Summary;

/// The maximum number of bytes written between fsyncs.
pub(crate) const MAX_UNSYNCED_BYTES: u64 = 1 << 20;
/// The maximum capacity of a batch buffer that is kept for reuse. A larger buffer is freed.
const MAX_RETAINED_BUFFER_BYTES: usize = 4 << 20;

/// Options for writing the transaction log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOptions {
    /// The maximum size of a preallocated segment in bytes, or 0 to disable preallocation.
    ///
    /// Corresponds to `preAllocSize` in `zoo.cfg`. Defaults to 64 MiB.
    pub preallocate: u64,
    /// Whether [`TxnLog::fsync`] actually syncs to disk.
    ///
    /// Corresponds to `forceSync` in `zoo.cfg`. Defaults to `true`. Setting it to `false` also
    /// disables preallocation, whose only purpose is to speed up fsyncs.
    pub force_sync: bool,
    /// The size limit for a log file in bytes, or 0 for no limit.
    ///
    /// A file that exceeds the limit is rolled after the next fsync. Corresponds to
    /// `txnLogSizeLimitInKb` in `zoo.cfg`.
    pub size_limit: u64,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            preallocate: 64 << 20,
            force_sync: true,
            size_limit: 0,
        }
    }
}

/// The log file currently being written.
#[derive(Debug)]
struct Segment {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    /// A random number, because a truncation can reuse the file's name.
    id: u64,
    last_zxid: Zxid,
    /// The offset of the next entry.
    position: u64,
    /// The file size, including preallocated zeros. Writes below this offset do not grow the file.
    allocated: u64,
    /// The number of bytes written since the last fsync.
    unsynced: u64,
}

/// A writer that appends transactions to the log in a directory.
///
/// ```
/// use std::sync::Arc;
/// use zk_proto::Zxid;
/// use zk_server_lite::storage::format::{LogOptions, RealDisk, TxnLog};
///
/// # let dir = tempfile::tempdir()?;
/// let mut log = TxnLog::open(Arc::new(RealDisk), dir.path().to_owned(), LogOptions::default());
/// # let first_payload = [0; 32]; let second_payload = [0; 32];
/// log.append([(Zxid(1), &first_payload[..]), (Zxid(2), &second_payload[..])])?;
/// log.fsync()?; // Transactions 1 and 2 can now be acknowledged.
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct TxnLog {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: LogOptions,
    preallocator: Preallocator,
    segment: Option<Segment>,
    /// The manifest to keep up to date, if any.
    pub(crate) manifest: Option<Arc<ManifestFile>>,
    /// The zxid of the last transaction in `batch_buf`.
    batch_end: Zxid,
    batch_buf: Vec<u8>,
    bytes_since_roll: u64,
    failed: bool,
    /// Receives the duration of every fsync of a log file.
    pub(crate) fsync_times: Arc<Summary>,
}

impl TxnLog {
    /// Opens the log in the `version-2` directory `dir` for appending.
    ///
    /// No log file is created until the first append. Call
    /// [`Recovery::clean_up`](super::Recovery::clean_up) first.
    #[must_use]
    pub fn open(disk: Arc<dyn Disk>, dir: PathBuf, options: LogOptions) -> Self {
        let max_segment_bytes = if options.force_sync {
            options.preallocate
        } else {
            0
        };
        let preallocator = Preallocator::start(Arc::clone(&disk), &dir, max_segment_bytes);
        Self {
            disk,
            dir,
            options,
            preallocator,
            segment: None,
            manifest: None,
            batch_end: Zxid(0),
            batch_buf: Vec::new(),
            bytes_since_roll: 0,
            failed: false,
            fsync_times: Arc::default(),
        }
    }

    /// Appends a batch of transactions, which must be in zxid order.
    ///
    /// A batch of up to 1 MiB is written in a single call. Larger batches are split across several
    /// writes. The transactions are durable after the next [`fsync`](Self::fsync).
    ///
    /// # Errors
    ///
    /// Returns an error if a write fails, in which case the batch may be partially written. All
    /// later operations on the log then fail.
    pub fn append<'a>(
        &mut self,
        batch: impl IntoIterator<Item = (Zxid, &'a [u8])>,
    ) -> Result<(), StorageError> {
        self.batch_buf.clear();
        let mut first_zxid = None;
        for (zxid, payload) in batch {
            if first_zxid.is_some()
                && (self.batch_buf.len() + payload.len() + entry::OVERHEAD_BYTES) as u64
                    > MAX_UNSYNCED_BYTES
            {
                self.fail_on_error(|log| log.write_batch(first_zxid.take()))?;
            }
            first_zxid.get_or_insert(zxid);
            self.batch_end = zxid;
            entry::encode(&mut self.batch_buf, payload);
        }
        self.fail_on_error(|log| log.write_batch(first_zxid))
    }

    /// Makes all appended transactions durable.
    ///
    /// Skips the fsync if there is no unsynced data or if `forceSync=no`.
    ///
    /// # Errors
    ///
    /// Returns an error if a write or fsync has failed, in which case the transactions may not be
    /// durable. All later operations on the log then fail.
    pub fn fsync(&mut self) -> Result<(), StorageError> {
        self.fail_on_error(|log| {
            log.fsync_segment()?;
            let limit = log.options.size_limit;
            if limit > 0
                && log
                    .segment
                    .as_ref()
                    .is_some_and(|segment| segment.position > limit)
            {
                log.finish_segment()?;
            }
            Ok(())
        })
    }

    /// Closes the current file so that the next append starts a new one.
    ///
    /// The server calls this when it starts a snapshot.
    ///
    /// # Errors
    ///
    /// Returns an error if a write or fsync has failed, in which case the appended transactions may
    /// not be durable. All later operations on the log then fail.
    pub fn roll(&mut self) -> Result<(), StorageError> {
        self.preallocator.bytes_per_snapshot = std::mem::take(&mut self.bytes_since_roll);
        self.fail_on_error(Self::finish_segment)
    }

    /// Fsyncs the log, trims unused preallocated space, and closes the file.
    ///
    /// Dropping the log without calling this does not lose any fsynced transactions.
    ///
    /// # Errors
    ///
    /// Returns an error if a write or fsync has failed, in which case the appended transactions may
    /// not be durable.
    pub fn close(mut self) -> Result<(), StorageError> {
        self.roll()
    }

    /// Returns the number of bytes appended since the log was opened or [rolled](Self::roll).
    ///
    /// The server uses this to enforce `snapSizeLimitInKb`.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.bytes_since_roll
    }

    /// Returns `true` if a preallocated segment is ready for use.
    #[must_use]
    pub fn has_spare(&mut self) -> bool {
        self.preallocator.spare().is_some()
    }

    /// Runs `step` unless an earlier one has failed.
    fn fail_on_error(
        &mut self,
        step: impl FnOnce(&mut Self) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        if self.failed {
            let dir = self.dir.clone();
            return Err(StorageError::LogFailed { dir });
        }
        let result = step(self);
        self.failed = result.is_err();
        result
    }

    /// Writes `self.batch_buf` to the log. `first_zxid` is the zxid of the first transaction in the
    /// batch.
    fn write_batch(&mut self, first_zxid: Option<Zxid>) -> Result<(), StorageError> {
        let Some(first_zxid) = first_zxid else {
            return Ok(());
        };
        let length = self.batch_buf.len() as u64;
        self.bytes_since_roll += length;
        if let Some(segment) = &self.segment {
            let full = segment.position + length > segment.allocated;
            if full && self.preallocator.spare().is_some() {
                self.finish_segment()?;
            } else if segment.unsynced + length > MAX_UNSYNCED_BYTES && segment.unsynced > 0 {
                self.fsync_segment()?;
            }
        }
        match &mut self.segment {
            Some(segment) => {
                if let Some(manifest) = &self.manifest
                    && length > MAX_UNSYNCED_BYTES
                    && self.options.force_sync
                {
                    manifest.update(|manifest| {
                        manifest.large_entry = Some((segment.position, length))
                    })?;
                }
                segment
                    .file
                    .write_at(&self.batch_buf, segment.position)
                    .map_err(StorageError::io("append to", &segment.path))?;
                segment.last_zxid = self.batch_end;
                segment.position += length;
                segment.unsynced += length;
                segment.allocated = segment.allocated.max(segment.position);
            }
            None => self.start_segment(first_zxid)?,
        }
        self.batch_buf.clear();
        if self.batch_buf.capacity() > MAX_RETAINED_BUFFER_BYTES {
            self.batch_buf = Vec::new();
        }
        Ok(())
    }

    /// Writes the header and `self.batch_buf` to a new file, fsyncs it, and renames it into place.
    fn start_segment(&mut self, first_zxid: Zxid) -> Result<(), StorageError> {
        let (temp_path, file, allocated) = match self.preallocator.spare().take() {
            Some(spare) => (spare.path, spare.file, spare.size),
            None => {
                let path = self.dir.join(names::TEMP_LOG);
                let file = self
                    .disk
                    .create(&path)
                    .map_err(StorageError::io("create", &path))?;
                (path, file, 0)
            }
        };
        // Combine the header and the batch into a single write.
        let mut buf = BytesMut::with_capacity(FileHeader::LENGTH + self.batch_buf.len());
        FileHeader::LOG.encode(&mut buf);
        buf.extend_from_slice(&self.batch_buf);
        file.write_at(&buf, 0)
            .map_err(StorageError::io("append to", &temp_path))?;
        if self.options.force_sync {
            timed_fsync(&*file, &self.fsync_times)
                .map_err(StorageError::io("fsync", &temp_path))?;
        }
        let path = self.dir.join(names::log(first_zxid));
        self.disk
            .rename(&temp_path, &path)
            .map_err(StorageError::io("rename", &temp_path))?;
        if self.options.force_sync {
            self.disk
                .sync_dir(&self.dir)
                .map_err(StorageError::io("fsync", &self.dir))?;
        }
        self.preallocator.request_next(self.bytes_since_roll);
        let position = buf.len() as u64;
        let allocated = allocated.max(position);
        // Record the file before its contents are acknowledged, so that its loss is always noticed.
        let id = fastrand::u64(..);
        if let Some(manifest) = &self.manifest {
            manifest.update(|manifest| {
                manifest.open_log(first_zxid, id);
                let prefix = self.batch_buf.first_chunk().map(entry::EntryPrefix::parse);
                manifest.anchor = prefix.map(|prefix| (first_zxid, prefix.checksum));
                manifest.unsynced =
                    (!self.options.force_sync).then(|| self.disk.boot_id().unwrap_or_default());
            })?;
        }
        self.segment = Some(Segment {
            path,
            file,
            id,
            last_zxid: self.batch_end,
            position,
            allocated,
            unsynced: 0,
        });
        self.advance_watermark();
        Ok(())
    }

    /// Runs before the batch is acknowledged, so that a killed process leaves an exact watermark.
    fn advance_watermark(&self) {
        if let (Some(manifest), Some(segment)) = (&self.manifest, &self.segment)
            && let Some(watermark) = manifest.watermark.get()
        {
            watermark.advance(segment.id, segment.last_zxid);
        }
    }

    fn fsync_segment(&mut self) -> Result<(), StorageError> {
        if let Some(segment) = &mut self.segment
            && segment.unsynced > 0
        {
            if self.options.force_sync {
                timed_fsync(&*segment.file, &self.fsync_times)
                    .map_err(StorageError::io("fsync", &segment.path))?;
            }
            segment.unsynced = 0;
            self.advance_watermark();
        }
        Ok(())
    }

    /// Fsyncs the current file, seals it in the manifest, trims unused space, and closes it.
    fn finish_segment(&mut self) -> Result<(), StorageError> {
        self.fsync_segment()?;
        if let (Some(manifest), Some(segment)) = (&self.manifest, &self.segment) {
            manifest.update(|manifest| {
                manifest.seal(segment.last_zxid);
                manifest.unsynced = None;
            })?;
        }
        if let Some(segment) = self.segment.take()
            && segment.allocated > segment.position
            && let Err(error) = segment.file.set_size(segment.position)
        {
            // A failure here is harmless, because trailing zeros only waste space.
            tracing::debug!(
                path = %segment.path.display(),
                %error,
                "failed to trim preallocated space from a log file"
            );
        }
        Ok(())
    }
}

fn timed_fsync(file: &dyn DiskFile, times: &Summary) -> std::io::Result<()> {
    let start = Instant::now();
    let synced = file.sync();
    times.add(start.elapsed());
    synced
}
