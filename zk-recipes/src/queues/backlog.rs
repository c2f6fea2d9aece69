//! A consumer's local view of a queue, and its policy for choosing which items to claim next.
//!
//! This module performs no I/O. The caller passes in the node names, claim results, current time
//! and random numbers.
//!
//! Invariants:
//!
//! * Each item has at most one claim attempt in flight, and no new attempt is made while this
//!   consumer holds the claim.
//! * An item claimed by another consumer is retried only after that claim is gone.
//! * Without contention, items are claimed in queue order. Under contention, a consumer starts at a
//!   random offset among items of equal priority, so that consumers do not all race for the same
//!   items.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::names::{ItemKey, Kind};

/// The maximum range of the random offset at which a consumer starts claiming items under
/// contention.
const MAX_SPREAD: usize = 1024;
/// The initial delay before a consumer tries to reclaim an item that it has released. The delay
/// doubles with each release, up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// The maximum time to sleep while waiting for a delayed item. The sleep is capped because the wall
/// clock may be adjusted in the meantime.
const WALL_CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The current time on both the wall clock and the monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Now {
    /// The wall-clock time in milliseconds since the Unix epoch. The names of delayed items use the
    /// same unit.
    pub(super) wall_ms: i64,
    pub(super) monotonic: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    ThisConsumer,
    OtherConsumer,
}

/// The retry backoff for an item that this consumer delivered and then released.
#[derive(Clone, Copy, Debug)]
struct Backoff {
    attempts: u32,
    until: Duration,
}

#[derive(Debug)]
pub(super) struct Backlog {
    kind: Kind,
    /// The items that, as far as this consumer knows, are unclaimed.
    available: BTreeSet<ItemKey>,
    claimed: BTreeMap<ItemKey, Owner>,
    backoffs: BTreeMap<ItemKey, Backoff>,
    /// The number of items at the front of the queue from which a random starting point is chosen.
    spread: usize,
}

impl Backlog {
    pub(super) fn new(kind: Kind) -> Self {
        Self {
            kind,
            available: BTreeSet::new(),
            claimed: BTreeMap::new(),
            backoffs: BTreeMap::new(),
            spread: 1,
        }
    }

    /// Updates the backlog from a complete list of the queue's child nodes.
    ///
    /// Returns the name of a child that is not a valid queue item, or `None` if all children are
    /// valid.
    pub(super) fn on_listed(&mut self, names: &[String]) -> Option<String> {
        let mut non_item = None;
        let mut all = BTreeSet::new();
        for name in names {
            match self.kind.parse_key(name) {
                Some(key) => drop(all.insert(key)),
                None => non_item = Some(name.clone()),
            }
        }
        self.claimed.retain(|key, _| all.contains(key));
        self.backoffs.retain(|key, _| all.contains(key));
        all.retain(|key| !self.claimed.contains_key(key));
        self.available = all;
        non_item
    }

    pub(super) fn on_added(&mut self, name: &str) {
        if let Some(key) = self.kind.parse_key(name)
            && !self.claimed.contains_key(&key)
        {
            self.available.insert(key);
        }
    }

    pub(super) fn on_removed(&mut self, name: &str) {
        if let Some(key) = self.kind.parse_key(name) {
            self.remove(&key);
        }
    }

    pub(super) fn remove(&mut self, key: &ItemKey) {
        self.available.remove(key);
        self.claimed.remove(key);
        self.backoffs.remove(key);
    }

    fn is_backing_off(&self, key: &ItemKey, now: Now) -> bool {
        let backoff = self.backoffs.get(key);
        backoff.is_some_and(|backoff| backoff.until > now.monotonic)
    }

    fn is_due(&self, key: &ItemKey, now: Now) -> bool {
        self.kind != Kind::Delay || key.rank <= now.wall_ms
    }

