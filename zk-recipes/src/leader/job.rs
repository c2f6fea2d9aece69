//! Running a selector's job for one term.
//!
//! Invariants:
//!
//! * The job runs inside [`GuardWatcher::run`], so no grace period outlasts the safety deadline.
//! * The job's token is canceled before the job is dropped.
//! * Once the token is canceled, the term ends within the grace period.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use zk_client::{Client, Multi, Outcome};

use super::active_term::ActiveTerm;
use super::candidate::Candidate;
use super::term_end::TermEnd;
use crate::error::LossReason;
use crate::error::{ElectionError, Error, ErrorKind};
use crate::fencing_token::FencingToken;
use crate::guard::reentrancy::poll_under;
use crate::guard::{Guard, GuardTask, GuardWatcher, WeakGuard, panic_message};
use crate::hold::state::LockState;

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
#[derive(Clone, Debug)]
pub struct LeaderTerm {
    guard: WeakGuard,
    watcher: GuardWatcher,
    cancellation: CancellationToken,
}

impl LeaderTerm {
    /// Returns the term's fencing token, which is greater than any earlier term's token.
    pub fn fencing_token(&self) -> FencingToken {
        self.watcher.fencing_token()
    }

    /// Returns a guard that holds leadership until it is dropped, or `None` if the term has ended.
    ///
    /// Use it to call [`safe_for`](Guard::safe_for), or to protect work on a thread of your own.
    /// Such a thread also needs [`Client::defer_close`](zk_client::Client::defer_close).
    /// When the term ends, the guard reports [`HandedOver`](LossReason::HandedOver).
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
    pub fn spawn<F>(&self, work: F) -> GuardTask<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        match self.guard() {
            Some(guard) => guard.spawn(work),
            None => self.ended(),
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
    pub fn spawn_blocking<R: Send + 'static>(
        &self,
        work: impl FnOnce(&Guard) -> R + Send + 'static,
    ) -> GuardTask<R> {
        match self.guard() {
            Some(guard) => guard.spawn_blocking(work),
            None => self.ended(),
        }
    }

    /// Returns a task that reports why the term has ended.
    fn ended<R: Send + 'static>(&self) -> GuardTask<R> {
        let loss = match self.watcher.state() {
            LockState::Lost(loss) => loss,
            _ => LossReason::HandedOver,
        };
        let error = Error::lost(self.watcher.recipe_path(), loss);
        GuardTask::failed(error)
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

/// What a job returned, or the payload of its panic.
pub(super) type JobResult<T, E> = std::thread::Result<Result<T, E>>;

/// Describes how a job failed. Returns `None` if it succeeded.
pub(super) fn job_failure<T, E: fmt::Display>(result: &JobResult<T, E>) -> Option<ElectionError> {
    match result {
        Ok(Ok(_)) => None,
        // The alternate format includes the causes of an `anyhow` error.
        Ok(Err(error)) => Some(ElectionError::JobFailed {
            message: format!("{error:#}"),
        }),
        Err(panic) => Some(ElectionError::JobPanicked {
            message: panic_message(&**panic).to_owned(),
        }),
    }
}

/// Runs `job` until it finishes or must be dropped, and records the reason in `term`.
pub(super) async fn run_job<T, E, F>(
    candidate: &Candidate,
    term: &mut ActiveTerm,
    shutdown: &CancellationToken,
    grace_period: Duration,
    job: impl FnOnce(LeaderTerm) -> F,
) -> Result<JobResult<T, E>, Error>
where
    F: IntoFuture<Output = Result<T, E>>,
{
    let (watcher, cancellation) = (&term.watcher, shutdown.child_token());
    let job_term = LeaderTerm {
        guard: term.guard.clone(),
        watcher: watcher.clone(),
        cancellation: cancellation.clone(),
    };
    let guard = term.guard.upgrade();
    let job = async {
        let mut job = Box::pin(async move { job(job_term).await });
        // Declared after the job, so that it is dropped first.
        let _cancel_on_drop = cancellation.drop_guard_ref();
        let job = pin!(std::future::poll_fn(|cx| {
            match catch_unwind(AssertUnwindSafe(|| job.as_mut().poll(cx))) {
                Ok(poll) => poll.map(Ok),
                Err(panic) => Poll::Ready(Err(panic)),
            }
        }));
        match &guard {
            Some(guard) => poll_under(guard, job).await,
            None => job.await,
        }
    };
    let client = &candidate.queue.client;
    let warning = grace_period.min(client.session_timeout() / WARNING_DIVISOR);
    let mut signaled = None;
    let grace_period_ended = async {
        let reason = tokio::select! {
            biased;
            () = shutdown.cancelled() => TermEnd::Closed,
            reason = candidate.wait_for_step_down(watcher.fencing_token()) => reason,
            () = cancellation.cancelled() => TermEnd::Interrupted,
            () = deadline_within(client, watcher, warning) => TermEnd::MayHaveExpired,
        };
        signaled = Some(reason);
        cancellation.cancel();
        sleep(grace_period).await;
        reason
    };
    let result = tokio::select! {
        biased;
        // Polled first, so that a job that exhausts the cooperative budget cannot starve it.
        reason = grace_period_ended => Err(match reason {
            TermEnd::Closed => candidate.error(ElectionError::Closed),
            TermEnd::MayHaveExpired => {
                Error::new(candidate.queue.path.as_str(), ErrorKind::MayHaveExpired)
                    .with_loss_detail(client, watcher.session_id())
            }
            _ => candidate.error(ElectionError::Interrupted),
        }.with_outcome(Outcome::Unknown)),
        result = Box::pin(watcher.run(job)) => result,
    };
    term.end = signaled.unwrap_or(match &result {
        Ok(Ok(Ok(_))) => TermEnd::JobCompleted,
        Ok(_) => TermEnd::JobFailed,
        Err(_) => TermEnd::MayHaveExpired,
    });
    result
}

/// Completes when the term's safety deadline is at most `warning` away.
async fn deadline_within(client: &Client, term: &GuardWatcher, warning: Duration) {
    let mut jumps = client.deadline_jumps();
    loop {
        match term.safe_for().saturating_sub(warning) {
            // The term is lost, and `run` reports the reason.
            Duration::ZERO if term.state().is_final() => std::future::pending().await,
            Duration::ZERO => return,
            remaining => drop(timeout(remaining, jumps.changed()).await),
        }
    }
}
