//! [`Guard`], which keeps a lock, leases or leadership until it is released.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use tokio::task::coop;
use tokio::time::timeout;
use tracing::{Span, info_span};
use zk_client::{Client, Multi};
use zk_proto::{SessionId, ZPath};

use super::fencing_token::FencingToken;
use super::hold::Hold;
use super::location::WARNING_DELAY;
use super::revocations;
use super::share::{Leader, Share};
use super::state::LockState;
use super::watcher::GuardWatcher;
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind, LossReason};
use crate::operation::Operation;
use crate::stream::Changes;
use crate::znode::ANY_VERSION;

/// An RAII guard that represents ownership of a lock, semaphore leases or leadership.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::InterProcessMutex;
///
/// let mutex = InterProcessMutex::new(&client, "/locks/report")?;
/// let guard = mutex.acquire().await?;
/// assert!(guard.is_held());
///
/// // Expire the session, as the server would after a long disconnection.
/// server.expire_session(client.session_id());
/// guard.lost().await;
/// assert!(guard.release().await.is_err_and(|error| error.is_lost()));
/// # Ok(()) }
/// ```
///
/// # Releasing
///
/// * [`release`](Self::release) deletes the holder's node and reports the result.
/// * Dropping the guard passes the node to a background worker, which deletes it and retries after
///   a connection loss. Dropping never blocks, but waiters may get the lock slightly later.
/// * If the process crashes, the server deletes the node when the session expires.
///
/// Cloning a guard is cheap. The lock stays held until all clones, and all guards that
/// [reentered](crate::InterProcessMutex#reentrancy) it, are released or dropped.
///
/// # Detecting a lost lock
///
/// Owning a guard does not prove that you still hold the lock. The session can expire while your
/// code runs, and another process can then acquire the lock. Use these methods to protect your
/// work:
///
/// * [`state`](Self::state) returns `Held`, `Suspended` (disconnected, so ownership cannot be
///   confirmed) or `Lost` (permanent).
/// * [`run`](Self::run) cancels your work before another client can acquire the lock.
/// * [`spawn`](Self::spawn) does the same on a new task.
/// * [`spawn_blocking`](Self::spawn_blocking) runs code that cannot be canceled, and keeps the lock
///   until it returns. Such code checks [`safe_for`](Self::safe_for) before each step.
/// * [`expiring`](Self::expiring) gives notice to stop something outside the process, such as a
///   database or a child process.
/// * [`lost`](Self::lost) completes once the lock is known to be lost. By then, another client may
///   already have acquired the lock.
/// * [`fencing_token`](Self::fencing_token) lets the protected resource reject requests from a
///   former holder. This is the only protection against a paused process. For writes to ZooKeeper,
///   use [`fenced_multi`](Self::fenced_multi).
///
/// To observe the lock without keeping it held, use a [`watcher`](Self::watcher).
///
/// # Panics
///
/// [`release`](Self::release) and [`verify`](Self::verify) panic unless they run in a tokio runtime
/// that has timers enabled. Dropping a guard does not require a runtime.
#[derive(Clone)]
#[must_use = "dropping the guard releases a lock immediately; a latch keeps leading, but its work \
              needs the guard to stop in time"]
#[doc(alias = "MutexGuard")]
#[doc(alias = "Lease")]
pub struct Guard {
    inner: Arc<GuardInner>,
}

debug_fields!(Guard, |guard| {
    path: guard.path(),
    fencing_token: guard.fencing_token(),
    state: guard.state()
});

/// A reference to a guard that does not keep the lock held.
#[derive(Clone, Debug)]
pub(crate) struct WeakGuard(Weak<GuardInner>);

impl WeakGuard {
    pub(crate) fn upgrade(&self) -> Option<Guard> {
        self.0.upgrade().map(|inner| Guard { inner })
    }
}

/// State shared by a guard and its clones.
#[derive(Debug)]
struct GuardInner {
    shares: Vec<Arc<Share>>,
    watcher: GuardWatcher,
}

