//! What to write in place of a word that is no command or argument here. Pure.

use clap::Command;

/// Commands of `zkCli.sh`, `etcdctl` and shells, and those that do the same here.
const COMMANDS: [(&str, &str); 6] = [
    ("put", "set"),
    ("del", "delete"),
    ("rm", "delete"),
    ("rmr", "deleteall"),
    ("ls2", "ls -s"),
    ("cat", "get"),
];
/// Their options.
const OPTIONS: [(&str, &str); 4] = [
    ("-w", "watch PATH prints the changes of a node"),
    ("--watch", "watch PATH prints the changes of a node"),
    ("--prefix", "ls -R PATH lists all nodes below one"),
    ("--endpoints", "--servers names the servers"),
];

/// No command has more letters.
const LONGEST: usize = 40;

/// For a word in the place of a command.
pub(super) fn for_command(word: &str, all: &Command) -> String {
    if let Some((_, here)) = COMMANDS.iter().find(|(other, _)| *other == word) {
        return format!("{here} does that here");
    }
    match nearest_command(word, all) {
        Some(name) => format!("did you mean {name}?"),
        None => "zk --help lists all commands".to_owned(),
    }
}

/// Returns the command that `word` is a misspelling of, if any.
pub(super) fn nearest_command<'a>(word: &str, all: &'a Command) -> Option<&'a str> {
    // Whoever pastes a book means no command.
    let word = if word.len() > LONGEST { "" } else { word };
    let names = all.get_subcommands().map(Command::get_name);
    names
        .map(|name| (distance(word, name), name))
        .min()
        // Half of the letters, at least, are right.
        .filter(|(distance, name)| *distance <= 2 && distance * 2 < name.len())
        .map(|(_, name)| name)
}

/// For a word that `command` does not take.
pub(super) fn for_argument(word: &str, command: Option<&Command>) -> Option<String> {
    if let Some((_, here)) = OPTIONS.iter().find(|(other, _)| *other == word) {
        return Some((*here).to_owned());
    }
    let command = command?;
    let remedy = match (command.get_name(), word) {
        (name @ ("find" | "grep" | "du" | "diff"), "-r" | "-R") => {
            Some(format!("{name} takes all nodes below in any case"))
        }
        ("find", _) if word.starts_with('-') && !word.starts_with("--") => {
            Some("its options have two hyphens, as in --name".to_owned())
        }
        ("set" | "create", _) if !word.starts_with('-') => {
            Some("data with spaces need quotation marks, as in 'hello world'".to_owned())
        }
        ("grep", _) if word.starts_with('-') => {
            Some("write -- before a pattern that begins with a hyphen".to_owned())
        }
        _ => None,
    };
    if remedy.is_some() {
        return remedy;
    }
    if command.has_subcommands() && word.starts_with('/') {
        let name = command.get_name();
        let actions = command.get_subcommands().map(Command::get_name);
        let actions: Vec<_> = actions.filter(|action| *action != "help").collect();
        let actions = actions.join("|");
        return Some(format!("the path comes first: zk {name} {word} {actions}"));
    }
    let runs_another = command.get_arguments().any(clap::Arg::is_last_set);
    (runs_another && !word.starts_with('-')).then(|| {
        let name = command.get_name();
        format!("write -- before the command that is to run, as in zk {name} … -- {word}")
    })
}

/// How many letters have to be added, left out or changed.
fn distance(one: &str, other: &str) -> usize {
    let other: Vec<_> = other.chars().collect();
    // The distances between what was read of `one`, and each beginning of `other`.
    let mut row: Vec<_> = (0..=other.len()).collect();
    for (read, letter) in one.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = read + 1;
        for at in 0..other.len() {
            let changed = diagonal + usize::from(other[at] != letter);
            diagonal = row[at + 1];
            row[at + 1] = changed.min(diagonal + 1).min(row[at] + 1);
        }
    }
    row[other.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_distance_counts_letters() {
        for (one, other, letters) in [
            ("", "", 0),
            ("", "ls", 2),
            ("crate", "create", 1),
            ("creaet", "create", 2),
            ("get", "set", 1),
            ("lock", "word", 3),
        ] {
            assert_eq!(distance(one, other), letters, "{one} {other}");
            assert_eq!(distance(other, one), letters, "{other} {one}");
        }
    }
}
