//! A mutex that ignores poisoning.
//!
//! Critical sections in this crate leave their data consistent even if they panic, and several run
//! in destructors, where a second panic would abort the process.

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
}
