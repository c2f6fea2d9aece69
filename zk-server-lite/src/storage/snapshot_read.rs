//! Reads a snapshot and passes it to a [`Restore`] (disk-formats, 5).
//!
//! A second thread reads and unpacks the file, while this one decodes it. The checksums come at the end of the file, so a
//! damaged snapshot is noticed only when a part of it was passed on. The caller then begins again with [`Restore::reset`].

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};

use bytes::{Bytes, BytesMut};
use simd_adler32::Adler32;
use zk_proto::jute::{Decode, Reader};
use zk_proto::txn::{AclEntry, FileHeader, NodeEntry, SessionEntry, TxnDigest};
use zk_proto::{DecodeError, DecodeErrorKind, Zxid};

use super::Restore;
use super::compression::{self, Compression};
use super::disk::{Disk, DiskFile, read_full};
use super::error::{Corruption, StorageError};

/// Unpacked bytes handed from thread to thread at a time.
const BLOCK_BYTES: usize = 1 << 20;
/// Blocks that may wait between the threads.
const MAX_QUEUED_BLOCKS: usize = 4;
/// What a plain snapshot ends with: the mark `/` as a string.
const END_MARKER: [u8; 5] = *b"\0\0\0\x01/";
/// Magic numbers of packed snapshots.
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const SNAPPY_MAGIC: [u8; 8] = *b"\x82SNAPPY\0";

/// Whether a file looks like a whole snapshot from outside: what Java checks before it tries one.
///
/// # Errors
/// When it cannot be read.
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

/// Reads the snapshot at `path`, begun at `zxid`, into `restore`, which must be fresh. Returns its unpacked length.
///
/// # Errors
/// When it cannot be read or is damaged; `restore` has then taken a part of it.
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
    let size = file.size().map_err(StorageError::io("measure", path))?;
    if compression == Compression::None && size <= BLOCK_BYTES as u64 {
        // Not worth a thread.
        let mut source = BlockReader::new(file, compression, size as usize + 1);
        return SnapshotParser::new(path, || source.next_block()).restore(zxid, restore);
    }
    std::thread::scope(|scope| {
        let (sender, blocks) = sync_channel(MAX_QUEUED_BLOCKS);
        let spawned = std::thread::Builder::new()
            .name("zk-snapshot-read".to_owned())
            .spawn_scoped(scope, move || {
                let mut source = BlockReader::new(file, compression, BLOCK_BYTES);
                loop {
                    let block = source.next_block();
                    let is_last = !matches!(&block, Ok(Some(_)));
                    // A receiver that is gone has found damage.
                    if sender.send(block).is_err() || is_last {
                        break;
                    }
                }
            });
        spawned.map_err(StorageError::io("start a thread for", path))?;
        let blocks: Receiver<io::Result<Option<Block>>> = blocks;
        SnapshotParser::new(path, move || blocks.recv().unwrap_or(Ok(None))).restore(zxid, restore)
    })
}

/// Unpacked bytes, and the checksum of all bytes before them.
#[derive(Clone)]
struct Block {
    bytes: Bytes,
    checksum_before: Adler32,
}

/// The reading thread's side: blocks in order.
struct BlockReader {
    reader: Box<dyn Read + Send>,
    checksum: Adler32,
    block_size: usize,
}

impl BlockReader {
    fn new(file: Arc<dyn DiskFile>, compression: Compression, block_size: usize) -> Self {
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

/// The decoding side: a stream of records over the blocks.
struct SnapshotParser<F> {
    path: PathBuf,
    next_block: F,
    /// Bytes not consumed yet.
    buffer: Bytes,
    /// Where `buffer` begins in the unpacked stream.
    position: u64,
    /// The last two blocks and where they begin: a seal begins in one of them.
    recent_blocks: [Option<(u64, Block)>; 2],
    /// Where the next block begins.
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
        reason = "the function itself is not general over the reader's lifetime; the closure is"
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
        // Taken before the snapshot began, it says nothing about it.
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
            // All nodes that are whole in what was read; their place is known from the reader.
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

    /// The digest block of 3.6 and later with its seal, and the third block of 3.9.
    fn read_digest(&mut self) -> Result<Option<(Zxid, u64)>, StorageError> {
        if self.is_at_eof()? {
            return Ok(None);
        }
        let (zxid, version) = self.read_record("SnapshotDigest", |reader| {
            Ok((Zxid(reader.long("zxid")?), reader.int("version")?))
        })?;
        let digest = if version < TxnDigest::VERSION {
            // Version 1 was written in hexadecimal and never compared.
            self.read_record("SnapshotDigest", |reader| {
                reader.ustring("digest").map(drop)
            })?;
            None
        } else {
            Some(self.read_record("SnapshotDigest", |reader| reader.long("digest"))?)
        };
        self.verify_seal()?;
        if !self.is_at_eof()? {
            // What 3.9 stores here is the same number as in the name or a later one. The name's is always safe to replay
            // from, so this is read only to check the seal.
            self.read_record("lastProcessedZxid", |reader| {
                reader.long("lastProcessedZxid")
            })?;
            self.verify_seal()?;
        }
        if !self.is_at_eof()? {
            return Err(self.corruption_error(Corruption::TrailingBytes));
        }
        // A block of zeros says that there is no digest.
        let comparable = digest.filter(|_| version == TxnDigest::VERSION && zxid != Zxid(0));
        Ok(comparable.map(|digest| (zxid, digest.cast_unsigned())))
    }

    /// Checks a seal against everything before it.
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

    /// The checksum of all bytes before `position`.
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

    /// Decodes one small record, reading on as needed.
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
                Err(error) => self.refill_or_fail(error)?,
            }
        }
    }

    fn consume(&mut self, count: usize) {
        self.buffer = self.buffer.slice(count..);
        self.position += count as u64;
    }

    /// Reads on if the record at `position` only lacks bytes and there are more.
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

    /// Takes the next block behind `buffer`; false at the end.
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
            let mut joined = BytesMut::with_capacity(self.buffer.len() + block.bytes.len());
            joined.extend_from_slice(&self.buffer);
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

/// Whether an I/O error comes from unpacking, not from the device.
fn is_decompression_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput | io::ErrorKind::UnexpectedEof
    )
}
