//! What handles know of a session without its task: until when it can be relied on, and whether the task runs at all. Numbers
//! that the task writes and anybody reads, without a lock. It must not know how they come about; that is `core`.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::session::SessionState;

/// A busy machine may keep a task from running for so long.
const SCHEDULING_TOLERANCE: Duration = Duration::from_millis(500);

/// What is stored for a session that was declared over: every clock has passed it.
const DECLARED_EXPIRED: u64 = 0;

/// What handles must know at once, without the driver's task: until when the session can be trusted (the task may not have
/// run since the process was stopped), and how often requests were lost.
#[derive(Debug)]
pub(crate) struct Liveness {
    origin: Instant,
    /// Milliseconds after `origin` from which on the session is given up; `u64::MAX` for none.
    expiry_ms: AtomicU64,
    /// Milliseconds after `origin` from which on a server may have ended it; `u64::MAX` for none.
    safety_deadline_ms: AtomicU64,
    /// Milliseconds after `origin` from which on a server may have ended it, or its connection counts as dead; `u64::MAX`
    /// for none.
    health_deadline_ms: AtomicU64,
    /// The number of live `QuorumHeartbeat`s.
    holders: AtomicUsize,
    /// Notified when `safety_deadline_ms` changes while there are holders.
    extended: Notify,
    /// How often requests were lost with their connection or session.
    loss_count: AtomicU64,
    /// The client is over, and its last session is known to be.
    close_confirmed: AtomicBool,
    /// The runtime has ended, and the client with it.
    runtime_shut_down: AtomicBool,
    /// The timeout of the session, in milliseconds: what was asked for, until a server grants another one.
    timeout_ms: AtomicU64,
    /// Milliseconds after `origin` by which the task runs again, whatever happens.
    next_wake_ms: AtomicU64,
    /// For how many milliseconds the task could not run, where the session may be lost by that; 0 for none.
    stall_ms: AtomicU64,
    /// Tells those who wait for the task itself that it does not run.
    stalled: Notify,
}

impl Liveness {
    pub(crate) fn new(origin: Instant) -> Self {
        Self {
            origin,
            expiry_ms: AtomicU64::new(u64::MAX),
            safety_deadline_ms: AtomicU64::new(u64::MAX),
            health_deadline_ms: AtomicU64::new(u64::MAX),
            holders: AtomicUsize::new(0),
            extended: Notify::new(),
            loss_count: AtomicU64::new(0),
            close_confirmed: AtomicBool::new(false),
            runtime_shut_down: AtomicBool::new(false),
            timeout_ms: AtomicU64::new(0),
            next_wake_ms: AtomicU64::new(0),
            stall_ms: AtomicU64::new(0),
            stalled: Notify::new(),
        }
    }

    /// Counts a holder. Returns true if it is the only one.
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

    /// By when the task runs again.
    pub(crate) fn set_next_wake(&self, next_wake_ms: u64) {
        self.next_wake_ms.store(next_wake_ms, Ordering::Relaxed);
    }

    /// Whether the task should have run.
    pub(crate) fn is_overdue(&self) -> bool {
        self.origin.elapsed() > Duration::from_millis(self.next_wake_ms.load(Ordering::Relaxed))
    }

    /// Says for how long the task could not run, until its connection has outlived that.
    pub(crate) fn set_stall(&self, ms: Option<u64>) {
        self.stall_ms.store(ms.unwrap_or(0), Ordering::Relaxed);
    }

    /// For how many milliseconds the task could not run, if that explains why no server is heard.
    pub(crate) fn stall_ms(&self) -> Option<u64> {
        let next_wake = Duration::from_millis(self.next_wake_ms.load(Ordering::Relaxed));
        let late = self.origin.elapsed().saturating_sub(next_wake);
        let late_ms = u64::try_from(late.as_millis()).unwrap_or(u64::MAX);
        let late_ms = if late < SCHEDULING_TOLERANCE {
            0
        } else {
            late_ms
        };
        let longest = late_ms.max(self.stall_ms.load(Ordering::Relaxed));
        (longest > 0).then_some(longest)
    }

    pub(crate) fn stalled(&self) -> &Notify {
        &self.stalled
    }

    /// The client is over; whether a server has ended its session.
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

    pub(crate) fn is_close_confirmed(&self) -> bool {
        self.close_confirmed.load(Ordering::Acquire)
    }

    /// The moments in the order in which they come. True if the session was [declared over](Self::declare_expired) meanwhile.
    #[must_use]
    pub(crate) fn set_deadlines(
        &self,
        health_deadline_ms: u64,
        safety_deadline_ms: u64,
        expiry_ms: u64,
    ) -> bool {
        self.health_deadline_ms
            .store(health_deadline_ms, Ordering::Release);
        if self
            .safety_deadline_ms
            .swap(safety_deadline_ms, Ordering::SeqCst)
            != safety_deadline_ms
            && self.is_holding()
        {
            self.extended.notify_waiters();
        }
        self.expiry_ms.swap(expiry_ms, Ordering::AcqRel) == DECLARED_EXPIRED
    }

