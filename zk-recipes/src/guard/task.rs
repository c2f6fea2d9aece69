//! The handle to spawned work.
//!
//! The work and its output are boxed, so that tokio's task machinery is compiled only once.

use std::any::Any;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;
use zk_client::Outcome;

#[cfg(doc)]
use super::ownership::Guard;
use super::supervisor::{Supervisor, poll_supervised};
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind};
use crate::job::panic_message;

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

/// A handle to a task that a [`Guard`], a [`LeaderTerm`](crate::leader::LeaderTerm) or a
/// [`Delivery`](crate::queues::Delivery) has spawned. See [`Guard::spawn`] for an example.
///
/// Await it for the task's output, or drop it to detach the task.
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
#[doc(alias = "JoinHandle")]
pub struct GuardTask<T> {
    task: Task,
    downcast: fn(AnyValue) -> T,
}

debug_fields!(GuardTask<T>, |task| { is_finished: task.is_finished() });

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

struct SpawnedWork<S: Supervisor> {
    /// Dropped first, even if the task is aborted.
    work: BoxFuture<'static, AnyValue>,
    supervisor: S,
}

impl<S: Supervisor> Drop for SpawnedWork<S> {
    fn drop(&mut self) {
        self.supervisor.on_stopping();
    }
}

/// A [`GuardTask`] without its output type.
#[derive(Debug)]
pub(crate) struct Task {
    handle: JoinHandle<Result<AnyValue, Error>>,
    path: String,
}

impl Task {
    pub(crate) fn new(path: &str, handle: JoinHandle<Result<AnyValue, Error>>) -> Self {
        Self {
            handle,
            path: path.to_owned(),
        }
    }

    pub(crate) fn spawn(
        path: &str,
        supervisor: impl Supervisor + Send + 'static,
        work: BoxFuture<'static, AnyValue>,
    ) -> Self {
        let mut task = SpawnedWork { work, supervisor };
        let task = std::future::poll_fn(move |cx| {
            poll_supervised(&mut task.supervisor, cx, task.work.as_mut())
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
        Poll::Ready(joined.unwrap_or_else(|error| {
            let kind = match error.try_into_panic() {
                Ok(panic) => ErrorKind::TaskPanicked(panic_message(&*panic).into()),
                Err(_) => ErrorKind::TaskAborted,
            };
            Err(Error::new(&self.path, kind).with_outcome(Outcome::Unknown))
        }))
    }
}
