//! Applies transactions: the only way in which the tree changes while the server works.
//!
//! A transaction contains the result of an operation, so applying it twice does no harm. That happens at a start, when the
//! snapshot already contains some transactions of the log (disk-formats, 6.1).
//!
//! Applying cannot fail. Whatever a log contains, each transaction does what it says, or nothing if that makes no sense.
//! Otherwise a transaction that stops the server would stop it again at every start. Numbers that clients set, such as the
//! usage of quotas, wrap around as in Apache ZooKeeper.

use std::sync::Arc;

use zk_proto::jute::Ustring;
use zk_proto::quota::{self, StatsTrack};
use zk_proto::txn::{Txn, TxnHeader};
use zk_proto::{Acl, EphemeralOwner, SessionId, Stat, Zxid};

use super::acl::AclId;
use super::node::{NodeId, StatFields};
use super::{DataTree, parent_and_name};

/// What a transaction did to one node, for watches.
#[derive(Debug, Clone)]
pub struct Change {
    /// What.
    pub kind: ChangeKind,
    /// To which node.
    pub path: Box<str>,
    /// Who may see it: the node's access list, or the one it had.
    pub acl: Arc<[Acl]>,
    /// Who may see that the parent's list of children changed. `None` when it did not.
    pub parent_acl: Option<Arc<[Acl]>>,
}

/// A node to be created, as the records of the log and prepared requests both have it.
#[derive(Debug)]
pub(crate) struct NewNode<'a> {
    pub(crate) path: &'a str,
    /// The path's, by [`DataTree::hash`].
    pub(crate) hash: u64,
    pub(crate) data: Option<&'a [u8]>,
    /// `None` is the open list.
    pub(crate) acl: Option<&'a [Acl]>,
    /// As it is stored.
    pub(crate) owner: i64,
    pub(crate) parent_cversion: Option<i32>,
}

/// What happened to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// It was created.
    Created,
    /// It was deleted.
    Deleted,
    /// Its data was set.
    DataChanged,
}

