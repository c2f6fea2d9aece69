//! Code shared by all queue-based locks.
//!
//! This module provides the common lock type, which decides whether a call reenters the lock or
//! joins its queue, and the macros that generate each lock's public methods.
//!
//! Each lock type stores a [`QueueLock`] in a field named `lock` and gets its methods from
//! [`queueing_lock`]. The protocols for waiting in the queue and holding the lock are in
//! [`kit`](crate::kit).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::coop;
use zk_client::Outcome;
use zk_proto::ZPath;

use super::deadlock::{self, Holder, Wanted};
use super::grant::{Grant, Location, Share};
use super::keyed::{Key, KeyUse};
use super::owner::{Owner, Slot};
use super::scope;
use super::turn::Level;
use crate::error::{Error, ErrorKind, LockError};
use crate::guard::Guard;
use crate::inspect::participant::Explanation;
use crate::kit::contention::acquisition::{self, Acquisition};
use crate::kit::contention::contender::NodeTag;
use crate::kit::contention::queue::Queue;
use crate::kit::hold::Hold;
use crate::kit::hold::state::HoldState;
use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::connection::ConnectionMonitor;
use crate::kit::session::wait_timeout::WaitTimeout;
use crate::operation::Operation;
use crate::telemetry::LockInfo;

/// How often an expired call checks the queue while its owner is acquiring a free lock. The delay
/// between checks doubles from 1 ms, and adds up to about two seconds.
const MAX_QUEUE_CHECKS: u32 = 11;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockKind {
    Mutex,
    Read,
    Write,
}

/// A mutex, or the read or write half of a read-write lock.
#[derive(Clone, Debug)]
pub(super) struct QueueLock {
    pub(super) queue: Arc<Queue>,
    location: Arc<Location>,
    kind: LockKind,
    /// Set if the lock belongs to a [`KeyedMutex`](crate::KeyedMutex).
    pub(super) key: Option<Arc<Key>>,
}

impl QueueLock {
    pub(super) fn new(queue: Queue, kind: LockKind) -> Self {
        Self {
            location: Location::new(&queue.client, queue.path()),
            queue: Arc::new(queue),
            kind,
            key: None,
        }
    }

