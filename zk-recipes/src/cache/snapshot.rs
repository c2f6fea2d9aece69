//! [`Snapshot`]: a sorted, copy-on-write list of values that were parsed from sibling nodes.
//!
//! The entries are stored in chunks that clones share. A change copies at most two chunks and the
//! list of chunks, and comparing two clones skips the chunks that they still share.

use std::cmp::Ordering;
use std::iter::FusedIterator;
use std::ops::Index;
use std::sync::Arc;
use std::{fmt, slice};

use super::tree_cache::node::CachedNode;

/// The maximum number of entries per chunk, which is about the square root of the largest expected
/// snapshot.
const MAX_CHUNK_ENTRIES: usize = 256;

/// An immutable list of a group's members or a service's instances, sorted by node name.
///
/// The node name is the member's or instance's id, unless Curator appended a sequence number to it.
///
/// Cloning takes constant time, and lookups take logarithmic time. Successive snapshots share their
/// unchanged entries, so it is cheap to keep one, even for a very large group.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// let ada = zk_recipes::nodes::GroupMember::join(&client, "/workers", "ada", "idle")?;
/// ada.wait_created().await?;
///
/// let members = ada.group().changes().next().await.ok_or("closed")??.members;
/// assert_eq!(members[0].id, "ada");
/// assert_eq!(members.get("ada").ok_or("not a member")?.data, "idle");
/// # Ok(()) }
/// ```
pub struct Snapshot<T> {
    chunks: Arc<Vec<Chunk<T>>>,
}

/// A non-empty run of entries.
struct Chunk<T> {
    /// The number of entries in earlier chunks.
    start: usize,
    entries: Arc<Vec<Arc<Entry<T>>>>,
}

/// A value and the node that it was parsed from.
#[derive(Debug)]
pub(crate) struct Entry<T> {
    pub(crate) node: CachedNode,
    pub(crate) value: T,
}

/// The difference between two snapshots for one name.
#[derive(Debug)]
pub(crate) enum Delta<T> {
    Added(Arc<Entry<T>>),
    Removed(Arc<Entry<T>>),
    Changed {
        #[cfg_attr(
            not(feature = "discovery"),
            expect(dead_code, reason = "only service discovery reads it")
        )]
        old: Arc<Entry<T>>,
        new: Arc<Entry<T>>,
    },
}

