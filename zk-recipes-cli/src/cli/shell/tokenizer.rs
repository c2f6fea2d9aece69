//! Splits shell lines into arguments, following the rules of `zkCli.sh`.
//!
//! Only ASCII whitespace separates tokens. A token that starts with `"` or `'` extends to the
//! matching quote and may contain spaces. Backslashes and quotes inside a token have no special
//! meaning. For example, `set /a {"x":1}` writes the JSON unchanged.

/// A token and its byte offset in the line. For a quoted token, the offset points to the opening
/// quote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Token<'a> {
    start: usize,
    text: &'a str,
    /// Whether the closing quote is missing.
    is_unterminated: bool,
}

/// Returns whether `ch` matches `\s` in a Java regex.
fn is_blank(ch: char) -> bool {
    ch.is_ascii_whitespace() || ch == '\x0b'
}

fn tokenize(line: &str) -> Vec<Token<'_>> {
    let (mut tokens, mut start) = (Vec::new(), 0);
    loop {
        start = line.len() - line[start..].trim_start_matches(is_blank).len();
        let rest = &line[start..];
        let Some(first) = rest.chars().next() else {
            return tokens;
        };
        let (text, is_unterminated, end) = match first {
            '"' | '\'' => match rest[1..].find(first) {
                Some(end) => (&rest[1..=end], false, end + 2),
                None => (&rest[1..], true, rest.len()),
            },
            _ => {
                let end = rest.find(is_blank).unwrap_or(rest.len());
                (&rest[..end], false, end)
            }
        };
        let token = Token {
            start,
            text,
            is_unterminated,
        };
        tokens.push(token);
        start += end;
    }
}

/// Splits a line into arguments. Fails on an unterminated quote.
pub(super) fn split(line: &str) -> Result<Vec<String>, String> {
    let tokens = tokenize(line);
    if let Some(unterminated) = tokens.iter().find(|token| token.is_unterminated) {
        let quote_char = &line[unterminated.start..=unterminated.start];
        return Err(format!(
            "unterminated quoted argument; add the closing {quote_char}"
        ));
    }
    Ok(tokens.iter().map(|token| token.text.to_owned()).collect())
}

/// Tokenizes the text before the cursor for tab completion.
///
/// Returns `(start, tokens)`, where `start` is the byte offset of the last token. The last token is
/// the one being completed and may be empty.
pub(super) fn split_partial(line: &str) -> (usize, Vec<String>) {
    let mut tokens = tokenize(line);
    let starts_new_token = tokens
        .last()
        .is_none_or(|token| !token.is_unterminated && line.ends_with(is_blank));
    if starts_new_token {
        tokens.push(Token {
            start: line.len(),
            text: "",
            is_unterminated: false,
        });
    }
    let start = tokens.last().map_or(0, |token| token.start);
    (
        start,
        tokens.iter().map(|token| token.text.to_owned()).collect(),
    )
}

/// Quotes `token` if it would not otherwise parse as a single argument.
pub(super) fn quote(token: &str) -> String {
    let needs_quotes =
        token.is_empty() || token.starts_with(['"', '\'']) || token.contains(is_blank);
    match (needs_quotes, token.contains('"')) {
        (false, _) => token.to_owned(),
        (true, false) => format!("\"{token}\""),
        (true, true) => format!("'{token}'"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_follows_zkcli_quoting_rules() {
        for (line, tokens) in [
            ("", &[][..]),
            ("  ls   / ", &["ls", "/"]),
            ("set /a {\"x\":1}", &["set", "/a", "{\"x\":1}"]),
            ("set /a 'it is \"q\"'", &["set", "/a", "it is \"q\""]),
            ("set /a \"it's\"", &["set", "/a", "it's"]),
            ("set /a \"\"", &["set", "/a", ""]),
            ("set /a \"b\"c", &["set", "/a", "b", "c"]),
            ("set /a b\\nc", &["set", "/a", "b\\nc"]),
            ("set /ä 'ö ü'", &["set", "/ä", "ö ü"]),
            ("set /a あ\u{3000}い", &["set", "/a", "あ\u{3000}い"]),
        ] {
            assert_eq!(
                split(line).as_deref(),
                Ok(&tokens
                    .iter()
                    .map(|token| (*token).to_owned())
                    .collect::<Vec<_>>()[..]),
                "{line}"
            );
        }
        let error = split("set /a 'b c").unwrap_err();
        assert!(error.contains("closing '"), "{error}");
    }

    #[test]
    fn split_partial_includes_incomplete_last_token() {
        for (line, start, last) in [
            ("", 0, ""),
            ("ge", 0, "ge"),
            ("get ", 4, ""),
            ("get /a", 4, "/a"),
            ("get \"/a b", 4, "/a b"),
            ("get \"/a b\" ", 11, ""),
        ] {
            let (actual_start, tokens) = split_partial(line);
            assert_eq!(
                (actual_start, tokens.last().unwrap().as_str()),
                (start, last),
                "{line}"
            );
        }
    }

    #[test]
    fn quote_and_split_round_trip() {
        for token in ["/a", "/a b", "", "it's", "\"q\"", "a \"q\" b", "{\"x\":1}"] {
            assert_eq!(split(&quote(token)), Ok(vec![token.to_owned()]), "{token}");
        }
    }
}
