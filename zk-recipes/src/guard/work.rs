//! Running and spawning work under a [`Guard`].

use std::any::Any;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use tokio::task::JoinHandle;
#[cfg(doc)]
use zk_client::Client;
use zk_client::Outcome;

use super::Guard;
use crate::error::{Error, ErrorKind, LockError};
use crate::guard::reentrancy::level::CountedWork;
use crate::guard::reentrancy::{Share, call_under, poll_under};
use crate::hold::stop::StopWhen;
use crate::sync::Mutex;

impl Guard {
    /// Runs `work`, canceling it before another client can acquire the lock.
    ///
    /// If `work` is canceled, it is dropped at its current await point, and the returned error
    /// explains why. `work` can be any [`IntoFuture`], including a client request.
    ///
    /// If this guard holds a mutex, a read lock or a write lock, `work` can
    /// [acquire it again](crate::InterProcessMutex#reentrancy) without waiting.
    ///
    /// A connection loss alone does not interrupt the work. The work is canceled at the session's
    /// [safety deadline](Client::safe_for), the earliest time at which the ensemble could expire
    /// the session. Use [`run_until`](Self::run_until) to cancel earlier or later.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
    /// let guard = mutex.acquire().await?;
    /// let token = guard.fencing_token();
    /// let report = guard.run(async { format!("written under {token}") }).await?;
    /// guard.release().await?;
    /// # assert!(report.starts_with("written"));
    /// # Ok(()) }
    /// ```
    ///
    /// Work can only be canceled at an await point. If it blocks its thread past the deadline, its
    /// output is discarded and an error is returned, because another client may have held the lock
    /// in the meantime.
    ///
    /// Tasks that the work starts with `tokio::spawn`, `spawn_blocking` or a `JoinSet` can outlive
    /// the lock. Use [`spawn`](Self::spawn) and [`spawn_blocking`](Self::spawn_blocking) instead.
    ///
    /// The deadline is valid under any network partition, subject to the assumptions listed in
    /// [`Client::safe_for`]. Operations that must never happen twice also need a [fencing
    /// token](Self::fencing_token).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
    /// # client.create("/config", "on").await?;
    /// # let guard = mutex.acquire().await?;
    /// // The outer error comes from the lock, the inner error from the request.
    /// let config = guard.run(client.get_data("/config")).await??;
    /// assert_eq!(&config.data[..], b"on");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// The error's [outcome](Error::outcome) is `Unknown`, because operations that the work had
    /// already started may have taken effect. It is `NotDone` only if `work` was never polled.
    ///
    /// * [`MayHaveExpired`](ErrorKind::MayHaveExpired) if the safety deadline passed, so another
    ///   client may now hold the lock. Call [`verify`](Self::verify) and, if it
    ///   succeeds, resume the work under this guard. Alternatively, drop the guard and acquire the
    ///   lock again.
    /// * [`Lost`](ErrorKind::Lost) if the lock is no longer held. Acquire it again.
    /// * [`ConcurrentWork`](LockError::ConcurrentWork) if another guard of the same
    ///   [`reentrant`](crate::locks::reentrant#concurrency) scope has unfinished work.
    ///
    /// # Panics
    ///
    /// Panics unless called within a tokio runtime that has timers enabled.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `work` is. Dropping the future drops `work`.
    pub async fn run<F: IntoFuture>(&self, work: F) -> Result<F::Output, Error> {
        self.run_pinned(StopWhen::default(), pin!(work.into_future()))
            .await
    }

    /// Runs `work` like [`run`](Self::run), but lets you choose when it is canceled.
    ///
    /// Depending on `when`, the work is canceled as soon as the lock is suspended, at the safety
    /// deadline, or only once the lock is known to be lost.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
    /// use zk_recipes::guard::StopWhen;
    ///
    /// let guard = mutex.acquire().await?;
    /// // The store rejects stale tokens, so the work can continue until the loss is certain.
    /// guard.run_until(StopWhen::Lost, async { /* write, with the token */ }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`run`](Self::run). With [`StopWhen::Suspended`], this also returns
    /// [`Suspended`](ErrorKind::Suspended) as soon as the guard is suspended.
    ///
    /// # Panics
    ///
    /// Panics unless called within a tokio runtime that has timers enabled.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `work` is. Dropping the future drops `work`.
    pub async fn run_until<F: IntoFuture>(
        &self,
        when: StopWhen,
        work: F,
    ) -> Result<F::Output, Error> {
        self.run_pinned(when, pin!(work.into_future())).await
    }