    /// Selects up to `count` items for this consumer to claim, and marks them as reserved.
    ///
    /// Each item stays reserved until the caller reports the outcome of its claim.
    pub(super) fn reserve(&mut self, count: usize, now: Now, random: usize) -> Vec<ItemKey> {
        let offset = random % self.spread;
        // Delayed items are sorted by due time, so stop at the first one that is not due.
        let due = self
            .available
            .iter()
            .take_while(|key| self.is_due(key, now));
        let ready = due.filter(|key| !self.is_backing_off(key, now));
        let ready: Vec<_> = ready.take(offset.saturating_add(count)).collect();
        let Some(first) = ready.first() else {
            return Vec::new();
        };
        // The offset must not skip a higher-priority item. In a delay queue, all due items have the
        // same priority.
        let same_rank = ready.iter().take(offset + 1);
        let same_rank =
            same_rank.take_while(|key| self.kind == Kind::Delay || key.rank == first.rank);
        let offset = offset % same_rank.count();
        let reserved = ready.into_iter().skip(offset).take(count);
        let reserved: Vec<_> = reserved.cloned().collect();
        for key in &reserved {
            self.available.remove(key);
            self.claimed.insert(key.clone(), Owner::ThisConsumer);
        }
        reserved
    }

    /// Records that another consumer has claimed the item.
    pub(super) fn on_contended(&mut self, key: ItemKey) {
        self.claimed.insert(key, Owner::OtherConsumer);
    }

    /// Adjusts the range of the random starting offset after a batch of claim attempts.
    ///
    /// The range grows if another consumer had already claimed any item in the batch. It shrinks if
    /// the batch was claimed without contention.
    pub(super) fn adjust_spread(&mut self, won: usize, contended: usize) {
        if contended > 0 {
            self.spread = (self.spread * 2).min(MAX_SPREAD);
        } else if won > 0 {
            self.spread -= self.spread.div_ceil(8).min(self.spread - 1);
        }
    }

    /// Marks an item as available again after this consumer has released it.
    ///
    /// If the item was delivered before it was released, the application may have failed to process
    /// it. In that case, this consumer waits before retrying, which gives other consumers a chance
    /// to claim the item.
    pub(super) fn on_released(&mut self, key: ItemKey, was_delivered: bool, now: Now) {
        // Do nothing if a watch event has already reported that the item was deleted.
        if self.claimed.remove(&key).is_none() {
            return;
        }
        if was_delivered {
            let attempts = self
                .backoffs
                .get(&key)
                .map_or(0, |backoff| backoff.attempts);
            let delay = INITIAL_BACKOFF.saturating_mul(1 << attempts.min(16));
            let until = now.monotonic + delay.min(MAX_BACKOFF);
            let attempts = attempts.saturating_add(1);
            self.backoffs
                .insert(key.clone(), Backoff { attempts, until });
        }
        self.available.insert(key);
    }

    /// Returns `true` if any item is known to be claimed by another consumer.
    pub(super) fn has_foreign_claims(&self) -> bool {
        self.claimed
            .values()
            .any(|owner| *owner == Owner::OtherConsumer)
    }

    /// Updates the backlog from a list of the existing claim nodes.
    ///
    /// If another consumer's claim is no longer in `names`, its item becomes available again.
    pub(super) fn on_claims_listed(&mut self, names: &[String]) {
        let claims: BTreeSet<_> = names.iter().map(String::as_str).collect();
        let (available, claimed) = (&mut self.available, &mut self.claimed);
        claimed.retain(|key, owner| {
            let is_claimed = *owner == Owner::ThisConsumer || claims.contains(&*key.name);
            if !is_claimed {
                available.insert(key.clone());
            }
            is_claimed
        });
    }

    /// Returns how long to wait before checking whether a delayed item has become due or a backoff
    /// has expired.
    pub(super) fn next_available_in(&self, now: Now) -> Option<Duration> {
        let mut delayed = self.available.iter();
        let next_due = match self.kind {
            Kind::Delay => delayed.find(|key| !self.is_due(key, now)),
            _ => None,
        };
        let next_due = next_due.map(|key| {
            let remaining = key.rank.saturating_sub(now.wall_ms);
            Duration::from_millis(remaining.try_into().unwrap_or_default())
                .min(WALL_CLOCK_CHECK_INTERVAL)
        });
        let backoffs = self
            .backoffs
            .iter()
            .filter(|(key, _)| self.available.contains(key));
        let backoffs = backoffs.map(|(_, backoff)| backoff.until.saturating_sub(now.monotonic));
        backoffs
            .filter(|remaining| !remaining.is_zero())
            .chain(next_due)
            .min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: usize) -> String {
        format!("queue-{number:010}")
    }

