//! Computes the safety deadline: the earliest time at which the *ensemble* could expire the
//! session.
//!
//! A reply only proves that a single server has seen the session, but sessions are expired by the
//! leader. A follower reports session activity only when it replies to the leader's pings, which
//! are sent every `tickTime / 2`. Forwarding a request to the leader does not count as activity.
//!
//! Each request R provides a *candidate deadline*, which is R's send time plus the session timeout.
//! The candidate becomes the safety deadline after two more steps on the same connection:
//!
//! 1. The client waits at least one ping interval after R's reply and then sends a write, which
//!    commits. The leader must have queued a ping before that commit. The follower handles pings
//!    and commits in order, so it has now reported R to the leader.
//! 2. After the reply to the first write, the client sends a second write, which also commits. This
//!    write reached the leader after the follower's report, so the leader renewed the session while
//!    it still had a quorum. If a new leader is elected later, it restarts the session timeout.
//!
//! Step 1 alone is not enough: a stalled connection between the leader and the follower can deliver
//! the ping and the commit together, and then lose the report.
//!
//! A handshake reaches the leader directly, so it needs only step 2. A new session needs neither
//! step, because creating a session is itself a committed write.
//!
//! The client cannot query `tickTime`, so it assumes that `tickTime` is at most half the session
//! timeout. Servers guarantee this unless `minSessionTimeout` is lowered.

use std::collections::VecDeque;

use bytes::Bytes;
use zk_proto::jute::{Decode, Reader};
use zk_proto::session::{MultiHeader, QUORUM_HEARTBEAT};
use zk_proto::{ErrorCode, OpCode};

use super::encode::RawBody;
use super::event::{ReplyTo, Time};
use super::inflight::{Purpose, Stamp};
use super::{Phase, SessionCore};

/// The leader's longest ping interval, as a fraction of the session timeout. It pings twice per
/// tick, and a tick is at most half the timeout.
const LEADER_PING_DIVISOR: u64 = 4;
/// Scheduling delays may make the leader's pings late by this fraction of the session timeout.
const PING_MARGIN_DIVISOR: u64 = 32;
/// A heartbeat is due when this fraction of the session timeout remains until the safety deadline.
const HEARTBEAT_DIVISOR: u64 = 2;
/// A holder leaves a server that has been silent for this fraction of the session timeout, once as
/// little remains. Waiting longer would leave no time to keep the lock.
const FAILOVER_DIVISOR: u64 = 6;
/// A rejected heartbeat is retried after this fraction of the session timeout.
const HEARTBEAT_RETRY_DIVISOR: u64 = 16;

/// A recent reply that may later extend the safety deadline.
///
/// The reply can only be used once the leader's ping interval has elapsed. See step 1 in the module
/// docs.
#[derive(Clone, Copy, Debug)]
struct Sample {
    matures: Time,
    deadline: Time,
}

/// Tracks the safety deadline and the candidate deadlines that may extend it once they are
/// confirmed.
///
/// See the module docs for how a candidate is confirmed. A value of `Time(0)` means that there is
/// no candidate.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// The shortest timeout negotiated for this session. A reconnect may negotiate a longer
    /// timeout, but a new leader would still use the original value.
    timeout_ms: u64,
    samples: VecDeque<Sample>,
    /// The latest candidate deadline whose reply is at least one ping interval old. It is ready for
    /// step 1 in the module docs.
    mature: Time,
    /// The latest candidate deadline whose request has been reported to the leader. It is ready for
    /// step 2 in the module docs.
    reported: Time,
    confirmed: Time,
    /// The send time of the in-flight heartbeat, if any.
    heartbeat_sent: Option<Time>,
    /// The earliest time to retry after a rejected heartbeat.
    retry_at: Time,
}

impl Evidence {
    /// Returns the initial state for a new session whose connect request was sent at `sent`.
    pub(super) fn on_session_created(sent: Time, timeout_ms: u64) -> Self {
        Self {
            timeout_ms,
            confirmed: sent.plus(timeout_ms),
            ..Self::default()
        }
    }

    /// Records a successful reconnect. `sent` is the time at which the connect request was sent.
    pub(super) fn on_revalidated(&mut self, sent: Time, timeout_ms: u64) {
        self.timeout_ms = self.timeout_ms.min(timeout_ms);
        self.reported = sent.plus(self.timeout_ms);
        // A shorter timeout takes effect at once.
        self.confirmed = self.confirmed.min(self.reported);
    }

    /// Discards all unconfirmed deadlines, because they cannot be confirmed on a new connection.
    pub(super) fn on_connection_lost(&mut self) {
        *self = Self {
            timeout_ms: self.timeout_ms,
            confirmed: self.confirmed,
            ..Self::default()
        };
    }

    /// Returns the safety deadline.
    pub(super) fn deadline(&self) -> Time {
        self.confirmed
    }