    /// Takes it for a fact that the session is over, if the clock says so; whoever [sets](Self::set_deadlines) the moments next is told.
    pub(crate) fn declare_expired(&self) -> bool {
        let expiry_ms = self.expiry_ms.load(Ordering::Acquire);
        expiry_ms != DECLARED_EXPIRED
            && self.has_passed(expiry_ms)
            && self
                .expiry_ms
                .compare_exchange(
                    expiry_ms,
                    DECLARED_EXPIRED,
                    Ordering::AcqRel,
                    Ordering::Relaxed,
                )
                .is_ok()
    }

    /// How long until the session is given up if nothing is heard; `None` without one.
    pub(crate) fn expires_in(&self) -> Option<Duration> {
        match self.expiry_ms.load(Ordering::Acquire) {
            DECLARED_EXPIRED | u64::MAX => None,
            ms => Some(Duration::from_millis(ms).saturating_sub(self.origin.elapsed())),
        }
    }

    /// How long until the session is in doubt if nothing is heard; nothing if there is no session.
    pub(crate) fn healthy_for(&self) -> Duration {
        self.time_until(&self.health_deadline_ms)
    }

    /// How long until a server may end the session if nothing is answered; nothing if there is no session.
    pub(crate) fn safe_for(&self) -> Duration {
        self.time_until(&self.safety_deadline_ms)
    }

    fn time_until(&self, deadline_ms: &AtomicU64) -> Duration {
        match deadline_ms.load(Ordering::Acquire) {
            u64::MAX => Duration::ZERO,
            ms => Duration::from_millis(ms).saturating_sub(self.origin.elapsed()),
        }
    }

    /// Requests carry this number from their first poll on: one that was under way when others were lost must not be
    /// sent after them (fs C18).
    pub(crate) fn loss_count(&self) -> u64 {
        self.loss_count.load(Ordering::Acquire)
    }

    pub(crate) fn record_loss(&self) {
        self.loss_count.fetch_add(1, Ordering::AcqRel);
    }

    /// Whether the client's own clock has passed the moment at which the session is given up.
    pub(crate) fn is_expired(&self) -> bool {
        self.has_passed(self.expiry_ms.load(Ordering::Acquire))
    }

    fn has_passed(&self, ms: u64) -> bool {
        ms != u64::MAX && self.origin.elapsed() >= Duration::from_millis(ms)
    }
}

/// A state, and what `read` says of it. The two are published one after the other: what `read` saw while the state
/// changed may be of either, and is looked at again.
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
    fn fs_k3_read_is_retried_when_state_changes() {
        let session = SessionId(7);
        let connected = SessionState::Connected {
            session,
            read_only: false,
        };
        let lost = SessionState::Lost { session };
        // The session is over by the clock; its task says so, and takes the mark away, between two looks.
        let mut states = [connected, lost, lost].into_iter();
        let mut expired = [false, false].into_iter();
        let (state, expired) =
            read_consistent(|| states.next().unwrap(), || expired.next().unwrap());
        assert_eq!(
            (state, expired),
            (lost, false),
            "not a session that lives again"
        );
    }

    #[test]
    fn remaining_times_are_zero_without_session() {
        let liveness = Liveness::new(Instant::now());
        let zero = (Duration::ZERO, Duration::ZERO);
        assert_eq!((liveness.healthy_for(), liveness.safe_for()), zero);
        assert!(!liveness.is_expired());
        assert!(!liveness.set_deadlines(0, 3_600_000, 3_600_000));
        assert!(
            liveness.healthy_for().is_zero()
                && !liveness.safe_for().is_zero()
                && !liveness.is_expired()
        );
    }

    #[test]
    fn fs_k3_declared_expiry_is_reported_to_task_once() {
        let origin = Instant::now()
            .checked_sub(Duration::from_secs(1))
            .expect("the machine runs for longer");
        let liveness = Liveness::new(origin);
        assert!(!liveness.declare_expired(), "there is none");
        assert!(!liveness.set_deadlines(2_000, 2_000, 3_600_000));
        assert!(!liveness.declare_expired(), "it is not");
        assert!(!liveness.set_deadlines(900, 900, 900));
        assert!(liveness.is_expired() && liveness.expires_in() == Some(Duration::ZERO));
        assert!(liveness.declare_expired());
        assert!(!liveness.declare_expired(), "once is enough");
        assert!(liveness.is_expired() && liveness.expires_in().is_none());
        // The task hears of it, once, whatever it heard from the server.
        assert!(liveness.set_deadlines(2_000, 2_000, 3_600_000));
        assert!(!liveness.set_deadlines(2_000, 2_000, 3_600_000));
    }
}
