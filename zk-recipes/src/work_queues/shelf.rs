//! Where claimed items lie until they are asked for: between a consumer's user and its task.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::delivery::Delivery;
use super::names::Place;
use super::pace::Pace;
use crate::error::Error;
use crate::kit::setback::Setback;

/// After which time items are given back that were claimed ahead and are not asked for.
const UNASKED: Duration = Duration::from_secs(1);

/// Between the user and the task.
#[derive(Debug)]
pub(super) struct Shelf {
    started: Instant,
    state: Mutex<State>,
    /// Wakes the task.
    pub(super) asked: Notify,
    /// Wakes it from what it waits for without a limit.
    closed: Notify,
    /// Notified when a caller starts to wait, and when the consumer is closed.
    polled: Notify,
}

#[derive(Debug, Default)]
pub(super) struct State {
    ready: BTreeMap<(Place, usize), Delivery>,
    errors: VecDeque<Error>,
    pace: Pace,
    /// Waits for an item.
    pub(super) waiting: Option<Waker>,
    /// When the user was here last.
    seen: Duration,
    /// When an item was put on the shelf last.
    laid: Duration,
    /// No more items are to be taken.
    pub(super) is_closed: bool,
    /// There is no consumer any more.
    pub(super) is_dropped: bool,
    /// There is no task any more.
    is_over: bool,
}

impl Shelf {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            state: Mutex::default(),
            asked: Notify::new(),
            closed: Notify::new(),
            polled: Notify::new(),
        }
    }

    /// Stops the task from taking more items.
    pub(super) fn close(&self) {
        self.state().is_closed = true;
        self.asked.notify_one();
        self.closed.notify_waiters();
        self.polled.notify_waiters();
    }

    /// Once the task has stopped, takes the errors and the items that are no longer in the queue.
    pub(super) fn poll_leftovers(&self, cx: &Context<'_>) -> Poll<Vec<Result<Delivery, Error>>> {
        let mut state = self.state();
        if !state.is_over {
            state.waiting = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let errors = std::mem::take(&mut state.errors).into_iter().map(Err);
        drop(state);
        // Dropping the other items releases their claims.
        let removed = self.clear().into_iter().filter(Delivery::is_removed);
        Poll::Ready(errors.chain(removed.map(Ok)).collect())
    }

    /// Checks that a caller is still waiting, by waking it and waiting for it to poll again. A
    /// stream has no other way to notice that a call was cancelled.
    pub(super) async fn has_waiting_caller(&self) -> bool {
        let polled = self.polled.notified();
        self.state().wake();
        if !self.state().is_closed {
            // After a timeout, the state below shows that no caller is waiting.
            let _ = tokio::time::timeout(UNASKED, polled).await;
        }
        let state = self.state();
        state.waiting.is_some() && !state.is_closed
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        // No step of a change can panic.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Runs what may be dropped at any time, for as long as there is a consumer: without a server it may never end.
    pub(super) async fn unless_closed<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, Setback> {
        let closed = self.closed.notified();
        if self.state().is_closed {
            return Err(Setback::Closed);
        }
        tokio::select! {
            biased;
            () = closed => Err(Setback::Closed),
            done = work => Ok(done),
        }
    }

    pub(super) fn poll(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Delivery, Error>>> {
        let now = self.now();
        let mut state = self.state();
        state.pace.asked(now);
        state.seen = now;
        if let Some(error) = state.errors.pop_front() {
            return Poll::Ready(Some(Err(error)));
        }
        while let Some((_, delivery)) = state.ready.pop_first() {
            // Claimed ahead in a session that is over: others may have it.
            if delivery.is_over() {
                continue;
            }
            delivery.hand_out();
            state.pace.handed(now);
            if state.wanted(now) > 0 {
                self.asked.notify_one();
            }
            return Poll::Ready(Some(Ok(delivery)));
        }
        if state.is_over {
            return Poll::Ready(None);
        }
        state.waiting = Some(cx.waker().clone());
        self.asked.notify_one();
        self.polled.notify_waiters();
        Poll::Pending
    }

    pub(super) fn put(&self, deliveries: Vec<Delivery>) {
        let now = self.now();
        let mut state = self.state();
        let deliveries = deliveries.into_iter();
        state
            .ready
            .extend(deliveries.map(|delivery| (delivery.place(), delivery)));
        state.laid = now;
        state.wake();
    }

    /// Takes what is on the shelf off it.
    pub(super) fn clear(&self) -> Vec<Delivery> {
        std::mem::take(&mut self.state().ready)
            .into_values()
            .collect()
    }

    /// Takes the errors that no caller has received.
    pub(super) fn take_errors(&self) -> VecDeque<Error> {
        std::mem::take(&mut self.state().errors)
    }

    pub(super) fn fail(&self, error: Error) {
        let mut state = self.state();
        state.errors.push_back(error);
        state.wake();
    }

    /// Gives back what nobody asks for; returns after which time to look again.
    pub(super) fn tidy(&self) -> Option<Duration> {
        let now = self.now();
        let state = self.state();
        if state.ready.is_empty() {
            return None;
        }
        // Whoever waited for long has not come yet for what was laid there just now.
        let idle = now.saturating_sub(state.seen.max(state.laid));
        drop(state);
        let left = UNASKED.saturating_sub(idle);
        if left.is_zero() {
            drop(self.clear());
            return None;
        }
        Some(left)
    }

    /// Whether somebody waits for items, or was here just now.
    pub(super) fn is_asked(&self) -> bool {
        let now = self.now();
        let state = self.state();
        state.waiting.is_some() || state.is_busy(now)
    }
}

impl State {
    fn wake(&mut self) {
        if let Some(waiting) = self.waiting.take() {
            waiting.wake();
        }
    }

    /// Whether the user was here so lately that he is likely to come for more.
    fn is_busy(&self, now: Duration) -> bool {
        now.saturating_sub(self.seen) < UNASKED
    }

    /// How many items to claim now.
    pub(super) fn wanted(&self, now: Duration) -> usize {
        if self.is_closed {
            return 0;
        }
        let ready = self.ready.len();
        let ahead = if self.is_busy(now) {
            self.pace.ahead()
        } else {
            0
        };
        let is_low = ready <= ahead / 2;
        let ahead = if is_low { ahead - ready } else { 0 };
        ahead.max(usize::from(self.waiting.is_some() && ready == 0))
    }
}

/// Says that there is no task any more, also when its runtime ends.
pub(super) struct Over(pub(super) Arc<Shelf>);

impl Drop for Over {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.is_over = true;
        state.wake();
    }
}
