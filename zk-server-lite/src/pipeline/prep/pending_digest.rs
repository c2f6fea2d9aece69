//! The digest that the tree will have after a transaction, while that and others before it are still on their way.
//!
//! The transactions of an ensemble carry it (disk-formats, 4), and every member compares it with its own tree. It is the sum over all nodes, so
//! that only those have to be looked at that a transaction changes: one with a record among the [`OutstandingChanges`] is followed here from
//! transaction to transaction, any other is as the tree has it.
//!
//! Only the leader of an ensemble has a forecast.

use std::collections::{VecDeque, vec_deque};
use std::ops::Range;

use bytes::BytesMut;
use zk_proto::Zxid;
use zk_proto::jute::Encode;
use zk_proto::txn::{TxnDigest, TxnHeader};

use super::outstanding::{OutstandingChanges, PreparedOp, RETAINED_SLOTS, Slot, UndoLog};
use crate::tree::digest::{is_included, node_digest, replace_in_sum, stat_crc};
use crate::tree::{DataTree, StatFields, split_path};

/// What a node will be.
#[derive(Debug, Clone, Copy)]
struct PendingNode {
    stat: StatFields,
    /// Its part in the digest.
    digest: u32,
}

/// See the [module page](self).
#[derive(Debug)]
pub(crate) struct PendingDigest {
    /// After the last transaction that was prepared.
    digest: u64,
    /// The nodes that have a record, by its number. `None` will not exist.
    nodes: Vec<Option<PendingNode>>,
    /// What transactions were proposed with that are not applied yet.
    proposed: VecDeque<(Zxid, u64)>,
}

impl PendingDigest {
    /// Goes on from the tree as it is.
    pub(super) fn new(tree: &DataTree) -> Self {
        Self {
            digest: tree.digest(),
            nodes: Vec::new(),
            proposed: VecDeque::new(),
        }
    }

    /// Follows the operations of a request. `payload` has their data.
    pub(super) fn track_ops(
        &mut self,
        tree: &DataTree,
        changes: &OutstandingChanges,
        undo: &UndoLog,
        header: &TxnHeader,
        operations: vec_deque::Iter<'_, PreparedOp>,
        payload: &[u8],
    ) {
        self.load_new_records(tree, changes, undo);
        let (zxid, time) = (header.zxid, header.time);
        let bytes = |range: &Option<Range<usize>>| {
            let range = range.as_ref()?;
            Some(&payload[range.start..range.end])
        };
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

    /// Follows a transaction of the server's own, which only deletes: whatever it touches is deleted, or is the parent of such a node.
    pub(super) fn track_deletes(
        &mut self,
        tree: &DataTree,
        changes: &OutstandingChanges,
        undo: &UndoLog,
        zxid: Zxid,
    ) {
        self.load_new_records(tree, changes, undo);
        for (slot, _) in undo {
            if changes.view(*slot).is_none() {
                self.set(*slot, None);
            } else {
                let path = changes.path(*slot).0;
                self.update_stat(*slot, path, |stat| stat.on_child_deleted(zxid));
            }
        }
    }

    /// Writes the digest behind the transaction that was followed last.
    pub(super) fn append_digest(&mut self, zxid: Zxid, out: &mut BytesMut) {
        let digest = TxnDigest {
            version: TxnDigest::VERSION,
            tree_digest: self.digest.cast_signed(),
        };
        digest.encode(out);
        self.proposed.push_back((zxid, self.digest));
    }

    /// Whether the tree is what was said with a transaction that is applied now.
    pub(super) fn verify(&mut self, zxid: Zxid, tree: &DataTree) -> bool {
        match self.proposed.front() {
            Some((proposed_zxid, expected)) if *proposed_zxid == zxid => {
                let matches = *expected == tree.digest();
                self.proposed.pop_front();
                matches
            }
            _ => true,
        }
    }

    /// Nothing is on its way: releases memory that an earlier burst has needed.
    pub(super) fn shrink(&mut self) {
        self.nodes.truncate(RETAINED_SLOTS);
        self.nodes.shrink_to(RETAINED_SLOTS);
    }

    /// A record that is new stands for what the tree has.
    fn load_new_records(&mut self, tree: &DataTree, changes: &OutstandingChanges, undo: &UndoLog) {
        let new = undo.iter().filter(|(_, previous)| previous.is_none());
        for (slot, _) in new {
            let (path, hash) = changes.path(*slot);
            let id = match path {
                "/" => tree.find(path),
                _ => tree.find_hashed(path, hash),
            };
            let node = id.map(|id| PendingNode {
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

    /// Changes a node's metadata. Its data, which is not known here, need not be gone through again.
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
        // Whatever changes a node changes the record of its parent, too.
        if let Some(path) = parent
            && let Some(slot) =
                (changes.find_cached_parent(path)).or_else(|| changes.find(path, tree.hash(path)))
        {
            self.update_stat(slot, path, change);
        }
    }
}
