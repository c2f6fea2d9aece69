//! Tracks live sessions and their expiry deadlines.
//!
//! The tracker never reads a clock; callers pass in the time. A session expires at the first tick
//! after its timeout elapses (client-protocol, 9.1). Sessions that expire on the same tick are
//! grouped into a *bucket*.
//!
//! Expiry has two phases. First, [`SessionTracker::scan`] determines which sessions have expired.
//! Those sessions can no longer be renewed. Then [`SessionTracker::expire_next`] returns them one
//! at a time, because closing a session can be slow.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::RangeBounds;
use std::time::Duration;

use zk_proto::SessionId;

use crate::state::Time;

/// A live session.
#[derive(Debug, Clone, Copy)]
struct Session {
    timeout_ms: i32,
    /// The time at which the session expires. This is also the session's key in `buckets`.
    deadline: Time,
    /// Whether the session is being closed. This cannot be undone.
    closing: bool,
    /// Whether the deadline was extended by one tick (a *grace tick*) because the server stalled.
    /// Client activity resets this flag.
    grace_granted: bool,
}

impl Session {
    /// Returns `true` if the session is being closed, or if it had expired as of the last expiry
    /// scan.
    fn is_closing_or_expired(&self, last_scan: Time, tick: Duration) -> bool {
        let is_overdue = self.deadline <= last_scan;
        self.closing || is_overdue && (self.grace_granted || last_scan.since(self.deadline) <= tick)
    }
}

/// The set of live sessions and their expiry deadlines.
#[derive(Debug)]
pub struct SessionTracker {
    tick: Duration,
    sessions: BTreeMap<SessionId, Session>,
    /// Sessions grouped by the tick at which they expire. Closing sessions are not in any bucket.
    buckets: BTreeMap<Time, BTreeSet<SessionId>>,
    /// The time of the last expiry scan. A session is overdue if its deadline is at or before this
    /// time.
    last_scan: Time,
}

/// The result of processing a session whose deadline has passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiry {
    /// The session has expired and is now marked as closing.
    Expired(SessionId),
    /// The session's deadline was extended by one tick because the server had stalled.
    Extended(SessionId),
}

/// The result of [`SessionTracker::touch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TouchOutcome {
    /// The session is alive, and its deadline was renewed.
    Alive,
    /// The session has expired or is being closed.
    Closing,
    /// There is no such session.
    Unknown,
}

impl Default for SessionTracker {
    /// Creates an empty tracker with the shortest tick.
    fn default() -> Self {
        Self::new(Duration::ZERO)
    }
}

impl SessionTracker {
    /// Creates an empty tracker whose deadlines are multiples of `tick`.
    #[must_use]
    pub fn new(tick: Duration) -> Self {
        Self {
            tick: tick.max(Duration::from_millis(1)),
            sessions: BTreeMap::new(),
            buckets: BTreeMap::new(),
            last_scan: Time::default(),
        }
    }

    fn deadline_for(&self, now: Time, timeout_ms: i32) -> Time {
        let tick = self.tick.as_millis() as u64;
        let end = now.as_millis() + u64::from(timeout_ms.max(0).unsigned_abs());
        Time::from_millis(end / tick * tick + tick)
    }

    /// Adds a session. If the session already exists, resets its state and updates its timeout.
    pub fn add(&mut self, id: SessionId, timeout_ms: i32, now: Time) {
        let deadline = self.deadline_for(now, timeout_ms);
        let session = Session {
            timeout_ms,
            deadline,
            closing: false,
            grace_granted: false,
        };
        if let Some(old) = self.sessions.insert(id, session) {
            self.remove_from_bucket(id, old);
        }
        self.buckets.entry(deadline).or_default().insert(id);
    }

    /// Records client activity, restarting the session's timeout from `now`.
    pub fn touch(&mut self, id: SessionId, timeout_ms: i32, now: Time) -> TouchOutcome {
        let deadline = self.deadline_for(now, timeout_ms);
        let (last_scan, tick) = (self.last_scan, self.tick);
        let Some(session) = self.sessions.get_mut(&id) else {
            return TouchOutcome::Unknown;
        };
        if session.is_closing_or_expired(last_scan, tick) {
            return TouchOutcome::Closing;
        }
        session.timeout_ms = timeout_ms;
        session.grace_granted = false;
        if deadline != session.deadline {
            let old = *session;
            session.deadline = deadline;
            self.remove_from_bucket(id, old);
            self.buckets.entry(deadline).or_default().insert(id);
        }
        TouchOutcome::Alive
    }

