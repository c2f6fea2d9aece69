//! `with_lock`, which acquires a lock, runs a critical section and releases the lock.
//!
//! A [`Section`] moves from `Acquiring` through `Running` and `Releasing` to `Done`. It is not
//! generic, so it is compiled only once. [`Pending`] adds the work's result, and [`WithLock`] adds
//! the work itself.
//!
//! The work is always dropped before the section, so it never outlives the section's guard.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::error::Error;
use crate::guard::hold_log::HoldLog;
use crate::guard::location::WARNING_DELAY;
use crate::guard::run::Runner;
use crate::guard::supervisor::{PollWork, Supervisor, poll_supervised};
use crate::guard::{Guard, LockState, reentrancy};
use crate::operation::RELEASE_WAIT;

/// Runs `work` in `section`.
///
/// This is compiled for each call site, so it is a hand-written future that does as little as
/// possible. The box also keeps the future's size from multiplying with each nested call.
pub(super) fn with_lock<W: IntoFuture>(
    section: Section<'_>,
    work: impl FnOnce(Guard) -> W,
) -> impl Future<Output = Result<W::Output, Error>> {
    WithLock {
        work: Some(Box::pin(async { work(reentrancy::current_guard()).await })),
        pending: Pending {
            section,
            result: None,
        },
    }
}

struct WithLock<'a, F, T> {
    /// `None` once the work has finished or was stopped. This field must come first, so that the
    /// work is dropped while the section still holds the lock.
    work: Option<Pin<Box<F>>>,
    pending: Pending<'a, T>,
}

impl<F, T> Drop for WithLock<'_, F, T> {
    fn drop(&mut self) {
        self.pending.section.on_stopping();
    }
}

impl<F, T> Unpin for WithLock<'_, F, T> {}

impl<F: Future<Output = T>, T> Future for WithLock<'_, F, T> {
    type Output = Result<T, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        if let Some(work) = &mut this.work {
            ready!(this.pending.poll_work(cx, work.as_mut()));
            this.work = None;
        }
        this.pending.poll_release(cx)
    }
}

/// A section, and the result that it returns after the release.
struct Pending<'a, T> {
    result: Option<Result<T, Error>>,
    section: Section<'a>,
}

impl<T> Pending<'_, T> {
    fn poll_work(
        &mut self,
        cx: &mut Context<'_>,
        work: Pin<&mut dyn Future<Output = T>>,
    ) -> Poll<()> {
        self.result = Some(ready!(poll_supervised(&mut self.section, cx, work)));
        Poll::Ready(())
    }

    fn poll_release(&mut self, cx: &mut Context<'_>) -> Poll<Result<T, Error>> {
        ready!(self.section.poll_release(cx));
        Poll::Ready(self.result.take().expect("polled after completion"))
    }
}

/// The progress of a critical section.
pub(super) enum Section<'a> {
    Acquiring(BoxFuture<'a, Result<Guard, Error>>),
    Running {
        guard: Guard,
        runner: Runner,
        leak_check: LeakCheck,
    },
    Releasing(BoxFuture<'static, ()>),
    Done,
}

impl Supervisor for Section<'_> {
    fn poll(&mut self, cx: &mut Context<'_>, work: PollWork<'_>) -> Poll<Result<(), Error>> {
        if let Self::Acquiring(acquire) = self {
            let guard = ready!(acquire.as_mut().poll(cx))?;
            let runner = Runner::new(&guard);
            let leak_check = LeakCheck::new(&guard);
            *self = Self::Running {
                guard,
                runner,
                leak_check,
            };
        }
        // The guard moves to the stack during the poll. If the work panics, unwinding drops it and
        // releases the lock, even if the caller catches the panic and keeps this future.
        let Self::Running {
            guard,
            mut runner,
            leak_check,
        } = std::mem::replace(self, Self::Done)
        else {
            panic!("`with_lock` polled after a panic");
        };
        let poll = runner.poll(cx, work);
        *self = Self::Running {
            guard,
            runner,
            leak_check,
        };
        poll
    }

    fn on_stopping(&mut self) {
        if let Self::Running { runner, .. } = self {
            runner.on_stopping();
        }
    }
}

impl Section<'_> {
    /// Releases the lock after the work has been dropped.
    ///
    /// This waits for the server only if the guard is held. A suspended or lost guard is just
    /// dropped.
    fn poll_release(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Self::Running {
            guard, leak_check, ..
        } = self
            && guard.is_held()
        {
            // The assignment drops the section's own guard before `release` is first polled.
            let guard = guard.clone();
            let leak_check = std::mem::take(leak_check);
            *self = Self::Releasing(Box::pin(release(guard, leak_check)));
        }
        if let Self::Releasing(release) = self {
            ready!(release.as_mut().poll(cx));
        }
        *self = Self::Done;
        Poll::Ready(())
    }
}