impl DataTree {
    /// Applies a transaction. Changes are appended in order, where anybody wants them; the Stat of each created or changed
    /// node is appended to `stats`, one entry for each operation that answers with one.
    pub fn apply(
        &mut self,
        header: &TxnHeader,
        txn: &Txn<'_>,
        mut changes: Option<&mut Vec<Change>>,
        stats: &mut Vec<Option<Stat>>,
    ) {
        match txn {
            // A multi that failed is logged with an error in the place of the operation that failed; it changes nothing.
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
        // Moved only after the whole of it: a snapshot must not name a transaction that is half applied.
        self.advance_last_zxid(header.zxid);
    }

    fn apply_one(
        &mut self,
        header: &TxnHeader,
        txn: &Txn<'_>,
        changes: Option<&mut Vec<Change>>,
    ) -> Option<Stat> {
        let (zxid, time) = (header.zxid, header.time);
        match txn {
            Txn::Create(create) | Txn::Create2(create) => {
                let path = create.path.or_empty();
                let new = NewNode {
                    path,
                    hash: self.hash(path),
                    data: create.data.as_deref(),
                    acl: Some(create.acl.as_deref().unwrap_or_default()),
                    owner: if create.ephemeral {
                        header.client_id.0
                    } else {
                        0
                    },
                    parent_cversion: create.parent_cversion,
                };
                self.create(zxid, time, &new, changes)
                    .map(|id| self.stat(id))
            }
            Txn::CreateContainer(create) => {
                let path = create.path.or_empty();
                let new = NewNode {
                    path,
                    hash: self.hash(path),
                    data: create.data.as_deref(),
                    acl: Some(create.acl.as_deref().unwrap_or_default()),
                    owner: EphemeralOwner::Container.to_stored(),
                    parent_cversion: Some(create.parent_cversion),
                };
                self.create(zxid, time, &new, changes)
                    .map(|id| self.stat(id))
            }
            Txn::CreateTtl(create) => {
                let path = create.path.or_empty();
                let new = NewNode {
                    path,
                    hash: self.hash(path),
                    data: create.data.as_deref(),
                    acl: Some(create.acl.as_deref().unwrap_or_default()),
                    owner: EphemeralOwner::Ttl(create.ttl).to_stored(),
                    parent_cversion: Some(create.parent_cversion),
                };
                self.create(zxid, time, &new, changes)
                    .map(|id| self.stat(id))
            }
            Txn::Delete(delete) | Txn::DeleteContainer(delete) => {
                self.delete(delete.path.or_empty(), zxid, changes);
                None
            }
            Txn::SetData(set) | Txn::Reconfig(set) => {
                let (path, data) = (set.path.or_empty(), set.data.as_deref());
                self.set_data(zxid, time, path, data, set.version, changes)
                    .map(|id| self.stat(id))
            }
            Txn::SetAcl(set) => {
                let acl = set.acl.as_deref().unwrap_or_default();
                self.set_acl(set.path.or_empty(), Some(acl), set.version)
                    .map(|id| self.stat(id))
            }
            Txn::CloseSession { paths } => {
                self.close_session(header.client_id, paths.as_deref(), zxid, changes);
                None
            }
            Txn::CreateSession { .. } | Txn::Check(_) | Txn::Error(_) => None,
            // A multi does not nest, and a type added later must be given a meaning here.
            _ => None,
        }
    }

    /// Says that a transaction was applied, piece by piece.
    pub(crate) fn advance_last_zxid(&mut self, zxid: Zxid) {
        self.last_zxid = self.last_zxid.max(zxid);
    }

    /// Creates a node and returns it.
    pub(crate) fn create(
        &mut self,
        zxid: Zxid,
        time: i64,
        new: &NewNode<'_>,
        changes: Option<&mut Vec<Change>>,
    ) -> Option<NodeId> {
        let path = new.path;
        let (parent_path, name) = parent_and_name(path)?;
        // The parent was deleted later, or it would be there: replay goes on.
        let parent = self.find_parent(parent_path)?;
        // While serving the path is free. In replay a fuzzy snapshot may hold the node, as it was later or even a later one of
        // this path, and what the log says of an earlier one may have been done to it. From here on the log has all of it.
        if let Some(id) = self.find_hashed(path, new.hash) {
            self.remove_subtree(id, path, None);
        }
        let acl = self.intern_acl(new.acl);
        let stat = StatFields::new_node(zxid, time, new.owner);
        self.record_child_created(parent, parent_path, new.parent_cversion, zxid);
        let id = self.insert_child(parent, name, path, new.hash, new.data, acl, stat);
        if let Some((subject, name)) = quota::parse_quota_node_path(path) {
            let subject = subject.to_owned();
            match name {
                quota::LIMITS_NODE => self.quotas.insert(&subject),
                _ => self.recompute_quota_usage(&subject),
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

    /// A parent's count of creations and last child change only ever grow.
    fn record_child_created(
        &mut self,
        parent: NodeId,
        path: &str,
        cversion: Option<i32>,
        zxid: Zxid,
    ) {
        self.before_stat_change(parent, path);
        self.slab
            .get_mut(parent)
            .stat
            .on_child_created(cversion, zxid);
    }

    /// Deletes a node, if it is there.
    pub(crate) fn delete(&mut self, path: &str, zxid: Zxid, changes: Option<&mut Vec<Change>>) {
        let Some((parent_path, _)) = parent_and_name(path) else {
            return;
        };
        let Some(parent) = self.find_parent(parent_path) else {
            return;
        };
        self.before_stat_change(parent, parent_path);
        // Also when the node is gone already, or a fuzzy snapshot would keep a parent that is too old.
        self.slab.get_mut(parent).stat.on_child_deleted(zxid);
        if let Some(id) = self.find(path) {
            self.remove_subtree(id, path, changes);
        }
    }

    /// Takes a node out, with what lies below it: nothing while serving. In replay a fuzzy snapshot may hold a later node of
    /// the same path, with children by then; the log makes all of them again.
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
            let subject = subject.to_owned();
            self.quotas.remove(&subject);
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

    /// Sets a node's data. Returns the node.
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

    /// Sets a node's access list, `None` being the open one. Returns the node.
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

    /// Deletes what a session owns: the listed paths, or all of them for logs that list none.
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
        // As in Java also what the list lacks.
        let owned: Vec<_> = self.ephemerals(session).map(str::to_owned).collect();
        for path in owned {
            self.delete(&path, zxid, changes.as_deref_mut());
        }
    }

    /// Adds to the usage of the quota that covers `path`. No version moves, as in ZooKeeper.
    fn update_quota_usage(&mut self, path: &str, count: i64, bytes: i64) {
        let Some(subject) = self.quotas.covering(path) else {
            return;
        };
        let stats = quota::quota_node_path(subject, quota::STATS_NODE);
        let Some(id) = self.find(&stats) else { return };
        let used = StatsTrack::parse(self.slab.get(id).data().unwrap_or_default());
        // Clients write these numbers too.
        let (count, bytes) = (
            used.count.wrapping_add(count),
            used.bytes.wrapping_add(bytes),
        );
        self.write_quota_usage(id, count, bytes);
    }

    /// Sets the usage of a subtree to what it is, when its usage node is made. A client may do that often, so nothing is
    /// counted here.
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
        // Below /zookeeper/, so its digest stays 0.
        let size_delta = self.slab.set_data(id, Some(text.as_bytes()));
        self.data_size = self.data_size.wrapping_add_signed(size_delta);
    }

    /// Arms the quotas a loaded tree holds.
    pub(super) fn load_quotas(&mut self) {
        let Some(root) = self.find(quota::QUOTA_ROOT) else {
            return;
        };
        let mut stack = vec![root];
        while let Some(id) = stack.pop() {
            stack.extend(self.slab.children(id));
            let path = self.path(id);
            if let Some((subject, quota::LIMITS_NODE)) = quota::parse_quota_node_path(&path) {
                let subject = subject.to_owned();
                self.quotas.insert(&subject);
                self.recompute_quota_usage(&subject);
            }
        }
    }
}
