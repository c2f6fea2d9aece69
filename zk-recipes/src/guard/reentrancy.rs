//! Reentrancy: the guards that share a node, and the callers that may join them.
//!
//! **Frames** show which guards the caller is nested in. [`Guard::run`] and [`reentrant`] push a
//! [`Frame`] before each poll of their work and pop it afterward. The stack therefore mirrors the
//! futures that are being polled right now. A sibling future or a spawned task never sees a frame,
//! and a future that moves out of a scope keeps nothing from it. Each frame records its task,
//! because work that drives a `LocalSet` polls other tasks while its frames are on the stack.
//!
//! **Shares** keep a node alive. A [`Grant`] owns one node. Each [`Guard`] has a [`Share`] of every
//! node that it holds, and the node is deleted when the last share is released. Counting per node
//! lets a multi-lock and its members reenter each other and be released in any order.
//!
//! **Levels** make nested acquisitions exclude each other. A thread runs one nested critical
//! section at a time, but a future can `join!` several. Each guard therefore has a [`Level`] with a
//! local mutex, which the acquisitions nested in that guard must lock. Siblings exclude each other,
//! and no acquisition waits for an ancestor. The guards of a `reentrant` scope share one level
//! instead, and lock its mutex only for their [work](CountedWork).

use std::cell::RefCell;
use std::cmp::max_by_key;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::thread::{self, ThreadId};
use std::time::Duration;

use tokio::sync::{OwnedMutexGuard, watch};
use tokio::task::{self, coop};
use zk_client::__private::ClientExt as _;
use zk_client::Client;
use zk_proto::{ZPath, ZPathBuf};

use super::hold::Hold;
use super::hold_watcher::HoldWatcher;
use super::ownership::Guard;
use super::state::LockState;
use crate::error::LockError;
use crate::sync::Mutex;

const WARNING_DELAY: Duration = Duration::from_secs(5);

thread_local! {
    static FRAMES: RefCell<Vec<TaskFrame>> = const { RefCell::new(Vec::new()) };
}

/// A frame and the task that pushed it, or `None` for a future in `block_on`.
type TaskFrame = (Option<task::Id>, Frame);

#[derive(Clone)]
enum Frame {
    Guard(Guard),
    Reentrant(Scope),
    /// Hides the enclosing `reentrant` scope from an acquisition, which is then never counted.
    Uncounted,
}

/// A [`reentrant`] scope.
#[derive(Clone)]
pub(crate) struct Scope(Arc<Mutex<ScopeState>>);

#[derive(Default)]
struct ScopeState {
    /// The first share of each lock that the scope holds.
    held: Vec<Weak<Share>>,
    /// The locks with a counted acquisition in progress.
    pending: Vec<Location>,
    /// The locks that the scope has tried to acquire concurrently. They stay refused, because a
    /// later acquisition could not be told from a nested one.
    refused: Vec<Location>,
}

impl Frame {
    /// Pushes this frame until the result is dropped.
    fn enter(self) -> Entered {
        FRAMES.with_borrow_mut(|frames| frames.push((task::try_id(), self)));
        Entered(PhantomData)
    }
}

/// Pops a frame on drop, even if the work panics. It is not `Send`, so it cannot cross an await.
#[must_use]
pub(crate) struct Entered(PhantomData<*const ()>);

impl Drop for Entered {
    fn drop(&mut self) {
        FRAMES.with_borrow_mut(Vec::pop);
    }
}

/// Runs `work` as if it were one Java thread, so that it can acquire a lock that it already holds.
///
/// Use this to port code from Curator line by line, including recursion. Inside the scope,
/// acquisitions of a mutex, a read lock or a write lock are counted, and the last release frees the
/// lock:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::InterProcessMutex;
/// use zk_recipes::locks::reentrant;
///
/// let mutex = InterProcessMutex::new(&client, "/locks/report")?;
/// reentrant(async {
///     let outer = mutex.acquire().await?;
///     let inner = mutex.acquire().await?; // reenters without a request
///     inner.release().await?; // still held
///     outer.release().await
/// })
/// .await?;
/// # Ok(()) }
/// ```
///
/// In new code, prefer [`with_lock`](crate::InterProcessMutex::with_lock), whose calls
/// [nest](crate::InterProcessMutex#reentrancy) without a scope.
///
/// * As in Java, `work` continues if the lock is lost. Call this inside `with_lock` to stop it.
/// * The scope can reenter a lock until its outermost guard for that lock is released, so release
///   guards in reverse order. Later acquisitions join the queue, which keeps overlapping guards
///   from starving other clients.
/// * Tasks that `work` spawns are not in the scope.
///
/// # Concurrency
///
/// **`work` must not call `acquire` on one lock from concurrent futures**, as with `join!`: to the
/// scope, one that starts while another merely holds its guard looks like a nested call, and is
/// let in. Have every such future use `with_lock`, or a scope of its own. Concurrency that can be
/// proven fails at once:
///
/// * [`ConcurrentAcquire`](LockError::ConcurrentAcquire) if two acquisitions are pending together.
/// * [`ConcurrentWork`](LockError::ConcurrentWork) if the lock is used beside a guard's unawaited
///   [`run`](Guard::run), [`spawn`](Guard::spawn) or [`spawn_blocking`](Guard::spawn_blocking).
///   The work of different guards therefore never overlaps.
///
/// # Cancellation
///
/// Cancel safe if `work` is.
#[doc(alias("Owner", "thread"))]
pub async fn reentrant<F: IntoFuture>(work: F) -> F::Output {
    let (scope, mut work) = (Scope::new(), pin!(work.into_future()));
    poll_fn(|cx| {
        let _entered = scope.enter();
        work.as_mut().poll(cx)
    })
    .await
}

