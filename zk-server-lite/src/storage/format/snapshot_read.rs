//! Loads a snapshot file into a [`Restore`] implementation (disk-formats, 5).
//!
//! A helper thread reads and decompresses the file while the calling thread decodes it. The
//! checksums are at the end of the file, so corruption may be detected only after some records have
//! been restored. The caller then starts over with [`Restore::reset`].

use std::io::{self, Read};
use std::path::Path;

use bytes::{Buf, Bytes, BytesMut};
use simd_adler32::Adler32;
use zk_proto::jute::{Decode, Reader};
use zk_proto::txn::{AclEntry, FileHeader, NodeEntry, SessionEntry, TxnDigest};
use zk_proto::{DecodeError, DecodeErrorKind, Zxid};

use super::Restore;
use super::compression::{Compression, FileReader, decompressing_reader};
use super::disk::{Disk, read_full};
use super::error::{Corruption, StorageError};
use super::read_ahead::read_ahead;
use super::snapshot_write::seal;

/// The uncompressed size of each block sent to the decoding thread.
const BLOCK_BYTES: usize = 1 << 20;
/// A longer record may have a corrupt length, so it is buffered only if the file is intact.
const MAX_UNVERIFIED_BYTES: usize = 4 << 20;
/// The jute encoding of the string `/`. It marks the end of the node list, and also the end of an
/// uncompressed snapshot file.
const END_MARKER: [u8; 5] = *b"\0\0\0\x01/";
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const SNAPPY_MAGIC: [u8; 8] = *b"\x82SNAPPY\0";

/// Returns `true` if a snapshot file appears to be complete.
///
/// Apache ZooKeeper performs the same quick check before a purge. It looks only at the end marker
/// of an uncompressed file, or the magic number of a compressed file.
pub(crate) fn looks_complete(
    disk: &dyn Disk,
    path: &Path,
    compression: Compression,
) -> Result<bool, StorageError> {
    let check = || -> io::Result<bool> {
        let (file, mut bytes) = (disk.open(path, false)?, [0; 8]);
        if compression == Compression::None {
            read_full(&*file, &mut bytes, file.size()?.saturating_sub(8))?;
            return Ok(bytes.ends_with(&END_MARKER));
        }
        read_full(&*file, &mut bytes, 0)?;
        Ok(detect_compression(&bytes) == Some(compression))
    };
    check().map_err(StorageError::io("read", path))
}

/// Returns the compression method of a snapshot that starts with `magic`, or `None` if no snapshot
/// starts that way.
pub(crate) fn detect_compression(magic: &[u8]) -> Option<Compression> {
    let plain = FileHeader::SNAPSHOT_MAGIC.to_be_bytes();
    let formats = [
        (&plain[..], Compression::None),
        (&GZIP_MAGIC, Compression::Gzip),
        (&SNAPPY_MAGIC, Compression::Snappy),
    ];
    formats
        .into_iter()
        .find_map(|(prefix, compression)| magic.starts_with(prefix).then_some(compression))
}

/// Loads the snapshot at `path` into `restore` and returns its uncompressed size.
///
/// `zxid` is the zxid in the file name. `restore` must have just been reset.
///
/// # Errors
///
/// Returns an error if the file cannot be read or is corrupt. `restore` may then be partially
/// loaded.
pub(crate) fn read(
    disk: &dyn Disk,
    path: &Path,
    zxid: Zxid,
    compression: Compression,
    restore: &mut (impl Restore + ?Sized),
) -> Result<u64, StorageError> {
    let verify = || verify(disk, path, compression, &mut |_| true);
    read_ahead(path, open(disk, path, compression)?, |blocks| {
        SnapshotParser::new(path, blocks, Some(&verify)).restore(zxid, restore)
    })
}

/// Verifies the last checksum of a snapshot, which covers the whole file, without decoding it.
///
/// Stops early if `proceed`, which receives the size of each block, returns `false`.
pub(crate) fn verify(
    disk: &dyn Disk,
    path: &Path,
    compression: Compression,
    proceed: &mut dyn FnMut(usize) -> bool,
) -> Result<(), StorageError> {
    let (mut checksum, mut tail, mut offset) = (Adler32::new(), BytesMut::new(), 0);
    for block in open(disk, path, compression)? {
        tail.extend_from_slice(&block?);
        let covered = tail.len().saturating_sub(seal(&checksum).len());
        checksum.write(&tail[..covered]);
        tail.advance(covered);
        offset += covered as u64;
        if !proceed(covered) {
            return Ok(());
        }
    }
    let mismatch = || StorageError::corrupt(path, offset, Corruption::ChecksumMismatch);
    (tail == seal(&checksum)).then_some(()).ok_or_else(mismatch)
}

