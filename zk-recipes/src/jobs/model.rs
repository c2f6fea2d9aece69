//! Drives the rules through random deploys, rollbacks, crashes and operator actions.
//!
//! The checks use only what happened, and not the stored status.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use zk_client::Zxid;
use zk_client::retry::RetryNTimes;

use super::layout::{Registration, Request, encode};
use super::rules::{MAX_HISTORY_RUNS, Period, Rules, Step, Stored};
use super::{Guarantee, MissedPeriods, RunOutcome, Schedule};
use crate::guard::FencingToken;

const SECOND: Duration = Duration::from_secs(1);
const RETRIES: u32 = 2;

struct Model {
    rng: fastrand::Rng,
    guarantee: Guarantee,
    missed: MissedPeriods,
    now: Timestamp,
    zxid: i64,
    stored: Stored,
    /// The running replicas. Those that have crashed are only in `stored`.
    replicas: Vec<Rules>,
    /// Since when each schedule has been in use.
    deployed: BTreeMap<String, Timestamp>,
    /// Due periods of retired schedules, which may run if the next schedule has them too.
    optional: BTreeSet<Timestamp>,
    /// The time of the last skip or deletion.
    forgotten: Timestamp,
    started: BTreeSet<Timestamp>,
    last: Option<(Period, RunOutcome)>,
    is_triggered: bool,
}

impl Model {
    fn deploy(&mut self) {
        let schedule = Schedule::every(SECOND * [2, 2, 3, 60][self.rng.usize(..4)]).unwrap();
        let rules = Rules {
            replica: Registration {
                id: self.rng.u8(..3).to_string(),
                instance: self.rng.u64(..).to_string(),
                schedule: schedule.to_string(),
            },
            schedule,
            guarantee: self.guarantee,
            missed: self.missed,
            retry: Arc::new(RetryNTimes::new(RETRIES, SECOND)),
        };
        self.stored.replicas.push(rules.replica.clone());
        self.replicas.push(rules);
    }

    fn expire_sessions(&mut self) {
        self.stored.replicas = self.replicas.iter().map(|it| it.replica.clone()).collect();
    }

    fn operate(&mut self) {
        self.zxid += 1;
        let (zxid, time, requests) = (self.zxid, self.now, &mut self.stored.requests);
        match self.rng.u8(..8) {
            0 => requests.is_paused = true,
            1 => {
                (requests.skip, requests.trigger) = (Some(Request { zxid, time }), None);
                (self.forgotten, self.is_triggered, self.last) = (time, false, None);
            }
            2 => self.stored.status = None,
            3 | 4 => (requests.trigger, self.is_triggered) = (Some(Request { zxid, time }), true),
            _ => requests.is_paused = false,
        }
    }

    /// Lets a replica take a turn. Returns whether it started a run.
    fn turn(&mut self, index: usize, has_faults: bool) -> bool {
        let (rules, now) = (self.replicas[index].clone(), self.now);
        if self.stored.status.is_none() {
            (self.forgotten, self.is_triggered, self.last) = (now, false, None);
            self.deployed.clear();
        }
        let live = &self.stored.replicas;
        self.deployed.retain(|name, since| {
            let is_live = live.iter().any(|it| it.schedule == *name);
            let (schedule, mut time) = (Schedule::parse(name).unwrap(), *since);
            while !is_live && schedule.after(time) <= now {
                time = schedule.after(time);
                self.optional
                    .extend(rules.schedule.contains(time).then_some(time));
            }
            is_live
        });
        self.deployed
            .entry(rules.replica.schedule.clone())
            .or_insert(now);
        if let Step::Save(status) = rules.step(&self.stored, now, now) {
            self.stored.status = serde_json::from_slice(&encode(&status)).unwrap();
        }
        let (status, period) = match rules.step(&self.stored, now, now) {
            Step::Start(status, period) => (status, period),
            Step::Wait(until) if until > now => return false,
            step => panic!("no progress: {step:?}"),
        };
        self.check(&rules, period);
        let status = rules.start(status, period, now, FencingToken::new(Zxid(1)));
        assert!(status.history.len() <= MAX_HISTORY_RUNS);
        self.stored.status = Some(status);
        let outcome = match self.rng.u8(..8) {
            0 if has_faults => RunOutcome::Interrupted,
            1 if has_faults => RunOutcome::TimedOut,
            2 | 3 if has_faults => RunOutcome::Failed(String::new()),
            _ => RunOutcome::Succeeded,
        };
        self.last = Some((period, outcome.clone()));
        if outcome == RunOutcome::TimedOut {
            self.now += SECOND * 20;
            self.operate();
        }
        if outcome == RunOutcome::Interrupted {
            self.replicas.remove(index);
        } else if let Some(status) = self.stored.status.take() {
            self.stored.status = Some(rules.finish(status, outcome, self.now));
        }
        true
    }

