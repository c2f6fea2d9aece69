//! A consumer's view of a queue, and every decision about what the consumer does next.
//!
//! This module performs no I/O. The driver calls [`Backlog::next`], performs the [`Step`], and
//! reports the result before it reports any event that arrived in the meantime.
//!
//! Terms:
//!
//! * An *attempt* reads one or more items and tries to claim them. The first is its *target*.
//! * An item is *withheld* while this consumer holds it, or waits to retry it.
//! * An item is *available* if it is due, not withheld, and not known to be claimed.
//! * A consumer *loses a race* if another consumer has claimed its target first.
//! * The *spread* is the number of batches at the front of the queue among which a consumer chooses
//!   at random. It grows with each lost race and shrinks with each win, so that competing consumers
//!   try different items.
//!
//! Invariants:
//!
//! * A consumer that has never lost a race claims items in queue order.
//! * No item is skipped for one with a lower priority, unless it arrives during the attempt.
//! * A consumer that skipped an item to avoid a race goes back for it before it moves on. An item
//!   is therefore overtaken by about one claim per consumer.
//! * An item that has failed before is claimed only on request, because a crash counts against
//!   every claimed item.
//! * An item that is skipped because of another consumer's claim is reconsidered when that claim is
//!   gone, even if the event for it is hidden by an ACL.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::queues::claim::attempt::{Attempt, ItemNode};
use crate::queues::names::{ItemKey, Kind};
use crate::queues::redelivery::Backoff;

/// How long a consumer keeps unused items, in addition to twice the [`Demand::pickup_delay`].
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of items in one read or claim.
const MAX_BATCH_ITEMS: usize = 32;
/// The number of items to read ahead, unless they are being skipped. Their sizes are unknown, and a
/// large reply delays the heartbeats that running jobs depend on.
const MAX_READ_AHEAD: usize = 4;
/// The approximate limit on the names in one request, and on the data that is read ahead.
const MAX_BATCH_BYTES: usize = 16 << 10;
/// The number of unclaimed items at which listing the claims costs less than their events.
const LONG_BACKLOG: usize = 64;
/// The limit on the spread, and on the range of a pause in round trips.
const MAX_SPREAD: usize = 1024;
/// The factor by which a lost race grows the spread.
const SPREAD_GROWTH: usize = 2;
/// A won race shrinks the spread by one part in this many.
const SPREAD_DECAY_DIVISOR: usize = 4;
/// The most by which the read-ahead grows with each node that is read.
const READ_AHEAD_STEP: usize = 2;
/// The time between retries of refused items, as a multiple of the time that an attempt took.
const RETRY_SPACING_FACTOR: u32 = 4;
/// The multiple of [`Demand::pickup_delay`] for which unused items outlast [`IDLE_TIMEOUT`].
const PICKUP_DELAY_FACTOR: u32 = 2;
/// The least latency that a pause assumes. A write takes longer than the read whose latency may
/// have been measured.
const MIN_WRITE_LATENCY: Duration = Duration::from_millis(2);
const MAX_HERD_PAUSE: Duration = Duration::from_secs(1);
/// The range of an idle consumer's pause before it reacts to a new item, in round trips.
pub(crate) const IDLE_PAUSE_ROUND_TRIPS: usize = 32;
/// How often to list the claims while one of them may be hidden from the watch.
const HIDDEN_CLAIM_INTERVAL: Duration = Duration::from_secs(5);
/// The longest wait for a delayed item. The wall clock may be adjusted in the meantime.
const WALL_CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns a random pause of up to `round_trips` times `latency`, which keeps consumers from racing
/// for the same item. `random` is between 0 and 1.
pub(crate) fn herd_pause(round_trips: usize, latency: Duration, random: f64) -> Duration {
    let range = latency.max(MIN_WRITE_LATENCY) * round_trips.min(MAX_SPREAD) as u32;
    range.min(MAX_HERD_PAUSE).mul_f64(random)
}

/// The current time on both clocks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Now {
    /// Milliseconds since the Unix epoch, as in the names of delayed items.
    pub(super) wall_ms: i64,
    pub(super) monotonic: Duration,
}

