//! Command-line parsing: global options and usage errors.
//!
//! Parsing does not spawn tasks or open connections.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches, Parser};
use secrecy::SecretString;
use zk_client::ClientConfig;

use crate::cli::dispatch::Command;
use crate::failure::{Failure, FailureKind};
use crate::output::{Format, Output};
use crate::redact::{HIDDEN, suggests_credentials};
use crate::session::Session;
use crate::values::{SHELL_AUTH_VAR, credentials_from_env, parse_credentials, parse_duration};

pub(crate) mod help;
mod suggestions;
mod zkcli;

/// A parsed command, along with its session and output settings.
pub(crate) struct Invocation {
    pub(crate) session: Session,
    pub(crate) output: Output,
    pub(crate) command: Command,
}

/// The help heading for options that are accepted both before and after the subcommand.
const GLOBAL_OPTIONS_HEADING: &str = "Global options";
/// Shorter than the library's default, so that the locks of a killed command are released sooner.
const DEFAULT_SESSION_TIMEOUT: Duration = Duration::from_secs(30);
const SERVERS: &str = "servers";
const SERVERS_HELP: &str =
    "Connect string, as host:port[,host:port…][/chroot] [default: $ZK_SERVERS]";

/// Command-line client for Apache ZooKeeper nodes, watches and locks.
#[derive(Parser)]
#[command(
    name = "zk",
    version,
    // The last occurrence of an option wins, so users can override options set by a shell alias.
    args_override_self = true,
    after_help = "Exit status: 0 on success, 1 on failure, 2 on a usage error, 69 if no server \
                  responded.\n\
                  Commands that hold a lock or similar resource exit with the status of the child \
                  command,\n\
                  75 if the resource was not acquired, or 76 if it was lost.\n\n\
                  Example: zk -s zk1:2181,zk2:2181 lock /locks/report -- ./report.sh"
)]
struct Arguments {
    #[arg(short, long = SERVERS, value_name = "SERVERS", help = SERVERS_HELP, help_heading = GLOBAL_OPTIONS_HEADING)]
    servers: Option<String>,
    /// Output format
    #[arg(
        short,
        long,
        global = true,
        help_heading = GLOBAL_OPTIONS_HEADING,
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    output: Format,
    /// Suppress status messages, and the progress that is shown on a terminal
    #[arg(short, long, global = true, help_heading = GLOBAL_OPTIONS_HEADING)]
    quiet: bool,
    /// Session timeout; locks are lost on expiry [default: $ZK_SESSION_TIMEOUT or 30s]
    #[arg(
        long,
        global = true,
        help_heading = GLOBAL_OPTIONS_HEADING,
        value_parser = parse_duration,
        value_name = "DURATION"
    )]
    session_timeout: Option<Duration>,
    /// Credentials, such as digest:user:password [default: $ZK_AUTH]
    ///
    /// Repeat the option to add more credentials, or put one entry per line in ZK_AUTH.
    ///
    /// Prefer ZK_AUTH for passwords, because other users can see the command line.
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS_HEADING, value_name = "SCHEME:CREDENTIALS")]
    auth: Vec<SecretString>,
    /// Fall back to a read-only server if no quorum is reachable
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS_HEADING)]
    read_only: bool,
    /// Java properties file for TLS and SASL [default: $ZK_CLIENT_CONFIGURATION]
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS_HEADING, value_name = "FILE")]
    client_configuration: Option<PathBuf>,

    /// JAAS file with SASL credentials in its Client section [default: $ZK_SASL_JAAS_FILE]
    ///
    /// Without a file, set ZK_SASL_USER and ZK_SASL_PASSWORD for a password, ZK_SASL_KEYTAB for a
    /// Kerberos keytab, or ZK_SASL_KERBEROS=true for the tickets from kinit.
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS_HEADING, value_name = "FILE")]
    jaas: Option<PathBuf>,
    #[command(subcommand)]
    command: Command,
}

/// Parses a full command line, starting with the program name.
///
/// For `--help` and `--version`, prints the text and returns a silent [`Failure`] with status 0.
pub(crate) fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Invocation, Failure> {
    let mut args = args.into_iter();
    let program = args.next();
    let args = program
        .into_iter()
        .chain(zkcli::translate_command_line(args.collect()));
    let (arguments, matches) = try_parse::<Arguments>(cli_definition(), args)?;
    Ok(Invocation {
        session: Session::new(session_settings(&arguments, &matches)?),
        output: Output::new(arguments.output, arguments.quiet),
        command: arguments.command,
    })
}

