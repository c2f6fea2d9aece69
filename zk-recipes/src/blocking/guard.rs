//! The guard of a blocking mutex or latch.

use std::marker::PhantomData;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::stream;
use zk_client::blocking::{Client, Multi, Receiver};
use zk_client::{CloseGuard, Outcome, SessionState};
use zk_proto::{ZPath, ZPathBuf};

use super::{block_on, wait_for_deletes};
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind, LockError, SHORTER_STEP_HINT};
use crate::guard::work::RunningWork;
use crate::guard::{FencingToken, GuardWatcher, LockState};

/// A thread's ownership of a blocking [mutex](super::InterProcessMutex), or of a term of a blocking
/// [latch](super::LeaderLatch).
///
/// Dropping the guard releases a mutex. If that frees it, the drop waits up to one second for the
/// server, so that the process can exit next. After that, or in async code, the release continues
/// in the background. [`release`](Self::release) also reports whether the lock was lost.
///
/// # Losing the lock
///
/// The lock is lost if the client is cut off for longer than its session timeout, and **nothing
/// interrupts your thread when that happens**. Protect the work in one of these ways:
///
/// * Split it into short steps, and call [`ensure_safe_for`](Self::ensure_safe_for) before each.
/// * If it runs outside the process, stop it at the notice from [`expiring`](Self::expiring).
/// * Record the [`FencingToken`] in the resource before the first read, and check it on every
///   write. Only this protects against a pause of the process between a check and its step.
/// * Write to ZooKeeper through [`fenced_multi`](Self::fenced_multi).
///
/// ```
/// # let server = zk_server_lite::ZkServer::start_blocking()?;
/// # let client = zk_recipes::blocking::Client::connect(server.connect_string())?;
/// # let mutex = zk_recipes::blocking::InterProcessMutex::new(&client, "/locks/report")?;
/// let guard = mutex.acquire()?;
/// let mut multi = guard.fenced_multi();
/// multi.create("/report", "done");
/// multi.commit()?; // fails if the lock is lost
/// guard.release()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Threads
///
/// Only the thread that acquired a guard can release it, so the guard is not `Send`. Scoped threads
/// can borrow it, and any thread can have a [`watcher`](Self::watcher).
///
/// ```compile_fail,E0277
/// fn release_elsewhere(guard: zk_recipes::blocking::Guard) {
///     std::thread::spawn(move || guard.release());
/// }
/// ```
#[must_use = "dropping the guard releases a lock immediately; a latch keeps leading, but its work \
              needs the guard to stop in time"]
pub struct Guard {
    held: Arc<Held>,
    /// Makes the guard `Sync` but not `Send`.
    _not_send: PhantomData<std::sync::MutexGuard<'static, ()>>,
}

debug_fields!(Guard, |guard| {
    path: guard.path(),
    fencing_token: guard.fencing_token(),
    state: guard.state()
});

/// One acquisition, which a thread's nested guards share. The fields are dropped in order.
#[derive(Debug)]
pub(super) struct Held {
    /// Whatever the thread does while it has the guard is work under that guard.
    running: RunningWork,
    pub(super) guard: crate::guard::Guard,
    /// Keeps `close` on another thread from ending the session in the middle of a step.
    close_guard: CloseGuard,
    cleanup: Cleanup,
}

/// Waits, when dropped, for the requests that dropping the rest of a [`Held`] has started.
#[derive(Debug)]
struct Cleanup {
    client: Client,
    /// The parent of the holder's node, or `None` if `release` has already waited for the delete.
    parent: Option<ZPathBuf>,
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        if let Some(parent) = &self.parent {
            wait_for_deletes(&self.client, parent.as_path(), async {});
        }
        // A closed client sends no deletes. Its last guard ends the session instead.
        if self.client.state() == SessionState::Closed {
            drop(self.client.close());
        }
    }
}

impl Guard {
    pub(super) fn new(client: &Client, guard: crate::guard::Guard) -> Result<Self, Error> {
        let Some(close_guard) = guard.client().defer_close() else {
            return Err(Error::closed(guard.client(), guard.recipe_path()));
        };
        Ok(Self::share(Arc::new(Held {
            running: RunningWork::new(guard.clone()),
            cleanup: Cleanup {
                client: client.clone(),
                parent: guard.path().parent().map(ZPath::to_owned),
            },
            guard,
            close_guard,
        })))
    }

    pub(super) fn share(held: Arc<Held>) -> Self {
        Self {
            held,
            _not_send: PhantomData,
        }
    }

    pub(super) fn downgrade(&self) -> Weak<Held> {
        Arc::downgrade(&self.held)
    }

    fn client(&self) -> &Client {
        &self.held.cleanup.client
    }

