//! Code shared by all queue-based locks.
//!
//! This module provides the common lock type, which decides whether a call reenters the lock or
//! joins its queue, and the macros that generate each lock's public methods.
//!
//! Each lock type stores a [`QueueLock`] in a field named `lock` and gets its methods from
//! [`acquiring`]. Waiting in the queue is in [`contender`], and holding the lock is in
//! [`guard`](crate::guard).
//!
//! An acquire takes one of two paths:
//!
//! * If the caller runs under a guard of the same lock, it [reenters](QueueLock::reentry). It waits
//!   only for other nested acquisitions, and then shares that guard's node. A reader inside the
//!   write lock normally gets [a separate node](QueueLock::downgrade) instead.
//! * Otherwise it creates a node in the queue and waits for the contenders ahead. An exclusive
//!   lock first waits for its turn in the client's [line](crate::line).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::task::coop;
use zk_client::Outcome;
use zk_proto::ZPath;

use crate::contender;
use crate::contender::participant::Explanation;
use crate::contender::wait_queue::WaitQueue;
use crate::error::{Error, ErrorKind, LockError};
use crate::guard::hold::Hold;
use crate::guard::level::Level;
use crate::guard::location::Location;
use crate::guard::reentrancy::{self, Nesting};
use crate::guard::share::{Grant, Lock, LockKind, Share, deepest};
use crate::guard::{Guard, LockState};
use crate::line::SharedLine;
use crate::operation::Operation;
use crate::session::{AttemptError, WaitTimeout};
use crate::telemetry::LockInfo;

/// The advice for a spawned task that acquires a lock that it keeps. Calling `Guard::run` in the
/// task is not advised, because that does not exclude the parent's own code.
const SPAWNED_TASK_HINT: &str = "a task from Guard::spawn or spawn_blocking keeps this lock, but \
    runs beside its parent and does not reenter it; instead of spawning this work, await it by \
    itself in the parent's with_lock or guard.run, or start it with tokio::spawn and await it \
    after the lock is released";

/// A mutex, or the read or write half of a read-write lock.
#[derive(Clone, Debug)]
pub(super) struct QueueLock {
    pub(super) queue: Arc<WaitQueue>,
    location: Location,
    lock: Arc<Lock>,
}

/// How long to wait for other contenders.
#[derive(Clone, Copy, Debug)]
pub(super) enum WaitMode {
    Forever,
    Timeout(Duration),
    /// The caller must apply the client's retry policy.
    NoWait,
}

/// How a caller that already holds a lock acquires it again.
pub(super) struct Reentry {
    /// The caller's share of the lock's node.
    share: Arc<Share>,
    /// The innermost level that the caller is in.
    level: Arc<Level>,
    siblings: Siblings,
}

/// How a nested acquisition treats the other acquisitions that are nested in the same guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Siblings {
    /// They enter one at a time, each in a new level.
    Excluded,
    /// They share the caller's level.
    Admitted,
}

impl QueueLock {
    pub(super) fn new(queue: WaitQueue, kind: LockKind) -> Self {
        Self {
            location: Location::new(&queue.client, queue.path()),
            lock: Arc::new(Lock {
                kind,
                names: queue.rules.lock_names(),
                path: queue.path.clone(),
                client: queue.client.clone(),
                user_client: queue.user_client.clone(),
            }),
            queue: Arc::new(queue),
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
            is_keyed: self.queue.is_keyed,
        }
    }

