//! The `dump` and `verify` commands, which read transaction logs and snapshots without a server.

use std::error::Error;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;

use clap::Args;
use zk_server_lite::StorageError;
use zk_server_lite::inspect::{Damage, DamageKind, DataFiles, FileReport};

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
/// Checks checksums and zxid gaps in every file. Then loads the newest snapshot into memory,
/// replays the log and compares digests, as a starting server does. Needs no server and modifies
/// nothing. If dataLogDir is separate, pass both directories.
///
/// Exit status: 1 if a file is corrupt, 3 if a log only ends with an incomplete write, which a
/// server discards at startup.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk verify zk-data")]
pub(crate) struct Verify {
    /// Files or data directories of one server
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Skip the digest check, which needs memory for the whole tree
    #[arg(long)]
    no_replay: bool,
}

impl Verify {
    pub(crate) fn run(self, output: &mut Output) -> Result<(), Failure> {
        let files = DataFiles::find(&self.files).map_err(|error| Failure::new(describe(&error)))?;
        let mut reports = files.scan(|_, _| Ok(()))?;
        let replay = match self.no_replay {
            true => Ok(None),
            false => files.replay(),
        };
        let (replay, replay_error) = match replay {
            Ok(replay) => (replay, None),
            Err(error) => (None, Some(describe(&error))),
        };
        let last_zxid = replay.as_ref().map(|replay| replay.last_zxid);
        if let Some((path, damage)) = replay.and_then(|replay| replay.mismatch) {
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

/// Returns a failure that names all damage, if there is any.
fn conclude(reports: &[FileReport], replay_error: Option<String>) -> Result<(), Failure> {
    let all_damage = reports
        .iter()
        .flat_map(|report| report.damage.iter().map(|damage| (&report.path, damage)));
    let is_torn = |(_, damage): (_, &Damage)| damage.kind == DamageKind::TornTail;
    let is_only_torn = all_damage.clone().all(is_torn);
    let status = match is_only_torn && replay_error.is_none() {
        true => EXIT_TORN_TAIL,
        false => EXIT_FAILURE,
    };
    let problems = all_damage.map(|(path, damage)| view::describe_damage(path, damage));
    // After corruption, the replay error would only repeat it.
    let problems: Vec<_> = problems
        .chain(replay_error.filter(|_| is_only_torn))
        .collect();
    match problems.is_empty() {
        true => Ok(()),
        false => Err(Failure::with_status(status, problems.join("; "))),
    }
}

/// Formats an error and its sources on one line that is safe to print.
fn describe(error: &StorageError) -> String {
    let chain = std::iter::successors(Some::<&dyn Error>(error), |error| (*error).source());
    let chain: Vec<_> = chain.map(ToString::to_string).collect();
    view::escape_line(chain.join(": ").as_bytes())
}
