//! Encoding of request frames.

use bytes::BytesMut;
use zk_proto::frame::{begin_frame, end_frame};
use zk_proto::jute::Encode;
use zk_proto::session::RequestHeader;
use zk_proto::{OpCode, Xid};

/// Writes a request frame and returns its size, excluding the length prefix.
///
/// # Panics
///
/// Panics if the frame is longer than `i32::MAX` bytes.
pub(crate) fn write_frame(out: &mut BytesMut, xid: Xid, op: OpCode, body: &[u8]) -> usize {
    let bytes = HEADER_BYTES + body.len();
    let length = i32::try_from(bytes).expect("request frames are shorter than i32::MAX bytes");
    let mut head = [0; 12];
    head[..4].copy_from_slice(&length.to_be_bytes());
    head[4..8].copy_from_slice(&xid.0.to_be_bytes());
    head[8..].copy_from_slice(&op.0.to_be_bytes());
    out.reserve(head.len() + body.len());
    out.extend_from_slice(&head);
    out.extend_from_slice(body);
    bytes
}

/// Like [`write_frame`], for a body that is not encoded yet.
pub(crate) fn encode_frame(out: &mut BytesMut, xid: Xid, op: OpCode, body: &impl Encode) -> usize {
    let mark = begin_frame(out);
    let start = out.len();
    RequestHeader { xid, op }.encode(out);
    body.encode(out);
    end_frame(out, mark);
    out.len() - start
}

/// The size of a request header: the xid and the opcode.
pub(crate) const HEADER_BYTES: usize = 8;

/// A request body that is empty or already encoded.
pub(crate) struct RawBody(pub(crate) &'static [u8]);

impl Encode for RawBody {
    fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(self.0);
    }
}
