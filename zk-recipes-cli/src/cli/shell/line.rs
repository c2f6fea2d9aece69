//! Parsing of lines entered in `zk shell`. A line can contain any `zk` command or a shell built-in.

use std::ffi::OsString;

use clap::{CommandFactory, Parser, Subcommand, ValueEnum};

use super::tokenizer;
use crate::cli::arguments;
use crate::cli::dispatch::Command;
use crate::failure::Failure;
use crate::output::{Format, Output};
use crate::redact::{HIDDEN, suggests_credentials};

/// A parsed shell line, including the global options available in the shell.
#[derive(Debug, Parser)]
#[command(
    name = "zk",
    about = "Commands available in zk shell",
    no_binary_name = true,
    disable_version_flag = true
)]
struct Arguments {
    /// Output format
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT")]
    output: Option<Format>,
    /// Suppress status messages, and the progress that is shown on a terminal
    #[arg(short, long, global = true)]
    quiet: bool,
    #[command(subcommand)]
    line: Line,
}

#[derive(Debug, Subcommand)]
pub(super) enum Line {
    #[command(flatten)]
    Command(Command),
    /// Close the current session and connect to other servers
    #[command(after_help = "Example: connect zk1:2181,zk2:2181/app")]
    Connect {
        #[arg(help = "Servers to connect to, as host:port[,host:port…][/chroot]")]
        servers: String,
    },
    /// Close the session, removing its ephemeral nodes and watches
    ///
    /// The next command starts a new session.
    #[command(after_help = "Example: close")]
    Close,
    /// List recent commands with their history numbers
    #[command(after_help = "Example: history")]
    History,
    /// Run a command from the history again
    #[command(after_help = "Example: redo 3")]
    Redo {
        /// History number of the command, as shown in its prompt
        number: usize,
    },
    /// Show or set whether watch events are printed
    #[command(name = "printwatches", after_help = "Example: printwatches off")]
    PrintWatches {
        #[arg(value_enum)]
        state: Option<Switch>,
    },
    /// Exit the shell
    #[command(alias = "exit", after_help = "Example: quit")]
    Quit,
}

/// An `on` or `off` argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Switch {
    On,
    Off,
}

/// Returns the clap definition of a shell line.
pub(crate) fn definition() -> clap::Command {
    arguments::help::group_commands(Arguments::command())
}

pub(super) fn is_blank_or_comment(text: &str) -> bool {
    let text = text.trim_start();
    text.is_empty() || text.starts_with('#')
}

/// Parses a line. Returns the parsed command and the output settings to run it with.
pub(super) fn parse(text: &str, output: &Output) -> Result<(Line, Output), Failure> {
    let mut args = tokenizer::split(text).map_err(Failure::usage)?;
    if args.len() > 1 && args[0] == "zk" {
        // Accept a leading `zk`, so that examples from the help text can be pasted.
        args.remove(0);
    }
    let args = args.into_iter().map(OsString::from).collect();
    let Arguments {
        output: format,
        quiet,
        line,
    } = arguments::parse_shell_line(definition(), args)?;
    Ok((line, output.clone().with_overrides(format, quiet)))
}

/// Returns whether `text` can be stored in the history without leaking a password.
///
/// A line without a known command counts as unsafe, because it may be a mistyped `addauth`.
pub(super) fn is_safe_for_history(text: &str) -> bool {
    let definition = definition();
    let is_safe = |line: &str| {
        let args = tokenizer::split(line).unwrap_or_default();
        let is_command = |arg: &String| definition.find_subcommand(arg).is_some();
        args.iter().any(is_command) && !args.iter().any(|arg| suggests_credentials(arg))
    };
    // Pasted text can contain several lines.
    let mut lines = text.lines().filter(|line| !line.trim().is_empty());
    !text.trim().is_empty() && lines.all(is_safe)
}

/// Formats a line for `history`, hiding its arguments if they may contain a password.
pub(super) fn redact(text: &str) -> String {
    if is_safe_for_history(text) {
        return text.to_owned();
    }
    let first = text.split_whitespace().next().unwrap_or_default();
    match definition().find_subcommand(first) {
        Some(_) => format!("{first} {HIDDEN}"),
        None => HIDDEN.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_with_passwords_are_excluded_from_history() {
        for line in [
            "ls /",
            "-o json get /a",
            "lock /a -- ./work",
            "setAcl /a auth::cdrwa",
            "ls /\n\nls /auth",
        ] {
            assert!(is_safe_for_history(line), "{line}");
        }
        for line in [
            "",
            "addauth digest bob:secret",
            "addAuth digest bob:secret",
            "adauth digest bob:secret",
            "lock /a --auth digest:bob:secret",
            "diff /a --to zk9 --to-auth digest:bob:secret",
            "lock /a --auth=token:secret",
            "setAcl /a auth:bob:secret:cdrwa",
            "setAcl /a auth::r,auth:bob:secret:cdrwa",
            "create /a --acl=digest:bob:hash:cdrwa",
            "ls /\nadauth token secret",
        ] {
            assert!(!is_safe_for_history(line), "{line}");
        }
    }
}
