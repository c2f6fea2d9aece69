//! How long to wait for a silent server.
//!
//! A frozen server accepts connections and never replies, which looks like a slow one. The client
//! cannot race several servers, because each handshake takes the session from the previous one. So
//! it waits for the usual connect timeout, unless that would cost something:
//!
//! | What is at stake | An attempt gets |
//! |---|---|
//! | A lock, before the safety deadline | A tenth of the session timeout, doubled per timeout |
//! | The other servers' turn, if this one was silent before | The same |
//! | The session | As much as leaves a round of short attempts before local expiry |
//! | The confirmation of a close | A share of the close timeout |
//!
//! Except in the first case, an attempt always gets twice as long as the last handshake took.

use super::event::{ReplyTo, Time};
use super::{Phase, SessionCore};

/// An attempt in the last round before local expiry gets this fraction of the session timeout.
const LAST_ROUND_DIVISOR: u64 = 30;
/// The least number of attempts in the last round. One host name often stands for an ensemble.
const MIN_LAST_ROUND_ATTEMPTS: usize = 3;

impl<S: ReplyTo> SessionCore<S> {
    /// Returns the next host to try and the timeout for that attempt.
    pub(super) fn next_attempt(&mut self, now: Time) -> (usize, u64) {
        let session_ms = self.timeout_ms();
        let ago = |ms| Time(now.0.saturating_sub(ms));
        self.rotation.put_silent_last(ago(session_ms));
        let mut host = self.rotation.next_host();
        let short_ms = session_ms.div_ceil(10) << self.connect_timeouts.min(4);
        let limit_ms = if self.rotation.host_count() == 1 || self.session.is_none() {
            u64::MAX
        } else if self.holding && self.safety_deadline().is_some_and(|at| now < at) {
            if self.rotation.last_silent_since(ago(session_ms / 4)) == Some(host) {
                host = self.rotation.next_host();
            }
            short_ms
        } else if self.rotation.is_silent(host) {
            short_ms.max(self.min_attempt_ms())
        } else {
            u64::MAX
        };
        let limit_ms = limit_ms.min(self.max_wait_ms(now));
        (host, self.connect_timeout_ms().min(limit_ms))
    }

    fn min_attempt_ms(&self) -> u64 {
        self.handshake_ms * 2
    }

    /// Returns the longest wait that leaves time for the other servers before the session ends.
    pub(super) fn max_wait_ms(&self, now: Time) -> u64 {
        if let Some(closing) = &self.closing {
            return closing.failover_ms.max(self.min_attempt_ms());
        }
        let Some(expiry) = self.session_expiry() else {
            return u64::MAX;
        };
        let attempt_ms = self.timeout_ms().div_ceil(LAST_ROUND_DIVISOR);
        let attempt_ms = attempt_ms.max(self.min_attempt_ms());
        let attempts = self.rotation.host_count().max(MIN_LAST_ROUND_ATTEMPTS) as u64;
        let round_ends = now.plus(attempt_ms * attempts);
        expiry.0.saturating_sub(round_ends.0).max(attempt_ms)
    }

    /// Caps the reconnect backoff, so that the client does not sleep through a deadline.
    pub(super) fn limit_backoff(&mut self, now: Time, until: Time) -> Time {
        let limit_ms = match &self.closing {
            Some(closing) => closing.failover_ms.div_ceil(4),
            None if self.holding && self.session.is_some() => self.timeout_ms().div_ceil(32),
            None if until <= now.plus(self.max_wait_ms(now)) => return until,
            // Clients that lost the same server also expire together.
            None => {
                let limit_ms = self.max_wait_ms(now);
                limit_ms - self.rotation.random_jitter_ms().min(limit_ms / 2)
            }
        };
        until.min(now.plus(limit_ms))
    }

    /// Returns the time at which to close the session through another server, if this one stays
    /// silent.
    pub(super) fn close_failover_at(&self) -> Option<Time> {
        let is_connected = matches!(self.phase, Phase::Connected { .. });
        let closing = self.closing.as_ref().filter(|_| is_connected)?;
        let silent_since = closing.started.max(self.keepalive.last_recv());
        Some(silent_since.plus(closing.failover_ms.max(self.keepalive.latency_ms() * 2)))
    }

    /// Drops a connection that has timed out, and marks its host as silent.
    pub(super) fn time_out(&mut self, now: Time, reason: &'static str) {
        if let Some(host) = self.phase.host() {
            self.rotation.set_silent(host, Some(now));
        }
        if !matches!(self.phase, Phase::Connected { .. }) {
            self.connect_timeouts = self.connect_timeouts.saturating_add(1);
        }
        self.drop_connection(now, reason.into());
    }

    /// Records that the current host has responded in time, even if with a refusal. The hosts that
    /// timed out are then frozen, not slow.
    pub(super) fn on_host_responded(&mut self) {
        self.connect_timeouts = 0;
        if let Some(host) = self.phase.host() {
            self.rotation.set_silent(host, None);
        }
    }
}
