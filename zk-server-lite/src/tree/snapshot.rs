//! Copies the tree for a snapshot, in pieces, while transactions change it: first the access lists, then the nodes, each
//! after its parent.
//!
//! A snapshot can therefore contain effects of transactions that are newer than its name. They are applied again at the next
//! start, which does no harm. Nodes that are created or deleted during the copy can be missing, because the log has them. If
//! a node gets an access list that is not in the table yet, the log sets it again too. For the case that the log is lost,
//! such a node is written with a list that allows nothing, because without a list everybody could read it.

use std::collections::VecDeque;

use bytes::BytesMut;
use zk_proto::jute::Encode;
use zk_proto::txn::{AclEntry, SnapshotDigest};
use zk_proto::{StatPersisted, Zxid};

use super::acl::AclId;
use super::node::NodeId;
use super::restore::DENY_ALL;
use super::{DataTree, ROOT};
use crate::pipeline::Work;

/// Where a snapshot's walk stands.
#[derive(Debug)]
pub struct SnapshotCursor {
    /// The snapshot's name: the last transaction applied when it began.
    pub zxid: Zxid,
    /// The last transaction that a node could show when the walk began.
    max_zxid: Zxid,
    /// The numbers in the table of access lists, in order, but for the next one.
    acl_ids: Vec<u32>,
    /// The number of the list that lets nobody in, once it is in the table.
    deny_all_acl_id: i64,
    queue: NodeQueue,
    /// The node whose children are being noted, and how many of them are the last in `queue`.
    parent: Option<(NodeRef, usize)>,
}

impl SnapshotCursor {
    /// How many access lists there are in the table.
    #[must_use]
    pub fn acl_count(&self) -> usize {
        self.acl_ids.len() + 1
    }
}

/// A node and the generation it had when it was seen: its place may be another's by now.
type NodeRef = (NodeId, u32);

/// Nodes to visit, in blocks, so that no growth moves millions of them.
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
    /// Begins a walk.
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

    /// Appends a piece of the table of access lists to `out`. True when that was the last; the table stands before the nodes,
    /// and its [length](SnapshotCursor::acl_count) before it.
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

    /// Notes the next child of the node that was visited last. False when there is none.
    fn enqueue_next_child(&self, cursor: &mut SnapshotCursor) -> bool {
        let Some(((parent, generation), enqueued)) = &mut cursor.parent else {
            return false;
        };
        // A child that has gone no longer knows what came after it, so the last one that is still there is asked.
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
        // Children are in order of creation: what comes after one that is new is new.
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

    /// Appends a piece of the nodes to `out`, and the mark that ends the tree after the last. True when it is done.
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
            zk_proto::jute::put_ustring(out, Some(&self.path(id)));
            zk_proto::jute::put_buffer(out, node.data());
            let is_in_table =
                node.acl == AclId::OPEN || cursor.acl_ids.binary_search(&node.acl.0).is_ok();
            let acl = if is_in_table {
                node.acl.to_stored()
            } else {
                cursor.deny_all_acl_id
            };
            zk_proto::jute::put_long(out, acl);
            let stat = &node.stat;
            StatPersisted {
                czxid: Zxid(stat.czxid),
                mzxid: Zxid(stat.mzxid),
                ctime: stat.ctime,
                mtime: stat.mtime,
                version: stat.version,
                cversion: stat.cversion,
                aversion: stat.aversion,
                ephemeral_owner: stat.owner,
                pzxid: Zxid(stat.pzxid),
            }
            .encode(out);
        }
        false
    }

    /// The digest block of a snapshot that ends now.
    #[must_use]
    pub fn snapshot_digest(&self) -> SnapshotDigest {
        SnapshotDigest {
            zxid: self.last_zxid,
            version: 2,
            digest: self.digest() as i64,
        }
    }
}
