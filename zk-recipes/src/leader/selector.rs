//! The `LeaderSelector` recipe, in which the elected participant remains the leader only while a
//! caller-supplied future runs.
//!
//! As in Curator, a selector uses the same queue nodes as a mutex. The election is driven entirely
//! by the future that `run` returns or `spawn` spawns.
//!
//! Each call to `run`, `run_timeout` or `spawn` is a [`Run`]. It waits for earlier runs of the same
//! selector, and then repeats these steps in [`Run::terms`]:
//!
//! 1. `start_term` joins the queue and waits to be elected.
//! 2. A [`JobRunner`] polls the job until it returns, panics or must stop. The job is then dropped.
//! 3. `end_term` leaves the `Leading` state, and decides whether to requeue.
//! 4. `finish` or `requeue` releases leadership. `requeue` then waits for the requeue delay.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::task::coop;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use zk_client::{Client, IntoPath};

use super::LeaderState;
use super::active_term::ActiveTerm;
use super::candidate::{Candidate, OnRefusal, Recipe, RunWatcher, candidate, release};
use super::handle::{LeaderSelectorHandle, Unreleased};
use super::job::{JobEnd, JobRunner, LeaderTerm, Panic, is_job_failure};
use super::requeue::RequeueDelay;
use super::state::CandidateState;
use super::term_end::TermEnd;
use super::wording::Wording;
use crate::contender::Acquisition;
use crate::contender::order::{LOCK_NAME, QueueRules, Role};
use crate::contender::wait_queue::{QueueOptions, WaitQueue};
use crate::debug::debug_fields;
use crate::error::{ElectionError, Error, ErrorKind, LossReason};
use crate::guard::supervisor::Supervised;
use crate::guard::{FencingToken, Guard};
use crate::job::{Job, describe};
use crate::operation::{RELEASE_WAIT, SHUTDOWN_TIMEOUT};
use crate::session::{WaitTimeout, backoff};
use crate::stream::Changes;

const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(2);
const DEFAULT_MIN_REQUEUE_DELAY: Duration = Duration::from_millis(250);
const DEFAULT_MAX_REQUEUE_DELAY: Duration = Duration::from_secs(10);

/// A leader election participant that is the leader only while its job runs.
///
/// Participants become leader one at a time, in the order they joined. Once elected, the selector
/// calls the closure passed to [`run`](Self::run) or [`spawn`](Self::spawn), and awaits the future
/// it returns. That future is the *job*. When the job finishes, the next participant takes over.
/// The node layout matches Curator's `LeaderSelector`, so Java and Rust programs can join the same
/// election.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::LeaderSelector;
///
/// let selector = LeaderSelector::builder(&client, "/app/migration").id("web-3").build()?;
/// // The outer error comes from the election, and the inner error from the job.
/// let rows = selector
///     .run(async |term| {
///         println!("web-3 is leader, token {}", term.fencing_token());
///         Ok::<_, std::io::Error>(7)
///     })
///     .await??;
/// assert_eq!(rows, 7);
/// # Ok(()) }
/// ```
///
/// Clones refer to the same participant, so another task can use a clone to
/// [interrupt](Self::interrupt_leadership) the job or check the [state](Self::state).
///
/// To hold leadership until you explicitly give it up, use a [`LeaderLatch`](crate::LeaderLatch).
/// Latches and selectors must not share a path; whichever joins second fails with
/// [`RecipeConflict`](ErrorKind::RecipeConflict). See
/// [`InterProcessMutex`](crate::InterProcessMutex) for what happens if another recipe uses the same
/// path.
///
/// # Job state
///
/// Each term calls a new clone of the closure, as axum does with handlers. The closure can
/// therefore move what it captures into the job, and `async move |term| ..` works. Changes to a
/// captured value do not carry over to the next term, so keep shared state behind an `Arc` or a
/// reference.
#[derive(Clone)]
pub struct LeaderSelector {
    pub(super) candidate: Arc<Candidate>,
    control: Arc<Control>,
}

debug_fields!(LeaderSelector, |selector| {
    path: selector.path(),
    id: selector.id()
});

candidate!(LeaderSelector, "this selector");

/// Settings and signals shared by all clones of a selector.
#[derive(Debug)]
struct Control {
    options: Options,
    /// The fencing token of the most recent term in which `requeue` was called.
    requeue: watch::Sender<Option<FencingToken>>,
    /// Held by the active run, so that concurrent runs take turns.
    run_lock: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone, Debug)]
