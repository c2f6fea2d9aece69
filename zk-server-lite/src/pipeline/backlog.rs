//! Work that was begun and is not finished, and the order in which the engine continues it.
//!
//! The log can store thousands of transactions at once, thousands of sessions can expire together, and every connection can
//! watch the same node. Each call does only a part of that, limited by a [`Budget`]. The driver calls
//! [`run_pending`](Engine::run_pending) while the engine [`has_pending`](Engine::has_pending), and lets other threads have the lock in
//! between. Only a single transaction and the answer to a single request are never divided.
//!
//! Requests that waited for a transaction are answered before the next transaction is applied. Then come transactions,
//! because clients wait for them. All other work gets a fixed part of each call, so that it goes on while clients write all
//! the time.

use std::collections::BTreeSet;

use zk_proto::{SessionId, Xid};

use super::admin::range_after;
use super::prep::Timestamp;
use super::prep::outstanding::{PendingTxn, ReplyTo};
use super::prep::sweep::SweepOutcome;
use super::replica::conn::{CloseReason, QueueItem, RequestQueue};
use super::{Budget, ConnId, Engine};
use crate::session::tracker::Expiry;
use crate::time::Time;

/// No transaction is applied while more connections than this have to be told of earlier events.
const MAX_UNDELIVERED_EVENTS: usize = 1 << 20;
/// Bytes of such events.
const MAX_UNDELIVERED_EVENT_BYTES: usize = 16 << 20;

/// Does the next step of one kind of work. False if there is none.
type StepFn = fn(&mut Engine, Time, i64) -> bool;

/// What goes on beside transactions. Clients that never pause leave always one to be applied, so half of each piece is for
/// these, in equal parts, as far as they need it.
const BACKGROUND_STEPS: [StepFn; 8] = [
    |engine, now, _| engine.advance_expiry_scan(now),
    |engine, _, _| engine.resume_next_set_watches(),
    |engine, _, _| engine.replica.notify_next(),
    |engine, now, _| engine.unpause_next_conn(now),
    |engine, _, _| engine.remove_next_stale_watch(),
    |engine, now, wall_ms| engine.expire_next_session(now, wall_ms),
    |engine, now, wall_ms| engine.advance_session_close(now, wall_ms),
    |engine, now, wall_ms| engine.sweep_next(now, wall_ms),
];

impl Engine {
    /// Whether something was begun that can go on now.
    #[must_use]
    pub fn has_pending(&self) -> bool {
        let replica = &self.replica;
        self.expiry_scan.is_some()
            || !replica.ready.is_empty()
            || self.next_durable_txn().is_some()
            || !replica.pending_set_watches.is_empty()
            || replica.notifications.undelivered() > 0
            || self.can_unpause()
            || replica.watches.has_stale()
            || self.has_pending_quorum()
            || self.prep.as_ref().is_some_and(|prep| {
                prep.can_advance_session_close(&replica.tree)
                    || (prep.tracker.has_expired() || prep.sweep.is_scanning())
                        && prep.has_internal_capacity()
            })
    }

    /// Goes on with what was begun, for a piece. `wall_ms` is the wall clock, for the records.
    pub fn run_pending(&mut self, now: Time, wall_ms: i64) {
        let limit = self.config.work_limit;
        let budget = Budget::with_limit(limit, self.work());
        let step_limit = limit.divided_by(2 * BACKGROUND_STEPS.len() as u64);
        for step in BACKGROUND_STEPS {
            let budget = Budget::with_limit(step_limit, self.work());
            while !budget.is_spent(self.work()) && step(self, now, wall_ms) {}
        }
        while !budget.is_spent(self.work())
            && (self.advance_expiry_scan(now)
                || self.advance_committed(now)
                || self.expire_next_session(now, wall_ms)
                || self.advance_session_close(now, wall_ms)
                || self.sweep_next(now, wall_ms))
        {}
        self.run_pending_quorum(Timestamp { now, wall_ms });
    }

    /// Does all that follows from transactions that are safe, however long that takes: nobody waits any more.
    pub fn drain_committed(&mut self, now: Time) {
        while self.advance_committed(now) {}
    }

    /// Does the next step of what follows from transactions that are safe. False if there is none.
    pub(super) fn advance_committed(&mut self, now: Time) -> bool {
        self.serve_next_request(now)
            || self.apply_next_txn(now)
            || self.resume_next_set_watches()
            || self.replica.notify_next()
            || self.unpause_next_conn(now)
            || self.remove_next_stale_watch()
    }

    /// Serves the next request that waits for nothing any more.
    pub(super) fn serve_next_request(&mut self, now: Time) -> bool {
        let Some(conn) = self.replica.ready.front().copied() else {
            return false;
        };
        let queue = self
            .replica
            .conns
            .get_mut(&conn)
            .map(|state| &mut state.queue);
        let next = queue
            .filter(|queue| queue.has_ready_request())
            .and_then(RequestQueue::pop_front);
        match next {
            Some(QueueItem::Read(frame, received)) => {
                self.replica.work.add(1, 0);
                self.handle_read(conn, &frame, received, now);
            }
            Some(QueueItem::Reply(reply)) => {
                self.replica.work.add(1, 0);
                self.replica.send_immediate_reply(conn, reply);
            }
            _ => {
                self.replica.ready.pop_front();
            }
        }
        true
    }

    /// The oldest transaction, if it may be applied.
    fn next_durable_txn(&self) -> Option<&PendingTxn> {
        // To a member the ensemble says what is safe.
        let standalone_prep = self.prep.as_ref().filter(|_| self.quorum.is_none());
        let next = standalone_prep?.peek_next()?;
        let can_apply = next.header.zxid <= self.last_durable_zxid && !self.is_event_backlog_full();
        can_apply.then_some(next)
    }

