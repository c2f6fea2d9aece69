//! Detection of a server whose `jute.maxbuffer` is lower than the client's request limit.
//!
//! Such a server closes the connection on an oversized request, which looks like a network failure.
//! Retrying forever would keep failing the session's other requests. So if a connection is closed
//! with a large request in flight, the client tests that size before it sends as much again.
//!
//! The probe is a ping that is padded to that size. Servers ignore the padding, and reply without
//! the leader, so a stalled ensemble does not affect the result. Plain pings precede it as a
//! control. Their number grows, so that connections with a fixed lifetime cannot all end at the
//! probe. A reply to the probe ends the test, and so does a connection that ends in any other way.

use zk_proto::{OpCode, Xid};

use super::SessionCore;
use super::encode::{HEADER_BYTES, write_frame};
use super::event::{ReplyTo, Time};

/// The size below which no realistic `jute.maxbuffer` rejects a request.
const MIN_SUSPECT_BYTES: usize = 1024;
/// The number of consecutive probes that must close the connection before requests are rejected.
/// Independent failures, at any rate, hit eight probes and none of their 36 controls less than once
/// in a billion tests.
const MAX_FAILURES: u32 = 8;
/// How long requests are rejected before the next probe.
const MIN_REJECTION_MS: u64 = 30_000;
/// That time doubles with each further failure, up to eight minutes.
const MAX_REJECTION_DOUBLINGS: u32 = 4;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SizeProbe {
    /// The frame size under test.
    pub(super) bytes: usize,
    pub(super) rejects_until: Time,
    failures: u32,
    /// The number of control pings sent on this connection.
    controls: u32,
    /// Whether the probe is the oldest ping in flight.
    pub(super) is_in_flight: bool,
}

impl<S: ReplyTo> SessionCore<S> {
    /// Sends the test's next ping if nothing else is in flight.
    pub(super) fn advance_size_probe(&mut self, now: Time) {
        let is_idle = self.requests.in_flight() + self.keepalive.pings_in_flight() == 0;
        let Some(probe) = self.size_probe.as_mut().filter(|_| is_idle) else {
            return;
        };
        if probe.controls <= probe.failures.min(MAX_FAILURES) {
            probe.controls += 1;
            return self.send_ping(now);
        }
        probe.is_in_flight = true;
        let padding = vec![0; probe.bytes - HEADER_BYTES];
        write_frame(&mut self.out, Xid::PING, OpCode::PING, &padding);
        self.keepalive.on_ping_sent(now);
    }

    /// Returns the test to run on the next connection, now that the peer has closed this one.
    pub(super) fn next_size_probe(&self, now: Time) -> Option<SizeProbe> {
        let mut next = SizeProbe::default();
        (next.bytes, next.failures) = match self.size_probe {
            Some(probe) if probe.is_in_flight => (probe.bytes, probe.failures + 1),
            _ => {
                let (_, bytes) = self.requests.largest()?;
                (bytes, 0)
            }
        };
        if let Some(doublings) = next.failures.checked_sub(MAX_FAILURES) {
            next.rejects_until =
                now.plus(MIN_REJECTION_MS << doublings.min(MAX_REJECTION_DOUBLINGS));
            tracing::warn!(
                session_id = %self.session_id(),
                bytes = next.bytes,
                "the server closes the connection on large requests; rejecting them locally"
            );
        }
        (next.bytes >= MIN_SUSPECT_BYTES).then_some(next)
    }
}
