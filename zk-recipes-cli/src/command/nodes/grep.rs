//! The `grep` command, which searches the data of a subtree line by line.

use clap::Args;
use futures_util::future::join_all;
use regex::bytes::{Regex, RegexBuilder};

use super::walk::{Node, Walk};
use crate::failure::Failure;
use crate::output::Output;
use crate::output::view::Match;
use crate::session::Session;

/// Search the data in a subtree for a pattern
///
/// Prints each matching line, prefixed with the node's path and a colon. With -q, prints nothing
/// and stops at the first match.
///
/// Exit status: 0 if a line matched, 1 if none did, 2 if a node could not be read.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk grep -i 'timeout *=' /app"
)]
pub(crate) struct Grep {
    /// Regular expression to search for
    pattern: String,
    /// Root of the subtree to search
    #[arg(default_value = "/")]
    path: String,
    /// Match case-insensitively
    #[arg(short, long)]
    ignore_case: bool,
    /// Print only the paths of matching nodes
    #[arg(short = 'l', long)]
    files_with_matches: bool,
    /// Prefix each match with its line number
    #[arg(short = 'n', long)]
    line_number: bool,
    /// Treat the pattern as a literal string
    #[arg(short = 'F', long)]
    fixed_strings: bool,
    /// Treat binary data, such as Curator queue items, as text
    #[arg(short = 'a', long)]
    text: bool,
    /// Select lines that do not match
    #[arg(short = 'v', long)]
    invert_match: bool,
}

/// Exit status when no line matched.
const EXIT_NO_MATCH: u8 = 1;
/// Exit status when a node could not be read.
const EXIT_TROUBLE: u8 = 2;

impl Grep {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let result = self.search(session, output).await;
        result.map_err(Failure::with_trouble_status)
    }

    async fn search(&self, session: &Session, output: &Output) -> Result<u8, Failure> {
        let pattern = self.build_regex()?;
        let client = session.client()?;
        let mut walk = Walk::new(client, &self.path).skip_unreadable();
        let mut has_match = false;
        loop {
            let mut nodes = walk.next_batch().await?;
            if nodes.is_empty() {
                return Ok(match (walk.has_skipped, has_match) {
                    (true, _) => EXIT_TROUBLE,
                    (false, true) => 0,
                    (false, false) => EXIT_NO_MATCH,
                });
            }
            nodes.retain(|node| node.data_len() > 0);
            let reads = nodes.iter().map(|node| client.get_data(&node.path).send());
            let mut contents = Vec::new();
            for (node, data) in nodes.iter().zip(join_all(reads).await) {
                match data {
                    Ok(data) => contents.push((node, data.data)),
                    Err(error) if error.is_no_node() => {}
                    Err(error) => return Err(error.into()),
                }
            }
            let found = contents
                .iter()
                .flat_map(|(node, data)| self.matches(&pattern, node, data));
            let found: Vec<_> = found.collect();
            has_match |= !found.is_empty();
            if output.quiet && has_match {
                return Ok(0);
            }
            output.print_all(&found).await?;
        }
    }

    fn build_regex(&self) -> Result<Regex, Failure> {
        let pattern = if self.fixed_strings {
            regex::escape(&self.pattern)
        } else {
            self.pattern.clone()
        };
        let built = RegexBuilder::new(&pattern)
            .case_insensitive(self.ignore_case)
            .build();
        built.map_err(|error| {
            // Only the last line of a regex error gives the reason. The earlier lines mark the
            // position in the pattern.
            let error = error.to_string();
            let reason = error.lines().last().unwrap_or_default();
            let reason = reason.trim_start_matches("error: ");
            let pattern = &self.pattern;
            let message = format!(
                "invalid regular expression {pattern:?}: {reason}; use -F to search for a literal \
                 string"
            );
            Failure::usage(message)
        })
    }

    fn matches<'a>(&self, pattern: &'a Regex, node: &'a Node, data: &'a [u8]) -> Vec<Match<'a>> {
        let path = node.path.as_str();
        let lines = data.trim_suffix(b"\n").split(|byte| *byte == b'\n');
        let mut lines = lines
            .enumerate()
            .filter(|(_, line)| pattern.is_match(line) != self.invert_match);
        let is_text = self.text || std::str::from_utf8(data).is_ok() && !data.contains(&0);
        if self.files_with_matches || !is_text {
            let first_match = lines.next().map(|_| {
                if self.files_with_matches {
                    Match::Node { path }
                } else {
                    Match::Binary { path }
                }
            });
            return first_match.into_iter().collect();
        }
        let found = lines.map(|(index, line)| Match::Line {
            path,
            number: index + 1,
            show_number: self.line_number,
            line,
            pattern: (!self.invert_match).then_some(pattern),
        });
        found.collect()
    }
}
