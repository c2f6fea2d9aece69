//! Decides which period runs next. This module performs no I/O and reads no clock.
//!
//! Invariants:
//!
//! * The stored status decides which periods are due. A first attempt is only made at a period
//!   after the watermark, and moves it there. Only a pending period is therefore ever run again.
//! * A schedule has no periods from before its first replica started. It is retired once only
//!   replicas with other schedules are live, which inherit only times that are in both.
//! * Under at-least-once, a period stays pending until it succeeds, a later run covers it, the
//!   retry policy gives up, or the backlog is skipped.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use zk_client::retry::RetryPolicy;

use super::clock::{add, between, sub};
use super::layout::{Registration, Requests};
use super::schedule::Schedule;
use super::status::{JobStatus, RunOutcome, RunRecord};
use crate::guard::FencingToken;

pub(super) const MAX_HISTORY_RUNS: usize = 10;
/// Bounds the size of the status.
const MAX_INHERITED_PERIODS: usize = 1_000;
/// How far in the future a status may be dated, for example by a server with a faster clock.
const MAX_STATUS_AHEAD: Duration = Duration::from_secs(300);
/// How long a replica leaves a run to the preferred one. Twice this is well below the minimum of
/// `SkipAfter`.
const HEAD_START: Duration = Duration::from_millis(250);
const RETRY_HEAD_START: Duration = Duration::from_secs(1);

/// What happens to a period whose run fails or is interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Guarantee {
    /// The period is [retried](super::JobBuilder::retry) until it succeeds, and later periods wait
    /// for it.
    ///
    /// A replica can crash after the job's work and before it records the success, so the job must
    /// be idempotent.
    AtLeastOnce,
    /// The period is never started again.
    ///
    /// A replica can crash after it records the start and before the job does anything, so a period
    /// may be lost.
    AtMostOnce,
}

/// What happens to periods that cannot start on time, because no replica is running, the ensemble
/// is unreachable, the job is paused, or an earlier period has not finished.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum MissedPeriods {
    /// Runs each of them, oldest first.
    #[default]
    RunAll,
    /// Runs only the latest, which [covers](super::Run::covers_from) the earlier ones. This
    /// includes a period that is waiting for a retry.
    RunLatest,
    /// Skips those that are late by more than this, and runs the others.
    ///
    /// This requires [`AtMostOnce`](Guarantee::AtMostOnce), and a duration of at least a second.
    SkipAfter(Duration),
}

/// What the holder of a job's lock must do next.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Nothing is due before this time, unless the stored state changes.
    Wait(Timestamp),
    /// Store this status, and decide again.
    Save(JobStatus),
    /// Record the [start](Rules::start) in this status, and then run the job.
    Start(JobStatus, Period),
    /// Report that the status is dated this far in the future.
    InFuture(Duration),
}

/// The period that a run is for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Period {
    pub(super) scheduled: Timestamp,
    pub(super) covers_from: Timestamp,
    pub(super) attempt: u32,
    pub(super) is_triggered: bool,
}

/// The content of a job's nodes.
#[derive(Clone, Debug, Default)]
pub(super) struct Stored {
    pub(super) status: Option<JobStatus>,
    pub(super) requests: Requests,
    pub(super) replicas: Vec<Registration>,
}

/// One replica's settings.
#[derive(Clone, Debug)]
pub(super) struct Rules {
    pub(super) replica: Registration,
    pub(super) schedule: Schedule,
    pub(super) guarantee: Guarantee,
    pub(super) missed: MissedPeriods,
    pub(super) retry: Arc<dyn RetryPolicy>,
}

