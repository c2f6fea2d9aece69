//! Scheduling of the engine's deferred work.
//!
//! A single event can cause a lot of work. For example, thousands of transactions can become
//! durable at once, thousands of sessions can expire together, and every connection can watch the
//! same node. Each engine call therefore does only as much work as its [`Budget`] allows. The
//! driver calls [`run_pending`](Engine::run_pending) while [`has_pending`](Engine::has_pending)
//! returns `true`, releasing the lock between calls. Any work can be spread over several calls,
//! except for applying one transaction or encoding one reply.
//!
//! The engine first serves requests that were unblocked by an applied transaction. It then applies
//! further transactions, because clients are waiting for them. All other work gets a fixed share of
//! each call's budget, so that a steady stream of writes cannot starve it.

use std::collections::BTreeSet;

use zk_proto::{SessionId, Xid};

use super::prep::outstanding::ReplyTo;
use super::prep::sweep::SweepOutcome;
use super::prep::{Prep, Timestamp};
use super::replica::Replica;
use super::replica::conn::CloseReason;
use super::{Budget, ConnId, Engine, Mode, range_after};
use crate::state::Time;
use crate::state::session::tracker::Expiry;

/// A function that performs one step of deferred work, or returns `false` if it has nothing to do.
type StepFn = fn(&mut Engine, Timestamp) -> bool;

/// The background tasks that the engine runs in between applying transactions.
///
/// Under a sustained write load, there is always another transaction to apply. To keep these tasks
/// from being starved, up to half of each work budget is divided equally among them.
const BACKGROUND_STEPS: [StepFn; 8] = [
    |engine, _| engine.replica.clients.evict_next(),
    |engine, at| engine.advance_expiry_scan(at.now),
    |engine, _| engine.replica.resume_next_set_watches(),
    |engine, _| engine.replica.clients.notify_next(),
    |engine, at| engine.unpause_next_conn(at.now),
    |engine, _| engine.remove_next_stale_watch(),
    Engine::expire_next_session,
    Engine::sweep_next,
];

impl Engine {
    /// Returns whether any deferred work is ready to run.
    #[must_use]
    pub fn has_pending(&self) -> bool {
        let replica = &self.replica;
        self.expiry_scan.is_some()
            || !replica.clients.ready.is_empty()
            || !replica.clients.pending_set_watches.is_empty()
            || !replica.clients.notifications.is_empty()
            || self.can_unpause()
            || replica.clients.next_eviction().is_some()
            || replica.clients.watches.has_stale()
            || replica.clients.local_sessions.has_expired()
            || match &self.mode {
                Mode::Standalone(standalone) => standalone.next_committed(replica).is_some(),
                Mode::Quorum(quorum) => quorum.has_pending(),
            }
            || self.mode.prep().is_some_and(|prep| {
                (prep.tracker.has_expired() || prep.sweep.is_scanning())
                    && prep.has_internal_capacity()
            })
    }

    /// Runs deferred work up to the configured work limit.
    ///
    /// `wall_ms` is the wall-clock time in milliseconds, used for transaction timestamps.
    pub fn run_pending(&mut self, now: Time, wall_ms: i64) {
        let (at, limit) = (Timestamp { now, wall_ms }, self.config.work_limit);
        let budget = Budget::with_limit(limit, self.work());
        let step_limit = limit.divided_by(2 * BACKGROUND_STEPS.len() as u64);
        for step in BACKGROUND_STEPS {
            let budget = Budget::with_limit(step_limit, self.work());
            while !budget.is_spent(self.work()) && step(self, at) {}
        }
        while !budget.is_spent(self.work())
            && (self.advance_expiry_scan(now)
                || self.advance_committed(now)
                || self.expire_next_session(at)
                || self.sweep_next(at))
        {}
        self.finish_call(at);
    }

    /// Applies all committed transactions and completes any follow-up work, ignoring the work
    /// limit.
    ///
    /// This can take a long time, so call it only when no clients are waiting on the engine.
    pub fn drain_committed(&mut self, now: Time) {
        while self.advance_committed(now) {}
    }