impl Scope {
    pub(crate) fn new() -> Self {
        Self(Arc::default())
    }

    pub(crate) fn enter(&self) -> Entered {
        Frame::Reentrant(self.clone()).enter()
    }

    /// Moves the guards that outlive this scope to the caller's scope.
    pub(crate) fn close(self) {
        let held = std::mem::take(&mut self.0.lock().held);
        for share in held.iter().filter_map(Weak::upgrade) {
            record(&share);
        }
    }
}

/// Makes acquisitions exclude the other guards of an enclosing [`reentrant`] scope.
pub(crate) fn enter_uncounted() -> Entered {
    Frame::Uncounted.enter()
}

/// Lets the caller reenter the locks of `guard`.
pub(crate) fn enter(guard: &Guard) -> Entered {
    Frame::Guard(guard.clone()).enter()
}

/// Returns the guard whose work is being polled.
pub(crate) fn current_guard() -> Guard {
    let guard = FRAMES.with_borrow(|frames| {
        frames.iter().rev().find_map(|(_, frame)| match frame {
            Frame::Guard(guard) => Some(guard.clone()),
            _ => None,
        })
    });
    guard.expect("work is polled only under its guard")
}

/// Returns the frames of the current task, innermost first.
fn own_frames() -> Vec<Frame> {
    let current = task::try_id();
    FRAMES.with_borrow(|frames| {
        let own = frames.iter().rev().filter(|(id, _)| *id == current);
        own.map(|(_, frame)| frame.clone()).collect()
    })
}

/// Returns the innermost [`reentrant`] scope, and whether it counts the caller's acquisitions.
fn innermost_scope() -> Option<(Scope, bool)> {
    let mut is_counting = true;
    for frame in own_frames() {
        match frame {
            Frame::Reentrant(scope) => return Some((scope, is_counting)),
            Frame::Uncounted => is_counting = false,
            Frame::Guard(_) => {}
        }
    }
    None
}

pub(crate) fn is_in_scope() -> bool {
    innermost_scope().is_some()
}

/// Returns whether a [`reentrant`] scope counts the caller's acquisitions.
pub(crate) fn is_counting() -> bool {
    matches!(innermost_scope(), Some((_, true)))
}

/// A counted acquisition that is in progress.
pub(crate) struct Pending(Scope, Location);

impl Drop for Pending {
    fn drop(&mut self) {
        self.0.0.lock().pending.retain(|it| *it != self.1);
    }
}

/// Starts an acquisition, unless the caller's scope has another one pending, which no thread could.
pub(crate) async fn begin_acquire(location: &Location) -> Result<Option<Pending>, LockError> {
    let Some((scope, is_counting)) = innermost_scope() else {
        return Ok(None);
    };
    {
        let mut scope = scope.0.lock();
        if scope.refused.contains(location) {
            return Err(LockError::ConcurrentAcquire);
        } else if scope.pending.contains(location) {
            scope.refused.push(location.clone());
            return Err(LockError::ConcurrentAcquire);
        } else if !is_counting {
            return Ok(None);
        }
        scope.pending.push(location.clone());
    }
    let pending = Pending(scope, location.clone());
    // Reentry never has to wait, so let joined futures reveal themselves.
    task::yield_now().await;
    Ok(Some(pending))
}

/// Counts the nodes that match `filter` and cannot be released before the caller returns, because
/// it is their guard's work.
pub(crate) fn count_enclosing(filter: impl Fn(&Share) -> bool) -> usize {
    let mut nodes = BTreeSet::new();
    for frame in own_frames() {
        if let Frame::Guard(guard) = frame {
            let shares = guard.shares().iter().filter(|share| filter(share));
            nodes.extend(shares.map(|share| Arc::as_ptr(&share.grant)));
        }
    }
    nodes.len()
}

