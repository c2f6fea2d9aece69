//! Records for `multi` and `multiRead`, which batch several operations into one request.
//!
//! Each operation is preceded by a `MultiHeader`, and a final header terminates the list.

use bytes::{Bytes, BytesMut};

use super::ops::{
    CheckVersionRequest, CreateRequest, CreateResponse, CreateTtlRequest, DeleteRequest,
    ErrorResponse, GetDataResponse, PathResponse, PathWatchRequest, SetDataRequest, StatResponse,
};
use crate::code::{ErrorCode, OpCode};
use crate::error::DecodeError;
use crate::jute::{Decode, Encode, Reader, Ustring, put_vector, record};
use crate::stat::Stat;

record! {
    /// The header that precedes each operation or result in a multi. A final header marks the end
    /// of the list.
    #[derive(Copy, Hash)]
    pub struct MultiHeader {
        /// The operation type, or -1 if this header is the end marker or precedes an error result.
        pub op: OpCode,
        /// Whether this header marks the end of the list.
        pub done: bool,
        /// The operation's result code. Always -1 in requests and in the end marker.
        pub err: ErrorCode,
    }
}

impl MultiHeader {
    /// The end marker of a multi request or reply.
    pub const END: Self = Self {
        op: OpCode::ERROR,
        done: true,
        err: ErrorCode::SYSTEM_ERROR,
    };
}

/// The encoded body of a quorum heartbeat request.
///
/// `zk-client` sends this request to confirm that a quorum still recognizes its session. It is a
/// multi with a single `check` operation on `/zookeeper/config` that matches any version. That node
/// is world-readable by default.
pub const QUORUM_HEARTBEAT: &[u8] =
    b"\0\0\0\x0d\0\xff\xff\xff\xff\0\0\0\x11/zookeeper/config\xff\xff\xff\xff\xff\xff\xff\xff\x01\xff\xff\xff\xff";

/// An operation in a `multi` or `multiRead` request.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum MultiOp<'a> {
    /// A `create` operation, which returns the path.
    Create(CreateRequest<'a>),
    /// A `create2` operation, which returns the path and `Stat`. Servers older than 3.9 return only
    /// the path.
    Create2(CreateRequest<'a>),
    /// A `createContainer` operation.
    CreateContainer(CreateRequest<'a>),
    /// A `createTTL` operation.
    CreateTtl(CreateTtlRequest<'a>),
    /// A `delete` operation.
    Delete(DeleteRequest<'a>),
    /// A `setData` operation.
    SetData(SetDataRequest<'a>),
    /// A `check` operation.
    Check(CheckVersionRequest<'a>),
    /// A `getData` operation. Valid only in a `multiRead`.
    GetData(PathWatchRequest<'a>),
    /// A `getChildren` operation. Valid only in a `multiRead`.
    GetChildren(PathWatchRequest<'a>),
}

impl MultiOp<'_> {
    /// Returns the opcode for the operation's header.
    #[must_use]
    pub fn op(&self) -> OpCode {
        match self {
            Self::Create(_) => OpCode::CREATE,
            Self::Create2(_) => OpCode::CREATE2,
            Self::CreateContainer(_) => OpCode::CREATE_CONTAINER,
            Self::CreateTtl(_) => OpCode::CREATE_TTL,
            Self::Delete(_) => OpCode::DELETE,
            Self::SetData(_) => OpCode::SET_DATA,
            Self::Check(_) => OpCode::CHECK,
            Self::GetData(_) => OpCode::GET_DATA,
            Self::GetChildren(_) => OpCode::GET_CHILDREN,
        }
    }

    /// Returns `true` if the operation is a read and therefore belongs in a `multiRead`.
    #[must_use]
    pub fn is_read(&self) -> bool {
        matches!(self, Self::GetData(_) | Self::GetChildren(_))
    }
}

impl Encode for MultiOp<'_> {
    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Create(record) | Self::Create2(record) | Self::CreateContainer(record) => {
                record.encode(out);
            }
            Self::CreateTtl(record) => record.encode(out),
            Self::Delete(record) => record.encode(out),
            Self::SetData(record) => record.encode(out),
            Self::Check(record) => record.encode(out),
            Self::GetData(record) | Self::GetChildren(record) => record.encode(out),
        }
    }
}

/// Appends an operation and its header to `out`. Use this to build a multi request one operation at
/// a time.
pub fn put_multi_op(out: &mut BytesMut, op: &MultiOp<'_>) {
    MultiHeader {
        op: op.op(),
        done: false,
        err: ErrorCode::SYSTEM_ERROR,
    }
    .encode(out);
    op.encode(out);
}

/// Appends the end marker of a multi.
pub fn put_multi_end(out: &mut BytesMut) {
    MultiHeader::END.encode(out);
}

/// A `multi` or `multiRead` request.
///
/// Both requests use the same format. They differ only in their opcode and in which operations they
/// may contain.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MultiRequest<'a> {
    /// The operations, in order.
    pub ops: Vec<MultiOp<'a>>,
}

impl<'a> MultiOp<'a> {
    /// Decodes the next operation of a `multi` or `multiRead` request, or returns `None` at the end
    /// of the list.
    ///
    /// A server can use this method to process operations one at a time as they are decoded.
    ///
    /// # Errors
    /// Fails if the input is truncated or malformed, or if the operation type is unknown.
    pub fn decode_next(reader: &mut Reader<'a>) -> Result<Option<Self>, DecodeError> {
        let header = MultiHeader::decode(reader)?;
        if header.done {
            return Ok(None);
        }
        Ok(Some(match header.op {
            OpCode::CREATE => Self::Create(Decode::decode(reader)?),
            OpCode::CREATE2 => Self::Create2(Decode::decode(reader)?),
            OpCode::CREATE_CONTAINER => Self::CreateContainer(Decode::decode(reader)?),
            OpCode::CREATE_TTL => Self::CreateTtl(Decode::decode(reader)?),
            OpCode::DELETE => Self::Delete(Decode::decode(reader)?),
            OpCode::SET_DATA => Self::SetData(Decode::decode(reader)?),
            OpCode::CHECK => Self::Check(Decode::decode(reader)?),
            OpCode::GET_DATA => Self::GetData(Decode::decode(reader)?),
            OpCode::GET_CHILDREN => Self::GetChildren(Decode::decode(reader)?),
            OpCode(other) => return Err(reader.bad_value("type", i64::from(other))),
        }))
    }
}

impl<'a> Decode<'a> for MultiRequest<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let mut ops = Vec::new();
        while let Some(op) = MultiOp::decode_next(reader)? {
            ops.push(op);
        }
        Ok(Self { ops })
    }
}

impl Encode for MultiRequest<'_> {
    fn encode(&self, out: &mut BytesMut) {
        for op in &self.ops {
            put_multi_op(out, op);
        }
        put_multi_end(out);
    }
}

