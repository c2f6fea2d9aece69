//! A hash table that consists of several smaller ones.
//!
//! When a hash table is full, it moves all its entries to a larger one. With four million nodes that takes 50 ms, and
//! everybody waits. The parts of this table become full at different times, and each moves only its own entries.

use hashbrown::HashTable;

/// A power of two, of at most 2^9: a part is chosen by the bits from 48 on, of which a table needs the highest. With more of
/// them a small tree would lie in more lines of the processor's cache.
const SHARD_COUNT: usize = 64;

/// See the [module page](self).
#[derive(Debug)]
pub(crate) struct ShardedMap<T>(Box<[HashTable<T>]>);

impl<T> Default for ShardedMap<T> {
    fn default() -> Self {
        Self((0..SHARD_COUNT).map(|_| HashTable::new()).collect())
    }
}

impl<T> ShardedMap<T> {
    /// The part that entries of a hash are in. A table finds their places by the low bits, and tells them apart by the
    /// highest.
    pub(crate) fn shard(&self, hash: u64) -> &HashTable<T> {
        &self.0[(hash >> 48) as usize % SHARD_COUNT]
    }

    /// As [`shard`](Self::shard), to be changed.
    pub(crate) fn shard_mut(&mut self, hash: u64) -> &mut HashTable<T> {
        &mut self.0[(hash >> 48) as usize % SHARD_COUNT]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn insert_rehashes_only_one_small_shard() {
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
