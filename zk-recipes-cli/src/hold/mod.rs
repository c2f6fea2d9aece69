//! The common lifecycle of commands that hold a resource, such as a lock, semaphore leases or a
//! multi-lock.
//!
//! A *hold* starts when the resource is acquired and ends when it is released or lost. CMD is the
//! optional child command that runs during that time.
//!
//! ```text
//!           acquired              about to be lost          lost
//! Waiting -------------> Held -------------------> Terminating ---------> Lost
//!    |                    |     (SIGTERM to CMD)      | (SIGKILL to CMD)   |
//!    | not acquired       | CMD exits, or the         | CMD exits          | CMD exits
//!    |                    | user ends the hold        |                    |
//!    v                    v                           v                    v
//!  exit 75    release, exit with CMD's status      exit 76              exit 76
//! ```
//!
//! * `zk` prints a message to stdout when it acquires the resource. With CMD, the message goes to
//!   stderr, so that stdout contains only CMD's output.
//! * With CMD, the hold lasts until CMD exits. CMD inherits stdin, runs in a separate process group
//!   and receives its fencing tokens in the environment. Signals are forwarded to the whole group.
//! * Without CMD, the hold lasts until stdin is closed or `zk` receives SIGINT, SIGTERM or SIGHUP.
//! * If the servers stop responding, another client may acquire the resource once
//!   [`safe_for`](zk_client::Client::safe_for) has elapsed. `zk` sends SIGTERM to the group when
//!   one sixth of the session timeout is left, and SIGKILL just before the deadline. Without CMD,
//!   `zk` exits instead of sending SIGTERM, so its caller has the same amount of time to react.
//! * Once SIGTERM has been sent, the work has been interrupted. The resource then counts as lost
//!   even if the connection recovers in time.
//!
//! The submodules are:
//!
//! * [`held`] defines a common trait for held resources, and [`term`] implements it for a leader
//!   selector.
//! * [`phase`] decides when to stop the work. It does not access clocks or processes.
//! * [`wait_progress`] reports which holder `zk` is waiting for.
//! * [`nested`] detects when a nested `zk` would deadlock with its parent.

mod held;
pub(crate) mod nested;
mod phase;
mod signals;
mod term;
pub(crate) mod wait_progress;

use std::ffi::OsString;
use std::io::{self, Read};
use std::pin::pin;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use tokio::sync::watch;
use zk_client::__private::ClientExt as _;
use zk_client::Client;
use zk_recipes::Guard;
use zk_recipes::guard::{LockState, LossReason};

use crate::failure::{EXIT_LOST, EXIT_NOT_ACQUIRED, Failure, FailureKind, is_read_only};
use crate::output::{Output, View, view};
use crate::session::Session;
use crate::sys::{ProcessGroup, Signal};
use crate::values::parse_duration;
pub(crate) use held::{GuardHold, Held, SessionHold};
use phase::{Phase, StopAction};
pub(crate) use signals::Signals;
pub(crate) use term::LeaderTerm;

/// The environment variable that passes the fencing token to the child command.
const TOKEN_ENV_VAR: &str = "ZK_FENCING_TOKEN";
/// The environment variable that passes all fencing tokens, as one `TOKEN PATH` line per path.
const TOKENS_ENV_VAR: &str = "ZK_FENCING_TOKENS";
/// How long to wait for the servers to accept a connection and respond when `--try` is given
/// without `--timeout`.
const DEFAULT_TRY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to keep waiting after the timeout, so that a pending request can fail with a more
/// specific connection error.
const ERROR_GRACE_PERIOD: Duration = Duration::from_millis(100);
/// Arguments shared by all commands that hold a resource.
#[derive(Debug, Args)]
pub(crate) struct HoldArguments {
    /// Maximum time to wait, such as 5s; includes the time to connect
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    timeout: Option<Duration>,
    /// Fail instead of waiting for other clients
    ///
    /// Still waits up to 5s, or --timeout if given, for the servers to respond.
    #[arg(long = "try")]
    at_once: bool,
    /// Command to run after acquiring [default: wait until stdin closes]
    #[arg(last = true, value_name = "CMD")]
    command: Vec<OsString>,
}

impl HoldArguments {
    /// Returns the child command and its arguments, or an empty slice if there is none.
    pub(crate) fn child_command(&self) -> &[OsString] {
        &self.command
    }
}

/// Prints a status message about the held resource. The message goes to stderr if there is a child
/// command, and to stdout otherwise.
///
/// Write errors are ignored, so the resource stays held even if the output is closed.
pub(crate) async fn report_status(command: &[OsString], output: &mut Output, view: &dyn View) {
    if command.is_empty() && !output.quiet {
        drop(output.print(view));
    } else {
        output.print_status(view).await;
    }
}