    pub(super) fn path(&self) -> ZPath<'_> {
        self.queue.path()
    }

    fn info(&self) -> LockInfo<'_> {
        LockInfo {
            kind: match self.kind {
                LockKind::Mutex => "mutex",
                LockKind::Read => "read",
                LockKind::Write => "write",
            },
            path: self.path(),
            is_keyed: self.key.is_some(),
        }
    }

    pub(super) fn explain(&self) -> Operation<'_, Explanation> {
        self.queue.explain()
    }

    pub(super) async fn acquire(&self) -> Result<Guard, Error> {
        let join_queue =
            |tag| async move { acquisition::acquire(&self.queue, tag).await.map(Some) };
        let guard = self.attempt(&WaitTimeout::default(), join_queue).await?;
        Ok(guard.expect("an untimed wait does not time out"))
    }

    pub(super) async fn acquire_timeout(&self, timeout: Duration) -> Result<Guard, Error> {
        let (queue, timeout) = (&self.queue, WaitTimeout::new(timeout));
        let join_queue = |tag| acquisition::acquire_timeout(queue, tag, &timeout);
        let attempt = self.attempt(&timeout, join_queue);
        timeout
            .wait(&queue.client, queue.path.as_str(), attempt)
            .await
    }

    pub(super) fn try_acquire(&self) -> Operation<'_, Guard> {
        Operation::read(&self.queue.user_client, self.queue.path.as_str(), async {
            let join_queue = |tag| acquisition::try_acquire(&self.queue, tag);
            let guard = self
                .attempt(&WaitTimeout::new(Duration::ZERO), join_queue)
                .await?;
            guard.ok_or_else(|| Error::timed_out(self.path(), Duration::ZERO))
        })
    }

    /// Reenters the lock if the caller holds it, and otherwise runs `join_queue`. Returns `None` on
    /// timeout.
    async fn attempt<F>(
        &self,
        timeout: &WaitTimeout,
        join_queue: impl FnOnce(Option<NodeTag>) -> F,
    ) -> Result<Option<Guard>, Error>
    where
        F: Future<Output = Result<Option<Hold>, AttemptError>>,
    {
        coop::consume_budget().await;
        let slot = self.owner_slot();
        let slot = slot.as_deref();
        if let Some(guard) = self.reenter(slot).await? {
            return Ok(Some(guard));
        }
        let _acquiring = match slot {
            Some(slot) => {
                let acquiring = tokio::select! {
                    biased;
                    acquiring = slot.acquiring.lock() => acquiring,
                    blocked = Box::pin(self.wait_blocked(slot.tag, timeout)) => {
                        blocked.map_err(|error| {
                            Error::from_client(self.path(), error).with_outcome(Outcome::NotDone)
                        })?;
                        return self.reenter(Some(slot)).await;
                    }
                };
                // Another call by this owner may have acquired the lock in the meantime.
                if let Some(guard) = self.reenter(Some(slot)).await? {
                    return Ok(Some(guard));
                }
                Some(acquiring)
            }
            None => None,
        };
        let _key_use = self.use_key();
        // The wait is large. Boxing it keeps deeply nested calls from overflowing the stack.
        let wait = Box::pin(join_queue(slot.map(|slot| slot.tag)));
        self.wait_in_queue(slot, wait).await
    }

    /// Waits until `timeout` has expired and another contender blocks the owner whose nodes have
    /// `tag`. The caller must bound the wait for a connection.
    ///
    /// This also returns after [`MAX_QUEUE_CHECKS`], because the owner's call that is acquiring the
    /// lock may no longer be polled.
    async fn wait_blocked(
        &self,
        tag: NodeTag,
        timeout: &WaitTimeout,
    ) -> Result<(), zk_client::Error> {
        timeout.expired().await;
        let queue = &self.queue;
        queue.pending_releases.wait_deleted(&queue.client).await;
        for check in 0..MAX_QUEUE_CHECKS {
            ConnectionMonitor::new(&queue.client).wait_connected().await;
            let nodes = queue.ordered().await?;
            let names: Vec<_> = nodes.iter().filter_map(|node| node.name()).collect();
            let end = match names.iter().position(|name| tag.matches(name)) {
                Some(0) => 0,
                // Include the owner's node, because a waiting writer blocks this reader too.
                Some(own) => own + 1,
                None => names.len(),
            };
            if queue.rules.would_block(names[..end].iter().copied()) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(1 << check)).await;
        }
        Ok(())
    }

    /// Returns a new acquisition on behalf of the owner of `slot`.
    pub(super) fn acquisition(&self, slot: Option<&Slot>) -> Acquisition {
        Acquisition::tagged(&self.queue, slot.map(|slot| slot.tag))
    }

    /// Runs `wait`, which waits for a node of this lock, and returns a guard for that node.
    ///
    /// If the owner of `slot` acquires the lock through another node first, this drops `wait` and
    /// reenters the lock.
    pub(super) async fn wait_in_queue(
        &self,
        slot: Option<&Slot>,
        wait: impl Future<Output = Result<Option<Hold>, AttemptError>>,
    ) -> Result<Option<Guard>, Error> {
        let wanted = match self.kind {
            LockKind::Mutex | LockKind::Write => Wanted::Exclusive,
            LockKind::Read => Wanted::Shared,
        };
        let wait = pin!(wait);
        let wait = pin!(deadlock::watch(&self.location, wanted, wait));
        let mut wait = pin!(self.info().wait(wait));
        let hold = loop {
            let Some(slot) = slot else {
                break wait.as_mut().await;
            };
            // Subscribe before the check, so that no notification is missed.
            let inserted = slot.inserted.notified();
            if let Some(guard) = self.reenter(Some(slot)).await? {
                return Ok(Some(guard));
            }
            tokio::select! {
                biased;
                () = inserted => {}
                hold = wait.as_mut() => break hold,
            }
        };
        let hold = hold.map_err(|error| {
            Error::from_attempt(self.path(), error).with_outcome(Outcome::NotDone)
        })?;
        let level = (self.kind != LockKind::Read).then(Arc::default);
        Ok(hold.map(|hold| self.guard(self.first_share(hold, level), slot)))
    }

    /// Returns the state for this lock of the owner that the caller runs as, if any.
    pub(super) fn owner_slot(&self) -> Option<Arc<Slot>> {
        scope::owner().map(|owner| owner.slot(&self.location))
    }

    pub(super) fn use_key(&self) -> Option<KeyUse> {
        self.key.as_ref().map(Key::start_use)
    }

    /// Returns which side of this lock `share` holds, or `None` if it holds a different lock.
    fn held_kind(&self, share: &Share) -> Option<LockKind> {
        let held = share.grant.lock.as_ref()?;
        let is_same_lock = match (self.kind, held.kind) {
            // Mutexes with different lock names do not exclude the same contenders.
            (LockKind::Mutex, _) | (_, LockKind::Mutex) => self.queue.rules == held.queue.rules,
            _ => true,
        };
        (self.location == held.location && is_same_lock).then_some(held.kind)
    }

    /// Returns a guard if an enclosing guard or the owner of `slot` already holds the lock.
    ///
    /// A suspended lock is reentered too. Its node may still exist, and would block a new one.
    pub(super) async fn reenter(&self, slot: Option<&Slot>) -> Result<Option<Guard>, Error> {
        let mut held = scope::shares(|share| self.held_kind(share).is_some());
        held.extend(slot.into_iter().flat_map(Slot::shares));
        let find = |kind| {
            held.iter()
                .find(|share| self.held_kind(share) == Some(kind))
        };
        let exclusive = find(LockKind::Mutex).or_else(|| find(LockKind::Write));
        let Some(share) = find(self.kind).or(exclusive) else {
            return match find(LockKind::Read) {
                Some(_) => {
                    let kind = ErrorKind::Lock(LockError::UpgradeWouldDeadlock);
                    Err(Error::new(self.queue.path.as_str(), kind))
                }
                None => Ok(None),
            };
        };
        let watcher = share.hold().watcher();
        if let HoldState::Lost(loss) = watcher.state() {
            let error = Error::lost(self.path(), loss);
            let error = error.with_loss_detail(&watcher.client, watcher.session);
            return Err(error.with_hint("drop its guards, then acquire it again"));
        }
        // Readers take turns only while they are nested in the write lock.
        let level = exclusive.and_then(|_| {
            let levels = held.iter().filter_map(|share| share.level.as_ref());
            levels.max_by_key(|level| level.depth()).cloned()
        });
        if self.held_kind(share) != Some(self.kind)
            && let Some(reader) = Box::pin(self.downgrade(share, level.clone(), slot)).await?
        {
            return Ok(Some(reader));
        }
        let share = Share {
            grant: Arc::clone(&share.grant),
            level,
            view: Some(Arc::clone(&self.queue)),
        };
        Ok(Some(self.guard(share, slot)))
    }

    /// Acquires this read lock at the queue position of `writer`. Returns `None` if the position
    /// cannot be shared.
    ///
    /// The reader has its own node, so that it admits other readers once the writer is released.
    pub(super) async fn downgrade(
        &self,
        writer: &Share,
        level: Option<Arc<Level>>,
        slot: Option<&Slot>,
    ) -> Result<Option<Guard>, Error> {
        let hold = acquisition::downgrade(&self.queue, writer.hold()).await;
        let hold = hold.map_err(|error| Error::from_attempt(self.path(), error))?;
        Ok(hold.map(|hold| self.guard(self.first_share(hold, level), slot)))
    }

    fn first_share(&self, hold: Hold, level: Option<Arc<Level>>) -> Share {
        hold.report_as(self.info());
        let holder = Holder::new(&self.location, &hold, self.kind == LockKind::Read);
        let grant = Grant {
            hold,
            lock: Some(self.clone()),
            holder: Some(holder),
            _key_use: self.use_key(),
        };
        Share {
            grant: Arc::new(grant),
            level,
            view: None,
        }
    }

    fn guard(&self, share: Share, slot: Option<&Slot>) -> Guard {
        if let Some(slot) = slot {
            slot.insert(&share);
        }
        Guard::from_shares(self.path(), vec![share])
    }

    pub(super) fn is_held_by(&self, owner: &Owner) -> bool {
        owner.slot(&self.location).shares().iter().any(|share| {
            self.held_kind(share) == Some(self.kind)
                && share.hold().watcher().state() == HoldState::Held
        })
    }
}

