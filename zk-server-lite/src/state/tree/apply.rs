//! Applies transactions to the data tree. This is the only way that a running server modifies the
//! tree.
//!
//! A transaction records the result of an operation, so applying it is idempotent. Recovery relies
//! on this, because a fuzzy snapshot may already reflect some logged transactions
//! (disk-formats, 6.1).
//!
//! Applying a transaction never fails, because a transaction that crashed the server would crash it
//! again on every restart. A transaction that is inconsistent with the tree is treated as a no-op.
//! Counters that clients can set, such as quota usage, wrap on overflow as in Apache ZooKeeper.

use std::sync::Arc;

use bytes::Bytes;
use zk_proto::jute::Ustring;
use zk_proto::quota::{self, StatsTrack};
use zk_proto::txn::{Txn, TxnHeader};
use zk_proto::{Acl, EphemeralOwner, SessionId, Stat, Zxid};

use super::acl::AclId;
use super::node::{NodeId, StatFields};
use super::{DataTree, parent_and_name};

/// A transaction's effect on one node, used to trigger watches.
#[derive(Debug, Clone)]
pub struct Change {
    /// The kind of change.
    pub kind: ChangeKind,
    /// The path of the affected node.
    pub path: Box<str>,
    /// The node's ACL, which controls who may receive the watch event. For a deleted node, this is
    /// the ACL it had before deletion.
    pub acl: Arc<[Acl]>,
    /// The parent's ACL, which controls who may receive the `NodeChildrenChanged` event.
    ///
    /// This is `None` if the parent's list of children did not change.
    pub parent_acl: Option<Arc<[Acl]>>,
}

/// The parameters for creating a node, taken from either a log record or a prepared request.
#[derive(Debug)]
pub(crate) struct NewNode<'a> {
    pub(crate) path: &'a str,
    /// The hash of `path`, from [`DataTree::hash`].
    pub(crate) hash: u64,
    pub(crate) data: Option<&'a [u8]>,
    /// The node's ACL, or `None` for the open ACL.
    pub(crate) acl: Option<&'a [Acl]>,
    /// The `ephemeralOwner` value, as encoded on disk.
    pub(crate) owner: i64,
    pub(crate) parent_cversion: Option<i32>,
}

/// The kind of change made to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// The node was created.
    Created,
    /// The node was deleted.
    Deleted,
    /// The node's data was set.
    DataChanged,
}

impl DataTree {
    /// Applies a transaction to the tree.
    ///
    /// If `changes` is given, the resulting changes are appended to it in order. Each applied
    /// operation also appends one entry to `stats`: the `Stat` of the node it created or modified,
    /// or `None` if it has no such result.
    pub fn apply(
        &mut self,
        header: &TxnHeader,
        txn: &Txn<'_>,
        mut changes: Option<&mut Vec<Change>>,
        stats: &mut Vec<Option<Stat>>,
    ) {
        match txn {
            // A failed multi changes nothing. Its log record has an error in place of the operation
            // that failed.
            Txn::Multi(txns) if txns.iter().any(|txn| matches!(txn, Txn::Error(_))) => {}
            Txn::Multi(txns) => {
                for txn in txns {
                    let stat = self.apply_one(header, txn, changes.as_deref_mut());
                    stats.push(stat);
                }
            }
            _ => {
                let stat = self.apply_one(header, txn, changes);
                stats.push(stat);
            }
        }
        // Update the last zxid only at the end, so that a snapshot never starts at the zxid of a
        // partially applied transaction.
        self.advance_last_zxid(header.zxid);
    }

    fn apply_one(
        &mut self,
        header: &TxnHeader,
        txn: &Txn<'_>,
        changes: Option<&mut Vec<Change>>,
    ) -> Option<Stat> {
        let (zxid, time) = (header.zxid, header.time);
        let id = match txn {
            Txn::Create(create) | Txn::Create2(create) => {
                let owner = if create.ephemeral {
                    header.client_id.0
                } else {
                    0
                };
                let new = self.new_node(
                    &create.path,
                    &create.data,
                    &create.acl,
                    owner,
                    create.parent_cversion,
                );
                self.create(zxid, time, &new, changes)
            }
            Txn::CreateContainer(create) => {
                let (owner, cversion) = (EphemeralOwner::Container, Some(create.parent_cversion));
                let new = self.new_node(
                    &create.path,
                    &create.data,
                    &create.acl,
                    owner.to_stored(),
                    cversion,
                );
                self.create(zxid, time, &new, changes)
            }
            Txn::CreateTtl(create) => {
                let (owner, cversion) = (
                    EphemeralOwner::Ttl(create.ttl),
                    Some(create.parent_cversion),
                );
                let new = self.new_node(
                    &create.path,
                    &create.data,
                    &create.acl,
                    owner.to_stored(),
                    cversion,
                );
                self.create(zxid, time, &new, changes)
            }
            Txn::Delete(delete) | Txn::DeleteContainer(delete) => {
                self.delete(delete.path.or_empty(), zxid, changes);
                None
            }
            Txn::SetData(set) | Txn::Reconfig(set) => {
                let (path, data) = (set.path.or_empty(), set.data.as_deref());
                self.set_data(zxid, time, path, data, set.version, changes)
            }
            Txn::SetAcl(set) => {
                let acl = set.acl.as_deref().unwrap_or_default();
                self.set_acl(set.path.or_empty(), Some(acl), set.version)
            }
            Txn::CloseSession { paths } => {
                self.close_session(header.client_id, paths.as_deref(), zxid, changes);
                None
            }
            Txn::CreateSession { .. } | Txn::Check(_) | Txn::Error(_) => None,
            // Multis cannot be nested. Any new transaction type must be handled explicitly above.
            _ => None,
        };
        id.map(|id| self.stat(id))
    }

