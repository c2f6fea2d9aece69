//! Lets clients wait for the server while the time of their runtime is paused.
//!
//! Tokio moves a paused time on as soon as all tasks of the runtime wait. It does not know that a thread of the server is
//! about to answer, so timeouts would be over before the answer arrives. Therefore a client in such a runtime waits, in real
//! time and in the middle of its write, until the server has nothing left to do. That takes some ten microseconds.

use std::time::{Duration, Instant};

use super::halt::Halted;
use super::shared::Shared;

/// The longest wait. It ends the wait if other clients keep the server busy all the time.
const LONGEST: Duration = Duration::from_secs(10);
/// How often to look again. Not every thread that finishes work wakes those that wait here.
const LOOK_AGAIN: Duration = Duration::from_millis(1);

/// Whether the time of the calling runtime is paused.
pub(crate) fn time_is_paused() -> bool {
    let shown = || tokio::time::Instant::now();
    let (before, first) = (Instant::now(), shown());
    // Most often it is the system's time, and that is seen at once.
    if before <= first.into_std() && first.into_std() <= Instant::now() {
        return false;
    }
    // Time that was paused once and runs again differs from the system's, and moves with it.
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_micros(1) {}
    shown() == first
}

/// Runs something that waits for other threads, during which paused time does not move on.
pub(crate) async fn hold_time<T>(work: impl Future<Output = T>) -> T {
    if !time_is_paused() {
        return work.await;
    }
    // Tokio moves no time on while it runs blocking work.
    let (over, waits) = std::sync::mpsc::channel::<()>();
    let _blocking = tokio::task::spawn_blocking(move || waits.recv());
    let done = work.await;
    drop(over);
    done
}

impl Shared {
    /// Sets the server's clock to the paused time of the calling runtime, before the server gets a request.
    pub(crate) fn follow_time(&self) {
        // An ensemble has other clocks beside this one.
        if !time_is_paused() || self.peers.is_some() {
            self.clock.run_on();
        } else if !self.faults.is_frozen() {
            self.clock.follow(tokio::time::Instant::now().into_std());
        }
    }

    /// If the time of the calling runtime is paused, waits until the server has done everything that it can do now.
    pub(crate) fn settle(&self) {
        self.settle_with(Self::tick);
    }

    /// The same after the server stood still: its clients may not have had the time to come back.
    pub(crate) fn settle_late(&self) {
        self.settle_with(Self::tick_once);
    }

    fn settle_with(&self, tick: impl Fn(&Self) -> Result<(), Halted>) {
        if !time_is_paused() {
            return;
        }
        self.follow_time();
        // Pings that have arrived count before any session is found silent.
        self.wait_until_settled();
        if self.peers.is_none() && !self.faults.is_frozen() && tick(self).is_ok() {
            self.wait_until_settled();
        }
    }

    fn wait_until_settled(&self) {
        let begun = Instant::now();
        while !self.is_settled() && begun.elapsed() < LONGEST {
            self.alarm.wait_for_sleep(LOOK_AGAIN);
        }
    }

    fn is_settled(&self) -> bool {
        // Nothing more comes of a server that stands still.
        if self.halt.token().is_cancelled() || self.faults.is_frozen() {
            return true;
        }
        let idle = || self.alarm.wait_for_sleep(Duration::ZERO);
        let done = || {
            let Ok(locked) = self.lock() else { return true };
            let told = locked
                .links()
                .all(|link| link.is_flushed() || link.is_blocked() || link.is_silent());
            // A member without a leader reads nothing from its clients. It has one soon, or closes their connections.
            let waits = self.peers.as_ref().is_some_and(|peers| {
                let is_unserved = !locked.engine.serves() && locked.links().next().is_some();
                is_unserved || !peers.is_idle() || locked.engine.waits_for_leader()
            });
            told && !waits && !locked.engine.is_behind() && locked.engine.outstanding() == 0
        };
        // The poller must sleep throughout. If it ran after `done`, it may have read a request and
        // passed it to the leader or the log thread.
        let before = idle();
        before.is_some() && done() && idle() == before
    }
}