    /// Whether so many events are on their way that no transaction may add others.
    pub(super) fn is_event_backlog_full(&self) -> bool {
        let notifications = &self.replica.notifications;
        notifications.undelivered() > MAX_UNDELIVERED_EVENTS
            || notifications.bytes() > MAX_UNDELIVERED_EVENT_BYTES
    }

    /// Applies the oldest transaction, if it is safe.
    fn apply_next_txn(&mut self, now: Time) -> bool {
        let Some(next) = self.next_durable_txn() else {
            return false;
        };
        // What a connection asked before its write is done before it, and sees nothing of it.
        if !self.replica.pending_set_watches.is_empty()
            && let ReplyTo::Request { conn, .. } = next.reply_to
            && self.replica.resume_set_watches(conn)
        {
            return true;
        }
        let replica = &mut self.replica;
        if let Some(prep) = &mut self.prep
            && let Some(pending) = prep.take_next()
        {
            let needs_ancestors =
                replica.watches.has_recursive() || !replica.tree.quotas().is_empty();
            let ancestor_cost = if needs_ancestors {
                prep.ancestor_lookup_cost(&pending)
            } else {
                0
            };
            let cost = pending.op_count + pending.touched_count + ancestor_cost;
            replica.work.add(cost, pending.payload.len());
            replica.apply(&pending, &prep.prepared_txn(&pending), now);
            prep.on_applied(&pending, &replica.tree);
        }
        true
    }

    /// Goes on with the next setWatches that was too long to be done at once.
    pub(super) fn resume_next_set_watches(&mut self) -> bool {
        let Some(conn) = self.replica.pending_set_watches.front().copied() else {
            return false;
        };
        if !self.replica.resume_set_watches(conn) {
            self.replica.pending_set_watches.pop_front();
        }
        true
    }

    /// Lets the next connection be read that was not because of the load.
    fn unpause_next_conn(&mut self, now: Time) -> bool {
        if !self.can_unpause() {
            return false;
        }
        if let Some(conn) = self.replica.paused_by_load.pop_first() {
            self.replica.work.add(1, 0);
            self.keep_alive(conn, now);
            self.replica.mark_dirty(conn);
        }
        true
    }

    fn can_unpause(&self) -> bool {
        !self.replica.paused_by_load.is_empty() && !self.is_overloaded()
    }

    /// Forgets the next watch of a connection that is gone.
    fn remove_next_stale_watch(&mut self) -> bool {
        let removed = self.replica.watches.remove_next_stale();
        self.replica.work.add(usize::from(removed), 0);
        removed
    }

    /// Looks at the sessions' deadlines, after the sessions that cannot show that they live.
    fn advance_expiry_scan(&mut self, now: Time) -> bool {
        let Some((started_at, last_conn)) = self.expiry_scan else {
            return false;
        };
        let next_conn =
            |conns: &BTreeSet<ConnId>| conns.range(range_after(last_conn)).next().copied();
        match next_conn(&self.replica.paused_by_load)
            .into_iter()
            .chain(next_conn(&self.replica.paused_by_queue))
            .min()
        {
            Some(conn) => {
                self.replica.work.add(1, 0);
                self.keep_alive(conn, now);
                self.expiry_scan = Some((started_at, Some(conn)));
            }
            None => {
                if let Some(prep) = &mut self.prep {
                    prep.tracker.scan(started_at);
                }
                self.expiry_scan = None;
            }
        }
        true
    }

    /// Moves the end of a session away whose requests the engine does not let be read: its pings wait in its socket.
    fn keep_alive(&mut self, conn: ConnId, now: Time) {
        if let Some(state) = self.replica.conns.get(&conn)
            && let Some(session) = state.session()
        {
            let timeout_ms = state.timeout_ms;
            self.touch_session(session, timeout_ms, now);
        }
    }

    /// Ends the next session whose time is up.
    fn expire_next_session(&mut self, now: Time, wall_ms: i64) -> bool {
        let prep = self.prep.as_mut();
        let Some(prep) = prep.filter(|prep| prep.has_internal_capacity()) else {
            return false;
        };
        match prep.tracker.expire_next(now) {
            None => return false,
            Some(Expiry::Extended(_)) => self.replica.work.add(1, 0),
            Some(Expiry::Expired(session)) => {
                self.close_expired_session(session, Timestamp { now, wall_ms })
            }
        }
        true
    }

    /// Ends a session whose client is silent, or that somebody wants to end. Its client just sees its connection closed.
    pub(super) fn close_expired_session(&mut self, session: SessionId, at: Timestamp) {
        self.replica.counters.expired_sessions += 1;
        if let Some(conn) = self.connection_of(session) {
            self.replica.close(conn, CloseReason::SessionExpired);
        }
        if let Some(prep) = &mut self.prep {
            prep.close_session(&self.replica.tree, session, Xid(0), ReplyTo::None, at);
        }
    }

    /// Goes on with the next session that ends and has many nodes.
    fn advance_session_close(&mut self, now: Time, wall_ms: i64) -> bool {
        let at = Timestamp { now, wall_ms };
        let prep = self.prep.as_mut();
        prep.is_some_and(|prep| prep.advance_session_close(&self.replica.tree, at))
    }

    /// Looks at the next container or TTL node.
    fn sweep_next(&mut self, now: Time, wall_ms: i64) -> bool {
        let at = Timestamp { now, wall_ms };
        let Some(prep) = &mut self.prep else {
            return false;
        };
        let outcome = prep.sweep_next(&self.replica.tree, at);
        self.replica.counters.swept += u64::from(outcome == SweepOutcome::Deleted);
        outcome != SweepOutcome::Idle
    }
}
