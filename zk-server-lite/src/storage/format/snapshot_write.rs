//! Writes snapshot files (disk-formats, 5).
//!
//! A snapshot is written under a temporary name, and renamed once it is complete and fsynced.
//!
//! The caller supplies the sessions, ACLs and nodes, in that order, encoded with [`zk_proto::txn`].
//! The writer adds the header, checksums and digest. The ACL map is written before the nodes. Nodes
//! can therefore refer only to ACLs that existed at that point, even if the tree has changed since.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::BytesMut;
use simd_adler32::Adler32;
use zk_proto::Zxid;
use zk_proto::jute::{Encode, put_long, put_ustring};
use zk_proto::txn::{FileHeader, SnapshotDigest};

use super::compression::{CompressingWriter, Compression};
use super::disk::{Disk, DiskFile, remove_temp_file};
use super::error::StorageError;
use super::names;

/// A writer for a single snapshot file.
///
/// Dropping the writer before [`finish`](Self::finish) removes the partial file.
pub struct SnapshotWriter {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    temp_path: PathBuf,
    compression: Compression,
    file: Arc<dyn DiskFile>,
    writer: Option<CompressingWriter>,
    checksum: Adler32,
    bytes: u64,
    finished: bool,
}

impl SnapshotWriter {
    /// Starts writing a snapshot in the `version-2` directory `dir`.
    ///
    /// Only one may be written to a directory at a time.
    pub fn create(
        disk: Arc<dyn Disk>,
        dir: &Path,
        compression: Compression,
    ) -> Result<Self, StorageError> {
        Self::create_as(disk, dir, names::TEMP_SNAPSHOT, compression)
    }

    /// Like [`create`](Self::create), but may overlap other snapshots, and does not fsync while it
    /// is being written.
    pub(crate) fn stage(
        disk: Arc<dyn Disk>,
        dir: &Path,
        compression: Compression,
    ) -> Result<Self, StorageError> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("{}{number:08x}", names::STAGED_SNAPSHOT);
        Self::create_as(disk, dir, &name, compression)
    }

    fn create_as(
        disk: Arc<dyn Disk>,
        dir: &Path,
        name: &str,
        compression: Compression,
    ) -> Result<Self, StorageError> {
        let (path, fsyncs) = (dir.join(name), name == names::TEMP_SNAPSHOT);
        let file = disk
            .create(&path)
            .map_err(StorageError::io("create", &path))?;
        let mut writer = Self {
            disk,
            dir: dir.to_owned(),
            temp_path: path,
            compression,
            writer: Some(CompressingWriter::new(
                Arc::clone(&file),
                compression,
                fsyncs,
            )),
            file,
            checksum: Adler32::new(),
            bytes: 0,
            finished: false,
        };
        let mut header = BytesMut::new();
        FileHeader::SNAPSHOT.encode(&mut header);
        writer.write(&header)?;
        Ok(writer)
    }

    /// Appends pre-encoded data to the snapshot.
    ///
    /// The caller must write the session table, the ACL map and the nodes, parents before children,
    /// followed by the path `/` to mark the end of the tree.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.checksum.write(bytes);
        self.bytes += bytes.len() as u64;
        if let Some(writer) = &mut self.writer {
            writer
                .write_all(bytes)
                .map_err(StorageError::io("write", &self.temp_path))?;
        }
        Ok(())
    }

    /// Fsyncs most of what has been written, so that [`finish`](Self::finish) is quick.
    #[cfg(feature = "http")]
    pub(crate) fn sync(&self) -> Result<(), StorageError> {
        (self.file.sync()).map_err(StorageError::io("fsync", &self.temp_path))
    }

    /// Returns the number of bytes written so far, before compression.
    #[must_use]
    pub fn bytes_written(&self) -> u64 {
        self.bytes
    }

    /// Completes and fsyncs the snapshot, renames it to `snapshot.<zxid>`, and returns its path.
    ///
    /// `zxid` must be the last transaction applied *before* serialization began. Any existing
    /// snapshot with that zxid is replaced. `digest` holds the tree digest and last applied zxid at
    /// the time the last node was written. If `digest` is `None`, the file ends after the first
    /// checksum, as in older ZooKeeper releases.
    ///
    /// # Errors
    ///
    /// Returns an error if the snapshot cannot be made durable. In that case, the caller must not
    /// rely on the new snapshot, but earlier snapshots remain valid.
    pub fn finish(
        mut self,
        zxid: Zxid,
        digest: Option<SnapshotDigest>,
    ) -> Result<PathBuf, StorageError> {
        self.write(&seal(&self.checksum))?;
        if let Some(digest) = digest {
            let mut out = BytesMut::new();
            digest.encode(&mut out);
            self.write(&out)?;
            self.write(&seal(&self.checksum))?;
        }
        let temp_path = self.temp_path.clone();
        if let Some(writer) = self.writer.take() {
            writer
                .finish()
                .map_err(StorageError::io("write", &temp_path))?;
        }
        self.file
            .sync()
            .map_err(StorageError::io("fsync", &temp_path))?;
        let path = self.dir.join(names::snapshot(zxid, self.compression));
        self.disk
            .rename(&temp_path, &path)
            .map_err(StorageError::io("rename", &temp_path))?;
        self.finished = true;
        self.disk
            .sync_dir(&self.dir)
            .map_err(StorageError::io("fsync", &self.dir))?;
        // Remove snapshots with the same zxid but a different compression extension. Otherwise,
        // recovery would not know which file is the newest.
        for (other, compression, duplicate) in names::list_snapshots(&*self.disk, &self.dir)? {
            if other == zxid && compression != self.compression {
                self.disk
                    .remove(&duplicate)
                    .map_err(StorageError::io("remove", &duplicate))?;
            }
        }
        Ok(path)
    }
}

/// Encodes the checksum of all preceding bytes, followed by the `/` end marker.
pub(super) fn seal(checksum: &Adler32) -> BytesMut {
    let mut out = BytesMut::new();
    put_long(&mut out, i64::from(checksum.finish()));
    put_ustring(&mut out, Some("/"));
    out
}

/// Frames the tables and nodes of a backup as an uncompressed snapshot file.
///
/// The file ends with its zxid, as ZooKeeper 3.9's restore command expects. ZooKeeper 3.8 ignores
/// that block.
#[cfg(feature = "http")]
#[derive(Default)]
pub(crate) struct BackupFraming(Adler32);

#[cfg(feature = "http")]
impl BackupFraming {
    pub(crate) fn header(&mut self) -> BytesMut {
        let mut out = BytesMut::new();
        FileHeader::SNAPSHOT.encode(&mut out);
        self.add(&out);
        out
    }

    pub(crate) fn add(&mut self, bytes: &[u8]) {
        self.0.write(bytes);
    }

    /// Returns what follows the last node.
    pub(crate) fn trailer(&mut self, digest: SnapshotDigest) -> BytesMut {
        let (mut out, mut summed) = (BytesMut::new(), 0);
        let mut put_seal = |out: &mut BytesMut| {
            self.add(&out[summed..]);
            summed = out.len();
            out.extend(seal(&self.0));
        };
        put_ustring(&mut out, Some("/"));
        put_seal(&mut out);
        digest.encode(&mut out);
        put_seal(&mut out);
        put_long(&mut out, digest.zxid.0);
        put_seal(&mut out);
        out
    }
}

impl fmt::Debug for SnapshotWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotWriter")
            .field("temp_path", &self.temp_path)
            .field("bytes", &self.bytes)
            .finish_non_exhaustive()
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        if !self.finished {
            remove_temp_file(&*self.disk, &self.temp_path);
        }
    }
}
