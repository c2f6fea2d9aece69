//! Lets clients wait for the server while the time of their runtime is paused.
//!
//! Tokio moves a paused time on as soon as all tasks of the runtime wait. It does not know that a thread of the server is
//! about to answer, so timeouts would be over before the answer arrives. Therefore a client in such a runtime waits, in real
//! time and in the middle of its write, until the server has nothing left to do. That takes some ten microseconds.

use std::time::{Duration, Instant};

use super::shared::Shared;
use super::shutdown::ShuttingDown;

/// The longest wait. It ends the wait if other clients keep the server busy all the time.
const MAX_IDLE_WAIT: Duration = Duration::from_secs(10);
/// How often to look again. Not every thread that finishes work wakes those that wait here.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Whether the time of the calling runtime is paused.
pub(crate) fn is_time_paused() -> bool {
    let tokio_now = || tokio::time::Instant::now();
    let (before, first) = (Instant::now(), tokio_now());
    // Most often it is the system's time, and that is seen at once.
    if before <= first.into_std() && first.into_std() <= Instant::now() {
        return false;
    }
    // Time that was paused once and runs again differs from the system's, and moves with it.
    let start = Instant::now();
    while start.elapsed() < Duration::from_micros(1) {}
    tokio_now() == first
}

/// Runs something that waits for other threads, during which paused time does not move on.
pub(crate) async fn inhibit_auto_advance<T>(work: impl Future<Output = T>) -> T {
    if !is_time_paused() {
        return work.await;
    }
    // Tokio moves no time on while it runs blocking work.
    let (done_tx, done_rx) = std::sync::mpsc::channel::<()>();
    let _blocking = tokio::task::spawn_blocking(move || done_rx.recv());
    let output = work.await;
    drop(done_tx);
    output
}

impl Shared {
    /// Sets the server's clock to the paused time of the calling runtime, before the server gets a request.
    pub(crate) fn sync_clock(&self) {
        // An ensemble has other clocks beside this one.
        if !is_time_paused() || self.quorum.is_some() {
            self.clock.resume();
        } else if !self.faults.is_paused() {
            self.clock.sync_to(tokio::time::Instant::now().into_std());
        }
    }

    /// If the time of the calling runtime is paused, waits until the server has done everything that it can do now.
    pub(crate) fn quiesce(&self) {
        self.quiesce_with(Self::tick);
    }

    /// The same after the server stood still: its clients may not have had the time to come back.
    pub(crate) fn quiesce_after_pause(&self) {
        self.quiesce_with(Self::tick_once);
    }

    fn quiesce_with(&self, tick: impl Fn(&Self) -> Result<(), ShuttingDown>) {
        if !is_time_paused() {
            return;
        }
        self.sync_clock();
        // Pings that have arrived count before any session is found silent.
        self.wait_until_idle();
        if self.quorum.is_none() && !self.faults.is_paused() && tick(self).is_ok() {
            self.wait_until_idle();
        }
    }

    fn wait_until_idle(&self) {
        let start = Instant::now();
        while !self.is_idle() && start.elapsed() < MAX_IDLE_WAIT {
            self.poll_waker.wait_for_sleep(IDLE_POLL_INTERVAL);
        }
    }

    fn is_idle(&self) -> bool {
        // Nothing more comes of a server that stands still.
        if self.shutdown.token().is_cancelled() || self.faults.is_paused() {
            return true;
        }
        let poller_wakeups = || self.poll_waker.wait_for_sleep(Duration::ZERO);
        let is_drained = || {
            let Ok(locked) = self.lock() else { return true };
            let all_flushed = locked
                .conns()
                .all(|conn| conn.is_flushed() || conn.is_blocked() || conn.is_blackholed());
            // A member without a leader reads nothing from its clients. It has one soon, or closes their connections.
            let awaits_quorum = self.quorum.as_ref().is_some_and(|quorum| {
                let has_waiting_clients =
                    !locked.engine.is_serving() && locked.conns().next().is_some();
                has_waiting_clients || !quorum.is_idle() || locked.engine.is_waiting_for_leader()
            });
            all_flushed
                && !awaits_quorum
                && !locked.engine.has_pending()
                && locked.engine.outstanding() == 0
        };
        // The poller must sleep throughout. If it ran after `done`, it may have read a request and
        // passed it to the leader or the log thread.
        let before = poller_wakeups();
        before.is_some() && is_drained() && poller_wakeups() == before
    }
}
