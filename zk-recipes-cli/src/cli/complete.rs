//! Tab completion for commands, options and node paths.
//!
//! `zk shell` calls [`candidates`] directly. Bash, zsh and fish use the scripts that
//! `zk completion` generates. On each Tab press, these scripts set an environment variable and run
//! `zk`. [`try_complete`] detects that variable and prints the completions.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::time::Duration;

use clap::ValueHint;
use clap_complete::engine::{self, ArgValueCompleter, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};
use zk_client::Client;

use crate::cli::arguments;
use crate::failure::Failure;

/// The environment variable that names the shell requesting completions. This is the variable that
/// `clap_complete` reads by default.
const COMPLETE_ENV_VAR: &str = "COMPLETE";
/// Timeout for listing a node's children. It is short because the prompt is blocked during the
/// request.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Arguments with one of these clap value names are completed as node paths.
const PATH_VALUE_NAMES: [&str; 5] = ["PATH", "FROM", "TO", "FIRST", "SECOND"];

/// Returns the completions for the last argument, using `children` to list the children of a node.
pub(crate) fn candidates(
    definition: clap::Command,
    args: Vec<String>,
    children: impl Fn(&str) -> Vec<String> + Clone + Send + Sync + 'static,
) -> Vec<String> {
    let last = args.len().saturating_sub(1);
    let args = args.into_iter().map(OsString::from).collect();
    let found = engine::complete(
        &mut with_path_completion(definition, children),
        args,
        last,
        None,
    );
    // The engine only fails on file completion, or if the line is already invalid.
    let found = found.unwrap_or_default();
    let found = found.iter().filter(|candidate| !candidate.is_hide_set());
    found
        .map(|candidate| candidate.get_value().to_string_lossy().into_owned())
        .collect()
}

/// Returns the names of a node's children, or an empty list on error or timeout.
pub(crate) async fn fetch_children(client: &Client, path: &str) -> Vec<String> {
    match tokio::time::timeout(LOOKUP_TIMEOUT, client.get_children(path).send()).await {
        Ok(Ok(children)) => children.names,
        _ => Vec::new(),
    }
}

/// Prints completions if a shell is requesting them. Returns `false` if this is not a completion
/// request.
pub(crate) fn try_complete() -> Result<bool, Failure> {
    if std::env::var_os(COMPLETE_ENV_VAR).is_none() {
        return Ok(false);
    }
    let mut args: Vec<_> = std::env::args_os().collect();
    if std::env::var_os(COMPLETE_ENV_VAR).is_some_and(|shell| shell != "fish") {
        args = args.into_iter().map(unquote).collect();
    }
    let typed: Vec<_> = args
        .iter()
        .skip_while(|arg| *arg != "--")
        .skip(1)
        .cloned()
        .collect();
    let definition = || {
        let typed = typed.clone();
        with_path_completion(arguments::cli_definition(), move |path| {
            fetch_children_blocking(&typed, path)
        })
    };
    let current_dir = std::env::current_dir().ok();
    let completed =
        CompleteEnv::with_factory(definition).try_complete(args, current_dir.as_deref());
    completed.map_err(|error| Failure::usage(error.to_string()))
}

/// Lists a node's children using a temporary session. The connection options are taken from the
/// partial command line in `typed`.
fn fetch_children_blocking(typed: &[OsString], path: &str) -> Vec<String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    // Offer no paths if setup fails. The user sees the error when the command actually runs.
    let (Ok(session), Ok(runtime)) = (arguments::session_from_partial_args(typed), runtime) else {
        return Vec::new();
    };
    let names = runtime.block_on(async {
        let names = fetch_children(session.client().ok()?, path).await;
        session.close().await;
        Some(names)
    });
    runtime.shutdown_background();
    names.unwrap_or_default()
}

/// Attaches node path completion to `definition` and its subcommands.
///
/// Also disables file name completion for all arguments except `FILE` and `CMD`.
fn with_path_completion(
    definition: clap::Command,
    children: impl Fn(&str) -> Vec<String> + Clone + Send + Sync + 'static,
) -> clap::Command {
    let subcommand_children = children.clone();
    let definition = definition
        .mut_subcommands(move |command| with_path_completion(command, subcommand_children.clone()));
    definition.mut_args(move |argument| {
        let value = argument.get_value_names().and_then(<[_]>::first);
        let value = value.map_or_else(
            || argument.get_id().as_str().to_uppercase(),
            ToString::to_string,
        );
        if PATH_VALUE_NAMES.contains(&value.as_str()) {
            let children = children.clone();
            return argument.add(ArgValueCompleter::new(move |typed: &OsStr| {
                let paths = complete_path(&typed.to_string_lossy(), &children);
                paths.into_iter().map(CompletionCandidate::new).collect()
            }));
        }
        match value.as_str() {
            "FILE" | "CMD" => argument,
            _ if argument.get_action().takes_values() => argument.value_hint(ValueHint::Other),
            _ => argument,
        }
    })
}

