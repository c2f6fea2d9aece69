//! Recognizing a recipe by the names of its nodes.

use std::fmt;

use crate::queue_rules::names::{
    KAZOO_LOCK_NAME, KAZOO_READER_NAME, LATCH_NAME, LEASE_NAME, LOCK_NAME, READER_NAME, WRITER_NAME,
};
use crate::queue_rules::order::{QueueRules, Role};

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

impl RecipeKind {
    /// The recipe kinds that create their contender nodes directly under the recipe's path.
    const WITH_DIRECT_CHILDREN: [Self; 4] = [
        Self::Mutex,
        Self::ReadWriteLock,
        Self::LeaderLatch,
        Self::KazooLock,
    ];

    /// Infers the recipe kind from a child node's name. Returns `None` if the child is not a
    /// contender node.
    ///
    /// A semaphore is never returned, because its contenders are not direct children of its path.
    pub fn from_child_name(name: &str) -> Option<Self> {
        let mut kinds = Self::WITH_DIRECT_CHILDREN.into_iter();
        kinds.find(|kind| kind.rules().is_contender(name))
    }

    /// Returns the recipe that owns the node named in a
    /// [`RecipeConflict`](crate::error::ErrorKind::RecipeConflict) error.
    ///
    /// The node is either a direct child or a semaphore lease.
    pub(crate) fn from_conflicting_node(node: &str) -> Option<Self> {
        match node.split_once('/') {
            Some(_) => Some(Self::Semaphore),
            None => Self::from_child_name(node),
        }
    }

    pub(crate) fn rules(self) -> QueueRules {
        match self {
            Self::Mutex => QueueRules::new(Role::exclusive(LOCK_NAME)),
            Self::ReadWriteLock => {
                QueueRules::new(Role::exclusive(WRITER_NAME)).with_role(Role::shared(READER_NAME))
            }
            Self::LeaderLatch => QueueRules::new(Role::exclusive(LATCH_NAME)),
            Self::KazooLock | Self::KazooSemaphore => {
                QueueRules::new(Role::exclusive(KAZOO_LOCK_NAME))
                    .with_role(Role::shared(KAZOO_READER_NAME))
            }
            // These rules apply to the lease nodes.
            Self::Semaphore => QueueRules::new(Role::shared(LEASE_NAME)),
        }
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recipe_kind_is_inferred_from_child_name() {
        for (name, kind) in [
            (
                "_c_870f69b4-5e3c-4dcb-94b0-278556d7761f-lock-0000000003",
                Some(RecipeKind::Mutex),
            ),
            (
                "_c_870f69b4-5e3c-4dcb-94b0-278556d7761f-__WRIT__0000000003",
                Some(RecipeKind::ReadWriteLock),
            ),
            (
                "_c_870f69b4-5e3c-4dcb-94b0-278556d7761f-__READ__0000000003",
                Some(RecipeKind::ReadWriteLock),
            ),
            (
                "_c_870f69b4-5e3c-4dcb-94b0-278556d7761f-latch-0000000003",
                Some(RecipeKind::LeaderLatch),
            ),
            (
                "5f1dc0e7e8f34ac1a2b7a09c2bd2e3b7__lock__0000000003",
                Some(RecipeKind::KazooLock),
            ),
            (
                "5f1dc0e7e8f34ac1a2b7a09c2bd2e3b7__rlock__0000000003",
                Some(RecipeKind::KazooLock),
            ),
            ("leases", None),
            ("lock-", None),
        ] {
            assert_eq!(RecipeKind::from_child_name(name), kind, "{name}");
        }
    }
}
