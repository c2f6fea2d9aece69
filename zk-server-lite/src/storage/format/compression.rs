//! Snapshot compression: none, gzip, or snappy with snappy-java framing (disk-formats, 5).
//!
//! Snapshot checksums cover the uncompressed bytes, so they are not verified here. A corrupt stream
//! yields an `InvalidData` or `UnexpectedEof` error. Memory use is bounded, whatever lengths the file
//! declares.

use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Write};
use std::sync::Arc;

use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;

use super::disk::DiskFile;
pub use crate::config::SnapshotCompression as Compression;

impl Compression {
    pub(crate) fn extension(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Gzip => ".gz",
            Self::Snappy => ".snappy",
        }
    }

    pub(crate) fn from_extension(extension: Option<&str>) -> Option<Self> {
        match extension {
            None => Some(Self::None),
            Some("gz") => Some(Self::Gzip),
            Some("snappy") => Some(Self::Snappy),
            Some(_) => None,
        }
    }
}

/// A sequential reader over a [`DiskFile`].
#[derive(Debug)]
pub(crate) struct FileReader {
    file: Arc<dyn DiskFile>,
    offset: u64,
}

impl FileReader {
    pub(crate) fn new(file: Arc<dyn DiskFile>) -> Self {
        Self { file, offset: 0 }
    }
}

impl Read for FileReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buf, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

/// A sequential writer over a [`DiskFile`] that fsyncs periodically.
///
/// Syncing an entire snapshot at once would saturate the disk and delay fsyncs of the transaction
/// log.
#[derive(Debug)]
pub(crate) struct FileWriter {
    file: Arc<dyn DiskFile>,
    offset: u64,
    /// `None` if the writing thread must not wait for the disk.
    fsynced_offset: Option<u64>,
}

impl Write for FileWriter {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.file.write_at(buf, self.offset)?;
        self.offset += buf.len() as u64;
        if (self.fsynced_offset).is_some_and(|at| self.offset - at >= FSYNC_INTERVAL_BYTES) {
            self.file.sync()?;
            self.fsynced_offset = Some(self.offset);
        }
        Ok(buf.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

const WRITE_BUFFER_BYTES: usize = 1 << 20;
/// The number of unsynced bytes that triggers an fsync.
///
/// This is less than the write buffer's size, because the buffer is usually flushed before it is
/// completely full.
const FSYNC_INTERVAL_BYTES: u64 = WRITE_BUFFER_BYTES as u64 / 2;
const READ_BUFFER_BYTES: usize = 256 << 10;

/// Returns a reader that yields the decompressed contents of `file`.
pub(crate) fn decompressing_reader(
    reader: impl Read + Send + 'static,
    compression: Compression,
) -> Box<dyn Read + Send> {
    match compression {
        Compression::None => Box::new(reader),
        Compression::Gzip => Box::new(MultiGzDecoder::new(BufReader::with_capacity(
            READ_BUFFER_BYTES,
            reader,
        ))),
        Compression::Snappy => Box::new(SnappyReader {
            inner: BufReader::with_capacity(READ_BUFFER_BYTES, reader),
            started: false,
            chunk: io::Cursor::default(),
        }),
    }
}

/// A buffered file writer that compresses its input.
#[derive(Debug)]
pub(crate) enum CompressingWriter {
    Plain(BufWriter<FileWriter>),
    Gzip(Box<GzEncoder<BufWriter<FileWriter>>>),
    Snappy(Box<BufWriter<SnappyWriter<BufWriter<FileWriter>>>>),
}

impl CompressingWriter {
    pub(crate) fn new(file: Arc<dyn DiskFile>, compression: Compression, fsyncs: bool) -> Self {
        let writer = FileWriter {
            file,
            offset: 0,
            fsynced_offset: fsyncs.then_some(0),
        };
        let writer = BufWriter::with_capacity(WRITE_BUFFER_BYTES, writer);
        match compression {
            Compression::None => Self::Plain(writer),
            Compression::Gzip => Self::Gzip(Box::new(GzEncoder::new(
                writer,
                flate2::Compression::fast(),
            ))),
            Compression::Snappy => Self::Snappy(Box::new(BufWriter::with_capacity(
                SNAPPY_CHUNK_BYTES,
                SnappyWriter {
                    inner: writer,
                    header: &SNAPPY_HEADER,
                },
            ))),
        }
    }

    pub(crate) fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Plain(writer) => writer.write_all(bytes),
            Self::Gzip(writer) => writer.write_all(bytes),
            Self::Snappy(writer) => writer.write_all(bytes),
        }
    }