/// Returns the node paths that start with `typed`.
///
/// If only one path matches, its children are returned too. This stops the shell from appending a
/// space, so the user can continue typing the path.
fn complete_path(typed: &str, children: impl Fn(&str) -> Vec<String>) -> Vec<String> {
    let (parent, name) = typed.rsplit_once('/').unwrap_or_default();
    if !typed.is_empty() && !typed.starts_with('/') {
        return Vec::new();
    }
    let child_paths = |parent: &str| -> BTreeSet<_> {
        let names = children(if parent.is_empty() { "/" } else { parent });
        names
            .into_iter()
            .map(|name| format!("{parent}/{name}"))
            .collect()
    };
    let prefix = format!("{parent}/{name}");
    let mut paths = child_paths(parent);
    paths.retain(|path| path.starts_with(&prefix));
    if paths.len() == 1
        && let Some(only) = paths.first().cloned()
    {
        paths.extend(child_paths(&only));
    }
    paths.into_iter().collect()
}

/// Removes quotes and backslash escapes from an argument. Bash and zsh pass arguments to the
/// completer exactly as they were typed.
fn unquote(arg: OsString) -> OsString {
    // Typed input is valid UTF-8 in practice, so leave anything else unchanged.
    let Some(text) = arg.to_str() else {
        return arg;
    };
    let (mut plain, mut quote, mut chars) = (String::new(), None, text.chars());
    while let Some(ch) = chars.next() {
        match (ch, quote) {
            ('\\', None | Some('"')) => plain.extend(chars.next()),
            ('"' | '\'', None) => quote = Some(ch),
            (_, Some(open)) if ch == open => quote = None,
            _ => plain.push(ch),
        }
    }
    plain.into()
}

/// Returns the script that registers `zk` completion with `shell`.
pub(crate) fn registration_script(shell: &str) -> Result<Vec<u8>, Failure> {
    if shell == "bash" {
        return Ok(include_bytes!("complete.bash").to_vec());
    }
    let shells = Shells::builtins();
    let shell = shells
        .completer(shell)
        .expect("clap only accepts shells that have a built-in completer");
    let mut script = Vec::new();
    shell.write_registration(COMPLETE_ENV_VAR, "zk", "zk", "zk", &mut script)?;
    Ok(script)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn children(path: &str) -> Vec<String> {
        let names: &[&str] = match path {
            "/" => &["app", "apple", "zookeeper"],
            "/app" => &["b", "a"],
            "/app/a" => &["x y"],
            _ => &[],
        };
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn path_completion_includes_children_of_unique_match() {
        for (typed, expected) in [
            ("", &["/app", "/apple", "/zookeeper"][..]),
            ("/", &["/app", "/apple", "/zookeeper"]),
            ("/ap", &["/app", "/apple"]),
            ("/appl", &["/apple"]),
            ("/app/", &["/app/a", "/app/b"]),
            ("/app/a", &["/app/a", "/app/a/x y"]),
            ("/none/", &[]),
            ("app", &[]),
        ] {
            assert_eq!(complete_path(typed, children), expected, "{typed}");
        }
    }

    #[test]
    fn unquote_removes_shell_quoting() {
        for (typed, expected) in [
            ("/a", "/a"),
            ("/a\\ b", "/a b"),
            ("'/a b", "/a b"),
            ("\"/a \\\"b", "/a \"b"),
            ("'it\\s'", "it\\s"),
        ] {
            assert_eq!(unquote(typed.into()), expected, "{typed}");
        }
    }

    #[test]
    fn completions_depend_on_argument_position() {
        let complete = |line: &[&str]| {
            let args = line.iter().map(|arg| (*arg).to_owned()).collect();
            candidates(crate::cli::shell::definition(), args, children)
        };
        assert_eq!(complete(&["getA"]), ["getAcl", "getAllChildrenNumber"]);
        assert_eq!(complete(&["get", "-s", "/appl"]), ["/apple"]);
        assert!(complete(&["get", "--out"]).contains(&"--output".to_owned()));
        assert_eq!(complete(&["get", "-o", "j"]), ["json"]);
        assert_eq!(complete(&["printwatches", "o"]), ["on", "off"]);
        assert!(
            complete(&["set", "/app", "Car"]).is_empty(),
            "node data must not be completed as a file name"
        );
    }
}
