//! Mutual exclusion between `with_lock` calls that share one node.
//!
//! A thread runs one nested critical section at a time, but a future can `join!` several. Each
//! `with_lock` call therefore waits for its [`Turn`] at the current [`Level`], and opens a new
//! level for the calls nested in it. Siblings exclude each other, and no call waits for an
//! ancestor.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::error::Error;
use crate::guard::Guard;

/// How long `with_lock` waits for the server to confirm the release.
///
/// Waiting lets the caller's next attempt find the lock free. The wait is short because the work's
/// output is ready, and the release continues in the background anyway.
const RELEASE_WAIT: Duration = Duration::from_secs(1);

/// A nesting level. The default value is the outermost level of a node.
#[derive(Debug, Default)]
pub(super) struct Level {
    gate: Arc<Mutex<()>>,
    depth: usize,
    /// The enclosing level, and the turn in it that opened this level.
    parent: Option<(Arc<Self>, Weak<Turn>)>,
}

/// The right to run at one level.
#[derive(Debug)]
pub(super) struct Turn {
    _permit: OwnedMutexGuard<()>,
    /// Keeps the enclosing turn, in case this one runs in a task that outlives the enclosing call.
    _parent: Option<Arc<Self>>,
}

impl Level {
    /// Returns the innermost level that is still open, and the turn that keeps it open.
    ///
    /// A guard can outlive the `with_lock` call that opened its level.
    fn open(mut self: &Arc<Self>) -> (&Arc<Self>, Option<Arc<Turn>>) {
        while let Some((parent, turn)) = &self.parent {
            match turn.upgrade() {
                Some(turn) => return (self, Some(turn)),
                None => self = parent,
            }
        }
        (self, None)
    }

    /// Returns the outermost level of the same node.
    pub(super) fn outermost(self: &Arc<Self>) -> Arc<Self> {
        let mut level = self;
        while let Some((parent, _)) = &level.parent {
            level = parent;
        }
        Arc::clone(level)
    }

    pub(super) fn depth(self: &Arc<Self>) -> usize {
        self.open().0.depth
    }

    /// Waits for a turn at this level, and returns it along with the level that it opens.
    async fn enter(self: &Arc<Self>) -> (Arc<Turn>, Arc<Self>) {
        let (level, parent) = self.open();
        let turn = Arc::new(Turn {
            _permit: Arc::clone(&level.gate).lock_owned().await,
            _parent: parent,
        });
        let nested = Self {
            gate: Arc::default(),
            depth: level.depth + 1,
            parent: Some((Arc::clone(level), Arc::downgrade(&turn))),
        };
        (turn, Arc::new(nested))
    }
}

/// Waits until no other `with_lock` call at the same level uses the node of `guard`, which must be
/// a new guard for a single lock.
pub(super) async fn take_turn(guard: &mut Guard) -> Result<Option<Arc<Turn>>, Error> {
    let Some(level) = &guard.shares()[0].level else {
        return Ok(None);
    };
    let (turn, nested) = tokio::select! {
        biased;
        entered = level.enter() => entered,
        loss = guard.lost() => return Err(Error::lost(guard.recipe_path(), loss)),
    };
    guard.shares_mut()[0].level = Some(nested);
    Ok(Some(turn))
}

/// Runs `work` under `guard`, then gives up `turns` and releases the guard.
pub(super) async fn run_and_release<W: IntoFuture>(
    guard: Guard,
    turns: impl IntoIterator<Item = Arc<Turn>>,
    work: impl FnOnce(Guard) -> W,
) -> Result<W::Output, Error> {
    // Without the box, the size of the future would multiply with each nested call.
    let work = Box::pin(async { work(guard.reenter()).await });
    let output = guard.run(work).await;
    drop(turns);
    if guard.is_held()
        && let Err(error) = guard.release().timeout(RELEASE_WAIT).await
    {
        let path = error.path();
        if error.is_unreachable() {
            tracing::debug!(path, %error, "releasing the lock in the background");
        } else {
            tracing::warn!(path, %error, "failed to release the lock after its work ended");
        }
    }
    output
}
