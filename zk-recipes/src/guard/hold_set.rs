//! The combined state and safety deadline of the nodes of one guard.

use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::select_all;
use tokio::sync::watch;
use tokio::task::coop;
use tokio::time::{Instant, Sleep, sleep, timeout};
use zk_client::__private::ClientExt as _;

use super::hold_watcher::HoldWatcher;
use super::state::{LockState, StopReason, StopWhen};
use crate::session::ConnectionMonitor;

/// One or more locks or leases that must all be held. Cheap to clone.
///
/// The timer of a wait runs on the caller's runtime, which may differ from the monitoring task's.
/// It is set for the deadline itself, and the client reports when a suspend makes it late.
#[derive(Clone, Debug)]
pub(crate) struct HoldSet(Arc<[HoldWatcher]>);

/// The result of checking whether a wait is over.
enum Check<T> {
    /// The condition is met, so return this value.
    Met(T),
    /// Check again after this delay.
    RetryAfter(Duration),
    /// Check again when the state changes.
    RetryOnChange,
}

impl<T> Check<T> {
    /// Checks again at the deadline, if there is one.
    fn retry(remaining: Option<Duration>) -> Self {
        remaining.map_or(Self::RetryOnChange, Self::RetryAfter)
    }
}

impl HoldSet {
    /// Creates a set from `holds`, which must not be empty.
    pub(crate) fn new(holds: Vec<HoldWatcher>) -> Self {
        Self(holds.into())
    }

    pub(crate) fn holds(&self) -> &[HoldWatcher] {
        &self.0
    }

    /// Returns the most severe state of any lock in the set.
    pub(crate) fn state(&self) -> LockState {
        let states = self.0.iter().map(HoldWatcher::state);
        states.fold(LockState::Held, LockState::worst)
    }

    /// Returns how much longer every lock in the set is guaranteed to be held.
    ///
    /// Returns zero if any lock has been lost or released.
    pub(crate) fn safe_for(&self) -> Duration {
        let holds = self.0.iter().map(|hold| {
            // Read the deadline before the state. If the state shows that our session is still
            // current, the deadline belongs to that session too.
            let (_, safe_for) = hold.connection.time_left();
            match hold.state() {
                LockState::Held | LockState::Suspended => safe_for,
                LockState::Lost(_) | LockState::Released => Duration::ZERO,
            }
        });
        holds.min().unwrap_or_default()
    }

    /// Waits until [`safe_for`](Self::safe_for) is at most `margin`.
    ///
    /// A selector polls this whenever it polls its job, so it reads the clock only after a wakeup.
    pub(crate) async fn expiring(self, margin: Duration) {
        let mut listeners: Vec<_> = self.0.iter().map(ChangeListener::new).collect();
        loop {
            let remaining = self.safe_for().saturating_sub(margin);
            if remaining.is_zero() {
                return;
            }
            // The deadline has usually moved by then, so check again either way.
            let _ = timeout(remaining, any_changed(&mut listeners)).await;
        }
    }

    /// Waits until the stop condition `when` is met. Each poll checks the clock.
    pub(crate) async fn stopped(self, when: StopWhen) -> StopReason {
        self.wait_until(|| match self.time_until_stop(when) {
            Ok(remaining) => Check::retry(remaining),
            Err(reason) => Check::Met(reason),
        })
        .await
    }

    /// Returns how long work may continue before any lock in the set meets the stop condition
    /// `when`.
    ///
    /// Returns `Ok(None)` if there is no deadline, or the reason to stop if the condition is
    /// already met.
    pub(crate) fn time_until_stop(&self, when: StopWhen) -> Result<Option<Duration>, StopReason> {
        let mut earliest = None;
        for hold in &*self.0 {
            // Read the deadlines before the state. If the state shows that our session is still
            // current, the deadlines belong to that session too.
            let (until_suspended, safe_for) = hold.connection.time_left();
            let remaining = when.time_until_stop(hold.state(), until_suspended, safe_for)?;
            earliest = earliest.into_iter().chain(remaining).min();
        }
        Ok(earliest)
    }

    /// Waits until `predicate` returns `Some` for the current state.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait_for_state<T>(&self, predicate: impl Fn(LockState) -> Option<T>) -> T {
        coop::consume_budget().await;
        self.wait_until(|| predicate(self.state()).map_or(Check::RetryOnChange, Check::Met))
            .await
    }

    /// Waits until the state differs from `last`.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn next_state(&self, last: Option<LockState>) -> LockState {
        coop::consume_budget().await;
        self.wait_until(|| match self.state() {
            state if Some(state) != last => Check::Met(state),
            LockState::Held => match self.time_until_stop(StopWhen::Suspended) {
                Ok(remaining) => Check::retry(remaining),
                Err(_) => Check::RetryAfter(Duration::ZERO),
            },
            _ => Check::RetryOnChange,
        })
        .await
    }

    /// Waits until `check` returns `Check::Met(value)`, then returns `value`.
    ///
    /// `check` is called on every poll and on every state change. If it returns a delay, it is also
    /// called after that delay.
    async fn wait_until<T>(&self, check: impl Fn() -> Check<T>) -> T {
        let mut listeners: Vec<_> = self.0.iter().map(ChangeListener::new).collect();
        let mut timer = pin!(None);
        loop {
            let mut changed = pin!(any_changed(&mut listeners));
            let woken = std::future::poll_fn(|cx| {
                let delay = match check() {
                    Check::Met(found) => return Poll::Ready(ControlFlow::Break(found)),
                    Check::RetryAfter(delay) => Some(delay),
                    Check::RetryOnChange => None,
                };
                // Every poll postpones the timer, so it rarely wakes a task that has other timers.
                match (delay, timer.as_mut().as_pin_mut()) {
                    (Some(delay), Some(timer)) => Sleep::reset(timer, Instant::now() + delay),
                    (delay, _) => timer.set(delay.map(sleep)),
                }
                match timer.as_mut().as_pin_mut().map(|timer| timer.poll(cx)) {
                    Some(Poll::Ready(())) => Poll::Ready(ControlFlow::Continue(())),
                    _ => changed.as_mut().poll(cx).map(ControlFlow::Continue),
                }
            });
            if let ControlFlow::Break(found) = woken.await {
                return found;
            }
        }
    }
}

/// A listener for the events that can change the state of one lock in a [`HoldSet`].
struct ChangeListener {
    state: watch::Receiver<LockState>,
    deadline_jumps: watch::Receiver<()>,
    connection: ConnectionMonitor,
    is_closed: bool,
}

impl ChangeListener {
    fn new(hold: &HoldWatcher) -> Self {
        Self {
            state: hold.state.clone(),
            deadline_jumps: hold.client.deadline_jumps(),
            connection: hold.connection.clone(),
            is_closed: false,
        }
    }

    async fn changed(&mut self) {
        tokio::select! {
            biased;
            Ok(()) = self.state.changed() => {}
            state = self.connection.changed(), if !self.is_closed => {
                self.is_closed = state.is_final();
            }
            // This cannot fail, because `connection` keeps the client alive.
            _ = self.deadline_jumps.changed() => {}
        }
    }
}

/// Waits until any of `listeners` sees a change.
async fn any_changed(listeners: &mut [ChangeListener]) {
    if let [listener] = listeners {
        return listener.changed().await;
    }
    let changes: Vec<_> = listeners
        .iter_mut()
        .map(|listener| Box::pin(listener.changed()))
        .collect();
    select_all(changes).await;
}
