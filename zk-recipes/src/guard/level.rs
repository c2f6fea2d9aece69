//! Mutual exclusion between nested acquisitions.
//!
//! A thread runs one nested critical section at a time, but a future can `join!` several. Each
//! guard therefore has a [`Level`] with a local mutex, which the acquisitions nested in that guard
//! must lock. Siblings exclude each other, and no acquisition waits for an ancestor.

use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::coop;

/// A position among the nested acquisitions of a lock. The default is the outermost one.
#[derive(Debug, Default)]
pub(crate) struct Level {
    /// The mutex that nested acquisitions lock.
    gate: Arc<Mutex<()>>,
    /// The number of ancestors.
    pub(crate) depth: usize,
    /// Keeps the ancestors' gates locked, even if this level outlives their guards.
    parent: Option<(OwnedMutexGuard<()>, Arc<Self>)>,
}

impl Level {
    /// Waits for the exclusive position inside this level.
    pub(crate) async fn enter(self: &Arc<Self>) -> Arc<Self> {
        // An exhausted cooperative budget must not make a free gate look taken.
        let permit = coop::unconstrained(Arc::clone(&self.gate).lock_owned()).await;
        Arc::new(Self {
            gate: Arc::default(),
            depth: self.depth + 1,
            parent: Some((permit, Arc::clone(self))),
        })
    }
}

impl Drop for Level {
    /// Unlinks the ancestors in a loop, because a chain of spawned tasks can nest without limit.
    fn drop(&mut self) {
        let mut next = self.parent.take();
        while let Some((_permit, parent)) = next {
            next = Arc::into_inner(parent).and_then(|mut parent| parent.parent.take());
        }
    }
}
