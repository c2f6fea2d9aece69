//! The `export` command, which writes a subtree as JSON lines.

use std::fs::{File, Metadata};
use std::io::{self, IsTerminal as _, Write};
use std::iter;
use std::path::{Path, PathBuf};

use clap::Args;
use tempfile::NamedTempFile;

use super::{Record, count_nodes, read_records};
use crate::command::nodes::walk::Walk;
use crate::failure::{EXIT_SIGNAL_BASE, Failure};
use crate::hold::Signals;
use crate::input::STDIO_PATH;
use crate::output::progress::Progress;
use crate::output::{Output, escape};
use crate::session::Session;

/// The number of links in a row that Linux follows.
const MAX_SYMLINKS: usize = 40;

/// Export a subtree as JSON lines
///
/// Each line holds a node's path relative to PATH, its data, its ACL and whether it is ephemeral.
/// The first and the last line are marked, so that import notices if the end is missing.
/// Changes made during the export may or may not be included. /zookeeper is skipped.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk export /app app.jsonl")]
pub(crate) struct Export {
    /// Root of the subtree to export
    path: String,
    /// Output file, or - for standard output
    ///
    /// The file is created or replaced only after the export is complete.
    #[arg(default_value = STDIO_PATH)]
    file: PathBuf,
}

impl Export {
    /// Returns whether the export goes to a file rather than stdout.
    pub(crate) fn writes_file(&self) -> bool {
        self.file != Path::new(STDIO_PATH)
    }

    pub(crate) async fn run(self, session: &Session, output: &Output) -> Result<(), Failure> {
        if !self.writes_file() {
            return self.write(session, output).await;
        }
        // Handle signals so that an interrupted export still deletes its temporary file.
        let mut signals = Signals::install(&[])?;
        tokio::select! {
            biased;
            signal = signals.wait_for_shutdown() => {
                let message = format!("export interrupted by {signal}; {} was not modified", self.file.display());
                Err(Failure::with_status(EXIT_SIGNAL_BASE + signal as u8, message))
            }
            result = self.write(session, output) => result,
        }
    }

    async fn write(&self, session: &Session, output: &Output) -> Result<(), Failure> {
        let (client, root) = (session.client()?, self.path.as_str());
        let mut destination = Destination::open(&self.file)?;
        let writes_stdout = matches!(destination, Destination::Stdout);
        let progress = Progress::new(count_nodes(client, root).await, output.quiet, writes_stdout);
        let mut walk = Walk::new(client, root).skip_system_nodes(session.chroot()?.as_deref());
        // Only the end of the walk shows which record is the last, so the latest is held back.
        let mut latest = None;
        loop {
            let nodes = walk.next_batch().await?;
            if nodes.is_empty() {
                break;
            }
            let mut lines = String::new();
            for mut record in read_records(client, root, &nodes)
                .await?
                .into_iter()
                .flatten()
            {
                record.is_first = latest.is_none();
                lines.extend(latest.replace(record).as_ref().map(Record::to_line));
            }
            destination = destination.write(lines).await?;
            progress.add(nodes.len());
        }
        let mut last = latest.ok_or_else(|| Failure::no_node(root))?;
        last.is_last = true;
        let destination = destination.write(last.to_line()).await?;
        destination.finish()
    }
}

enum Destination {
    Stdout,
    /// A device, pipe or inherited file descriptor. It is written directly, because it cannot be
    /// replaced by renaming a temporary file.
    Stream(File),
    /// A temporary file that is renamed to `path` when the export is complete, so a partial export
    /// never replaces an existing file. The temporary file is deleted on drop.
    File {
        temp: NamedTempFile,
        path: PathBuf,
    },
}

impl Destination {
    fn open(file: &Path) -> Result<Self, Failure> {
        if file == Path::new(STDIO_PATH) {
            return Ok(Self::Stdout);
        }
        let existing = std::fs::metadata(file).ok();
        let is_file = existing.as_ref().is_none_or(Metadata::is_file);
        if !is_file || names_descriptor(file) {
            let stream = File::options().append(true).open(file);
            return Ok(Self::Stream(
                stream.map_err(|error| write_failure(file, &error))?,
            ));
        }
        // Resolve symlinks, so that the link is kept and its target is replaced.
        let path = file.canonicalize().unwrap_or_else(|_| file.to_owned());
        let dir = path.parent().filter(|dir| *dir != Path::new(""));
        // The random name cannot collide with a user's file or another export. The export contains
        // node data and password hashes, so keep the temporary file's mode 0600 even when replacing
        // a file that others can read.
        let temp = tempfile::Builder::new()
            .prefix("zk-export-")
            .tempfile_in(dir.unwrap_or_else(|| Path::new(".")))
            .map_err(|error| write_failure(&path, &error))?;
        Ok(Self::File { temp, path })
    }

    /// Writes on a blocking thread, so a slow reader cannot stall the session.
    async fn write(mut self, lines: String) -> Result<Self, Failure> {
        let is_terminal = match &self {
            Self::Stdout => io::stdout().is_terminal(),
            Self::Stream(file) => file.is_terminal(),
            Self::File { .. } => false,
        };
        let lines = if is_terminal {
            escape::json(&lines)
        } else {
            lines
        };
        let written = tokio::task::spawn_blocking(move || {
            let written = match &mut self {
                Self::Stdout => {
                    let mut out = io::stdout().lock();
                    out.write_all(lines.as_bytes()).and_then(|()| out.flush())
                }
                Self::Stream(file) => file.write_all(lines.as_bytes()),
                Self::File { temp, .. } => temp.write_all(lines.as_bytes()),
            };
            written.map(|()| self)
        });
        Ok(written.await.map_err(io::Error::from)??)
    }

    fn finish(self) -> Result<(), Failure> {
        let Self::File { temp, path } = self else {
            return Ok(());
        };
        let synced = temp.as_file().sync_all();
        let persisted = synced.and_then(|()| Ok(temp.persist(&path)?));
        persisted.map_err(|error| write_failure(&path, &error))?;
        Ok(())
    }
}

/// Returns whether `file` is `/dev/fd/N` or `/proc/PID/fd/N`, or links to one, like `/dev/stdout`.
fn names_descriptor(file: &Path) -> bool {
    let follow = |link: &PathBuf| Some(link.parent()?.join(link.read_link().ok()?));
    let links = iter::successors(std::path::absolute(file).ok(), follow);
    let mut dirs = (links.take(MAX_SYMLINKS)).filter_map(|link| link.parent()?.canonicalize().ok());
    dirs.any(|dir| dir == Path::new("/dev/fd") || dir.starts_with("/proc") && dir.ends_with("fd"))
}

fn write_failure(file: &Path, error: &io::Error) -> Failure {
    let file = file.display();
    Failure::new(format!(
        "failed to write {file}: {error}; choose another output file"
    ))
}
