//! Commands that take part in the election of a leader. How long they lead, and what happens at a loss, is in [`hold`](crate::hold).

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use zk_client::Client;
use zk_client::retry::{Retry, RetryForever};
use zk_recipes::{FencingToken, LeaderLatch, LeaderSelector, RecipeKind};

use super::lock::acquire_exclusive;
use crate::failure::Failure;
use crate::hold::wait_progress::report_while_acquiring;
use crate::hold::{
    GuardHold, Held, HoldArguments, HoldOutcome, LeaderTerm, Signals, WaitMode,
    acquire_interruptibly, report_status, run_while_held,
};
use crate::output::{Output, View, view};
use crate::session::Session;

/// How long others can come first after a command that failed.
const REQUEUE_DELAY_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// How long to wait before a request is repeated that was lost with its connection.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Lead while a command runs, or until standard input ends, as one of all who take part
///
/// Who came first leads first. Prints "leader PATH id=ID token=N" then: on standard error if there
/// is a command. The command finds the token in ZK_FENCING_TOKEN. If the leadership is lost, the
/// command and its children are stopped before somebody else can lead, and "lost PATH reason=WHY"
/// is printed.
///
/// Exit status: that of the command; 69 if no server answered, 75 if the leadership was not
/// granted, 76 if it was lost.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk latch /app/leader --id $HOSTNAME -- ./serve\n\n\
                  Java programs that use Curator's LeaderLatch can take part."
)]
pub(crate) struct Latch {
    /// The path of the election, the same for all who take part
    path: String,
    /// By what the others know this one: the name of the host, say
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    id: String,
    #[command(flatten)]
    hold: HoldArguments,
}

impl Latch {
    /// What it holds something for.
    pub(super) fn child_command(&self) -> &[OsString] {
        self.hold.child_command()
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (client, path) = (&self.hold.client(session)?, self.path.as_str());
        let mut signals = Signals::install(self.hold.child_command())?;
        let guard =
            acquire_interruptibly(&self.hold, client, path, &mut signals, async |wait_mode| {
                acquire_exclusive(client, &[path], RecipeKind::LeaderLatch, async || {
                    let latch = LeaderLatch::builder(client, path).id(&self.id).start()?;
                    // The latch ends here. The guard alone keeps the leadership, so that no other term follows a loss.
                    Ok(match wait_mode {
                        WaitMode::Forever => Some(latch.leadership().await?),
                        WaitMode::Timeout(timeout) => latch.leadership_timeout(timeout).await?,
                        WaitMode::NoWait => latch.leadership_timeout(Duration::ZERO).await?,
                    })
                })
                .await
            });
        let guard = report_while_acquiring(client, &[path], output, guard).await?;
        let guard = guard.ok_or_else(|| self.hold.not_acquired_failure(path))?;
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

/// Lead while a command runs, or until standard input ends, and let the next one lead then
///
/// It prints, ends and exits as latch does, and differs in two ways: Java programs that use
/// Curator's LeaderSelector can take part, not those with a LeaderLatch; and with --auto-requeue it
/// takes part again after each term, whether the command ended or the leadership was lost.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk elect /app/cleaner --id $HOSTNAME --auto-requeue -- ./clean.sh"
)]
pub(crate) struct Elect {
    /// The path of the election, the same for all who take part
    path: String,
    /// By what the others know this one: the name of the host, say
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    id: String,
    /// Take part again after each term, until a signal comes, or without a command until standard input ends
    #[arg(long)]
    auto_requeue: bool,
    #[command(flatten)]
    hold: HoldArguments,
}

impl Elect {
    /// What it holds something for.
    pub(super) fn child_command(&self) -> &[OsString] {
        self.hold.child_command()
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (mut client, path) = (self.hold.client(session)?, self.path.as_str());
        let mut signals = Signals::install(self.hold.child_command())?;
        loop {
            let term =
                acquire_interruptibly(&self.hold, &client, path, &mut signals, async |wait_mode| {
                    // Selectors queue as mutexes do.
                    acquire_exclusive(&client, &[path], RecipeKind::Mutex, async || {
                        let selector = LeaderSelector::builder(&client, path).id(&self.id);
                        Ok(LeaderTerm::acquire(selector.build()?, wait_mode).await?)
                    })
                    .await
                });
            let term = match report_while_acquiring(&client, &[path], output, term).await {
                Err(_) if self.auto_requeue && signals.shutdown_signal().is_some() => return Ok(0),
                term => term?.ok_or_else(|| self.hold.not_acquired_failure(path))?,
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
                // Others may fare better.
                tokio::select! {
                    _ = signals.wait_for_shutdown() => return outcome.into_exit_status(path),
                    () = tokio::time::sleep(REQUEUE_DELAY_AFTER_FAILURE) => {}
                }
            }
            // Whoever has led takes part again when there is a connection again, however long that takes.
            client = client.with_retry(Retry::new(RetryForever::new(RETRY_DELAY)));
        }
    }
}

fn leader_view<'a>(path: &'a str, id: &'a str, token: FencingToken) -> view::Leader<'a> {
    let id = id.as_bytes();
    view::Leader { path, id, token }
}

/// Leads for one term, of which others are told with `announcement`.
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
        client.session_timeout(),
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