/// How long to wait for other clients to release the resource.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WaitMode {
    Forever,
    Timeout(Duration),
    NoWait,
}

/// Acquires a lock or similar recipe by calling the acquire method that matches the given
/// [`WaitMode`].
macro_rules! acquire {
    ($lock:expr, $wait_mode:expr) => {
        $crate::hold::unless_timed_out(match $wait_mode {
            $crate::hold::WaitMode::Forever => $lock.acquire().await,
            $crate::hold::WaitMode::Timeout(limit) => $lock.acquire_timeout(limit).await,
            $crate::hold::WaitMode::NoWait => $lock.try_acquire().await,
        })
    };
}
pub(crate) use acquire;

/// Returns `None` if the wait failed only because another client holds the resource.
pub(crate) fn unless_timed_out<T>(
    result: Result<T, zk_recipes::Error>,
) -> Result<Option<T>, zk_recipes::Error> {
    match result {
        Err(error) if error.is_timed_out() => Ok(None),
        result => result.map(Some),
    }
}

impl HoldArguments {
    /// Returns the client to use for acquiring the resource. If an acquire timeout is set, the
    /// client uses it as its connection timeout.
    pub(crate) fn client(&self, session: &Session) -> Result<Client, Failure> {
        let client = match self.acquire_timeout() {
            Some(timeout) => session.client_with_timeout(timeout)?,
            None => session.client()?,
        };
        Ok(client.clone())
    }

    /// Returns the error to report when another client holds the resource.
    pub(crate) fn not_acquired_failure(&self, client: &Client, path: &str) -> Failure {
        let cause = if is_read_only(client) {
            "the server is read-only because it has no quorum; check the ensemble"
        } else if self.at_once {
            "held by another client; use `explain` to see the holder"
        } else {
            "timed out waiting for another client to release it; use `explain` to see the holder"
        };
        let hint = self.wait_longer_hint();
        Failure::with_status(EXIT_NOT_ACQUIRED, format!("{path}: {cause}, or {hint}"))
            .with_kind(FailureKind::Negative)
    }

    /// Returns a hint that tells the user how to make `zk` wait longer.
    pub(crate) fn wait_longer_hint(&self) -> &'static str {
        if self.at_once {
            "omit --try to wait"
        } else {
            "increase --timeout to wait longer"
        }
    }

    /// Returns the overall timeout for acquiring the resource, including the time to connect.
    fn acquire_timeout(&self) -> Option<Duration> {
        self.timeout
            .or_else(|| self.at_once.then_some(DEFAULT_TRY_TIMEOUT))
    }

    fn wait_mode(&self) -> WaitMode {
        match self.timeout {
            _ if self.at_once => WaitMode::NoWait,
            Some(timeout) => WaitMode::Timeout(timeout),
            None => WaitMode::Forever,
        }
    }
}

/// Acquires a resource, holds it and then releases it. Returns the exit status.
///
/// `client` must come from [`HoldArguments::client`]. See the [module documentation](self) for
/// details.
pub(crate) async fn hold<A>(
    arguments: &HoldArguments,
    client: &Client,
    paths: &[&str],
    output: &mut Output,
    acquire: A,
) -> Result<u8, Failure>
where
    A: AsyncFnOnce(WaitMode) -> Result<Option<Guard>, Failure>,
{
    let command = &arguments.command;
    let mut signals = Signals::install(command)?;
    let path = &paths.join(" ");
    let acquisition = acquire_interruptibly(arguments, client, path, &mut signals, acquire);
    let guard = wait_progress::report_while_acquiring(client, paths, output, acquisition).await?;
    let guard = guard.ok_or_else(|| arguments.not_acquired_failure(client, path))?;
    let token = guard.fencing_token();
    let announcement = view::Acquired { path, token };
    let held = GuardHold::new(guard, paths);
    let outcome =
        run_while_held(client, held, command, &mut signals, output, &announcement).await?;
    outcome.into_exit_status(path)
}

