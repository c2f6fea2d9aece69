//! `SnapshotDecoder`: cuts the image of a tree out of a byte stream, which is all that has no length in front.

use bytes::{Buf, Bytes, BytesMut};

use super::SNAPSHOT_SIGNATURE;
use super::packet::peek_length;
use crate::error::{DecodeError, DecodeErrorKind};

/// A session's id and timeout.
const SESSION_ENTRY_BYTES: usize = 12;
/// What a node has behind its data: the number of its ACL, and its metadata.
const NODE_TRAILER_BYTES: usize = 8 + 60;
/// No string or node in an image is longer.
const MAX_FIELD_BYTES: usize = i32::MAX as usize;

/// A part of an image. From [`SnapshotDecoder::decode`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotChunk {
    /// Whole records; each of the two tables is in one part.
    Records(Bytes),
    /// That was all. Packets follow.
    End,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Section {
    Sessions,
    Acls,
    Nodes,
    Signature,
    /// There is no more.
    Done,
}

/// Cuts the image behind a [`Snap`](super::QuorumMessage::Snap) into parts that can be read. Each record is looked at once, however slowly the bytes come.
///
/// ```
/// use bytes::BytesMut;
/// use zk_proto::quorum::{SnapshotDecoder, SnapshotChunk};
///
/// let mut decoder = SnapshotDecoder::default();
/// // Neither sessions nor ACLs, and no node.
/// let mut wire = BytesMut::from(&b"\0\0\0\0\0\0\0\0\0\0\0\x01/\0\0\0\x0aBenWasHere"[..]);
/// let mut parts = Vec::new();
/// while let Some(part) = decoder.decode(&mut wire)? {
///     parts.push(part);
/// }
/// assert_eq!(parts.last(), Some(&SnapshotChunk::End));
/// # Ok::<(), zk_proto::DecodeError>(())
/// ```
#[derive(Debug, Clone)]
pub struct SnapshotDecoder {
    section: Section,
    /// Records of a table that were not looked at; `None` before its length is known.
    remaining: Option<usize>,
    /// How much of the buffer has been looked at.
    scanned: usize,
}

impl Default for SnapshotDecoder {
    fn default() -> Self {
        Self {
            section: Section::Sessions,
            remaining: None,
            scanned: 0,
        }
    }
}

impl SnapshotDecoder {
    /// Takes the next part off the front of `buffer`; `None` when more has to arrive, and behind the [end](SnapshotChunk::End).
    ///
    /// # Errors
    /// When this is no image. The connection cannot be read on then.
    pub fn decode(&mut self, buffer: &mut BytesMut) -> Result<Option<SnapshotChunk>, DecodeError> {
        match self.section {
            Section::Sessions => {
                let session_end = |buffer: &[u8], offset| {
                    Ok((buffer.len() >= offset + SESSION_ENTRY_BYTES)
                        .then_some(offset + SESSION_ENTRY_BYTES))
                };
                if !self.scan_table(buffer, "sessions", session_end)? {
                    return Ok(None);
                }
                self.section = Section::Acls;
            }
            Section::Acls => {
                if !self.scan_table(buffer, "acls", acl_end)? {
                    return Ok(None);
                }
                self.section = Section::Nodes;
            }
            Section::Nodes => {
                while let Some(end) = node_end(buffer, self.scanned)? {
                    let is_last = buffer[self.scanned..end] == *b"\0\0\0\x01/";
                    self.scanned = end;
                    if is_last {
                        self.section = Section::Signature;
                        break;
                    }
                }
                if self.scanned == 0 {
                    return Ok(None);
                }
            }
            Section::Signature => {
                let chunk = decode_signature(buffer)?;
                if chunk.is_some() {
                    self.section = Section::Done;
                }
                return Ok(chunk);
            }
            Section::Done => return Ok(None),
        }
        let records = buffer.split_to(std::mem::take(&mut self.scanned));
        Ok(Some(SnapshotChunk::Records(records.freeze())))
    }

    /// Looks at as many records of a table as are there. True if that was the last one.
    fn scan_table(
        &mut self,
        buffer: &[u8],
        field: &'static str,
        record_end: impl Fn(&[u8], usize) -> Result<Option<usize>, DecodeError>,
    ) -> Result<bool, DecodeError> {
        let mut remaining = match self.remaining {
            Some(remaining) => remaining,
            None => {
                let Some(count) =
                    peek_length(buffer, self.scanned, "Image", field, MAX_FIELD_BYTES)?
                else {
                    return Ok(false);
                };
                self.scanned += 4;
                count
            }
        };
        while remaining > 0 {
            let Some(end) = record_end(buffer, self.scanned)? else {
                self.remaining = Some(remaining);
                return Ok(false);
            };
            self.scanned = end;
            remaining -= 1;
        }
        self.remaining = None;
        Ok(true)
    }
}

/// Behind the entry of the table of ACLs that begins here; `None` if it is not there whole.
fn acl_end(buffer: &[u8], offset: usize) -> Result<Option<usize>, DecodeError> {
    let mut end = offset + 8;
    let Some(entries) = peek_length(buffer, end, "Image", "acl", MAX_FIELD_BYTES)? else {
        return Ok(None);
    };
    end += 4;
    for _ in 0..entries {
        // The permissions, the scheme and the id.
        end += 4;
        for field in ["scheme", "id"] {
            let Some(length) = peek_length(buffer, end, "Image", field, MAX_FIELD_BYTES)? else {
                return Ok(None);
            };
            end += 4 + length;
        }
    }
    Ok((buffer.len() >= end).then_some(end))
}

/// The same for a node, or for the path behind the last one, which stands alone.
fn node_end(buffer: &[u8], offset: usize) -> Result<Option<usize>, DecodeError> {
    let Some(path_len) = peek_length(buffer, offset, "Image", "path", MAX_FIELD_BYTES)? else {
        return Ok(None);
    };
    let data_offset = offset + 4 + path_len;
    if path_len == 1 && buffer.get(offset + 4).is_some_and(|byte| *byte == b'/') {
        return Ok(Some(data_offset));
    }
    let Some(length) = peek_length(buffer, data_offset, "Image", "data", MAX_FIELD_BYTES)? else {
        return Ok(None);
    };
    let end = data_offset + 4 + length + NODE_TRAILER_BYTES;
    Ok((buffer.len() >= end).then_some(end))
}

fn decode_signature(buffer: &mut BytesMut) -> Result<Option<SnapshotChunk>, DecodeError> {
    let Some(length) = peek_length(buffer, 0, "Image", "signature", MAX_FIELD_BYTES)? else {
        return Ok(None);
    };
    let is_signature_prefix = |text: &[u8]| SNAPSHOT_SIGNATURE.as_bytes().starts_with(text);
    let text = &buffer[4..];
    if length != SNAPSHOT_SIGNATURE.len() || !is_signature_prefix(&text[..text.len().min(length)]) {
        return Err(DecodeError {
            record: "Image",
            field: "signature",
            offset: 0,
            kind: DecodeErrorKind::BadValue(i64::try_from(length).unwrap_or(i64::MAX)),
        });
    }
    if text.len() < length {
        return Ok(None);
    }
    buffer.advance(4 + length);
    Ok(Some(SnapshotChunk::End))
}
