//! Creation, validation and locking of a server's data directories.

use std::io;
use std::path::{Path, PathBuf};

use super::disk::Disk;
use super::error::StorageError;
use super::lock::DataDirLock;
use super::manifest::Manifest;
use super::names::{self, VERSION_DIR};

/// A server's data directories, which stay locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    snap_dir: PathBuf,
    log_dir: PathBuf,
    _locks: Vec<DataDirLock>,
}

impl DataDir {
    /// Opens and locks `dataDir` and `dataLogDir`, creating their `version-2` subdirectories.
    ///
    /// If `data_log_dir` is `None`, logs are stored in `data_dir`.
    ///
    /// # Errors
    ///
    /// Returns an error if:
    ///
    /// * a directory cannot be created, or is locked by another server;
    /// * the two directories differ, and the snapshot directory contains a log or the log directory
    ///   contains a snapshot (ZOOKEEPER-2967); or
    /// * either directory directly contains logs or snapshots, which suggests that it is itself a
    ///   `version-2` directory.
    pub fn open(
        disk: &dyn Disk,
        data_dir: &Path,
        data_log_dir: Option<&Path>,
    ) -> Result<Self, StorageError> {
        let data_log_dir = data_log_dir.unwrap_or(data_dir);
        let snap_dir = data_dir.join(VERSION_DIR);
        let log_dir = data_log_dir.join(VERSION_DIR);
        for dir in [&snap_dir, &log_dir] {
            disk.create_dir(dir)
                .map_err(StorageError::io("create", dir))?;
        }
        let (mut locks, mut is_same) = (Vec::new(), data_dir == data_log_dir);
        if disk.is_shared() {
            locks.push(DataDirLock::acquire(data_dir)?);
            is_same = is_same_dir(data_dir, data_log_dir)?;
            if !is_same {
                locks.push(DataDirLock::acquire(data_log_dir)?);
            }
        }
        check_no_misplaced_files(disk, data_dir, data_log_dir, is_same)?;
        Ok(Self {
            snap_dir,
            log_dir,
            _locks: locks,
        })
    }

    /// Returns the directory that holds the snapshots, epoch files and session secret.
    #[must_use]
    pub fn snap_dir(&self) -> &Path {
        &self.snap_dir
    }

    /// Returns the directory that holds the transaction logs.
    #[must_use]
    pub fn log_dir(&self) -> &Path {
        &self.log_dir
    }

    /// Checks the directories for misplaced and missing files, but creates and locks nothing.
    pub(crate) fn check(
        disk: &dyn Disk,
        data_dir: &Path,
        data_log_dir: Option<&Path>,
    ) -> Result<(), StorageError> {
        let data_log_dir = data_log_dir.unwrap_or(data_dir);
        let [snap_dir, log_dir] = [data_dir, data_log_dir].map(|dir| dir.join(VERSION_DIR));
        // Startup reports unreadable files.
        let open = Manifest::read(disk, &snap_dir)
            .ok()
            .flatten()
            .and_then(|manifest| manifest.open);
        let newest_log = names::list_logs(disk, &log_dir).unwrap_or_default().pop();
        if newest_log.map(|(first, _)| first) < open.map(|(first, _)| first) {
            tracing::warn!(
                path = %log_dir.display(),
                "transaction logs are missing; check dataDir and dataLogDir"
            );
        }
        // A directory that does not exist yet has no files to compare.
        let is_same = is_same_dir(data_dir, data_log_dir).unwrap_or(false);
        check_no_misplaced_files(disk, data_dir, data_log_dir, is_same)
    }
}

fn is_same_dir(a: &Path, b: &Path) -> Result<bool, StorageError> {
    let canonical = |path: &Path| {
        path.canonicalize()
            .map_err(StorageError::io("resolve", path))
    };
    Ok(a == b || canonical(a)? == canonical(b)?)
}

/// Checks that no log or snapshot is in the wrong directory.
///
/// If the two directories differ, the snapshot directory must not contain `log.*` files, and the
/// log directory must not contain `snapshot.*` files. Apache ZooKeeper performs the same check.
fn check_no_misplaced_files(
    disk: &dyn Disk,
    data_dir: &Path,
    data_log_dir: &Path,
    is_same: bool,
) -> Result<(), StorageError> {
    let find = |dir: &Path, is_match: fn(&str) -> bool| match disk.list(dir) {
        Ok(names) => Ok(names.into_iter().find(|name| is_match(name))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageError::io("list", dir)(error)),
    };
    let reject = |dir: &Path, is_misplaced| match find(dir, is_misplaced)? {
        None => Ok(()),
        Some(name) => Err(StorageError::MisplacedFile {
            file: dir.join(name),
        }),
    };
    let is_log = |name: &str| names::parse_log(name).is_some();
    let is_snapshot = |name: &str| names::parse_snapshot(name).is_some();
    let is_either =
        |name: &str| names::parse_log(name).is_some() || names::parse_snapshot(name).is_some();
    reject(data_dir, is_either)?;
    if !is_same {
        reject(data_log_dir, is_either)?;
        let [snap_dir, log_dir] = [data_dir, data_log_dir].map(|dir| dir.join(VERSION_DIR));
        // If the two keys are swapped, moving the logs would be the wrong advice.
        reject(&log_dir, is_snapshot)?;
        if find(&snap_dir, is_log)?.is_some() {
            return Err(StorageError::LogsInDataDir { snap_dir, log_dir });
        }
    }
    Ok(())
}
