//! Commands that hold something: a lock, leases, several locks. All of them follow the rules of this page.
//!
//! ```text
//!            granted              about to be lost           lost
//! Waiting -------------> Held -------------------> SessionExpiry ---------> Lost
//!    |                    |     (TERM to CMD)         |  (KILL to CMD)  |
//!    | not granted        | CMD ends,                 | CMD ends        | CMD ends
//!    |                    | or the user has enough    |                 |
//!    v                    v                           v                 v
//!  exit 75       released, exit as CMD             exit 76           exit 76
//! ```
//!
//! * The hold is announced when it is granted: on standard output, or on standard error if that is CMD's.
//! * With CMD it lasts until CMD ends. CMD has standard input, a process group of its own and its tokens in the environment.
//!   Signals are passed on to the whole group.
//! * Without CMD it lasts until standard input ends, or SIGINT, SIGTERM or SIGHUP comes.
//! * Servers can give to others what is held here as soon as [`safe_for`](zk_client::Client::safe_for) is over, if nothing is
//!   heard of them until then. A sixth of the session timeout before that the group gets SIGTERM, and just before it SIGKILL. Without
//!   CMD the process ends at the first of these moments, so that its caller has the same time.
//! * What was begun to be ended because of a loss counts as lost, also if the connection is back in time: the work is not whole.
//!
//! [`phase`] decides about what is [`held`], without a clock and without processes. [`term`] is what a leader selector holds. [`process_group`] is CMD with its children, [`terminal`] lends them the
//! terminal, and [`watchdog`] ends them if this process is killed. [`wait_progress`] tells people for whom they wait, and [`nested`] refuses to
//! wait for oneself. Here is what connects them.

mod held;
pub(crate) mod nested;
mod phase;
mod process_group;
mod signals;
mod term;
mod terminal;
pub(crate) mod wait_progress;
pub(crate) mod watchdog;

use std::ffi::OsString;
use std::io::{self, Read};
use std::pin::pin;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use nix::sys::signal::Signal;
use tokio::sync::watch;
use zk_client::Client;
use zk_recipes::{Guard, HoldState, LossReason};

use crate::arguments::parse_duration;
use crate::failure::{EXIT_LOST, EXIT_NOT_ACQUIRED, Failure};
use crate::output::{Output, View, view};
use crate::session::Session;
pub(crate) use held::{GuardHold, Held, SessionHold};
use phase::{Phase, StopAction};
use process_group::ProcessGroup;
pub(crate) use signals::Signals;
pub(crate) use term::LeaderTerm;

/// Where a command finds its token.
const TOKEN_ENV_VAR: &str = "ZK_FENCING_TOKEN";
/// Where it finds those of all paths: a line for each, with the token, a space and the path.
const TOKENS_ENV_VAR: &str = "ZK_FENCING_TOKENS";
/// How long servers may take to connect and to answer if others are not waited for, and no time is named.
const DEFAULT_TRY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request may take to say that it found no server in time.
const ERROR_GRACE_PERIOD: Duration = Duration::from_millis(100);
/// What all commands that hold something are told.
#[derive(Debug, Args)]
pub(crate) struct HoldArguments {
    /// Wait no longer than this (500ms, 5s, 2m), for the servers and for others together
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    timeout: Option<Duration>,
    /// Do not wait for others, and for the servers 5 seconds unless --timeout says otherwise
    #[arg(long = "try")]
    at_once: bool,
    /// Hold while this command runs, instead of until standard input ends
    #[arg(last = true, value_name = "CMD")]
    command: Vec<OsString>,
}

impl HoldArguments {
    /// No words if there is none.
    pub(crate) fn child_command(&self) -> &[OsString] {
        &self.command
    }
}

/// Tells the user what becomes of a hold, beside the output of a command if there is one. What follows does not depend on whether he
/// reads it.
pub(crate) async fn report_status(command: &[OsString], output: &mut Output, view: &dyn View) {
    if command.is_empty() && !output.quiet {
        drop(output.print(view));
    } else {
        output.print_status(view).await;
    }
}

