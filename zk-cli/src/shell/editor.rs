//! `Editor`: the lines that somebody types at a terminal, with completion and the history of earlier shells.
//!
//! A line is edited on a thread of its own, so that the session goes on meanwhile, and events can be told above the line.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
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

use super::{line, words};
use crate::complete;
use crate::failure::Failure;

/// How many lines are remembered from one shell to the next.
const HISTORY: usize = 1_000;

/// What somebody typed.
pub(super) enum Typed {
    Line(String),
    /// Ctrl-C: the line is given up.
    Nothing,
    /// Ctrl-D, or the terminal is gone.
    End,
}

/// A line is wanted.
struct Ask {
    prompt: String,
    /// Whose nodes complete the paths.
    client: Client,
    answer: oneshot::Sender<Typed>,
}

/// The thread that edits.
pub(super) struct Editor {
    asks: blocking::Sender<Ask>,
}

impl Editor {
    /// Tells `events` as they come.
    pub(super) fn start(events: mpsc::Receiver<Vec<u8>>) -> Result<Self, Failure> {
        let refused = |error: ReadlineError| {
            Failure::new(format!(
                "the terminal cannot be used: {error}; write the lines to standard input"
            ))
        };
        let mut lines = Lines::new().map_err(refused)?;
        lines.set_completion_type(CompletionType::List);
        lines.set_completion_show_all_if_ambiguous(true);
        lines.set_max_history_size(HISTORY).map_err(refused)?;
        let file = history_file();
        if let Some(file) = file.as_deref().filter(|file| file.exists()) {
            recall(&mut lines, file);
        }
        let printer = lines.create_external_printer().map_err(refused)?;
        // A thread of its own: the editor takes one event after the other, and nothing of the session is to wait for it.
        std::thread::spawn(move || tell(events, printer));
        let (asks, asked) = blocking::channel::<Ask>();
        let runtime = Handle::current();
        std::thread::spawn(move || {
            for ask in asked {
                let completion = Completion {
                    client: ask.client,
                    runtime: runtime.clone(),
                };
                lines.set_helper(Some(completion));
                let typed = match lines.readline(&ask.prompt) {
                    Ok(text) => {
                        remember(&mut lines, &text, file.as_ref());
                        Typed::Line(text)
                    }
                    Err(ReadlineError::Interrupted) => Typed::Nothing,
                    Err(_) => Typed::End,
                };
                // Nobody waits for it when the shell ends.
                let _ = ask.answer.send(typed);
            }
        });
        Ok(Self { asks })
    }

    /// The next line.
    pub(super) async fn next(&self, prompt: String, client: Client) -> Typed {
        let (answer, typed) = oneshot::channel();
        let ask = Ask {
            prompt,
            client,
            answer,
        };
        // The thread ends only with this value, or by a panic, which is told by then.
        drop(self.asks.send(ask));
        typed.await.unwrap_or(Typed::End)
    }
}

fn tell(mut events: mpsc::Receiver<Vec<u8>>, mut printer: impl ExternalPrinter) {
    while let Some(event) = events.blocking_recv() {
        let text = String::from_utf8_lossy(&event).into_owned();
        if printer.print(text).is_err() {
            // The terminal is gone, and the shell ends.
            return;
        }
    }
}

/// `$XDG_STATE_HOME/zk/history`.
fn history_file() -> Option<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let states =
        variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")))?;
    Some(states.join("zk").join("history"))
}

type Lines = rustyline::Editor<Completion, FileHistory>;

/// Reads the lines of earlier shells.
fn recall(lines: &mut Lines, file: &Path) {
    if lines.load_history(file).is_ok() {
        return;
    }
    // Something else has written into it. What is text there stays, and the next lines can be added again.
    let Ok(found) = fs::read(file) else {
        return;
    };
    for line in String::from_utf8_lossy(&found).lines().skip(1) {
        drop(lines.add_history_entry(line));
    }
    drop(lines.save_history(file));
}

/// A line with a password is not kept anywhere.
fn remember(lines: &mut Lines, text: &str, file: Option<&PathBuf>) {
    if !line::is_to_be_kept(text) {
        return;
    }
    let kept = lines.add_history_entry(text);
    if let (Ok(true), Some(file)) = (kept, file) {
        // rustyline makes the file itself private.
        let create = |dir| DirBuilder::new().recursive(true).mode(0o700).create(dir);
        let folder = file.parent().map_or(Ok(()), create);
        let saved = folder
            .map_err(ReadlineError::from)
            .and_then(|()| lines.append_history(file));
        // A home that cannot be written costs the memory of this line, and nothing that the user asked for.
        drop(saved);
    }
}

/// Completes commands, their options, and the paths of nodes.
struct Completion {
    client: Client,
    runtime: Handle,
}

impl Completer for Completion {
    type Candidate = Pair;

    fn complete(
        &self,
        line: &str,
        cursor: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<Pair>)> {
        let (start, typed) = words::typed(&line[..cursor]);
        let (client, runtime) = (self.client.clone(), self.runtime.clone());
        let children = move |path: &str| runtime.block_on(complete::children(&client, path));
        let candidates = complete::candidates(line::definition(), typed, children);
        let quoted: Vec<_> = candidates.iter().map(|word| words::quoted(word)).collect();
        // What several have in common is inserted, and that begins with a quotation mark only if all do.
        let are_quoted = candidates
            .iter()
            .zip(&quoted)
            .all(|(word, quoted)| word != quoted);
        let pairs = candidates
            .into_iter()
            .zip(quoted)
            .map(|(word, quoted)| Pair {
                replacement: if are_quoted { quoted } else { word.clone() },
                display: word,
            });
        Ok((start, pairs.collect()))
    }
}

impl Hinter for Completion {
    type Hint = String;
}

impl Highlighter for Completion {}

impl Validator for Completion {}

impl Helper for Completion {}
