//! What other programs need to know of `zk`: the completion files of shells, and the manual pages.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use clap_mangen::{Man, generate_to};

use crate::arguments::cli_definition;
use crate::complete::registration_script;
use crate::failure::Failure;
use crate::output::{Output, view};

/// A shell that completes words.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Print the completion file of a shell
///
/// With it, Tab completes commands, options, and the paths of nodes on the servers of -s or
/// ZK_SERVERS.
///
/// bash: source <(zk completion bash), in ~/.bashrc.
/// zsh: source <(zk completion zsh), in ~/.zshrc behind compinit.
/// fish: zk completion fish > ~/.config/fish/completions/zk.fish
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk completion fish > ~/.config/fish/completions/zk.fish"
)]
pub(crate) struct Completion {
    /// The shell
    #[arg(value_enum)]
    shell: Shell,
}

impl Completion {
    pub(super) fn run(self, output: &mut Output) -> Result<(), Failure> {
        let script = registration_script(match self.shell {
            Shell::Bash => "bash",
            Shell::Zsh => "zsh",
            Shell::Fish => "fish",
        })?;
        Ok(output.print(&view::File(&script))?)
    }
}

/// Print the manual page of zk, or write those of all commands into a folder
///
/// zk man | man -l - shows the page.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk man /usr/local/share/man/man1"
)]
pub(crate) struct Manual {
    /// Where to write zk.1, zk-get.1 and all others
    folder: Option<PathBuf>,
}

impl Manual {
    pub(super) fn run(self, output: &mut Output) -> Result<(), Failure> {
        let Some(dir) = &self.folder else {
            let mut page = Vec::new();
            Man::new(cli_definition().disable_help_subcommand(true)).render(&mut page)?;
            return Ok(output.print(&view::File(&page))?);
        };
        generate_to(cli_definition(), dir).map_err(|error| {
            let dir = dir.display();
            Failure::new(format!(
                "{dir}: the pages cannot be written: {error}; name a folder that exists"
            ))
        })
    }
}
