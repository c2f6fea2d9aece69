//! The guards and owners that the running code is nested in.
//!
//! [`Guard::run`] and [`Owner::scope`] push a frame before each poll of their work and pop it
//! afterward. The stack therefore mirrors the futures that are being polled right now. A sibling
//! future or a spawned task never sees a frame, and a future that moves out of a scope keeps
//! nothing from it. Each frame records its task, because work that drives a `LocalSet` polls other
//! tasks while its frames are on the stack.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;

use tokio::task;

use super::deadlock::Running;
use super::grant::Share;
use super::owner::Owner;
use crate::guard::Guard;

thread_local! {
    static FRAMES: RefCell<Vec<TaskFrame>> = const { RefCell::new(Vec::new()) };
}

/// A frame and the task that pushed it, or `None` for a future in `block_on`.
type TaskFrame = (Option<task::Id>, Frame);

enum Frame {
    Guard(Guard),
    Owner(Owner),
}

/// Pops a frame when dropped, even if the work panics.
struct Pop;

impl Drop for Pop {
    fn drop(&mut self) {
        FRAMES.with_borrow_mut(Vec::pop);
    }
}

async fn run_in<F: Future>(frame: impl Fn() -> Frame, mut work: Pin<&mut F>) -> F::Output {
    poll_fn(|cx| {
        FRAMES.with_borrow_mut(|frames| frames.push((task::try_id(), frame())));
        let _pop = Pop;
        work.as_mut().poll(cx)
    })
    .await
}

/// Runs `work`, letting it reenter the locks of `guard`.
pub(crate) async fn with_guard<F: Future>(guard: &Guard, work: Pin<&mut F>) -> F::Output {
    let _running = Running::new(guard);
    run_in(|| Frame::Guard(guard.reenter()), work).await
}

/// Runs `work`, which acquires locks on behalf of `owner`.
pub(super) async fn with_owner<F: Future>(owner: &Owner, work: Pin<&mut F>) -> F::Output {
    run_in(|| Frame::Owner(owner.clone()), work).await
}

/// Returns the frames of the current task, innermost first.
fn own_frames(frames: &[TaskFrame]) -> impl Iterator<Item = &Frame> {
    let current = task::try_id();
    let own = frames.iter().rev().filter(move |(id, _)| *id == current);
    own.map(|(_, frame)| frame)
}

/// Returns the innermost owner.
pub(super) fn owner() -> Option<Owner> {
    FRAMES.with_borrow(|frames| {
        own_frames(frames).find_map(|frame| match frame {
            Frame::Owner(owner) => Some(owner.clone()),
            Frame::Guard(_) => None,
        })
    })
}

/// Returns the shares of the enclosing guards that match `filter`, innermost first.
pub(super) fn shares(filter: impl Fn(&Share) -> bool) -> Vec<Share> {
    FRAMES.with_borrow(|frames| {
        let shares = own_frames(frames).flat_map(|frame| match frame {
            Frame::Guard(guard) => guard.shares(),
            Frame::Owner(_) => &[],
        });
        shares.filter(|share| filter(share)).cloned().collect()
    })
}