/// What the application wants from the consumer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    /// Whether a caller has requested an item. The call may have been canceled since.
    pub(super) is_requested: bool,
    /// The number of items that are claimed and not yet delivered.
    pub(super) buffered: usize,
    /// When the consumer was last polled, on the monotonic clock.
    pub(super) polled_at: Duration,
    /// How long the caller took to return for the last item that it requested. With a fixed
    /// timeout, a caller that works for longer between polls would always find its item released.
    pub(super) pickup_delay: Duration,
}

/// What the driver must do next.
#[derive(Debug)]
pub(super) enum Step {
    /// List the items and the claims. Report with [`Backlog::on_items`] and [`Backlog::on_claims`].
    ListItems,
    /// Report with [`Backlog::on_claims`].
    ListClaims,
    /// Start or stop passing events to [`Backlog::on_claim_event`].
    WatchClaims(bool),
    /// Report each node with [`Backlog::on_read`], [`Backlog::remove`] or [`Backlog::on_refused`].
    Read(Vec<ItemKey>),
    /// Claim all of these nodes or none. Report with [`Backlog::on_attempt`].
    Claim {
        nodes: Vec<ItemNode>,
        /// Whether to take over an item whose previous consumer has crashed.
        may_recover: bool,
    },
    /// Release the items that the application has not requested, and wait until that is done.
    ReleaseBuffered,
    /// Wait for an event or a change in demand, for at most this long.
    Wait(Option<Duration>),
}

/// What this consumer has learned about an item that it could not simply claim.
#[derive(Clone, Copy, Debug, Default)]
struct Notes {
    /// The [backoff](Backoff::failures) that this consumer has already waited for.
    elapsed_backoff: Option<u32>,
    is_abandoned: bool,
    was_refused: bool,
}

/// Why an item is not a candidate for the next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Withheld {
    /// This consumer holds the item.
    Held,
    /// The item is deferred until this time.
    Until(Duration),
}

/// Whether the current watch can be relied on to report the end of another consumer's claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Visibility {
    /// The watch reported the claim's creation.
    Watched,
    /// The claim was found in another way. An ACL may hide its events.
    MayBeHidden,
}

#[derive(Debug, Default)]
pub(super) struct Backlog {
    kind: Kind,
    is_at_most_once: bool,
    prefetch: usize,
    rng: fastrand::Rng,

    needs_listing: bool,
    /// The items that are not withheld.
    items: BTreeSet<ItemKey>,
    withheld: BTreeMap<ItemKey, Withheld>,
    /// The items that are withheld until some time, in the order of that time.
    timers: BTreeSet<(Duration, ItemKey)>,
    notes: BTreeMap<ItemKey, Notes>,
    /// The latest time to which a refused item was deferred.
    last_retry_at: Duration,
    /// The nodes from the last read. A claim checks their version, so they may be stale.
    nodes: BTreeMap<ItemKey, ItemNode>,
    /// The number of nodes to read at once, unless the attempt needs more.
    read_ahead: usize,

    /// Other consumers' claims.
    claims: BTreeMap<ItemKey, Visibility>,
    claims_listed_at: Duration,
    /// Whether the claims must be listed before the next attempt.
    are_claims_stale: bool,
    is_watching_claims: bool,

    /// The first item of the next attempt.
    target: Option<ItemKey>,
    last_claimed: Option<ItemKey>,
    /// The number of batches among which the next attempt chooses. It grows with each lost race.
    spread: usize,
    /// Whether the last attempt succeeded. A new consumer assumes that it has competitors.
    has_won: bool,
    /// Whether there was nothing to claim at the last check.
    is_idle: bool,
    paused_until: Duration,
    step_started_at: Duration,
    /// How long the last listing or attempt took.
    latency: Duration,
    /// When the buffer was last filled or released.
    buffered_at: Duration,
}

