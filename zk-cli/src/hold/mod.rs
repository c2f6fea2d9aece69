//! Commands that hold something: a lock, leases, several locks. All of them follow the rules of this page.
//!
//! ```text
//!            granted              about to be lost           lost
//! Waiting -------------> Held -------------------> Ending ---------> Lost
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
//! [`phase`] decides about what is [`held`], without a clock and without processes. [`term`] is what a leader selector holds. [`group`] is CMD with its children, [`terminal`] lends them the
//! terminal, and [`watchdog`] ends them if this process is killed. [`waiting`] tells people for whom they wait, and [`nested`] refuses to
//! wait for oneself. Here is what connects them.

mod group;
mod held;
pub(crate) mod nested;
mod phase;
mod signals;
mod term;
mod terminal;
pub(crate) mod waiting;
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
use zk_recipes::{Guard, HoldState, Loss};

use crate::arguments::duration;
use crate::failure::{Failure, LOST, NOT_GRANTED};
use crate::output::{Answer, Output, answer};
use crate::session::Session;
use group::Group;
pub(crate) use held::{Guarded, Held, InSession};
use phase::{Order, Phase};
pub(crate) use signals::Signals;
pub(crate) use term::Term;

/// Where a command finds its token.
const TOKEN: &str = "ZK_FENCING_TOKEN";
/// Where it finds those of all paths: a line for each, with the token, a space and the path.
const TOKENS: &str = "ZK_FENCING_TOKENS";
/// How long servers may take to connect and to answer if others are not waited for, and no time is named.
const ANSWERS: Duration = Duration::from_secs(5);
/// How long a request may take to say that it found no server in time.
const LAST_WORDS: Duration = Duration::from_millis(100);
/// What all commands that hold something are told.
#[derive(Debug, Args)]
pub(crate) struct HoldArguments {
    /// Wait no longer than this (500ms, 5s, 2m), for the servers and for others together
    #[arg(long, value_parser = duration, value_name = "DURATION")]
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
    pub(crate) fn command(&self) -> &[OsString] {
        &self.command
    }
}

/// Tells the user what becomes of a hold, beside the output of a command if there is one. What follows does not depend on whether he
/// reads it.
pub(crate) async fn tell(command: &[OsString], output: &mut Output, answer: &dyn Answer) {
    if command.is_empty() && !output.quiet {
        drop(output.print(answer));
    } else {
        output.tell(answer).await;
    }
}

/// How long to wait for others.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Patience {
    Endless,
    Limited(Duration),
    None,
}

/// Acquires from anything that has the methods of a lock.
macro_rules! acquire {
    ($lock:expr, $patience:expr) => {
        match $patience {
            $crate::hold::Patience::Endless => $lock.acquire().await.map(Some),
            $crate::hold::Patience::Limited(limit) => $lock.acquire_timeout(limit).await,
            $crate::hold::Patience::None => $lock.try_acquire().await,
        }
    };
}
pub(crate) use acquire;

impl HoldArguments {
    /// The client to acquire with. Its requests wait for a connection as long as the user does.
    pub(crate) fn client(&self, session: &Session) -> Result<Client, Failure> {
        let client = match self.limit() {
            Some(limit) => session.client_within(limit)?,
            None => session.client()?,
        };
        Ok(client.clone())
    }

    /// For something that is not granted because others hold it.
    pub(crate) fn others_hold(&self, path: &str) -> Failure {
        let why = if self.at_once {
            "held by somebody else; explain shows by whom"
        } else {
            "not granted in time; explain shows who holds"
        };
        let remedy = self.remedy_for_waiting();
        Failure::with_status(NOT_GRANTED, format!("{path}: {why}, {remedy}"))
    }

