//! The warning for a task that waits for a lock that it holds itself.
//!
//! Sharing a client or a task with the holder is not suspicious in itself: many tasks contend
//! through one client, and one task can `join!` several critical sections. A wait is reported only
//! if all of the following are true:
//!
//! * The task already held the lock when it started to wait.
//! * It still holds the lock after [`WARN_DELAY`].
//! * No work is running under the guard, other than the work that is waiting.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::thread::{self, ThreadId};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task;
use zk_client::Client;
use zk_proto::ZPath;

use super::grant::Location;
use super::scope;
use crate::error::Error;
use crate::guard::Guard;
use crate::kit::hold::Hold;
use crate::kit::hold::state::HoldState;
use crate::sync::Mutex;

const WARN_DELAY: Duration = Duration::from_secs(1);

/// A task, or `None` for a future in `block_on`, and a lock that it has acquired.
type HolderKey = (Option<task::Id>, Arc<Location>);

/// The latest acquisition of each held lock by each task.
static HOLDERS: LazyLock<Mutex<BTreeMap<HolderKey, Weak<Activity>>>> =
    LazyLock::new(Mutex::default);

/// An entry in [`HOLDERS`], which is removed on drop.
#[derive(Debug)]
pub(super) struct Holder {
    key: HolderKey,
    activity: Arc<Activity>,
}

#[derive(Debug)]
struct Activity {
    /// Tells `block_on` callers apart, because they have no task id.
    thread: Option<ThreadId>,
    is_reader: bool,
    state: watch::Receiver<HoldState>,
    /// The number of `run` calls in progress.
    runs: AtomicUsize,
}

impl Holder {
    /// Records that the current task has acquired `hold`.
    pub(super) fn new(location: &Arc<Location>, hold: &Hold, is_reader: bool) -> Self {
        let key = (task::try_id(), Arc::clone(location));
        let activity = Arc::new(Activity {
            thread: key.0.is_none().then(|| thread::current().id()),
            is_reader,
            state: hold.watcher().state.clone(),
            runs: AtomicUsize::new(0),
        });
        let entry = Arc::downgrade(&activity);
        HOLDERS.lock().insert(key.clone(), entry);
        Self { key, activity }
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let mut holders = HOLDERS.lock();
        let latest = holders.get(&self.key).map(Weak::as_ptr);
        if latest == Some(Arc::as_ptr(&self.activity)) {
            holders.remove(&self.key);
        }
    }
}

/// Counts a `run` call on a guard until dropped.
pub(super) struct Running<'a>(&'a Guard);

impl<'a> Running<'a> {
    pub(super) fn new(guard: &'a Guard) -> Self {
        let running = Self(guard);
        for runs in running.counters() {
            runs.fetch_add(1, Ordering::Relaxed);
        }
        running
    }

    fn counters(&self) -> impl Iterator<Item = &AtomicUsize> {
        let shares = self.0.shares().iter();
        shares.filter_map(|share| Some(&share.grant.holder.as_ref()?.activity.runs))
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        for runs in self.counters() {
            runs.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// The kind of lock that the caller waits for, which determines the remedy.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wanted {
    Exclusive,
    Shared,
    Lease,
}

/// Returns the caller's own acquisition at `location`, and whether the caller runs under its guard.
fn own_acquisition(location: &Arc<Location>) -> Option<(Weak<Activity>, bool)> {
    let enclosing = scope::shares(|share| {
        let holder = share.grant.holder.as_ref();
        holder.is_some_and(|holder| holder.key.1 == *location)
    });
    if let Some(share) = enclosing.first() {
        return Some((Arc::downgrade(&share.grant.holder.as_ref()?.activity), true));
    }
    let key = (task::try_id(), Arc::clone(location));
    Some((HOLDERS.lock().get(&key)?.clone(), false))
}

/// Runs `wait`, and logs a warning if the caller appears to be waiting for itself.
pub(super) async fn watch<F: Future>(
    location: &Arc<Location>,
    wanted: Wanted,
    mut wait: Pin<&mut F>,
) -> F::Output {
    if let Some((activity, is_nested)) = own_acquisition(location) {
        if let Ok(output) = tokio::time::timeout(WARN_DELAY, wait.as_mut()).await {
            return output;
        }
        if let Some(held) = activity.upgrade()
            && *held.state.borrow() == HoldState::Held
            && (is_nested
                || held.runs.load(Ordering::Relaxed) == 0
                    && held.thread.is_none_or(|id| id == thread::current().id()))
        {
            let remedy = match wanted {
                Wanted::Lease => "semaphores are not reentrant, so use an InterProcessMutex",
                Wanted::Exclusive if held.is_reader => "release the read lock first",
                _ if is_nested => "to reenter it, use the same lock names for both instances",
                _ => "to reenter it, acquire it inside with_lock or Guard::run, or use an Owner",
            };
            tracing::warn!(
                path = %location.path,
                "possible deadlock: this task is waiting for a lock that it already holds; {remedy}"
            );
        }
    }
    wait.await
}

/// Like [`watch()`], for acquiring the only lease of the semaphore at `path`.
pub(super) async fn watch_lease(
    client: &Client,
    path: ZPath<'_>,
    acquire: impl Future<Output = Result<Guard, Error>>,
) -> Result<Guard, Error> {
    let location = Location::new(client, path);
    let mut guard = watch(&location, Wanted::Lease, pin!(acquire)).await?;
    if let Some(grant) = Arc::get_mut(&mut guard.shares_mut()[0].grant) {
        grant.holder = Some(Holder::new(&location, &grant.hold, false));
    }
    Ok(guard)
}
