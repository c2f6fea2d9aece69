//! Transaction and snapshot records, as stored on disk and replicated between servers.
//!
//! Log entries and proposals have the same payload: a [`TxnHeader`], the transaction body and an
//! optional [`TxnDigest`].

mod body;
mod header;
mod snapshot;

pub use body::{
    CheckTxn, CreateContainerTxn, CreateTtlTxn, CreateTxn, DeleteTxn, SetAclTxn, SetDataTxn, Txn,
};
pub use header::{FileHeader, TxnDigest, TxnHeader};
pub use snapshot::{AclEntry, NodeEntry, SessionEntry, SnapshotDigest};

use bytes::{Bytes, BytesMut};

use crate::error::DecodeError;
use crate::jute::{Decode, Encode, Reader};

/// Appends a transaction in the format used by log entries and proposals.
pub fn encode_txn(
    header: &TxnHeader,
    txn: &Txn<'_>,
    digest: Option<TxnDigest>,
    out: &mut BytesMut,
) {
    header.encode(out);
    txn.encode(out);
    if let Some(digest) = digest {
        digest.encode(out);
    }
}

/// Decodes a transaction from the payload of a log entry or proposal.
///
/// Strings borrow from `payload`, and buffers share its memory.
///
/// ```
/// use bytes::BytesMut;
/// use zk_proto::OpCode;
/// use zk_proto::txn::{DeleteTxn, Txn, TxnHeader, decode_txn, encode_txn};
///
/// let mut entry = BytesMut::new();
/// let header = TxnHeader { op: OpCode::DELETE, ..Default::default() };
/// encode_txn(&header, &Txn::Delete(DeleteTxn { path: "/config".into() }), None, &mut entry);
///
/// let entry = entry.freeze();
/// let (_, txn, _) = decode_txn(&entry)?;
/// std::assert_matches!(txn, Txn::Delete(delete) if delete.path == "/config".into());
/// # Ok::<(), zk_proto::DecodeError>(())
/// ```
///
/// # Errors
/// Fails if the payload is truncated or malformed, or if the transaction type is unknown.
pub fn decode_txn(payload: &Bytes) -> Result<(TxnHeader, Txn<'_>, Option<TxnDigest>), DecodeError> {
    let mut reader = Reader::new(payload, "Txn");
    let header = TxnHeader::decode(&mut reader)?;
    let txn = Txn::decode(header.op, &mut reader)?;
    // Error transactions, and transactions written by releases before 3.6, have no digest. Like
    // Apache ZooKeeper, read a digest only if at least 12 bytes remain.
    let digest = if reader.remaining() >= TxnDigest::LENGTH {
        Some(TxnDigest::decode(&mut reader)?)
    } else {
        None
    };
    Ok((header, txn, digest))
}
