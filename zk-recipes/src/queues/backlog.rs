//! A consumer's local view of a queue, and its policy for choosing which items to claim next.
//!
//! This module performs no I/O. The caller passes in the node names, claim results, current time
//! and random numbers.
//!
//! Invariants:
//!
//! * Each item has at most one claim attempt in flight, and no new attempt is made while this
//!   consumer holds the claim.
//! * An item whose claim is being watched is retried only after that claim is gone.
//! * Without contention, items are claimed in queue order. Under contention, a consumer starts at a
//!   random offset among items of equal priority, so that consumers do not all race for the same
//!   items.
//! * A new item wakes all idle consumers. Those that lost their last race pause for a random time,
//!   after which most of them find the item claimed or gone.
//! * Only a new listing takes time proportional to the number of items.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::names::{ItemKey, Kind};
use super::redelivery::Backoff;

/// The maximum range of the random offset at which a consumer starts claiming items under
/// contention.
const MAX_SPREAD: usize = 1024;
/// The longest pause before a contended consumer reacts to a new item.
const MAX_PAUSE_MS: usize = 50;
/// How often to retry an item whose claim cannot be watched.
const BLOCKED_RETRY_INTERVAL: Duration = Duration::from_secs(1);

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

/// Returns a random pause that keeps idle consumers from racing for a new item.
pub(super) fn herd_pause(random: usize) -> Duration {
    Duration::from_millis((random % MAX_PAUSE_MS) as u64)
}

/// The reason why an item cannot be claimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    /// This consumer holds the claim or is trying to create it.
    Reserved,
    /// Another consumer holds the claim.
    Held,
    /// The item must not be claimed before this monotonic time.
    Deferred(Duration),
}

/// An item that the consumer should try to claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) key: ItemKey,
    /// Whether the attempt is likely to fail.
    pub(super) is_contended: bool,
    /// The [backoff](Backoff::failures) that this consumer has already waited for, if any.
    pub(super) elapsed_backoff: Option<u32>,
}

/// When the consumer can next claim an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Availability {
    Now,
    /// Check again after this time.
    After(Duration),
    /// Not before the queue or a claim changes.
    Never,
}

#[derive(Debug)]
pub(super) struct Backlog {
    kind: Kind,
    /// The items that, as far as this consumer knows, are unclaimed.
    available: BTreeSet<ItemKey>,
    unavailable: BTreeMap<ItemKey, Status>,
    /// The deferred items, ordered by the end of their wait.
    timers: BTreeSet<(Duration, ItemKey)>,
    /// The most recent backoff that each item was deferred for.
    backoffs: BTreeMap<ItemKey, u32>,
    /// The number of items at the front of the queue from which a random starting point is chosen.
    spread: usize,
    /// Whether this consumer's last attempt failed. A new consumer assumes that it has competitors.
    is_contended: bool,
    /// Whether there was nothing to claim at the last check.
    is_idle: bool,
    paused_until: Duration,
}

impl Backlog {
    pub(super) fn new(kind: Kind) -> Self {
        Self {
            kind,
            available: BTreeSet::new(),
            unavailable: BTreeMap::new(),
            timers: BTreeSet::new(),
            backoffs: BTreeMap::new(),
            spread: 1,
            is_contended: true,
            is_idle: false,
            paused_until: Duration::ZERO,
        }
    }

    /// Updates the backlog from a complete list of the queue's items.
    pub(super) fn on_listed(&mut self, mut keys: BTreeSet<ItemKey>) {
        self.timers.retain(|(_, key)| keys.contains(key));
        self.backoffs.retain(|key, _| keys.contains(key));
        self.unavailable.retain(|key, _| keys.remove(key));
        self.available = keys;
        self.is_idle = false;
    }

    pub(super) fn on_added(&mut self, key: ItemKey) {
        if !self.unavailable.contains_key(&key) {
            self.available.insert(key);
        }
    }

    pub(super) fn remove(&mut self, key: &ItemKey) {
        self.available.remove(key);
        self.backoffs.remove(key);
        if let Some(Status::Deferred(until)) = self.unavailable.remove(key) {
            self.timers.remove(&(until, key.clone()));
        }
    }

