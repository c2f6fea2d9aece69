//! The leader election commands `latch` and `elect`.
//!
//! See [`hold`](crate::hold) for how long leadership is held and what happens when it is lost.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use zk_client::Client;
use zk_client::retry::{Retry, RetryForever};
use zk_recipes::guard::FencingToken;
use zk_recipes::inspect::RecipeKind;
use zk_recipes::{LeaderLatch, LeaderSelector};

use super::lock::acquire_exclusive;
use crate::failure::Failure;
use crate::hold::wait_progress::report_while_acquiring;
use crate::hold::{
    GuardHold, Held, HoldArguments, HoldOutcome, LeaderTerm, Signals, WaitMode,
    acquire_interruptibly, report_status, run_while_held, unless_timed_out,
};
use crate::output::{Output, View, view};
use crate::session::Session;

/// How long to wait before rejoining the election after the child command fails. The delay gives
/// other candidates a chance to become leader.
const REQUEUE_DELAY_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// Delay before retrying a request after a connection loss.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Hold leadership until a command exits or stdin closes
///
/// Candidates are elected in order of arrival. Once elected, zk prints "leader PATH id=ID token=N"
/// (to stderr if a command is given) and passes the fencing token to the command in
/// ZK_FENCING_TOKEN. If leadership is lost, zk stops the command and its child processes before
/// another candidate can take over, and prints "lost PATH reason=WHY".
///
/// Exit status: the command's own status, 69 if no server responded, 75 if leadership was not
/// acquired, or 76 if it was lost.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk latch /app/leader --id $HOSTNAME -- ./serve\n\nCompatible with Curator's LeaderLatch."
)]
pub(crate) struct Latch {
    /// Path of the election, shared by all candidates
    path: String,
    /// Candidate ID shown to other clients, such as the hostname
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    id: String,
    #[command(flatten)]
    hold: HoldArguments,
}

impl Latch {
    pub(crate) fn child_command(&self) -> &[OsString] {
        self.hold.child_command()
    }

    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (client, path) = (&self.hold.client(session)?, self.path.as_str());
        let mut signals = Signals::install(self.hold.child_command())?;
        let guard =
            acquire_interruptibly(&self.hold, client, path, &mut signals, async |wait_mode| {
                acquire_exclusive(client, &[path], RecipeKind::LeaderLatch, async || {
                    let latch = LeaderLatch::builder(client, path).id(&self.id).start()?;
                    // The latch is dropped at the end of this closure, and the guard keeps the
                    // leadership. Without the latch, the process does not rejoin the election if
                    // leadership is lost.
                    Ok(unless_timed_out(match wait_mode {
                        WaitMode::Forever => latch.leadership().await,
                        WaitMode::Timeout(timeout) => latch.leadership_timeout(timeout).await,
                        WaitMode::NoWait => latch.leadership_timeout(Duration::ZERO).await,
                    })?)
                })
                .await
            });
        let guard = report_while_acquiring(client, &[path], output, guard).await?;
        let guard = guard.ok_or_else(|| self.hold.not_acquired_failure(client, path))?;
        let announcement = leader_view(path, &self.id, guard.fencing_token());
        let term = GuardHold::new(guard, &[path]);
        let outcome = run_term(
            client,
            term,
            path,
            &announcement,
            &self.hold,
            &mut signals,
            output,
        )
        .await?;
        outcome.into_exit_status(path)
    }
}

/// Hold leadership for one term, or repeatedly with --auto-requeue
///
/// A term lasts until the command exits or, without a command, until stdin closes. The output, the
/// exit status and the behavior when leadership is lost are the same as for latch. There are two
/// differences:
///
/// * elect is compatible with Curator's LeaderSelector instead of LeaderLatch.
/// * With --auto-requeue, elect rejoins the election after each term, whether the command exited or
///   leadership was lost.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk elect /app/cleaner --id $HOSTNAME --auto-requeue -- ./clean.sh"
)]
pub(crate) struct Elect {
    /// Path of the election, shared by all candidates
    path: String,
    /// Candidate ID shown to other clients, such as the hostname
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    id: String,
    /// Rejoin the election after each term
    ///
    /// Runs until interrupted. Without a command, also exits when stdin closes.
    #[arg(long)]
    auto_requeue: bool,
    #[command(flatten)]
    hold: HoldArguments,
}

impl Elect {
    pub(crate) fn child_command(&self) -> &[OsString] {
        self.hold.child_command()
    }

    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (mut client, path) = (self.hold.client(session)?, self.path.as_str());
        let mut signals = Signals::install(self.hold.child_command())?;
        loop {
            let term =
                acquire_interruptibly(&self.hold, &client, path, &mut signals, async |wait_mode| {
                    // A leader selector uses the same queue nodes as a mutex.
                    acquire_exclusive(&client, &[path], RecipeKind::Mutex, async || {
                        let selector = LeaderSelector::builder(&client, path).id(&self.id);
                        Ok(LeaderTerm::acquire(&client, selector.build()?, wait_mode).await?)
                    })
                    .await
                });
            let term = match report_while_acquiring(&client, &[path], output, term).await {
                Err(_) if self.auto_requeue && signals.shutdown_signal().is_some() => return Ok(0),
                term => term?.ok_or_else(|| self.hold.not_acquired_failure(&client, path))?,
            };
            let announcement = leader_view(path, &self.id, term.fencing_token());
            let outcome = run_term(
                &client,
                term,
                path,
                &announcement,
                &self.hold,
                &mut signals,
                output,
            )
            .await?;
            let is_finished = match outcome {
                HoldOutcome::Completed(_) => self.hold.child_command().is_empty(),
                HoldOutcome::Lost { .. } => false,
            };
            if !self.auto_requeue || is_finished || signals.shutdown_signal().is_some() {
                return outcome.into_exit_status(path);
            }
            if let HoldOutcome::Completed(1..) = outcome {
                // The command failed on this host, so give other candidates a head start.
                tokio::select! {
                    _ = signals.wait_for_shutdown() => return outcome.into_exit_status(path),
                    () = tokio::time::sleep(REQUEUE_DELAY_AFTER_FAILURE) => {}
                }
            }
            // After the first term, wait indefinitely for a connection instead of giving up.
            client = client.with_retry(Retry::new(RetryForever::new(RETRY_DELAY)));
        }
    }
}

fn leader_view<'a>(path: &'a str, id: &'a str, token: FencingToken) -> view::Leader<'a> {
    let id = id.as_bytes();
    let token = Some(token);
    view::Leader { path, id, token }
}

/// Prints `announcement` and holds leadership for one term. Prints a `lost` line if leadership is
/// lost.
async fn run_term(
    client: &Client,
    term: impl Held,
    path: &str,
    announcement: &dyn View,
    hold: &HoldArguments,
    signals: &mut Signals,
    output: &mut Output,
) -> Result<HoldOutcome, Failure> {
    let outcome = run_while_held(
        client,
        term,
        hold.child_command(),
        signals,
        output,
        announcement,
    )
    .await?;
    if let HoldOutcome::Lost { reason, .. } = outcome {
        report_status(hold.child_command(), output, &view::Lost { path, reason }).await;
    }
    Ok(outcome)
}
