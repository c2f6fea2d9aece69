//! The manifest, with which recovery proves that the log is complete (disk-formats, 7.1).
//!
//! Zxids reveal a gap within an epoch, but not a lost end of an epoch or of the log. The manifest
//! records those ends. It names no sealed file, so a purge need not update it.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use zk_proto::Zxid;

use super::disk::{Disk, read_value, write_checksummed};
use super::error::StorageError;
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
    /// A zxid that the history reaches. It is the last one unless a file is open.
    pub(crate) last: Zxid,
    /// The first zxid and the minimum size of the log file that is being written.
    pub(crate) open: Option<(Zxid, u64)>,
    /// Whether that file is written without fsyncs, so that its end can vanish without a trace.
    pub(crate) is_unsynced: bool,
    /// Zxids that the history cannot skip, such as the end of an epoch that ends with its file.
    pub(crate) checkpoints: BTreeSet<Zxid>,
}

impl Manifest {
    /// Reads the manifest in `snap_dir`. Apache ZooKeeper's directories have none.
    pub(crate) fn read(disk: &dyn Disk, snap_dir: &Path) -> Result<Option<Self>, StorageError> {
        read_value(disk, &snap_dir.join(MANIFEST_FILE), "a log manifest")
    }

    /// Records that the history ends at `last`, and that no file is being written.
    pub(crate) fn seal(&mut self, last: Zxid) {
        (self.last, self.open, self.is_unsynced) = (last, None, false);
    }

    /// Records a new log file, which is durable up to its first transaction.
    pub(super) fn open_log(&mut self, first: Zxid, size: u64, is_unsynced: bool) {
        // The first transaction of an epoch can follow any zxid.
        if first.counter() == 1 && self.last > Zxid(0) {
            self.checkpoints.insert(self.last);
        }
        (self.last, self.open, self.is_unsynced) = (first, Some((first, size)), is_unsynced);
    }
}

impl fmt::Display for Manifest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "token={} last={:x}", self.token, self.last.0)?;
        if let Some(lost) = self.lost {
            write!(f, " lost={:x}", lost.0)?;
        }
        if let Some((first, size)) = self.open {
            write!(f, " open={:x}:{size}", first.0)?;
        }
        if self.is_unsynced {
            write!(f, " fsync=no")?;
        }
        for zxid in &self.checkpoints {
            write!(f, " checkpoint={:x}", zxid.0)?;
        }
        Ok(())
    }
}

impl FromStr for Manifest {
    type Err = Box<dyn std::error::Error>;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut manifest = Self::default();
        if !text.starts_with("token=") {
            // The first format: the token, the first zxid of the newest log, and the lost flag.
            let [token, newest, lost @ ("0" | "1")] = text.split(' ').collect::<Vec<_>>()[..]
            else {
                return Err("unknown format".into());
            };
            (manifest.token, manifest.last) = (token.parse()?, Zxid(newest.parse()?));
            manifest.open = (manifest.last > Zxid(0)).then_some((manifest.last, 0));
            manifest.lost = (lost == "1").then_some(Zxid(0));
            return Ok(manifest);
        }
        let zxid = |hex| i64::from_str_radix(hex, 16).map(Zxid);
        for field in text.split(' ') {
            match field.split_once('=').ok_or("not a field")? {
                ("token", token) => manifest.token = token.parse()?,
                ("last", last) => manifest.last = zxid(last)?,
                ("lost", lost) => manifest.lost = Some(zxid(lost)?),
                ("open", open) => {
                    let (first, size) = open.split_once(':').ok_or("no size")?;
                    manifest.open = Some((zxid(first)?, size.parse()?));
                }
                ("fsync", "no") => manifest.is_unsynced = true,
                ("checkpoint", at) => drop(manifest.checkpoints.insert(zxid(at)?)),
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
}

impl ManifestFile {
    /// Returns a handle whose first [`update`](Self::update) must set the whole manifest.
    pub(crate) fn new(disk: Arc<dyn Disk>, snap_dir: &Path) -> Self {
        Self {
            disk,
            path: snap_dir.join(MANIFEST_FILE),
            manifest: Mutex::default(),
        }
    }

    pub(crate) fn get(&self) -> Manifest {
        self.manifest.lock().clone()
    }

    /// Changes the manifest, and atomically replaces the file if it differs.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Manifest)) -> Result<(), StorageError> {
        let mut manifest = self.manifest.lock();
        change(&mut manifest);
        write_checksummed(&*self.disk, &self.path, &*manifest)
    }
}
