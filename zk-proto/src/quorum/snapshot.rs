//! Incremental decoding of the snapshot that follows a SNAP packet. The snapshot has no length
//! prefix.

use bytes::{Buf, Bytes, BytesMut};

use super::SNAPSHOT_SIGNATURE;
use super::packet::peek_length;
use crate::error::{DecodeError, DecodeErrorKind};

/// The encoded size of a session's id and timeout.
const SESSION_ENTRY_BYTES: usize = 12;
/// The encoded size of the ACL id and `StatPersisted` that follow a node's data.
const NODE_TRAILER_BYTES: usize = 8 + 60;
const MAX_FIELD_BYTES: usize = i32::MAX as usize;

/// A chunk of a snapshot, returned by [`SnapshotDecoder::decode`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotChunk {
    /// One or more complete records. The session table and the ACL table are each returned as a
    /// single chunk.
    Records(Bytes),
    /// The end of the snapshot. The stream continues with regular packets.
    End,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Section {
    Sessions,
    Acls,
    Nodes,
    Signature,
    Done,
}

/// An incremental decoder for the snapshot that follows a [`Snap`](super::QuorumMessage::Snap)
/// message.
///
/// It splits the snapshot into chunks of complete records. The decoder remembers its position
/// between calls, so it never rescans a complete record.
///
/// ```
/// use bytes::BytesMut;
/// use zk_proto::quorum::{SnapshotDecoder, SnapshotChunk};
///
/// let mut decoder = SnapshotDecoder::default();
/// // An empty snapshot: no sessions, ACLs or nodes.
/// let mut wire = BytesMut::from(&b"\0\0\0\0\0\0\0\0\0\0\0\x01/\0\0\0\x0aBenWasHere"[..]);
/// let mut chunks = Vec::new();
/// while let Some(chunk) = decoder.decode(&mut wire)? {
///     chunks.push(chunk);
/// }
/// assert_eq!(chunks.last(), Some(&SnapshotChunk::End));
/// # Ok::<(), zk_proto::DecodeError>(())
/// ```
#[derive(Debug, Clone)]
pub struct SnapshotDecoder {
    section: Section,
    /// The number of records left to scan in the current table, or `None` if the table's record
    /// count has not been read yet.
    remaining: Option<usize>,
    /// The number of bytes at the front of the buffer that have already been scanned.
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
    /// Removes the next chunk from `buffer` and returns it.
    ///
    /// Returns `None` if more input is needed or [`SnapshotChunk::End`] has already been returned.
    ///
    /// # Errors
    /// Fails if the input is not a valid snapshot. The stream cannot be decoded past this point.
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

    /// Scans the buffered records of the session table or ACL table. Returns `true` once the whole
    /// table has been scanned.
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
                    peek_length(buffer, self.scanned, "Snapshot", field, MAX_FIELD_BYTES)?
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

/// Returns the end offset of the ACL table entry at `offset`, or `None` if it is incomplete.
fn acl_end(buffer: &[u8], offset: usize) -> Result<Option<usize>, DecodeError> {
    let mut end = offset + 8;
    let Some(entries) = peek_length(buffer, end, "Snapshot", "acl", MAX_FIELD_BYTES)? else {
        return Ok(None);
    };
    end += 4;
    for _ in 0..entries {
        // Each entry is a four-byte permission mask followed by two strings.
        end += 4;
        for field in ["scheme", "id"] {
            let Some(length) = peek_length(buffer, end, "Snapshot", field, MAX_FIELD_BYTES)? else {
                return Ok(None);
            };
            end += 4 + length;
        }
    }
    Ok((buffer.len() >= end).then_some(end))
}

/// Returns the end offset of the node at `offset`, or `None` if it is incomplete.
///
/// The last node is followed by an end marker, which has the path `/` and no other fields.
fn node_end(buffer: &[u8], offset: usize) -> Result<Option<usize>, DecodeError> {
    let Some(path_len) = peek_length(buffer, offset, "Snapshot", "path", MAX_FIELD_BYTES)? else {
        return Ok(None);
    };
    let data_offset = offset + 4 + path_len;
    if path_len == 1 && buffer.get(offset + 4).is_some_and(|byte| *byte == b'/') {
        return Ok(Some(data_offset));
    }
    let Some(length) = peek_length(buffer, data_offset, "Snapshot", "data", MAX_FIELD_BYTES)?
    else {
        return Ok(None);
    };
    let end = data_offset + 4 + length + NODE_TRAILER_BYTES;
    Ok((buffer.len() >= end).then_some(end))
}

fn decode_signature(buffer: &mut BytesMut) -> Result<Option<SnapshotChunk>, DecodeError> {
    let Some(length) = peek_length(buffer, 0, "Snapshot", "signature", MAX_FIELD_BYTES)? else {
        return Ok(None);
    };
    let is_signature_prefix = |text: &[u8]| SNAPSHOT_SIGNATURE.as_bytes().starts_with(text);
    let text = &buffer[4..];
    if length != SNAPSHOT_SIGNATURE.len() || !is_signature_prefix(&text[..text.len().min(length)]) {
        return Err(DecodeError {
            record: "Snapshot",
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
