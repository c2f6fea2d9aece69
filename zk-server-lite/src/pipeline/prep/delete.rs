//! Prepares everything that deletes nodes: deletes, the end of a session with its ephemeral nodes, and containers and TTL
//! nodes that are no longer needed.

use std::collections::BTreeSet;

use zk_proto::quota;
use zk_proto::session::DeleteRequest;
use zk_proto::txn::{DeleteTxn, Txn};
use zk_proto::{ErrorCode, Perms, SessionId, Xid, Zxid};

use super::checks::{PrepContext, check_version, parent_of};
use super::outstanding::{NodeView, PreparedOp, RecordEntry, ReplyTo, Slot, UndoLog};
use super::{Prep, Timestamp};
use crate::tree::DataTree;

/// Nodes that cannot be deleted.
const RESERVED_PATHS: [&str; 4] = ["/", "/zookeeper", quota::QUOTA_ROOT, "/zookeeper/config"];

/// Bytes of the list of paths in a closeSession, if transactions may be twice as long.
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

    /// Notes that a node will be gone, and its parent have one child less.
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

    /// A container or TTL node is to go, if it is still empty when its turn comes.
    pub(crate) fn prepare_delete_container(&mut self, tree: &DataTree, path: &str, at: Timestamp) {
        let zxid = self.next_zxid();
        let Ok(parent_path) = parent_of(path) else {
            return;
        };
        let (entry, node) = self.lookup(tree, path);
        // Something about it is on its way: it is not to go before the next round has looked again.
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

    /// Notes that nodes will be gone by the next transaction.
    pub(crate) fn delete_ephemerals<'a>(
        &mut self,
        tree: &DataTree,
        paths: impl IntoIterator<Item = &'a String>,
    ) {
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

    /// Keeps what the next transaction touches, which only deletes, until it is proposed.
    fn stage_deletes(&mut self, tree: &DataTree, undo: UndoLog, zxid: Zxid) {
        if let Some(pending_digest) = &mut self.pending_digest {
            pending_digest.track_deletes(tree, &self.changes, &undo, zxid);
        }
        self.undo = undo;
    }

    /// Bytes of the paths that are listed where a session ends.
    pub(crate) fn max_close_list_bytes(&self) -> usize {
        MAX_CLOSE_LIST_BYTES.min(self.config.max_txn_bytes / 2)
    }

    /// Whether the tree says what becomes of a node: where something is on its way, that decides.
    pub(crate) fn has_no_pending_change(&self, tree: &DataTree, path: &str) -> bool {
        self.changes.find(path, tree.hash(path)).is_none()
    }

    /// Proposes the end of a session, with all nodes that it has left.
    pub(crate) fn propose_close(
        &mut self,
        tree: &DataTree,
        session: SessionId,
        xid: Xid,
        reply_to: ReplyTo,
        at: Timestamp,
    ) -> Zxid {
        let paths: BTreeSet<String> = tree
            .ephemerals(session)
            .filter(|path| self.has_no_pending_change(tree, path))
            .chain(self.changes.ephemerals(session))
            .map(str::to_owned)
            .collect();
        self.delete_ephemerals(tree, &paths);
        // Too long a list would not fit into a log record. Without one the transaction means all that the session owns, as
        // in releases before 3.6.
        let length = paths.iter().map(|path| path.len() + 4).sum::<usize>();
        let fits = length <= self.max_close_list_bytes();
        let paths = fits.then(|| paths.into_iter().map(Into::into).collect());
        self.propose(session, xid, &Txn::CloseSession { paths }, reply_to, at)
    }
}
