//! Escaping of other people's text for a terminal, which would act on its control characters.

/// Escapes invalid UTF-8, and all control characters except newlines and tabs.
pub(crate) fn data(bytes: &[u8]) -> String {
    escape(bytes, &['\n', '\t'])
}

/// Like [`data`], but for a name that must stay on one line.
pub(crate) fn name(text: &str) -> String {
    escape(text.as_bytes(), &[])
}

fn escape(bytes: &[u8], allowed: &[char]) -> String {
    let mut escaped = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for ch in chunk.valid().chars() {
            if ch.is_control() && !allowed.contains(&ch) {
                escaped.extend(ch.escape_debug());
            } else {
                escaped.push(ch);
            }
        }
        escaped.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    escaped
}

/// Escapes DEL and the C1 control characters, which JSON allows in strings, in lines of JSON.
pub(crate) fn json(lines: &str) -> String {
    let mut escaped = String::with_capacity(lines.len());
    for ch in lines.chars() {
        if ch.is_control() && ch != '\n' {
            escaped.push_str(&format!("\\u{:04x}", u32::from(ch)));
        } else {
            escaped.push(ch);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_and_invalid_bytes_are_escaped() {
        let text = "ü\\\"\n\t\r\0\u{1b}[2J\u{7f}\u{9b}";
        let controls = r"\r\0\u{1b}[2J\u{7f}\u{9b}";
        assert_eq!(data(text.as_bytes()), format!("ü\\\"\n\t{controls}"));
        assert_eq!(name(text), format!("ü\\\"\\n\\t{controls}"));
        assert_eq!(data(b"\x9b2J"), r"\x9b2J");
        assert_eq!(json("\"\u{7f}\u{9b}\"\n"), "\"\\u007f\\u009b\"\n");
    }
}
