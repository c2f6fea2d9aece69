//! Granted nodes, and the references to them that guards hold.
//!
//! A [`Grant`] owns one node. Each [`Guard`](crate::Guard) has a [`Share`] of every node that it
//! holds, and the node is deleted when the last share is released. Counting per node lets a
//! multi-lock and its members reenter each other and be released in any order.

use std::cmp::max_by_key;
use std::pin::pin;
use std::sync::{Arc, Weak};

use tokio::sync::watch;
use zk_client::Client;

use super::deadlock::{Cause, Location, Usage, Wait};
use super::level::Level;
use super::scope;
use crate::hold::{Hold, HoldWatcher};
use crate::wait_queue::queue::WaitQueue;

/// A granted node.
#[derive(Debug)]
pub(crate) struct Grant {
    pub(crate) hold: Hold,
    /// The lock that acquired the node, or `None` if the recipe is not reentrant.
    pub(crate) lock: Option<LockId>,
}

/// Identifies a reentrant lock, so that a later acquisition can recognize it.
#[derive(Debug)]
pub(crate) struct LockId {
    pub(crate) queue: Arc<WaitQueue>,
    pub(crate) location: Location,
    pub(crate) kind: LockKind,
}

/// A guard's reference to a granted node.
#[derive(Debug)]
pub(crate) struct Share {
    pub(crate) grant: Arc<Grant>,
    pub(crate) level: Arc<Level>,
    pub(crate) usage: Arc<Usage>,
    /// The queue of the lock instance that reentered the node. Its client may have a different
    /// namespace than the client that acquired the node.
    view: Option<Arc<WaitQueue>>,
}

impl Share {
    /// Creates the first share of a node that cannot be reentered.
    pub(crate) fn new(path: zk_proto::ZPath<'_>, hold: Hold) -> Arc<Self> {
        let location = Location::new(hold.user_client(), path);
        let grant = Arc::new(Grant { hold, lock: None });
        Self::acquired(&location, grant, Level::outermost(false), None)
    }

    /// Creates the share of a guard that the current task has acquired.
    pub(crate) fn acquired(
        location: &Location,
        grant: Arc<Grant>,
        level: Arc<Level>,
        view: Option<Arc<WaitQueue>>,
    ) -> Arc<Self> {
        let mut usage = Usage::new(location, &grant.hold, &level);
        // The guards of a `reentrant` scope share a level, so their work must take turns.
        usage.turn = (level.is_exclusive && scope::is_counting()).then(watch::Sender::default);
        Arc::new(Self {
            grant,
            level,
            usage: usage.register(),
            view,
        })
    }

    pub(crate) fn location(&self) -> &Location {
        &self.usage.location
    }

    /// Returns whether this share's work must call [`for_work`](Self::for_work) first.
    pub(crate) fn takes_turns(&self) -> bool {
        self.usage.turn.is_some()
    }

    /// Returns the share that this one's work runs under, once it is this share's turn.
    ///
    /// The work excludes what the caller excludes, wherever the future is polled.
    pub(crate) fn for_work(
        self: &Arc<Self>,
        is_spawned: bool,
    ) -> impl Future<Output = Result<Arc<Self>, Cause>> + use<> {
        let is_related = |other: &Self| {
            other.location() == self.location() && other.hold().token() == self.hold().token()
        };
        let mut related = scope::held(is_related).shares;
        related.push(Arc::clone(self));
        let (share, mut level) = (Arc::clone(self), Arc::clone(deepest(&related)));
        async move {
            if let Some(turn) = &share.usage.turn {
                level = share.take_turn(turn, level, is_spawned).await?;
            }
            let usage = match is_spawned {
                // The spawned task is not the caller, and may run without anyone waiting for it.
                true => Arc::new(Usage::new(share.location(), share.hold(), &level)),
                false => Arc::clone(&share.usage),
            };
            Ok(Arc::new(Self {
                grant: Arc::clone(&share.grant),
                level,
                usage,
                view: share.view.clone(),
            }))
        }
    }

    /// Enters `outer`, or joins this share's other work if that has already entered a level.
    async fn take_turn(
        &self,
        turn: &watch::Sender<Weak<Level>>,
        outer: Arc<Level>,
        is_spawned: bool,
    ) -> Result<Arc<Level>, Cause> {
        let mut current = turn.subscribe();
        let wait = Wait::for_turn(&self.usage, &outer);
        let (mut enter, mut stuck) = (pin!(outer.enter()), pin!(wait.stuck()));
        loop {
            // A deeper level lies inside other work, which the caller must wait for.
            if let Some(level) = current.borrow_and_update().upgrade()
                && level.depth <= outer.depth + 1
            {
                return Ok(max_by_key(level, Arc::clone(&outer), |it| it.depth));
            }
            tokio::select! {
                biased;
                level = &mut enter => {
                    turn.send_replace(Arc::downgrade(&level));
                    return Ok(level);
                }
                _ = current.changed() => {}
                (cause, _) = &mut stuck => {
                    // A task that nobody awaits blocks nobody, and its error would go unseen.
                    if !is_spawned || !self.usage.is_idle() {
                        return Err(cause);
                    }
                    stuck.set(wait.stuck());
                }
            }
        }
    }

    /// Returns whether the node is a reentrant lock that excludes all other holders.
    pub(crate) fn is_exclusive(&self) -> bool {
        let lock = self.grant.lock.as_ref();
        lock.is_some_and(|lock| lock.kind != LockKind::Read)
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