    fn names(numbers: impl IntoIterator<Item = usize>) -> Vec<String> {
        numbers.into_iter().map(name).collect()
    }

    fn key_names(keys: &[ItemKey]) -> Vec<&str> {
        keys.iter().map(|key| &*key.name).collect()
    }

    fn at(millis: u64) -> Now {
        Now {
            wall_ms: 0,
            monotonic: Duration::from_millis(millis),
        }
    }

    #[test]
    fn uncontended_consumer_reserves_each_item_once_in_queue_order() {
        let mut backlog = Backlog::new(Kind::Plain);
        let non_item = backlog.on_listed(&[name(2), name(1), "stray".to_owned()]);
        assert_eq!(non_item.as_deref(), Some("stray"));
        backlog.on_added(&name(3));
        for (random, expected) in [(7, 1), (3, 2), (9, 3)] {
            let next = backlog.reserve(1, at(0), random);
            assert_eq!(key_names(&next), [name(expected)]);
            backlog.adjust_spread(1, 0);
        }
        assert_eq!(backlog.reserve(1, at(0), 0), []);
        // A stale listing or a late event must not make a reserved item available again.
        backlog.on_added(&name(1));
        backlog.on_listed(&names(1..=3));
        assert_eq!(backlog.reserve(1, at(0), 0), []);
        backlog.on_removed(&name(1));
        backlog.on_listed(&names(2..=4));
        assert_eq!(key_names(&backlog.reserve(9, at(0), 0)), [name(4)]);
    }

    #[test]
    fn item_is_retried_after_other_consumer_releases_it() {
        let mut backlog = Backlog::new(Kind::Plain);
        backlog.on_listed(&names(1..=2));
        for key in backlog.reserve(2, at(0), 0) {
            backlog.on_contended(key);
        }
        backlog.on_claims_listed(&names(1..=2));
        assert!(backlog.has_foreign_claims());
        assert_eq!(backlog.reserve(2, at(0), 0), []);
        backlog.on_claims_listed(&names([1]));
        assert_eq!(key_names(&backlog.reserve(2, at(0), 0)), [name(2)]);
        // A stale listing may be missing this consumer's own claim. That must not make the item
        // available again.
        backlog.on_claims_listed(&[]);
        assert_eq!(key_names(&backlog.reserve(2, at(0), 0)), [name(1)]);
        assert!(!backlog.has_foreign_claims());
    }

    #[test]
    fn backoff_doubles_each_time_item_is_released() {
        let mut backlog = Backlog::new(Kind::Plain);
        backlog.on_listed(&names(1..=1));
        let mut now = 0;
        for backoff in [100, 200, 400] {
            let key = backlog.reserve(1, at(now), 0).remove(0);
            backlog.on_released(key, true, at(now));
            assert_eq!(backlog.reserve(1, at(now), 0), []);
            assert_eq!(
                backlog.next_available_in(at(now)),
                Some(Duration::from_millis(backoff))
            );
            now += backoff;
        }
        let key = backlog.reserve(1, at(now), 0).remove(0);
        // An item that was never delivered is released without a backoff.
        backlog.on_released(key, false, at(now));
        let key = backlog.reserve(1, at(now), 0).remove(0);
        backlog.on_removed(&name(1));
        backlog.on_released(key, true, at(now));
        assert_eq!(
            backlog.reserve(1, at(60_000), 0),
            [],
            "an item deleted before its release must not become available"
        );
        assert_eq!(backlog.next_available_in(at(now)), None);
    }