/// Warns of the nodes that a section has acquired and that are still held well after it has ended.
///
/// It must be dropped after the section's guards. The delay lets an aborted task stop, and lets
/// work that was spawned to survive a cancellation finish.
#[derive(Default)]
pub(super) struct LeakCheck(Vec<CheckedNode>);

/// A node that a [`LeakCheck`] observes without keeping it held.
struct CheckedNode {
    log: Arc<HoldLog>,
    state: watch::Receiver<LockState>,
}

impl LeakCheck {
    fn new(guard: &Guard) -> Self {
        let nodes = guard
            .shares()
            .iter()
            // Skip reentered nodes. They belong to the outer guard, which may keep them.
            .filter(|share| share.is_last())
            .map(|share| {
                let watcher = share.hold().watcher();
                CheckedNode {
                    log: Arc::clone(&watcher.log),
                    state: watcher.state.clone(),
                }
            });
        Self(nodes.collect())
    }
}

impl Drop for LeakCheck {
    fn drop(&mut self) {
        for CheckedNode { log, mut state } in self.0.drain(..) {
            if state.borrow().is_final() {
                continue;
            }
            Arc::clone(&log).spawn_check(Box::pin(async move {
                let ended = timeout(WARNING_DELAY, state.wait_for(|state| state.is_final()));
                if ended.await.is_err() {
                    log.on_outlived_section();
                }
            }));
        }
    }
}

/// Releases `guard` and logs a failure. Owns the leak check, so that it runs only afterward.
async fn release(guard: Guard, _leak_check: LeakCheck) {
    if let Err(error) = guard.release().timeout(RELEASE_WAIT).await {
        let path = error.path();
        if error.is_unreachable() {
            tracing::debug!(path, %error, "releasing the lock in the background");
        } else if !error.is_logged_loss() {
            tracing::warn!(path, %error, "failed to release the lock after its work ended");
        }
    }
}

/// Implements `with_lock` and its variants in terms of the type's `acquire` methods.
macro_rules! scoped_locking {
    ($type:ty) => {
        impl $type {
            /// Calls [`acquire`](Self::acquire), runs `work` as [`Guard::run`](crate::Guard::run)
            /// does, and releases the guard.
            ///
            /// `work` receives a clone of the guard, so releasing that early has no effect. Use it
            /// to [spawn](crate::Guard::spawn) tasks or to run
            /// [blocking code](crate::Guard::spawn_blocking). Such work keeps the lock after `work`
            /// has returned. Five seconds later, a warning says where it was spawned.
            ///
            /// Once `work` has finished, its output is returned even if the release fails. The call
            /// waits up to a second for the release, which then continues in the background.
            ///
            /// # Errors
            ///
            /// The errors of [`acquire`](Self::acquire) and [`Guard::run`](crate::Guard::run). The
            /// [outcome](crate::Error::outcome) is `NotDone` if `work` was not called, and
            /// `Unknown` otherwise.
            ///
            /// # Cancellation
            ///
            /// Dropping the future drops `work` or its output. The guard is released in the
            /// background, once any work spawned through it has stopped.
            pub fn with_lock<F, W>(
                &self,
                work: F,
            ) -> impl Future<Output = Result<W::Output, crate::error::Error>>
            where
                F: FnOnce(crate::guard::Guard) -> W,
                W: IntoFuture,
            {
                super::section::with_lock(self.section(None), work)
            }

            /// Like [`with_lock`](Self::with_lock), but waits only as long as
            /// [`acquire_timeout`](Self::acquire_timeout).
            ///
            /// The timeout never applies to `work`. In contrast, `tokio::time::timeout` around
            /// `with_lock` can cut the work short. With a zero timeout, `work` runs only if the
            /// lock is free. A server that does not respond adds up to five seconds to the wait.
            ///
            /// # Errors
            ///
            /// The errors of [`acquire_timeout`](Self::acquire_timeout) and
            /// [`Guard::run`](crate::Guard::run).
            ///
            /// # Cancellation
            ///
            /// Same as [`with_lock`](Self::with_lock).
            pub fn with_lock_timeout<F, W>(
                &self,
                timeout: std::time::Duration,
                work: F,
            ) -> impl Future<Output = Result<W::Output, crate::error::Error>>
            where
                F: FnOnce(crate::guard::Guard) -> W,
                W: IntoFuture,
            {
                super::section::with_lock(self.section(Some(timeout)), work)
            }

            fn section(&self, timeout: Option<std::time::Duration>) -> super::section::Section<'_> {
                super::section::Section::Acquiring(match timeout {
                    None => Box::pin(self.acquire()),
                    Some(timeout) => Box::pin(self.acquire_timeout(timeout)),
                })
            }
        }
    };
}
pub(super) use scoped_locking;
