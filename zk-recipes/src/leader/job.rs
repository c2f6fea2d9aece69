//! Running a selector's job for one term.
//!
//! Invariants:
//!
//! * The job runs under a [`Runner`], so no grace period outlasts the safety deadline.
//! * The job's token is canceled before an unfinished job is dropped.
//! * Once the token is canceled, the term ends within the grace period.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};
use zk_client::{Client, Multi, Outcome};

use super::active_term::ActiveTerm;
use super::candidate::Candidate;
use super::term_end::TermEnd;
use crate::debug::debug_fields;
use crate::error::{ElectionError, Error, ErrorKind, LossReason};
use crate::guard::run::Runner;
use crate::guard::supervisor::{PollWork, Supervisor};
use crate::guard::task::Task;
use crate::guard::{FencingToken, Guard, GuardTask, GuardWatcher, LockState, StopWhen, WeakGuard};
use crate::job::panic_message;

/// Limits the advance warning of the safety deadline to this fraction of the session timeout.
///
/// A healthy session stays more than a third of its timeout away from the deadline. An earlier
/// warning would end terms during short outages that the session survives.
const WARNING_DIVISOR: u32 = 10;

/// One term of leadership, which a [`LeaderSelector`](crate::LeaderSelector) passes to its job.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use std::time::Duration;
/// use zk_recipes::leader::LeaderTerm;
/// use zk_recipes::{Error, LeaderSelector};
///
/// async fn compact(term: LeaderTerm) -> Result<(), Error> {
///     while !term.is_cancelled() {
///         // A batch that has started may finish during the grace period.
///         println!("compacting a batch with token {}", term.fencing_token());
///         let pause = tokio::time::sleep(Duration::from_secs(10));
///         term.cancellation_token().run_until_cancelled(pause).await;
///     }
///     Ok(())
/// }
///
/// let handle = LeaderSelector::new(&client, "/app/compaction")?.spawn(compact);
/// handle.shutdown().await?;
/// # Ok(()) }
/// ```
///
/// # Cancellation token
///
/// The term's token tells the job to finish. It is canceled when:
///
/// * The selector shuts down or is [interrupted](crate::LeaderSelector::interrupt_leadership).
/// * The [safety deadline](zk_client::Client::safe_for) is close, because no quorum has confirmed
///   the session. The advance warning is the grace period, but at most a tenth of the session
///   timeout. The term then ends even if the session recovers.
/// * The term ends for any other reason, so that tasks that the job has spawned can stop too.
///
/// The job is dropped at the end of the [grace
/// period](crate::leader::LeaderSelectorBuilder::grace_period) or at the safety deadline, whichever
/// comes first. If leadership is lost without warning, for example because the leader's node is
/// deleted, the job is dropped immediately.
///
/// # Spawned work
///
/// Start tasks with [`spawn`](Self::spawn) and blocking code with
/// [`spawn_blocking`](Self::spawn_blocking). The next leader then waits until they have stopped,
/// even after the grace period. A `LeaderTerm` itself does not hold leadership, so a forgotten
/// clone cannot block a failover.
///
/// The handle can be the job itself, as in `selector.spawn(|term| term.spawn_blocking(compact))`.
/// An `async` job must await it, because the term ends when the job returns.
#[derive(Clone)]
pub struct LeaderTerm {
    guard: WeakGuard,
    watcher: GuardWatcher,
    cancellation: CancellationToken,
}

debug_fields!(LeaderTerm, |term| {
    watcher: term.watcher,
    is_cancelled: term.is_cancelled()
});

impl LeaderTerm {
    /// Returns the term's fencing token, which is greater than any earlier term's token.
    pub fn fencing_token(&self) -> FencingToken {
        self.watcher.fencing_token()
    }

    /// Returns a guard that holds leadership until it is dropped, or `None` if the term has ended.
    ///
    /// Use it to call [`safe_for`](Guard::safe_for), or to protect work on a thread of your own.
    /// Such a thread also needs [`Client::defer_close`](zk_client::Client::defer_close).
    /// When the term ends, the guard reports [`Resigned`](LossReason::Resigned). Its
    /// [`release`](Guard::release) interrupts the term.
    ///
    /// No successor is elected while the guard exists, so do not return it in the job's result or
    /// error. If it still exists five seconds after the term has ended, a warning is logged.
    pub fn guard(&self) -> Option<Guard> {
        self.guard
            .upgrade()
            .filter(|guard| !guard.state().is_final())
    }

