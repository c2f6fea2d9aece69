//! The `double-barrier` command, which makes a group of processes start and finish together.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use tokio::time::Instant;
use zk_client::{Client, Outcome};
use zk_recipes::DistributedDoubleBarrier;
use zk_recipes::barriers::DoubleBarrierGuard;
use zk_recipes::error::ErrorKind;

use crate::failure::{EXIT_LOST, EXIT_NOT_ACQUIRED, EXIT_SIGNAL_BASE, Failure};
use crate::hold::{
    HoldArguments, HoldOutcome, SessionHold, Signals, WaitMode, acquire_interruptibly,
    run_while_held, unless_interrupted, unless_timed_out, wait_progress,
};
use crate::output::{Output, view};
use crate::session::Session;

/// Synchronize the start and end of a command across processes
///
/// Waits for all members to arrive at the barrier, then prints "entered PATH" (to stderr if a
/// command is given). After the command exits, waits for all other members to finish. Without a
/// command, this member finishes when stdin closes. If the session is lost, the command is stopped
/// and the other members no longer wait for this one.
///
/// Exit status: the command's own status, 75 if not all members arrived in time, or 76 if the
/// others may have continued without this member. After 76, rerun all members on a new path.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk double-barrier /jobs/7 --members 3 --timeout 2m -- ./load-test.sh\n\nCompatible with Curator's DistributedDoubleBarrier."
)]
pub(crate) struct DoubleBarrier {
    /// Path of the barrier, shared by all members
    path: String,
    /// Number of members; must be the same for every member
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    members: u32,
    #[command(flatten)]
    hold: HoldArguments,
}

impl DoubleBarrier {
    pub(crate) fn child_command(&self) -> &[OsString] {
        self.hold.child_command()
    }

    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let (client, path) = (&self.hold.client(session)?, self.path.as_str());
        let mut signals = Signals::install(self.hold.child_command())?;
        let barrier = DistributedDoubleBarrier::new(client, path, self.members)?;
        let guard = self.enter(client, &barrier, &mut signals);
        let guard =
            wait_progress::report_while_entering(&barrier, self.members, output, guard).await?;
        let guard = guard.ok_or_else(|| {
            let hint = self.hold.wait_longer_hint();
            let message = format!(
                "{path}: not all members arrived in time; use `explain {path}` to list those \
                 present; {hint}"
            );
            Failure::with_status(EXIT_NOT_ACQUIRED, message)
        })?;
        let (event, zxid) = ("entered", None);
        let entered = view::Event { event, path, zxid };
        // If the session that entered the barrier has already expired, `leave` reports the loss.
        let member = SessionHold::new(client, client.session_id(), Vec::new()).await;
        match run_while_held(
            client,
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

    /// Enters the barrier. Returns `None` if the other members do not arrive in time.
    async fn enter(
        &self,
        client: &Client,
        barrier: &DistributedDoubleBarrier,
        signals: &mut Signals,
    ) -> Result<Option<DoubleBarrierGuard>, Failure> {
        let path = self.path.as_str();
        let started = Instant::now();
        // Fail if no server is reachable, because the recipe would retry forever.
        let connect = async |wait_mode| {
            client.exists(path).await?;
            Ok(Some(wait_mode))
        };
        let connected = acquire_interruptibly(&self.hold, client, path, signals, connect);
        let Some(wait_mode) = connected.await? else {
            return Ok(None);
        };
        // Let the recipe time out by itself. Canceling it would hide whether it was counted.
        let entering = async {
            let entered = match wait_mode {
                WaitMode::Forever => barrier.enter().await,
                WaitMode::Timeout(timeout) => {
                    barrier
                        .enter_timeout(timeout.saturating_sub(started.elapsed()))
                        .await
                }
                WaitMode::NoWait => barrier.enter_timeout(Duration::ZERO).await,
            };
            unless_timed_out(entered).map_err(|error| enter_failure(path, error))
        };
        unless_interrupted(path, signals, entering).await
    }
}

/// Converts an error from `enter`. A member that may have been counted must not simply try again.
fn enter_failure(path: &str, error: zk_recipes::Error) -> Failure {
    if error.outcome() == Outcome::NotDone {
        return error.into();
    }
    let reason = match error.kind() {
        ErrorKind::Lost(reason) => reason.to_string(),
        _ if error.is_unreachable() => "no server responded in time".to_owned(),
        // This message has the advice already.
        _ => return Failure::with_status(EXIT_LOST, error.to_string()),
    };
    let message = format!(
        "{path}: did not enter because {reason}; the other members may have continued without \
         this one; rerun all members on a new path"
    );
    Failure::with_status(EXIT_LOST, message)
}

/// Waits for all other members to finish, unless a shutdown signal interrupts the wait.
async fn leave(
    guard: DoubleBarrierGuard,
    path: &str,
    status: u8,
    signals: &mut Signals,
) -> Result<u8, Failure> {
    // Also treat an earlier shutdown signal as an interruption, such as one that terminated the
    // child command.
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
            let message = format!("{path}: interrupted by {signal} before all members finished; \
                the others will not wait for this member");
            return Err(Failure::with_status(status, message));
        }
        result = guard.leave() => result,
    };
    match result {
        Ok(()) => Ok(status),
        Err(error) => Err(match error.kind() {
            ErrorKind::Lost(reason) => {
                let message = format!(
                    "{path}: the other members did not wait for this member because {reason}; \
                     rerun all members on a new path"
                );
                Failure::with_status(EXIT_LOST, message)
            }
            _ => error.into(),
        }),
    }
}
