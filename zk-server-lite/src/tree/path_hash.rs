//! A fast keyed hash function for paths.
//!
//! A write performs about fifteen path lookups, and with the standard library's SipHash, hashing
//! accounted for a quarter of the instructions in a create. This function applies a folded multiply
//! to eight bytes at a time, like foldhash and wyhash.
//!
//! Clients choose the paths, so each table uses a random key to prevent deliberate collisions. The
//! key does not affect determinism, because nothing depends on a table's iteration order.

use std::hash::{BuildHasher, Hasher, RandomState};

/// An odd constant with no bit pattern, taken from the digits of pi.
const MULTIPLIER: u64 = 0x243f_6a88_85a3_08d3;

/// A builder of [`PathHasher`]s that share one random key.
#[derive(Debug, Clone)]
pub(crate) struct PathHashBuilder {
    key0: u64,
    key1: u64,
}

impl Default for PathHashBuilder {
    fn default() -> Self {
        let random = RandomState::new();
        Self {
            key0: random.hash_one(0_u8),
            key1: random.hash_one(1_u8),
        }
    }
}

impl BuildHasher for PathHashBuilder {
    type Hasher = PathHasher;

    fn build_hasher(&self) -> PathHasher {
        PathHasher {
            state: self.key0,
            key1: self.key1,
        }
    }
}

/// The path hasher described in the [module documentation](self).
#[derive(Debug)]
pub(crate) struct PathHasher {
    state: u64,
    key1: u64,
}

impl PathHashBuilder {
    /// Returns each ancestor of `path` with its hash, starting at the root.
    ///
    /// This makes a single pass over the path. Hashing each prefix separately would take quadratic
    /// time.
    pub(crate) fn ancestors<'p>(&self, path: &'p str) -> impl Iterator<Item = (&'p str, u64)> {
        let bytes = path.as_bytes();
        let mut hasher = self.build_hasher();
        // `consumed` counts the bytes hashed so far, in whole 8-byte words. `from` is the index
        // just past the previous slash.
        let (mut consumed, mut from) = (0, 1);
        let below_root = std::iter::from_fn(move || {
            let slash = from + bytes.get(from..)?.iter().position(|byte| *byte == b'/')?;
            from = slash + 1;
            let (words, rest) = bytes[consumed..slash].as_chunks::<8>();
            hasher.write_words(words);
            consumed = slash - rest.len();
            Some((
                &path[..slash],
                hasher.with_tail(rest, slash).with_str_terminator().finish(),
            ))
        });
        let root = (path.len() > 1).then(|| ("/", self.hash_one("/")));
        root.into_iter().chain(below_root)
    }
}

fn fold(a: u64, b: u64) -> u64 {
    let wide = u128::from(a) * u128::from(b);
    (wide as u64) ^ (wide >> 64) as u64
}

impl PathHasher {
    fn write_words(&mut self, words: &[[u8; 8]]) {
        for word in words {
            self.state = fold(
                self.state ^ u64::from_le_bytes(*word),
                self.key1 ^ MULTIPLIER,
            );
        }
    }

    /// Returns the state after hashing `rest`, the final partial word of a `length`-byte input.
    fn with_tail(&self, rest: &[u8], length: usize) -> Self {
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        // Mixing in the length distinguishes `a` from `a\0`.
        let state = fold(
            self.state ^ u64::from_le_bytes(last),
            self.key1.wrapping_add(length as u64) ^ MULTIPLIER.rotate_left(32),
        );
        Self { state, ..*self }
    }

    /// Hashes the terminator byte that the standard library appends when hashing a `str`.
    fn with_str_terminator(mut self) -> Self {
        self.write_u8(0xff);
        self
    }
}

impl Hasher for PathHasher {
    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks::<8>();
        self.write_words(words);
        *self = self.with_tail(rest, bytes.len());
    }

    fn write_u8(&mut self, byte: u8) {
        // This is only used for the `str` terminator. The length is already mixed in, so an XOR is
        // enough.
        self.state ^= u64::from(byte);
    }

    fn finish(&self) -> u64 {
        fold(self.state, self.key1 | 1)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn similar_paths_spread_over_all_hash_bits() {
        let hasher = PathHashBuilder::default();
        let mut low = HashSet::new();
        let mut high = HashSet::new();
        for number in 0..10_000 {
            let hash = hasher.hash_one(format!("/parent/node-{number:010}").as_str());
            low.insert(hash as u32);
            high.insert(hash >> 32);
        }
        // With 10,000 samples from 2^32 values, allow a few chance collisions but not systematic
        // ones.
        assert!(
            low.len() > 9_990 && high.len() > 9_990,
            "{} {}",
            low.len(),
            high.len()
        );
    }

    #[test]
    fn ancestor_hashes_match_directly_computed_hashes() {
        let hasher = PathHashBuilder::default();
        let ancestors = |path| hasher.ancestors(path).collect::<Vec<_>>();
        let with_hash = |path| (path, hasher.hash_one(path));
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
    fn each_builder_has_distinct_random_key() {
        let (one, other) = (PathHashBuilder::default(), PathHashBuilder::default());
        assert_ne!(one.hash_one("/a"), other.hash_one("/a"));
        assert_eq!(one.hash_one("/a"), one.hash_one("/a"));
    }

    #[test]
    fn trailing_zero_byte_changes_hash() {
        let hasher = PathHashBuilder::default();
        assert_ne!(hasher.hash_one("/a"), hasher.hash_one("/a\0"));
        assert_ne!(hasher.hash_one(""), hasher.hash_one("\0"));
    }
}
