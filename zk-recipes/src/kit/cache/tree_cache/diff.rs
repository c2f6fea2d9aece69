//! Computes the differences between two snapshots of a tree. Subtrees that both snapshots share are
//! skipped.

use std::sync::Arc;

use zk_client::Zxid;

use super::node::CachedNode;
use super::tree::{Dir, Entry, Tree};

/// The changes between two snapshots of a tree.
///
/// `deleted` lists children before their parents. `upserted` lists created and updated nodes in
/// zxid order, as `(old, new)` pairs. A node that was deleted and recreated appears in both.
#[derive(Debug, Default)]
pub(crate) struct TreeDiff {
    pub(crate) deleted: Vec<CachedNode>,
    pub(crate) upserted: Vec<(Option<CachedNode>, CachedNode)>,
}

impl TreeDiff {
    pub(crate) fn between(before: &Tree, after: &Tree) -> Self {
        let mut builder = DiffBuilder::default();
        builder.compare(before.prefix(), before.root(), after.root());
        while let Some((before, after)) = builder.pending.pop() {
            builder.compare_children(before, after);
        }
        builder.deleted.reverse();
        // The sort must be stable: a parent and child can share a zxid, and the traversal visits
        // the parent first.
        builder.upserted.sort_by_key(|(zxid, _, _)| *zxid);
        let upserted = builder.upserted.into_iter();
        Self {
            deleted: builder.deleted,
            upserted: upserted.map(|(_, old, new)| (old, new)).collect(),
        }
    }
}

type Children<'t> = Option<&'t Arc<Dir>>;

#[derive(Default)]
struct DiffBuilder<'t> {
    deleted: Vec<CachedNode>,
    upserted: Vec<(Zxid, Option<CachedNode>, CachedNode)>,
    /// Pairs of child lists that have not been compared yet.
    pending: Vec<(Children<'t>, Children<'t>)>,
}

impl<'t> DiffBuilder<'t> {
    /// Compares the old and new entries at one path, and queues their children for comparison.
    fn compare(&mut self, prefix: &Arc<str>, before: Option<&'t Entry>, after: Option<&'t Entry>) {
        let node = |entry: &Entry| CachedNode::new(prefix, &entry.record);
        let mut children = (
            before.and_then(|entry| entry.children.as_ref()),
            after.and_then(|entry| entry.children.as_ref()),
        );
        match (before, after) {
            (Some(before), Some(after)) if before.record.ptr_eq(&after.record) => {}
            (Some(before), Some(after)) => {
                let (old, new) = (before.record.stat(), after.record.stat());
                if old.czxid != new.czxid {
                    self.deleted.push(node(before));
                    self.upserted.push((new.czxid, None, node(after)));
                    // The node was recreated, so its old and new children are unrelated too.
                    self.pending.push((children.0.take(), None));
                } else if old.mzxid != new.mzxid {
                    self.upserted
                        .push((new.mzxid, Some(node(before)), node(after)));
                }
            }
            (Some(before), None) => self.deleted.push(node(before)),
            (None, Some(after)) => {
                self.upserted
                    .push((after.record.stat().czxid, None, node(after)));
            }
            (None, None) => {}
        }
        match children {
            (None, None) => {}
            (Some(one), Some(other)) if Arc::ptr_eq(one, other) => {}
            _ => self.pending.push(children),
        }
    }

    fn compare_children(&mut self, before: Children<'t>, after: Children<'t>) {
        let Some(prefix) = before.or(after).map(|dir| &dir.prefix) else {
            return;
        };
        let (mut before, mut after) = (Cursor::new(before), Cursor::new(after));
        loop {
            before.skip_shared(&mut after);
            let (old, new) = (before.peek(), after.peek());
            let order = match (old, new) {
                (None, None) => return,
                (Some(_), None) => std::cmp::Ordering::Less,
                (None, Some(_)) => std::cmp::Ordering::Greater,
                (Some(old), Some(new)) => old.record.name().cmp(new.record.name()),
            };
            let old = old.filter(|_| order.is_le());
            let new = new.filter(|_| order.is_ge());
            self.compare(prefix, old, new);
            before.advance_if(old.is_some());
            after.advance_if(new.is_some());
        }
    }
}

/// A cursor over the children of a node in one of the two snapshots.
struct Cursor<'t> {
    chunks: &'t [Arc<Vec<Entry>>],
    /// The index of the next entry in the first chunk.
    offset: usize,
}

impl<'t> Cursor<'t> {
    fn new(dir: Children<'t>) -> Self {
        Self {
            chunks: dir.map_or(&[], |dir| &dir.chunks),
            offset: 0,
        }
    }

    fn peek(&self) -> Option<&'t Entry> {
        self.chunks.first().map(|chunk| &chunk[self.offset])
    }

    fn advance_if(&mut self, advance: bool) {
        self.offset += usize::from(advance);
        if self
            .chunks
            .first()
            .is_some_and(|chunk| chunk.len() == self.offset)
        {
            (self.chunks, self.offset) = (&self.chunks[1..], 0);
        }
    }

    /// Advances both cursors past any chunks that the snapshots share.
    fn skip_shared(&mut self, other: &mut Self) {
        while let ([chunk, chunks @ ..], [other_chunk, other_chunks @ ..]) =
            (self.chunks, other.chunks)
            && (self.offset, other.offset) == (0, 0)
            && Arc::ptr_eq(chunk, other_chunk)
        {
            (self.chunks, other.chunks) = (chunks, other_chunks);
        }
    }
}
