//! The command line: what all commands have in common, and how values are written.
//!
//! It starts nothing and sends nothing.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches, Parser};
use secrecy::{ExposeSecret as _, SecretString};

use crate::command::Command;
use crate::failure::Failure;
use crate::output::{Format, Output};
use crate::redact::{HIDDEN, suggests_credentials};
use crate::session::{Session, Settings};

mod remedy;
mod zkcli;

/// A command that was read, and what it needs.
pub(crate) struct Invocation {
    pub(crate) session: Session,
    pub(crate) output: Output,
    pub(crate) command: Command,
}

/// The heading of options that stand before a command or behind it.
const FOR_ALL: &str = "Options for all commands";
const SERVERS: &str = "servers";
const SERVERS_HELP: &str =
    "The servers, as host:port[,host:port…][/chroot] [default: the environment's ZK_SERVERS]";

/// Nodes, watches and locks of an Apache ZooKeeper ensemble.
#[derive(Parser)]
#[command(
    name = "zk",
    version,
    // The last one counts, as with an alias that names some.
    args_override_self = true,
    after_help = "Exit status: 0 if all went well, 1 if the command failed, 2 if the command line is wrong, \
                  69 if no server answered.\nCommands that hold something: that of the command that they run; 75 if it \
                  was not granted, 76 if it was lost.\n\n\
                  Example: zk -s zk1:2181,zk2:2181 lock /locks/report -- ./report.sh"
)]
struct Arguments {
    #[arg(short, long = SERVERS, value_name = "SERVERS", help = SERVERS_HELP, help_heading = FOR_ALL)]
    servers: Option<String>,
    /// How answers are printed
    #[arg(
        short,
        long,
        global = true,
        help_heading = FOR_ALL,
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    output: Format,
    /// Do not say what is held, and for whom this waits
    #[arg(short, long, global = true, help_heading = FOR_ALL)]
    quiet: bool,
    /// How long the session, with its locks, outlives a lost connection
    #[arg(
        long,
        global = true,
        help_heading = FOR_ALL,
        value_parser = duration,
        default_value = "30s",
        value_name = "DURATION"
    )]
    session_timeout: Duration,
    /// Credentials, such as digest:user:password; can be repeated [default: the lines of the environment's ZK_AUTH, which other users cannot see]
    #[arg(long, global = true, help_heading = FOR_ALL, value_name = "SCHEME:CREDENTIALS")]
    auth: Vec<SecretString>,
    /// Read from a server that is cut off from its ensemble, if there is no other
    #[arg(long, global = true, help_heading = FOR_ALL)]
    read_only: bool,
    /// Connect with TLS, as this file for ZooKeeper's Java clients says [default: the environment's ZK_CLIENT_CONFIGURATION]
    #[arg(long, global = true, help_heading = FOR_ALL, value_name = "FILE")]
    client_configuration: Option<PathBuf>,
    #[command(subcommand)]
    command: Command,
}

/// Reads the words of a command line, the program's name first.
///
/// What `--help` and `--version` ask for is printed; the failure that is returned then has no text and the status 0.
pub(crate) fn read(words: impl IntoIterator<Item = OsString>) -> Result<Invocation, Failure> {
    let mut words = words.into_iter();
    let program = words.next();
    let words = program
        .into_iter()
        .chain(zkcli::command_line(words.collect()));
    let (arguments, matches) = parsed::<Arguments>(command_line(), words)?;
    Ok(Invocation {
        session: Session::new(settings(&arguments, &matches)?),
        output: Output::new(arguments.output, arguments.quiet),
        command: arguments.command,
    })
}

/// Reads a line of a shell, which `definition` describes.
pub(crate) fn read_line<T: FromArgMatches>(
    definition: clap::Command,
    words: Vec<OsString>,
) -> Result<T, Failure> {
    parsed(definition, zkcli::command(words)).map(|(line, _)| line)
}

