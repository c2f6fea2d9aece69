//! Length-prefixed framing: a four-byte length followed by an opaque payload.
//!
//! The decoder extracts complete frames from a buffer that grows as bytes arrive. It never
//! allocates based on the length prefix, so a peer cannot exhaust memory by declaring a large frame
//! without sending it.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Apache ZooKeeper's default maximum frame size (`jute.maxbuffer`), excluding the length prefix.
pub const DEFAULT_MAX_FRAME_BYTES: usize = 0xf_ffff;

/// An error returned when a frame's length prefix is negative or exceeds the limit.
///
/// The stream cannot be decoded past this point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameError {
    /// The length declared by the prefix.
    pub length: i32,
    /// The maximum accepted length.
    pub max: usize,
}

impl fmt::Display for FrameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "frame length {} is not between 0 and {}",
            self.length, self.max
        )
    }
}

impl std::error::Error for FrameError {}

/// A decoder that splits a byte stream into frames.
///
/// ```
/// use bytes::BytesMut;
/// use zk_proto::frame::FrameDecoder;
///
/// let decoder = FrameDecoder::new(1024);
/// let mut received = BytesMut::from(&[0, 0, 0, 2, b'h'][..]);
/// assert_eq!(decoder.decode(&mut received)?, None);
/// received.extend_from_slice(b"i\0");
/// assert_eq!(decoder.decode(&mut received)?.as_deref(), Some(&b"hi"[..]));
/// # Ok::<(), zk_proto::frame::FrameError>(())
/// ```
#[derive(Debug, Clone, Copy)]
pub struct FrameDecoder {
    max: usize,
}

impl FrameDecoder {
    /// Creates a decoder that accepts payloads of up to `max` bytes.
    #[must_use]
    pub const fn new(max: usize) -> Self {
        Self { max }
    }

    /// Removes the next frame from `buffer` and returns its payload.
    ///
    /// Returns `None` if the frame is still incomplete.
    ///
    /// # Errors
    /// Fails if the length prefix is negative or exceeds the limit, leaving `buffer` unchanged.
    pub fn decode(&self, buffer: &mut BytesMut) -> Result<Option<Bytes>, FrameError> {
        let Some(prefix) = buffer.first_chunk::<4>() else {
            return Ok(None);
        };
        let declared_len = i32::from_be_bytes(*prefix);
        let length = match usize::try_from(declared_len) {
            Ok(length) if length <= self.max => length,
            _ => {
                return Err(FrameError {
                    length: declared_len,
                    max: self.max,
                });
            }
        };
        if buffer.len() - 4 < length {
            return Ok(None);
        }
        buffer.advance(4);
        Ok(Some(buffer.split_to(length).freeze()))
    }

    /// Returns the number of additional bytes needed to complete the next frame. Callers can use
    /// this to decide how much to read.
    ///
    /// Returns `None` if the length prefix is still incomplete.
    ///
    /// # Errors
    /// Fails under the same conditions as [`decode`](Self::decode).
    pub fn bytes_needed(&self, buffer: &BytesMut) -> Result<Option<usize>, FrameError> {
        let Some(prefix) = buffer.first_chunk::<4>() else {
            return Ok(None);
        };
        let declared_len = i32::from_be_bytes(*prefix);
        match usize::try_from(declared_len) {
            Ok(length) if length <= self.max => Ok(Some((length + 4).saturating_sub(buffer.len()))),
            _ => Err(FrameError {
                length: declared_len,
                max: self.max,
            }),
        }
    }
}

/// The position of a frame's length prefix in the output buffer.
///
/// [`begin_frame`] returns this value, and [`end_frame`] uses it to fill in the length.
#[derive(Debug)]
#[must_use = "pass the mark to `end_frame` to write the frame's length"]
pub struct FrameMark(usize);

/// Starts a frame at the end of `out`.
///
/// Everything appended before the call to [`end_frame`] becomes the payload.
pub fn begin_frame(out: &mut BytesMut) -> FrameMark {
    let mark = FrameMark(out.len());
    out.put_i32(0);
    mark
}

/// Finishes a frame by filling in its length prefix.
///
/// # Panics
/// Panics if `out` was truncated past the mark, or if the payload exceeds `i32::MAX` bytes.
pub fn end_frame(out: &mut BytesMut, mark: FrameMark) {
    let FrameMark(start) = mark;
    let length = i32::try_from(out.len() - start - 4).expect("frame length fits in an i32");
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decode_enforces_frame_length_bounds() {
        let decoder = FrameDecoder::new(3);
        let decode = |bytes: &[u8]| decoder.decode(&mut BytesMut::from(bytes));
        assert_eq!(decode(&[0, 0, 0]), Ok(None));
        assert_eq!(decode(&[0, 0, 0, 0]), Ok(Some(Bytes::new())));
        assert_eq!(decode(&[0, 0, 0, 3, 1, 2]), Ok(None));
        assert_eq!(
            decode(&[0, 0, 0, 3, 1, 2, 3]),
            Ok(Some(Bytes::from_static(&[1, 2, 3])))
        );
        assert_eq!(decode(&[0, 0, 0, 4]), Err(FrameError { length: 4, max: 3 }));
        assert_eq!(
            decode(&[0xff, 0xff, 0xff, 0xff]),
            Err(FrameError { length: -1, max: 3 })
        );
    }

    #[test]
    fn decoder_does_not_allocate_based_on_length_prefix() {
        let mut buffer = BytesMut::with_capacity(8);
        buffer.put_i32(0x7fff_fff0);
        let before = buffer.capacity();
        assert_eq!(FrameDecoder::new(usize::MAX).decode(&mut buffer), Ok(None));
        assert_eq!(buffer.capacity(), before);
    }

    #[test]
    fn consecutive_frames_round_trip_in_one_buffer() {
        let mut out = BytesMut::new();
        for text in ["", "a", "bcd"] {
            let mark = begin_frame(&mut out);
            out.put_slice(text.as_bytes());
            end_frame(&mut out, mark);
        }
        let decoder = FrameDecoder::new(10);
        for text in ["", "a", "bcd"] {
            assert_eq!(decoder.decode(&mut out).unwrap().unwrap(), text.as_bytes());
        }
        assert!(out.is_empty());
    }
}
