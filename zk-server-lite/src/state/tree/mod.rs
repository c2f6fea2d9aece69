//! The in-memory data tree: nodes, ACLs, quotas and the tree digest.
//!
//! The tree performs no I/O and never reads a clock. The `restore_*` methods load it at startup,
//! and after that only transactions modify it ([`DataTree::apply`]). Each transaction reports
//! [`Change`]s, which determine the watches to trigger.
//!
//! The layout is designed to fit millions of small nodes in memory:
//!
//! * All nodes live in a slab and refer to each other by index.
//! * Siblings form an intrusive linked list, so a parent needs no allocation for its children.
//! * A node stores its name rather than its full path. A lookup hashes the full path and then
//!   verifies the match by comparing the names of the node and its ancestors.

pub mod acl;
mod apply;
mod copy;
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
pub use copy::CopyError;
pub(crate) use node::StatFields;
pub use node::{Node, NodeId};
pub use snapshot::SnapshotCursor;

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use zk_proto::{Acl, EphemeralOwner, SessionId, Stat, Zxid};
use zk_zab::QuorumConfig;

use acl::{AclId, AclTable};
use digest::replace_in_sum;
use node::Slab;
use path_hash::PathHasher;
use sharded_map::ShardedMap;

/// The number of ephemeral nodes from which a session counts as large.
const LARGE_SESSION_NODES: usize = 10_000;

/// A server's tree of znodes.
#[derive(Debug)]
pub struct DataTree {
    slab: Slab,
    /// Maps path hashes to nodes. The map is never iterated, so its order does not matter.
    index: ShardedMap<IndexEntry>,
    hasher: PathHasher,
    acls: AclTable,
    /// A map from the ACL ids in the snapshot being loaded to ids in `acls`.
    restored_acls: BTreeMap<i64, AclId>,
    /// The sorted paths of each session's ephemeral nodes.
    ephemerals: BTreeMap<SessionId, BTreeSet<Box<str>>>,
    ephemeral_count: usize,
    /// The number of sessions with at least [`LARGE_SESSION_NODES`] ephemeral nodes.
    large_sessions: usize,
    /// The paths of all container and TTL nodes, which are candidates for automatic deletion.
    sweepable: BTreeSet<Box<str>>,
    quotas: quota::Quotas,
    extended_types: bool,
    /// The sum of all node digests.
    ///
    /// The sum may include an outdated value for the node in `stale_digest`; see [`digest`].
    digest: u64,
    /// The node whose digest is out of date because its stat has changed, and the CRC of its
    /// previous stat.
    ///
    /// The digest is updated lazily, so creating many children in a row recomputes the parent's
    /// digest only once.
    stale_digest: Option<(NodeId, u32)>,
    /// The result of the last parent lookup, cached because consecutive operations often have the
    /// same parent.
    cached_parent: NodeId,
    /// The total size of all paths and node data in bytes.
    data_size: u64,
    /// The zxid of the last applied transaction.
    last_zxid: Zxid,
    /// The highest zxid found in the stats of the nodes loaded from the snapshot.
    ///
    /// Snapshots are fuzzy, so this can exceed the zxid in the snapshot's file name.
    max_restored_zxid: Zxid,
    /// The copy that a running backup is taking.
    copy: Option<Box<copy::TreeCopy>>,
}

/// An entry in the path index. The hash is stored so that the table can grow without rehashing
/// paths.
#[derive(Debug, Clone, Copy)]
struct IndexEntry {
    hash: u32,
    id: NodeId,
}

