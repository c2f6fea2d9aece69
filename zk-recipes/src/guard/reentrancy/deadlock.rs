//! Detection of a task that waits for itself.
//!
//! Each guard has a [`Usage`] and each acquisition a [`Wait`], registered under the task that made
//! the call. A wait is stuck if one of these of the same task is in its way:
//!
//! * A node whose guards are all idle.
//! * A guard whose work needs a lock that the caller holds.
//! * An enclosing guard that cannot be reentered.
//! * An earlier wait that is no longer polled.
//!
//! The first two do not apply to a semaphore with several leases. One task usually acquires them
//! all for its workers, and any holder can make room.
//!
//! Failing at once would be wrong, because a guard may belong to another branch of a `join!` or may
//! be on its way to another task. A wait therefore fails only after several checks in a row, which
//! also keeps a process pause from looking like idleness.
//!
//! This module never affects exclusion. A wrong verdict costs an error.

use std::collections::{BTreeMap, BTreeSet};
use std::ptr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task;
use tokio::time::{Instant, sleep};
use zk_client::Client;
use zk_proto::{ZPath, ZPathBuf};

use super::level::Level;
use super::scope;
use crate::error::{Error, ErrorKind, LockError};
use crate::guard::Guard;
use crate::hold::Hold;
use crate::hold::state::LockState;
use crate::sync::Mutex;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Waits and running work are polled well within this time, because both have timers.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// The number of checks in a row that must find a wait stuck.
const CHECKS: usize = 4;

static NEXT_SERIAL: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static THREAD: u64 = NEXT_SERIAL.fetch_add(1, Ordering::Relaxed);
}

/// A client and a server-side path. All views of a client agree on it, whatever their namespace.
#[derive(Clone, Debug)]
pub(crate) struct Location {
    registry: Arc<Registry>,
    pub(crate) path: Arc<ZPathBuf>,
}

/// One client's guards and waits.
#[derive(Debug, Default)]
struct Registry {
    guards: Mutex<BTreeMap<Key, Weak<Usage>>>,
    waits: Mutex<BTreeMap<Key, Weak<Wait>>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    path: Arc<ZPathBuf>,
    caller: Caller,
    /// The depth of the level that a wait is for. Zero for a node, and for all guards.
    depth: usize,
    serial: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Caller {
    Task(task::Id),
    /// A future in `block_on`, which has no task id.
    Thread(u64),
}

impl Key {
    fn at(&self, depth: usize, serial: u64) -> Self {
        Self {
            depth,
            serial,
            ..self.clone()
        }
    }
}

impl PartialEq for Location {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.registry, &other.registry) && self.path == other.path
    }
}

impl Location {
    pub(crate) fn new(client: &Client, path: ZPath<'_>) -> Self {
        Self {
            registry: client.extension(),
            path: Arc::new(path.prepend_chroot(client.root().as_path())),
        }
    }

    fn new_key(&self, depth: usize) -> Key {
        let thread = || Caller::Thread(THREAD.with(|id| *id));
        Key {
            path: Arc::clone(&self.path),
            caller: task::try_id().map_or_else(thread, Caller::Task),
            depth,
            serial: NEXT_SERIAL.fetch_add(1, Ordering::Relaxed),
        }
    }
}

/// What one guard is doing with one node.
#[derive(Debug)]
pub(crate) struct Usage {
    pub(crate) location: Location,
    key: Key,
    level: Arc<Level>,
    /// For a guard that takes turns, the level at which its work is running.
    pub(crate) turn: Option<watch::Sender<Weak<Level>>>,
    state: watch::Receiver<LockState>,
    /// The number of [`InUse`] values, and when it last changed.
    uses: Mutex<(usize, Instant)>,
    /// The untimed waits, for any lock, in the guard's work.
    waits: Mutex<Vec<Weak<Wait>>>,
}

impl Usage {
    pub(crate) fn new(location: &Location, hold: &Hold, level: &Arc<Level>) -> Self {
        Self {
            location: location.clone(),
            key: location.new_key(0),
            level: Arc::clone(level),
            turn: None,
            state: hold.watcher().state.clone(),
            uses: Mutex::new((0, Instant::now())),
            waits: Mutex::default(),
        }
    }

    /// Records that the current task has acquired the guard.
    pub(crate) fn register(self) -> Arc<Self> {
        let usage = Arc::new(self);
        let (key, entry) = (usage.key.clone(), Arc::downgrade(&usage));
        usage.location.registry.guards.lock().insert(key, entry);
        usage
    }

    pub(crate) fn is_idle(&self) -> bool {
        let (count, since) = *self.uses.lock();
        count == 0 && since.elapsed() >= IDLE_AFTER
    }