/// Loads an uploaded snapshot into `restore`, which must have just been reset.
///
/// The snapshot may be compressed. It is loaded as of zxid 0, because it has no file name.
///
/// # Errors
///
/// Returns an error if the snapshot is corrupt. `restore` may then be partially loaded.
#[cfg(feature = "http")]
pub(crate) fn read_upload(
    mut file: impl Read + Send + 'static,
    restore: &mut impl Restore,
) -> Result<u64, StorageError> {
    let (path, mut magic) = (Path::new("the upload"), Vec::new());
    let read = (file.by_ref().take(SNAPPY_MAGIC.len() as u64)).read_to_end(&mut magic);
    read.map_err(StorageError::io("read", path))?;
    let compression = detect_compression(&magic).unwrap_or(Compression::None);
    let mut blocks = blocks(path, Read::chain(io::Cursor::new(magic), file), compression);
    SnapshotParser::new(path, &mut blocks, None).restore(Zxid(0), restore)
}

fn open(
    disk: &dyn Disk,
    path: &Path,
    compression: Compression,
) -> Result<impl Iterator<Item = Block> + Send, StorageError> {
    let file = disk.open(path, false);
    let file = file.map_err(StorageError::io("open", path))?;
    Ok(blocks(path, FileReader::new(file), compression))
}

/// A block of uncompressed data.
type Block = Result<Bytes, StorageError>;

fn blocks(
    path: &Path,
    file: impl Read + Send + 'static,
    compression: Compression,
) -> impl Iterator<Item = Block> + Send {
    use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
    let (mut reader, mut offset) = (decompressing_reader(file, compression), 0);
    std::iter::from_fn(move || {
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        let read = (reader.by_ref().take(BLOCK_BYTES as u64)).read_to_end(&mut block);
        offset += block.len() as u64;
        Some(match read {
            Ok(0) => return None,
            Ok(_) => Ok(block.into()),
            // These come from the decompressor, not the disk.
            Err(error) if matches!(error.kind(), InvalidData | InvalidInput | UnexpectedEof) => {
                let corruption = Corruption::Compression(error.to_string());
                Err(StorageError::corrupt(path, offset, corruption))
            }
            Err(error) => Err(StorageError::io("read", path)(error)),
        })
    })
}

/// A decoder that parses snapshot records from a sequence of blocks.
struct SnapshotParser<'a> {
    path: &'a Path,
    blocks: &'a mut dyn Iterator<Item = Block>,
    /// Verifies the whole file, unless that has been done.
    verify: Option<&'a dyn Fn() -> Result<(), StorageError>>,
    /// Data that has been read but not yet decoded.
    buffer: Bytes,
    /// The offset of `buffer` in the uncompressed stream.
    position: u64,
    /// The checksum of everything before `position`.
    checksum: Adler32,
}

impl<'a> SnapshotParser<'a> {
    fn new(
        path: &'a Path,
        blocks: &'a mut dyn Iterator<Item = Block>,
        verify: Option<&'a dyn Fn() -> Result<(), StorageError>>,
    ) -> Self {
        Self {
            path,
            blocks,
            verify,
            buffer: Bytes::new(),
            position: 0,
            checksum: Adler32::new(),
        }
    }

