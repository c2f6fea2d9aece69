//! `zk shell`: commands line by line, in one session.
//!
//! At a terminal an [`editor`] reads the lines; elsewhere they are those of standard input, for scripts. Both are split into [`words`] as
//! `zkCli.sh` does, and read as [`mod@line`] says. The session goes on from line to line, with its ephemeral nodes and its
//! [`Watches`], which tell their events beside the lines.
//!
//! Commands that need signals or standard input for themselves run as a `zk` of their own, with a session of its own: so what they hold ends
//! with them, and Ctrl-C ends them and not the shell.

mod editor;
mod line;
mod terminal;
mod words;

use std::io::{self, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt as _;
use secrecy::ExposeSecret as _;
use tokio::process::Command as Process;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, LocalSet};
use zk_client::{Client, SessionState};

use crate::command::{Command, Needs};
use crate::failure::{BY_SIGNAL, FAILED, Failure, UNREACHABLE};
use crate::input::Lines;
use crate::output::{Output, answer};
use crate::session::{Session, Settings};
use crate::watches::{Teller, Watches};
use editor::{Editor, Typed};
#[cfg(test)]
pub(crate) use line::definition;
use line::{Line, Switch};
use terminal::{Terminal, can_edit};

const GREETING: &str =
    "help lists the commands, Tab completes them and paths, Ctrl-D ends the shell";
/// How long the first line may wait for a connection, so that its prompt shows it.
const CONNECTING: Duration = Duration::from_secs(1);
/// How many lines `history` lists, as in `zkCli.sh`.
const SHOWN: usize = 11;
/// How many events wait to be told.
const EVENTS: usize = 1_024;
/// The end of a command that Ctrl-C ended, as shells say it.
const INTERRUPTED: u8 = BY_SIGNAL + 2;
/// The end of one whose answer nobody reads.
const UNREAD: u8 = BY_SIGNAL + 13;

/// Take commands line by line, as zkCli.sh does
///
/// All commands of zk can be lines, without "zk" before them. The session goes on from line to line:
/// ephemeral nodes stay, and events of watches are told as they come. At a terminal, Tab completes
/// commands and paths. Elsewhere each line of standard input is done; the exit status is that of the
/// first one that failed.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk shell < script")]
pub(crate) struct Shell {
    /// End at the first line that fails
    #[arg(short = 'e', long)]
    stop: bool,
}

impl Shell {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let lines = LocalSet::new();
        lines
            .run_until(async {
                let (events, told) = mpsc::channel(EVENTS);
                let mut output = output.clone();
                output.is_one_of_many = true;
                let teller = Teller::new(output.clone(), events);
                let state = State::new(session.settings(), output, teller);
                match can_edit() {
                    true => state.converse(told, self.stop).await,
                    false => state.follow(told, self.stop).await,
                }
            })
            .await
    }
}

/// What a shell knows from line to line.
struct State {
    settings: Settings,
    session: Session,
    output: Output,
    teller: Teller,
    /// The task that tells how the session stands.
    states: Option<AbortHandle>,
    /// All lines; the place of one is its number.
    history: Vec<String>,
    /// At a terminal, that Ctrl-C was pressed.
    interrupts: Option<Signal>,
}

/// What comes after a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    /// Another one; this one had this exit status.
    Line(u8),
    End,
}

impl State {
    fn new(settings: Settings, output: Output, teller: Teller) -> Self {
        let session = Session::of_shell(settings.clone(), Watches::new(teller.clone()));
        Self {
            settings,
            session,
            output,
            teller,
            states: None,
            history: Vec::new(),
            interrupts: None,
        }
    }

    /// Does what somebody types at the terminal, until he has enough or a signal ends the shell.
    async fn converse(
        mut self,
        events: mpsc::Receiver<Vec<u8>>,
        stop: bool,
    ) -> Result<u8, Failure> {
        let unusable = |error: io::Error| {
            let text = "the terminal cannot be used";
            Failure::new(format!(
                "{text}: {error}; write the lines to standard input"
            ))
        };
        let terminal = Terminal::take().map_err(unusable)?;
        let editor = Editor::start(events)?;
        self.interrupts = Some(signal(SignalKind::interrupt()).map_err(unusable)?);
        let mut ended = signal(SignalKind::terminate()).map_err(unusable)?;
        let mut hung_up = signal(SignalKind::hangup()).map_err(unusable)?;
        self.output.print(&answer::Note(GREETING))?;
        let status = tokio::select! {
            status = self.take_typed(&editor, stop) => status,
            _ = ended.recv() => Ok(BY_SIGNAL + 15),
            _ = hung_up.recv() => Ok(BY_SIGNAL + 1),
        };
        drop(terminal);
        self.end().await;
        status
    }

