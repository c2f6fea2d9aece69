//! Reads one transaction log file: its complete entries in order, and how the file ends.
//!
//! Whether an incomplete entry at the end is acceptable is decided by [`recover`](mod@super::recover), which knows whether
//! the file is the last one. The memory that is needed depends on the entries that are really there, not on lengths that the
//! file announces.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use simd_adler32::Adler32;
use zk_proto::Zxid;
use zk_proto::txn::FileHeader;

use super::disk::{Disk, DiskFile, read_full};
use super::entry::{self, EntryPrefix, OVERHEAD_BYTES, PREFIX_LEN};
use super::error::{Corruption, StorageError};

/// Bytes read at a time.
const READ_BLOCK_BYTES: usize = 1 << 20;
/// A lost write leaves at least this much of zeros, aligned: the smallest unit a disk writes.
const SECTOR_BYTES: u64 = 512;

/// Bytes whose checksums are taken in search of a whole entry; data could be made of nothing but beginnings. What is found next
/// then counts as one, as it would if it were.
const MAX_SCAN_BYTES: u64 = 256 << 20;

/// A whole entry of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    /// Where it begins in the file.
    pub offset: u64,
    /// Its transaction.
    pub zxid: Zxid,
    /// Header, record and digest, as [`zk_proto::txn::decode_txn`] takes them.
    pub payload: Bytes,
}

/// How a log file ends behind its last whole entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogEnd {
    /// Where the next entry would begin. 0 for a file without a header.
    pub offset: u64,
    /// Whether anything but zeros stands there.
    pub torn: bool,
    /// A whole entry that nevertheless follows, and where.
    pub next_valid_offset: Option<u64>,
    /// Where the last byte that is not zero ends.
    pub data_end: u64,
    /// Whether a whole sector is blank in what should be the next entry: the trace of a write that did not arrive.
    pub has_zeroed_sector: bool,
}

/// An entry that is not whole, while others are looked for behind it.
///
/// Its own data may imitate entries: clients write what they like, and a server that took a torn write for damage would not
/// start. So up to the end that it claims only such an entry counts that stands where it would be whole if it ended there: then
/// its length is what is damaged.
struct TornEntry {
    offset: u64,
    /// Where it ends by its own account; its start if that is lost.
    end: u64,
    prefix: EntryPrefix,
    /// The checksum of its payload up to `checksummed_to`.
    checksum: Adler32,
    checksummed_to: u64,
    /// Bytes of candidates whose checksums were taken.
    scanned_bytes: u64,
}

/// Reads the entries of one log file.
#[derive(Debug)]
pub struct LogReader {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    size: u64,
    /// Bytes of the file from `position` on, as far as read.
    buffer: Bytes,
    /// Where the next entry begins.
    position: u64,
    last_zxid: Zxid,
    end: Option<LogEnd>,
}

impl LogReader {
    /// Opens a log file. One without a header (a crash came before it was written) reads as empty.
    ///
    /// # Errors
    /// When it cannot be read, or begins with something else than a log's header.
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<Self, StorageError> {
        let file = disk
            .open(path, false)
            .map_err(StorageError::io("open", path))?;
        let size = file.size().map_err(StorageError::io("measure", path))?;
        let mut reader = Self {
            path: path.to_owned(),
            file,
            size,
            buffer: Bytes::new(),
            position: 0,
            last_zxid: Zxid(0),
            end: None,
        };
        let header_len = FileHeader::LENGTH;
        reader.fill(header_len)?;
        let magic = FileHeader::LOG_MAGIC.to_be_bytes();
        let leading = &reader.buffer[..reader.buffer.len().min(header_len)];
        if leading.len() == header_len && leading[..4] == magic {
            reader.skip(header_len);
            return Ok(reader);
        }
        // Nothing, the first bytes of a header, or the zeros of a preallocated file.
        let is_zeroed = leading.iter().all(|byte| *byte == 0);
        let is_truncated = leading.len() < header_len
            && leading[..leading.len().min(4)] == magic[..leading.len().min(4)];
        let end = reader.scan_tail(0)?;
        if (!is_zeroed && !is_truncated) || end.next_valid_offset.is_some() {
            return Err(StorageError::corrupt(path, 0, Corruption::BadMagic));
        }
        reader.end = Some(end);
        Ok(reader)
    }

    /// The file's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The file's length in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// How the file ends; known once [`next_entry`](Self::next_entry) has returned `None`.
    #[must_use]
    pub fn end(&self) -> Option<LogEnd> {
        self.end
    }

    /// Whether the file lacks even its header.
    #[must_use]
    pub fn is_missing_header(&self) -> bool {
        self.end.is_some_and(|end| end.offset == 0)
    }

