//! The `job` command, which shows and controls a scheduled job.

use clap::{Args, Subcommand, ValueEnum};
use zk_recipes::error::{ErrorKind, JobError};
use zk_recipes::jobs::{Backlog, JobControl};

use crate::failure::Failure;
use crate::inspect::layout::Layout;
use crate::inspect::status::Status;
use crate::output::{Output, view};
use crate::session::Session;

/// Show, pause, resume or trigger a scheduled job, or skip its backlog
///
/// A change applies to all replicas of the job. It does not stop a run in progress. Prints the
/// resulting status.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk job /jobs/report pause"
)]
pub(crate) struct Job {
    /// Path of the job
    path: String,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the schedule, the next run and the recent runs (the default)
    #[command(after_help = "Example: zk job /jobs/report status")]
    Status,
    /// Keep periods and retries from starting
    #[command(after_help = "Example: zk job /jobs/report pause")]
    Pause {
        /// Accept a path where there is no job yet, so that its first replica starts paused
        #[arg(long)]
        create: bool,
    },
    /// End a pause, and print how many periods are due
    #[command(after_help = "Example: zk job /jobs/report resume --backlog latest")]
    Resume {
        /// Which of the due periods to run; required if there is more than one
        #[arg(long, value_name = "WHICH")]
        backlog: Option<Choice>,
    },
    /// Request one extra run, even during a pause; a waiting retry starts first
    #[command(after_help = "Example: zk job /jobs/report trigger")]
    Trigger,
    /// Give up on all periods that are due, and on a waiting retry or trigger
    #[command(after_help = "Example: zk job /jobs/report skip")]
    Skip,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Choice {
    None,
    Latest,
    All,
}

/// The number of periods at which `JobControl::resume` stops counting.
const MAX_COUNTED_PERIODS: usize = 10_000;

impl Job {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        let (job, action) = (
            JobControl::new(client, path)?,
            self.action.unwrap_or(Action::Status),
        );
        let mut resumed = None;
        match action {
            Action::Status => {}
            Action::Pause { create: true } => job.create_paused().await?,
            Action::Pause { create: false } => pause(&job).await?,
            Action::Resume { backlog } => resumed = resume(&job, backlog).await?,
            Action::Trigger => job.trigger().await?,
            Action::Skip => job.skip_backlog().await?,
        }
        match Status::read(client, path, Layout::Job).await {
            Ok(status) => {
                let status = view::RecipeStatus(path, status);
                match resumed {
                    Some((due, text)) => output.print(&view::Resumed { due, text, status })?,
                    None => output.print(&status)?,
                }
                Ok(())
            }
            Err(failure) if matches!(action, Action::Status) => Err(failure),
            // The change has been made, and a script must not repeat it.
            Err(failure) => Err(Failure::with_status(
                0,
                format!("done, but {}", failure.message()),
            )),
        }
    }
}

async fn pause(job: &JobControl) -> Result<(), Failure> {
    job.pause().await.map_err(|error| match error.kind() {
        ErrorKind::Job(JobError::NotFound) => Failure::new(format!(
            "{}: there is no scheduled job here; check the path, or use --create to pause a job \
             before its first replica starts",
            error.path()
        )),
        _ => error.into(),
    })
}

/// Returns the number of due periods and what happens to them, or `None` if there was no pause.
async fn resume(
    job: &JobControl,
    choice: Option<Choice>,
) -> Result<Option<(usize, String)>, Failure> {
    let (backlog, effect) = match choice {
        None => (Backlog::FailIfSeveral, ""),
        Some(Choice::None) => (Backlog::RunNone, ", running none"),
        Some(Choice::Latest) => (Backlog::RunLatest, ", running the latest"),
        Some(Choice::All) => (Backlog::RunAll, ", running all"),
    };
    let count = |due| match due {
        1 => "1 period".to_owned(),
        MAX_COUNTED_PERIODS.. => format!("at least {due} periods"),
        _ => format!("{due} periods"),
    };
    match job.resume(backlog).await {
        Ok(0) => Ok(Some((0, "resumed with no periods due".to_owned()))),
        Ok(due) => Ok(Some((
            due,
            format!("resumed with {} due{effect}", count(due)),
        ))),
        Err(error) => match error.kind() {
            // Without a choice that would be ignored, the command is safe to repeat.
            ErrorKind::Job(JobError::NotPaused) if choice.is_none() => Ok(None),
            ErrorKind::Job(JobError::Backlog { periods, .. }) => Err(Failure::new(format!(
                "{}: still paused, because {} are due; add --backlog none, latest or all",
                error.path(),
                count(*periods)
            ))),
            _ => Err(error.into()),
        },
    }
}
