//! What to write in place of a word that is no command or argument here. Pure.

use clap::Command;

/// Commands of `zkCli.sh`, `etcdctl` and shells, and those that do the same here.
const COMMAND_EQUIVALENTS: [(&str, &str); 6] = [
    ("put", "set"),
    ("del", "delete"),
    ("rm", "delete"),
    ("rmr", "deleteall"),
    ("ls2", "ls -s"),
    ("cat", "get"),
];
/// Their options.
const OPTION_HINTS: [(&str, &str); 4] = [
    ("-w", "watch PATH prints the changes of a node"),
    ("--watch", "watch PATH prints the changes of a node"),
    ("--prefix", "ls -R PATH lists all nodes below one"),
    ("--endpoints", "--servers names the servers"),
];

/// No command has more letters.
const MAX_COMMAND_LEN: usize = 40;

/// For a word in the place of a command.
pub(super) fn for_command(arg: &str, definition: &Command) -> String {
    if let Some((_, equivalent)) = COMMAND_EQUIVALENTS
        .iter()
        .find(|(foreign, _)| *foreign == arg)
    {
        return format!("{equivalent} does that here");
    }
    match nearest_command(arg, definition) {
        Some(name) => format!("did you mean {name}?"),
        None => "zk --help lists all commands".to_owned(),
    }
}

/// Returns the command that `arg` is a misspelling of, if any.
pub(super) fn nearest_command<'a>(arg: &str, definition: &'a Command) -> Option<&'a str> {
    // Whoever pastes a book means no command.
    let arg = if arg.len() > MAX_COMMAND_LEN { "" } else { arg };
    let names = definition.get_subcommands().map(Command::get_name);
    names
        .map(|name| (edit_distance(arg, name), name))
        .min()
        // Half of the letters, at least, are right.
        .filter(|(distance, name)| *distance <= 2 && distance * 2 < name.len())
        .map(|(_, name)| name)
}

/// For a word that `command` does not take.
pub(super) fn for_argument(arg: &str, command: Option<&Command>) -> Option<String> {
    if let Some((_, hint)) = OPTION_HINTS.iter().find(|(foreign, _)| *foreign == arg) {
        return Some((*hint).to_owned());
    }
    let command = command?;
    let suggestion = match (command.get_name(), arg) {
        (name @ ("find" | "grep" | "du" | "diff"), "-r" | "-R") => {
            Some(format!("{name} takes all nodes below in any case"))
        }
        ("find", _) if arg.starts_with('-') && !arg.starts_with("--") => {
            Some("its options have two hyphens, as in --name".to_owned())
        }
        ("set" | "create", _) if !arg.starts_with('-') => {
            Some("data with spaces need quotation marks, as in 'hello world'".to_owned())
        }
        ("grep", _) if arg.starts_with('-') => {
            Some("write -- before a pattern that begins with a hyphen".to_owned())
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
        return Some(format!("the path comes first: zk {name} {arg} {actions}"));
    }
    let runs_child_command = command.get_arguments().any(clap::Arg::is_last_set);
    (runs_child_command && !arg.starts_with('-')).then(|| {
        let name = command.get_name();
        format!("write -- before the command that is to run, as in zk {name} … -- {arg}")
    })
}

/// How many letters have to be added, left out or changed.
fn edit_distance(left: &str, right: &str) -> usize {
    let right: Vec<_> = right.chars().collect();
    // The distances between what was read of `left`, and each beginning of `other`.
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
