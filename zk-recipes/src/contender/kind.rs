//! Recognizing a recipe by the names of its nodes.

use crate::contender::order::{
    KAZOO_LOCK_NAME, KAZOO_READER_NAME, LATCH_NAME, LEASE_NAME, LOCK_NAME, QueueRules, READER_NAME,
    Role, WRITER_NAME,
};
use crate::error::RecipeKind;
use crate::session::AttemptError;

/// Returns the error for a `node` of another recipe, which is a direct child or a semaphore lease.
pub(crate) fn conflict(node: String) -> AttemptError {
    let is_lease = node.contains('/');
    let recipe = if is_lease {
        Some(RecipeKind::Semaphore)
    } else {
        RecipeKind::from_child_name(&node)
    };
    AttemptError::RecipeConflict { node, recipe }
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
        Self::WITH_DIRECT_CHILDREN
            .into_iter()
            .find(|kind| kind.rules().is_contender(name))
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
