//! The `find` command, which searches a subtree by node name and stat.

use std::str::Chars;
use std::time::{Duration, SystemTime};

use clap::Args;
use regex::Regex;

use super::walk::{Node, Walk};
use crate::failure::{EXIT_FAILURE, Failure};
use crate::output::Output;
use crate::output::view::NodePath;
use crate::session::Session;
use crate::values::parse_duration;

/// Find nodes by name, owner, size or age
///
/// Prints the path of each node that matches all the given filters, as soon as it is found. With -o
/// json, the output also includes each node's stat.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "Example: zk find /app --persistent --empty --older 30d"
)]
pub(crate) struct Find {
    /// Root of the subtree to search
    #[arg(default_value = "/")]
    path: String,
    /// Match names against a glob pattern with *, ? and character classes
    #[arg(long, value_name = "GLOB", value_parser = parse_glob, allow_hyphen_values = true)]
    name: Option<Regex>,
    /// Match ephemeral nodes
    #[arg(long, conflicts_with = "persistent")]
    ephemeral: bool,
    /// Match nodes that are not ephemeral
    #[arg(long)]
    persistent: bool,
    /// Match ephemeral nodes owned by this session ID (in hexadecimal)
    #[arg(long, value_name = "SESSION", value_parser = parse_session_id)]
    owner: Option<i64>,
    /// Match nodes with no data and no children
    #[arg(long)]
    empty: bool,
    /// Match nodes whose data is larger than this size, such as 500 or 100k
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    larger: Option<usize>,
    /// Match nodes last modified more than DURATION ago (local clock)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    older: Option<Duration>,
    /// Match nodes last modified less than DURATION ago (local clock)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    newer: Option<Duration>,
    /// Maximum depth to descend to (0 means only the node itself)
    #[arg(long, value_name = "LEVELS")]
    depth: Option<usize>,
}

impl Find {
    pub(crate) async fn run(self, session: &Session, output: &mut Output) -> Result<u8, Failure> {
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

    /// Returns whether `node` passes all filters. `now` is the time since the Unix epoch.
    fn matches(&self, node: &Node, now: Duration) -> bool {
        let stat = &node.stat;
        let name = node.path.rsplit('/').next().unwrap_or_default();
        // Saturate, because the server's clock may be ahead of the local one.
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

/// Compiles a shell glob into a regex that matches a whole node name.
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
    Regex::new(&expression).map_err(|_| "invalid character class in the pattern".to_owned())
}

/// Translates a glob character class into regex syntax. Advances `rest` past the closing `]`.
fn parse_char_class(rest: &mut Chars<'_>) -> Result<String, String> {
    let mut class = String::from("[");
    if rest.as_str().starts_with(['!', '^']) {
        rest.next();
        class.push('^');
    }
    let unclosed = || "unclosed character class; use [[] to match a literal [".to_owned();
    let next = |rest: &mut Chars<'_>| match rest.next() {
        Some('\\') => rest.next(),
        ch => ch,
    };
    let mut is_first = true;
    // A `]` in the first position is a literal.
    while is_first || !rest.as_str().starts_with(']') {
        is_first = false;
        let from = next(rest).ok_or_else(unclosed)?;
        let is_range = rest.as_str().starts_with('-') && !rest.as_str().starts_with("-]");
        let to = if is_range {
            rest.next();
            next(rest).ok_or_else(unclosed)?
        } else {
            from
        };
        // Use hex escapes so that no character has a special meaning in the regex.
        class += &format!("\\x{{{:x}}}-\\x{{{:x}}}", u32::from(from), u32::from(to));
    }
    rest.next();
    class.push(']');
    Ok(class)
}

/// Parses a hexadecimal session ID, as printed by servers and by `explain`.
fn parse_session_id(text: &str) -> Result<i64, String> {
    let digits = text.trim_prefix("0x");
    match u64::from_str_radix(digits, 16) {
        Ok(id) => Ok(id.cast_signed()),
        Err(_) => Err(
            "expected a hexadecimal session ID as printed by `stat`, such as 0x100000000000001"
                .to_owned(),
        ),
    }
}

/// Parses a byte count such as `500`, `100k` or `1M`. The suffixes are powers of 1024.
fn parse_size(text: &str) -> Result<usize, String> {
    let (number, multiplier) = match text.strip_suffix(['k', 'K', 'M']) {
        Some(number) if text.ends_with('M') => (number, 1 << 20),
        Some(number) => (number, 1 << 10),
        None => (text, 1),
    };
    let number = number.parse::<usize>().ok();
    let bytes = number.and_then(|number| number.checked_mul(multiplier));
    bytes.ok_or_else(|| "expected a size such as 500, 100k or 1M".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glob_patterns_follow_shell_rules() {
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
