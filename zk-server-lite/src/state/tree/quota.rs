//! Tracks which paths have a quota.
//!
//! If several of a node's ancestors have a quota, only the deepest one applies. See
//! [`zk_proto::quota`] for the format of the quota nodes.

use std::collections::BTreeSet;

use hashbrown::HashTable;

use super::path_hash::PathHasher;

/// The set of paths that have a quota.
#[derive(Debug, Default)]
pub struct Quotas {
    hasher: PathHasher,
    paths: HashTable<Box<str>>,
}

impl Quotas {
    /// Returns `true` if no path has a quota.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    /// Returns the path whose quota applies to `path`, if any.
    ///
    /// This is either `path` itself or its nearest ancestor with a quota.
    #[must_use]
    pub fn covering<'a>(&self, path: &'a str) -> Option<&'a str> {
        if self.paths.is_empty() {
            return None;
        }
        let own = (path, self.hasher.hash(path));
        let find_quota = |(candidate, hash): &(&str, u64)| {
            self.paths.find(*hash, |entry| **entry == **candidate)
        };
        if find_quota(&own).is_some() {
            return Some(path);
        }
        let covering = self
            .hasher
            .ancestors(path)
            .filter(|ancestor| find_quota(ancestor).is_some());
        covering.last().map(|(ancestor, _)| ancestor)
    }

    /// Returns all paths that have a quota, in sorted order.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        // tidy: any order is fine because the paths are sorted here.
        let sorted: BTreeSet<&str> = self.paths.iter().map(|path| &**path).collect();
        sorted.into_iter()
    }

    pub(super) fn insert(&mut self, path: &str) {
        let hasher = &self.hasher;
        self.paths
            .entry(
                hasher.hash(path),
                |entry| **entry == *path,
                |entry| hasher.hash(entry),
            )
            .or_insert_with(|| path.into());
    }

    pub(super) fn remove(&mut self, path: &str) {
        let hash = self.hasher.hash(path);
        if let Ok(entry) = self.paths.find_entry(hash, |entry| **entry == *path) {
            entry.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_lookup_returns_deepest_matching_path() {
        let mut quotas = Quotas::default();
        assert_eq!(quotas.covering("/a/b"), None);
        quotas.insert("/a");
        quotas.insert("/a/b");
        assert_eq!(quotas.covering("/a/b/c"), Some("/a/b"));
        assert_eq!(quotas.covering("/a/bc"), Some("/a"));
        assert_eq!(quotas.covering("/ab"), None);
    }
}
