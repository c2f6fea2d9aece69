//! Predicts the digest that the tree will have once a prepared transaction is applied.
//!
//! In an ensemble, each transaction includes this digest (disk-formats, 4), and every member checks
//! it against its own tree. The digest is a sum over all nodes, so only the nodes that a
//! transaction modifies need to be examined. This module keeps the state of the nodes that have a
//! record in [`OutstandingChanges`]. All other nodes are read from the tree.
//!
//! Only the leader of an ensemble predicts digests.

use std::collections::vec_deque;
use std::ops::Range;

use bytes::BytesMut;
use zk_proto::Zxid;
use zk_proto::jute::Encode;
use zk_proto::txn::{TxnDigest, TxnHeader};

use super::outstanding::{OutstandingChanges, PreparedOp, RETAINED_SLOTS, Slot};
use crate::state::tree::digest::{is_included, node_digest, replace_in_sum, stat_crc};
use crate::state::tree::{DataTree, StatFields, split_path};

/// The parts of a node's future state that affect the digest.
#[derive(Debug, Clone, Copy)]
struct PendingNode {
    stat: StatFields,
    /// The node's contribution to the tree digest.
    digest: u32,
}

/// The predicted tree digest. See the [module documentation](self).
#[derive(Debug)]
pub(crate) struct PendingDigest {
    /// The digest after the most recently prepared transaction.
    digest: u64,
    /// The pending state of each node that has a change record, indexed by slot. An entry is `None`
    /// if the node will not exist.
    nodes: Vec<Option<PendingNode>>,
}

impl PendingDigest {
    /// Creates a `PendingDigest` that starts at the tree's current digest.
    pub(super) fn new(tree: &DataTree) -> Self {
        Self {
            digest: tree.digest(),
            nodes: Vec::new(),
        }
    }

    /// Updates the predicted digest with the operations of one request.
    ///
    /// `payload` is the encoded transaction, which contains the node data.
    pub(super) fn track_ops(
        &mut self,
        tree: &DataTree,
        changes: &OutstandingChanges,
        header: &TxnHeader,
        operations: vec_deque::Iter<'_, PreparedOp>,
        payload: &[u8],
    ) {
        self.load_new_records(tree, changes);
        let (zxid, time) = (header.zxid, header.time);
        let bytes = |range: &Option<Range<usize>>| range.clone().map(|range| &payload[range]);
        for operation in operations {
            match operation {
                PreparedOp::Create {
                    slot,
                    data,
                    owner,
                    parent_cversion,
                    ..
                } => {
                    self.update_parent_stat(tree, changes, *slot, |stat| {
                        stat.on_child_created(Some(*parent_cversion), zxid);
                    });
                    let stat = StatFields::new_node(zxid, time, *owner);
                    let digest = node_digest(changes.path(*slot).0, bytes(data), &stat);
                    self.set(*slot, Some(PendingNode { stat, digest }));
                }
                PreparedOp::Delete { slot } => {
                    self.update_parent_stat(tree, changes, *slot, |stat| {
                        stat.on_child_deleted(zxid)
                    });
                    self.set(*slot, None);
                }
                PreparedOp::SetData {
                    slot,
                    data,
                    version,
                } => {
                    if let Some(PendingNode { mut stat, .. }) = self.nodes[slot.index()] {
                        stat.on_data_set(zxid, time, *version);
                        let digest = node_digest(changes.path(*slot).0, bytes(data), &stat);
                        self.set(*slot, Some(PendingNode { stat, digest }));
                    }
                }
                PreparedOp::SetAcl { slot, version, .. } => {
                    let path = changes.path(*slot).0;
                    self.update_stat(*slot, path, |stat| stat.aversion = *version);
                }
                PreparedOp::Check | PreparedOp::Error(_) | PreparedOp::Encoded => {}
            }
        }
    }

    /// Updates the digest for a server-generated transaction that only deletes nodes.
    ///
    /// Every record in the undo log belongs to either a deleted node or the parent of one.
    pub(super) fn track_deletes(
        &mut self,
        tree: &DataTree,
        changes: &OutstandingChanges,
        zxid: Zxid,
    ) {
        self.load_new_records(tree, changes);
        for (slot, _) in &changes.undo {
            if changes.view(*slot).is_none() {
                self.set(*slot, None);
            } else {
                let path = changes.path(*slot).0;
                self.update_stat(*slot, path, |stat| stat.on_child_deleted(zxid));
            }
        }
    }

    /// Appends the current digest to the encoded transaction in `out`, and returns it.
    ///
    /// That transaction must be the one most recently added to the digest.
    pub(super) fn append_digest(&self, out: &mut BytesMut) -> u64 {
        let digest = TxnDigest {
            version: TxnDigest::VERSION,
            tree_digest: self.digest.cast_signed(),
        };
        digest.encode(out);
        self.digest
    }

    /// Releases excess buffer capacity.
    ///
    /// Must only be called when no transactions are outstanding.
    pub(super) fn shrink(&mut self) {
        self.nodes.truncate(RETAINED_SLOTS);
        self.nodes.shrink_to(RETAINED_SLOTS);
    }

    /// Loads the current state of each node that the transaction has just added to `changes`.
    ///
    /// The state is read from the tree.
    fn load_new_records(&mut self, tree: &DataTree, changes: &OutstandingChanges) {
        let new = changes.undo.iter().filter(|(_, before)| before.is_none());
        for (slot, _) in new {
            let (path, hash) = changes.path(*slot);
            let node = tree.find_hashed(path, hash).map(|id| PendingNode {
                stat: tree.node(id).stat,
                digest: tree.node_digest(id),
            });
            let index = slot.index();
            if index >= self.nodes.len() {
                self.nodes.resize(index + 1, None);
            }
            self.nodes[index] = node;
        }
    }

    fn set(&mut self, slot: Slot, node: Option<PendingNode>) {
        let digest_of = |node: &Option<PendingNode>| node.map_or(0, |node| node.digest);
        let entry = &mut self.nodes[slot.index()];
        self.digest = replace_in_sum(self.digest, digest_of(entry), digest_of(&node));
        *entry = node;
    }

    /// Updates a node's stat and digest without rehashing the node's data.
    ///
    /// The data is not available at this point.
    fn update_stat(&mut self, slot: Slot, path: &str, change: impl FnOnce(&mut StatFields)) {
        let Some(mut node) = self.nodes[slot.index()] else {
            return;
        };
        let before = node.stat;
        change(&mut node.stat);
        if is_included(path) {
            node.digest ^= stat_crc(&before) ^ stat_crc(&node.stat);
        }
        self.set(slot, Some(node));
    }

    fn update_parent_stat(
        &mut self,
        tree: &DataTree,
        changes: &OutstandingChanges,
        child: Slot,
        change: impl FnOnce(&mut StatFields),
    ) {
        let parent = split_path(changes.path(child).0).map(|(parent, _)| parent);
        // The parent always has a change record, because creating or deleting a node also modifies
        // its parent.
        if let Some(path) = parent
            && let Some(slot) =
                (changes.find_cached_parent(path)).or_else(|| changes.find(path, tree.hash(path)))
        {
            self.update_stat(slot, path, change);
        }
    }
}
