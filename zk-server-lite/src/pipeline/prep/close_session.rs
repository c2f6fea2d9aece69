//! Ends sessions that have very many ephemeral nodes.
//!
//! Deleting half a million nodes in the transaction that ends the session would take a second, and everybody would wait. So
//! most of them are deleted before, in smaller transactions. If the server is killed in between, the session still exists
//! after the restart, with the remaining nodes, and expires.

use zk_proto::txn::{DeleteTxn, Txn};
use zk_proto::{SessionId, Xid, Zxid};

use super::outstanding::ReplyTo;
use super::{Prep, Timestamp};
use crate::tree::DataTree;

/// Ephemeral nodes that are deleted in one transaction.
const MAX_DELETES_PER_TXN: usize = 500;

/// A session that ends and has more nodes than may go with it.
#[derive(Debug)]
pub(crate) struct ClosingSession {
    session: SessionId,
    /// Of the request that ends it.
    xid: Xid,
    reply_to: ReplyTo,
    /// What it created and what was deleted last is in the tree once this is applied.
    wait_for_zxid: Zxid,
}

impl Prep {
    /// Ends a session that was marked so. Says by which transaction, unless others have to come before.
    pub(crate) fn close_session(
        &mut self,
        tree: &DataTree,
        session: SessionId,
        xid: Xid,
        reply_to: ReplyTo,
        at: Timestamp,
    ) -> Option<Zxid> {
        // A member's transactions have the order of its requests, so that this one cannot wait.
        let can_close_now = matches!(reply_to, ReplyTo::Member) || {
            let pending = self.changes.ephemerals(session);
            self.take_delete_batch(tree.ephemerals(session).chain(pending))
                .1
        };
        if can_close_now {
            return Some(self.propose_close(tree, session, xid, reply_to, at));
        }
        self.closing_sessions.push_back(ClosingSession {
            session,
            xid,
            reply_to,
            wait_for_zxid: self.last_zxid,
        });
        None
    }

    /// As many nodes as may go in one transaction, and whether these are all.
    fn take_delete_batch<'a>(&self, nodes: impl Iterator<Item = &'a str>) -> (Vec<&'a str>, bool) {
        let (mut batch, mut remaining_bytes) = (Vec::new(), self.max_close_list_bytes());
        for path in nodes {
            // With what a delete takes in a multi's record. One that is longer than all may be goes alone.
            let bytes = path.len() + 16;
            if batch.len() == MAX_DELETES_PER_TXN || bytes > remaining_bytes && !batch.is_empty() {
                return (batch, false);
            }
            remaining_bytes = remaining_bytes.saturating_sub(bytes);
            batch.push(path);
        }
        (batch, true)
    }

    pub(crate) fn can_advance_session_close(&self, tree: &DataTree) -> bool {
        let next = self.closing_sessions.front();
        next.is_some_and(|next| next.wait_for_zxid <= tree.last_zxid())
            && self.has_internal_capacity()
    }

    /// Deletes the next nodes of a session that ends, or ends it if few are left. False if there is nothing to do now.
    pub(crate) fn advance_session_close(&mut self, tree: &DataTree, at: Timestamp) -> bool {
        if !self.can_advance_session_close(tree) {
            return false;
        }
        let Some(next) = self.closing_sessions.pop_front() else {
            return false;
        };
        let session = next.session;
        let (paths, is_last_batch) = self.take_delete_batch(tree.ephemerals(session));
        // Nodes about which something is on its way are left for the end.
        let paths = paths
            .into_iter()
            .filter(|path| self.has_no_pending_change(tree, path));
        let paths: Vec<String> = paths.map(Into::into).collect();
        if is_last_batch || paths.is_empty() {
            self.propose_close(tree, session, next.xid, next.reply_to, at);
            return true;
        }
        self.delete_ephemerals(tree, &paths);
        let deletes = paths.into_iter().map(|path| {
            let path = path.into();
            Txn::Delete(DeleteTxn { path })
        });
        let txn = Txn::Multi(deletes.collect());
        let wait_for_zxid = self.propose(session, Xid(0), &txn, ReplyTo::None, at);
        self.closing_sessions.push_back(ClosingSession {
            wait_for_zxid,
            ..next
        });
        true
    }
}
