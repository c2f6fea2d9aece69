//! [`ScheduledJob`] and its builder.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use zk_client::__private::protected;
use zk_client::retry::{BoundedExponentialBackoff, RetryPolicy};
use zk_client::{Client, IntoPath, local_address};

use super::layout::{Paths, Registration};
use super::replica::Replica;
use super::rules::{Guarantee, MissedPeriods, Rules};
use super::run::Run;
use super::schedule::Schedule;
use super::status::JobStatus;
use crate::cache::CuratorCache;
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind};
use crate::job::Job;
use crate::locks::InterProcessMutex;
use crate::operation::Operation;
use crate::operation::recipe_task::RecipeTask;

const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);
const DEFAULT_MAX_CLOCK_SKEW: Duration = Duration::from_secs(300);
const DEFAULT_MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const DEFAULT_MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// With less tolerance for delays or clock skew, ordinary latency would stop the job.
const MIN_TOLERANCE: Duration = Duration::from_secs(1);
const MAX_ID_BYTES: usize = 256;

/// One replica of a job that runs once per period across all replicas.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::jobs::{Guarantee, Schedule, ScheduledJob};
///
/// let nightly = Schedule::cron("30 2 * * *", "Europe/Berlin")?;
/// let job = ScheduledJob::builder(&client, "/jobs/report", nightly, Guarantee::AtLeastOnce)
///     .id("web-3")
///     .start(async |run| {
///         println!("report for {}, token {}", run.scheduled_time(), run.fencing_token());
///         Ok::<_, std::io::Error>(())
///     })?;
/// // On SIGTERM:
/// job.shutdown().await?;
/// # Ok(()) }
/// ```
///
/// Runs never overlap: each holds a lock, and is dropped before another replica can acquire it. See
/// [`Guard::run`](crate::Guard::run) for the limits of that guarantee.
///
/// Runs are spread over the replicas, and avoid one that has failed recently. Use
/// [`JobControl`](super::JobControl) to pause or trigger the job.
///
/// The replica continues until it is shut down or [stops](Self::stopped) with its client. It
/// reports failed runs, refused requests and wrong clocks to [`Client::background_errors`].
/// Dropping this value starts a [shutdown](Self::shutdown) without waiting for it.
#[must_use = "dropping the job shuts it down"]
#[doc(alias("cron", "scheduler", "ShedLock"))]
pub struct ScheduledJob {
    task: RecipeTask,
}

debug_fields!(ScheduledJob, |job| { path: job.task.path });

