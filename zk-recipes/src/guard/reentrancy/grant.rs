//! Granted nodes, and the references to them that guards hold.
//!
//! A [`Grant`] owns one node. Each [`Guard`](crate::Guard) has a [`Share`] of every node that it
//! holds, and the node is deleted when the last share is released. Counting per node lets a
//! multi-lock and its members reenter each other and be released in any order.

use std::sync::Arc;

use zk_client::Client;

use super::level::{CountedWork, Level};
use super::scope;
use super::self_wait::{Location, Registration};
use crate::hold::{Hold, HoldWatcher};
use crate::sync::Mutex;
use crate::wait_queue::queue::WaitQueue;

/// A granted node.
#[derive(Debug)]
pub(crate) struct Grant {
    pub(crate) hold: Hold,
    pub(crate) location: Location,
    /// The lock that acquired the node, or `None` if the recipe is not reentrant.
    pub(crate) lock: Option<(Arc<WaitQueue>, LockKind)>,
}

impl Grant {
    /// Registers a holder at `level`, which blocks its siblings and also the waiters for the node.
    fn register(&self, level: &Level) -> Vec<Registration> {
        let depths = std::iter::once(0).chain((level.depth > 0).then_some(level.depth));
        let state = &self.hold.watcher().state;
        Vec::from_iter(depths.map(|depth| self.location.register(depth, Some(state.clone()))))
    }
}

/// A guard's reference to a granted node.
#[derive(Debug)]
pub(crate) struct Share {
    pub(crate) grant: Arc<Grant>,
    pub(crate) level: Arc<Level>,
    /// Set if a `reentrant` scope counts this guard of an exclusive lock.
    pub(crate) work: Option<Arc<Mutex<CountedWork>>>,
    /// The queue of the lock instance that reentered the node. Its client may have a different
    /// namespace than the client that acquired the node.
    view: Option<Arc<WaitQueue>>,
    _registrations: Vec<Registration>,
}

impl Share {
    /// Creates the first share of a node that cannot be reentered.
    pub(crate) fn new(path: zk_proto::ZPath<'_>, hold: Hold) -> Arc<Self> {
        let location = Location::new(hold.user_client(), path);
        let grant = Arc::new(Grant {
            hold,
            location,
            lock: None,
        });
        Self::acquired(grant, Level::outermost(false), None)
    }

    /// Creates the share of a guard that the current task has acquired.
    pub(crate) fn acquired(
        grant: Arc<Grant>,
        level: Arc<Level>,
        view: Option<Arc<WaitQueue>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            _registrations: grant.register(&level),
            work: (level.is_exclusive && scope::is_counting()).then(Arc::default),
            grant,
            level,
            view,
        })
    }

    /// Returns the share that this one's work runs under, or `None` if the work would overlap that
    /// of another guard in a `reentrant` scope.
    ///
    /// The work excludes what the caller excludes, wherever it runs.
    pub(crate) fn for_work(self: &Arc<Self>) -> Option<Arc<Self>> {
        let is_related = |other: &Self| {
            other.grant.location == self.grant.location
                && other.hold().token() == self.hold().token()
        };
        let mut related = scope::held(is_related).shares;
        related.push(Arc::clone(self));
        let (mut level, mut registrations) = (Arc::clone(deepest(&related)), Vec::new());
        if let Some(work) = &self.work {
            level = level.start_work(work)?;
            registrations = self.grant.register(&level);
        }
        Some(Arc::new(Self {
            grant: Arc::clone(&self.grant),
            level,
            work: None,
            view: self.view.clone(),
            _registrations: registrations,
        }))
    }

    /// Returns whether the node is a contender in `queue`, of the recipe at `location`.
    pub(crate) fn contends_in(&self, location: &Location, queue: &WaitQueue) -> bool {
        let name = self.hold().path().name().unwrap_or_default();
        self.grant.location == *location
            && queue.rules.is_contender(name)
            && !self.hold().watcher().state().is_final()
    }

    /// Returns whether the node is a reentrant lock that excludes all other holders.
    pub(crate) fn is_exclusive(&self) -> bool {
        let lock = self.grant.lock.as_ref();
        lock.is_some_and(|(_, kind)| *kind != LockKind::Read)
    }

    pub(crate) fn hold(&self) -> &Hold {
        &self.grant.hold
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
pub(crate) fn deepest(shares: &[Arc<Share>]) -> &Arc<Level> {
    let levels = shares.iter().map(|share| &share.level);
    let level = levels.max_by_key(|level| level.depth);
    level.expect("the caller holds the lock")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockKind {
    Mutex,
    Read,
    Write,
}