impl Backlog {
    pub(super) fn new(kind: Kind, is_at_most_once: bool, prefetch: usize, seed: u64) -> Self {
        Self {
            kind,
            is_at_most_once,
            // An item that is deleted and not yet delivered is lost if the process exits.
            prefetch: if is_at_most_once { 0 } else { prefetch },
            rng: fastrand::Rng::with_seed(seed),
            needs_listing: true,
            read_ahead: 1,
            spread: 1,
            ..Self::default()
        }
    }

    /// Returns `true` if a request for an item would lead to an attempt to claim one.
    pub(super) fn has_candidates(&self) -> bool {
        // Before the listing, the queue may be empty. A request made now could outlive its call and
        // take a later item, which an at-most-once consumer cannot undo.
        let is_unknown = self.needs_listing && self.is_at_most_once;
        let is_paused = self.paused_until > self.step_started_at;
        !is_unknown && !self.is_idle && !is_paused
    }

    /// Returns the most urgent step, or how long to wait if there is nothing to do.
    pub(super) fn next(&mut self, now: Now, demand: Demand) -> Step {
        self.step_started_at = now.monotonic;
        if self.needs_listing {
            return Step::ListItems;
        }
        while let Some((until, key)) = self.timers.first().cloned()
            && until <= now.monotonic
        {
            self.restore(key);
        }
        let available = self.available(now).take(LONG_BACKLOG).count();
        let was_idle = std::mem::replace(&mut self.is_idle, available == 0);
        if was_idle && !self.is_idle && !self.has_won {
            self.pause(IDLE_PAUSE_ROUND_TRIPS, now);
        }

        // Every consumer gets several events for each claim, so only those that are short of work
        // watch the claims.
        let is_contended = !self.is_at_most_once && (!self.has_won || !self.claims.is_empty());
        let should_watch = if self.is_watching_claims {
            available < LONG_BACKLOG
        } else {
            available == 0 && is_contended
        };
        if should_watch != self.is_watching_claims {
            self.is_watching_claims = should_watch;
            self.are_claims_stale = true;
            for visibility in self.claims.values_mut() {
                *visibility = Visibility::MayBeHidden;
            }
            return Step::WatchClaims(should_watch);
        }
        let relist_at = self.relist_at();
        let is_relist_due = relist_at.is_some_and(|at| at <= now.monotonic);
        if (should_watch && self.are_claims_stale) || is_relist_due {
            return Step::ListClaims;
        }

        let release_at = self.release_at(demand);
        if release_at.is_some_and(|at| at <= now.monotonic) {
            self.buffered_at = now.monotonic;
            return Step::ReleaseBuffered;
        }
        if self.has_candidates()
            && let Some(step) = self.plan_attempt(now, demand, is_contended)
        {
            return step;
        }

        self.end_attempt();
        let due_at = self.due_at(now);
        let resume_at = if self.paused_until > now.monotonic {
            Some(self.paused_until)
        } else {
            None
        };
        let restore_at = self.timers.first().map(|(until, _)| *until);
        let deadlines = [relist_at, release_at, due_at, resume_at, restore_at];
        let wake_at = deadlines.into_iter().flatten().min();
        Step::Wait(wake_at.map(|at| at - now.monotonic))
    }

    /// Returns when to list the claims again, if the watch may miss the end of one.
    fn relist_at(&self) -> Option<Duration> {
        let may_be_hidden = |visibility: &Visibility| *visibility == Visibility::MayBeHidden;
        if self.is_watching_claims && self.claims.values().any(may_be_hidden) {
            Some(self.claims_listed_at + HIDDEN_CLAIM_INTERVAL)
        } else {
            None
        }
    }

    /// Returns when to release the buffered items if the application does not take them.
    fn release_at(&self, demand: Demand) -> Option<Duration> {
        // An at-most-once consumer keeps its items, because they would lose their position.
        if demand.buffered == 0 || self.is_at_most_once {
            return None;
        }
        let unused_since = demand.polled_at.max(self.buffered_at);
        Some(unused_since + IDLE_TIMEOUT + PICKUP_DELAY_FACTOR * demand.pickup_delay)
    }

