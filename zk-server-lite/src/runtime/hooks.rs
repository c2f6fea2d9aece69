//! The points at which tests can pause the server, crash it, or tamper with its clients' traffic.
//!
//! `testing` installs an [`Interceptor`] when it injects the first fault. Until then, and in builds
//! without that feature, a hook costs one atomic load.

use std::any::Any;
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::conn_handle::ConnHandle;
use super::shutdown::Shutdown;
use crate::engine::{ConnId, Engine};

/// Sees the traffic between the engine and its clients, and may block, delay or drop it.
pub(crate) trait Interceptor: Any + Debug + Send + Sync {
    /// Returns whether a new connection must be refused.
    fn should_refuse_connection(&self) -> bool;

    /// Returns whether `frame` may be passed to the engine. If not, this also blackholes or closes
    /// the connection.
    fn admit_frame(&self, engine: &Engine, conn: &ConnHandle, frame: &Bytes) -> bool;

    /// Called for each request that the engine has accepted.
    fn on_request(&self, engine: &Engine, conn_id: ConnId, frame: &Bytes);

    /// Queues output for a connection, in place of [`ConnHandle::push`].
    fn send(&self, conn: &Arc<ConnHandle>, out: BytesMut);

    /// Called when a connection has closed.
    fn on_disconnect(&self, conn_id: ConnId);

    /// Called once the poller has stopped reading because the server is paused.
    fn on_poller_paused(&self);
}

/// The hooks of one server.
#[derive(Debug, Default)]
pub(crate) struct Hooks {
    pub(crate) interceptor: OnceLock<Box<dyn Interceptor>>,
    /// The server's runtime, on which the interceptor runs its timers.
    pub(crate) runtime: OnceLock<Handle>,
    /// Whether the whole server is paused.
    pub(crate) paused: watch::Sender<bool>,
    /// Whether the server was dropped, as opposed to stopped in a way that allows a restart.
    pub(crate) is_dropped: Arc<AtomicBool>,
    crashed: AtomicBool,
}

impl Hooks {
    pub(crate) fn interceptor(&self) -> Option<&dyn Interceptor> {
        self.interceptor.get().map(Box::as_ref)
    }

    pub(crate) fn should_refuse_connection(&self) -> bool {
        self.interceptor()
            .is_some_and(Interceptor::should_refuse_connection)
    }

    pub(crate) fn is_paused(&self) -> bool {
        *self.paused.borrow()
    }

    /// Simulates a crash. After this call, the server neither writes to disk nor sends any output.
    pub(crate) fn set_crashed(&self) {
        self.crashed.store(true, Ordering::Release);
    }

    pub(crate) fn is_crashed(&self) -> bool {
        self.crashed.load(Ordering::Acquire)
    }

    /// Waits until the server is resumed or shut down. Returns `true` if it was paused.
    pub(crate) async fn wait_while_paused(&self, shutdown: &Shutdown) -> bool {
        if !self.is_paused() {
            return false;
        }
        let mut paused = self.paused.subscribe();
        tokio::select! {
            // Cannot fail, because `self` owns the sender.
            _ = paused.wait_for(|paused| !paused) => {}
            () = shutdown.token().cancelled() => {}
        }
        true
    }
}