fn parsed<T: FromArgMatches>(
    mut all: clap::Command,
    words: impl IntoIterator<Item = OsString>,
) -> Result<(T, ArgMatches), Failure> {
    let words: Vec<_> = words.into_iter().collect();
    let has_credentials = words
        .iter()
        .any(|word| suggests_credentials(&word.to_string_lossy()));
    let matches = all.try_get_matches_from_mut(words).map_err(|mut error| {
        if has_credentials {
            hide_input(&mut error, &all);
        }
        refused(&error, &all)
    })?;
    let arguments = T::from_arg_matches(&matches).map_err(|error| refused(&error, &all))?;
    Ok((arguments, matches))
}

/// Removes the offending argument from an error, because it may be a misplaced password.
fn hide_input(error: &mut clap::Error, all: &clap::Command) {
    let kind = match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        _ => ContextKind::InvalidValue,
    };
    let Some(ContextValue::String(input)) = error.get(kind) else {
        return;
    };
    // Mistyped options and commands stay, so that the user can find them.
    let is_name = input
        .chars()
        .all(|char| char.is_ascii_alphabetic() || char == '-')
        && (input.starts_with("--") || remedy::nearest_command(input, all).is_some());
    if !input.is_empty() && !is_name {
        error.insert(kind, ContextValue::String(HIDDEN.to_owned()));
    }
}

/// Where to connect, and as whom.
fn settings(arguments: &Arguments, matches: &ArgMatches) -> Result<Settings, Failure> {
    let mut behind = None;
    let mut inner = matches.subcommand();
    while let Some((_, command)) = inner {
        behind = command.get_one::<String>(SERVERS).cloned().or(behind);
        inner = command.subcommand();
    }
    let servers = behind
        .or_else(|| arguments.servers.clone())
        .or_else(|| variable("ZK_SERVERS"));
    let configuration = arguments.client_configuration.clone();
    Ok(Settings {
        servers,
        timeout: arguments.session_timeout,
        auth: credentials(&arguments.auth, "ZK_AUTH")?,
        read_only: arguments.read_only,
        configuration: configuration
            .or_else(|| variable("ZK_CLIENT_CONFIGURATION").map(PathBuf::from)),
    })
}

/// Schemes and credentials: those that are named, or else the lines of a variable.
pub(crate) fn credentials(
    named: &[SecretString],
    variable_name: &str,
) -> Result<Vec<(String, SecretString)>, Failure> {
    let lines = match named {
        [] => variable(variable_name).unwrap_or_default(),
        named => {
            let lines: Vec<_> = named.iter().map(|line| line.expose_secret()).collect();
            lines.join("\n")
        }
    };
    let credentials = lines.lines().map(|line| match line.split_once(':') {
        Some((scheme, auth)) => Ok((scheme.to_owned(), auth.into())),
        None => {
            let text = "credentials have no scheme; write them as digest:user:password";
            Err(Failure::usage(text))
        }
    });
    credentials.collect()
}

/// The session of a command line that is not complete yet.
pub(crate) fn session_of(words: &[OsString]) -> Result<Session, Failure> {
    const CONFIGURATION: &str = "--client-configuration";
    let words = words.iter().skip(1).cloned().collect();
    let mut words = zkcli::command_line(words).into_iter().peekable();
    let (mut servers, mut configuration) = (None, None);
    while let Some(word) = words.next() {
        let text = word.to_string_lossy();
        // Behind some commands `-s` means something else, and a path follows.
        let is_path = |next: &OsString| next.as_encoded_bytes().starts_with(b"/");
        if text == "--servers" || text == "-s" && !words.peek().is_some_and(is_path) {
            servers = words.next().or(servers);
        } else if let Some(named) = text.strip_prefix("--servers=") {
            servers = Some(named.into());
        } else if text == CONFIGURATION {
            configuration = words.next();
        } else if let Some(named) = text.strip_prefix(CONFIGURATION) {
            configuration = named.strip_prefix('=').map(OsString::from);
        }
    }
    let mut named = vec![OsString::from("zk")];
    if let Some(servers) = servers {
        named.extend(["--servers".into(), servers]);
    }
    if let Some(file) = configuration {
        // The shell asks before it has put the home directory in place of this.
        let file = match (
            file.to_str().and_then(|file| file.strip_prefix("~/")),
            std::env::home_dir(),
        ) {
            (Some(below), Some(home)) => home.join(below).into(),
            _ => file,
        };
        named.extend([CONFIGURATION.into(), file]);
    }
    named.push("version".into());
    read(named).map(|invocation| invocation.session)
}