/// How long to wait for others.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WaitMode {
    Forever,
    Timeout(Duration),
    NoWait,
}

/// Acquires from anything that has the methods of a lock.
macro_rules! acquire {
    ($lock:expr, $wait_mode:expr) => {
        match $wait_mode {
            $crate::hold::WaitMode::Forever => $lock.acquire().await.map(Some),
            $crate::hold::WaitMode::Timeout(limit) => $lock.acquire_timeout(limit).await,
            $crate::hold::WaitMode::NoWait => $lock.try_acquire().await,
        }
    };
}
pub(crate) use acquire;

impl HoldArguments {
    /// The client to acquire with. Its requests wait for a connection as long as the user does.
    pub(crate) fn client(&self, session: &Session) -> Result<Client, Failure> {
        let client = match self.acquire_timeout() {
            Some(timeout) => session.client_with_timeout(timeout)?,
            None => session.client()?,
        };
        Ok(client.clone())
    }

    /// For something that is not granted because others hold it.
    pub(crate) fn not_acquired_failure(&self, path: &str) -> Failure {
        let cause = if self.at_once {
            "held by somebody else; explain shows by whom"
        } else {
            "not granted in time; explain shows who holds"
        };
        let hint = self.wait_longer_hint();
        Failure::with_status(EXIT_NOT_ACQUIRED, format!("{path}: {cause}, {hint}"))
    }

    /// How to wait for longer than these arguments say.
    pub(crate) fn wait_longer_hint(&self) -> &'static str {
        if self.at_once {
            "without --try this waits"
        } else {
            "a longer --timeout waits longer"
        }
    }

    /// How long it may take to acquire, with everything that belongs to it.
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

/// Acquires with `client`, which is that of the [arguments](HoldArguments::client), holds as the [page](self) says, and releases. Returns
/// the exit status.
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
    let guard = guard.ok_or_else(|| arguments.not_acquired_failure(path))?;
    let token = guard.fencing_token();
    let announcement = view::Acquired { path, token };
    let held = GuardHold::new(guard, paths);
    let outcome = run_while_held(
        client.session_timeout(),
        held,
        command,
        &mut signals,
        output,
        &announcement,
    )
    .await?;
    outcome.into_exit_status(path)
}

/// Acquires with `client`, which is that of the [arguments](HoldArguments::client), for as long as the user wants to wait for others;
/// `None` if that was not long enough.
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
        // Others are the reason only where they are waited for, and servers answer.
        if client.state().is_connected() && !arguments.at_once {
            return Ok(None);
        }
        // A request that fails now says which servers were tried.
        let late_result = tokio::time::timeout(ERROR_GRACE_PERIOD, attempt).await;
        late_result.unwrap_or_else(|_| {
            Err(Failure::unreachable(format!(
                "{path}: no server answers in time"
            )))
        })
    };
    tokio::select! {
        result = acquisition => result,
        signal = signals.wait_for_shutdown() => {
            let message = format!("{path}: not granted before {signal} came; run it again");
            Err(Failure::with_status(EXIT_NOT_ACQUIRED, message))
        }
    }
}

/// How something that was held ended.
#[derive(Debug)]
#[must_use]
pub(crate) enum HoldOutcome {
    /// The work under it is whole, with this exit status, and it was released.
    Completed(u8),
    /// Somebody else can have it.
    Lost {
        /// Why; `None`: no server answered in time.
        reason: Option<LossReason>,
        had_command: bool,
    },
}

impl HoldOutcome {
    /// The exit status of a process that does not go on.
    pub(crate) fn into_exit_status(self, path: &str) -> Result<u8, Failure> {
        let (reason, had_command) = match self {
            Self::Completed(status) => return Ok(status),
            Self::Lost {
                reason,
                had_command,
            } => (reason, had_command),
        };
        let cause = match reason {
            Some(reason) => format!("lost, because {reason}"),
            None => "about to be lost, because no server answers".to_owned(),
        };
        let hint = if had_command {
            "the command was stopped, run it again"
        } else {
            "acquire it again"
        };
        Err(Failure::with_status(
            EXIT_LOST,
            format!("{path}: {cause}; {hint}"),
        ))
    }
}

