//! Runs work under a hold and stops it in time; also the other futures that wait for a change of a hold.
//!
//! Several nodes that are held together, such as leases, count as one hold: it is lost with the first of them.
//! [`stop`](super::stop) decides when to stop; here are the timer and the wakers. Invariants: each poll looks at the
//! clock before the work takes a step and after its last step, so that a process that was paused, or work that blocked
//! its thread, does not pass the moment unnoticed; the timer belongs to the runtime of the caller, not to that of the
//! task which watches the hold.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::watch;

use super::connection::{ConnectionMonitor, ConnectionState};
use super::hold::HoldWatcher;
use super::hold_state::HoldState;
use super::stop::{StopReason, StopWhen};

/// How often a doubt that is mere silence is looked at again: no event ends it.
const SUSPENDED_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One or more holds, of which all are needed. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct HoldSet(Arc<[HoldWatcher]>);

/// What a look found, or else after which time to look again without news; `None`: not before there are some.
type CheckResult<T> = Result<Option<Duration>, T>;

impl HoldSet {
    /// There must be at least one.
    pub(crate) fn new(holds: impl Iterator<Item = HoldWatcher>) -> Self {
        Self(holds.collect())
    }

    pub(crate) fn holds(&self) -> &[HoldWatcher] {
        &self.0
    }

    /// What is the case with all of them together, by the clock.
    pub(crate) fn state(&self) -> HoldState {
        let states = self.0.iter().map(HoldWatcher::state);
        states.fold(HoldState::Held, HoldState::worst)
    }

    /// For how much longer nobody else can hold any of them; nothing once one is lost or released.
    pub(crate) fn safe_for(&self) -> Duration {
        let holds = self.0.iter().map(|hold| {
            // The clock before the state: if that still speaks of this session, so did the clock.
            let (_, safe_for) = hold.connection.time_left();
            match hold.state() {
                HoldState::Held | HoldState::Suspended => safe_for,
                HoldState::Lost(_) | HoldState::Released => Duration::ZERO,
            }
        });
        holds.min().unwrap_or_default()
    }

    /// Runs `work` to its end, or drops it when it must stop; its result counts only if it came before that.
    ///
    /// # Cancellation
    ///
    /// As the work's own.
    pub(crate) async fn run<F: Future>(
        &self,
        when: StopWhen,
        work: F,
    ) -> Result<F::Output, StopReason> {
        let mut stopped = pin!(self.wait_until(|| self.time_until_stop(when)));
        let mut work = pin!(work);
        std::future::poll_fn(|cx| {
            // A runtime that ends in the middle of a step gives nothing away before the step is done. It says that the client is
            // closed before it looks for uses, and here it is the other way round: one of the two sees the other.
            let mut session_guards = self.0.iter().map(|hold| hold.client.session_guard());
            let _guards = (session_guards.next(), session_guards.collect::<Vec<_>>());
            if let Poll::Ready(stop) = stopped.as_mut().poll(cx) {
                return Poll::Ready(Err(stop));
            }
            work.as_mut()
                .poll(cx)
                .map(|output| self.time_until_stop(when).map(|_| output))
        })
        .await
    }

    /// The earliest moment of all.
    fn time_until_stop(&self, when: StopWhen) -> CheckResult<StopReason> {
        let mut earliest = None;
        for hold in &*self.0 {
            // The clock before the state: if that still speaks of this session, so did the clock.
            let (doubt_in, safe_for) = hold.connection.time_left();
            let remaining = when.time_until_stop(hold.state(), doubt_in, safe_for)?;
            earliest = earliest.into_iter().chain(remaining).min();
        }
        Ok(earliest)
    }

    /// Waits for a state that `predicate` takes.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn wait_for_state<T>(&self, predicate: impl Fn(HoldState) -> Option<T>) -> T {
        self.wait_until(|| predicate(self.state()).map_or(Ok(None), Err))
            .await
    }

    /// Waits until the state is another one than `last`.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn next_state(&self, last: Option<HoldState>) -> HoldState {
        self.wait_until(|| match self.state() {
            state if Some(state) != last => Err(state),
            HoldState::Held => self
                .time_until_stop(StopWhen::Suspended)
                .or(Ok(Some(Duration::ZERO))),
            HoldState::Suspended => Ok(Some(SUSPENDED_POLL_INTERVAL)),
            _ => Ok(None),
        })
        .await
    }

    /// Waits until `check` finds something, which it does by an `Err`. It is asked at each poll, when anything changes, and
    /// after the time that it names itself.
    async fn wait_until<T>(&self, check: impl Fn() -> CheckResult<T>) -> T {
        let mut wait = pin!(async {
            let mut listeners: Vec<_> = self.0.iter().map(ChangeListener::new).collect();
            loop {
                let recheck_in = match check() {
                    Ok(recheck_in) => recheck_in,
                    Err(found) => return found,
                };
                let timer = async {
                    match recheck_in {
                        Some(remaining) => tokio::time::sleep(remaining).await,
                        None => std::future::pending().await,
                    }
                };
                tokio::select! {
                    biased;
                    () = any_changed(&mut listeners) => {}
                    () = timer => {}
                }
            }
        });
        std::future::poll_fn(|cx| match check() {
            Err(found) => Poll::Ready(found),
            Ok(_) => wait.as_mut().poll(cx),
        })
        .await
    }
}

/// What can change the state of one hold.
struct ChangeListener {
    /// `None` once nothing more will be told.
    state: Option<watch::Receiver<HoldState>>,
    connection: Option<ConnectionMonitor>,
}

impl ChangeListener {
    fn new(hold: &HoldWatcher) -> Self {
        Self {
            state: Some(hold.state.clone()),
            connection: Some(hold.connection.clone()),
        }
    }

    async fn changed(&mut self) {
        let state = async {
            match &mut self.state {
                Some(state) => state.changed().await.is_err(),
                None => std::future::pending().await,
            }
        };
        let connection = async {
            match &mut self.connection {
                Some(connection) => connection.changed().await == ConnectionState::Closed,
                None => std::future::pending().await,
            }
        };
        let (mut state_ended, mut connection_ended) = (false, false);
        tokio::select! {
            biased;
            ended = state => state_ended = ended,
            ended = connection => connection_ended = ended,
        }
        if state_ended {
            self.state = None;
        }
        if connection_ended {
            self.connection = None;
        }
    }
}

/// Waits for news of any.
async fn any_changed(listeners: &mut [ChangeListener]) {
    if let [listener] = listeners {
        return listener.changed().await;
    }
    let mut futures: Vec<_> = listeners
        .iter_mut()
        .map(|listener| Box::pin(listener.changed()))
        .collect();
    std::future::poll_fn(|cx| {
        let ready = futures
            .iter_mut()
            .any(|future| future.as_mut().poll(cx).is_ready());
        if ready {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}
