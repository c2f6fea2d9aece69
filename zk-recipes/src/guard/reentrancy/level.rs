//! Exclusion between nested acquisitions.
//!
//! A thread runs one nested critical section at a time, but a future can `join!` several. Each
//! guard therefore has a [`Level`] with a local mutex, which the acquisitions nested in that guard
//! must lock. Siblings exclude each other, and no acquisition waits for an ancestor.
//!
//! The guards of a `reentrant` scope share one level instead, and lock its mutex only for their
//! [work](CountedWork).

use std::cmp::max_by_key;
use std::sync::{Arc, Weak};

use tokio::sync::OwnedMutexGuard;
use tokio::task::coop;

use crate::sync::Mutex;

/// A position among the nested acquisitions of a lock.
#[derive(Debug)]
pub(crate) struct Level {
    /// The mutex that nested acquisitions lock.
    gate: Arc<tokio::sync::Mutex<()>>,
    /// The most recent holder of the gate, if that was the work of a counted guard.
    last_work: Mutex<Option<Arc<Mutex<CountedWork>>>>,
    /// The number of ancestors.
    pub(crate) depth: usize,
    /// Whether the outermost guard is of a mutex or a write lock.
    pub(crate) is_exclusive: bool,
    /// Keeps the ancestors' gates locked, even if this level outlives their guards.
    parent: Option<(OwnedMutexGuard<()>, Arc<Self>)>,
}

/// The work of a guard that a `reentrant` scope counts.
#[derive(Debug, Default)]
pub(crate) struct CountedWork {
    level: Weak<Level>,
    /// A task counts until it is awaited, so that a refusal does not depend on how long it takes.
    pub(crate) unjoined_tasks: usize,
}

impl Level {
    pub(crate) fn outermost(is_exclusive: bool) -> Arc<Self> {
        Arc::new(Self {
            gate: Arc::default(),
            last_work: Mutex::default(),
            depth: 0,
            is_exclusive,
            parent: None,
        })
    }

    /// Waits for the exclusive position inside this level.
    pub(crate) async fn enter(self: &Arc<Self>) -> Arc<Self> {
        // An exhausted cooperative budget must not make a free gate look taken.
        let permit = coop::unconstrained(Arc::clone(&self.gate).lock_owned()).await;
        *self.last_work.lock() = None;
        self.nest(permit)
    }

    fn nest(self: &Arc<Self>, permit: OwnedMutexGuard<()>) -> Arc<Self> {
        Arc::new(Self {
            gate: Arc::default(),
            last_work: Mutex::default(),
            depth: self.depth + 1,
            is_exclusive: self.is_exclusive,
            parent: Some((permit, Arc::clone(self))),
        })
    }

    /// Returns whether a counted guard that still exists has unfinished work inside this level.
    pub(crate) fn has_counted_work(&self) -> bool {
        let last = self.last_work.lock();
        let live = last.as_ref().filter(|last| Arc::strong_count(last) > 1);
        live.is_some_and(|last| {
            let last = last.lock();
            let depth = last.level.upgrade().map(|level| level.depth);
            last.unjoined_tasks > 0 || depth == Some(self.depth + 1)
        })
    }

    /// Returns the level for more of a guard's `work`, or `None` if it would overlap other work.
    pub(crate) fn start_work(
        self: &Arc<Self>,
        work: &Arc<Mutex<CountedWork>>,
    ) -> Option<Arc<Self>> {
        let mut last = self.last_work.lock();
        let other = last.as_ref().filter(|last| !Arc::ptr_eq(last, work));
        if other.is_some_and(|other| other.lock().unjoined_tasks > 0) {
            return None;
        }
        let mut own = work.lock();
        // Join the guard's running work, unless that is nested in other work.
        if let Some(level) = own.level.upgrade().filter(|it| it.depth <= self.depth + 1) {
            return Some(max_by_key(level, Arc::clone(self), |it| it.depth));
        }
        let level = self.nest(Arc::clone(&self.gate).try_lock_owned().ok()?);
        own.level = Arc::downgrade(&level);
        *last = Some(Arc::clone(work));
        Some(level)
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