struct Options {
    auto_requeue: bool,
    min_requeue_delay: Duration,
    max_requeue_delay: Duration,
    grace_period: Duration,
    shutdown: CancellationToken,
}

/// A builder for a [`LeaderSelector`], created by [`LeaderSelector::builder`].
#[derive(Clone)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct LeaderSelectorBuilder {
    client: Client,
    path: String,
    id: String,
    wording: &'static Wording,
    options: Options,
}

debug_fields!(LeaderSelectorBuilder, |builder| {
    path: builder.path,
    id: builder.id
});

impl LeaderSelectorBuilder {
    #[cfg(feature = "partitions")]
    pub(crate) fn wording(mut self, wording: &'static Wording) -> Self {
        self.wording = wording;
        self
    }

    /// Sets the id that other participants see for this selector, such as the host name.
    ///
    /// If no id is set, other participants see the client's [default data](Client::default_data),
    /// which is this host's address.
    #[doc(alias = "setId")]
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = id.into();
        self
    }

    /// Makes the selector rejoin the election after every term, until it is shut down or the
    /// election fails.
    ///
    /// As in Curator, this includes terms whose job fails. An error or a panic is logged and
    /// reported to [`Client::background_errors`] as [`JobFailed`](ElectionError::JobFailed) or
    /// [`JobPanicked`](ElectionError::JobPanicked). The selector releases leadership, and rejoins
    /// after a [delay](Self::requeue_delay).
    ///
    /// A request that the server refuses, for example because of an ACL or a quota, is reported in
    /// the same way and retried with backoff. An unsupported server stops the selector instead.
    #[doc(alias = "autoRequeue")]
    pub fn auto_requeue(mut self) -> Self {
        self.options.auto_requeue = true;
        self
    }

    /// Sets the limits of the delay before the selector rejoins the election. Defaults to 250
    /// milliseconds and 10 seconds.
    ///
    /// After a failed job, the delay starts at `min` and grows exponentially, with jitter, up to
    /// `max`. It resets after a term that does not fail or that lasts at least `max`.
    ///
    /// After any other term, the selector waits only until `min` has passed since the start of that
    /// term. This keeps a job that returns immediately from flooding the ensemble with requests.
    ///
    /// The selector is not in the queue during the delay, so other participants can lead.
    #[doc(alias = "backoff")]
    pub fn requeue_delay(mut self, min: Duration, max: Duration) -> Self {
        self.options.min_requeue_delay = min;
        self.options.max_requeue_delay = max;
        self
    }

    /// Sets how long the job may keep running after its [token](LeaderTerm#cancellation-token) is
    /// canceled. Defaults to two seconds.
    ///
    /// The job is always dropped by the [safety deadline](Client::safe_for), even during the grace
    /// period. Use zero for a job that ignores its token.
    pub fn grace_period(mut self, grace_period: Duration) -> Self {
        self.options.grace_period = grace_period;
        self
    }

    /// Makes the selector shut down gracefully when `token` is canceled, like
    /// [`LeaderSelectorHandle::shutdown`].
    ///
    /// This applies to both [`run`](LeaderSelector::run) and [`spawn`](LeaderSelector::spawn). The
    /// selector never cancels `token` itself.
    #[doc(alias = "cancellation_token")]
    pub fn shutdown_token(mut self, token: CancellationToken) -> Self {
        self.options.shutdown = token;
        self
    }

    /// Builds the selector without contacting the server.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    /// * [`TooLarge`](ErrorKind::TooLarge) if the id is too long.
    /// * [`InvalidArgument`](ErrorKind::InvalidArgument) if the minimum requeue delay is zero or
    ///   exceeds the maximum.
    pub fn build(self) -> Result<LeaderSelector, Error> {
        let min = self.options.min_requeue_delay;
        let max = self.options.max_requeue_delay;
        if min.is_zero() || min > max {
            let reason = "the minimum requeue delay must be positive and not exceed the maximum";
            return Err(Error::new(self.path, ErrorKind::InvalidArgument(reason)));
        }
        // Without an id, the node gets the client's default data.
        let data = if self.id.is_empty() {
            None
        } else {
            Some(self.id.clone().into())
        };
        let options = QueueOptions {
            data,
            fail_on_session_loss: false,
        };
        let rules = QueueRules::new(Role::exclusive(LOCK_NAME)).reject_other_recipes();
        let queue = WaitQueue::new(&self.client, &self.path, rules, options)?;
        let on_refusal = if self.options.auto_requeue {
            OnRefusal::Retry
        } else {
            OnRefusal::Fail
        };
        Ok(LeaderSelector {
            candidate: Arc::new(Candidate::new(
                Recipe::Selector,
                self.wording,
                self.id,
                queue,
                on_refusal,
            )),
            control: Arc::new(Control {
                options: self.options,
                requeue: watch::Sender::new(None),
                run_lock: Arc::default(),
            }),
        })
    }
}

