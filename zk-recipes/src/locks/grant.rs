//! Granted nodes, and the references to them that guards hold.
//!
//! A [`Grant`] owns one node. Each [`Guard`](crate::Guard) has a [`Share`] of every node that it
//! holds, and the node is deleted when the last share is released. Counting per node lets a
//! multi-lock and its members reenter each other and be released in any order.

use std::sync::Arc;

use zk_client::Client;

use super::level::{Level, Location, Position};
use super::lock::{LockKind, QueueLock};
use super::scope;
use crate::kit::contention::queue::Queue;
use crate::kit::hold::{Hold, HoldWatcher};

/// A granted node.
#[derive(Debug)]
pub(super) struct Grant {
    pub(super) hold: Hold,
    /// The lock that acquired the node, or `None` if the recipe is not reentrant.
    pub(super) lock: Option<QueueLock>,
}

/// A guard's reference to a granted node.
#[derive(Debug)]
pub(crate) struct Share {
    pub(super) grant: Arc<Grant>,
    pub(super) level: Arc<Level>,
    /// The queue of the lock instance that reentered the node. Its client may have a different
    /// namespace than the client that acquired the node.
    view: Option<Arc<Queue>>,
}

impl Share {
    /// Creates the first share of a node that cannot be reentered.
    pub(crate) fn new(path: zk_proto::ZPath<'_>, hold: Hold) -> Arc<Self> {
        let location = Location::new(hold.user_client(), path);
        Self::first(&location, Grant { hold, lock: None }, Position::default())
    }

    pub(super) fn first(location: &Location, grant: Grant, position: Position) -> Arc<Self> {
        Arc::new(Self {
            level: Level::new(location, &grant.hold, position),
            grant: Arc::new(grant),
            view: None,
        })
    }

    /// Returns another share of the same node. `view` replaces this share's view, if given.
    pub(super) fn nested(&self, position: Position, view: Option<&Arc<Queue>>) -> Arc<Self> {
        Arc::new(Self {
            grant: Arc::clone(&self.grant),
            level: Level::new(&self.level.location, self.hold(), position),
            view: view.or(self.view.as_ref()).cloned(),
        })
    }

    /// Returns this share and the caller's other shares of the same acquisition.
    fn with_related(self: &Arc<Self>) -> Vec<Arc<Self>> {
        let mut related = scope::held(|other| {
            other.level.location == self.level.location
                && other.hold().token() == self.hold().token()
        });
        related.shares.push(Arc::clone(self));
        related.shares
    }

    /// Returns a share for a task that the caller spawns. It excludes what the caller excludes.
    pub(crate) fn for_spawned_task(self: &Arc<Self>) -> Arc<Self> {
        self.nested(Position::beside(deepest(&self.with_related())), None)
    }

    /// Waits until no concurrent work runs at the caller's level, and returns a share that keeps it
    /// that way.
    pub(crate) async fn take_turn(self: &Arc<Self>) -> Arc<Self> {
        let related = self.with_related();
        if !related.iter().any(|share| share.is_exclusive()) {
            return Arc::clone(self);
        }
        self.nested(Position::inside(deepest(&related)).await, None)
    }

    /// Returns whether the node is a reentrant lock that excludes all other holders.
    pub(super) fn is_exclusive(&self) -> bool {
        let lock = self.grant.lock.as_ref();
        lock.is_some_and(|lock| lock.kind != LockKind::Read)
    }

    pub(crate) fn hold(&self) -> &Hold {
        &self.grant.hold
    }

    /// Records that the share is in use.
    pub(crate) fn touch(&self) {
        self.level.count_run(0);
    }

    pub(crate) fn is_last(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) == 1 && Arc::strong_count(&self.grant) == 1
    }

    /// Returns the node if this is its last share. Of several concurrent calls, exactly one does.
    pub(crate) fn into_hold(self: Arc<Self>) -> Option<Hold> {
        Some(Arc::into_inner(Arc::into_inner(self)?.grant)?.hold)
    }

    /// Returns the client that the caller passed to the recipe.
    pub(crate) fn user_client(&self) -> &Client {
        match &self.view {
            Some(queue) => &queue.user_client,
            None => self.hold().user_client(),
        }
    }

    /// Returns a watcher whose client and path are in the caller's namespace.
    pub(crate) fn watcher(&self) -> HoldWatcher {
        let mut watcher = self.hold().watcher().clone();
        if let Some(queue) = &self.view {
            let path = queue.path.join(watcher.path.name().unwrap_or_default());
            watcher.path = path.expect("the name comes from a valid path");
            watcher.client = queue.client.clone();
        }
        watcher
    }
}

/// Returns the innermost level of `shares`, which must not be empty.
pub(super) fn deepest(shares: &[Arc<Share>]) -> &Arc<Level> {
    let levels = shares.iter().map(|share| &share.level);
    let level = levels.max_by_key(|level| level.depth);
    level.expect("the caller holds the lock")
}
