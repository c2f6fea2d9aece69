//! `find`: nodes with certain metadata, such as those that nobody has written for long.

use std::str::Chars;
use std::time::{Duration, SystemTime};

use clap::Args;
use regex::Regex;

use super::walk::{Node, Walk};
use crate::arguments::parse_duration;
use crate::failure::{EXIT_FAILURE, Failure};
use crate::output::Output;
use crate::output::view::NodePath;
use crate::session::Session;

/// Find nodes by their names, owners, sizes and ages
///
/// It prints the paths of those that all options fit, as they are found. With -o json there is the
/// metadata of each, too.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk find /app --persistent --empty --older 30d"
)]
pub(crate) struct Find {
    /// Where to look: at this node and all below it
    #[arg(default_value = "/")]
    path: String,
    /// Whose name is this, in which * is any text, ? any character, and [a-z] one of these
    #[arg(long, value_name = "GLOB", value_parser = parse_glob, allow_hyphen_values = true)]
    name: Option<Regex>,
    /// Which belong to a session
    #[arg(long, conflicts_with = "persistent")]
    ephemeral: bool,
    /// Which belong to no session
    #[arg(long)]
    persistent: bool,
    /// Which belong to this session, such as 0x100000000000001
    #[arg(long, value_name = "SESSION", value_parser = parse_session_id)]
    owner: Option<i64>,
    /// Which have neither data nor children
    #[arg(long)]
    empty: bool,
    /// Which have more bytes of data, such as 500 or 100k
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    larger: Option<usize>,
    /// Whose data was not written for so long, by the clock of this host
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    older: Option<Duration>,
    /// Whose data was written since then
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    newer: Option<Duration>,
    /// Only so many levels below the node; 0 is the node itself
    #[arg(long, value_name = "LEVELS")]
    depth: Option<usize>,
}

impl Find {
    pub(super) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let now = since_epoch.unwrap_or_default();
        let walk = Walk::new(session.client()?, &self.path).max_depth(self.depth);
        let mut walk = walk.skip_unreadable();
        loop {
            let nodes = walk.next_batch().await?;
            if nodes.is_empty() {
                return Ok(if walk.has_skipped { EXIT_FAILURE } else { 0 });
            }
            let found = nodes.iter().filter(|node| self.matches(node, now));
            let found: Vec<_> = found
                .map(|node| NodePath {
                    path: &node.path,
                    stat: node.stat,
                })
                .collect();
            output.print_all(&found).await?;
        }
    }

    /// `now` is the time since the Unix epoch.
    fn matches(&self, node: &Node, now: Duration) -> bool {
        let stat = &node.stat;
        let name = node.path.rsplit('/').next().unwrap_or_default();
        // The servers' clocks may be ahead.
        let age = now.saturating_sub(Duration::from_millis(stat.mtime.try_into().unwrap_or(0)));
        self.name.as_ref().is_none_or(|glob| glob.is_match(name))
            && (!self.ephemeral || node.is_ephemeral())
            && (!self.persistent || !node.is_ephemeral())
            && self
                .owner
                .is_none_or(|owner| stat.ephemeral_owner.0 == owner)
            && (!self.empty || stat.data_length == 0 && stat.num_children == 0)
            && self.larger.is_none_or(|bytes| node.data_len() > bytes)
            && self.older.is_none_or(|older| age > older)
            && self.newer.is_none_or(|newer| age <= newer)
    }
}

/// The pattern of shells, as an expression for whole names.
fn parse_glob(pattern: &str) -> Result<Regex, String> {
    let (mut expression, mut rest) = (String::from("(?s)^"), pattern.chars());
    while let Some(ch) = rest.next() {
        match ch {
            '*' => expression += ".*",
            '?' => expression.push('.'),
            '[' => expression += &parse_char_class(&mut rest)?,
            '\\' => expression += &regex::escape(&rest.next().unwrap_or('\\').to_string()),
            _ => expression += &regex::escape(&ch.to_string()),
        }
    }
    expression.push('$');
    Regex::new(&expression).map_err(|_| "its [ ] is none that there can be".to_owned())
}

