//! The watermark, which tells a torn write from damage by its position (disk-formats, 7.1).
//!
//! It holds the last zxid that was fsynced to the open log file. It is overwritten in place after
//! each fsync of the log, and fsynced in the background. It may therefore lag after a power failure,
//! but is never ahead of the log.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use zk_proto::Zxid;

use super::disk::{Disk, DiskFile, checksummed, read_value, write_value};
use super::error::StorageError;

const WATERMARK_FILE: &str = "txnLogWatermark";

/// The open watermark file.
#[derive(Debug)]
pub(crate) struct Watermark {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    /// The number of writes since the last fsync.
    unsynced: AtomicU64,
    has_warned: std::sync::Once,
}

impl Watermark {
    /// Returns the watermark of the log file with the manifest's `id`, which is 0 if none has been
    /// stored yet. Returns `None` if the file is missing or damaged.
    pub(super) fn read(disk: &dyn Disk, log_dir: &Path, id: u64) -> Option<Zxid> {
        let line: String =
            read_value(disk, &log_dir.join(WATERMARK_FILE), "a watermark").ok()??;
        let (stored_id, zxid) = line.split_once(' ')?;
        let zxid = i64::from_str_radix(zxid, 16).ok()?;
        let is_current = u64::from_str_radix(stored_id, 16).ok()? == id;
        Some(Zxid(if is_current { zxid } else { 0 }))
    }

    /// Opens the file, after replacing it if it is missing or damaged.
    pub(crate) fn open(disk: &dyn Disk, log_dir: &Path) -> Result<Self, StorageError> {
        let path = log_dir.join(WATERMARK_FILE);
        if Self::read(disk, log_dir, 0).is_none() {
            write_value(disk, &path, encode(0, Zxid(0)))?;
        }
        Ok(Self {
            file: (disk.open(&path, true)).map_err(StorageError::io("open", &path))?,
            path,
            unsynced: AtomicU64::new(0),
            has_warned: std::sync::Once::new(),
        })
    }

    /// Records that the log file `id` is durable up to `zxid`.
    pub(super) fn advance(&self, id: u64, zxid: Zxid) {
        self.warn_on_error(self.file.write_at(encode(id, zxid).as_bytes(), 0));
        self.unsynced.fetch_add(1, Ordering::Release);
    }

    /// Returns how often the watermark has advanced since the last [`sync`](Self::sync).
    pub(crate) fn unsynced(&self) -> u64 {
        self.unsynced.load(Ordering::Relaxed)
    }

    pub(crate) fn sync(&self) {
        self.unsynced.swap(0, Ordering::Acquire);
        self.warn_on_error(self.file.sync());
    }

    /// A stale watermark loses no write, so an error does not stop the server.
    fn warn_on_error(&self, result: io::Result<()>) {
        if let Err(error) = result {
            self.has_warned.call_once(|| {
                tracing::warn!(
                    path = %self.path.display(),
                    %error,
                    "failed to store the watermark; after a crash, damage to the newest log may \
                     pass for a torn write. Check the disk"
                );
            });
        }
    }
}

/// The length is fixed and fits in one sector, so a write needs no space and cannot tear.
fn encode(id: u64, zxid: Zxid) -> String {
    checksummed(&format!("{id:016x} {:016x}", zxid.0))
}
