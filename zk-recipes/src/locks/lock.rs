//! Code shared by all queue-based locks.
//!
//! This module provides the common lock type, which decides whether a call reenters the lock or
//! joins its queue, and the macros that generate each lock's public methods.
//!
//! Each lock type stores a [`QueueLock`] in a field named `lock` and gets its methods from
//! [`acquiring`]. Waiting in the queue is in [`contender`], and holding the lock is in
//! [`guard`](crate::guard).

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::task::coop;
use zk_client::__private::BoxFuture;
use zk_client::Outcome;
use zk_proto::ZPath;

use crate::contender;
use crate::contender::participant::Explanation;
use crate::contender::wait_queue::WaitQueue;
use crate::error::{Error, ErrorKind, LockError};
use crate::guard::hold::Hold;
use crate::guard::local_turn::LocalTurn;
use crate::guard::reentrancy::{self, Grant, Level, Location, Lock, LockKind, Share, deepest};
use crate::guard::run::Runner;
use crate::guard::supervisor::{PollWork, Supervisor, poll_supervised};
use crate::guard::{Guard, LockState};
use crate::operation::Operation;
use crate::session::{AttemptError, WaitTimeout};
use crate::telemetry::LockInfo;

/// How long `with_lock` waits for the server to confirm the release.
///
/// The wait is short because the work's output is ready, and the release continues in the
/// background anyway.
const RELEASE_WAIT: Duration = Duration::from_secs(1);

/// A mutex, or the read or write half of a read-write lock.
#[derive(Clone, Debug)]
pub(super) struct QueueLock {
    pub(super) queue: Arc<WaitQueue>,
    location: Location,
    lock: Arc<Lock>,
    /// Whether the lock belongs to a [`KeyedMutex`](crate::locks::KeyedMutex).
    pub(super) is_keyed: bool,
}

impl QueueLock {
    pub(super) fn new(queue: WaitQueue, kind: LockKind) -> Self {
        Self {
            location: Location::new(&queue.client, queue.path()),
            lock: Arc::new(Lock {
                kind,
                names: queue.rules.markers(),
                path: queue.path.clone(),
                client: queue.client.clone(),
                user_client: queue.user_client.clone(),
            }),
            queue: Arc::new(queue),
            is_keyed: false,
        }
    }

