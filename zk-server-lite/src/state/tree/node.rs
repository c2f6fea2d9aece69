//! Node storage: the node type and the slab that holds all nodes.
//!
//! Path indexing and ZooKeeper's semantics are handled by the parent module.

use bytes::BytesMut;
use zk_proto::jute::{Encode, put_buffer, put_long, put_ustring};
use zk_proto::{StatPersisted, Zxid};

use super::acl::AclId;

/// A node's index in the slab, valid until the node is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub(super) u32);

impl NodeId {
    pub(super) const ROOT: Self = Self(0);
    /// The sentinel that terminates a sibling list.
    const NONE: Self = Self(u32::MAX);
}

/// A node's persistent metadata, as stored in a snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StatFields {
    /// The zxid of the transaction that created the node.
    pub czxid: i64,
    /// The zxid of the transaction that last set the node's data.
    pub mzxid: i64,
    /// The zxid of the transaction that last created or deleted a child.
    pub pzxid: i64,
    /// The creation time, in milliseconds since the Unix epoch.
    pub ctime: i64,
    /// The time of the last data change, in milliseconds since the Unix epoch.
    pub mtime: i64,
    /// The `ephemeralOwner` value, as encoded on disk.
    pub owner: i64,
    /// The data version.
    pub version: i32,
    /// The number of children that have been created under this node, including those since
    /// deleted.
    pub cversion: i32,
    /// The ACL version.
    pub aversion: i32,
}

/// Methods that update a stat.
///
/// The leader also uses these methods to predict a transaction's digest, so the prediction always
/// matches the result of applying the transaction.
impl StatFields {
    /// Returns the stat of a newly created node.
    pub(crate) fn new_node(zxid: Zxid, time: i64, owner: i64) -> Self {
        Self {
            czxid: zxid.0,
            mzxid: zxid.0,
            pzxid: zxid.0,
            ctime: time,
            mtime: time,
            owner,
            ..Self::default()
        }
    }

    /// Records the creation of a child.
    ///
    /// Sets the stat's `cversion` to the given value, or increments it if the argument is `None`.
    /// If the new value is not greater than the current one, the stat is left unchanged. This keeps
    /// log replay from moving `cversion` or `pzxid` backward.
    pub(crate) fn on_child_created(&mut self, cversion: Option<i32>, zxid: Zxid) {
        let cversion = cversion.unwrap_or_else(|| self.cversion.wrapping_add(1));
        if cversion > self.cversion {
            self.cversion = cversion;
            self.pzxid = zxid.0;
        }
    }

    /// Records a child deletion. `pzxid` never decreases.
    pub(crate) fn on_child_deleted(&mut self, zxid: Zxid) {
        self.pzxid = self.pzxid.max(zxid.0);
    }

    /// Records a data change.
    pub(crate) fn on_data_set(&mut self, zxid: Zxid, time: i64, version: i32) {
        self.version = version;
        self.mzxid = zxid.0;
        self.mtime = time;
    }
}

/// A znode in the data tree.
#[derive(Debug)]
pub struct Node {
    pub(super) parent: NodeId,
    first_child: NodeId,
    last_child: NodeId,
    next: NodeId,
    previous: NodeId,
    /// The number of direct children.
    pub(super) children: u32,
    /// The number of descendants.
    pub(super) descendants: u32,
    /// The total data size of this node and its descendants.
    pub(super) subtree_bytes: u64,
    /// This node's contribution to the tree digest.
    pub(super) digest: u32,
    pub(super) acl: AclId,
    /// The number of times this slot has been freed, used to detect that a `NodeId` has been
    /// reused.
    pub(super) generation: u32,
    pub(super) name: Box<str>,
    data: Option<Box<[u8]>>,
    /// The node's persistent metadata.
    pub stat: StatFields,
}

impl Node {
    /// Returns the node's data, or `None` if it is null (as opposed to empty).
    #[must_use]
    pub fn data(&self) -> Option<&[u8]> {
        self.data.as_deref()
    }

    /// Returns the length of the node's data in bytes, or 0 if it is null.
    #[must_use]
    pub fn data_length(&self) -> i32 {
        // The data arrived in a single frame, so its length fits in an `i32`.
        self.data
            .as_deref()
            .map_or(0, |data| i32::try_from(data.len()).unwrap_or(i32::MAX))
    }

    /// Returns the id of the node's ACL.
    #[must_use]
    pub fn acl(&self) -> AclId {
        self.acl
    }

