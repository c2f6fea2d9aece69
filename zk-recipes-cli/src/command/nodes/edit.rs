//! The `edit` command, which opens a node's data in a text editor.

use std::io::{ErrorKind, Write};
use std::path::Path;

use bytes::Bytes;
use clap::Args;
use serde_json::Value;
use tempfile::TempPath;

use crate::failure::Failure;
use crate::output::{Output, view};
use crate::session::Session;
use crate::sys::{self, Signal};
use crate::values::SHELL_AUTH_VAR;

/// Edit a node's data in a text editor
///
/// Uses $VISUAL, $EDITOR or vi (notepad on Windows). A graphical editor must block until the file
/// is closed, as "code --wait" does. If the editor adds a trailing newline that the original data did
/// not have, the newline is removed.
///
/// Nothing is written if the data is unchanged. If the editor fails or another client modifies the
/// node in the meantime, nothing is written and your changes are kept in a file that only you can
/// read.
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, after_help = "Example: zk edit /app/config")]
pub(crate) struct Edit {
    /// Path of the node
    path: String,
}

impl Edit {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<(), Failure> {
        let (client, path) = (session.client()?, self.path.as_str());
        let before = client.get_data(path).await?;
        let draft = create_draft(path, &before.data).map_err(temp_file_failure)?;
        let editor_result = run_editor(&draft).await;
        let after = std::fs::read(&draft).map_err(|error| match error.kind() {
            ErrorKind::NotFound => {
                let message = "the temporary file no longer exists after the editor exited; \
                    nothing was written";
                Failure::new(format!("{path}: {message}"))
            }
            _ => temp_file_failure(error),
        })?;
        let after = strip_added_newline(&before.data, after);
        if after == before.data {
            editor_result?;
            let (stat, is_written) = (before.stat, false);
            return Ok(output.print(&view::Edited {
                path,
                stat,
                is_written,
            })?);
        }
        let mut retry_command = "set";
        let written = match editor_result {
            Ok(()) => {
                async {
                    // The version check alone is not enough, because a node that was deleted and
                    // recreated during the edit can have the same version.
                    client.sync(path).await?;
                    let current = client.exists(path).await?;
                    if current.is_some_and(|current| current.czxid != before.stat.czxid) {
                        let message = "the node was deleted and recreated during the edit; nothing \
                            was written";
                        return Err(Failure::new(format!("{path}: {message}")));
                    }
                    let set = client.set_data(path, after).version(before.stat.version);
                    // If another client concurrently wrote identical data, treating that as success
                    // is harmless.
                    set.idempotent().await.map_err(|error| {
                        if error.is_bad_version() {
                            let message =
                                "another client modified the node during the edit (BadVersion); \
                                 use `get` to see the current data";
                            return Failure::new(format!("{path}: {message}"));
                        }
                        if error.is_no_node() {
                            retry_command = "create";
                            let message = "another client deleted the node during the edit \
                                (NoNode)";
                            return Failure::new(format!("{path}: {message}"));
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
                Ok(output.print(&view::Edited {
                    path,
                    stat,
                    is_written,
                })?)
            }
            Err(failure) => {
                let file = draft
                    .keep()
                    .map_err(|error| temp_file_failure(error.error))?;
                let file = file.display();
                Err(failure.with_note(format!(
                    "your changes are saved in {file}; to apply them, run: {retry_command} {} \
                     --file {file}",
                    shell_quote(path)
                )))
            }
        }
    }
}

/// Quotes `path` for use in a shell command. This prevents command injection through untrusted node
/// names.
fn shell_quote(path: &str) -> String {
    let is_plain = |ch: char| ch.is_alphanumeric() || "/._:-".contains(ch);
    if path.chars().all(is_plain) {
        path.to_owned()
    } else {
        format!("'{}'", path.replace('\'', r"'\''"))
    }
}

/// Writes `data` to a temporary file that only the owner can read. The file is deleted on drop.
fn create_draft(path: &str, data: &Bytes) -> std::io::Result<TempPath> {
    let mut file = tempfile::Builder::new()
        .prefix("zk-")
        .suffix(&draft_suffix(path, data))
        .tempfile()?;
    file.write_all(data)?;
    Ok(file.into_temp_path())
}

/// Derives a file name suffix from the node's name and data, so that editors can detect the file
/// type.
fn draft_suffix(path: &str, data: &[u8]) -> String {
    let name = path.rsplit('/').next().unwrap_or_default();
    let is_plain = |ch: char| ch.is_alphanumeric() || "._-".contains(ch);
    let chars = name.chars().map(|ch| if is_plain(ch) { ch } else { '_' });
    // File names are limited in length. Keep the end, which has the extension.
    let mut chars: Vec<_> = chars.rev().take(50).collect();
    chars.reverse();
    let name: String = chars.into_iter().collect();
    let is_json = || {
        let value = serde_json::from_slice(data);
        matches!(value, Ok(Value::Object(_) | Value::Array(_)))
    };
    if !name.contains('.') && is_json() {
        format!("-{name}.json")
    } else {
        format!("-{name}")
    }
}

/// Opens `file` in the user's editor and waits for the editor to exit, without blocking the
/// runtime. Returns an error if the editor fails.
async fn run_editor(file: &Path) -> Result<(), Failure> {
    let variables = ["VISUAL", "EDITOR"].iter().filter_map(std::env::var_os);
    let editor = variables.into_iter().find(|editor| !editor.is_empty());
    let editor = editor.map_or_else(
        || sys::DEFAULT_EDITOR.to_owned(),
        |editor| editor.to_string_lossy().into_owned(),
    );
    // Catch Ctrl-C and Ctrl-\, which are meant for the editor. They would otherwise kill `zk` and
    // leave the editor running.
    let signal_handlers = [Signal::SIGINT, Signal::SIGQUIT].map(sys::listen);
    let mut command = sys::editor_command(&editor, file);
    let result = command.env_remove(SHELL_AUTH_VAR).status().await;
    drop(signal_handlers);
    match result {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure::new(format!(
            "editor {editor:?} failed: {status}; set VISUAL or EDITOR to use a different editor"
        ))),
        Err(error) => Err(Failure::new(format!(
            "failed to start a shell to run the editor: {error}; check the process limit"
        ))),
    }
}

/// Removes the trailing newline that editors add, unless the original data ended with one.
fn strip_added_newline(before: &[u8], mut after: Vec<u8>) -> Vec<u8> {
    if !before.ends_with(b"\n") && after.ends_with(b"\n") {
        after.pop();
        after.pop_if(|byte| cfg!(windows) && *byte == b'\r');
    }
    after
}

fn temp_file_failure(error: std::io::Error) -> Failure {
    let dir = std::env::temp_dir();
    let dir = dir.display();
    Failure::new(format!(
        "failed to use a temporary file in {dir}: {error}; set TMPDIR to another directory"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn draft_suffix_indicates_file_type() {
        for (path, data, expected) in [
            ("/app/config.toml", "{}", "-config.toml"),
            ("/app/config", "{}", "-config.json"),
            ("/app/config", "5", "-config"),
            ("/a b;c", "", "-a_b_c"),
            ("/", "", "-"),
        ] {
            assert_eq!(draft_suffix(path, data.as_bytes()), expected);
        }
        let long = "x".repeat(500) + ".yaml";
        assert_eq!(draft_suffix(&long, b"").len(), 51);
    }

    #[test]
    fn trailing_newline_is_stripped_only_if_editor_added_it() {
        for (before, after, expected) in [
            ("5", "6\n", "6"),
            ("5\n", "6\n", "6\n"),
            ("", "a\nb\n", "a\nb"),
            ("5", "6\n\n", "6\n"),
            ("5", "6", "6"),
        ] {
            let stripped = strip_added_newline(before.as_bytes(), after.into());
            assert_eq!(stripped, expected.as_bytes());
        }
    }
}
