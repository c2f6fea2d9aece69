//! `zk shell`, which runs commands line by line in a single session.
//!
//! On a terminal, lines are read with the [`editor`]. Otherwise, they are read from stdin. The
//! [`tokenizer`] splits them as `zkCli.sh` does, and [`mod@line`] parses them. The session persists
//! between lines, along with its ephemeral nodes and [`Watches`]. Watch events are printed as they
//! arrive.
//!
//! Commands that need exclusive use of signals or stdin run in a [`subprocess`].

mod editor;
pub(crate) mod line;
pub(crate) mod script;
mod subprocess;
mod tokenizer;

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt as _;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, LocalSet};
use zk_client::{Client, ClientConfig, SessionState};

use crate::cli::dispatch::{Command, TerminalUse};
use crate::failure::{EXIT_BROKEN_PIPE, EXIT_SIGNAL_BASE, Failure};
use crate::input::LineReader;
use crate::output::{Output, view};
use crate::session::Session;
use crate::sys::{self, Signal, SignalStream, TerminalGuard};
use crate::watches::{Notifier, Watches};
use editor::{Editor, EditorInput};
#[cfg(test)]
pub(crate) use line::definition;
use line::{Line, Switch};
use script::Tolerance;

const GREETING: &str =
    "Type `help` to list commands. Tab completes commands and paths; Ctrl-D exits.";
const NOT_UTF8_MESSAGE: &str =
    "the line is not valid UTF-8, so it was discarded; use --file to read binary data from a file";
/// How long to wait for the initial connection, so that the first prompt can show CONNECTED.
const INITIAL_CONNECT_WAIT: Duration = Duration::from_secs(1);
/// The number of lines that `history` lists, as in `zkCli.sh`.
const HISTORY_LINES_SHOWN: usize = 11;
/// The maximum number of events waiting to be printed.
const MAX_QUEUED_EVENTS: usize = 1_024;
/// Values of `TERM` that do not support line editing.
const UNSUPPORTED_TERMS: [&str; 3] = ["dumb", "cons25", "emacs"];
/// The conventional exit status after SIGINT (Ctrl-C).
const EXIT_INTERRUPTED: u8 = EXIT_SIGNAL_BASE + 2;

/// Run commands interactively or from a script, like zkCli.sh
///
/// Accepts any zk command, without the leading "zk". All lines share one session, so ephemeral
/// nodes last until the shell exits and watch events are printed as they arrive. On a terminal, Tab
/// completes commands and paths. If standard input is not a terminal, the shell reads a script from
/// it, and the first line that fails determines the exit status.
///
/// An error stops a script, unless a server has refused one of zkCli.sh's own commands. A negative
/// result, as from grep, diff or lock --try, is not an error.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk shell < script")]
pub(crate) struct Shell {
    /// Exit at the first line whose status is not 0
    #[arg(short = 'e', long)]
    stop: bool,
}

impl Shell {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let local_set = LocalSet::new();
        local_set
            .run_until(async {
                let (event_tx, event_rx) = mpsc::channel(MAX_QUEUED_EVENTS);
                let mut output = output.clone();
                output.ensure_newline = true;
                let notifier = Notifier::new(output.clone(), event_tx);
                let repl = Repl::new(session.settings(), output, notifier);
                if can_edit() {
                    repl.run_interactive(event_rx, self.stop).await
                } else {
                    repl.run_script(event_rx, self.stop).await
                }
            })
            .await
    }
}

/// The shell state that persists between lines.
struct Repl {
    settings: ClientConfig,
    session: Session,
    output: Output,
    notifier: Notifier,
    /// The task that reports session state changes.
    state_task: Option<AbortHandle>,
    /// Every line entered so far, indexed by history number.
    history: Vec<String>,
    /// The SIGINT stream. `Some` only in interactive mode.
    interrupts: Option<SignalStream>,
}

/// What the shell does after running a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LineOutcome {
    /// Continue with the next line. Contains the exit status of the line that just ran.
    Continue(u8),
    /// The line failed with this status, in a way that stops a [`script`].
    Failed(u8),
    Quit,
}

