//! A model test that drives several [`Backlog`]s against an in-memory queue.
//!
//! Events arrive late, requests race, consumers crash, watches overflow and ACLs hide claims. Every
//! step is checked against the invariants, and every item must be delivered in the end.

use std::collections::VecDeque;

use proptest::prelude::*;

use super::*;
use crate::queues::redelivery::History;

#[derive(Clone, Copy, Debug)]
struct Config {
    kind: Kind,
    consumers: usize,
    prefetch: usize,
    is_at_most_once: bool,
    hides_claim_events: bool,
    hides_claim_listing: bool,
}

#[derive(Debug)]
enum Event {
    Item(ItemKey, bool),
    Claim(ItemKey, bool),
    Released(ItemKey),
}

struct Consumer {
    backlog: Backlog,
    events: VecDeque<Event>,
    is_watching: bool,
    in_flight: Option<Step>,
    /// When the consumer runs next unless something wakes it, or `None` to wait for that.
    wake_at: Option<Duration>,
    demand: Demand,
    buffered: VecDeque<ItemKey>,
    delivered: Vec<ItemKey>,
}

struct World {
    config: Config,
    rng: fastrand::Rng,
    now: Now,
    next_sequence: usize,
    /// The items, and their number of failures, which is also their version.
    items: BTreeMap<ItemKey, u32>,
    claims: BTreeSet<ItemKey>,
    abandoned: BTreeSet<ItemKey>,
    consumers: Vec<Consumer>,
}

impl World {
    fn new_consumer(&mut self) -> Consumer {
        let (config, seed) = (self.config, self.rng.u64(..));
        Consumer {
            backlog: Backlog::new(config.kind, config.is_at_most_once, config.prefetch, seed),
            events: VecDeque::new(),
            is_watching: false,
            in_flight: None,
            wake_at: Some(Duration::ZERO),
            demand: Demand::default(),
            buffered: VecDeque::new(),
            delivered: Vec::new(),
        }
    }

    fn put(&mut self) {
        let prefix = match self.config.kind {
            Kind::Priority => crate::queues::names::priority_prefix(self.rng.i32(-1..2)),
            Kind::Delay => format!("queue-|{:08X}|", self.now.wall_ms + self.rng.i64(0..3_000)),
            kind => kind.item_prefix().to_owned(),
        };
        self.next_sequence += 1;
        let name = format!("{prefix}{:010}", self.next_sequence);
        let key = self.config.kind.parse_key(&name).unwrap();
        self.items.insert(key.clone(), 0);
        self.notify_item(&key, true);
    }

    fn notify_item(&mut self, key: &ItemKey, exists: bool) {
        for consumer in &mut self.consumers {
            consumer.events.push_back(Event::Item(key.clone(), exists));
        }
    }

    fn set_claim(&mut self, key: &ItemKey, exists: bool) {
        let has_changed = match exists {
            true => self.claims.insert(key.clone()),
            false => self.claims.remove(key),
        };
        assert!(has_changed);
        for consumer in &mut self.consumers {
            if consumer.is_watching && !self.config.hides_claim_events {
                consumer.events.push_back(Event::Claim(key.clone(), exists));
            }
        }
    }

    fn release(&mut self, index: usize, key: ItemKey) {
        self.set_claim(&key, false);
        self.consumers[index].events.push_back(Event::Released(key));
    }

    /// Polls the consumer as an application would.
    fn request(&mut self, index: usize) {
        let consumer = &mut self.consumers[index];
        let key = consumer.buffered.pop_front();
        (consumer.demand.is_requested, consumer.demand.polled_at) =
            (key.is_none(), self.now.monotonic);
        consumer.delivered.extend(key);
        consumer.wake_at = Some(Duration::ZERO);
    }

    fn finish(&mut self, index: usize, is_acked: bool) {
        let key = self.consumers[index].delivered.pop();
        let Some(key) = key.filter(|_| !self.config.is_at_most_once) else {
            return;
        };
        if is_acked {
            self.items.remove(&key);
            self.notify_item(&key, false);
        } else {
            *self.items.get_mut(&key).unwrap() += 1;
        }
        self.release(index, key);
    }

    fn crash(&mut self, index: usize) {
        let new = self.new_consumer();
        let old = std::mem::replace(&mut self.consumers[index], new);
        for key in old.buffered.into_iter().chain(old.delivered) {
            if !self.config.is_at_most_once {
                self.set_claim(&key, false);
                self.abandoned.insert(key);
            }
        }
    }

    fn lose_events(&mut self, index: usize) {
        let consumer = &mut self.consumers[index];
        if consumer.in_flight.is_none() {
            consumer
                .events
                .retain(|it| matches!(it, Event::Released(_)));
            (consumer.is_watching, consumer.wake_at) = (false, Some(Duration::ZERO));
            consumer.backlog.on_gap();
        }
    }

