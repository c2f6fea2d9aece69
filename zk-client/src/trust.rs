//! What handles know of a session without its task: until when it can be relied on, and whether the task runs at all. Numbers
//! that the task writes and anybody reads, without a lock. It must not know how they come about; that is `core`.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::session::SessionState;

/// A busy machine may keep a task from running for so long.
const USUAL_DELAY: Duration = Duration::from_millis(500);

/// What is stored for a session that was declared over: every clock has passed it.
const OVER: u64 = 0;

/// What handles must know at once, without the driver's task: until when the session can be trusted (the task may not have
/// run since the process was stopped), and how often requests were lost.
#[derive(Debug)]
pub(crate) struct Trust {
    origin: Instant,
    /// Milliseconds after `origin` from which on the session is given up; `u64::MAX` for none.
    until: AtomicU64,
    /// Milliseconds after `origin` from which on a server may have ended it; `u64::MAX` for none.
    unsafe_from: AtomicU64,
    /// Milliseconds after `origin` from which on a server may have ended it, or its connection counts as dead; `u64::MAX`
    /// for none.
    doubt: AtomicU64,
    /// The number of live `QuorumHeartbeat`s.
    holders: AtomicUsize,
    /// Notified when `unsafe_from` changes while there are holders.
    extended: Notify,
    /// How often requests were lost with their connection or session.
    losses: AtomicU64,
    /// The client is over, and its last session is known to be.
    end_confirmed: AtomicBool,
    /// The runtime has ended, and the client with it.
    left: AtomicBool,
    /// The timeout of the session, in milliseconds: what was asked for, until a server grants another one.
    timeout_ms: AtomicU64,
    /// Milliseconds after `origin` by which the task runs again, whatever happens.
    due: AtomicU64,
    /// For how many milliseconds the task could not run, where the session may be lost by that; 0 for none.
    stood_still: AtomicU64,
    /// Tells those who wait for the task itself that it does not run.
    stands_still: Notify,
}

impl Trust {
    pub(crate) fn new(origin: Instant) -> Self {
        Self {
            origin,
            until: AtomicU64::new(u64::MAX),
            unsafe_from: AtomicU64::new(u64::MAX),
            doubt: AtomicU64::new(u64::MAX),
            holders: AtomicUsize::new(0),
            extended: Notify::new(),
            losses: AtomicU64::new(0),
            end_confirmed: AtomicBool::new(false),
            left: AtomicBool::new(false),
            timeout_ms: AtomicU64::new(0),
            due: AtomicU64::new(0),
            stood_still: AtomicU64::new(0),
            stands_still: Notify::new(),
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
        self.unsafe_from.load(Ordering::SeqCst)
    }

    pub(crate) fn extended(&self) -> &Notify {
        &self.extended
    }

    /// By when the task runs again.
    pub(crate) fn set_due(&self, due_ms: u64) {
        self.due.store(due_ms, Ordering::Relaxed);
    }

    /// Whether the task should have run.
    pub(crate) fn is_overdue(&self) -> bool {
        self.origin.elapsed() > Duration::from_millis(self.due.load(Ordering::Relaxed))
    }

    /// Says for how long the task could not run, until its connection has outlived that.
    pub(crate) fn set_standstill(&self, ms: Option<u64>) {
        self.stood_still.store(ms.unwrap_or(0), Ordering::Relaxed);
    }

    /// For how many milliseconds the task could not run, if that explains why no server is heard.
    pub(crate) fn standstill_ms(&self) -> Option<u64> {
        let due = Duration::from_millis(self.due.load(Ordering::Relaxed));
        let late = self.origin.elapsed().saturating_sub(due);
        let now = u64::try_from(late.as_millis()).unwrap_or(u64::MAX);
        let now = if late < USUAL_DELAY { 0 } else { now };
        let longest = now.max(self.stood_still.load(Ordering::Relaxed));
        (longest > 0).then_some(longest)
    }

    pub(crate) fn stands_still(&self) -> &Notify {
        &self.stands_still
    }

    /// The client is over; whether a server has ended its session.
    pub(crate) fn end(&self, confirmed: bool) {
        self.end_confirmed.store(confirmed, Ordering::Release);
    }

    pub(crate) fn leave(&self) {
        self.left.store(true, Ordering::Release);
    }

    pub(crate) fn has_left(&self) -> bool {
        self.left.load(Ordering::Acquire)
    }

    pub(crate) fn set_timeout(&self, timeout_ms: u64) {
        self.timeout_ms.store(timeout_ms, Ordering::Release);
    }

    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.load(Ordering::Acquire))
    }

    pub(crate) fn is_end_confirmed(&self) -> bool {
        self.end_confirmed.load(Ordering::Acquire)
    }

    /// The moments in the order in which they come. True if the session was [declared over](Self::declare_over) meanwhile.
    #[must_use]
    pub(crate) fn set(&self, doubt_ms: u64, unsafe_from_ms: u64, until_ms: u64) -> bool {
        self.doubt.store(doubt_ms, Ordering::Release);
        if self.unsafe_from.swap(unsafe_from_ms, Ordering::SeqCst) != unsafe_from_ms
            && self.is_holding()
        {
            self.extended.notify_waiters();
        }
        self.until.swap(until_ms, Ordering::AcqRel) == OVER
    }

    /// Takes it for a fact that the session is over, if the clock says so; whoever [sets](Self::set) the moments next is told.
    pub(crate) fn declare_over(&self) -> bool {
        let until = self.until.load(Ordering::Acquire);
        until != OVER
            && self.has_passed(until)
            && self
                .until
                .compare_exchange(until, OVER, Ordering::AcqRel, Ordering::Relaxed)
                .is_ok()
    }

    /// How long until the session is given up if nothing is heard; `None` without one.
    pub(crate) fn over_in(&self) -> Option<Duration> {
        match self.until.load(Ordering::Acquire) {
            OVER | u64::MAX => None,
            ms => Some(Duration::from_millis(ms).saturating_sub(self.origin.elapsed())),
        }
    }

    /// How long until the session is in doubt if nothing is heard; nothing if there is no session.
    pub(crate) fn remaining(&self) -> Duration {
        self.left(&self.doubt)
    }

    /// How long until a server may end the session if nothing is answered; nothing if there is no session.
    pub(crate) fn safe(&self) -> Duration {
        self.left(&self.unsafe_from)
    }

    fn left(&self, moment: &AtomicU64) -> Duration {
        match moment.load(Ordering::Acquire) {
            u64::MAX => Duration::ZERO,
            ms => Duration::from_millis(ms).saturating_sub(self.origin.elapsed()),
        }
    }

    /// Requests carry this number from their first poll on: one that was under way when others were lost must not be
    /// sent after them (fs C18).
    pub(crate) fn losses(&self) -> u64 {
        self.losses.load(Ordering::Acquire)
    }

    pub(crate) fn count_loss(&self) {
        self.losses.fetch_add(1, Ordering::AcqRel);
    }

    /// Whether the client's own clock has passed the moment at which the session is given up.
    pub(crate) fn is_over(&self) -> bool {
        self.has_passed(self.until.load(Ordering::Acquire))
    }

    fn has_passed(&self, ms: u64) -> bool {
        ms != u64::MAX && self.origin.elapsed() >= Duration::from_millis(ms)
    }
}

