//! What all locks with a queue have in common: the queue, re-entry for owners, and the methods that users see.
//!
//! A lock is a type with a [`QueueLock`] in its field `lock`, to which [`queueing_lock`] gives the methods. Queueing and holding are
//! in [`kit`](crate::kit).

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

/// One lock, or one side of a lock.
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

    /// Whether an owner has guards of what `side` chooses, and is not in doubt about it.
    pub(super) fn is_held_by(
        &self,
        owner: &Owner,
        side: impl FnOnce(&OwnerState) -> &OwnerHold,
    ) -> bool {
        let holds = self.owners.state_of(owner);
        side(&holds).reenter().is_some_and(|guard| guard.is_held())
    }

    /// For locks without sides.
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

/// The methods of everything that is acquired. `$what` is acquired, and `$who` take part.
macro_rules! acquiring {
    ($type:ty, $what:literal, $who:literal) => {
        impl $type {
            /// The path that is contended for.
            pub fn path(&self) -> zk_proto::ZPath<'_> {
                self.lock.path()
            }

            #[doc = concat!("Waits for ", $what, ", first come first served,")]
            /// through lost connections, read-only servers and (unless `fail_on_session_loss` of the builder says otherwise) through
            /// the end of the session.
            ///
            /// # Errors
            ///
            /// [`Closed`](crate::ErrorKind::Closed); [`Request`](crate::ErrorKind::Request) if the server refuses a request (no
            /// permission, the path is an ephemeral node, a quota); [`Lost`](crate::ErrorKind::Lost) as said above;
            /// [`RecipeConflict`](crate::ErrorKind::RecipeConflict) if a recipe came first on this path whose nodes this one does not wait for.
            ///
            /// # Panics
            ///
            /// Outside of a tokio runtime. The one that it is polled on watches over the guard, and must outlive it:
            /// [`RuntimeShutdown`](crate::LossReason::RuntimeShutdown).
            ///
            /// # Cancellation
            ///
            /// Safe at every await point: the place in the queue is given up, and the node removed in the background.
            pub async fn acquire(&self) -> Result<crate::Guard, crate::Error> {
                self.lock.acquire().await
            }

            /// As [`acquire`](Self::acquire), but waits for `timeout` at most; `None` when the time is up, with the place in the
            /// queue given up.
            ///
            /// Only waiting counts: for others who hold or come first, and for a connection. The requests that it takes do
            /// not, so that what is free is got with a limit of nothing, too, as long as there is a connection. Should a server not
            /// answer, they have five seconds altogether: then it is over in any case, and the place given up in the background.
            ///
            /// # Errors
            ///
            /// As [`acquire`](Self::acquire).
            ///
            /// # Cancellation
            ///
            /// As [`acquire`](Self::acquire).
            pub async fn acquire_timeout(
                &self,
                timeout: std::time::Duration,
            ) -> Result<Option<crate::Guard>, crate::Error> {
                self.lock.acquire_timeout(timeout).await
            }

            #[doc = concat!("Acquires ", $what, " if there is nobody to wait for; `None` otherwise.")]
            /// It does wait for answers.
            ///
            /// # Errors
            ///
            /// As [`acquire`](Self::acquire); [`Request`](crate::ErrorKind::Request) if there is no connection for as long as the
            /// client's requests wait for one ([`connection_timeout`](zk_client::ClientBuilder::connection_timeout)).
            ///
            /// # Cancellation
            ///
            /// As [`acquire`](Self::acquire).
            pub async fn try_acquire(&self) -> Result<Option<crate::Guard>, crate::Error> {
                self.lock.try_acquire().await
            }

            #[doc = concat!($who, ", first come first, each as of one moment.")]
            ///
            /// # Errors
            ///
            /// [`Closed`](crate::ErrorKind::Closed); [`Request`](crate::ErrorKind::Request) where this client may not read their nodes, or
            /// if there is no connection for as long as its requests wait for one.
            ///
            /// # Cancellation
            ///
            /// Safe.
            #[doc(alias = "getParticipantNodes")]
            #[doc(alias = "contenders")]
            pub async fn participants(&self) -> Result<Vec<crate::Participant>, crate::Error> {
                Ok(self.explain().await?.participants)
            }

            /// The same for people to read, with what else is at the path: who holds, and whom each of the others waits for.
            ///
            /// # Errors
            ///
            /// As [`participants`](Self::participants).
            ///
            /// # Cancellation
            ///
            /// Safe.
            pub async fn explain(&self) -> Result<crate::Explanation, crate::Error> {
                self.lock.explain().await
            }
        }
    };
}
pub(super) use acquiring;

/// The methods of a lock with one queue.
macro_rules! queueing_lock {
    ($type:ty) => {
        $crate::locks::lock::acquiring!($type, "the lock", "All who hold the lock or wait for it");

        impl $type {
            /// Queues, and returns when the place in the queue is certain; [`wait`](crate::PendingAcquire::wait) waits for the lock.
            ///
            /// # Errors
            ///
            /// As [`acquire`](Self::acquire).
            ///
            /// # Cancellation
            ///
            /// As [`acquire`](Self::acquire).
            pub async fn enter(&self) -> Result<crate::PendingAcquire, crate::Error> {
                crate::PendingAcquire::enter(&self.lock.queue).await
            }
        }
    };
}
pub(super) use queueing_lock;

/// The options of a lock that queues, for its builder's field `options`.
macro_rules! queueing_options {
    ($type:ty) => {
        impl $type {
            /// What the lock's nodes hold, for operators to read: by default the client's
            /// [default data](zk_client::Client::default_data), this host's address, as with Curator. Keep it short.
            pub fn node_data(mut self, data: impl Into<bytes::Bytes>) -> Self {
                self.options.data = Some(data.into());
                self
            }

            /// Marks the lock as one whose holder listens to [revocations](crate::Guard::revocations): its nodes start empty, as
            /// Curator's revocable locks do. (A guard can be asked for revocations without this.)
            pub fn revocable(self) -> Self {
                self.node_data(bytes::Bytes::new())
            }

            /// Fails a waiting acquire with [`Lost`](crate::ErrorKind::Lost) when its session ends, or its node is deleted for
            /// another reason, instead of queueing again at the back.
            pub fn fail_on_session_loss(mut self) -> Self {
                self.options.fail_on_session_loss = true;
                self
            }
        }
    };
}
pub(super) use queueing_options;
