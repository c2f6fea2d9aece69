//! Support for clients that pause time with `tokio::time::pause`.
//!
//! Tokio auto-advances paused time as soon as all tasks in the runtime are idle. It cannot know
//! that a server thread is about to reply, so timeouts would fire before the reply arrives. To
//! prevent this, whenever such a client sends data, it blocks until the server is idle. This takes
//! tens of microseconds of real time.

use std::time::{Duration, Instant};

use super::shared::Shared;
use super::shutdown::ShuttingDown;

/// The maximum time to wait for the server to become idle. Without a limit, other clients could
/// keep the server busy forever.
const MAX_IDLE_WAIT: Duration = Duration::from_secs(10);
/// How often to check whether the server is idle. Polling is needed because some threads do not
/// send a notification when they finish their work.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Returns whether time is paused in the calling runtime.
pub(crate) fn is_time_paused() -> bool {
    let tokio_now = || tokio::time::Instant::now();
    let (before, first) = (Instant::now(), tokio_now());
    // Fast path: if tokio's clock matches the system clock, time is not paused.
    if before <= first.into_std() && first.into_std() <= Instant::now() {
        return false;
    }
    // The clocks also differ if time was paused earlier and has since been resumed, so check
    // whether tokio's clock advances.
    let start = Instant::now();
    while start.elapsed() < Duration::from_micros(1) {}
    tokio_now() == first
}

/// Runs `work` without letting tokio auto-advance paused time.
///
/// Use this for futures that wait on other threads.
pub(crate) async fn inhibit_auto_advance<T>(work: impl Future<Output = T>) -> T {
    if !is_time_paused() {
        return work.await;
    }
    // Tokio does not auto-advance time while a blocking task is running.
    let (done_tx, done_rx) = std::sync::mpsc::channel::<()>();
    let _blocking = tokio::task::spawn_blocking(move || done_rx.recv());
    let output = work.await;
    drop(done_tx);
    output
}

impl Shared {
    /// Synchronizes the server's clock with the calling runtime's clock if tokio's time is paused.
    ///
    /// Called before a request is delivered to the server.
    pub(crate) fn sync_clock(&self) {
        // Ensemble members always use real time, because each member has its own clock.
        if !is_time_paused() || self.quorum.is_some() {
            self.clock.resume();
        } else if !self.hooks.is_paused() {
            self.clock.sync_to(tokio::time::Instant::now().into_std());
        }
    }

    /// If time is paused in the calling runtime, blocks until the server is idle.
    pub(crate) fn quiesce(&self) {
        self.quiesce_with(Self::tick);
    }

    /// Like [`quiesce`](Self::quiesce), but for a server that has just resumed from an injected
    /// pause.
    ///
    /// Sessions that are past their deadline get one extra tick before they expire, because their
    /// clients could not reach the paused server.
    pub(crate) fn quiesce_after_pause(&self) {
        self.quiesce_with(Self::tick_once);
    }

    fn quiesce_with(&self, tick: impl Fn(&Self) -> Result<(), ShuttingDown>) {
        if !is_time_paused() {
            return;
        }
        self.sync_clock();
        // Process pings that have already arrived before checking for expired sessions.
        self.wait_until_idle();
        if self.quorum.is_none() && !self.hooks.is_paused() && tick(self).is_ok() {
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
        // A stopped or paused server makes no further progress.
        if self.shutdown.token().is_cancelled() || self.hooks.is_paused() {
            return true;
        }
        let poller_wakeups = || self.poll_waker.wait_for_sleep(Duration::ZERO);
        let is_drained = || {
            let Ok(locked) = self.lock() else { return true };
            let all_flushed = locked
                .conns()
                .all(|conn| conn.is_flushed() || conn.is_blocked() || conn.is_blackholed());
            // A member does not read from its clients while it has no leader. Keep waiting, because
            // the member will soon either find a leader or close the client connections.
            let awaits_quorum = self.quorum.as_ref().is_some_and(|quorum| {
                let has_waiting_clients =
                    locked.engine.pauses_clients() && locked.conns().next().is_some();
                has_waiting_clients
                    || !quorum.inbox.is_idle()
                    || !self.log.is_idle()
                    || locked.engine.is_waiting_for_leader()
            });
            all_flushed
                && !awaits_quorum
                && !locked.engine.has_pending()
                && locked.engine.outstanding() == 0
        };
        // Check that the poller stays asleep the whole time. Otherwise it could read a request
        // after `is_drained` returns and pass it to the leader or the log thread.
        let before = poller_wakeups();
        before.is_some() && is_drained() && poller_wakeups() == before
    }
}