/// Runs `acquire` until it completes, times out or is interrupted by a shutdown signal.
///
/// `client` must come from [`HoldArguments::client`]. Returns `None` if another client still holds
/// the resource when the wait ends.
pub(crate) async fn acquire_interruptibly<T, A>(
    arguments: &HoldArguments,
    client: &Client,
    path: &str,
    signals: &mut Signals,
    acquire: A,
) -> Result<Option<T>, Failure>
where
    A: AsyncFnOnce(WaitMode) -> Result<Option<T>, Failure>,
{
    let acquisition = async {
        let mut attempt = pin!(acquire(arguments.wait_mode()));
        let Some(timeout) = arguments.acquire_timeout() else {
            return attempt.await;
        };
        if let Ok(result) = tokio::time::timeout(timeout, &mut attempt).await {
            return result;
        }
        // If this client is connected and `--try` was not given, the timeout means that another
        // client holds the resource. Otherwise, it means that the servers did not respond.
        if client.state().is_connected() && !arguments.at_once {
            return Ok(None);
        }
        // Let the pending request fail, because its error lists the servers that were tried.
        let late_result = tokio::time::timeout(ERROR_GRACE_PERIOD, attempt).await;
        late_result.unwrap_or_else(|_| Err(Failure::no_server_in_time(client, path)))
    };
    unless_interrupted(path, signals, acquisition).await
}

/// Runs `acquisition` until it completes or is interrupted by a shutdown signal.
pub(crate) async fn unless_interrupted<T>(
    path: &str,
    signals: &mut Signals,
    acquisition: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        result = acquisition => result,
        signal = signals.wait_for_shutdown() => {
            let message = format!("{path}: interrupted by {signal} while waiting to acquire it; \
                rerun the command to try again");
            Err(Failure::with_status(EXIT_NOT_ACQUIRED, message))
        }
    }
}

/// Whether a resource was released normally or lost.
#[derive(Debug)]
#[must_use]
pub(crate) enum HoldOutcome {
    /// The work finished with this exit status, and the resource was released.
    Completed(u8),
    /// The resource is lost or at risk of being lost. Another client may acquire it.
    Lost {
        /// The cause of the loss, or `None` if no server responded in time.
        reason: Option<LossReason>,
        had_command: bool,
    },
}

impl HoldOutcome {
    /// Converts the outcome to an exit status. Returns an error if the resource was lost.
    pub(crate) fn into_exit_status(self, path: &str) -> Result<u8, Failure> {
        let (reason, had_command) = match self {
            Self::Completed(status) => return Ok(status),
            Self::Lost {
                reason,
                had_command,
            } => (reason, had_command),
        };
        let cause = match reason {
            Some(reason) => format!("ownership lost because {reason}"),
            None => "ownership is about to be lost because no server is responding".to_owned(),
        };
        let hint = if had_command {
            "the command was stopped and must be rerun"
        } else {
            "acquire it again"
        };
        Err(Failure::with_status(
            EXIT_LOST,
            format!("{path}: {cause}; {hint}"),
        ))
    }
}

/// Holds an acquired resource until the work finishes, then releases it.
///
/// See the [module documentation](self) for details.
pub(crate) async fn run_while_held(
    client: &Client,
    held: impl Held,
    command: &[OsString],
    signals: &mut Signals,
    output: &mut Output,
    announcement: &dyn View,
) -> Result<HoldOutcome, Failure> {
    if command.is_empty() {
        if !output.quiet {
            output.print(announcement)?;
        }
        return supervise(client, held, Work::Stdin(stdin_eof()?), signals).await;
    }
    output.print_status(announcement).await;
    let tokens = held.tokens();
    let mut env = Vec::new();
    if let Some((_, newest)) = tokens.last() {
        let tokens = tokens.iter().map(|(path, token)| format!("{token} {path}"));
        let tokens = tokens.collect::<Vec<_>>().join("\n");
        env.extend([
            (TOKEN_ENV_VAR, newest.to_string()),
            (TOKENS_ENV_VAR, tokens),
        ]);
    }
    if let Some(session_id) = held.contender_session() {
        env.push((
            nested::SESSIONS_ENV_VAR,
            nested::sessions_env_value(session_id),
        ));
    }
    let group = ProcessGroup::spawn(command, &env)?;
    supervise(client, held, Work::Command(Box::new(group)), signals).await
}

/// The work that runs while the resource is held. The resource is released when the work finishes.
enum Work {
    Command(Box<ProcessGroup>),
    /// Waiting for EOF on stdin.
    Stdin(watch::Receiver<()>),
}

impl Work {
    /// Waits for the work to finish and returns its exit status.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    async fn wait(&mut self, phase: Phase) -> Result<u8, Failure> {
        match self {
            Self::Command(group) => group.wait(phase != Phase::Held).await,
            // There is no command to terminate, so finish immediately.
            Self::Stdin(_) if phase != Phase::Held => Ok(0),
            Self::Stdin(eof) => {
                // No value is ever sent; the sender is dropped at EOF.
                while eof.changed().await.is_ok() {}
                Ok(0)
            }
        }
    }

    fn stop(&self, stop: StopAction) {
        if let Self::Command(group) = self {
            group.signal(match stop {
                StopAction::Terminate => Signal::SIGTERM,
                StopAction::Kill => Signal::SIGKILL,
            });
        }
    }
}

