//! The top-level help, with commands grouped by topic. clap can only print one flat list.

use clap::Command;

/// The help headings in display order, each with a space-separated list of its commands.
const GROUPS: &[(&str, &str)] = &[
    (
        "Nodes",
        "ls tree get set create edit delete deleteall stat sync getAllChildrenNumber getEphemerals",
    ),
    ("Watches", "watch cache addWatch removewatches"),
    (
        "Search, copy and backup",
        "find grep du diff cp export import",
    ),
    (
        "Locks",
        "lock semaphore semaphore-mutex multilock participants explain",
    ),
    ("Leader election", "latch elect leader"),
    (
        "Other recipes",
        "barrier double-barrier queue job partitions count atomic-long group persistent-node discover",
    ),
    (
        "ACLs and quotas",
        "getAcl setAcl addauth whoami setquota listquota delquota",
    ),
    ("Servers", "status top 4lw config reconfig"),
    ("Data files", "dump verify repair"),
    #[cfg(feature = "ui")]
    ("Web console", "ui"),
    (
        "Shell",
        "shell connect close history redo printwatches quit",
    ),
    ("Setup", "completion man version"),
];

/// Replaces the flat command list in the help of `root` with a grouped one.
pub(crate) fn group_commands(root: Command) -> Command {
    let names = root.get_subcommands().map(Command::get_name);
    let width = names.map(str::len).max().unwrap_or_default();
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{heading}:\n");
        // Some commands exist only inside `zk shell`.
        for command in names
            .split(' ')
            .filter_map(|name| root.find_subcommand(name))
        {
            let about = command.get_about().cloned().unwrap_or_default();
            template += &format!("  {:width$}  {about}\n", command.get_name());
        }
    }
    template +=
        "\nRun `zk help COMMAND` for details on a command.\n\nOptions:\n{options}{after-help}";
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        // The shell's definition includes all regular commands as well as the shell built-ins.
        let shell = crate::cli::shell::line::definition();
        let mut commands: Vec<_> = shell.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS
            .iter()
            .flat_map(|(_, names)| names.split(' '))
            .collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }
}
