//! The manifest, with which recovery proves that the log is complete (disk-formats, 7.1).
//!
//! Zxids reveal a gap within an epoch, but not a lost end of an epoch or of the log. The manifest
//! records those ends. It names no sealed file, so a purge need not update it.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use zk_proto::Zxid;
use zk_zab::{Epoch, EpochEnds};

use super::disk::{Disk, read_value, write_checksummed};
use super::error::StorageError;
use super::reader::{LogEnd, written_len};
use super::txn_log::MAX_UNSYNCED_BYTES;
use super::watermark::Watermark;
use crate::sync::Mutex;

pub(crate) const MANIFEST_FILE: &str = "txnLogState";
pub(crate) const TOKEN_FILE: &str = "txnLogToken";

/// What the snapshot directory records about the history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Manifest {
    /// A random number that the log directory holds too, which pairs the two.
    pub(crate) token: u64,
    /// Set if the server may have lost transactions, to the highest zxid that it is known to have
    /// logged.
    pub(crate) lost: Option<Zxid>,
    /// Set while the operator lets a member vote despite `lost`, to the epoch to exceed if it does.
    pub(crate) consent: Option<Epoch>,
    /// A zxid that the history reaches. It is the last one unless a file is open.
    pub(crate) last: Zxid,
    /// The first zxid of the log file that is being written, and its id in the watermark.
    pub(crate) open: Option<(Zxid, u64)>,
    /// The offset and size of the open file's last entry that exceeds [`MAX_UNSYNCED_BYTES`].
    pub(super) large_entry: Option<(u64, u64)>,
    /// The zxid and checksum of the first entry of the last log that this server created. While that
    /// exists, the history before it has not been replaced.
    pub(super) anchor: Option<(Zxid, u64)>,
    /// Set while the log is written without fsyncs, to the boot id or else an empty string.
    pub(crate) unsynced: Option<String>,
    /// Whether `last` includes the watermark, so that nothing after it was acknowledged. Not stored.
    has_watermark: bool,
    /// Zxids that the history cannot skip, such as the end of an epoch that ends with its file.
    pub(crate) checkpoints: BTreeSet<Zxid>,
    /// What this server can vouch for when it sends a snapshot.
    pub(crate) ends: EpochEnds,
}

impl Manifest {
    /// Reads the manifest in `snap_dir`. Apache ZooKeeper's directories have none.
    pub(crate) fn read(disk: &dyn Disk, snap_dir: &Path) -> Result<Option<Self>, StorageError> {
        read_value(disk, &snap_dir.join(MANIFEST_FILE), "a log manifest")
    }

    /// Raises `last` to the watermark.
    pub(crate) fn add_watermark(&mut self, disk: &dyn Disk, log_dir: &Path) {
        if let Some((_, id)) = self.open
            && self.unsynced.is_none()
            && let Some(watermark) = Watermark::read(disk, log_dir, id)
        {
            (self.last, self.has_watermark) = (self.last.max(watermark), true);
        }
    }

    /// Decides whether the invalid data at `end`, after transaction `last` in `log.<file>`, is damage
    /// or a torn write. Returns `true` if it is known to be torn.
    ///
    /// A torn write is past the watermark, and no longer than what the writer leaves unsynced.
    pub(crate) fn classify(
        &self,
        disk: &dyn Disk,
        (file, path): (Zxid, &Path),
        last: Zxid,
        end: &mut LogEnd,
    ) -> Result<bool, StorageError> {
        if self.unsynced.is_some() || self.open.is_none_or(|(first, _)| first != file) {
            return Ok(false);
        }
        if end.is_damaged {
            end.data_end = end.data_end.max(written_len(disk, path)?);
        }
        let limit = match self.large_entry {
            Some((offset, size)) if offset == end.offset => size,
            _ => MAX_UNSYNCED_BYTES,
        };
        let is_too_long = end.data_end - end.offset > limit && !end.is_partial_entry;
        let is_torn = self.has_watermark && last >= self.last && !is_too_long;
        end.is_damaged = is_too_long || end.is_damaged && !is_torn;
        Ok(is_torn)
    }

    /// Records that transactions up to `logged` may be lost. No earlier consent covers that.
    pub(crate) fn mark_lost(&mut self, logged: Zxid) {
        (self.lost, self.consent) = (self.lost.max(Some(logged)), None);
    }

    /// Returns whether a power failure may have taken unsynced parts of the log. A kill cannot.
    pub(crate) fn may_have_lost_unsynced(&self, disk: &dyn Disk) -> bool {
        self.unsynced.is_some() && self.unsynced != disk.boot_id()
    }

