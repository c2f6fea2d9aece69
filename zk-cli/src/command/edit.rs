//! `edit`: a node's data in an editor.

use std::io::{ErrorKind, Write};
use std::path::Path;

use bytes::Bytes;
use clap::Args;
use serde_json::Value;
use tempfile::TempPath;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use crate::failure::Failure;
use crate::output::{Output, answer};
use crate::session::Session;

/// Change a node's data in an editor
///
/// That is the one of $VISUAL or $EDITOR, or vi. Nothing is written if the text is the same, if the
/// editor fails, or if somebody else has written the node meanwhile: then the text stays in a file
/// that only you can read. An editor with a window has to wait for you, as "code --wait" does. Data
/// without a line end behind it stays without one, though editors add it.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk edit /app/config")]
pub(crate) struct Edit {
    /// The node
    path: String,
}

impl Edit {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        let before = client.get_data(path).await?;
        let draft = draft(path, &before.data).map_err(unusable)?;
        let edited = edit(&draft).await;
        let after = std::fs::read(&draft).map_err(|error| match error.kind() {
            ErrorKind::NotFound => {
                let text = "the editor has left no file; nothing was written";
                Failure::new(format!("{path}: {text}"))
            }
            _ => unusable(error),
        })?;
        let after = without_added_end(&before.data, after);
        if after == before.data {
            edited?;
            let (stat, is_written) = (before.stat, false);
            return Ok(output.print(&answer::Edited {
                path,
                stat,
                is_written,
            })?);
        }
        let mut writes = "set";
        let written = match edited {
            Ok(()) => {
                async {
                    // A node that was created again during the edit can have the same version.
                    client.sync(path).await?;
                    let now = client.exists(path).await?;
                    if now.is_some_and(|now| now.czxid != before.stat.czxid) {
                        let text = "the node was deleted and created again; nothing was written";
                        return Err(Failure::new(format!("{path}: {text}")));
                    }
                    let set = client.set_data(path, after).version(before.stat.version);
                    // Whoever else writes the same text at the same time wants the same.
                    set.idempotent().await.map_err(|error| {
                        if error.is_bad_version() {
                            let text = "somebody else has written it meanwhile, and get shows what";
                            return Failure::new(format!("{path}: {text}"));
                        }
                        if error.is_no_node() {
                            writes = "create";
                            let text = "somebody else has deleted it meanwhile";
                            return Failure::new(format!("{path}: {text}"));
                        }
                        error.into()
                    })
                }
                .await
            }
            Err(failure) => Err(failure),
        };
        match written {
            Ok(stat) => {
                let is_written = true;
                Ok(output.print(&answer::Edited {
                    path,
                    stat,
                    is_written,
                })?)
            }
            Err(failure) => {
                let file = draft.keep().map_err(|error| unusable(error.error))?;
                let file = file.display();
                Err(failure.and(format!(
                    "your text is in {file}; {writes} {} --file {file} writes it",
                    quoted(path)
                )))
            }
        }
    }
}

/// For a command line: others gave the node its name, and none of it may be run.
fn quoted(path: &str) -> String {
    let is_plain = |letter: char| letter.is_alphanumeric() || "/._:-".contains(letter);
    match path.chars().all(is_plain) {
        true => path.to_owned(),
        false => format!("'{}'", path.replace('\'', r"'\''")),
    }
}

/// A file with the data, which nobody else can read. Dropping it deletes the file.
fn draft(path: &str, data: &Bytes) -> std::io::Result<TempPath> {
    let mut file = tempfile::Builder::new()
        .prefix("zk-")
        .suffix(&suffix(path, data))
        .tempfile()?;
    file.write_all(data)?;
    Ok(file.into_temp_path())
}

/// From the node's name, so that editors know what kind of text it is.
fn suffix(path: &str, data: &[u8]) -> String {
    let name = path.rsplit('/').next().unwrap_or_default();
    let is_plain = |letter: char| letter.is_alphanumeric() || "._-".contains(letter);
    let letters = name
        .chars()
        .map(|letter| if is_plain(letter) { letter } else { '_' });
    // The end is what counts, and names of files cannot have any length.
    let mut letters: Vec<_> = letters.rev().take(50).collect();
    letters.reverse();
    let name: String = letters.into_iter().collect();
    let is_json = || {
        let value = serde_json::from_slice(data);
        matches!(value, Ok(Value::Object(_) | Value::Array(_)))
    };
    match !name.contains('.') && is_json() {
        true => format!("-{name}.json"),
        false => format!("-{name}"),
    }
}

/// Waits until the editor has ended well, while the session goes on.
async fn edit(file: &Path) -> Result<(), Failure> {
    let variables = ["VISUAL", "EDITOR"].iter().filter_map(std::env::var_os);
    let editor = variables.into_iter().find(|editor| !editor.is_empty());
    let editor = editor.map_or_else(
        || "vi".to_owned(),
        |editor| editor.to_string_lossy().into_owned(),
    );
    // What is typed there is for the editor alone: Ctrl-C must not end this process and leave the editor behind.
    let typed = [SignalKind::interrupt(), SignalKind::quit()].map(signal);
    // It may have arguments of its own, as in "code --wait", and variables before it. The shell must not stay: Ctrl-C would end it.
    let ended = Command::new("sh")
        .args(["-c", &format!("exec env {editor} \"$@\""), &editor])
        .arg(file)
        .status()
        .await;
    drop(typed);
    match ended {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure::new(format!(
            "the editor {editor:?} has failed: {status}; set EDITOR to another one"
        ))),
        Err(error) => Err(Failure::new(format!(
            "no shell can be started: {error}; end some processes"
        ))),
    }
}

/// Editors end the last line.
fn without_added_end(before: &[u8], mut after: Vec<u8>) -> Vec<u8> {
    if !before.ends_with(b"\n") && after.ends_with(b"\n") {
        after.pop();
    }
    after
}

fn unusable(error: std::io::Error) -> Failure {
    let folder = std::env::temp_dir();
    let folder = folder.display();
    Failure::new(format!(
        "there can be no file in {folder}: {error}; set TMPDIR to another folder"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_have_names_by_which_editors_know_them() {
        for (path, data, expected) in [
            ("/app/config.toml", "{}", "-config.toml"),
            ("/app/config", "{}", "-config.json"),
            ("/app/config", "5", "-config"),
            ("/a b;c", "", "-a_b_c"),
            ("/", "", "-"),
        ] {
            assert_eq!(suffix(path, data.as_bytes()), expected);
        }
        let long = "x".repeat(500) + ".yaml";
        assert_eq!(suffix(&long, b"").len(), 51);
    }

    #[test]
    fn only_the_line_end_that_an_editor_adds_is_taken_away() {
        for (before, after, expected) in [
            ("5", "6\n", "6"),
            ("5\n", "6\n", "6\n"),
            ("", "a\nb\n", "a\nb"),
            ("5", "6\n\n", "6\n"),
            ("5", "6", "6"),
        ] {
            let left = without_added_end(before.as_bytes(), after.into());
            assert_eq!(left, expected.as_bytes());
        }
    }
}