    /// How to wait for longer than these arguments say.
    pub(crate) fn remedy_for_waiting(&self) -> &'static str {
        if self.at_once {
            "without --try this waits"
        } else {
            "a longer --timeout waits longer"
        }
    }

    /// How long it may take to acquire, with everything that belongs to it.
    fn limit(&self) -> Option<Duration> {
        self.timeout.or_else(|| self.at_once.then_some(ANSWERS))
    }

    fn patience(&self) -> Patience {
        match self.timeout {
            _ if self.at_once => Patience::None,
            Some(limit) => Patience::Limited(limit),
            None => Patience::Endless,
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
    A: AsyncFnOnce(Patience) -> Result<Option<Guard>, Failure>,
{
    let command = &arguments.command;
    let mut signals = Signals::handle(command)?;
    let path = &paths.join(" ");
    let granted = granted(arguments, client, path, &mut signals, acquire);
    let guard = waiting::told(client, paths, output, granted).await?;
    let guard = guard.ok_or_else(|| arguments.others_hold(path))?;
    let token = guard.fencing_token();
    let acquired = answer::Acquired { path, token };
    let held = Guarded::of(guard, paths);
    let end = keep(
        client.session_timeout(),
        held,
        command,
        &mut signals,
        output,
        &acquired,
    )
    .await?;
    end.status(path)
}

/// Acquires with `client`, which is that of the [arguments](HoldArguments::client), for as long as the user wants to wait for others;
/// `None` if that was not long enough.
pub(crate) async fn granted<T, A>(
    arguments: &HoldArguments,
    client: &Client,
    path: &str,
    signals: &mut Signals,
    acquire: A,
) -> Result<Option<T>, Failure>
where
    A: AsyncFnOnce(Patience) -> Result<Option<T>, Failure>,
{
    let granted = async {
        let mut acquired = pin!(acquire(arguments.patience()));
        let Some(limit) = arguments.limit() else {
            return acquired.await;
        };
        if let Ok(granted) = tokio::time::timeout(limit, &mut acquired).await {
            return granted;
        }
        // Others are the reason only where they are waited for, and servers answer.
        if client.state().is_connected() && !arguments.at_once {
            return Ok(None);
        }
        // A request that fails now says which servers were tried.
        let last_words = tokio::time::timeout(LAST_WORDS, acquired).await;
        last_words.unwrap_or_else(|_| {
            Err(Failure::unreachable(format!(
                "{path}: no server answers in time"
            )))
        })
    };
    tokio::select! {
        granted = granted => granted,
        signal = signals.end() => {
            let text = format!("{path}: not granted before {signal} came; run it again");
            Err(Failure::with_status(NOT_GRANTED, text))
        }
    }
}

/// How something that was held ended.
#[derive(Debug)]
#[must_use]
pub(crate) enum End {
    /// The work under it is whole, with this exit status, and it was released.
    Whole(u8),
    /// Somebody else can have it.
    Lost {
        /// Why; `None`: no server answered in time.
        loss: Option<Loss>,
        had_command: bool,
    },
}

impl End {
    /// The exit status of a process that does not go on.
    pub(crate) fn status(self, path: &str) -> Result<u8, Failure> {
        let (loss, had_command) = match self {
            Self::Whole(status) => return Ok(status),
            Self::Lost { loss, had_command } => (loss, had_command),
        };
        let why = match loss {
            Some(loss) => format!("lost, because {loss}"),
            None => "about to be lost, because no server answers".to_owned(),
        };
        let what_now = if had_command {
            "the command was stopped, run it again"
        } else {
            "acquire it again"
        };
        Err(Failure::with_status(
            LOST,
            format!("{path}: {why}; {what_now}"),
        ))
    }
}

/// Holds what was acquired, as the [page](self) says, and releases it.
pub(crate) async fn keep(
    session_timeout: Duration,
    held: impl Held,
    command: &[OsString],
    signals: &mut Signals,
    output: &mut Output,
    acquired: &dyn Answer,
) -> Result<End, Failure> {
    if command.is_empty() {
        if !output.quiet {
            output.print(acquired)?;
        }
        return work_under(session_timeout, held, Work::Input(end_of_input()?), signals).await;
    }
    output.tell(acquired).await;
    let tokens = held.tokens();
    let mut variables = Vec::new();
    if let Some((_, newest)) = tokens.last() {
        let tokens = tokens.iter().map(|(path, token)| format!("{token} {path}"));
        let tokens = tokens.collect::<Vec<_>>().join("\n");
        variables.extend([(TOKEN, newest.to_string()), (TOKENS, tokens)]);
    }
    if let Some(session) = held.queued_in() {
        variables.push((nested::SESSIONS, nested::sessions(session)));
    }
    let group = Group::start(command, &variables)?;
    work_under(
        session_timeout,
        held,
        Work::Command(Box::new(group)),
        signals,
    )
    .await
}

/// What is done while something is held.
enum Work {
    Command(Box<Group>),
    /// Waits for the end of standard input.
    Input(watch::Receiver<()>),
}

impl Work {
    /// Waits for the end; the exit status.
    ///
    /// # Cancellation
    /// Safe.
    async fn ended(&mut self, phase: Phase) -> Result<u8, Failure> {
        match self {
            Self::Command(group) => group.ended(phase != Phase::Held).await,
            // Whoever waits has nothing to end.
            Self::Input(_) if phase != Phase::Held => Ok(0),
            Self::Input(end) => {
                // Nothing is sent: the sender goes when it has seen the end.
                while end.changed().await.is_ok() {}
                Ok(0)
            }
        }
    }

    fn order(&self, order: Order) {
        if let Self::Command(group) = self {
            group.signal(match order {
                Order::End => Signal::SIGTERM,
                Order::Die => Signal::SIGKILL,
            });
        }
    }
}

/// Watches over work under something `held` until it ends, and releases.
async fn work_under(
    session_timeout: Duration,
    mut held: impl Held,
    mut work: Work,
    signals: &mut Signals,
) -> Result<End, Failure> {
    let mut hold = phase::Hold::new(session_timeout);
    let (status, phase) = loop {
        let (phase, order, again) = hold.look_at(&held);
        if let Some(order) = order {
            work.order(order);
        }
        tokio::select! {
            biased;
            status = work.ended(phase) => break (status?, phase),
            signal = signals.next() => match &work {
                Work::Command(group) => group.signal(signal),
                Work::Input(_) => break (0, phase),
            },
            () = held.changed() => {}
            () = async {
                match again {
                    Some(again) => tokio::time::sleep(again).await,
                    None => std::future::pending().await,
                }
            } => {}
        }
    };
    // A command that ended by itself is whole if it was in time.
    let (now, order, _) = hold.look_at(&held);
    let whole = phase == Phase::Held && now != Phase::Lost;
    if let (false, Some(order)) = (whole, order) {
        work.order(order);
    }
    // Gives the terminal back, too.
    let had_command = matches!(work, Work::Command(_));
    drop(work);
    if whole {
        held.release().await;
        return Ok(End::Whole(status));
    }
    let loss = match held.state() {
        HoldState::Lost(loss) => Some(loss),
        _ => None,
    };
    Ok(End::Lost { loss, had_command })
}

impl phase::Hold {
    fn look_at(&mut self, held: &impl Held) -> (Phase, Option<Order>, Option<Duration>) {
        // The clock before the state: if that still speaks of this session, so did the clock.
        let safe_for = held.safe_for();
        self.look(held.state(), safe_for)
    }
}

/// Tells when standard input has ended, by the end of the sender. What comes before that is dropped.
fn end_of_input() -> Result<watch::Receiver<()>, Failure> {
    // One reader for all holds of this process: a terminal tells the end only once.
    static END: OnceLock<watch::Receiver<()>> = OnceLock::new();
    if let Some(end) = END.get() {
        return Ok(end.clone());
    }
    let (ended, end) = watch::channel(());
    // A thread of its own, because the runtime would wait for its own at the end of the process.
    let reader = std::thread::Builder::new().spawn(move || {
        let mut input = io::stdin().lock();
        let mut dropped = [0; 4096];
        loop {
            match input.read(&mut dropped) {
                Ok(0) => break,
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // Nothing more can come.
                Err(_) => break,
            }
        }
        drop(ended);
    });
    match reader {
        Ok(_) => Ok(END.get_or_init(|| end).clone()),
        Err(error) => Err(Failure::new(format!(
            "standard input cannot be watched: {error}; end some processes"
        ))),
    }
}