    /// Returns the number of direct children.
    #[must_use]
    pub fn child_count(&self) -> u32 {
        self.children
    }

    /// Returns whether this slot holds no node. The root's slot looks the same.
    pub(super) fn is_vacant(&self) -> bool {
        self.name.is_empty()
    }

    /// Appends the node's snapshot record to `out`.
    pub(super) fn encode(&self, path: &str, acl_id: i64, out: &mut BytesMut) {
        put_ustring(out, Some(path));
        put_buffer(out, self.data());
        put_long(out, acl_id);
        let stat = &self.stat;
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

    fn set_data(&mut self, data: Option<&[u8]>) {
        match (&mut self.data, data) {
            // Reuse the allocation if the length is unchanged, which is common for counters and
            // status values.
            (Some(old), Some(new)) if old.len() == new.len() => old.copy_from_slice(new),
            (old, new) => *old = new.map(Into::into),
        }
    }
}

impl Node {
    /// Returns an empty node, used to fill unused slots and to initialize the root.
    fn vacant() -> Self {
        Self {
            parent: NodeId::ROOT,
            first_child: NodeId::NONE,
            last_child: NodeId::NONE,
            next: NodeId::NONE,
            previous: NodeId::NONE,
            children: 0,
            descendants: 0,
            subtree_bytes: 0,
            digest: 0,
            acl: AclId::OPEN,
            generation: 0,
            name: Box::default(),
            data: None,
            stat: StatFields::default(),
        }
    }
}

/// The number of nodes in each slab block. A block takes up about 35 KB.
const NODES_PER_BLOCK: usize = 256;

/// A slab that stores all nodes of the tree and reuses the slots of removed nodes.
///
/// Nodes are allocated in fixed-size blocks, because growing a single `Vec` would move millions of
/// nodes.
#[derive(Debug)]
pub(super) struct Slab {
    blocks: Vec<Box<[Node; NODES_PER_BLOCK]>>,
    /// The high-water mark. Slots at or above this index have never been used.
    used_slots: usize,
    free: Vec<NodeId>,
    /// The size in bytes of the largest data value ever stored in a node.
    max_data_len: usize,
}

fn new_block() -> Box<[Node; NODES_PER_BLOCK]> {
    let nodes: Vec<_> = (0..NODES_PER_BLOCK).map(|_| Node::vacant()).collect();
    match nodes.try_into() {
        Ok(block) => block,
        Err(_) => unreachable!("the vector has exactly NODES_PER_BLOCK elements"),
    }
}

impl Slab {
    /// Creates a slab that contains only the root.
    pub(super) fn new() -> Self {
        let mut slab = Self {
            blocks: vec![new_block()],
            used_slots: 1,
            free: Vec::new(),
            max_data_len: 0,
        };
        // In Apache ZooKeeper, the root's data is empty rather than null.
        slab.get_mut(NodeId::ROOT).data = Some(Box::default());
        slab
    }

    /// Returns the size in bytes of the largest data value ever stored in a node.
    pub(super) fn max_data_len(&self) -> usize {
        self.max_data_len
    }

    pub(super) fn used_slots(&self) -> usize {
        self.used_slots
    }

    pub(super) fn len(&self) -> usize {
        self.used_slots - self.free.len()
    }

    pub(super) fn get(&self, id: NodeId) -> &Node {
        &self.blocks[id.0 as usize / NODES_PER_BLOCK][id.0 as usize % NODES_PER_BLOCK]
    }

    pub(super) fn get_mut(&mut self, id: NodeId) -> &mut Node {
        &mut self.blocks[id.0 as usize / NODES_PER_BLOCK][id.0 as usize % NODES_PER_BLOCK]
    }

    /// Returns the node with the given id, or `None` if its slot's generation no longer matches
    /// `generation`.
    pub(super) fn get_if_current(&self, id: NodeId, generation: u32) -> Option<&Node> {
        Some(self.get(id)).filter(|node| node.generation == generation)
    }

    /// Returns `true` if the full path of node `id` is `path`.
    pub(super) fn has_path(&self, id: NodeId, path: &str) -> bool {
        let mut rest = path;
        let mut current = id;
        while current != NodeId::ROOT {
            let node = self.get(current);
            let parent_path = rest
                .strip_suffix(&*node.name)
                .and_then(|rest| rest.strip_suffix('/'));
            let Some(parent_path) = parent_path else {
                return false;
            };
            rest = parent_path;
            current = node.parent;
        }
        rest.is_empty()
    }

