//! Restores the data tree from a snapshot.

use zk_proto::txn::NodeEntry;
use zk_proto::{Acl, EphemeralOwner, Id, Perms, SessionId, Zxid};

use super::acl::AclId;
use super::node::StatFields;
use super::{DataTree, ROOT, parent_and_name};
use crate::state::RestoreError;

/// An ACL entry that grants no permissions, used for nodes whose real ACL is unknown.
pub(super) const DENY_ALL: Acl = Acl {
    perms: Perms(0),
    id: Id::anyone(),
};

impl DataTree {
    /// Restores an ACL from a snapshot. `id` is the id that the snapshot's nodes use to refer to
    /// it.
    ///
    /// The ACL is interned under a new local id and retained until the restore finishes.
    pub fn restore_acl(&mut self, id: i64, list: &[Acl]) {
        let local_id = self.acls.intern(list);
        if let Some(previous) = self.restored_acls.insert(id, local_id) {
            self.acls.release(previous);
        }
    }

    /// Restores a node from a snapshot.
    ///
    /// Parents must be restored before their children. The root's path is the empty string.
    ///
    /// # Errors
    ///
    /// Returns an error if the path is invalid, the parent is missing, or the node already exists.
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
            // The root is never ephemeral, regardless of what the snapshot contains.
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

    /// Maps a snapshot's ACL id to a local id and increments that ACL's reference count.
    fn resolve_restored_acl(&mut self, path: &str, id: i64) -> AclId {
        match self.restored_acls.get(&id) {
            _ if id == -1 => AclId::OPEN,
            Some(&acl) => {
                self.acls.retain(acl);
                acl
            }
            // The ACL was added after the snapshot's ACL map was written, and log replay will
            // restore it (ZOOKEEPER-3306). Until then, deny access to everyone but `super`, because
            // a lost ACL must never leave a node unprotected. If the log does not contain the ACL
            // either, access stays denied.
            None => {
                tracing::debug!(
                    path,
                    acl_id = id,
                    "node's ACL is missing from the snapshot; denying access until the log \
                     restores it"
                );
                self.acls.intern(&[DENY_ALL])
            }
        }
    }

    /// Returns whether a restored node has changes from a transaction that has not been applied.
    pub(crate) fn is_ahead_of_log(&self) -> bool {
        self.max_restored_zxid > self.last_zxid
    }

    /// Records that the snapshot taken at `zxid` has been fully loaded.
    pub fn on_snapshot_loaded(&mut self, zxid: Zxid) {
        self.last_zxid = zxid;
    }

    /// Returns the sessions that own ephemeral nodes, but for which `is_alive` returns `false`.
    ///
    /// Without extended types, a TTL node looks like such an ephemeral node. It is never an orphan,
    /// because a setting that one server lacks must not delete data.
    pub(crate) fn orphan_owners(
        &self,
        is_alive: impl Fn(SessionId) -> bool,
    ) -> impl Iterator<Item = SessionId> {
        let owners = self.ephemerals.keys().copied();
        owners.filter(move |owner| !is_alive(*owner) && !is_ttl_owner(*owner))
    }

    /// Returns whether there are TTL nodes that cannot expire, because extended types are disabled.
    pub(crate) fn has_disabled_ttl_nodes(&self, is_alive: impl Fn(SessionId) -> bool) -> bool {
        // The ids of server 255's sessions can have the same form.
        (self.ephemerals.keys()).any(|owner| is_ttl_owner(*owner) && !is_alive(*owner))
    }

    /// Finishes a restore and returns `true` if it added or removed any nodes.
    ///
    /// This deletes the ephemeral nodes of sessions for which `is_alive` returns `false`, releases
    /// unused ACLs, creates any missing `/zookeeper` nodes, and activates quotas. These changes are
    /// not logged as transactions.
    pub fn finish_restore(&mut self, is_alive: impl Fn(SessionId) -> bool) -> bool {
        let owners = self.orphan_owners(is_alive);
        let orphans: Vec<_> = owners
            .flat_map(|owner| &self.ephemerals[&owner])
            .cloned()
            .collect();
        for path in &orphans {
            self.delete(path, self.last_zxid, None);
        }
        if !orphans.is_empty() {
            let nodes = orphans.len();
            tracing::warn!(
                nodes,
                "deleted orphaned ephemeral nodes whose sessions no longer exist"
            );
        }
        for acl in std::mem::take(&mut self.restored_acls).into_values() {
            self.acls.release(acl);
        }
        // Snapshots from releases before ZooKeeper 3.5 have no `/zookeeper/config`.
        let has_added = self.add_system_nodes();
        self.load_quotas();
        has_added || !orphans.is_empty()
    }

    /// Empties `/zookeeper/config`, which describes the ensemble that the snapshot came from.
    #[cfg(feature = "http")]
    pub(crate) fn clear_config_node(&mut self) {
        self.set_data(Zxid(0), 0, "/zookeeper/config", Some(&[]), 0, None);
    }

    /// Advances the last zxid to the highest zxid in any restored node. Returns `true` if the last
    /// zxid changed.
    ///
    /// This is needed when a fuzzy snapshot reflects transactions that are missing from the log.
    /// Only a standalone server may call it, as explained in
    /// [`Database::finish_standalone_recovery`](crate::engine::Database::finish_standalone_recovery).
    pub(crate) fn advance_to_max_restored_zxid(&mut self) -> bool {
        let was_ahead = self.is_ahead_of_log();
        self.advance_last_zxid(self.max_restored_zxid);
        was_ahead
    }
}

fn is_ttl_owner(owner: SessionId) -> bool {
    let kind = EphemeralOwner::from_stored(owner.0, true);
    matches!(kind, EphemeralOwner::Ttl(_))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tree::acl;

    #[test]
    fn only_superuser_can_access_node_if_its_acl_is_missing() {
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
            acl::allows(
                &tree.acl(tree.find(path).unwrap()),
                needed,
                ids,
                &Default::default(),
            )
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