/// Implements the methods common to all locks and semaphores.
///
/// `$what` and `$who` are inserted into the generated docs. `$what` names the resource being
/// acquired, such as "a lease". `$who` begins the summary line of the `participants` method.
macro_rules! acquiring {
    ($type:ty, $what:literal, $who:literal) => {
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
            /// * [`Closed`](crate::ErrorKind::Closed) if the client is closed.
            /// * [`Request`](crate::ErrorKind::Request) if the server rejects a request, for
            ///   example because of an ACL or a quota, or because the path is an ephemeral node.
            /// * [`Lost`](crate::ErrorKind::Lost) if `fail_on_session_loss` is set and the session
            ///   ends or the queue node is deleted during the wait.
            /// * [`RecipeConflict`](crate::ErrorKind::RecipeConflict) if an incompatible recipe is
            ///   already using the path.
            /// * [`Lost`](crate::ErrorKind::Lost) if the call would
            ///   [reenter](crate::InterProcessMutex#reentrancy) a lock that has been lost.
            /// * [`UpgradeWouldDeadlock`](crate::LockError::UpgradeWouldDeadlock) if the call is
            ///   for a write lock and the caller holds only the read lock.
            ///
            /// # Panics
            ///
            /// Panics if polled outside a tokio runtime, because the guard is monitored by a
            /// background task. If the runtime shuts down before the guard is dropped, the guard is
            /// marked as lost with the reason
            /// [`RuntimeShutdown`](crate::LossReason::RuntimeShutdown).
            ///
            /// # Cancellation
            ///
            /// Cancel safe. If the future is dropped, the caller loses its place in the queue and
            /// its node is deleted in the background.
            pub async fn acquire(&self) -> Result<crate::Guard, crate::Error> {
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
            /// * [`TimedOut`](crate::ErrorKind::TimedOut) if other contenders block the caller
            ///   until the timeout.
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
            ) -> Result<crate::Guard, crate::Error> {
                self.lock.acquire_timeout(timeout).await
            }

            #[doc = concat!("Acquires ", $what, " if it is available now.")]
            ///
            /// This method waits for server replies, but never for other contenders.
            ///
            /// # Errors
            ///
            /// * [`TimedOut`](crate::ErrorKind::TimedOut) if another contender blocks the caller.
            /// * An [unreachable](crate::Error::is_unreachable) error if the client's retry policy
            ///   gives up.
            /// * The errors of [`acquire`](Self::acquire).
            ///
            /// # Cancellation
            ///
            /// Same as [`acquire`](Self::acquire).
            pub fn try_acquire(&self) -> crate::Operation<'_, crate::Guard> {
                self.lock.try_acquire()
            }

            #[doc = concat!($who, ", in queue order.")]
            ///
            /// The list is a snapshot. It is not updated when participants join or leave.
            ///
            /// # Errors
            ///
            /// * [`Closed`](crate::ErrorKind::Closed) if the client is closed.
            /// * [`Request`](crate::ErrorKind::Request) if the client is not allowed to list the
            ///   path, or its retry policy gives up.
            ///
            /// # Cancellation
            ///
            /// Cancel safe.
            #[doc(alias = "getParticipantNodes")]
            #[doc(alias = "contenders")]
            pub fn participants(&self) -> crate::Operation<'_, Vec<crate::Participant>> {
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
            pub fn explain(&self) -> crate::Operation<'_, crate::Explanation> {
                self.lock.explain()
            }
        }
    };
}
pub(super) use acquiring;

