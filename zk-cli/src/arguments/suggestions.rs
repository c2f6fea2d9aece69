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
/// Options from other tools, paired with a hint at the `zk` equivalent.
const OPTION_HINTS: [(&str, &str); 4] = [
    ("-w", "use `watch PATH` to print the changes to a node"),
    ("--watch", "use `watch PATH` to print the changes to a node"),
    (
        "--prefix",
        "use `ls -R PATH` to list all descendants of a node",
    ),
    ("--endpoints", "use --servers to specify the servers"),
];

/// Upper bound on the length of a command name, in bytes.
const MAX_COMMAND_LEN: usize = 40;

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

/// Returns the command that `arg` is a misspelling of, if any.
pub(super) fn nearest_command<'a>(arg: &str, definition: &'a Command) -> Option<&'a str> {
    // Very long input is not a typo, so avoid computing its edit distance.
    let arg = if arg.len() > MAX_COMMAND_LEN { "" } else { arg };
    let names = definition.get_subcommands().map(Command::get_name);
    names
        .map(|name| (edit_distance(arg, name), name))
        .min()
        // Allow at most two edits, affecting less than half of the name.
        .filter(|(distance, name)| *distance <= 2 && distance * 2 < name.len())
        .map(|(_, name)| name)
}

/// Returns a hint for an argument that `command` does not accept, if one applies.
pub(super) fn for_argument(arg: &str, command: Option<&Command>) -> Option<String> {
    if let Some((_, hint)) = OPTION_HINTS.iter().find(|(foreign, _)| *foreign == arg) {
        return Some((*hint).to_owned());
    }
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

/// Returns the Levenshtein distance between two strings.
fn edit_distance(left: &str, right: &str) -> usize {
    let right: Vec<_> = right.chars().collect();
    // `row[j]` is the distance between the processed prefix of `left` and `right[..j]`.
    let mut row: Vec<_> = (0..=right.len()).collect();
    for (i, ch) in left.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for j in 0..right.len() {
            let substitution = diagonal + usize::from(right[j] != ch);
            diagonal = row[j + 1];
            row[j + 1] = substitution.min(diagonal + 1).min(row[j] + 1);
        }
    }
    row[right.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edit_distance_counts_insertions_deletions_and_substitutions() {
        for (left, right, expected) in [
            ("", "", 0),
            ("", "ls", 2),
            ("crate", "create", 1),
            ("creaet", "create", 2),
            ("get", "set", 1),
            ("lock", "word", 3),
        ] {
            assert_eq!(edit_distance(left, right), expected, "{left} {right}");
            assert_eq!(edit_distance(right, left), expected, "{right} {left}");
        }
    }
}