    /// Returns the address of the level at `depth` that the guard or its work occupies.
    fn occupied_at(&self, depth: usize) -> Option<usize> {
        let turn = self.turn.as_ref().and_then(|turn| turn.borrow().upgrade());
        let level = turn.as_ref().unwrap_or(&self.level).occupied_at(depth)?;
        (*self.state.borrow() == LockState::Held).then(|| ptr::from_ref(level).addr())
    }
}

impl Drop for Usage {
    fn drop(&mut self) {
        self.location.registry.guards.lock().remove(&self.key);
    }
}

/// A reference to a guard's usage that does not keep its lock held.
#[derive(Debug, Default)]
pub(crate) struct WeakUsage(Vec<Weak<Usage>>);

/// Marks a guard as in use until it is dropped.
#[derive(Debug)]
pub(crate) struct InUse(WeakUsage);

impl WeakUsage {
    pub(crate) fn of(guard: &Guard) -> Self {
        let shares = guard.shares().iter();
        Self(shares.map(|share| Arc::downgrade(&share.usage)).collect())
    }

    pub(crate) fn start(self) -> InUse {
        self.count(1);
        InUse(self)
    }

    fn count(&self, change: isize) {
        for usage in self.0.iter().filter_map(Weak::upgrade) {
            let mut uses = usage.uses.lock();
            *uses = (uses.0.saturating_add_signed(change), Instant::now());
        }
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        self.0.count(-1);
    }
}

/// Why a wait is stuck.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Idle,
    NotReentrant,
    Cycle,
    Abandoned,
    MultiLockTurn,
}

impl Cause {
    pub(crate) fn into_error(self, path: &str) -> Error {
        let hint = match self {
            Self::Idle => {
                "its guard is not in use; use with_lock for both calls, or make this call inside \
                 that guard's run; code without concurrency can instead wrap both calls in \
                 zk_recipes::locks::reentrant; if another task will release the guard, have it use \
                 Guard::run, or wait with acquire_timeout"
            }
            Self::NotReentrant => {
                "its guard cannot be reentered; release the guard first, or use an \
                 InterProcessMutex with the same lock names for both calls; if another task will \
                 release the guard, have it use Guard::run, or wait with acquire_timeout"
            }
            Self::Cycle => {
                "its futures need each other's locks; take the locks in the same order everywhere"
            }
            Self::MultiLockTurn => {
                "other work in its reentrant scope has one of these locks and may need another; \
                 use the multi-lock's with_lock, which takes its turns in lock order"
            }
            Self::Abandoned => {
                "the future of its earlier call is no longer polled; poll or drop that future"
            }
        };
        Error::new(path, ErrorKind::Lock(LockError::WouldDeadlock)).with_hint(hint)
    }
}

/// An acquisition that is waiting for a node, or for the level inside another guard.
#[derive(Debug)]
pub(crate) struct Wait {
    location: Location,
    key: Key,
    /// The guards whose work is waiting. Empty for a timed wait, which ends by itself.
    enclosing: Vec<Weak<Usage>>,
    is_timed: bool,
    /// Whether the wait is for one of several leases, so that any holder can make room.
    is_semaphore: bool,
    polled: Mutex<Instant>,
    /// The first of a task's waits for the same thing keeps this for the others.
    findings: Mutex<Option<Arc<Findings>>>,
}

/// What is known about the guards that block a task's waits for one thing.
#[derive(Debug)]
struct Findings {
    at: Instant,
    has_idle_node: bool,
    /// The serials of the waits that must end before the guards' work can.
    prerequisites: BTreeSet<u64>,
}

impl Wait {
    /// Registers the current task's wait for one of the nodes at `location`.
    pub(crate) fn for_node(location: &Location, is_timed: bool, is_semaphore: bool) -> Arc<Self> {
        Self::register(location, location.new_key(0), is_timed, is_semaphore)
    }

    /// Registers the current task's wait for the level inside `level`.
    pub(crate) fn inside(location: &Location, level: &Level, is_timed: bool) -> Arc<Self> {
        Self::register(location, location.new_key(level.depth + 1), is_timed, false)
    }

    /// Like [`inside`](Self::inside), but on behalf of the task that acquired a guard.
    pub(crate) fn for_turn(guard: &Usage, level: &Level) -> Arc<Self> {
        let mut key = guard.location.new_key(level.depth + 1);
        key.caller = guard.key.caller;
        Self::register(&guard.location, key, false, false)
    }

