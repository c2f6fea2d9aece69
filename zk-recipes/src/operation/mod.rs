//! The future returned by one-shot recipe operations.

#[cfg(any(feature = "jobs", feature = "partitions"))]
pub(crate) mod recipe_task;
#[cfg(any(feature = "simple-queue", feature = "two-phase-commit"))]
pub(crate) mod resumable;

use std::borrow::Cow;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use pin_project_lite::pin_project;
use tokio::sync::watch;
use tokio::task::coop;
use tokio::time::Instant;
use zk_client::__private::{ClientExt as _, RetryTracker};
use zk_client::{Client, Outcome};

use crate::error::{Error, ErrorKind};
use crate::session::check_unseen_chroot;

/// How long closing a recipe waits for the server by default.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a recipe waits for the server to confirm a release after the user's work has ended.
///
/// The wait is short because the work's output is ready, and the release continues in the
/// background anyway.
pub(crate) const RELEASE_WAIT: Duration = Duration::from_secs(1);

/// Waits for the result that a task publishes. Returns `None` if the task was dropped first.
pub(crate) async fn task_result<T: Clone>(mut receiver: watch::Receiver<Option<T>>) -> Option<T> {
    let result = receiver.wait_for(Option::is_some).await.ok()?;
    result.clone()
}

pin_project! {
    /// A one-shot recipe operation, such as adding to a counter or putting an item in a queue.
    ///
    /// The operation recovers from connection loss until the client's [retry
    /// policy](zk_client::retry) gives up. With the default policy, that is after the [connection
    /// timeout](zk_client::ClientBuilder::connection_timeout) of 15 seconds without a server. Use
    /// [`timeout`](Self::timeout) for a tighter bound. Unlike `tokio::time::timeout`, it reports
    /// whether the operation took effect. An operation that writes or syncs treats a read-only
    /// server like no server.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use std::time::Duration;
    /// use zk_recipes::zk_client::Outcome;
    ///
    /// let barrier = zk_recipes::DistributedBarrier::new(&client, "/maintenance")?;
    /// match barrier.set().timeout(Duration::from_secs(2)).await {
    ///     Ok(()) => println!("set"),
    ///     Err(error) if error.outcome() == Outcome::NotDone => println!("not set: {error}"),
    ///     Err(error) => println!("may have been set: {error}"),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// To poll an operation by reference, as in a `select!` loop, [pin](std::pin::pin) it first. A
    /// pinned operation cannot be moved, so setting a timeout after the first poll does not
    /// compile.
    ///
    /// # Shutdown
    ///
    /// Operations that shut a recipe down, such as `close`, `leave` and `unregister`, have a
    /// default timeout of three seconds. The timeout bounds only the caller's wait: cleanup
    /// continues in the background until the server confirms it or the session ends. The `shutdown`
    /// methods wait longer, because a job gets a grace period.
    #[must_use = "an operation does nothing unless awaited"]
    #[project(!Unpin)]
    pub struct Operation<'a, T: 'a> {
        work: Option<BoxFuture<'a, Result<T, Error>>>,
        limits: Limits<'a>,
        // Whether `work` already enforces the limits.
        is_bounded: bool,
    }
}

/// The part of an [`Operation`] that does not depend on its output, and is compiled only once.
#[derive(Clone)]
struct Limits<'a> {
    client: Client,
    path: Cow<'a, str>,
    effect: Effect,
    is_idempotent: bool,
    needs_chroot: bool,
    time_limit: Option<TimeLimit>,
}

/// The caller's limit on the duration of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeLimit {
    /// Counts from the first poll.
    Timeout(Duration),
    Deadline(Instant),
}

impl TimeLimit {
    /// Returns the timeout of an operation that starts now.
    pub(crate) fn timeout_from_now(self) -> Duration {
        match self {
            Self::Timeout(timeout) => timeout,
            Self::Deadline(deadline) => deadline.saturating_duration_since(Instant::now()),
        }
    }
}

/// What an abandoned operation may have changed.
#[derive(Clone, Debug)]
enum Effect {
    /// Nothing.
    Read,
    /// Nothing if the client was never connected, or if the flag exists and is not set.
    Write(Option<WriteFlag>),
    /// The operation continues in the background.
    Detached,
}

impl Effect {
    fn may_have_written(&self) -> bool {
        match self {
            Self::Read => false,
            Self::Write(Some(flag)) => flag.0.load(Ordering::Relaxed),
            Self::Write(None) | Self::Detached => true,
        }
    }
}

