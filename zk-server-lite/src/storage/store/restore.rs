//! Connects recovery to the [`Database`], so that `format` and `engine` stay independent.

use zk_proto::txn::{NodeEntry, Txn, TxnDigest, TxnHeader};
use zk_proto::{Acl, SessionId, Zxid};

use crate::engine::Database;
use crate::storage::format::{Restore, RestoreError};

impl Restore for Database {
    fn reset(&mut self) {
        Self::reset(self);
    }

    fn restore_session(&mut self, id: SessionId, timeout_ms: i32) {
        Self::restore_session(self, id, timeout_ms);
    }

    fn restore_acl(&mut self, id: i64, acl: Vec<Acl>) {
        Self::restore_acl(self, id, &acl);
    }

    fn restore_node(&mut self, entry: NodeEntry<'_>) -> Result<(), RestoreError> {
        Self::restore_node(self, &entry)
    }

    fn on_snapshot_loaded(&mut self, zxid: Zxid, digest: Option<(Zxid, u64)>) {
        Self::on_snapshot_loaded(self, zxid, digest);
    }

    fn replay_txn(&mut self, header: &TxnHeader, txn: &Txn<'_>, digest: Option<TxnDigest>) {
        self.replay(header, txn, digest);
    }

    fn digest(&self) -> Option<TxnDigest> {
        self.digest_mismatch().is_none().then(|| TxnDigest {
            version: TxnDigest::VERSION,
            tree_digest: self.tree.digest().cast_signed(),
        })
    }
}
