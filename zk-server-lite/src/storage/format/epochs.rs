//! The `acceptedEpoch` and `currentEpoch` files of an ensemble member (disk-formats, 7).
//!
//! These files record which leaders the server has followed. Each is stored next to the snapshots
//! and contains a decimal number. Updates are atomic, so a crash leaves either the old or the new
//! value. A standalone server does not write them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use zk_proto::Zxid;

use super::disk::{self, Disk};
use super::error::StorageError;

const ACCEPTED_EPOCH_FILE: &str = "acceptedEpoch";
const CURRENT_EPOCH_FILE: &str = "currentEpoch";
/// The file that holds a member's ensemble id.
pub(crate) const ENSEMBLE_ID_FILE: &str = "ensembleId";
/// The files that only a member has.
const MEMBER_FILES: [&str; 3] = [ENSEMBLE_ID_FILE, CURRENT_EPOCH_FILE, ACCEPTED_EPOCH_FILE];

/// The accepted epoch and current epoch that a server stores on disk.
#[derive(Debug)]
pub struct EpochFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    accepted: u32,
    current: u32,
}

impl EpochFiles {
    /// Reads the epoch files in `dir` and validates them against the last recovered zxid.
    ///
    /// `dir` is the `version-2` directory that holds the snapshots. If both files are missing, they
    /// are created with the epoch of `last_zxid`. A current epoch that is missing, unreadable or
    /// too low is replaced with that epoch too, after a call to `on_damage`.
    ///
    /// # Errors
    ///
    /// Returns an error if a file cannot be read or created, or if the accepted epoch is missing,
    /// unreadable or too low.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        last_zxid: Zxid,
        on_damage: impl FnOnce() -> Result<(), StorageError>,
    ) -> Result<Self, StorageError> {
        let log_epoch = last_zxid.epoch();
        let current = read(&*disk, dir, CURRENT_EPOCH_FILE)?;
        let mut epochs = Self {
            accepted: Self::read_accepted(&*disk, dir, last_zxid)?,
            current: log_epoch,
            disk,
            dir: dir.to_owned(),
        };
        // The server may have crashed after saving a new leader's snapshot but before renaming the
        // staged epoch file into place.
        let staged = read(&*epochs.disk, dir, &temp_name(CURRENT_EPOCH_FILE))?.flatten();
        match (current.flatten(), staged) {
            (Some(current), _) if current >= log_epoch => epochs.current = current,
            (Some(_), Some(staged)) if staged == log_epoch => epochs.commit_current(staged)?,
            // The current epoch can only have been the log's epoch.
            _ if epochs.accepted == log_epoch && current.is_none() => {}
            _ => on_damage()?,
        }
        epochs.write(ACCEPTED_EPOCH_FILE, epochs.accepted)?;
        epochs.write(CURRENT_EPOCH_FILE, epochs.current)?;
        Ok(epochs)
    }

    /// Returns the accepted epoch in `dir`, or an error if it is missing, unreadable or too low.
    pub(crate) fn read_accepted(
        disk: &dyn Disk,
        dir: &Path,
        last_zxid: Zxid,
    ) -> Result<u32, StorageError> {
        let current = read(disk, dir, CURRENT_EPOCH_FILE)?.flatten().unwrap_or(0);
        let problem = match read(disk, dir, ACCEPTED_EPOCH_FILE)? {
            Some(Some(accepted)) if accepted >= current.max(last_zxid.epoch()) => {
                return Ok(accepted);
            }
            None if current == 0 => return Ok(last_zxid.epoch()),
            Some(Some(_)) => "is below currentEpoch or the log's epoch",
            Some(None) => "does not hold a number",
            None => "is missing",
        };
        let file = dir.join(ACCEPTED_EPOCH_FILE);
        Err(StorageError::AcceptedEpochLost { file, problem })
    }

    /// Returns whether a member has ever been started in `dir`.
    pub(crate) fn exist(disk: &dyn Disk, dir: &Path) -> bool {
        disk.open(&dir.join(CURRENT_EPOCH_FILE), false).is_ok()
    }

    /// Returns the highest epoch that can be read from the files in `dir`, or 0.
    pub(crate) fn highest(disk: &dyn Disk, dir: &Path) -> u32 {
        let read = |name| disk::read_value(disk, &dir.join(name), "an epoch").ok()?;
        (read(ACCEPTED_EPOCH_FILE).max(read(CURRENT_EPOCH_FILE))).unwrap_or(0)
    }

    /// Replaces the accepted epoch in `dir`, even if [`open`](Self::open) would reject it.
    pub(crate) fn reset_accepted(
        disk: &dyn Disk,
        dir: &Path,
        epoch: u32,
    ) -> Result<(), StorageError> {
        disk::write_value(disk, &dir.join(ACCEPTED_EPOCH_FILE), epoch)
    }

    /// Returns the accepted epoch: the latest epoch that this server promised to follow.
    #[must_use]
    pub fn accepted(&self) -> u32 {
        self.accepted
    }

    /// Returns the current epoch: the latest epoch whose history this server adopted.
    #[must_use]
    pub fn current(&self) -> u32 {
        self.current
    }

    /// Writes a new accepted epoch to disk and fsyncs it.
    ///
    /// # Errors
    ///
    /// Returns an error if the write fails. In that case, the caller must not acknowledge the
    /// epoch.
    pub fn set_accepted(&mut self, epoch: u32) -> Result<(), StorageError> {
        self.accepted = self.write(ACCEPTED_EPOCH_FILE, epoch)?;
        Ok(())
    }

    /// Writes a new current epoch to disk and fsyncs it.
    ///
    /// # Errors
    ///
    /// Returns an error if the write fails. In that case, the caller must not acknowledge the
    /// epoch.
    pub fn set_current(&mut self, epoch: u32) -> Result<(), StorageError> {
        self.current = self.write(CURRENT_EPOCH_FILE, epoch)?;
        Ok(())
    }

    /// Writes a new current epoch to a temporary file and fsyncs it.
    ///
    /// The server may crash after saving a snapshot from the new epoch but before calling
    /// [`commit_current`](Self::commit_current). If so, it recovers the epoch from this file on the
    /// next startup.
    ///
    /// # Errors
    ///
    /// Returns an error if the write fails. In that case, the caller must not finish writing the
    /// snapshot.
    pub fn stage_current(&self, epoch: u32) -> Result<(), StorageError> {
        let path = self.dir.join(temp_name(CURRENT_EPOCH_FILE));
        let write = || {
            let file = self.disk.create(&path)?;
            file.write_at(epoch.to_string().as_bytes(), 0)?;
            file.sync()?;
            self.disk.sync_dir(&self.dir)
        };
        write().map_err(StorageError::io("write", &path))
    }

    /// Commits the epoch written by [`stage_current`](Self::stage_current) as the current epoch.
    ///
    /// The staged file is renamed rather than rewritten, because a crash during a rewrite could
    /// leave the server without a usable epoch.
    ///
    /// # Errors
    ///
    /// Returns an error if the rename or an fsync fails. In that case, the caller must not
    /// acknowledge the epoch.
    pub fn commit_current(&mut self, epoch: u32) -> Result<(), StorageError> {
        let staged = self.dir.join(temp_name(CURRENT_EPOCH_FILE));
        let rename = || {
            self.disk.open(&staged, true)?.sync()?;
            self.disk
                .rename(&staged, &self.dir.join(CURRENT_EPOCH_FILE))?;
            self.disk.sync_dir(&self.dir)
        };
        rename().map_err(StorageError::io("rename", &staged))?;
        self.current = epoch;
        Ok(())
    }

    fn write(&self, name: &str, epoch: u32) -> Result<u32, StorageError> {
        disk::write_value(&*self.disk, &self.dir.join(name), epoch).map(|()| epoch)
    }
}

/// Returns `None` if the file is missing, and `Some(None)` if it does not hold a number.
fn read(disk: &dyn Disk, dir: &Path, name: &str) -> Result<Option<Option<u32>>, StorageError> {
    match disk::read_value(disk, &dir.join(name), "an epoch") {
        Err(StorageError::Malformed { .. }) => Ok(Some(None)),
        read => Ok(read?.map(Some)),
    }
}

fn temp_name(name: &str) -> String {
    format!("{name}.tmp")
}

/// Returns the files in `dir` that belong to an ensemble member.
pub(crate) fn member_files(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>, StorageError> {
    disk::list_files(disk, dir, |name| MEMBER_FILES.contains(&name))
}
