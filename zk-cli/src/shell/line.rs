//! What a line of the shell can say: every command of `zk`, and some that only a shell has a use for.

use std::ffi::OsString;

use clap::{CommandFactory, Parser, Subcommand, ValueEnum};

use super::tokenizer;
use crate::arguments;
use crate::command::Command;
use crate::failure::Failure;
use crate::output::{Format, Output};
use crate::redact::{HIDDEN, suggests_credentials};

/// A line, with the options that every command takes here.
#[derive(Debug, Parser)]
#[command(
    name = "zk",
    about = "What a line of zk shell can say",
    no_binary_name = true,
    disable_version_flag = true
)]
struct Arguments {
    /// How answers are printed
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT")]
    output: Option<Format>,
    /// Do not say what is held, and for whom this waits
    #[arg(short, long, global = true)]
    quiet: bool,
    #[command(subcommand)]
    line: Line,
}

#[derive(Debug, Subcommand)]
pub(super) enum Line {
    #[command(flatten)]
    Command(Command),
    /// End this session, and begin one with other servers
    #[command(after_help = "Example: connect zk1:2181,zk2:2181/app")]
    Connect {
        #[arg(help = "The servers, as host:port[,host:port…][/chroot]")]
        servers: String,
    },
    /// End this session, with its ephemeral nodes and its watches. The next command begins another one
    #[command(after_help = "Example: close")]
    Close,
    /// List the lines of this shell, with the numbers that redo takes
    #[command(after_help = "Example: history")]
    History,
    /// Do again what a line said
    #[command(after_help = "Example: redo 3")]
    Redo {
        /// The line's number, which its prompt had
        number: usize,
    },
    /// Say whether the events of watches are shown, or change that
    #[command(name = "printwatches", after_help = "Example: printwatches off")]
    PrintWatches {
        #[arg(value_enum)]
        state: Option<Switch>,
    },
    /// End the shell
    #[command(alias = "exit", after_help = "Example: quit")]
    Quit,
}

/// Whether something is to happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Switch {
    On,
    Off,
}

/// All lines, with their options.
pub(crate) fn definition() -> clap::Command {
    Arguments::command()
}

/// Whether a line has nothing, or a comment.
pub(super) fn is_blank_or_comment(text: &str) -> bool {
    let text = text.trim_start();
    text.is_empty() || text.starts_with('#')
}

/// Reads a line, and how its answer is to be printed.
pub(super) fn parse(text: &str, output: &Output) -> Result<(Line, Output), Failure> {
    let mut args = tokenizer::split(text).map_err(Failure::usage)?;
    if args.len() > 1 && args[0] == "zk" {
        // As the examples of the help have it.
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

/// Whether a line may be remembered: nobody's password can stand there. Behind a command that does not exist, there may be one.
pub(super) fn is_safe_for_history(text: &str) -> bool {
    let definition = definition();
    let is_safe = |line: &str| {
        let args = tokenizer::split(line).unwrap_or_default();
        let is_command = |arg: &String| definition.find_subcommand(arg).is_some();
        args.iter().any(is_command) && !args.iter().any(|arg| suggests_credentials(arg))
    };
    // Pasted text has several lines.
    let mut lines = text.lines().filter(|line| !line.trim().is_empty());
    !text.trim().is_empty() && lines.all(is_safe)
}

/// Returns a line as `history` lists it: without its arguments if they may hold a password.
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