impl Rules {
    /// Decides what to do while holding the lock.
    ///
    /// If this replica's schedule is not stored, it applies from `since`, or from the watermark.
    pub(super) fn step(&self, stored: &Stored, now: Timestamp, since: Timestamp) -> Step {
        let skip = stored.requests.skip.map(|it| it.zxid);
        let mut status = stored.status.clone().unwrap_or_else(|| {
            let mut status = JobStatus::default();
            // The status may have been deleted after earlier periods or the trigger have run.
            let may_repeat = self.guarantee == Guarantee::AtLeastOnce;
            status.progress.watermark = if may_repeat { since } else { now };
            status.progress.trigger = stored.requests.trigger.map(|it| it.zxid);
            status.updated = now;
            status
        });
        let ahead = between(now, status.updated);
        if ahead > MAX_STATUS_AHEAD {
            if skip.is_none() || skip == status.progress.skip {
                return Step::InFuture(ahead);
            }
            status.progress.watermark = now;
            status.progress.cursors.clear();
            status.progress.inherited.clear();
        }
        if status.running().is_some() {
            status = self.finish(status, RunOutcome::Interrupted, now);
        }
        status.apply(stored.requests, now);

        let live = || stored.replicas.iter().chain([&self.replica]);
        let cursors = &mut status.progress.cursors;
        let inherited = &mut status.progress.inherited;
        let active_until = stored
            .status
            .as_ref()
            .map(|it| it.retry_at.unwrap_or(it.updated));
        cursors.retain(|schedule, cursor| {
            let is_live = live().any(|it| it.schedule == *schedule);
            if !is_live && let Some(schedule) = Schedule::parse(schedule) {
                let periods = successors(Some(cursor.next), |time| schedule.next_after(*time));
                let due = periods.take_while(|time| *time <= now);
                let due = due.take(MAX_INHERITED_PERIODS.saturating_sub(inherited.len()));
                let (common, other): (Vec<_>, Vec<_>) =
                    due.partition(|it| self.schedule.contains(*it));
                // Otherwise, this may be a canary that was withdrawn while the job was down.
                if other.is_empty() || Some(cursor.next) <= active_until {
                    inherited.extend(common);
                }
            }
            is_live
        });
        let mut watermark = status.progress.watermark;
        let own = cursors.entry(self.replica.schedule.clone());
        let own = own.or_insert_with(|| self.schedule.cursor_after(since.max(watermark)));
        if let MissedPeriods::SkipAfter(limit) = self.missed
            && between(own.next.min(*inherited.first().unwrap_or(&now)), now) > limit
            && !status.is_paused
        {
            watermark = watermark.max(sub(now, limit));
        }
        if own.next <= watermark {
            *own = self.schedule.advance(*own, watermark);
        }
        status.advance_to(watermark);
        if stored.status.as_ref() != Some(&status) {
            status.updated = now;
            return Step::Save(status);
        }
        match self.next_run(&status, &stored.replicas, now) {
            Ok(period) => Step::Start(status, period),
            Err(until) => Step::Wait(until),
        }
    }

    /// Returns the run that this replica should start now, or else when to decide again.
    fn next_run(
        &self,
        status: &JobStatus,
        replicas: &[Registration],
        now: Timestamp,
    ) -> Result<Period, Timestamp> {
        let next_of = |it: &Registration| status.progress.next(&it.schedule);
        let unless_paused =
            |time: Option<_>| time.filter(|_| !status.is_paused).unwrap_or(Timestamp::MAX);
        let next = unless_paused(next_of(&self.replica));
        let earliest = match self.missed {
            MissedPeriods::RunAll => unless_paused(Some(status.next_run)),
            _ => next,
        };
        // Under at-most-once, it was left by a replica with the other guarantee.
        let pending = status
            .pending
            .filter(|_| self.guarantee == Guarantee::AtLeastOnce);
        let runs_latest = self.missed == MissedPeriods::RunLatest;
        let superseded_at = if runs_latest { next } else { Timestamp::MAX };
        let mut period = Period {
            scheduled: next,
            covers_from: next,
            attempt: 1,
            is_triggered: false,
        };
        let start = if let Some(last) = pending.and_then(|_| status.last_run())
            && now < superseded_at
        {
            (period.scheduled, period.is_triggered) = (last.scheduled, last.is_triggered);
            period.covers_from = last.scheduled;
            period.attempt = last.attempt.saturating_add(1);
            let due = status
                .triggered
                .unwrap_or_else(|| unless_paused(status.retry_at));
            let start = self.start_time(status, replicas.iter(), due, RETRY_HEAD_START);
            start.min(superseded_at)
        } else if let Some(time) = status.triggered
            && time < earliest
            && pending.is_none()
        {
            (period.scheduled, period.covers_from, period.is_triggered) = (time, time, true);
            self.start_time(status, replicas.iter(), time, HEAD_START)
        } else if earliest < next {
            // Starting would skip a period of another live replica's schedule.
            Timestamp::MAX
        } else {
            if runs_latest {
                period.scheduled = self.schedule.latest(next, now);
            }
            let head_start = HEAD_START.min(between(next, self.schedule.after(next)) / 4);
            let able = replicas.iter().filter(|it| next_of(it) == Some(next));
            self.start_time(status, able, next, head_start)
        };
        period.covers_from = period.covers_from.min(pending.unwrap_or(Timestamp::MAX));
        if start <= now { Ok(period) } else { Err(start) }
    }

