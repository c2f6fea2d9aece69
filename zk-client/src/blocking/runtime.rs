//! The thread that runs a blocking client's tasks, and the executor that blocks its callers.
//!
//! A call's future is polled on the calling thread, so it can borrow its arguments and keeps the
//! caller's tracing span. Its timers, and any tasks that it spawns, belong to the client's thread.

use std::io;
use std::pin::pin;
use std::sync::{Arc, Condvar, OnceLock, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, ThreadId};

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::coop;

use crate::__private::ClientExt as _;
use crate::client::WeakClient;
use crate::driver::dedicated_thread::{DedicatedThread, ThreadHandle};
use crate::session::SessionState;
use crate::sync::Mutex;

/// The error for a blocking call that was made from async code, or from the destructor of a
/// thread-local after tokio's own have been destroyed. The call had no effect.
///
/// Requests report it as the cause in [`InvalidRequest`](crate::ErrorKind::InvalidRequest).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the blocking API was called from async code, where it would stall the runtime, or while the \
     thread was exiting; use the async API, or make the call in tokio::task::spawn_blocking"
)]
#[non_exhaustive]
pub struct AsyncContextError;

/// Fails if tokio is polling a future on this thread.
///
/// The presence of a runtime handle does not show that, because `spawn_blocking` threads have one
/// too. But only futures have a limited cooperative budget, so this tries to use the budget up.
pub(super) fn check_may_block() -> Result<(), AsyncContextError> {
    if Handle::try_current().is_err() {
        return Ok(());
    }
    let mut cx = Context::from_waker(Waker::noop());
    // Dropping this restores the budget.
    let Poll::Ready(_restore) = coop::poll_proceed(&mut cx) else {
        return Err(AsyncContextError);
    };
    // The budget is a `u8`.
    for _ in 0..u8::MAX {
        match coop::poll_proceed(&mut cx) {
            Poll::Ready(unit) => unit.made_progress(),
            Poll::Pending => return Err(AsyncContextError),
        }
    }
    Ok(())
}

/// A tokio runtime on its own thread. Dropping it shuts the runtime down, which closes the session.
#[derive(Debug)]
pub(super) struct Runtime {
    handle: Handle,
    thread: ThreadId,
    /// The client that runs here, once it has connected.
    pub(super) client: OnceLock<WeakClient>,
    stop: Option<oneshot::Sender<OrphanCheck>>,
    /// The mutex only makes it `Sync`.
    join_handle: Mutex<ThreadHandle>,
}

impl Runtime {
    pub(super) fn start() -> io::Result<Self> {
        let runtime = DedicatedThread::new()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        let thread = runtime.spawn(stopped)?;
        Ok(Self {
            handle,
            thread: thread.id,
            client: OnceLock::new(),
            stop: Some(stop),
            join_handle: Mutex::new(thread),
        })
    }

    /// Polls `future` on the calling thread until it completes.
    ///
    /// `Handle::block_on` would panic in the async code that [`check_may_block`] cannot recognize,
    /// such as an `unconstrained` future.
    pub(super) fn block_on<F: IntoFuture>(
        &self,
        future: F,
    ) -> Result<F::Output, AsyncContextError> {
        check_may_block()?;
        // No task makes progress while the client's own thread is blocked.
        if thread::current().id() == self.thread {
            return Err(AsyncContextError);
        }
        // Entering the runtime would panic, which aborts the process in a thread-local's
        // destructor.
        if Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed()) {
            return Err(AsyncContextError);
        }
        let _context = self.handle.enter();
        let signal = Arc::new(Signal::default());
        let waker = Waker::from(Arc::clone(&signal));
        let mut future = pin!(future.into_future());
        loop {
            match future.as_mut().poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(output) => return Ok(output),
                Poll::Pending => signal.wait(),
            }
        }
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        let is_open = |client: crate::Client| client.state() != SessionState::Closed;
        if let Some(stop) = self.stop.take()
            && let Some(client) = self.client.take()
        {
            let was_open = client.upgrade().is_some_and(is_open);
            drop(stop.send(OrphanCheck { client, was_open }));
        }
        if check_may_block().is_ok() {
            self.join_handle.lock().join();
        }
    }
}

