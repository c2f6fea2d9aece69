//! `LineReader`: standard input or a file, line by line, while the session goes on.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use crate::failure::Failure;

/// Lines are handed over as they come, up to so many together.
const MAX_BATCH_LINES: usize = 256;
/// How many bytes they have then, but for the last one.
const MAX_BATCH_BYTES: usize = 4 << 20;
/// How many parts are read ahead. Each is what a buffer holds, or one line that is longer.
const READ_AHEAD_CHUNKS: usize = 4;
const BUFFER_BYTES: usize = 64 << 10;

/// The name of standard input, as for other commands.
pub(crate) const STDIO_PATH: &str = "-";

/// Lines, without their ends.
pub(crate) struct LineReader {
    chunks: mpsc::Receiver<Vec<Bytes>>,
    /// Why they were not read to the end.
    error_rx: oneshot::Receiver<io::Error>,
    name: String,
}

impl LineReader {
    /// Those of a file, or of standard input if none is named, or `-`.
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
            let mut source = BufReader::with_capacity(BUFFER_BYTES, source);
            let mut chunk = Vec::new();
            loop {
                let mut line = Vec::new();
                if source.read_until(b'\n', &mut line)? == 0 {
                    return Ok(());
                }
                line.pop_if(|last| *last == b'\n');
                chunk.push(line.into());
                // Nobody waits for a line that is there because the next one is not.
                let has_more = chunk.len() < MAX_BATCH_LINES && source.buffer().contains(&b'\n');
                if !has_more && chunk_tx.blocking_send(std::mem::take(&mut chunk)).is_err() {
                    return Ok(());
                }
            }
        };
        // A thread of its own, because the runtime would wait for its own at the end of the process.
        let reader = std::thread::Builder::new().spawn(move || {
            if let Err(error) = read() {
                // Whoever does not ask any more does not need to know.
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
                "{name} cannot be read: {error}; end some processes"
            ))),
        }
    }

    /// Waits for a line, and returns it with those behind it that are there already; nothing at the end.
    ///
    /// # Cancellation
    /// Safe.
    pub(crate) async fn next_batch(&mut self) -> Result<Vec<Bytes>, Failure> {
        let Some(mut lines) = self.chunks.recv().await else {
            return match (&mut self.error_rx).await {
                Ok(error) => Err(Failure::new(format!(
                    "{} cannot be read: {error}",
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
