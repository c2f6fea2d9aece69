//! Prepares the next log file: a thread fills it with zeros before the log needs it.
//!
//! Writing and forcing data is much faster if the file does not grow (98 µs instead of 182 µs), because no metadata changes.
//! The log never waits for the thread. If no file is ready, it extends its present one.
//!
//! A snapshot ends the file, and zeros that are left then were written for nothing. So a file has half of what is written between two snapshots, and
//! `preAllocSize` at most. The first one is small, so that a server for a single test does not write many zeros.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use super::disk::{Disk, DiskFile};
use super::names;

/// The first segment's size.
const FIRST_SEGMENT_BYTES: u64 = 1 << 20;
/// The least that later ones have: each costs some forced writes.
const MIN_SEGMENT_BYTES: u64 = 4 << 20;
/// How many segments there are from one snapshot to the next.
const SEGMENTS_PER_SNAPSHOT: u64 = 2;
/// Zeros forced before the next are written: a whole segment forced at once would keep the disk busy for tens of
/// milliseconds, and the log's own forced writes would queue behind it.
const FSYNC_INTERVAL_BYTES: u64 = 1 << 20;
/// Zeros written at a time: what an idle server keeps for it.
const ZERO_BUFFER_BYTES: usize = 64 << 10;

/// A zero-filled, forced file that has no log's name yet.
#[derive(Debug)]
pub(crate) struct SpareSegment {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) size: u64,
}

/// Keeps one [`SpareSegment`] ready.
#[derive(Debug)]
pub(crate) struct Preallocator {
    ready: Arc<Mutex<Option<SpareSegment>>>,
    /// Set with an order, cleared once it is carried out and `ready` says how. While it is set the file belongs to the
    /// thread: a second order would cut a spare that the log may just be taking.
    busy: Arc<AtomicBool>,
    stop: Arc<AtomicBool>,
    request_tx: Option<SyncSender<u64>>,
    thread: Option<JoinHandle<()>>,
    /// Bytes between the last two snapshots.
    bytes_per_snapshot: u64,
    max_segment_bytes: u64,
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl Preallocator {
    /// Starts the thread, and the first segment.
    pub(crate) fn start(
        disk: Arc<dyn Disk>,
        dir: &Path,
        max_segment_bytes: u64,
    ) -> io::Result<Self> {
        let ready = Arc::new(Mutex::new(None));
        let busy = Arc::new(AtomicBool::new(false));
        let stop = Arc::new(AtomicBool::new(false));
        let path = dir.join(names::SPARE_LOG);
        // One order at most is open: the next is given when the spare is taken.
        let (request_tx, request_rx) = sync_channel(1);
        let worker = FillWorker {
            disk: Arc::clone(&disk),
            path: path.clone(),
            ready: Arc::clone(&ready),
            busy: Arc::clone(&busy),
            stop: Arc::clone(&stop),
        };
        let thread = std::thread::Builder::new()
            .name("zk-log-ahead".to_owned())
            .spawn(move || worker.run(&request_rx))?;
        let preallocator = Self {
            ready,
            busy,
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

    /// Takes the spare if it is ready. The caller gives it another name, then calls [`request_next`](Self::request_next).
    pub(crate) fn take(&self) -> Option<SpareSegment> {
        lock(&self.ready).take()
    }

    /// Whether a spare is ready.
    pub(crate) fn is_ready(&self) -> bool {
        lock(&self.ready).is_some()
    }

    /// So much was written between two snapshots.
    pub(crate) fn set_bytes_per_snapshot(&mut self, bytes: u64) {
        self.bytes_per_snapshot = bytes;
    }

    /// Has the next segment filled, when so much was written since the last snapshot. Does nothing while one is under way or ready.
    pub(crate) fn request_next(&self, written: u64) {
        self.request_fill(
            MIN_SEGMENT_BYTES.max(written.max(self.bytes_per_snapshot) / SEGMENTS_PER_SNAPSHOT),
        );
    }

    fn request_fill(&self, size: u64) {
        if self.is_ready() || self.busy.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Some(request_tx) = &self.request_tx {
            // There is room, since none is open.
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
            tracing::error!("the thread that zero-fills log segments panicked");
        }
        // A spare that nobody took is a leftover; the next start would remove it too.
        if self.take().is_some()
            && let Err(error) = self.disk.remove(&self.path)
        {
            tracing::debug!(path = %self.path.display(), %error, "cannot remove the spare log segment");
        }
    }
}

/// The thread's side.
struct FillWorker {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    ready: Arc<Mutex<Option<SpareSegment>>>,
    busy: Arc<AtomicBool>,
    stop: Arc<AtomicBool>,
}

impl FillWorker {
    fn run(&self, request_rx: &Receiver<u64>) {
        while let Ok(size) = request_rx.recv() {
            match self.fill(size) {
                Ok(file) => {
                    *lock(&self.ready) = file.map(|file| SpareSegment {
                        path: self.path.clone(),
                        file,
                        size,
                    });
                }
                // Not fatal: the log grows its file instead, and reports its own failures.
                Err(error) => {
                    tracing::warn!(path = %self.path.display(), %error, "cannot zero-fill a log segment ahead");
                    if let Err(error) = self.disk.remove(&self.path) {
                        tracing::debug!(path = %self.path.display(), %error, "cannot remove it");
                    }
                }
            }
            self.busy.store(false, Ordering::Release);
        }
    }

    /// `None` when stopped meanwhile.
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

/// A panic while holding it leaves an `Option` that is whole.
fn lock(ready: &Mutex<Option<SpareSegment>>) -> MutexGuard<'_, Option<SpareSegment>> {
    ready.lock().unwrap_or_else(PoisonError::into_inner)
}
