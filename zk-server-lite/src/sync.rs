//! Locks that ignore poisoning.
//!
//! If a server thread panics, the server reports a failure and shuts down. The remaining threads
//! still need to acquire locks during that shutdown.

use std::sync::{self, MutexGuard, PoisonError};

/// A [`std::sync::Mutex`] that ignores poisoning.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Like [`lock`](Self::lock), but returns `None` if a previous holder panicked.
    pub(crate) fn lock_unpoisoned(&self) -> Option<MutexGuard<'_, T>> {
        self.0.lock().ok()
    }

    /// Returns the protected value, or `None` if a previous holder panicked.
    pub(crate) fn into_unpoisoned(self) -> Option<T> {
        self.0.into_inner().ok()
    }

    #[cfg(test)]
    pub(crate) fn is_locked(&self) -> bool {
        matches!(self.0.try_lock(), Err(sync::TryLockError::WouldBlock))
    }
}

/// A [`std::sync::Condvar`] that ignores poisoning.
#[derive(Debug, Default)]
pub(crate) struct Condvar(sync::Condvar);

impl Condvar {
    pub(crate) fn wait<'a, T>(&self, guard: MutexGuard<'a, T>) -> MutexGuard<'a, T> {
        self.0.wait(guard).unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn notify_one(&self) {
        self.0.notify_one();
    }
}
