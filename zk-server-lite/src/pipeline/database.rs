//! The state that a server starts from: the tree and the sessions, as they are read from the files.
//!
//! First comes a snapshot, and then the transactions of the log (disk-formats, 5 and 6.1). The snapshot can already contain
//! some of these transactions; applying them again does no harm.

use std::collections::{BTreeMap, BTreeSet};

use zk_proto::txn::{NodeEntry, Txn, TxnDigest, TxnHeader};
use zk_proto::{Acl, SessionId, Zxid};

use crate::tree::{DataTree, RestoreError};

/// The state a server starts from: what recovery loaded, or nothing.
#[derive(Debug)]
pub struct Database {
    /// The tree.
    pub tree: DataTree,
    /// Sessions and their timeouts in milliseconds.
    pub sessions: BTreeMap<SessionId, i32>,
    /// Sessions whose end was replayed: their ids are not given again.
    pub(super) closed_sessions: BTreeSet<SessionId>,
    extended_types: bool,
    /// Whether a snapshot has brought any node.
    has_nodes: bool,
    /// The zxid from which on digests can be compared: before it, the tree may be ahead of the replay.
    verify_digests_from: Option<Zxid>,
    /// The digest that the snapshot notes, and the later transaction after which the tree must have it.
    expected_digest: Option<(Zxid, u64)>,
    first_mismatch: Option<Zxid>,
}

impl Database {
    /// An empty server's: only ZooKeeper's own nodes.
    #[must_use]
    pub fn empty(extended_types: bool) -> Self {
        Self {
            tree: DataTree::new(extended_types),
            ..Self::for_restore(extended_types)
        }
    }

    /// Nothing at all, to be filled: sessions, access lists, nodes, [`on_snapshot_loaded`](Self::on_snapshot_loaded), then
    /// transactions.
    #[must_use]
    pub fn for_restore(extended_types: bool) -> Self {
        Self {
            tree: DataTree::for_restore(extended_types),
            sessions: BTreeMap::new(),
            closed_sessions: BTreeSet::new(),
            extended_types,
            has_nodes: false,
            verify_digests_from: None,
            expected_digest: None,
            first_mismatch: None,
        }
    }

    /// Forgets everything: a snapshot turned out to be damaged, and another one is tried.
    pub fn reset(&mut self) {
        *self = Self::for_restore(self.extended_types);
    }

    /// Takes a session of a snapshot.
    pub fn restore_session(&mut self, id: SessionId, timeout_ms: i32) {
        // 0 is who owns a node that is not ephemeral: its end would take nodes that are nobody's.
        if id != SessionId(0) {
            self.sessions.insert(id, timeout_ms);
        }
    }

    /// Takes an access list of a snapshot.
    pub fn restore_acl(&mut self, id: i64, acl: &[Acl]) {
        self.tree.restore_acl(id, acl);
    }

    /// Takes a node of a snapshot; parents come first, and the root's path is empty.
    ///
    /// # Errors
    /// When the node's parent is not there, or the node is there already.
    pub fn restore_node(&mut self, entry: &NodeEntry<'_>) -> Result<(), RestoreError> {
        self.has_nodes = true;
        self.tree.restore_node(entry)
    }

    /// Says that the snapshot is complete and stands at `zxid`; `digest` is the tree's after the transaction it names.
    /// Without any node before it this is the start of an empty server.
    pub fn on_snapshot_loaded(&mut self, zxid: Zxid, digest: Option<(Zxid, u64)>) {
        if !self.has_nodes {
            self.tree = DataTree::new(self.extended_types);
            self.verify_digests_from = Some(zxid);
        }
        self.tree.on_snapshot_loaded(zxid);
        // A digest older than the snapshot's name is left over from somewhere else.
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

    /// Replays a transaction of the log.
    pub fn replay(&mut self, header: &TxnHeader, txn: &Txn<'_>, digest: Option<TxnDigest>) {
        let previous = self.tree.last_zxid();
        self.tree.apply(header, txn, None, &mut Vec::new());
        match txn {
            Txn::CreateSession { timeout } => {
                self.restore_session(header.client_id, *timeout);
            }
            Txn::CloseSession { .. } => {
                self.sessions.remove(&header.client_id);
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
            // Apache ZooKeeper updates the digest block only after it has applied a transaction, so
            // its snapshot can contain part of the next one. That transaction's digest decides.
            if self.verify_digests_from == Some(previous) && digest == self.tree.digest() {
                self.first_mismatch = None;
            }
            self.verify_digest(header.zxid, digest);
        }
    }

    /// Ends recovery for a server that stands alone, which serves from what there is. Says whether the state is now another
    /// one than snapshot and log lead to: it must then be in a snapshot before anything more is logged.
    ///
    /// * Ephemeral nodes whose session is not there go.
    /// * History goes on above every zxid that a node shows. A snapshot taken under writes is ahead of its name, and the log
    ///   that should follow may be lost (`forceSync=no`, files that were removed). A zxid given twice would break what
    ///   clients build on: a lock's fencing token would go back. A member of an ensemble must not do this: what its nodes
    ///   show beyond its log may never have been committed, and its leader will tell.
    pub fn finish_standalone_recovery(&mut self) -> bool {
        let was_ahead = self.tree.advance_to_max_restored_zxid();
        let changed = self
            .tree
            .finish_restore(|session| self.sessions.contains_key(&session));
        was_ahead || changed
    }

    /// Ends recovery for a member of an ensemble. Nothing is dropped and history does not go on here: the leader tells what was agreed
    /// on, and ends sessions that nobody knows.
    pub fn finish_quorum_recovery(&mut self) {
        self.tree.finish_restore(|_| true);
    }

    /// The first transaction after which the tree was not what whoever logged it had.
    #[must_use]
    pub fn digest_mismatch(&self) -> Option<Zxid> {
        self.first_mismatch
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

    /// The root after the transaction `zxid` has set its data to the byte `zxid`.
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

    /// Loads `snapshot.1`, whose digest block names transaction 1 but whose tree already reflects
    /// transaction 2. Then replays transactions 2, 3, ... with `digests`.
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
    fn snapshot_one_txn_ahead_of_digest_is_not_mismatch() {
        assert_eq!(mismatch_after_replay(&[Some(digest_after(2))]), None);
    }

    #[test]
    fn snapshot_mismatch_is_reported_unless_next_txn_matches() {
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
    fn mismatch_after_fuzzy_range_is_reported() {
        let digests = [Some(digest_after(2)), Some(0), Some(digest_after(4))];
        assert_eq!(mismatch_after_replay(&digests), Some(Zxid(3)));
    }
}
