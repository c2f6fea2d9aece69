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
//! | The confirmation of a close | A quarter of the close timeout |
//!
//! Except in the first case, an attempt gets twice what a handshake needs at the measured
//! [`Latency`], so a slow network keeps the usual timeout.

use super::event::{ReplyTo, Time};
use super::inflight::Purpose;
use super::{Closing, Phase, SessionCore};

/// An attempt in the last round before local expiry gets this fraction of the session timeout.
const LAST_ROUND_DIVISOR: u64 = 30;
/// The least number of attempts in the last round. One host name often stands for an ensemble.
const MIN_LAST_ROUND_ATTEMPTS: usize = 3;

/// The latest measurements of how slow a healthy server is.
#[derive(Debug, Default)]
pub(super) struct Latency {
    /// The duration of the last successful connection attempt.
    pub(super) handshake_ms: u64,
    /// How long the last transport took to open. A frozen server's kernel does that at once.
    pub(super) open_ms: u64,
    /// How long the last two replies or refusals took. One alone may have waited for a freeze.
    responses_ms: [u64; 2],
}

impl Latency {
    pub(super) fn on_response(&mut self, now: Time, sent: Time) {
        self.responses_ms = [self.responses_ms[1], now.0.saturating_sub(sent.0)];
    }

    /// Returns twice the time that a handshake needs, which is at least two round trips.
    fn min_attempt_ms(&self) -> u64 {
        let [older, newer] = self.responses_ms;
        let round_trip_ms = older.min(newer).max(self.open_ms);
        self.handshake_ms.max(round_trip_ms * 2) * 2
    }
}

impl<S: ReplyTo> SessionCore<S> {
    /// Returns the next host to try.
    pub(super) fn next_host(&mut self, now: Time) -> usize {
        let ago = |ms| Time(now.0.saturating_sub(ms));
        self.rotation.put_silent_last(ago(self.timeout_ms()));
        let host = self.rotation.next_host();
        let last_silent = self.rotation.last_silent_since(ago(self.timeout_ms() / 4));
        match self.is_lock_at_stake(now) && last_silent == Some(host) {
            true => self.rotation.next_host(),
            false => host,
        }
    }

    fn is_lock_at_stake(&self, now: Time) -> bool {
        self.holding && self.safety_deadline().is_some_and(|at| now < at)
    }

    /// Returns the timeout for the current attempt, which is on `host`.
    pub(super) fn attempt_timeout_ms(&self, host: usize) -> u64 {
        let short_ms = self.timeout_ms().div_ceil(10) << self.connect_timeouts.min(4);
        let limit_ms = if self.rotation.host_count() == 1 || self.session.is_none() {
            u64::MAX
        } else if self.is_lock_at_stake(self.attempt_started) {
            short_ms
        } else if self.rotation.is_silent(host) {
            short_ms.max(self.latency.min_attempt_ms())
        } else {
            u64::MAX
        };
        let limit_ms = limit_ms.min(self.max_wait_ms(self.attempt_started));
        self.connect_timeout_ms().min(limit_ms)
    }

    /// Returns the longest wait that leaves time for the other servers before the session ends.
    pub(super) fn max_wait_ms(&self, now: Time) -> u64 {
        let min_ms = self.latency.min_attempt_ms();
        if let Some(Closing { timeout_ms, .. }) = self.closing {
            return min_ms.min(timeout_ms * 2 / 3).max(timeout_ms.div_ceil(4));
        }
        let Some(expiry) = self.session_expiry() else {
            return u64::MAX;
        };
        let attempt_ms = self.timeout_ms().div_ceil(LAST_ROUND_DIVISOR).max(min_ms);
        let attempts = self.rotation.host_count().max(MIN_LAST_ROUND_ATTEMPTS) as u64;
        let round_ends = now.plus(attempt_ms * attempts);
        expiry.0.saturating_sub(round_ends.0).max(attempt_ms)
    }

    /// Caps the reconnect backoff, so that the client does not sleep through a deadline.
    pub(super) fn limit_backoff(&mut self, now: Time, until: Time) -> Time {
        let limit_ms = match &self.closing {
            Some(closing) => closing.timeout_ms.div_ceil(12),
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
        let Closing {
            started,
            timeout_ms,
        } = self.closing?;
        let oldest = self.requests.sent().next()?;
        // Leaving loses the replies to the application's requests, so those get longer.
        let wait_ms = match oldest.purpose {
            Purpose::User(_) => timeout_ms * 2 / 3,
            _ => timeout_ms / 2,
        };
        let silent_since = oldest.sent_at.max(self.keepalive.last_recv());
        Some(
            silent_since
                .plus(wait_ms)
                .max(started.plus(timeout_ms.div_ceil(6))),
        )
    }

    /// Drops a connection that has timed out, and marks its host as silent.
    pub(super) fn time_out(&mut self, now: Time, reason: &'static str) {
        if let Some(host) = self.phase.host() {
            self.rotation.set_silent(host, Some(now));
        }
        // A holder's attempts can all be too short to measure a slow network.
        if matches!(self.phase, Phase::Connecting { .. })
            && self.is_lock_at_stake(self.attempt_started)
        {
            self.latency.open_ms = now.0.saturating_sub(self.attempt_started.0);
        }
        if !matches!(self.phase, Phase::Connected { .. }) {
            self.connect_timeouts = self.connect_timeouts.saturating_add(1);
        }
        self.drop_connection(now, reason.into());
    }

    /// Records that the current host has responded in time, even if with a refusal. The hosts that
    /// timed out are then frozen, not slow.
    pub(super) fn on_host_responded(&mut self, now: Time) {
        if matches!(self.phase, Phase::Handshaking { .. }) {
            self.latency.on_response(now, self.attempt_started);
        }
        self.connect_timeouts = 0;
        if let Some(host) = self.phase.host() {
            self.rotation.set_silent(host, None);
        }
    }
}
