//! The data tree: all nodes with their access lists, the quotas, and the digest of the whole tree.
//!
//! It has no clock and no I/O. Only transactions change it ([`DataTree::apply`]); the `restore_*` methods fill it at a start.
//! [`Change`]s say which watches a transaction concerns.
//!
//! Millions of small nodes have to fit into memory:
//!
//! * All nodes are in one list, the *slab*, and refer to each other by index.
//! * The children of a node form a linked list in the slab, so a parent needs no memory for them.
//! * A node has only its name, not its path. To find a node, the hash of the whole path is looked up, and then the names of
//!   the node and of its ancestors are compared.

pub mod acl;
mod apply;
pub mod digest;
mod node;
pub(crate) mod path_hash;
pub mod quota;
mod restore;
mod sharded_map;
mod snapshot;
pub mod watches;

pub(crate) use apply::NewNode;
pub use apply::{Change, ChangeKind};
pub(crate) use node::StatFields;
pub use node::{Node, NodeId};
pub use restore::RestoreError;
pub use snapshot::SnapshotCursor;

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::ops::Bound;
use std::sync::Arc;

use zk_proto::{Acl, EphemeralOwner, SessionId, Stat, Zxid};

use acl::{AclId, AclTable};
use digest::replace_in_sum;
use node::Slab;
use path_hash::PathHashBuilder;
use sharded_map::ShardedMap;

/// The tree of one server.
#[derive(Debug)]
pub struct DataTree {
    slab: Slab,
    /// Finds a node by the hash of its path. Never iterated.
    index: ShardedMap<IndexEntry>,
    hasher: PathHashBuilder,
    acls: AclTable,
    /// The numbers of access lists in the snapshot that is being loaded.
    restored_acls: BTreeMap<i64, AclId>,
    /// Ephemeral nodes of each session, by path, in order.
    ephemerals: BTreeMap<SessionId, BTreeSet<Box<str>>>,
    ephemeral_count: usize,
    /// The paths of all containers and TTL nodes, which may have to be deleted.
    sweepable: BTreeSet<Box<str>>,
    quotas: quota::Quotas,
    extended_types: bool,
    /// The sum of the digests of all nodes. The digest of the node in `stale` may be out of date; see [`digest`].
    digest: u64,
    /// The node whose digest is out of date because only its metadata has changed, with the part of the digest that came from
    /// its former metadata. A parent of many new nodes is updated once, not for each.
    stale_digest: Option<(NodeId, u32)>,
    /// The parent that was looked up last. The next one is often the same.
    cached_parent: NodeId,
    /// Sum of the lengths of all paths and data.
    data_size: u64,
    /// The last transaction applied.
    last_zxid: Zxid,
    /// The newest transaction that any node of the loaded snapshot shows. It can be newer than the name of the snapshot.
    max_restored_zxid: Zxid,
}

/// An entry of the index. It has the hash of the path, so that the table can grow without computing hashes again.
#[derive(Debug, Clone, Copy)]
struct IndexEntry {
    hash: u32,
    id: NodeId,
}

