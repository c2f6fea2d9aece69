//! Decides which period runs next. This module performs no I/O and reads no clock.
//!
//! Invariants:
//!
//! * Every period that has started is earlier than `next_run`, and a first attempt is only made at
//!   a later period than the last one. Only a pending period is therefore ever run again.
//! * Under at-least-once, a period stays pending until it succeeds, a later run covers it, or the
//!   retry policy gives up after a failure.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use zk_client::retry::RetryPolicy;

use super::clock::{add, between, sub};
use super::schedule::Schedule;
use super::status::{JobStatus, RunOutcome, RunRecord};
use crate::guard::FencingToken;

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
/// is unreachable, or an earlier period has not finished.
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
    /// Nothing is due before this time.
    Wait(Timestamp),
    /// Store this status, and decide again.
    Save(JobStatus),
    /// Like `Save`, for a status that skips the periods from this time on.
    Skip(JobStatus, Timestamp),
    /// Store this status, and then run the job.
    Start(JobStatus, Period),
}

/// The period that a run is for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Period {
    pub(super) scheduled: Timestamp,
    pub(super) covers_from: Timestamp,
    pub(super) attempt: u32,
}

/// One replica's settings.
#[derive(Clone, Debug)]
pub(super) struct Rules {
    pub(super) replica: String,
    pub(super) schedule: Schedule,
    pub(super) guarantee: Guarantee,
    pub(super) missed: MissedPeriods,
    pub(super) retry: Arc<dyn RetryPolicy>,
}

impl Rules {
    /// Decides what to do while holding the lock with `token`.
    ///
    /// `joined` is when this replica first had nothing left to save, or `None` until then.
    pub(super) fn step(
        &self,
        status: Option<JobStatus>,
        now: Timestamp,
        joined: Option<Timestamp>,
        token: FencingToken,
    ) -> Step {
        let schedule = self.schedule.to_string();
        let Some(mut status) = status else {
            return Step::Save(JobStatus {
                schedule,
                next_run: self.schedule.after(now),
                last_run: None,
                last_success: None,
                pending: None,
                retry_at: None,
                updated: now,
            });
        };
        status.updated = now;
        if status.running().is_some() {
            return Step::Save(self.finish(status, RunOutcome::Interrupted, now));
        }
        if status.schedule != schedule {
            status.next_run = self.next_after_change(&status, joined.unwrap_or(now));
            status.schedule = schedule;
            // Replicas that disagree would otherwise keep overwriting each other's schedule.
            if joined.is_none() {
                return Step::Save(status);
            }
        }
        if self.guarantee == Guarantee::AtMostOnce {
            // Left by a replica with the other guarantee.
            (status.pending, status.retry_at) = (None, None);
        }
        let next = status.next_run;
        if let MissedPeriods::SkipAfter(limit) = self.missed
            && between(next, now) > limit
        {
            status.next_run = self.schedule.after(sub(now, limit));
            return Step::Skip(status, next);
        }

        let runs_latest = self.missed == MissedPeriods::RunLatest;
        let is_retry = status.pending.is_some() && !(runs_latest && next <= now);
        let (scheduled, attempt) = match &status.last_run {
            Some(last) if is_retry => match status.retry_at.filter(|at| now < *at) {
                Some(at) if runs_latest => return Step::Wait(at.min(next)),
                Some(at) => return Step::Wait(at),
                None => (last.scheduled, last.attempt.saturating_add(1)),
            },
            _ if now < next => return Step::Wait(next),
            _ if runs_latest => (self.schedule.latest(next, now), 1),
            _ => (next, 1),
        };
        let covers_from = status.pending.unwrap_or(next);
        status.next_run = self.schedule.after(scheduled).max(next);
        status.pending = (self.guarantee == Guarantee::AtLeastOnce).then_some(covers_from);
        status.retry_at = None;
        status.last_run = Some(RunRecord {
            scheduled,
            attempt,
            replica: self.replica.clone(),
            fencing_token: token,
            started: now,
            finished: None,
            outcome: RunOutcome::Running,
        });
        let period = Period {
            scheduled,
            covers_from,
            attempt,
        };
        Step::Start(status, period)
    }

    /// Returns the next period of this replica's schedule, if `status` has a different one.
    ///
    /// A new schedule does not apply retroactively, unless the old one had fallen behind.
    fn next_after_change(&self, status: &JobStatus, joined: Timestamp) -> Timestamp {
        let start = joined.min(sub(status.next_run, Duration::from_nanos(1)));
        let last = status.last_run.as_ref().map_or(start, |run| run.scheduled);
        self.schedule.after(start.max(last))
    }

    /// Records how the current run has ended.
    pub(super) fn finish(
        &self,
        mut status: JobStatus,
        outcome: RunOutcome,
        now: Timestamp,
    ) -> JobStatus {
        status.updated = now;
        let Some(run) = &mut status.last_run else {
            return status;
        };
        let (retries, elapsed) = (run.attempt.saturating_sub(1), between(run.scheduled, now));
        let delay = match outcome {
            RunOutcome::Succeeded => {
                status.last_success = Some(run.scheduled);
                None
            }
            RunOutcome::Failed(_) => self.retry.delay(retries, elapsed),
            // The job may never have been called, so giving up could skip the period.
            _ => Some(self.retry.delay(retries, elapsed).unwrap_or_default()),
        };
        (run.outcome, run.finished) = (outcome, Some(now));
        status.retry_at = status.pending.and(delay).map(|delay| add(now, delay));
        status.pending = status.retry_at.and(status.pending);
        status
    }
}
