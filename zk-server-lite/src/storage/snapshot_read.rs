//! Loads a snapshot file into a [`Restore`] implementation (disk-formats, 5).
//!
//! A helper thread reads and decompresses the file while the calling thread decodes it. The
//! checksums are at the end of the file, so corruption may be detected only after some records have
//! been restored. The caller then starts over with [`Restore::reset`].

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, sync_channel};

use bytes::{Bytes, BytesMut};
use simd_adler32::Adler32;
use zk_proto::jute::{Decode, Reader};
use zk_proto::txn::{AclEntry, FileHeader, NodeEntry, SessionEntry, TxnDigest};
use zk_proto::{DecodeError, DecodeErrorKind, Zxid};

use super::Restore;
use super::compression::{self, Compression, FileReader};
use super::disk::{Disk, read_full};
use super::error::{Corruption, StorageError};

/// The uncompressed size of each block sent to the decoding thread.
const BLOCK_BYTES: usize = 1 << 20;
/// The maximum number of blocks that can be queued between the reader thread and the decoder
/// thread.
const MAX_QUEUED_BLOCKS: usize = 4;
/// The jute encoding of the string `/`. It marks the end of the node list, and also the end of an
/// uncompressed snapshot file.
const END_MARKER: [u8; 5] = *b"\0\0\0\x01/";
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const SNAPPY_MAGIC: [u8; 8] = *b"\x82SNAPPY\0";

