//! Running and spawning work under a [`Guard`].

use std::future::ready;
use std::panic::resume_unwind;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::task::{JoinError, JoinHandle, coop};
use tokio::time::sleep;
#[cfg(doc)]
use zk_client::Client;
use zk_client::{BoxFuture, Outcome};

use super::Guard;
use crate::error::Error;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::LossReason;
use crate::guard::reentrancy::{Cause, InUse, WeakUsage, call_under, poll_under};
use crate::hold::stop::StopWhen;
use crate::sync::Mutex;

/// How long a multi-lock's guard waits for its turn. It keeps its other locks meanwhile, so the
/// work that it waits for may be waiting for it, in a task that deadlock detection cannot see.
const MULTI_LOCK_TURN_TIMEOUT: Duration = Duration::from_secs(5);

impl Guard {
    /// Runs `work`, canceling it before another client can acquire the lock.
    ///
    /// If `work` is canceled, it is dropped at its current await point, and the returned error
    /// explains why. `work` can be any [`IntoFuture`], including a client request.
    ///
    /// If this guard holds a mutex, a read lock or a write lock, `work` can
    /// [acquire it again](crate::InterProcessMutex#reentrancy) without waiting. If the guard was
    /// acquired in a [`reentrant`](crate::locks::reentrant) scope, `work` starts once the work of
    /// the scope's other guards for that lock has ended.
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
    /// * [`WouldDeadlock`](crate::error::LockError::WouldDeadlock) if the guard's turn in a
    ///   `reentrant` scope cannot come, or takes more than five seconds for a multi-lock.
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
        if !self.shares().iter().any(|share| share.takes_turns()) {
            return self.run_here(when, work).await;
        }
        let guard = self.take_turn(when, false).wait().await?;
        guard.run_here(when, work).await
    }

    /// Runs `work` at this guard's own level, without waiting for a turn.
    pub(crate) async fn run_here<F: Future>(
        &self,
        when: StopWhen,
        work: Pin<&mut F>,
    ) -> Result<F::Output, Error> {
        let work = poll_under(self, work);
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
    ///     // The outer error comes from tokio, the inner error from the lock.
    ///     upload.await??;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// The task's result has the errors of [`run`](Self::run).
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn spawn<F>(&self, work: F) -> GuardTask<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let task = Owning {
            work: Box::pin(work),
            owner: self.take_turn(StopWhen::default(), true),
        };
        let run = async move |_awaited| {
            // Moves the whole value into the task, instead of its fields.
            let task = task;
            let owner = task.owner.wait().await?;
            let work = task.work;
            let mut task = Owning { work, owner };
            let work = task.work.as_mut();
            task.owner.run_here(StopWhen::default(), work).await
        };
        GuardTask::new(Some(self), |awaited| tokio::spawn(run(awaited)))
    }

    /// Runs `work` on tokio's blocking thread pool, and keeps the lock held until it returns.
    ///
    /// That holds even if the caller is canceled, leadership ends, [`Client::close`] is called or
    /// the runtime shuts down. After a runtime shutdown, though, the session times out if it uses
    /// TLS or loses its connection, so prefer to await `close`.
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
    /// assert_eq!(task.await??, 100);
    /// guard.release().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// The task's result has the errors of [`run`](Self::run). If the lock is already lost, `work`
    /// is not called. If the lock may have been lost or the client has been closed by the time
    /// `work` returns, its output is discarded.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn spawn_blocking<R: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> R + Send + 'static,
    ) -> GuardTask<R> {
        let start = |guard: Self, awaited| {
            let watcher = guard.watcher();
            watcher.spawn_blocking(move || {
                let _awaited = awaited;
                call_under(&guard, || work(&guard))
            })
        };
        let turn = self.take_turn(StopWhen::default(), true);
        GuardTask::new(Some(self), |awaited| match turn {
            Turn::Ready(guard) => start(guard, awaited),
            Turn::Waiting(turn) => {
                let path = self.recipe_path().to_owned();
                tokio::spawn(async move {
                    let result = start(turn.await?, awaited).await;
                    match result.map_err(JoinError::try_into_panic) {
                        Ok(result) => result,
                        Err(Ok(panic)) => resume_unwind(panic),
                        Err(Err(_)) => Err(Error::lost(&path, LossReason::RuntimeShutdown)),
                    }
                })
            }
        })
    }

    /// Queues for this guard's turn. Only the guards of a `reentrant` scope ever have to wait.
    fn take_turn(&self, when: StopWhen, is_spawned: bool) -> Turn {
        let turns = self.shares().iter().map(|it| it.for_work(is_spawned));
        let (turns, watcher) = (turns.collect::<Vec<_>>(), self.watcher());
        let path = self.recipe_path().to_owned();
        let mut turn: BoxFuture<'static, _> = Box::pin(coop::unconstrained(async move {
            let mut shares = Vec::new();
            for turn in turns {
                shares.push(turn.await.map_err(|cause| cause.into_error(&path))?);
            }
            Ok(Self::from_shares(path, shares))
        }));
        let is_multi_lock = self.shares().len() > 1;
        // Polling now gives turns in call order, whenever the spawned tasks start.
        match turn.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(guard)) => Turn::Ready(guard),
            Poll::Ready(Err(error)) => Turn::Waiting(Box::pin(ready(Err(error)))),
            Poll::Pending => Turn::Waiting(Box::pin(async move {
                let turn = tokio::select! {
                    biased;
                    turn = watcher.run_until(when, turn) => turn,
                    () = async { sleep(MULTI_LOCK_TURN_TIMEOUT).await }, if is_multi_lock => {
                        let error = Cause::MultiLockTurn.into_error(watcher.recipe_path());
                        // Nobody sees the result of a detached task.
                        tracing::warn!(%error, "not starting work under a multi-lock");
                        Err(error)
                    }
                };
                turn.map_err(|error| error.with_outcome(Outcome::NotDone))?
            })),
        }
    }
}

