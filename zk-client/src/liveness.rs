//! Session status that the session task shares with client handles through atomics.
//!
//! Handles read this status without locking, to check the session's deadlines and to detect whether
//! the task has stalled. The values are computed in `core`.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::clock::Clock;
use crate::core::Commits;
use crate::session::SessionState;
use crate::sync::Mutex;

/// How late the session task may run before it is reported as stalled. This allows for scheduling
/// delays on a busy machine.
const SCHEDULING_TOLERANCE: Duration = Duration::from_millis(500);

/// Session deadlines and counters that handles can read without involving the session task.
///
/// The task may not have run recently, for example after the process was paused, so handles compare
/// the deadlines with the clock themselves. Times are in milliseconds on `clock`, and
/// `u64::MAX` means no deadline.
#[derive(Debug)]
pub(crate) struct Liveness {
    pub(crate) clock: Clock,
    /// The time at which the client will consider the session expired.
    expiry_ms: AtomicU64,
    /// The earliest time at which the ensemble could expire the session.
    safety_deadline_ms: AtomicU64,
    /// The time after which the connection is no longer considered healthy.
    ///
    /// This is when the read timeout elapses or when the session could expire, whichever comes
    /// first.
    health_deadline_ms: AtomicU64,
    /// The number of `QuorumHeartbeat` guards that currently exist.
    holders: AtomicUsize,
    /// Notified when `safety_deadline_ms` changes while a `QuorumHeartbeat` guard exists.
    extended: Notify,
    /// See [`deadline_jumps`](crate::__private::ClientExt::deadline_jumps).
    pub(crate) jumps: watch::Sender<()>,
    /// How many times pending requests have been lost because of a failure, such as connection loss
    /// or session expiry.
    loss_count: AtomicU64,
    /// How many connections to a read-write server the client has established.
    connection_count: AtomicU64,
    /// Whether the server is known to have ended the client's last session. This is set when the
    /// client terminates.
    close_confirmed: AtomicBool,
    /// Whether the client terminated because its runtime shut down.
    runtime_shut_down: AtomicBool,
    /// The negotiated session timeout, or the requested one before the first handshake.
    timeout_ms: AtomicU64,
    /// See [`safety_timeout`](crate::__private::ClientExt::safety_timeout).
    safety_timeout_ms: AtomicU64,
    /// The time by which the session task is next expected to wake up.
    next_wake_ms: AtomicU64,
    /// The duration of the session task's last stall, or 0 if no stall has put the session at risk
    /// of expiring.
    stall_ms: AtomicU64,
    /// Read only to explain a missed safety deadline.
    pub(crate) commits: Mutex<Commits>,
}

impl Liveness {
    pub(crate) fn new(origin: Instant) -> Self {
        Self {
            clock: Clock::new(origin),
            expiry_ms: AtomicU64::new(u64::MAX),
            safety_deadline_ms: AtomicU64::new(u64::MAX),
            health_deadline_ms: AtomicU64::new(u64::MAX),
            holders: AtomicUsize::new(0),
            extended: Notify::new(),
            jumps: watch::Sender::new(()),
            loss_count: AtomicU64::new(0),
            connection_count: AtomicU64::new(0),
            close_confirmed: AtomicBool::new(false),
            runtime_shut_down: AtomicBool::new(false),
            timeout_ms: AtomicU64::new(0),
            safety_timeout_ms: AtomicU64::new(0),
            next_wake_ms: AtomicU64::new(0),
            stall_ms: AtomicU64::new(0),
            commits: Mutex::default(),
        }
    }

    /// Registers a `QuorumHeartbeat` guard. Returns true if no other guard exists.
    pub(crate) fn add_holder(&self) -> bool {
        self.holders.fetch_add(1, Ordering::SeqCst) == 0
    }

    pub(crate) fn remove_holder(&self) {
        self.holders.fetch_sub(1, Ordering::SeqCst);
    }

    pub(crate) fn is_holding(&self) -> bool {
        self.holders.load(Ordering::SeqCst) > 0
    }

    pub(crate) fn safety_deadline(&self) -> u64 {
        self.safety_deadline_ms.load(Ordering::SeqCst)
    }

    pub(crate) fn extended(&self) -> &Notify {
        &self.extended
    }

    pub(crate) fn set_next_wake(&self, next_wake_ms: u64) {
        self.next_wake_ms.store(next_wake_ms, Ordering::Relaxed);
    }

    /// Records how long the session task was stalled. The task passes `None` if the connection is
    /// still alive after the stall.
    pub(crate) fn set_stall(&self, ms: Option<u64>) {
        self.stall_ms.store(ms.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns the duration of the session task's current or most recent stall.
    ///
    /// Returns `None` if there has been no stall that could explain why replies are missing.
    pub(crate) fn stall_ms(&self) -> Option<u64> {
        let next_wake = Duration::from_millis(self.next_wake_ms.load(Ordering::Relaxed));
        let late = self.clock.elapsed().saturating_sub(next_wake);
        let late_ms = u64::try_from(late.as_millis()).unwrap_or(u64::MAX);
        let late_ms = if late < SCHEDULING_TOLERANCE {
            0
        } else {
            late_ms
        };
        let longest = late_ms.max(self.stall_ms.load(Ordering::Relaxed));
        (longest > 0).then_some(longest)
    }

    /// Records whether the session is known to have ended on the server. Called when the client
    /// terminates.
    pub(crate) fn set_close_confirmed(&self, confirmed: bool) {
        self.close_confirmed.store(confirmed, Ordering::Release);
    }

    pub(crate) fn set_runtime_shut_down(&self) {
        self.runtime_shut_down.store(true, Ordering::Release);
    }

    pub(crate) fn is_runtime_shut_down(&self) -> bool {
        self.runtime_shut_down.load(Ordering::Acquire)
    }

    pub(crate) fn set_timeout(&self, timeout_ms: u64) {
        self.timeout_ms.store(timeout_ms, Ordering::Release);
    }

    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.load(Ordering::Acquire))
    }