    fn register(at: &Location, key: Key, is_timed: bool, is_semaphore: bool) -> Arc<Self> {
        let mut enclosing = scope::running();
        enclosing.retain(|_| !is_timed);
        let wait = Arc::new(Self {
            location: at.clone(),
            key: key.clone(),
            enclosing: enclosing.iter().map(Arc::downgrade).collect(),
            is_timed,
            is_semaphore,
            polled: Mutex::new(Instant::now()),
            findings: Mutex::default(),
        });
        for usage in enclosing {
            let mut waits = usage.waits.lock();
            // Pruning only before the vector grows keeps this linear overall.
            if waits.len() == waits.capacity() {
                waits.retain(|wait| wait.strong_count() > 0);
            }
            waits.push(Arc::downgrade(&wait));
        }
        at.registry.waits.lock().insert(key, Arc::downgrade(&wait));
        wait
    }

    /// Completes once the wait has been stuck for a few seconds, and returns why, and the number
    /// of nodes that will never make room for it. Never completes for a timed wait.
    ///
    /// Poll this for as long as the wait lasts, or later waits take it for abandoned.
    pub(crate) async fn stuck(&self) -> (Cause, usize) {
        let (mut checks, mut least) = (0, usize::MAX);
        loop {
            sleep(CHECK_INTERVAL).await;
            *self.polled.lock() = Instant::now();
            let Some((cause, nodes)) = self.check() else {
                (checks, least) = (0, usize::MAX);
                continue;
            };
            (checks, least) = (checks + 1, least.min(nodes));
            if checks == CHECKS {
                return (cause, least);
            }
        }
    }

    fn check(&self) -> Option<(Cause, usize)> {
        if self.is_timed {
            return None;
        }
        let (first, previous) = {
            let waits = self.location.registry.waits.lock();
            let earlier = waits.range(self.key.at(self.key.depth, 0)..self.key.clone());
            let mut earlier = earlier.map(|(_, wait)| wait);
            (
                earlier.clone().next().cloned(),
                earlier.next_back().cloned(),
            )
        };
        let [first, previous] = [first, previous].map(|wait| wait?.upgrade());
        // The previous wait checks the one before it.
        if previous.is_some_and(|wait| wait.polled.lock().elapsed() >= IDLE_AFTER) {
            return Some((Cause::Abandoned, usize::MAX));
        }
        let enclosing = self.enclosing.iter().filter_map(Weak::upgrade);
        let enclosing = enclosing.filter(|guard| guard.location == self.location);
        let nodes = BTreeSet::from_iter(enclosing.filter_map(|it| it.occupied_at(self.key.depth)));
        if !nodes.is_empty() {
            return Some((Cause::NotReentrant, nodes.len()));
        }
        if self.is_semaphore {
            return None;
        }
        let findings = first.as_deref().unwrap_or(self).findings();
        if findings.prerequisites.contains(&self.key.serial) {
            return Some((Cause::Cycle, 1));
        }
        findings.has_idle_node.then_some((Cause::Idle, 1))
    }

    /// Examines the caller's guards, unless that was just done. Sharing the result keeps the cost
    /// of a round of checks linear in the number of waits.
    fn findings(&self) -> Arc<Findings> {
        let recent = self.findings.lock().clone();
        if let Some(recent) = recent.filter(|it| it.at.elapsed() < CHECK_INTERVAL / 2) {
            return recent;
        }
        let nodes = self.blockers();
        let has_idle_node = (nodes.values()).any(|guards| guards.iter().all(|it| it.is_idle()));
        let mut guards: Vec<_> = nodes.into_values().flatten().collect();
        let (mut prerequisites, mut visited) = (BTreeSet::new(), BTreeSet::new());
        while let Some(guard) = guards.pop() {
            let waits = guard.waits.lock().clone();
            for wait in waits.iter().filter_map(Weak::upgrade) {
                prerequisites.insert(wait.key.serial);
                if !wait.is_semaphore && visited.insert(wait.key.at(wait.key.depth, 0)) {
                    guards.extend(wait.blockers().into_values().flatten());
                }
            }
        }
        let findings = Arc::new(Findings {
            at: Instant::now(),
            has_idle_node,
            prerequisites,
        });
        Arc::clone(self.findings.lock().insert(findings))
    }

    /// Returns the caller's guards that are in the way, grouped by the level that they occupy.
    fn blockers(&self) -> BTreeMap<usize, Vec<Arc<Usage>>> {
        // Upgrade after unlocking, because dropping a usage locks the registry.
        let own = self.key.at(0, 0)..=self.key.at(0, u64::MAX);
        let registry = &self.location.registry;
        let guards = Vec::from_iter(registry.guards.lock().range(own).map(|it| it.1.clone()));
        let mut blockers = BTreeMap::<_, Vec<_>>::new();
        for guard in guards.iter().filter_map(Weak::upgrade) {
            if let Some(level) = guard.occupied_at(self.key.depth) {
                blockers.entry(level).or_default().push(guard);
            }
        }
        blockers
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        self.location.registry.waits.lock().remove(&self.key);
    }
}