/// Returns `true` if a snapshot file appears to be complete.
///
/// Apache ZooKeeper performs the same quick check before loading a snapshot. It looks only at the
/// end marker of an uncompressed file, or the magic number of a compressed file.
///
/// # Errors
///
/// Returns an error if the file cannot be read.
pub(crate) fn looks_complete(
    disk: &dyn Disk,
    path: &Path,
    compression: Compression,
) -> Result<bool, StorageError> {
    let check = || -> io::Result<bool> {
        let file = disk.open(path, false)?;
        let size = file.size()?;
        let mut marker = [0; 8];
        Ok(match compression {
            Compression::None => {
                let marker = &mut marker[..END_MARKER.len()];
                size >= 10
                    && read_full(&*file, marker, size - END_MARKER.len() as u64)? == marker.len()
                    && *marker == END_MARKER
            }
            Compression::Gzip => {
                let marker = &mut marker[..GZIP_MAGIC.len()];
                read_full(&*file, marker, 0)? == marker.len() && *marker == GZIP_MAGIC
            }
            Compression::Snappy => {
                read_full(&*file, &mut marker, 0)? == 8 && marker == SNAPPY_MAGIC
            }
        })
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
    let file = disk
        .open(path, false)
        .map_err(StorageError::io("open", path))?;
    let size = file
        .size()
        .map_err(StorageError::io("get the size of", path))?;
    if compression == Compression::None && size <= BLOCK_BYTES as u64 {
        // Avoid spawning a thread if the snapshot fits in one block.
        let mut source = BlockReader::new(FileReader::new(file), compression, size as usize + 1);
        return SnapshotParser::new(path, || source.next_block()).restore(zxid, restore);
    }
    std::thread::scope(|scope| {
        let (sender, blocks) = sync_channel(MAX_QUEUED_BLOCKS);
        let spawned = std::thread::Builder::new()
            .name("zk-snapshot-read".to_owned())
            .spawn_scoped(scope, move || {
                let mut source = BlockReader::new(FileReader::new(file), compression, BLOCK_BYTES);
                loop {
                    let block = source.next_block();
                    let is_last = !matches!(&block, Ok(Some(_)));
                    // The decoder drops the receiver when it finds corruption.
                    if sender.send(block).is_err() || is_last {
                        break;
                    }
                }
            });
        spawned.map_err(StorageError::io("spawn a reader thread for", path))?;
        let blocks: Receiver<io::Result<Option<Block>>> = blocks;
        SnapshotParser::new(path, move || blocks.recv().unwrap_or(Ok(None))).restore(zxid, restore)
    })
}

/// Loads a snapshot from memory into `restore`, which must have just been reset.
///
/// The snapshot may be compressed. It is loaded as of zxid 0, because it has no file name.
///
/// # Errors
///
/// Returns an error if the snapshot is corrupt. `restore` may then be partially loaded.
#[cfg(feature = "http")]
pub(crate) fn read_upload(file: Bytes, restore: &mut impl Restore) -> Result<u64, StorageError> {
    let compression = detect_compression(&file).unwrap_or(Compression::None);
    let mut source = BlockReader::new(bytes::Buf::reader(file), compression, BLOCK_BYTES);
    SnapshotParser::new(Path::new("the upload"), || source.next_block()).restore(Zxid(0), restore)
}

/// A block of uncompressed data, with the running checksum of everything before it.
#[derive(Clone)]
struct Block {
    bytes: Bytes,
    checksum_before: Adler32,
}

/// A reader that splits a snapshot into uncompressed blocks and checksums them.
struct BlockReader {
    reader: Box<dyn Read + Send>,
    checksum: Adler32,
    block_size: usize,
}

impl BlockReader {
    fn new(file: impl Read + Send + 'static, compression: Compression, block_size: usize) -> Self {
        Self {
            reader: compression::decompressing_reader(file, compression),
            checksum: Adler32::new(),
            block_size,
        }
    }

    fn next_block(&mut self) -> io::Result<Option<Block>> {
        let mut bytes = BytesMut::zeroed(self.block_size);
        let mut filled = 0;
        while filled < self.block_size {
            match self.reader.read(&mut bytes[filled..]) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if filled == 0 {
            return Ok(None);
        }
        bytes.truncate(filled);
        let checksum_before = self.checksum.clone();
        self.checksum.write(&bytes);
        Ok(Some(Block {
            bytes: bytes.freeze(),
            checksum_before,
        }))
    }
}

/// A decoder that parses snapshot records from a sequence of blocks.
struct SnapshotParser<F> {
    path: PathBuf,
    next_block: F,
    /// Data that has been read but not yet decoded.
    buffer: Bytes,
    /// The offset of `buffer` in the uncompressed stream.
    position: u64,
    /// The two most recently read blocks and their offsets, kept for verifying checksums. The next
    /// checksum field in the file always starts in one of these blocks.
    recent_blocks: [Option<(u64, Block)>; 2],
    next_block_offset: u64,
    eof: bool,
}

impl<F: FnMut() -> io::Result<Option<Block>>> SnapshotParser<F> {
    fn new(path: &Path, next_block: F) -> Self {
        Self {
            path: path.to_owned(),
            next_block,
            buffer: Bytes::new(),
            position: 0,
            recent_blocks: [None, None],
            next_block_offset: 0,
            eof: false,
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
            return Err(StorageError::corrupt(&self.path, 0, Corruption::BadMagic));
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
                        StorageError::corrupt(&self.path, self.position + start as u64, error)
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
        let checksum = self.checksum_at_position();
        let stored = self.read_record("seal", |reader| reader.long("checksum"))?;
        if checksum.is_none_or(|checksum| stored != i64::from(checksum)) {
            return Err(self.corruption_error(Corruption::ChecksumMismatch));
        }
        let marker = self.read_record("seal", |reader| {
            reader
                .ustring("mark")
                .map(|marker| marker.as_str() == Some("/"))
        })?;
        if !marker {
            return Err(self.corruption_error(Corruption::MissingEndMarker));
        }
        Ok(())
    }

    /// Returns the checksum of all bytes before `position`.
    fn checksum_at_position(&self) -> Option<u32> {
        self.recent_blocks
            .iter()
            .flatten()
            .find_map(|(start, block)| {
                let within = usize::try_from(self.position.checked_sub(*start)?).ok()?;
                let mut checksum = block.checksum_before.clone();
                checksum.write(block.bytes.get(..within)?);
                Some(checksum.finish())
            })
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
        self.buffer = self.buffer.slice(count..);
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
        if self.eof {
            return Ok(false);
        }
        let block = match (self.next_block)() {
            Ok(block) => block,
            Err(error) if is_decompression_error(&error) => {
                return Err(self.corruption_error(Corruption::Compression(error.to_string())));
            }
            Err(error) => return Err(StorageError::io("read", &self.path)(error)),
        };
        let Some(block) = block else {
            self.eof = true;
            return Ok(false);
        };
        self.buffer = if self.buffer.is_empty() {
            block.bytes.clone()
        } else {
            // Grow in place, or a record that spans many blocks would take quadratic time.
            let mut joined = BytesMut::from(std::mem::take(&mut self.buffer));
            joined.extend_from_slice(&block.bytes);
            joined.freeze()
        };
        let start = self.next_block_offset;
        self.next_block_offset += block.bytes.len() as u64;
        self.recent_blocks.swap(0, 1);
        self.recent_blocks[1] = Some((start, block));
        Ok(true)
    }

    fn corruption_error(&self, corruption: Corruption) -> StorageError {
        StorageError::corrupt(&self.path, self.position, corruption)
    }
}

/// Returns `true` if an I/O error came from the decompressor rather than the disk.
fn is_decompression_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput | io::ErrorKind::UnexpectedEof
    )
}
