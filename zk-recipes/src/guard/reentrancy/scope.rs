//! The guards and [`reentrant`] scopes that the running code is nested in.
//!
//! [`Guard::run`] and [`reentrant`] push a frame before each poll of their work and pop it
//! afterward. The stack therefore mirrors the futures that are being polled right now. A sibling
//! future or a spawned task never sees a frame, and a future that moves out of a scope keeps
//! nothing from it. Each frame records its task, because work that drives a `LocalSet` polls other
//! tasks while its frames are on the stack.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::pin;
use std::sync::{Arc, Weak};

use tokio::task;

use super::grant::Share;
use super::self_wait::Location;
use crate::error::LockError;
use crate::guard::Guard;
use crate::sync::Mutex;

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
