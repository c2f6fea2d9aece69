//! The retry loop: asks the policy, sleeps, keeps the deadline.
//!
//! Knows the clock of the runtime and the two questions that an [`Error`] answers (may it pass? was anything done?). It
//! must not know operations: what may be repeated is handed in as a [`RetryWhen`].

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use zk_proto::OpCode;

use super::policy::{BoundedExponentialBackoff, RetryPolicy};
use crate::error::{Error, ErrorKind, Outcome};
use crate::liveness::Liveness;

/// What an operation allows after an attempt whose outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryWhen {
    /// Repeat only what is known not to have happened.
    IfNotDone,
    /// The operation may run twice without harm (reads; writes that recognise their own work).
    Always,
}

impl RetryWhen {
    /// Whether `error` leaves room for another attempt; the policy may still say no.
    ///
    /// Pure: this is the table of the [module page](super), without the rows that look a node up.
    pub fn allows(self, error: &Error) -> bool {
        error.is_transient() && (self == Self::Always || error.outcome() == Outcome::NotDone)
    }
}

/// A policy with a deadline: what [`Client::with_retry`](crate::Client::with_retry) applies to every operation of a view, and
/// what [`run`](Self::run) applies to a future of the caller's.
///
/// ```
/// use std::time::Duration;
/// use zk_client::retry::{ExponentialBackoff, Retry};
///
/// let retry = Retry::new(ExponentialBackoff::new(Duration::from_millis(50), 8)).deadline(Duration::from_secs(10));
/// # let _ = retry;
/// ```
#[derive(Clone, Debug)]
#[doc(alias("RetryLoop", "KazooRetry"))]
pub struct Retry {
    policy: Arc<dyn RetryPolicy>,
    deadline: Option<Duration>,
}

impl Retry {
    /// A loop under `policy`, without a deadline.
    pub fn new(policy: impl RetryPolicy + 'static) -> Self {
        Self {
            policy: Arc::new(policy),
            deadline: None,
        }
    }

    /// Ends the whole call, waits included, `timeout` its start. An attempt that is under way at that moment is dropped; its
    /// outcome is then unknown and the error says so.
    #[must_use]
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.deadline = Some(timeout);
        self
    }

    /// Runs `attempt` until it succeeds, fails for good, or the policy or the deadline ends it. Repeats only errors that
    /// say that nothing was done; use [`run_idempotent`](Self::run_idempotent) for work that may be done twice.
    ///
    /// Operations inside `attempt` should come from a client without a policy of its own, or the attempts multiply.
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
    /// let stat = retry.run(|| client.set_data("/counter", "7").version(0).send()).await?;
    /// assert_eq!(stat.version, 1);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// The error of the last attempt; or one of kind [`DeadlineExceeded`](crate::ErrorKind::DeadlineExceeded), where the
    /// deadline cut an attempt off.
    ///
    /// # Cancellation
    ///
    /// As the attempt that is under way.
    #[doc(alias = "callWithRetry")]
    pub async fn run<T, Fut>(&self, attempt: impl FnMut() -> Fut) -> Result<T, Error>
    where
        Fut: Future<Output = Result<T, Error>>,
    {
        self.run_with(RetryWhen::IfNotDone, attempt).await
    }

    /// As [`run`](Self::run) for work that may be done twice: an unknown outcome is repeated as well.
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run). The outcome is that of all attempts: unknown, if it was once.
    ///
    /// # Cancellation
    ///
    /// As the attempt that is under way.
    pub async fn run_idempotent<T, Fut>(&self, attempt: impl FnMut() -> Fut) -> Result<T, Error>
    where
        Fut: Future<Output = Result<T, Error>>,
    {
        self.run_with(RetryWhen::Always, attempt).await
    }

    async fn run_with<T, Fut>(
        &self,
        retry_when: RetryWhen,
        mut attempt: impl FnMut() -> Fut,
    ) -> Result<T, Error>
    where
        Fut: Future<Output = Result<T, Error>>,
    {
        let mut budget = RetryBudget::on_current_runtime(RetryMode::Policy(self.clone()));
        let mut maybe_applied = false;
        loop {
            let error = match budget.run_until_deadline(attempt()).await {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(error)) => error,
                Err(DeadlineExceeded) => return Err(Error::deadline_exceeded(OpCode::ERROR, None)),
            };
            maybe_applied |= error.outcome() != Outcome::NotDone;
            match budget.backoff(error, retry_when).await {
                RetryDecision::Retry => {}
                RetryDecision::GiveUp(error) => {
                    return Err(error.with_earlier_attempts(maybe_applied));
                }
            }
        }
    }
}

impl<P: RetryPolicy + 'static> From<P> for Retry {
    fn from(policy: P) -> Self {
        Self::new(policy)
    }
}

