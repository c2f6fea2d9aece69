//! Code shared by all queue-based locks.
//!
//! This module provides the common lock type, reentrant locking with an [`Owner`], and the macros
//! that generate each lock's public methods.
//!
//! Each lock type stores a [`QueueLock`] in a field named `lock` and gets its methods from
//! [`queueing_lock`]. The protocols for waiting in the queue and holding the lock are in
//! [`kit`](crate::kit).

use std::sync::Arc;
use std::time::Duration;

use zk_proto::ZPath;

use super::owner::{Owner, OwnerHold, OwnerState, Owners};
use crate::error::Error;
use crate::guard::Guard;
use crate::inspect::participant::Explanation;
use crate::kit::contention::acquisition;
use crate::kit::contention::queue::Queue;
use crate::kit::session::wait_timeout::WaitTimeout;
use crate::operation::Operation;
use crate::pending_acquire::into_guard;

/// A mutex, or the read or write half of a read-write lock.
#[derive(Clone, Debug)]
pub(crate) struct QueueLock {
    pub(super) queue: Arc<Queue>,
    pub(super) owners: Arc<Owners>,
}

impl QueueLock {
    pub(super) fn new(queue: Queue) -> Self {
        Self {
            queue: Arc::new(queue),
            owners: Arc::default(),
        }
    }

    pub(super) fn path(&self) -> ZPath<'_> {
        self.queue.path()
    }

    pub(super) fn explain(&self) -> Operation<'_, Explanation> {
        self.queue.explain()
    }

    pub(super) async fn acquire(&self) -> Result<Guard, Error> {
        loop {
            let result = acquisition::acquire(&self.queue).await.map(Some);
            if let Some(guard) = into_guard(&self.queue, result)? {
                return Ok(guard);
            }
        }
    }

    pub(super) async fn acquire_timeout(&self, timeout: Duration) -> Result<Guard, Error> {
        let (queue, timeout) = (&self.queue, WaitTimeout::new(timeout));
        let attempt =
            async { into_guard(queue, acquisition::acquire_timeout(queue, &timeout).await) };
        timeout
            .wait(&queue.client, queue.path.as_str(), attempt)
            .await
    }

    pub(super) fn try_acquire(&self) -> Operation<'_, Guard> {
        Operation::read(&self.queue.user_client, self.queue.path.as_str(), async {
            let guard = into_guard(&self.queue, acquisition::try_acquire(&self.queue).await)?;
            guard.ok_or_else(|| Error::timed_out(self.path(), Duration::ZERO))
        })
    }

    /// Returns `true` if `owner` holds the lock and its guard is neither suspended nor lost.
    ///
    /// `side` selects which of the owner's locks to check: the shared lock or the exclusive lock.
    pub(super) fn is_held_by(
        &self,
        owner: &Owner,
        side: impl FnOnce(&OwnerState) -> &OwnerHold,
    ) -> bool {
        let holds = self.owners.state_of(owner);
        side(&holds).reenter().is_some_and(|guard| guard.is_held())
    }

    /// Acquires the lock reentrantly for `owner`. Not for use with read-write locks.
    pub(super) async fn acquire_as(&self, owner: &Owner) -> Result<Guard, Error> {
        let holds = self.owners.state_of(owner);
        let _acquire_guard = holds.acquire_lock.lock().await;
        if let Some(guard) = holds.exclusive.reenter() {
            return Ok(guard);
        }
        let guard = self.acquire().await?;
        holds.exclusive.set(&guard);
        Ok(guard)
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
            /// * [`Request`](crate::ErrorKind::Request) if the client is not allowed to read the
            ///   participants' nodes, or its retry policy gives up.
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
            /// Joins the queue without waiting for the lock.
            ///
            /// Returns as soon as the caller has a place in the queue. Call
            /// [`wait`](crate::PendingAcquire::wait) on the result to wait for the lock.
            ///
            /// # Errors
            ///
            /// Same as [`acquire`](Self::acquire).
            ///
            /// # Cancellation
            ///
            /// Same as [`acquire`](Self::acquire).
            pub async fn enter(&self) -> Result<crate::PendingAcquire, crate::Error> {
                crate::PendingAcquire::enter(&self.lock.queue).await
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