    /// The next whole entry; `None` where there is none any more.
    ///
    /// # Errors
    /// When the file cannot be read, or an entry with a fitting checksum is too short to be a transaction.
    pub fn next_entry(&mut self) -> Result<Option<LogEntry>, StorageError> {
        if self.end.is_some() {
            return Ok(None);
        }
        let Some(length) = self.peek_valid_entry()? else {
            self.end = Some(self.scan_tail(self.position)?);
            return Ok(None);
        };
        let offset = self.position;
        let payload = self.buffer.slice(PREFIX_LEN..PREFIX_LEN + length);
        let Some(zxid) = entry::zxid(&payload) else {
            return Err(StorageError::corrupt(
                &self.path,
                offset,
                Corruption::Truncated,
            ));
        };
        self.last_zxid = zxid;
        self.skip(length + OVERHEAD_BYTES);
        Ok(Some(LogEntry {
            offset,
            zxid,
            payload,
        }))
    }

    /// The payload length of the entry at `position`, if it is whole; it is then in `buffer`.
    fn peek_valid_entry(&mut self) -> Result<Option<usize>, StorageError> {
        if !self.fill(PREFIX_LEN)? {
            return Ok(None);
        }
        let prefix = self.peek_prefix();
        let length = u64::from(prefix.length);
        if length == 0 || self.position + length + OVERHEAD_BYTES as u64 > self.size {
            return Ok(None);
        }
        let length = prefix.length as usize;
        // The file is at least that long, so this allocates for what is there.
        if !self.fill(length + OVERHEAD_BYTES)?
            || self.buffer[PREFIX_LEN + length] != entry::END_OF_RECORD
        {
            return Ok(None);
        }
        Ok(prefix
            .checksum_matches(&self.buffer[PREFIX_LEN..PREFIX_LEN + length])
            .then_some(length))
    }

    fn peek_prefix(&self) -> EntryPrefix {
        let mut prefix = [0; PREFIX_LEN];
        prefix.copy_from_slice(&self.buffer[..PREFIX_LEN]);
        EntryPrefix::parse(&prefix)
    }

    fn skip(&mut self, count: usize) {
        self.buffer = self.buffer.slice(count..);
        self.position += count as u64;
    }

    /// Makes `buffer` hold at least `needed` bytes; false if the file ends before.
    fn fill(&mut self, needed: usize) -> Result<bool, StorageError> {
        if self.buffer.len() >= needed {
            return Ok(true);
        }
        let buffered = self.buffer.len();
        let read_from = self.position + buffered as u64;
        let remaining = usize::try_from(self.size.saturating_sub(read_from)).unwrap_or(usize::MAX);
        let to_read = remaining.min(READ_BLOCK_BYTES.max(needed - buffered));
        let mut block = BytesMut::zeroed(buffered + to_read);
        block[..buffered].copy_from_slice(&self.buffer);
        let read = read_full(&*self.file, &mut block[buffered..], read_from)
            .map_err(StorageError::io("read", &self.path))?;
        block.truncate(buffered + read);
        self.buffer = block.freeze();
        Ok(self.buffer.len() >= needed)
    }

    /// Looks at everything from `offset` on, where no whole entry begins.
    ///
    /// A candidate must have a fitting checksum and a zxid above the last one. Clients write node data that imitates entries:
    /// see [`TornEntry`].
    fn scan_tail(&self, offset: u64) -> Result<LogEnd, StorageError> {
        let mut end = LogEnd {
            offset,
            torn: false,
            next_valid_offset: None,
            data_end: offset,
            has_zeroed_sector: false,
        };
        let remaining = usize::try_from(self.size.saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut block = vec![0; remaining.min(READ_BLOCK_BYTES + PREFIX_LEN)];
        let zeros = vec![0; block.len()];
        let mut start = offset;
        let mut torn = self.read_torn_entry(offset)?;
        while start < self.size {
            let filled = read_full(&*self.file, &mut block, start)
                .map_err(StorageError::io("read", &self.path))?;
            if filled == 0 {
                break;
            }
            let bytes = &block[..filled];
            if bytes != &zeros[..filled] {
                if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
                    end.data_end = start + last as u64 + 1;
                }
                if end.next_valid_offset.is_none() {
                    end.next_valid_offset = self.find_valid_entry(bytes, start, &mut torn)?;
                }
            }
            if filled < READ_BLOCK_BYTES + PREFIX_LEN {
                break;
            }
            start += READ_BLOCK_BYTES as u64;
        }
        end.torn = end.data_end > offset;
        if let Some(next) = end.next_valid_offset {
            end.has_zeroed_sector = self.has_zeroed_sector(offset, next)?;
        }
        Ok(end)
    }

