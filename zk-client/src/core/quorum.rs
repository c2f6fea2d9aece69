//! The safety deadline, before which the *ensemble* cannot expire the session.
//!
//! A reply only proves that a single server saw the session, but it is the leader that expires
//! sessions. A follower reports session activity only in its replies to the leader's pings, which
//! are sent every `tickTime / 2`. Forwarding a request to the leader does not count as activity.
//!
//! A request R can extend the deadline to R's send time plus the session timeout, but only after
//! two more steps on the same connection:
//!
//! 1. At least one ping interval after R's reply, the client sends a write, and the write commits.
//!    The leader must have queued a ping before that commit. The follower handles pings and commits
//!    in order, so it has now reported R.
//! 2. After the reply to the first write, the client sends a second write, which also commits. This
//!    write reached the leader after the report, so the leader renewed the session while it still
//!    had a quorum. Any later leader restarts the timeout.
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

use bytes::{Bytes, BytesMut};
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::session::{MultiHeader, QUORUM_HEARTBEAT};
use zk_proto::{ErrorCode, OpCode};

use super::event::{ReplyTo, Time};
use super::inflight::Purpose;
use super::{Phase, SessionCore};

/// The candidate deadlines at the time a write is sent. If the write commits, each candidate
/// completes its next step (see the module docs).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stamp {
    reports: Time,
    confirms: Time,
}

/// A reply that cannot be used for step 1 yet, because it arrived less than one leader ping
/// interval ago.
#[derive(Clone, Copy, Debug)]
struct Sample {
    matures: Time,
    deadline: Time,
}

/// The safety deadline, and the candidate deadlines at each step described in the module docs.
/// `Time(0)` means that there is no candidate.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// The shortest timeout negotiated for this session. A reconnect may negotiate a longer
    /// timeout, but a new leader would still use the original value.
    timeout_ms: u64,
    samples: VecDeque<Sample>,
    /// The latest candidate deadline that is ready for step 1.
    mature: Time,
    /// The latest candidate deadline that has completed step 1 and is ready for step 2.
    reported: Time,
    confirmed: Time,
    /// When the heartbeat in flight was sent.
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

    /// Records a reconnect whose connect request was sent at `sent`.
    pub(super) fn on_revalidated(&mut self, sent: Time, timeout_ms: u64) {
        self.timeout_ms = self.timeout_ms.min(timeout_ms);
        self.reported = sent.plus(self.timeout_ms);
        // A shorter timeout takes effect at once.
        self.confirmed = self.confirmed.min(self.reported);
    }

    /// Discards all unconfirmed deadlines, since they can only be confirmed on the connection that
    /// was lost.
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
        let margin = self.timeout_ms.div_ceil(32);
        let matures = now.plus(self.timeout_ms / 4 + margin);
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

    /// Returns the stamp for a request that is sent now.
    pub(super) fn stamp(&mut self, now: Time) -> Stamp {
        self.advance(now);
        Stamp {
            reports: self.mature,
            confirms: self.reported,
        }
    }

    /// Records that the write with this stamp has committed.
    pub(super) fn on_commit(&mut self, stamp: Stamp) {
        self.reported = self.reported.max(stamp.reports);
        self.confirmed = self.confirmed.max(stamp.confirms);
    }

    /// Returns when the next heartbeat is due.
    ///
    /// A heartbeat is due once the safety deadline is at most half the session timeout away, and a
    /// commit would help to extend it.
    pub(super) fn heartbeat_at(&self) -> Option<Time> {
        if self.heartbeat_sent.is_some() {
            return None;
        }
        let half_left = Time(self.confirmed.0.saturating_sub(self.timeout_ms / 2));
        let can_advance = self.mature.max(self.reported) > self.confirmed;
        let useful_from = match self.samples.front() {
            Some(sample) if !can_advance => sample.matures,
            _ => Time(0),
        };
        Some(half_left.max(useful_from).max(self.retry_at))
    }

    /// Returns when to give up on a server that has gone silent while a heartbeat is in flight.
    /// Waiting for the usual read timeout would leave no time to reach another server before the
    /// safety deadline.
    pub(super) fn failover_at(&self, last_recv: Time) -> Option<Time> {
        let silent_since = self.heartbeat_sent?.max(last_recv);
        Some(silent_since.plus(self.timeout_ms.div_ceil(6))).filter(|at| *at < self.confirmed)
    }
}

