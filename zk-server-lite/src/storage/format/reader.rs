//! A reader for a single transaction log file.
//!
//! The reader yields the valid entries in order, and then reports whether any invalid data follows
//! them. Whether that loses a transaction is for [`history`](super::history) to decide.
//!
//! Memory use depends on the data actually present, not on lengths declared in the file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zk_proto::Zxid;
use zk_proto::txn::FileHeader;

use super::disk::{Disk, DiskFile, read_full};
use super::entry::{self, EntryPrefix, OVERHEAD_BYTES, PREFIX_LEN};
use super::error::{Corruption, StorageError};

const READ_BLOCK_BYTES: usize = 1 << 20;

/// The maximum number of bytes to checksum while searching for a valid entry after a torn one.
///
/// Without a limit, node data crafted to look like many log entries could make the search very
/// slow. Once the limit is exceeded, the rest of the file counts as damaged.
const MAX_SCAN_BYTES: u64 = 256 << 20;

/// A complete log entry with a valid checksum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's byte offset in the file.
    pub offset: u64,
    /// The zxid of the entry's transaction.
    pub zxid: Zxid,
    /// The Adler-32 of the payload.
    pub checksum: u32,
    /// The encoded header, record and digest, as expected by [`zk_proto::txn::decode_txn`].
    pub payload: Bytes,
}

/// Information about where a log file's valid entries end and what follows them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogEnd {
    /// The offset at which the next entry would start, or 0 if the file has no header.
    pub offset: u64,
    /// The offset and zxid of the first valid entry after the invalid data, if any.
    pub next_valid: Option<(u64, Zxid)>,
    /// The offset just past the last nonzero byte, or `offset` if only zeros follow. It may be too
    /// low if a valid entry follows.
    pub data_end: u64,
    /// Whether a valid entry follows, or Apache ZooKeeper would reject the file. This decides only
    /// where no watermark does.
    pub is_damaged: bool,
    /// Whether the invalid data looks like the start of one entry, and nothing else.
    pub(super) is_partial_entry: bool,
}

impl LogEnd {
    /// Returns an error unless the valid entries of `path` are followed by nothing, or only by a
    /// torn write.
    pub(crate) fn check(&self, path: &Path) -> Result<(), StorageError> {
        let corruption = match self.next_valid {
            _ if !self.is_damaged => return Ok(()),
            _ if self.offset == 0 => Corruption::BadMagic,
            Some((next, _)) => Corruption::TornEntry { next },
            None => Corruption::ChecksumMismatch,
        };
        Err(StorageError::corrupt(path, self.offset, corruption))
    }
}

/// A sequential reader over the entries of one log file.
#[derive(Debug)]
pub struct LogReader {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    size: u64,
    /// Data that has been read ahead from the file, starting at offset `position`.
    buffer: Bytes,
    /// The file offset of the next entry.
    position: u64,
    last_zxid: Zxid,
    end: Option<LogEnd>,
}

impl LogReader {
    /// Opens a log file for reading.
    ///
    /// A file without a valid header [ends](Self::end) at offset 0.
    pub fn open(disk: &dyn Disk, path: &Path) -> Result<Self, StorageError> {
        let file = disk
            .open(path, false)
            .map_err(StorageError::io("open", path))?;
        let size = file
            .size()
            .map_err(StorageError::io("get the size of", path))?;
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
        // A crash can leave an empty file, a partial header, or just preallocated zeros.
        let is_zeroed = leading.iter().all(|byte| *byte == 0);
        let is_truncated = leading.len() < header_len
            && leading[..leading.len().min(4)] == magic[..leading.len().min(4)];
        let mut end = reader.scan_tail(0)?;
        end.is_damaged |= !is_zeroed && !is_truncated;
        reader.end = Some(end);
        Ok(reader)
    }

    /// Returns the file's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns information about the end of the log file, or `None` if
    /// [`next_entry`](Self::next_entry) has not reached the end yet.
    #[must_use]
    pub fn end(&self) -> Option<LogEnd> {
        self.end
    }

