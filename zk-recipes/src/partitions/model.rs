//! Drives [`plan`] through random joins, crashes, bad deploys, set changes and deleted shares.
//!
//! After every round, exactly the partitions of the stored set are assigned, each to a member that
//! is live or within its rebalance delay.

use std::collections::BTreeMap;

use super::balance::Names;
use super::layout::{Crashes, Live, Members, Report, Shares, encode};
use super::plan::{MIN_STAY_MS, next_deadline, plan};

const HOUR_MS: u64 = 3_600_000;
const DELAY_MS: u64 = 60_000;
const SESSION_MS: u64 = 30_000;

#[derive(Default)]
struct Model {
    now: u64,
    set: Names,
    /// Each live member's report, and whether all of its tasks fail.
    members: BTreeMap<String, (Report, bool)>,
    /// The partitions that fail on every member.
    poison: Names,
    shares: Shares,
    room: Option<usize>,
}

impl Model {
    fn new(members: usize, partitions: usize) -> Self {
        let mut model = Self::default();
        model.set.extend((0..partitions).map(|n| n.to_string()));
        (0..members).for_each(|id| model.start(&id.to_string(), 0, false));
        model.round();
        model
    }

    fn start(&mut self, id: &str, rebalance_delay_ms: u64, is_broken: bool) {
        self.now += 1;
        let report = Report {
            incarnation: self.now.to_string(),
            rebalance_delay_ms,
            min_uptime_ms: 60_000 + 2 * SESSION_MS,
            uses_stored_set: true,
            ..Report::default()
        };
        self.members.insert(id.to_owned(), (report, is_broken));
    }

    fn owners(&self) -> BTreeMap<String, String> {
        let mut owners = BTreeMap::new();
        for (id, share) in &self.shares {
            for name in &share.partitions {
                assert_eq!(owners.insert(name.clone(), id.clone()), None);
            }
        }
        owners
    }

    /// Plans once, checks the invariants, and returns the partitions that have a new owner.
    fn round(&mut self) -> Names {
        let before = self.owners();
        let members = self.members.iter().map(|(id, (report, is_broken))| {
            let mut report = report.clone();
            let share = self
                .shares
                .get(id)
                .filter(|it| it.incarnation == report.incarnation);
            let names = share.into_iter().flat_map(|it| &it.partitions);
            let failing = names.filter(|name| *is_broken || self.poison.contains(*name));
            report.failing = failing.map(|name| (name.clone(), String::new())).collect();
            let (offered, room) = (&self.set, self.room.unwrap_or(usize::MAX));
            (
                id.as_str(),
                Live {
                    report,
                    offered,
                    room,
                    duplicates: Vec::new(),
                },
            )
        });
        let members: Members<'_> = members.collect();
        self.shares = plan(&members, &self.shares, Some(&self.set), self.now);

        let mut after = self.owners();
        assert!(members.is_empty() || after.keys().eq(&self.set));
        let mut homes: BTreeMap<_, _> = members.keys().map(|id| (*id, 0)).collect();
        for (name, id) in &after {
            let share = &self.shares[id];
            assert!(members.contains_key(&**id) || share.left_at.unwrap() + DELAY_MS > self.now);
            let home = share.loans.get(name).map_or(id, |loan| &loan.home);
            homes.entry(home).and_modify(|count| *count += 1);
        }
        let smallest = homes.values().min().unwrap_or(&0);
        assert!(homes.values().all(|it| it - smallest <= 1), "{homes:?}");
        after.retain(|name, id| before.get(name) != Some(id));
        after.into_keys().collect()
    }

    /// Plans whenever a leader would, and returns every move with its time.
    fn run_for(&mut self, ms: u64) -> Vec<(u64, String)> {
        let (end, mut moves) = (self.now + ms, Vec::new());
        for _ in 0..10_000 {
            let before = self.shares.clone();
            moves.extend(self.round().into_iter().map(|name| (self.now, name)));
            if before == self.shares && self.now == end {
                return moves;
            } else if before == self.shares {
                self.now = next_deadline(&self.shares, self.now)
                    .unwrap_or(end)
                    .min(end);
            }
        }
        panic!("the leader never stops writing");
    }