/// One letter out of several, as far as the bracket behind them.
fn parse_char_class(rest: &mut Chars<'_>) -> Result<String, String> {
    let mut class = String::from("[");
    if rest.as_str().starts_with(['!', '^']) {
        rest.next();
        class.push('^');
    }
    let unclosed = || "a [ has no ] behind it; write [[] for the letter".to_owned();
    let next = |rest: &mut Chars<'_>| match rest.next() {
        Some('\\') => rest.next(),
        ch => ch,
    };
    let mut is_first = true;
    // A bracket that closes nothing yet is one of the letters.
    while is_first || !rest.as_str().starts_with(']') {
        is_first = false;
        let from = next(rest).ok_or_else(unclosed)?;
        let is_range = rest.as_str().starts_with('-') && !rest.as_str().starts_with("-]");
        let to = match is_range {
            true => {
                rest.next();
                next(rest).ok_or_else(unclosed)?
            }
            false => from,
        };
        // By their numbers: none of them means anything else then.
        class += &format!("\\x{{{:x}}}-\\x{{{:x}}}", u32::from(from), u32::from(to));
    }
    rest.next();
    class.push(']');
    Ok(class)
}

/// As servers and `explain` write it.
fn parse_session_id(text: &str) -> Result<i64, String> {
    let digits = text.strip_prefix("0x").unwrap_or(text);
    match u64::from_str_radix(digits, 16) {
        Ok(id) => Ok(id.cast_signed()),
        Err(_) => Err("a session is written 0x100000000000001, as stat shows it".to_owned()),
    }
}

/// Reads `500`, `100k` or `1M`.
fn parse_size(text: &str) -> Result<usize, String> {
    let (number, multiplier) = match text.strip_suffix(['k', 'K', 'M']) {
        Some(number) if text.ends_with('M') => (number, 1 << 20),
        Some(number) => (number, 1 << 10),
        None => (text, 1),
    };
    let number = number.parse::<usize>().ok();
    let bytes = number.and_then(|number| number.checked_mul(multiplier));
    bytes.ok_or_else(|| "a size is written 500, 100k or 1M".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glob_matches_like_shell() {
        for (pattern, matching, non_matching) in [
            ("*", "", "\0"),
            ("web-*", "web-1", "a-web-1"),
            ("?.b", "ü.b", "axb"),
            ("[a-c]1", "b1", "d1"),
            ("[!a-c]1", "d1", "b1"),
            ("[]x]", "]", "y"),
            ("[[&&~~]", "~", "x"),
            ("[a\\-z]", "-", "b"),
            ("[+--]", ",", "a"),
            ("[a\\]]", "]", "b"),
            ("[a-]", "-", "b"),
            ("a+(b)", "a+(b)", "aab"),
            ("\\*", "*", "x"),
        ] {
            let glob = parse_glob(pattern).unwrap();
            assert!(glob.is_match(matching), "{pattern} {glob}");
            assert!(
                non_matching == "\0" || !glob.is_match(non_matching),
                "{pattern} {glob}"
            );
        }
        assert!(parse_glob("[a").is_err());
        assert!(parse_glob("[z-a]").is_err());
    }

    #[test]
    fn sizes_and_session_ids_are_parsed() {
        assert_eq!(parse_size("500"), Ok(500));
        assert_eq!(parse_size("100k"), Ok(102_400));
        assert_eq!(parse_size("1M"), Ok(1_048_576));
        for invalid in ["", "k", "1.5k", "-1", "99999999999999999999M"] {
            assert!(parse_size(invalid).is_err(), "{invalid}");
        }
        assert_eq!(parse_session_id("0x1000a"), Ok(0x1000a));
        assert_eq!(parse_session_id("ffffffffffffffff"), Ok(-1));
        assert!(parse_session_id("x").is_err());
    }
}