/// The whole command line.
pub(crate) fn command_line() -> clap::Command {
    Arguments::command().mut_subcommands(with_servers)
}

/// The servers can be named behind each command, too; in short where `-s` has no other meaning there.
fn with_servers(command: clap::Command) -> clap::Command {
    let is_free = command
        .get_arguments()
        .all(|argument| argument.get_short() != Some('s'));
    let servers = Arg::new(SERVERS).long(SERVERS).help(SERVERS_HELP);
    let servers = servers.value_name("SERVERS").help_heading(FOR_ALL);
    let servers = if is_free { servers.short('s') } else { servers };
    command.arg(servers).mut_subcommands(with_servers)
}

/// An environment variable that is set to something.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// In one line; the help says the rest.
fn refused(error: &clap::Error, all: &clap::Command) -> Failure {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => match error.print() {
            Ok(()) => Failure::silent(0),
            Err(error) => error.into(),
        },
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand | ErrorKind::MissingSubcommand => {
            Failure::usage(
                "no command is given; zk --help lists them, and zk shell takes them line by line",
            )
        }
        _ => {
            let text = error.to_string();
            let why: Vec<_> = text
                .lines()
                .take_while(|line| !line.is_empty())
                .map(str::trim)
                .collect();
            let why = why.join(" ");
            let why = why.strip_prefix("error: ").unwrap_or(&why);
            let context = |kind| error.get(kind).map(ToString::to_string);
            let remedy = match error.kind() {
                ErrorKind::InvalidSubcommand => context(ContextKind::InvalidSubcommand)
                    .map(|word| remedy::for_command(&word, all)),
                ErrorKind::UnknownArgument => {
                    // "Usage: zk lock …" names the command.
                    let usage = context(ContextKind::Usage).unwrap_or_default();
                    let command = usage.split_whitespace().nth(2);
                    let command = command.and_then(|name| all.find_subcommand(name));
                    context(ContextKind::InvalidArg)
                        .and_then(|word| remedy::for_argument(&word, command))
                }
                _ => None,
            };
            let remedy = remedy.as_deref().unwrap_or("--help shows how to write it");
            Failure::usage(format!("{why}; {remedy}"))
        }
    }
}

/// Reads `500ms`, `5s`, `2m`, `1h` or `30d`.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let unit = text.find(|c: char| !c.is_ascii_digit());
    let (number, unit) = text.split_at(unit.unwrap_or(text.len()));
    let ms_each = match unit {
        "ms" => Some(1),
        "s" => Some(1_000),
        "m" => Some(60_000),
        "h" => Some(3_600_000),
        "d" => Some(86_400_000),
        _ => None,
    };
    let ms = number
        .parse::<u64>()
        .ok()
        .zip(ms_each)
        .and_then(|(number, each)| number.checked_mul(each));
    ms.map(Duration::from_millis)
        .ok_or_else(|| "a duration is written 500ms, 5s or 2m".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_a_unit() {
        for (text, ms) in [
            ("500ms", 500),
            ("5s", 5_000),
            ("2m", 120_000),
            ("1h", 3_600_000),
            ("30d", 2_592_000_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in [
            "",
            "5",
            "s",
            "-5s",
            "5 s",
            "1.5s",
            "5x",
            "99999999999999999999s",
            "9999999999999999999h",
        ] {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_command_line_is_well_formed_and_every_command_has_an_example() {
        let command = command_line();
        command.clone().debug_assert();
        let mut commands: Vec<_> = command.get_subcommands().collect();
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands());
            let help = command.clone().render_help().to_string();
            assert!(help.contains("Example: zk "), "{help}");
            let help = command.clone().render_long_help().to_string();
            let text = help.split("Usage:").next().unwrap();
            assert!(text.lines().all(|line| line.len() <= 100), "{text}");
        }
    }
}
