//! The guards that keep a session open while work depends on it.
//!
//! An explicit close waits for every [`CloseGuard`] and [`WorkGuard`]. A runtime shutdown leaves
//! the session open until every [`SessionGuard`] has been dropped too.

use std::fmt;
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, oneshot};

use super::mailbox::Control;
use crate::sync::Mutex;

/// How long `close` waits for canceled work that nothing polls. The caller of `close` may own it.
const UNPOLLED_WORK_TIMEOUT: Duration = Duration::from_secs(1);

/// The guard counts of a client.
#[derive(Default)]
pub(crate) struct GuardRegistry {
    state: Mutex<RegistryState>,
    /// Notified when the last `CloseGuard` of a closing client is dropped.
    drained: Notify,
    /// Notified when a `WorkGuard` of a closing client is dropped.
    work_dropped: Notify,
}

#[derive(Default)]
struct RegistryState {
    session_guards: usize,
    close_guards: usize,
    /// The work guards whose work has not begun to stop.
    running: usize,
    /// For each of the others, the thread that is dropping its work.
    stopping: Vec<ThreadId>,
    /// The channel through which the last `CloseGuard` closes the client, once `close` is called.
    closing: Option<mpsc::UnboundedSender<Control>>,
    /// The actions to run once no guard of either kind remains.
    deferred: Vec<Box<dyn FnOnce() + Send>>,
}

impl RegistryState {
    fn has_work(&self) -> bool {
        self.running + self.stopping.len() > 0
    }
}

impl GuardRegistry {
    pub(crate) fn session_guard(self: &Arc<Self>) -> SessionGuard {
        self.state.lock().session_guards += 1;
        SessionGuard(Arc::clone(self))
    }

    pub(crate) fn close_guard(self: &Arc<Self>) -> Option<CloseGuard> {
        let mut state = self.state.lock();
        state.closing.is_none().then(|| {
            state.close_guards += 1;
            CloseGuard(Arc::clone(self))
        })
    }

    pub(crate) fn work_guard(self: &Arc<Self>) -> WorkGuard {
        self.state.lock().running += 1;
        WorkGuard {
            registry: Arc::clone(self),
            stopping_on: None,
        }
    }

    pub(crate) fn has_close_guards(&self) -> bool {
        self.state.lock().close_guards > 0
    }

    /// Refuses new close guards. If any guards must be waited for, stops the client and waits.
    pub(crate) async fn close(
        self: &Arc<Self>,
        control: &mpsc::UnboundedSender<Control>,
        runtime: &Handle,
    ) {
        let drained = self.drained.notified();
        let for_work = {
            let mut state = self.state.lock();
            // A destructor that calls `close` must not wait for itself.
            state.stopping.retain(|id| *id != thread::current().id());
            let is_first = state.closing.replace(control.clone()).is_none();
            (is_first && state.has_work()).then(|| {
                state.close_guards += 1;
                CloseGuard(Arc::clone(self))
            })
        };
        self.work_dropped.notify_waiters();
        if let Some(guard) = for_work {
            // Spawned, because the client must close even if this call is canceled.
            runtime.spawn(async move { guard.0.wait_for_work().await });
        }
        if self.has_close_guards() {
            // This fails only if the client is already closed.
            drop(control.send(Control::Stop));
            drained.await;
        }
    }

    /// Waits until the work that the close cancels has been dropped. The caller has a close guard.
    async fn wait_for_work(&self) {
        loop {
            let dropped = self.work_dropped.notified();
            if !self.state.lock().has_work() {
                return;
            }
            let is_idle = || {
                let state = self.state.lock();
                state.stopping.is_empty() && state.close_guards == 1
            };
            // Work that blocks a thread may be what keeps other work from being polled.
            let was_idle = is_idle();
            let waited = tokio::time::timeout(UNPOLLED_WORK_TIMEOUT, dropped).await;
            if waited.is_err() && was_idle && is_idle() {
                tracing::warn!(
                    "closing the session although canceled work under a lock has not been dropped; \
                     drop or poll its future before awaiting close"
                );
                return;
            }
        }
    }

    /// Runs `action` on the thread that drops the last guard, or at once if there is no guard.
    pub(super) fn when_unguarded(&self, action: impl FnOnce() + Send + 'static) {
        self.update(|state| state.deferred.push(Box::new(action)));
    }

    /// Applies `change`, and runs the deferred actions if no guard remains.
    fn update(&self, change: impl FnOnce(&mut RegistryState)) {
        let mut state = self.state.lock();
        change(&mut state);
        if state.session_guards + state.close_guards == 0 {
            let deferred = std::mem::take(&mut state.deferred);
            drop(state);
            deferred.into_iter().for_each(|action| action());
        }
    }
}

impl fmt::Debug for GuardRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GuardRegistry").finish_non_exhaustive()
    }
}

/// A guard that keeps the client from closing its session when the runtime shuts down.
///
/// Created by [`session_guard`](crate::__private::ClientExt::session_guard). If the runtime has
/// shut down, the session is closed when the last guard is dropped.
#[derive(Debug)]
#[must_use = "the guard only protects the session until it is dropped"]
pub struct SessionGuard(Arc<GuardRegistry>);

impl Drop for SessionGuard {
    fn drop(&mut self) {
        self.0.update(|state| state.session_guards -= 1);
    }
}

/// A guard for work that `close` cancels. It keeps the session open until the work's destructors
/// have run, so it must be dropped after the work.
#[derive(Debug)]
#[must_use = "`close` waits only until the guard is dropped"]
pub struct WorkGuard {
    registry: Arc<GuardRegistry>,
    stopping_on: Option<ThreadId>,
}

impl WorkGuard {
    /// Records that the work is about to be dropped on this thread. `close` waits for that without
    /// a time limit.
    pub fn on_stopping(&mut self) {
        if self.stopping_on.is_none() {
            let mut state = self.registry.state.lock();
            state.running -= 1;
            state
                .stopping
                .push(*self.stopping_on.insert(thread::current().id()));
        }
    }
}

impl Drop for WorkGuard {
    fn drop(&mut self) {
        let mut state = self.registry.state.lock();
        if self.stopping_on.is_none() {
            state.running -= 1;
        }
        if let Some(index) = state
            .stopping
            .iter()
            .position(|id| Some(*id) == self.stopping_on)
        {
            state.stopping.swap_remove(index);
        }
        if state.closing.is_some() {
            drop(state);
            self.registry.work_dropped.notify_waiters();
        }
    }
}

/// A guard that makes [`Client::close`](crate::Client::close) wait, created by
/// [`Client::defer_close`](crate::Client::defer_close).
#[derive(Debug)]
#[must_use = "`close` waits only until the guard is dropped"]
pub struct CloseGuard(Arc<GuardRegistry>);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        let mut closing = None;
        self.0.update(|state| {
            state.close_guards -= 1;
            closing = state.closing.clone().filter(|_| state.close_guards == 0);
        });
        if let Some(control) = closing {
            // `close` may have been canceled. This fails only if the client is already closed.
            drop(control.send(Control::Close(oneshot::channel().0)));
            self.0.drained.notify_waiters();
        }
    }
}