    async fn take_typed(&mut self, editor: &Editor, stop: bool) -> Result<u8, Failure> {
        loop {
            let client = self.begin().await?;
            let text = match editor.next(self.prompt(&client), client).await {
                Typed::Line(text) => text,
                Typed::Nothing => continue,
                Typed::End => return Ok(0),
            };
            // There are several if they were pasted.
            for line in text.lines() {
                match self.take(line, |failure| failure).await {
                    Next::Line(status) if stop && status != 0 => return Ok(status),
                    Next::Line(_) => {}
                    Next::End => return Ok(0),
                }
            }
        }
    }

    /// Does what the lines of standard input say, and returns the exit status of the first one that failed.
    async fn follow(
        mut self,
        mut events: mpsc::Receiver<Vec<u8>>,
        stop: bool,
    ) -> Result<u8, Failure> {
        let mut lines = Lines::of(None)?;
        let (mut number, mut first) = (0, 0);
        let told = async {
            while let Some(event) = events.recv().await {
                write(&event)?;
            }
            io::Result::Ok(())
        };
        let done = async {
            'lines: loop {
                let batch = lines.next().await?;
                if batch.is_empty() {
                    break;
                }
                for line in batch {
                    number += 1;
                    let next = match str::from_utf8(&line) {
                        Ok(text) => self.take(text, |failure| failure.at_line(number)).await,
                        Err(_) => {
                            let text = "the line is no UTF-8 text; --file takes data from a file";
                            Next::Line(Failure::usage(text).at_line(number).report())
                        }
                    };
                    // What the line has changed is told before the next one is done.
                    tokio::task::yield_now().await;
                    let Next::Line(status) = next else {
                        break 'lines;
                    };
                    first = if first == 0 { status } else { first };
                    // Without a server nothing behind can be done, and what could be later would lack what comes before it.
                    if stop && status != 0 || [UNREACHABLE, UNREAD].contains(&status) {
                        break 'lines;
                    }
                }
            }
            // An event comes before the answer to what was asked after it.
            if let Ok(client) = self.session.client()
                && client.state().is_connected()
            {
                drop(client.exists("/").await);
            }
            self.end().await;
            // With it nobody tells anything any more.
            drop(self);
            Ok(first)
        };
        let (told, done) = tokio::join!(told, done);
        told?;
        done
    }

    /// Begins a session if there is none, and tells how it stands from now on.
    async fn begin(&mut self) -> Result<Client, Failure> {
        let mut client = self.session.client()?.clone();
        if let SessionState::AuthFailed | SessionState::Closed = client.state() {
            // It is of no further use. The next one has the credentials that the shell was started with. The end of this one is told first.
            tokio::task::yield_now().await;
            self.end().await;
            client = self.session.client()?.clone();
        }
        if self.states.is_none() {
            let mut states = client.state_changes();
            let connected = states.wait_for(SessionState::is_connected);
            // Without a connection the prompt says so.
            let is_connected = tokio::time::timeout(CONNECTING, connected).await.is_ok();
            let teller = self.teller.clone();
            let told = tokio::task::spawn_local(async move {
                if !is_connected {
                    states.wait_for(SessionState::is_connected).await;
                }
                while let Some(state) = states.next().await {
                    teller.tell(&answer::State(state)).await;
                }
            });
            self.states = Some(told.abort_handle());
        }
        Ok(client)
    }

    /// Ends the session, and what belongs to it.
    async fn end(&mut self) {
        if let Some(states) = self.states.take() {
            states.abort();
        }
        let next = Session::of_shell(self.settings.clone(), Watches::new(self.teller.clone()));
        let ended = std::mem::replace(&mut self.session, next);
        if let Some(watches) = ended.watches() {
            watches.clear();
        }
        ended.close().await;
    }

    /// As that of `zkCli.sh`: the servers, the state of the session, and the number that the line will have.
    fn prompt(&self, client: &Client) -> String {
        let state = match client.state() {
            SessionState::Connected {
                read_only: true, ..
            } => "CONNECTEDREADONLY",
            SessionState::Connected { .. } => "CONNECTED",
            SessionState::AuthFailed => "AUTH_FAILED",
            SessionState::Closed => "CLOSED",
            _ => "CONNECTING",
        };
        let servers = self.settings.servers.as_deref().unwrap_or_default();
        format!("[zk: {servers}({state}) {}] ", self.history.len())
    }

    /// Does what a line says, and tells why if it fails.
    async fn take(&mut self, text: &str, placed: impl FnOnce(Failure) -> Failure) -> Next {
        let done = self.understand(text).await;
        done.unwrap_or_else(|failure| {
            Next::Line(placed(failure.on(&self.session).in_shell()).report())
        })
    }

    async fn understand(&mut self, text: &str) -> Result<Next, Failure> {
        if line::is_empty(text) {
            return Ok(Next::Line(0));
        }
        let number = self.history.len();
        self.history.push(text.trim().to_owned());
        let (mut said, mut output) = line::read(text, &self.output)?;
        if let Line::Redo { number: earlier } = said {
            let again = self.history[..number].get(earlier);
            let again = again.ok_or_else(|| {
                Failure::usage(format!("there is no line {earlier}; history lists them"))
            })?;
            let again = again.clone();
            self.history[number].clone_from(&again);
            (said, output) = line::read(&again, &self.output)?;
        }
        let status = match said {
            // It was read as this one before, and failed.
            Line::Redo { .. } => {
                return Err(Failure::usage("that line is a redo, and says nothing else"));
            }
            Line::Quit => return Ok(Next::End),
            Line::Command(command) => self.run(command, number, &mut output).await?,
            Line::Connect { servers } => {
                self.connect(servers).await?;
                0
            }
            Line::Close => {
                self.end().await;
                0
            }
            Line::History => {
                let first = self.history.len().saturating_sub(SHOWN);
                let lines = self.history[first..].iter();
                let lines: &Vec<_> = &lines.map(|text| line::redacted(text)).collect();
                output.print(&answer::History { first, lines })?;
                0
            }
            Line::PrintWatches { state: None } => {
                let state = if self.teller.is_on.get() { "on" } else { "off" };
                output.print(&answer::Note(&format!("printwatches is {state}")))?;
                0
            }
            Line::PrintWatches { state: Some(state) } => {
                self.teller.is_on.set(state == Switch::On);
                0
            }
        };
        Ok(Next::Line(status))
    }

    /// Credentials do not go to other servers: they were meant for those that there were.
    async fn connect(&mut self, servers: String) -> Result<(), Failure> {
        let settings = Settings {
            servers: Some(servers),
            auth: Vec::new(),
            ..self.settings.clone()
        };
        // Wrong ones leave the session as it is.
        Session::new(settings.clone()).hosts()?;
        self.settings = settings;
        self.end().await;
        Ok(())
    }

    async fn run(
        &mut self,
        command: Command,
        number: usize,
        output: &mut Output,
    ) -> Result<u8, Failure> {
        match command.needs() {
            Needs::Output => {}
            Needs::Input if self.interrupts.is_none() => {
                let text = "this line reads standard input, which is the script; name a file, or a command behind --";
                return Err(Failure::usage(text));
            }
            Needs::Input | Needs::Signals => return self.run_apart(number, output).await,
        }
        self.begin().await?;
        let done = command.run(&self.session, output);
        let Some(interrupts) = &mut self.interrupts else {
            return done.await;
        };
        // Those that came before are not meant.
        while interrupts.recv().now_or_never().is_some() {}
        tokio::select! {
            biased;
            done = done => done,
            _ = interrupts.recv() => {
                // Behind the ^C that the terminal shows.
                write(b"\n")?;
                Ok(INTERRUPTED)
            }
        }
    }

    /// Runs a line as a `zk` of its own, and returns its exit status.
    async fn run_apart(&mut self, number: usize, output: &Output) -> Result<u8, Failure> {
        let settings = self.session.settings();
        let credentials: Vec<_> = settings
            .auth
            .iter()
            .map(|(scheme, auth)| format!("{scheme}:{}", auth.expose_secret()))
            .collect();
        let unstarted = |error| {
            Failure::new(format!(
                "zk cannot be started again for this line: {error}; write it outside of the shell"
            ))
        };
        let mut process = Process::new(std::env::current_exe().map_err(unstarted)?);
        process
            .env("ZK_SERVERS", settings.servers.unwrap_or_default())
            // Other users can see the command line.
            .env("ZK_AUTH", credentials.join("\n"))
            .args(output.options())
            .arg(format!(
                "--session-timeout={}ms",
                settings.timeout.as_millis()
            ))
            .args(settings.read_only.then_some("--read-only"))
            .args(words::split(&self.history[number]).map_err(Failure::usage)?);
        if self.interrupts.is_none() {
            process.stdin(Stdio::null());
        }
        let ended = process.status().await.map_err(unstarted)?;
        let by_signal = ended.signal().map(|signal| i32::from(BY_SIGNAL) + signal);
        let status = ended.code().or(by_signal).unwrap_or_default();
        Ok(u8::try_from(status).unwrap_or(FAILED))
    }
}

/// Writes an event, or a line end, between the answers.
fn write(text: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text)?;
    out.flush()
}
