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
use super::outstanding::{NodeView, PreparedOp, RecordEntry, ReplyTo, Slot};
use super::{Prep, Timestamp};
use crate::state::tree::DataTree;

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
        let slot = self.record_delete(path, entry, parent, ctx.zxid);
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
    ) -> Slot {
        parent.children = parent.children.saturating_sub(1);
        self.changes
            .set_parent(parent_entry, parent_path, zxid, parent);
        self.changes.set(entry, path, zxid, None)
    }

    /// Proposes the deletion of a container or TTL node, provided that it is still empty.
    pub(crate) fn prepare_delete_container(&mut self, tree: &DataTree, path: &str, at: Timestamp) {
        // If an outstanding transaction changes this node, leave it for the next sweep.
        if let (RecordEntry::Vacant(_), Some(node)) = self.lookup(tree, path)
            && node.children == 0
            && node.ephemeral_owner == SessionId(0)
        {
            self.record_deletes(tree, &[path]);
            let txn = Txn::DeleteContainer(DeleteTxn { path: path.into() });
            self.propose(SessionId(0), Xid(0), &txn, ReplyTo::None, at);
        }
    }

    /// Records that the next transaction will delete the nodes at `paths`, and nothing else.
    fn record_deletes(&mut self, tree: &DataTree, paths: &[&str]) {
        self.work.add(1 + paths.len(), 0);
        let zxid = self.next_zxid();
        for path in paths {
            if let Ok(parent_path) = parent_of(path)
                && let (parent_entry, Some(parent)) = self.lookup_parent(tree, parent_path)
            {
                let (entry, _) = self.lookup(tree, path);
                self.record_delete(path, entry, (parent_path, parent_entry, parent), zxid);
            }
        }
        if let Some(pending_digest) = &mut self.pending_digest {
            pending_digest.track_deletes(tree, &self.changes, zxid);
        }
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
        self.record_deletes(tree, &paths);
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