    /// Returns the next entry, or `None` at the end of the file or at the first invalid entry.
    ///
    /// # Errors
    ///
    /// Returns an error if the file cannot be read, or if an entry has a valid checksum but is too
    /// short to be a transaction.
    pub fn next_entry(&mut self) -> Result<Option<LogEntry>, StorageError> {
        if self.end.is_some() {
            return Ok(None);
        }
        let mut framed = self.peek_framed_entry()?;
        if !self.is_valid(framed) {
            let mut end = self.scan_tail(self.position)?;
            if end.data_end > end.offset {
                // A running server may have written the entry since it was buffered.
                self.buffer.clear();
                framed = self.peek_framed_entry()?;
            }
            if !self.is_valid(framed) {
                end.is_damaged |= framed.is_some();
                let prefix = self.buffer.first_chunk().map(EntryPrefix::parse);
                end.is_partial_entry = end.next_valid.is_none()
                    && prefix.is_some_and(|prefix| prefix.spans(end.data_end - end.offset));
                self.end = Some(end);
                return Ok(None);
            }
        }
        let prefix = framed.expect("the entry is valid");
        let length = prefix.length as usize;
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
            checksum: prefix.checksum as u32,
            payload,
        }))
    }

    /// Continues at the valid entry after the invalid data, and returns whether there is one.
    pub fn skip_damage(&mut self) -> bool {
        let Some((next, _)) = self.end.and_then(|end| end.next_valid) else {
            return false;
        };
        (self.position, self.buffer, self.end) = (next, Bytes::new(), None);
        true
    }

    /// Buffers the entry at `position`, if it ends with the marker where its length says.
    fn peek_framed_entry(&mut self) -> Result<Option<EntryPrefix>, StorageError> {
        self.fill(PREFIX_LEN)?;
        let Some(prefix) = self.buffer.first_chunk().map(EntryPrefix::parse) else {
            return Ok(None);
        };
        let length = u64::from(prefix.length);
        if length == 0 || self.position + length + OVERHEAD_BYTES as u64 > self.size {
            return Ok(None);
        }
        let length = prefix.length as usize;
        // Do not allocate for a corrupt length.
        if length > READ_BLOCK_BYTES && !self.has_end_marker(self.position, prefix)? {
            return Ok(None);
        }
        let is_framed = self.fill(length + OVERHEAD_BYTES)?
            && self.buffer[PREFIX_LEN + length] == entry::END_OF_RECORD;
        Ok(is_framed.then_some(prefix))
    }

    fn is_valid(&self, framed: Option<EntryPrefix>) -> bool {
        framed.is_some_and(|prefix| {
            prefix.checksum_matches(&self.buffer[PREFIX_LEN..][..prefix.length as usize])
        })
    }

    fn has_end_marker(&self, offset: u64, prefix: EntryPrefix) -> Result<bool, StorageError> {
        let mut marker = [0];
        self.read_at(
            &mut marker,
            offset + PREFIX_LEN as u64 + u64::from(prefix.length),
        )?;
        Ok(marker[0] == entry::END_OF_RECORD)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        read_full(&*self.file, buf, offset).map_err(StorageError::io("read", &self.path))
    }

    fn skip(&mut self, count: usize) {
        self.buffer = self.buffer.slice(count..);
        self.position += count as u64;
    }

    /// Buffers at least `needed` bytes. Returns `false` if the file ends first.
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
        let read = self.read_at(&mut block[buffered..], read_from)?;
        block.truncate(buffered + read);
        self.buffer = block.freeze();
        Ok(self.buffer.len() >= needed)
    }

    /// Scans the rest of the file, starting at `offset`, which is the end of the last valid entry.
    ///
    /// A later entry counts as valid if its checksum matches and its zxid is greater than the last
    /// one. Node data can imitate that, so such an entry is never replayed.
    fn scan_tail(&self, offset: u64) -> Result<LogEnd, StorageError> {
        let (mut data_end, mut next_valid, mut scanned) = (offset, None, 0);
        let remaining = usize::try_from(self.size.saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut block = vec![0; remaining.min(READ_BLOCK_BYTES + PREFIX_LEN)];
        let zeros = vec![0; block.len()];
        for start in (offset..self.size).step_by(READ_BLOCK_BYTES) {
            let filled = self.read_at(&mut block, start)?;
            let bytes = &block[..filled];
            if bytes != &zeros[..filled] {
                let last = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
                data_end = start + last as u64 + 1;
                let skipped = usize::from(start == offset);
                let (bytes, start) = (&bytes[skipped..], start + skipped as u64);
                next_valid = self.find_valid_entry(bytes, start, &mut scanned)?;
            }
            if next_valid.is_some() || scanned > MAX_SCAN_BYTES {
                break;
            }
        }
        Ok(LogEnd {
            offset,
            next_valid,
            data_end,
            is_damaged: next_valid.is_some() || scanned > MAX_SCAN_BYTES,
            is_partial_entry: false,
        })
    }

    /// Locates the first valid entry that starts in `bytes`, which are at `start`.
    /// Adds the number of checksummed bytes to `scanned`.
    fn find_valid_entry(
        &self,
        bytes: &[u8],
        start: u64,
        scanned: &mut u64,
    ) -> Result<Option<(u64, Zxid)>, StorageError> {
        for (window, offset) in bytes.windows(PREFIX_LEN).zip(start..) {
            let Some(prefix @ [0, 0, 0, 0, ..]) = window.first_chunk::<PREFIX_LEN>() else {
                continue;
            };
            let prefix = EntryPrefix::parse(prefix);
            let length = u64::from(prefix.length);
            // The end marker rules out nearly all candidates, without reading their payload.
            if length < entry::TXN_HEADER_LEN as u64
                || offset + length + OVERHEAD_BYTES as u64 > self.size
                || !self.has_end_marker(offset, prefix)?
            {
                continue;
            }
            *scanned += length;
            if *scanned > MAX_SCAN_BYTES {
                break;
            }
            let mut payload = vec![0; prefix.length as usize];
            self.read_at(&mut payload, offset + PREFIX_LEN as u64)?;
            if prefix.checksum_matches(&payload)
                && let Some(zxid) = entry::zxid(&payload).filter(|zxid| *zxid > self.last_zxid)
            {
                return Ok(Some((offset, zxid)));
            }
        }
        Ok(None)
    }
}

