//! The retry loop, which applies the policy, sleeps between attempts and enforces the deadline.
//!
//! The loop considers only two properties of an [`Error`]: whether it is temporary, and its
//! outcome. Each operation declares whether it is idempotent by passing a [`RetryWhen`].

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use zk_proto::OpCode;

use super::policy::{BoundedExponentialBackoff, RetryPolicy};
use crate::error::{Error, ErrorKind, Outcome};

/// The condition under which an operation may be retried after a transient error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RetryWhen {
    /// Retry only if the failed attempt was definitely not applied.
    IfNotDone,
    /// Retry even if the outcome is unknown. Suitable for reads and idempotent writes.
    Always,
}

impl RetryWhen {
    /// Returns the rule for a write, which depends on whether the write is safe to repeat.
    pub(crate) fn for_write(is_idempotent: bool) -> Self {
        if is_idempotent {
            Self::Always
        } else {
            Self::IfNotDone
        }
    }

    /// Returns whether `error` may be retried. The policy can still decide to give up.
    ///
    /// This implements the rules in the [module documentation](super). It does not cover the cases
    /// in which the client must read the node to find out whether a write was applied.
    pub(crate) fn allows(self, error: &Error) -> bool {
        error.is_temporary() && (self == Self::Always || error.outcome() == Outcome::NotDone)
    }
}

/// A retry policy with an optional deadline.
///
/// Use [`Client::with_retry`](crate::Client::with_retry) to apply it to every operation of a view,
/// or [`run`](Self::run) to apply it to your own future.
///
/// ```
/// use std::time::Duration;
/// use zk_client::retry::{ExponentialBackoff, Retry};
///
/// let policy = ExponentialBackoff::new(Duration::from_millis(50), 8);
/// let retry = Retry::new(policy).deadline(Duration::from_secs(10));
/// # let _ = retry;
/// ```
#[derive(Clone, Debug)]
#[doc(alias("RetryLoop", "KazooRetry"))]
pub struct Retry {
    policy: Arc<dyn RetryPolicy>,
    deadline: Option<Duration>,
}

impl Retry {
    /// Creates a retry loop that follows `policy` and has no deadline.
    pub fn new(policy: impl RetryPolicy + 'static) -> Self {
        Self {
            policy: Arc::new(policy),
            deadline: None,
        }
    }

