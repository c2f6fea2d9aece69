//! What one consumer knows of a queue, and which items it tries to take next.
//!
//! Pure: names, answers, times and a random number in; places out. Invariants:
//!
//! * An item is tried by one attempt at a time, and not again while this consumer has it.
//! * An item that another consumer has is tried again when its claim is gone, and not before.
//! * Alone, a consumer takes the items in their order. Where others get in its way it begins a little further behind, among items of
//!   the same rank, so that consumers do not all try the same ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::names::{ItemKey, Kind};

/// Behind how many items a consumer may begin that others get in the way of.
const MAX_SPREAD: usize = 1024;
/// For how long an item is left to others that this consumer has given back; doubles up to the longest.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// For how long to wait at most for the time of a delayed item: the clock that tells it may be set meanwhile.
const WALL_CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// One moment, by two clocks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Now {
    /// Milliseconds since 1970: what the names of delayed items speak of.
    pub(super) wall_ms: i64,
    /// By a clock that nobody sets.
    pub(super) monotonic: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    ThisConsumer,
    OtherConsumer,
}

/// Items that this consumer has given back.
#[derive(Clone, Copy, Debug)]
struct Backoff {
    attempts: u32,
    until: Duration,
}

#[derive(Debug)]
pub(super) struct Backlog {
    kind: Kind,
    /// Items that nobody is known to have.
    available: BTreeSet<ItemKey>,
    claimed: BTreeMap<ItemKey, Owner>,
    backoffs: BTreeMap<ItemKey, Backoff>,
    /// Among how many of the first items to begin.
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

    /// Takes in all children; returns one that is no item, if there is any.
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

    /// A child was made.
    pub(super) fn on_added(&mut self, name: &str) {
        if let Some(key) = self.kind.parse_key(name)
            && !self.claimed.contains_key(&key)
        {
            self.available.insert(key);
        }
    }

    /// A child was deleted.
    pub(super) fn on_removed(&mut self, name: &str) {
        if let Some(key) = self.kind.parse_key(name) {
            self.remove(&key);
        }
    }

    /// There is no such item any more.
    pub(super) fn remove(&mut self, key: &ItemKey) {
        self.available.remove(key);
        self.claimed.remove(key);
        self.backoffs.remove(key);
    }

    /// Whether this one is left to others for now.
    fn is_backing_off(&self, key: &ItemKey, now: Now) -> bool {
        let backoff = self.backoffs.get(key);
        backoff.is_some_and(|backoff| backoff.until > now.monotonic)
    }

    fn is_due(&self, key: &ItemKey, now: Now) -> bool {
        self.kind != Kind::Delay || key.rank <= now.wall_ms
    }

    /// Up to `count` items to try now. Each is this consumer's until it says what became of it.
    pub(super) fn reserve(&mut self, count: usize, now: Now, random: usize) -> Vec<ItemKey> {
        let offset = random % self.spread;
        // Delayed items are in the order of their times: behind the first that is not due there is none that is.
        let due = self
            .available
            .iter()
            .take_while(|key| self.is_due(key, now));
        let ready = due.filter(|key| !self.is_backing_off(key, now));
        let ready: Vec<_> = ready.take(offset.saturating_add(count)).collect();
        let Some(first) = ready.first() else {
            return Vec::new();
        };
        // Nothing urgent is left to others. Delayed items that are due are all the same.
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

    /// Another consumer has it.
    pub(super) fn on_contended(&mut self, key: ItemKey) {
        self.claimed.insert(key, Owner::OtherConsumer);
    }

    /// How an attempt ended for all that [`reserve`](Self::reserve) has named.
    pub(super) fn adjust_spread(&mut self, won: usize, contended: usize) {
        if contended > 0 {
            self.spread = (self.spread * 2).min(MAX_SPREAD);
        } else if won > 0 {
            self.spread -= self.spread.div_ceil(8).min(self.spread - 1);
        }
    }

    /// This consumer has given it back. If it was `was_delivered` out it is left to others for a while: it may be one that cannot be worked on.
    pub(super) fn on_released(&mut self, key: ItemKey, was_delivered: bool, now: Now) {
        // Whoever deleted it meanwhile was told of first.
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

    /// Whether other consumers are known to have items.
    pub(super) fn has_foreign_claims(&self) -> bool {
        self.claimed
            .values()
            .any(|owner| *owner == Owner::OtherConsumer)
    }

    /// Takes in which items have claims now.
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

    /// After which time to look whether an item may be tried that may not be tried now.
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
    fn single_consumer_reserves_items_once_and_in_order() {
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
        // An old list or a late event gives it nothing twice.
        backlog.on_added(&name(1));
        backlog.on_listed(&names(1..=3));
        assert_eq!(backlog.reserve(1, at(0), 0), []);
        backlog.on_removed(&name(1));
        backlog.on_listed(&names(2..=4));
        assert_eq!(key_names(&backlog.reserve(9, at(0), 0)), [name(4)]);
    }

    #[test]
    fn contended_item_is_retried_after_its_claim_is_gone() {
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
        // Its own claim is not in a list that was read before.
        backlog.on_claims_listed(&[]);
        assert_eq!(key_names(&backlog.reserve(2, at(0), 0)), [name(1)]);
        assert!(!backlog.has_foreign_claims());
    }

    #[test]
    fn released_item_backs_off_exponentially() {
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
        // Nobody has seen it.
        backlog.on_released(key, false, at(now));
        let key = backlog.reserve(1, at(now), 0).remove(0);
        backlog.on_removed(&name(1));
        backlog.on_released(key, true, at(now));
        assert_eq!(
            backlog.reserve(1, at(60_000), 0),
            [],
            "deleted before it was given back"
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

    /// CURATOR-115, CURATOR-116: the clock is set forward, and back.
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
        // Given back, it is not due any more.
        backlog.on_released(found[0].clone(), false, at(5, 2));
        assert_eq!(backlog.reserve(1, at(5, 2), 0), []);
    }

    #[test]
    fn spread_never_skips_higher_priority_item() {
        let mut backlog = Backlog::new(Kind::Priority);
        backlog.spread = MAX_SPREAD;
        let mut items = vec!["queue-1000000010000000099".to_owned()];
        items.extend((0..50).map(|number| format!("queue-100000002{number:010}")));
        backlog.on_listed(&items);
        assert_eq!(key_names(&backlog.reserve(1, at(0), 17)), [&*items[0]]);
        assert_eq!(key_names(&backlog.reserve(1, at(0), 17)), [&*items[18]]);
    }

    /// Consumers that learn of each other from refusals only: each item goes to one of them, none is forgotten, and few attempts are
    /// in vain.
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
                // All see the same state, as after one round trip.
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
                // The work is done, and all are told.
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
                "{conflicts} refusals with {prefetch} ahead"
            );
        }
    }
}
