//! Code shared by all queue-based locks: the queue handle, reentrant locking with an [`Owner`], and
//! the public methods.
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
use crate::kit::acquisition;
use crate::kit::queue::Queue;
use crate::participant::Explanation;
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

    pub(super) async fn explain(&self) -> Result<Explanation, Error> {
        self.queue.explain().await
    }

    pub(super) async fn acquire(&self) -> Result<Guard, Error> {
        loop {
            let result = acquisition::acquire(&self.queue).await.map(Some);
            if let Some(guard) = into_guard(&self.queue, result)? {
                return Ok(guard);
            }
        }
    }

    pub(super) async fn acquire_timeout(&self, timeout: Duration) -> Result<Option<Guard>, Error> {
        let result = acquisition::acquire_timeout(&self.queue, timeout).await;
        into_guard(&self.queue, result)
    }

    pub(super) async fn try_acquire(&self) -> Result<Option<Guard>, Error> {
        let result = acquisition::try_acquire(&self.queue).await;
        into_guard(&self.queue, result)
    }

    /// Returns `true` if `owner` holds the lock and its guard is neither suspended nor lost.
    ///
    /// `side` selects whether to check the owner's shared or exclusive lock.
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
/// `$what` names the acquired resource in the generated docs. `$who` is the start of the first
/// sentence in the docs for `participants`.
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
            /// Panics if polled outside a tokio runtime. A task on the runtime monitors the guard.
            /// If the runtime shuts down before the guard is dropped, the guard is lost with
            /// [`RuntimeShutdown`](crate::LossReason::RuntimeShutdown).
            ///
            /// # Cancellation
            ///
            /// Cancel safe. Dropping the future gives up the place in the queue and deletes the
            /// node in the background.
            pub async fn acquire(&self) -> Result<crate::Guard, crate::Error> {
                self.lock.acquire().await
            }

            /// Like [`acquire`](Self::acquire), but leaves the queue and returns `None` after
            /// `timeout`.
            ///
            /// The timeout counts only the time spent waiting for holders, for earlier waiters, or
            /// for a connection. Request round trips do not count against it, so a connected client
            /// can acquire an uncontended lock even with a zero timeout.
            ///
            /// If the server is unresponsive, the call waits up to five more seconds in total for
            /// replies. It then returns `None` and leaves the queue in the background.
            ///
            /// # Errors
            ///
            /// Same as [`acquire`](Self::acquire).
            ///
            /// # Cancellation
            ///
            /// Same as [`acquire`](Self::acquire).
            pub async fn acquire_timeout(
                &self,
                timeout: std::time::Duration,
            ) -> Result<Option<crate::Guard>, crate::Error> {
                self.lock.acquire_timeout(timeout).await
            }

            #[doc = concat!("Acquires ", $what, " if it is available, or returns `None`.")]
            ///
            /// This method waits for server replies, but never for other contenders.
            ///
            /// # Errors
            ///
            /// Same as [`acquire`](Self::acquire). Also returns
            /// [`Request`](crate::ErrorKind::Request) if the client cannot connect within its
            /// [`connection_timeout`](zk_client::ClientBuilder::connection_timeout).
            ///
            /// # Cancellation
            ///
            /// Same as [`acquire`](Self::acquire).
            pub async fn try_acquire(&self) -> Result<Option<crate::Guard>, crate::Error> {
                self.lock.try_acquire().await
            }

            #[doc = concat!($who, ", in queue order.")]
            ///
            /// Each entry is a point-in-time snapshot.
            ///
            /// # Errors
            ///
            /// * [`Closed`](crate::ErrorKind::Closed) if the client is closed.
            /// * [`Request`](crate::ErrorKind::Request) if the client is not allowed to read the
            ///   participants' nodes, or times out waiting for a connection.
            ///
            /// # Cancellation
            ///
            /// Cancel safe.
            #[doc(alias = "getParticipantNodes")]
            #[doc(alias = "contenders")]
            pub async fn participants(&self) -> Result<Vec<crate::Participant>, crate::Error> {
                Ok(self.explain().await?.participants)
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
            pub async fn explain(&self) -> Result<crate::Explanation, crate::Error> {
                self.lock.explain().await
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
            /// Returns once the place in the queue is confirmed. Call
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
            /// Sets the data stored in the lock's nodes, which helps operators identify contenders.
            ///
            /// Defaults to the client's [default data](zk_client::Client::default_data), which is
            /// this host's address, as in Curator. Keep the data short.
            pub fn node_data(mut self, data: impl Into<bytes::Bytes>) -> Self {
                self.options.data = Some(data.into());
                self
            }

            /// Creates the lock's nodes with empty data, as Curator does for revocable locks.
            ///
            /// Use this to indicate that the holder listens for
            /// [revocations](crate::Guard::revocations). A guard can also receive revocations
            /// without this option.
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