    pub(super) fn explain(&self) -> Operation<'_, Explanation> {
        self.queue.explain()
    }

    pub(super) fn acquire(&self) -> BoxFuture<'_, Result<Guard, Error>> {
        self.acquire_with(WaitMode::Forever)
    }

    pub(super) fn acquire_timeout(&self, timeout: Duration) -> BoxFuture<'_, Result<Guard, Error>> {
        self.acquire_with(WaitMode::Timeout(timeout))
    }

    pub(super) fn try_acquire(&self) -> Operation<'_, Guard> {
        let attempt = self.acquire_with(WaitMode::NoWait);
        Operation::read(&self.queue.user_client, self.queue.path.as_str(), attempt)
    }

    pub(super) fn acquire_with(&self, mode: WaitMode) -> BoxFuture<'_, Result<Guard, Error>> {
        let queue = &self.queue;
        match mode {
            WaitMode::Forever => Box::pin(async move {
                self.check_self_deadlock()?;
                let timeout = WaitTimeout::default();
                let guard =
                    self.attempt(&timeout, |line| contender::acquire(queue, line, &timeout));
                Ok(guard.await?.expect("an untimed wait does not time out"))
            }),
            WaitMode::Timeout(timeout) => Box::pin(async move {
                let timeout = WaitTimeout::new(timeout);
                let attempt =
                    self.attempt(&timeout, |line| contender::acquire(queue, line, &timeout));
                timeout
                    .wait(&queue.client, queue.path.as_str(), attempt)
                    .await
            }),
            WaitMode::NoWait => Box::pin(async move {
                let timeout = WaitTimeout::new(Duration::ZERO);
                let guard = self.attempt(&timeout, |line| contender::try_acquire(queue, line));
                let timed_out = || Error::timed_out(self.path(), Duration::ZERO);
                guard.await?.ok_or_else(timed_out)
            }),
        }
    }

    /// Fails if the caller runs under a guard that blocks this lock and cannot be reentered. An
    /// untimed wait for that guard would never end.
    fn check_self_deadlock(&self) -> Result<(), Error> {
        let blocks_itself = reentrancy::count_enclosing(|share| self.waits_for(share)) > 0;
        if blocks_itself && self.reentry()?.is_none() {
            let hint = "a leader's job or a mutex with other lock names cannot be \
                        reentered; make this call outside it";
            return Err(self.error(LockError::WouldDeadlock).with_hint(hint));
        }
        Ok(())
    }

    /// Returns whether a new contender would queue behind `share`.
    pub(super) fn waits_for(&self, share: &Share) -> bool {
        self.queue.contains(&self.location, share)
    }

    /// Reenters the lock if the caller holds it, and otherwise runs `join_queue` with the caller's
    /// line. Returns `None` on timeout.
    async fn attempt<F>(
        &self,
        timeout: &WaitTimeout,
        join_queue: impl FnOnce(Option<Arc<SharedLine>>) -> F,
    ) -> Result<Option<Guard>, Error>
    where
        F: Future<Output = Result<Option<Hold>, AttemptError>>,
    {
        coop::consume_budget().await;
        if let Some(reentry) = self.reentry()? {
            return Box::pin(self.reenter(reentry, timeout)).await;
        }
        // The waits are large. Boxing them keeps deeply nested calls from overflowing the stack,
        // and a task that waits in memory allocates only the first.
        let wait = Box::pin(async {
            if self.lock.kind == LockKind::Read {
                if !timeout.is_unlimited() {
                    self.queue.flush_deletes().await;
                }
                return Box::pin(join_queue(None)).await;
            }
            let mut turn = self.queue.join_line();
            let timed_out = self.queue.wait_timed_out(&turn, timeout);
            if !self.queue.wait_in_line(&turn, timed_out).await? {
                return Ok(None);
            }
            let hold = Box::pin(join_queue(Some(Arc::clone(turn.line()))));
            // Requests are sent in poll order.
            let (hold, ()) = tokio::join!(biased; hold, async { turn.on_sent() });
            let hold = hold?;
            if let Some(hold) = &hold {
                turn.on_served();
                hold.keep_until_ended(turn);
            }
            Ok(hold)
        });
        let wait = pin!(wait);
        let hold = tokio::select! {
            biased;
            hold = self.info().wait(wait) => hold,
            // This only logs. The depth is 0, because the call does not reenter the lock.
            never = self.location.warn_of_self_wait(0, timeout.is_unlimited()) => never,
        };
        let hold = hold.map_err(|error| {
            Error::from_attempt(&self.queue.client, self.path(), error)
                .with_outcome(Outcome::NotDone)
        })?;
        Ok(hold.map(|hold| self.first_guard(hold, Arc::default())))
    }

    fn error(&self, error: LockError) -> Error {
        Error::new(self.queue.path.as_str(), ErrorKind::Lock(error))
    }

    /// Returns which side of this lock `share` holds, or `None` if it holds a different lock.
    fn held_kind(&self, share: &Share) -> Option<LockKind> {
        let own = &self.lock;
        let held = share.grant.lock.as_ref()?;
        let is_same_lock = match (own.kind, held.kind) {
            // Mutexes with different lock names do not exclude the same contenders.
            (LockKind::Mutex, LockKind::Mutex) => own.names == held.names,
            (LockKind::Mutex, _) | (_, LockKind::Mutex) => false,
            // The two sides of a read-write lock.
            (LockKind::Read | LockKind::Write, LockKind::Read | LockKind::Write) => true,
        };
        if self.location == share.grant.location && is_same_lock {
            Some(held.kind)
        } else {
            None
        }
    }

    /// Decides how the caller reenters the lock. Returns `None` if it must join the queue.
    pub(super) fn reentry(&self) -> Result<Option<Reentry>, Error> {
        let enclosing = reentrancy::enclosing(|share| self.held_kind(share).is_some());
        if enclosing.is_empty() {
            return Ok(None);
        }
        // A spawned task runs beside its parent, so it cannot use an exclusive lock that it keeps.
        let exclusive = enclosing
            .iter()
            .find(|(share, nesting)| share.is_exclusive() && *nesting == Nesting::Called)
            .map(|(share, _)| share);
        let read = enclosing
            .iter()
            .map(|(share, _)| share)
            .find(|share| !share.is_exclusive());

        // Match the kind of lock that the caller wants against the shares that it can use.
        let (share, siblings) = match (self.lock.kind, exclusive, read) {
            (LockKind::Mutex | LockKind::Write, Some(exclusive), _) => {
                (exclusive, Siblings::Excluded)
            }
            (LockKind::Mutex | LockKind::Write, None, Some(_)) => {
                return Err(self.error(LockError::UpgradeWouldDeadlock));
            }
            // Readers exclude each other only while they are nested in the write lock.
            (LockKind::Read, Some(_), Some(read)) => (read, Siblings::Excluded),
            (LockKind::Read, Some(write), None) => (write, Siblings::Excluded),
            (LockKind::Read, None, Some(read)) => (read, Siblings::Admitted),
            // The caller is a spawned task that keeps only an exclusive lock.
            (_, None, None) => {
                let error = self.error(LockError::WouldDeadlock);
                return Err(error.with_hint(SPAWNED_TASK_HINT));
            }
        };
        let level = deepest(enclosing.iter().map(|(share, _)| share));
        Ok(Some(Reentry {
            share: Arc::clone(share),
            level: Arc::clone(level),
            siblings,
        }))
    }

    /// Reenters the lock, after waiting for concurrent nested acquisitions. Returns `None` on
    /// timeout.
    async fn reenter(
        &self,
        reentry: Reentry,
        timeout: &WaitTimeout,
    ) -> Result<Option<Guard>, Error> {
        let share = reentry.share;
        let mut level = reentry.level;
        if reentry.siblings == Siblings::Excluded {
            let outer = Guard::from_shares(self.path(), vec![Arc::clone(&share)]);
            let depth = level.depth + 1;
            let is_untimed = timeout.is_unlimited();
            level = tokio::select! {
                biased;
                inner = level.enter() => inner,
                // Stop waiting. `check_reentry` below reports the loss, so this level is unused.
                _ = outer.lost() => Arc::default(),
                () = timeout.expired() => return Ok(None),
                never = self.location.warn_of_self_wait(depth, is_untimed) => never,
            };
        }
        self.check_reentry(&share)?;
        // The kinds differ only for a reader inside the write lock. If that reader cannot have a
        // separate node, it shares the writer's.
        let is_downgrade = self.held_kind(&share) != Some(self.lock.kind);
        if is_downgrade && let Some(reader) = Box::pin(self.downgrade(&share)).await? {
            return Ok(Some(self.first_guard(reader, level)));
        }
        let view = Arc::clone(&self.lock);
        let share = Share::acquired(Arc::clone(&share.grant), level, Some(view));
        Ok(Some(Guard::from_shares(self.path(), vec![share])))
    }

    /// Checks that no other client can have acquired the lock that `share` holds.
    ///
    /// A suspended lock can be reentered until its safety deadline.
    pub(super) fn check_reentry(&self, share: &Arc<Share>) -> Result<(), Error> {
        let guard = Guard::from_shares(self.path(), vec![Arc::clone(share)]);
        let hint = "release every earlier acquisition, then acquire it again";
        guard
            .watcher()
            .check_safe()
            .map_err(|error| error.with_hint(hint))
    }

    /// Acquires this read lock at the queue position of `writer`. Returns `None` if the position
    /// cannot be shared.
    ///
    /// The reader has its own node, so that it admits other readers once the writer is released.
    pub(super) async fn downgrade(&self, writer: &Share) -> Result<Option<Hold>, Error> {
        let hold = contender::downgrade(&self.queue, writer.hold()).await;
        hold.map_err(|error| match (error, writer.hold().watcher().state()) {
            (AttemptError::SessionEnded, LockState::Lost(loss)) => Error::lost(self.path(), loss),
            (error, _) => Error::from_attempt(&self.queue.client, self.path(), error),
        })
    }

    /// Returns the first guard for a node of this lock.
    pub(super) fn first_guard(&self, hold: Hold, level: Arc<Level>) -> Guard {
        hold.report_as(self.info());
        let grant = Arc::new(Grant {
            hold,
            location: self.location.clone(),
            lock: Some(Arc::clone(&self.lock)),
            leader: None,
        });
        Guard::from_shares(self.path(), vec![Share::acquired(grant, level, None)])
    }
}