impl LeaderSelector {
    /// Creates a selector on `path` without contacting the server.
    ///
    /// The selector has no id and does not requeue automatically.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Self::builder(client, path).build()
    }

    /// Returns a builder for a selector on `path`.
    ///
    /// `path` is the parent of the participants' nodes. It is created on demand as a container
    /// node.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> LeaderSelectorBuilder {
        LeaderSelectorBuilder {
            client: client.clone(),
            path: path.into_path().into_owned(),
            id: String::new(),
            wording: &Wording::ELECTION,
            options: Options {
                auto_requeue: false,
                min_requeue_delay: DEFAULT_MIN_REQUEUE_DELAY,
                max_requeue_delay: DEFAULT_MAX_REQUEUE_DELAY,
                grace_period: DEFAULT_GRACE_PERIOD,
                shutdown: CancellationToken::new(),
            },
        }
    }

    /// Returns the id that other participants see for this selector, or an empty string if none was
    /// set.
    #[doc(alias = "getId")]
    pub fn id(&self) -> &str {
        &self.candidate.id
    }

    pub(super) fn grace_period(&self) -> Duration {
        self.control.options.grace_period
    }

    /// Returns a stream that yields the current state and then every state change.
    ///
    /// If leadership is lost, the new state includes the reason.
    ///
    /// This is like [`LeaderLatch::state_changes`](crate::LeaderLatch::state_changes), but a
    /// selector can run again, so its stream ends only when all clones of the selector are dropped.
    #[doc(alias = "addListener")]
    pub fn state_changes(&self) -> Changes<LeaderState> {
        self.candidate.state_changes(None)
    }

    /// Runs the selector on a new task, and returns a handle that can shut it down gracefully.
    ///
    /// The task behaves like [`run`](Self::run). If it stops because the job or the election
    /// failed, the error is returned by [`stopped`](LeaderSelectorHandle::stopped) and reported to
    /// [`Client::background_errors`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use std::sync::Arc;
    /// use std::sync::atomic::{AtomicU32, Ordering};
    /// use zk_recipes::LeaderSelector;
    ///
    /// let terms = Arc::new(AtomicU32::new(0));
    /// let selector = LeaderSelector::builder(&client, "/app/cleaner").auto_requeue().build()?;
    /// let handle = selector.spawn(async move |term| {
    ///     terms.fetch_add(1, Ordering::Relaxed);
    ///     term.cancelled().await;
    ///     Ok::<_, std::io::Error>(())
    /// });
    /// handle.shutdown().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    #[doc(alias = "start")]
    pub fn spawn<J, F, E>(&self, job: J) -> LeaderSelectorHandle
    where
        J: FnOnce(LeaderTerm) -> F + Clone + Send + 'static,
        F: IntoFuture<Output = Result<(), E>, IntoFuture: Send> + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        self.spawn_job(Job::new(job))
    }

    fn spawn_job(&self, job: Job<LeaderTerm>) -> LeaderSelectorHandle {
        let shutdown = self.control.options.shutdown.child_token();
        let mut run = self.new_run(WaitTimeout::default());
        run.shutdown = shutdown.clone();
        run.is_spawned = true;
        let watcher = RunWatcher {
            has_started: run.has_started.subscribe(),
        };
        // Start now if possible, so that the selector does not report `Closed`.
        run.participation = Participation::try_start(self, &run.has_started);
        let selector = self.clone();
        let task = async move {
            let error = match run.terms(move |term| job.call(term)).await {
                Ok(Ok(())) => return Ok(run.unreleased.take()),
                Ok(Err(message)) => selector.job_failed(message),
                Err(error) => error,
            };
            match error.kind() {
                // A shutdown is not an error.
                ErrorKind::Election(ElectionError::Closed) => return Ok(run.unreleased.take()),
                // The application asked for these, so they are not worth a warning.
                ErrorKind::Closed
                | ErrorKind::Election(ElectionError::Interrupted)
                | ErrorKind::Lost(LossReason::ClientClosed) => {}
                _ => selector.report(selector.candidate.wording.stopped, error.clone()),
            }
            Err(error)
        };
        LeaderSelectorHandle::spawn(self.clone(), watcher, shutdown, task)
    }

    /// Waits to become leader, runs `job`, and then releases leadership.
    ///
    /// With [`auto_requeue`](LeaderSelectorBuilder::auto_requeue), the selector then rejoins the
    /// queue and runs [a clone](Self#job-state) of `job` in each new term.
    ///
    /// The job is dropped before another participant can become leader; see [`Guard::run`] for the
    /// limits of this guarantee. Its [`LeaderTerm`] signals it beforehand whenever possible. If the
    /// job then finishes in time, its result is returned as usual.
    ///
    /// Once the job has finished, its result is returned even if the release fails. The call waits
    /// up to a second for the release, which then continues in the background. A refused release is
    /// reported to [`Client::background_errors`].
    ///
    /// After the [shutdown token](LeaderSelectorBuilder::shutdown_token) is canceled, this method
    /// returns within the grace period plus three seconds. If necessary, the selector's node is
    /// then deleted in the background.
    ///
    /// Concurrent calls on the same selector, or on its clones, run one at a time.
    ///
    /// # Errors
    ///
    /// This method returns a nested `Result`. The inner error comes from the job. The outer error
    /// is one of:
    ///
    /// * [`MayHaveExpired`](ErrorKind::MayHaveExpired) or [`Lost`](ErrorKind::Lost) if the job was
    ///   dropped because leadership could not be confirmed or was lost.
    /// * [`Interrupted`](ElectionError::Interrupted) if the job was dropped after
    ///   [`interrupt_leadership`](Self::interrupt_leadership).
    /// * A [closed](Error::is_closed) error if the client is closed, or if the selector was shut
    ///   down and has no result from the job.
    /// * An [`is_auth_failed`](Error::is_auth_failed) error if a server rejects the client's
    ///   credentials.
    /// * [`Request`](ErrorKind::Request) if the server rejects a request before the job starts, for
    ///   example because of an ACL or a quota, or because the path is an ephemeral node.
    /// * [`RecipeConflict`](ErrorKind::RecipeConflict) if the path is in use by a latch, or by a
    ///   kind of lock that is not mutually exclusive with a selector.
    ///
    /// A selector that requeues does so instead of returning the job's error, `MayHaveExpired`,
    /// `Lost` or `Interrupted`. With `auto_requeue`, it also retries rejected requests.
    ///
    /// # Panics
    ///
    /// Panics if polled outside a tokio runtime, or if the runtime's timers are disabled.
    ///
    /// If the job panics and the selector does not requeue, leadership is released and the panic
    /// propagates to the caller.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The job is dropped first, without a grace period, and then the selector
    /// releases leadership or leaves the queue in the background.
    ///
    /// After the job finishes, this method releases leadership before it returns. If the method is
    /// canceled during the release, the job's output is lost. The job should therefore save any
    /// important results itself.
    #[doc(alias = "takeLeadership")]
    #[doc(alias = "LeaderSelectorListener")]
    pub async fn run<T, E, F>(
        &self,
        job: impl FnOnce(LeaderTerm) -> F + Clone,
    ) -> Result<Result<T, E>, Error>
    where
        F: IntoFuture<Output = Result<T, E>>,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        self.new_run(WaitTimeout::default()).terms(job).await
    }

    /// Like [`run`](Self::run), but fails if the selector is not elected within `timeout`.
    ///
    /// On timeout, the selector leaves the queue without calling `job`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use std::time::Duration;
    /// use zk_recipes::{Error, LeaderSelector};
    ///
    /// let first = LeaderSelector::new(&client, "/app/report")?;
    /// let second = LeaderSelector::new(&client, "/app/report")?;
    /// let report = first.run(async |_| {
    ///     let another = second.run_timeout(Duration::ZERO, async |_| Ok::<_, Error>(()));
    ///     assert!(another.await.is_err_and(|error| error.is_timed_out()));
    ///     Ok::<_, Error>(())
    /// });
    /// report.await??;
    /// # Ok(()) }
    /// ```
    ///
    /// The timeout starts when the selector first has to wait for an earlier participant, for a
    /// concurrent call to `run` on this selector, or for a connection. Waiting for a server reply
    /// does not start it. Even if the server is unresponsive, the selector waits to be elected for
    /// at most `timeout` plus five seconds. This limit is measured from the start of the call, or
    /// from the end of a concurrent call that it had to wait for. With
    /// [`auto_requeue`](LeaderSelectorBuilder::auto_requeue), the timeout applies only until the
    /// selector is first elected.
    ///
    /// # Errors
    ///
    /// * [`TimedOut`](ErrorKind::TimedOut) if other participants are still ahead.
    /// * An [unreachable](Error::is_unreachable) error if no server responds in time.
    /// * The errors of [`run`](Self::run).
    ///
    /// # Panics
    ///
    /// Same as [`run`](Self::run).
    ///
    /// # Cancellation
    ///
    /// Same as [`run`](Self::run).
    pub async fn run_timeout<T, E, F>(
        &self,
        timeout: Duration,
        job: impl FnOnce(LeaderTerm) -> F + Clone,
    ) -> Result<Result<T, E>, Error>
    where
        F: IntoFuture<Output = Result<T, E>>,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        self.new_run(WaitTimeout::new(timeout)).terms(job).await
    }

    fn new_run(&self, timeout: WaitTimeout) -> Run {
        let options = &self.control.options;
        Run {
            selector: self.clone(),
            shutdown: options.shutdown.clone(),
            timeout,
            delay: RequeueDelay::new(options.min_requeue_delay, options.max_requeue_delay),
            is_spawned: false,
            has_started: watch::Sender::new(false),
            participation: None,
            unreleased: None,
        }
    }

    fn job_failed(&self, message: String) -> Error {
        self.candidate.error(ElectionError::JobFailed { message })
    }

    fn report(&self, context: &'static str, error: Error) {
        let error = (self.candidate.wording.map_error)(error);
        error.report(&self.candidate.queue.client, context);
    }

    /// Makes the selector rejoin the election when its current leadership term ends.
    ///
    /// Unlike [`auto_requeue`](LeaderSelectorBuilder::auto_requeue), this applies to the current
    /// term only.
    ///
    /// Returns `false` if the selector is already set to requeue, or if it is not the leader. In
    /// the latter case, the selector is either still in the queue or must be restarted by calling
    /// [`run`](Self::run).
    pub fn requeue(&self) -> bool {
        // Hold the state lock until the requeue request is recorded. `run` takes the same lock to
        // end the term before it checks for a request, so it cannot miss this one.
        let state = self.candidate.state.borrow();
        let CandidateState::Leading(guard) = &*state else {
            return false;
        };
        if self.control.options.auto_requeue {
            return false;
        }
        let this_term = Some(guard.fencing_token());
        let previous_request = self.control.requeue.send_replace(this_term);
        previous_request != this_term
    }

    /// Ends the current term: signals the job, drops it after the
    /// [grace period](LeaderSelectorBuilder::grace_period), and releases leadership.
    ///
    /// Returns `false` if this selector is not the leader. This affects only the current leadership
    /// term, even if it is called more than once.
    #[doc(alias = "CancelLeadershipException")]
    #[doc(alias = "resign")]
    pub fn interrupt_leadership(&self) -> bool {
        self.candidate.step_down(TermEnd::Interrupted)
    }
}

