//! What the nodes of queues are named, by Curator, by kazoo and here: a marker, and the sequence number behind it.
//!
//! Whoever knows all of them can tell that a path is used by a recipe whose nodes do not wait for its own: see
//! [`QueueRules::alone`](super::order::QueueRules::alone).

/// Curator's mutex, and what is built on it: a `LeaderSelector`, and the queue before a semaphore's leases.
pub(crate) const LOCK_NAME: &str = "lock-";
/// Curator's `LeaderLatch`.
pub(crate) const LATCH_NAME: &str = "latch-";
/// The two sides of Curator's read-write lock.
pub(crate) const READER_NAME: &str = "__READ__";
pub(crate) const WRITER_NAME: &str = "__WRIT__";
/// kazoo's `Lock`, its `WriteLock`, and the lock of its `Election`.
pub(crate) const KAZOO_LOCK_NAME: &str = "__lock__";
/// kazoo's `ReadLock`.
pub(crate) const KAZOO_READER_NAME: &str = "__rlock__";

/// All of these: the ones that can be children of a path that is contended for.
pub(super) const CONTENDER_NAMES: [&str; 6] = [
    LOCK_NAME,
    LATCH_NAME,
    READER_NAME,
    WRITER_NAME,
    KAZOO_LOCK_NAME,
    KAZOO_READER_NAME,
];

/// The children of a semaphore's path: where those who want a lease queue, and where leases are.
pub(crate) const SEMAPHORE_CHILDREN: [&str; 2] = ["locks", "leases"];
/// Curator's leases.
pub(crate) const LEASE_NAME: &str = "lease-";