    /// Crashes each member whose partitions `is_fatal` accepts, and restarts it after
    /// `downtime_ms(crashes)`. Returns the crashes of each member, and the number of moves.
    fn run_with_crashes(
        &mut self,
        ms: u64,
        downtime_ms: impl Fn(u32) -> u64,
        is_fatal: impl Fn(&str, &Names) -> bool,
    ) -> (BTreeMap<String, u32>, usize) {
        let (mut crashes, mut moves) = (BTreeMap::<String, u32>::new(), 0);
        let (end, mut down) = (self.now + ms, BTreeMap::new());
        while self.now < end || !down.is_empty() {
            moves += self.run_for(SESSION_MS / 3).len();
            for id in self.members.keys().filter(|_| self.now < end) {
                if !down.contains_key(id) && is_fatal(id, &self.shares[id].partitions) {
                    *crashes.entry(id.clone()).or_default() += 1;
                    down.insert(id.clone(), self.now);
                }
            }
            for (id, since) in down.clone() {
                if self.now >= since + downtime_ms(crashes[&id]) {
                    self.start(&id, 0, false);
                    down.remove(&id);
                } else if self.now >= since + SESSION_MS {
                    self.members.remove(&id);
                }
            }
        }
        self.round();
        (crashes, moves)
    }

    fn crash_loops(&self) -> Vec<&str> {
        let shares = self.shares.iter();
        let crashing = shares.filter(|(_, share)| share.is_in_crash_loop());
        crashing.map(|(id, _)| id.as_str()).collect()
    }

    fn is_healthy(&self) -> bool {
        let mut shares = self.shares.values();
        self.poison.is_empty()
            && self.members.values().all(|(_, is_broken)| !is_broken)
            && shares.all(|it| {
                it.loans.is_empty() && it.left_at.is_none() && it.crashes == Crashes::default()
            })
    }

    fn random_event(&mut self, rng: &mut fastrand::Rng, has_failures: bool) {
        let (id, name) = (rng.u8(..5).to_string(), rng.u8(..30).to_string());
        let was_healthy = self.is_healthy() && !self.members.is_empty();
        let share = self.shares.get(&id).map(|it| it.partitions.len());
        let event = rng.u8(..10);
        if let Some(share) = self.shares.get_mut(&id).filter(|_| event < 5) {
            share.shut_down =
                Vec::from_iter((!has_failures || rng.bool()).then(|| share.incarnation.clone()));
        }
        // The fewest moves that keep the shares of a healthy group even.
        let limit = match event {
            0..3 => {
                self.start(
                    &id,
                    DELAY_MS * rng.u64(..2),
                    has_failures && rng.u8(..3) == 0,
                );
                share.map_or(self.set.len() / self.members.len(), |_| 0)
            }
            3 | 4 => match self.members.remove(&id) {
                Some((report, _)) if report.rebalance_delay_ms == 0 => share.unwrap(),
                _ => 0,
            },
            5 | 6 => usize::from(self.set.remove(&name) || self.set.insert(name)),
            7 => self.shares.remove(&id).map_or(0, |it| it.partitions.len()),
            _ => {
                self.poison = Names::from_iter((has_failures && rng.bool()).then_some(name));
                self.poison.len()
            }
        };
        let moves = self.round();
        assert!(!was_healthy || moves.len() <= limit, "{moves:?}");
        self.run_for(rng.u64(..DELAY_MS));
    }
}

