//! Knows which sessions are alive, and when each one expires. Time is an argument.
//!
//! Sessions expire at ticks only: at the first tick after their timeout is over (client-protocol, 9.1). So sessions that
//! expire at the same tick are kept together, in a *bucket*.
//!
//! [`SessionTracker::scan`] decides which sessions have expired, all at once. From then on, nothing saves them.
//! [`SessionTracker::expire_next`] then returns them one by one, because ending a session takes time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::RangeBounds;
use std::time::Duration;

use zk_proto::SessionId;

use crate::time::Time;

/// A live session.
#[derive(Debug, Clone, Copy)]
struct Session {
    timeout_ms: i32,
    /// The tick at which it expires, which is also its bucket.
    deadline: Time,
    /// Whether it is being ended. Nothing saves it any more.
    closing: bool,
    /// Whether it got one more tick because the server was late, and its client has not been heard since.
    grace_granted: bool,
}

impl Session {
    /// Whether it has expired or is being ended. `last_scan` is the time of the last look.
    fn is_closing_or_expired(&self, last_scan: Time, tick: Duration) -> bool {
        let is_overdue = self.deadline <= last_scan;
        self.closing || is_overdue && (self.grace_granted || last_scan.since(self.deadline) <= tick)
    }
}

/// All live sessions.
#[derive(Debug)]
pub struct SessionTracker {
    tick: Duration,
    sessions: BTreeMap<SessionId, Session>,
    /// The buckets: sessions by the tick at which they expire. Sessions that are being ended are in none.
    buckets: BTreeMap<Time, BTreeSet<SessionId>>,
    /// The time of the last look. Sessions with a deadline up to then have expired.
    last_scan: Time,
}

/// What becomes of a session whose deadline is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiry {
    /// It ends, and is marked so.
    Expired(SessionId),
    /// It got one more tick, since it was the server that was late.
    Extended(SessionId),
}

/// The answer to a sign of life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TouchOutcome {
    /// The session lives on.
    Alive,
    /// The session is being closed.
    Closing,
    /// There is no such session.
    Unknown,
}

impl SessionTracker {
    /// No sessions; deadlines are multiples of `tick`.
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

    /// Adds a session. If it is known, it gets the new timeout, from now on.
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

    /// A client was heard: its session expires one timeout from now.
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

    /// Like [`touch`](Self::touch), with the session's current timeout.
    pub fn renew(&mut self, id: SessionId, now: Time) {
        if let Some(session) = self.sessions.get(&id) {
            self.touch(id, session.timeout_ms, now);
        }
    }

    /// Marks a session as being ended. Returns false if it is unknown or already marked.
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

    /// Forgets a session whose end was applied.
    pub fn remove(&mut self, id: SessionId) {
        if let Some(session) = self.sessions.remove(&id) {
            self.remove_from_bucket(id, session);
        }
    }

    /// Decides which sessions have expired at `now`. Does nothing while sessions of the last look are left.
    ///
    /// If a session has been overdue for more than a tick, the server was late, and a ping may wait in a socket. Such a
    /// session gets one more tick, once.
    pub fn scan(&mut self, now: Time) {
        if !self.has_expired() {
            self.last_scan = now;
        }
    }

    /// Whether there are sessions left that the last look found to be over.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        let first = self.buckets.keys().next();
        first.is_some_and(|deadline| *deadline <= self.last_scan)
    }

    /// Takes out the next session that the last look found to be over.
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
        // Whoever is in a bucket is known.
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

    /// When to look again.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let upcoming = (Excluded(self.last_scan), Unbounded);
        self.buckets.range(upcoming).next().map(|(time, _)| *time)
    }

    /// Whether a session is known and not ending.
    #[must_use]
    pub fn is_alive(&self, id: SessionId) -> bool {
        self.sessions
            .get(&id)
            .is_some_and(|session| !session.is_closing_or_expired(self.last_scan, self.tick))
    }

    /// Whether a session is known, ending or not.
    #[must_use]
    pub fn contains(&self, id: SessionId) -> bool {
        self.sessions.contains_key(&id)
    }

    /// Sessions of a range of ids, with their timeouts in milliseconds.
    pub fn timeouts(
        &self,
        range: impl RangeBounds<SessionId>,
    ) -> impl Iterator<Item = (SessionId, i32)> {
        self.sessions
            .range(range)
            .map(|(id, session)| (*id, session.timeout_ms))
    }

    /// Sessions of a range of ids, with the time at which each ends; `None` for one that is ending now.
    pub fn deadlines(
        &self,
        range: impl RangeBounds<SessionId>,
    ) -> impl Iterator<Item = (SessionId, Option<Time>)> {
        self.sessions
            .range(range)
            .map(|(id, session)| (*id, (!session.closing).then_some(session.deadline)))
    }

    /// How many sessions there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// Takes a session out of its bucket. Each session is in one, except those that are being ended.
    fn remove_from_bucket(&mut self, id: SessionId, session: Session) {
        let mut removed = false;
        if let Some(bucket) = self.buckets.get_mut(&session.deadline) {
            removed = bucket.remove(&id);
            if bucket.is_empty() {
                self.buckets.remove(&session.deadline);
            }
        }
        debug_assert_eq!(removed, !session.closing, "session {id}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All that are over at `now`.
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
    fn touch_extends_deadline_and_closing_session_never_expires() {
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
    fn stalled_server_grants_one_grace_tick_before_expiry() {
        let mut tracker = SessionTracker::new(Duration::from_millis(100));
        for id in [1, 2] {
            tracker.add(SessionId(id), 1000, Time::from_millis(0));
        }
        let late = Time::from_millis(60_000);
        assert_eq!(expired(&mut tracker, late), []);
        assert_eq!(tracker.touch(SessionId(2), 1000, late), TouchOutcome::Alive);
        // Once only: a server that is always late still ends sessions.
        assert_eq!(
            expired(&mut tracker, Time::from_millis(60_700)),
            [SessionId(1)]
        );
        assert!(tracker.is_alive(SessionId(2)));
    }

    #[test]
    fn expiry_is_final_once_scanned_even_if_processing_is_delayed() {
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
        // It may still close itself, and is not taken out twice then.
        assert!(tracker.mark_closing(SessionId(2)));
        // However long that takes, it is no later look that finds the server late.
        let much_later = Time::from_millis(60_000);
        tracker.scan(much_later);
        let last = tracker.expire_next(much_later);
        assert_eq!(last, Some(Expiry::Expired(SessionId(3))));
        assert!(!tracker.has_expired() && tracker.expire_next(much_later).is_none());
    }
}