    /// What is known of the entry at `offset`, which is not whole.
    fn read_torn_entry(&self, offset: u64) -> Result<TornEntry, StorageError> {
        let mut bytes = [0; PREFIX_LEN + entry::TXN_HEADER_LEN];
        let filled = read_full(&*self.file, &mut bytes, offset)
            .map_err(StorageError::io("read", &self.path))?;
        let mut prefix = [0; PREFIX_LEN];
        prefix.copy_from_slice(&bytes[..PREFIX_LEN]);
        let prefix = EntryPrefix::parse(&prefix);
        // Rubbish does not look like this: a checksum has 32 bits of 64, and the zxid is the next.
        let is_plausible = filled == bytes.len()
            && prefix.checksum <= u64::from(u32::MAX)
            && entry::zxid(&bytes[PREFIX_LEN..]).is_some_and(|zxid| {
                entry::is_successor(self.last_zxid, zxid)
                    || (self.last_zxid == Zxid(0) && zxid > self.last_zxid)
            });
        let claimed_len = u64::from(prefix.length) + OVERHEAD_BYTES as u64;
        Ok(TornEntry {
            offset,
            end: offset + if is_plausible { claimed_len } else { 0 },
            prefix,
            checksum: Adler32::new(),
            checksummed_to: offset + PREFIX_LEN as u64,
            scanned_bytes: 0,
        })
    }

    /// The first whole entry that begins in `bytes`, which stand at `start`, behind the one that is broken.
    fn find_valid_entry(
        &self,
        bytes: &[u8],
        start: u64,
        torn: &mut TornEntry,
    ) -> Result<Option<u64>, StorageError> {
        for (index, window) in bytes.windows(PREFIX_LEN).enumerate() {
            let offset = start + index as u64;
            if window[..4] != [0; 4] || offset <= torn.offset {
                continue;
            }
            let mut prefix = [0; PREFIX_LEN];
            prefix.copy_from_slice(window);
            let prefix = EntryPrefix::parse(&prefix);
            let length = u64::from(prefix.length);
            if length < entry::TXN_HEADER_LEN as u64
                || offset + length + OVERHEAD_BYTES as u64 > self.size
            {
                continue;
            }
            // The end mark is tested before the payload is read: it rules out nearly all.
            let mut marker = [0];
            read_full(
                &*self.file,
                &mut marker,
                offset + PREFIX_LEN as u64 + length,
            )
            .map_err(StorageError::io("read", &self.path))?;
            if marker[0] != entry::END_OF_RECORD || !self.is_past_torn_entry(torn, offset)? {
                continue;
            }
            torn.scanned_bytes += length;
            if torn.scanned_bytes > MAX_SCAN_BYTES {
                return Ok(Some(offset));
            }
            let mut payload = vec![0; prefix.length as usize];
            read_full(&*self.file, &mut payload, offset + PREFIX_LEN as u64)
                .map_err(StorageError::io("read", &self.path))?;
            if prefix.checksum_matches(&payload)
                && entry::zxid(&payload).is_some_and(|zxid| zxid > self.last_zxid)
            {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }

    /// Whether an entry at `offset` would be behind the broken one, not in its data.
    fn is_past_torn_entry(&self, torn: &mut TornEntry, offset: u64) -> Result<bool, StorageError> {
        if offset >= torn.end {
            return Ok(true);
        }
        // Behind the payload comes the end mark.
        let Some(end) = (offset - 1).checked_sub(torn.checksummed_to) else {
            return Ok(false);
        };
        let mut bytes = vec![0; end as usize + 1];
        read_full(&*self.file, &mut bytes, torn.checksummed_to)
            .map_err(StorageError::io("read", &self.path))?;
        let marker = bytes.pop();
        torn.checksum.write(&bytes);
        torn.checksummed_to = offset - 1;
        Ok(marker == Some(entry::END_OF_RECORD)
            && u64::from(torn.checksum.finish()) == torn.prefix.checksum)
    }

    fn has_zeroed_sector(&self, from: u64, to: u64) -> Result<bool, StorageError> {
        let mut sector = [0; SECTOR_BYTES as usize];
        let mut offset = from.next_multiple_of(SECTOR_BYTES);
        // The group began within a sector that holds older entries: what it was to put there is blank. An entry's first
        // four bytes are zeros anyway and prove nothing.
        let partial_len = (offset - from) as usize;
        if partial_len > 4 {
            read_full(&*self.file, &mut sector[..partial_len], from)
                .map_err(StorageError::io("read", &self.path))?;
            if sector[..partial_len].iter().all(|byte| *byte == 0) {
                return Ok(true);
            }
        }
        while offset + SECTOR_BYTES <= to.next_multiple_of(SECTOR_BYTES) {
            let filled = read_full(&*self.file, &mut sector, offset)
                .map_err(StorageError::io("read", &self.path))?;
            if filled == sector.len() && sector == [0; SECTOR_BYTES as usize] {
                return Ok(true);
            }
            offset += SECTOR_BYTES;
        }
        Ok(false)
    }
}
