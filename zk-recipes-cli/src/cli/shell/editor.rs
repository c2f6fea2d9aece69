//! The shell's interactive line editor, with completion and persistent history.
//!
//! The editor runs on a dedicated thread, so the session stays alive while the user types and
//! events can be printed above the prompt.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::mpsc as blocking;

use rustyline::completion::{Completer, Pair};
use rustyline::config::Configurer;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{CompletionType, Context, ExternalPrinter, Helper};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use zk_client::Client;

use super::{line, tokenizer};
use crate::cli::complete;
use crate::failure::Failure;
use crate::sys;

/// The maximum number of lines kept in the history file.
const MAX_HISTORY_LINES: usize = 1_000;

/// The result of reading a line from the terminal.
pub(super) enum EditorInput {
    Line(String),
    /// The user discarded the line with Ctrl-C.
    Interrupted,
    /// The line was discarded, because it had a byte that is not UTF-8.
    NotUtf8,
    /// The user pressed Ctrl-D, or the terminal was closed.
    Eof,
    Failed(ReadlineError),
}

/// A request for the editor thread to read a line.
struct ReadRequest {
    prompt: String,
    /// The client used for path completion.
    client: Client,
    reply_tx: oneshot::Sender<EditorInput>,
}

/// A handle to the editor thread.
pub(super) struct Editor {
    requests: blocking::Sender<ReadRequest>,
}

impl Editor {
    /// Starts the editor, which prints `events` above the prompt as they arrive.
    pub(super) fn start(events: mpsc::Receiver<Vec<u8>>) -> Result<Self, Failure> {
        let to_failure = |error: ReadlineError| {
            Failure::new(format!(
                "failed to set up the terminal: {error}; pipe the commands to standard input \
                 instead"
            ))
        };
        let mut editor = LineEditor::new().map_err(to_failure)?;
        editor.set_completion_type(CompletionType::List);
        editor.set_completion_show_all_if_ambiguous(true);
        editor
            .set_max_history_size(MAX_HISTORY_LINES)
            .map_err(to_failure)?;
        let file = history_file();
        if let Some(file) = file.as_deref().filter(|file| file.exists()) {
            load_history(&mut editor, file);
        }
        let printer = editor.create_external_printer().map_err(to_failure)?;
        // Print events on a dedicated thread, because the editor accepts only one event at a time
        // and would block the session.
        std::thread::spawn(move || print_events(events, printer));
        let (requests, request_rx) = blocking::channel::<ReadRequest>();
        let runtime = Handle::current();
        std::thread::spawn(move || {
            for request in request_rx {
                let completer = ShellCompleter {
                    client: request.client,
                    runtime: runtime.clone(),
                };
                editor.set_helper(Some(completer));
                let input = match editor.readline(&request.prompt) {
                    Ok(text) => {
                        add_to_history(&mut editor, &text, file.as_ref());
                        EditorInput::Line(text)
                    }
                    Err(ReadlineError::Interrupted) => EditorInput::Interrupted,
                    Err(ReadlineError::Eof) => EditorInput::Eof,
                    Err(ReadlineError::Io(error)) if error.kind() == ErrorKind::InvalidData => {
                        // The rest of the line must not run as a command of its own.
                        match sys::discard_typed_input() {
                            Ok(()) => EditorInput::NotUtf8,
                            Err(error) => EditorInput::Failed(error.into()),
                        }
                    }
                    Err(error) => EditorInput::Failed(error),
                };
                // The receiver is gone if the shell is exiting.
                let _ = request.reply_tx.send(input);
            }
        });
        Ok(Self { requests })
    }

    /// Shows `prompt` and waits for the next line.
    pub(super) async fn read_line(&self, prompt: String, client: Client) -> EditorInput {
        let (reply_tx, reply_rx) = oneshot::channel();
        let request = ReadRequest {
            prompt,
            client,
            reply_tx,
        };
        // Sending fails only if the editor thread panicked, which has already been reported.
        drop(self.requests.send(request));
        reply_rx.await.unwrap_or(EditorInput::Eof)
    }
}

fn print_events(mut events: mpsc::Receiver<Vec<u8>>, mut printer: impl ExternalPrinter) {
    while let Some(event) = events.blocking_recv() {
        let text = String::from_utf8_lossy(&event).into_owned();
        if printer.print(text).is_err() {
            // The terminal was closed, so the shell is about to exit.
            return;
        }
    }
}

/// Returns `$XDG_STATE_HOME/zk/history`, by default under [`sys::state_dir`].
fn history_file() -> Option<PathBuf> {
    let state_dir = std::env::var_os("XDG_STATE_HOME").filter(|dir| !dir.is_empty());
    let state_dir = state_dir.map(PathBuf::from).or_else(sys::state_dir)?;
    Some(state_dir.join("zk").join("history"))
}

type LineEditor = rustyline::Editor<ShellCompleter, FileHistory>;

/// Loads the history file, repairing it if it is corrupt.
fn load_history(editor: &mut LineEditor, file: &Path) {
    if editor.load_history(file).is_ok() {
        return;
    }
    // Another program has corrupted the file. Keep the readable text and rewrite the file, so that
    // appending works again.
    let Ok(contents) = fs::read(file) else {
        return;
    };
    for line in String::from_utf8_lossy(&contents).lines().skip(1) {
        drop(editor.add_history_entry(line));
    }
    drop(editor.save_history(file));
}

/// Adds `text` to the history and the history file, unless it may contain a password.
fn add_to_history(editor: &mut LineEditor, text: &str, file: Option<&PathBuf>) {
    if !line::is_safe_for_history(text) {
        return;
    }
    let added = editor.add_history_entry(text);
    if let (Ok(true), Some(file)) = (added, file) {
        // Restrict access to the directory. rustyline already restricts access to the file.
        let created_dir = file.parent().map_or(Ok(()), sys::create_private_dir);
        let saved = created_dir
            .map_err(ReadlineError::from)
            .and_then(|()| editor.append_history(file));
        // Ignore errors. If the home directory is not writable, the entry is simply not saved.
        drop(saved);
    }
}

/// Tab completion for commands, options and node paths.
struct ShellCompleter {
    client: Client,
    runtime: Handle,
}

impl Completer for ShellCompleter {
    type Candidate = Pair;

    fn complete(
        &self,
        line: &str,
        cursor: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<Pair>)> {
        let (start, typed) = tokenizer::split_partial(&line[..cursor]);
        let (client, runtime) = (self.client.clone(), self.runtime.clone());
        let children = move |path: &str| runtime.block_on(complete::fetch_children(&client, path));
        let candidates = complete::candidates(line::definition(), typed, children);
        let quoted: Vec<_> = candidates
            .iter()
            .map(|candidate| tokenizer::quote(candidate))
            .collect();
        // rustyline inserts the common prefix of the candidates. A mix of quoted and unquoted
        // candidates has no common prefix, so use quotes only if every candidate needs them.
        let are_quoted = candidates
            .iter()
            .zip(&quoted)
            .all(|(candidate, quoted)| candidate != quoted);
        let pairs = candidates
            .into_iter()
            .zip(quoted)
            .map(|(candidate, quoted)| Pair {
                replacement: if are_quoted {
                    quoted
                } else {
                    candidate.clone()
                },
                display: candidate,
            });
        Ok((start, pairs.collect()))
    }
}

impl Hinter for ShellCompleter {
    type Hint = String;
}

impl Highlighter for ShellCompleter {}

impl Validator for ShellCompleter {}

impl Helper for ShellCompleter {}
