//! The `import` command, which creates nodes from the output of `export`.

use std::io::{Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use clap::Args;
use zk_client::__private::ClientExt as _;

use super::record::{Record, START_KEY};
use super::writer::{WriteOptions, Writer};
use crate::failure::Failure;
use crate::input::{LineReader, STDIO_PATH};
use crate::output::Output;
use crate::output::progress::Progress;
use crate::session::Session;
use crate::sys;

/// Import a subtree from the output of export
///
/// Existing nodes with the same data and ACL are left unchanged. If an existing node differs, the
/// import fails unless --overwrite is given. Writes are pipelined, so nodes after the one that
/// failed may already have been written. The error reports how many nodes were written, and it is
/// safe to rerun the import.
///
/// Ephemeral nodes are skipped because they belonged to a session. Existing nodes that are not in
/// the file are kept. Each sequence counter is advanced to its exported value. An ACL that would
/// deny the rest of the import is set last.
///
/// Empty input and an export without its last record are errors. A file is checked before anything
/// is written, and a pipe at its end.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk export /app | zk -s other:2181 import /app"
)]
pub(crate) struct Import {
    /// Destination path for the root of the exported subtree
    path: String,
    /// Input file; - for standard input
    #[arg(default_value = STDIO_PATH)]
    file: PathBuf,
    #[command(flatten)]
    options: WriteOptions,
}

impl Import {
    pub(crate) fn reads_stdin(&self) -> bool {
        self.file == Path::new(STDIO_PATH)
    }

    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let client = session.client()?;
        let mut writer = Writer::new(session, &self.path, self.options)?;
        let imported = async {
            self.check_file().await?;
            // An import to `/` would create the chroot before the usual check has finished.
            client.check_chroot().await?;
            let mut reader = ExportReader::open(&self.file)?;
            let progress = Progress::new(None, output.quiet, false);
            while let Some(records) = reader.next_batch().await? {
                let count = records.len();
                writer.write(records).await?;
                progress.add(count);
            }
            Ok(())
        };
        let result = imported.await;
        writer.finish(result, output, |failure| failure).await
    }

    /// Reads the whole input once without writing, unless it is a pipe, which cannot be read twice.
    async fn check_file(&self) -> Result<(), Failure> {
        let check = async || {
            let mut reader = ExportReader::open(&self.file)?;
            while reader.next_batch().await?.is_some() {}
            Ok(())
        };
        if !self.reads_stdin() {
            return if self.file.is_file() {
                check().await
            } else {
                Ok(())
            };
        }
        let read_failure = |error| Failure::new(format!("failed to read standard input: {error}"));
        let mut stdin = sys::stdin_file().map_err(read_failure)?;
        if stdin.metadata().is_ok_and(|metadata| metadata.is_file()) {
            let start = stdin.stream_position().map_err(read_failure)?;
            check().await?;
            stdin.seek(SeekFrom::Start(start)).map_err(read_failure)?;
        }
        Ok(())
    }
}

/// A reader that parses an export, and fails unless it is complete.
struct ExportReader {
    lines: LineReader,
    lines_read: usize,
    has_records: bool,
    /// The line of a record that is marked as the start of an export, until its end is read.
    start_line: Option<usize>,
}

impl ExportReader {
    fn open(file: &Path) -> Result<Self, Failure> {
        Ok(Self {
            lines: LineReader::open(Some(file.to_owned()))?,
            lines_read: 0,
            has_records: false,
            start_line: None,
        })
    }

    /// Returns the records that are ready, or `None` at the end of a complete export.
    async fn next_batch(&mut self) -> Result<Option<Vec<Record>>, Failure> {
        let lines = self.lines.next_batch().await?;
        if lines.is_empty() {
            if !self.has_records {
                let message = "the input is empty; check that the export succeeded";
                return Err(Failure::new(message));
            }
            return self.check_ended().map(|()| None);
        }
        let mut records = Vec::new();
        for line in lines {
            self.lines_read += 1;
            if line.trim_ascii().is_empty() {
                continue;
            }
            let number = self.lines_read;
            let record = Record::parse(&line).map_err(|reason| {
                Failure::new(format!(
                    "line {number} is not a valid export record: {reason}"
                ))
            })?;
            if record.is_first {
                self.check_ended()?;
                self.start_line = Some(number);
            }
            if record.is_last {
                self.start_line = None;
            }
            self.has_records = true;
            records.push(record);
        }
        Ok(Some(records))
    }

    fn check_ended(&self) -> Result<(), Failure> {
        let Some(line) = self.start_line else {
            return Ok(());
        };
        Err(Failure::new(format!(
            "the export is incomplete, because its last record is missing; export it again, or if \
             you edited it on purpose, set \"{START_KEY}\" to false in line {line}"
        )))
    }
}