/// A state, and what `look` says of it. The two are published one after the other: what `look` saw while the state
/// changed may be of either, and is looked at again.
pub(crate) fn agreed<T>(
    mut state: impl FnMut() -> SessionState,
    mut look: impl FnMut() -> T,
) -> (SessionState, T) {
    let mut before = state();
    loop {
        let seen = look();
        let after = state();
        if before == after {
            return (after, seen);
        }
        before = after;
    }
}

#[cfg(test)]
mod tests {
    use zk_proto::SessionId;

    use super::*;

    #[test]
    fn fs_k3_what_is_seen_during_a_change_of_state_is_looked_at_again() {
        let session = SessionId(7);
        let connected = SessionState::Connected {
            session,
            read_only: false,
        };
        let lost = SessionState::Lost { session };
        // The session is over by the clock; its task says so, and takes the mark away, between two looks.
        let mut states = [connected, lost, lost].into_iter();
        let mut over = [false, false].into_iter();
        let (state, over) = agreed(|| states.next().unwrap(), || over.next().unwrap());
        assert_eq!(
            (state, over),
            (lost, false),
            "not a session that lives again"
        );
    }

    #[test]
    fn nothing_is_trusted_without_a_session() {
        let trust = Trust::new(Instant::now());
        let nothing = (Duration::ZERO, Duration::ZERO);
        assert_eq!((trust.remaining(), trust.safe()), nothing);
        assert!(!trust.is_over());
        assert!(!trust.set(0, 3_600_000, 3_600_000));
        assert!(trust.remaining().is_zero() && !trust.safe().is_zero() && !trust.is_over());
    }

    #[test]
    fn fs_k3_a_session_that_was_declared_over_stays_so() {
        let origin = Instant::now()
            .checked_sub(Duration::from_secs(1))
            .expect("the machine runs for longer");
        let trust = Trust::new(origin);
        assert!(!trust.declare_over(), "there is none");
        assert!(!trust.set(2_000, 2_000, 3_600_000));
        assert!(!trust.declare_over(), "it is not");
        assert!(!trust.set(900, 900, 900));
        assert!(trust.is_over() && trust.over_in() == Some(Duration::ZERO));
        assert!(trust.declare_over());
        assert!(!trust.declare_over(), "once is enough");
        assert!(trust.is_over() && trust.over_in().is_none());
        // The task hears of it, once, whatever it heard from the server.
        assert!(trust.set(2_000, 2_000, 3_600_000));
        assert!(!trust.set(2_000, 2_000, 3_600_000));
    }
}
