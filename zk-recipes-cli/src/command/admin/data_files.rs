//! The `dump`, `verify` and `repair` commands, which work on data files without a server.

use std::io::{self, BufWriter, Write};
use std::path::PathBuf;

use clap::Args;
use zk_server_lite::StorageError;
use zk_server_lite::inspect::{self, Damage, DamageKind, DataFiles, FileReport};

use crate::failure::{EXIT_FAILURE, EXIT_TORN_TAIL, Failure};
use crate::output::{Output, view};

/// Print the records of transaction logs and snapshots
///
/// Prints one line per transaction, session, ACL or node. Needs no server and modifies nothing.
/// Node data is printed only with --data, and the hashes in digest ACLs never are.
///
/// Exit status: 1 if a file is corrupt, 3 if a log only ends with an incomplete write.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk dump zk-data/version-2/log.*"
)]
pub(crate) struct Dump {
    /// Files or data directories of one server
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Also print node data, which may contain secrets
    #[arg(long)]
    data: bool,
}

impl Dump {
    pub(crate) fn run(self, output: &Output) -> Result<(), Failure> {
        let files = DataFiles::find(&self.files).map_err(|error| Failure::new(describe(&error)))?;
        let mut stdout = BufWriter::new(io::stdout().lock());
        let reports = files.scan(|file, record| {
            stdout.write_all(&output.render(&view::DataRecord {
                file,
                record,
                show_data: self.data,
            }))
        })?;
        stdout.flush()?;
        conclude(&reports, None)
    }
}

/// Check transaction logs and snapshots for damage
///
/// Checks the checksums of every file, and that the history is complete, as a starting server does.
/// Needs no server and little memory, and modifies nothing. If dataLogDir is separate, pass both
/// directories.
///
/// Exit status: 1 if a file is corrupt, 3 if a log only ends with an incomplete write, which a
/// server displaces at startup.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk verify zk-data")]
pub(crate) struct Verify {
    /// Files or data directories of one server
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Also rebuild the tree and compare its digests, which needs memory for the whole tree
    #[arg(long)]
    digests: bool,
}

impl Verify {
    pub(crate) fn run(self, output: &mut Output) -> Result<(), Failure> {
        let files = DataFiles::find(&self.files).map_err(|error| Failure::new(describe(&error)))?;
        let mut reports = files.scan(|_, _| Ok(()))?;
        let (replay, replay_error) = match files.replay(self.digests) {
            Ok(replay) => (replay, None),
            Err(error) => (None, Some(describe(&error))),
        };
        let (last_zxid, mismatch) = replay
            .map(|replay| (replay.last_zxid, replay.mismatch))
            .unzip();
        if let Some((path, damage)) = mismatch.flatten() {
            let Some(report) = reports.iter_mut().find(|report| report.path == path) else {
                return Err(Failure::new(view::describe_damage(&path, &damage)));
            };
            report.damage.push(damage);
        }
        for report in &reports {
            output.print(&view::VerifiedFile(report))?;
        }
        let error = replay_error.as_deref();
        output.print(&view::Replay { last_zxid, error })?;
        conclude(&reports, replay_error)
    }
}

/// Accept a server's files as they are, after damage or a deliberate change
///
/// Reports which transactions that gives up. With --apply, the next start of the server keeps the
/// intact history, and moves the rest to a displaced-* directory. A standalone server, which also
/// takes over a member's directory, then skips 1,000 epochs and ends all sessions. An ensemble does
/// that only if it needs this member's vote.
///
/// If a server with damaged files is still serving, do not stop it: take a snapshot or a backup.
///
/// Exit status: 1 if there is damage or a known loss, and --apply is not given.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk repair zk-data")]
pub(crate) struct Repair {
    /// The server's dataDir, which contains version-2
    #[arg(value_name = "DIR")]
    data_dir: PathBuf,
    /// The server's dataLogDir, if it has a separate one
    #[arg(long, value_name = "DIR")]
    log_dir: Option<PathBuf>,
    /// Make the next start accept the files
    #[arg(long)]
    apply: bool,
}

impl Repair {
    pub(crate) fn run(self, output: &mut Output) -> Result<(), Failure> {
        let found = inspect::repair(&self.data_dir, self.log_dir.as_deref(), self.apply)
            .map_err(|error| Failure::new(describe(&error)))?;
        output.print(&view::Repair {
            damage: found.damage.as_ref().map(describe),
            found: &found,
            is_applied: self.apply,
        })?;
        if found.is_needed() && !self.apply {
            Err(Failure::new(
                "nothing was changed. Check that a separate dataLogDir is mounted and passed with \
                 --log-dir. To accept this loss, add --apply",
            ))
        } else {
            Ok(())
        }
    }
}

/// Returns a failure that names all damage, if there is any.
fn conclude(reports: &[FileReport], replay_error: Option<String>) -> Result<(), Failure> {
    let all_damage = reports
        .iter()
        .flat_map(|report| report.damage.iter().map(|damage| (&report.path, damage)));
    let is_torn = |(_, damage): (_, &Damage)| damage.kind == DamageKind::TornTail;
    let is_only_torn = all_damage.clone().all(is_torn);
    let status = if is_only_torn && replay_error.is_none() {
        EXIT_TORN_TAIL
    } else {
        EXIT_FAILURE
    };
    let problems = all_damage.map(|(path, damage)| view::describe_damage(path, damage));
    // After corruption, the replay error would only repeat it.
    let problems: Vec<_> = problems
        .chain(replay_error.filter(|_| is_only_torn))
        .collect();
    if problems.is_empty() {
        Ok(())
    } else {
        Err(Failure::with_status(status, problems.join("; ")))
    }
}

/// Formats an error on one line that is safe to print.
fn describe(error: &StorageError) -> String {
    view::escape_line(error.to_string().as_bytes())
}
