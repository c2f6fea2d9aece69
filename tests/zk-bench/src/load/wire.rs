//! Handwritten encoding and decoding of the ZooKeeper frames that the load generator uses.
//!
//! This module deliberately avoids all ZooKeeper libraries, including `zk-proto`. If the generator
//! shared code with the server, a bug in that code could go unnoticed.
//!
//! Each request is built once as a complete frame, including the length prefix, and then patched in
//! place. Replies are parsed without copying.

use crate::error::{BenchError, BenchResult, ensure};

/// ZooKeeper protocol opcodes.
pub(crate) mod op {
    pub(crate) const CREATE: i32 = 1;
    pub(crate) const DELETE: i32 = 2;
    pub(crate) const EXISTS: i32 = 3;
    pub(crate) const GET_DATA: i32 = 4;
    pub(crate) const SET_DATA: i32 = 5;
    pub(crate) const PING: i32 = 11;
    pub(crate) const CLOSE_SESSION: i32 = -11;
}

/// The create flag for a persistent node.
const PERSISTENT: i32 = 0;

/// Offset of the xid in a request frame.
const XID_OFFSET: usize = 4;

/// Encoded size of a `Stat`, in bytes.
pub(crate) const STAT_LEN: usize = 68;

pub(crate) fn put_int(out: &mut Vec<u8>, value: i32) {
    out.extend_from_slice(&value.to_be_bytes());
}

pub(crate) fn put_long(out: &mut Vec<u8>, value: i64) {
    out.extend_from_slice(&value.to_be_bytes());
}

pub(crate) fn put_buffer(out: &mut Vec<u8>, value: &[u8]) {
    put_int(
        out,
        i32::try_from(value.len()).expect("buffer length fits in an i32"),
    );
    out.extend_from_slice(value);
}

/// Appends a length-prefixed frame whose contents are written by `body`.
pub(crate) fn frame(out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    put_int(out, 0);
    body(out);
    let len = i32::try_from(out.len() - start - 4).expect("frame length fits in an i32");
    out[start..start + 4].copy_from_slice(&len.to_be_bytes());
}

fn request(op: i32, body: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    frame(&mut out, |out| {
        put_int(out, 0);
        put_int(out, op);
        body(out);
    });
    out
}

/// Appends a copy of `request` with its xid set to `xid`.
pub(crate) fn put_request(out: &mut Vec<u8>, request: &[u8], xid: i32) {
    let offset = out.len();
    out.extend_from_slice(request);
    set_xid(&mut out[offset..], xid);
}

/// Patches the xid of a request frame.
pub(crate) fn set_xid(request: &mut [u8], xid: i32) {
    request[XID_OFFSET..XID_OFFSET + 4].copy_from_slice(&xid.to_be_bytes());
}

/// Builds a connect request for a new session.
pub(crate) fn connect(timeout_ms: i32) -> Vec<u8> {
    resume_session(timeout_ms, 0, &[0; 16])
}

/// Builds a connect request for an existing session.
pub(crate) fn resume_session(timeout_ms: i32, session_id: i64, password: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    frame(&mut out, |out| {
        put_int(out, 0);
        put_long(out, 0);
        put_int(out, timeout_ms);
        put_long(out, session_id);
        put_buffer(out, password);
        out.push(0);
    });
    out
}

pub(crate) fn create(path: &str, data: &[u8]) -> Vec<u8> {
    request(op::CREATE, |out| {
        put_buffer(out, path.as_bytes());
        put_buffer(out, data);
        // One ACL entry that grants all permissions to everyone.
        put_int(out, 1);
        put_int(out, 31);
        put_buffer(out, b"world");
        put_buffer(out, b"anyone");
        put_int(out, PERSISTENT);
    })
}

pub(crate) fn delete(path: &str) -> Vec<u8> {
    request(op::DELETE, |out| {
        put_buffer(out, path.as_bytes());
        put_int(out, -1);
    })
}

pub(crate) fn get_data(path: &str) -> Vec<u8> {
    request(op::GET_DATA, |out| {
        put_buffer(out, path.as_bytes());
        // No watch.
        out.push(0);
    })
}

pub(crate) fn set_data(path: &str, data: &[u8]) -> Vec<u8> {
    request(op::SET_DATA, |out| {
        put_buffer(out, path.as_bytes());
        put_buffer(out, data);
        put_int(out, -1);
    })
}

pub(crate) fn close_session() -> Vec<u8> {
    request(op::CLOSE_SESSION, |_| {})
}

