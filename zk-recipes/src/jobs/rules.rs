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
//! * An accepted request takes effect, or the status says why not: it shows what a trigger waits
//!   for, and records every skip.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use zk_client::retry::RetryPolicy;

use super::clock::{add, between, sub};
use super::layout::{Backlog, Control, Registration, Request, RequestKind};
use super::schedule::Schedule;
use super::status::{JobStatus, MAX_SCANNED_PERIODS, RunOutcome, RunRecord, SkipReason};
use crate::error::JobError;
use crate::guard::FencingToken;

pub(super) const MAX_HISTORY_RUNS: usize = 10;
/// Bounds the size of the status.
const MAX_INHERITED_PERIODS: usize = 1_000;
/// How far in the future a status may be dated, for example by a server with a faster clock.
const MAX_STATUS_AHEAD: Duration = Duration::from_secs(300);
/// How long a replica leaves a run to the preferred one. Twice this is well below the minimum of
/// `SkipAfter`.
const HEAD_START: Duration = Duration::from_millis(250);
/// Limits the head start to one part in this many of the time until the following period.
const HEAD_START_DIVISOR: u32 = 4;
const RETRY_HEAD_START: Duration = Duration::from_secs(1);
/// Keeps a run that always loses its lock from being repeated in a tight loop.
const INTERRUPTED_RETRY_DELAY: Duration = Duration::from_secs(1);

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
/// is unreachable, or an earlier period has not finished. After a pause, [`Backlog`] decides.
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

/// The run that a replica should start now, or else when to decide again.
enum NextRun {
    Due(Period),
    NotBefore(Timestamp),
}

/// A replica's claim to a run. The lowest rank is preferred.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// How recently a run failed under the replica's id, and in its process.
    last_failure: (Option<usize>, Option<usize>),
    hash: u64,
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
    pub(super) control: Control,
    pub(super) replicas: Vec<Registration>,
}

