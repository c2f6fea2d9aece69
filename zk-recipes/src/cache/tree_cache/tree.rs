//! A copy-on-write tree of nodes, with constant-time snapshots.
//!
//! Clones share all unchanged data. A node's children are sorted by name and stored in chunks of up
//! to a few hundred entries. Modifying a shared node copies only one chunk and one chunk list at
//! each level between the root and that node. Unshared data is modified in place.
//!
//! All operations are iterative, because a path with thousands of components could overflow the
//! stack.

use std::sync::Arc;

use zk_client::ZPath;

use super::record::Record;

/// The maximum number of children per chunk.
///
/// Each write copies one chunk and the list of chunks. This value balances the cost of the two
/// copies for a node with 100,000 children.
const MAX_CHUNK_ENTRIES: usize = 256;
/// A chunk that shrinks below this size is merged with a neighbor, if both fit in half a chunk.
const MIN_CHUNK_ENTRIES: usize = MAX_CHUNK_ENTRIES / 4;

/// A node and its subtree.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) record: Record,
    /// The node's children, or `None` if it has no children.
    pub(crate) children: Option<Arc<Dir>>,
}

/// The non-empty, sorted list of a node's children.
#[derive(Clone, Debug)]
pub(crate) struct Dir {
    /// The path prefix shared by all children, including the trailing slash.
    pub(crate) prefix: Arc<str>,
    /// The children, split into non-empty chunks.
    pub(crate) chunks: Vec<Arc<Vec<Entry>>>,
}

/// A cached copy of the subtree at a fixed path. The tree is empty if the root node does not exist.
#[derive(Clone, Debug)]
pub(crate) struct Tree {
    /// The path of the root node's parent, including the trailing slash.
    prefix: Arc<str>,
    name: Arc<str>,
    root: Option<Entry>,
    len: usize,
}

impl Tree {
    /// Creates an empty tree rooted at `root`.
    pub(crate) fn new(root: ZPath<'_>) -> Self {
        let name = root.name().unwrap_or("");
        let prefix = &root.as_str()[..root.as_str().len() - name.len()];
        Self {
            prefix: prefix.into(),
            name: name.into(),
            root: None,
            len: 0,
        }
    }

    pub(crate) fn prefix(&self) -> &Arc<str> {
        &self.prefix
    }

    pub(crate) fn root(&self) -> Option<&Entry> {
        self.root.as_ref()
    }

    /// Returns the root's path, whether or not the node exists.
    pub(crate) fn path(&self) -> String {
        [&*self.prefix, &*self.name].concat()
    }

    /// Returns the number of nodes, including the root.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the components of `path` relative to the root, or `None` if `path` is outside the
    /// tree.
    pub(crate) fn components<'p>(
        &self,
        path: &'p str,
    ) -> Option<impl Iterator<Item = &'p str> + use<'p>> {
        let relative = path.strip_prefix(&*self.prefix)?;
        let relative = relative.strip_prefix(&*self.name)?;
        let is_in_tree = relative.is_empty() || relative.starts_with('/') || self.name.is_empty();
        is_in_tree.then(|| relative.split('/').filter(|name| !name.is_empty()))
    }

    pub(crate) fn get(&self, path: &str) -> Option<&Entry> {
        self.find(path).map(|(_, entry)| entry)
    }

    /// Returns the path prefix and entry of the node at `path`.
    pub(crate) fn find(&self, path: &str) -> Option<(&Arc<str>, &Entry)> {
        let mut prefix = &self.prefix;
        let mut entry = self.root.as_ref()?;
        for name in self.components(path)? {
            let dir = entry.children.as_ref()?;
            prefix = &dir.prefix;
            entry = dir.get(name)?;
        }
        Some((prefix, entry))
    }

    fn get_mut(&mut self, path: &str) -> Option<&mut Entry> {
        // Check that the node exists before `make_mut` copies anything.
        self.get(path)?;
        let names = self.components(path)?;
        let mut entry = self.root.as_mut()?;
        for name in names {
            entry = Arc::make_mut(entry.children.as_mut()?).get_mut(name)?;
        }
        Some(entry)
    }

    /// Inserts or replaces the node at `path`. Does nothing if its parent is not in the tree.
    ///
    /// Existing children are kept if the `czxid` is unchanged, and removed if the node was
    /// recreated.
    pub(crate) fn set(&mut self, path: &str, make: impl FnOnce(&str) -> Record) {
        if let Some(entry) = self.get_mut(path) {
            let record = make(entry.record.name());
            if entry.record.stat().czxid == record.stat().czxid {
                entry.record = record;
                return;
            }
            self.remove(path);
            self.add(path, record);
            return;
        }
        let name = path.rsplit_once('/').map_or("", |(_, name)| name);
        self.add(path, make(name));
    }

    fn add(&mut self, path: &str, record: Record) {
        let entry = Entry {
            record,
            children: None,
        };
        match self.parent(path) {
            None if self.components(path).is_some() => {
                self.root = Some(entry);
                self.len += 1;
            }
            None => {}
            Some(parent) => {
                let Some(parent_entry) = self.get_mut(parent) else {
                    return;
                };
                let dir = parent_entry.children.get_or_insert_with(|| {
                    Arc::new(Dir {
                        prefix: child_path(parent, "").into(),
                        chunks: Vec::new(),
                    })
                });
                Arc::make_mut(dir).insert(entry);
                self.len += 1;
            }
        }
    }

    /// Returns the parent of `path`, or `None` if `path` is the root or is outside the tree.
    pub(crate) fn parent<'p>(&self, path: &'p str) -> Option<&'p str> {
        self.components(path)?.next()?;
        let (parent, _) = path.rsplit_once('/')?;
        Some(if parent.is_empty() { "/" } else { parent })
    }

    /// Removes a node and its descendants. Returns `true` if the node was present.
    pub(crate) fn remove(&mut self, path: &str) -> bool {
        let removed = match self.parent(path) {
            None if self.components(path).is_some() => self.root.take(),
            None => None,
            Some(_) if self.get(path).is_none() => None,
            Some(parent) => {
                let name = path.rsplit_once('/').map_or("", |(_, name)| name);
                self.get_mut(parent).and_then(|parent_entry| {
                    let dir = Arc::make_mut(parent_entry.children.as_mut()?);
                    let removed = dir.remove(name);
                    if dir.chunks.is_empty() {
                        parent_entry.children = None;
                    }
                    removed
                })
            }
        };
        let Some(removed) = removed else {
            return false;
        };
        self.len -= 1 + descendants(&removed).count();
        true
    }

    /// Iterates over all nodes in depth-first pre-order, visiting siblings in name order.
    pub(crate) fn walk(&self) -> impl Iterator<Item = (&Arc<str>, &Entry)> {
        let root = self.root.iter().map(|root| (&self.prefix, root));
        root.chain(self.root.iter().flat_map(descendants))
    }
}

