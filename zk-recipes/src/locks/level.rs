//! Exclusion between nested acquisitions, and detection of a task that waits for its own guard.
//!
//! A thread runs one nested critical section at a time, but a future can `join!` several. Each
//! guard therefore has a [`Level`] with a local mutex, which the acquisitions nested in that guard
//! must lock. Siblings exclude each other, and no acquisition waits for an ancestor.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread::{self, ThreadId};
use std::time::Duration;

use tokio::sync::{OwnedMutexGuard, watch};
use tokio::task;
use tokio::time::Instant;
use zk_client::Client;
use zk_proto::{ZPath, ZPathBuf};

use crate::kit::hold::Hold;
use crate::kit::hold::state::HoldState;
use crate::sync::Mutex;

/// How long a guard must be idle before its own task is considered to be stuck waiting for it.
///
/// Failing at once would be wrong, because the guard may belong to another branch of a `join!`, or
/// may have been moved to another task.
pub(super) const DEADLOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// A client and a server-side path. All views of a client agree on it, whatever their namespace.
#[derive(Clone, Debug)]
pub(super) struct Location {
    registry: Arc<Registry>,
    pub(super) path: Arc<ZPathBuf>,
}

/// The levels of one client's guards.
#[derive(Debug, Default)]
struct Registry {
    levels: Mutex<BTreeMap<Key, Weak<Level>>>,
    next_serial: AtomicU64,
}

/// A lock's path, the task that acquired it, and a serial number. Futures in `block_on` have no
/// task id.
type Key = (Arc<ZPathBuf>, Option<task::Id>, u64);

impl PartialEq for Location {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.registry, &other.registry) && self.path == other.path
    }
}

impl Location {
    pub(super) fn new(client: &Client, path: ZPath<'_>) -> Self {
        Self {
            registry: client.extension(),
            path: Arc::new(path.prepend_chroot(client.root().as_path())),
        }
    }

    fn key(&self, serial: u64) -> Key {
        (Arc::clone(&self.path), task::try_id(), serial)
    }

    /// Completes once the current task has waited for [`DEADLOCK_TIMEOUT`], and has a guard at this
    /// location that has been idle for as long.
    pub(super) async fn own_guard_is_idle(&self) {
        let mut delay = DEADLOCK_TIMEOUT;
        while !delay.is_zero() {
            tokio::time::sleep(delay).await;
            // Collect first, because dropping a level locks the registry.
            let levels: Vec<_> = {
                let levels = self.registry.levels.lock();
                let own = levels.range(self.key(0)..=self.key(u64::MAX));
                own.filter_map(|(_, level)| level.upgrade()).collect()
            };
            let idle = levels.iter().filter_map(|level| level.idle_for()).max();
            delay = DEADLOCK_TIMEOUT.saturating_sub(idle.unwrap_or_default());
        }
    }
}

/// One guard's position among the nested acquisitions of a lock.
#[derive(Debug)]
pub(super) struct Level {
    /// The mutex that nested acquisitions lock.
    gate: Arc<tokio::sync::Mutex<()>>,
    /// The number of gates that this level and its ancestors have locked.
    pub(super) depth: usize,
    permit: Option<OwnedMutexGuard<()>>,
    /// Keeps the ancestors' gates locked, even if this guard outlives their guards.
    parent: Option<Arc<Self>>,
    pub(super) location: Location,
    key: Key,
    /// Tells `block_on` callers apart.
    thread: ThreadId,
    state: watch::Receiver<HoldState>,
    /// The number of runs under this level and its descendants, and when that number last changed.
    runs: Mutex<(usize, Instant)>,
}

/// Where a new level goes.
#[derive(Debug, Default)]
pub(super) struct Position {
    parent: Option<Arc<Level>>,
    permit: Option<OwnedMutexGuard<()>>,
}

impl Position {
    /// Returns a position that shares the gate of `level`, and so does not exclude its siblings.
    pub(super) fn beside(level: &Arc<Level>) -> Self {
        // Skipping a level without a permit keeps a chain of spawned tasks from growing.
        let parent = level.parent.as_ref().filter(|_| level.permit.is_none());
        Self {
            parent: Some(Arc::clone(parent.unwrap_or(level))),
            permit: None,
        }
    }

    /// Waits for the exclusive position inside `level`.
    pub(super) async fn inside(level: &Arc<Level>) -> Self {
        // An exhausted cooperative budget must not make a free gate look taken.
        let permit = task::coop::unconstrained(Arc::clone(&level.gate).lock_owned()).await;
        Self {
            parent: Some(Arc::clone(level)),
            permit: Some(permit),
        }
    }
}

impl Level {
    /// Creates the level of a guard for `hold`, which the current task has acquired.
    pub(super) fn new(location: &Location, hold: &Hold, position: Position) -> Arc<Self> {
        let Position { parent, permit } = position;
        let (gate, depth) = match (&parent, &permit) {
            (None, _) => (Arc::default(), 0),
            (Some(parent), None) => (Arc::clone(&parent.gate), parent.depth),
            (Some(parent), Some(_)) => (Arc::default(), parent.depth + 1),
        };
        let registry = &location.registry;
        let level = Arc::new(Self {
            gate,
            depth,
            permit,
            parent,
            location: location.clone(),
            key: location.key(registry.next_serial.fetch_add(1, Ordering::Relaxed)),
            thread: thread::current().id(),
            state: hold.watcher().state.clone(),
            runs: Mutex::new((0, Instant::now())),
        });
        let (key, entry) = (level.key.clone(), Arc::downgrade(&level));
        registry.levels.lock().insert(key, entry);
        level
    }

    /// Records that work has started (1), continues (0) or has stopped (-1) under this level.
    pub(super) fn count_run(&self, change: isize) {
        for level in std::iter::successors(Some(self), |level| level.parent.as_deref()) {
            let mut runs = level.runs.lock();
            *runs = (runs.0.saturating_add_signed(change), Instant::now());
        }
    }

    /// Returns how long the caller's own guard has been held without any work running under it.
    fn idle_for(&self) -> Option<Duration> {
        let (runs, since) = *self.runs.lock();
        let is_own = self.key.1.is_some() || self.thread == thread::current().id();
        (is_own && runs == 0 && *self.state.borrow() == HoldState::Held).then(|| since.elapsed())
    }
}

impl Drop for Level {
    fn drop(&mut self) {
        self.location.registry.levels.lock().remove(&self.key);
    }
}