    fn new_node<'a>(
        &self,
        path: &'a Ustring<'_>,
        data: &'a Option<Bytes>,
        acl: &'a Option<Vec<Acl>>,
        owner: i64,
        parent_cversion: Option<i32>,
    ) -> NewNode<'a> {
        NewNode {
            path: path.or_empty(),
            hash: self.hash(path.or_empty()),
            data: data.as_deref(),
            acl: Some(acl.as_deref().unwrap_or_default()),
            owner,
            parent_cversion,
        }
    }

    /// Records that transaction `zxid` has been fully applied.
    ///
    /// Callers that apply a transaction in several steps call this after the last step.
    pub(crate) fn advance_last_zxid(&mut self, zxid: Zxid) {
        self.last_zxid = self.last_zxid.max(zxid);
    }

    /// Creates a node and returns its id.
    pub(crate) fn create(
        &mut self,
        zxid: Zxid,
        time: i64,
        new: &NewNode<'_>,
        changes: Option<&mut Vec<Change>>,
    ) -> Option<NodeId> {
        let path = new.path;
        let (parent_path, name) = parent_and_name(path)?;
        // The parent can be missing during replay if a later transaction deleted it. In that case,
        // skip creating the node.
        let parent = self.find_parent(parent_path)?;
        // The node can already exist only during log replay. A fuzzy snapshot may contain a newer
        // version of this node, or a different node that was later created at the same path.
        // Earlier log entries may also have modified it. It is safe to replace the existing node,
        // because the rest of the log contains every later change to this path.
        if let Some(id) = self.find_hashed(path, new.hash) {
            self.remove_subtree(id, path, None);
        }
        let acl = self.intern_acl(new.acl);
        let stat = StatFields::new_node(zxid, time, new.owner);
        self.before_stat_change(parent, parent_path);
        (self.slab.get_mut(parent).stat).on_child_created(new.parent_cversion, zxid);
        let id = self.insert_child(parent, name, path, new.hash, new.data, acl, stat);
        if let Some((subject, name)) = quota::parse_quota_node_path(path) {
            match name {
                quota::LIMITS_NODE => self.quotas.insert(subject),
                _ => self.recompute_quota_usage(subject),
            }
        }
        self.update_quota_usage(path, 1, new.data.map_or(0, <[u8]>::len) as i64);
        if let Some(changes) = changes {
            changes.push(Change {
                kind: ChangeKind::Created,
                path: path.into(),
                acl: self.acls.get(acl),
                parent_acl: Some(self.acl(parent)),
            });
        }
        Some(id)
    }

    fn intern_acl(&mut self, list: Option<&[Acl]>) -> AclId {
        list.map_or(AclId::OPEN, |list| self.acls.intern(list))
    }

    /// Deletes a node if it exists.
    pub(crate) fn delete(&mut self, path: &str, zxid: Zxid, changes: Option<&mut Vec<Change>>) {
        let Some((parent_path, _)) = parent_and_name(path) else {
            return;
        };
        let Some(parent) = self.find_parent(parent_path) else {
            return;
        };
        self.before_stat_change(parent, parent_path);
        // Update the parent even if the node is already gone. Otherwise, a parent restored from a
        // fuzzy snapshot could keep a stale pzxid.
        self.slab.get_mut(parent).stat.on_child_deleted(zxid);
        if let Some(id) = self.find(path) {
            self.remove_subtree(id, path, changes);
        }
    }

    /// Removes a node and its descendants.
    ///
    /// Normally the node is a leaf. During log replay, however, a fuzzy snapshot may contain a
    /// newer node at the same path, and that node may have children. Later log entries recreate
    /// them.
    fn remove_subtree(&mut self, id: NodeId, path: &str, mut changes: Option<&mut Vec<Change>>) {
        loop {
            let leaf = self.slab.first_leaf(id);
            if leaf == id {
                return self.remove_leaf(id, path, changes);
            }
            let leaf_path = self.path(leaf);
            self.remove_leaf(leaf, &leaf_path, changes.as_deref_mut());
        }
    }

    fn remove_leaf(&mut self, id: NodeId, path: &str, changes: Option<&mut Vec<Change>>) {
        let node = self.slab.get(id);
        let (parent, bytes) = (node.parent, i64::from(node.data_length()));
        let acl = self.acl(id);
        self.remove(id, path);
        if let Some((subject, quota::LIMITS_NODE)) = quota::parse_quota_node_path(path) {
            self.quotas.remove(subject);
        }
        self.update_quota_usage(path, -1, -bytes);
        if let Some(changes) = changes {
            changes.push(Change {
                kind: ChangeKind::Deleted,
                path: path.into(),
                acl,
                parent_acl: Some(self.acl(parent)),
            });
        }
    }

    /// Sets a node's data and returns its id, or `None` if the node does not exist.
    pub(crate) fn set_data(
        &mut self,
        zxid: Zxid,
        time: i64,
        path: &str,
        data: Option<&[u8]>,
        version: i32,
        changes: Option<&mut Vec<Change>>,
    ) -> Option<NodeId> {
        let id = self.find(path)?;
        self.preserve(id);
        let size_delta = self.slab.set_data(id, data);
        (self.slab.get_mut(id).stat).on_data_set(zxid, time, version);
        self.data_size = self.data_size.wrapping_add_signed(size_delta);
        self.refresh_digest(id, path);
        self.update_quota_usage(path, 0, size_delta);
        if let Some(changes) = changes {
            changes.push(Change {
                kind: ChangeKind::DataChanged,
                path: path.into(),
                acl: self.acl(id),
                parent_acl: None,
            });
        }
        Some(id)
    }

    /// Sets a node's ACL and returns its id. An `acl` of `None` means the open ACL.
    pub(crate) fn set_acl(
        &mut self,
        path: &str,
        acl: Option<&[Acl]>,
        version: i32,
    ) -> Option<NodeId> {
        let id = self.find(path)?;
        let acl = self.intern_acl(acl);
        self.before_stat_change(id, path);
        let node = self.slab.get_mut(id);
        let old = std::mem::replace(&mut node.acl, acl);
        node.stat.aversion = version;
        self.acls.release(old);
        Some(id)
    }

    /// Deletes a session's ephemeral nodes. `paths` is `None` if the log record does not list them.
    fn close_session(
        &mut self,
        session: SessionId,
        paths: Option<&[Ustring<'_>]>,
        zxid: Zxid,
        mut changes: Option<&mut Vec<Change>>,
    ) {
        for path in paths.unwrap_or_default() {
            self.delete(path.or_empty(), zxid, changes.as_deref_mut());
        }
        // Like Apache ZooKeeper, also delete any ephemeral nodes that the record does not list.
        let owned: Vec<_> = self.ephemerals(session).map(str::to_owned).collect();
        for path in owned {
            self.delete(&path, zxid, changes.as_deref_mut());
        }
    }

    /// Adds `count` and `bytes` to the recorded usage of the quota that applies to `path`.
    ///
    /// As in Apache ZooKeeper, this does not change the version of the quota's `zookeeper_stats`
    /// node.
    fn update_quota_usage(&mut self, path: &str, count: i64, bytes: i64) {
        let Some(subject) = self.quotas.covering(path) else {
            return;
        };
        let stats = quota::quota_node_path(subject, quota::STATS_NODE);
        let Some(id) = self.find(&stats) else { return };
        let used = StatsTrack::parse(self.slab.get(id).data().unwrap_or_default());
        // Clients can write arbitrary values to the stats node, so the sums may overflow.
        let (count, bytes) = (
            used.count.wrapping_add(count),
            used.bytes.wrapping_add(bytes),
        );
        self.write_quota_usage(id, count, bytes);
    }

    /// Recomputes the usage of the subtree at `subject` and stores it in the quota's
    /// `zookeeper_stats` node.
    ///
    /// This uses cached totals instead of walking the subtree. It needs to be cheap, because a
    /// client can trigger it repeatedly by recreating the stats node.
    fn recompute_quota_usage(&mut self, subject: &str) {
        let Some(root) = self.find(subject) else {
            return;
        };
        let stats = quota::quota_node_path(subject, quota::STATS_NODE);
        let Some(id) = self.find(&stats) else { return };
        let node = self.slab.get(root);
        self.write_quota_usage(
            id,
            i64::from(node.descendants) + 1,
            node.subtree_bytes as i64,
        );
    }

    fn write_quota_usage(&mut self, id: NodeId, count: i64, bytes: i64) {
        let text = StatsTrack::format_usage(count, bytes);
        self.preserve(id);
        // Nodes under `/zookeeper/` are excluded from the digest, so no digest update is needed.
        let size_delta = self.slab.set_data(id, Some(text.as_bytes()));
        self.data_size = self.data_size.wrapping_add_signed(size_delta);
    }

    /// Activates the quotas defined in a restored tree and recomputes their usage.
    pub(super) fn load_quotas(&mut self) {
        let Some(root) = self.find(quota::QUOTA_ROOT) else {
            return;
        };
        let mut stack = vec![root];
        while let Some(id) = stack.pop() {
            stack.extend(self.slab.children(id));
            let path = self.path(id);
            if let Some((subject, quota::LIMITS_NODE)) = quota::parse_quota_node_path(&path) {
                self.quotas.insert(subject);
                self.recompute_quota_usage(subject);
            }
        }
    }
}