    fn is_due(&self, key: &ItemKey, now: Now) -> bool {
        self.kind != Kind::Delay || key.rank <= now.wall_ms
    }

    /// Ends the waits that have elapsed, and returns when an item can be claimed.
    pub(super) fn availability(&mut self, now: Now, random: usize) -> Availability {
        while self
            .timers
            .first()
            .is_some_and(|(until, _)| *until <= now.monotonic)
            && let Some((_, key)) = self.timers.pop_first()
        {
            self.unavailable.remove(&key);
            self.available.insert(key);
        }
        let first = self.available.first();
        if first.is_some_and(|key| self.is_due(key, now)) {
            if std::mem::take(&mut self.is_idle) && self.is_contended {
                self.paused_until = now.monotonic + herd_pause(random);
            }
            return match self.paused_until.saturating_sub(now.monotonic) {
                Duration::ZERO => Availability::Now,
                pause => Availability::After(pause),
            };
        }
        self.is_idle = true;
        let next_due = first.map(|key| {
            let remaining = key.rank.saturating_sub(now.wall_ms);
            Duration::from_millis(remaining.try_into().unwrap_or_default())
                .min(WALL_CLOCK_CHECK_INTERVAL)
        });
        let next_timer = self
            .timers
            .first()
            .map(|(until, _)| until.saturating_sub(now.monotonic));
        let wait = next_due.into_iter().chain(next_timer).min();
        wait.map_or(Availability::Never, Availability::After)
    }

    /// Selects up to `count` items for this consumer to claim, and marks them as reserved.
    ///
    /// Each item stays reserved until the caller reports the outcome of its claim.
    pub(super) fn reserve(&mut self, count: usize, now: Now, random: usize) -> Vec<Candidate> {
        let offset = random % self.spread;
        // Delayed items are sorted by due time, so stop at the first one that is not due.
        let due = self
            .available
            .iter()
            .take_while(|key| self.is_due(key, now));
        let ready: Vec<_> = due.take(offset.saturating_add(count)).collect();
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
        let reserved = reserved.map(|key| Candidate {
            key: key.clone(),
            is_contended: self.is_contended,
            elapsed_backoff: self.backoffs.get(key).copied(),
        });
        let reserved: Vec<_> = reserved.collect();
        for Candidate { key, .. } in &reserved {
            self.available.remove(key);
            self.unavailable.insert(key.clone(), Status::Reserved);
        }
        reserved
    }

    /// Records the results of a batch of claim attempts, of which `contended` found another
    /// consumer's claim and `missed` failed for other reasons.
    ///
    /// The range of the random starting offset grows with contention, and shrinks without it.
    pub(super) fn on_batch_done(&mut self, contended: usize, missed: usize) {
        self.is_contended = contended + missed > 0;
        if contended > 0 {
            self.spread = (self.spread * 2).min(MAX_SPREAD);
        } else if missed == 0 {
            self.spread -= self.spread.div_ceil(8).min(self.spread - 1);
        }
    }

    /// Changes the status of an item if it is `from`. `None` makes the item available. Does nothing
    /// if, for example, a watch event has already reported that the item was deleted.
    fn transition(&mut self, key: ItemKey, from: Status, to: Option<Status>) {
        if self.unavailable.get(&key) != Some(&from) {
            return;
        }
        if let Some(Status::Deferred(until)) = to {
            self.timers.insert((until, key.clone()));
        }
        if let Some(status) = to {
            self.unavailable.insert(key, status);
        } else {
            self.unavailable.remove(&key);
            self.available.insert(key);
        }
    }

    /// Records that another consumer holds the claim on a reserved item.
    pub(super) fn on_held(&mut self, key: ItemKey) {
        self.transition(key, Status::Reserved, Some(Status::Held));
    }

    /// Records that another consumer's claim may be gone.
    pub(super) fn on_claim_changed(&mut self, key: ItemKey) {
        self.transition(key, Status::Held, None);
    }

    /// Records that a reserved item could not be claimed and must be retried later.
    pub(super) fn on_blocked(&mut self, key: ItemKey, now: Now) {
        self.defer(key, BLOCKED_RETRY_INTERVAL, now);
    }