/// Records whether an operation has a write whose outcome is not known to be "not done".
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteFlag(Arc<AtomicBool>);

impl WriteFlag {
    /// Sets the flag. Call this before sending the write.
    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Clears the flag once the server has rejected the write.
    pub(crate) fn clear(&self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

// The `client` argument supplies the retry policy, so it must be the user's client. `work` should
// send its requests through a view with unlimited retries.
impl<'a, T: Send + 'a> Operation<'a, T> {
    /// Creates an operation that changes nothing that the caller can observe when it fails.
    pub(crate) fn read(
        client: &Client,
        path: impl Into<Cow<'a, str>>,
        work: impl Future<Output = Result<T, Error>> + Send + 'a,
    ) -> Self {
        Self::new(client, path, Effect::Read, work)
    }

    /// Like [`read`](Self::read), for an operation that reports what the server has stored.
    pub(crate) fn query(
        client: &Client,
        path: impl Into<Cow<'a, str>>,
        work: impl Future<Output = Result<T, Error>> + Send + 'a,
    ) -> Self {
        Self::read(client, path, work).in_chroot()
    }

    /// Creates an operation that writes. Once `work` is dropped, it must not send further writes
    /// that could make it take effect.
    pub(crate) fn write(
        client: &Client,
        path: impl Into<Cow<'a, str>>,
        work: impl Future<Output = Result<T, Error>> + Send + 'a,
    ) -> Self {
        Self::new(client, path, Effect::Write(None), work)
    }

    /// Like [`write`](Self::write), for work that reads or waits before it writes.
    pub(crate) fn staged_write<F>(
        client: &Client,
        path: impl Into<Cow<'a, str>>,
        work: impl FnOnce(WriteFlag) -> F,
    ) -> Self
    where
        F: Future<Output = Result<T, Error>> + Send + 'a,
    {
        let flag = WriteFlag::default();
        Self::new(client, path, Effect::Write(Some(flag.clone())), work(flag))
    }

    /// Creates an operation that continues in the background if `work` is dropped.
    pub(crate) fn detached(
        client: &Client,
        path: impl Into<Cow<'a, str>>,
        work: impl Future<Output = Result<T, Error>> + Send + 'a,
    ) -> Self {
        Self::new(client, path, Effect::Detached, work)
    }

    /// Like [`detached`](Self::detached), for a release. It is idempotent, and has a default
    /// timeout of [`SHUTDOWN_TIMEOUT`].
    pub(crate) fn shutdown(
        client: &Client,
        path: impl Into<Cow<'a, str>>,
        work: impl Future<Output = Result<T, Error>> + Send + 'a,
    ) -> Self {
        Self::detached(client, path, work)
            .idempotent()
            .timeout(SHUTDOWN_TIMEOUT)
    }

    fn new(
        client: &Client,
        path: impl Into<Cow<'a, str>>,
        effect: Effect,
        work: impl Future<Output = Result<T, Error>> + Send + 'a,
    ) -> Self {
        Self {
            work: Some(Box::pin(work)),
            limits: Limits {
                client: client.clone(),
                path: path.into(),
                effect,
                is_idempotent: false,
                needs_chroot: false,
                time_limit: None,
            },
            is_bounded: false,
        }
    }

    /// Declares that the call may be repeated even if it has taken effect.
    pub(crate) fn idempotent(mut self) -> Self {
        self.limits.is_idempotent = true;
        self
    }

    /// Makes the operation fail if the chroot is missing, where every recipe would look empty.
    pub(crate) fn in_chroot(mut self) -> Self {
        self.limits.needs_chroot = true;
        self
    }

    /// Converts the result, keeping the operation's limits and outcome reporting.
    pub(crate) fn and_then<U: Send + 'a>(
        self,
        convert: impl FnOnce(T) -> Result<U, Error> + Send + 'a,
    ) -> Operation<'a, U> {
        let convert = |work: BoxFuture<'a, _>| -> BoxFuture<'a, _> {
            Box::pin(async move { convert(work.await?) })
        };
        Operation {
            work: self.work.map(convert),
            limits: self.limits,
            is_bounded: self.is_bounded,
        }
    }

    /// Fails the operation if it has not completed `timeout` after it is first polled.
    ///
    /// This replaces the default timeout of a [shutdown operation](Self#shutdown). The client's
    /// retry policy can still give up earlier. The error is [unreachable](Error::is_unreachable),
    /// whether the client was disconnected or just got no reply in time. Its
    /// [`outcome`](Error::outcome) shows whether the operation may have taken effect. With a zero
    /// timeout, a write is not sent, but a shutdown still starts.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.limits.time_limit = Some(TimeLimit::Timeout(timeout));
        self
    }

    pub(crate) fn timeout_if_some(self, timeout: Option<Duration>) -> Self {
        match timeout {
            Some(timeout) => self.timeout(timeout),
            None => self,
        }
    }

    /// Like [`timeout`](Self::timeout), but for an absolute deadline that several operations share.
    ///
    /// The deadline holds however late the operation is awaited. If it has passed by then, the
    /// operation behaves as with a zero timeout. The last call to either method applies.
    pub fn deadline(mut self, deadline: Instant) -> Self {
        self.limits.time_limit = Some(TimeLimit::Deadline(deadline));
        self
    }

    fn bound(
        work: BoxFuture<'a, Result<T, Error>>,
        limits: Limits<'a>,
    ) -> BoxFuture<'a, Result<T, Error>> {
        Box::pin(async move {
            let mut output = None;
            let work = Box::pin(async {
                output = Some(work.await?);
                Ok(())
            });
            limits.enforce(work).await?;
            Ok(output.expect("the work has succeeded"))
        })
    }
}

