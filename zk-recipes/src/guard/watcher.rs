//! Observing a guard without keeping its lock held.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use zk_client::{Client, Multi, Outcome};
use zk_proto::{SessionId, ZPath, ZPathBuf};

use super::fencing_token::FencingToken;
use super::hold_set::HoldSet;
use super::hold_watcher::HoldWatcher;
use super::state::{LockState, StopReason, StopWhen};
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind};
use crate::session::unlimited_retry;
use crate::stream::Changes;

/// A handle that observes a [`Guard`](crate::Guard) without keeping the lock held.
///
/// The lock can be released at any moment, so use a watcher for monitoring, not to protect work.
///
/// Watchers are created by [`Guard::watcher`](crate::Guard::watcher) and are cheap to clone. The
/// lock is released when its last guard is released or dropped, even if watchers remain.
///
/// A watcher holds a clone of the client, so the client is not closed automatically while the
/// watcher exists.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
/// let guard = mutex.acquire().await?;
/// let watcher = guard.watcher();
/// guard.release().await?;
/// assert_eq!(watcher.state(), zk_recipes::guard::LockState::Released);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct GuardWatcher {
    /// The recipe's path. For a multi-lock, this contains the paths of all its locks.
    path: Arc<str>,
    pub(super) hold_set: HoldSet,
    fence: Arc<Fence>,
}

debug_fields!(GuardWatcher, |watcher| {
    path: watcher.path(),
    fencing_token: watcher.fencing_token(),
    state: watcher.state()
});

/// The session and node checks that `fenced_multi` uses to verify that the lock is still held.
#[derive(Debug)]
struct Fence {
    /// A client bound to the holder's session.
    client: Client,
    /// The nodes that must exist, and their expected versions.
    checks: Vec<(ZPathBuf, i32)>,
}

impl GuardWatcher {
    /// Creates a watcher for the recipe or queue item at `path`. `holds` must not be empty.
    ///
    /// `checks` lists the nodes and versions that [`fenced_multi`](Self::fenced_multi) verifies.
    pub(crate) fn new(path: &str, holds: Vec<HoldWatcher>, checks: Vec<(ZPathBuf, i32)>) -> Self {
        let last = holds.last().expect("a guard holds at least one node");
        // No time limit covers a fenced multi, so it must not wait out a read-only server.
        let client = last.client.with_retry(unlimited_retry());
        let client = client.with_session(last.session);
        Self {
            path: path.into(),
            fence: Arc::new(Fence { client, checks }),
            hold_set: HoldSet::new(holds),
        }
    }

    /// Returns the watcher for the node that stands for the whole guard.
    pub(crate) fn last_hold(&self) -> &HoldWatcher {
        let holds = self.hold_set.holds();
        holds.last().expect("a guard holds at least one node")
    }

    /// If the session has expired or may have expired, attaches the reason to `error`.
    pub(super) fn add_loss_detail(&self, error: Error) -> Error {
        let hold = self.last_hold();
        error.with_loss_detail(&hold.client, hold.session)
    }

    /// Returns the current state of the lock, like [`Guard::state`](crate::Guard::state).
    ///
    /// The state becomes `Released` after all guards have been released or dropped.
    pub fn state(&self) -> LockState {
        self.hold_set.state()
    }

    /// Implements `Guard::safe_for`. Only a value that keeps the node alive may expose this.
    pub(crate) fn safe_for(&self) -> Duration {
        self.hold_set.safe_for()
    }

    /// Implements `Guard::expiring`, for any `margin`.
    pub(crate) fn expiring(&self, margin: Duration) -> BoxFuture<'static, ()> {
        Box::pin(self.hold_set.clone().expiring(margin))
    }

    /// Returns a client that is bound to the holder's session.
    pub(super) fn session_client(&self) -> &Client {
        &self.fence.client
    }

    pub(crate) fn recipe_path(&self) -> &str {
        &self.path
    }

    /// Fails as `run` would if it were called now.
    pub(crate) fn check_safe(&self) -> Result<(), Error> {
        let remaining = self.hold_set.time_until_stop(StopWhen::default());
        remaining
            .map(drop)
            .map_err(|stop| self.stop_error(stop, Outcome::NotDone))
    }

    pub(super) fn stop_error(&self, stop: StopReason, outcome: Outcome) -> Error {
        let kind = match stop {
            StopReason::Suspended => ErrorKind::Suspended,
            StopReason::MayHaveExpired => {
                for hold in self.hold_set.holds() {
                    if hold.client.safe_for().is_zero() && !hold.state().is_final() {
                        hold.log.on_deadline();
                    }
                }
                ErrorKind::MayHaveExpired
            }
            StopReason::Lost(loss) => ErrorKind::Lost(loss),
        };
        self.add_loss_detail(Error::new(self.recipe_path(), kind).with_stopped_work(outcome))
    }

    /// Returns a stream of changes to the lock's state. See
    /// [`Guard::state_changes`](crate::Guard::state_changes).
    pub fn state_changes(&self) -> Changes<LockState> {
        let source = (self.hold_set.clone(), None);
        Changes::buffered(source, next_state)
    }

    /// Waits until the state differs from `from`, and returns the new state.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn changed(&self, from: LockState) -> LockState {
        self.hold_set.next_state(Some(from)).await
    }

    /// Waits until the state is `Released` or `Lost`, and returns it.
    pub(crate) async fn ended(&self) -> LockState {
        let final_state = |state: LockState| state.is_final().then_some(state);
        self.hold_set.wait_for_state(final_state).await
    }

    /// Returns the path of the holder's node. See [`Guard::path`](crate::Guard::path).
    pub fn path(&self) -> ZPath<'_> {
        self.last_hold().path.as_path()
    }

    /// Returns the id of the session that acquired the lock.
    pub fn session_id(&self) -> SessionId {
        self.last_hold().session
    }

    /// Returns the fencing token for this acquisition. See
    /// [`Guard::fencing_token`](crate::Guard::fencing_token).
    pub fn fencing_token(&self) -> FencingToken {
        FencingToken::new(self.last_hold().token)
    }

    /// Starts a multi that commits only if the holder's node still exists. See
    /// [`Guard::fenced_multi`](crate::Guard::fenced_multi).
    pub fn fenced_multi(&self) -> Multi<'_> {
        let mut multi = self.fence.client.multi();
        for (path, version) in &self.fence.checks {
            multi.check(path).version(*version);
        }
        zk_client::__private::end_fence(&mut multi);
        multi
    }
}

async fn next_state(
    (hold_set, last): (HoldSet, Option<LockState>),
) -> Option<(LockState, (HoldSet, Option<LockState>))> {
    if last.is_some_and(LockState::is_final) {
        return None;
    }
    let state = hold_set.next_state(last).await;
    Some((state, (hold_set, Some(state))))
}
