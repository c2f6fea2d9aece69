//! A sharded hash table that keeps resize pauses short.
//!
//! An unsharded hash table moves all of its entries when it grows. With four million nodes, that
//! stalls the server for 50 ms. Shards fill up at different times, and each resize moves only one
//! shard's entries.

use hashbrown::HashTable;

/// The number of shards, which must be a power of two no greater than 2^9.
///
/// Only hash bits 48 to 56 are available for the shard index, because each table uses the top seven
/// bits internally. More shards would also spread a small tree over more cache lines.
const SHARD_COUNT: usize = 64;

/// A hash table split into shards that resize independently.
#[derive(Debug)]
pub(crate) struct ShardedMap<T>(Box<[HashTable<T>]>);

impl<T> Default for ShardedMap<T> {
    fn default() -> Self {
        Self((0..SHARD_COUNT).map(|_| HashTable::new()).collect())
    }
}

impl<T> ShardedMap<T> {
    /// Returns the shard for `hash`.
    ///
    /// The shard is chosen from the middle bits of the hash, because each table uses the low bits
    /// to select a bucket and the top bits to distinguish entries.
    pub(crate) fn shard(&self, hash: u64) -> &HashTable<T> {
        &self.0[(hash >> 48) as usize % SHARD_COUNT]
    }

    /// Returns a mutable reference to the shard for `hash`.
    pub(crate) fn shard_mut(&mut self, hash: u64) -> &mut HashTable<T> {
        &mut self.0[(hash >> 48) as usize % SHARD_COUNT]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resize_moves_only_a_small_fraction_of_entries() {
        const COUNT: u64 = 200_000;
        let hash = |number: &u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut map = ShardedMap::default();
        let mut max_rehashed = 0;
        for number in 0..COUNT {
            let shard = map.shard_mut(hash(&number));
            let (length, capacity) = (shard.len(), shard.capacity());
            shard.insert_unique(hash(&number), number, hash);
            if shard.capacity() != capacity {
                max_rehashed = max_rehashed.max(length as u64);
            }
        }
        assert!((1..COUNT / 50).contains(&max_rehashed), "{max_rehashed}");
        let found = |number| {
            map.shard(hash(&number))
                .find(hash(&number), |entry| *entry == number)
        };
        assert!((0..COUNT).all(|number| found(number).is_some()) && found(COUNT).is_none());
    }
}
