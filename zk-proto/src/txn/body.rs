//! Transaction bodies.
//!
//! A transaction records the result of a request, so applying it is idempotent. For example, it
//! stores a node's new version rather than an instruction to increment the version.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::acl::Acl;
use crate::code::{ErrorCode, OpCode};
use crate::error::DecodeError;
use crate::jute::{
    Decode, Encode, Field, Reader, Ustring, put_buffer, put_int, put_ustring, put_vector, record,
};

record! {
    /// A transaction that creates a container node.
    ///
    /// It has the same layout as [`CreateTxn`], without the `ephemeral` flag.
    pub struct CreateContainerTxn<'a> {
        /// The path of the new node.
        pub path: Ustring<'a>,
        /// The node's data. `None` (null) is distinct from an empty buffer.
        pub data: Option<Bytes>,
        /// The node's ACL. Any `auth` entries have been replaced with the creator's identities.
        pub acl: Option<Vec<Acl>>,
        /// The parent's stored `cversion` after this transaction. The stored value counts only
        /// child creations.
        pub parent_cversion: i32,
    }
}

record! {
    /// A transaction that creates a TTL node.
    pub struct CreateTtlTxn<'a> {
        /// The path of the new node, including any sequence number.
        pub path: Ustring<'a>,
        /// The node's data.
        pub data: Option<Bytes>,
        /// The node's ACL.
        pub acl: Option<Vec<Acl>>,
        /// The parent's stored `cversion` after this transaction. The stored value counts only
        /// child creations.
        pub parent_cversion: i32,
        /// The TTL in milliseconds.
        pub ttl: i64,
    }
}

record! {
    /// A transaction that deletes a node.
    pub struct DeleteTxn<'a> {
        /// The node's path.
        pub path: Ustring<'a>,
    }
}

record! {
    /// A transaction that sets a node's data.
    pub struct SetDataTxn<'a> {
        /// The node's path.
        pub path: Ustring<'a>,
        /// The new data.
        pub data: Option<Bytes>,
        /// The node's data version after this transaction.
        pub version: i32,
    }
}

record! {
    /// A transaction that sets a node's ACL.
    pub struct SetAclTxn<'a> {
        /// The node's path.
        pub path: Ustring<'a>,
        /// The new ACL.
        pub acl: Option<Vec<Acl>>,
        /// The node's ACL version after this transaction.
        pub version: i32,
    }
}

record! {
    /// A successful version check within a multi.
    pub struct CheckTxn<'a> {
        /// The node's path.
        pub path: Ustring<'a>,
        /// The version that was checked.
        pub version: i32,
    }
}

/// A transaction that creates a persistent or ephemeral node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CreateTxn<'a> {
    /// The path of the new node, including any sequence number.
    pub path: Ustring<'a>,
    /// The node's data. `None` (null) is distinct from an empty buffer.
    pub data: Option<Bytes>,
    /// The node's ACL. Any `auth` entries have been replaced with the creator's identities.
    pub acl: Option<Vec<Acl>>,
    /// Whether the node is ephemeral. If so, it is owned by the session in the transaction header.
    pub ephemeral: bool,
    /// The parent's stored `cversion` after this transaction. The stored value counts only child
    /// creations.
    ///
    /// Logs from old releases omit this field. If it is `None`, the parent's `cversion` is
    /// incremented by one.
    pub parent_cversion: Option<i32>,
}

impl<'a> Decode<'a> for CreateTxn<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let outer = reader.enter("CreateTxn");
        let txn = Self {
            path: reader.ustring("path")?,
            data: reader.buffer("data")?,
            acl: Acl::read_vector(reader, "acl")?,
            ephemeral: reader.boolean("ephemeral")?,
            // Records written by old releases end here. Like Apache ZooKeeper, treat the remaining
            // field as absent if there is no more input.
            parent_cversion: match reader.remaining() {
                0 => None,
                _ => Some(reader.int("parentCVersion")?),
            },
        };
        reader.enter(outer);
        Ok(txn)
    }
}

impl Encode for CreateTxn<'_> {
    fn encode(&self, out: &mut BytesMut) {
        put_ustring(out, self.path.as_str());
        put_buffer(out, self.data.as_deref());
        Acl::write_vector(self.acl.as_deref(), out);
        crate::jute::put_bool(out, self.ephemeral);
        if let Some(version) = self.parent_cversion {
            put_int(out, version);
        }
    }
}

