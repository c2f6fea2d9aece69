//! Prepares the transactions that delete nodes.
//!
//! This covers delete requests from clients, the deletion of ephemeral nodes when a session closes,
//! and the removal of empty containers and expired TTL nodes.

use std::collections::BTreeSet;

use zk_proto::quota;
use zk_proto::session::DeleteRequest;
use zk_proto::txn::{DeleteTxn, Txn};
use zk_proto::{ErrorCode, Perms, SessionId, Xid, Zxid};

use super::checks::{PrepContext, check_version, parent_of};
use super::outstanding::{NodeView, PreparedOp, RecordEntry, ReplyTo, Slot, UndoLog};
use super::{Prep, Timestamp};
use crate::tree::DataTree;

/// System nodes that cannot be deleted.
const RESERVED_PATHS: [&str; 4] = ["/", "/zookeeper", quota::QUOTA_ROOT, "/zookeeper/config"];

/// The maximum size of the path list in a closeSession transaction. The list is also limited to
/// half of `max_txn_bytes`.
const MAX_CLOSE_LIST_BYTES: usize = 512 << 10;

impl Prep {
    pub(crate) fn prepare_delete(
        &mut self,
        ctx: &PrepContext<'_>,
        request: DeleteRequest<'_>,
        undo: &mut UndoLog,
    ) -> Result<PreparedOp, ErrorCode> {
        let path = request.path.as_str().ok_or(ErrorCode::MARSHALLING_ERROR)?;
        ctx.check_session()?;
        let parent_path = parent_of(path)?;
        if RESERVED_PATHS.contains(&path) {
            return Err(ErrorCode::BAD_ARGUMENTS);
        }
        let (parent_entry, parent) = self.lookup_parent(ctx.tree, parent_path);
        let parent = parent.ok_or(ErrorCode::NO_NODE)?;
        self.check_acl(&parent, Perms::DELETE, ctx.ids)?;
        let (entry, node) = self.lookup(ctx.tree, path);
        let node = node.ok_or(ErrorCode::NO_NODE)?;
        check_version(node.version, request.version)?;
        if node.children > 0 {
            return Err(ErrorCode::NOT_EMPTY);
        }
        let parent = (parent_path, parent_entry, parent);
        let slot = self.record_delete(path, entry, parent, ctx.zxid, undo);
        self.encode_op(&Txn::Delete(DeleteTxn { path: request.path }));
        Ok(PreparedOp::Delete { slot })
    }

    /// Records a node's pending deletion and decrements its parent's child count.
    fn record_delete(
        &mut self,
        path: &str,
        entry: RecordEntry,
        (parent_path, parent_entry, mut parent): (&str, RecordEntry, NodeView),
        zxid: Zxid,
        undo: &mut UndoLog,
    ) -> Slot {
        parent.children = parent.children.saturating_sub(1);
        let parent_slot = self
            .changes
            .set(parent_entry, parent_path, zxid, Some(parent), undo);
        self.changes.cache_parent(parent_slot);
        self.changes.set(entry, path, zxid, None, undo)
    }

    /// Proposes the deletion of a container or TTL node, provided that it is still empty.
    pub(crate) fn prepare_delete_container(&mut self, tree: &DataTree, path: &str, at: Timestamp) {
        let zxid = self.next_zxid();
        let Ok(parent_path) = parent_of(path) else {
            return;
        };
        let (entry, node) = self.lookup(tree, path);
        // An outstanding transaction changes this node, so leave it for the next sweep.
        if matches!(entry, RecordEntry::Occupied(_)) {
            return;
        }
        let (parent_entry, parent) = self.lookup_parent(tree, parent_path);
        let (Some(parent), Some(node)) = (parent, node) else {
            return;
        };
        if node.children > 0 || node.ephemeral_owner != SessionId(0) {
            return;
        }
        let mut undo = std::mem::take(&mut self.undo);
        let parent = (parent_path, parent_entry, parent);
        self.record_delete(path, entry, parent, zxid, &mut undo);
        self.stage_deletes(tree, undo, zxid);
        let txn = Txn::DeleteContainer(DeleteTxn { path: path.into() });
        self.propose(SessionId(0), Xid(0), &txn, ReplyTo::None, at);
    }

    /// Records that the next transaction will delete the nodes at `paths`.
    fn delete_ephemerals(&mut self, tree: &DataTree, paths: &[&str]) {
        self.work.add(1, 0);
        let zxid = self.next_zxid();
        let mut undo = std::mem::take(&mut self.undo);
        for path in paths {
            self.work.add(1, 0);
            if let Ok(parent_path) = parent_of(path)
                && let (parent_entry, Some(parent)) = self.lookup_parent(tree, parent_path)
            {
                let (entry, _) = self.lookup(tree, path);
                let parent = (parent_path, parent_entry, parent);
                self.record_delete(path, entry, parent, zxid, &mut undo);
            }
        }
        self.stage_deletes(tree, undo, zxid);
    }

    /// Updates the predicted digest for a transaction that only deletes nodes.
    ///
    /// Also saves `undo` for the next call to `propose`.
    fn stage_deletes(&mut self, tree: &DataTree, undo: UndoLog, zxid: Zxid) {
        if let Some(pending_digest) = &mut self.pending_digest {
            pending_digest.track_deletes(tree, &self.changes, &undo, zxid);
        }
        self.undo = undo;
    }

    /// Proposes the closeSession transaction of a session that is already marked as closing.
    ///
    /// The transaction deletes all of the session's ephemeral nodes, even those that it does not
    /// list, on Apache ZooKeeper too.
    pub(crate) fn close_session(
        &mut self,
        tree: &DataTree,
        session: SessionId,
        xid: Xid,
        reply_to: ReplyTo,
        at: Timestamp,
    ) -> Zxid {
        let changed: Vec<_> = self
            .changes
            .ephemerals(session)
            .map(str::to_owned)
            .collect();
        let mut paths: Vec<_> = tree
            .ephemerals(session)
            .filter(|path| self.changes.find(path, tree.hash(path)).is_none())
            .chain(changed.iter().map(String::as_str))
            .collect();
        paths.sort_unstable();
        self.delete_ephemerals(tree, &paths);
        shorten_close_list(
            &mut paths,
            MAX_CLOSE_LIST_BYTES.min(self.config.max_txn_bytes / 2),
        );
        let paths = Some(paths.into_iter().map(Into::into).collect());
        self.propose(session, xid, &Txn::CloseSession { paths }, reply_to, at)
    }
}

/// Reduces a path list that exceeds `max_bytes` to one child of each parent, as far as those fit.
///
/// A fuzzy snapshot can have a parent from before the close and none of its deleted children.
/// Replay then updates the parent's pzxid only if the list names one of them (ZOOKEEPER-3145).
fn shorten_close_list(paths: &mut Vec<&str>, max_bytes: usize) {
    let encoded_len = |path: &str| size_of::<i32>() + path.len();
    if paths.iter().map(|path| encoded_len(path)).sum::<usize>() > max_bytes {
        let (mut parents, mut bytes) = (BTreeSet::new(), 0);
        paths.retain(|path| {
            let is_listed =
                bytes + encoded_len(path) <= max_bytes && parents.insert(parent_of(path).ok());
            bytes += if is_listed { encoded_len(path) } else { 0 };
            is_listed
        });
    }
}
