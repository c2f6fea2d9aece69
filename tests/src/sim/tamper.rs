//! Changes transactions on their way to a member, so that its tree becomes another one than the leader's. That stands for whatever damages a tree:
//! the transaction has the right number and can be read, and only its digest shows that it is wrong.

use bytes::{Bytes, BytesMut};
use zk_proto::quorum::QuorumMessage;
use zk_proto::txn::{Txn, TxnDigest, decode_txn, encode_txn};

/// What becomes of the transactions that a member is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tamper {
    /// The next data that is set is lost.
    Data,
    /// No digest is right, as if the leader did not know its own tree.
    Digests,
}

impl Tamper {
    /// The message as it arrives. False if this was not one to change.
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