impl Guard {
    /// Creates a guard for the recipe at `path`. `shares` must not be empty.
    pub(crate) fn from_shares(path: impl AsRef<str>, shares: Vec<Arc<Share>>) -> Self {
        let holds: Vec<_> = shares.iter().map(|share| share.watcher()).collect();
        let checks: Vec<_> = holds
            .iter()
            .map(|hold| (hold.path.clone(), ANY_VERSION))
            .collect();
        let watcher = GuardWatcher::new(path.as_ref(), holds, checks);
        Self {
            inner: Arc::new(GuardInner { shares, watcher }),
        }
    }

    pub(crate) fn shares(&self) -> &[Arc<Share>] {
        &self.inner.shares
    }

    pub(crate) fn downgrade(&self) -> WeakGuard {
        WeakGuard(Arc::downgrade(&self.inner))
    }

    pub(super) fn holds(&self) -> impl Iterator<Item = &Hold> {
        self.shares().iter().map(|share| share.hold())
    }

    /// Returns the latch or selector whose term this guard belongs to.
    pub(super) fn leader(&self) -> Option<&Weak<dyn Leader>> {
        self.shares()[0].grant.leader.as_ref()
    }

    /// Cancels any work started with [`run`](Self::run), because the leader is stepping down.
    ///
    /// This affects all guards from the same acquisition. As usual, the nodes are deleted when the
    /// last guard is released or dropped.
    pub(crate) fn resign(&self) {
        self.holds().for_each(Hold::resign);
    }

    /// [Resigns](Self::resign), and warns if a guard still blocks the successor well afterward.
    pub(crate) fn end_term(&self) {
        if !self.state().is_final() {
            self.shares().iter().for_each(warn_if_kept);
        }
        self.resign();
    }

    /// Returns the guard if no other one holds its nodes, after which none can appear. Otherwise
    /// [stops](Self::end_term) the work under the others, which would block the successor.
    pub(crate) fn into_last(self) -> Option<Self> {
        // Unwrapping invalidates the weak references.
        let (is_unique, inner) = match Arc::try_unwrap(self.inner) {
            Ok(inner) => (true, Arc::new(inner)),
            Err(inner) => (false, inner),
        };
        let guard = Self { inner };
        if is_unique && guard.shares().iter().all(Share::is_last) {
            return Some(guard);
        }
        guard.end_term();
        None
    }

    /// Returns a handle that observes this guard's state without keeping the lock held.
    ///
    /// The handle is cheap to clone and can be passed to tasks that do not own the guard.
    pub fn watcher(&self) -> GuardWatcher {
        self.inner.watcher.clone()
    }

