//! Errors that are specific to locks and semaphores.

use std::fmt;

/// A failure that is specific to locks and semaphores. See
/// [`ErrorKind::Lock`](crate::error::ErrorKind::Lock).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LockError {
    /// The number of leases requested is zero or exceeds the semaphore's limit. No request was
    /// sent.
    InvalidLeaseCount {
        /// The number of leases requested.
        requested: u32,
        /// The semaphore's lease limit.
        max_leases: u32,
    },
    /// The caller requested the write lock while holding only the read lock, which would deadlock.
    ///
    /// No request was sent. Release the read lock first.
    #[doc(alias = "upgrade")]
    UpgradeWouldDeadlock,
    /// The task has waited about five seconds for itself: for an idle guard that it acquired, for a
    /// guard whose work cannot end before this call does, or behind a future that it no longer
    /// polls. The error's message says which, and names the remedy.
    ///
    /// See [Reentrancy](crate::InterProcessMutex#reentrancy). The earlier guard is not affected.
    WouldDeadlock,
    /// The given guard was not acquired from the write lock of this read-write lock. No request was
    /// sent.
    WriteLockNotHeld,
    /// The node cannot be revoked because it belongs to a leader latch. No request was sent.
    ///
    /// A revocation is a write to the node. That write would use up the one-shot watches of the
    /// waiting latches, so they would miss the deletion of the node.
    NotRevocable,
}

impl fmt::Display for LockError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidLeaseCount {
                requested,
                max_leases,
            } => write!(
                f,
                "invalid lease count {requested}; request between 1 and {max_leases} leases"
            ),
            Self::UpgradeWouldDeadlock => write!(
                f,
                "acquiring the write lock would deadlock because the caller holds the read lock; \
                 release the read lock first"
            ),
            Self::WouldDeadlock => write!(f, "this task would deadlock waiting for itself"),
            Self::WriteLockNotHeld => write!(
                f,
                "the guard was not acquired from this lock's write_lock()"
            ),
            Self::NotRevocable => write!(
                f,
                "a leader latch cannot be revoked; to end its leadership, close the latch or \
                 delete this node"
            ),
        }
    }
}

impl std::error::Error for LockError {}