impl Repl {
    fn new(settings: ClientConfig, output: Output, notifier: Notifier) -> Self {
        let session = Session::for_shell(settings.clone(), Watches::new(notifier.clone()));
        Self {
            settings,
            session,
            output,
            notifier,
            state_task: None,
            history: Vec::new(),
            interrupts: None,
        }
    }

    /// Runs lines typed at the terminal until the user quits or a signal terminates the shell.
    async fn run_interactive(
        mut self,
        events: mpsc::Receiver<Vec<u8>>,
        stop_on_error: bool,
    ) -> Result<u8, Failure> {
        let to_failure = |error: io::Error| {
            let message = "failed to set up the terminal";
            Failure::new(format!(
                "{message}: {error}; pipe the commands to standard input instead"
            ))
        };
        let terminal = TerminalGuard::new().map_err(to_failure)?;
        let editor = Editor::start(events)?;
        self.interrupts = Some(sys::listen(Signal::SIGINT).map_err(to_failure)?);
        let mut sigterm = sys::listen(Signal::SIGTERM).map_err(to_failure)?;
        let mut sighup = sys::listen(Signal::SIGHUP).map_err(to_failure)?;
        self.output.print(&view::Note(GREETING))?;
        let status = tokio::select! {
            status = self.read_eval_loop(&editor, stop_on_error) => status,
            _ = sigterm.recv() => Ok(EXIT_SIGNAL_BASE + 15),
            _ = sighup.recv() => Ok(EXIT_SIGNAL_BASE + 1),
        };
        drop(terminal);
        self.close_session().await;
        status
    }

    async fn read_eval_loop(
        &mut self,
        editor: &Editor,
        stop_on_error: bool,
    ) -> Result<u8, Failure> {
        loop {
            let client = self.ensure_session().await?;
            let text = match editor.read_line(self.prompt(&client), client).await {
                EditorInput::Line(text) => text,
                EditorInput::Interrupted => continue,
                EditorInput::NotUtf8 => {
                    let status = Failure::usage(NOT_UTF8_MESSAGE).report();
                    if stop_on_error {
                        return Ok(status);
                    }
                    continue;
                }
                EditorInput::Eof => return Ok(0),
                EditorInput::Failed(error) => {
                    let message = format!("failed to read from the terminal: {error}");
                    return Err(Failure::new(message));
                }
            };
            // Pasted text can contain several lines, which stop as a script does.
            let mut lines = text.lines().peekable();
            while let Some(line) = lines.next() {
                match self.run_line(line.as_bytes(), None).await {
                    LineOutcome::Continue(0) => {}
                    LineOutcome::Continue(status) | LineOutcome::Failed(status)
                        if stop_on_error =>
                    {
                        return Ok(status);
                    }
                    LineOutcome::Failed(_) if lines.peek().is_some() => {
                        Failure::new("the rest of the pasted text was not run").report();
                        break;
                    }
                    LineOutcome::Continue(_) | LineOutcome::Failed(_) => {}
                    LineOutcome::Quit => return Ok(0),
                }
            }
        }
    }