impl ScheduledJob {
    /// Returns a builder for the job at `path`.
    ///
    /// The first period is the first one after any replica has started.
    pub fn builder<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        schedule: Schedule,
        guarantee: Guarantee,
    ) -> JobBuilder {
        JobBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            schedule,
            guarantee,
            id: local_address().to_string(),
            missed: MissedPeriods::default(),
            retry: None,
            run_timeout: None,
            grace_period: DEFAULT_GRACE_PERIOD,
            max_clock_skew: DEFAULT_MAX_CLOCK_SKEW,
        }
    }

    /// Reads the job's status, whichever replica ran it last.
    ///
    /// # Errors
    ///
    /// Same as [`JobStatus::read`].
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn status(&self) -> Operation<'_, Option<JobStatus>> {
        JobStatus::read(&self.task.client, &self.task.path)
    }

    /// Stops this replica. The others continue to run the job.
    ///
    /// A run in progress has its [token](Run::cancellation_token) canceled, and is dropped after
    /// the [grace period](JobBuilder::grace_period). It counts as
    /// [interrupted](super::RunOutcome::Interrupted), unless it has never asked for that token and
    /// returns `Ok` by then. This call returns within the grace period plus five seconds, even
    /// during an outage. A run that blocks its thread cannot be dropped; it keeps the lock, and
    /// [`Client::close`] waits for it.
    ///
    /// # Errors
    ///
    /// The replica stops in any case, and no cleanup is needed.
    ///
    /// * The errors of [`Guard::release`](crate::Guard::release) if the replica held the lock.
    /// * [`Request`](ErrorKind::Request) if the outcome of a run could not be recorded, or if the
    ///   replica has already stopped because the server is unsupported.
    /// * [`Closed`](ErrorKind::Closed) if the client was closed first, or an
    ///   [`is_auth_failed`](Error::is_auth_failed) error if its credentials were rejected first.
    /// * An [unreachable](Error::is_unreachable) error if the [`Operation`] gives up first.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Once the operation has been polled, the shutdown continues in the background.
    pub fn shutdown(&self) -> Operation<'_, ()> {
        self.task.shutdown()
    }

    /// Waits until the replica has stopped, without asking it to.
    ///
    /// Wait for this beside your shutdown signal, so that the process does not stay up with a
    /// replica that can no longer work.
    ///
    /// # Errors
    ///
    /// * An [`is_auth_failed`](Error::is_auth_failed) error if a server rejects the client's
    ///   credentials.
    /// * [`Request`](ErrorKind::Request) if the server is unsupported, or the client's
    ///   [pinned](Client::with_session) session has ended.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    /// * After a [shutdown](Self::shutdown), the errors of that method.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The replica keeps running.
    pub async fn stopped(&self) -> Result<(), Error> {
        self.task.stopped().await
    }
}

/// A builder for a [`ScheduledJob`], created by [`ScheduledJob::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct JobBuilder {
    client: Client,
    path: String,
    schedule: Schedule,
    guarantee: Guarantee,
    id: String,
    missed: MissedPeriods,
    retry: Option<Arc<dyn RetryPolicy>>,
    run_timeout: Option<Duration>,
    grace_period: Duration,
    max_clock_skew: Duration,
}

