//! Incremental serialization of the tree into a fuzzy snapshot.
//!
//! The ACLs are written first, followed by the nodes, parents before children. Transactions
//! continue to modify the tree between chunks, so a snapshot can reflect transactions later than
//! its zxid. Recovery replays these transactions anyway, which is safe because they are idempotent.
//! Nodes created or deleted during the traversal may be omitted, because the log covers them.
//!
//! After the ACL map has been written, a node may be given an ACL that is not in the map. Log
//! replay restores that ACL. The snapshot stores such a node with a deny-all ACL, so that the node
//! does not become world-readable if the log is lost.

use std::collections::VecDeque;

use bytes::BytesMut;
use zk_proto::Zxid;
use zk_proto::jute::Encode;
use zk_proto::txn::{AclEntry, SnapshotDigest};

use super::acl::AclId;
use super::node::NodeId;
use super::restore::DENY_ALL;
use super::{DataTree, ROOT};
use crate::state::Work;

/// The progress of an incremental snapshot.
#[derive(Debug)]
pub struct SnapshotCursor {
    /// The last applied zxid at the time the snapshot started. The snapshot file is named after it.
    pub zxid: Zxid,
    /// An upper bound on the zxids of all nodes that existed when the snapshot started.
    max_zxid: Zxid,
    /// The sorted ids of the ACLs written so far, excluding `deny_all_acl_id`.
    acl_ids: Vec<u32>,
    /// The id of the deny-all ACL, or 0 if that ACL has not been written yet.
    deny_all_acl_id: i64,
    queue: NodeQueue,
    /// The node whose children are being added to `queue`, and the number of children added so far.
    /// Those children are at the back of the queue.
    parent: Option<(NodeRef, usize)>,
}

impl SnapshotCursor {
    /// Returns the number of entries in the snapshot's ACL map, including the deny-all ACL.
    #[must_use]
    pub fn acl_count(&self) -> usize {
        self.acl_ids.len() + 1
    }
}

/// A node id and the generation of its slot, used to detect whether the slot has since been reused.
type NodeRef = (NodeId, u32);

/// The queue of nodes to visit. It is stored in blocks so that growing the queue never copies
/// millions of entries.
#[derive(Debug, Default)]
struct NodeQueue(VecDeque<VecDeque<NodeRef>>);

impl NodeQueue {
    const NODES_PER_BLOCK: usize = 4096;

    fn push_back(&mut self, node: NodeRef) {
        match self.0.back_mut() {
            Some(block) if block.len() < Self::NODES_PER_BLOCK => block.push_back(node),
            _ => {
                let mut block = VecDeque::with_capacity(Self::NODES_PER_BLOCK);
                block.push_back(node);
                self.0.push_back(block);
            }
        }
    }

    fn pop_front(&mut self) -> Option<NodeRef> {
        let block = self.0.front_mut()?;
        let node = block.pop_front();
        if block.is_empty() {
            self.0.pop_front();
        }
        node
    }

    fn back(&self) -> Option<NodeRef> {
        self.0.back()?.back().copied()
    }

    fn pop_back(&mut self) {
        if let Some(block) = self.0.back_mut() {
            block.pop_back();
            if block.is_empty() {
                self.0.pop_back();
            }
        }
    }
}

impl DataTree {
    /// Starts an incremental snapshot and returns its cursor.
    #[must_use]
    pub fn start_snapshot(&self) -> SnapshotCursor {
        let mut queue = NodeQueue::default();
        queue.push_back((ROOT, 0));
        SnapshotCursor {
            zxid: self.last_zxid,
            max_zxid: self.last_zxid.max(self.max_restored_zxid),
            acl_ids: Vec::new(),
            deny_all_acl_id: 0,
            queue,
            parent: None,
        }
    }

    /// Appends the next chunk of the ACL map to `out`, and returns `true` once the map is complete.
    ///
    /// In the snapshot file, the entries must be written after the [entry
    /// count](SnapshotCursor::acl_count) and before the nodes.
    pub fn snapshot_acls(
        &self,
        cursor: &mut SnapshotCursor,
        limit: Work,
        out: &mut BytesMut,
    ) -> bool {
        let before = out.len();
        let last = cursor.acl_ids.last().copied();
        let mut lists = self.acls.iter_after(last);
        for _ in 0..limit.items {
            if (out.len() - before) as u64 >= limit.bytes {
                return false;
            }
            let (id, acl) = match lists.next() {
                Some((id, list)) => {
                    cursor.acl_ids.push(id);
                    (id.into(), list.to_vec())
                }
                None => {
                    cursor.deny_all_acl_id =
                        i64::from(cursor.acl_ids.last().copied().unwrap_or_default()) + 1;
                    (cursor.deny_all_acl_id, vec![DENY_ALL])
                }
            };
            AclEntry { id, acl: Some(acl) }.encode(out);
            if id == cursor.deny_all_acl_id {
                return true;
            }
        }
        false
    }

    /// Enqueues the next child of the most recently visited node. Returns `false` if there is none.
    fn enqueue_next_child(&self, cursor: &mut SnapshotCursor) -> bool {
        let Some(((parent, generation), enqueued)) = &mut cursor.parent else {
            return false;
        };
        // A deleted child has no valid sibling link, so resume from the last enqueued child that
        // still exists.
        let last = loop {
            match cursor.queue.back().filter(|_| *enqueued > 0) {
                Some((last, generation))
                    if self.slab.get_if_current(last, generation).is_none() =>
                {
                    cursor.queue.pop_back();
                    *enqueued -= 1;
                }
                last => break last,
            }
        };
        let next = match last {
            Some((last, _)) => self.slab.next_sibling(last),
            None => (self.slab.get_if_current(*parent, *generation))
                .and_then(|_| self.slab.first_child(*parent)),
        };
        // Children are in creation order, so stop at the first one created after the snapshot
        // started.
        match next.map(|child| (child, self.slab.get(child))) {
            Some((child, node)) if node.stat.czxid <= cursor.max_zxid.0 => {
                cursor.queue.push_back((child, node.generation));
                *enqueued += 1;
                true
            }
            _ => {
                cursor.parent = None;
                false
            }
        }
    }

    /// Appends the next chunk of nodes to `out`, and returns `true` once all nodes are written.
    ///
    /// The final chunk includes the marker that terminates the tree.
    pub fn snapshot_nodes(
        &self,
        cursor: &mut SnapshotCursor,
        limit: Work,
        out: &mut BytesMut,
    ) -> bool {
        let before = out.len();
        for _ in 0..limit.items {
            if (out.len() - before) as u64 >= limit.bytes {
                return false;
            }
            if self.enqueue_next_child(cursor) {
                continue;
            }
            let Some((id, generation)) = cursor.queue.pop_front() else {
                zk_proto::jute::put_ustring(out, Some("/"));
                return true;
            };
            let Some(node) = self.slab.get_if_current(id, generation) else {
                continue;
            };
            cursor.parent = Some(((id, generation), 0));
            let is_in_table =
                node.acl == AclId::OPEN || cursor.acl_ids.binary_search(&node.acl.0).is_ok();
            let acl = if is_in_table {
                node.acl.to_stored()
            } else {
                cursor.deny_all_acl_id
            };
            node.encode(&self.path(id), acl, out);
        }
        false
    }

    /// Returns the digest record to write at the end of a snapshot, based on the tree's current
    /// state.
    #[must_use]
    pub fn snapshot_digest(&self) -> SnapshotDigest {
        SnapshotDigest {
            zxid: self.last_zxid,
            version: 2,
            digest: self.digest() as i64,
        }
    }
}