    /// Makes a reserved item available again after `delay`.
    pub(super) fn defer(&mut self, key: ItemKey, delay: Duration, now: Now) {
        let until = now.monotonic + delay;
        self.transition(key, Status::Reserved, Some(Status::Deferred(until)));
    }

    /// Makes a reserved item available again, after `backoff` if there is one.
    pub(super) fn on_released(&mut self, key: ItemKey, backoff: Option<Backoff>, now: Now) {
        if let Some(backoff) = backoff
            && self.unavailable.get(&key) == Some(&Status::Reserved)
        {
            self.backoffs.insert(key.clone(), backoff.failures);
        }
        let until = backoff.map(|backoff| now.monotonic.saturating_add(backoff.delay));
        self.transition(key, Status::Reserved, until.map(Status::Deferred));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: usize) -> String {
        format!("queue-{number:010}")
    }

    fn key(number: usize) -> ItemKey {
        Kind::Plain.parse_key(&name(number)).unwrap()
    }

    fn keys(numbers: impl IntoIterator<Item = usize>) -> BTreeSet<ItemKey> {
        numbers.into_iter().map(key).collect()
    }

    fn listed(kind: Kind, names: &[impl AsRef<str>]) -> Backlog {
        let mut backlog = Backlog::new(kind);
        let keys = names
            .iter()
            .map(|name| kind.parse_key(name.as_ref()).unwrap());
        backlog.on_listed(keys.collect());
        backlog
    }

    fn key_names(candidates: &[Candidate]) -> Vec<&str> {
        candidates
            .iter()
            .map(|candidate| &*candidate.key.name)
            .collect()
    }

    fn after(millis: u64) -> Availability {
        Availability::After(Duration::from_millis(millis))
    }

    fn at(millis: u64) -> Now {
        Now {
            wall_ms: 0,
            monotonic: Duration::from_millis(millis),
        }
    }

    #[test]
    fn uncontended_consumer_reserves_each_item_once_in_queue_order() {
        let mut backlog = listed(Kind::Plain, &[name(2), name(1)]);
        backlog.on_added(key(3));
        for (random, expected) in [(7, 1), (3, 2), (9, 3)] {
            let next = backlog.reserve(1, at(0), random);
            assert_eq!(key_names(&next), [name(expected)]);
            backlog.on_batch_done(0, 0);
        }
        assert_eq!(backlog.reserve(1, at(0), 0), []);
        // A stale listing or a late event must not make a reserved item available again.
        backlog.on_added(key(1));
        backlog.on_listed(keys(1..=3));
        assert_eq!(backlog.reserve(1, at(0), 0), []);
        backlog.remove(&key(1));
        backlog.on_listed(keys(2..=4));
        assert_eq!(key_names(&backlog.reserve(9, at(0), 0)), [name(4)]);
    }

    #[test]
    fn item_is_retried_after_other_consumer_releases_it() {
        let mut backlog = listed(Kind::Plain, &[name(1), name(2)]);
        for candidate in backlog.reserve(2, at(0), 0) {
            backlog.on_held(candidate.key);
        }
        assert_eq!(backlog.availability(at(0), 0), Availability::Never);
        backlog.on_claim_changed(key(2));
        assert_eq!(key_names(&backlog.reserve(2, at(0), 0)), [name(2)]);
        // A late event must not make an item available that this consumer has since reserved.
        backlog.on_claim_changed(key(2));
        assert_eq!(backlog.reserve(2, at(0), 0), []);
    }

    #[test]
    fn item_is_unavailable_during_backoff() {
        let mut backlog = listed(Kind::Plain, &[name(1)]);
        let backoff = Some(Backoff {
            failures: 3,
            delay: Duration::from_millis(400),
        });
        assert_eq!(backlog.reserve(1, at(0), 0)[0].elapsed_backoff, None);
        backlog.on_released(key(1), backoff, at(0));
        backlog.on_listed(keys([1]));
        assert_eq!(backlog.availability(at(100), 0), after(300));
        assert_eq!(backlog.availability(at(400), 0), Availability::Now);
        assert_eq!(backlog.reserve(1, at(400), 0)[0].elapsed_backoff, Some(3));
        backlog.on_released(key(1), backoff, at(400));
        backlog.remove(&key(1));
        backlog.on_released(key(1), None, at(400));
        assert_eq!(backlog.availability(at(60_000), 0), Availability::Never);
    }

