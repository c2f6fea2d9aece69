//! Errors that are specific to locks and semaphores.

use std::time::Duration;

/// A failure that is specific to locks and semaphores. See
/// [`ErrorKind::Lock`](crate::error::ErrorKind::Lock).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// The number of leases requested is zero or exceeds the semaphore's limit. No request was
    /// sent.
    #[error("invalid lease count {requested}; request between 1 and {max_leases} leases")]
    #[non_exhaustive]
    InvalidLeaseCount {
        /// The number of leases requested.
        requested: u32,
        /// The semaphore's lease limit.
        max_leases: u32,
    },
    /// The caller requested the write lock while holding only the read lock, which would deadlock.
    ///
    /// No request was sent. Release the read lock first, and read the data again under the write
    /// lock, because another writer may get in between.
    #[doc(alias = "upgrade")]
    #[error(
        "acquiring the write lock would deadlock because the caller holds the read lock; release \
         the read lock first, and read the data again under the write lock"
    )]
    UpgradeWouldDeadlock,
    /// The call would wait for a guard that it cannot reenter, and that cannot be released before
    /// the call returns, as in `acquire` inside `with_lock` on a semaphore with one lease, or in a
    /// task from [`Guard::spawn`](crate::Guard::spawn) that keeps the same mutex.
    ///
    /// No request was sent, and the earlier guard is not affected.
    #[error("the caller would deadlock waiting for its own guard")]
    WouldDeadlock,
    /// The given guard was not acquired from the write lock of this read-write lock. No request was
    /// sent.
    #[error("the guard was not acquired from this lock's write_lock()")]
    WriteLockNotHeld,
    /// The node cannot be revoked because it belongs to a leader latch. No request was sent.
    ///
    /// A revocation is a write to the node. That write would use up the one-shot watches of the
    /// waiting latches, so they would miss the deletion of the node.
    #[error(
        "a leader latch cannot be revoked; to end its leadership, close the latch or delete this \
         node"
    )]
    NotRevocable,
    /// A blocking guard was asked to be safe for a step that is not shorter than the session
    /// timeout. No guard ever is, so do not retry.
    #[error(
        "a step of {step:?} can never be safe, because the negotiated session timeout is \
         {session_timeout:?}; keep steps shorter than a third of that, or raise the timeout on the \
         client and maxSessionTimeout on the servers"
    )]
    #[non_exhaustive]
    StepTooLong {
        /// The duration of the step.
        step: Duration,
        /// The timeout that the server has granted, which may be lower than the requested one.
        session_timeout: Duration,
    },
    /// The margin for [`Guard::expiring`](crate::Guard::expiring) exceeds a quarter of the session
    /// timeout, so the notice could come on a healthy connection. The guard is not affected.
    #[error(
        "a margin of {margin:?} exceeds a quarter of the negotiated session timeout of \
         {session_timeout:?}, so it could stop the work on a healthy connection; shorten it, or \
         raise maxSessionTimeout on the servers and start a client with a longer timeout"
    )]
    #[non_exhaustive]
    MarginTooLong {
        /// The requested margin.
        margin: Duration,
        /// The shortest timeout that a server has granted to any of the guard's sessions.
        session_timeout: Duration,
    },
}