/// One call to `run`, `run_timeout` or `spawn`.
struct Run {
    selector: LeaderSelector,
    shutdown: CancellationToken,
    /// The limit on the wait for the next term.
    timeout: WaitTimeout,
    delay: RequeueDelay,
    /// Whether the run belongs to a [`LeaderSelectorHandle`], rather than to a caller of `run`.
    is_spawned: bool,
    /// The sender for a [`RunWatcher`]. It must be dropped before `participation`.
    has_started: watch::Sender<bool>,
    /// `None` until concurrent calls on the same selector have finished.
    participation: Option<Participation>,
    unreleased: Unreleased,
}

/// What remains to be done after a term's job has been dropped.
struct EndedTerm {
    /// `None` if work that the job has spawned still holds the node.
    guard: Option<Guard>,
    should_requeue: bool,
    delay: Duration,
    panic: Option<Panic>,
}

impl Run {
    /// Runs `job` in each term, until the selector does not requeue.
    ///
    /// This is compiled again for each job type, so keep the logic in the non-generic functions
    /// that it calls.
    async fn terms<T, E, F>(
        &mut self,
        job: impl FnOnce(LeaderTerm) -> F + Clone,
    ) -> Result<Result<T, E>, Error>
    where
        F: IntoFuture<Output = Result<T, E>>,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        loop {
            let mut runner = self.start_term().await?;
            let result = {
                let job = job.clone();
                let term = runner.job_term();
                let mut job = Box::pin(async { job(term).await });
                // Declared after the job, so that the token is canceled before the job is dropped.
                let _cancel_on_drop = runner.cancel_on_drop();
                Supervised::new(&mut runner, job.as_mut()).await
            };
            let term = self.end_term(runner, JobEnd::of(&result));
            if !term.should_requeue {
                self.finish(term).await;
                return result.map_err(|error| self.stop_error(error));
            }
            let result = result.map(|result| result.map(drop).map_err(describe));
            self.requeue(term, result).await;
        }
    }

    /// Waits until the selector is elected, and returns the runner for the term's job.
    fn start_term(&mut self) -> BoxFuture<'_, Result<JobRunner, Error>> {
        Box::pin(async move {
            // A selector that was shut down fails without waiting. Without this, a caller's loop
            // around `run` might never yield to the runtime.
            coop::consume_budget().await;
            if self.participation.is_none() {
                self.participation = Some(self.wait_for_concurrent_runs().await?);
            }
            let term = self.wait_for_term().await?;
            // The caller's timeout applies only to the first election.
            self.timeout = WaitTimeout::default();
            Ok(JobRunner::new(
                term,
                &self.shutdown,
                self.selector.grace_period(),
            ))
        })
    }

    /// Leaves the `Leading` state after the job has been dropped.
    fn end_term(&mut self, runner: JobRunner, end: JobEnd<'_>) -> EndedTerm {
        let job_failed = end.is_failure();
        let (term, panic) = runner.finish(end);
        let LeaderSelector { candidate, control } = &self.selector;
        let guard = candidate.apply(CandidateState::Enqueuing);
        let requeue_requested = *control.requeue.borrow() == Some(term.watcher.fencing_token());
        EndedTerm {
            guard: guard.and_then(Guard::into_last),
            should_requeue: (requeue_requested || control.options.auto_requeue)
                && !self.shutdown.is_cancelled(),
            delay: self.delay.after_term(term.started.elapsed(), job_failed),
            panic,
        }
    }

    /// Releases leadership after the last term, and then resumes the job's panic. A spawned run
    /// returns the panic as an error instead.
    fn finish(&mut self, term: EndedTerm) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.release(term.guard).await;
            if let Some(panic) = term.panic
                && !self.is_spawned
            {
                resume_unwind(panic);
            }
        })
    }

    /// Reports a failed job, releases leadership, and waits until it is time to rejoin.
    fn requeue(
        &mut self,
        term: EndedTerm,
        result: Result<Result<(), String>, Error>,
    ) -> BoxFuture<'_, ()> {
        let failure = match result {
            Ok(Err(message)) => Some(self.selector.job_failed(message)),
            // The job panicked.
            Err(error) if is_job_failure(&error) => Some(error),
            // The job succeeded or was stopped.
            Ok(Ok(())) | Err(_) => None,
        };
        if let Some(failure) = failure {
            let context = self.selector.candidate.wording.job_failed;
            self.selector.report(context, failure);
        }
        Box::pin(async move {
            // If the delete was refused, the next node queues behind the old one.
            self.release(term.guard).await;
            if !term.delay.is_zero() {
                let pause = backoff::pause(&self.selector.candidate.queue.client, term.delay);
                self.shutdown.run_until_cancelled(pause).await;
            }
        })
    }

    /// Releases leadership as `with_lock` releases a lock: the client's background worker takes
    /// over after a short wait. Reports the server's refusal.
    async fn release(&mut self, guard: Option<Guard>) {
        let Some(guard) = guard.filter(|guard| !guard.state().is_final()) else {
            self.unreleased = None;
            return;
        };
        self.unreleased = Some(guard.path().to_owned());
        if !guard.is_held() {
            // Do not wait while suspended. Dropping the guard deletes the node in the background.
            return;
        }
        match timeout(RELEASE_WAIT, release(guard)).await {
            Ok(Ok(())) => self.unreleased = None,
            Ok(Err(error)) => {
                let context = self.selector.candidate.wording.release_failed;
                self.selector.report(context, error);
            }
            // The delete continues in the background.
            Err(_elapsed) => {}
        }
    }

    /// Returns the error for a job that did not return. During a shutdown, that is a closed error
    /// unless the job panicked.
    fn stop_error(&self, error: Error) -> Error {
        if self.shutdown.is_cancelled() && !is_job_failure(&error) {
            self.closed_error().with_outcome(error.outcome())
        } else {
            error
        }
    }

    fn closed_error(&self) -> Error {
        self.selector.candidate.error(ElectionError::Closed)
    }

    /// Waits until no other run of this selector is active. Fails on timeout or shutdown.
    async fn wait_for_concurrent_runs(&self) -> Result<Participation, Error> {
        let LeaderSelector { candidate, control } = &self.selector;
        let started = async {
            tokio::select! {
                biased;
                () = self.shutdown.cancelled() => Err(self.closed_error()),
                lock = Arc::clone(&control.run_lock).lock_owned() => {
                    Ok(Some(Participation::start(candidate, lock, &self.has_started)))
                }
                () = self.timeout.expired() => Ok(None),
            }
        };
        let queue = &candidate.queue;
        self.timeout
            .wait(&queue.client, queue.path.as_str(), started)
            .await
    }

    /// Joins the queue and waits to be elected. Leaves the queue on timeout or shutdown.
    async fn wait_for_term(&self) -> Result<ActiveTerm, Error> {
        let candidate = &self.selector.candidate;
        let queue = &candidate.queue;
        // The futures are boxed because they are large, and each async layer copies them.
        let elected = Box::pin(async {
            let mut acquisition = Acquisition::new(queue);
            let elected = Box::pin(async {
                // If an earlier call to `run` was canceled, its node may still exist. Wait until
                // that node is deleted, so that this call does not queue behind it.
                queue.flush_deletes().await;
                candidate
                    .wait_for_term(&mut acquisition, &self.timeout)
                    .await
            });
            let result = tokio::select! {
                biased;
                () = self.shutdown.cancelled() => Err(self.closed_error()),
                term = elected => match term {
                    Ok(term) => Ok(term),
                    // Dropping the acquisition deletes any node in the background.
                    Err(error) => return Err(Error::from_attempt(&queue.client, queue.path(), error)),
                },
            };
            let is_elected = matches!(result, Ok(Some(_)));
            if !is_elected {
                self.clean_up(Box::pin(candidate.leave(acquisition)))
                    .await?;
            }
            result
        });
        self.timeout
            .wait(&queue.client, queue.path.as_str(), elected)
            .await
    }

    /// Waits for `delete`. During a shutdown, a run that was not spawned stops waiting after
    /// [`SHUTDOWN_TIMEOUT`], and the client's background worker completes the delete.
    async fn clean_up(&self, delete: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
        let timed_out = async {
            self.shutdown.cancelled().await;
            if self.is_spawned {
                // The handle bounds the caller's wait instead.
                std::future::pending().await
            } else {
                sleep(SHUTDOWN_TIMEOUT).await
            }
        };
        tokio::select! {
            biased;
            result = delete => result,
            () = timed_out => Ok(()),
        }
    }
}