    /// Records a reply showing that the connected server renewed the session. `sent` is when the
    /// request was sent.
    pub(super) fn on_reply(&mut self, now: Time, sent: Time) {
        // Wait for the leader's longest possible ping interval, plus a margin for scheduling
        // delays.
        let margin = self.timeout_ms.div_ceil(PING_MARGIN_DIVISOR);
        let matures = now.plus(self.timeout_ms / LEADER_PING_DIVISOR + margin);
        let last = self.samples.back();
        if last.is_none_or(|last| last.matures.plus(margin) <= matures) {
            self.advance(now);
            let deadline = sent.plus(self.timeout_ms);
            self.samples.push_back(Sample { matures, deadline });
        }
    }

    fn advance(&mut self, now: Time) {
        while let Some(sample) = self.samples.front().filter(|next| next.matures <= now) {
            self.mature = self.mature.max(sample.deadline);
            self.samples.pop_front();
        }
    }

    /// Returns a snapshot of the unconfirmed deadlines to attach to a request sent at `now`.
    pub(super) fn stamp(&mut self, now: Time) -> Stamp {
        self.advance(now);
        Stamp {
            reports: self.mature,
            confirms: self.reported,
        }
    }

    /// Records that a write has committed, and advances the deadlines saved in its `stamp`.
    pub(super) fn on_commit(&mut self, stamp: Stamp) {
        self.reported = self.reported.max(stamp.reports);
        self.confirmed = self.confirmed.max(stamp.confirms);
    }

    /// Returns the time at which the next heartbeat is due.
    ///
    /// A heartbeat is due when no more than half the session timeout remains until the safety
    /// deadline. It is postponed if committing it would not yet help to extend the deadline.
    pub(super) fn heartbeat_at(&self) -> Option<Time> {
        if self.heartbeat_sent.is_some() {
            return None;
        }
        let reserve_ms = self.timeout_ms / HEARTBEAT_DIVISOR;
        let due = Time(self.confirmed.0.saturating_sub(reserve_ms));
        let can_advance = self.mature.max(self.reported) > self.confirmed;
        let useful_from = match self.samples.front() {
            Some(sample) if !can_advance => sample.matures,
            _ => Time(0),
        };
        Some(due.max(useful_from).max(self.retry_at))
    }

    /// Returns the time at which to switch servers if the current server stops responding while a
    /// heartbeat is in flight.
    ///
    /// The normal read timeout is too long for this. It would leave no time to reach another server
    /// before the safety deadline. Switching fails the writes in flight, so it is put off for as
    /// long as that still leaves a sixth of the session timeout to reconnect.
    pub(super) fn failover_at(&self, last_recv: Time) -> Option<Time> {
        let failover_ms = self.timeout_ms.div_ceil(FAILOVER_DIVISOR);
        let silent_since = self.heartbeat_sent?.max(last_recv);
        let latest = Time(self.confirmed.0.saturating_sub(failover_ms));
        Some(silent_since.plus(failover_ms).max(latest)).filter(|at| *at < self.confirmed)
    }
}

/// Returns whether a reply proves that the leader accepted the session and a quorum logged the
/// write.
pub(crate) fn proves_commit(op: OpCode, err: ErrorCode, body: &Bytes) -> bool {
    match op {
        _ if err != ErrorCode::OK => false,
        // A multi is logged even if it fails. `NoNode` and `NoAuth` are only returned after the
        // leader has checked the session.
        OpCode::MULTI => {
            MultiHeader::decode(&mut Reader::new(body, "MultiHeader")).is_ok_and(|first| {
                let accepted = [ErrorCode::OK, ErrorCode::NO_NODE, ErrorCode::NO_AUTH];
                !first.done && accepted.contains(&first.err)
            })
        }
        OpCode::CREATE
        | OpCode::CREATE2
        | OpCode::CREATE_CONTAINER
        | OpCode::CREATE_TTL
        | OpCode::DELETE
        | OpCode::SET_DATA
        | OpCode::SET_ACL => true,
        _ => false,
    }
}

impl<S: ReplyTo> SessionCore<S> {
    /// Returns whether the client is connected to a read-write server. Such a server believes that
    /// it is part of a quorum.
    pub(super) fn is_writable(&self) -> bool {
        matches!(self.phase, Phase::Connected { probing: None, .. })
    }

    /// Returns the timeout from which the safety deadline is computed.
    pub(crate) fn safety_timeout_ms(&self) -> u64 {
        if self.config.quorum_heartbeat {
            self.evidence.timeout_ms
        } else {
            self.timeout_ms()
        }
    }

    pub(crate) fn is_holding(&self) -> bool {
        self.holding
    }

    fn wants_heartbeats(&self) -> bool {
        self.holding && self.config.quorum_heartbeat && self.is_writable() && self.closing.is_none()
    }

