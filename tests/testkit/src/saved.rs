//! Text files as editors and shells on Windows save them.

/// Returns `text` with CRLF line endings: plain, with a byte order mark, and as UTF-16 LE and BE.
#[must_use]
pub fn on_windows(text: &str) -> [Vec<u8>; 4] {
    let text = text.replace('\n', "\r\n");
    let marked = format!("\u{feff}{text}");
    let units = || marked.encode_utf16();
    let little_endian = units().flat_map(u16::to_le_bytes).collect();
    let big_endian = units().flat_map(u16::to_be_bytes).collect();
    [text.into(), marked.into(), little_endian, big_endian]
}
