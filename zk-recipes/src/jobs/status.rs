//! The state of a job, which is stored as JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use zk_client::{Client, IntoPath};

use super::clock::sub;
use super::layout::{Backlog, Control, Paths, Registration, RequestKind, decode};
use super::schedule::{Cursor, Schedule};
use crate::contender::order::first_contender;
use crate::error::Error;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::guard::FencingToken;
use crate::operation::Operation;
use crate::session::with_unlimited_retry;
use crate::znode::read_readable_children;

/// Bounds the time that it takes to go through a backlog.
pub(super) const MAX_SCANNED_PERIODS: usize = 10_000;

/// The schedule of a job, its recent runs, and its next run.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::jobs::JobStatus;
///
/// match JobStatus::read(&client, "/jobs/report").await? {
///     Some(status) => println!("last: {:?}, next: {:?}", status.last_run(), status.next_run),
///     None => println!("no replica has started the job yet"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobStatus {
    /// The schedule that `next_run` comes from.
    pub schedule: Option<String>,
    /// The scheduled time of the first period that has not started. It is in the past if the job is
    /// behind its schedule, and `None` if no replica has started the job yet.
    pub next_run: Option<Timestamp>,
    /// Since when the job is [paused](super::JobControl::pause), if it is.
    pub paused_since: Option<Timestamp>,
    /// The time of a [trigger](super::JobControl::trigger) whose run has not started. It waits
    /// while a period is `pending`.
    pub triggered: Option<Timestamp>,
    /// The scheduled time of the last period that succeeded.
    pub last_success: Option<Timestamp>,
    /// The earliest period of an at-least-once job that has started, but not yet succeeded.
    pub pending: Option<Timestamp>,
    /// When the pending period will be retried, unless the job is paused.
    pub retry_at: Option<Timestamp>,
    /// The number of periods that have run and ended without success, since any run last succeeded.
    pub failed_periods: u32,
    /// The last time that the job gave up on periods, a retry or a trigger.
    pub last_skip: Option<Skip>,
    /// When this status was written.
    pub updated: Timestamp,
    /// The ids of the replicas, sorted. One that has crashed is listed until its session expires.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<String>,
    /// Whether the last run holds the job's lock. If it has ended, work that it spawned has not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub last_run_holds_lock: bool,
    /// The last ten runs, newest first. This includes a run in progress.
    pub history: Vec<RunRecord>,
    pub(super) progress: Progress,
}

/// The part of the status that decides which periods are due.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// Every period up to this time has started or has been skipped.
    pub(super) watermark: Timestamp,
    /// The next period of each schedule. There are several while replicas disagree.
    pub(super) cursors: BTreeMap<String, Cursor>,
    /// The cursors that have been retired during this pause. A rollback restores them.
    pub(super) retired: BTreeMap<String, Cursor>,
    /// Periods that any replica can run: those of retired schedules, and the latest of a backlog.
    pub(super) inherited: BTreeSet<Timestamp>,
    /// The zxids of the stored requests that have been applied.
    pub(super) applied: Vec<i64>,
    /// A resume has asked for every period up to this time.
    pub(super) run_all_until: Option<Timestamp>,
    /// The first of the periods that a resume has merged into the next one.
    pub(super) merged_from: Option<Timestamp>,
    /// Whether a trigger lets the next attempt start during a pause.
    pub(super) overrides_pause: bool,
    /// The attempts at the pending period that count toward the retry limit.
    pub(super) failures: u32,
    /// When the first attempt at the latest period started.
    pub(super) first_attempt_started: Timestamp,
}

impl Progress {
    /// Returns the next period for a replica with `schedule`.
    pub(super) fn next(&self, schedule: &str) -> Option<Timestamp> {
        let next = self.cursors.get(schedule)?.next;
        Some(
            self.inherited
                .first()
                .map_or(next, |period| next.min(*period)),
        )
    }
}

/// Runs that a job has given up on. See [`JobStatus::last_skip`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Skip {
    /// The scheduled time of the first of them.
    pub from: Timestamp,
    /// When the job gave up.
    pub time: Timestamp,
    /// Why it did.
    pub reason: SkipReason,
}

/// The reason for a [`Skip`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SkipReason {
    /// [`skip_backlog`](super::JobControl::skip_backlog) or [`Backlog::RunNone`] asked for it.
    Requested,
    /// The periods belong to a schedule that no replica uses anymore.
    ScheduleChanged,
    /// The periods were later than [`SkipAfter`](super::MissedPeriods::SkipAfter) allows.
    TooLate,
    /// The [retry policy](super::JobBuilder::retry) gave up.
    RetryLimit,
}

impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Requested => "an operator asked for it",
            Self::ScheduleChanged => "the schedule changed",
            Self::TooLate => "it was too late to start",
            Self::RetryLimit => "the retry policy gave up",
        })
    }
}