    /// Spawns a task that is canceled when the job is, and that the next leader waits for. See
    /// [`Guard::spawn`].
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    #[track_caller]
    pub fn spawn<F>(&self, work: F) -> GuardTask<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        match self.guard() {
            Some(guard) => guard.spawn(work),
            None => self.ended().typed(),
        }
    }

    /// Runs blocking code that the next leader waits for. See [`Guard::spawn_blocking`].
    ///
    /// Once the job has ended, the guard's [`safe_for`](Guard::safe_for) is zero. To finish within
    /// the grace period, also check [`is_cancelled`](Self::is_cancelled) on a clone of the term.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    #[track_caller]
    pub fn spawn_blocking<R: Send + 'static>(
        &self,
        work: impl FnOnce(&Guard) -> R + Send + 'static,
    ) -> GuardTask<R> {
        match self.guard() {
            Some(guard) => guard.spawn_blocking(work),
            None => self.ended().typed(),
        }
    }

    /// Returns a task that reports why the term has ended.
    fn ended(&self) -> Task {
        let loss = match self.watcher.state() {
            LockState::Lost(loss) => loss,
            _ => LossReason::Resigned,
        };
        let error = Error::lost(self.watcher.recipe_path(), loss);
        Task::failed(error)
    }

    /// Starts a multi that commits only if the leader's node still exists. See
    /// [`Guard::fenced_multi`](crate::Guard::fenced_multi).
    pub fn fenced_multi(&self) -> Multi<'_> {
        self.watcher.fenced_multi()
    }

    /// Returns a watcher for the term's state, node and session.
    pub fn watcher(&self) -> &GuardWatcher {
        &self.watcher
    }

    /// Returns the [token](Self#cancellation-token) that tells the job to finish.
    ///
    /// Canceling the token yourself interrupts this term only.
    pub fn cancellation_token(&self) -> &CancellationToken {
        &self.cancellation
    }

    /// Returns `true` if the job should finish.
    pub fn is_cancelled(&self) -> bool {
        self.cancellation.is_cancelled()
    }

    /// Waits until the job should finish.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn cancelled(&self) {
        tokio::task::coop::cooperative(self.cancellation.cancelled()).await;
    }
}

/// The supervisor of a job during one term.
pub(super) struct JobRunner {
    runner: Runner,
    /// Runs [`signal_job`]. When it completes, the job must be dropped.
    grace_period_ended: BoxFuture<'static, Error>,
    /// Why the job's token was canceled.
    signaled: Arc<OnceLock<TermEnd>>,
    job_term: LeaderTerm,
    term: ActiveTerm,
    panic: Option<Panic>,
}

pub(super) type Panic = Box<dyn Any + Send>;

/// How a term's job ended.
#[derive(Clone, Copy)]
pub(super) enum JobEnd<'a> {
    ReturnedOk,
    ReturnedErr,
    /// The job did not return, because it was stopped or it panicked.
    Stopped(&'a Error),
}

impl<'a> JobEnd<'a> {
    pub(super) fn of<T, E>(result: &'a Result<Result<T, E>, Error>) -> Self {
        match result {
            Ok(Ok(_)) => Self::ReturnedOk,
            Ok(Err(_)) => Self::ReturnedErr,
            Err(error) => Self::Stopped(error),
        }
    }

    /// Returns whether the job returned an error or panicked.
    pub(super) fn is_failure(self) -> bool {
        match self {
            Self::ReturnedOk => false,
            Self::ReturnedErr => true,
            Self::Stopped(error) => is_job_failure(error),
        }
    }
}

impl JobRunner {
    pub(super) fn new(
        term: ActiveTerm,
        shutdown: &CancellationToken,
        grace_period: Duration,
    ) -> Self {
        let job_term = LeaderTerm {
            guard: term.guard.clone(),
            watcher: term.watcher.clone(),
            cancellation: shutdown.child_token(),
        };
        let signaled = Arc::default();
        Self {
            runner: Runner::with(
                term.watcher.clone(),
                term.guard.upgrade(),
                StopWhen::default(),
            ),
            grace_period_ended: Box::pin(signal_job(
                Arc::clone(&term.candidate),
                job_term.clone(),
                shutdown.clone(),
                grace_period,
                Arc::clone(&signaled),
            )),
            signaled,
            job_term,
            term,
            panic: None,
        }
    }