/// Returns the total number of bytes written to all log files whose first zxid is greater than
/// `last`.
pub fn log_bytes_after(disk: &dyn Disk, log_dir: &Path, last: Zxid) -> Result<u64, StorageError> {
    let logs = super::names::list_logs(disk, log_dir)?;
    let newer = logs.iter().filter(|(first_zxid, _)| *first_zxid > last);
    newer.map(|(_, path)| written_len(disk, path)).sum()
}

/// Returns the length of a log file, excluding trailing preallocated zeros.
pub(super) fn written_len(disk: &dyn Disk, path: &Path) -> Result<u64, StorageError> {
    let file = disk
        .open(path, false)
        .map_err(StorageError::io("open", path))?;
    let mut end = file
        .size()
        .map_err(StorageError::io("get the size of", path))?;
    let mut block = vec![0; READ_BLOCK_BYTES];
    while end > 0 {
        let start = end.saturating_sub(READ_BLOCK_BYTES as u64);
        let part = &mut block[..(end - start) as usize];
        let filled = read_full(&*file, part, start).map_err(StorageError::io("read", path))?;
        if let Some(last) = part[..filled].iter().rposition(|byte| *byte != 0) {
            return Ok(start + last as u64 + 1);
        }
        end = start;
    }
    Ok(0)
}
