//! Drops a future at every await point, both before and after the thing that it waits for has come.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

/// When the future is dropped.
#[derive(Clone, Copy, Debug)]
pub enum DropPoint {
    /// Right after its n-th poll: its request is out, the answer is not there.
    AfterPoll(usize),
    /// When it is woken for the poll after its n-th: the answer is there, and nobody looked at it.
    OnWake(usize),
}

/// Drops `future` as told; `None` if it was not ready by then.
///
/// # Cancellation
/// The future is dropped earlier.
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

/// Every way to drop a future that needs fewer than `polls` polls.
pub fn drop_points(polls: usize) -> impl Iterator<Item = DropPoint> {
    (0..polls).flat_map(|n| [DropPoint::AfterPoll(n), DropPoint::OnWake(n)])
}

/// Drops `future` right after its `polls`-th poll; the output if it was ready by then.
///
/// # Cancellation
/// The future is dropped earlier.
pub async fn drop_after<F: Future>(future: F, polls: usize) -> Option<F::Output> {
    drop_at(future, DropPoint::AfterPoll(polls)).await
}

/// Whether `future` is still pending after everything that is ready has been polled once.
///
/// # Cancellation
/// It has been polled or not.
pub async fn is_pending<F: Future>(future: Pin<&mut F>) -> bool {
    let mut future = future;
    std::future::poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx).is_pending())).await
}

/// Tells whether it was dropped.
#[derive(Debug)]
pub struct DropFlag(pub Arc<AtomicBool>);

impl Drop for DropFlag {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