    /// Takes `work` by reference, because every async layer that owned it would double its size.
    async fn run_pinned<F: Future>(
        &self,
        when: StopWhen,
        work: Pin<&mut F>,
    ) -> Result<F::Output, Error> {
        let is_counted = self.counted_work().next().is_some();
        let guard = is_counted.then(|| self.for_work()).transpose()?;
        let work = poll_under(guard.as_ref().unwrap_or(self), work);
        self.inner.watcher.run_until(when, work).await
    }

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
        let work = Box::pin(work);
        self.spawn_with(|owner| {
            let task = Owning { work, owner };
            tokio::spawn(async move {
                // Moves the whole value into the task, instead of its fields.
                let mut task = task;
                let work = task.work.as_mut();
                task.owner.run_pinned(StopWhen::default(), work).await
            })
        })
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
        self.spawn_with(|guard| {
            let watcher = guard.watcher();
            watcher.spawn_blocking(move || call_under(&guard, || work(&guard)))
        })
    }

    /// Calls `spawn` with the guard that its task must keep.
    fn spawn_with<T: Send + 'static>(
        &self,
        spawn: impl FnOnce(Self) -> JoinHandle<Result<T, Error>>,
    ) -> GuardTask<T> {
        let mut task = match self.for_work() {
            Ok(guard) => GuardTask::new(self.recipe_path(), spawn(guard)),
            Err(error) => {
                // The caller may drop the handle.
                tracing::warn!(path = error.path(), %error, "not starting a task under a lock");
                return GuardTask::failed(error);
            }
        };
        for work in self.counted_work() {
            work.lock().unjoined_tasks += 1;
            task.counted.push(Arc::downgrade(work));
        }
        task
    }

    fn counted_work(&self) -> impl Iterator<Item = &Arc<Mutex<CountedWork>>> {
        self.shares().iter().filter_map(|share| share.work.as_ref())
    }

    /// Returns the guard that new work runs under.
    fn for_work(&self) -> Result<Self, Error> {
        let path = self.recipe_path();
        match self.shares().iter().map(Share::for_work).collect() {
            Some(shares) => Ok(Self::from_shares(path, shares)),
            None => Err(Error::new(path, ErrorKind::Lock(LockError::ConcurrentWork))),
        }
    }
}

/// Work and the value that holds its lock. The field order drops the work first, even if its task
/// is aborted or never polled.
pub(crate) struct Owning<W, T> {
    pub(crate) work: W,
    pub(crate) owner: T,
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
    handle: JoinHandle<Result<T, Error>>,
    path: String,
    counted: Vec<Weak<Mutex<CountedWork>>>,
}

impl<T> GuardTask<T> {
    pub(crate) fn new(path: impl Into<String>, handle: JoinHandle<Result<T, Error>>) -> Self {
        Self {
            handle,
            path: path.into(),
            counted: Vec::new(),
        }
    }

    pub(crate) fn failed(error: Error) -> Self
    where
        T: Send + 'static,
    {
        Self::new(error.path().to_owned(), tokio::spawn(async { Err(error) }))
    }

    /// Cancels the task. Blocking work that has started runs to completion, and keeps the lock.
    pub fn abort(&self) {
        self.handle.abort();
    }

    /// Returns `true` if the task has finished.
    pub fn is_finished(&self) -> bool {
        self.handle.is_finished()
    }
}

impl<T> Future for GuardTask<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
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

pub(crate) fn panic_message(panic: &dyn Any) -> &str {
    let message = panic.downcast_ref::<String>().map(String::as_str);
    let message = message.or_else(|| panic.downcast_ref::<&str>().copied());
    message.unwrap_or("no message")
}