    /// Returns the path of the holder's node.
    ///
    /// If the guard holds several nodes, this is the last one in the order of
    /// [`fencing_tokens`](Self::fencing_tokens).
    pub fn path(&self) -> ZPath<'_> {
        self.inner.watcher.path()
    }

    /// Returns the id of the session that acquired the lock.
    pub fn session_id(&self) -> SessionId {
        self.inner.watcher.session_id()
    }

    /// Returns the fencing token for this acquisition.
    ///
    /// For an exclusive lock, the token is greater than any earlier holder's token.
    pub fn fencing_token(&self) -> FencingToken {
        self.inner.watcher.fencing_token()
    }

    /// Returns the fencing token of each node that this guard holds.
    ///
    /// An [`InterProcessMultiLock`](crate::locks::InterProcessMultiLock) guard has one token per
    /// lock, in the order that the locks were added. The tokens of different locks increase
    /// independently, so give each resource the token of the lock that protects it.
    pub fn fencing_tokens(&self) -> Vec<FencingToken> {
        self.holds()
            .map(|hold| FencingToken::new(hold.token()))
            .collect()
    }

    /// Returns the current state of the lock, as far as this client knows.
    pub fn state(&self) -> LockState {
        self.inner.watcher.state()
    }

    /// Returns `true` if the state is [`Held`](LockState::Held), rather than suspended or lost.
    #[doc(alias = "isAcquiredInThisProcess")]
    #[doc(alias = "isOwnedByCurrentThread")]
    pub fn is_held(&self) -> bool {
        self.state() == LockState::Held
    }

    /// Returns how much longer the lock is guaranteed to be held, even if every server stops
    /// responding.
    ///
    /// The result is zero if the lock is lost or might already be held by another client. While a
    /// quorum keeps confirming the session, the deadline keeps moving forward and the result stays
    /// above a third of the session timeout. Call this again before each step of the work.
    ///
    /// This method does not contact the server, never blocks, and can be called from any thread.
    /// Use it to stop [blocking work](Self::spawn_blocking), which `run` cannot cancel. It is also
    /// zero once the work should stop because leadership has ended or the client is closed.
    ///
    /// The result refers to the session that acquired this guard, even if the client has since
    /// opened a new one. The caveats of [`run`](Self::run) apply.
    pub fn safe_for(&self) -> Duration {
        self.inner.watcher.safe_for()
    }

    /// Returns a stream that yields the current state, followed by each change.
    ///
    /// Use it in a `select!` that needs to react to suspension and recovery as well as loss.
    ///
    /// The stream ends after yielding `Lost` or `Released`.
    pub fn state_changes(&self) -> Changes<LockState> {
        self.inner.watcher.state_changes()
    }

    /// Checks with the server that the holder's node exists and belongs to this session.
    ///
    /// If the lock is suspended, this waits until the client knows whether it is still held, or
    /// until the client's retry policy gives up.
    ///
    /// # Errors
    ///
    /// * [`Lost`](ErrorKind::Lost) if the lock is lost.
    /// * [`Suspended`](ErrorKind::Suspended) if the lock is suspended when the check completes.
    /// * [`Request`](ErrorKind::Request) if the server rejects the read or is
    ///   [unreachable](Error::is_unreachable).
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn verify(&self) -> Operation<'_, ()> {
        Operation::read(self.client(), self.recipe_path(), async {
            let mut state = LockState::Held;
            for hold in self.holds() {
                let failed = |error| Error::from_client(self.recipe_path(), error);
                state = state.worst(hold.verify().await.map_err(failed)?);
            }
            self.state_to_result(state)
        })
    }

    pub(crate) fn recipe_path(&self) -> &str {
        self.inner.watcher.recipe_path()
    }

    pub(crate) fn state_to_result(&self, state: LockState) -> Result<(), Error> {
        let path = self.recipe_path();
        match state {
            LockState::Held => Ok(()),
            LockState::Suspended => Err(Error::new(path, ErrorKind::Suspended)),
            LockState::Lost(loss) => {
                Err(self.inner.watcher.add_loss_detail(Error::lost(path, loss)))
            }
            // This guard still exists, so `Released` can only mean that the server rejected a
            // release.
            LockState::Released => Err(Error::lost(path, LossReason::NodeDeleted)),
        }
    }

    /// Waits until the lock is known to be lost, and returns the reason.
    ///
    /// This never completes unless the lock is lost. By the time it completes, another client may
    /// already hold the lock, so use [`run`](Self::run) if your work must stop before the next
    /// holder starts.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn lost(&self) -> LossReason {
        self.wait_lost().await
    }

    fn wait_lost(&self) -> BoxFuture<'_, LossReason> {
        let loss = |state| match state {
            LockState::Lost(loss) => Some(loss),
            _ => None,
        };
        Box::pin(self.inner.watcher.hold_set.wait_for_state(loss))
    }

    /// Starts a multi that commits only if the holder's node still exists.
    ///
    /// This makes writes to ZooKeeper safe even if the process has been paused. The multi begins
    /// with one check per held node, and is sent only in the session that acquired the lock.
    ///
    /// If a node is gone or that session has expired, the commit's error
    /// [`is_fenced`](zk_client::MultiError::is_fenced). Converted to an [`Error`], it
    /// [`is_lost`](Error::is_lost).
    pub fn fenced_multi(&self) -> Multi<'_> {
        self.inner.watcher.fenced_multi()
    }

    /// Returns a stream of requests from other clients to release the lock.
    ///
    /// Each call returns an independent stream. If a request is already pending, the stream yields
    /// it first. See [`Revoker`](crate::locks::Revoker).
    ///
    /// Requests in quick succession may be coalesced. The stream ends when the lock is lost or
    /// released, and does not keep the lock held.
    #[doc(alias = "makeRevocable")]
    pub fn revocations(&self) -> Changes<()> {
        let hold = self.inner.watcher.last_hold();
        revocations::revocations(hold.data.clone(), hold.state.clone())
    }

    /// Returns a new `zk_guard` span with the lock's `path` and `token`.
    ///
    /// [`run`](Self::run), [`spawn`](Self::spawn), [`spawn_blocking`](Self::spawn_blocking) and
    /// `with_lock` enter such a span for you. Use this for work that runs outside them.
    pub fn span(&self) -> Span {
        info_span!("zk_guard", path = %self.recipe_path(), token = %self.fencing_token())
    }

    /// Like [`span`](Self::span), but without a parent, because tasks can spawn each other forever.
    pub(super) fn task_span(&self) -> Span {
        let path = self.recipe_path();
        let token = self.fencing_token();
        info_span!(parent: None, "zk_guard", %path, %token)
    }

    /// Returns the client that acquired the lock.
    ///
    /// Its writes are not fenced: they commit even after the lock is lost. Use
    /// [`fenced_multi`](Self::fenced_multi) for data that the lock protects.
    pub fn client(&self) -> &Client {
        let last = self.shares().last();
        last.expect("a guard holds at least one node").user_client()
    }

    /// Releases the lock and waits for the server to confirm the release.
    ///
    /// The call waits for up to three seconds by [default](Operation#shutdown), but the delete is
    /// retried in the background until the session ends. If the guard holds several nodes, they are
    /// released in reverse order.
    ///
    /// The lock stays held if other guards or [spawned](Self::spawn) tasks remain. This call does
    /// not wait for them, but fails as [`run`](Self::run) does if the lock is or may be lost.
    ///
    /// Releasing a leader's guard also ends its term, as [`resign`](crate::LeaderLatch::resign) or
    /// [`interrupt_leadership`](crate::LeaderSelector::interrupt_leadership) does. Dropping it does
    /// not.
    ///
    /// # Errors
    ///
    /// If a node cannot be released, the remaining nodes are still released, and the first error is
    /// returned.
    ///
    /// * [`Lost`](ErrorKind::Lost) if the lock was already lost, or the session ended before a
    ///   server confirmed the delete. Another client may have held the lock before this call. No
    ///   cleanup is needed: the node is deleted when its session expires, or by the background
    ///   worker if the client reconnects first.
    /// * [`Request`](ErrorKind::Request) if the server rejects the delete. The node blocks other
    ///   contenders until a retry in the background succeeds.
    /// * An [unreachable](Error::is_unreachable) error if no server confirms the delete in time. No
    ///   cleanup is needed.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, the background worker completes the release.
    pub fn release(self) -> Operation<'static, ()> {
        if let Some(leader) = self.leader().and_then(Weak::upgrade) {
            leader.resign(&self.shares()[0]);
        }
        let client = self.client().clone();
        let path = self.recipe_path().to_owned();
        Operation::shutdown(&client, path, self.release_nodes())
    }

    /// Like [`release`](Self::release), but waits until the delete is confirmed or the session
    /// ends.
    pub(crate) async fn release_nodes(self) -> Result<(), Error> {
        let watcher = self.watcher();
        let path = watcher.recipe_path();
        // Resigning does not count as a loss here. The node still blocks the successor, so it must
        // be deleted.
        let ignore_resignation = |error: Error| match error.kind() {
            ErrorKind::Lost(LossReason::Resigned) => Ok(()),
            _ => Err(error),
        };
        // If several guards are released concurrently, `into_inner` succeeds for exactly one of
        // them.
        let shares = Arc::into_inner(self.inner).map_or_else(Vec::new, |inner| inner.shares);
        let holds = shares.into_iter().rev().filter_map(Share::into_hold);
        // The deletes are pipelined, so that any number of them fits in the default timeout.
        let deletes: Vec<_> = holds
            .map(|hold| async move {
                if let LockState::Lost(loss) = hold.watcher().state() {
                    ignore_resignation(Error::lost(path, loss))?;
                }
                let released = hold.release().await;
                released.map_err(|error| Error::from_holder(hold.user_client(), path, error))
            })
            .collect();
        let kept = if deletes.len() < watcher.hold_set.holds().len() {
            // No delete will confirm the nodes that other guards keep.
            watcher.check_safe().or_else(ignore_resignation)
        } else {
            Ok(())
        };
        let results = coop::unconstrained(join_all(deletes)).await;
        let released = kept.and_then(|()| results.into_iter().collect());
        released.map_err(|error| watcher.add_loss_detail(error))
    }
}