    pub(super) fn path(&self) -> ZPath<'_> {
        self.queue.path()
    }

    fn info(&self) -> LockInfo<'_> {
        LockInfo {
            kind: match self.lock.kind {
                LockKind::Mutex => "mutex",
                LockKind::Read => "read",
                LockKind::Write => "write",
            },
            path: self.path(),
            is_keyed: self.is_keyed,
        }
    }

    pub(super) fn explain(&self) -> Operation<'_, Explanation> {
        self.queue.explain()
    }

    pub(super) fn acquire(&self) -> BoxFuture<'_, Result<Guard, Error>> {
        Box::pin(async move {
            let _pending = self.begin_acquire().await?;
            if reentrancy::count_enclosing(|share| self.waits_for(share)) > 0 && !self.can_reenter()
            {
                let hint = "a leader's job or a mutex with other lock names cannot be reentered; \
                            make this call outside it";
                return Err(self.error(LockError::WouldDeadlock).with_hint(hint));
            }
            let timeout = WaitTimeout::default();
            let join_queue = || contender::acquire(&self.queue, &timeout);
            let guard = self.attempt(&timeout, join_queue).await?;
            Ok(guard.expect("an untimed wait does not time out"))
        })
    }

    pub(super) fn acquire_timeout(&self, timeout: Duration) -> BoxFuture<'_, Result<Guard, Error>> {
        Box::pin(async move {
            let _pending = self.begin_acquire().await?;
            let (queue, timeout) = (&self.queue, WaitTimeout::new(timeout));
            let attempt = self.attempt(&timeout, || contender::acquire(queue, &timeout));
            timeout
                .wait(&queue.client, queue.path.as_str(), attempt)
                .await
        })
    }

    pub(super) fn try_acquire(&self) -> Operation<'_, Guard> {
        Operation::read(&self.queue.user_client, self.queue.path.as_str(), async {
            let _pending = self.begin_acquire().await?;
            let timeout = WaitTimeout::new(Duration::ZERO);
            let guard = self.attempt(&timeout, || contender::try_acquire(&self.queue));
            let timed_out = || Error::timed_out(self.path(), Duration::ZERO);
            guard.await?.ok_or_else(timed_out)
        })
    }

    /// Returns whether a new contender would queue behind `share`.
    pub(super) fn waits_for(&self, share: &Share) -> bool {
        self.queue.contains(&self.location, share)
    }

    async fn begin_acquire(&self) -> Result<Option<reentrancy::Pending>, Error> {
        let is_writer = |share: &Share| self.held_kind(share) == Some(LockKind::Write);
        // Readers need not exclude each other.
        if self.lock.kind == LockKind::Read && reentrancy::held(is_writer).shares.is_empty() {
            return Ok(None);
        }
        let pending = reentrancy::begin_acquire(&self.location).await;
        pending.map_err(|error| self.error(error))
    }

    /// Reenters the lock if the caller holds it, and otherwise runs `join_queue`. Returns `None` on
    /// timeout.
    async fn attempt<F>(
        &self,
        timeout: &WaitTimeout,
        join_queue: impl FnOnce() -> F,
    ) -> Result<Option<Guard>, Error>
    where
        F: Future<Output = Result<Option<Hold>, AttemptError>>,
    {
        coop::consume_budget().await;
        if self.can_reenter() {
            return Box::pin(self.reenter(timeout)).await;
        }
        // The wait is large. Boxing it keeps deeply nested calls from overflowing the stack.
        let wait = Box::pin(async {
            if !self.is_keyed {
                return join_queue().await;
            }
            let turn = tokio::select! {
                biased;
                turn = LocalTurn::wait(&self.queue.client, &self.location.path) => turn,
                () = timeout.expired() => return Ok(None),
            };
            let hold = join_queue().await?;
            Ok(hold.inspect(|hold| hold.keep_until_ended(turn)))
        });
        let wait = pin!(wait);
        let hold = tokio::select! {
            biased;
            hold = self.info().wait(wait) => hold,
            never = self.location.warn_of_self_wait(0, timeout.is_unlimited()) => never,
        };
        let hold = hold.map_err(|error| {
            Error::from_attempt(self.path(), error).with_outcome(Outcome::NotDone)
        })?;
        let level = Level::outermost(self.lock.kind != LockKind::Read);
        Ok(hold.map(|hold| self.first_guard(hold, level)))
    }

    fn error(&self, error: LockError) -> Error {
        Error::new(self.queue.path.as_str(), ErrorKind::Lock(error))
    }

    /// Returns which side of this lock `share` holds, or `None` if it holds a different lock.
    fn held_kind(&self, share: &Share) -> Option<LockKind> {
        let (own, held) = (&self.lock, share.grant.lock.as_ref()?);
        let is_same_lock = match (own.kind, held.kind) {
            // Mutexes with different lock names do not exclude the same contenders.
            (LockKind::Mutex, LockKind::Mutex) => own.names == held.names,
            (LockKind::Mutex, _) | (_, LockKind::Mutex) => false,
            _ => true,
        };
        (self.location == share.grant.location && is_same_lock).then_some(held.kind)
    }

    /// Returns whether an enclosing guard or `reentrant` scope holds either side of this lock.
    fn can_reenter(&self) -> bool {
        let held = reentrancy::held(|share| self.held_kind(share).is_some());
        !held.shares.is_empty()
    }

    /// Reenters the lock, after waiting for concurrent nested acquisitions. Returns `None` on
    /// timeout.
    ///
    /// A suspended lock is reentered too. Its node may still exist, and would block a new one.
    async fn reenter(&self, timeout: &WaitTimeout) -> Result<Option<Guard>, Error> {
        let held = reentrancy::held(|share| self.held_kind(share).is_some());
        let mut shares = held.shares.iter();
        let same_side = shares.find(|share| self.held_kind(share) == Some(self.lock.kind));
        let exclusive = held.shares.iter().find(|share| share.is_exclusive());
        let Some(share) = same_side.or(exclusive) else {
            return Err(self.error(LockError::UpgradeWouldDeadlock));
        };
        let mut level = Arc::clone(deepest(&held.shares));
        // Readers exclude each other only while they are nested in the write lock.
        if exclusive.is_some() {
            // That work may run until the scope ends it, so the scope must not wait for it.
            if level.has_counted_work() && reentrancy::is_in_scope() {
                return Err(self.error(LockError::ConcurrentWork));
            }
            let outer = Guard::from_shares(self.path(), vec![Arc::clone(share)]);
            let (depth, is_untimed) = (level.depth + 1, timeout.is_unlimited());
            let inner = tokio::select! {
                biased;
                inner = level.enter() => inner,
                // The error is returned below.
                _ = outer.lost() => Level::outermost(false),
                () = timeout.expired() => return Ok(None),
                never = self.location.warn_of_self_wait(depth, is_untimed) => never,
            };
            if !held.is_counted {
                level = inner;
            }
        }
        let watcher = share.hold().watcher();
        if let LockState::Lost(loss) = watcher.state() {
            let error = Error::lost(self.path(), loss);
            let error = error.with_loss_detail(&watcher.client, watcher.session);
            return Err(error.with_hint("drop its guards, then acquire it again"));
        }
        if same_side.is_none()
            && let Some(reader) = Box::pin(self.downgrade(share)).await?
        {
            return Ok(Some(self.first_guard(reader, level)));
        }
        let (grant, view) = (Arc::clone(&share.grant), Arc::clone(&self.lock));
        let share = Share::acquired(grant, level, Some(view));
        if !held.is_counted {
            reentrancy::record(&share);
        }
        Ok(Some(Guard::from_shares(self.path(), vec![share])))
    }

    /// Acquires this read lock at the queue position of `writer`. Returns `None` if the position
    /// cannot be shared.
    ///
    /// The reader has its own node, so that it admits other readers once the writer is released.
    pub(super) async fn downgrade(&self, writer: &Share) -> Result<Option<Hold>, Error> {
        let hold = contender::downgrade(&self.queue, writer.hold()).await;
        hold.map_err(|error| Error::from_attempt(self.path(), error))
    }

    /// Returns the first guard for a node of this lock.
    pub(super) fn first_guard(&self, hold: Hold, level: Arc<Level>) -> Guard {
        hold.report_as(self.info());
        let grant = Arc::new(Grant {
            hold,
            location: self.location.clone(),
            lock: Some(Arc::clone(&self.lock)),
        });
        let share = Share::acquired(grant, level, None);
        reentrancy::record(&share);
        Guard::from_shares(self.path(), vec![share])
    }
}

