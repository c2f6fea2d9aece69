//! The task that runs a job on one replica.
//!
//! Whenever something may be due, each replica takes a turn: it acquires the lock, reads the time
//! and the status, follows the [rules](super::rules), and releases the lock. Nothing is held
//! between turns, so the failure of an idle replica delays no run.

use std::time::Duration;

use jiff::Timestamp;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use zk_client::{Client, Outcome};

use super::clock::{Clock, add, between};
use super::rules::{Guarantee, Period, Rules, Step};
use super::run::Run;
use super::status::{JobStatus, Paths, RunOutcome};
use crate::error::{Error, ErrorKind, JobError};
use crate::guard::task::Job;
use crate::guard::{Guard, LossReason};
use crate::locks::InterProcessMutex;
use crate::session::backoff::Backoff;
use crate::telemetry;

/// The longest time between turns. It bounds the delay after a clock step or a machine suspend,
/// which tokio's timers do not notice.
const MAX_WAIT: Duration = Duration::from_secs(300);
/// How far in the future a status may be dated, for example by a server with a faster clock.
const MAX_STATUS_AHEAD: Duration = Duration::from_secs(300);
const RESEND_DELAY: Duration = Duration::from_millis(20);
/// How long a shutdown waits for the outcome to be recorded, after the grace period.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_MESSAGE_CHARS: usize = 1_000;

#[derive(Debug)]
pub(super) struct Replica {
    pub(super) client: Client,
    pub(super) paths: Paths,
    pub(super) mutex: InterProcessMutex,
    pub(super) rules: Rules,
    pub(super) clock: Clock,
    pub(super) max_clock_skew: Duration,
    pub(super) grace_period: Duration,
    pub(super) shutdown: CancellationToken,
}

/// The times of a replica's earlier turns.
#[derive(Default)]
struct Turns {
    /// The first turn that left nothing to save.
    joined: Option<Timestamp>,
    last: Option<Timestamp>,
}

