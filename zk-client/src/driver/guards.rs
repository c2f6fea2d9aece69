//! The guards that keep a session open while work depends on it.
//!
//! An explicit close waits for every [`CloseGuard`]. A runtime shutdown leaves the session open
//! until every [`SessionGuard`] has been dropped too.

use std::fmt;
use std::sync::Arc;

use tokio::sync::{Notify, mpsc, oneshot};

use super::mailbox::Control;
use crate::sync::Mutex;

/// The guard counts of a client.
#[derive(Default)]
pub(crate) struct GuardRegistry {
    state: Mutex<RegistryState>,
    /// Notified when the last `CloseGuard` of a closing client is dropped.
    drained: Notify,
}

#[derive(Default)]
struct RegistryState {
    session_guards: usize,
    close_guards: usize,
    /// The channel through which the last `CloseGuard` closes the client, once `close` is called.
    closing: Option<mpsc::UnboundedSender<Control>>,
    /// The actions to run once no guard of either kind remains.
    deferred: Vec<Box<dyn FnOnce() + Send>>,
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

    pub(crate) fn has_close_guards(&self) -> bool {
        self.state.lock().close_guards > 0
    }

    /// Refuses new close guards. If any exist, stops the client and waits until they are dropped.
    pub(crate) async fn close(&self, control: &mpsc::UnboundedSender<Control>) {
        let drained = self.drained.notified();
        self.state.lock().closing = Some(control.clone());
        if self.has_close_guards() {
            // This fails only if the client is already closed.
            drop(control.send(Control::Stop));
            drained.await;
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
