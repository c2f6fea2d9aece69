//! Output formatting for differences between nodes, in the `diff -ru` format.

use std::fmt::Write;
use std::time::Duration;

use anstyle::AnsiColor;
use bytes::Bytes;
use serde_json::{Value, json};
use similar::TextDiff;
use zk_client::Acl;

use super::node::acl_json;
use super::{View, colorize, escape, with_bytes};

/// How long to search for a minimal diff before falling back to an approximate one.
const DIFF_TIMEOUT: Duration = Duration::from_millis(500);

/// A difference between two corresponding nodes in the subtrees being compared.
#[derive(Debug)]
pub(crate) struct Difference<'a> {
    /// The node's path relative to the root of each subtree. Empty for the root itself.
    pub(crate) path: &'a str,
    /// The display names of the two nodes. Each is a path, prefixed with the connect string if the
    /// node is on the `--to` ensemble.
    pub(crate) names: [String; 2],
    pub(crate) kind: DifferenceKind<'a>,
    /// Whether the text output only states that the nodes differ, without showing the differences.
    pub(crate) is_brief: bool,
}

#[derive(Debug)]
pub(crate) enum DifferenceKind<'a> {
    /// The node exists in only one tree. The index is 0 for the first tree and 1 for the second.
    Only(usize),
    Data([&'a Bytes; 2]),
    /// The data is null in the tree with this index, and empty in the other.
    Null(usize),
    Acl([&'a [Acl]; 2]),
}

impl Difference<'_> {
    /// Formats the difference, with one line from `format_entry` for each entry of an ACL.
    fn format(&self, format_entry: fn(&Acl) -> String) -> String {
        let [first, second] = &self.names;
        match &self.kind {
            DifferenceKind::Only(side) => {
                let name = &self.names[*side];
                let (parent, name) = name.rsplit_once('/').unwrap_or_default();
                // Only the root is printed with a trailing slash.
                let is_root = !parent.contains('/');
                let parent = if is_root {
                    format!("{parent}/")
                } else {
                    parent.to_owned()
                };
                format!("Only in {parent}: {name}\n")
            }
            DifferenceKind::Null(side) => {
                let (null, empty) = (&self.names[*side], &self.names[1 - side]);
                format!("Data of {null} is null, and data of {empty} is empty\n")
            }
            DifferenceKind::Data(_) if self.is_brief => {
                format!("Data of {first} and {second} differs\n")
            }
            DifferenceKind::Acl(_) if self.is_brief => {
                format!("ACLs of {first} and {second} differ\n")
            }
            DifferenceKind::Data([left, right]) => match (as_text(left), as_text(right)) {
                (Some(left), Some(right)) => unified_diff(left, right, first, second),
                _ => format!("Binary data of {first} and {second} differs\n"),
            },
            DifferenceKind::Acl(acls) => {
                let [left, right] = acls.map(|entries| {
                    let lines = entries.iter().map(|acl| format_entry(acl) + "\n");
                    lines.collect::<String>()
                });
                let name = |name| format!("{name} (ACL)");
                unified_diff(&left, &right, &name(first), &name(second))
            }
        }
    }
}

impl View for Difference<'_> {
    fn text(&self) -> Vec<u8> {
        self.format(Acl::to_string).into_bytes()
    }

    fn terminal_text(&self, use_color: bool) -> String {
        let text = self.format(|entry| escape::name(&entry.to_string()));
        let text = escape::data(text.as_bytes());
        if !use_color {
            return text;
        }
        let mut colored = String::new();
        for line in text.split_inclusive('\n') {
            let (line, newline) = line.split_at(line.trim_end_matches('\n').len());
            let color = match line.as_bytes().first() {
                Some(b'-') => Some(AnsiColor::Red),
                Some(b'+') => Some(AnsiColor::Green),
                Some(b'@') => Some(AnsiColor::Cyan),
                _ => None,
            };
            // Writing to a `String` cannot fail.
            let _ = match color {
                Some(color) => write!(colored, "{}{newline}", colorize(color, line)),
                None => write!(colored, "{line}{newline}"),
            };
        }
        colored
    }

    fn json(&self) -> Value {
        let value = json!({ "path": self.path });
        match &self.kind {
            DifferenceKind::Only(side) => {
                let side = if *side == 0 { "first" } else { "second" };
                json!({ "path": self.path, "difference": "only", "in": side })
            }
            DifferenceKind::Data([left, right]) => {
                let value = with_bytes(with_bytes(value, "first", left), "second", right);
                super::with_optional(value, "difference", Some("data".into()))
            }
            DifferenceKind::Null(side) => {
                let side = if *side == 0 { "first" } else { "second" };
                json!({ "path": self.path, "difference": "null", "in": side })
            }
            DifferenceKind::Acl([left, right]) => json!({
                "path": self.path,
                "difference": "acl",
                "first": acl_json(left),
                "second": acl_json(right),
            }),
        }
    }
}

fn as_text(data: &Bytes) -> Option<&str> {
    let text = std::str::from_utf8(data).ok();
    text.filter(|text| !text.contains('\0'))
}

fn unified_diff(left: &str, right: &str, first: &str, second: &str) -> String {
    let diff = TextDiff::configure()
        .timeout(DIFF_TIMEOUT)
        .diff_lines(left, right);
    diff.unified_diff().header(first, second).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_data_is_rendered_as_unified_diff() {
        let data = ["a\nb\n", "a\nc"].map(Bytes::from);
        let mut difference = Difference {
            path: "/x",
            names: ["/a/x", "zk9:2181/b/x"].map(str::to_owned),
            kind: DifferenceKind::Data([&data[0], &data[1]]),
            is_brief: false,
        };
        let text = "--- /a/x\n+++ zk9:2181/b/x\n@@ -1,2 +1,2 @@\n a\n-b\n+c\n\\ No newline at end of file\n";
        assert_eq!(String::from_utf8(difference.text()).unwrap(), text);
        let colored = difference.terminal_text(true);
        assert!(
            colored.contains("\n a\n\u{1b}[31m-b\u{1b}[0m\n\u{1b}[32m+c\u{1b}[0m\n"),
            "{colored}"
        );
        let json = r#"{"difference":"data","first":"a\nb\n","path":"/x","second":"a\nc"}"#;
        assert_eq!(difference.json().to_string(), json);

        for (side, text) in ["Only in /a: x\n", "Only in zk9:2181/b: x\n"]
            .iter()
            .enumerate()
        {
            difference.kind = DifferenceKind::Only(side);
            assert_eq!(String::from_utf8(difference.text()).unwrap(), *text);
        }
        difference.names = ["/x", "zk9:2181/x"].map(str::to_owned);
        for (side, text) in ["Only in /: x\n", "Only in zk9:2181/: x\n"]
            .iter()
            .enumerate()
        {
            difference.kind = DifferenceKind::Only(side);
            assert_eq!(String::from_utf8(difference.text()).unwrap(), *text);
        }
    }
}