/// The caller's shares of one lock.
pub(crate) struct Held {
    /// The shares, innermost first.
    pub(crate) shares: Vec<Arc<Share>>,
    /// Whether the innermost [`reentrant`] scope holds the lock itself, as opposed to being nested
    /// in a guard for it.
    pub(crate) is_counted: bool,
}

/// Returns the shares that match `filter`, of the enclosing guards and `reentrant` scopes.
pub(crate) fn held(filter: impl Fn(&Share) -> bool) -> Held {
    let (mut shares, mut is_counted) = (Vec::new(), None);
    for frame in own_frames() {
        match frame {
            Frame::Guard(guard) => {
                shares.extend(guard.shares().iter().filter(|it| filter(it)).cloned());
            }
            Frame::Reentrant(scope) => {
                let scope = scope.0.lock();
                let live = scope.held.iter().filter_map(Weak::upgrade);
                shares.extend(live.filter(|it| filter(it)));
                is_counted.get_or_insert(!shares.is_empty());
            }
            Frame::Uncounted => _ = is_counted.get_or_insert(false),
        }
    }
    let is_counted = is_counted.unwrap_or(false);
    Held { shares, is_counted }
}

/// Lets the innermost [`reentrant`] scope, if any, reenter `share` for as long as it exists.
pub(crate) fn record(share: &Arc<Share>) {
    if let Some((scope, true)) = innermost_scope() {
        let held = &mut scope.0.lock().held;
        held.retain(|share| share.strong_count() > 0);
        held.push(Arc::downgrade(share));
    }
}

/// A granted node.
#[derive(Debug)]
pub(crate) struct Grant {
    pub(crate) hold: Hold,
    pub(crate) location: Location,
    /// The lock that acquired the node, or `None` if the recipe is not reentrant.
    pub(crate) lock: Option<Arc<Lock>>,
}

impl Grant {
    /// Registers a holder at `level`, which blocks its siblings and also the waiters for the node.
    fn register(&self, level: &Level) -> Vec<Registration> {
        let depths = std::iter::once(0).chain((level.depth > 0).then_some(level.depth));
        let state = &self.hold.watcher().state;
        Vec::from_iter(depths.map(|depth| self.location.register(depth, Some(state.clone()))))
    }
}

/// A guard's reference to a granted node.
#[derive(Debug)]
pub(crate) struct Share {
    pub(crate) grant: Arc<Grant>,
    pub(crate) level: Arc<Level>,
    /// Set if a `reentrant` scope counts this guard of an exclusive lock.
    pub(crate) work: Option<Arc<Mutex<CountedWork>>>,
    /// The lock instance that reentered the node. Its client may have a different namespace than
    /// the client that acquired the node.
    view: Option<Arc<Lock>>,
    _registrations: Vec<Registration>,
}

impl Share {
    /// Creates the first share of a node that cannot be reentered.
    pub(crate) fn new(path: ZPath<'_>, hold: Hold) -> Arc<Self> {
        let location = Location::new(hold.user_client(), path);
        let grant = Arc::new(Grant {
            hold,
            location,
            lock: None,
        });
        Self::acquired(grant, Level::outermost(false), None)
    }

    /// Creates the share of a guard that the current task has acquired.
    pub(crate) fn acquired(
        grant: Arc<Grant>,
        level: Arc<Level>,
        view: Option<Arc<Lock>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            _registrations: grant.register(&level),
            work: (level.is_exclusive && is_counting()).then(Arc::default),
            grant,
            level,
            view,
        })
    }

    /// Returns the share that this one's work runs under, or `None` if the work would overlap that
    /// of another guard in a `reentrant` scope.
    ///
    /// The work excludes what the caller excludes, wherever it runs.
    pub(crate) fn for_work(self: &Arc<Self>) -> Option<Arc<Self>> {
        let is_related = |other: &Self| {
            other.grant.location == self.grant.location
                && other.hold().token() == self.hold().token()
        };
        let mut related = held(is_related).shares;
        related.push(Arc::clone(self));
        let (mut level, mut registrations) = (Arc::clone(deepest(&related)), Vec::new());
        if let Some(work) = &self.work {
            level = level.start_work(work)?;
            registrations = self.grant.register(&level);
        }
        Some(Arc::new(Self {
            grant: Arc::clone(&self.grant),
            level,
            work: None,
            view: self.view.clone(),
            _registrations: registrations,
        }))
    }

    /// Returns whether the node is a reentrant lock that excludes all other holders.
    pub(crate) fn is_exclusive(&self) -> bool {
        let lock = self.grant.lock.as_ref();
        lock.is_some_and(|lock| lock.kind != LockKind::Read)
    }

    pub(crate) fn hold(&self) -> &Hold {
        &self.grant.hold
    }

    pub(crate) fn is_last(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) == 1 && Arc::strong_count(&self.grant) == 1
    }

    /// Returns the node if this is its last share. Of several concurrent calls, exactly one does.
    pub(crate) fn into_hold(self: Arc<Self>) -> Option<Hold> {
        Some(Arc::into_inner(Arc::into_inner(self)?.grant)?.hold)
    }

    /// Returns the client that the caller passed to the recipe.
    pub(crate) fn user_client(&self) -> &Client {
        match &self.view {
            Some(lock) => &lock.user_client,
            None => self.hold().user_client(),
        }
    }

    /// Returns a watcher whose client and path are in the caller's namespace.
    pub(crate) fn watcher(&self) -> HoldWatcher {
        let mut watcher = self.hold().watcher().clone();
        if let Some(lock) = &self.view {
            let path = lock.path.join(watcher.path.name().unwrap_or_default());
            watcher.path = path.expect("the name comes from a valid path");
            watcher.client = lock.client.clone();
        }
        watcher
    }
}

