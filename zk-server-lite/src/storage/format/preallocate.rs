//! Background preallocation of the next log file.
//!
//! A write plus fsync is much faster when the file does not grow (98 µs instead of 182 µs), because
//! no metadata changes. A thread therefore zero-fills the next log file, called the *spare
//! segment*, ahead of time. The log never waits for that thread: if no spare is ready, it extends
//! the current file.
//!
//! Each snapshot rolls the log, which wastes any unused preallocated space. A segment's size is
//! therefore half the number of bytes logged between two snapshots, up to `preAllocSize`. The first
//! segment is small so that short-lived test servers do little I/O.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use super::disk::{Disk, DiskFile, remove_temp_file};
use super::names;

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
const ZERO_BUFFER_BYTES: usize = 64 << 10;

/// A file that is ready to become the next log file. It has been zero-filled and fsynced.
#[derive(Debug)]
pub(super) struct SpareSegment {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) size: u64,
}

/// Keeps one [`SpareSegment`] ready.
#[derive(Debug)]
pub(super) struct Preallocator {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    max_segment_bytes: u64,
    /// The number of bytes logged between the last two snapshots.
    pub(super) bytes_per_snapshot: u64,
    filling: Option<JoinHandle<io::Result<SpareSegment>>>,
    spare: Option<SpareSegment>,
    stop: Arc<AtomicBool>,
}

impl Preallocator {
    /// Starts on the first segment. A `max_segment_bytes` of 0 disables preallocation.
    pub(super) fn start(disk: Arc<dyn Disk>, dir: &Path, max_segment_bytes: u64) -> Self {
        let mut preallocator = Self {
            disk,
            path: dir.join(names::SPARE_LOG),
            max_segment_bytes,
            bytes_per_snapshot: 0,
            filling: None,
            spare: None,
            stop: Arc::default(),
        };
        preallocator.request(FIRST_SEGMENT_BYTES);
        preallocator
    }

    /// Returns the spare segment if it is ready.
    ///
    /// After taking it, rename the file and then call [`request_next`](Self::request_next).
    pub(super) fn spare(&mut self) -> &mut Option<SpareSegment> {
        if let Some(thread) = self.filling.take_if(|thread| thread.is_finished()) {
            let panicked = |_| Err(io::Error::other("the thread panicked"));
            match thread.join().unwrap_or_else(panicked) {
                Ok(spare) => self.spare = Some(spare),
                Err(error) => self.warn(&error),
            }
        }
        &mut self.spare
    }

    /// Starts on the next segment, given the number of bytes logged since the last snapshot.
    pub(super) fn request_next(&mut self, written: u64) {
        let size = written.max(self.bytes_per_snapshot) / SEGMENTS_PER_SNAPSHOT;
        self.request(size.max(MIN_SEGMENT_BYTES));
    }

    fn request(&mut self, size: u64) {
        // On a nearly full disk, leave the space to the current file and to snapshots.
        let space = self.path.parent().and_then(|dir| self.disk.free_space(dir));
        let size = size.min(self.max_segment_bytes);
        let is_scarce = space.is_some_and(|free| size > free / 8);
        // A second fill would truncate the file, possibly after the log has started to use it.
        if size == 0 || is_scarce || self.filling.is_some() || self.spare.is_some() {
            return;
        }
        let (disk, path, stop) = (self.disk.clone(), self.path.clone(), self.stop.clone());
        let run = move || {
            let file = fill(&*disk, &path, size, &stop);
            let file = file.inspect_err(|_| remove_temp_file(&*disk, &path))?;
            Ok(SpareSegment { path, file, size })
        };
        let thread = std::thread::Builder::new().name("zk-log-prealloc".to_owned());
        self.filling = thread.spawn(run).inspect_err(|error| self.warn(error)).ok();
    }

    /// The log can keep growing its current file. If that fails too, it reports the error itself.
    fn warn(&self, error: &io::Error) {
        tracing::warn!(
            path = %self.path.display(),
            %error,
            "failed to preallocate a log segment; the current log file will grow instead"
        );
    }
}

impl Drop for Preallocator {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let filled = self.filling.take().map(JoinHandle::join);
        if matches!(filled, Some(Ok(Ok(_)))) || self.spare.is_some() {
            remove_temp_file(&*self.disk, &self.path);
        }
    }
}

/// Creates a zero-filled file of `size` bytes, unless `stop` is set first.
fn fill(
    disk: &dyn Disk,
    path: &Path,
    size: u64,
    stop: &AtomicBool,
) -> io::Result<Arc<dyn DiskFile>> {
    let (file, zeros) = (disk.create(path)?, vec![0; ZERO_BUFFER_BYTES]);
    for offset in (0..size).step_by(ZERO_BUFFER_BYTES) {
        if stop.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let end = size.min(offset + ZERO_BUFFER_BYTES as u64);
        file.write_at(&zeros[..(end - offset) as usize], offset)?;
        if end == size || end.is_multiple_of(FSYNC_INTERVAL_BYTES) {
            file.sync()?;
        }
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::format::memory::MemoryDisk;

    /// Zero-filling the spare segment a second time would truncate it, possibly after the log has
    /// started writing to it.
    #[test]
    fn spare_segment_is_not_overwritten_by_concurrent_request() {
        for _ in 0..testkit::scaled(200, 2_000) {
            let (disk, dir) = (Arc::new(MemoryDisk::new()), Path::new("/log"));
            disk.create_dir(dir).unwrap();
            let mut preallocator = Preallocator::start(disk, dir, 64);
            while preallocator.spare().is_none() {
                preallocator.request_next(0);
            }
            let spare = preallocator.spare().take().unwrap();
            spare.file.write_at(b"txn", 0).unwrap();
            // Dropping the preallocator joins its thread, so a second zero-fill would have started
            // before the check below.
            drop(preallocator);
            let mut logged = [0; 3];
            spare.file.read_at(&mut logged, 0).unwrap();
            assert_eq!(&logged, b"txn");
        }
    }
}