    /// Ends the compressed stream and flushes all buffered data to the file.
    pub(crate) fn finish(self) -> io::Result<()> {
        match self {
            Self::Plain(mut writer) => writer.flush(),
            Self::Gzip(writer) => writer.finish()?.flush(),
            Self::Snappy(mut writer) => writer.flush(),
        }
    }
}

/// The snappy-java stream header: magic, version 1, minimum compatible version 1.
const SNAPPY_HEADER: [u8; 16] = *b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
/// The uncompressed chunk size used for writing, matching snappy-java's default.
const SNAPPY_CHUNK_BYTES: usize = 32 << 10;
/// The maximum uncompressed chunk size accepted when reading.
///
/// The chunk size is configurable in snappy-java, so files written by other servers may use chunks
/// larger than the default.
const MAX_SNAPPY_CHUNK_BYTES: usize = 8 << 20;

/// A decoder for the snappy-java stream format.
struct SnappyReader<R> {
    inner: R,
    started: bool,
    chunk: io::Cursor<Vec<u8>>,
}

impl<R: Read> SnappyReader<R> {
    /// Decompresses the next chunk. Returns `false` at the end of the stream.
    fn read_chunk(&mut self) -> io::Result<bool> {
        if !self.started {
            let mut header = [0; SNAPPY_HEADER.len()];
            self.inner.read_exact(&mut header)?;
            if header[..8] != SNAPPY_HEADER[..8] {
                return Err(invalid_data("not a snappy-java stream"));
            }
            self.started = true;
        }
        let mut length = [0; 4];
        match self.inner.read(&mut length[..1])? {
            0 => return Ok(false),
            _ => self.inner.read_exact(&mut length[1..])?,
        }
        let length = u64::from(u32::from_be_bytes(length));
        if length > snap::raw::max_compress_len(MAX_SNAPPY_CHUNK_BYTES) as u64 {
            return Err(invalid_data(
                "snappy chunk exceeds the maximum compressed size",
            ));
        }
        let mut compressed = vec![0; length as usize];
        self.inner.read_exact(&mut compressed)?;
        let invalid = |error: snap::Error| invalid_data(&error.to_string());
        if snap::raw::decompress_len(&compressed).map_err(invalid)? > MAX_SNAPPY_CHUNK_BYTES {
            return Err(invalid_data(
                "snappy chunk exceeds the maximum uncompressed size",
            ));
        }
        let chunk = snap::raw::Decoder::new().decompress_vec(&compressed);
        self.chunk = io::Cursor::new(chunk.map_err(invalid)?);
        Ok(true)
    }
}

impl<R: Read> Read for SnappyReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.chunk.fill_buf()?.is_empty() && self.read_chunk()? {}
        self.chunk.read(buf)
    }
}

fn invalid_data(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.to_owned())
}

/// An encoder for the snappy-java stream format. Each write becomes one chunk.
#[derive(Debug)]
pub(crate) struct SnappyWriter<W> {
    inner: W,
    /// Empty once it has been written.
    header: &'static [u8],
}

impl<W: Write> Write for SnappyWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(SNAPPY_CHUNK_BYTES)];
        let compressed = snap::raw::Encoder::new().compress_vec(chunk)?;
        self.inner.write_all(std::mem::take(&mut self.header))?;
        self.inner
            .write_all(&(compressed.len() as u32).to_be_bytes())?;
        self.inner.write_all(&compressed).map(|()| chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::storage::format::disk::Disk;
    use crate::storage::format::memory::MemoryDisk;

    #[test]
    fn large_file_is_fsynced_once_per_megabyte() {
        let disk = MemoryDisk::new();
        disk.create_dir(Path::new("/d")).unwrap();
        let file = disk.create(Path::new("/d/f")).unwrap();
        let mut writer = CompressingWriter::new(file, Compression::None, true);
        for (chunks, expected_fsyncs) in [(4, 0..=0), (60, 7..=9)] {
            for _ in 0..chunks {
                writer.write_all(&[7; 128 << 10]).unwrap();
            }
            assert!(
                expected_fsyncs.contains(&disk.sync_count()),
                "{}",
                disk.sync_count()
            );
        }
    }
}