/// Expands a 32-bit hash to 64 bits, because the hash table uses both the lowest and the highest
/// bits.
fn spread(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// The node that holds the ensemble configuration.
pub(crate) const CONFIG_PATH: &str = "/zookeeper/config";

/// The id of the root node.
pub(crate) const ROOT: NodeId = NodeId::ROOT;

impl DataTree {
    /// Creates a tree that contains only the root and the built-in `/zookeeper` nodes.
    #[must_use]
    pub fn new(extended_types: bool) -> Self {
        let mut tree = Self::for_restore(extended_types);
        tree.add_system_nodes();
        tree
    }

    /// Creates a tree to load a snapshot into.
    ///
    /// The tree contains only the root, because the `/zookeeper` nodes come from the snapshot.
    #[must_use]
    pub fn for_restore(extended_types: bool) -> Self {
        let mut tree = Self {
            slab: Slab::new(),
            index: ShardedMap::default(),
            hasher: PathHasher::default(),
            acls: AclTable::default(),
            restored_acls: BTreeMap::new(),
            ephemerals: BTreeMap::new(),
            ephemeral_count: 0,
            large_sessions: 0,
            sweepable: BTreeSet::new(),
            quotas: quota::Quotas::default(),
            extended_types,
            digest: 0,
            stale_digest: None,
            cached_parent: ROOT,
            data_size: 0,
            last_zxid: Zxid(0),
            max_restored_zxid: Zxid(0),
            copy: None,
        };
        tree.refresh_digest(ROOT, "");
        tree
    }

    /// Creates the missing `/zookeeper` nodes, and returns whether there were any.
    ///
    /// This does not increment the root's creation count, so a new root reports a cversion of -1.
    fn add_system_nodes(&mut self) -> bool {
        let count = self.node_count();
        for path in ["/zookeeper", "/zookeeper/quota", CONFIG_PATH] {
            if self.find(path).is_none()
                && let Some((parent, name)) = split_path(path)
                && let Some(parent) = self.find(parent)
            {
                let (mut acl, mut stat) = (AclId::OPEN, StatFields::default());
                // As in Apache ZooKeeper, this node is read-only and has ACL version -1.
                if path == CONFIG_PATH {
                    (acl, stat.aversion) = (self.acls.intern(&[Acl::read_unsafe()]), -1);
                }
                self.insert_child(parent, name, path, self.hash(path), Some(&[]), acl, stat);
            }
        }
        self.node_count() > count
    }

    /// Returns the configuration in `/zookeeper/config`, if that node holds one.
    pub(crate) fn config_node(&self) -> Option<QuorumConfig> {
        let data = self.node(self.find(CONFIG_PATH)?).data()?;
        str::from_utf8(data).ok()?.parse().ok()
    }

    /// Publishes `config` in `/zookeeper/config`, unless the node already holds it.
    ///
    /// This is not a transaction. It covers the configurations that a member gets from its files or
    /// its peers instead of from a reconfig.
    pub(crate) fn set_config_node(
        &mut self,
        config: &QuorumConfig,
        changes: Option<&mut Vec<Change>>,
    ) {
        if let Some(id) = self.find(CONFIG_PATH)
            && self.config_node().as_ref() != Some(config)
        {
            let (text, time) = (config.to_string(), self.stat(id).mtime);
            self.set_data(
                config.version(),
                time,
                CONFIG_PATH,
                Some(text.as_bytes()),
                -1,
                changes,
            );
        }
    }

    /// Looks up the node at `path`.
    ///
    /// As in Apache ZooKeeper, the empty path refers to the root.
    #[must_use]
    pub fn find(&self, path: &str) -> Option<NodeId> {
        self.find_hashed(path, self.hash(path))
    }

    /// Looks up a path using its precomputed hash.
    pub(crate) fn find_hashed(&self, path: &str, hash: u64) -> Option<NodeId> {
        if path.is_empty() || path == "/" {
            return Some(ROOT);
        }
        // No validation is needed, because a malformed path matches no node.
        let hash = hash as u32;
        let table_hash = spread(hash);
        self.index
            .shard(table_hash)
            .find(table_hash, |entry| {
                entry.hash == hash && self.slab.has_path(entry.id, path)
            })
            .map(|entry| entry.id)
    }

    /// Looks up a parent node like [`find`](Self::find), caching the result for the next call.
    pub(crate) fn find_parent(&mut self, path: &str) -> Option<NodeId> {
        if !self.slab.has_path(self.cached_parent, path) {
            self.cached_parent = self.find(path)?;
        }
        Some(self.cached_parent)
    }

    /// Hashes a path so that the result can be reused across lookups.
    pub(crate) fn hash(&self, path: &str) -> u64 {
        self.hasher.hash(path)
    }

    /// Returns the node for an id obtained from [`find`](Self::find).
    ///
    /// The id is valid only until the tree is next modified.
    #[must_use]
    pub fn node(&self, id: NodeId) -> &Node {
        self.slab.get(id)
    }

    /// Returns a node's `Stat` as reported to clients.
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
            // The stored cversion counts only child creations, but the cversion that clients see
            // also counts deletions.
            cversion: stat
                .cversion
                .wrapping_mul(2)
                .wrapping_sub(node.children as i32),
            aversion: stat.aversion,
            ephemeral_owner: self.owner(id).client_visible(),
            data_length: node.data_length(),
            num_children: node.children as i32,
            pzxid: Zxid(stat.pzxid),
        }
    }

    /// Returns the names of a node's children in creation order.
    pub fn children(&self, id: NodeId) -> impl Iterator<Item = &str> {
        self.slab
            .children(id)
            .map(|child| &*self.slab.get(child).name)
    }

    /// Returns the number of nodes, including the root.
    #[must_use]
    pub fn node_count(&self) -> usize {
        self.slab.len()
    }

    /// Returns the number of descendants of a node.
    #[must_use]
    pub fn descendants(&self, id: NodeId) -> u32 {
        self.slab.get(id).descendants
    }

    /// Returns the table of interned ACLs.
    #[must_use]
    pub fn acls(&self) -> &AclTable {
        &self.acls
    }

    /// Returns a node's ACL.
    #[must_use]
    pub fn acl(&self, id: NodeId) -> Arc<[Acl]> {
        self.acls.get(self.slab.get(id).acl)
    }

    /// Returns a node's ACL, or `None` if it is the open ACL.
    pub(crate) fn acl_unless_open(&self, id: NodeId) -> Option<Arc<[Acl]>> {
        let acl = self.slab.get(id).acl;
        (acl != AclId::OPEN).then(|| self.acls.get(acl))
    }

    /// Returns the paths of a session's ephemeral nodes in sorted order.
    pub fn ephemerals(&self, session: SessionId) -> impl Iterator<Item = &str> {
        self.ephemerals_with_prefix(session, "")
    }

    /// Returns the paths of a session's ephemeral nodes that start with `prefix`, in sorted order.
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

    /// Returns each session that owns ephemeral nodes, together with the nodes' paths.
    pub fn all_ephemerals(&self) -> impl Iterator<Item = (SessionId, &BTreeSet<Box<str>>)> {
        self.ephemerals
            .iter()
            .map(|(session, paths)| (*session, paths))
    }

    /// Returns all ephemeral nodes and their owners, ordered by session and then by path.
    ///
    /// If `last` is given, iteration resumes after that entry.
    pub fn ephemerals_after(
        &self,
        last: Option<(SessionId, &str)>,
    ) -> impl Iterator<Item = (SessionId, String)> {
        let (first, after) = last.unwrap_or((SessionId(i64::MIN), ""));
        let sessions = self.ephemerals.range(first..);
        sessions.flat_map(move |(&session, paths)| {
            let after = if session == first { after } else { "" };
            let paths = paths.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
            paths.map(move |path| (session, path.to_string()))
        })
    }

    /// Returns whether a session has so many ephemeral nodes that closing it takes noticeable time.
    pub(crate) fn has_large_session(&self) -> bool {
        self.large_sessions > 0
    }

    /// Returns the number of ephemeral nodes.
    #[must_use]
    pub fn ephemeral_count(&self) -> usize {
        self.ephemeral_count
    }

    /// Returns the path of the first container or TTL node that sorts after `path`.
    #[must_use]
    pub fn next_sweepable(&self, path: &str) -> Option<&str> {
        let after = (Bound::Excluded(path), Bound::Unbounded);
        self.sweepable
            .range::<str, _>(after)
            .next()
            .map(|path| &**path)
    }

    /// Decodes a node's `ephemeralOwner` field, which indicates whether the node is persistent,
    /// ephemeral, a container or a TTL node.
    #[must_use]
    pub fn owner(&self, id: NodeId) -> EphemeralOwner {
        EphemeralOwner::from_stored(self.slab.get(id).stat.owner, self.extended_types)
    }

    /// Returns the set of paths that have a quota.
    #[must_use]
    pub fn quotas(&self) -> &quota::Quotas {
        &self.quotas
    }

    /// Returns the digest of the whole tree, using version 2 of ZooKeeper's digest algorithm.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.stale_digest.map_or(self.digest, |(id, _)| {
            replace_in_sum(self.digest, self.slab.get(id).digest, self.node_digest(id))
        })
    }

    /// Returns a node's contribution to the tree digest.
    pub(crate) fn node_digest(&self, id: NodeId) -> u32 {
        let node = self.slab.get(id);
        match self.stale_digest {
            Some((stale, stat_crc)) if stale == id => {
                node.digest ^ stat_crc ^ digest::stat_crc(&node.stat)
            }
            _ => node.digest,
        }
    }

    /// Returns the total size of all paths and node data in bytes.
    #[must_use]
    pub fn data_size(&self) -> u64 {
        self.data_size
    }

    /// Returns the size in bytes of the largest data value ever stored in the tree.
    pub(crate) fn max_data_len(&self) -> usize {
        self.slab.max_data_len()
    }

    /// Returns the zxid of the last applied transaction.
    #[must_use]
    pub fn last_zxid(&self) -> Zxid {
        self.last_zxid
    }

    /// Returns a node's full path, or the empty string for the root.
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

    /// Inserts a node under `parent`. The node must not already exist.
    #[expect(
        clippy::too_many_arguments,
        reason = "takes the node's fields plus the path lookups that the caller has already done"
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
        debug_assert!(
            self.find_hashed(path, hash).is_none(),
            "node {path} already exists"
        );
        let owner = stat.owner;
        let id = self.slab.insert(parent, name, data, acl, stat);
        if let Some(copy) = &mut self.copy {
            copy.skip(id);
        }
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
                if paths.insert(path.into()) {
                    self.ephemeral_count += 1;
                    self.large_sessions += usize::from(paths.len() == LARGE_SESSION_NODES);
                }
            }
            EphemeralOwner::Container | EphemeralOwner::Ttl(_) => {
                self.sweepable.insert(path.into());
            }
        }
        self.refresh_digest(id, path);
        id
    }

    /// Removes a leaf node.
    fn remove(&mut self, id: NodeId, path: &str) {
        self.preserve(id);
        let node = self.slab.get(id);
        // Any remaining children would be adopted by the next node to reuse this slot.
        assert_eq!(
            node.children, 0,
            "cannot remove {path}: node still has children"
        );
        // Subtract `node.digest` even if it is stale, because that is the value that was added to
        // the tree digest.
        self.digest = replace_in_sum(self.digest, node.digest, 0);
        self.data_size -= (path.len() + node.data().map_or(0, <[u8]>::len)) as u64;
        let (acl, owner) = (node.acl, node.stat.owner);
        let hash = self.hash(path) as u32;
        let table_hash = spread(hash);
        let shard = self.index.shard_mut(table_hash);
        match shard.find_entry(table_hash, |entry| entry.id == id) {
            Ok(entry) => drop(entry.remove()),
            Err(_) => debug_assert!(false, "node {path} is missing from the path index"),
        }
        self.acls.release(acl);
        match EphemeralOwner::from_stored(owner, self.extended_types) {
            EphemeralOwner::None => {}
            EphemeralOwner::Session(session) => {
                if let Some(paths) = self.ephemerals.get_mut(&session)
                    && paths.remove(path)
                {
                    self.ephemeral_count -= 1;
                    self.large_sessions -= usize::from(paths.len() + 1 == LARGE_SESSION_NODES);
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
        // The slot may be reused, so drop any cached references to it.
        self.stale_digest.take_if(|(stale, _)| *stale == id);
        if self.cached_parent == id {
            self.cached_parent = ROOT;
        }
    }

    /// Recomputes a node's digest from its path, data and stat.
    fn refresh_digest(&mut self, id: NodeId, path: &str) {
        let node = self.slab.get(id);
        let new_digest = digest::node_digest(path, node.data(), &node.stat);
        self.stale_digest.take_if(|(stale, _)| *stale == id);
        self.set_digest(id, new_digest);
    }

    /// Marks a node's digest as stale. Must be called before changing the node's stat.
    ///
    /// The digest is not recomputed until another node's stat changes or the digest is read.
    fn before_stat_change(&mut self, id: NodeId, path: &str) {
        self.preserve(id);
        if self.stale_digest.is_some_and(|(stale, _)| stale == id) || !digest::is_included(path) {
            return;
        }
        if let Some((other, _)) = self.stale_digest {
            self.set_digest(other, self.node_digest(other));
        }
        self.stale_digest = Some((id, digest::stat_crc(&self.slab.get(id).stat)));
    }

    fn set_digest(&mut self, id: NodeId, new_digest: u32) {
        let old_digest = std::mem::replace(&mut self.slab.get_mut(id).digest, new_digest);
        self.digest = replace_in_sum(self.digest, old_digest, new_digest);
    }
}

/// Splits a path into its parent path (empty for the root) and its last component.
///
/// Components are short, so a simple byte-by-byte scan is faster than an optimized search with a
/// higher setup cost.
pub(crate) fn split_path(path: &str) -> Option<(&str, &str)> {
    let slash = path.bytes().rposition(|byte| byte == b'/')?;
    Some((&path[..slash], &path[slash + 1..]))
}

/// Splits a path into its parent path and node name. Returns `None` for the root or a malformed
/// path.
///
/// This is not a full validation. It rejects only paths that have an empty name or a doubled
/// leading slash, such as `//a`. Other malformed paths are caught when the caller looks up the
/// parent.
pub(crate) fn parent_and_name(path: &str) -> Option<(&str, &str)> {
    split_path(path).filter(|(parent, name)| !name.is_empty() && *parent != "/")
}
