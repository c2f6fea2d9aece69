//! The files `acceptedEpoch` and `currentEpoch`, which say which leaders a member of an ensemble has followed (disk-formats,
//! 7).
//!
//! They are beside the snapshots, and contain a decimal number. A standalone server does not write them. After a crash, a
//! file has either its old or its new content.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use zk_proto::Zxid;

use super::disk::{self, Disk};
use super::error::StorageError;

const ACCEPTED_EPOCH_FILE: &str = "acceptedEpoch";
const CURRENT_EPOCH_FILE: &str = "currentEpoch";

/// The epoch files of a server.
#[derive(Debug)]
pub struct EpochFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    accepted: u32,
    current: u32,
}

impl EpochFiles {
    /// Reads the files of `dir` (the `version-2` folder with the snapshots) and checks them against the last transaction
    /// that was recovered. A missing file is made from that transaction's epoch.
    ///
    /// # Errors
    /// When a file cannot be read or made or holds no number; when the history has an epoch above the current one, or the
    /// current epoch is above the accepted one.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, last_zxid: Zxid) -> Result<Self, StorageError> {
        let mut epochs = Self {
            disk,
            dir: dir.to_owned(),
            accepted: 0,
            current: 0,
        };
        let log_epoch = last_zxid.epoch();
        epochs.current = match epochs.read(CURRENT_EPOCH_FILE)? {
            Some(epoch) => epoch,
            None => epochs.write(CURRENT_EPOCH_FILE, log_epoch)?,
        };
        if log_epoch > epochs.current {
            // A crash after a new leader's snapshot was taken, before its epoch was renamed into place.
            match epochs.read(&temp_name(CURRENT_EPOCH_FILE))? {
                Some(epoch) if epoch >= log_epoch => epochs.commit_current(epoch)?,
                _ => {
                    return Err(epochs.order_error(
                        (CURRENT_EPOCH_FILE, epochs.current),
                        ("the epoch of the log", log_epoch),
                    ));
                }
            }
        }
        epochs.accepted = match epochs.read(ACCEPTED_EPOCH_FILE)? {
            Some(epoch) => epoch,
            None => epochs.write(ACCEPTED_EPOCH_FILE, log_epoch)?,
        };
        if epochs.accepted < epochs.current {
            return Err(epochs.order_error(
                (ACCEPTED_EPOCH_FILE, epochs.accepted),
                (CURRENT_EPOCH_FILE, epochs.current),
            ));
        }
        Ok(epochs)
    }

    /// The last epoch this server promised to follow.
    #[must_use]
    pub fn accepted(&self) -> u32 {
        self.accepted
    }

    /// The last epoch whose history this server took over.
    #[must_use]
    pub fn current(&self) -> u32 {
        self.current
    }

    /// Makes a promise durable.
    ///
    /// # Errors
    /// When it is not durable; the promise must then not be given.
    pub fn set_accepted(&mut self, epoch: u32) -> Result<(), StorageError> {
        self.accepted = self.write(ACCEPTED_EPOCH_FILE, epoch)?;
        Ok(())
    }

    /// Makes a new current epoch durable.
    ///
    /// # Errors
    /// When it is not durable; it must then not be acknowledged.
    pub fn set_current(&mut self, epoch: u32) -> Result<(), StorageError> {
        self.current = self.write(CURRENT_EPOCH_FILE, epoch)?;
        Ok(())
    }

    /// Notes a new current epoch for the case that a crash comes after a snapshot of it has its name, and before
    /// [`commit_current`](Self::commit_current).
    ///
    /// # Errors
    /// When it is not durable; the snapshot must then not be finished.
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

    /// Makes the epoch that was [announced](Self::stage_current) the current one. Its file gets another name, and is not written again: a crash
    /// in the middle of that would leave neither the old epoch nor the new one.
    ///
    /// # Errors
    /// When it is not durable; it must then not be acknowledged.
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
        let path = self.dir.join(name);
        match disk::read_small_file(&*self.disk, &path, 64) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(StorageError::io("read", &path)(error)),
            Ok(bytes) => std::str::from_utf8(&bytes)
                .ok()
                .and_then(|text| text.lines().next())
                .and_then(|line| line.trim().parse().ok())
                .map(Some)
                .ok_or(StorageError::Malformed {
                    file: path,
                    expected: "an epoch in decimal",
                }),
        }
    }

    fn write(&self, name: &'static str, epoch: u32) -> Result<u32, StorageError> {
        let path = self.dir.join(name);
        let content = epoch.to_string();
        disk::write_atomically(
            &*self.disk,
            &path,
            &self.dir.join(temp_name(name)),
            content.as_bytes(),
        )
        .map_err(StorageError::io("write", &path))?;
        Ok(epoch)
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