    /// Marks a session as closing. Returns `false` if the session is unknown or already closing.
    pub fn mark_closing(&mut self, id: SessionId) -> bool {
        let Some(session) = self
            .sessions
            .get_mut(&id)
            .filter(|session| !session.closing)
        else {
            return false;
        };
        let old = *session;
        session.closing = true;
        self.remove_from_bucket(id, old);
        true
    }

    /// Removes a session after its closeSession transaction has been applied.
    pub fn remove(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.remove(&id) {
            self.remove_from_bucket(id, session);
        }
    }

    /// Determines which sessions have expired as of `now`.
    ///
    /// Does nothing if some overdue sessions from the previous scan have not been processed yet.
    ///
    /// If a session's deadline passed more than one tick ago, the server must have stalled, and a
    /// ping may still be waiting in a socket buffer. The deadline of such a session is extended by
    /// one tick, but only once.
    pub fn scan(&mut self, now: Time) {
        if !self.has_expired() {
            self.last_scan = now;
        }
    }

    /// Returns `true` if the last scan found overdue sessions that have not been processed yet.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        let first = self.buckets.keys().next();
        first.is_some_and(|deadline| *deadline <= self.last_scan)
    }

    /// Processes the next overdue session from the last scan, either expiring it or extending its
    /// deadline.
    pub fn expire_next(&mut self, now: Time) -> Option<Expiry> {
        let (last_scan, tick) = (self.last_scan, self.tick);
        let grace_deadline = self.deadline_for(now, 0);
        let mut bucket = self.buckets.first_entry()?;
        if *bucket.key() > last_scan {
            return None;
        }
        let id = bucket.get_mut().pop_first()?;
        if bucket.get().is_empty() {
            bucket.remove();
        }
        // Every session in a bucket is also in `sessions`.
        let session = self.sessions.get_mut(&id)?;
        if session.is_closing_or_expired(last_scan, tick) {
            session.closing = true;
            return Some(Expiry::Expired(id));
        }
        session.grace_granted = true;
        session.deadline = grace_deadline;
        self.buckets.entry(grace_deadline).or_default().insert(id);
        Some(Expiry::Extended(id))
    }

    /// Returns the time at which [`scan`](Self::scan) should next be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let upcoming = (Excluded(self.last_scan), Unbounded);
        self.buckets.range(upcoming).next().map(|(time, _)| *time)
    }

    /// Returns whether a session exists and is neither expired nor closing.
    #[must_use]
    pub fn is_alive(&self, id: SessionId) -> bool {
        self.sessions
            .get(&id)
            .is_some_and(|session| !session.is_closing_or_expired(self.last_scan, self.tick))
    }

    /// Returns whether a session exists, even if it is closing.
    #[must_use]
    pub fn contains(&self, id: SessionId) -> bool {
        self.sessions.contains_key(&id)
    }

    /// Returns each session in the given id range, along with its timeout in milliseconds.
    pub fn timeouts(
        &self,
        range: impl RangeBounds<SessionId>,
    ) -> impl Iterator<Item = (SessionId, i32)> {
        self.sessions
            .range(range)
            .map(|(id, session)| (*id, session.timeout_ms))
    }

    /// Returns each session in the given id range, along with its deadline.
    ///
    /// The deadline is `None` for a session that is closing.
    pub fn deadlines(
        &self,
        range: impl RangeBounds<SessionId>,
    ) -> impl Iterator<Item = (SessionId, Option<Time>)> {
        self.sessions
            .range(range)
            .map(|(id, session)| (*id, (!session.closing).then_some(session.deadline)))
    }

    /// Returns the number of sessions, including those that are closing.
    #[must_use]
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Returns whether there are no sessions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// Removes a session from its expiry bucket. A session that is closing is not in any bucket.
    fn remove_from_bucket(&mut self, id: SessionId, session: Session) {
        let mut removed = false;
        if let Some(bucket) = self.buckets.get_mut(&session.deadline) {
            removed = bucket.remove(&id);
            if bucket.is_empty() {
                self.buckets.remove(&session.deadline);
            }
        }
        debug_assert_eq!(
            removed, !session.closing,
            "session {id} must be in a bucket if and only if it is not closing"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scans at `now` and returns the sessions that expired.
    fn expired(tracker: &mut SessionTracker, now: Time) -> Vec<SessionId> {
        tracker.scan(now);
        let expiries = std::iter::from_fn(|| tracker.expire_next(now));
        let expired_id = |expiry| match expiry {
            Expiry::Expired(id) => Some(id),
            Expiry::Extended(_) => None,
        };
        expiries.filter_map(expired_id).collect()
    }

    #[test]
    fn session_expires_within_one_tick_after_timeout() {
        for start in 0..4000 {
            let mut tracker = SessionTracker::new(Duration::from_millis(2000));
            tracker.add(SessionId(1), 1000, Time::from_millis(start));
            let deadline = tracker.next_deadline().unwrap();
            let elapsed_ms = deadline.as_millis() - start;
            assert!(elapsed_ms > 1000 && elapsed_ms <= 3000, "{elapsed_ms}");
            assert!(expired(&mut tracker, Time::from_millis(deadline.as_millis() - 1)).is_empty());
            assert_eq!(expired(&mut tracker, deadline), [SessionId(1)]);
            assert_eq!(
                tracker.touch(SessionId(1), 1000, deadline),
                TouchOutcome::Closing
            );
        }
    }

    #[test]
    fn session_does_not_expire_if_touched_or_closing() {
        let mut tracker = SessionTracker::new(Duration::from_millis(100));
        tracker.add(SessionId(1), 1000, Time::from_millis(0));
        assert_eq!(
            tracker.touch(SessionId(1), 1000, Time::from_millis(500)),
            TouchOutcome::Alive
        );
        assert!(expired(&mut tracker, Time::from_millis(1500)).is_empty());
        assert!(tracker.mark_closing(SessionId(1)) && !tracker.mark_closing(SessionId(1)));
        assert!(expired(&mut tracker, Time::from_millis(9000)).is_empty());
        assert_eq!(
            tracker.touch(SessionId(2), 1, Time::from_millis(0)),
            TouchOutcome::Unknown
        );
        tracker.remove(SessionId(1));
        assert!(tracker.is_empty() && tracker.next_deadline().is_none());
    }

    #[test]
    fn session_gets_one_extra_tick_after_server_stall() {
        let mut tracker = SessionTracker::new(Duration::from_millis(100));
        for id in [1, 2] {
            tracker.add(SessionId(id), 1000, Time::from_millis(0));
        }
        let late = Time::from_millis(60_000);
        assert_eq!(expired(&mut tracker, late), []);
        assert_eq!(tracker.touch(SessionId(2), 1000, late), TouchOutcome::Alive);
        // The grace tick is granted only once, so a server that keeps stalling still expires
        // sessions.
        assert_eq!(
            expired(&mut tracker, Time::from_millis(60_700)),
            [SessionId(1)]
        );
        assert!(tracker.is_alive(SessionId(2)));
    }

    #[test]
    fn expired_session_stays_expired_if_processing_is_delayed() {
        let mut tracker = SessionTracker::new(Duration::from_millis(100));
        let (due, later) = (Time::from_millis(1100), Time::from_millis(1150));
        for id in 1..=3 {
            tracker.add(SessionId(id), 1000, Time::from_millis(0));
        }
        assert!(tracker.is_alive(SessionId(3)));
        tracker.scan(due);
        assert_eq!(
            tracker.expire_next(due),
            Some(Expiry::Expired(SessionId(1)))
        );
        assert_eq!(
            tracker.touch(SessionId(3), 1000, later),
            TouchOutcome::Closing
        );
        assert!(!tracker.is_alive(SessionId(3)) && tracker.next_deadline().is_none());
        // The client can still close an overdue session. The tracker must not then also report that
        // session as expired.
        assert!(tracker.mark_closing(SessionId(2)));
        // A later scan must not mistake slow processing for a server stall, which would extend the
        // session's deadline.
        let much_later = Time::from_millis(60_000);
        tracker.scan(much_later);
        let last = tracker.expire_next(much_later);
        assert_eq!(last, Some(Expiry::Expired(SessionId(3))));
        assert!(!tracker.has_expired() && tracker.expire_next(much_later).is_none());
    }
}
