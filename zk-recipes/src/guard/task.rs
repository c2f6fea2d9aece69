//! Spawning work under a [`Guard`].
//!
//! The work and its output are boxed, so that tokio's task machinery is compiled only once.

use std::any::Any;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use tokio::task::JoinHandle;
#[cfg(doc)]
use zk_client::Client;
use zk_client::{BoxFuture, Outcome};

use super::work::{Runner, Supervisor, poll_supervised};
use super::{Guard, GuardWatcher};
#[cfg(doc)]
use crate::error::LockError;
use crate::error::{Error, ErrorKind, LossReason};
use crate::guard::StopWhen;
use crate::guard::reentrancy::{self, CountedWork};
use crate::guard::state::StopReason;
use crate::sync::Mutex;

/// A value whose type only the generic caller knows.
pub(crate) type AnyValue = Box<dyn Any + Send>;
pub(crate) type BlockingWork = Box<dyn FnOnce() -> AnyValue + Send>;

pub(crate) fn erase(
    work: impl Future<Output: Send> + Send + 'static,
) -> BoxFuture<'static, AnyValue> {
    // An async block that owned the work would store it twice.
    let work = Box::pin(work);
    Box::pin(async { Box::new(work.await) as AnyValue })
}

impl Guard {
    /// Spawns a task that keeps the lock held, and runs `work` as [`run`](Self::run) does.
    ///
    /// The task watches the safety deadline itself, so it stops in time whatever happens to its
    /// parent. Dropping the handle does not stop it. Call [`abort`](GuardTask::abort) to do so.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
    /// # async fn upload(_part: u32) {}
    /// let guard = mutex.acquire().await?;
    /// let uploads: Vec<_> = (0..3).map(|part| guard.spawn(upload(part))).collect();
    /// drop(guard); // held until the last upload ends
    /// for upload in uploads {
    ///     upload.await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn spawn<F>(&self, work: F) -> GuardTask<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.spawn_erased(erase(work)).typed()
    }

    fn spawn_erased(&self, work: BoxFuture<'static, AnyValue>) -> Task {
        self.spawn_with(|guard| Task::spawn(guard.recipe_path(), Runner::new(&guard), work))
    }

    /// Runs `work` on tokio's blocking thread pool, and keeps the lock held until it returns.
    ///
    /// That holds even if the caller is canceled, leadership ends, [`Client::close`] is called or
    /// the runtime shuts down.
    ///
    /// Nothing can keep the lock during a network partition, so split the
    /// work into steps, and start a step only if [`safe_for`](Self::safe_for) is long enough.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
    /// # fn write_page(_page: u32) {}
    /// use std::time::Duration;
    ///
    /// let guard = mutex.acquire().await?;
    /// let task = guard.spawn_blocking(|guard| {
    ///     for page in 0..100 {
    ///         // Writing a page takes less than a second.
    ///         if guard.safe_for() < Duration::from_secs(1) {
    ///             return page;
    ///         }
    ///         write_page(page);
    ///     }
    ///     100
    /// });
    /// assert_eq!(task.await?, 100);
    /// guard.release().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// If the lock is already lost, `work` is not called. If the lock may have been lost or the
    /// client has been closed by the time `work` returns, its output is discarded.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn spawn_blocking<R: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> R + Send + 'static,
    ) -> GuardTask<R> {
        let work = Box::new(|guard: &Self| Box::new(work(guard)) as AnyValue);
        self.spawn_blocking_erased(work).typed()
    }

    fn spawn_blocking_erased(&self, work: Box<dyn FnOnce(&Self) -> AnyValue + Send>) -> Task {
        self.spawn_with(|guard| {
            let (watcher, path) = (guard.watcher(), guard.recipe_path().to_owned());
            let task = (work, guard);
            let work = move || {
                // Captures the whole tuple, which drops the work first if the task never starts.
                let task = task;
                let _entered = reentrancy::enter(&task.1);
                task.0(&task.1)
            };
            watcher.spawn_blocking(&path, Box::new(work))
        })
    }

    /// Calls `spawn` with the guard that its task must keep.
    fn spawn_with(&self, spawn: impl FnOnce(Self) -> Task) -> Task {
        let mut task = match self.for_work() {
            Ok(guard) => spawn(guard),
            Err(error) => {
                // The caller may drop the handle.
                tracing::warn!(path = error.path(), %error, "not starting a task under a lock");
                return Task::failed(error);
            }
        };
        for work in self.counted_work() {
            work.lock().unjoined_tasks += 1;
            task.counted.push(Arc::downgrade(work));
        }
        task
    }
}

impl GuardWatcher {
    /// Implements [`Guard::spawn_blocking`]. `work` must keep the node alive.
    pub(crate) fn spawn_blocking(self, path: &str, work: BlockingWork) -> Task {
        let holds = self.hold_set.holds().iter();
        let close_guards: Option<Vec<_>> = holds.map(|hold| hold.client.defer_close()).collect();
        let handle = tokio::task::spawn_blocking(move || {
            let Some(_close_guards) = close_guards else {
                return Err(Error::lost(&self.path, LossReason::ClientClosed));
            };
            let check = || self.hold_set.time_until_stop(StopWhen::default());
            check().map_err(|stop| self.stop_error(stop, Outcome::NotDone))?;
            let output = work();
            let is_session_safe = !self.fence.client.safe_for().is_zero();
            match check() {
                Ok(_) => Ok(output),
                // The successor has waited for the work.
                Err(StopReason::Lost(LossReason::Resigned)) if is_session_safe => Ok(output),
                Err(stop) => Err(self.stop_error(stop, Outcome::Unknown)),
            }
        });
        Task::new(path, handle)
    }
}