    /// Returns when this replica may start a run that is `due`.
    ///
    /// Without a head start, the replica nearest to the ensemble would win the lock every time. It
    /// goes to the one whose last failure is oldest, and rendezvous hashing breaks ties.
    fn start_time<'a>(
        &self,
        status: &JobStatus,
        replicas: impl Iterator<Item = &'a Registration>,
        due: Timestamp,
        head_start: Duration,
    ) -> Timestamp {
        let runs = || status.history.iter().rev();
        let rank = |replica: &Registration| {
            let failed = |run: &RunRecord| run.outcome != RunOutcome::Succeeded;
            let by_id = runs().rposition(|run| failed(run) && run.replica == replica.id);
            let by_instance =
                runs().rposition(|run| failed(run) && run.instance == replica.instance);
            // Replicas with different hashers only cause a delay.
            let hash =
                BuildHasherDefault::<DefaultHasher>::new().hash_one((&replica.instance, due));
            ((by_id, by_instance), hash)
        };
        let own = rank(&self.replica);
        match replicas.map(rank).min() {
            // This also applies while the job is catching up, and if the preferred replica is dead.
            Some(best) if best.0 < own.0 => add(due.max(status.updated), head_start * 2),
            Some(best) if best < own => add(due, head_start),
            _ => due,
        }
    }

    /// Records that this replica starts `period`, while holding the lock with `token`.
    pub(super) fn start(
        &self,
        mut status: JobStatus,
        period: Period,
        now: Timestamp,
        token: FencingToken,
    ) -> JobStatus {
        if period.is_triggered || period.attempt > 1 {
            status.triggered = None;
        } else {
            status.advance_to(period.scheduled);
        }
        status.pending = (self.guarantee == Guarantee::AtLeastOnce).then_some(period.covers_from);
        (status.retry_at, status.updated) = (None, now);
        let run = RunRecord {
            scheduled: period.scheduled,
            attempt: period.attempt,
            is_triggered: period.is_triggered,
            replica: self.replica.id.clone(),
            instance: self.replica.instance.clone(),
            fencing_token: token,
            started: now,
            finished: None,
            outcome: RunOutcome::Running,
        };
        status.history.insert(0, run);
        status.history.truncate(MAX_HISTORY_RUNS);
        status
    }

    /// Records how the current run has ended.
    pub(super) fn finish(
        &self,
        mut status: JobStatus,
        outcome: RunOutcome,
        now: Timestamp,
    ) -> JobStatus {
        status.updated = now;
        let Some(run) = status.history.first_mut() else {
            return status;
        };
        let (retries, elapsed) = (run.attempt.saturating_sub(1), between(run.scheduled, now));
        let delay = match outcome {
            RunOutcome::Succeeded if run.is_triggered => None,
            RunOutcome::Succeeded => {
                status.last_success = Some(run.scheduled);
                None
            }
            _ => self.retry.delay(retries, elapsed),
        };
        (run.outcome, run.finished) = (outcome, Some(now));
        status.retry_at = status.pending.and(delay).map(|delay| add(now, delay));
        status.pending = status.retry_at.and(status.pending);
        status
    }
}
