//! Writes a snapshot. It has a temporary name until it is complete and forced to the disk (disk-formats, 5).
//!
//! The caller provides the sessions, the access lists and the nodes in this order, encoded by [`zk_proto::txn`]; the writer
//! adds the header, the checksums and the digest. The access lists come before the nodes. So if the tree changes meanwhile,
//! nodes can refer only to lists that existed at the beginning.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::BytesMut;
use simd_adler32::Adler32;
use zk_proto::Zxid;
use zk_proto::jute::{Encode, put_count, put_long, put_ustring};
use zk_proto::txn::{AclEntry, FileHeader, SessionEntry, SnapshotDigest};

use super::compression::{CompressingWriter, Compression};
use super::disk::{Disk, DiskFile};
use super::error::StorageError;
use super::names;

/// Writes one snapshot. Dropped before [`finish`](Self::finish), it leaves no file.
pub struct SnapshotWriter {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    zxid: Zxid,
    compression: Compression,
    file: Arc<dyn DiskFile>,
    writer: Option<CompressingWriter>,
    checksum: Adler32,
    bytes: u64,
    finished: bool,
}

impl SnapshotWriter {
    /// Begins the snapshot `snapshot.<zxid>` in `dir` (a `version-2` folder). `zxid` is the last transaction applied
    /// *before* anything was serialised. Only one snapshot of a directory may be written at a time.
    ///
    /// # Errors
    /// When the file cannot be created.
    pub fn create(
        disk: Arc<dyn Disk>,
        dir: &Path,
        zxid: Zxid,
        compression: Compression,
    ) -> Result<Self, StorageError> {
        let path = dir.join(names::TEMP_SNAPSHOT);
        let file = disk
            .create(&path)
            .map_err(StorageError::io("create", &path))?;
        let mut writer = Self {
            disk,
            dir: dir.to_owned(),
            zxid,
            compression,
            writer: Some(CompressingWriter::new(Arc::clone(&file), compression)),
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

    /// Writes the session table and the ACL map: what stands before the nodes.
    ///
    /// # Errors
    /// When they cannot be written.
    pub fn write_sessions_and_acls(
        &mut self,
        sessions: &[SessionEntry],
        acls: &[AclEntry],
    ) -> Result<(), StorageError> {
        let mut out = BytesMut::new();
        encode_sessions_and_acls(sessions, acls, &mut out);
        self.write(&out)
    }

    /// Writes encoded bytes: the maps if [`write_sessions_and_acls`](Self::write_sessions_and_acls) was not used, then nodes, parents first,
    /// and the path `/` that ends the tree.
    ///
    /// # Errors
    /// When they cannot be written.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.checksum.write(bytes);
        self.bytes += bytes.len() as u64;
        let path = self.dir.join(names::TEMP_SNAPSHOT);
        if let Some(writer) = &mut self.writer {
            writer
                .write_all(bytes)
                .map_err(StorageError::io("write", &path))?;
        }
        Ok(())
    }

    /// Bytes written so far, before packing.
    #[must_use]
    pub fn bytes_written(&self) -> u64 {
        self.bytes
    }

    /// Ends, forces and names the snapshot; returns its path. It takes the place of another one of the same transaction. `digest` is the tree's when the last node was written, with
    /// the last transaction applied by then; without one the file ends after its first seal, as in old releases.
    ///
    /// # Errors
    /// When it cannot be made durable. There is then no snapshot, and the ones before it still count.
    pub fn finish(mut self, digest: Option<SnapshotDigest>) -> Result<PathBuf, StorageError> {
        self.write_seal()?;
        if let Some(digest) = digest {
            let mut out = BytesMut::new();
            digest.encode(&mut out);
            self.write(&out)?;
            self.write_seal()?;
        }
        let temp_path = self.dir.join(names::TEMP_SNAPSHOT);
        if let Some(writer) = self.writer.take() {
            writer
                .finish()
                .map_err(StorageError::io("write", &temp_path))?;
        }
        self.file
            .sync()
            .map_err(StorageError::io("force", &temp_path))?;
        let path = self.dir.join(names::snapshot(self.zxid, self.compression));
        self.disk
            .rename(&temp_path, &path)
            .map_err(StorageError::io("rename", &temp_path))?;
        self.finished = true;
        self.disk
            .sync_dir(&self.dir)
            .map_err(StorageError::io("force", &self.dir))?;
        // Packed in another way it has another name, and nobody could say which of the two counts.
        let listed = self.disk.list(&self.dir);
        for name in listed.map_err(StorageError::io("list", &self.dir))? {
            if names::parse_snapshot(&name).is_some_and(|(zxid, compression)| {
                zxid == self.zxid && compression != self.compression
            }) {
                let duplicate = self.dir.join(name);
                self.disk
                    .remove(&duplicate)
                    .map_err(StorageError::io("remove", &duplicate))?;
            }
        }
        Ok(path)
    }

    /// Writes the checksum of all bytes before it, and the mark behind each checksum.
    fn write_seal(&mut self) -> Result<(), StorageError> {
        let mut out = BytesMut::new();
        put_long(&mut out, i64::from(self.checksum.finish()));
        put_ustring(&mut out, Some("/"));
        self.write(&out)
    }
}

impl fmt::Debug for SnapshotWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotWriter")
            .field("dir", &self.dir)
            .field("zxid", &self.zxid)
            .field("bytes", &self.bytes)
            .finish_non_exhaustive()
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        let path = self.dir.join(names::TEMP_SNAPSHOT);
        if !self.finished
            && let Err(error) = self.disk.remove(&path)
        {
            // The next start removes it.
            tracing::debug!(path = %path.display(), %error, "cannot remove an unfinished snapshot");
        }
    }
}

/// Encodes what stands before the nodes: the session table, then the ACL map.
pub fn encode_sessions_and_acls(sessions: &[SessionEntry], acls: &[AclEntry], out: &mut BytesMut) {
    put_count(out, sessions.len());
    for session in sessions {
        session.encode(out);
    }
    put_count(out, acls.len());
    for acl in acls {
        acl.encode(out);
    }
}