/// Implements the methods of a lock backed by a single queue.
macro_rules! queueing_lock {
    ($type:ty) => {
        $crate::locks::lock::acquiring!(
            $type,
            "the lock",
            "Returns the lock's holders and waiters"
        );

        impl $type {
            /// Acquires the lock, runs `work` as [`Guard::run`](crate::Guard::run) does, and
            /// releases the lock.
            ///
            /// `work` can [reenter](crate::InterProcessMutex#reentrancy) the lock. Nested
            /// `with_lock` calls that run concurrently exclude each other, unless they are all
            /// nested in a read lock only.
            ///
            /// `work` receives a guard of its own. The lock is held until `work` has finished *and*
            /// that guard is gone, so releasing it early has no effect.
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
            /// Dropping the future drops `work` or its output, and releases the lock in the
            /// background.
            pub async fn with_lock<F, W>(&self, work: F) -> Result<W::Output, crate::Error>
            where
                F: FnOnce(crate::Guard) -> W,
                W: IntoFuture,
            {
                let mut guard = self.lock.acquire().await?;
                let turn = super::turn::take_turn(&mut guard).await?;
                super::turn::run_and_release(guard, turn, work).await
            }

            /// Acquires the lock on behalf of `owner`, reentering it if `owner` already holds it.
            ///
            /// This is short for `owner.scope(lock.acquire())`. Use
            /// [`Owner::scope`](crate::Owner::scope) for the other ways to acquire the lock.
            ///
            /// # Errors
            ///
            /// Same as [`acquire`](Self::acquire).
            ///
            /// # Cancellation
            ///
            /// Same as [`acquire`](Self::acquire).
            pub async fn acquire_as(
                &self,
                owner: &crate::Owner,
            ) -> Result<crate::Guard, crate::Error> {
                owner.scope(self.lock.acquire()).await
            }

            /// Returns `true` if `owner` holds the lock, through any instance, and the lock is
            /// neither suspended nor lost.
            pub fn is_held_by(&self, owner: &crate::Owner) -> bool {
                self.lock.is_held_by(owner)
            }

            /// Joins the queue without waiting for the lock.
            ///
            /// Returns as soon as the caller has a place in the queue. Call
            /// [`wait`](crate::PendingAcquire::wait) on the result to wait for the lock. A caller
            /// that can [reenter](crate::InterProcessMutex#reentrancy) the lock does not join the
            /// queue.
            ///
            /// Until `wait` is called, the place blocks later contenders, even those of the same
            /// [`Owner`](crate::Owner).
            ///
            /// # Errors
            ///
            /// Same as [`acquire`](Self::acquire).
            ///
            /// # Cancellation
            ///
            /// Same as [`acquire`](Self::acquire).
            pub async fn enter(&self) -> Result<crate::PendingAcquire, crate::Error> {
                crate::PendingAcquire::enter(&self.lock).await
            }
        }
    };
}
pub(super) use queueing_lock;

/// Implements the common setters for a lock builder that has an `options` field.
macro_rules! queueing_options {
    ($type:ty) => {
        impl $type {
            /// Sets the data to store in the lock's nodes. Operators can use this data to identify
            /// who holds the lock or is waiting for it.
            ///
            /// Defaults to the client's [default data](zk_client::Client::default_data), which is
            /// this host's address, as in Curator. Keep the data short.
            pub fn node_data(mut self, data: impl Into<bytes::Bytes>) -> Self {
                self.options.data = Some(data.into());
                self
            }

            /// Creates the lock's nodes with empty data, as Curator does for revocable locks.
            ///
            /// Use this to signal to other clients that the holder listens for [revocation
            /// requests](crate::Guard::revocations). A guard receives these requests whether or not
            /// this option is set.
            pub fn revocable(self) -> Self {
                self.node_data(bytes::Bytes::new())
            }

            /// Makes a pending acquire fail with [`Lost`](crate::ErrorKind::Lost) if its session
            /// ends or its node is deleted.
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