pub(crate) fn child_path(parent: &str, name: &str) -> String {
    let slash = if parent.ends_with('/') { "" } else { "/" };
    [parent, slash, name].concat()
}

impl Dir {
    /// Searches for the child `name`.
    ///
    /// Returns the index of the chunk that would contain the child, and the result of a binary
    /// search in that chunk.
    fn find(&self, name: &str) -> (usize, Result<usize, usize>) {
        let after = self.chunks.partition_point(|chunk| {
            let first = chunk.first().expect("chunks are never empty");
            first.record.name() <= name
        });
        let chunk_index = after.saturating_sub(1);
        let index = self.chunks.get(chunk_index).map_or(Err(0), |chunk| {
            chunk.binary_search_by(|entry| entry.record.name().cmp(name))
        });
        (chunk_index, index)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Entry> {
        match self.find(name) {
            (chunk, Ok(index)) => Some(&self.chunks[chunk][index]),
            _ => None,
        }
    }

    fn get_mut(&mut self, name: &str) -> Option<&mut Entry> {
        match self.find(name) {
            (chunk, Ok(index)) => Some(&mut Arc::make_mut(&mut self.chunks[chunk])[index]),
            _ => None,
        }
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }

    fn insert(&mut self, entry: Entry) {
        let (chunk_index, index) = self.find(entry.record.name());
        let (Ok(index) | Err(index)) = index;
        let is_last = chunk_index + 1 >= self.chunks.len();
        let Some(chunk) = self.chunks.get_mut(chunk_index) else {
            self.chunks.push(Arc::new(vec![entry]));
            return;
        };
        if chunk.len() < MAX_CHUNK_ENTRIES {
            Arc::make_mut(chunk).insert(index, entry);
        } else if is_last && index == MAX_CHUNK_ENTRIES {
            // Start a new chunk instead of splitting, so that in-order inserts produce full chunks.
            self.chunks.push(Arc::new(vec![entry]));
        } else {
            let first = Arc::make_mut(chunk);
            let mut second = first.split_off(MAX_CHUNK_ENTRIES / 2);
            match index.checked_sub(MAX_CHUNK_ENTRIES / 2) {
                Some(index) => second.insert(index, entry),
                None => first.insert(index, entry),
            }
            self.chunks.insert(chunk_index + 1, Arc::new(second));
        }
    }

    fn remove(&mut self, name: &str) -> Option<Entry> {
        let (chunk_index, Ok(index)) = self.find(name) else {
            return None;
        };
        let chunk = Arc::make_mut(&mut self.chunks[chunk_index]);
        let removed = chunk.remove(index);
        if chunk.is_empty() {
            self.chunks.remove(chunk_index);
        } else if chunk.len() < MIN_CHUNK_ENTRIES {
            self.merge_chunks(chunk_index);
        }
        Some(removed)
    }

    /// Merges a chunk with its neighbor if the result is at most half full. The neighbor is the
    /// next chunk, or the previous chunk if there is no next one.
    fn merge_chunks(&mut self, chunk_index: usize) {
        let first = chunk_index.min(self.chunks.len().saturating_sub(2));
        let Some([one, next]) = self.chunks.get(first..first + 2) else {
            return;
        };
        if one.len() + next.len() <= MAX_CHUNK_ENTRIES / 2 {
            let merged = one.iter().chain(&**next).cloned().collect();
            self.chunks[first] = Arc::new(merged);
            self.chunks.remove(first + 1);
        }
    }
}

/// A position in a snapshot of a node's children.
#[derive(Debug)]
pub(super) struct Cursor {
    dir: Option<Arc<Dir>>,
    chunk: usize,
    /// The index of the next entry in that chunk.
    offset: usize,
}

impl Cursor {
    pub(super) fn new(dir: Option<Arc<Dir>>) -> Self {
        Self {
            dir,
            chunk: 0,
            offset: 0,
        }
    }

