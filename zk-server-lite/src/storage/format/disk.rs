//! A file system abstraction that lets tests inject data loss and corruption.
//!
//! [`RealDisk`] uses the operating system's file system, and
//! [`memory::MemoryDisk`](super::memory::MemoryDisk) is a simulation for tests. Written data is
//! durable only after [`DiskFile::sync`]. Creating, renaming or removing a file is durable only
//! after [`Disk::sync_dir`].

use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use super::error::StorageError;
use crate::sys;

const MAX_METADATA_BYTES: usize = 16 << 20;

/// The file system operations that the storage layer needs.
pub trait Disk: Debug + Send + Sync {
    /// Returns `true` if other processes can access this disk, in which case data directories must
    /// be locked.
    fn is_shared(&self) -> bool;

    /// Returns an id that changes whenever unsynced writes may have been lost, if there is one.
    fn boot_id(&self) -> Option<String> {
        None
    }

    /// Returns the free bytes of the volume that holds `dir`, if that is known.
    fn free_space(&self, _dir: &Path) -> Option<u64> {
        None
    }

    /// Returns the sorted names of the entries in `dir`.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Creates a directory and its parents with mode 0700, unless it already exists.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Creates a file with mode 0600, or truncates it if it already exists.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Opens a file for reading, and also for writing if `write` is `true`.
    fn open(&self, path: &Path, write: bool) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file, replacing `to` if it already exists.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;

    /// Gives the file `to` the permissions of `from`, if `from` exists and the disk has any.
    fn copy_permissions(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Fsyncs a directory, making changes to its entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// An open file that is read and written at explicit offsets.
pub trait DiskFile: Debug + Send + Sync {
    /// Returns the file's length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Reads up to `buf.len()` bytes at `offset`. Returns the number of bytes read, or 0 at end of
    /// file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `bytes` at `offset`, growing the file as needed.
    ///
    /// # Errors
    ///
    /// Returns an error if the write does not complete. Some bytes may have been written.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Truncates or extends the file to `size` bytes.
    fn set_size(&self, size: u64) -> io::Result<()>;

    /// Makes all previous writes durable (`fdatasync`).
    ///
    /// # Errors
    ///
    /// Returns an error if the fsync fails. Anything written since the last successful call may
    /// then be lost, even if a later call succeeds.
    fn sync(&self) -> io::Result<()>;
}

/// The operating system's file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn copy_permissions(&self, from: &Path, to: &Path) -> io::Result<()> {
        match std::fs::metadata(from) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            metadata => std::fs::set_permissions(to, metadata?.permissions()),
        }
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn boot_id(&self) -> Option<String> {
        // No reboot separates two servers in one process, which matters to tests on other systems.
        static PROCESS_ID: LazyLock<Option<u64>> = LazyLock::new(|| getrandom::u64().ok());
        sys::boot_id().or_else(|| PROCESS_ID.map(|id| format!("{id:x}")))
    }