/// Supervises `work` until it finishes, then releases `held`. Stops the work early if the resource
/// is lost or about to be lost.
async fn supervise(
    client: &Client,
    mut held: impl Held,
    mut work: Work,
    signals: &mut Signals,
) -> Result<HoldOutcome, Failure> {
    let mut tracker = phase::PhaseTracker::new(client.session_timeout());
    let mut deadline_jumps = client.deadline_jumps();
    let (status, phase) = loop {
        let (phase, action, recheck_in) = tracker.update_from(&held);
        if let Some(action) = action {
            work.stop(action);
        }
        tokio::select! {
            biased;
            status = work.wait(phase) => break (status?, phase),
            signal = signals.next() => match &work {
                Work::Command(group) => group.signal(signal),
                Work::Stdin(_) => break (0, phase),
            },
            () = held.changed() => {}
            // The timer does not count the time that the machine was suspended.
            Ok(()) = deadline_jumps.changed() => {}
            () = async {
                match recheck_in {
                    Some(recheck_in) => tokio::time::sleep(recheck_in).await,
                    None => std::future::pending().await,
                }
            } => {}
        }
    };
    // Check the state once more. If the resource was lost in the meantime, the work does not count
    // as completed.
    let (final_phase, action, _) = tracker.update_from(&held);
    let is_completed = phase == Phase::Held && final_phase != Phase::Lost;
    if let (false, Some(action)) = (is_completed, action) {
        work.stop(action);
    }
    // Dropping `work` also returns control of the terminal to `zk`.
    let had_command = matches!(work, Work::Command(_));
    drop(work);
    if is_completed {
        held.release().await;
        return Ok(HoldOutcome::Completed(status));
    }
    let reason = match held.state() {
        LockState::Lost(reason) => Some(reason),
        _ => None,
    };
    Ok(HoldOutcome::Lost {
        reason,
        had_command,
    })
}

impl phase::PhaseTracker {
    fn update_from(&mut self, held: &impl Held) -> (Phase, Option<StopAction>, Option<Duration>) {
        // Read `safe_for` before the state. If the state then shows that the resource is still
        // held, `safe_for` cannot have come from a newer session.
        let safe_for = held.safe_for();
        self.update(held.state(), safe_for)
    }
}

/// Returns a receiver whose channel closes when stdin reaches EOF. All input is discarded.
fn stdin_eof() -> Result<watch::Receiver<()>, Failure> {
    // Share one reader across the process, because a terminal reports EOF only once.
    static EOF: OnceLock<watch::Receiver<()>> = OnceLock::new();
    if let Some(eof) = EOF.get() {
        return Ok(eof.clone());
    }
    let (eof_tx, eof) = watch::channel(());
    // Use a dedicated thread, because the runtime waits for its blocking threads on shutdown.
    let reader = std::thread::Builder::new().spawn(move || {
        let mut input = io::stdin().lock();
        let mut buffer = [0; 4096];
        loop {
            match input.read(&mut buffer) {
                Ok(0) => break,
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // Treat any other read error as EOF.
                Err(_) => break,
            }
        }
        drop(eof_tx);
    });
    match reader {
        Ok(_) => Ok(EOF.get_or_init(|| eof).clone()),
        Err(error) => Err(Failure::new(format!(
            "failed to spawn a thread to read standard input: {error}; check the process limit"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use ::tests::recipe_support::{TICK, ok, simulate};
    use tokio::time::sleep;
    use zk_recipes::InterProcessMutex;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn work_stops_before_the_deadline_after_the_machine_resumes() {
        let second = Duration::from_secs(1);
        let (_server, proxy, client) = simulate(TICK, 30 * second).await;
        let guard = ok(InterProcessMutex::new(&client, "/lock").unwrap().acquire()).await;
        let (_stdin, eof) = watch::channel(());
        let mut signals = Signals::none();
        let held = GuardHold::new(guard, &["/lock"]);
        // The guard is already suspended, so the resume changes no state.
        let outage = async {
            proxy.refuse(true);
            proxy.disconnect_all();
            sleep(second).await;
            client.simulate_suspend(20 * second);
        };
        let hold = supervise(&client, held, Work::Stdin(eof), &mut signals);
        let (outcome, ()) = tokio::join!(hold, outage);
        std::assert_matches!(outcome, Ok(HoldOutcome::Lost { reason: None, .. }));
        assert!(client.safe_for() > 4 * second, "{:?}", client.safe_for());
    }
}
