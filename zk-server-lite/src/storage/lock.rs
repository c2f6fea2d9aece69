//! Locks a data directory, so that only one server process uses it.
//!
//! The lock belongs to the operating system and ends with the process. The file itself stays and means nothing. Apache
//! ZooKeeper does not lock its directory, so this does not prevent it from using the same one.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::disk::FILE_MODE;
use super::error::StorageError;

/// The lock file's name, in `dataDir` and, if it is another, in `dataLogDir`.
const LOCK_FILE: &str = "zk-server-lite.lock";

/// Holds a data directory for this process until it is dropped.
#[derive(Debug)]
pub struct DataDirLock {
    file: File,
}

impl DataDirLock {
    /// Locks `dir`, which must exist.
    ///
    /// # Errors
    /// [`StorageError::Locked`] when another process (or another server of this one) holds it.
    pub fn acquire(dir: &Path) -> Result<Self, StorageError> {
        let path = dir.join(LOCK_FILE);
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(FILE_MODE)
            .open(&path)
            .map_err(StorageError::io("open", &path))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(StorageError::Locked { file: path }),
            Err(TryLockError::Error(source)) => {
                return Err(StorageError::io("lock", &path)(source));
            }
        }
        // For a human who wonders who holds it.
        let pid_line = format!("{}\n", std::process::id());
        file.set_len(0)
            .and_then(|()| file.write_all(pid_line.as_bytes()))
            .map_err(StorageError::io("write", &path))?;
        Ok(Self { file })
    }
}

impl Drop for DataDirLock {
    fn drop(&mut self) {
        if let Err(error) = self.file.unlock() {
            // Closing the file ends the lock too.
            tracing::debug!(%error, "cannot unlock the data directory");
        }
    }
}