    pub(crate) fn set_safety_timeout(&self, timeout_ms: u64) {
        self.safety_timeout_ms.store(timeout_ms, Ordering::Release);
    }

    pub(crate) fn safety_timeout(&self) -> Duration {
        Duration::from_millis(self.safety_timeout_ms.load(Ordering::Acquire))
    }

    pub(crate) fn is_close_confirmed(&self) -> bool {
        self.close_confirmed.load(Ordering::Acquire)
    }

    /// Publishes new deadlines.
    pub(crate) fn set_deadlines(
        &self,
        health_deadline_ms: u64,
        safety_deadline_ms: u64,
        expiry_ms: u64,
    ) {
        self.expiry_ms.store(expiry_ms, Ordering::Release);
        let health = self
            .health_deadline_ms
            .swap(health_deadline_ms, Ordering::SeqCst);
        let safety = self
            .safety_deadline_ms
            .swap(safety_deadline_ms, Ordering::SeqCst);
        if safety != safety_deadline_ms && self.is_holding() {
            self.extended.notify_waiters();
        }
        let old = health.min(safety);
        let new = health_deadline_ms.min(safety_deadline_ms);
        if old < new && Duration::from_millis(old) <= self.clock.elapsed() {
            self.jumps.send_replace(());
        }
    }

    /// Returns how much longer the connection is considered healthy, or zero if there is no
    /// session.
    pub(crate) fn healthy_for(&self) -> Duration {
        self.time_until(&self.health_deadline_ms)
    }

    /// Returns how much longer the session is guaranteed not to expire, or zero if there is no
    /// session.
    pub(crate) fn safe_for(&self) -> Duration {
        self.time_until(&self.safety_deadline_ms)
    }

    fn time_until(&self, deadline_ms: &AtomicU64) -> Duration {
        // Read the clock first. If this sees the deadline pass, `set_deadlines` then sees it too.
        let now = self.clock.elapsed();
        match deadline_ms.load(Ordering::Acquire) {
            u64::MAX => Duration::ZERO,
            ms => Duration::from_millis(ms).saturating_sub(now),
        }
    }

    /// Returns how many times a failure has caused pending requests to be lost.
    ///
    /// Each request records this count when it is first polled. If the count changes while the
    /// request is queued, then earlier requests were lost. Sending the queued request could then
    /// violate request ordering (fs C18).
    pub(crate) fn loss_count(&self) -> u64 {
        self.loss_count.load(Ordering::Acquire)
    }

    pub(crate) fn connection_count(&self) -> u64 {
        self.connection_count.load(Ordering::Acquire)
    }

    pub(crate) fn record_connection(&self) {
        self.connection_count.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn record_loss(&self) {
        self.loss_count.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns true if the session has expired according to the local clock.
    pub(crate) fn is_expired(&self) -> bool {
        self.clock.elapsed() >= Duration::from_millis(self.expiry_ms.load(Ordering::Acquire))
    }
}

/// Returns a consistent snapshot of the session state and the result of `read`.
///
/// The state and the liveness values are not published atomically. If the state changes during
/// `read`, the result could belong to either the old or the new state, so the read is retried.
pub(crate) fn read_consistent<T>(
    mut state: impl FnMut() -> SessionState,
    mut read: impl FnMut() -> T,
) -> (SessionState, T) {
    let mut before = state();
    loop {
        let value = read();
        let after = state();
        if before == after {
            return (after, value);
        }
        before = after;
    }
}

#[cfg(test)]
mod tests {
    use zk_proto::SessionId;

    use super::*;

    #[test]
    fn fs_k3_read_consistent_retries_if_state_changes() {
        let session = SessionId(7);
        let connected = SessionState::Connected {
            session,
            read_only: false,
        };
        let lost = SessionState::Lost { session };
        // The session's expiry deadline has passed. Between the two state reads, the session task
        // publishes `Lost` and clears the deadline.
        let mut states = [connected, lost, lost].into_iter();
        let mut expired = [false, false].into_iter();
        let (state, expired) =
            read_consistent(|| states.next().unwrap(), || expired.next().unwrap());
        assert_eq!(
            (state, expired),
            (lost, false),
            "an expired session must not be reported as connected again"
        );
    }

    #[test]
    fn healthy_for_and_safe_for_are_zero_without_session() {
        let liveness = Liveness::new(Instant::now());
        let zero = (Duration::ZERO, Duration::ZERO);
        assert_eq!((liveness.healthy_for(), liveness.safe_for()), zero);
        assert!(!liveness.is_expired());
        liveness.set_deadlines(0, 3_600_000, 3_600_000);
        assert!(
            liveness.healthy_for().is_zero()
                && !liveness.safe_for().is_zero()
                && !liveness.is_expired()
        );
    }
}