    pub(super) fn job_term(&self) -> LeaderTerm {
        self.job_term.clone()
    }

    /// Returns a guard that cancels the job's token. Drop it before the job.
    pub(super) fn cancel_on_drop(&self) -> DropGuard {
        self.job_term.cancellation.clone().drop_guard()
    }

    /// Records why the term ended, after the job has been dropped. Returns the job's panic too.
    pub(super) fn finish(mut self, end: JobEnd<'_>) -> (ActiveTerm, Option<Panic>) {
        self.term.end = match self.signaled.get() {
            Some(reason) => *reason,
            None if end.is_failure() => TermEnd::JobFailed,
            None if matches!(end, JobEnd::ReturnedOk) => TermEnd::JobCompleted,
            // A close stops the job before the term's state shows the loss.
            None if is_closing(&self.term.candidate.queue.client) => {
                TermEnd::Lost(LossReason::ClientClosed)
            }
            None => TermEnd::MayHaveExpired,
        };
        (self.term, self.panic)
    }
}

impl Supervisor for JobRunner {
    fn poll(&mut self, cx: &mut Context<'_>, job: PollWork<'_>) -> Poll<Result<(), Error>> {
        // Polled first, so that a job that exhausts the cooperative budget cannot starve it.
        if let Poll::Ready(error) = self.grace_period_ended.as_mut().poll(cx) {
            return Poll::Ready(Err(error));
        }
        let mut panic = None;
        // To the runner, a job that panics has completed.
        let mut poll_job = |cx: &mut Context<'_>| match catch_unwind(AssertUnwindSafe(|| job(cx))) {
            Ok(poll) => poll,
            Err(payload) => {
                panic = Some(payload);
                Poll::Ready(())
            }
        };
        ready!(self.runner.poll(cx, &mut poll_job))?;
        let Some(panic) = panic else {
            return Poll::Ready(Ok(()));
        };
        let message = panic_message(&*panic).to_owned();
        self.panic = Some(panic);
        let error = ElectionError::JobPanicked { message };
        Poll::Ready(Err(self.term.candidate.error(error)))
    }

    fn on_stopping(&mut self) {
        self.runner.on_stopping();
    }
}

fn is_closing(client: &Client) -> bool {
    client.defer_close().is_none()
}

/// Returns whether the job itself failed, as opposed to being stopped.
pub(crate) fn is_job_failure(error: &Error) -> bool {
    use ElectionError::{JobFailed, JobPanicked};
    matches!(
        error.kind(),
        ErrorKind::Election(JobFailed { .. } | JobPanicked { .. })
    )
}

/// Cancels the job's token once the term must end, and returns after the grace period.
async fn signal_job(
    candidate: Arc<Candidate>,
    term: LeaderTerm,
    shutdown: CancellationToken,
    grace_period: Duration,
    signaled: Arc<OnceLock<TermEnd>>,
) -> Error {
    let client = &candidate.queue.client;
    let watcher = &term.watcher;
    let cancellation = &term.cancellation;
    let warning = grace_period.min(client.session_timeout() / WARNING_DIVISOR);
    let reason = tokio::select! {
        biased;
        () = shutdown.cancelled() => TermEnd::Closed,
        reason = candidate.wait_for_step_down(watcher.fencing_token()) => reason,
        () = cancellation.cancelled() => TermEnd::Interrupted,
        () = deadline_within(client, watcher, warning) => TermEnd::MayHaveExpired,
    };
    signaled.get_or_init(|| reason);
    if reason == TermEnd::MayHaveExpired {
        // Log this now, because the session may have recovered by the time the job has stopped.
        watcher.last_hold().log.on_abandoned();
    }
    cancellation.cancel();
    sleep(grace_period).await;
    let error = match reason {
        TermEnd::Closed => candidate.error(ElectionError::Closed),
        TermEnd::MayHaveExpired => {
            Error::new(candidate.queue.path.as_str(), ErrorKind::MayHaveExpired)
                .with_loss_detail(client, watcher.session_id())
        }
        _ => candidate.error(ElectionError::Interrupted),
    };
    error.with_stopped_work(Outcome::Unknown)
}

/// Completes when the term's safety deadline is at most `warning` away.
async fn deadline_within(client: &Client, term: &GuardWatcher, warning: Duration) {
    term.expiring(warning).await;
    if term.state().is_final() || is_closing(client) {
        // The term is lost, not close to its deadline. Let the runner report the reason.
        std::future::pending().await
    }
}
