//! Fills a tree from a snapshot, before the server starts to serve.

use zk_proto::txn::NodeEntry;
use zk_proto::{Acl, EphemeralOwner, Id, Perms, SessionId, Zxid};

use super::acl::AclId;
use super::node::StatFields;
use super::{DataTree, ROOT, parent_and_name};

/// No permission for anyone: what a node has whose access list is not known.
pub(super) const DENY_ALL: Acl = Acl {
    perms: Perms(0),
    id: Id::anyone(),
};

/// A snapshot record that does not fit what came before it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// A node came before its parent.
    #[error("node {path} comes before its parent")]
    NoParent {
        /// The node.
        path: String,
    },
    /// A path that no node can have.
    #[error("{path:?} is not a path")]
    BadPath {
        /// The text.
        path: String,
    },
    /// A node came twice.
    #[error("node {path} occurs twice")]
    Duplicate {
        /// The node.
        path: String,
    },
}

impl DataTree {
    /// A tree to be filled from a snapshot, which brings even ZooKeeper's own nodes.
    #[must_use]
    pub fn for_restore(extended_types: bool) -> Self {
        Self::root_only(extended_types)
    }

    /// Takes an access list of a snapshot, where nodes refer to it by `id`. Here it gets a number of its own, and counts as
    /// used until loading ends.
    pub fn restore_acl(&mut self, id: i64, list: &[Acl]) {
        let local_id = self.acls.intern(list);
        if let Some(previous) = self.restored_acls.insert(id, local_id) {
            self.acls.release(previous);
        }
    }

    /// Takes a node of a snapshot; parents come first, and the root's path is empty.
    ///
    /// # Errors
    /// When the node's parent is not there, or the node is there already, or its path is none.
    pub fn restore_node(&mut self, entry: &NodeEntry<'_>) -> Result<(), RestoreError> {
        let path = entry.path.or_empty();
        let persisted = &entry.stat;
        let stat = StatFields {
            czxid: persisted.czxid.0,
            mzxid: persisted.mzxid.0,
            pzxid: persisted.pzxid.0,
            ctime: persisted.ctime,
            mtime: persisted.mtime,
            owner: persisted.ephemeral_owner,
            version: persisted.version,
            cversion: persisted.cversion,
            aversion: persisted.aversion,
        };
        self.max_restored_zxid = (self.max_restored_zxid)
            .max(persisted.czxid)
            .max(persisted.mzxid)
            .max(persisted.pzxid);
        let data = entry.data.as_deref();
        if path.is_empty() {
            let acl = self.resolve_restored_acl(path, entry.acl_id);
            let root = self.slab.get_mut(ROOT);
            // The root is no session's, whatever the file says.
            root.stat = StatFields { owner: 0, ..stat };
            let previous = std::mem::replace(&mut root.acl, acl);
            let size_delta = self.slab.set_data(ROOT, data);
            self.data_size = self.data_size.wrapping_add_signed(size_delta);
            self.acls.release(previous);
            self.refresh_digest(ROOT, "");
            return Ok(());
        }
        let (parent, name) = parent_and_name(path).ok_or_else(|| RestoreError::BadPath {
            path: path.to_owned(),
        })?;
        let parent = self
            .find_parent(parent)
            .ok_or_else(|| RestoreError::NoParent {
                path: path.to_owned(),
            })?;
        let hash = self.hash(path);
        if self.find_hashed(path, hash).is_some() {
            return Err(RestoreError::Duplicate {
                path: path.to_owned(),
            });
        }
        let acl = self.resolve_restored_acl(path, entry.acl_id);
        self.insert_child(parent, name, path, hash, data, acl, stat);
        Ok(())
    }