    /// Returns when an idle consumer must check whether the first delayed item has become due.
    fn due_at(&self, now: Now) -> Option<Duration> {
        if !self.is_idle {
            return None;
        }
        // No item is available, so an unclaimed item is one that is not due yet.
        let first = self
            .items
            .iter()
            .find(|key| !self.claims.contains_key(key))?;
        let remaining_ms = u64::try_from(first.rank.saturating_sub(now.wall_ms)).unwrap_or(0);
        Some(now.monotonic + Duration::from_millis(remaining_ms).min(WALL_CLOCK_CHECK_INTERVAL))
    }

    /// Returns how many items to claim in order to refill the prefetch buffer.
    ///
    /// The buffer is refilled once it is half empty, and only for a caller that is expected back
    /// within [`IDLE_TIMEOUT`] of its last poll.
    fn prefetch_count(&self, now: Now, demand: Demand) -> usize {
        let is_active = now.monotonic + demand.pickup_delay < demand.polled_at + IDLE_TIMEOUT;
        if is_active && demand.buffered <= self.prefetch / 2 {
            (self.prefetch - demand.buffered).min(MAX_BATCH_ITEMS)
        } else {
            0
        }
    }

    /// Returns the next step toward claiming the items that `demand` calls for, if any.
    fn plan_attempt(&mut self, now: Now, demand: Demand, is_contended: bool) -> Option<Step> {
        let is_requested = demand.is_requested && demand.buffered == 0;
        let mut count = self.prefetch_count(now, demand);
        if is_requested {
            count = count.max(1);
        }
        if count == 0 {
            return None;
        }
        if is_contended && self.are_claims_stale {
            return Some(Step::ListClaims);
        }
        let target = self.choose_target(now, count);
        if !self.nodes.contains_key(&target) {
            let keys = self.batch_from(&target, count.max(self.read_ahead), now);
            self.nodes.clear();
            return Some(Step::Read(keys));
        }
        // Stop at the first item that has not been read or has failed.
        let mut nodes = Vec::new();
        for key in self.batch_from(&target, count, now) {
            match self.nodes.get(&key) {
                Some(node) if !self.has_failed(node) => nodes.push(node.clone()),
                _ => break,
            }
        }
        // An item that has failed is claimed on its own, and only on request.
        if nodes.is_empty() {
            if !is_requested {
                return None;
            }
            nodes.push(self.nodes[&target].clone());
        }
        let may_recover = is_requested && nodes.len() == 1;
        Some(Step::Claim { nodes, may_recover })
    }

    /// Returns up to `count` available items, starting at `target`. Stops early once their names
    /// reach [`MAX_BATCH_BYTES`].
    fn batch_from(&self, target: &ItemKey, count: usize, now: Now) -> Vec<ItemKey> {
        let mut keys = Vec::new();
        let mut bytes = 0;
        for key in self
            .available(now)
            .skip_while(|key| *key < target)
            .take(count)
        {
            if bytes >= MAX_BATCH_BYTES {
                break;
            }
            bytes += key.name.len();
            keys.push(key.clone());
        }
        keys
    }

    /// Returns `true` if a delivery of the item has failed, or its last consumer has crashed.
    fn has_failed(&self, node: &ItemNode) -> bool {
        let notes = self.notes.get(&node.key);
        node.history.failures > 0 || notes.is_some_and(|notes| notes.is_abandoned)
    }

    /// Chooses the first of `count` items to claim. There must be an available item.
    fn choose_target(&mut self, now: Now, count: usize) -> ItemKey {
        // Keep the choice across the read, or a stream of urgent items could prevent every claim.
        let is_free = |key: &ItemKey| self.items.contains(key) && !self.claims.contains_key(key);
        if let Some(key) = &self.target
            && is_free(key)
            && self.is_due(key, now)
        {
            return key.clone();
        }
        let random = self.rng.usize(..);
        let first = self.available(now).next().expect("an item is available");
        // In a delay queue, all due items have the same priority.
        let is_peer = |key: &&ItemKey| self.kind == Kind::Delay || key.rank == first.rank;
        let peers = self.available(now).take_while(is_peer);
        // Look no further than the first item of the last batch in the spread.
        let mut peers: Vec<_> = peers.take((self.spread - 1) * count + 1).collect();
        // If items before the last claimed one remain, go back for one of those.
        let skipped = match &self.last_claimed {
            Some(last_claimed) => peers.partition_point(|key| *key < last_claimed),
            None => 0,
        };
        if skipped > 0 {
            peers.truncate(skipped);
        }
        let batches = peers.len().div_ceil(count);
        let chosen_batch = random % batches;
        let target = peers[chosen_batch * count].clone();
        self.target = Some(target.clone());
        target
    }

