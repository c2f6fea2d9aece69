//! Corrupts transactions in transit, so that a member's data tree diverges from the leader's.
//!
//! This simulates a corrupted data tree. A corrupted transaction has a valid zxid and decodes
//! normally, so only the digest check can detect it.

use bytes::{Bytes, BytesMut};
use zk_proto::quorum::QuorumMessage;
use zk_proto::txn::{Txn, TxnDigest, decode_txn, encode_txn};

/// A way to corrupt the transactions sent to a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tamper {
    /// Drops the data from the next setData transaction.
    Data,
    /// Corrupts every digest, as if the leader computed them incorrectly.
    Digests,
}

impl Tamper {
    /// Corrupts `message` in place. Returns `false` if this kind of tampering does not apply to it.
    pub(super) fn apply(self, message: &mut QuorumMessage) -> bool {
        let (QuorumMessage::Proposal(_, bytes) | QuorumMessage::Inform(_, bytes)) = message else {
            return false;
        };
        let Some(tampered) = self.tamper_txn(bytes) else {
            return false;
        };
        *bytes = tampered;
        true
    }

    fn tamper_txn(self, bytes: &Bytes) -> Option<Bytes> {
        let (header, mut txn, digest) = decode_txn(bytes).ok()?;
        let mut digest = digest?;
        match (self, &mut txn) {
            (Self::Data, Txn::SetData(set)) => set.data = None,
            (Self::Data, _) => return None,
            (Self::Digests, _) => {
                digest = TxnDigest {
                    tree_digest: !digest.tree_digest,
                    ..digest
                }
            }
        }
        let mut out = BytesMut::new();
        encode_txn(&header, &txn, Some(digest), &mut out);
        Some(out.freeze())
    }
}
