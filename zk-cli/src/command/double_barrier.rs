//! `double-barrier`: begin together, and end together.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use zk_recipes::{DistributedDoubleBarrier, DoubleBarrierGuard, ErrorKind};

use crate::failure::{EXIT_LOST, EXIT_NOT_ACQUIRED, EXIT_SIGNAL_BASE, Failure};
use crate::hold::{
    HoldArguments, HoldOutcome, SessionHold, Signals, WaitMode, acquire_interruptibly,
    run_while_held, wait_progress,
};
use crate::output::{Output, view};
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
    pub(super) fn child_command(&self) -> &[OsString] {
        self.hold.child_command()
    }

    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (client, path) = (&self.hold.client(session)?, self.path.as_str());
        let mut signals = Signals::install(self.hold.child_command())?;
        let barrier = DistributedDoubleBarrier::new(client, path, self.members)?;
        let guard =
            acquire_interruptibly(&self.hold, client, path, &mut signals, async |wait_mode| {
                // The recipe would wait for a server for ever.
                client.exists(path).await?;
                Ok(match wait_mode {
                    WaitMode::Forever => Some(barrier.enter().await?),
                    WaitMode::Timeout(timeout) => barrier.enter_timeout(timeout).await?,
                    WaitMode::NoWait => barrier.enter_timeout(Duration::ZERO).await?,
                })
            });
        let guard =
            wait_progress::report_while_entering(&barrier, self.members, output, guard).await?;
        let guard = guard.ok_or_else(|| {
            let hint = self.hold.wait_longer_hint();
            let message = format!("{path}: not all members came in time; group {path} members lists who is there, {hint}");
            Failure::with_status(EXIT_NOT_ACQUIRED, message)
        })?;
        let (event, zxid) = ("entered", None);
        let entered = view::Event { event, path, zxid };
        // If it is another session already, `leave` says so.
        let member = SessionHold::new(client, client.session_id(), Vec::new()).await;
        match run_while_held(
            client.session_timeout(),
            member,
            self.hold.child_command(),
            &mut signals,
            output,
            &entered,
        )
        .await?
        {
            HoldOutcome::Completed(status) => leave(guard, path, status, &mut signals).await,
            lost => lost.into_exit_status(path),
        }
    }
}

/// Waits until the others have ended, too, unless the user has enough.
async fn leave(
    guard: DoubleBarrierGuard,
    path: &str,
    status: u8,
    signals: &mut Signals,
) -> Result<u8, Failure> {
    // Also one that came earlier, and that the command has heeded.
    let interrupted = async {
        match signals.shutdown_signal() {
            Some(signal) => signal,
            None => signals.wait_for_shutdown().await,
        }
    };
    let result = tokio::select! {
        biased;
        signal = interrupted => {
            let status = EXIT_SIGNAL_BASE + u8::try_from(signal as i32).unwrap_or_default();
            let message = format!("{path}: {signal} came before all others had ended; they do not wait for this member");
            return Err(Failure::with_status(status, message));
        }
        result = guard.leave() => result,
    };
    match result {
        Ok(()) => Ok(status),
        Err(error) => Err(match error.kind() {
            ErrorKind::Lost(reason) => {
                let message = format!(
                    "{path}: the others did not wait for this member, because {reason}; run all of them again"
                );
                Failure::with_status(EXIT_LOST, message)
            }
            _ => error.into(),
        }),
    }
}
