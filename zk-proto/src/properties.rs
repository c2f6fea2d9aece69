//! A parser for the Java properties format used by ZooKeeper configuration files.
//!
//! It supports comments (`#`, `!`), line continuations (a trailing `\`), separators (`=`, `:`,
//! whitespace) and escapes (`\t`, `\n`, `\r`, `\f`, `\uXXXX`, and `\` before any other character).
//! It does not interpret keys or values.
//!
//! ```
//! use zk_proto::properties::parse;
//!
//! let properties = parse("# the ensemble\ntickTime = 2000\nserver.1=zk1:2888:3888")?;
//! let server = &properties[1];
//! assert_eq!((server.line, &*server.key, &*server.value), (3, "server.1", "zk1:2888:3888"));
//! # Ok::<(), zk_proto::properties::MalformedEscape>(())
//! ```

use std::fmt;

/// A key-value pair and its line number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Property {
    /// The line on which the property starts, counting from 1.
    pub line: usize,
    /// The unescaped key.
    pub key: String,
    /// The unescaped value. Leading whitespace is trimmed; trailing whitespace is preserved.
    pub value: String,
}

/// An error returned when `\u` is not followed by four hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MalformedEscape {
    /// The line on which the malformed property starts, counting from 1.
    pub line: usize,
}

impl fmt::Display for MalformedEscape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line = self.line;
        write!(
            f,
            "line {line}: \\u must be followed by four hexadecimal digits"
        )
    }
}

impl std::error::Error for MalformedEscape {}

/// Parses a properties file and returns its entries in order.
///
/// If a key appears more than once, every occurrence is returned. Java uses only the last one.
///
/// # Errors
/// Fails only if a `\u` escape is malformed.
pub fn parse(text: &str) -> Result<Vec<Property>, MalformedEscape> {
    let mut properties = Vec::new();
    let mut lines = lines(text).enumerate();
    while let Some((index, first)) = lines.next() {
        let first = first.trim_start_matches(WHITESPACE);
        if first.is_empty() || first.starts_with(['#', '!']) {
            continue;
        }
        let mut logical_line = first.to_owned();
        while ends_in_continuation(&logical_line) {
            logical_line.pop();
            match lines.next() {
                Some((_, next)) => logical_line.push_str(next.trim_start_matches(WHITESPACE)),
                None => break,
            }
        }
        let line = index + 1;
        let (key, value) = split_key_value(&logical_line);
        properties.push(Property {
            line,
            key: unescape(key, line)?,
            value: unescape(value, line)?,
        });
    }
    Ok(properties)
}

/// Splits a properties file into the lines that [`Property::line`] counts. As in Java, a line ends
/// with LF, CRLF or CR.
pub fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().flat_map(|line| line.split('\r'))
}

const WHITESPACE: [char; 3] = [' ', '\t', '\x0c'];

/// Returns `true` if the line ends in an odd number of backslashes.
fn ends_in_continuation(line: &str) -> bool {
    line.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1
}

fn split_key_value(logical_line: &str) -> (&str, &str) {
    let mut escaped = false;
    let end = logical_line
        .char_indices()
        .find(|(_, c)| {
            let is_separator = !escaped && (*c == '=' || *c == ':' || WHITESPACE.contains(c));
            escaped = *c == '\\' && !escaped;
            is_separator
        })
        .map_or(logical_line.len(), |(pos, _)| pos);
    let (key, rest) = logical_line.split_at(end);
    let rest = rest.trim_start_matches(WHITESPACE);
    let rest = rest.trim_prefix(['=', ':']);
    (key, rest.trim_start_matches(WHITESPACE))
}

fn unescape(text: &str, line: usize) -> Result<String, MalformedEscape> {
    let mut out = String::with_capacity(text.len());
    // Consecutive \u escapes are buffered as UTF-16 code units because two of them may form a
    // surrogate pair.
    let mut units = Vec::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let escape = if c == '\\' { chars.next() } else { None };
        if escape == Some('u') {
            let digits: String = chars.by_ref().take(4).collect();
            let unit = if digits.len() == 4 && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
            {
                u16::from_str_radix(&digits, 16).ok()
            } else {
                None
            };
            units.push(unit.ok_or(MalformedEscape { line })?);
            continue;
        }
        out.push_str(&String::from_utf16_lossy(&units));
        units.clear();
        match (c, escape) {
            ('\\', Some('t')) => out.push('\t'),
            ('\\', Some('n')) => out.push('\n'),
            ('\\', Some('r')) => out.push('\r'),
            ('\\', Some('f')) => out.push('\x0c'),
            ('\\', Some(other)) => out.push(other),
            ('\\', None) => {}
            (other, _) => out.push(other),
        }
    }
    out.push_str(&String::from_utf16_lossy(&units));
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> Vec<(String, String)> {
        parse(text)
            .unwrap()
            .into_iter()
            .map(|p| (p.key, p.value))
            .collect()
    }

    fn pair(key: &str, value: &str) -> Vec<(String, String)> {
        vec![(key.to_owned(), value.to_owned())]
    }

    #[test]
    fn parses_separators_comments_and_whitespace() {
        for text in [
            "a=b",
            "a:b",
            "a b",
            "  a = b",
            "a\t:\tb",
            "\n#x=y\n! z\na=b\r\n",
            "#x=y\ra=b\r",
        ] {
            assert_eq!(pairs(text), pair("a", "b"), "{text:?}");
        }
        assert_eq!(pairs("a=b=c"), pair("a", "b=c"));
        assert_eq!(pairs("a"), pair("a", ""));
        assert_eq!(
            pairs("server.1=h:2888:3888;2181"),
            pair("server.1", "h:2888:3888;2181")
        );
        assert_eq!(pairs("a=b  "), pair("a", "b  "));
    }

    #[test]
    fn parses_continuations_and_escapes() {
        assert_eq!(pairs("a=b\\\n   c"), pair("a", "bc"));
        assert_eq!(pairs("a=b\\\\\nc=d").len(), 2);
        assert_eq!(pairs("a\\=b=c\\:d"), pair("a=b", "c:d"));
        assert_eq!(
            pairs("a=\\u0041\\ud83d\\ude00\\t"),
            pair("a", "A\u{1f600}\t")
        );
        assert_eq!(pairs("a=b\\"), pair("a", "b"));
        assert_eq!(parse("x=1\ny=\\u12g4"), Err(MalformedEscape { line: 2 }));
    }

    #[test]
    fn multiline_property_reports_its_starting_line() {
        let lines: Vec<_> = parse("# c\na=1\\\n 2\n\nb=3")
            .unwrap()
            .iter()
            .map(|p| p.line)
            .collect();
        assert_eq!(lines, [2, 5]);
    }
}
