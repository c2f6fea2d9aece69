//! `double-barrier`: begin together, and end together.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use zk_recipes::{DistributedDoubleBarrier, ErrorKind, Inside};

use crate::failure::{BY_SIGNAL, Failure, LOST, NOT_GRANTED};
use crate::hold::{End, HoldArguments, InSession, Patience, Signals, granted, keep, waiting};
use crate::output::{Output, answer};
use crate::session::Session;

/// Run a command when all members are there, and end when all have done their work
///
/// Prints "entered PATH" when all are there: on standard error if there is a command. When the
/// command has ended, or standard input if there is none, this waits until all others have ended,
/// too. If the others do not wait for this member any more, because its session was lost, the
/// command is stopped.
///
/// Exit status: that of the command; 75 if not all came in time, 76 if the others did not wait.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk double-barrier /jobs/7 --members 3 --timeout 2m -- ./load-test.sh\n\n\
                  Java programs can take part with Curator's DistributedDoubleBarrier."
)]
pub(crate) struct DoubleBarrier {
    /// The path of the barrier, the same for all members
    path: String,
    /// How many members there are; all must name the same number
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    members: u32,
    #[command(flatten)]
    hold: HoldArguments,
}

impl DoubleBarrier {
    /// What it holds something for.
    pub(super) fn command(&self) -> &[OsString] {
        self.hold.command()
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (client, path) = (&self.hold.client(session)?, self.path.as_str());
        let mut signals = Signals::handle(self.hold.command())?;
        let barrier = DistributedDoubleBarrier::new(client, path, self.members)?;
        let inside = granted(&self.hold, client, path, &mut signals, async |patience| {
            // The recipe would wait for a server for ever.
            client.exists(path).await?;
            Ok(match patience {
                Patience::Endless => Some(barrier.enter().await?),
                Patience::Limited(limit) => barrier.enter_timeout(limit).await?,
                Patience::None => barrier.enter_timeout(Duration::ZERO).await?,
            })
        });
        let inside = waiting::told_of_members(&barrier, self.members, output, inside).await?;
        let inside = inside.ok_or_else(|| {
            let remedy = self.hold.remedy_for_waiting();
            let text = format!("{path}: not all members came in time; group {path} members lists who is there, {remedy}");
            Failure::with_status(NOT_GRANTED, text)
        })?;
        let (event, zxid) = ("entered", None);
        let entered = answer::Event { event, path, zxid };
        // If it is another session already, `leave` says so.
        let member = InSession::new(client, client.session_id(), Vec::new()).await;
        match keep(
            client.session_timeout(),
            member,
            self.hold.command(),
            &mut signals,
            output,
            &entered,
        )
        .await?
        {
            End::Whole(status) => leave(inside, path, status, &mut signals).await,
            lost => lost.status(path),
        }
    }
}

/// Waits until the others have ended, too, unless the user has enough.
async fn leave(
    inside: Inside,
    path: &str,
    status: u8,
    signals: &mut Signals,
) -> Result<u8, Failure> {
    // Also one that came earlier, and that the command has heeded.
    let has_enough = async {
        match signals.asked_to_end() {
            Some(signal) => signal,
            None => signals.end().await,
        }
    };
    let left = tokio::select! {
        biased;
        signal = has_enough => {
            let status = BY_SIGNAL + u8::try_from(signal as i32).unwrap_or_default();
            let text = format!("{path}: {signal} came before all others had ended; they do not wait for this member");
            return Err(Failure::with_status(status, text));
        }
        left = inside.leave() => left,
    };
    match left {
        Ok(()) => Ok(status),
        Err(error) => Err(match error.kind() {
            ErrorKind::Lost(loss) => {
                let text = format!(
                    "{path}: the others did not wait for this member, because {loss}; run all of them again"
                );
                Failure::with_status(LOST, text)
            }
            _ => error.into(),
        }),
    }
}
