//! Helpers for testing cancel safety.
//!
//! These helpers let a test drop a future at each of its await points. The future can be dropped
//! either while it is waiting or just after it is woken.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

/// The point at which to drop a future.
#[derive(Clone, Copy, Debug)]
pub enum DropPoint {
    /// Drop the future right after the n-th poll. At this point, a request is typically in flight.
    AfterPoll(usize),
    /// Drop the future the first time it is woken after the n-th poll. At this point, a reply has
    /// typically arrived but has not been processed.
    OnWake(usize),
}

/// Polls `future` until `point` is reached, then drops it. Returns the output if the future
/// completes before that point.
///
/// # Cancellation
/// Canceling this call also drops `future`.
pub async fn drop_at<F: Future>(future: F, point: DropPoint) -> Option<F::Output> {
    let mut future = Box::pin(future);
    let (polls, woken) = match point {
        DropPoint::AfterPoll(polls) => (polls, false),
        DropPoint::OnWake(polls) => (polls, true),
    };
    let mut polled = 0;
    std::future::poll_fn(move |context| {
        if polled == polls {
            return Poll::Ready(None);
        }
        polled += 1;
        match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if polled == polls && !woken => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

/// Returns [`DropPoint::AfterPoll`] and [`DropPoint::OnWake`] for each poll count in `0..polls`.
pub fn drop_points(polls: usize) -> impl Iterator<Item = DropPoint> {
    (0..polls).flat_map(|n| [DropPoint::AfterPoll(n), DropPoint::OnWake(n)])
}

/// Polls `future` at most `polls` times, then drops it. Returns its output if it completed.
///
/// # Cancellation
/// Canceling this call also drops `future`.
pub async fn drop_after<F: Future>(future: F, polls: usize) -> Option<F::Output> {
    drop_at(future, DropPoint::AfterPoll(polls)).await
}

/// Polls `future` once and returns whether it is still pending.
///
/// # Cancellation
/// Cancel safe. Completes on its first poll.
pub async fn is_pending<F: Future>(future: Pin<&mut F>) -> bool {
    let mut future = future;
    std::future::poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx).is_pending())).await
}

/// A guard that sets the wrapped flag to `true` when dropped.
#[derive(Debug)]
pub struct DropFlag(pub Arc<AtomicBool>);

impl Drop for DropFlag {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