/// Runs `work` in `section`.
///
/// This is compiled for each call site, so it is a hand-written future that does as little as
/// possible. The box also keeps the future's size from multiplying with each nested call.
pub(super) fn with_lock<W: IntoFuture>(
    section: Section<'_>,
    work: impl FnOnce(Guard) -> W,
) -> impl Future<Output = Result<W::Output, Error>> {
    WithLock {
        work: Some(Box::pin(async { work(reentrancy::current_guard()).await })),
        pending: Pending {
            section,
            result: None,
        },
    }
}

struct WithLock<'a, F, T> {
    /// Dropped first, because the section holds the lock.
    work: Option<Pin<Box<F>>>,
    pending: Pending<'a, T>,
}

impl<F, T> Unpin for WithLock<'_, F, T> {}

impl<F: Future<Output = T>, T> Future for WithLock<'_, F, T> {
    type Output = Result<T, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        if let Some(work) = &mut this.work {
            ready!(this.pending.poll_work(cx, work.as_mut()));
            this.work = None;
        }
        this.pending.poll_release(cx)
    }
}

/// A section, and the result that it returns after the release.
struct Pending<'a, T> {
    result: Option<Result<T, Error>>,
    section: Section<'a>,
}

impl<T> Pending<'_, T> {
    fn poll_work(
        &mut self,
        cx: &mut Context<'_>,
        work: Pin<&mut dyn Future<Output = T>>,
    ) -> Poll<()> {
        self.result = Some(ready!(poll_supervised(&mut self.section, cx, work)));
        Poll::Ready(())
    }

    fn poll_release(&mut self, cx: &mut Context<'_>) -> Poll<Result<T, Error>> {
        ready!(self.section.poll_release(cx));
        Poll::Ready(self.result.take().expect("polled after completion"))
    }
}

