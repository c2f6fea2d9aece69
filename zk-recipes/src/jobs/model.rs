//! Drives the rules through random deploys, rollbacks, crashes and operator actions.
//!
//! The checks use only what happened, and not the stored status, except where that must explain why
//! an accepted command has had no effect.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use zk_client::Zxid;
use zk_client::retry::RetryNTimes;

use super::layout::{Backlog, Registration, Request, RequestKind, encode};
use super::rules::{MAX_HISTORY_RUNS, Period, Rules, Step, Stored, accept};
use super::{Guarantee, MissedPeriods, RunOutcome, Schedule, SkipReason};
use crate::error::JobError;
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
    /// The same for those that have been retired during this pause.
    retired: BTreeMap<String, Timestamp>,
    /// Due periods of retired schedules, which may run if the next schedule has them too.
    optional: BTreeSet<Timestamp>,
    /// The time of the last skip or deletion.
    forgotten: Timestamp,
    started: BTreeSet<Timestamp>,
    last: Option<(Period, RunOutcome)>,
    /// The failures and crashes of the last period.
    failures: u32,
    is_triggered: bool,
    is_paused: bool,
    /// Whether a trigger has asked for an attempt that has yet to end.
    may_run_while_paused: bool,
    /// The optional periods that must be kept, because the job was paused.
    kept: BTreeSet<Timestamp>,
    /// The periods that `RunAll` has asked for, and the time of that request.
    owed: BTreeSet<Timestamp>,
    run_all_until: Timestamp,
    /// The time of a `RunLatest` whose run has yet to start, and the periods that it must cover.
    merged: Option<(Timestamp, BTreeSet<Timestamp>)>,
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
        let kind = match self.rng.u8(..16) {
            0 => return self.stored.status = None,
            1 => RequestKind::Skip,
            2..6 => RequestKind::Trigger,
            6..10 => RequestKind::Pause,
            10 => RequestKind::Resume(Backlog::RunNone),
            11 => RequestKind::Resume(Backlog::FailIfSeveral),
            12 | 13 => RequestKind::Resume(Backlog::RunLatest),
            _ => RequestKind::Resume(Backlog::RunAll),
        };
        self.request(kind);
    }

    fn request(&mut self, kind: RequestKind) {
        self.zxid += 1;
        let (zxid, time, status) = (self.zxid, self.now, self.stored.status.clone());
        let count = match accept(
            &mut self.stored.control,
            status,
            Request { kind, zxid, time },
        ) {
            Ok(count) => count,
            Err(JobError::NotPaused) => return assert!(!self.is_paused),
            Err(JobError::NotStarted) => return assert!(self.stored.status.is_none()),
            Err(error) => return assert_matches!(error, JobError::Backlog { periods: 2.. }),
        };
        let due = self.due();
        match kind {
            RequestKind::Pause => (self.is_paused, self.may_run_while_paused) = (true, false),
            RequestKind::Trigger => (self.is_triggered, self.may_run_while_paused) = (true, true),
            RequestKind::Skip => {
                if std::mem::take(&mut self.is_triggered) || !due.is_empty() {
                    self.assert_reports(SkipReason::Requested);
                }
                self.last = None;
                self.forget();
            }
            RequestKind::Resume(backlog) => {
                self.is_paused = false;
                self.retired.clear();
                let optional = self.optional.iter().filter(|it| **it > self.done()).count();
                let certain = due.len() + usize::from(self.merged.is_some());
                assert!(
                    self.stored.status.is_none() || (certain..=certain + optional).contains(&count)
                );
                match backlog {
                    Backlog::RunNone => self.forget(),
                    Backlog::RunAll => (self.owed, self.run_all_until) = (due, time),
                    _ if count == 0 => {}
                    _ => {
                        let earlier = self.merged.take().unwrap_or_default().1;
                        self.forget();
                        self.merged = Some((time, &earlier | &due));
                    }
                }
            }
        }
    }

    fn forget(&mut self) {
        (self.forgotten, self.merged) = (self.now, None);
        self.owed.clear();
    }

    /// Checks the reason that an operator would read.
    fn assert_reports(&self, reason: SkipReason) {
        if let Some(mut status) = self.stored.status.clone() {
            status.apply(&self.stored.control, self.now);
            assert_eq!(status.last_skip.unwrap().reason, reason);
        }
    }

    /// Lets a replica take a turn. Returns whether it started a run.
    fn turn(&mut self, index: usize, has_faults: bool) -> bool {
        let (rules, now) = (self.replicas[index].clone(), self.now);
        if self.stored.status.is_none() {
            (self.is_triggered, self.last) = (false, None);
            self.forget();
            self.deployed.clear();
            self.retired.clear();
        }
        let live = &self.stored.replicas;
        self.deployed.retain(|name, since| {
            let is_live = live.iter().any(|it| it.schedule == *name);
            let (schedule, mut time) = (Schedule::parse(name).unwrap(), *since);
            while !is_live && schedule.after(time) <= now {
                time = schedule.after(time);
                self.optional
                    .extend(rules.schedule.contains(time).then_some(time));
                if rules.schedule.contains(time) && (self.is_paused || self.owed.contains(&time)) {
                    self.kept.insert(time);
                }
            }
            if !is_live && self.is_paused {
                self.retired.insert(name.clone(), *since);
            }
            is_live
        });
        self.deployed
            .entry(rules.replica.schedule.clone())
            .or_insert_with_key(|name| self.retired.remove(name).unwrap_or(now));
        if let Step::Save(status) = rules.step(&self.stored, now, now) {
            self.stored.status = serde_json::from_slice(&encode(&status)).unwrap();
            let skip = status.last_skip.filter(|it| it.time == now);
            let (due, owed) = (self.due(), self.owed.len());
            self.owed.retain(|it| due.contains(it));
            assert!(self.owed.len() == owed || skip.is_some());
            if let MissedPeriods::SkipAfter(limit) = self.missed
                && skip.is_some_and(|it| it.reason == SkipReason::TooLate)
            {
                assert!(self.owed.is_empty() && self.merged.is_none());
                self.forgotten = self.forgotten.max(now - limit);
            }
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
            4 if has_faults => RunOutcome::Crashed,
            _ => RunOutcome::Succeeded,
        };
        self.failures += u32::from(outcome != RunOutcome::Interrupted);
        self.may_run_while_paused &= outcome == RunOutcome::Interrupted;
        self.last = Some((period, outcome.clone()));
        if outcome == RunOutcome::TimedOut {
            self.now += SECOND * 20;
        }
        while has_faults && self.rng.u8(..4) == 0 {
            self.operate();
        }
        if matches!(outcome, RunOutcome::Interrupted | RunOutcome::Crashed) {
            self.replicas.remove(index);
            self.stored.replicas.retain(|it| *it != rules.replica);
        }
        if let Some(status) = self
            .stored
            .status
            .take_if(|_| outcome != RunOutcome::Crashed)
        {
            self.stored.status = Some(rules.finish(status, outcome, self.now));
        }
        true
    }

    fn check(&mut self, rules: &Rules, period: Period) {
        let Period { scheduled, .. } = period;
        assert!(scheduled <= self.now);
        let retry = self.last.take().filter(|(_, outcome)| {
            self.guarantee == Guarantee::AtLeastOnce
                && *outcome != RunOutcome::Succeeded
                && self.failures <= RETRIES
        });
        if period.attempt > 1 {
            let attempt = period.attempt - 1;
            assert_eq!(retry.unwrap().0, Period { attempt, ..period });
            return assert!(!self.is_paused || self.may_run_while_paused);
        }
        self.failures = 0;
        if let Some((failed, _)) = retry {
            assert!(
                self.missed == MissedPeriods::RunLatest && period.covers_from <= failed.covers_from
            );
        }
        if period.is_triggered {
            self.may_run_while_paused = true;
            return assert!(std::mem::take(&mut self.is_triggered));
        }
        let covered = period.covers_from..=scheduled;
        assert!(Some(&scheduled) > self.started.last() && !self.is_paused);
        self.owed.remove(&scheduled);
        assert!(self.owed.iter().all(|it| *it > scheduled));
        if let Some((time, periods)) = self.merged.take() {
            assert!(periods.iter().all(|it| covered.contains(it)));
            assert!(scheduled <= time || self.missed == MissedPeriods::RunLatest);
            self.started.insert(scheduled);
            return;
        }
        let is_inherited = self.optional.range(covered).next().is_some();
        assert!(scheduled > self.forgotten);
        assert!(is_inherited || scheduled > self.deployed[&rules.replica.schedule]);
        match self.missed {
            MissedPeriods::RunAll if is_inherited => assert!(scheduled <= self.next_period()),
            MissedPeriods::RunAll => assert_eq!(scheduled, self.next_period()),
            _ if scheduled <= self.run_all_until => assert!(scheduled <= self.next_period()),
            MissedPeriods::RunLatest => assert!(rules.schedule.after(scheduled) > self.now),
            MissedPeriods::SkipAfter(limit) => assert!(scheduled + limit >= self.now),
        }
        self.started.insert(scheduled);
    }

    fn done(&self) -> Timestamp {
        self.forgotten
            .max(self.started.last().copied().unwrap_or_default())
    }

    /// Returns the periods that are certainly due, and have not started.
    fn due(&self) -> BTreeSet<Timestamp> {
        let mut due = self.kept.clone();
        due.retain(|it| *it > self.done());
        for (name, since) in &self.deployed {
            let schedule = Schedule::parse(name).unwrap();
            due.extend(schedule.due(schedule.after(self.done().max(*since)), self.now));
        }
        due
    }

    /// Returns the first period of any schedule in use that has yet to start.
    fn next_period(&self) -> Timestamp {
        let done = self.done();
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
        self.request(RequestKind::Resume(Backlog::RunAll));
        for _ in 0..130 {
            self.now += SECOND / 2;
            while (0..self.replicas.len()).any(|index| self.turn(index, false)) {}
        }
        assert!(self.next_period() + SECOND > self.now && !self.is_triggered);
        assert!(self.owed.is_empty() && self.merged.is_none());
    }
}

#[test]
#[ignore = "slow: explores a model"]
fn commands_take_effect_and_periods_are_neither_repeated_nor_lost_nor_taken_from_the_past() {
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
            retired: BTreeMap::new(),
            forgotten: Timestamp::UNIX_EPOCH,
            started: BTreeSet::new(),
            optional: BTreeSet::new(),
            last: None,
            failures: 0,
            is_triggered: false,
            is_paused: false,
            may_run_while_paused: false,
            kept: BTreeSet::new(),
            owed: BTreeSet::new(),
            run_all_until: Timestamp::UNIX_EPOCH,
            merged: None,
        };
        model.run();
    }
}
