//! The transaction log, writing side: groups of entries, forced together.
//!
//! One owner (the log thread) appends a group, forces it, and only then lets its transactions be acknowledged. Nothing
//! here knows what a transaction means; it sees a zxid and bytes.
//!
//! Invariants:
//! * A file gets a log's name only when its header and first group are in it and forced, so no reader, Java included,
//!   meets a log it would refuse.
//! * After a failed write or force nothing is written any more: what the failed call covered may or may not be on disk,
//!   and a later success would not say which (fail-stop).
//! * Never more than [`MAX_UNSYNCED_BYTES`] bytes (or one entry) are written and not forced, which bounds what a torn group
//!   can leave behind.
//! * After a start a new file is begun, as Java does: a torn tail is never written over.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use bytes::BytesMut;
use zk_proto::Zxid;
use zk_proto::jute::Encode;
use zk_proto::txn::FileHeader;

use super::disk::{Disk, DiskFile};
use super::entry;
use super::error::StorageError;
use super::names;
use super::preallocate::Preallocator;
use crate::summary::Summary;

/// Bytes that may be written and not forced.
pub(crate) const MAX_UNSYNCED_BYTES: u64 = 1 << 20;
/// The group buffer is given back above this.
const MAX_RETAINED_BUFFER_BYTES: usize = 4 << 20;

/// How the log is written. The names in quotes are those of `zoo.cfg`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOptions {
    /// `preAllocSize`, in bytes: the largest zero-filled segment. 0: files just grow. Default 64 MiB.
    pub preallocate: u64,
    /// `forceSync`: whether [`TxnLog::fsync`] reaches the disk. Default true. When false nothing is zero-filled ahead
    /// either: only a forced write gains by it.
    pub force_sync: bool,
    /// `txnLogSizeLimitInKb`, in bytes: a file that is longer after a force is the last of its own. 0: no limit.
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

/// The log file that is being written.
#[derive(Debug)]
struct Segment {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    /// Where the next entry goes.
    position: u64,
    /// Bytes that hold zeros or entries: appending below this does not make the file grow.
    allocated: u64,
    /// Bytes written since the last force.
    unsynced: u64,
}

/// Appends transactions to the log of a directory.
///
/// ```
/// use std::sync::Arc;
/// use zk_proto::Zxid;
/// use zk_server_lite::storage::{LogOptions, RealDisk, TxnLog};
///
/// # let dir = tempfile::tempdir()?;
/// let mut log = TxnLog::open(Arc::new(RealDisk), dir.path().to_owned(), LogOptions::default())?;
/// # let first_payload = [0; 32]; let second_payload = [0; 32];
/// log.append([(Zxid(1), &first_payload[..]), (Zxid(2), &second_payload[..])])?;
/// log.fsync()?; // only now may transactions 1 and 2 be acknowledged
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct TxnLog {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: LogOptions,
    preallocator: Option<Preallocator>,
    segment: Option<Segment>,
    batch_buf: Vec<u8>,
    bytes_since_roll: u64,
    failed: bool,
    fsync_times: Arc<Summary>,
}