/// Returns whether a reply proves that the leader accepted the session and a quorum logged the
/// write.
pub(super) fn proves_commit(op: OpCode, err: ErrorCode, body: &Bytes) -> bool {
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

struct Heartbeat;

impl Encode for Heartbeat {
    fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(QUORUM_HEARTBEAT);
    }
}

impl<S: ReplyTo> SessionCore<S> {
    /// Returns whether the client is connected to a read-write server, that is, one that claims to
    /// have a leader.
    pub(super) fn is_writable(&self) -> bool {
        matches!(self.phase, Phase::Connected { probing: None, .. })
    }

    pub(crate) fn is_holding(&self) -> bool {
        self.holding
    }

    fn wants_heartbeats(&self) -> bool {
        self.holding
            && self.config.quorum_heartbeat
            && self.is_writable()
            && self.close_deadline.is_none()
    }

    /// Returns when the next heartbeat is due, or `None` if no heartbeat should be sent.
    pub(super) fn heartbeat_at(&self) -> Option<Time> {
        let wanted = self.wants_heartbeats() && !self.requests.is_paused();
        wanted.then(|| self.evidence.heartbeat_at()).flatten()
    }

    /// Returns when to drop the connection if the heartbeat in flight gets no reply.
    pub(super) fn failover_at(&self) -> Option<Time> {
        let at = self.evidence.failover_at(self.keepalive.last_recv());
        at.filter(|_| self.wants_heartbeats())
    }

    /// Returns the next host to try and the timeout for that attempt.
    ///
    /// The timeout is shortened while the application relies on the safety deadline. Otherwise, a
    /// single attempt on a frozen server, which accepts connections but never replies, could use up
    /// all the remaining time.
    pub(super) fn next_attempt(&mut self, now: Time) -> (usize, u64) {
        let hosts = self.rotation.host_count();
        let (host, default_timeout_ms) = (
            self.rotation.next_host(),
            self.keepalive.connect_timeout_ms(hosts),
        );
        let deadline_applies = self.holding && self.safety_deadline().is_some_and(|at| now < at);
        if !deadline_applies || hosts == 1 {
            return (host, default_timeout_ms);
        }
        let host = match self.silent_host {
            Some((silent, until)) if silent == host && now < until => self.rotation.next_host(),
            _ => host,
        };
        (host, default_timeout_ms.min(self.timeout_ms().div_ceil(10)))
    }

    /// Drops a connection that timed out, and makes the next attempts avoid its host.
    pub(super) fn time_out(&mut self, now: Time, reason: &'static str) {
        if let Phase::Connecting { host, .. }
        | Phase::Handshaking { host, .. }
        | Phase::Connected { host, .. } = self.phase
        {
            self.silent_host = Some((host, now.plus(self.timeout_ms() / 4)));
        }
        self.drop_connection(now, reason.into());
    }

    /// Caps the reconnect backoff while the application relies on the safety deadline.
    pub(super) fn limit_backoff(&self, now: Time, until: Time) -> Time {
        match self.holding && self.session.is_some() {
            true => until.min(now.plus(self.timeout_ms().div_ceil(32))),
            false => until,
        }
    }

    /// Sends a heartbeat if one is due.
    pub(super) fn send_heartbeat(&mut self, now: Time) {
        if self.heartbeat_at().is_none_or(|at| now < at) {
            return;
        }
        let (requests, out) = (&mut self.requests, &mut self.out);
        requests.send_internal(now, OpCode::MULTI, &Heartbeat, Purpose::Heartbeat, out);
        self.requests.stamp_last(self.evidence.stamp(now));
        self.evidence.heartbeat_sent = Some(now);
        self.keepalive.on_send(now);
    }

    /// Handles the reply to a heartbeat.
    pub(super) fn on_heartbeat_reply(&mut self, now: Time, err: ErrorCode, committed: bool) {
        self.evidence.heartbeat_sent = None;
        if !committed {
            let session_id = self.session_id();
            tracing::warn!(
                %session_id,
                error = %err,
                "quorum heartbeat rejected; the safety deadline was not extended"
            );
            self.evidence.retry_at = now.plus(self.evidence.timeout_ms.div_ceil(16));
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

    /// Simulates a client on a follower whose connection to the leader stalls at random in either
    /// direction.
    ///
    /// Returns whether skipping step 2 would ever have produced an unsafe deadline.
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