    fn chunk(&self) -> Option<&Arc<Vec<Entry>>> {
        self.dir.as_ref()?.chunks.get(self.chunk)
    }

    pub(super) fn peek(&self) -> Option<&Entry> {
        Some(&self.chunk()?[self.offset])
    }

    pub(super) fn advance_if(&mut self, advance: bool) {
        if advance {
            self.offset += 1;
        }
        if self.chunk().is_some_and(|chunk| chunk.len() == self.offset) {
            self.chunk += 1;
            self.offset = 0;
        }
    }

    /// Advances both cursors past any chunks that the snapshots share.
    pub(super) fn skip_shared(&mut self, other: &mut Self) {
        while let Some((chunk, other_chunk)) = self.chunk().zip(other.chunk())
            && self.offset == 0
            && other.offset == 0
            && Arc::ptr_eq(chunk, other_chunk)
        {
            self.chunk += 1;
            other.chunk += 1;
        }
    }
}

impl Drop for Dir {
    /// Drops the subtree iteratively to avoid overflowing the stack.
    fn drop(&mut self) {
        let mut stack = std::mem::take(&mut self.chunks);
        while let Some(chunk) = stack.pop() {
            for entry in Arc::into_inner(chunk).into_iter().flatten() {
                if let Some(mut dir) = entry.children.and_then(Arc::into_inner) {
                    stack.append(&mut dir.chunks);
                }
            }
        }
    }
}

/// Iterates over the descendants of `entry` in depth-first pre-order.
fn descendants<'t>(entry: &'t Entry) -> impl Iterator<Item = (&'t Arc<str>, &'t Entry)> {
    let children = |entry: &'t Entry| {
        let dir = entry.children.as_deref()?;
        Some((&dir.prefix, dir.entries()))
    };
    // The children that have not been visited yet, at each depth.
    let mut levels: Vec<_> = children(entry).into_iter().collect();
    std::iter::from_fn(move || {
        loop {
            let (prefix, mut entries) = levels.pop()?;
            if let Some(entry) = entries.next() {
                levels.push((prefix, entries));
                levels.extend(children(entry));
                return Some((prefix, entry));
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use zk_client::Stat;

    use super::*;

    fn set(tree: &mut Tree, path: &str) {
        tree.set(path, |name| Record::new(name, &Stat::default(), b""));
    }

    fn names(tree: &Tree) -> Vec<&str> {
        tree.walk().map(|(_, entry)| entry.record.name()).collect()
    }

    #[test]
    fn children_stay_sorted_across_chunk_splits_and_merges() {
        let number = |i: usize| i * 7_919 % 10_000;
        let name = |number: usize| format!("{number:04}");
        let mut tree = Tree::new(ZPath::ROOT);
        set(&mut tree, "/");
        for i in 0..10_000 {
            set(&mut tree, &format!("/{}", name(number(i))));
        }
        let before = tree.clone();
        let all: Vec<_> = (0..10_000).map(name).collect();
        assert_eq!(names(&tree)[1..], all);
        for i in 0..9_900 {
            assert!(tree.remove(&format!("/{}", name(number(i)))));
        }
        let mut remaining: Vec<_> = (9_900..10_000).map(|i| name(number(i))).collect();
        remaining.sort();
        assert_eq!(names(&tree)[1..], remaining);
        assert_eq!((tree.len(), before.len()), (101, 10_001));
        assert_eq!(names(&before)[1..], all);
        // Chunks must have been merged as the tree shrank from 10,000 children to 100.
        let dir = tree.root().unwrap().children.as_ref().unwrap();
        assert!(dir.chunks.len() < 10, "{}", dir.chunks.len());
    }

    /// A recursive drop of this tree would overflow the thread's small stack.
    #[test]
    fn dropping_deep_tree_does_not_overflow_stack() {
        let mut tree = Tree::new(ZPath::ROOT);
        let mut path = String::from("/");
        set(&mut tree, &path);
        for level in 1..600 {
            path.push_str(if level == 1 { "a" } else { "/a" });
            set(&mut tree, &path);
        }
        assert_eq!((names(&tree).len(), tree.len()), (600, 600));
        let work = move || drop(tree);
        let thread = std::thread::Builder::new()
            .stack_size(32 * 1024)
            .spawn(work);
        thread.unwrap().join().unwrap();
    }
}