/// Reports the async handles that outlive the runtime. It is dropped after the runtime's tasks, so
/// any handle that remains belongs to the application.
///
/// Running for as long as there are handles would not do: a dropped recipe's tasks have some too,
/// and would keep the session open while the process exits.
#[derive(Debug)]
struct OrphanCheck {
    client: WeakClient,
    was_open: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("the client was dropped; keep it while they are in use, or close it first")]
struct ClientDropped;

impl Drop for OrphanCheck {
    fn drop(&mut self) {
        if let Some(client) = self.client.upgrade() {
            if self.was_open {
                let context = "async recipes and handles have stopped with their blocking client";
                client.report_background_error(context, ClientDropped);
            }
            client.listeners().close();
        }
    }
}

/// Wakes a blocked caller. Parking the thread instead would consume the application's `unpark`.
#[derive(Default)]
struct Signal {
    is_woken: Mutex<bool>,
    changed: Condvar,
}

impl Signal {
    fn wait(&self) {
        let is_woken = self
            .changed
            .wait_while(self.is_woken.lock(), |is_woken| !*is_woken);
        *is_woken.unwrap_or_else(PoisonError::into_inner) = false;
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        *self.is_woken.lock() = true;
        self.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::runtime::Builder;
    use tokio::task::{block_in_place, spawn_blocking};

    use super::*;

    #[test]
    fn only_code_that_tokio_polls_may_not_block() {
        assert!(check_may_block().is_ok());
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .build()
            .unwrap();
        runtime.block_on(async {
            assert!(check_may_block().is_err());
            assert!(spawn_blocking(check_may_block).await.unwrap().is_ok());
            let task = tokio::spawn(async { (check_may_block(), block_in_place(check_may_block)) });
            assert_eq!(task.await.unwrap(), (Err(AsyncContextError), Ok(())));
        });
        let _context = runtime.enter();
        assert!(check_may_block().is_ok());
    }

    #[tokio::test]
    async fn check_leaves_the_budget_of_the_task_intact() {
        assert!(check_may_block().is_err());
        assert!(coop::has_budget_remaining());
    }

    #[test]
    fn call_leaves_the_threads_unpark_token_alone() {
        let runtime = Runtime::start().unwrap();
        thread::current().unpark();
        let sleep = async { tokio::time::sleep(Duration::from_millis(1)).await };
        runtime.block_on(sleep).unwrap();
        thread::park();
    }

    #[test]
    fn call_from_the_destructor_of_a_thread_local_does_not_abort() {
        struct CallOnDrop(Runtime, mpsc::Sender<()>);
        impl Drop for CallOnDrop {
            fn drop(&mut self) {
                // The result depends on the platform's order of destructors.
                let _ = self.0.block_on(async {});
                self.1.send(()).unwrap();
            }
        }
        thread_local!(static VALUE: std::cell::OnceCell<CallOnDrop> = const { std::cell::OnceCell::new() });
        let (runtime, (sender, returned)) = (Runtime::start().unwrap(), mpsc::channel());
        thread::spawn(move || {
            VALUE.with(|it| {
                it.get_or_init(|| CallOnDrop(runtime, sender))
                    .0
                    .block_on(async {})
            })
        });
        returned.recv().unwrap();
    }

    #[test]
    fn own_thread_may_not_block_even_without_a_budget() {
        let runtime = Arc::new(Runtime::start().unwrap());
        let inner = Arc::clone(&runtime);
        let task = coop::unconstrained(async move { inner.block_on(async {}) });
        let result = runtime.block_on(runtime.handle.spawn(task));
        assert_eq!(result.unwrap().unwrap(), Err(AsyncContextError));
    }
}
