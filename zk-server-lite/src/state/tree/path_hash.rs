//! Keyed hashing of znode paths.
//!
//! Clients choose the paths, so each hash table uses SipHash with a random key to resist HashDoS.
//! The tables are never iterated, so the key does not make the server's behavior nondeterministic.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};

use siphasher::sip::SipHasher13;

/// A randomly keyed hasher for znode paths.
///
/// [`ancestors`](Self::ancestors) hashes a path piece by piece, so the result must not depend on
/// how the input is split. The standard library's hasher does not guarantee this.
#[derive(Debug, Clone)]
pub(crate) struct PathHasher(SipHasher13);

impl Default for PathHasher {
    fn default() -> Self {
        let random = RandomState::new();
        Self(SipHasher13::new_with_keys(
            random.hash_one(0_u8),
            random.hash_one(1_u8),
        ))
    }
}

impl PathHasher {
    pub(crate) fn hash(&self, path: &str) -> u64 {
        self.0.hash(path.as_bytes())
    }

    /// Returns the ancestors of `path` with their hashes, starting at the root.
    ///
    /// All hashes are computed in a single pass. Hashing each ancestor separately would take
    /// quadratic time.
    pub(crate) fn ancestors<'p>(&self, path: &'p str) -> impl Iterator<Item = (&'p str, u64)> {
        let mut hasher = self.0;
        let mut hashed = 0;
        let slashes = path.match_indices('/').filter(|_| path.len() > 1);
        slashes.map(move |(slash, _)| {
            // An ancestor's path excludes the trailing slash, except for the root (`/`).
            let end = slash.max(1);
            hasher.write(&path.as_bytes()[hashed..end]);
            hashed = end;
            (&path[..end], hasher.finish())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ancestor_hashes_match_directly_computed_hashes() {
        let hasher = PathHasher::default();
        let ancestors = |path| hasher.ancestors(path).collect::<Vec<_>>();
        let with_hash = |path| (path, hasher.hash(path));
        assert_eq!(ancestors("/"), []);
        assert_eq!(ancestors("/a"), [with_hash("/")]);
        assert_eq!(
            ancestors("/a/1234567/12345678/b/c"),
            [
                with_hash("/"),
                with_hash("/a"),
                with_hash("/a/1234567"),
                with_hash("/a/1234567/12345678"),
                with_hash("/a/1234567/12345678/b")
            ]
        );
    }

    #[test]
    fn each_hasher_has_distinct_random_key() {
        let (one, other) = (PathHasher::default(), PathHasher::default());
        assert_ne!(one.hash("/a"), other.hash("/a"));
        assert_eq!(one.hash("/a"), one.hash("/a"));
    }
}
