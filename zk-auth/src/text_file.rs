//! Decoding of the text files that people write, such as configurations, keys and scripts.
//!
//! Editors and shells on Windows start a file with a byte order mark, and some write UTF-16. Every
//! reader of such a file goes through [`decode`], so that it sees the same bytes either way.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// Removes a byte order mark, and converts UTF-16 to UTF-8. Other input passes through unchanged.
///
/// The first read waits for three bytes, or for the end of the input.
pub fn decode(source: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new()
        .strip_bom(true)
        .utf8_passthru(true)
        .build(source)
}

/// Reads all of `source` through [`decode`].
///
/// # Errors
///
/// Fails if `source` does.
pub fn decode_all(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    decode(source).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads a file through [`decode`], with blocking I/O.
///
/// # Errors
///
/// Fails if the file cannot be read.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    decode_all(File::open(path)?)
}

/// Like [`read`], but returns a string, in which invalid UTF-8 becomes U+FFFD.
///
/// # Errors
///
/// Fails if the file cannot be read.
pub fn read_lossy(path: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&read(path)?).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marked_text_becomes_plain_utf8() {
        for text in ["", "1", "Zürich\r\n"] {
            let marked = format!("\u{feff}{text}");
            let units = || marked.encode_utf16();
            let files: [Vec<u8>; 3] = [
                marked.clone().into(),
                units().flat_map(u16::to_le_bytes).collect(),
                units().flat_map(u16::to_be_bytes).collect(),
            ];
            for file in files {
                assert_eq!(decode_all(&file[..]).unwrap(), text.as_bytes());
            }
        }
    }

    #[test]
    fn other_bytes_are_unchanged() {
        let jks_magic = b"\xfe\xed\xfe\xed";
        for bytes in [&b"caf\xe9"[..], b"\xff", b"\0\0\0", jks_magic] {
            assert_eq!(decode_all(bytes).unwrap(), bytes);
        }
        assert_eq!(decode_all(&b"\xef\xbb\xbf\xe9"[..]).unwrap(), b"\xe9");
    }
}
