//! Curator-compatible gzip compression of node data (feature `gzip`).

use std::io::{Read as _, Write as _};
use std::sync::Arc;

use bytes::Bytes;
use flate2::bufread::GzDecoder;
use flate2::{Compression, GzBuilder};

const MAGIC: [u8; 2] = [0x1f, 0x8b];

pub(crate) fn compress(data: &[u8]) -> Bytes {
    // Match Curator's header: no timestamp, no file name, and OS byte 0.
    let mut gzip = GzBuilder::new()
        .operating_system(0)
        .write(Vec::new(), Compression::default());
    let written = gzip.write_all(data).and_then(|()| gzip.finish());
    written.expect("writing to a Vec cannot fail").into()
}

/// Decompresses `data`, or returns it unchanged if it does not start with the gzip magic bytes.
///
/// # Errors
///
/// Fails if the data is corrupt, has trailing bytes, or decompresses to more than `limit` bytes.
pub(crate) fn decompress(data: Bytes, limit: usize) -> Result<Bytes, Arc<str>> {
    if !data.starts_with(&MAGIC) {
        return Ok(data);
    }
    let mut gzip = GzDecoder::new(&data[..]);
    let mut plain = Vec::new();
    // Read one extra byte to detect output that exceeds the limit.
    let read = gzip.by_ref().take(limit as u64 + 1).read_to_end(&mut plain);
    match read {
        Err(error) => Err(error.to_string().into()),
        Ok(bytes) if bytes > limit => {
            let message = format!(
                "decompressed size exceeds {limit} bytes (see ClientBuilder::max_reply_bytes)"
            );
            Err(message.into())
        }
        Ok(_) if !gzip.into_inner().is_empty() => {
            Err("trailing bytes after the gzip stream".into())
        }
        Ok(_) => Ok(plain.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The string `hellohellohello`, compressed by Curator 5.4.0.
    const CURATOR_SAMPLE: &[u8] =
        b"\x1f\x8b\x08\0\0\0\0\0\0\0\xcb\x48\xcd\xc9\xc9\xcf\x80\x13\0\x0b\xb4\x21\x3e\x0f\0\0\0";
    const LIMIT: usize = 1 << 20;

    #[test]
    fn gzip_format_is_compatible_with_curator() {
        assert_eq!(
            decompress(Bytes::from_static(CURATOR_SAMPLE), LIMIT).unwrap(),
            "hellohellohello"
        );
        for data in [Vec::new(), b"hello".to_vec(), vec![7; LIMIT]] {
            let compressed = compress(&data);
            assert_eq!(compressed[..10], CURATOR_SAMPLE[..10]);
            assert_eq!(decompress(compressed, LIMIT).unwrap(), data);
        }
        // Matches the constant that Curator uses for empty input.
        assert_eq!(compress(b"")[10..], [3, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn uncompressed_data_is_returned_unchanged() {
        for data in [&b""[..], b"hello", b"\x1f"] {
            assert_eq!(decompress(Bytes::from_static(data), LIMIT).unwrap(), data);
        }
    }

    #[test]
    fn corrupt_or_oversized_data_is_rejected() {
        let mut corrupt = CURATOR_SAMPLE.to_vec();
        corrupt[20] ^= 1;
        let trailing = [CURATOR_SAMPLE, b"x"].concat();
        for data in [
            &corrupt,
            &trailing,
            &CURATOR_SAMPLE[..12].to_vec(),
            &MAGIC.to_vec(),
        ] {
            assert!(decompress(data.clone().into(), LIMIT).is_err(), "{data:?}");
        }
        let bomb = compress(&vec![0; LIMIT + 1]);
        assert!(bomb.len() < 2000);
        let reason = decompress(bomb, LIMIT).unwrap_err();
        assert!(reason.contains("exceeds 1048576 bytes"), "{reason}");
    }
}