/// The result of one operation in a `multi` or `multiRead`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum MultiResult<'a> {
    /// The path of a node created by `create`. Servers older than 3.9 also return this result for
    /// `create2`.
    Create(Ustring<'a>),
    /// The path and `Stat` of a node created by `create2`, `createContainer` or `createTTL`.
    Create2(Ustring<'a>, Stat),
    /// A successful `delete`.
    Delete,
    /// The node's `Stat` after a `setData`.
    SetData(Stat),
    /// A successful `check`.
    Check,
    /// The data and `Stat` returned by `getData`.
    GetData(Option<Bytes>, Stat),
    /// The child names returned by `getChildren`.
    GetChildren(Option<Vec<Ustring<'a>>>),
    /// An error result.
    ///
    /// In a failed multi, operations before the failing one report `OK` (0), and those after it
    /// report `RUNTIME_INCONSISTENCY` (-2).
    Error(ErrorCode),
}

impl Encode for MultiResult<'_> {
    /// Appends the result with its header.
    fn encode(&self, out: &mut BytesMut) {
        let header = |op, err| MultiHeader {
            op,
            done: false,
            err,
        };
        let ok = |op| header(op, ErrorCode::OK);
        match self {
            Self::Create(path) => {
                ok(OpCode::CREATE).encode(out);
                crate::jute::put_ustring(out, path.as_str());
            }
            Self::Create2(path, stat) => {
                ok(OpCode::CREATE2).encode(out);
                crate::jute::put_ustring(out, path.as_str());
                stat.encode(out);
            }
            Self::Delete => ok(OpCode::DELETE).encode(out),
            Self::SetData(stat) => {
                ok(OpCode::SET_DATA).encode(out);
                stat.encode(out);
            }
            Self::Check => ok(OpCode::CHECK).encode(out),
            Self::GetData(data, stat) => {
                ok(OpCode::GET_DATA).encode(out);
                crate::jute::put_buffer(out, data.as_deref());
                stat.encode(out);
            }
            Self::GetChildren(children) => {
                ok(OpCode::GET_CHILDREN).encode(out);
                put_vector(out, children.as_deref(), |out, name| {
                    crate::jute::put_ustring(out, name.as_str());
                });
            }
            Self::Error(err) => {
                header(OpCode::ERROR, *err).encode(out);
                ErrorResponse { err: *err }.encode(out);
            }
        }
    }
}

/// The reply to a `multi` or `multiRead`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MultiResponse<'a> {
    /// The results, one per operation, in request order.
    pub results: Vec<MultiResult<'a>>,
}

impl<'a> Decode<'a> for MultiResponse<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let mut results = Vec::new();
        loop {
            let header = MultiHeader::decode(reader)?;
            if header.done {
                return Ok(Self { results });
            }
            results.push(match header.op {
                OpCode::CREATE => MultiResult::Create(PathResponse::decode(reader)?.path),
                OpCode::CREATE2 => {
                    let CreateResponse { path, stat } = Decode::decode(reader)?;
                    MultiResult::Create2(path, stat)
                }
                OpCode::DELETE => MultiResult::Delete,
                OpCode::SET_DATA => MultiResult::SetData(StatResponse::decode(reader)?.stat),
                OpCode::CHECK => MultiResult::Check,
                OpCode::GET_DATA => {
                    let GetDataResponse { data, stat } = Decode::decode(reader)?;
                    MultiResult::GetData(data, stat)
                }
                OpCode::GET_CHILDREN => {
                    MultiResult::GetChildren(super::ChildrenResponse::decode(reader)?.children)
                }
                OpCode::ERROR => MultiResult::Error(ErrorResponse::decode(reader)?.err),
                OpCode(other) => return Err(reader.bad_value("type", i64::from(other))),
            });
        }
    }
}

impl Encode for MultiResponse<'_> {
    fn encode(&self, out: &mut BytesMut) {
        for result in &self.results {
            result.encode(out);
        }
        put_multi_end(out);
    }
}