impl JobBuilder {
    /// Sets the name of this replica in the job's status. Defaults to this host's address.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = id.into();
        self
    }

    /// Sets what happens to periods that cannot start on time. By default, they all run.
    pub fn missed_periods(mut self, policy: MissedPeriods) -> Self {
        self.missed = policy;
        self
    }

    /// Sets the delays between the attempts of an [at-least-once](Guarantee::AtLeastOnce) job.
    ///
    /// By default, the delay grows from one second to five minutes, and a period is retried
    /// forever. If `policy` gives up, the job moves on to the next period. Failures, timeouts and
    /// [crashes](super::RunOutcome::Crashed) count toward its limit. An
    /// [interrupted](super::RunOutcome::Interrupted) run does not, and is repeated after a second.
    /// The policy's elapsed time counts from the start of the period's first attempt. It
    /// includes downtime and session timeouts, also after a clean shutdown.
    pub fn retry(mut self, policy: impl RetryPolicy + 'static) -> Self {
        self.retry = Some(Arc::new(policy));
        self
    }

    /// Limits the duration of a run. By default, there is no limit.
    ///
    /// After `timeout`, the run's [token](Run::cancellation_token) is canceled. After the [grace
    /// period](Self::grace_period), it is dropped, along with the tasks that its guard has spawned.
    /// Blocking code keeps the lock until it returns. The run has [timed
    /// out](super::RunOutcome::TimedOut), which counts as a failure, unless it has never asked for
    /// the token and returns `Ok` within the grace period.
    #[doc(alias = "activeDeadlineSeconds")]
    pub fn run_timeout(mut self, timeout: Duration) -> Self {
        self.run_timeout = Some(timeout);
        self
    }

    /// Sets how long a run may continue after a [shutdown](ScheduledJob::shutdown) has started or
    /// its [timeout](Self::run_timeout) has passed. Defaults to ten seconds.
    pub fn grace_period(mut self, grace_period: Duration) -> Self {
        self.grace_period = grace_period;
        self
    }

    /// Sets how far this replica's clock may be from the ensemble's. Defaults to five minutes.
    ///
    /// The ensemble's clock decides when a period is due, so smaller differences have no effect. A
    /// replica with a larger one reports [`ClockSkew`](crate::error::JobError::ClockSkew), and
    /// leaves the job to the others. One wrong clock therefore cannot use up future periods.
    pub fn max_clock_skew(mut self, skew: Duration) -> Self {
        self.max_clock_skew = skew;
        self
    }

    /// Starts the replica on a new task, and returns immediately.
    ///
    /// Each run calls a new clone of `job`, so keep shared state behind an `Arc`. A run fails if
    /// the job returns an error or panics.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    /// * [`InvalidArgument`](ErrorKind::InvalidArgument) if an option contradicts the guarantee,
    ///   the id is longer than 256 bytes, the run timeout is zero, or the limit on delays or clock
    ///   skew is below a second.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn start<J, F, E>(self, job: J) -> Result<ScheduledJob, Error>
    where
        J: FnOnce(Run) -> F + Clone + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        self.start_job(Job::new(job))
    }

    fn start_job(self, job: Job<Run>) -> Result<ScheduledJob, Error> {
        let replica = self.into_replica()?;
        let client = replica.client.clone();
        let path = replica.paths.root.clone();
        let shutdown = replica.shutdown.clone();
        let run = replica.run(job, Instant::now());
        let task = RecipeTask::spawn(client, path, shutdown, run);
        Ok(ScheduledJob { task })
    }

    fn check(&self) -> Result<(), &'static str> {
        match (self.guarantee, self.missed) {
            (Guarantee::AtLeastOnce, MissedPeriods::SkipAfter(_)) => {
                Err("an at-least-once job cannot skip periods; use RunLatest or AtMostOnce")
            }
            (Guarantee::AtMostOnce, _) if self.retry.is_some() => {
                Err("an at-most-once job cannot be retried; use AtLeastOnce")
            }
            (_, MissedPeriods::SkipAfter(limit)) if limit < MIN_TOLERANCE => {
                Err("SkipAfter must be at least a second, because every run starts slightly late")
            }
            _ if self.max_clock_skew < MIN_TOLERANCE => {
                Err("max_clock_skew must be at least a second")
            }
            _ if self.run_timeout == Some(Duration::ZERO) => Err("run_timeout must not be zero"),
            _ if self.id.len() > MAX_ID_BYTES => Err("the id must not be longer than 256 bytes"),
            _ => Ok(()),
        }
    }

    fn into_replica(self) -> Result<Replica, Error> {
        let paths = Paths::new(&self.path)?;
        self.check()
            .map_err(|reason| Error::new(&self.path, ErrorKind::InvalidArgument(reason)))?;
        let mutex = InterProcessMutex::builder(&self.client, &paths.lock);
        let backoff = BoundedExponentialBackoff::new(
            DEFAULT_MIN_RETRY_DELAY,
            DEFAULT_MAX_RETRY_DELAY,
            u32::MAX,
        );
        let cache = |path| CuratorCache::builder(&self.client, path);
        Ok(Replica {
            state: cache(&paths.state).single_node().start()?,
            control: cache(&paths.control).single_node().start()?,
            replicas: cache(&paths.replicas).max_depth(1).start()?,
            mutex: mutex.node_data(self.id.clone()).build()?,
            client: self.client,
            paths,
            rules: Rules {
                replica: Registration {
                    id: self.id,
                    instance: protected::random_id().to_string(),
                    schedule: self.schedule.to_string(),
                },
                schedule: self.schedule,
                guarantee: self.guarantee,
                missed: self.missed,
                retry: self.retry.unwrap_or_else(|| Arc::new(backoff)),
            },
            max_clock_skew: self.max_clock_skew,
            run_timeout: self.run_timeout,
            grace_period: self.grace_period,
            shutdown: CancellationToken::new(),
        })
    }
}