/// Returns the innermost level of `shares`, which must not be empty.
pub(crate) fn deepest(shares: &[Arc<Share>]) -> &Arc<Level> {
    let levels = shares.iter().map(|share| &share.level);
    let level = levels.max_by_key(|level| level.depth);
    level.expect("the caller holds the lock")
}

/// An instance of a reentrant lock.
#[derive(Debug)]
pub(crate) struct Lock {
    pub(crate) kind: LockKind,
    /// The node names that it waits for.
    pub(crate) names: Vec<String>,
    pub(crate) path: ZPathBuf,
    pub(crate) client: Client,
    pub(crate) user_client: Client,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockKind {
    Mutex,
    Read,
    Write,
}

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

/// A client and a server-side path. All views of a client agree on it, whatever their namespace.
#[derive(Clone, Debug)]
pub(crate) struct Location {
    registry: Arc<Registry>,
    pub(crate) path: Arc<ZPathBuf>,
}

type Registry = Mutex<HashMap<Key, Acquisitions>>;

/// A lock's path, a nesting depth, and a task. A future in `block_on` has a thread instead.
type Key = (Arc<ZPathBuf>, usize, Result<task::Id, ThreadId>);

#[derive(Debug, Default)]
struct Acquisitions {
    /// The state of each guard, or `None` for a waiter, oldest first.
    entries: BTreeMap<u64, Option<watch::Receiver<LockState>>>,
    has_warned: bool,
}

/// The registration of a guard or a waiter, which ends on drop.
#[derive(Debug)]
pub(crate) struct Registration {
    registry: Arc<Registry>,
    key: Key,
    serial: u64,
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

    /// Registers a guard of the current task, or a waiter if there is no `state`.
    pub(crate) fn register(
        &self,
        depth: usize,
        state: Option<watch::Receiver<LockState>>,
    ) -> Registration {
        let caller = task::try_id().ok_or_else(|| thread::current().id());
        let key = (Arc::clone(&self.path), depth, caller);
        let mut registry = self.registry.lock();
        let entries = &mut registry.entry(key.clone()).or_default().entries;
        let serial = entries.last_key_value().map_or(0, |(last, _)| last + 1);
        entries.insert(serial, state);
        Registration {
            registry: Arc::clone(&self.registry),
            key,
            serial,
        }
    }

    /// Logs a warning if an untimed wait lasts long behind the same task. Never completes.
    ///
    /// Two `acquire` calls in a row look exactly like two joined futures, or like a guard that has
    /// moved to another task. Only the first is a deadlock, so this never fails a call.
    pub(crate) async fn warn_of_self_wait<T>(&self, depth: usize, is_untimed: bool) -> T {
        let waiter = self.register(depth, None);
        if is_untimed && waiter.serial > 0 {
            tokio::time::sleep(WARNING_DELAY).await;
            if waiter.should_warn() {
                tracing::warn!(
                    path = %self.path,
                    "this task may be waiting for itself at {}: release its earlier guard, poll or \
                     drop its earlier call, or reenter a mutex with nested with_lock calls or \
                     reentrant; ignore this if another future or task will release the lock",
                    self.path
                );
            }
        }
        std::future::pending().await
    }
}

impl Registration {
    fn should_warn(&self) -> bool {
        self.registry.lock().get_mut(&self.key).is_some_and(|own| {
            let is_blocked = own.entries.iter().any(|(serial, state)| match state {
                Some(state) => !state.borrow().is_final(),
                None => *serial < self.serial,
            });
            is_blocked && !std::mem::replace(&mut own.has_warned, true)
        })
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut registry = self.registry.lock();
        if let Some(own) = registry.get_mut(&self.key) {
            own.entries.remove(&self.serial);
            if own.entries.is_empty() {
                registry.remove(&self.key);
            }
        }
    }
}
