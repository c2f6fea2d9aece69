//! The `completion` and `man` commands, which generate shell completion scripts and man pages.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use clap_mangen::{Man, generate_to};

use crate::cli::arguments::cli_definition;
use crate::cli::complete::registration_script;
use crate::failure::Failure;
use crate::output::{Output, view};

/// A shell for which a completion script is available.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Print a shell completion script
///
/// The script completes commands, options and node paths. Paths are looked up on the servers given
/// by -s or ZK_SERVERS. To install the script:
///
/// * bash: add 'eval "$(zk completion bash)"' to ~/.bashrc
/// * zsh: add "source <(zk completion zsh)" to ~/.zshrc, after compinit
/// * fish: run "zk completion fish > ~/.config/fish/completions/zk.fish"
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk completion fish > ~/.config/fish/completions/zk.fish"
)]
pub(crate) struct Completion {
    /// Shell to generate the script for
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

/// Print the man page, or write all man pages to a directory
///
/// To read the page, run "zk man | man -l -".
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk man /usr/local/share/man/man1"
)]
pub(crate) struct Manual {
    /// Directory in which to write zk.1, zk-get.1 and the other pages
    directory: Option<PathBuf>,
}

impl Manual {
    pub(super) fn run(self, output: &mut Output) -> Result<(), Failure> {
        let Some(dir) = &self.directory else {
            let mut page = Vec::new();
            Man::new(cli_definition().disable_help_subcommand(true)).render(&mut page)?;
            return Ok(output.print(&view::File(&page))?);
        };
        generate_to(cli_definition(), dir).map_err(|error| {
            let dir = dir.display();
            Failure::new(format!(
                "failed to write man pages to {dir}: {error}; check that the directory exists"
            ))
        })
    }
}