    /// Limits the total duration of a call, including delays between attempts, to `timeout`.
    ///
    /// An attempt that is in flight at the deadline is dropped, and the error reports an unknown
    /// outcome.
    #[must_use]
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.deadline = Some(timeout);
        self
    }

    /// Calls `attempt` repeatedly until it succeeds.
    ///
    /// Retrying stops if the error is permanent, the policy gives up, or the deadline passes. A
    /// failed attempt is retried only if it was definitely not applied. Use
    /// [`run_idempotent`](Self::run_idempotent) for work that is safe to repeat.
    ///
    /// Operations inside `attempt` should use a view returned by
    /// [`Client::without_retries`](crate::Client::without_retries). Otherwise, the client's own
    /// retries, including the default ones, are nested inside this loop.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # client.create("/counter", "6").await?;
    /// use std::time::Duration;
    /// use zk_client::retry::{Retry, RetryNTimes};
    ///
    /// let retry = Retry::new(RetryNTimes::new(3, Duration::from_millis(100)));
    /// let stat = retry.run(|| client.set_data("/counter", "7").version(0)).await?;
    /// assert_eq!(stat.version, 1);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the error from the last attempt, or
    /// [`DeadlineExceeded`](crate::ErrorKind::DeadlineExceeded) if the deadline interrupted an
    /// attempt.
    ///
    /// # Cancellation
    ///
    /// Dropping the future drops the current attempt, so this is cancel safe if `attempt` is.
    #[doc(alias = "callWithRetry")]
    pub async fn run<T, Fut>(&self, attempt: impl FnMut() -> Fut) -> Result<T, Error>
    where
        Fut: IntoFuture<Output = Result<T, Error>>,
    {
        self.run_with(RetryWhen::IfNotDone, attempt).await
    }

    /// Like [`run`](Self::run), but also retries attempts with an unknown outcome.
    ///
    /// # Errors
    ///
    /// Same as [`run`](Self::run). The error's outcome covers all attempts: if any of them had an
    /// unknown outcome, so does the error.
    ///
    /// # Cancellation
    ///
    /// Dropping the future drops the current attempt, so this is cancel safe if `attempt` is.
    pub async fn run_idempotent<T, Fut>(&self, attempt: impl FnMut() -> Fut) -> Result<T, Error>
    where
        Fut: IntoFuture<Output = Result<T, Error>>,
    {
        self.run_with(RetryWhen::Always, attempt).await
    }

    async fn run_with<T, Fut>(
        &self,
        retry_when: RetryWhen,
        mut attempt: impl FnMut() -> Fut,
    ) -> Result<T, Error>
    where
        Fut: IntoFuture<Output = Result<T, Error>>,
    {
        let started_at = Some(Instant::now());
        let mut budget = RetryBudget::new(RetryMode::Policy(self.clone()), started_at, None);
        let mut maybe_applied = false;
        loop {
            let error = match budget.run_until_deadline(attempt().into_future()).await? {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            maybe_applied |= error.outcome() != Outcome::NotDone;
            if let Err(error) = budget.backoff(error, retry_when).await {
                let error = error.with_idempotence(retry_when == RetryWhen::Always);
                return Err(error.with_earlier_attempts(maybe_applied));
            }
        }
    }
}

impl<P: RetryPolicy + 'static> From<P> for Retry {
    fn from(policy: P) -> Self {
        Self::new(policy)
    }
}