    fn free_space(&self, dir: &Path) -> Option<u64> {
        sys::free_space(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            // ZooKeeper's file names are always valid UTF-8, so skip any that are not.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        sys::create_private_dir(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        // The files contain every node's data and ACL.
        let mut options = sys::private_file();
        options.read(true).write(true).create(true).truncate(true);
        Ok(Arc::new(RealFile(options.open(path)?)))
    }

    fn open(&self, path: &Path, write: bool) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(write).open(path)?;
        Ok(Arc::new(RealFile(file)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        std::fs::remove_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        sys::sync_dir(dir)
    }
}

#[derive(Debug)]
struct RealFile(File);

impl DiskFile for RealFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        loop {
            match sys::read_at(&self.0, buf, offset) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        sys::write_all_at(&self.0, bytes, offset)
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.0.set_len(size)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

/// Reads at `offset` until `buf` is full or the file ends, and returns the number of bytes read.
pub(crate) fn read_full(file: &dyn DiskFile, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buf.len() {
        match file.read_at(&mut buf[filled..], offset + filled as u64)? {
            0 => break,
            read => filled += read,
        }
    }
    Ok(filled)
}

/// Returns the length of a file in bytes.
pub(crate) fn file_len(disk: &dyn Disk, path: &Path) -> Result<u64, StorageError> {
    let size = disk.open(path, false).and_then(|file| file.size());
    size.map_err(StorageError::io("get the size of", path))
}

/// Returns whether a file exists.
pub(crate) fn exists(disk: &dyn Disk, path: &Path) -> Result<bool, StorageError> {
    match disk.open(path, false) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        file => file.map(|_| true).map_err(StorageError::io("open", path)),
    }
}

/// Returns the paths of the entries in `dir` whose names match.
pub(crate) fn list_files(
    disk: &dyn Disk,
    dir: &Path,
    is_match: impl Fn(&str) -> bool,
) -> Result<Vec<PathBuf>, StorageError> {
    let names = disk.list(dir).map_err(StorageError::io("list", dir))?;
    let names = names.iter().filter(|name| is_match(name));
    Ok(names.map(|name| dir.join(name)).collect())
}

/// Durably removes `files` from `dir`, in order.
pub(crate) fn remove_files(
    disk: &dyn Disk,
    dir: &Path,
    files: &[PathBuf],
) -> Result<(), StorageError> {
    for path in files {
        (disk.remove(path)).map_err(StorageError::io("remove", path))?;
    }
    match files {
        [] => Ok(()),
        _ => disk.sync_dir(dir).map_err(StorageError::io("fsync", dir)),
    }
}

/// Removes a temporary file. A failure is harmless, because the next startup removes it.
pub(super) fn remove_temp_file(disk: &dyn Disk, path: &Path) {
    if let Err(error) = disk.remove(path) {
        tracing::debug!(path = %path.display(), %error, "failed to remove a temporary file");
    }
}

/// Reads a small file into memory, ignoring anything past the first `limit` bytes.
pub(crate) fn read_small_file(disk: &dyn Disk, path: &Path, limit: usize) -> io::Result<Vec<u8>> {
    let file = disk.open(path, false)?;
    let mut bytes = vec![0; file.size()?.min(limit as u64) as usize];
    let filled = read_full(&*file, &mut bytes, 0)?;
    bytes.truncate(filled);
    Ok(bytes)
}

/// Parses the first line of a metadata file, and verifies the checksum at its start if there is
/// one. Returns `None` if the file does not exist.
pub(crate) fn read_value<T: std::str::FromStr>(
    disk: &dyn Disk,
    path: &Path,
    expected: &'static str,
) -> Result<Option<T>, StorageError> {
    let bytes = match read_small_file(disk, path, MAX_METADATA_BYTES) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(StorageError::io("read", path))?,
    };
    let text = String::from_utf8_lossy(&bytes);
    let line = text.lines().next().unwrap_or_default().trim();
    let line = match line.split_once(' ') {
        Some((sum, value)) if sum == checksum(value) => value,
        _ => line,
    };
    // No value starts like a checksum, so one that does not match fails here.
    let value = line.parse().ok();
    let file = path.to_owned();
    value
        .map(Some)
        .ok_or(StorageError::Malformed { file, expected })
}

/// Atomically replaces the contents of a metadata file with `value`, unless it has them already.
///
/// In that case, the file is durable once its directory has been fsynced, which recovery does.
pub(crate) fn write_value(
    disk: &dyn Disk,
    path: &Path,
    value: impl ToString,
) -> Result<(), StorageError> {
    let content = value.to_string().into_bytes();
    if read_small_file(disk, path, content.len() + 1).is_ok_and(|stored| stored == content) {
        return Ok(());
    }
    write_atomically(disk, path, &path.with_extension("tmp"), &content)
        .map_err(StorageError::io("write", path))
}

/// Like [`write_value`], but adds a checksum. For files that Apache ZooKeeper does not use.
pub(crate) fn write_checksummed(
    disk: &dyn Disk,
    path: &Path,
    value: impl ToString,
) -> Result<(), StorageError> {
    write_value(disk, path, checksummed(&value.to_string()))
}

pub(super) fn checksummed(line: &str) -> String {
    format!("{} {line}\n", checksum(line))
}

fn checksum(line: &str) -> String {
    format!("crc32={:08x}", crc32fast::hash(line.as_bytes()))
}

/// Replaces a small file atomically, so that a crash leaves either the old or the new content.
pub(crate) fn write_atomically(
    disk: &dyn Disk,
    path: &Path,
    temp_path: &Path,
    content: &[u8],
) -> io::Result<()> {
    let file = disk.create(temp_path)?;
    file.write_at(content, 0)?;
    file.sync()?;
    drop(file);
    disk.rename(temp_path, path)?;
    disk.sync_dir(path.parent().unwrap_or_else(|| Path::new(".")))
}
