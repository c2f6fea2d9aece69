//! Sharing one node between guards.
//!
//! A [`Grant`] owns one node. Each guard has a [`Share`] of every node that it holds, and the node
//! is deleted when the last share is released. Counting per node lets a multi-lock and its members
//! reenter each other and be released in any order.

use std::sync::{Arc, Weak};

use zk_client::Client;
use zk_proto::{ZPath, ZPathBuf};

use super::hold::Hold;
use super::hold_log::CallSite;
use super::hold_watcher::HoldWatcher;
use super::level::Level;
use super::location::{Location, Registration};

/// A granted node.
#[derive(Debug)]
pub(crate) struct Grant {
    pub(crate) hold: Hold,
    pub(crate) location: Location,
    /// The lock that acquired the node, or `None` if the recipe is not reentrant.
    pub(crate) lock: Option<Arc<Lock>>,
    /// The latch or selector that the node elected, which has a share of its own.
    pub(crate) leader: Option<Weak<dyn Leader>>,
}

/// A leader that keeps its node until it resigns.
pub(crate) trait Leader: Send + Sync {
    /// Ends the term that `share` belongs to, unless it has ended.
    fn resign(&self, share: &Arc<Share>);

    /// Handles a panic of work under the term that `share` belongs to.
    fn on_panic(&self, share: &Arc<Share>);
}

/// A guard's reference to a granted node.
#[derive(Debug)]
pub(crate) struct Share {
    pub(crate) grant: Arc<Grant>,
    /// The guard's position among the nested acquisitions of the lock.
    pub(crate) level: Arc<Level>,
    /// The lock instance that reentered the node. Its client may have a different namespace than
    /// the client that acquired the node.
    view: Option<Arc<Lock>>,
    /// Record the task that holds this share, for [`Location::warn_of_self_wait`].
    _registrations: Vec<Registration>,
    _spawned_at: Option<CallSite>,
}

impl Share {
    /// Creates the first share of a node that cannot be reentered.
    pub(crate) fn new(path: ZPath<'_>, hold: Hold, leader: Option<Weak<dyn Leader>>) -> Arc<Self> {
        let grant = Grant {
            location: Location::new(hold.user_client(), path),
            hold,
            lock: None,
            leader,
        };
        Self::acquired(Arc::new(grant), Arc::default(), None)
    }

    /// Creates the share of a guard that the current task has acquired.
    pub(crate) fn acquired(
        grant: Arc<Grant>,
        level: Arc<Level>,
        view: Option<Arc<Lock>>,
    ) -> Arc<Self> {
        let state = &grant.hold.watcher().state;
        // Every guard blocks the waiters for the node, which register at depth 0.
        let mut registrations = vec![grant.location.register(0, Some(state.clone()))];
        if level.depth > 0 {
            // A nested guard also blocks its siblings, which register at its own depth.
            registrations.push(grant.location.register(level.depth, Some(state.clone())));
        }
        Arc::new(Self {
            _registrations: registrations,
            _spawned_at: None,
            grant,
            level,
            view,
        })
    }

    /// Creates a share of the same node for a spawned task. The task that spawns it is not
    /// registered as a holder, because it can wait for the lock without a deadlock.
    pub(super) fn for_task(&self, level: Arc<Level>, spawned_at: CallSite) -> Arc<Self> {
        Arc::new(Self {
            grant: Arc::clone(&self.grant),
            level,
            view: self.view.clone(),
            _registrations: Vec::new(),
            _spawned_at: Some(spawned_at),
        })
    }

    /// Returns whether the node is a reentrant lock that excludes all other holders.
    pub(crate) fn is_exclusive(&self) -> bool {
        let lock = self.grant.lock.as_ref();
        lock.is_some_and(|lock| lock.kind != LockKind::Read)
    }

    pub(crate) fn hold(&self) -> &Hold {
        &self.grant.hold
    }

    /// Returns whether this is the only reference to the only share of the node.
    pub(crate) fn is_last(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) == 1 && Arc::strong_count(&self.grant) == 1
    }

    /// Returns the node if this is its last share. Of several concurrent calls, exactly one does.
    pub(crate) fn into_hold(self: Arc<Self>) -> Option<Hold> {
        let share = Arc::into_inner(self)?;
        let grant = Arc::into_inner(share.grant)?;
        Some(grant.hold)
    }

    /// Returns the client that the caller passed to the recipe.
    pub(crate) fn user_client(&self) -> &Client {
        match &self.view {
            Some(lock) => &lock.user_client,
            None => self.hold().user_client(),
        }
    }

    /// Returns a watcher whose client and path are in the caller's namespace.
    pub(crate) fn watcher(&self) -> HoldWatcher {
        let mut watcher = self.hold().watcher().clone();
        if let Some(lock) = &self.view {
            let path = lock.path.join(watcher.path.name().unwrap_or_default());
            watcher.path = path.expect("the name comes from a valid path");
            watcher.client = lock.client.clone();
        }
        watcher
    }
}

/// Returns the innermost level of `shares`, which must not be empty.
pub(crate) fn deepest<'a>(shares: impl IntoIterator<Item = &'a Arc<Share>>) -> &'a Arc<Level> {
    shares
        .into_iter()
        .map(|share| &share.level)
        .max_by_key(|level| level.depth)
        .expect("the caller holds the lock")
}

/// An instance of a reentrant lock.
#[derive(Debug)]
pub(crate) struct Lock {
    pub(crate) kind: LockKind,
    /// The node names that it waits for.
    pub(crate) names: Vec<String>,
    pub(crate) path: ZPathBuf,
    pub(crate) client: Client,
    pub(crate) user_client: Client,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockKind {
    Mutex,
    Read,
    Write,
}