/// Holds what was acquired, as the [page](self) says, and releases it.
pub(crate) async fn run_while_held(
    session_timeout: Duration,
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
        return supervise(session_timeout, held, Work::Stdin(stdin_eof()?), signals).await;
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
    supervise(
        session_timeout,
        held,
        Work::Command(Box::new(group)),
        signals,
    )
    .await
}

/// What is done while something is held.
enum Work {
    Command(Box<ProcessGroup>),
    /// Waits for the end of standard input.
    Stdin(watch::Receiver<()>),
}

impl Work {
    /// Waits for the end; the exit status.
    ///
    /// # Cancellation
    /// Safe.
    async fn wait(&mut self, phase: Phase) -> Result<u8, Failure> {
        match self {
            Self::Command(group) => group.wait(phase != Phase::Held).await,
            // Whoever waits has nothing to end.
            Self::Stdin(_) if phase != Phase::Held => Ok(0),
            Self::Stdin(eof) => {
                // Nothing is sent: the sender goes when it has seen the end.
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

/// Watches over work under something `held` until it ends, and releases.
async fn supervise(
    session_timeout: Duration,
    mut held: impl Held,
    mut work: Work,
    signals: &mut Signals,
) -> Result<HoldOutcome, Failure> {
    let mut tracker = phase::PhaseTracker::new(session_timeout);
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
            () = async {
                match recheck_in {
                    Some(recheck_in) => tokio::time::sleep(recheck_in).await,
                    None => std::future::pending().await,
                }
            } => {}
        }
    };
    // A command that ended by itself is whole if it was in time.
    let (final_phase, action, _) = tracker.update_from(&held);
    let is_completed = phase == Phase::Held && final_phase != Phase::Lost;
    if let (false, Some(action)) = (is_completed, action) {
        work.stop(action);
    }
    // Gives the terminal back, too.
    let had_command = matches!(work, Work::Command(_));
    drop(work);
    if is_completed {
        held.release().await;
        return Ok(HoldOutcome::Completed(status));
    }
    let reason = match held.state() {
        HoldState::Lost(reason) => Some(reason),
        _ => None,
    };
    Ok(HoldOutcome::Lost {
        reason,
        had_command,
    })
}

impl phase::PhaseTracker {
    fn update_from(&mut self, held: &impl Held) -> (Phase, Option<StopAction>, Option<Duration>) {
        // The clock before the state: if that still speaks of this session, so did the clock.
        let safe_for = held.safe_for();
        self.update(held.state(), safe_for)
    }
}

/// Tells when standard input has ended, by the end of the sender. What comes before that is dropped.
fn stdin_eof() -> Result<watch::Receiver<()>, Failure> {
    // One reader for all holds of this process: a terminal tells the end only once.
    static EOF: OnceLock<watch::Receiver<()>> = OnceLock::new();
    if let Some(eof) = EOF.get() {
        return Ok(eof.clone());
    }
    let (eof_tx, eof) = watch::channel(());
    // A thread of its own, because the runtime would wait for its own at the end of the process.
    let reader = std::thread::Builder::new().spawn(move || {
        let mut input = io::stdin().lock();
        let mut buffer = [0; 4096];
        loop {
            match input.read(&mut buffer) {
                Ok(0) => break,
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // Nothing more can come.
                Err(_) => break,
            }
        }
        drop(eof_tx);
    });
    match reader {
        Ok(_) => Ok(EOF.get_or_init(|| eof).clone()),
        Err(error) => Err(Failure::new(format!(
            "standard input cannot be watched: {error}; end some processes"
        ))),
    }
}
