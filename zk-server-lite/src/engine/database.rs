//! Recovery of the data tree and the session table.
//!
//! Recovery loads a snapshot and then replays the transaction log (disk-formats, 5 and 6.1). A
//! fuzzy snapshot may already contain some of those transactions, so replay is idempotent.

use std::collections::BTreeSet;

use zk_proto::txn::{NodeEntry, Txn, TxnDigest, TxnHeader};
use zk_proto::{Acl, SessionId, Zxid};
use zk_zab::Epoch;

use crate::state::RestoreError;
use crate::state::session::table::SessionTable;
use crate::state::tree::DataTree;

/// The data tree and session table that a server starts with.
///
/// A database is either recovered from disk or created empty.
#[derive(Debug)]
pub struct Database {
    /// The data tree.
    pub tree: DataTree,
    /// The session table.
    pub sessions: SessionTable,
    /// Sessions that were closed during replay. Their ids must not be reused.
    pub(super) closed_sessions: BTreeSet<SessionId>,
    extended_types: bool,
    /// Whether any node has been restored from a snapshot.
    has_nodes: bool,
    /// The zxid at which digest verification starts.
    ///
    /// Earlier digests cannot be verified, because a fuzzy snapshot may already contain changes
    /// from later transactions.
    verify_digests_from: Option<Zxid>,
    /// The zxid and tree digest recorded in the snapshot. The digest is verified when replay
    /// reaches that zxid.
    expected_digest: Option<(Zxid, u64)>,
    first_mismatch: Option<Zxid>,
}

impl Database {
    /// Creates the database of a new server, containing only ZooKeeper's system nodes.
    #[must_use]
    pub fn empty(extended_types: bool) -> Self {
        Self {
            tree: DataTree::new(extended_types),
            ..Self::for_restore(extended_types)
        }
    }

    /// Creates a database with no nodes, for use during recovery.
    ///
    /// To populate it, first restore the sessions, ACLs and nodes, in that order. Then call
    /// [`on_snapshot_loaded`](Self::on_snapshot_loaded) and replay the transactions.
    #[must_use]
    pub fn for_restore(extended_types: bool) -> Self {
        Self {
            tree: DataTree::for_restore(extended_types),
            sessions: SessionTable::default(),
            closed_sessions: BTreeSet::new(),
            extended_types,
            has_nodes: false,
            verify_digests_from: None,
            expected_digest: None,
            first_mismatch: None,
        }
    }

    /// Discards all restored state.
    ///
    /// Recovery calls this when it finds that a snapshot is corrupt, before trying another one.
    pub fn reset(&mut self) {
        *self = Self::for_restore(self.extended_types);
    }

    /// Restores a session from a snapshot.
    pub fn restore_session(&mut self, id: SessionId, timeout_ms: i32) {
        self.sessions.restore(id, timeout_ms);
    }

    /// Restores an ACL from a snapshot.
    pub fn restore_acl(&mut self, id: i64, acl: &[Acl]) {
        self.tree.restore_acl(id, acl);
    }

    /// Restores a node from a snapshot.
    ///
    /// Parents must be restored before their children. The root has the empty path.
    ///
    /// # Errors
    ///
    /// Returns an error if the parent is missing or the node already exists.
    pub fn restore_node(&mut self, entry: &NodeEntry<'_>) -> Result<(), RestoreError> {
        self.has_nodes = true;
        self.tree.restore_node(entry)
    }

    /// Finishes loading the snapshot taken at `zxid`.
    ///
    /// `digest` is the snapshot's tree digest and the zxid that it applies to. If no nodes were
    /// restored, the tree is initialized as for a new server.
    pub fn on_snapshot_loaded(&mut self, zxid: Zxid, digest: Option<(Zxid, u64)>) {
        if !self.has_nodes {
            self.tree = DataTree::new(self.extended_types);
            self.verify_digests_from = Some(zxid);
        }
        self.tree.on_snapshot_loaded(zxid);
        // `snapshot.0` has no digest, but a tree without any changes cannot be fuzzy.
        if zxid == Zxid(0) && self.tree.digest() == DataTree::new(self.extended_types).digest() {
            self.verify_digests_from = Some(zxid);
        }
        // Ignore a digest older than the snapshot's zxid. It is stale and does not describe this
        // tree.
        if let Some((digest_zxid, digest)) = digest.filter(|(digest_zxid, _)| *digest_zxid >= zxid)
        {
            self.verify_digests_from = Some(digest_zxid);
            if digest_zxid == zxid {
                self.verify_digest(zxid, digest);
            } else {
                self.expected_digest = Some((digest_zxid, digest));
            }
        }
    }

    /// Replays a transaction from the log.
    pub fn replay(&mut self, header: &TxnHeader, txn: &Txn<'_>, digest: Option<TxnDigest>) {
        let previous = self.tree.last_zxid();
        self.sessions.continue_in(Epoch::of(header.zxid), previous);
        self.tree.apply(header, txn, None, &mut Vec::new());
        match txn {
            Txn::CreateSession { timeout } => self.sessions.create(header.client_id, *timeout),
            Txn::CloseSession { .. } => {
                self.sessions.remove(header.client_id);
                self.closed_sessions.insert(header.client_id);
            }
            _ => {}
        }
        if let Some((_, digest)) = self
            .expected_digest
            .take_if(|(digest_zxid, _)| *digest_zxid == header.zxid)
        {
            self.verify_digest(header.zxid, digest);
        }
        if let Some(digest) = digest.filter(|digest| digest.version == 2)
            && self
                .verify_digests_from
                .is_some_and(|from| header.zxid >= from)
        {
            let digest = digest.tree_digest.cast_unsigned();
            // Apache ZooKeeper updates a snapshot's digest only after a transaction has been
            // applied, so the snapshot can already contain part of the next transaction. If the
            // digest matches after replaying that transaction, the earlier mismatch was a false
            // alarm.
            if self.verify_digests_from == Some(previous) && digest == self.tree.digest() {
                self.first_mismatch = None;
            }
            self.verify_digest(header.zxid, digest);
        }
    }

