//! The session's clock: when to ping, when a connection is dead, until when the session is known to live, and when it is
//! given up. In integer milliseconds, from one timeout: the negotiated one, before that the requested one. Knows no
//! connection.
//!
//! | moment | counted from | why |
//! |---|---|---|
//! | connection dead: 2/3 of the timeout | what was heard last | ZooKeeper's own rule (client-protocol, 15.2) |
//! | session unsafe, as far as this server knows: the timeout | when the newest request that is answered was **sent** | the server's clock began anew when that came in, which is not before it was sent; an answer may have been long on its way |
//! | session in doubt | the connection is dead, or the session unsafe | whichever comes first |
//! | session given up: 4/3 of the timeout | what was heard last | ZooKeeper's own rule again; later than doubt on purpose, for requests that no answer came back of keep a session as well |

use std::collections::VecDeque;

use super::event::Time;

/// Java's margin before half of the read timeout, and the longest silence it keeps in any case.
const PING_MARGIN_MS: u64 = 1_000;
const MAX_PING_INTERVAL_MS: u64 = 10_000;
/// Ours, where Java has no bound: while Apache ZooKeeper 3.8.0 starts, it may accept a connection and neither answer nor
/// close it, though it serves those that come later. With one host and a long timeout the client would wait for nothing
/// while the server is long up.
const MAX_CONNECT_TIMEOUT_MS: u64 = 10_000;

/// The newest request that is answered, of those that keep a session.
#[derive(Clone, Copy, Debug)]
struct Renewal {
    sent_at: Time,
    /// With the timeout that was in force when it was sent.
    safe_until: Time,
}

#[derive(Debug)]
pub(crate) struct Keepalive {
    timeout_ms: u64,
    last_recv: Time,
    last_send: Time,
    renewal: Option<Renewal>,
    /// Whether the server is cut off from its ensemble: its answers say nothing of a session that the others may end.
    read_only: bool,
    /// When the pings that are not answered yet were sent, the oldest first.
    pings: VecDeque<Time>,
}

impl Keepalive {
    pub(crate) fn new(timeout_ms: u64) -> Self {
        Self {
            timeout_ms: timeout_ms.max(1),
            last_recv: Time::default(),
            last_send: Time::default(),
            renewal: None,
            read_only: false,
            pings: VecDeque::new(),
        }
    }

    /// A server has taken the session, and so answered the connect request.
    pub(crate) fn timeout_ms(&self) -> u64 {
        self.timeout_ms
    }

    pub(crate) fn on_attached(&mut self, now: Time, timeout_ms: u64, read_only: bool) {
        self.timeout_ms = timeout_ms.max(1);
        self.read_only = read_only;
        self.on_recv(now);
        self.on_ping_reply();
        self.on_send(now);
    }

    /// What was proven of this session says nothing of the next one, which is asked for with this timeout.
    pub(crate) fn on_session_ended(&mut self, timeout_ms: u64) {
        self.timeout_ms = timeout_ms.max(1);
        self.renewal = None;
    }

    pub(crate) fn on_recv(&mut self, now: Time) {
        self.last_recv = now;
    }

    pub(crate) fn on_send(&mut self, now: Time) {
        self.last_send = now;
    }

    /// A ping is sent; or a connect request, which is one as far as this goes.
    pub(crate) fn on_ping_sent(&mut self, now: Time) {
        self.on_send(now);
        self.pings.push_back(now);
    }

    /// The oldest ping is answered. False if none was sent, which proves nothing.
    pub(crate) fn on_ping_reply(&mut self) -> bool {
        let ping = self.pings.pop_front();
        if let Some(sent_at) = ping {
            self.record_renewal(sent_at);
        }
        ping.is_some()
    }

    /// What was sent then is answered.
    pub(crate) fn record_renewal(&mut self, sent_at: Time) {
        if !self.read_only
            && self
                .renewal
                .is_none_or(|renewal| renewal.sent_at <= sent_at)
        {
            self.renewal = Some(Renewal {
                sent_at,
                safe_until: sent_at.plus(self.timeout_ms),
            });
        }
    }

    /// Returns when the oldest unanswered ping, or the connect request, was sent.
    pub(crate) fn oldest_ping(&self) -> Option<Time> {
        self.pings.front().copied()
    }

    pub(crate) fn last_recv(&self) -> Time {
        self.last_recv
    }

    /// Pings that were sent and not answered.
    pub(crate) fn pings_in_flight(&self) -> usize {
        self.pings.len()
    }

    /// Nothing that was sent on the connection will be answered.
    pub(crate) fn on_connection_lost(&mut self) {
        self.pings.clear();
    }