/// A handle to a backoff timer task. Dropping the handle aborts the task.
struct AbortOnDrop(JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// How a client handles transient errors.
#[derive(Clone, Debug, Default)]
pub(crate) enum RetryMode {
    /// The conservative default described in the [module documentation](super).
    #[default]
    Standard,
    /// No retries.
    Off,
    /// A user-supplied policy.
    Policy(Retry),
}

impl RetryMode {
    /// The initial delay of the standard retry policy.
    ///
    /// The policy's delays add up to about five seconds. This excludes time spent waiting for a
    /// connection, so retries are only exhausted if the connection keeps dropping.
    const STANDARD_BASE: Duration = Duration::from_millis(10);
    const STANDARD_CAP: Duration = Duration::from_secs(1);
    const STANDARD_MAX_RETRIES: u32 = 10;

    fn standard_delay(attempt: u32) -> Option<Duration> {
        BoundedExponentialBackoff::new(
            Self::STANDARD_BASE,
            Self::STANDARD_CAP,
            Self::STANDARD_MAX_RETRIES,
        )
        .delay(attempt, Duration::ZERO)
    }

    /// Returns the current time if this mode tracks elapsed time, or `None` otherwise.
    ///
    /// Only custom policies track elapsed time.
    pub(crate) fn start_time(&self) -> Option<Instant> {
        matches!(self, Self::Policy(_)).then(Instant::now)
    }

    /// Returns the deadline, if any, of a call that started at `started_at`.
    pub(crate) fn deadline(&self, started_at: Option<Instant>) -> Option<Instant> {
        let Self::Policy(retry) = self else {
            return None;
        };
        // A deadline that overflows `Instant` is treated as no deadline.
        started_at?.checked_add(retry.deadline?)
    }

    /// Returns whether the standard policy retries `error`.
    ///
    /// The standard policy does not retry two kinds of transient error:
    ///
    /// * Connection or session loss during a non-idempotent write. An outcome of `NotDone` means
    ///   that the write was queued behind another write that was lost. A retry could apply the
    ///   later write without the earlier one (fs C18).
    /// * `Unreachable` errors, because the request has already waited for the full connection
    ///   timeout.
    fn standard_allows(retry_when: RetryWhen, error: &Error) -> bool {
        retry_when.allows(error)
            && match error.kind() {
                ErrorKind::Unreachable(_) => false,
                ErrorKind::ConnectionLost | ErrorKind::SessionExpired => {
                    retry_when == RetryWhen::Always
                }
                _ => true,
            }
    }
}

/// Tracks the remaining retries and the deadline of an operation.
///
/// All requests of the operation share one budget. Concurrent ones use clones, which have the same
/// deadline.
#[derive(Clone, Debug)]
pub(crate) struct RetryBudget {
    retries: RetryMode,
    /// When the operation started, if tracked. See [`RetryMode::start_time`].
    started_at: Option<Instant>,
    attempt: u32,
    /// The client's runtime.
    ///
    /// Backoff timers run on this runtime because the caller's executor may not support timers.
    runtime: Option<Handle>,
}

impl RetryBudget {
    /// Creates a budget whose backoff timers run on `runtime`, or else on the caller's runtime.
    /// `started_at` comes from [`RetryMode::start_time`].
    pub(crate) fn new(
        retries: RetryMode,
        started_at: Option<Instant>,
        runtime: Option<Handle>,
    ) -> Self {
        Self {
            retries,
            started_at,
            attempt: 0,
            runtime,
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.retries.deadline(self.started_at)
    }

    pub(crate) fn reset_attempts(&mut self) {
        self.attempt = 0;
    }

    /// Runs one attempt, canceling it at the deadline.
    async fn run_until_deadline<T>(&self, request: impl Future<Output = T>) -> Result<T, Error> {
        match self.deadline() {
            None => Ok(request.await),
            Some(at) => tokio::time::timeout_at(at, request)
                .await
                .map_err(|_| Error::deadline_exceeded(OpCode::ERROR, None)),
        }
    }

    /// Decides whether to retry after `error`, and returns the error if it is final.
    ///
    /// Before returning `Ok`, this sleeps for the policy's delay and increments the attempt count.
    pub(crate) async fn backoff(
        &mut self,
        error: Error,
        retry_when: RetryWhen,
    ) -> Result<(), Error> {
        let delay = match &self.retries {
            RetryMode::Standard if RetryMode::standard_allows(retry_when, &error) => {
                RetryMode::standard_delay(self.attempt)
            }
            RetryMode::Policy(retry) if retry_when.allows(&error) => {
                let elapsed = self.started_at.map_or(Duration::ZERO, |at| at.elapsed());
                retry.policy.delay(self.attempt, elapsed)
            }
            _ => None,
        };
        let Some(delay) = delay else {
            return Err(error);
        };
        let wake = Instant::now().checked_add(delay);
        let is_in_time = |wake: &Instant| self.deadline().is_none_or(|deadline| *wake < deadline);
        let Some(wake) = wake.filter(is_in_time) else {
            // The next attempt could not start before the deadline, so fail now.
            return Err(error);
        };
        tracing::debug!(
            attempt = self.attempt,
            ?delay,
            %error,
            "transient error; retrying after backoff"
        );
        match &self.runtime {
            None => tokio::time::sleep_until(wake).await,
            Some(runtime) => {
                let mut timer =
                    AbortOnDrop(runtime.spawn(async move { tokio::time::sleep_until(wake).await }));
                if (&mut timer.0).await.is_err() {
                    // The client's runtime has shut down, so a retry would never be sent.
                    return Err(error);
                }
            }
        }
        self.attempt = self.attempt.saturating_add(1);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use zk_proto::ErrorCode;

    use super::*;
    use crate::retry::{RetryForever, RetryNTimes};

    const SECOND: Duration = Duration::from_secs(1);

    fn lost(outcome: Outcome) -> Error {
        Error::connection_lost(OpCode::SET_DATA, Some("/a".to_owned()), outcome)
    }

    fn no_auth() -> Error {
        Error::server(OpCode::SET_DATA, Some("/a".to_owned()), ErrorCode::NO_AUTH)
    }

    /// Retries an operation that always fails with `error`.
    ///
    /// Returns the number of attempts, the elapsed time and the final error.
    async fn run_failing(
        retry: &Retry,
        retry_when: RetryWhen,
        error: impl Fn() -> Error,
    ) -> (u32, Duration, Error) {
        let attempts = Cell::new(0);
        let start = Instant::now();
        let failed = retry.run_with(retry_when, || {
            attempts.set(attempts.get() + 1);
            std::future::ready(Err::<(), _>(error()))
        });
        let error = failed.await.unwrap_err();
        (attempts.get(), start.elapsed(), error)
    }

    #[tokio::test(start_paused = true)]
    async fn error_is_retried_if_request_was_not_applied() {
        let retry = Retry::new(RetryNTimes::new(3, SECOND));
        let (attempts, elapsed, _) =
            run_failing(&retry, RetryWhen::IfNotDone, || lost(Outcome::NotDone)).await;
        assert_eq!((attempts, elapsed), (4, SECOND * 3));
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_outcome_is_retried_only_when_idempotent() {
        let retry = Retry::new(RetryNTimes::new(3, SECOND));
        assert_eq!(
            run_failing(&retry, RetryWhen::IfNotDone, || lost(Outcome::Unknown))
                .await
                .0,
            1
        );
        assert_eq!(
            run_failing(&retry, RetryWhen::Always, || lost(Outcome::Unknown))
                .await
                .0,
            4
        );
    }

    #[tokio::test(start_paused = true)]
    async fn outcome_stays_unknown_when_retry_fails() {
        let retry = Retry::new(RetryNTimes::new(3, SECOND));
        let mut outcomes = [Outcome::Unknown, Outcome::NotDone].into_iter().cycle();
        let failed = retry.run_idempotent(|| {
            let outcome = outcomes.next().unwrap();
            std::future::ready(Err::<(), _>(lost(outcome)))
        });
        assert_eq!(failed.await.unwrap_err().outcome(), Outcome::Unknown);
    }

    #[tokio::test(start_paused = true)]
    async fn non_transient_error_is_not_retried() {
        let retry = Retry::new(RetryForever::new(SECOND));
        let (attempts, elapsed, error) = run_failing(&retry, RetryWhen::Always, no_auth).await;
        assert_eq!(
            (attempts, elapsed, error.code()),
            (1, Duration::ZERO, Some(ErrorCode::NO_AUTH))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn retry_gives_up_if_backoff_would_exceed_deadline() {
        let retry = Retry::new(RetryForever::new(SECOND * 2)).deadline(SECOND * 5);
        let (attempts, elapsed, error) =
            run_failing(&retry, RetryWhen::Always, || lost(Outcome::NotDone)).await;
        assert_eq!((attempts, elapsed), (3, SECOND * 4));
        assert!(
            error.is_transient(),
            "expected the last attempt's error, got: {error}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn outcome_is_unknown_if_deadline_interrupts_attempt() {
        let retry = Retry::new(RetryForever::new(SECOND)).deadline(SECOND * 5);
        let start = Instant::now();
        let error = retry
            .run(std::future::pending::<Result<(), Error>>)
            .await
            .unwrap_err();
        assert_eq!(
            (start.elapsed(), error.outcome()),
            (SECOND * 5, Outcome::Unknown)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn retry_loop_stops_after_first_success() {
        let retry = Retry::new(RetryForever::new(SECOND));
        let remaining = Cell::new(2);
        let value = retry.run(|| {
            remaining.set(remaining.get() - 1);
            std::future::ready(if remaining.get() == 0 {
                Ok(7)
            } else {
                Err(lost(Outcome::NotDone))
            })
        });
        assert_eq!(value.await.unwrap(), 7);
    }
}
