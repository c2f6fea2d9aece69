//! Contender node names used by Curator, kazoo and this crate.
//!
//! A contender's node name ends with a fixed string, such as `lock-`, followed by a sequence
//! number. The fixed string is called the *marker*. Recipes use the known markers to detect that an
//! incompatible recipe is using the same path. See
//! [`QueueRules::reject_other_recipes`](crate::queue_rules::order::QueueRules::reject_other_recipes).

/// The node name used by Curator's mutex. `LeaderSelector` and the semaphore's internal lock use
/// the same name.
pub(crate) const LOCK_NAME: &str = "lock-";
/// The node name used by Curator's `LeaderLatch`.
pub(crate) const LATCH_NAME: &str = "latch-";
/// The node names used by the readers and writers of Curator's read-write lock.
pub(crate) const READER_NAME: &str = "__READ__";
pub(crate) const WRITER_NAME: &str = "__WRIT__";
/// The node name used by kazoo's `Lock`, `WriteLock` and `Election`.
pub(crate) const KAZOO_LOCK_NAME: &str = "__lock__";
/// The node name used by kazoo's `ReadLock`.
pub(crate) const KAZOO_READER_NAME: &str = "__rlock__";

/// The node names used by all known lock and election recipes.
pub(super) const CONTENDER_NAMES: [&str; 6] = [
    LOCK_NAME,
    LATCH_NAME,
    READER_NAME,
    WRITER_NAME,
    KAZOO_LOCK_NAME,
    KAZOO_READER_NAME,
];

/// The names of the two nodes under a semaphore's path. `locks` contains the waiters, and `leases`
/// contains the leases.
pub(crate) const SEMAPHORE_CHILDREN: [&str; 2] = ["locks", "leases"];
/// The node name used by Curator's semaphore leases.
pub(crate) const LEASE_NAME: &str = "lease-";
/// The suffix that kazoo's `Semaphore` appends to its path to get the path of its internal lock.
#[cfg(feature = "inspect")]
pub(crate) const KAZOO_SEMAPHORE_SUFFIX: &str = "-__lock__";