    /// Returns the path of the holder's node.
    pub fn path(&self) -> ZPath<'_> {
        self.held.guard.path()
    }

    /// Returns the fencing token, which is greater than any earlier holder's token.
    pub fn fencing_token(&self) -> FencingToken {
        self.held.guard.fencing_token()
    }

    /// Returns the state of the lock, as far as this client knows.
    pub fn state(&self) -> LockState {
        self.held.guard.state()
    }

    /// Returns a receiver of the current state and of each change, up to `Lost` or `Released`.
    pub fn state_changes(&self) -> Receiver<LockState> {
        self.client().receiver(self.held.guard.state_changes())
    }

    /// Returns a handle with which other threads can observe the lock without keeping it held.
    pub fn watcher(&self) -> GuardWatcher {
        self.held.guard.watcher()
    }

    /// Returns a new span with the lock's `path` and `token`. After
    /// `let _span = guard.span().entered();`, the thread's log events carry both.
    pub fn span(&self) -> tracing::Span {
        self.held.guard.span()
    }

    /// Returns how much longer the lock is guaranteed to be held. See the async
    /// [`safe_for`](crate::Guard::safe_for).
    pub fn safe_for(&self) -> Duration {
        self.held.guard.safe_for()
    }

    /// Checks that no other client can acquire the lock within `step`, without contacting the
    /// server.
    ///
    /// On a healthy connection, this succeeds for steps of up to a third of the session timeout.
    ///
    /// # Errors
    ///
    /// * [`Lost`](ErrorKind::Lost) if the lock is lost, the term has ended or the client is closed.
    /// * [`MayHaveExpired`](ErrorKind::MayHaveExpired) if the lock is not guaranteed for that long.
    ///   A later check can succeed again.
    /// * [`StepTooLong`](LockError::StepTooLong) if `step` is not shorter than the negotiated
    ///   session timeout, so that no check can succeed.
    pub fn ensure_safe_for(&self, step: Duration) -> Result<(), Error> {
        let guard = &self.held.guard;
        let session_timeout = guard.client().session_timeout();
        if step >= session_timeout {
            let error = LockError::StepTooLong {
                step,
                session_timeout,
            };
            return Err(Error::new(guard.recipe_path(), ErrorKind::Lock(error)));
        }
        let safe_for = self.safe_for();
        if safe_for > step {
            return Ok(());
        }
        let lost = guard.state_to_result(guard.state()).err();
        let lost = lost.filter(Error::is_lost);
        Err(lost.unwrap_or_else(|| {
            let error = Error::new(guard.recipe_path(), ErrorKind::MayHaveExpired);
            match safe_for {
                Duration::ZERO => guard.watcher().check_safe().err().unwrap_or(error),
                _ => error.with_hint(SHORTER_STEP_HINT),
            }
        }))
    }

    /// Returns a receiver that yields once the safety deadline is at most `margin` away, or the
    /// guard is lost or released, and then ends. See the async
    /// [`expiring`](crate::Guard::expiring).
    ///
    /// Any thread can wait on the receiver, which does not keep the lock. It checks the deadline
    /// only during a wait, so add the longest pause between two waits to `margin`.
    ///
    /// ```
    /// # let server = zk_server_lite::ZkServer::start_blocking()?;
    /// # let client = zk_recipes::blocking::Client::connect(server.connect_string())?;
    /// # let mutex = zk_recipes::blocking::InterProcessMutex::new(&client, "/locks/primary")?;
    /// # fn start_database() {}
    /// # fn is_shutting_down() -> bool { true }
    /// # fn stop_database() {}
    /// use std::time::Duration;
    /// use zk_recipes::zk_client::blocking::RecvError;
    ///
    /// let guard = mutex.acquire()?;
    /// let mut notice = guard.expiring(Duration::from_secs(2))?;
    /// start_database();
    /// while notice.recv_timeout(Duration::from_millis(100)) == Err(RecvError::TimedOut) {
    ///     if is_shutting_down() {
    ///         break;
    ///     }
    /// }
    /// stop_database();
    /// guard.release()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`MarginTooLong`](LockError::MarginTooLong) if `margin` exceeds a quarter of the negotiated
    /// session timeout.
    pub fn expiring(&self, margin: Duration) -> Result<Receiver<()>, Error> {
        self.held.guard.check_margin(margin)?;
        let notice = self.watcher().expiring(margin);
        Ok(self.client().receiver(stream::once(notice)))
    }

    /// Checks with the server that the holder's node exists and belongs to this session.
    ///
    /// # Errors
    ///
    /// The errors of the async [`verify`](crate::Guard::verify).
    pub fn verify(&self) -> Result<(), Error> {
        let guard = &self.held.guard;
        block_on(self.client(), guard.recipe_path(), guard.verify())
    }

    /// Starts a transaction that commits only if the lock is still held. See the async
    /// [`fenced_multi`](crate::Guard::fenced_multi).
    pub fn fenced_multi(&self) -> Multi<'_> {
        self.client().multi_from(self.held.guard.fenced_multi())
    }

    /// Releases this guard. If it is the thread's last guard for a mutex, this also releases the
    /// lock, and waits up to three seconds for the server to confirm that.
    ///
    /// Releasing a latch's guard [resigns](super::LeaderLatch::resign) its term, while dropping it
    /// leaves the latch the leader.
    ///
    /// # Errors
    ///
    /// The errors of the async [`release`](crate::Guard::release). After an error, including that
    /// for a call from async code, the release completes in the background.
    pub fn release(self) -> Result<(), Error> {
        let safe = self.ensure_safe_for(Duration::ZERO);
        let Some(mut held) = Arc::into_inner(self.held) else {
            return safe;
        };
        drop(held.running);
        let path = held.guard.recipe_path().to_owned();
        let result = block_on(&held.cleanup.client, path, held.guard.release());
        held.cleanup.parent = None;
        drop(held.close_guard);
        result.map_err(|error| match error.kind() {
            ErrorKind::InvalidArgument(_) => error.with_outcome(Outcome::Unknown),
            _ => error,
        })
    }
}