/// One attempt to run a period. See [`JobStatus::history`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RunRecord {
    /// The scheduled time of the period.
    pub scheduled: Timestamp,
    /// The number of this attempt at the period, starting at 1.
    pub attempt: u32,
    /// Whether the run was [triggered](super::Run::is_triggered).
    pub is_triggered: bool,
    /// The [id](super::JobBuilder::id) of the replica that made the attempt.
    pub replica: String,
    pub(super) instance: String,
    /// The fencing token of the attempt.
    pub fencing_token: FencingToken,
    /// When the attempt started.
    pub started: Timestamp,
    /// When the attempt ended, or when another replica found that it was interrupted.
    pub finished: Option<Timestamp>,
    /// How the attempt ended.
    pub outcome: RunOutcome,
}

/// How a run ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RunOutcome {
    /// The run has not ended. If its replica has crashed, this lasts until the session expires.
    Running,
    /// The job returned `Ok`, and cannot have [stopped early](super::Run::cancellation_token).
    Succeeded,
    /// The job returned an error or panicked. Contains the message and its causes, shortened in the
    /// middle to 1,000 characters.
    Failed(String),
    /// The run was stopped after the [run timeout](super::JobBuilder::run_timeout).
    TimedOut,
    /// The replica shut down or lost the lock. The job may have done none, some or all of its work.
    Interrupted,
    /// The replica disappeared without recording a result. Besides a crash, the cause can be a
    /// closed client, or an expired session that the replica had not yet replaced.
    Crashed,
}

