//! An exclusive lock that keeps two servers from sharing a data directory.
//!
//! This is an OS file lock, so it is released when the process exits. The lock file is left behind
//! and is harmless. Apache ZooKeeper does not lock its data directory, so this lock does not stop
//! an Apache server from using the same directory.

use std::fs::{File, TryLockError};
use std::io::Write;
use std::path::Path;

use super::error::StorageError;
use crate::sys;

/// The name of the lock file, created in both `dataDir` and `dataLogDir`.
const LOCK_FILE: &str = "zk-server-lite.lock";

/// An exclusive lock on a data directory, released on drop.
#[derive(Debug)]
pub struct DataDirLock {
    file: File,
}

impl DataDirLock {
    /// Locks `dir`, which must exist.
    ///
    /// # Errors
    ///
    /// Returns [`StorageError::Locked`] if another process, or another server in this process,
    /// holds the lock.
    pub fn acquire(dir: &Path) -> Result<Self, StorageError> {
        let path = dir.join(LOCK_FILE);
        let mut file = sys::private_file()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(StorageError::io("open", &path))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(StorageError::Locked { file: path }),
            Err(TryLockError::Error(source)) => {
                return Err(StorageError::io("lock", &path)(source));
            }
        }
        // The PID only helps an operator to find the holder, and the disk may be full.
        let pid_line = format!("{:<10}\n", std::process::id());
        if let Err(error) = file.write_all(pid_line.as_bytes()) {
            tracing::debug!(%error, "failed to write the process id to the lock file");
        }
        Ok(Self { file })
    }
}

impl Drop for DataDirLock {
    fn drop(&mut self) {
        if let Err(error) = self.file.unlock() {
            // A failure here is harmless, because closing the file also releases the lock.
            tracing::debug!(%error, "failed to unlock the data directory");
        }
    }
}
