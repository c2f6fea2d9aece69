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
    /// `dir` is the `version-2` directory that holds the snapshots. A missing file is created with
    /// the epoch of `last_zxid`.
    ///
    /// # Errors
    ///
    /// Returns an error if:
    ///
    /// * a file cannot be read or created, or does not contain a number;
    /// * the epoch of `last_zxid` is greater than the current epoch; or
    /// * the current epoch is greater than the accepted epoch.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, last_zxid: Zxid) -> Result<Self, StorageError> {
        let mut epochs = Self {
            disk,
            dir: dir.to_owned(),
            accepted: 0,
            current: 0,
        };
        let log_epoch = last_zxid.epoch();
        epochs.current = epochs.read(CURRENT_EPOCH_FILE)?.unwrap_or(log_epoch);
        if log_epoch > epochs.current {
            // The server may have crashed after saving a new leader's snapshot but before renaming
            // the staged epoch file into place.
            match epochs.read(&temp_name(CURRENT_EPOCH_FILE))? {
                Some(epoch) if epoch >= log_epoch => epochs.commit_current(epoch)?,
                _ => {
                    return Err(epochs.order_error(
                        (CURRENT_EPOCH_FILE, epochs.current),
                        ("the last zxid's epoch", log_epoch),
                    ));
                }
            }
        }
        epochs.accepted = epochs.read(ACCEPTED_EPOCH_FILE)?.unwrap_or(log_epoch);
        if epochs.accepted < epochs.current {
            return Err(epochs.order_error(
                (ACCEPTED_EPOCH_FILE, epochs.accepted),
                (CURRENT_EPOCH_FILE, epochs.current),
            ));
        }
        // After a crash or a failed fsync, the values may exist only in the page cache.
        epochs.write(ACCEPTED_EPOCH_FILE, epochs.accepted)?;
        epochs.write(CURRENT_EPOCH_FILE, epochs.current)?;
        Ok(epochs)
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

    fn read(&self, name: &str) -> Result<Option<u32>, StorageError> {
        disk::read_value(&*self.disk, &self.dir.join(name), "a decimal epoch number")
    }

    fn write(&self, name: &str, epoch: u32) -> Result<u32, StorageError> {
        disk::write_value(&*self.disk, &self.dir.join(name), epoch).map(|()| epoch)
    }

    fn order_error(
        &self,
        smaller: (&'static str, u32),
        larger: (&'static str, u32),
    ) -> StorageError {
        StorageError::EpochOrder {
            dir: self.dir.clone(),
            smaller_name: smaller.0,
            smaller: smaller.1,
            larger_name: larger.0,
            larger: larger.1,
        }
    }
}

fn temp_name(name: &str) -> String {
    format!("{name}.tmp")
}

/// Fails if `dir` has the files of an ensemble member.
///
/// A standalone server would log its own transactions in the ensemble's epoch, and could later win
/// an election with them.
pub(crate) fn check_not_member(disk: &dyn Disk, dir: &Path) -> Result<(), StorageError> {
    for name in [CURRENT_EPOCH_FILE, ACCEPTED_EPOCH_FILE, "ensembleId"] {
        let path = dir.join(name);
        match disk.open(&path, false) {
            Ok(_) => return Err(StorageError::MemberDirectory { dir: dir.into() }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(StorageError::io("open", &path)(error)),
        }
    }
    Ok(())
}