/// The body of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Txn<'a> {
    /// Creates a session.
    CreateSession {
        /// The session timeout in milliseconds.
        timeout: i32,
    },
    /// Closes a session and deletes its ephemeral nodes.
    CloseSession {
        /// The full paths of the ephemeral nodes to delete.
        ///
        /// Old releases omit the list. If it is `None`, all of the session's ephemeral nodes are
        /// deleted.
        paths: Option<Vec<Ustring<'a>>>,
    },
    /// Creates a node; logged as type 1 (`create`).
    Create(CreateTxn<'a>),
    /// Creates a node; logged as type 15 (`create2`).
    Create2(CreateTxn<'a>),
    /// Creates a container node.
    CreateContainer(CreateContainerTxn<'a>),
    /// Creates a TTL node.
    CreateTtl(CreateTtlTxn<'a>),
    /// Deletes a node.
    Delete(DeleteTxn<'a>),
    /// Deletes a container or TTL node.
    DeleteContainer(DeleteTxn<'a>),
    /// Sets a node's data.
    SetData(SetDataTxn<'a>),
    /// Changes the ensemble's membership.
    Reconfig(SetDataTxn<'a>),
    /// Sets a node's ACL.
    SetAcl(SetAclTxn<'a>),
    /// Records a version check. Appears only inside a multi.
    Check(CheckTxn<'a>),
    /// Applies several transactions atomically. Multis cannot be nested.
    Multi(Vec<Self>),
    /// Records a failed request, which consumes a zxid but changes no state.
    Error(ErrorCode),
}

impl<'a> Txn<'a> {
    /// Returns the transaction type, as stored in the header or in an enclosing multi.
    #[must_use]
    pub fn op(&self) -> OpCode {
        match self {
            Self::CreateSession { .. } => OpCode::CREATE_SESSION,
            Self::CloseSession { .. } => OpCode::CLOSE_SESSION,
            Self::Create(_) => OpCode::CREATE,
            Self::Create2(_) => OpCode::CREATE2,
            Self::CreateContainer(_) => OpCode::CREATE_CONTAINER,
            Self::CreateTtl(_) => OpCode::CREATE_TTL,
            Self::Delete(_) => OpCode::DELETE,
            Self::DeleteContainer(_) => OpCode::DELETE_CONTAINER,
            Self::SetData(_) => OpCode::SET_DATA,
            Self::Reconfig(_) => OpCode::RECONFIG,
            Self::SetAcl(_) => OpCode::SET_ACL,
            Self::Check(_) => OpCode::CHECK,
            Self::Multi(_) => OpCode::MULTI,
            Self::Error(_) => OpCode::ERROR,
        }
    }

    /// Returns the byte range of the node's data within the encoded body, or `None` if the
    /// transaction has no data.
    ///
    /// Callers can use the range to slice the data out of the encoded buffer instead of copying it.
    #[must_use]
    pub fn data_range(&self) -> Option<Range<usize>> {
        let (path, data) = match self {
            Self::Create(txn) | Self::Create2(txn) => (&txn.path, &txn.data),
            Self::CreateContainer(txn) => (&txn.path, &txn.data),
            Self::CreateTtl(txn) => (&txn.path, &txn.data),
            Self::SetData(txn) | Self::Reconfig(txn) => (&txn.path, &txn.data),
            _ => return None,
        };
        // Each of these records starts with a length-prefixed path and length-prefixed data.
        let start = 4 + path.or_empty().len() + 4;
        data.as_ref().map(|data| start..start + data.len())
    }

    /// Decodes the body of a transaction of type `op`.
    ///
    /// # Errors
    /// Fails if the body is truncated or malformed, or if the type is unknown.
    pub fn decode(op: OpCode, reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(match op {
            OpCode::CREATE_SESSION => Self::CreateSession {
                timeout: reader.int("timeOut")?,
            },
            OpCode::CLOSE_SESSION => Self::CloseSession {
                // Old releases omit the path list. In that case the remaining input is either empty
                // or just a digest.
                paths: match reader.remaining() {
                    0 | super::TxnDigest::LENGTH => decode_optional_paths_to_delete(reader)?,
                    _ => decode_paths_to_delete(reader)?.or_else(|| Some(Vec::new())),
                },
            },
            OpCode::MULTI => Self::Multi(
                reader
                    .vector("txns", Self::decode_nested)?
                    .unwrap_or_default(),
            ),
            _ => Self::decode_single(op, reader)?,
        })
    }

    /// Decodes a transaction of any type that is allowed inside a multi.
    fn decode_single(op: OpCode, reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(match op {
            OpCode::CREATE => Self::Create(Decode::decode(reader)?),
            OpCode::CREATE2 => Self::Create2(Decode::decode(reader)?),
            OpCode::CREATE_CONTAINER => Self::CreateContainer(Decode::decode(reader)?),
            OpCode::CREATE_TTL => Self::CreateTtl(Decode::decode(reader)?),
            OpCode::DELETE => Self::Delete(Decode::decode(reader)?),
            OpCode::DELETE_CONTAINER => Self::DeleteContainer(Decode::decode(reader)?),
            OpCode::SET_DATA => Self::SetData(Decode::decode(reader)?),
            OpCode::RECONFIG => Self::Reconfig(Decode::decode(reader)?),
            OpCode::SET_ACL => Self::SetAcl(Decode::decode(reader)?),
            OpCode::CHECK => Self::Check(Decode::decode(reader)?),
            OpCode::ERROR => Self::Error(ErrorCode(reader.int("err")?)),
            OpCode(other) => return Err(reader.bad_value("type", i64::from(other))),
        })
    }

    /// Decodes one element of a multi: a type followed by a length-prefixed body. Nested multis are
    /// rejected.
    fn decode_nested(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let op = OpCode(reader.int("type")?);
        let length = reader.int("data")?;
        let end = usize::try_from(length)
            .ok()
            .filter(|length| *length <= reader.remaining())
            .map(|length| reader.position() + length)
            .ok_or_else(|| reader.bad_value("data", i64::from(length)))?;
        let outer_end = reader.push_limit(end);
        let txn = Self::decode_single(op, reader);
        reader.pop_limit(outer_end, end);
        txn
    }
}

/// Decodes a `closeSession` body when the remaining input is empty or exactly the size of a digest.
///
/// If 12 bytes remain, they could be either a digest or a path list. The first integer
/// distinguishes the two cases. A digest always starts with its version, which is 2. A path list
/// starts with its count, which cannot be 2 because two non-empty paths do not fit in 12 bytes.
fn decode_optional_paths_to_delete<'a>(
    reader: &mut Reader<'a>,
) -> Result<Option<Vec<Ustring<'a>>>, DecodeError> {
    if reader.remaining() == 0 {
        return Ok(None);
    }
    let rest = reader.rest();
    let mut lookahead = Reader::new(&rest, "CloseSessionTxn");
    if lookahead.int("version")? == super::TxnDigest::VERSION {
        return Ok(None);
    }
    decode_paths_to_delete(reader)
}

/// Decodes the list of ephemeral nodes to delete in a `closeSession` transaction.
///
/// Empty and null paths are rejected, because they are never valid. In addition, a list of two such
/// paths would be mistaken for a digest when re-encoded.
fn decode_paths_to_delete<'a>(
    reader: &mut Reader<'a>,
) -> Result<Option<Vec<Ustring<'a>>>, DecodeError> {
    reader.vector("paths2Delete", |reader| {
        let path = reader.ustring("paths2Delete")?;
        if path.or_empty().is_empty() {
            return Err(reader.bad_value("paths2Delete", 0));
        }
        Ok(path)
    })
}

impl Encode for Txn<'_> {
    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::CreateSession { timeout } => put_int(out, *timeout),
            Self::CloseSession { paths: None } => {}
            Self::CloseSession { paths } => {
                put_vector(out, paths.as_deref(), |out, path| {
                    put_ustring(out, path.as_str())
                });
            }
            Self::Create(txn) | Self::Create2(txn) => txn.encode(out),
            Self::CreateContainer(txn) => txn.encode(out),
            Self::CreateTtl(txn) => txn.encode(out),
            Self::Delete(txn) | Self::DeleteContainer(txn) => txn.encode(out),
            Self::SetData(txn) | Self::Reconfig(txn) => txn.encode(out),
            Self::SetAcl(txn) => txn.encode(out),
            Self::Check(txn) => txn.encode(out),
            Self::Multi(txns) => put_vector(out, Some(txns), |out, txn| {
                put_int(out, txn.op().0);
                // The body's length is not known until it has been encoded, so fill in the length
                // prefix afterward, as for a frame.
                let mark = crate::frame::begin_frame(out);
                txn.encode(out);
                crate::frame::end_frame(out, mark);
            }),
            Self::Error(code) => put_int(out, code.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_range_returns_position_of_node_data_in_encoded_txn() {
        for data in [None, Some(Bytes::new()), Some(Bytes::from_static(b"data"))] {
            let create = CreateTxn {
                path: "/a/b".into(),
                data: data.clone(),
                acl: Some(vec![Acl::open_unsafe()]),
                ..CreateTxn::default()
            };
            let container = CreateContainerTxn {
                path: "/a/bc".into(),
                data: data.clone(),
                ..CreateContainerTxn::default()
            };
            let ttl = CreateTtlTxn {
                path: "/".into(),
                data: data.clone(),
                ..CreateTtlTxn::default()
            };
            let set = SetDataTxn {
                path: Ustring::null(),
                data: data.clone(),
                version: 1,
            };
            for txn in [
                Txn::Create(create.clone()),
                Txn::Create2(create),
                Txn::CreateContainer(container),
                Txn::CreateTtl(ttl),
                Txn::SetData(set.clone()),
                Txn::Reconfig(set),
            ] {
                let mut out = BytesMut::new();
                txn.encode(&mut out);
                let range = txn.data_range();
                assert_eq!(range.map(|range| &out[range]), data.as_deref(), "{txn:?}");
            }
        }
        let delete = DeleteTxn { path: "/a".into() };
        assert_eq!(Txn::Delete(delete).data_range(), None);
    }
}
