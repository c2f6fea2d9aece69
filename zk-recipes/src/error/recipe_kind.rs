//! The kinds of recipe that can share a path by mistake.

use std::fmt;

/// The kind of recipe that created a contender node.
///
/// Different kinds of recipe do not block each other, even if they use the same path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum RecipeKind {
    /// An [`InterProcessMutex`](crate::InterProcessMutex), from this crate or Curator.
    Mutex,
    /// An [`InterProcessReadWriteLock`](crate::locks::InterProcessReadWriteLock), from this crate
    /// or Curator.
    ReadWriteLock,
    /// A [`LeaderLatch`](crate::LeaderLatch), from this crate or Curator.
    LeaderLatch,
    /// A kazoo `Lock`, `ReadLock` or `WriteLock`, or a recipe built on them, such as `Election`.
    ///
    /// A kazoo `WriteLock` waits for readers, while a plain `Lock` does not. However, both use the
    /// same node names, so this crate cannot tell them apart.
    KazooLock,
    /// An [`InterProcessSemaphoreV2`](crate::locks::InterProcessSemaphoreV2) or
    /// `InterProcessSemaphoreMutex`, from this crate or Curator.
    ///
    /// A semaphore stores its nodes under `<path>/locks` and `<path>/leases`.
    Semaphore,
    /// A kazoo `Semaphore`, which stores its leases under `<path>` and its waiters under
    /// `<path>-__lock__`. Only `Contenders::read` reports it.
    KazooSemaphore,
}

impl fmt::Display for RecipeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Mutex => "mutex",
            Self::ReadWriteLock => "read-write lock",
            Self::LeaderLatch => "leader latch",
            Self::KazooLock => "kazoo lock",
            Self::Semaphore => "semaphore",
            Self::KazooSemaphore => "kazoo semaphore",
        })
    }
}