    /// Returns when the next heartbeat is due, or `None` if no heartbeat should be sent.
    pub(super) fn heartbeat_at(&self) -> Option<Time> {
        self.evidence
            .heartbeat_at()
            .filter(|_| self.wants_heartbeats())
    }

    /// Returns the time at which to drop the connection if the in-flight heartbeat gets no reply.
    pub(super) fn failover_at(&self) -> Option<Time> {
        let at = self.evidence.failover_at(self.keepalive.last_recv());
        at.filter(|_| self.wants_heartbeats())
    }

    /// Sends a heartbeat if one is due.
    pub(super) fn send_heartbeat(&mut self, now: Time) {
        if self.heartbeat_at().is_none_or(|at| now < at) {
            return;
        }
        let body = RawBody(QUORUM_HEARTBEAT);
        self.requests
            .send_internal(now, OpCode::MULTI, &body, Purpose::Heartbeat, &mut self.out);
        self.requests
            .stamp_last(self.evidence.stamp(now), Vec::new());
        self.evidence.heartbeat_sent = Some(now);
        self.commits.pending_since.get_or_insert(now);
        self.keepalive.on_send(now);
    }

    /// Handles the reply to a heartbeat.
    pub(super) fn on_heartbeat_reply(&mut self, now: Time, err: ErrorCode, committed: bool) {
        self.evidence.heartbeat_sent = None;
        if !committed {
            let session_id = self.session_id();
            tracing::info!(
                %session_id,
                error = %err,
                "quorum heartbeat rejected; the safety deadline was not extended"
            );
            self.evidence.retry_at =
                now.plus(self.evidence.timeout_ms.div_ceil(HEARTBEAT_RETRY_DIVISOR));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: u64 = 320;

    enum Packet {
        Ping,
        /// The follower's reply to a ping, which reports the session as active.
        Report,
        Request(Time, Stamp),
        Commit(Time, Stamp),
    }

    /// Simulates a client that is connected to a follower. The link between the follower and the
    /// leader stalls at random in either direction.
    ///
    /// Returns `true` if the deadline would ever have been unsafe without step 2 (see the module
    /// docs).
    fn run_model(seed: u64, tick: u64) -> bool {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut evidence = Evidence::on_session_created(Time(0), TIMEOUT);
        // When the leader will expire the session. This is not rounded to ticks, since rounding
        // could hide a small error.
        let mut expiry = Time(TIMEOUT);
        let (mut to_leader, mut to_follower) = (VecDeque::new(), VecDeque::new());
        let (mut stalled_until, mut touched, mut step_1_unsafe) = ([0; 2], false, false);
        for now in (1..10 * TIMEOUT).map(Time) {
            for until in &mut stalled_until {
                if rng.u64(..TIMEOUT) == 0 {
                    *until = now.0 + rng.u64(..TIMEOUT / 2);
                }
            }
            if now.0 % (tick / 2) == 0 {
                to_follower.push_back(Packet::Ping);
            }
            if rng.u64(..TIMEOUT / 4) == 0 {
                touched = true;
                evidence.on_reply(now, now);
            }
            if evidence.heartbeat_at().is_some_and(|at| at <= now) || rng.u64(..TIMEOUT) == 0 {
                touched = true;
                evidence.heartbeat_sent = Some(now);
                to_leader.push_back(Packet::Request(now, evidence.stamp(now)));
            }
            match to_leader.pop_front() {
                Some(packet) if now.0 < stalled_until[0] => to_leader.push_front(packet),
                Some(_) if now >= expiry => break,
                Some(Packet::Report) => expiry = now.plus(TIMEOUT),
                Some(Packet::Request(sent, stamp)) => {
                    to_follower.push_back(Packet::Commit(sent, stamp))
                }
                _ => {}
            }
            match to_follower.pop_front() {
                Some(packet) if now.0 < stalled_until[1] => to_follower.push_front(packet),
                Some(Packet::Ping) if std::mem::take(&mut touched) => {
                    to_leader.push_back(Packet::Report)
                }
                Some(Packet::Commit(sent, stamp)) => {
                    evidence.heartbeat_sent = None;
                    evidence.on_reply(now, sent);
                    evidence.on_commit(stamp);
                }
                _ => {}
            }
            // The deadline must always be safe, because a partition could stop further renewals at
            // any moment.
            assert!(
                evidence.deadline() <= expiry,
                "seed {seed}, tick {tick}, {now:?}"
            );
            step_1_unsafe |= evidence.reported > expiry;
        }
        step_1_unsafe
    }

    #[test]
    fn leader_never_expires_session_before_safety_deadline() {
        for tick in [TIMEOUT / 20, TIMEOUT / 5, TIMEOUT / 2] {
            let counterexamples = (0..200).filter(|seed| run_model(*seed, tick)).count();
            assert!(
                counterexamples > 0,
                "tick {tick}: the model never needed step 2"
            );
        }
    }
}