impl TxnLog {
    /// Opens the log of `dir` (a `version-2` folder) for appending. No log file is created before the first append.
    ///
    /// Call it after [`recover`](super::recover()), which removes what a crash left.
    ///
    /// # Errors
    /// When the thread that zero-fills segments cannot be started.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        options: LogOptions,
    ) -> Result<Self, StorageError> {
        let preallocator = if options.preallocate > 0 && options.force_sync {
            Some(
                Preallocator::start(Arc::clone(&disk), &dir, options.preallocate)
                    .map_err(StorageError::io("start a thread for", &dir))?,
            )
        } else {
            None
        };
        Ok(Self {
            disk,
            dir,
            options,
            preallocator,
            segment: None,
            batch_buf: Vec::new(),
            bytes_since_roll: 0,
            failed: false,
            fsync_times: Arc::default(),
        })
    }

    /// Adds the duration of every later fsync of a log file to `summary`.
    pub(crate) fn record_fsyncs(&mut self, summary: Arc<Summary>) {
        self.fsync_times = summary;
    }

    /// Writes a group of transactions, in order of their zxids, with one write (several when it is larger than 1 MiB).
    /// They are durable after the next [`fsync`](Self::fsync).
    ///
    /// # Errors
    /// When the group may not be on disk whole; the log has then stopped for good.
    pub fn append<'a>(
        &mut self,
        batch: impl IntoIterator<Item = (Zxid, &'a [u8])>,
    ) -> Result<(), StorageError> {
        self.check_not_failed()?;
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
            entry::encode(&mut self.batch_buf, payload);
        }
        self.fail_on_error(|log| log.write_batch(first_zxid))
    }

    /// Makes everything appended durable. Does nothing when it is, or with `forceSync=no`.
    ///
    /// # Errors
    /// When it may not be durable; the log has then stopped for good.
    pub fn fsync(&mut self) -> Result<(), StorageError> {
        self.check_not_failed()?;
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

    /// Ends the present file: the next append begins a new one. Called when a snapshot begins.
    ///
    /// # Errors
    /// When what was appended may not be durable; the log has then stopped for good.
    pub fn roll(&mut self) -> Result<(), StorageError> {
        self.check_not_failed()?;
        let written = std::mem::take(&mut self.bytes_since_roll);
        if let Some(preallocator) = &mut self.preallocator {
            preallocator.set_bytes_per_snapshot(written);
        }
        self.fail_on_error(Self::finish_segment)
    }

    /// Forces what was appended and cuts the zeros behind it: a clean stop. Dropping the log without it loses nothing that
    /// was forced.
    ///
    /// # Errors
    /// When what was appended may not be durable.
    pub fn close(mut self) -> Result<(), StorageError> {
        self.check_not_failed()?;
        self.finish_segment()
    }

    /// Bytes appended since the log was opened or [rolled](Self::roll), for `snapSizeLimitInKb`.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.bytes_since_roll
    }

    /// Whether a write or force failed: everything fails from then on.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.failed
    }

    /// Whether a zero-filled segment is ready for when it is needed.
    #[must_use]
    pub fn has_spare(&self) -> bool {
        self.preallocator
            .as_ref()
            .is_some_and(Preallocator::is_ready)
    }

    fn check_not_failed(&self) -> Result<(), StorageError> {
        if self.failed {
            return Err(StorageError::LogFailed {
                dir: self.dir.clone(),
            });
        }
        Ok(())
    }

    /// Runs a step that, if it fails, must be the last.
    fn fail_on_error(
        &mut self,
        step: impl FnOnce(&mut Self) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let result = step(self);
        self.failed |= result.is_err();
        result
    }

    /// Writes `self.batch_buf`, whose first transaction is `first_zxid`.
    fn write_batch(&mut self, first_zxid: Option<Zxid>) -> Result<(), StorageError> {
        let Some(first_zxid) = first_zxid else {
            return Ok(());
        };
        let length = self.batch_buf.len() as u64;
        self.bytes_since_roll += length;
        if let Some(segment) = &self.segment {
            let full = segment.position + length > segment.allocated;
            let ready = self
                .preallocator
                .as_ref()
                .is_some_and(Preallocator::is_ready);
            if full && ready {
                self.finish_segment()?;
            } else if segment.unsynced + length > MAX_UNSYNCED_BYTES && segment.unsynced > 0 {
                self.fsync_segment()?;
            }
        }
        match &mut self.segment {
            Some(segment) => {
                segment
                    .file
                    .write_at(&self.batch_buf, segment.position)
                    .map_err(StorageError::io("append to", &segment.path))?;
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

    /// Begins a file with its header and `self.batch_buf`, and gives it its name when both are safe.
    fn start_segment(&mut self, first_zxid: Zxid) -> Result<(), StorageError> {
        let spare = self.preallocator.as_ref().and_then(Preallocator::take);
        let (temp_path, file, allocated) = match spare {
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
        let mut header = BytesMut::with_capacity(FileHeader::LENGTH);
        FileHeader::LOG.encode(&mut header);
        // One write: the header goes in front of the group.
        let mut buf = Vec::with_capacity(header.len() + self.batch_buf.len());
        buf.extend_from_slice(&header);
        buf.extend_from_slice(&self.batch_buf);
        file.write_at(&buf, 0)
            .map_err(StorageError::io("append to", &temp_path))?;
        if self.options.force_sync {
            timed_fsync(&*file, &self.fsync_times)
                .map_err(StorageError::io("force", &temp_path))?;
        }
        let path = self.dir.join(names::log(first_zxid));
        self.disk
            .rename(&temp_path, &path)
            .map_err(StorageError::io("rename", &temp_path))?;
        if self.options.force_sync {
            self.disk
                .sync_dir(&self.dir)
                .map_err(StorageError::io("force", &self.dir))?;
        }
        if let Some(preallocator) = &self.preallocator {
            preallocator.request_next(self.bytes_since_roll);
        }
        let position = buf.len() as u64;
        self.segment = Some(Segment {
            path,
            file,
            position,
            allocated: allocated.max(position),
            unsynced: 0,
        });
        Ok(())
    }

    fn fsync_segment(&mut self) -> Result<(), StorageError> {
        if let Some(segment) = &mut self.segment
            && segment.unsynced > 0
        {
            if self.options.force_sync {
                timed_fsync(&*segment.file, &self.fsync_times)
                    .map_err(StorageError::io("force", &segment.path))?;
            }
            segment.unsynced = 0;
        }
        Ok(())
    }

    /// Forces the present file, cuts its zeros, and leaves it.
    fn finish_segment(&mut self) -> Result<(), StorageError> {
        self.fsync_segment()?;
        if let Some(segment) = self.segment.take()
            && segment.allocated > segment.position
            && let Err(error) = segment.file.set_size(segment.position)
        {
            // Zeros at the end mean nothing; they only take room.
            tracing::debug!(path = %segment.path.display(), %error, "cannot cut the zeros behind a log");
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