    /// Runs each line of stdin and returns the exit status of the first one that failed.
    async fn run_script(
        mut self,
        mut events: mpsc::Receiver<Vec<u8>>,
        stop_on_error: bool,
    ) -> Result<u8, Failure> {
        let mut lines = LineReader::open(None)?;
        let (mut number, mut first_failure) = (0, 0);
        // Someone at a terminal without line editing sees each error before typing the next line.
        let is_typed = io::stdin().is_terminal();
        let print_events = async {
            while let Some(event) = events.recv().await {
                write_stdout(&event)?;
            }
            io::Result::Ok(())
        };
        let run_lines = async {
            'lines: loop {
                let batch = lines.next_batch().await?;
                if batch.is_empty() {
                    break;
                }
                for line in batch {
                    number += 1;
                    let outcome = self.run_line(&line, Some(number)).await;
                    // Let events triggered by this line print before the next line runs.
                    tokio::task::yield_now().await;
                    let (status, is_error) = match outcome {
                        LineOutcome::Continue(status) => (status, false),
                        LineOutcome::Failed(status) => (status, true),
                        LineOutcome::Quit => break 'lines,
                    };
                    if first_failure == 0 {
                        first_failure = status;
                    }
                    if stop_on_error && status != 0 || status == EXIT_BROKEN_PIPE {
                        break 'lines;
                    }
                    if is_error && !is_typed {
                        Failure::new(format!("the script stopped at line {number}")).report();
                        break 'lines;
                    }
                }
            }
            // Flush pending watch events with a round trip: the server sends them before the reply
            // to any later request.
            if let Ok(client) = self.session.client()
                && client.state().is_connected()
            {
                drop(client.exists("/").await);
            }
            self.close_session().await;
            // Dropping the notifier closes the event channel, which ends `print_events`.
            drop(self);
            Ok(first_failure)
        };
        let (print_result, result) = tokio::join!(print_events, run_lines);
        print_result?;
        result
    }

    /// Returns the client, starting a new session if the current one is unusable. Also starts the
    /// task that reports session state changes.
    async fn ensure_session(&mut self) -> Result<Client, Failure> {
        let mut client = self.session.client()?.clone();
        if let SessionState::AuthFailed | SessionState::Closed = client.state() {
            // This client cannot recover, so start a new session with the shell's initial
            // credentials. Yield first, so that the old session's final state is reported.
            tokio::task::yield_now().await;
            self.close_session().await;
            client = self.session.client()?.clone();
        }
        if self.state_task.is_none() {
            let mut states = client.state_changes();
            let connected = states.wait_for(SessionState::is_connected);
            // On timeout, continue anyway; the prompt shows CONNECTING.
            let is_connected = tokio::time::timeout(INITIAL_CONNECT_WAIT, connected)
                .await
                .is_ok();
            let notifier = self.notifier.clone();
            let task = tokio::task::spawn_local(async move {
                if !is_connected {
                    states.wait_for(SessionState::is_connected).await;
                }
                while let Some(state) = states.next().await {
                    notifier.notify(&view::SessionEvent(state)).await;
                }
            });
            self.state_task = Some(task.abort_handle());
        }
        Ok(client)
    }

    /// Closes the session, clears its watches and stops reporting its state.
    async fn close_session(&mut self) {
        if let Some(state_task) = self.state_task.take() {
            state_task.abort();
        }
        let next = Session::for_shell(self.settings.clone(), Watches::new(self.notifier.clone()));
        let previous = std::mem::replace(&mut self.session, next);
        if let Some(watches) = previous.watches() {
            watches.clear();
        }
        previous.close().await;
    }

    /// Builds a `zkCli.sh`-style prompt with the servers, session state and next history number.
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

    /// Runs one line and prints the error if it fails. `number` is its line number in a script.
    async fn run_line(&mut self, line: &[u8], number: Option<usize>) -> LineOutcome {
        if line::is_blank_or_comment(&String::from_utf8_lossy(line)) {
            return LineOutcome::Continue(0);
        }
        let (result, tolerance) = match self.parse(line) {
            Ok((Line::Quit, _)) => return LineOutcome::Quit,
            Ok((line, output)) => {
                let tolerance = match &line {
                    Line::Command(command) => Tolerance::of(command),
                    _ => Tolerance::default(),
                };
                (self.eval(line, output).await, tolerance)
            }
            Err(failure) => (Err(failure), Tolerance::default()),
        };
        let may_continue = tolerance.allows(&result);
        let status = result.unwrap_or_else(|failure| {
            let create_chroot = self.session.create_chroot_command();
            let failure = failure.with_chroot_hint(create_chroot).for_shell();
            match number {
                Some(number) => failure.with_context(format!("line {number}")).report(),
                None => failure.report(),
            }
        });
        if may_continue {
            LineOutcome::Continue(status)
        } else {
            LineOutcome::Failed(status)
        }
    }

    /// Adds a line to the history and parses it. A `redo` is replaced by the line that it names.
    fn parse(&mut self, line: &[u8]) -> Result<(Line, Output), Failure> {
        let text = str::from_utf8(line).map_err(|_| Failure::usage(NOT_UTF8_MESSAGE))?;
        let number = self.history.len();
        self.history.push(text.trim().to_owned());
        let (parsed, output) = line::parse(text, &self.output)?;
        let Line::Redo { number: earlier } = parsed else {
            return Ok((parsed, output));
        };
        let earlier_line = self.history[..number].get(earlier).ok_or_else(|| {
            Failure::usage(format!(
                "no line {earlier} in the history; use `history` to list the line numbers"
            ))
        })?;
        self.history[number] = earlier_line.clone();
        line::parse(&self.history[number], &self.output)
    }

    /// Runs the latest line in the history, and returns its exit status.
    async fn eval(&mut self, line: Line, mut output: Output) -> Result<u8, Failure> {
        let number = self.history.len() - 1;
        let status = match line {
            // A successful `redo` is replaced in the history by the line it reran, so this arm is
            // only reached when redoing a `redo` that failed.
            Line::Redo { .. } => {
                return Err(Failure::usage("cannot redo a line that is itself a redo"));
            }
            Line::Quit => 0,
            Line::Command(command) => self.run_command(command, number, &mut output).await?,
            Line::Connect { servers } => {
                self.connect(servers).await?;
                0
            }
            Line::Close => {
                self.close_session().await;
                0
            }
            Line::History => {
                let first = self.history.len().saturating_sub(HISTORY_LINES_SHOWN);
                let lines = self.history[first..].iter();
                let lines: &Vec<_> = &lines.map(|text| line::redact(text)).collect();
                output.print(&view::History { first, lines })?;
                0
            }
            Line::PrintWatches { state: None } => {
                let state = if self.notifier.is_enabled.get() {
                    "on"
                } else {
                    "off"
                };
                output.print(&view::Note(&format!("printwatches is {state}")))?;
                0
            }
            Line::PrintWatches { state: Some(state) } => {
                self.notifier.is_enabled.set(state == Switch::On);
                0
            }
        };
        Ok(status)
    }

    /// Starts a new session that connects to `servers`. Existing credentials are discarded, because
    /// they were meant for the previous servers.
    async fn connect(&mut self, servers: String) -> Result<(), Failure> {
        let mut settings = self.settings.clone();
        (settings.servers, settings.auth) = (Some(servers), Vec::new());
        // Validate first, so that an invalid connect string leaves the current session intact.
        Session::new(settings.clone()).hosts()?;
        self.settings = settings;
        self.close_session().await;
        Ok(())
    }

    async fn run_command(
        &mut self,
        command: Command,
        number: usize,
        output: &mut Output,
    ) -> Result<u8, Failure> {
        match command.terminal_use() {
            TerminalUse::OutputOnly => {}
            TerminalUse::Stdin if self.interrupts.is_none() => {
                let message = "this command reads standard input, but the shell is reading its \
                    script from there; specify an input file, or a command to run after --";
                return Err(Failure::usage(message));
            }
            TerminalUse::Stdin | TerminalUse::Signals => {
                return self.run_in_subprocess(number, output).await;
            }
        }
        self.ensure_session().await?;
        let running = command.run(&self.session, output);
        let Some(interrupts) = &mut self.interrupts else {
            return running.await;
        };
        // Discard interrupts that arrived before this command started.
        while interrupts.recv().now_or_never().is_some() {}
        tokio::select! {
            biased;
            result = running => result,
            _ = interrupts.recv() => {
                // Move past the `^C` that the terminal echoed.
                write_stdout(b"\n")?;
                Ok(EXIT_INTERRUPTED)
            }
        }
    }
}

/// Returns whether stdin and stdout are connected to a terminal that supports line editing.
pub(crate) fn can_edit() -> bool {
    let is_unsupported =
        std::env::var("TERM").is_ok_and(|terminal| UNSUPPORTED_TERMS.contains(&&*terminal));
    io::stdin().is_terminal() && io::stdout().is_terminal() && !is_unsupported
}

/// Writes `text` directly to stdout and flushes it.
fn write_stdout(text: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text)?;
    out.flush()
}