/// The guard that some work runs under, which it may have to wait for.
enum Turn {
    Ready(Guard),
    Waiting(BoxFuture<'static, Result<Guard, Error>>),
}

impl Turn {
    async fn wait(self) -> Result<Guard, Error> {
        match self {
            Self::Ready(guard) => Ok(guard),
            Self::Waiting(turn) => turn.await,
        }
    }
}

/// Work and the value that holds its lock. The field order drops the work first, even if its task
/// is aborted or never polled.
pub(crate) struct Owning<W, T> {
    pub(crate) work: W,
    pub(crate) owner: T,
}

/// A handle to a task from [`Guard::spawn`] or [`Guard::spawn_blocking`].
///
/// It works like tokio's [`JoinHandle`]: await it for the task's result, or drop it to detach the
/// task. In addition, awaiting it counts as using the guard, so a concurrent acquire in the same
/// task waits instead of failing with [`WouldDeadlock`](crate::error::LockError::WouldDeadlock).
#[derive(Debug)]
pub struct GuardTask<T> {
    handle: JoinHandle<Result<T, Error>>,
    usage: Option<WeakUsage>,
    awaited: Weak<Awaited>,
}

/// Set while a task's handle is being awaited. The task owns it, so the use ends with the task.
type Awaited = Mutex<Option<InUse>>;

impl<T> GuardTask<T> {
    /// Calls `spawn`, whose task must keep its argument until it ends.
    fn new(
        guard: Option<&Guard>,
        spawn: impl FnOnce(Arc<Awaited>) -> JoinHandle<Result<T, Error>>,
    ) -> Self {
        let awaited = Arc::default();
        Self {
            usage: guard.map(WeakUsage::of),
            awaited: Arc::downgrade(&awaited),
            handle: spawn(awaited),
        }
    }

    pub(crate) fn failed(error: Error) -> Self
    where
        T: Send + 'static,
    {
        Self::new(None, |_| tokio::spawn(ready(Err(error))))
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
    type Output = Result<Result<T, Error>, JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some((usage, awaited)) = self.usage.take().zip(self.awaited.upgrade()) {
            *awaited.lock() = Some(usage.start());
        }
        Pin::new(&mut self.handle).poll(cx)
    }
}

impl<T> Drop for GuardTask<T> {
    fn drop(&mut self) {
        if let Some(awaited) = self.awaited.upgrade() {
            *awaited.lock() = None;
        }
    }
}
