//! The buffer that holds claimed items until the application requests them.
//!
//! A poll requests an item if the task knows of one. The request outlives the call, so even a
//! single poll makes progress. It ends whenever the caller is woken, and a caller that is still
//! waiting renews it. A call that was canceled on an empty queue therefore takes no later item.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::backlog::{Demand, IDLE_TIMEOUT};
use super::delivery::Delivery;
use crate::error::Error;
use crate::guard::task::AnyValue;
use crate::queues::names::ItemKey;
use crate::session::AttemptError;
use crate::sync::Mutex;

/// The factor by which the pickup delay may grow at once, in addition to [`IDLE_TIMEOUT`].
const PICKUP_DELAY_GROWTH: u32 = 4;

/// The state shared between a consumer and its background task.
pub(crate) struct PrefetchBuffer {
    started: Instant,
    state: Mutex<State>,
    pub(super) wake_task: Notify,
    /// Notified when the consumer is closed. This interrupts operations in the background task that
    /// could otherwise wait forever.
    closed: Notify,
}

#[derive(Default)]
pub(super) struct State {
    /// The undelivered items, by [`Delivery::sort_key`].
    ready: BTreeMap<(ItemKey, usize), Delivery<AnyValue>>,
    pub(super) errors: VecDeque<Error>,
    /// Whether the background task knows of an item that it could claim.
    has_candidates: bool,
    waker: Option<Waker>,
    /// See [`Demand::is_requested`].
    is_requested: bool,
    /// When a request was served, if the consumer has not been polled since.
    served_at: Option<Duration>,
    /// See [`Demand::pickup_delay`].
    pickup_delay: Duration,
    /// When the consumer was last polled.
    last_poll: Duration,
    /// Whether the consumer has been closed. If so, the background task must stop claiming items.
    pub(super) is_closed: bool,
    /// Whether the background task has stopped. If so, no more items will be added to the buffer.
    has_task_exited: bool,
}

/// The result of [`PrefetchBuffer::poll`].
pub(super) enum Polled {
    Ready(Result<Delivery<AnyValue>, Error>),
    /// The task is claiming an item. It wakes the caller when it succeeds or runs out of items.
    Requested,
    /// There is nothing to claim. The task wakes the caller when that changes.
    Empty,
    /// The task has exited, and the buffer is empty.
    Stopped,
}

impl PrefetchBuffer {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            state: Mutex::default(),
            wake_task: Notify::new(),
            closed: Notify::new(),
        }
    }

    /// Tells the background task to stop claiming items.
    pub(super) fn close(&self) {
        self.state().is_closed = true;
        self.wake_task.notify_one();
        self.closed.notify_waiters();
    }

    /// Polls for the background task to stop claiming items.
    pub(super) fn poll_stopped(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.state();
        state.waker = Some(cx.waker().clone());
        if state.has_task_exited {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Records whether the background task could claim an item if one were requested.
    pub(super) fn set_has_candidates(&self, has_candidates: bool) {
        let mut state = self.state();
        if state.has_candidates != has_candidates {
            state.has_candidates = has_candidates;
            state.wake();
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns `true` if the next buffered item is from the same node as `delivery`.
    pub(super) fn has_sibling_of(&self, delivery: &Delivery<AnyValue>) -> bool {
        let state = self.state();
        let next = state.ready.first_key_value();
        next.is_some_and(|((key, _), _)| *key.name == *delivery.node())
    }

    /// Returns `true` if the buffer will never yield anything again.
    #[cfg(feature = "queue-sharder")]
    pub(crate) fn is_exhausted(&self) -> bool {
        let state = self.state();
        state.has_task_exited && state.ready.is_empty() && state.errors.is_empty()
    }

    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Runs `work` until it completes or the consumer is closed.
    ///
    /// Use this for work that could wait forever while disconnected. `work` must be cancel safe.
    pub(super) async fn unless_closed<R>(
        &self,
        work: impl Future<Output = R>,
    ) -> Result<R, AttemptError> {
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

    /// Returns the next item or error. If there is none, requests an item if the task knows of one.
    pub(super) fn poll(&self, cx: &Context<'_>) -> Polled {
        let mut state = self.state();
        state.is_requested = false;
        state.last_poll = self.now();
        if let Some(served_at) = state.served_at.take() {
            // Growing gradually keeps one long pause from hoarding the next item for as long.
            state.pickup_delay = (state.last_poll - served_at)
                .min(PICKUP_DELAY_GROWTH * state.pickup_delay + IDLE_TIMEOUT);
        }
        if let Some(error) = state.errors.pop_front() {
            return Polled::Ready(Err(error));
        }
        while let Some((_, mut delivery)) = state.ready.pop_first() {
            if delivery.is_lost() {
                continue;
            }
            delivery.mark_delivered();
            self.wake_task.notify_one();
            return Polled::Ready(Ok(delivery));
        }
        if state.has_task_exited {
            return Polled::Stopped;
        }
        state.waker = Some(cx.waker().clone());
        if !state.has_candidates {
            return Polled::Empty;
        }
        state.is_requested = true;
        self.wake_task.notify_one();
        Polled::Requested
    }

    pub(super) fn push(&self, deliveries: Vec<Delivery<AnyValue>>) {
        let mut state = self.state();
        state.ready.extend(
            deliveries
                .into_iter()
                .map(|delivery| (delivery.sort_key(), delivery)),
        );
        if state.is_requested {
            state.served_at = Some(self.now());
        }
        state.wake();
    }

    /// Removes and returns all buffered items.
    pub(super) fn drain(&self) -> Vec<Delivery<AnyValue>> {
        std::mem::take(&mut self.state().ready)
            .into_values()
            .collect()
    }

    /// Removes and returns all errors that have not been delivered to a caller yet.
    pub(super) fn take_errors(&self) -> VecDeque<Error> {
        std::mem::take(&mut self.state().errors)
    }

    pub(super) fn push_error(&self, error: Error) {
        let mut state = self.state();
        state.errors.push_back(error);
        state.wake();
    }

    /// Releases the buffered items, except those that were removed or whose node stays claimed.
    pub(super) fn release_unused(&self) {
        let mut state = self.state();
        state
            .ready
            .retain(|_, delivery| delivery.is_removed() || delivery.is_node_in_use());
    }

    pub(super) fn demand(&self) -> Demand {
        let state = self.state();
        Demand {
            is_requested: state.is_requested,
            pickup_delay: state.pickup_delay,
            buffered: state.ready.len(),
            polled_at: state.last_poll,
        }
    }
}

impl State {
    /// Wakes the caller and ends its request. A caller that is still waiting polls again.
    fn wake(&mut self) {
        self.is_requested = false;
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// A drop guard that records that the background task has exited.
///
/// Using a guard ensures that the exit is recorded even if a runtime shutdown cancels the task.
pub(super) struct TaskExitGuard(pub(super) Arc<PrefetchBuffer>);

impl Drop for TaskExitGuard {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.has_task_exited = true;
        state.wake();
    }
}