/// The progress of a critical section.
pub(super) enum Section<'a> {
    Acquiring(BoxFuture<'a, Result<Guard, Error>>),
    Running(Guard, Runner),
    Releasing(BoxFuture<'static, ()>),
    Done,
}

impl Supervisor for Section<'_> {
    fn poll(&mut self, cx: &mut Context<'_>, work: PollWork<'_>) -> Poll<Result<(), Error>> {
        if let Self::Acquiring(acquire) = self {
            let _uncounted = reentrancy::enter_uncounted();
            let guard = ready!(acquire.as_mut().poll(cx))?;
            let runner = Runner::new(&guard);
            *self = Self::Running(guard, runner);
        }
        // Moved out during the poll, so that a panic in the work releases the lock.
        let Self::Running(guard, mut runner) = std::mem::replace(self, Self::Done) else {
            panic!("`with_lock` polled after a panic");
        };
        let poll = runner.poll(cx, work);
        *self = Self::Running(guard, runner);
        poll
    }
}

impl Section<'_> {
    fn poll_release(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Self::Running(guard, _) = self
            && guard.is_held()
        {
            *self = Self::Releasing(Box::pin(release(guard.clone())));
        }
        if let Self::Releasing(release) = self {
            ready!(release.as_mut().poll(cx));
        }
        *self = Self::Done;
        Poll::Ready(())
    }
}

async fn release(guard: Guard) {
    if let Err(error) = guard.release().timeout(RELEASE_WAIT).await {
        let path = error.path();
        if error.is_unreachable() {
            tracing::debug!(path, %error, "releasing the lock in the background");
        } else {
            tracing::warn!(path, %error, "failed to release the lock after its work ended");
        }
    }
}

/// Implements `with_lock` and its variants in terms of the type's `acquire` methods.
macro_rules! scoped_locking {
    ($type:ty) => {
        impl $type {
            /// Calls [`acquire`](Self::acquire), runs `work` as [`Guard::run`](crate::Guard::run)
            /// does, and releases the guard.
            ///
            /// `work` receives a clone of the guard, so releasing that early has no effect. Use it
            /// to [spawn](crate::Guard::spawn) tasks or to run
            /// [blocking code](crate::Guard::spawn_blocking).
            ///
            /// Once `work` has finished, its output is returned even if the release fails. The call
            /// waits up to a second for the release, which then continues in the background.
            ///
            /// # Errors
            ///
            /// The errors of [`acquire`](Self::acquire) and [`Guard::run`](crate::Guard::run). The
            /// [outcome](crate::Error::outcome) is `NotDone` if `work` was not called, and
            /// `Unknown` otherwise.
            ///
            /// # Cancellation
            ///
            /// Dropping the future drops `work` or its output. The guard is released in the
            /// background, once any work spawned through it has stopped.
            pub fn with_lock<F, W>(
                &self,
                work: F,
            ) -> impl Future<Output = Result<W::Output, crate::error::Error>>
            where
                F: FnOnce(crate::guard::Guard) -> W,
                W: IntoFuture,
            {
                super::lock::with_lock(self.section(None), work)
            }

            /// Like [`with_lock`](Self::with_lock), but waits only as long as
            /// [`acquire_timeout`](Self::acquire_timeout).
            ///
            /// The timeout never applies to `work`. In contrast, `tokio::time::timeout` around
            /// `with_lock` can cut the work short. With a zero timeout, `work` runs only if the
            /// lock is free.
            ///
            /// # Errors
            ///
            /// The errors of [`acquire_timeout`](Self::acquire_timeout) and
            /// [`Guard::run`](crate::Guard::run).
            ///
            /// # Cancellation
            ///
            /// Same as [`with_lock`](Self::with_lock).
            pub fn with_lock_timeout<F, W>(
                &self,
                timeout: std::time::Duration,
                work: F,
            ) -> impl Future<Output = Result<W::Output, crate::error::Error>>
            where
                F: FnOnce(crate::guard::Guard) -> W,
                W: IntoFuture,
            {
                super::lock::with_lock(self.section(Some(timeout)), work)
            }

            fn section(&self, timeout: Option<std::time::Duration>) -> super::lock::Section<'_> {
                super::lock::Section::Acquiring(match timeout {
                    None => Box::pin(self.acquire()),
                    Some(timeout) => Box::pin(self.acquire_timeout(timeout)),
                })
            }
        }
    };
}
pub(super) use scoped_locking;