    /// Completes the consumer's request or, if it is awake, starts the next. Returns `false` if it
    /// is asleep.
    fn run(&mut self, index: usize, max_events: usize) -> bool {
        if let Some(step) = self.consumers[index].in_flight.take() {
            self.perform(index, step);
            return true;
        }
        let (now, consumer) = (self.now, &mut self.consumers[index]);
        let count = consumer.events.len().min(max_events);
        if count == 0 && consumer.wake_at.is_none_or(|at| at > now.monotonic) {
            return false;
        }
        for event in consumer.events.drain(..count) {
            match event {
                Event::Item(key, true) => consumer.backlog.add(key),
                Event::Item(key, false) => consumer.backlog.remove(&key),
                Event::Claim(key, exists) => consumer.backlog.on_claim_event(key, exists),
                Event::Released(key) => consumer.backlog.on_released(key, None, now),
            }
        }
        consumer.demand.buffered = consumer.buffered.len();
        consumer.wake_at = Some(Duration::ZERO);
        let previous_target = consumer.backlog.target.clone();
        match consumer.backlog.next(now, consumer.demand) {
            Step::Wait(limit) => {
                assert_ne!(limit, Some(Duration::ZERO));
                consumer.wake_at = limit.map(|limit| now.monotonic + limit);
            }
            step => {
                if let Step::Claim { nodes, may_recover } = &step {
                    self.check_claim(index, nodes, *may_recover);
                }
                if let Some(target) = &self.consumers[index].backlog.target
                    && Some(target) != previous_target.as_ref()
                {
                    self.check_target(index, target);
                }
                self.consumers[index].in_flight = Some(step);
            }
        }
        true
    }

    fn check_claim(&self, index: usize, nodes: &[ItemNode], may_recover: bool) {
        let (config, consumer) = (self.config, &self.consumers[index]);
        let Demand {
            is_requested,
            buffered,
            ..
        } = consumer.demand;
        let prefetch = if config.is_at_most_once {
            0
        } else {
            config.prefetch
        };
        assert!(buffered + nodes.len() <= prefetch.max(usize::from(is_requested)));
        if may_recover || nodes.iter().any(|node| node.history.failures > 0) {
            assert!(is_requested && buffered == 0 && nodes.len() == 1);
        }
        let is_due = |node: &ItemNode| node.key.rank <= self.now.wall_ms;
        assert!(config.kind != Kind::Delay || nodes.iter().all(is_due));
    }

    fn check_target(&self, index: usize, target: &ItemKey) {
        let backlog = &self.consumers[index].backlog;
        let first = backlog.available(self.now).next().unwrap();
        let is_alone = self.config.consumers == 1 && !self.config.hides_claim_listing;
        if is_alone || self.config.is_at_most_once {
            assert_eq!(target, first);
        }
        assert!(self.config.kind == Kind::Delay || target.rank == first.rank);
    }

    fn perform(&mut self, index: usize, step: Step) {
        let (now, consumer) = (self.now, &mut self.consumers[index]);
        let claims = self.claims.iter().cloned().collect();
        let claims = (!self.config.hides_claim_listing).then_some(claims);
        match step {
            Step::ListItems => {
                consumer
                    .backlog
                    .on_items(self.items.keys().cloned().collect(), now);
                consumer.backlog.on_claims(claims, now);
            }
            Step::ListClaims => consumer.backlog.on_claims(claims, now),
            Step::WatchClaims(is_watching) => {
                consumer.is_watching = is_watching;
                consumer.events.retain(|it| !matches!(it, Event::Claim(..)));
            }
            Step::Read(keys) => {
                for key in keys {
                    let Some(&failures) = self.items.get(&key) else {
                        consumer.backlog.remove(&key);
                        continue;
                    };
                    // The wall clock never reaches the end of this backoff.
                    let (backoff_ms, failed_at_ms) = (i64::from(failures) * 100, i64::MAX);
                    let history = History {
                        failures,
                        backoff_ms,
                        failed_at_ms,
                    };
                    let (data, stat) = Default::default();
                    consumer.backlog.on_read(
                        ItemNode {
                            key,
                            data,
                            stat,
                            history,
                        },
                        now,
                    );
                }
            }
            Step::Claim { nodes, may_recover } => {
                let attempt = self.claim(index, nodes, may_recover);
                self.consumers[index].backlog.on_attempt(attempt, now);
            }
            Step::ReleaseBuffered => {
                assert!(!self.config.is_at_most_once);
                for key in std::mem::take(&mut consumer.buffered) {
                    self.release(index, key);
                }
            }
            Step::Wait(_) => unreachable!(),
        }
    }