/// A wait on another runtime, which ends with this value.
struct AbortOnDrop(JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The deadline came first.
#[derive(Debug)]
struct DeadlineExceeded;

/// What the loop decided about an error.
#[derive(Debug)]
pub(crate) enum RetryDecision {
    /// The wait is over: try again.
    Retry,
    /// This is what the caller gets.
    GiveUp(Error),
}

/// What a client does about errors that may pass.
#[derive(Clone, Debug, Default)]
pub(crate) enum RetryMode {
    /// What is safe for everybody: see the [module page](super).
    #[default]
    Standard,
    /// The first error is final.
    Off,
    /// The caller's own policy.
    Policy(Retry),
}

impl RetryMode {
    /// The longest wait of the standard policy, and how often it repeats: some five seconds altogether. Only a connection
    /// that is lost again each time uses them up; the wait for a connection is not among them.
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

    /// Notes the beginning of a call, where the policy or a deadline asks for it.
    pub(crate) fn start_time(&self) -> Option<Instant> {
        matches!(self, Self::Policy(_)).then(Instant::now)
    }

    /// The end of a call that began then, whatever is under way.
    pub(crate) fn deadline(&self, started_at: Option<Instant>) -> Option<Instant> {
        let Self::Policy(retry) = self else {
            return None;
        };
        // A deadline beyond what the clock can express is none.
        started_at?.checked_add(retry.deadline?)
    }

    /// Whether the standard policy repeats after this error.
    ///
    /// A change that is known not to have happened because its connection or session was lost stood behind another one that
    /// was lost with it: repeated, it might happen without that one (fs C18). Whoever found no server has waited long enough.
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

/// Attempts and time left of one call. An operation of several requests passes one budget through all of them.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    retries: RetryMode,
    /// As [`RetryMode::start_time`] noted it.
    started_at: Option<Instant>,
    attempt: u32,
    /// Where waits are timed, because a call may be awaited where there is no clock; and what tells that this runtime stands still.
    runtime: Option<(Handle, Arc<Liveness>)>,
}

impl RetryBudget {
    /// For a call whose beginning was [noted](RetryMode::start_time).
    pub(crate) fn new(
        retries: &RetryMode,
        started_at: Option<Instant>,
        runtime: &Handle,
        liveness: &Arc<Liveness>,
    ) -> Self {
        Self {
            retries: retries.clone(),
            started_at,
            attempt: 0,
            runtime: Some((runtime.clone(), Arc::clone(liveness))),
        }
    }

    /// The same for a call that waits on the runtime on which it is awaited.
    fn on_current_runtime(retries: RetryMode) -> Self {
        Self {
            started_at: retries.start_time(),
            retries,
            attempt: 0,
            runtime: None,
        }
    }

    /// The end of the call, whatever is under way then.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.retries.deadline(self.started_at)
    }

    /// Runs one attempt, at most until the deadline.
    async fn run_until_deadline<T>(
        &self,
        request: impl Future<Output = T>,
    ) -> Result<T, DeadlineExceeded> {
        match self.deadline() {
            None => Ok(request.await),
            Some(at) => tokio::time::timeout_at(at, request)
                .await
                .map_err(|_| DeadlineExceeded),
        }
    }

    /// Waits as the policy says and spends one retry, or hands `error` back.
    pub(crate) async fn backoff(&mut self, error: Error, retry_when: RetryWhen) -> RetryDecision {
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
            return RetryDecision::GiveUp(error);
        };
        let wake = Instant::now().checked_add(delay);
        let (Some(wake), true) = (
            wake,
            self.deadline()
                .is_none_or(|deadline| wake.is_some_and(|wake| wake < deadline)),
        ) else {
            // The next attempt could not start before the deadline: tell the caller now.
            return RetryDecision::GiveUp(error);
        };
        tracing::debug!(attempt = self.attempt, ?delay, %error, "will retry");
        match &self.runtime {
            None => tokio::time::sleep_until(wake).await,
            Some((runtime, liveness)) => {
                let stalled = liveness.stalled().notified();
                let mut timer =
                    AbortOnDrop(runtime.spawn(async move { tokio::time::sleep_until(wake).await }));
                let woken = tokio::select! {
                    biased;
                    slept = &mut timer.0 => slept.is_ok(),
                    () = stalled => false,
                };
                if !woken {
                    // The client's runtime has ended, and the client with it; or nobody drives it, and no attempt would be sent.
                    return RetryDecision::GiveUp(error);
                }
            }
        }
        self.attempt = self.attempt.saturating_add(1);
        RetryDecision::Retry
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

    /// Runs attempts that fail as `error` says; returns how many there were, and the time they took.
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
    async fn not_done_error_is_retried_per_policy() {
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
    async fn gives_up_when_backoff_would_pass_deadline() {
        let retry = Retry::new(RetryForever::new(SECOND * 2)).deadline(SECOND * 5);
        let (attempts, elapsed, error) =
            run_failing(&retry, RetryWhen::Always, || lost(Outcome::NotDone)).await;
        assert_eq!((attempts, elapsed), (3, SECOND * 4));
        assert!(
            error.is_transient(),
            "the caller gets the last attempt's error: {error}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_cancels_attempt_with_unknown_outcome() {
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
    async fn success_stops_retries() {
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