/// Builds a connect request followed by a closeSession request. When sent on a new connection,
/// these requests take over another client's session and close it.
pub(crate) fn kill_session(session_id: i64, password: &[u8]) -> Vec<u8> {
    let mut requests = resume_session(10_000, session_id, password);
    put_request(&mut requests, &close_session(), 1);
    requests
}

/// A cursor for reading the fields of a frame in order. The input does not include the length
/// prefix.
pub(crate) struct Cursor<'a> {
    rest: &'a [u8],
}

/// The header at the start of every frame that the server sends, except for the connect response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplyHeader {
    pub(crate) xid: i32,
    pub(crate) zxid: i64,
    pub(crate) err: i32,
}

/// The `Stat` fields that the load generator checks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stat {
    pub(crate) version: i32,
    pub(crate) data_length: i32,
    pub(crate) num_children: i32,
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(frame: &'a [u8]) -> Self {
        Self { rest: frame }
    }

    fn take(&mut self, len: usize) -> BenchResult<&'a [u8]> {
        if self.rest.len() < len {
            return Err(BenchError::Validation(format!(
                "reply is {} bytes shorter than expected",
                len - self.rest.len()
            )));
        }
        let (head, rest) = self.rest.split_at(len);
        self.rest = rest;
        Ok(head)
    }

    pub(crate) fn int(&mut self) -> BenchResult<i32> {
        Ok(i32::from_be_bytes(
            self.take(4)?.try_into().expect("the slice has four bytes"),
        ))
    }

    pub(crate) fn long(&mut self) -> BenchResult<i64> {
        Ok(i64::from_be_bytes(
            self.take(8)?.try_into().expect("the slice has eight bytes"),
        ))
    }

    pub(crate) fn byte(&mut self) -> BenchResult<u8> {
        Ok(self.take(1)?[0])
    }

    pub(crate) fn buffer(&mut self) -> BenchResult<&'a [u8]> {
        let len = self.int()?;
        self.take(
            usize::try_from(len)
                .map_err(|_| BenchError::Validation(format!("invalid buffer length {len}")))?,
        )
    }

    /// Reads a buffer, returning `None` for a null buffer (length -1).
    pub(crate) fn nullable_buffer(&mut self) -> BenchResult<Option<&'a [u8]>> {
        if self.rest.starts_with(&(-1_i32).to_be_bytes()) {
            self.take(4)?;
            return Ok(None);
        }
        self.buffer().map(Some)
    }

    pub(crate) fn header(&mut self) -> BenchResult<ReplyHeader> {
        Ok(ReplyHeader {
            xid: self.int()?,
            zxid: self.long()?,
            err: self.int()?,
        })
    }

    pub(crate) fn stat(&mut self) -> BenchResult<Stat> {
        let bytes = self.take(STAT_LEN)?;
        let int = |offset: usize| {
            i32::from_be_bytes(
                bytes[offset..offset + 4]
                    .try_into()
                    .expect("the slice has four bytes"),
            )
        };
        Ok(Stat {
            version: int(32),
            data_length: int(52),
            num_children: int(56),
        })
    }

    pub(crate) fn expect_end(&self) -> BenchResult<()> {
        ensure!(
            self.rest.is_empty(),
            "reply has {} trailing bytes",
            self.rest.len()
        );
        Ok(())
    }
}

/// Checks that a connect response grants a read-write session.
pub(crate) fn check_connect_response(frame: &[u8]) -> BenchResult<()> {
    let mut cursor = Cursor::new(frame);
    let (version, timeout, session_id) = (cursor.int()?, cursor.int()?, cursor.long()?);
    let (password, read_only) = (cursor.buffer()?, cursor.byte()?);
    ensure!(
        version == 0 && password.len() == 16 && read_only == 0,
        "connect response has an unexpected protocol version, password length or read-only flag"
    );
    ensure!(timeout > 0 && session_id != 0, "the session was rejected");
    cursor.expect_end()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn connect_request_has_documented_size() {
        assert_eq!(connect(30_000).len(), 4 + 45);
    }

    #[test]
    fn put_request_changes_only_the_xid() {
        let template = get_data("/a");
        let mut out = Vec::new();
        put_request(&mut out, &template, 7);
        assert_eq!(out, b"\0\0\0\x0f\0\0\0\x07\0\0\0\x04\0\0\0\x02/a\0");
    }

    #[test]
    fn parsing_a_truncated_reply_fails_without_panicking() {
        let mut cursor = Cursor::new(&[0, 0, 0, 9, 1]);
        assert_matches!(cursor.buffer(), Err(BenchError::Validation(_)));
    }
}
