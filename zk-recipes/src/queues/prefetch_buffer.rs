//! The buffer that holds claimed items until the application requests them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::backlog::{Demand, IDLE_TIMEOUT};
use super::delivery::Delivery;
use super::names::ItemKey;
use crate::error::Error;
use crate::session::attempt_error::AttemptError;
use crate::sync::Mutex;

/// The state shared between a consumer and its background task.
pub(super) struct PrefetchBuffer<T> {
    started: Instant,
    state: Mutex<State<T>>,
    pub(super) wake_task: Notify,
    /// Notified when the consumer is closed. This interrupts operations in the background task that
    /// could otherwise wait forever.
    closed: Notify,
    /// Notified when a caller starts waiting for an item or the consumer is closed.
    polled: Notify,
}

pub(super) struct State<T> {
    ready: BTreeMap<(ItemKey, usize), Delivery<T>>,
    pub(super) errors: VecDeque<Error>,
    /// Whether the background task knows of an item that it could claim.
    has_candidates: bool,
    /// The waker of a caller that wants to be notified of items, but has not requested one.
    observer: Option<Waker>,
    /// The waker of the caller that is waiting for an item.
    pub(super) waiter: Option<Waker>,
    /// When the consumer was last polled.
    last_poll: Duration,
    /// Whether the consumer has been closed. If so, the background task must stop claiming items.
    pub(super) is_closed: bool,
    /// Whether the background task has stopped. If so, no more items will be added to the buffer.
    has_task_exited: bool,
}

impl<T> PrefetchBuffer<T> {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            state: Mutex::new(State {
                ready: BTreeMap::new(),
                errors: VecDeque::new(),
                has_candidates: false,
                observer: None,
                waiter: None,
                last_poll: Duration::ZERO,
                is_closed: false,
                has_task_exited: false,
            }),
            wake_task: Notify::new(),
            closed: Notify::new(),
            polled: Notify::new(),
        }
    }

    /// Tells the background task to stop claiming items.
    pub(super) fn close(&self) {
        self.state().is_closed = true;
        self.wake_task.notify_one();
        self.closed.notify_waiters();
        self.polled.notify_waiters();
    }

    /// Polls for the background task to stop claiming items.
    pub(super) fn poll_stopped(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.state();
        state.observer = Some(cx.waker().clone());
        match state.has_task_exited {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }

    /// Records whether the background task could claim an item if one were requested.
    pub(super) fn set_has_candidates(&self, has_candidates: bool) {
        let mut state = self.state();
        if std::mem::replace(&mut state.has_candidates, has_candidates) != has_candidates
            && let Some(observer) = state.observer.take()
        {
            observer.wake();
        }
    }

    /// Like [`poll`](Self::poll), but requests an item only if `*may_request` is set and this
    /// consumer is likely to get one. In that case, clears `*may_request`.
    ///
    /// This lets a caller wait on several consumers while only one of them claims an item.
    #[cfg(feature = "queue-sharder")]
    pub(super) fn poll_shared(
        &self,
        cx: &Context<'_>,
        may_request: &mut bool,
    ) -> Poll<Option<Result<Delivery<T>, Error>>> {
        let mut state = self.state();
        state.observer = Some(cx.waker().clone());
        let is_request = state.has_candidates && std::mem::take(may_request);
        self.poll_state(&mut state, is_request.then(|| cx.waker()))
    }

    /// Returns `true` if a caller is still waiting for an item.
    ///
    /// A stream is not notified when a call is canceled. To detect cancellation, this method wakes
    /// the caller and checks whether the caller polls again.
    pub(super) async fn has_waiting_caller(&self) -> bool {
        let polled = self.polled.notified();
        self.state().wake();
        if !self.state().is_closed {
            // The timeout error can be ignored: if the caller never polls again, `waiter` stays
            // `None`.
            let _ = tokio::time::timeout(IDLE_TIMEOUT, polled).await;
        }
        let state = self.state();
        state.waiter.is_some() && !state.is_closed
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock()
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

    /// Returns the next item or error, or requests one from the background task.
    pub(super) fn poll(&self, cx: &Context<'_>) -> Poll<Option<Result<Delivery<T>, Error>>> {
        self.poll_state(&mut self.state(), Some(cx.waker()))
    }

    fn poll_state(
        &self,
        state: &mut State<T>,
        waiter: Option<&Waker>,
    ) -> Poll<Option<Result<Delivery<T>, Error>>> {
        state.waiter = None;
        state.last_poll = self.now();
        if let Some(error) = state.errors.pop_front() {
            return Poll::Ready(Some(Err(error)));
        }
        while let Some((_, mut delivery)) = state.ready.pop_first() {
            if delivery.is_lost() {
                continue;
            }
            delivery.mark_delivered();
            self.wake_task.notify_one();
            return Poll::Ready(Some(Ok(delivery)));
        }
        if state.has_task_exited {
            return Poll::Ready(None);
        }
        if let Some(waiter) = waiter {
            state.waiter = Some(waiter.clone());
            self.wake_task.notify_one();
            self.polled.notify_waiters();
        }
        Poll::Pending
    }

    pub(super) fn push(&self, deliveries: Vec<Delivery<T>>) {
        let mut state = self.state();
        let deliveries = deliveries.into_iter();
        state
            .ready
            .extend(deliveries.map(|delivery| (delivery.sort_key(), delivery)));
        state.wake();
    }

    /// Removes and returns all buffered items.
    pub(super) fn drain(&self) -> Vec<Delivery<T>> {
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
            is_waiting: state.waiter.is_some(),
            buffered: state.ready.len(),
            polled_at: state.last_poll,
        }
    }
}

impl<T> State<T> {
    fn wake(&mut self) {
        for waker in [self.waiter.take(), self.observer.take()]
            .into_iter()
            .flatten()
        {
            waker.wake();
        }
    }
}

/// A drop guard that records that the background task has exited.
///
/// Using a guard ensures that the exit is recorded even if a runtime shutdown cancels the task.
pub(super) struct TaskExitGuard<T>(pub(super) Arc<PrefetchBuffer<T>>);

impl<T> Drop for TaskExitGuard<T> {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.has_task_exited = true;
        state.wake();
    }
}
