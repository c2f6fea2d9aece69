//! Nodes, and the list of all nodes, the *slab*. It knows neither paths nor rules.

use zk_proto::Zxid;

use super::acl::AclId;

/// The index of a node in the slab. It is valid until the node is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub(super) u32);

impl NodeId {
    pub(super) const ROOT: Self = Self(0);
    /// No node: the end of a list of siblings.
    const NONE: Self = Self(u32::MAX);
}

/// The metadata that is stored, in the words of a snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StatFields {
    /// The transaction that created the node.
    pub czxid: i64,
    /// The transaction that last set its data.
    pub mzxid: i64,
    /// The transaction that last created or deleted a child.
    pub pzxid: i64,
    /// Creation time.
    pub ctime: i64,
    /// Time of the last data change.
    pub mtime: i64,
    /// The stored owner.
    pub owner: i64,
    /// Data version.
    pub version: i32,
    /// Number of child creations.
    pub cversion: i32,
    /// ACL version.
    pub aversion: i32,
}

/// What transactions do to the metadata. A leader says the digest of a tree that does not exist yet, so that both go by the same rules.
impl StatFields {
    /// Of a new node.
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

    /// A child was created, as so many were before, or as one more. The count and the last change only ever grow.
    pub(crate) fn on_child_created(&mut self, cversion: Option<i32>, zxid: Zxid) {
        let cversion = cversion.unwrap_or_else(|| self.cversion.wrapping_add(1));
        if cversion > self.cversion {
            self.cversion = cversion;
            self.pzxid = zxid.0;
        }
    }

    /// A child was deleted.
    pub(crate) fn on_child_deleted(&mut self, zxid: Zxid) {
        self.pzxid = self.pzxid.max(zxid.0);
    }

    /// The data was set.
    pub(crate) fn on_data_set(&mut self, zxid: Zxid, time: i64, version: i32) {
        self.version = version;
        self.mzxid = zxid.0;
        self.mtime = time;
    }
}

/// A node of the tree.
#[derive(Debug)]
pub struct Node {
    pub(super) parent: NodeId,
    first_child: NodeId,
    last_child: NodeId,
    next: NodeId,
    previous: NodeId,
    /// How many children it has.
    pub(super) children: u32,
    /// How many nodes lie below it.
    pub(super) descendants: u32,
    /// Bytes of data in it and below it.
    pub(super) subtree_bytes: u64,
    /// Its share of the tree's digest.
    pub(super) digest: u32,
    pub(super) acl: AclId,
    /// How often this index was used for another node before. It tells a node from a later one with the same index.
    pub(super) generation: u32,
    pub(super) name: Box<str>,
    data: Option<Box<[u8]>>,
    /// Its stored metadata.
    pub stat: StatFields,
}

impl Node {
    /// Its data; null is kept apart from empty.
    #[must_use]
    pub fn data(&self) -> Option<&[u8]> {
        self.data.as_deref()
    }

    /// The length of its data in bytes, null counting as 0.
    #[must_use]
    pub fn data_length(&self) -> i32 {
        // Data came in a frame, and no frame is longer than i32::MAX.
        self.data
            .as_deref()
            .map_or(0, |data| i32::try_from(data.len()).unwrap_or(i32::MAX))
    }

    /// The number of its access list.
    #[must_use]
    pub fn acl(&self) -> AclId {
        self.acl
    }

    /// How many children it has.
    #[must_use]
    pub fn child_count(&self) -> u32 {
        self.children
    }

    fn set_data(&mut self, data: Option<&[u8]>) {
        match (&mut self.data, data) {
            // The same length again is the common case of a counter or a status: keep the allocation.
            (Some(old), Some(new)) if old.len() == new.len() => old.copy_from_slice(new),
            (old, new) => *old = new.map(Into::into),
        }
    }
}

impl Node {
    /// What a place holds that has no node, and a root without data.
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

/// Nodes in a block: some 35 KB.
const NODES_PER_BLOCK: usize = 256;

/// All nodes. The indexes of removed nodes are used again. The list consists of blocks, because a single list would have to
/// move millions of nodes when it grows.
#[derive(Debug)]
pub(super) struct Slab {
    blocks: Vec<Box<[Node; NODES_PER_BLOCK]>>,
    /// How many places were used: those above have never been.
    used_slots: usize,
    free: Vec<NodeId>,
    /// The length of the longest data there ever was.
    max_data_len: usize,
}

fn new_block() -> Box<[Node; NODES_PER_BLOCK]> {
    let nodes: Vec<_> = (0..NODES_PER_BLOCK).map(|_| Node::vacant()).collect();
    match nodes.try_into() {
        Ok(block) => block,
        Err(_) => unreachable!("as many were made"),
    }
}

impl Slab {
    /// A slab with a root.
    pub(super) fn new() -> Self {
        let mut slab = Self {
            blocks: vec![new_block()],
            used_slots: 1,
            free: Vec::new(),
            max_data_len: 0,
        };
        // Java's root holds empty data, not null.
        slab.get_mut(NodeId::ROOT).data = Some(Box::default());
        slab
    }

    /// The length of the longest data that a node has or had.
    pub(super) fn max_data_len(&self) -> usize {
        self.max_data_len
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

    /// The node, if its place was not freed since `generation`.
    pub(super) fn get_if_current(&self, id: NodeId, generation: u32) -> Option<&Node> {
        Some(self.get(id)).filter(|node| node.generation == generation)
    }

    /// Whether a node's path is this one.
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

    /// The child of the same parent that was made next.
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

    /// A node without children at or below this one.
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
                        .expect("four billion nodes do not fit in memory"),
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

    /// Sets a node's data; returns by how many bytes it grew.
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

    /// Changes what is counted of `from` and of all above it.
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
