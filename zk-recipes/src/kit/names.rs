//! Contender node names used by Curator, kazoo and this crate.
//!
//! Each name ends in a marker followed by a sequence number. Knowing all the markers lets a recipe
//! detect that its path is in use by an incompatible recipe; see
//! [`QueueRules::reject_other_recipes`](super::order::QueueRules::reject_other_recipes).

/// Curator's mutex and the recipes built on it: `LeaderSelector` and a semaphore's internal lock.
pub(crate) const LOCK_NAME: &str = "lock-";
/// Curator's `LeaderLatch`.
pub(crate) const LATCH_NAME: &str = "latch-";
/// The read and write halves of Curator's read-write lock.
pub(crate) const READER_NAME: &str = "__READ__";
pub(crate) const WRITER_NAME: &str = "__WRIT__";
/// kazoo's `Lock`, `WriteLock` and `Election`.
pub(crate) const KAZOO_LOCK_NAME: &str = "__lock__";
/// kazoo's `ReadLock`.
pub(crate) const KAZOO_READER_NAME: &str = "__rlock__";

/// All known contender markers.
pub(super) const CONTENDER_NAMES: [&str; 6] = [
    LOCK_NAME,
    LATCH_NAME,
    READER_NAME,
    WRITER_NAME,
    KAZOO_LOCK_NAME,
    KAZOO_READER_NAME,
];

/// The children of a semaphore's path: the queue of waiters and the parent of the leases.
pub(crate) const SEMAPHORE_CHILDREN: [&str; 2] = ["locks", "leases"];
/// Curator's semaphore leases.
pub(crate) const LEASE_NAME: &str = "lease-";