/// Discarding an acquisition must trigger `unused_must_use`. The first example shows that the
/// others fail for no other reason.
///
/// ```no_run
/// #![deny(unused_must_use)]
/// # use zk_recipes::{locks::*, *};
/// # async fn f(mutex: InterProcessMutex, semaphore: InterProcessSemaphoreV2) -> Result<(), Error> {
/// # let timeout = std::time::Duration::ZERO;
/// # let multi = InterProcessMultiLock::builder().build()?;
/// let _guard = mutex.acquire_timeout(timeout).await?;
/// let _guard = mutex.try_acquire().await?;
/// let _guard = semaphore.acquire_many_timeout(2, timeout).await?;
/// let _guard = multi.try_acquire().await?;
/// # Ok(()) }
/// ```
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// # use zk_recipes::{locks::*, *};
/// # async fn f(mutex: InterProcessMutex) -> Result<(), Error> {
/// mutex.acquire_timeout(std::time::Duration::ZERO).await?;
/// # Ok(()) }
/// ```
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// # use zk_recipes::{locks::*, *};
/// # async fn f(mutex: InterProcessMutex) -> Result<(), Error> {
/// mutex.try_acquire().await?;
/// # Ok(()) }
/// ```
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// # use zk_recipes::{locks::*, *};
/// # async fn f(semaphore: InterProcessSemaphoreV2) -> Result<(), Error> {
/// semaphore.acquire_many_timeout(2, std::time::Duration::ZERO).await?;
/// # Ok(()) }
/// ```
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// # use zk_recipes::{locks::*, *};
/// # async fn f(multi: InterProcessMultiLock) -> Result<(), Error> {
/// multi.try_acquire().await?;
/// # Ok(()) }
/// ```
#[cfg(doctest)]
struct DiscardedAcquisitions;

/// Warns if a guard still keeps the node of `share` after [`WARNING_DELAY`].
fn warn_if_kept(share: &Arc<Share>) {
    // The state is final once the term has ended, so only the references show what is kept.
    let grant = Arc::downgrade(&share.grant);
    let mut state = share.hold().watcher().state.clone();
    let check = Box::pin(async move {
        // The channel closes soon after the release, which ends this task early.
        let _ = timeout(WARNING_DELAY, state.wait_for(|_| false)).await;
        let Some(grant) = grant.upgrade() else {
            return;
        };
        let hold = grant.hold.watcher();
        // Otherwise the node has gone with its session.
        if hold.connection.state().session() == Some(hold.session) {
            hold.log.on_outlived_term();
        }
    });
    share.hold().watcher().log.spawn_check(check);
}