    /// Returns the items that are due and, as far as this consumer knows, unclaimed.
    fn available(&self, now: Now) -> impl Iterator<Item = &ItemKey> {
        let due = self
            .items
            .iter()
            .take_while(move |key| self.is_due(key, now));
        due.filter(|key| !self.claims.contains_key(key))
    }

    fn is_due(&self, key: &ItemKey, now: Now) -> bool {
        self.kind != Kind::Delay || key.rank <= now.wall_ms
    }

    fn pause(&mut self, round_trips: usize, now: Now) {
        self.paused_until = now.monotonic + herd_pause(round_trips, self.latency, self.rng.f64());
    }

    /// Discards what is valid only for the current attempt.
    fn end_attempt(&mut self) {
        self.target = None;
        self.are_claims_stale |= !self.is_watching_claims;
        // A delete cannot be undone, so it needs a fresh read.
        if self.is_at_most_once {
            self.nodes.clear();
            self.read_ahead = 1;
        }
    }

    pub(super) fn on_attempt(&mut self, attempt: Attempt, now: Now) {
        self.end_attempt();
        self.latency = now.monotonic - self.step_started_at;
        match attempt {
            Attempt::Won(keys) => {
                let decay = self.spread.div_ceil(SPREAD_DECAY_DIVISOR);
                self.spread = (self.spread - decay).max(1);
                self.has_won = true;
                self.buffered_at = now.monotonic;
                self.last_claimed = keys.first().cloned();
                for key in keys {
                    if self.is_at_most_once {
                        self.remove(&key);
                    } else {
                        self.withhold(key, Withheld::Held);
                    }
                }
            }
            Attempt::Held(key) => {
                self.has_won = false;
                self.spread = MAX_SPREAD.min(self.spread * SPREAD_GROWTH);
                self.claims.insert(key, Visibility::MayBeHidden);
            }
            Attempt::Changed(key) => {
                self.nodes.remove(&key);
                // Without claims, only taking turns keeps the items in order.
                if self.is_at_most_once {
                    self.has_won = false;
                    self.pause(IDLE_PAUSE_ROUND_TRIPS, now);
                }
            }
            Attempt::Abandoned(key) => self.notes.entry(key).or_default().is_abandoned = true,
        }
    }

    /// Caches a node for the next claim, or withholds its item if it has a backoff.
    pub(super) fn on_read(&mut self, node: ItemNode, now: Now) {
        let elapsed = self
            .notes
            .get(&node.key)
            .and_then(|notes| notes.elapsed_backoff);
        let backoff = node.history.remaining_backoff(now.wall_ms);
        // Never wait for the same backoff twice, even if the writer's clock is ahead.
        let backoff = backoff.filter(|backoff| Some(backoff.failures) != elapsed);
        let limit = if backoff.is_some() {
            MAX_BATCH_ITEMS
        } else {
            MAX_READ_AHEAD
        };
        let size = node.data.len() + node.key.name.len();
        // Assume that the next nodes are as large as this one, but grow gradually.
        let fitting = (MAX_BATCH_BYTES / size).clamp(1, limit);
        self.read_ahead = fitting.min(self.read_ahead + READ_AHEAD_STEP);
        match backoff {
            Some(backoff) => self.back_off(node.key, backoff, now),
            None => {
                self.nodes.insert(node.key.clone(), node);
            }
        }
    }

