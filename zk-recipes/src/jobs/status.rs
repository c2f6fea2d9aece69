//! The state of a job, which is stored as JSON.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use zk_client::{Client, IntoPath};

use super::layout::{Paths, Registration, Requests, decode};
use super::schedule::{Cursor, Schedule};
use crate::contender::order::first_contender;
use crate::error::Error;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::guard::FencingToken;
use crate::operation::Operation;
use crate::session::with_unlimited_retry;
use crate::znode::read_readable_children;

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
///     Some(status) => println!("last: {:?}, next: {}", status.last_run(), status.next_run),
///     None => println!("no replica has started the job yet"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobStatus {
    /// The schedule that `next_run` comes from.
    pub schedule: String,
    /// The scheduled time of the first period that has not started. It is in the past if the job is
    /// behind its schedule.
    pub next_run: Timestamp,
    /// Whether the job is [paused](super::JobControl::pause).
    pub is_paused: bool,
    /// The time of a [trigger](super::JobControl::trigger) whose run has not started.
    pub triggered: Option<Timestamp>,
    /// The scheduled time of the last period that succeeded.
    pub last_success: Option<Timestamp>,
    /// The earliest period of an at-least-once job that has started, but not yet succeeded.
    pub pending: Option<Timestamp>,
    /// When the pending period will be retried.
    pub retry_at: Option<Timestamp>,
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
    /// Periods of retired schedules that have yet to start.
    pub(super) inherited: BTreeSet<Timestamp>,
    /// The zxids of the last requests that have been applied.
    pub(super) trigger: Option<i64>,
    pub(super) skip: Option<i64>,
}

impl Progress {
    /// Returns the next period for a replica with `schedule`.
    pub(super) fn next(&self, schedule: &str) -> Option<Timestamp> {
        let next = self.cursors.get(schedule)?.next;
        Some(self.inherited.first().map_or(next, |it| next.min(*it)))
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
    /// The job returned `Ok`.
    Succeeded,
    /// The job returned an error or panicked. Contains the message and its causes, shortened in the
    /// middle to 1,000 characters.
    Failed(String),
    /// The run was stopped after the [run timeout](super::JobBuilder::run_timeout).
    TimedOut,
    /// The replica shut down, crashed or lost the lock before it recorded a result. The job may
    /// have done none, some or all of its work.
    Interrupted,
}

impl JobStatus {
    /// Reads the status of the job at `path`, from any process. Returns `None` if no replica has
    /// started the job yet.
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
        let (view, path) = (with_unlimited_retry(client), path.into_path().into_owned());
        Operation::read(client, path.clone(), async move {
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
        let mut status: Self = match results.get(state) {
            Err(error) if error.is_no_node() => return Ok(None),
            node => decode(&paths.state, &node?.data)?,
        };
        // Replicas apply requests only between runs.
        match results.get(control) {
            Err(error) if error.is_no_node() => {}
            node => status.apply(decode(&paths.control, &node?.data)?, Timestamp::MAX),
        }
        let holder = match results.get(contenders) {
            Err(error) if error.is_no_node() => None,
            names => first_contender(names?),
        };
        if let (Some(name), Some(run)) = (holder, status.last_run())
            && let Some(node) = client.exists(format!("{}/{name}", paths.lock)).await?
        {
            status.last_run_holds_lock = FencingToken::new(node.czxid) == run.fencing_token;
        }
        // No replica is left to record the interruption.
        if holder.is_none()
            && let Some(run) = status.running()
        {
            run.outcome = RunOutcome::Interrupted;
        }
        let nodes = read_readable_children(client, paths.replicas.as_path()).await?;
        let replicas = nodes
            .values()
            .flat_map(|it| decode(&paths.replicas, &it.data));
        status.replicas = replicas.map(|it: Registration| it.id).collect();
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
                && self.history.get(1).map(|it| it.scheduled) < self.pending
        };
        let retried = self
            .pending
            .filter(|_| !self.last_run().is_some_and(is_first_attempt));
        let times = [retried, self.triggered, Some(self.next_run)];
        times
            .into_iter()
            .flatten()
            .min()
            .filter(|_| !self.is_paused)
    }

    pub(super) fn running(&mut self) -> Option<&mut RunRecord> {
        let last = self.history.first_mut();
        last.filter(|run| run.outcome == RunOutcome::Running)
    }

    /// Applies new requests. Their times are limited to `now`, in case a server's clock was wrong.
    pub(super) fn apply(&mut self, requests: Requests, now: Timestamp) {
        self.is_paused = requests.is_paused;
        if let Some(skip) = requests.skip
            && self.progress.skip.replace(skip.zxid) != Some(skip.zxid)
        {
            (self.pending, self.retry_at, self.triggered) = (None, None, None);
            self.advance_to(skip.time.min(now));
        }
        if let Some(trigger) = requests.trigger
            && self.progress.trigger.replace(trigger.zxid) != Some(trigger.zxid)
        {
            self.triggered = Some(trigger.time.min(now));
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
        if let Some((Some(next), schedule)) = schedules.map(|it| (self.progress.next(it), it)).min()
        {
            (self.schedule, self.next_run) = (schedule.clone(), next);
        }
    }
}