impl<'a> Limits<'a> {
    /// Runs `work` until it completes or a limit is reached.
    fn enforce(
        self,
        mut work: BoxFuture<'a, Result<(), Error>>,
    ) -> BoxFuture<'a, Result<(), Error>> {
        let mut tracker = RetryTracker::new(&self.client);
        let Self {
            client,
            path,
            mut effect,
            is_idempotent,
            needs_chroot,
            time_limit,
        } = self;
        if needs_chroot && client.has_unseen_chroot() {
            work = Box::pin(after_chroot_check(client, path.clone(), work));
        }
        let timeout = time_limit.map(TimeLimit::timeout_from_now);
        // No reply could arrive in time, so sending the write would only make its outcome unknown.
        let is_unsent = timeout == Some(Duration::ZERO) && matches!(effect, Effect::Write(_));
        if is_unsent {
            effect = Effect::Read;
            work = Box::pin(std::future::pending());
        }
        Box::pin(async move {
            let timed_out = async {
                match timeout {
                    Some(timeout) => tokio::time::sleep(timeout).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                result = &mut work => return match effect {
                    effect if effect.may_have_written() => {
                        result.map_err(|error| error.with_idempotence(is_idempotent))
                    }
                    _ => result.map_err(|error| error.with_outcome(Outcome::NotDone)),
                },
                () = tracker.exhausted() => {}
                () = timed_out => {}
            }
            drop(work);
            let error = tracker.into_error().await;
            let outcome = match effect {
                Effect::Detached => Outcome::Unknown,
                effect if effect.may_have_written() => error.outcome(),
                _ => Outcome::NotDone,
            };
            let error = Error::new(path, ErrorKind::Request(error))
                .with_outcome(outcome)
                .with_idempotence(is_idempotent);
            let hint = "no time was left, so nothing was sent; allow for a round trip";
            Err(if is_unsent {
                error.with_hint(hint)
            } else {
                error
            })
        })
    }
}

async fn after_chroot_check(
    client: Client,
    path: Cow<'_, str>,
    work: BoxFuture<'_, Result<(), Error>>,
) -> Result<(), Error> {
    let checked = check_unseen_chroot(&client).await;
    checked.map_err(|error| Error::from_client(path, error).with_outcome(Outcome::NotDone))?;
    work.await
}

// The struct implies `T: 'a`. If this impl repeated the bound, rustc could not prove that a `join!`
// of operations with borrowed outputs is `Send`.
impl<T: Send> Future for Operation<'_, T> {
    type Output = Result<T, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        // An operation that fails locally is ready at once, and must not starve the runtime.
        let budget = ready!(coop::poll_proceed(cx));
        let this = self.project();
        let mut work = this.work.take().expect("operation polled after completion");
        if !*this.is_bounded {
            *this.is_bounded = true;
            work = Self::bound(work, this.limits.clone());
        }
        let result = work.as_mut().poll(cx);
        match result {
            Poll::Ready(_) => budget.made_progress(),
            Poll::Pending => *this.work = Some(work),
        }
        result
    }
}

impl<T> fmt::Debug for Operation<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Operation")
            .field("path", &self.limits.path)
            .field("time_limit", &self.limits.time_limit)
            .finish_non_exhaustive()
    }
}