    /// Finishes recovery on a standalone server.
    ///
    /// This repairs the state in two ways:
    ///
    /// * It deletes ephemeral nodes whose session no longer exists.
    /// * It advances the last zxid to the highest zxid found in any node.
    ///
    /// The second repair prevents zxids from being reused. A fuzzy snapshot can contain changes
    /// that are newer than the zxid in its file name. The log entries for those changes may have
    /// been lost, for example with `forceSync=no` or because files were deleted. Reusing their
    /// zxids would break client guarantees: a lock's fencing token could go backward.
    ///
    /// Ensemble members must not advance the zxid, because changes that are not in their log may
    /// never have been committed. Only the leader can decide whether to keep those changes.
    ///
    /// Returns `true` if the state was modified. In that case, the caller must write a snapshot
    /// before logging any more transactions.
    pub fn finish_standalone_recovery(&mut self) -> bool {
        let was_ahead = self.tree.advance_to_max_restored_zxid();
        let changed = self
            .tree
            .finish_restore(|session| self.sessions.contains_key(&session));
        was_ahead || changed
    }

    /// Finishes recovery on an ensemble member.
    ///
    /// Unlike standalone recovery, this does not delete any nodes or advance the zxid. It is up to
    /// the leader to determine what was committed and to close unknown sessions.
    pub fn finish_quorum_recovery(&mut self) {
        self.tree.finish_restore(|_| true);
    }

    /// Returns the first zxid at which the tree's digest differed from the recorded one, if any.
    #[must_use]
    pub fn digest_mismatch(&self) -> Option<Zxid> {
        self.first_mismatch
    }

    /// Returns the zxid at which the loaded snapshot was finished, or else its latest change.
    pub(crate) fn snapshot_end_zxid(&mut self) -> Zxid {
        self.tree.advance_to_max_restored_zxid();
        let end = self.expected_digest.map(|(zxid, _)| zxid);
        self.tree.last_zxid().max(end.unwrap_or_default())
    }

    /// Returns whether replay has reached the end of the fuzzy snapshot.
    pub(crate) fn is_consistent(&self) -> bool {
        let last_zxid = self.tree.last_zxid();
        self.expected_digest.is_none_or(|(end, _)| end <= last_zxid) && !self.tree.is_ahead_of_log()
    }

    fn verify_digest(&mut self, zxid: Zxid, digest: u64) {
        if digest != self.tree.digest() {
            self.first_mismatch.get_or_insert(zxid);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use zk_proto::txn::SetDataTxn;
    use zk_proto::{StatPersisted, Xid};

    use super::*;

    /// Returns the root node as it is after the test transaction with the given `zxid`.
    ///
    /// Each test transaction sets the root's data to a single byte equal to its zxid.
    fn root_after(zxid: u8) -> NodeEntry<'static> {
        NodeEntry {
            path: "".into(),
            data: Some(Bytes::from(vec![zxid])),
            acl_id: -1,
            stat: StatPersisted {
                mzxid: Zxid(zxid.into()),
                version: zxid.into(),
                ..StatPersisted::default()
            },
        }
    }

    fn digest_after(zxid: u8) -> u64 {
        let mut tree = DataTree::for_restore(true);
        tree.restore_node(&root_after(zxid)).unwrap();
        tree.digest()
    }

    /// Replays transactions over a fuzzy snapshot and returns the zxid of the first digest
    /// mismatch.
    ///
    /// The snapshot's digest is for transaction 1, but its tree already reflects transaction 2.
    /// `digests` holds the logged digests of transactions 2, 3, and so on.
    fn mismatch_after_replay(digests: &[Option<u64>]) -> Option<Zxid> {
        let mut database = Database::for_restore(true);
        database.restore_node(&root_after(2)).unwrap();
        database.on_snapshot_loaded(Zxid(1), Some((Zxid(1), digest_after(1))));
        for (digest, zxid) in digests.iter().zip(2_u8..) {
            let txn = Txn::SetData(SetDataTxn {
                path: "/".into(),
                data: Some(Bytes::from(vec![zxid])),
                version: zxid.into(),
            });
            let header = TxnHeader {
                client_id: SessionId(1),
                cxid: Xid(1),
                zxid: Zxid(zxid.into()),
                time: 0,
                op: txn.op(),
            };
            let digest = digest.map(|digest| TxnDigest {
                version: TxnDigest::VERSION,
                tree_digest: digest.cast_signed(),
            });
            database.replay(&header, &txn, digest);
        }
        database.digest_mismatch()
    }

    #[test]
    fn no_mismatch_is_reported_if_snapshot_is_one_txn_ahead_of_its_digest() {
        assert_eq!(mismatch_after_replay(&[Some(digest_after(2))]), None);
    }

    #[test]
    fn snapshot_digest_mismatch_is_reported_unless_next_txn_digest_matches() {
        for next in [
            &[][..],
            &[None],
            &[Some(0)],
            &[Some(0), Some(digest_after(3))],
        ] {
            assert_eq!(mismatch_after_replay(next), Some(Zxid(1)), "{next:?}");
        }
    }

    #[test]
    fn digest_mismatch_in_later_txn_is_reported() {
        let digests = [Some(digest_after(2)), Some(0), Some(digest_after(4))];
        assert_eq!(mismatch_after_replay(&digests), Some(Zxid(3)));
    }
}