    #[test]
    fn idle_consumer_pauses_only_after_losing_a_race() {
        for (contended, expected) in [(0, Availability::Now), (1, after(7))] {
            let mut backlog = Backlog::new(Kind::Plain);
            backlog.on_batch_done(contended, 0);
            assert_eq!(backlog.availability(at(0), 7), Availability::Never);
            backlog.on_added(key(1));
            assert_eq!(backlog.availability(at(0), 7), expected);
            assert_eq!(backlog.availability(at(7), 7), Availability::Now);
        }
    }

    #[test]
    fn delayed_item_is_unavailable_until_due() {
        let items = ["queue-|000003E8|0000000001", "queue-|000007D0|0000000000"];
        let mut backlog = listed(Kind::Delay, &items);
        let at = |wall_ms| Now {
            wall_ms,
            monotonic: Duration::ZERO,
        };
        assert_eq!(backlog.reserve(2, at(999), 0), []);
        assert_eq!(backlog.availability(at(999), 0), after(1));
        assert_eq!(key_names(&backlog.reserve(2, at(1000), 0)), [items[0]]);
        assert_eq!(backlog.availability(at(1000), 0), after(1000));
    }

    /// Regression test for CURATOR-115 and CURATOR-116. The test moves the wall clock forward and
    /// then back.
    #[test]
    fn curator_116_clock_change_is_noticed_within_one_second() {
        let hour = 3_600_000;
        let item = format!("queue-|{hour:08X}|0000000000");
        let mut backlog = listed(Kind::Delay, &[&item]);
        let at = |wall_ms, monotonic| Now {
            wall_ms,
            monotonic: Duration::from_secs(monotonic),
        };
        assert_eq!(backlog.reserve(1, at(0, 0), 0), []);
        assert_eq!(backlog.availability(at(0, 0), 0), after(1000));
        let found = backlog.reserve(1, at(hour, 1), 0);
        assert_eq!(key_names(&found), [&*item]);
        // After the clock jumps back, the released item is no longer due.
        backlog.on_released(found[0].key.clone(), None, at(5, 2));
        assert_eq!(backlog.reserve(1, at(5, 2), 0), []);
    }

    #[test]
    fn random_offset_never_skips_higher_priority_item() {
        let mut items = vec!["queue-1000000010000000099".to_owned()];
        items.extend((0..50).map(|number| format!("queue-100000002{number:010}")));
        let mut backlog = listed(Kind::Priority, &items);
        backlog.spread = MAX_SPREAD;
        assert_eq!(key_names(&backlog.reserve(1, at(0), 17)), [&*items[0]]);
        assert_eq!(key_names(&backlog.reserve(1, at(0), 17)), [&*items[18]]);
    }

    /// Simulates many consumers that compete for the same items without coordinating. Checks that
    /// each item is claimed by exactly one consumer, and that few claim attempts fail.
    #[test]
    fn many_consumers_claim_each_item_once_with_few_conflicts() {
        const ITEMS: usize = 5_000;
        for prefetch in [1, 16] {
            let all = keys(0..ITEMS);
            let mut consumers: Vec<_> = (0..8).map(|_| Backlog::new(Kind::Plain)).collect();
            for consumer in &mut consumers {
                consumer.on_listed(all.clone());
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
                    let mut contended = 0;
                    for Candidate { key, .. } in keys {
                        if !claims.insert(key.clone()) {
                            contended += 1;
                            consumer.on_held(key);
                        }
                    }
                    conflicts += contended;
                    consumer.on_batch_done(contended, 0);
                }
                // Acknowledge the claimed items and notify every consumer.
                done += claims.len();
                for key in std::mem::take(&mut claims) {
                    for consumer in &mut consumers {
                        consumer.remove(&key);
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