    /// Records that the history ends at `last`, and that no file is being written.
    pub(crate) fn seal(&mut self, last: Zxid) {
        (self.last, self.open, self.has_watermark) = (last, None, false);
        self.large_entry = None;
        self.ends.truncate(last);
    }

    /// Records a new log file, which is durable up to its first transaction.
    pub(super) fn open_log(&mut self, first: Zxid, id: u64) {
        // The first transaction of an epoch can follow any zxid.
        if first.counter() == 1 && self.last > Zxid(0) {
            self.checkpoints.insert(self.last);
        }
        (self.last, self.open) = (first, Some((first, id)));
    }
}

impl fmt::Display for Manifest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "token={} last={:x}", self.token, self.last.0)?;
        if let Some(lost) = self.lost {
            write!(f, " lost={:x}", lost.0)?;
        }
        if let Some((first, id)) = self.open {
            write!(f, " open={:x}:{id}", first.0)?;
        }
        if let Some((offset, size)) = self.large_entry {
            write!(f, " large={offset}:{size}")?;
        }
        if let Some((first, checksum)) = self.anchor {
            write!(f, " anchor={:x}:{checksum}", first.0)?;
        }
        if let Some(epoch) = self.consent {
            write!(f, " consent={epoch}")?;
        }
        if let Some(boot_id) = &self.unsynced {
            write!(f, " fsync=no boot={boot_id}")?;
        }
        for zxid in &self.checkpoints {
            write!(f, " checkpoint={:x}", zxid.0)?;
        }
        write!(f, " ends={}", self.ends)
    }
}

impl FromStr for Manifest {
    type Err = Box<dyn std::error::Error>;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut manifest = Self::default();
        let zxid = |hex| i64::from_str_radix(hex, 16).map(Zxid);
        for field in text.split(' ') {
            match field.split_once('=').ok_or("not a field")? {
                ("token", token) => manifest.token = token.parse()?,
                ("last", last) => manifest.last = zxid(last)?,
                ("lost", lost) => manifest.lost = Some(zxid(lost)?),
                ("open", open) => {
                    let (first, id) = open.split_once(':').ok_or("no id")?;
                    manifest.open = Some((zxid(first)?, id.parse()?));
                }
                ("large", entry) => {
                    let (offset, size) = entry.split_once(':').ok_or("no size")?;
                    manifest.large_entry = Some((offset.parse()?, size.parse()?));
                }
                ("anchor", anchor) => {
                    let (first, checksum) = anchor.split_once(':').ok_or("no checksum")?;
                    manifest.anchor = Some((zxid(first)?, checksum.parse()?));
                }
                ("consent", epoch) => manifest.consent = Some(Epoch(epoch.parse()?)),
                ("fsync", "no") => manifest.unsynced = Some(String::new()),
                ("boot", boot_id) => manifest.unsynced = Some(boot_id.to_owned()),
                ("checkpoint", at) => drop(manifest.checkpoints.insert(zxid(at)?)),
                ("ends", ends) => manifest.ends = ends.parse()?,
                _ => return Err("unknown field".into()),
            }
        }
        Ok(manifest)
    }
}

/// The manifest of an open data directory.
#[derive(Debug)]
pub(crate) struct ManifestFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    manifest: Mutex<Manifest>,
    /// Unset with `forceSync=no`, or if the disk had no space for it.
    pub(crate) watermark: OnceLock<Watermark>,
}

impl ManifestFile {
    /// Returns a handle whose manifest must be [`set`](Self::set) before its first update.
    pub(crate) fn new(disk: Arc<dyn Disk>, snap_dir: &Path) -> Self {
        Self {
            disk,
            path: snap_dir.join(MANIFEST_FILE),
            manifest: Mutex::default(),
            watermark: OnceLock::new(),
        }
    }

    pub(crate) fn get(&self) -> Manifest {
        self.manifest.lock().clone()
    }

    /// Replaces the manifest, for the next [`update`](Self::update) to store.
    pub(crate) fn set(&self, manifest: Manifest) {
        *self.manifest.lock() = manifest;
    }

    /// Records logged transactions, for the next [`update`](Self::update) to store.
    pub(crate) fn on_logged(&self, zxids: impl Iterator<Item = Zxid>) {
        let mut manifest = self.manifest.lock();
        zxids.for_each(|zxid| manifest.ends.push(zxid));
    }

    /// Changes the manifest, and atomically replaces the file if it differs.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Manifest)) -> Result<(), StorageError> {
        let mut manifest = self.manifest.lock();
        change(&mut manifest);
        write_checksummed(&*self.disk, &self.path, &*manifest)
    }
}