    #[expect(
        clippy::redundant_closure,
        reason = "the closure is generic over the reader's lifetime, but the bare function is not"
    )]
    fn restore(
        mut self,
        zxid: Zxid,
        restore: &mut (impl Restore + ?Sized),
    ) -> Result<u64, StorageError> {
        let header: FileHeader =
            self.read_record("FileHeader", |reader| FileHeader::decode(reader))?;
        if header.magic != FileHeader::SNAPSHOT_MAGIC {
            return Err(StorageError::corrupt(self.path, 0, Corruption::BadMagic));
        }
        let sessions = self.read_record("sessions", |reader| reader.int("count"))?;
        for _ in 0..sessions {
            let session: SessionEntry =
                self.read_record("SessionEntry", |reader| SessionEntry::decode(reader))?;
            restore.restore_session(session.id, session.timeout);
        }
        let acls = self.read_record("acls", |reader| reader.int("count"))?;
        for _ in 0..acls {
            let entry: AclEntry =
                self.read_record("AclEntry", |reader| AclEntry::decode(reader))?;
            restore.restore_acl(entry.id, entry.acl.unwrap_or_default());
        }
        self.read_nodes(restore)?;
        self.verify_seal()?;
        // Ignore a digest whose zxid is older than the snapshot's, because it cannot be used to
        // verify the restored tree.
        let digest = self
            .read_digest()?
            .filter(|(digest_zxid, _)| *digest_zxid >= zxid);
        restore.on_snapshot_loaded(zxid, digest);
        Ok(self.position)
    }

    fn read_nodes(&mut self, restore: &mut (impl Restore + ?Sized)) -> Result<(), StorageError> {
        loop {
            let buffer = self.buffer.clone();
            let mut reader = Reader::new(&buffer, "NodeEntry");
            // Decode all complete nodes in the buffer, using the reader's position to track
            // offsets.
            let incomplete = loop {
                let start = reader.position();
                if buffer.get(start..start + END_MARKER.len()) == Some(&END_MARKER[..]) {
                    self.consume(start + END_MARKER.len());
                    return Ok(());
                }
                match NodeEntry::decode(&mut reader) {
                    Ok(node) => restore.restore_node(node).map_err(|error| {
                        StorageError::corrupt(self.path, self.position + start as u64, error)
                    })?,
                    Err(error) => break (start, error),
                }
            };
            let (start, error) = incomplete;
            drop(buffer);
            self.consume(start);
            self.refill_or_fail(error)?;
        }
    }

    /// Reads the optional blocks at the end of a snapshot and verifies their checksums.
    ///
    /// These blocks hold the tree digest (ZooKeeper 3.6+) and the last processed zxid (3.9).
    fn read_digest(&mut self) -> Result<Option<(Zxid, u64)>, StorageError> {
        if self.is_at_eof()? {
            return Ok(None);
        }
        let (zxid, version) = self.read_record("SnapshotDigest", |reader| {
            Ok((Zxid(reader.long("zxid")?), reader.int("version")?))
        })?;
        let digest = if version < TxnDigest::VERSION {
            // Version 1 digests are hexadecimal strings and are never compared.
            self.read_record("SnapshotDigest", |reader| {
                reader.ustring("digest").map(drop)
            })?;
            None
        } else {
            Some(self.read_record("SnapshotDigest", |reader| reader.long("digest"))?)
        };
        self.verify_seal()?;
        if !self.is_at_eof()? {
            // ZooKeeper 3.9 stores its last processed zxid here, which is never lower than the zxid
            // in the file name. Replaying from the file name's zxid is always safe, so the value is
            // read only to verify the checksum that follows it.
            self.read_record("lastProcessedZxid", |reader| {
                reader.long("lastProcessedZxid")
            })?;
            self.verify_seal()?;
        }
        if !self.is_at_eof()? {
            return Err(self.corruption_error(Corruption::TrailingBytes));
        }
        // An all-zero block means that there is no digest.
        let comparable = digest.filter(|_| version == TxnDigest::VERSION && zxid != Zxid(0));
        Ok(comparable.map(|digest| (zxid, digest.cast_unsigned())))
    }

    /// Reads a stored checksum and the `/` marker that follows it, and verifies the checksum
    /// against all preceding bytes.
    fn verify_seal(&mut self) -> Result<(), StorageError> {
        let expected = seal(&self.checksum);
        while self.buffer.len() < expected.len() {
            if !self.refill()? {
                return Err(self.corruption_error(Corruption::Truncated));
            }
        }
        if !self.buffer.starts_with(&expected) {
            return Err(self.corruption_error(Corruption::ChecksumMismatch));
        }
        self.consume(expected.len());
        Ok(())
    }

    /// Decodes one small record, refilling the buffer as needed.
    fn read_record<T>(
        &mut self,
        name: &'static str,
        decode: impl Fn(&mut Reader<'_>) -> Result<T, DecodeError>,
    ) -> Result<T, StorageError> {
        loop {
            let buffer = self.buffer.clone();
            let mut reader = Reader::new(&buffer, name);
            match decode(&mut reader) {
                Ok(value) => {
                    self.consume(reader.position());
                    return Ok(value);
                }
                Err(error) => {
                    drop(buffer);
                    self.refill_or_fail(error)?;
                }
            }
        }
    }

    fn consume(&mut self, count: usize) {
        self.checksum.write(&self.buffer[..count]);
        self.buffer.advance(count);
        self.position += count as u64;
    }

    /// Reads more data if `error` was caused by incomplete input. Returns a corruption error if the
    /// file has ended or `error` has any other cause.
    fn refill_or_fail(&mut self, error: DecodeError) -> Result<(), StorageError> {
        let is_truncated = matches!(error.kind, DecodeErrorKind::Truncated { .. });
        if is_truncated && self.refill()? {
            return Ok(());
        }
        Err(self.corruption_error(if is_truncated {
            Corruption::Truncated
        } else {
            Corruption::Decode(error)
        }))
    }

    fn is_at_eof(&mut self) -> Result<bool, StorageError> {
        Ok(self.buffer.is_empty() && !self.refill()?)
    }

    /// Appends the next block to `buffer`. Returns `false` at end of file.
    fn refill(&mut self) -> Result<bool, StorageError> {
        if let Some(verify) = (self.verify).take_if(|_| self.buffer.len() > MAX_UNVERIFIED_BYTES) {
            verify()?;
        }
        let Some(block) = self.blocks.next().transpose()? else {
            return Ok(false);
        };
        self.buffer = if self.buffer.is_empty() {
            block
        } else {
            // Grow in place, or a record that spans many blocks would take quadratic time.
            let mut joined = BytesMut::from(std::mem::take(&mut self.buffer));
            joined.extend_from_slice(&block);
            joined.freeze()
        };
        Ok(true)
    }

    fn corruption_error(&self, corruption: Corruption) -> StorageError {
        StorageError::corrupt(self.path, self.position, corruption)
    }
}