    /// How long one server may take to accept and to shake hands.
    pub(crate) fn connect_timeout_ms(&self, hosts: usize) -> u64 {
        let share = self.timeout_ms / u64::try_from(hosts).unwrap_or(u64::MAX).max(1);
        share.clamp(1, MAX_CONNECT_TIMEOUT_MS)
    }

    /// How long a close may take to reach a server and to be answered.
    pub(crate) fn close_timeout_ms(&self) -> u64 {
        (self.timeout_ms / 3).max(1)
    }

    /// So late may the client run without danger for the session: pings are sent a third of the timeout after the last request, and the
    /// connection counts as dead after two thirds.
    pub(crate) fn max_stall_ms(&self) -> u64 {
        (self.timeout_ms / 3).max(1)
    }

    fn read_timeout_ms(&self) -> u64 {
        (self.timeout_ms * 2 / 3).max(1)
    }

    /// Nothing heard until then: the connection is dead.
    pub(crate) fn read_deadline(&self) -> Time {
        self.last_recv.plus(self.read_timeout_ms())
    }

    /// Nothing sent until then: ping.
    pub(crate) fn ping_at(&self) -> Time {
        let half = self.read_timeout_ms() / 2;
        let idle = if half > PING_MARGIN_MS {
            (half - PING_MARGIN_MS).max(PING_MARGIN_MS + 1)
        } else {
            half.max(1)
        };
        self.last_send
            .plus(idle.min(half).min(MAX_PING_INTERVAL_MS + 1))
    }

    /// Returns until when the session lives if its server is in contact with the leader. `quorum`
    /// has the deadline that does not assume that.
    pub(crate) fn safe_until(&self) -> Option<Time> {
        self.renewal.map(|renewal| renewal.safe_until)
    }

    /// Until then the session is safe, and its connection does not count as dead.
    pub(crate) fn health_deadline(&self) -> Time {
        let safe_until = self.safe_until().unwrap_or_default();
        safe_until.min(self.read_deadline())
    }

    /// Nothing heard until then: the session is given up, whatever a server says later.
    pub(crate) fn expiry(&self) -> Time {
        self.last_recv
            .plus(self.timeout_ms.saturating_add(self.timeout_ms / 3))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_match_protocol_reference() {
        let mut keepalive = Keepalive::new(10_000);
        keepalive.on_recv(Time(100));
        keepalive.on_send(Time(200));
        keepalive.record_renewal(Time(100));
        assert_eq!(keepalive.connect_timeout_ms(3), 3_333);
        assert_eq!(
            Keepalive::new(60_000).connect_timeout_ms(1),
            MAX_CONNECT_TIMEOUT_MS
        );
        assert_eq!(keepalive.read_deadline(), Time(6_766));
        assert_eq!(keepalive.ping_at(), Time(200 + 2_333));
        assert_eq!(keepalive.health_deadline(), Time(6_766));
        assert_eq!(keepalive.expiry(), Time(100 + 13_333));
    }

    #[test]
    fn fs_k3_health_deadline_counts_from_send_time() {
        let mut keepalive = Keepalive::new(10_000);
        keepalive.on_ping_sent(Time(1_000));
        keepalive.on_ping_sent(Time(4_000));
        keepalive.on_recv(Time(9_000));
        assert!(keepalive.on_ping_reply());
        assert_eq!(keepalive.health_deadline(), Time(11_000));
        // An older request's answer, behind a newer one's, takes nothing back.
        assert!(keepalive.on_ping_reply());
        keepalive.record_renewal(Time(2_000));
        assert_eq!(keepalive.health_deadline(), Time(14_000));
        // Answers to nothing, and what came of a connection that is gone.
        assert!(!keepalive.on_ping_reply());
        keepalive.on_ping_sent(Time(9_500));
        keepalive.on_connection_lost();
        assert!(!keepalive.on_ping_reply());
        assert_eq!(keepalive.health_deadline(), Time(14_000));
    }

    #[test]
    fn fs_c7_negotiated_timeout_applies_to_all_deadlines() {
        let mut keepalive = Keepalive::new(10_000);
        keepalive.on_ping_sent(Time(0));
        keepalive.on_attached(Time(0), 3_000, false);
        assert_eq!(keepalive.read_deadline(), Time(2_000));
        assert_eq!(keepalive.ping_at(), Time(1_000));
        assert_eq!(keepalive.close_timeout_ms(), 1_000);
        assert_eq!(keepalive.safe_until(), Some(Time(3_000)));
        assert_eq!(keepalive.expiry(), Time(4_000));
        // Whatever the timeout, a ping fits before the connection counts as dead.
        for timeout in [
            1, 2, 10, 1_000, 2_999, 3_001, 4_500, 7_000, 40_000, 1_000_000,
        ] {
            keepalive.on_attached(Time(0), timeout, false);
            assert!(
                keepalive.ping_at() <= keepalive.read_deadline(),
                "{timeout}"
            );
        }
    }
}