/// Implements the methods common to all locks and semaphores.
///
/// `$what` and `$who` are inserted into the generated docs. `$what` names the resource being
/// acquired, such as "a lease". `$who` names its holders, for the `participants` method.
macro_rules! acquiring {
    ($type:ty, $what:literal, $who:literal) => {
        $crate::locks::section::scoped_locking!($type);

        impl $type {
            /// Returns the path under which contenders create their nodes.
            pub fn path(&self) -> zk_proto::ZPath<'_> {
                self.lock.path()
            }

            #[doc = concat!("Acquires ", $what, ", waiting for its turn until it is available.")]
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
            /// * The errors of [`Guard::run`](crate::Guard::run) if the call would
            ///   [reenter](crate::InterProcessMutex#reentrancy) a lock that is or may be lost.
            /// * [`UpgradeWouldDeadlock`](crate::error::LockError::UpgradeWouldDeadlock) if the
            ///   call is for a write lock and the caller holds only the read lock.
            /// * [`WouldDeadlock`](crate::error::LockError::WouldDeadlock) if the caller is the
            ///   work of a guard that blocks it and cannot be reentered. Timed calls just time out,
            ///   except in a [task](crate::Guard::spawn) that keeps the same mutex or write lock.
            ///
            /// # Panics
            ///
            /// Panics unless polled in a tokio runtime with timers, because the guard is monitored
            /// by a background task. If the runtime shuts down before the guard is dropped, the
            /// guard is marked as lost with the reason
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
            /// This method waits for server replies, but never for a holder. On a mutex or a write
            /// lock, it waits up to a second for an earlier call of this client to reach the queue.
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

            #[doc = concat!("Returns ", $who, " and waiters, in queue order.")]
            ///
            /// The list is a snapshot. It is not updated when participants join or leave. It omits
            /// the tasks that [wait in memory](crate::InterProcessMutex#many-waiters) behind their
            /// client's node.
            ///
            /// The result [may be stale](crate#stale-reads).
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
            /// under the path. Like [`participants`](Self::participants), it omits the tasks that
            /// wait in memory.
            ///
            /// The result [may be stale](crate#stale-reads).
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
            pub fn node_data(mut self, data: impl zk_client::IntoData) -> Self {
                self.options.data = Some(data.into_data());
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