/// A handle to a task that a [`Guard`], a [`LeaderTerm`](crate::leader::LeaderTerm) or a
/// [`Delivery`](crate::queues::Delivery) has spawned. See [`Guard::spawn`] for an example.
///
/// Await it for the task's output, or drop it to detach the task. A `reentrant` scope
/// [cannot reenter](LockError::ConcurrentWork) a guard whose task it has not awaited.
///
/// # Errors
///
/// * The errors of [`Guard::run`].
/// * [`TaskPanicked`](ErrorKind::TaskPanicked) if the work panicked.
/// * [`TaskAborted`](ErrorKind::TaskAborted) after [`abort`](Self::abort) or a runtime shutdown.
///
/// # Cancellation
///
/// Awaiting `&mut task` is cancel safe.
#[derive(Debug)]
#[doc(alias = "JoinHandle")]
pub struct GuardTask<T> {
    task: Task,
    downcast: fn(AnyValue) -> T,
}

impl<T> GuardTask<T> {
    /// Cancels the task. Blocking work that has started runs to completion, and keeps the lock.
    pub fn abort(&self) {
        self.task.handle.abort();
    }

    /// Returns `true` if the task has finished.
    pub fn is_finished(&self) -> bool {
        self.task.handle.is_finished()
    }
}

impl<T> Future for GuardTask<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.task.poll(cx).map_ok(self.downcast)
    }
}

/// A [`GuardTask`] without its output type.
#[derive(Debug)]
pub(crate) struct Task {
    handle: JoinHandle<Result<AnyValue, Error>>,
    path: String,
    counted: Vec<Weak<Mutex<CountedWork>>>,
}

impl Task {
    pub(crate) fn new(path: &str, handle: JoinHandle<Result<AnyValue, Error>>) -> Self {
        Self {
            handle,
            path: path.to_owned(),
            counted: Vec::new(),
        }
    }

    pub(crate) fn spawn(
        path: &str,
        supervisor: impl Supervisor + Send + 'static,
        work: BoxFuture<'static, AnyValue>,
    ) -> Self {
        let mut task = (work, supervisor);
        let task = std::future::poll_fn(move |cx| {
            // Captures the whole tuple, which drops the work first even if the task is aborted.
            let task = &mut task;
            poll_supervised(&mut task.1, cx, task.0.as_mut())
        });
        Self::new(path, tokio::spawn(task))
    }

    pub(crate) fn failed(error: Error) -> Self {
        let path = error.path().to_owned();
        Self::new(&path, tokio::spawn(async { Err(error) }))
    }

    pub(crate) fn typed<T: 'static>(self) -> GuardTask<T> {
        GuardTask {
            task: self,
            downcast: |output| *output.downcast().expect("this is the work's output type"),
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<AnyValue, Error>> {
        let joined = ready!(Pin::new(&mut self.handle).poll(cx));
        for work in self.counted.drain(..).filter_map(|work| work.upgrade()) {
            work.lock().unjoined_tasks -= 1;
        }
        Poll::Ready(joined.unwrap_or_else(|error| {
            let kind = match error.try_into_panic() {
                Ok(panic) => ErrorKind::TaskPanicked(panic_message(&*panic).into()),
                Err(_) => ErrorKind::TaskAborted,
            };
            Err(Error::new(&self.path, kind).with_outcome(Outcome::Unknown))
        }))
    }
}

/// A job that a recipe calls many times, each time on a new clone. Its error is a message.
pub(crate) struct Job<A>(Arc<Mutex<StartJob<A>>>);

type StartJob<A> = Box<dyn FnMut(A) -> JobFuture + Send>;
type JobFuture = BoxFuture<'static, Result<(), String>>;

impl<A: Send + 'static> Job<A> {
    pub(crate) fn new<F, E>(job: impl FnOnce(A) -> F + Clone + Send + 'static) -> Self
    where
        F: IntoFuture<Output = Result<(), E>, IntoFuture: Send> + Send + 'static,
        E: fmt::Display,
    {
        Self(Arc::new(Mutex::new(Box::new(move |argument| {
            let job = job.clone();
            Box::pin(async { job(argument).await.map_err(|error| describe(&error)) })
        }))))
    }

    /// Returns a future that calls the job when it is first polled.
    pub(crate) fn call(&self, argument: A) -> JobFuture {
        self.0.lock()(argument)
    }
}

impl<A> Clone for Job<A> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// Formats a job's error. The alternate format includes the causes of an `anyhow` error.
pub(crate) fn describe(error: &dyn fmt::Display) -> String {
    format!("{error:#}")
}

pub(crate) fn panic_message(panic: &dyn Any) -> &str {
    let message = panic.downcast_ref::<String>().map(String::as_str);
    let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
    message.unwrap_or("no message")
}
