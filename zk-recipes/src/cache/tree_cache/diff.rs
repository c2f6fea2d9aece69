//! Computes the differences between two snapshots of a tree. Subtrees that both snapshots share are
//! skipped.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::task::coop;

use super::node::CachedNode;
use super::tree::{Cursor, Dir, Entry, Tree};

/// The old and new version of a node. At least one of them is present.
pub(crate) type NodeChange = (Option<CachedNode>, Option<CachedNode>);

/// An iterator over the changes between two snapshots of a tree, with parents before children.
///
/// A node that was deleted and recreated is yielded as two changes. The iterator is lazy, so that
/// callers can yield to other tasks in the middle of a large diff.
#[derive(Debug, Default)]
pub(crate) struct TreeDiff {
    found: Vec<NodeChange>,
    /// The nodes that are still being compared.
    pending: Vec<PendingNode>,
}

/// The path prefix and the old and new children of a node.
#[derive(Debug)]
struct PendingNode {
    prefix: Arc<str>,
    before: Cursor,
    after: Cursor,
}

impl TreeDiff {
    pub(crate) fn between(before: &Tree, after: &Tree) -> Self {
        let mut diff = Self::default();
        diff.compare(before.prefix(), before.root(), after.root());
        diff
    }

    /// Returns the deletions with children before their parents, then the rest in zxid order.
    pub(crate) async fn into_ordered(self) -> impl Iterator<Item = NodeChange> + Send {
        let mut deleted = Vec::new();
        let mut upserted = BTreeMap::new();
        for (index, change) in self.enumerate() {
            let zxid = match &change {
                (_, None) => None,
                (None, Some(new)) => Some(new.stat().czxid),
                (Some(_), Some(new)) => Some(new.stat().mzxid),
            };
            match zxid {
                // A parent and its child can share a zxid.
                Some(zxid) => {
                    upserted.insert((zxid, index), change);
                }
                None => deleted.push(change),
            }
            coop::consume_budget().await;
        }
        deleted.into_iter().rev().chain(upserted.into_values())
    }

    /// Compares the old and new entries at one path, and queues their children for comparison.
    fn compare(&mut self, prefix: &Arc<str>, before: Option<&Entry>, after: Option<&Entry>) {
        let mut has_changed = before.is_some() || after.is_some();
        if let Some((old, new)) = before.zip(after) {
            has_changed = !old.record.ptr_eq(&new.record);
            if has_changed {
                let old = old.record.stat();
                let new = new.record.stat();
                if old.czxid != new.czxid {
                    // The node was recreated, so its old and new children are unrelated too.
                    self.compare(prefix, None, after);
                    self.compare(prefix, before, None);
                    return;
                }
                has_changed = old.mzxid != new.mzxid;
            }
        }
        if has_changed {
            let node = |entry: &Entry| CachedNode::new(prefix, &entry.record);
            self.found.push((before.map(node), after.map(node)));
        }
        let before = before.and_then(|entry| entry.children.as_ref());
        let after = after.and_then(|entry| entry.children.as_ref());
        if let Some(dir) = before.or(after)
            && before.map(Arc::as_ptr) != after.map(Arc::as_ptr)
        {
            let cursor = |dir: Option<&Arc<Dir>>| Cursor::new(dir.cloned());
            self.pending.push(PendingNode {
                prefix: Arc::clone(&dir.prefix),
                before: cursor(before),
                after: cursor(after),
            });
        }
    }
}

impl Iterator for TreeDiff {
    type Item = NodeChange;

    fn next(&mut self) -> Option<NodeChange> {
        while self.found.is_empty() {
            let PendingNode {
                prefix,
                mut before,
                mut after,
            } = self.pending.pop()?;
            before.skip_shared(&mut after);
            let old = before.peek();
            let new = after.peek();
            let order = match (old, new) {
                (None, None) => continue,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(old), Some(new)) if old.record.ptr_eq(&new.record) => Ordering::Equal,
                (Some(old), Some(new)) => old.record.name().cmp(new.record.name()),
            };
            let old = old.filter(|_| order.is_le());
            let new = new.filter(|_| order.is_ge());
            self.compare(&prefix, old, new);
            before.advance_if(order.is_le());
            after.advance_if(order.is_ge());
            self.pending.push(PendingNode {
                prefix,
                before,
                after,
            });
        }
        self.found.pop()
    }
}
