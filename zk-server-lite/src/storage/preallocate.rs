//! Background preallocation of the next log file.
//!
//! A write plus fsync is much faster when the file does not grow (98 µs instead of 182 µs), because
//! no metadata changes. A dedicated thread therefore zero-fills the next log file, called the
//! *spare segment*, ahead of time. The log never waits for that thread: if no spare is ready, it
//! extends the current file.
//!
//! Each snapshot rolls the log, which wastes any unused preallocated space. A segment's size is
//! therefore half the number of bytes logged between two snapshots, up to `preAllocSize`. The first
//! segment is small so that short-lived test servers do little I/O.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use super::disk::{Disk, DiskFile};
use super::names;
use crate::sync::Mutex;

const FIRST_SEGMENT_BYTES: u64 = 1 << 20;
/// The minimum size of every log segment except the first.
///
/// Smaller segments would be inefficient, because each new segment costs several fsyncs.
const MIN_SEGMENT_BYTES: u64 = 4 << 20;
const SEGMENTS_PER_SNAPSHOT: u64 = 2;
/// The number of bytes written between fsyncs while zero-filling a segment.
///
/// Syncing an entire segment at once would keep the disk busy for tens of milliseconds and delay
/// fsyncs of the transaction log.
const FSYNC_INTERVAL_BYTES: u64 = 1 << 20;
/// The size of the buffer used for zero-filling. It is kept small to limit an idle server's memory
/// use.
const ZERO_BUFFER_BYTES: usize = 64 << 10;

/// A preallocated file that is ready to become the next log file. It has been zero-filled and
/// fsynced.
#[derive(Debug)]
pub(crate) struct SpareSegment {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) size: u64,
}

/// The state of the preallocated spare segment.
///
/// Preallocation may start only in the `Empty` state, because it first truncates the file. In any
/// other state, it could erase a segment that the log has started writing to.
#[derive(Debug)]
enum Slot {
    Empty,
    Filling,
    Ready(SpareSegment),
}

/// A handle to the background thread that keeps one [`SpareSegment`] ready.
#[derive(Debug)]
pub(crate) struct Preallocator {
    slot: Arc<Mutex<Slot>>,
    stop: Arc<AtomicBool>,
    request_tx: Option<SyncSender<u64>>,
    thread: Option<JoinHandle<()>>,
    /// The number of bytes logged between the last two snapshots.
    bytes_per_snapshot: u64,
    max_segment_bytes: u64,
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl Preallocator {
    /// Spawns the worker thread and requests the first segment.
    pub(crate) fn start(
        disk: Arc<dyn Disk>,
        dir: &Path,
        max_segment_bytes: u64,
    ) -> io::Result<Self> {
        let slot = Arc::new(Mutex::new(Slot::Empty));
        let stop = Arc::new(AtomicBool::new(false));
        let path = dir.join(names::SPARE_LOG);
        // A capacity of 1 is enough, because a new segment is requested only after the previous one
        // has been taken.
        let (request_tx, request_rx) = sync_channel(1);
        let worker = FillWorker {
            disk: Arc::clone(&disk),
            path: path.clone(),
            slot: Arc::clone(&slot),
            stop: Arc::clone(&stop),
        };
        let thread = std::thread::Builder::new()
            .name("zk-log-prealloc".to_owned())
            .spawn(move || worker.run(&request_rx))?;
        let preallocator = Self {
            slot,
            stop,
            request_tx: Some(request_tx),
            thread: Some(thread),
            bytes_per_snapshot: 0,
            max_segment_bytes,
            disk,
            path,
        };
        preallocator.request_fill(FIRST_SEGMENT_BYTES);
        Ok(preallocator)
    }

    /// Takes the spare segment if it is ready.
    ///
    /// The caller must rename the file and then call [`request_next`](Self::request_next).
    pub(crate) fn take(&self) -> Option<SpareSegment> {
        let mut slot = self.slot.lock();
        match std::mem::replace(&mut *slot, Slot::Empty) {
            Slot::Ready(spare) => Some(spare),
            other => {
                *slot = other;
                None
            }
        }
    }

    /// Returns `true` if a spare segment is ready.
    pub(crate) fn is_ready(&self) -> bool {
        matches!(*self.slot.lock(), Slot::Ready(_))
    }

    /// Records the number of bytes logged between the last two snapshots, for sizing new segments.
    pub(crate) fn set_bytes_per_snapshot(&mut self, bytes: u64) {
        self.bytes_per_snapshot = bytes;
    }

    /// Requests the next spare segment, unless one is already in progress or ready.
    ///
    /// `written` is the number of bytes logged since the last snapshot.
    pub(crate) fn request_next(&self, written: u64) {
        self.request_fill(
            MIN_SEGMENT_BYTES.max(written.max(self.bytes_per_snapshot) / SEGMENTS_PER_SNAPSHOT),
        );
    }

    fn request_fill(&self, size: u64) {
        let mut slot = self.slot.lock();
        if !matches!(*slot, Slot::Empty) {
            return;
        }
        *slot = Slot::Filling;
        if let Some(request_tx) = &self.request_tx {
            // The channel cannot be full, because no request is outstanding.
            let _ = request_tx.try_send(size.min(self.max_segment_bytes));
        }
    }
}

impl Drop for Preallocator {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.request_tx = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("log preallocation thread panicked");
        }
        // Remove the unused spare. If this fails, the next startup removes it.
        if self.take().is_some()
            && let Err(error) = self.disk.remove(&self.path)
        {
            tracing::debug!(
                path = %self.path.display(),
                %error,
                "failed to remove the unused preallocated log segment"
            );
        }
    }
}