impl JobStatus {
    /// Reads the status of the job at `path`, from any process. Returns `None` if no replica has
    /// started the job yet, unless it was [created paused](super::JobControl::create_paused).
    ///
    /// # Errors
    ///
    /// * [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    /// * [`Deserialize`](ErrorKind::Deserialize) if the node does not contain a job's status.
    /// * [`Request`](ErrorKind::Request) if the server rejects the read, or the client's retry
    ///   policy gives up.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn read<'p>(client: &Client, path: impl IntoPath<'p>) -> Operation<'static, Option<Self>> {
        let view = with_unlimited_retry(client);
        let path = path.into_path().into_owned();
        Operation::query(client, path.clone(), async move {
            Self::fetch(&view, &path).await
        })
    }

    async fn fetch(client: &Client, path: &str) -> Result<Option<Self>, Error> {
        let paths = Paths::new(path)?;
        client.sync(&paths.state).await?;
        let mut batch = client.multi_read();
        let state = batch.get_data(&paths.state);
        let control = batch.get_data(&paths.control);
        let contenders = batch.get_children(&paths.lock);
        let results = batch.commit().await?;
        let control = match results.get(control) {
            Err(error) if error.is_no_node() => Control::default(),
            node => decode(&paths.control, &node?.data)?,
        };
        let mut status = match (results.get(state), control.paused_since) {
            (Err(error), None) if error.is_no_node() => return Ok(None),
            (Err(error), Some(time)) if error.is_no_node() => Self::new(&control, time),
            (node, _) => decode(&paths.state, &node?.data)?,
        };
        // Replicas apply requests only between runs.
        status.apply(&control, Timestamp::MAX);
        let holder = match results.get(contenders) {
            Err(error) if error.is_no_node() => None,
            names => first_contender(names?),
        };
        if let (Some(name), Some(run)) = (holder, status.last_run())
            && let Some(node) = client.exists(format!("{}/{name}", paths.lock)).await?
        {
            status.last_run_holds_lock = FencingToken::new(node.czxid) == run.fencing_token;
        }
        let nodes = read_readable_children(client, paths.replicas.as_path()).await?;
        let replicas: Vec<Registration> = nodes
            .values()
            .flat_map(|node| decode(&paths.replicas, &node.data))
            .collect();
        // No replica has recorded the outcome yet.
        if holder.is_none()
            && let Some(outcome) = status.unrecorded_outcome(&replicas)
        {
            status.history[0].outcome = outcome;
        }
        status.replicas = replicas.into_iter().map(|replica| replica.id).collect();
        status.replicas.sort();
        Ok(Some(status))
    }

    /// Returns the current or most recent run.
    pub fn last_run(&self) -> Option<&RunRecord> {
        self.history.first()
    }

    /// Returns the scheduled time of the oldest run that has yet to start or is being retried, or
    /// `None` if the job is paused. The job is overdue if that time has passed.
    pub fn due(&self) -> Option<Timestamp> {
        let is_first_attempt = |run: &RunRecord| {
            run.outcome == RunOutcome::Running
                && run.attempt == 1
                // With `RunLatest`, the first attempt at a period can cover one that failed.
                && self.history.get(1).map(|previous| previous.scheduled) < self.pending
        };
        let retried = self
            .pending
            .filter(|_| !self.last_run().is_some_and(is_first_attempt));
        let times = [retried, self.triggered, self.next_run];
        times
            .into_iter()
            .flatten()
            .min()
            .filter(|_| self.paused_since.is_none())
    }

    /// Returns the status of a job that has none stored.
    pub(super) fn new(control: &Control, now: Timestamp) -> Self {
        // A trigger needs a status, so that has been deleted, possibly after the run.
        let triggers = control
            .requests
            .iter()
            .filter(|request| request.kind == RequestKind::Trigger);
        let mut status = Self::default();
        status.progress.applied = triggers.map(|request| request.zxid).collect();
        status.updated = now;
        status
    }

    /// Returns how the last run has ended, given that it no longer holds the lock, unless that is
    /// recorded.
    pub(super) fn unrecorded_outcome(&self, live: &[Registration]) -> Option<RunOutcome> {
        let run = self
            .last_run()
            .filter(|run| run.outcome == RunOutcome::Running)?;
        // A crash removes the registration together with the lock.
        if live.iter().any(|replica| replica.instance == run.instance) {
            Some(RunOutcome::Interrupted)
        } else {
            Some(RunOutcome::Crashed)
        }
    }

    /// Counts the periods that are due at `now` and have not started.
    pub(super) fn backlog(&self, now: Timestamp) -> usize {
        let mut periods = self.progress.inherited.clone();
        for (schedule, &cursor) in &self.progress.cursors {
            if let Some(schedule) = Schedule::approximate(schedule, cursor) {
                periods.extend(schedule.due(cursor.next, now).take(MAX_SCANNED_PERIODS));
            }
        }
        periods.len().min(MAX_SCANNED_PERIODS)
    }

    /// Applies new requests. Their times are limited to `now`, in case a server's clock was wrong.
    pub(super) fn apply(&mut self, control: &Control, now: Timestamp) {
        if std::mem::replace(&mut self.paused_since, control.paused_since) != self.paused_since {
            self.progress.retired.clear();
        }
        let zxids = control.requests.iter().map(|request| request.zxid);
        let applied = std::mem::replace(&mut self.progress.applied, zxids.collect());
        for request in control
            .requests
            .iter()
            .filter(|request| !applied.contains(&request.zxid))
        {
            let time = request.time.min(now);
            match request.kind {
                RequestKind::Pause => self.progress.overrides_pause = false,
                RequestKind::Trigger => {
                    // A later time would put a waiting trigger behind more periods.
                    self.triggered.get_or_insert(time);
                    self.progress.overrides_pause = true;
                    self.retry_at = self.retry_at.map(|retry_at| retry_at.min(time));
                }
                RequestKind::Skip => {
                    let runs = [
                        self.pending.take(),
                        self.triggered.take(),
                        self.skip_to(time),
                    ];
                    self.retry_at = None;
                    self.record_skip(
                        runs.into_iter().flatten().min(),
                        time,
                        SkipReason::Requested,
                    );
                }
                RequestKind::Resume(Backlog::RunNone) => {
                    let from = self.skip_to(time);
                    self.record_skip(from, time, SkipReason::Requested);
                }
                RequestKind::Resume(Backlog::RunLatest | Backlog::FailIfSeveral) => {
                    self.merge_backlog(time);
                }
                RequestKind::Resume(Backlog::RunAll) => self.progress.run_all_until = Some(time),
            }
        }
    }

    /// Replaces the periods that are due at `time` with the latest.
    fn merge_backlog(&mut self, time: Timestamp) {
        let latest = self.progress.cursors.keys().filter_map(|schedule| {
            let first = self.progress.next(schedule).filter(|next| *next <= time)?;
            Some(Schedule::parse(schedule)?.latest(first, time))
        });
        let inherited = self.progress.inherited.range(..=time).next_back();
        if let Some(latest) = latest.max().max(inherited.copied()) {
            self.progress.merged_from = self.progress.merged_from.or(self.next_run);
            self.progress.inherited.insert(latest);
            self.advance_to(sub(latest, Duration::from_nanos(1)));
        }
    }

    /// Drops the periods up to `time`, and returns the first of them.
    pub(super) fn skip_to(&mut self, time: Timestamp) -> Option<Timestamp> {
        let first = self.next_run.filter(|next| *next <= time);
        self.advance_to(time);
        self.progress.merged_from.take().or(first)
    }

    pub(super) fn record_skip(
        &mut self,
        from: Option<Timestamp>,
        time: Timestamp,
        reason: SkipReason,
    ) {
        if let Some(from) = from {
            self.last_skip = Some(Skip { from, time, reason });
        }
    }

    /// Moves every schedule past `time`, and updates `schedule` and `next_run`.
    pub(super) fn advance_to(&mut self, time: Timestamp) {
        let time = time.max(self.progress.watermark);
        self.progress.watermark = time;
        self.progress.inherited.retain(|period| *period > time);
        for (schedule, cursor) in &mut self.progress.cursors {
            // If the time zone is unknown here, a replica with that schedule moves the cursor.
            if cursor.next <= time
                && let Some(schedule) = Schedule::parse(schedule)
            {
                *cursor = schedule.advance(*cursor, time);
            }
        }
        let schedules = self.progress.cursors.keys();
        if let Some((next, schedule)) = schedules
            .map(|schedule| (self.progress.next(schedule), schedule))
            .min()
        {
            self.schedule = Some(schedule.clone());
            self.next_run = next;
        }
    }
}
