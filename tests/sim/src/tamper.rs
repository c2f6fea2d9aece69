//! Corrupts digests in transit, as if the leader had computed them differently.

use bytes::BytesMut;
use zk_proto::quorum::QuorumMessage;
use zk_proto::txn::{decode_txn, encode_txn};

/// Inverts the digest of the transaction in `message`, if it has one.
pub(super) fn corrupt_digest(message: &mut QuorumMessage) {
    if let QuorumMessage::Proposal(_, bytes) | QuorumMessage::Inform(_, bytes) = message
        && let Ok((header, txn, Some(mut digest))) = decode_txn(bytes)
    {
        digest.tree_digest = !digest.tree_digest;
        let mut out = BytesMut::new();
        encode_txn(&header, &txn, Some(digest), &mut out);
        drop(txn);
        *bytes = out.freeze();
    }
}