/// Implements the methods common to all locks and semaphores.
///
/// `$what` and `$who` are inserted into the generated docs. `$what` names the resource being
/// acquired, such as "a lease". `$who` begins the summary line of the `participants` method.
macro_rules! acquiring {
    ($type:ty, $what:literal, $who:literal) => {
        $crate::locks::lock::scoped_locking!($type);

        impl $type {
            /// Returns the path under which contenders create their nodes.
            pub fn path(&self) -> zk_proto::ZPath<'_> {
                self.lock.path()
            }

            #[doc = concat!("Acquires ", $what, ", waiting in FIFO order until it is available.")]
            ///
            /// The call keeps waiting while the client is disconnected or connected to a read-only
            /// server. It also keeps waiting after session expiry, unless the builder's
            /// `fail_on_session_loss` option is set.
            ///
            /// # Errors
            ///
            /// * [`Closed`](crate::error::ErrorKind::Closed) if the client is closed.
            /// * [`Request`](crate::error::ErrorKind::Request) if the server rejects a request, for
            ///   example because of an ACL or a quota, or if the session has [too
            ///   many](zk_client::ErrorKind::TooManyEphemerals) ephemeral nodes.
            /// * [`Lost`](crate::error::ErrorKind::Lost) if `fail_on_session_loss` is set and the
            ///   session ends or the queue node is deleted during the wait.
            /// * [`RecipeConflict`](crate::error::ErrorKind::RecipeConflict) if an incompatible
            ///   recipe is already using the path.
            /// * [`Lost`](crate::error::ErrorKind::Lost) if the call would
            ///   [reenter](crate::InterProcessMutex#reentrancy) a lock that has been lost.
            /// * [`UpgradeWouldDeadlock`](crate::error::LockError::UpgradeWouldDeadlock) if the
            ///   call is for a write lock and the caller holds only the read lock.
            /// * [`WouldDeadlock`](crate::error::LockError::WouldDeadlock) if the caller is the
            ///   work of a guard that blocks it and cannot be reentered. Timed calls just time out.
            /// * The errors for [concurrency](crate::locks::reentrant#concurrency) inside
            ///   `reentrant`.
            ///
            /// # Panics
            ///
            /// Panics if polled outside a tokio runtime, because the guard is monitored by a
            /// background task. If the runtime shuts down before the guard is dropped, the guard is
            /// marked as lost with the reason
            /// [`RuntimeShutdown`](crate::guard::LossReason::RuntimeShutdown).
            ///
            /// # Cancellation
            ///
            /// Cancel safe. If the future is dropped, the caller loses its place in the queue and
            /// its node is deleted in the background. In a `select!` loop, [pin the
            /// future](crate#cancellation) outside the loop.
            pub async fn acquire(&self) -> Result<crate::guard::Guard, crate::error::Error> {
                self.lock.acquire().await
            }

            /// Like [`acquire`](Self::acquire), but leaves the queue and fails after `timeout`.
            ///
            /// The timeout applies only to time spent waiting for holders, for earlier waiters, or
            /// for a connection. Time spent waiting for server replies is not counted, so a
            /// connected client can acquire an uncontended lock even with a zero timeout.
            ///
            /// If the server is unresponsive, the call waits for replies for up to five extra
            /// seconds in total. It then fails and leaves the queue in the background.
            ///
            /// # Errors
            ///
            /// * [`TimedOut`](crate::error::ErrorKind::TimedOut) if other contenders block the
            ///   caller until the timeout.
            /// * An [unreachable](crate::Error::is_unreachable) error if no server responds in
            ///   time.
            /// * The errors of [`acquire`](Self::acquire).
            ///
            /// # Cancellation
            ///
            /// Same as [`acquire`](Self::acquire).
            pub async fn acquire_timeout(
                &self,
                timeout: std::time::Duration,
            ) -> Result<crate::guard::Guard, crate::error::Error> {
                self.lock.acquire_timeout(timeout).await
            }

            #[doc = concat!("Acquires ", $what, " if it is available now.")]
            ///
            /// This method waits for server replies, but never for other contenders.
            ///
            /// # Errors
            ///
            /// * [`TimedOut`](crate::error::ErrorKind::TimedOut) if another contender blocks the
            ///   caller.
            /// * An [unreachable](crate::Error::is_unreachable) error if the client's retry policy
            ///   gives up.
            /// * The errors of [`acquire`](Self::acquire).
            ///
            /// # Cancellation
            ///
            /// Same as [`acquire`](Self::acquire).
            pub fn try_acquire(&self) -> crate::operation::Operation<'_, crate::guard::Guard> {
                self.lock.try_acquire()
            }

            #[doc = concat!($who, ", in queue order.")]
            ///
            /// The list is a snapshot. It is not updated when participants join or leave.
            ///
            /// # Errors
            ///
            /// * [`Closed`](crate::error::ErrorKind::Closed) if the client is closed.
            /// * [`Request`](crate::error::ErrorKind::Request) if the client is not allowed to list
            ///   the path, or its retry policy gives up.
            ///
            /// # Cancellation
            ///
            /// Cancel safe.
            #[doc(alias = "getParticipantNodes")]
            #[doc(alias = "contenders")]
            pub fn participants(
                &self,
            ) -> crate::operation::Operation<'_, Vec<crate::inspect::Participant>> {
                self.explain()
                    .and_then(|explanation| Ok(explanation.participants))
            }

            /// Returns a human-readable report of the holders and waiters.
            ///
            /// The report shows which participant blocks each waiter, and lists any other nodes
            /// under the path.
            ///
            /// # Errors
            ///
            /// Same as [`participants`](Self::participants).
            ///
            /// # Cancellation
            ///
            /// Cancel safe.
            pub fn explain(&self) -> crate::operation::Operation<'_, crate::inspect::Explanation> {
                self.lock.explain()
            }
        }
    };
}
pub(super) use acquiring;

/// Implements the common setters for a lock builder that has an `options` field.
macro_rules! queueing_options {
    ($type:ty) => {
        impl $type {
            /// Sets the data to store in the lock's nodes. Operators can use this data to identify
            /// who holds the lock or is waiting for it.
            ///
            /// Defaults to the client's [default data](zk_client::Client::default_data), which is
            /// this host's address, as in Curator. Keep the data short. Curator's revocable locks
            /// store empty data, but a guard receives [revocation
            /// requests](crate::Guard::revocations) whatever its node holds.
            pub fn node_data(mut self, data: impl Into<bytes::Bytes>) -> Self {
                self.options.data = Some(data.into());
                self
            }

            /// Makes a pending acquire fail with [`Lost`](crate::error::ErrorKind::Lost) if its
            /// session ends or its node is deleted.
            ///
            /// By default, the contender rejoins at the back of the queue instead.
            pub fn fail_on_session_loss(mut self) -> Self {
                self.options.fail_on_session_loss = true;
                self
            }
        }
    };
}
pub(super) use queueing_options;