impl<T> Snapshot<T> {
    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.chunks.last().map_or(0, Chunk::end)
    }

    /// Returns `true` if there are no entries.
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Returns the entry with the lowest name, or `None` if the snapshot is empty.
    pub fn first(&self) -> Option<&T> {
        self.iter().next()
    }

    /// Returns the entry for the node called `name`, if there is one.
    pub fn get(&self, name: &str) -> Option<&T> {
        self.entry(name).map(|entry| &entry.value)
    }

    /// Returns an iterator over the entries, in name order.
    pub fn iter(&self) -> SnapshotIter<'_, T> {
        SnapshotIter {
            chunks: self.chunks.iter(),
            entries: [].iter(),
            remaining: self.len(),
        }
    }

    /// Copies the entries into a `Vec`.
    pub fn to_vec(&self) -> Vec<T>
    where
        T: Clone,
    {
        self.iter().cloned().collect()
    }

    pub(crate) fn entry(&self, name: &str) -> Option<&Entry<T>> {
        let (chunk, index) = self.search(name);
        Some(&self.chunks.get(chunk)?.entries[index.ok()?])
    }

    /// Returns the index of the chunk where `name` belongs, and its position in that chunk.
    fn search(&self, name: &str) -> (usize, Result<usize, usize>) {
        let after = self
            .chunks
            .partition_point(|chunk| chunk.first_name() <= name);
        let index = after.saturating_sub(1);
        let position = self.chunks.get(index).map_or(Err(0), |chunk| {
            chunk
                .entries
                .binary_search_by(|entry| entry.node.name().cmp(name))
        });
        (index, position)
    }

    /// Adds `entry`, replacing any entry with the same name.
    pub(crate) fn insert(&mut self, entry: Arc<Entry<T>>) {
        let (index, position) = self.search(entry.node.name());
        let chunks = Arc::make_mut(&mut self.chunks);
        let Some(chunk) = chunks.get_mut(index) else {
            chunks.push(Chunk::new(0, vec![entry]));
            return;
        };
        let entries = Arc::make_mut(&mut chunk.entries);
        match position {
            Ok(position) => {
                entries[position] = entry;
                return;
            }
            Err(position) => entries.insert(position, entry),
        }
        if entries.len() > MAX_CHUNK_ENTRIES {
            let second = entries.split_off(MAX_CHUNK_ENTRIES / 2);
            chunks.insert(index + 1, Chunk::new(0, second));
        }
        renumber(chunks, index);
    }

    /// Removes the entry called `name`, if there is one.
    pub(crate) fn remove(&mut self, name: &str) {
        let (index, Ok(position)) = self.search(name) else {
            return;
        };
        let chunks = Arc::make_mut(&mut self.chunks);
        Arc::make_mut(&mut chunks[index].entries).remove(position);
        // Merge small neighbors, so that the list of chunks stays short.
        let first = index.saturating_sub(1);
        let is_small = |first: &usize| {
            let pair = chunks.get(*first..*first + 2);
            pair.is_some_and(|pair| {
                pair[0].entries.len() + pair[1].entries.len() <= MAX_CHUNK_ENTRIES / 2
            })
        };
        if chunks[index].entries.is_empty() {
            chunks.remove(index);
        } else if let Some(small) = [first, index].into_iter().find(is_small) {
            let second = chunks.remove(small + 1);
            Arc::make_mut(&mut chunks[small].entries).extend_from_slice(&second.entries);
        }
        renumber(chunks, first);
    }

    /// Returns an iterator over the node names, in order.
    #[cfg(feature = "discovery")]
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        let entries = self.chunks.iter().flat_map(|chunk| chunk.entries.iter());
        entries.map(|entry| entry.node.name())
    }

    /// Returns the entries for which `keep` returns `true`.
    #[cfg(any(feature = "discovery", test))]
    pub(crate) fn filter(&self, mut keep: impl FnMut(&T) -> bool) -> Self {
        let entries = self.chunks.iter().flat_map(|chunk| chunk.entries.iter());
        let mut kept = entries
            .filter(|entry| keep(&entry.value))
            .cloned()
            .peekable();
        let mut chunks = Vec::new();
        while kept.peek().is_some() {
            let start = chunks.last().map_or(0, Chunk::end);
            chunks.push(Chunk::new(
                start,
                kept.by_ref().take(MAX_CHUNK_ENTRIES).collect(),
            ));
        }
        Self {
            chunks: Arc::new(chunks),
        }
    }

    /// Returns the changes that turn `self` into `newer`, in name order.
    pub(crate) fn diff(&self, newer: &Self) -> Vec<Delta<T>> {
        if Arc::ptr_eq(&self.chunks, &newer.chunks) {
            return Vec::new();
        }
        let mut old_chunks = Vec::new();
        let mut new_chunks = Vec::new();
        let order = |old: &&Chunk<T>, new: &&Chunk<T>| {
            if Arc::ptr_eq(&old.entries, &new.entries) {
                Ordering::Equal
            } else {
                old.first_name().cmp(new.first_name()).then(Ordering::Less)
            }
        };
        for pair in merge_join(self.chunks.iter(), newer.chunks.iter(), order) {
            match pair {
                (Some(old), None) => old_chunks.push(&*old.entries),
                (None, Some(new)) => new_chunks.push(&*new.entries),
                _ => {}
            }
        }
        let old = old_chunks.into_iter().flatten();
        let new = new_chunks.into_iter().flatten();
        let pairs = merge_join(old, new, |old, new| old.node.name().cmp(new.node.name()));
        let deltas = pairs.filter_map(|pair| match pair {
            (Some(old), Some(new)) => (!Arc::ptr_eq(old, new)).then(|| Delta::Changed {
                old: Arc::clone(old),
                new: Arc::clone(new),
            }),
            (Some(old), None) => Some(Delta::Removed(Arc::clone(old))),
            (None, new) => new.cloned().map(Delta::Added),
        });
        deltas.collect()
    }
}

/// Recomputes the start of each chunk from `first` onward.
fn renumber<T>(chunks: &mut [Chunk<T>], first: usize) {
    let (before, rest) = chunks.split_at_mut(first);
    let mut start = before.last().map_or(0, Chunk::end);
    for chunk in rest {
        chunk.start = start;
        start = chunk.end();
    }
}

/// Merges two sorted sequences, and pairs up the items that compare equal.
fn merge_join<I: Iterator>(
    left: I,
    right: I,
    order: impl Fn(&I::Item, &I::Item) -> Ordering,
) -> impl Iterator<Item = (Option<I::Item>, Option<I::Item>)> {
    let mut left = left.peekable();
    let mut right = right.peekable();
    std::iter::from_fn(move || {
        let order = match (left.peek(), right.peek()) {
            (None, None) => return None,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(left), Some(right)) => order(left, right),
        };
        Some((
            left.next_if(|_| order.is_le()),
            right.next_if(|_| order.is_ge()),
        ))
    })
}

impl<T> Chunk<T> {
    fn new(start: usize, entries: Vec<Arc<Entry<T>>>) -> Self {
        Self {
            start,
            entries: Arc::new(entries),
        }
    }

    fn first_name(&self) -> &str {
        self.entries[0].node.name()
    }

    fn end(&self) -> usize {
        self.start + self.entries.len()
    }
}

impl<T> Clone for Chunk<T> {
    fn clone(&self) -> Self {
        Self {
            start: self.start,
            entries: Arc::clone(&self.entries),
        }
    }
}

impl<T> Clone for Snapshot<T> {
    fn clone(&self) -> Self {
        Self {
            chunks: Arc::clone(&self.chunks),
        }
    }
}

impl<T> Default for Snapshot<T> {
    fn default() -> Self {
        Self {
            chunks: Arc::default(),
        }
    }
}

impl<T: fmt::Debug> fmt::Debug for Snapshot<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self).finish()
    }
}