/// Spreads a hash over 64 bits, because the table uses the lowest and the highest bits.
fn spread(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// The root.
pub(crate) const ROOT: NodeId = NodeId::ROOT;

impl DataTree {
    /// An empty tree with ZooKeeper's own nodes.
    #[must_use]
    pub fn new(extended_types: bool) -> Self {
        let mut tree = Self::root_only(extended_types);
        for path in ["/zookeeper", "/zookeeper/quota", "/zookeeper/config"] {
            tree.insert(path, Some(&[]), AclId::OPEN, StatFields::default());
        }
        // ZooKeeper's own children do not count as creations: a fresh root shows cversion −1.
        tree.protect_config();
        tree
    }

    /// A tree with only a root.
    fn root_only(extended_types: bool) -> Self {
        let mut tree = Self {
            slab: Slab::new(),
            index: ShardedMap::default(),
            hasher: PathHashBuilder::default(),
            acls: AclTable::default(),
            restored_acls: BTreeMap::new(),
            ephemerals: BTreeMap::new(),
            ephemeral_count: 0,
            sweepable: BTreeSet::new(),
            quotas: quota::Quotas::default(),
            extended_types,
            digest: 0,
            stale_digest: None,
            cached_parent: ROOT,
            data_size: 0,
            last_zxid: Zxid(0),
            max_restored_zxid: Zxid(0),
        };
        tree.refresh_digest(ROOT, "");
        tree
    }

    /// `/zookeeper/config` is for reading only, and its ACL version is −1, as in every ZooKeeper.
    fn protect_config(&mut self) {
        if let Some(id) = self.find("/zookeeper/config") {
            let acl = self.acls.intern(&[Acl::read_unsafe()]);
            let node = self.slab.get_mut(id);
            node.acl = acl;
            node.stat.aversion = -1;
            self.refresh_digest(id, "/zookeeper/config");
        }
    }

    /// Shows the members of the ensemble. This is no transaction: each member has it from its own start, with a version that is always −1.
    pub(crate) fn set_config_node(&mut self, config: &[u8]) {
        if let Some(id) = self.find("/zookeeper/config") {
            self.data_size = self
                .data_size
                .wrapping_add_signed(self.slab.set_data(id, Some(config)));
            self.slab.get_mut(id).stat.version = -1;
            self.refresh_digest(id, "/zookeeper/config");
        }
    }

    /// The node at `path`. The empty path is the root, as for Java.
    #[must_use]
    pub fn find(&self, path: &str) -> Option<NodeId> {
        if path.is_empty() || path == "/" {
            return Some(ROOT);
        }
        self.find_hashed(path, self.hash(path))
    }

    /// The node at a path that is not the root's and whose hash is known.
    pub(crate) fn find_hashed(&self, path: &str, hash: u64) -> Option<NodeId> {
        // A malformed path is simply absent: no node is called so.
        let hash = hash as u32;
        let table_hash = spread(hash);
        self.index
            .shard(table_hash)
            .find(table_hash, |entry| {
                entry.hash == hash && self.slab.has_path(entry.id, path)
            })
            .map(|entry| entry.id)
    }

    /// As [`find`](Self::find), for a path that is likely the same as the last time.
    pub(crate) fn find_parent(&mut self, path: &str) -> Option<NodeId> {
        if !self.slab.has_path(self.cached_parent, path) {
            self.cached_parent = self.find(path)?;
        }
        Some(self.cached_parent)
    }

    /// The hash of a path, which may be taken once for several look-ups.
    pub(crate) fn hash(&self, path: &str) -> u64 {
        self.hasher.hash_one(path)
    }

    /// The node of an id from [`find`](Self::find), which is valid until the tree changes.
    #[must_use]
    pub fn node(&self, id: NodeId) -> &Node {
        self.slab.get(id)
    }

    /// A node's metadata as clients see it.
    #[must_use]
    pub fn stat(&self, id: NodeId) -> Stat {
        let node = self.slab.get(id);
        let stat = &node.stat;
        Stat {
            czxid: Zxid(stat.czxid),
            mzxid: Zxid(stat.mzxid),
            ctime: stat.ctime,
            mtime: stat.mtime,
            version: stat.version,
            // Creations plus deletions, of a stored count of creations.
            cversion: stat
                .cversion
                .wrapping_mul(2)
                .wrapping_sub(node.children as i32),
            aversion: stat.aversion,
            ephemeral_owner: EphemeralOwner::from_stored(stat.owner, self.extended_types)
                .client_visible(),
            data_length: node.data_length(),
            num_children: node.children as i32,
            pzxid: Zxid(stat.pzxid),
        }
    }

    /// The names of a node's children, in order of creation.
    pub fn children(&self, id: NodeId) -> impl Iterator<Item = &str> {
        self.slab
            .children(id)
            .map(|child| &*self.slab.get(child).name)
    }

    /// How many nodes there are, the root included.
    #[must_use]
    pub fn node_count(&self) -> usize {
        self.slab.len()
    }

    /// How many nodes lie below this one.
    #[must_use]
    pub fn descendants(&self, id: NodeId) -> u32 {
        self.slab.get(id).descendants
    }

    /// The table of access lists.
    #[must_use]
    pub fn acls(&self) -> &AclTable {
        &self.acls
    }

    /// A node's access list.
    #[must_use]
    pub fn acl(&self, id: NodeId) -> Arc<[Acl]> {
        self.acls.get(self.slab.get(id).acl)
    }

    /// A node's access list; `None` is the open one.
    pub(crate) fn acl_unless_open(&self, id: NodeId) -> Option<Arc<[Acl]>> {
        let acl = self.slab.get(id).acl;
        (acl != AclId::OPEN).then(|| self.acls.get(acl))
    }

    /// The ephemeral nodes of a session, in order of path.
    pub fn ephemerals(&self, session: SessionId) -> impl Iterator<Item = &str> {
        self.ephemerals
            .get(&session)
            .into_iter()
            .flatten()
            .map(|path| &**path)
    }

    /// The ephemeral nodes of a session whose paths begin with `prefix`, in order of path.
    pub fn ephemerals_with_prefix(
        &self,
        session: SessionId,
        prefix: &str,
    ) -> impl Iterator<Item = &str> {
        let from = (Bound::Included(prefix), Bound::Unbounded);
        self.ephemerals
            .get(&session)
            .into_iter()
            .flat_map(move |paths| paths.range::<str, _>(from))
            .map(|path| &**path)
            .take_while(move |path| path.starts_with(prefix))
    }

    /// All sessions with ephemeral nodes, and these.
    pub fn all_ephemerals(&self) -> impl Iterator<Item = (SessionId, &BTreeSet<Box<str>>)> {
        self.ephemerals
            .iter()
            .map(|(session, paths)| (*session, paths))
    }

    /// Ephemeral nodes with their sessions, in order of session, then of path: those that come after one, or all.
    pub fn ephemerals_after(
        &self,
        last: Option<(SessionId, &str)>,
    ) -> impl Iterator<Item = (SessionId, String)> {
        let (session, path) = last.unwrap_or((SessionId(i64::MIN), ""));
        let rest = (Bound::Excluded(path), Bound::Unbounded);
        let rest = self
            .ephemerals
            .get(&session)
            .into_iter()
            .flat_map(move |paths| paths.range::<str, _>(rest))
            .map(move |path| (session, path));
        let others = self
            .ephemerals
            .range((Bound::Excluded(session), Bound::Unbounded))
            .flat_map(|(session, paths)| paths.iter().map(|path| (*session, path)));
        rest.chain(others)
            .map(|(session, path)| (session, path.to_string()))
    }

    /// How many ephemeral nodes there are.
    #[must_use]
    pub fn ephemeral_count(&self) -> usize {
        self.ephemeral_count
    }

    /// The container or TTL node whose path comes next after `path`.
    #[must_use]
    pub fn next_sweepable(&self, path: &str) -> Option<&str> {
        let after = (Bound::Excluded(path), Bound::Unbounded);
        self.sweepable
            .range::<str, _>(after)
            .next()
            .map(|path| &**path)
    }

    /// What a node is, by its stored owner.
    #[must_use]
    pub fn owner(&self, id: NodeId) -> EphemeralOwner {
        EphemeralOwner::from_stored(self.slab.get(id).stat.owner, self.extended_types)
    }

    /// The quotas in force.
    #[must_use]
    pub fn quotas(&self) -> &quota::Quotas {
        &self.quotas
    }

    /// The digest of the whole tree (version 2).
    #[must_use]
    pub fn digest(&self) -> u64 {
        match self.stale_digest {
            None => self.digest,
            Some((id, stat_crc)) => {
                let node = self.slab.get(id);
                let new_digest = node.digest ^ stat_crc ^ digest::stat_crc(&node.stat);
                replace_in_sum(self.digest, node.digest, new_digest)
            }
        }
    }

    /// The part of a node in the digest of the tree.
    pub(crate) fn node_digest(&self, id: NodeId) -> u32 {
        let node = self.slab.get(id);
        match self.stale_digest {
            Some((stale, stat_crc)) if stale == id => {
                node.digest ^ stat_crc ^ digest::stat_crc(&node.stat)
            }
            _ => node.digest,
        }
    }

    /// Sum of the lengths of all paths and data, in bytes.
    #[must_use]
    pub fn data_size(&self) -> u64 {
        self.data_size
    }

    /// The length of the longest data that a node has or had.
    pub(crate) fn max_data_len(&self) -> usize {
        self.slab.max_data_len()
    }

    /// The last transaction applied.
    #[must_use]
    pub fn last_zxid(&self) -> Zxid {
        self.last_zxid
    }

    /// A node's full path; empty for the root.
    #[must_use]
    pub fn path(&self, id: NodeId) -> String {
        let mut names = Vec::new();
        let mut current = id;
        while current != ROOT {
            let node = self.slab.get(current);
            names.push(&*node.name);
            current = node.parent;
        }
        let mut path = String::with_capacity(names.iter().map(|name| name.len() + 1).sum());
        for name in names.iter().rev() {
            path.push('/');
            path.push_str(name);
        }
        path
    }

    /// Adds a node. Its parent must exist, and the path must be free.
    fn insert(
        &mut self,
        path: &str,
        data: Option<&[u8]>,
        acl: AclId,
        stat: StatFields,
    ) -> Option<NodeId> {
        let (parent_path, name) = parent_and_name(path)?;
        let parent = self.find(parent_path)?;
        Some(self.insert_child(parent, name, path, self.hash(path), data, acl, stat))
    }

    /// Adds a node below a known parent. The path must be free.
    #[expect(
        clippy::too_many_arguments,
        reason = "a node's fields, with what its caller found out about its path"
    )]
    fn insert_child(
        &mut self,
        parent: NodeId,
        name: &str,
        path: &str,
        hash: u64,
        data: Option<&[u8]>,
        acl: AclId,
        stat: StatFields,
    ) -> NodeId {
        debug_assert!(self.find_hashed(path, hash).is_none(), "{path} exists");
        let owner = stat.owner;
        let id = self.slab.insert(parent, name, data, acl, stat);
        let hash = hash as u32;
        let table_hash = spread(hash);
        self.index.shard_mut(table_hash).insert_unique(
            table_hash,
            IndexEntry { hash, id },
            |entry| spread(entry.hash),
        );
        self.data_size += (path.len() + data.map_or(0, <[u8]>::len)) as u64;
        match EphemeralOwner::from_stored(owner, self.extended_types) {
            EphemeralOwner::None => {}
            EphemeralOwner::Session(session) => {
                let paths = self.ephemerals.entry(session).or_default();
                self.ephemeral_count += usize::from(paths.insert(path.into()));
            }
            EphemeralOwner::Container | EphemeralOwner::Ttl(_) => {
                self.sweepable.insert(path.into());
            }
        }
        self.refresh_digest(id, path);
        id
    }

    /// Removes a node that has no children.
    fn remove(&mut self, id: NodeId, path: &str) {
        let node = self.slab.get(id);
        // Its children would belong to whichever node has its number next.
        assert_eq!(node.children, 0, "{path} has children and is removed");
        // What is stale is in the sum as it was.
        self.digest = replace_in_sum(self.digest, node.digest, 0);
        self.data_size -= (path.len() + node.data().map_or(0, <[u8]>::len)) as u64;
        let (acl, owner) = (node.acl, node.stat.owner);
        let hash = self.hash(path) as u32;
        let table_hash = spread(hash);
        let shard = self.index.shard_mut(table_hash);
        match shard.find_entry(table_hash, |entry| entry.id == id) {
            Ok(entry) => drop(entry.remove()),
            Err(_) => debug_assert!(false, "{path} is not in the index"),
        }
        self.acls.release(acl);
        match EphemeralOwner::from_stored(owner, self.extended_types) {
            EphemeralOwner::None => {}
            EphemeralOwner::Session(session) => {
                if let Some(paths) = self.ephemerals.get_mut(&session) {
                    self.ephemeral_count -= usize::from(paths.remove(path));
                    if paths.is_empty() {
                        self.ephemerals.remove(&session);
                    }
                }
            }
            EphemeralOwner::Container | EphemeralOwner::Ttl(_) => {
                self.sweepable.remove(path);
            }
        }
        self.slab.remove(id);
        // The place may be another node's soon.
        self.stale_digest.take_if(|(stale, _)| *stale == id);
        if self.cached_parent == id {
            self.cached_parent = ROOT;
        }
    }

    /// Recomputes a node's digest after its data changed.
    fn refresh_digest(&mut self, id: NodeId, path: &str) {
        let node = self.slab.get(id);
        let new_digest = digest::node_digest(path, node.data(), &node.stat);
        self.stale_digest.take_if(|(stale, _)| *stale == id);
        self.set_digest(id, new_digest);
    }

    /// To be called before the metadata of a node changes. Its digest is updated later: when the metadata of another node
    /// changes, or when the digest is asked for.
    fn before_stat_change(&mut self, id: NodeId, path: &str) {
        if self.stale_digest.is_some_and(|(stale, _)| stale == id) || !digest::is_included(path) {
            return;
        }
        let stat_crc = digest::stat_crc(&self.slab.get(id).stat);
        if let Some((other, old_stat_crc)) = self.stale_digest.replace((id, stat_crc)) {
            let node = self.slab.get(other);
            let new_digest = node.digest ^ old_stat_crc ^ digest::stat_crc(&node.stat);
            self.set_digest(other, new_digest);
        }
    }

    fn set_digest(&mut self, id: NodeId, new_digest: u32) {
        let old_digest = std::mem::replace(&mut self.slab.get_mut(id).digest, new_digest);
        self.digest = replace_in_sum(self.digest, old_digest, new_digest);
    }
}

/// A path's parent, which is empty for the root, and its last component. Components are short: a plain walk from the end
/// is done before a search by words has begun.
pub(crate) fn split_path(path: &str) -> Option<(&str, &str)> {
    let slash = path.bytes().rposition(|byte| byte == b'/')?;
    Some((&path[..slash], &path[slash + 1..]))
}

/// The parent and the name of the node that a path means, if there can be one; the root has neither. Parents are looked up,
/// so only what is wrong at a path's end, or with a child of the root, is left to be seen here.
pub(crate) fn parent_and_name(path: &str) -> Option<(&str, &str)> {
    split_path(path).filter(|(parent, name)| !name.is_empty() && *parent != "/")
}
