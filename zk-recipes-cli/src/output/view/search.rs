//! Output formatting for `grep` matches and `du` subtree sizes.

use anstyle::AnsiColor;
use regex::bytes::Regex;
use serde_json::{Value, json};

use super::{View, colorize, escape, with_bytes};

/// The maximum line length for match highlighting. Longer lines are printed without highlighting.
const MAX_HIGHLIGHTED_LINE_BYTES: usize = 4_096;

/// A `grep` match.
#[derive(Debug)]
pub(crate) enum Match<'a> {
    /// A node whose data matches. Used when only paths are printed (`--files-with-matches`).
    Node { path: &'a str },
    /// A match in binary data. No matching line is printed.
    Binary { path: &'a str },
    Line {
        path: &'a str,
        /// The line number, starting at 1.
        number: usize,
        /// Whether the text output includes the line number.
        show_number: bool,
        line: &'a [u8],
        /// The pattern to highlight, if any.
        pattern: Option<&'a Regex>,
    },
}

impl View for Match<'_> {
    fn text(&self) -> Vec<u8> {
        match self {
            Self::Node { path } => format!("{path}\n").into_bytes(),
            Self::Binary { path } => format!("{path}: binary data matches\n").into_bytes(),
            Self::Line {
                path,
                number,
                show_number,
                line,
                ..
            } => {
                let prefix = if *show_number {
                    format!("{path}:{number}:")
                } else {
                    format!("{path}:")
                };
                [prefix.as_bytes(), line, b"\n"].concat()
            }
        }
    }

    fn terminal_text(&self, use_color: bool) -> String {
        let Self::Line {
            path,
            number,
            show_number,
            line,
            pattern,
        } = self
        else {
            return escape::data(&self.text());
        };
        if !use_color {
            return escape::data(&self.text());
        }
        let mut text = colorize(AnsiColor::Magenta, &escape::name(path)) + ":";
        if *show_number {
            text += &(colorize(AnsiColor::Green, &number.to_string()) + ":");
        }
        let mut written = 0;
        let style = AnsiColor::Red.on_default().bold();
        // For some patterns, finding all matches takes time quadratic in the line length.
        let pattern = pattern.filter(|_| line.len() <= MAX_HIGHLIGHTED_LINE_BYTES);
        for hit in pattern.iter().flat_map(|pattern| pattern.find_iter(line)) {
            text += &escape::data(&line[written..hit.start()]);
            text += &format!("{style}{}{style:#}", escape::data(hit.as_bytes()));
            written = hit.end();
        }
        text + &escape::data(&line[written..]) + "\n"
    }

    fn json(&self) -> Value {
        match self {
            Self::Node { path } => json!({ "path": path }),
            Self::Binary { path } => json!({ "path": path, "binary": true }),
            Self::Line {
                path, number, line, ..
            } => with_bytes(json!({ "path": path, "number": number }), "line", line),
        }
    }
}

/// The total size of a node and its descendants.
#[derive(Debug)]
pub(crate) struct Subtree {
    pub(crate) path: String,
    /// The total size of the node data.
    pub(crate) bytes: u64,
    pub(crate) nodes: u64,
}

impl View for Subtree {
    fn text(&self) -> Vec<u8> {
        format!("{}\t{}\t{}\n", self.bytes, self.nodes, self.path).into_bytes()
    }

    fn json(&self) -> Value {
        json!({ "path": self.path, "bytes": self.bytes, "nodes": self.nodes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_are_highlighted() {
        let line_match = Match::Line {
            path: "/a",
            number: 2,
            show_number: true,
            line: b"on off on",
            pattern: Some(&Regex::new("on").unwrap()),
        };
        assert_eq!(line_match.text(), b"/a:2:on off on\n");
        let (red, off) = ("\u{1b}[1m\u{1b}[31m", "\u{1b}[0m");
        let expected =
            format!("\u{1b}[35m/a{off}:\u{1b}[32m2{off}:{red}on{off} off {red}on{off}\n");
        assert_eq!(line_match.terminal_text(true), expected);
    }
}