impl<T: PartialEq> PartialEq for Snapshot<T> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other)
    }
}

impl<T: Eq> Eq for Snapshot<T> {}

/// Returns the entry at a position. Panics if the position is out of bounds.
impl<T> Index<usize> for Snapshot<T> {
    type Output = T;

    fn index(&self, index: usize) -> &T {
        let len = self.len();
        assert!(
            index < len,
            "index {index} is out of bounds for a snapshot of {len} entries"
        );
        let chunk = &self.chunks[self.chunks.partition_point(|chunk| chunk.end() <= index)];
        &chunk.entries[index - chunk.start].value
    }
}

#[cfg(feature = "serde")]
impl<T: serde::Serialize> serde::Serialize for Snapshot<T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self)
    }
}

impl<'a, T> IntoIterator for &'a Snapshot<T> {
    type Item = &'a T;
    type IntoIter = SnapshotIter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// An iterator over a [`Snapshot`], created by [`Snapshot::iter`].
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct SnapshotIter<'a, T> {
    chunks: slice::Iter<'a, Chunk<T>>,
    entries: slice::Iter<'a, Arc<Entry<T>>>,
    remaining: usize,
}

impl<'a, T> Iterator for SnapshotIter<'a, T> {
    type Item = &'a T;

    fn next(&mut self) -> Option<&'a T> {
        if self.entries.len() == 0 {
            self.entries = self.chunks.next()?.entries.iter();
        }
        self.remaining -= 1;
        self.entries.next().map(|entry| &entry.value)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl<T> ExactSizeIterator for SnapshotIter<'_, T> {}

impl<T> FusedIterator for SnapshotIter<'_, T> {}

impl<T> Clone for SnapshotIter<'_, T> {
    fn clone(&self) -> Self {
        Self {
            chunks: self.chunks.clone(),
            entries: self.entries.clone(),
            remaining: self.remaining,
        }
    }
}

impl<T> fmt::Debug for SnapshotIter<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotIter")
            .field("remaining", &self.remaining)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::assert_matches;
    use std::collections::BTreeMap;

    use zk_client::Stat;

    use super::*;
    use crate::cache::tree_cache::record::Record;

    pub(crate) fn entry<T>(name: &str, value: T) -> Arc<Entry<T>> {
        let node = CachedNode::new(&"/".into(), &Record::new(name, &Stat::default(), b""));
        Arc::new(Entry { node, value })
    }

    #[test]
    fn snapshot_and_its_diffs_match_a_map_while_it_grows_and_shrinks() {
        let seed = testkit::seed();
        let mut rng = fastrand::Rng::with_seed(seed);
        let (mut snapshot, mut model) = (Snapshot::default(), BTreeMap::new());
        let mut replayed = BTreeMap::new();
        for round in 0..120 {
            let before = snapshot.clone();
            for _ in 0..rng.usize(..200) {
                let name = rng.u32(..1_500).to_string();
                if round < 40 && rng.u8(..4) > 0 {
                    let value = rng.u64(..);
                    snapshot.insert(entry(&name, value));
                    model.insert(name, value);
                } else {
                    snapshot.remove(&name);
                    model.remove(&name);
                }
            }
            assert!(before.iter().eq(replayed.values()), "seed {seed}");
            for delta in before.diff(&snapshot) {
                let (found, expected) = match delta {
                    Delta::Added(new) => {
                        (replayed.insert(new.node.name().to_owned(), new.value), None)
                    }
                    Delta::Removed(old) => (replayed.remove(old.node.name()), Some(old.value)),
                    Delta::Changed { old, new } => (
                        replayed.insert(new.node.name().to_owned(), new.value),
                        Some(old.value),
                    ),
                };
                assert_eq!(found, expected, "seed {seed}");
            }
            assert_eq!(
                (&replayed, snapshot.len()),
                (&model, model.len()),
                "seed {seed}"
            );
            for (index, (name, value)) in model.iter().enumerate() {
                assert_eq!(
                    (&snapshot[index], snapshot.get(name)),
                    (value, Some(value)),
                    "seed {seed}"
                );
            }
            let is_even = |value: &u64| value.is_multiple_of(2);
            let even = snapshot.filter(is_even);
            let even = (0..even.len()).map(|index| even[index]);
            assert!(
                even.eq(model.values().copied().filter(is_even)),
                "seed {seed}"
            );
        }
        assert!(snapshot.chunks.len() <= 1, "seed {seed}");
    }

    #[test]
    fn change_to_large_snapshot_copies_only_one_chunk() {
        let mut snapshot = Snapshot::default();
        for number in 0..100_000 {
            snapshot.insert(entry(&format!("{number:06}"), number));
        }
        let before = snapshot.clone();
        snapshot.remove("050000");
        let unshared = |chunk: &&Chunk<_>| Arc::strong_count(&chunk.entries) == 1;
        assert_eq!(snapshot.chunks.iter().filter(unshared).count(), 1);
        assert_matches!(&before.diff(&snapshot)[..], [Delta::Removed(old)] if old.value == 50_000);
    }
}