/// Adds an operator's `request` to `control`, unless it could not take effect. For a resume,
/// returns the number of periods that are due.
pub(super) fn accept(
    control: &mut Control,
    status: Option<JobStatus>,
    request: Request,
) -> Result<usize, JobError> {
    let mut periods = 0;
    match request.kind {
        RequestKind::Pause => {
            control.paused_since.get_or_insert(request.time);
        }
        RequestKind::Resume(_) if control.paused_since.is_none() => {
            return Err(JobError::NotPaused);
        }
        RequestKind::Resume(backlog) => {
            if let Some(mut status) = status {
                status.apply(control, request.time);
                periods = status.backlog(request.time);
            }
            if backlog == Backlog::FailIfSeveral && periods > 1 {
                return Err(JobError::Backlog { periods });
            }
            control.paused_since = None;
        }
        RequestKind::Trigger if status.is_none() => return Err(JobError::NotStarted),
        RequestKind::Trigger | RequestKind::Skip => {}
    }
    control.requests.retain(|other| other.kind != request.kind);
    control.requests.push(request);
    Ok(periods)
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
        let mut status = stored.status.clone().unwrap_or_else(|| {
            let mut status = JobStatus::new(&stored.control, now);
            // The status may have been deleted after earlier periods have run.
            let may_repeat = self.guarantee == Guarantee::AtLeastOnce;
            status.progress.watermark = if may_repeat { since } else { now };
            status
        });
        let ahead = between(now, status.updated);
        if ahead > MAX_STATUS_AHEAD {
            let progress = &mut status.progress;
            let is_skip_requested = stored.control.requests.iter().any(|request| {
                request.kind == RequestKind::Skip && !progress.applied.contains(&request.zxid)
            });
            if !is_skip_requested {
                return Step::InFuture(ahead);
            }
            progress.watermark = now;
            progress.run_all_until = None;
            progress.cursors.clear();
            progress.retired.clear();
            progress.inherited.clear();
        }
        if let Some(outcome) = status.unrecorded_outcome(&stored.replicas) {
            status = self.finish(status, outcome, now);
        }
        status.apply(&stored.control, now);
        self.retire_schedules(&mut status, stored, now);

        let watermark = status.progress.watermark;
        let own = status.progress.cursors.entry(self.replica.schedule.clone());
        let own = own.or_insert_with(|| self.schedule.cursor_after(since.max(watermark)));
        if own.next <= watermark {
            *own = self.schedule.advance(*own, watermark);
        }
        status.advance_to(watermark);
        if let MissedPeriods::SkipAfter(limit) = self.missed(&status)
            && status.progress.next(&self.replica.schedule) < Some(sub(now, limit))
            && status.paused_since.is_none()
            && status.progress.merged_from.is_none()
        {
            let from = status.skip_to(sub(now, limit));
            status.record_skip(from, now, SkipReason::TooLate);
        }
        if stored.status.as_ref() != Some(&status) {
            status.updated = now;
            return Step::Save(status);
        }
        match self.next_run(&status, &stored.replicas, now) {
            NextRun::Due(period) => Step::Start(status, period),
            NextRun::NotBefore(until) => Step::Wait(until),
        }
    }

    /// Removes the schedules that no replica uses, and inherits their periods that are in this one.
    fn retire_schedules(&self, status: &mut JobStatus, stored: &Stored, now: Timestamp) {
        // A rollback during a pause gets its backlog back.
        if let Some((schedule, cursor)) =
            status.progress.retired.remove_entry(&self.replica.schedule)
        {
            status.progress.cursors.insert(schedule, cursor);
            status.last_skip.take_if(|skip| {
                skip.reason == SkipReason::ScheduleChanged && skip.from >= cursor.next
            });
        }
        // A backlog that began later may belong to a canary, withdrawn while the job was down.
        let wanted_until = match status.paused_since {
            Some(_) => Some(now),
            None => stored
                .status
                .as_ref()
                .map(|saved| saved.retry_at.unwrap_or(saved.updated)),
        };
        let wanted_until = wanted_until.max(status.progress.run_all_until);
        let inherited = &mut status.progress.inherited;
        let mut skipped = Vec::new();
        status.progress.cursors.retain(|schedule, cursor| {
            let mut live = stored.replicas.iter().chain([&self.replica]);
            if live.any(|replica| replica.schedule == *schedule) {
                return true;
            }
            if status.paused_since.is_some() {
                status.progress.retired.insert(schedule.clone(), *cursor);
            }
            if let Some(schedule) = Schedule::approximate(schedule, *cursor) {
                let due = || schedule.due(cursor.next, now);
                let scanned = due().take(MAX_SCANNED_PERIODS);
                let (common, other): (Vec<_>, Vec<_>) =
                    scanned.partition(|time| self.schedule.contains(*time));
                if other.is_empty() || Some(cursor.next) <= wanted_until {
                    let room = MAX_INHERITED_PERIODS.saturating_sub(inherited.len());
                    inherited.extend(common.into_iter().take(room));
                }
                skipped.extend(due().find(|time| !inherited.contains(time)));
            }
            false
        });
        status.record_skip(skipped.into_iter().min(), now, SkipReason::ScheduleChanged);
    }

    /// Returns the policy for the next period.
    fn missed(&self, status: &JobStatus) -> MissedPeriods {
        if status.next_run <= status.progress.run_all_until {
            MissedPeriods::RunAll
        } else {
            self.missed
        }
    }

    /// Returns the run that this replica should start now, or else when to decide again.
    fn next_run(&self, status: &JobStatus, replicas: &[Registration], now: Timestamp) -> NextRun {
        let next_of = |replica: &Registration| status.progress.next(&replica.schedule);
        let unless_paused = |time: Option<_>| {
            time.filter(|_| status.paused_since.is_none())
                .unwrap_or(Timestamp::MAX)
        };
        let next = unless_paused(next_of(&self.replica));
        let earliest = match self.missed(status) {
            MissedPeriods::RunAll => unless_paused(status.next_run),
            _ => next,
        };
        // Under at-most-once, it was left by a replica with the other guarantee.
        let pending = status
            .pending
            .filter(|_| self.guarantee == Guarantee::AtLeastOnce);
        let runs_latest = self.missed(status) == MissedPeriods::RunLatest;
        let superseded_at = if runs_latest { next } else { Timestamp::MAX };
        let mut period = Period {
            scheduled: next,
            covers_from: status.progress.merged_from.unwrap_or(next),
            attempt: 1,
            is_triggered: false,
        };
        let start = if let Some(last) = pending.and_then(|_| status.last_run())
            && now < superseded_at
        {
            period.scheduled = last.scheduled;
            period.is_triggered = last.is_triggered;
            period.covers_from = last.scheduled;
            period.attempt = last.attempt.saturating_add(1);
            let due = status.retry_at.filter(|_| status.progress.overrides_pause);
            let due = due.unwrap_or_else(|| unless_paused(status.retry_at));
            let start = self.start_time(status, replicas.iter(), due, RETRY_HEAD_START);
            start.min(superseded_at)
        } else if let Some(time) = status.triggered
            && time < earliest
            && pending.is_none()
        {
            period.scheduled = time;
            period.covers_from = time;
            period.is_triggered = true;
            self.start_time(status, replicas.iter(), time, HEAD_START)
        } else if earliest < next {
            // Starting would skip a period of another live replica's schedule.
            Timestamp::MAX
        } else {
            if runs_latest {
                period.scheduled = self.schedule.latest(next, now);
            }
            let head_start =
                HEAD_START.min(between(next, self.schedule.after(next)) / HEAD_START_DIVISOR);
            let able = replicas
                .iter()
                .filter(|replica| next_of(replica) == Some(next));
            self.start_time(status, able, next, head_start)
        };
        period.covers_from = period.covers_from.min(pending.unwrap_or(Timestamp::MAX));
        if start <= now {
            NextRun::Due(period)
        } else {
            NextRun::NotBefore(start)
        }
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
            Rank {
                last_failure: (by_id, by_instance),
                hash,
            }
        };
        let own = rank(&self.replica);
        match replicas.map(rank).min() {
            // This also applies while the job is catching up, and if the preferred replica is dead.
            Some(best) if best.last_failure < own.last_failure => {
                add(due.max(status.updated), head_start * 2)
            }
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
        if period.attempt == 1 {
            status.progress.failures = 0;
            status.progress.first_attempt_started = now;
            if period.is_triggered {
                status.triggered = None;
                status.progress.overrides_pause = true;
            } else {
                status.progress.merged_from = None;
                status.advance_to(period.scheduled);
            }
        }
        status.pending = (self.guarantee == Guarantee::AtLeastOnce).then_some(period.covers_from);
        status.retry_at = None;
        status.updated = now;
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
        run.outcome = outcome;
        run.finished = Some(now);
        let progress = &mut status.progress;
        let is_period = !run.is_triggered;
        progress.overrides_pause &= run.outcome == RunOutcome::Interrupted;
        let delay = match run.outcome {
            RunOutcome::Succeeded => {
                if is_period {
                    status.last_success = Some(run.scheduled);
                }
                status.pending = None;
                status.failed_periods = 0;
                return status;
            }
            RunOutcome::Interrupted => Some(INTERRUPTED_RETRY_DELAY),
            _ => {
                progress.failures = progress.failures.saturating_add(1);
                // A period can start long after its scheduled time, for example after a pause.
                let elapsed = between(progress.first_attempt_started, now);
                self.retry.delay(progress.failures - 1, elapsed)
            }
        };
        status.retry_at = status.pending.and(delay).map(|delay| add(now, delay));
        if status.retry_at.is_none() {
            if is_period {
                status.failed_periods = status.failed_periods.saturating_add(1);
            }
            status.record_skip(status.pending, now, SkipReason::RetryLimit);
        }
        status.pending = status.retry_at.and(status.pending);
        status
    }
}