    /// Defers an item that could not be read, claimed or moved. Returns `true` the first time.
    pub(super) fn on_refused(&mut self, key: ItemKey, delay: Duration, now: Now) -> bool {
        // Space out the retries, so that many of them cannot starve the items behind them.
        let cost = (now.monotonic - self.step_started_at).min(IDLE_TIMEOUT);
        self.last_retry_at =
            (self.last_retry_at + RETRY_SPACING_FACTOR * cost).max(now.monotonic + delay);
        self.withhold(key.clone(), Withheld::Until(self.last_retry_at));
        let notes = self.notes.entry(key).or_default();
        let is_first_refusal = !notes.was_refused;
        notes.was_refused = true;
        is_first_refusal
    }

    /// Records that this consumer's claim on an item has ended.
    pub(super) fn on_released(&mut self, key: ItemKey, backoff: Option<Backoff>, now: Now) {
        if !self.holds(&key) {
            return;
        }
        match backoff {
            Some(backoff) => self.back_off(key, backoff, now),
            None => self.restore(key),
        }
    }

    fn back_off(&mut self, key: ItemKey, backoff: Backoff, now: Now) {
        self.notes.entry(key.clone()).or_default().elapsed_backoff = Some(backoff.failures);
        self.withhold(
            key,
            Withheld::Until(now.monotonic.saturating_add(backoff.delay)),
        );
    }

    fn withhold(&mut self, key: ItemKey, reason: Withheld) {
        self.forget_position(&key);
        if let Withheld::Until(until) = reason {
            self.timers.insert((until, key.clone()));
        }
        self.withheld.insert(key, reason);
    }

    fn restore(&mut self, key: ItemKey) {
        self.forget_position(&key);
        self.items.insert(key);
    }

    fn forget_position(&mut self, key: &ItemKey) {
        self.items.remove(key);
        self.nodes.remove(key);
        if let Some(Withheld::Until(until)) = self.withheld.remove(key) {
            self.timers.remove(&(until, key.clone()));
        }
    }

    pub(super) fn add(&mut self, key: ItemKey) {
        if !self.withheld.contains_key(&key) {
            self.items.insert(key);
        }
    }

    pub(super) fn remove(&mut self, key: &ItemKey) {
        self.forget_position(key);
        self.notes.remove(key);
    }

    /// Records that events may have been missed. The driver must stop watching the claims.
    pub(super) fn on_gap(&mut self) {
        self.needs_listing = true;
        self.is_watching_claims = false;
        self.nodes.clear();
        // The session may have ended, so the listing must tell which items are still claimed.
        self.withheld.retain(|_, reason| *reason != Withheld::Held);
    }

    /// Replaces the items with a complete listing.
    pub(super) fn on_items(&mut self, mut keys: BTreeSet<ItemKey>, now: Now) {
        self.timers.retain(|(_, key)| keys.contains(key));
        self.notes.retain(|key, _| keys.contains(key));
        // A withheld item that still exists stays withheld, so it is taken out of `keys`.
        self.withheld.retain(|key, _| keys.remove(key));
        self.items = keys;
        self.needs_listing = false;
        self.is_idle = false;
        self.latency = now.monotonic - self.step_started_at;
    }

    /// Replaces the claims with a complete listing, or `None` if the lock path is unreadable.
    pub(super) fn on_claims(&mut self, keys: Option<Vec<ItemKey>>, now: Now) {
        self.are_claims_stale = false;
        // Without a listing, the only way to check a claim is to try again after a while.
        if keys.is_none() && now.monotonic < self.claims_listed_at + HIDDEN_CLAIM_INTERVAL {
            return;
        }
        let mut claims = BTreeMap::new();
        for key in keys.unwrap_or_default() {
            if !self.holds(&key) {
                let known = self.claims.get(&key).copied();
                claims.insert(key, known.unwrap_or(Visibility::MayBeHidden));
            }
        }
        self.claims = claims;
        self.claims_listed_at = now.monotonic;
    }

    pub(super) fn on_claim_event(&mut self, key: ItemKey, exists: bool) {
        if !exists {
            self.claims.remove(&key);
        } else if !self.holds(&key) {
            self.claims.insert(key, Visibility::Watched);
        }
    }

    fn holds(&self, key: &ItemKey) -> bool {
        self.withheld.get(key) == Some(&Withheld::Held)
    }
}

#[cfg(test)]
mod model;