    /// Applies the next committed transaction or performs one step of follow-up work, such as
    /// delivering watch events.
    ///
    /// Returns `false` if there is nothing to do.
    pub(super) fn advance_committed(&mut self, now: Time) -> bool {
        self.replica.serve_next_request(self.mode.prep(), now)
// In an ensemble, ZAB decides when a transaction is committed.
 || match &mut self.mode {
Mode::Standalone(standalone) => standalone.apply_next(&mut self.replica, now),
Mode::Quorum(_) => false,
}
 || self.replica.resume_next_set_watches()
            || self.replica.clients.notify_next()
            || self.unpause_next_conn(now)
            || self.remove_next_stale_watch()
    }

    /// Resumes reading from the next connection that was paused because of server overload.
    fn unpause_next_conn(&mut self, now: Time) -> bool {
        if !self.can_unpause() {
            return false;
        }
        if let Some(conn) = self.replica.clients.paused_by_load.pop_first() {
            self.replica.work.add(1, 0);
            self.keep_alive(conn, now);
            self.replica.clients.mark_dirty(conn);
        }
        true
    }

    fn can_unpause(&self) -> bool {
        !self.replica.clients.paused_by_load.is_empty() && !self.is_overloaded()
    }

    /// Removes one watch left behind by a closed connection.
    fn remove_next_stale_watch(&mut self) -> bool {
        let removed = self.replica.clients.watches.remove_next_stale();
        self.replica.work.add(usize::from(removed), 0);
        removed
    }

    /// Performs one step of the session expiry scan.
    ///
    /// The server does not read pings from paused connections, so the scan first extends their
    /// sessions. Only then does it check the session deadlines.
    fn advance_expiry_scan(&mut self, now: Time) -> bool {
        let Some((started_at, last_conn)) = self.expiry_scan else {
            return false;
        };
        let next_conn =
            |conns: &BTreeSet<ConnId>| conns.range(range_after(last_conn)).next().copied();
        match next_conn(&self.replica.clients.paused_by_load)
            .into_iter()
            .chain(next_conn(&self.replica.clients.paused_by_queue))
            .min()
        {
            Some(conn) => {
                self.replica.work.add(1, 0);
                self.keep_alive(conn, now);
                self.expiry_scan = Some((started_at, Some(conn)));
            }
            None => {
                if let Some(prep) = self.mode.prep_mut() {
                    prep.tracker.scan(started_at);
                }
                // A member cannot see its clients' pings during an election.
                if self.accepts_requests() {
                    self.replica.clients.local_sessions.scan(started_at);
                }
                self.expiry_scan = None;
            }
        }
        true
    }

    /// Extends the session of a paused connection.
    ///
    /// The server is not reading from the connection, so it cannot see the client's pings.
    fn keep_alive(&mut self, conn: ConnId, now: Time) {
        let clients = &mut self.replica.clients;
        if let Some(state) = clients.conns.get(&conn) {
            self.mode.touch(&mut clients.local_sessions, state, now);
        }
    }

    /// Expires the next session whose deadline has passed.
    fn expire_next_session(&mut self, at: Timestamp) -> bool {
        if self.replica.clients.expire_next_local_session(at.now) {
            return true;
        }
        let prep = self.mode.prep_mut();
        let Some(prep) = prep.filter(|prep| prep.has_internal_capacity()) else {
            return false;
        };
        match prep.tracker.expire_next(at.now) {
            None => return false,
            Some(Expiry::Extended(_)) => self.replica.work.add(1, 0),
            Some(Expiry::Expired(session)) => {
                close_expired_session(prep, &mut self.replica, session, at)
            }
        }
        true
    }

    /// Checks the next container or TTL node and deletes it if it has expired.
    fn sweep_next(&mut self, at: Timestamp) -> bool {
        let Some(prep) = self.mode.prep_mut() else {
            return false;
        };
        let outcome = prep.sweep_next(&self.replica.tree, at);
        self.replica.clients.counters.swept += u64::from(outcome == SweepOutcome::Deleted);
        outcome != SweepOutcome::Idle
    }
}

/// Closes a session that timed out or was forced to expire.
///
/// The client's connection is closed without any other notification.
pub(super) fn close_expired_session(
    prep: &mut Prep,
    replica: &mut Replica,
    session: SessionId,
    at: Timestamp,
) {
    let clients = &mut replica.clients;
    clients.counters.expired_sessions += 1;
    clients.close_session(session, CloseReason::SessionExpired);
    prep.close_session(&replica.tree, session, Xid(0), ReplyTo::None, at);
}