    /// The access list that a node of the snapshot has, by its number there.
    fn resolve_restored_acl(&mut self, path: &str, id: i64) -> AclId {
        match self.restored_acls.get(&id) {
            _ if id == -1 => AclId::OPEN,
            Some(&acl) => {
                self.acls.retain(acl);
                acl
            }
            // A list that the table lacks was added after the table was written; replay brings it (ZOOKEEPER-3306). Until
            // then, and for good if the log does not, nobody but `super` is let in: a lost list must not open a node.
            None => {
                tracing::debug!(path, acl = id, "an access list that the snapshot lacks");
                self.acls.intern(&[DENY_ALL])
            }
        }
    }

    /// Says that the snapshot is complete and stands at `zxid`.
    pub fn on_snapshot_loaded(&mut self, zxid: Zxid) {
        self.last_zxid = zxid;
    }

    /// Ends loading: drops ephemeral nodes of sessions that are not `is_alive` and access lists that no node has, adds what is
    /// missing of ZooKeeper's own nodes, arms quotas. True if nodes went or came, which no transaction tells.
    pub fn finish_restore(&mut self, is_alive: impl Fn(SessionId) -> bool) -> bool {
        let mut orphans = Vec::new();
        let mut had_ttl = false;
        for (session, paths) in self.all_ephemerals() {
            if !is_alive(session) {
                orphans.extend(paths.iter().map(|path| path.to_string()));
                let kind = EphemeralOwner::from_stored(session.0, true);
                had_ttl |= matches!(kind, EphemeralOwner::Ttl(_));
            }
        }
        for path in &orphans {
            self.delete(path, self.last_zxid, None);
        }
        if !orphans.is_empty() {
            let nodes = orphans.len();
            tracing::warn!(
                nodes,
                "removed ephemeral nodes whose sessions are not there"
            );
        }
        if had_ttl {
            tracing::warn!(
                "some of them had a time to live, which extendedTypesEnabled=true would keep"
            );
        }
        for acl in std::mem::take(&mut self.restored_acls).into_values() {
            self.acls.release(acl);
        }
        let mut changed = !orphans.is_empty();
        // Files of releases before 3.5 have no configuration node.
        for path in ["/zookeeper", "/zookeeper/quota", "/zookeeper/config"] {
            if self.find(path).is_none() {
                changed = true;
                self.insert(path, Some(&[]), AclId::OPEN, StatFields::default());
                if path == "/zookeeper/config" {
                    self.protect_config();
                }
            }
        }
        self.load_quotas();
        changed
    }

    /// Moves the end of history to the newest transaction that a node shows, where a snapshot was ahead of its name and the
    /// log did not follow; true if it was. See [`Database::finish_standalone_recovery`](crate::pipeline::Database::finish_standalone_recovery) for who may do this.
    pub(crate) fn advance_to_max_restored_zxid(&mut self) -> bool {
        let was_ahead = self.max_restored_zxid > self.last_zxid;
        self.advance_last_zxid(self.max_restored_zxid);
        was_ahead
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::acl;

    #[test]
    fn node_with_missing_acl_denies_everyone_but_super() {
        let mut tree = DataTree::for_restore(true);
        tree.restore_acl(3, &[Acl::read_unsafe()]);
        let node = |path: &'static str, acl_id| NodeEntry {
            path: path.into(),
            acl_id,
            ..NodeEntry::default()
        };
        for (path, acl_id) in [
            ("/open", -1),
            ("/listed", 3),
            ("/lost", 4),
            ("/far", 1 << 40),
        ] {
            tree.restore_node(&node(path, acl_id)).unwrap();
        }
        let is_allowed = |path, needed, ids: &[Id]| {
            acl::allows(&tree.acl(tree.find(path).unwrap()), needed, ids)
        };
        assert!(is_allowed("/open", Perms::WRITE, &[]));
        assert!(
            is_allowed("/listed", Perms::READ, &[]) && !is_allowed("/listed", Perms::WRITE, &[])
        );
        for path in ["/lost", "/far"] {
            assert!(!is_allowed(path, Perms::READ, &[]) && !is_allowed(path, Perms::ADMIN, &[]));
            assert!(is_allowed(path, Perms::ADMIN, &[Id::new("super", "")]));
        }
    }
}