/// The state of the preallocation thread.
struct FillWorker {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    slot: Arc<Mutex<Slot>>,
    stop: Arc<AtomicBool>,
}

impl FillWorker {
    fn run(&self, request_rx: &Receiver<u64>) {
        while let Ok(size) = request_rx.recv() {
            let slot = match self.fill(size) {
                Ok(Some(file)) => Slot::Ready(SpareSegment {
                    path: self.path.clone(),
                    file,
                    size,
                }),
                Ok(None) => Slot::Empty,
                // This error is not fatal, because the log can keep growing its current file. If
                // that fails too, the log reports the error itself.
                Err(error) => {
                    tracing::warn!(
                        path = %self.path.display(),
                        %error,
                        "failed to preallocate a log segment; the current log file will grow \
                         instead"
                    );
                    if let Err(error) = self.disk.remove(&self.path) {
                        tracing::debug!(
                            path = %self.path.display(),
                            %error,
                            "failed to remove the partially preallocated log segment"
                        );
                    }
                    Slot::Empty
                }
            };
            *self.slot.lock() = slot;
        }
    }

    /// Creates a zero-filled file of `size` bytes. Returns `None` if interrupted by shutdown.
    fn fill(&self, size: u64) -> io::Result<Option<Arc<dyn DiskFile>>> {
        let file = self.disk.create(&self.path)?;
        let zeros = vec![0; ZERO_BUFFER_BYTES];
        let mut offset = 0;
        while offset < size {
            if self.stop.load(Ordering::Relaxed) {
                drop(file);
                self.disk.remove(&self.path)?;
                return Ok(None);
            }
            let end = size.min(offset + FSYNC_INTERVAL_BYTES);
            while offset < end {
                let length = (end - offset).min(ZERO_BUFFER_BYTES as u64);
                file.write_at(&zeros[..length as usize], offset)?;
                offset += length;
            }
            file.sync()?;
        }
        Ok(Some(file))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::memory::MemoryDisk;

    /// Zero-filling the spare segment a second time would truncate it, possibly after the log has
    /// started writing to it.
    #[test]
    fn spare_segment_is_not_overwritten_by_concurrent_request() {
        for _ in 0..testkit::scaled(200, 2_000) {
            let (disk, dir) = (Arc::new(MemoryDisk::new()), Path::new("/log"));
            disk.create_dir(dir).unwrap();
            let preallocator = Preallocator::start(disk, dir, 64).unwrap();
            while !preallocator.is_ready() {
                preallocator.request_next(0);
            }
            let spare = preallocator.take().unwrap();
            spare.file.write_at(b"txn", 0).unwrap();
            // Dropping the preallocator joins the worker thread, so a second zero-fill would have
            // started before the check below.
            drop(preallocator);
            let mut logged = [0; 3];
            spare.file.read_at(&mut logged, 0).unwrap();
            assert_eq!(&logged, b"txn");
        }
    }
}
