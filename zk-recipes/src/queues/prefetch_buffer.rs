//! Where claimed items lie until they are asked for: between a consumer's user and its task.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::delivery::Delivery;
use super::names::ItemKey;
use super::prefetch::PrefetchEstimator;
use crate::error::Error;
use crate::kit::attempt_error::AttemptError;

/// After which time items are given back that were claimed ahead and are not asked for.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Between the user and the task.
#[derive(Debug)]
pub(super) struct PrefetchBuffer {
    started: Instant,
    state: Mutex<State>,
    /// Wakes the task.
    pub(super) wake_task: Notify,
    /// Wakes it from what it waits for without a limit.
    closed: Notify,
    /// Notified when a caller starts to wait, and when the consumer is closed.
    polled: Notify,
}

#[derive(Debug, Default)]
pub(super) struct State {
    ready: BTreeMap<(ItemKey, usize), Delivery>,
    errors: VecDeque<Error>,
    estimator: PrefetchEstimator,
    /// Waits for an item.
    pub(super) waiter: Option<Waker>,
    /// When the user was here last.
    last_poll: Duration,
    /// When an item was put on the shelf last.
    last_push: Duration,
    /// No more items are to be taken.
    pub(super) is_closed: bool,
    /// There is no consumer any more.
    pub(super) is_dropped: bool,
    /// There is no task any more.
    has_task_exited: bool,
}

impl PrefetchBuffer {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            state: Mutex::default(),
            wake_task: Notify::new(),
            closed: Notify::new(),
            polled: Notify::new(),
        }
    }

    /// Stops the task from taking more items.
    pub(super) fn close(&self) {
        self.state().is_closed = true;
        self.wake_task.notify_one();
        self.closed.notify_waiters();
        self.polled.notify_waiters();
    }

    /// Once the task has stopped, takes the errors and the items that are no longer in the queue.
    pub(super) fn poll_leftovers(&self, cx: &Context<'_>) -> Poll<Vec<Result<Delivery, Error>>> {
        let mut state = self.state();
        if !state.has_task_exited {
            state.waiter = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let errors = std::mem::take(&mut state.errors).into_iter().map(Err);
        drop(state);
        // Dropping the other items releases their claims.
        let removed = self.drain().into_iter().filter(Delivery::is_removed);
        Poll::Ready(errors.chain(removed.map(Ok)).collect())
    }

    /// Checks that a caller is still waiting, by waking it and waiting for it to poll again. A
    /// stream has no other way to notice that a call was cancelled.
    pub(super) async fn has_waiting_caller(&self) -> bool {
        let polled = self.polled.notified();
        self.state().wake();
        if !self.state().is_closed {
            // After a timeout, the state below shows that no caller is waiting.
            let _ = tokio::time::timeout(IDLE_TIMEOUT, polled).await;
        }
        let state = self.state();
        state.waiter.is_some() && !state.is_closed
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
    ) -> Result<T, AttemptError> {
        let closed = self.closed.notified();
        if self.state().is_closed {
            return Err(AttemptError::Closed);
        }
        tokio::select! {
            biased;
            () = closed => Err(AttemptError::Closed),
            output = work => Ok(output),
        }
    }

    pub(super) fn poll(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Delivery, Error>>> {
        let now = self.now();
        let mut state = self.state();
        state.estimator.on_requested(now);
        state.last_poll = now;
        if let Some(error) = state.errors.pop_front() {
            return Poll::Ready(Some(Err(error)));
        }
        while let Some((_, delivery)) = state.ready.pop_first() {
            // Claimed ahead in a session that is over: others may have it.
            if delivery.has_session_ended() {
                continue;
            }
            delivery.mark_delivered();
            state.estimator.on_delivered(now);
            if state.demand(now) > 0 {
                self.wake_task.notify_one();
            }
            return Poll::Ready(Some(Ok(delivery)));
        }
        if state.has_task_exited {
            return Poll::Ready(None);
        }
        state.waiter = Some(cx.waker().clone());
        self.wake_task.notify_one();
        self.polled.notify_waiters();
        Poll::Pending
    }

    pub(super) fn push(&self, deliveries: Vec<Delivery>) {
        let now = self.now();
        let mut state = self.state();
        let deliveries = deliveries.into_iter();
        state
            .ready
            .extend(deliveries.map(|delivery| (delivery.sort_key(), delivery)));
        state.last_push = now;
        state.wake();
    }

    /// Takes what is on the shelf off it.
    pub(super) fn drain(&self) -> Vec<Delivery> {
        std::mem::take(&mut self.state().ready)
            .into_values()
            .collect()
    }

    /// Takes the errors that no caller has received.
    pub(super) fn take_errors(&self) -> VecDeque<Error> {
        std::mem::take(&mut self.state().errors)
    }

    pub(super) fn push_error(&self, error: Error) {
        let mut state = self.state();
        state.errors.push_back(error);
        state.wake();
    }

    /// Gives back what nobody asks for; returns after which time to look again.
    pub(super) fn release_idle(&self) -> Option<Duration> {
        let now = self.now();
        let state = self.state();
        if state.ready.is_empty() {
            return None;
        }
        // Whoever waited for long has not come yet for what was laid there just now.
        let idle = now.saturating_sub(state.last_poll.max(state.last_push));
        drop(state);
        let remaining = IDLE_TIMEOUT.saturating_sub(idle);
        if remaining.is_zero() {
            drop(self.drain());
            return None;
        }
        Some(remaining)
    }

    /// Whether somebody waits for items, or was here just now.
    pub(super) fn has_demand(&self) -> bool {
        let now = self.now();
        let state = self.state();
        state.waiter.is_some() || state.is_recently_polled(now)
    }
}

impl State {
    fn wake(&mut self) {
        if let Some(waiter) = self.waiter.take() {
            waiter.wake();
        }
    }

    /// Whether the user was here so lately that he is likely to come for more.
    fn is_recently_polled(&self, now: Duration) -> bool {
        now.saturating_sub(self.last_poll) < IDLE_TIMEOUT
    }

    /// How many items to claim now.
    pub(super) fn demand(&self, now: Duration) -> usize {
        if self.is_closed {
            return 0;
        }
        let ready = self.ready.len();
        let prefetch = if self.is_recently_polled(now) {
            self.estimator.target()
        } else {
            0
        };
        let is_low = ready <= prefetch / 2;
        let prefetch = if is_low { prefetch - ready } else { 0 };
        prefetch.max(usize::from(self.waiter.is_some() && ready == 0))
    }
}

/// Says that there is no task any more, also when its runtime ends.
pub(super) struct TaskExitGuard(pub(super) Arc<PrefetchBuffer>);

impl Drop for TaskExitGuard {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.has_task_exited = true;
        state.wake();
    }
}