#[test]
fn shares_stay_exclusive_and_even_and_recover_from_any_history() {
    let mut rng = fastrand::Rng::with_seed(testkit::seed());
    for run in 0..20 {
        let mut model = Model::new(3, rng.usize(..20));
        for _ in 0..50 {
            model.random_event(&mut rng, run % 2 == 0);
        }
        // One working member is enough for every partition that can work.
        model.poison.clear();
        model.start("0", 0, false);
        model.run_for(3 * HOUR_MS);
        // One that has just tried its home again may have to wait for its turn.
        let mut idle = model.set.clone();
        for _ in 0..6 {
            let owners = model.owners();
            idle.retain(|name| model.members[&owners[name]].1);
            model.run_for(MIN_STAY_MS);
        }
        assert!(idle.is_empty(), "{idle:?}");

        model.members.values_mut().for_each(|it| it.1 = false);
        model.run_for(2 * HOUR_MS);
        assert!(model.is_healthy());
    }
}

#[test]
fn partition_that_fails_everywhere_moves_ever_more_rarely_and_alone() {
    for members in [2, 3, 20] {
        let mut model = Model::new(members, 40);
        model.poison.insert("7".to_owned());
        let moves = model.run_for(HOUR_MS);
        assert!(moves.iter().all(|(_, name)| name == "7"));
        let stays = moves.windows(2).map(|it| (it[1].0 - it[0].0) / MIN_STAY_MS);
        assert_eq!(Vec::from_iter(stays), [1, 2, 4, 8, 16, 32, 32]);
    }
}

#[test]
fn loans_never_overflow_a_node() {
    let mut model = Model::new(2, 40);
    model.room = Some(300);
    model.start("0", 0, true);
    assert!(!model.run_for(0).is_empty());
    assert!(encode(&model.shares["1"].loans).len() <= 300);
}

#[test]
fn failing_partition_tries_every_member_including_its_home() {
    for partitions in 1..10 {
        let (mut model, mut visited) = (Model::new(4, partitions), Names::new());
        model.poison.insert("0".to_owned());
        for _ in 0..64 {
            model.run_for(MIN_STAY_MS / 2);
            visited.extend(model.owners().remove("0"));
        }
        assert_eq!(visited.len(), 4);
    }
}

/// Like Kubernetes.
fn backoff_ms(crashes: u32) -> u64 {
    (5_000 << crashes.min(6)).min(300_000)
}

#[test]
fn crash_loop_is_reported_at_any_restart_delay_until_the_member_stays_up() {
    for downtime in [|_| 0, |_| 2 * SESSION_MS, backoff_ms] {
        let mut model = Model::new(4, 12);
        model.run_with_crashes(HOUR_MS / 2, downtime, |id, _| id == "0");
        assert_eq!(model.crash_loops(), ["0"]);
        assert_eq!(model.shares["0"].partitions.len(), 3);
        assert!(model.run_for(HOUR_MS / 10).is_empty());
        assert!(model.is_healthy());
    }
}

#[test]
fn crash_loop_with_quick_restarts_moves_nothing() {
    let mut model = Model::new(4, 12);
    let (_, moves) = model.run_with_crashes(HOUR_MS, |_| 0, |id, _| id == "0");
    assert_eq!(moves, 0);
}

#[test]
fn crash_loop_ends_with_a_shutdown_or_a_long_absence() {
    for has_shut_down in [true, false] {
        let mut model = Model::new(4, 12);
        model.run_with_crashes(HOUR_MS / 10, |_| 0, |id, _| id == "0");
        if has_shut_down {
            let share = model.shares.get_mut("0").unwrap();
            share.shut_down.push(share.incarnation.clone());
        }
        model.members.remove("0");
        assert_eq!(model.round().len(), 3);
        assert_eq!(model.crash_loops().is_empty(), has_shut_down);
        model.run_for(HOUR_MS / 6);
        assert!(model.is_healthy());
    }
}

#[test]
fn expired_sessions_and_rare_crashes_are_not_a_crash_loop() {
    let mut model = Model::new(4, 12);
    for _ in 0..5 {
        model.start("0", 0, false);
        for _ in 0..3 {
            model.run_for(SESSION_MS);
            let member = model.members.remove_entry("0");
            model.run_for(SESSION_MS);
            assert!(model.crash_loops().is_empty());
            model.members.extend(member);
        }
        model.run_for(HOUR_MS / 10);
    }
}