    fn claim(&mut self, index: usize, nodes: Vec<ItemNode>, may_recover: bool) -> Attempt {
        for ItemNode { key, history, .. } in &nodes {
            if self.claims.contains(key) {
                return Attempt::Held(key.clone());
            } else if self.abandoned.contains(key) && !may_recover {
                return Attempt::Abandoned(key.clone());
            } else if self.items.get(key) != Some(&history.failures) {
                return Attempt::Changed(key.clone());
            }
        }
        let keys: Vec<_> = nodes.into_iter().map(|node| node.key).collect();
        for key in &keys {
            if self.config.is_at_most_once {
                self.items.remove(key);
                self.notify_item(key, false);
            } else {
                *self.items.get_mut(key).unwrap() += u32::from(self.abandoned.remove(key));
                self.set_claim(key, true);
            }
        }
        self.consumers[index].buffered.extend(keys.clone());
        Attempt::Won(keys)
    }

    fn advance(&mut self, time: Duration) {
        self.now.monotonic += time;
        self.now.wall_ms = self.now.monotonic.as_millis() as i64;
    }

    fn act_at_random(&mut self) {
        let index = self.rng.usize(..self.consumers.len());
        match self.rng.u8(..100) {
            0 => self.crash(index),
            1 => self.lose_events(index),
            2 => self.advance(IDLE_TIMEOUT),
            3..6 => self.finish(index, false),
            6..8 => self.consumers[index].demand.is_requested = false,
            8..14 => self.put(),
            14..24 => self.advance(Duration::from_millis(20)),
            24..34 => self.finish(index, true),
            34..46 => self.request(index),
            _ => {
                let max_events = self.rng.usize(..20);
                self.run(index, max_events);
            }
        }
    }

    /// Lets one consumer finish every item while the others only release theirs. It runs only when
    /// an event or its own timer wakes it, so a missed wakeup fails the test.
    fn drain(&mut self) {
        for _ in 0..100_000 {
            let mut is_busy = false;
            for index in 0..self.consumers.len() {
                is_busy |= !self.consumers[index].delivered.is_empty();
                self.finish(index, index == 0);
                self.consumers[index].demand.is_requested &= index == 0;
                is_busy |= self.run(index, usize::MAX);
            }
            if !self.consumers[0].demand.is_requested || !self.consumers[0].buffered.is_empty() {
                self.request(0);
            } else if self.items.is_empty() {
                return;
            } else if !is_busy {
                let wake_at = self.consumers.iter().filter_map(|it| it.wake_at).min();
                let wake_at = wake_at.expect("items remain, but every consumer is asleep");
                self.advance(wake_at - self.now.monotonic);
            }
        }
        panic!("a consumer is spinning");
    }
}

proptest! {
    #[test]
    #[ignore = "slow: explores a model"]
    fn consumers_keep_their_invariants_and_drain_the_queue(
        kind in prop::sample::select(&[Kind::Plain, Kind::Priority, Kind::Delay][..]),
        (consumers, prefetch, items) in (1..5_usize, 0..3_usize, 0..2 * LONG_BACKLOG),
        [is_at_most_once, hides_claim_events, hides_claim_listing]
            in prop::array::uniform3(prop::bool::weighted(0.2)),
        seed: u64,
    ) {
        let prefetch = prefetch * prefetch;
        let mut world = World {
            config: Config {
                kind, consumers, prefetch, is_at_most_once, hides_claim_events, hides_claim_listing,
            },
            rng: fastrand::Rng::with_seed(seed),
            now: Now::default(),
            next_sequence: 0,
            items: BTreeMap::new(),
            claims: BTreeSet::new(),
            abandoned: BTreeSet::new(),
            consumers: Vec::new(),
        };
        world.consumers = (0..consumers).map(|_| world.new_consumer()).collect();
        (0..items).for_each(|_| world.put());
        (0..500).for_each(|_| world.act_at_random());
        world.drain();
    }
}

/// Regression test for CURATOR-115 and CURATOR-116. The wall clock jumps forward and then back.
#[test]
fn curator_116_clock_change_is_noticed_within_one_second() {
    let hour = 3_600_000;
    let key = Kind::Delay.parse_key(&format!("queue-|{hour:08X}|0000000000"));
    let mut backlog = Backlog::new(Kind::Delay, true, 0, 0);
    backlog.on_items(key.into_iter().collect(), Now::default());
    backlog.has_won = true;
    for (seconds, wall_ms) in (0..).zip([0, hour, 5]) {
        let monotonic = Duration::from_secs(seconds);
        let demand = Demand {
            is_requested: true,
            polled_at: monotonic,
            ..Demand::default()
        };
        match backlog.next(Now { wall_ms, monotonic }, demand) {
            Step::Read(_) => assert_eq!(wall_ms, hour),
            Step::Wait(Some(WALL_CLOCK_CHECK_INTERVAL)) => assert_ne!(wall_ms, hour),
            step => panic!("{step:?}"),
        }
    }
}
