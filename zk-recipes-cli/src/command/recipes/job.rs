//! The `job` command, which shows and controls a scheduled job.

use clap::{Args, Subcommand};
use zk_recipes::jobs::JobControl;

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
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the schedule, the next run and the recent runs
    #[command(after_help = "Example: zk job /jobs/report status")]
    Status,
    /// Keep periods and retries from starting
    #[command(after_help = "Example: zk job /jobs/report pause")]
    Pause,
    /// End a pause; the job catches up, unless you skip first
    #[command(after_help = "Example: zk job /jobs/report resume")]
    Resume,
    /// Request one extra run, or an immediate retry, even during a pause
    #[command(after_help = "Example: zk job /jobs/report trigger")]
    Trigger,
    /// Give up on all periods that are due, and on a waiting retry or trigger
    #[command(after_help = "Example: zk job /jobs/report skip")]
    Skip,
}

impl Job {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        let job = JobControl::new(client, path)?;
        match self.action {
            Action::Status => {}
            Action::Pause => job.pause().await?,
            Action::Resume => job.resume().await?,
            Action::Trigger => job.trigger().await?,
            Action::Skip => job.skip_backlog().await?,
        }
        match Status::read(client, path, Layout::Job).await {
            Ok(status) => Ok(output.print(&view::RecipeStatus(path, status))?),
            Err(failure) if matches!(self.action, Action::Status) => Err(failure),
            // The change has been made, and a script must not repeat it.
            Err(failure) => Err(Failure::with_status(
                0,
                format!("done, but {}", failure.message()),
            )),
        }
    }
}
