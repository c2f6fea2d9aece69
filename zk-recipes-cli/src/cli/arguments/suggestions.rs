//! Hints for unknown commands and arguments.

use clap::Command;

/// Commands from `zkCli.sh`, `etcdctl` and Unix shells, paired with their `zk` equivalents.
const COMMAND_EQUIVALENTS: [(&str, &str); 6] = [
    ("put", "set"),
    ("del", "delete"),
    ("rm", "delete"),
    ("rmr", "deleteall"),
    ("ls2", "ls -s"),
    ("cat", "get"),
];
/// Options from other tools, paired with a hint that names the `zk` equivalent.
const OPTION_HINTS: [(&str, &str); 4] = [
    ("-w", "use `watch PATH` to print the changes to a node"),
    ("--watch", "use `watch PATH` to print the changes to a node"),
    (
        "--prefix",
        "use `ls -R PATH` to list all descendants of a node",
    ),
    ("--endpoints", "use --servers to specify the servers"),
];

/// The maximum edit distance between a mistyped argument and a suggested correction.
const MAX_EDITS: usize = 2;

/// Returns a hint for the unknown command `arg`.
pub(super) fn for_command(arg: &str, definition: &Command) -> String {
    if let Some((_, equivalent)) = COMMAND_EQUIVALENTS
        .iter()
        .find(|(foreign, _)| *foreign == arg)
    {
        return format!("use `{equivalent}` instead");
    }
    match nearest_command(arg, definition) {
        Some(name) => format!("did you mean `{name}`?"),
        None => "run `zk --help` to list all commands".to_owned(),
    }
}

/// Returns the name of the command that is most similar to `arg`, if there is a close match.
pub(super) fn nearest_command<'a>(arg: &str, definition: &'a Command) -> Option<&'a str> {
    nearest(arg, definition.get_subcommands().map(Command::get_name))
}

/// Returns a hint for the unknown option `arg`, such as a long option with a similar name.
pub(super) fn for_flag(arg: &str, command: Option<&Command>, root: &Command) -> Option<String> {
    if let Some((_, hint)) = OPTION_HINTS.iter().find(|(foreign, _)| *foreign == arg) {
        return Some((*hint).to_owned());
    }
    let commands = command.into_iter().chain([root]);
    let flags = commands
        .flat_map(Command::get_arguments)
        .filter_map(clap::Arg::get_long);
    let flag = nearest(arg.strip_prefix("--")?, flags.chain(["help"]))?;
    Some(format!("did you mean `--{flag}`?"))
}

/// Returns a "did you mean" hint if `arg` is similar to one of the `valid` values.
pub(super) fn for_value(arg: &str, valid: &[String]) -> Option<String> {
    let value = nearest(arg, valid.iter().map(String::as_str))?;
    Some(format!("did you mean `{value}`?"))
}

/// Returns the candidate that is most similar to `arg`, or `None` if there is no close match.
///
/// In a close match, fewer than half of the candidate's characters differ. This is stricter than
/// clap's own suggestions to avoid leaking passwords, because an argument with a close match is
/// shown in the error message.
fn nearest<'a>(arg: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    candidates
        .filter(|name| name.len().abs_diff(arg.len()) <= MAX_EDITS)
        .map(|name| {
            (
                strsim::osa_distance(&arg.to_lowercase(), &name.to_lowercase()),
                name,
            )
        })
        .min()
        .filter(|(edits, name)| *edits <= MAX_EDITS && edits * 2 < name.len() && *name != arg)
        .map(|(_, name)| name)
}

/// Returns a hint for an unexpected argument to `command`, or `None` if there is no suitable hint.
pub(super) fn for_argument(arg: &str, command: Option<&Command>) -> Option<String> {
    let command = command?;
    let suggestion = match (command.get_name(), arg) {
        (name @ ("find" | "grep" | "du" | "diff"), "-r" | "-R") => {
            Some(format!("`{name}` is always recursive"))
        }
        ("find", _) if arg.starts_with('-') && !arg.starts_with("--") => {
            Some("`find` options start with two hyphens, as in --name".to_owned())
        }
        ("set" | "create", _) if !arg.starts_with('-') => {
            Some("quote data that contains spaces, as in 'hello world'".to_owned())
        }
        ("grep", _) if arg.starts_with('-') => {
            Some("put -- before a pattern that starts with a hyphen".to_owned())
        }
        _ => None,
    };
    if suggestion.is_some() {
        return suggestion;
    }
    if let Some(name) = nearest_command(arg, command) {
        return Some(format!("did you mean `{name}`?"));
    }
    if command.has_subcommands() && arg.starts_with('/') {
        let name = command.get_name();
        let actions = command.get_subcommands().map(Command::get_name);
        let actions: Vec<_> = actions.filter(|action| *action != "help").collect();
        let actions = actions.join("|");
        return Some(format!(
            "the path goes before the subcommand: zk {name} {arg} {actions}"
        ));
    }
    let runs_child_command = command.get_arguments().any(clap::Arg::is_last_set);
    (runs_child_command && !arg.starts_with('-')).then(|| {
        let name = command.get_name();
        format!("put -- before the command to run, as in `zk {name} … -- {arg}`")
    })
}
