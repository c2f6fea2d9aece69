//! How a server ends: because it was asked to, or because it failed.
//!
//! A panic in one thread ends the whole server. Otherwise it would go on without that thread, and answer some requests and
//! not others.

use std::sync::{Mutex, PoisonError};

use tokio_util::sync::CancellationToken;

/// Why a server ended by itself.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// The data directory could not be written. Everything that was answered before is stored.
    #[error("the data directory failed: {0}")]
    Disk(String),
    /// A defect of this server: one of its threads panicked.
    #[error("a task of the server panicked: {0}")]
    Panic(&'static str),
    /// The listening socket failed.
    #[error("the listening socket failed: {0}")]
    Listen(String),
}

/// The server is ending. Whoever gets this returns without doing anything else.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShuttingDown;

/// Tells all threads of a server to end, and keeps the reason if it failed.
#[derive(Debug, Default)]
pub(crate) struct Shutdown {
    token: CancellationToken,
    failure: Mutex<Option<Failure>>,
}

impl Shutdown {
    /// Ends the server because it must not go on. The first reason stays.
    pub(crate) fn fail(&self, failure: Failure) {
        tracing::error!(%failure, "the server stops");
        self.failure
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get_or_insert(failure);
        self.token.cancel();
    }

    /// Ends the server because somebody asked for it.
    pub(crate) fn trigger(&self) {
        self.token.cancel();
    }

    pub(crate) fn token(&self) -> &CancellationToken {
        &self.token
    }

    pub(crate) fn failure(&self) -> Option<Failure> {
        self.failure
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Ends the server if the holder is dropped by a panic.
    pub(crate) fn panic_guard(&self, task: &'static str) -> PanicGuard<'_> {
        PanicGuard {
            shutdown: self,
            task,
        }
    }
}

/// See [`Shutdown::panic_guard`].
#[derive(Debug)]
pub(crate) struct PanicGuard<'a> {
    shutdown: &'a Shutdown,
    task: &'static str,
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.shutdown.fail(Failure::Panic(self.task));
        }
    }
}