    fn check(&mut self, rules: &Rules, period: Period) {
        let Period { scheduled, .. } = period;
        assert!(scheduled <= self.now);
        assert!(!self.stored.requests.is_paused || self.is_triggered);
        let retry = self.last.take().filter(|(last, outcome)| {
            self.guarantee == Guarantee::AtLeastOnce
                && *outcome != RunOutcome::Succeeded
                && last.attempt <= RETRIES
        });
        if period.attempt > 1 {
            let attempt = period.attempt - 1;
            assert_eq!(retry.unwrap().0, Period { attempt, ..period });
            self.is_triggered = false;
            return;
        }
        if let Some((failed, _)) = retry {
            assert!(
                self.missed == MissedPeriods::RunLatest && period.covers_from <= failed.covers_from
            );
        }
        if period.is_triggered {
            return assert!(std::mem::take(&mut self.is_triggered));
        }
        let covered = period.covers_from..=scheduled;
        let is_inherited = self.optional.range(covered).next().is_some();
        assert!(scheduled > self.forgotten);
        assert!(is_inherited || scheduled > self.deployed[&rules.replica.schedule]);
        assert!(Some(&scheduled) > self.started.last() && !self.stored.requests.is_paused);
        match self.missed {
            MissedPeriods::RunAll if is_inherited => assert!(scheduled <= self.next_period()),
            MissedPeriods::RunAll => assert_eq!(scheduled, self.next_period()),
            MissedPeriods::RunLatest => assert!(rules.schedule.after(scheduled) > self.now),
            MissedPeriods::SkipAfter(limit) => assert!(scheduled + limit >= self.now),
        }
        self.started.insert(scheduled);
    }

    /// Returns the first period of any schedule in use that has yet to start.
    fn next_period(&self) -> Timestamp {
        let done = self
            .forgotten
            .max(self.started.last().copied().unwrap_or_default());
        let schedules = self.deployed.iter();
        let next =
            schedules.map(|(name, since)| Schedule::parse(name).unwrap().after(done.max(*since)));
        next.min().unwrap()
    }

    fn run(mut self) {
        for _ in 0..300 {
            self.now += Duration::from_millis(self.rng.u64(..800));
            let index = self.rng.choice(0..self.replicas.len());
            match (self.rng.u8(..30), index) {
                (0..3, _) | (_, None) => self.deploy(),
                (3..5, Some(index)) => drop(self.replicas.remove(index)),
                (5..8, _) => self.expire_sessions(),
                (8..11, _) => self.operate(),
                (11, _) => self.now += SECOND * 30,
                (_, Some(index)) => drop(self.turn(index, true)),
            }
        }
        // Without further faults, the job catches up.
        self.deploy();
        self.expire_sessions();
        self.stored.requests.is_paused = false;
        for _ in 0..130 {
            self.now += SECOND / 2;
            while (0..self.replicas.len()).any(|index| self.turn(index, false)) {}
        }
        assert!(self.next_period() + SECOND > self.now && !self.is_triggered);
    }
}

#[test]
fn periods_are_neither_repeated_nor_lost_nor_taken_from_the_past() {
    let mut rng = fastrand::Rng::with_seed(testkit::seed());
    let options = [
        (Guarantee::AtLeastOnce, MissedPeriods::RunAll),
        (Guarantee::AtLeastOnce, MissedPeriods::RunLatest),
        (Guarantee::AtMostOnce, MissedPeriods::RunAll),
        (Guarantee::AtMostOnce, MissedPeriods::RunLatest),
        (Guarantee::AtMostOnce, MissedPeriods::SkipAfter(SECOND * 5)),
    ];
    for (guarantee, missed) in options.repeat(10) {
        let model = Model {
            rng: rng.fork(),
            guarantee,
            missed,
            now: Timestamp::UNIX_EPOCH + SECOND * 1_000,
            zxid: 0,
            stored: Stored::default(),
            replicas: Vec::new(),
            deployed: BTreeMap::new(),
            forgotten: Timestamp::UNIX_EPOCH,
            started: BTreeSet::new(),
            optional: BTreeSet::new(),
            last: None,
            is_triggered: false,
        };
        model.run();
    }
}