    pub(super) fn first_child(&self, id: NodeId) -> Option<NodeId> {
        Some(self.get(id).first_child).filter(|child| *child != NodeId::NONE)
    }

    /// Returns the node's next sibling in creation order.
    pub(super) fn next_sibling(&self, id: NodeId) -> Option<NodeId> {
        Some(self.get(id).next).filter(|next| *next != NodeId::NONE)
    }

    pub(super) fn children(&self, id: NodeId) -> impl Iterator<Item = NodeId> {
        let mut current = self.get(id).first_child;
        std::iter::from_fn(move || {
            let child = current;
            (child != NodeId::NONE).then(|| {
                current = self.get(child).next;
                child
            })
        })
    }

    /// Returns the first leaf in the subtree rooted at `id`, which may be `id` itself.
    pub(super) fn first_leaf(&self, id: NodeId) -> NodeId {
        let mut current = id;
        while self.get(current).first_child != NodeId::NONE {
            current = self.get(current).first_child;
        }
        current
    }

    pub(super) fn insert(
        &mut self,
        parent: NodeId,
        name: &str,
        data: Option<&[u8]>,
        acl: AclId,
        stat: StatFields,
    ) -> NodeId {
        let last = self.get(parent).last_child;
        let bytes = data.map_or(0, <[u8]>::len) as u64;
        self.max_data_len = self.max_data_len.max(bytes as usize);
        let mut node = Node {
            parent,
            first_child: NodeId::NONE,
            last_child: NodeId::NONE,
            next: NodeId::NONE,
            previous: last,
            children: 0,
            descendants: 0,
            subtree_bytes: bytes,
            digest: 0,
            acl,
            generation: 0,
            name: name.into(),
            data: data.map(Into::into),
            stat,
        };
        let id = match self.free.pop() {
            Some(id) => {
                node.generation = self.get(id).generation;
                *self.get_mut(id) = node;
                id
            }
            None => {
                let id = NodeId(
                    u32::try_from(self.used_slots)
                        .expect("memory runs out before the node count exceeds u32::MAX"),
                );
                self.used_slots += 1;
                if id.0 as usize / NODES_PER_BLOCK == self.blocks.len() {
                    self.blocks.push(new_block());
                }
                *self.get_mut(id) = node;
                id
            }
        };
        if last == NodeId::NONE {
            self.get_mut(parent).first_child = id;
        } else {
            self.get_mut(last).next = id;
        }
        let parent_node = self.get_mut(parent);
        parent_node.last_child = id;
        parent_node.children += 1;
        self.update_subtree_totals(parent, 1, bytes as i64);
        id
    }

    pub(super) fn remove(&mut self, id: NodeId) {
        let node = self.get_mut(id);
        let (parent, previous, next) = (node.parent, node.previous, node.next);
        let bytes = node.subtree_bytes as i64;
        node.generation = node.generation.wrapping_add(1);
        node.name = Box::default();
        node.data = None;
        if previous == NodeId::NONE {
            self.get_mut(parent).first_child = next;
        } else {
            self.get_mut(previous).next = next;
        }
        if next == NodeId::NONE {
            self.get_mut(parent).last_child = previous;
        } else {
            self.get_mut(next).previous = previous;
        }
        self.get_mut(parent).children -= 1;
        self.update_subtree_totals(parent, -1, -bytes);
        self.free.push(id);
    }

    /// Sets a node's data and returns the change in its size in bytes.
    pub(super) fn set_data(&mut self, id: NodeId, data: Option<&[u8]>) -> i64 {
        let node = self.get_mut(id);
        let before = i64::from(node.data_length());
        node.set_data(data);
        let size_delta = i64::from(node.data_length()) - before;
        if size_delta != 0 {
            self.update_subtree_totals(id, 0, size_delta);
            self.max_data_len = self.max_data_len.max(data.map_or(0, <[u8]>::len));
        }
        size_delta
    }

    /// Adjusts the descendant count and subtree size of the node `from` and of all its ancestors.
    fn update_subtree_totals(&mut self, from: NodeId, descendants: i32, bytes: i64) {
        let mut current = from;
        loop {
            let node = self.get_mut(current);
            node.descendants = node.descendants.wrapping_add_signed(descendants);
            node.subtree_bytes = node.subtree_bytes.wrapping_add_signed(bytes);
            if current == NodeId::ROOT {
                return;
            }
            current = node.parent;
        }
    }
}