/// A guard that leaves the election on drop, whether `run` returns, panics or is canceled.
struct Participation {
    candidate: Arc<Candidate>,
    /// Dropped before the lock, so that a [`RunWatcher`] never reports the next run's state.
    _has_started: watch::Sender<bool>,
    _run_lock: OwnedMutexGuard<()>,
}

impl Participation {
    fn start(
        candidate: &Arc<Candidate>,
        run_lock: OwnedMutexGuard<()>,
        has_started: &watch::Sender<bool>,
    ) -> Self {
        candidate.state.send_replace(CandidateState::Enqueuing);
        has_started.send_replace(true);
        Self {
            candidate: Arc::clone(candidate),
            _has_started: has_started.clone(),
            _run_lock: run_lock,
        }
    }

    /// Returns `None` if the selector is already running.
    fn try_start(selector: &LeaderSelector, has_started: &watch::Sender<bool>) -> Option<Self> {
        let run_lock = Arc::clone(&selector.control.run_lock)
            .try_lock_owned()
            .ok()?;
        Some(Self::start(&selector.candidate, run_lock, has_started))
    }
}

impl Drop for Participation {
    fn drop(&mut self) {
        let guard = self.candidate.apply(CandidateState::Closed(None));
        // If spawned work still holds the node, `into_last` cancels that work.
        drop(guard.and_then(Guard::into_last));
    }
}
