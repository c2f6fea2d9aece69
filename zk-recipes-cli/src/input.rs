//! Reads lines from stdin or a file without blocking the runtime.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use zk_auth::text_file;

use crate::failure::Failure;

/// Soft limit on the number of lines in a batch.
const MAX_BATCH_LINES: usize = 256;
/// Soft limit on the size of a batch, in bytes. A batch may exceed it by up to one chunk.
const MAX_BATCH_BYTES: usize = 4 << 20;
/// The number of chunks to read ahead. A chunk holds roughly one read buffer's worth of lines, or a
/// single line that is longer than the buffer.
const READ_AHEAD_CHUNKS: usize = 4;
const BUFFER_BYTES: usize = 64 << 10;

/// The conventional file name for stdin or stdout.
pub(crate) const STDIO_PATH: &str = "-";

/// A reader that yields batches of lines, without their trailing LF or CRLF.
pub(crate) struct LineReader {
    chunks: mpsc::Receiver<Vec<Bytes>>,
    /// The error that stopped the reader thread before EOF, if any.
    error_rx: oneshot::Receiver<io::Error>,
    name: String,
}

impl LineReader {
    /// Starts reading `file`, or stdin if `file` is `None` or `-`.
    pub(crate) fn open(file: Option<PathBuf>) -> Result<Self, Failure> {
        let file = file.filter(|file| file != Path::new(STDIO_PATH));
        let name = match &file {
            Some(file) => file.display().to_string(),
            None => "standard input".to_owned(),
        };
        let (chunk_tx, chunks) = mpsc::channel(READ_AHEAD_CHUNKS);
        let (error_tx, error_rx) = oneshot::channel();
        let read = move || -> io::Result<()> {
            let source: Box<dyn Read> = match file {
                Some(file) => Box::new(File::open(file)?),
                None => Box::new(io::stdin().lock()),
            };
            let mut source = BufReader::with_capacity(BUFFER_BYTES, text_file::decode(source));
            let mut chunk = Vec::new();
            loop {
                let mut line = Vec::new();
                if source.read_until(b'\n', &mut line)? == 0 {
                    return Ok(());
                }
                if line.pop_if(|last| *last == b'\n').is_some() {
                    line.pop_if(|last| *last == b'\r');
                }
                chunk.push(line.into());
                // Send the chunk before a read that could block, so that complete lines are never
                // delayed.
                let has_more = chunk.len() < MAX_BATCH_LINES && source.buffer().contains(&b'\n');
                if !has_more && chunk_tx.blocking_send(std::mem::take(&mut chunk)).is_err() {
                    return Ok(());
                }
            }
        };
        // Use a dedicated thread, because runtime shutdown would wait for a `spawn_blocking` task.
        let reader = std::thread::Builder::new().spawn(move || {
            if let Err(error) = read() {
                // The send only fails if the `LineReader` was dropped.
                let _ = error_tx.send(error);
            }
        });
        match reader {
            Ok(_) => Ok(Self {
                chunks,
                error_rx,
                name,
            }),
            Err(error) => Err(Failure::new(format!(
                "failed to spawn a thread to read {name}: {error}; check the process limit"
            ))),
        }
    }

    /// Waits for the next line and returns it along with any further lines that are ready.
    ///
    /// Returns an empty batch at EOF.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. No lines are lost if the future is dropped.
    pub(crate) async fn next_batch(&mut self) -> Result<Vec<Bytes>, Failure> {
        let Some(mut lines) = self.chunks.recv().await else {
            return match (&mut self.error_rx).await {
                Ok(error) => Err(Failure::new(format!(
                    "failed to read {}: {error}",
                    self.name
                ))),
                Err(_) => Ok(Vec::new()),
            };
        };
        let mut bytes: usize = lines.iter().map(Bytes::len).sum();
        while lines.len() < MAX_BATCH_LINES
            && bytes < MAX_BATCH_BYTES
            && let Ok(more) = self.chunks.try_recv()
        {
            bytes += more.iter().map(Bytes::len).sum::<usize>();
            lines.extend(more);
        }
        Ok(lines)
    }
}
