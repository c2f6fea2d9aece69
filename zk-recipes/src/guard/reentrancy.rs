//! The guards that the caller is nested in.
//!
//! A guard pushes a frame before each poll of its work, and pops it afterward. The stack therefore
//! mirrors the futures that are being polled right now. A sibling future or another task never sees
//! a frame, and a future that moves out of the work keeps nothing from it.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::Arc;

use tokio::task;

use super::ownership::Guard;
use super::share::Share;

thread_local! {
    static FRAMES: RefCell<Vec<Frame>> = const { RefCell::new(Vec::new()) };
}

struct Frame {
    guard: Guard,
    nesting: Nesting,
    /// The task that pushed the frame, or `None` for a future in `block_on`.
    ///
    /// Work that drives a `LocalSet` polls other tasks while its frames are on the stack. Those
    /// tasks must not reenter its locks, so [`enclosing`] skips the frames of other tasks.
    task: Option<task::Id>,
}

/// How work was started under its guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Nesting {
    /// The holder called the work, which may therefore reenter the guard's locks.
    Called,
    /// The work runs beside the holder. It keeps the guard's locks, but may reenter only those that
    /// exclude nothing: read locks.
    Spawned,
}

/// Pops a frame on drop, even if the work panics. It is not `Send`, so it cannot cross an await.
#[must_use]
pub(super) struct Entered(PhantomData<*const ()>);

impl Drop for Entered {
    fn drop(&mut self) {
        FRAMES.with_borrow_mut(Vec::pop);
    }
}

/// Marks the caller as the work of `guard` until the result is dropped.
pub(super) fn enter(guard: &Guard, nesting: Nesting) -> Entered {
    let frame = Frame {
        guard: guard.clone(),
        nesting,
        task: task::try_id(),
    };
    FRAMES.with_borrow_mut(|frames| frames.push(frame));
    Entered(PhantomData)
}

/// Returns the guard whose work is being polled.
pub(crate) fn current_guard() -> Guard {
    let guard = FRAMES.with_borrow(|frames| frames.last().map(|frame| frame.guard.clone()));
    guard.expect("work is polled only under its guard")
}

/// Returns the enclosing guards' shares that match `filter`, innermost first. None of them can be
/// released before the caller returns.
pub(crate) fn enclosing(filter: impl Fn(&Share) -> bool) -> Vec<(Arc<Share>, Nesting)> {
    let current = task::try_id();
    FRAMES.with_borrow(|frames| {
        let mut found = Vec::new();
        for frame in frames.iter().rev().filter(|frame| frame.task == current) {
            for share in frame.guard.shares() {
                if filter(share) {
                    found.push((Arc::clone(share), frame.nesting));
                }
            }
        }
        found
    })
}

/// Counts the distinct nodes of [`enclosing`].
pub(crate) fn count_enclosing(filter: impl Fn(&Share) -> bool) -> usize {
    let shares = enclosing(filter);
    shares
        .iter()
        .map(|(share, _)| Arc::as_ptr(&share.grant))
        .collect::<BTreeSet<_>>()
        .len()
}

/// Returns whether the caller runs directly under the same acquisition as `guard`.
pub(super) fn is_innermost(guard: &Guard) -> bool {
    FRAMES.with_borrow(|frames| {
        frames.last().is_some_and(|Frame { guard: other, .. }| {
            other.fencing_token() == guard.fencing_token()
                && other.recipe_path() == guard.recipe_path()
        })
    })
}