impl Replica {
    /// Takes turns until the replica is shut down or the client is closed.
    pub(super) async fn run(self, job: Job<Run>) -> Result<(), Error> {
        let (mut turns, mut backoff) = (Turns::default(), Backoff::new());
        let mut states = self.client.state_changes();
        loop {
            let wait = match self.take_turn(&mut turns, job.clone()).await {
                result if self.shutdown.is_cancelled() => return result.map(drop),
                Err(error) if error.is_closed() => return Err(error),
                Err(error) => {
                    self.report("failed to schedule a job; retrying after a delay", error);
                    backoff.next_delay()
                }
                Ok(wait) => {
                    backoff.reset();
                    wait
                }
            };
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return Ok(()),
                _ = states.wait_for(|_| false) => return Err(self.error(ErrorKind::Closed)),
                () = sleep(wait.min(MAX_WAIT)) => {}
            }
        }
    }

    /// Runs at most one period, and returns how long to wait for the next turn.
    async fn take_turn(&self, turns: &mut Turns, job: Job<Run>) -> Result<Duration, Error> {
        let acquire = self.mutex.acquire();
        let Some(guard) = self.shutdown.run_until_cancelled(acquire).await else {
            return Ok(Duration::ZERO);
        };
        let guard = guard?;
        let limit = self.grace_period.saturating_add(RECORD_TIMEOUT);
        let result = tokio::select! {
            biased;
            result = self.advance(&guard, turns, job) => result,
            // The next holder records the run as interrupted.
            () = self.after_shutdown(limit) => Ok(Duration::ZERO),
        };
        let released = guard.release().await;
        result.and_then(|wait| released.map(|()| wait))
    }

    async fn advance(
        &self,
        guard: &Guard,
        turns: &mut Turns,
        job: Job<Run>,
    ) -> Result<Duration, Error> {
        let (start, started) = (self.read_time(guard).await?, Instant::now());
        let now = || add(start, started.elapsed());
        let (mut status, mut version) = self.load().await?.unzip();
        if let Some(JobStatus { updated, .. }) = status
            && between(start, updated) > MAX_STATUS_AHEAD
        {
            let ahead = between(start, updated);
            return Err(self.error(ErrorKind::Job(JobError::StatusInFuture { ahead })));
        }
        // All steps use the same time, or slow writes could keep skipping periods forever.
        let (path, time, token) = (&self.paths.root, now(), guard.fencing_token());
        // If the status was deleted, the period that this turn is for must not be skipped, unless
        // it may have run and must not be repeated.
        let last_turn = turns.last.replace(time);
        let restart = last_turn.filter(|_| self.rules.guarantee == Guarantee::AtLeastOnce);
        while !self.shutdown.is_cancelled() {
            let time = restart
                .filter(|_| status.is_none())
                .map_or(time, |last| last.min(time));
            let changed = match self.rules.step(status, time, turns.joined, token) {
                Step::Save(status) => status,
                Step::Skip(status, from) => {
                    let next = status.next_run;
                    tracing::warn!(%path, %from, %next, "skipping missed periods");
                    telemetry::jobs::count_skip(path.as_path());
                    status
                }
                Step::Wait(until) => {
                    turns.joined.get_or_insert(start);
                    return Ok(between(now(), until));
                }
                Step::Start(status, period) => {
                    turns.joined.get_or_insert(start);
                    let version = self.save(guard, &status, version).await?;
                    let outcome = self.call(guard, period, now(), job).await;
                    let status = self.rules.finish(status, outcome, now());
                    self.save(guard, &status, Some(version)).await?;
                    break;
                }
            };
            version = Some(self.save(guard, &changed, version).await?);
            status = Some(changed);
        }
        Ok(Duration::ZERO)
    }

    /// Returns the ensemble's time, if the local clock roughly agrees with it.
    ///
    /// Only a write reveals that time. It also makes the next read see all earlier holders' writes.
    async fn read_time(&self, guard: &Guard) -> Result<Timestamp, Error> {
        let sent = Instant::now();
        let write = self.client.set_data(guard.path(), &*self.rules.replica);
        let stat = write.idempotent().await?;
        let local = self.clock.now();
        if self.clock.is_simulated {
            return Ok(local);
        }
        // The stamp is up to a round trip old. That can delay a run, but must not count as skew.
        let stamp = Timestamp::from_millisecond(stat.mtime).unwrap_or(Timestamp::MAX);
        let ahead = between(stamp, local).saturating_sub(sent.elapsed());
        let (skew, limit) = (ahead.max(between(local, stamp)), self.max_clock_skew);
        if skew > limit {
            return Err(self.error(ErrorKind::Job(JobError::ClockSkew { skew, limit })));
        }
        Ok(stamp)
    }

    /// Returns the status and its version.
    async fn load(&self) -> Result<Option<(JobStatus, i32)>, Error> {
        let node = match self.client.get_data(&self.paths.state).await {
            Err(error) if error.is_no_node() => return Ok(None),
            node => node?,
        };
        let status = JobStatus::decode(self.paths.state.as_path(), &node.data)?;
        Ok(Some((status, node.stat.version)))
    }

    /// Replaces `version` of the status if the lock is still held, and returns the new version.
    ///
    /// After a lost reply, this keeps trying for as long as the session lives. Giving up would lose
    /// a period under at-most-once, and repeat one under at-least-once.
    async fn save(
        &self,
        guard: &Guard,
        status: &JobStatus,
        version: Option<i32>,
    ) -> Result<i32, Error> {
        let (path, data) = (&self.paths.state, status.encode());
        let mut may_be_saved = false;
        loop {
            let mut multi = guard.fenced_multi();
            match version {
                Some(version) => _ = multi.set_data(path, data.clone()).version(version),
                None => _ = multi.create(path, data.clone()),
            }
            let mut error = match multi.commit().await {
                Ok(_) => return Ok(version.map_or(0, |version| version.wrapping_add(1))),
                Err(error) => zk_client::Error::from(error),
            };
            may_be_saved |= error.outcome() == Outcome::Unknown;
            if may_be_saved && (error.is_bad_version() || error.is_node_exists()) {
                // A run's record contains its fencing token, so equal data is this replica's.
                match self.client.get_data(path).await {
                    Ok(node) if node.data == data => return Ok(node.stat.version),
                    Ok(_) => {}
                    Err(read_error) => error = read_error,
                }
            }
            if !error.is_transient() || guard.state().is_final() {
                let outcome = if may_be_saved {
                    Outcome::Unknown
                } else {
                    Outcome::NotDone
                };
                return Err(Error::from(error).with_outcome(outcome));
            }
            sleep(RESEND_DELAY).await;
        }
    }

    /// Calls the job, and reports how it ended.
    async fn call(
        &self,
        guard: &Guard,
        period: Period,
        now: Timestamp,
        job: Job<Run>,
    ) -> RunOutcome {
        let (path, scheduled) = (self.paths.root.as_path(), period.scheduled);
        let (token, delay) = (guard.fencing_token(), between(scheduled, now));
        let activity = telemetry::jobs::run(path, scheduled, period.attempt, token.get(), delay);
        if period.covers_from < scheduled && period.attempt == 1 {
            tracing::warn!(%path, from = %period.covers_from, %scheduled, "merging missed periods");
            telemetry::jobs::count_skip(path);
        }
        // After a reconnect, the lock must be confirmed before work can start under it.
        if (!guard.is_held() || guard.safe_for().is_zero())
            && let Err(error) = guard.verify().await
        {
            return self.interrupted(error);
        }
        let cancellation = self.shutdown.child_token();
        let _cancel_on_return = cancellation.drop_guard_ref();
        let run = Run {
            period,
            guard: guard.clone(),
            cancellation: cancellation.clone(),
        };
        let mut task = guard.spawn(job.call(run).instrument(activity.span()));
        let result = tokio::select! {
            biased;
            result = &mut task => result,
            () = self.after_shutdown(self.grace_period) => {
                task.abort();
                task.await
            }
        };
        let message = match result {
            Ok(Ok(())) => {
                activity.finish("succeeded");
                return RunOutcome::Succeeded;
            }
            Err(error) => match error.kind() {
                ErrorKind::TaskAborted => return RunOutcome::Interrupted,
                ErrorKind::TaskPanicked(message) => format!("panicked: {message}"),
                _ => return self.interrupted(error),
            },
            Ok(Err(message)) if self.shutdown.is_cancelled() => {
                tracing::info!(%path, error = message, "job stopped for a shutdown");
                return RunOutcome::Interrupted;
            }
            Ok(Err(message)) => message,
        };
        activity.finish("failed");
        let outcome = RunOutcome::Failed(message.chars().take(MAX_MESSAGE_CHARS).collect());
        let error = self.error(ErrorKind::Job(JobError::Failed { scheduled, message }));
        self.report("job failed", error.with_outcome(Outcome::Unknown));
        outcome
    }

    fn interrupted(&self, error: Error) -> RunOutcome {
        self.report("job was interrupted", error);
        RunOutcome::Interrupted
    }

    /// Reports `error`, unless the application has caused it by closing the client.
    fn report(&self, context: &'static str, error: Error) {
        let is_closed = match error.kind() {
            ErrorKind::Request(error) => matches!(error.kind(), zk_client::ErrorKind::Closed),
            kind => matches!(
                kind,
                ErrorKind::Closed | ErrorKind::Lost(LossReason::ClientClosed)
            ),
        };
        if !is_closed {
            self.client.report_background_error(context, error);
        }
    }

    async fn after_shutdown(&self, delay: Duration) {
        self.shutdown.cancelled().await;
        sleep(delay).await;
    }

    fn error(&self, kind: ErrorKind) -> Error {
        Error::new(self.paths.root.as_str(), kind)
    }
}