/// Parses the arguments of a line entered in `zk shell`, using the given clap `definition`.
pub(crate) fn parse_shell_line<T: FromArgMatches>(
    definition: clap::Command,
    args: Vec<OsString>,
) -> Result<T, Failure> {
    try_parse(definition, zkcli::translate_command(args)).map(|(line, _)| line)
}

fn try_parse<T: FromArgMatches>(
    mut definition: clap::Command,
    args: impl IntoIterator<Item = OsString>,
) -> Result<(T, ArgMatches), Failure> {
    let args: Vec<_> = args.into_iter().collect();
    let has_credentials = args
        .iter()
        .any(|arg| suggests_credentials(&arg.to_string_lossy()));
    let matches = definition
        .try_get_matches_from_mut(args)
        .map_err(|mut error| {
            if has_credentials {
                hide_input(&mut error, &definition);
            }
            clap_failure(&error, &definition)
        })?;
    let arguments =
        T::from_arg_matches(&matches).map_err(|error| clap_failure(&error, &definition))?;
    Ok((arguments, matches))
}

/// Redacts the offending argument in a clap error, because the argument may be a password.
fn hide_input(error: &mut clap::Error, definition: &clap::Command) {
    let kind = match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        _ => ContextKind::InvalidValue,
    };
    let Some(ContextValue::String(input)) = error.get(kind) else {
        return;
    };
    // Keep mistyped option and command names visible so that the user can spot the typo.
    let is_name = input
        .chars()
        .all(|char| char.is_ascii_alphabetic() || char == '-')
        && (input.starts_with("--") || suggestions::nearest_command(input, definition).is_some());
    if !input.is_empty() && !is_name {
        error.insert(kind, ContextValue::String(HIDDEN.to_owned()));
    }
}

/// Builds the session settings from the options, falling back to environment variables.
fn session_settings(arguments: &Arguments, matches: &ArgMatches) -> Result<ClientConfig, Failure> {
    let mut subcommand_servers = None;
    let mut inner = matches.subcommand();
    while let Some((_, command)) = inner {
        subcommand_servers = command
            .get_one::<String>(SERVERS)
            .cloned()
            .or(subcommand_servers);
        inner = command.subcommand();
    }
    let shell_auth = credentials_from_env(SHELL_AUTH_VAR)?;
    // An option replaces its variables, even if they are invalid.
    let is_replaced = |name: &str| match name {
        "ZK_AUTH" => !arguments.auth.is_empty() || shell_auth.is_some(),
        "ZK_SESSION_TIMEOUT" => arguments.session_timeout.is_some(),
        "ZK_SASL_USER"
        | "ZK_SASL_PASSWORD"
        | "ZK_SASL_KERBEROS"
        | "ZK_SASL_PRINCIPAL"
        | "ZK_SASL_KEYTAB"
        | "ZK_SASL_TICKET_CACHE" => arguments.jaas.is_some(),
        _ => name.starts_with("ZK_TLS") && arguments.client_configuration.is_some(),
    };
    let vars = std::env::vars_os().filter(|(name, _)| !name.to_str().is_some_and(is_replaced));
    let mut config = ClientConfig::default()
        .with_vars(vars)
        .map_err(Failure::usage)?;
    config.servers = subcommand_servers
        .or_else(|| arguments.servers.clone())
        .or(config.servers);
    let session_timeout = arguments.session_timeout.or(config.session_timeout);
    config.session_timeout = session_timeout.or(Some(DEFAULT_SESSION_TIMEOUT));
    config.auth.extend(shell_auth.unwrap_or_default());
    config.auth.extend(parse_credentials(&arguments.auth)?);
    if arguments.read_only {
        config.allow_read_only = Some(true);
    }
    if let Some(file) = &arguments.client_configuration {
        config.client_configuration = Some(file.clone());
    }
    if let Some(file) = &arguments.jaas {
        config.sasl.get_or_insert_default().jaas_file = Some(file.clone());
    }
    Ok(config)
}

