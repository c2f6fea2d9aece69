//! Handling of normal shutdown and of shutdown after a fatal error.
//!
//! A panic in any thread shuts down the whole server. Otherwise the server would keep running
//! without that thread, and some requests would never get a reply.

use tokio_util::sync::CancellationToken;

use crate::sync::Mutex;

/// A fatal error that caused a server to shut down.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// An operation on the data directory failed. All previously acknowledged writes have been
    /// persisted.
    #[error("storage failure in the data directory: {0}")]
    Disk(String),
    /// A server thread or task panicked, which indicates a bug in the server.
    #[error("server task panicked: {0}")]
    Panic(&'static str),
    /// A listening socket failed, or a member could not bind its quorum and election ports.
    #[error("listening socket failed: {0}")]
    Listen(String),
}

/// An error indicating that the server is shutting down. The caller should return immediately.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShuttingDown;

/// The shutdown signal shared by a server's threads. It also stores the error if the shutdown was
/// caused by a failure.
#[derive(Debug, Default)]
pub(crate) struct Shutdown {
    token: CancellationToken,
    failure: Mutex<Option<Failure>>,
}

impl Shutdown {
    /// Shuts the server down after a fatal error. Only the first failure is recorded.
    pub(crate) fn fail(&self, failure: Failure) {
        tracing::error!(error = %failure, "fatal error; shutting down the server");
        self.failure.lock().get_or_insert(failure);
        self.token.cancel();
    }

    /// Requests a normal shutdown.
    pub(crate) fn trigger(&self) {
        self.token.cancel();
    }

    pub(crate) fn token(&self) -> &CancellationToken {
        &self.token
    }

    pub(crate) fn failure(&self) -> Option<Failure> {
        self.failure.lock().clone()
    }

    /// Returns a guard that shuts the server down if the current thread or task panics.
    pub(crate) fn panic_guard(&self, task: &'static str) -> PanicGuard<'_> {
        PanicGuard {
            shutdown: self,
            task,
        }
    }
}

/// The guard returned by [`Shutdown::panic_guard`].
#[derive(Debug)]
pub(crate) struct PanicGuard<'a> {
    shutdown: &'a Shutdown,
    task: &'static str,
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        // A test that panics stops its server, and may drop the server's tasks while it unwinds.
        if std::thread::panicking() && !self.shutdown.token.is_cancelled() {
            self.shutdown.fail(Failure::Panic(self.task));
        }
    }
}
