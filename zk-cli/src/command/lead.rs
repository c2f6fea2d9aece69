//! Commands that take part in the election of a leader. How long they lead, and what happens at a loss, is in [`hold`](crate::hold).

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use zk_client::Client;
use zk_client::retry::{Retry, RetryForever};
use zk_recipes::{FencingToken, LeaderLatch, LeaderSelector, QueueKind};

use super::holding::alone;
use crate::failure::Failure;
use crate::hold::waiting::told;
use crate::hold::{
    End, Guarded, Held, HoldArguments, Patience, Signals, Term, granted, keep, tell,
};
use crate::output::{Answer, Output, answer};
use crate::session::Session;

/// How long others can come first after a command that failed.
const AFTER_FAILURE: Duration = Duration::from_secs(1);
/// How long to wait before a request is repeated that was lost with its connection.
const PAUSE: Duration = Duration::from_millis(20);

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
    pub(super) fn command(&self) -> &[OsString] {
        self.hold.command()
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (client, path) = (&self.hold.client(session)?, self.path.as_str());
        let mut signals = Signals::handle(self.hold.command())?;
        let guard = granted(&self.hold, client, path, &mut signals, async |patience| {
            alone(client, &[path], QueueKind::LeaderLatch, async || {
                let latch = LeaderLatch::builder(client, path).id(&self.id).start()?;
                // The latch ends here. The guard alone keeps the leadership, so that no other term follows a loss.
                Ok(match patience {
                    Patience::Endless => Some(latch.leadership().await?),
                    Patience::Limited(limit) => latch.leadership_timeout(limit).await?,
                    Patience::None => latch.leadership_timeout(Duration::ZERO).await?,
                })
            })
            .await
        });
        let guard = told(client, &[path], output, guard).await?;
        let guard = guard.ok_or_else(|| self.hold.others_hold(path))?;
        let leads = leads(path, &self.id, guard.fencing_token());
        let term = Guarded::of(guard, &[path]);
        let end = lead(client, term, path, &leads, &self.hold, &mut signals, output).await?;
        end.status(path)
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
    pub(super) fn command(&self) -> &[OsString] {
        self.hold.command()
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (mut client, path) = (self.hold.client(session)?, self.path.as_str());
        let mut signals = Signals::handle(self.hold.command())?;
        loop {
            let term = granted(&self.hold, &client, path, &mut signals, async |patience| {
                // Selectors queue as mutexes do.
                alone(&client, &[path], QueueKind::Mutex, async || {
                    let selector = LeaderSelector::builder(&client, path).id(&self.id);
                    Ok(Term::of(selector.build()?, patience).await?)
                })
                .await
            });
            let term = match told(&client, &[path], output, term).await {
                Err(_) if self.auto_requeue && signals.asked_to_end().is_some() => return Ok(0),
                term => term?.ok_or_else(|| self.hold.others_hold(path))?,
            };
            let leads = leads(path, &self.id, term.fencing_token());
            let end = lead(
                &client,
                term,
                path,
                &leads,
                &self.hold,
                &mut signals,
                output,
            )
            .await?;
            let has_ended = match end {
                End::Whole(_) => self.hold.command().is_empty(),
                End::Lost { .. } => false,
            };
            if !self.auto_requeue || has_ended || signals.asked_to_end().is_some() {
                return end.status(path);
            }
            if let End::Whole(1..) = end {
                // Others may fare better.
                tokio::select! {
                    _ = signals.end() => return end.status(path),
                    () = tokio::time::sleep(AFTER_FAILURE) => {}
                }
            }
            // Whoever has led takes part again when there is a connection again, however long that takes.
            client = client.with_retry(Retry::new(RetryForever::new(PAUSE)));
        }
    }
}

fn leads<'a>(path: &'a str, id: &'a str, token: FencingToken) -> answer::Leader<'a> {
    let id = id.as_bytes();
    answer::Leader { path, id, token }
}

/// Leads for one term, of which others are told with `leads`.
async fn lead(
    client: &Client,
    term: impl Held,
    path: &str,
    leads: &dyn Answer,
    hold: &HoldArguments,
    signals: &mut Signals,
    output: &mut Output,
) -> Result<End, Failure> {
    let end = keep(
        client.session_timeout(),
        term,
        hold.command(),
        signals,
        output,
        leads,
    )
    .await?;
    if let End::Lost { loss, .. } = end {
        tell(hold.command(), output, &answer::Lost { path, loss }).await;
    }
    Ok(end)
}