    #[test]
    fn delayed_item_is_unavailable_until_due() {
        let mut backlog = Backlog::new(Kind::Delay);
        let items = ["queue-|000003E8|0000000001", "queue-|000007D0|0000000000"];
        backlog.on_listed(&items.map(str::to_owned));
        let at = |wall_ms| Now {
            wall_ms,
            monotonic: Duration::ZERO,
        };
        assert_eq!(backlog.reserve(2, at(999), 0), []);
        assert_eq!(
            backlog.next_available_in(at(999)),
            Some(Duration::from_millis(1))
        );
        assert_eq!(key_names(&backlog.reserve(2, at(1000), 0)), [items[0]]);
        assert_eq!(
            backlog.next_available_in(at(1000)),
            Some(Duration::from_secs(1))
        );
    }

    /// Regression test for CURATOR-115 and CURATOR-116. The test moves the wall clock forward and
    /// then back.
    #[test]
    fn curator_116_clock_change_is_noticed_within_one_second() {
        let mut backlog = Backlog::new(Kind::Delay);
        let hour = 3_600_000;
        let item = format!("queue-|{hour:08X}|0000000000");
        backlog.on_listed(std::slice::from_ref(&item));
        let at = |wall_ms, monotonic| Now {
            wall_ms,
            monotonic: Duration::from_secs(monotonic),
        };
        assert_eq!(backlog.reserve(1, at(0, 0), 0), []);
        assert_eq!(
            backlog.next_available_in(at(0, 0)),
            Some(Duration::from_secs(1))
        );
        let found = backlog.reserve(1, at(hour, 1), 0);
        assert_eq!(key_names(&found), [&*item]);
        // After the clock jumps back, the released item is no longer due.
        backlog.on_released(found[0].clone(), false, at(5, 2));
        assert_eq!(backlog.reserve(1, at(5, 2), 0), []);
    }

    #[test]
    fn random_offset_never_skips_higher_priority_item() {
        let mut backlog = Backlog::new(Kind::Priority);
        backlog.spread = MAX_SPREAD;
        let mut items = vec!["queue-1000000010000000099".to_owned()];
        items.extend((0..50).map(|number| format!("queue-100000002{number:010}")));
        backlog.on_listed(&items);
        assert_eq!(key_names(&backlog.reserve(1, at(0), 17)), [&*items[0]]);
        assert_eq!(key_names(&backlog.reserve(1, at(0), 17)), [&*items[18]]);
    }

    /// Simulates many consumers that compete for the same items without coordinating. Checks that
    /// each item is claimed by exactly one consumer, and that few claim attempts fail.
    #[test]
    fn many_consumers_claim_each_item_once_with_few_conflicts() {
        const ITEMS: usize = 5_000;
        for prefetch in [1, 16] {
            let all = names(0..ITEMS);
            let mut consumers: Vec<_> = (0..8).map(|_| Backlog::new(Kind::Plain)).collect();
            for consumer in &mut consumers {
                consumer.on_listed(&all);
            }
            let (mut claims, mut done, mut conflicts) = (BTreeSet::new(), 0, 0);
            let mut random = 1_usize;
            while done < ITEMS {
                // All consumers choose their items before any of them sees the result of another's
                // claim.
                let attempts = consumers.iter_mut().map(|consumer| {
                    random = random
                        .wrapping_mul(6_364_136_223_846_793_005)
                        .wrapping_add(1);
                    consumer.reserve(prefetch, at(0), random >> 33)
                });
                let attempts: Vec<_> = attempts.collect();
                for (consumer, keys) in consumers.iter_mut().zip(attempts) {
                    let (mut won, mut contended) = (0, 0);
                    for key in keys {
                        if claims.insert(key.name.clone()) {
                            won += 1;
                        } else {
                            contended += 1;
                            consumer.on_contended(key);
                        }
                    }
                    conflicts += contended;
                    consumer.adjust_spread(won, contended);
                }
                // Acknowledge the claimed items and notify every consumer.
                done += claims.len();
                for name in std::mem::take(&mut claims) {
                    for consumer in &mut consumers {
                        consumer.on_removed(&name);
                    }
                }
            }
            assert_eq!(done, ITEMS);
            assert!(
                conflicts < ITEMS / 2,
                "too many claim conflicts: {conflicts} with a prefetch of {prefetch}"
            );
        }
    }
}