/// Builds a session from the connection options of an incomplete command line, for tab completion.
pub(crate) fn session_from_partial_args(args: &[OsString]) -> Result<Session, Failure> {
    const FILE_FLAGS: [&str; 2] = ["--client-configuration", "--jaas"];
    let args = args.iter().skip(1).cloned().collect();
    let mut args = zkcli::translate_command_line(args).into_iter().peekable();
    let (mut servers, mut files) = (None, Vec::new());
    while let Some(arg) = args.next() {
        let text = arg.to_string_lossy();
        // Commands such as `ls` and `get` have their own `-s` flag. If a path follows `-s`, it is
        // not the short form of `--servers`.
        let is_path = |next: &OsString| next.as_encoded_bytes().starts_with(b"/");
        if text == "--servers" || text == "-s" && !args.peek().is_some_and(is_path) {
            servers = args.next().or(servers);
        } else if let Some(value) = text.strip_prefix("--servers=") {
            servers = Some(value.into());
        } else if FILE_FLAGS.contains(&&*text) {
            files.extend(args.next().map(|file| (arg.clone(), file)));
        } else if let Some((flag, file)) = text.split_once('=')
            && FILE_FLAGS.contains(&flag)
        {
            files.push((flag.into(), file.into()));
        }
    }
    let mut session_args = vec![OsString::from("zk")];
    if let Some(servers) = servers {
        session_args.extend(["--servers".into(), servers]);
    }
    for (flag, file) in files {
        // Shells request completions before they expand `~`.
        let file = match (
            file.to_str().and_then(|file| file.strip_prefix("~/")),
            std::env::home_dir(),
        ) {
            (Some(relative), Some(home)) => home.join(relative).into(),
            _ => file,
        };
        session_args.extend([flag, file]);
    }
    session_args.push("version".into());
    parse(session_args).map(|invocation| invocation.session)
}

/// Returns the clap definition of the full command line.
pub(crate) fn cli_definition() -> clap::Command {
    help::group_commands(Arguments::command().mut_subcommands(add_servers_arg))
}

/// Adds `--servers` to `command` and its subcommands. The short form `-s` is added only to commands
/// that do not already define it.
fn add_servers_arg(command: clap::Command) -> clap::Command {
    let is_short_flag_free = command
        .get_arguments()
        .all(|argument| argument.get_short() != Some('s'));
    let servers = Arg::new(SERVERS).long(SERVERS).help(SERVERS_HELP);
    let servers = servers
        .value_name("SERVERS")
        .help_heading(GLOBAL_OPTIONS_HEADING);
    let servers = if is_short_flag_free {
        servers.short('s')
    } else {
        servers
    };
    command.arg(servers).mut_subcommands(add_servers_arg)
}

/// Converts a clap error into a [`Failure`] with a one-line message and a hint.
///
/// clap also reports `--help` and `--version` as errors. In those cases, this function prints the
/// help or version text.
fn clap_failure(error: &clap::Error, definition: &clap::Command) -> Failure {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => match error.print() {
            Ok(()) => Failure::silent(0).with_kind(FailureKind::Negative),
            Err(error) => error.into(),
        },
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand | ErrorKind::MissingSubcommand => {
            Failure::usage(
                "no command given; run `zk --help` to list the commands, or `zk shell` for an \
                 interactive session",
            )
        }
        _ => {
            let text = error.to_string();
            let reason: Vec<_> = text
                .lines()
                .take_while(|line| !line.is_empty())
                .map(str::trim)
                .collect();
            let reason = reason.join(" ");
            let reason = reason.trim_prefix("error: ");
            let context = |kind| error.get(kind).map(ToString::to_string);
            // Find the subcommand in the usage line. Outside the shell, it follows the program
            // name.
            let usage = context(ContextKind::Usage).unwrap_or_default();
            let mut words = usage.split_whitespace();
            let command = words.find_map(|word| definition.find_subcommand(word));
            let suggestion = match error.kind() {
                ErrorKind::InvalidSubcommand => context(ContextKind::InvalidSubcommand)
                    .map(|arg| suggestions::for_command(&arg, command.unwrap_or(definition))),
                ErrorKind::UnknownArgument => context(ContextKind::InvalidArg).and_then(|arg| {
                    suggestions::for_flag(&arg, command, definition)
                        .or_else(|| suggestions::for_argument(&arg, command))
                }),
                ErrorKind::InvalidValue => {
                    match (
                        context(ContextKind::InvalidValue),
                        error.get(ContextKind::ValidValue),
                    ) {
                        (Some(arg), Some(ContextValue::Strings(valid))) => {
                            suggestions::for_value(&arg, valid)
                        }
                        _ => None,
                    }
                }
                _ => None,
            };
            let suggestion = suggestion.as_deref().unwrap_or("see --help for usage");
            Failure::usage(format!("{reason}; {suggestion}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_definition_is_valid_and_every_command_has_example() {
        let command = cli_definition();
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
