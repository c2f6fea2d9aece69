//! Backpressure that keeps quorum heartbeats from queueing behind bulk transfers.
//!
//! Replies arrive in request order, so a heartbeat waits for everything that was sent before it. On
//! a slow link, a burst of large reads or writes would use up the time left until the safety
//! deadline. While the application relies on that deadline, the bytes in flight are therefore
//! limited to about what the connection delivered in the last sixteenth of the session timeout.
//!
//! The size of a reply is not known in advance, so it is estimated from recent replies.

use zk_proto::OpCode;

use super::event::Time;

/// The assumed throughput of a connection that has delivered nothing recently: 0.5 Mbit/s.
const MIN_BYTES_PER_MS: u64 = 64;
/// The assumed size of the replies to a new burst of reads.
const UNKNOWN_REPLY_BYTES: u64 = 8 << 10;
/// The queueing delay to aim for, as a fraction of the session timeout.
const DELAY_DIVISOR: u64 = 16;
/// The expected reply size falls by at most this fraction per reply.
const REPLY_DECAY_DIVISOR: u64 = 4;

#[derive(Debug, Default)]
pub(super) struct Window {
    /// The size of the requests in flight.
    request_bytes: u64,
    /// The number of reads in flight.
    reads: u64,
    /// The expected size of the reply to a read.
    reply_bytes: u64,
    /// The size of recent requests and replies, which decays over time.
    delivered_bytes: u64,
    delivered_at: Time,
}

/// Returns whether the reply to `op` can be large.
fn is_read(op: OpCode) -> bool {
    matches!(
        op,
        OpCode::GET_DATA | OpCode::GET_CHILDREN | OpCode::GET_CHILDREN2 | OpCode::MULTI_READ
    )
}

impl Window {
    pub(super) fn is_open(&self, now: Time, timeout_ms: u64) -> bool {
        let in_flight = self.request_bytes + self.reads * self.reply_bytes;
        let min_window = MIN_BYTES_PER_MS * timeout_ms.div_ceil(DELAY_DIVISOR);
        in_flight <= min_window + self.recently_delivered(now, timeout_ms)
    }

    fn recently_delivered(&self, now: Time, timeout_ms: u64) -> u64 {
        let period = timeout_ms.div_ceil(DELAY_DIVISOR);
        let remaining = period.saturating_sub(now.0.saturating_sub(self.delivered_at.0));
        self.delivered_bytes.saturating_mul(remaining) / period
    }

    pub(super) fn on_send(&mut self, op: OpCode, request_bytes: usize) {
        self.request_bytes += request_bytes as u64;
        if is_read(op) {
            if self.reads == 0 {
                self.reply_bytes = self.reply_bytes.max(UNKNOWN_REPLY_BYTES);
            }
            self.reads += 1;
        }
    }

    pub(super) fn on_reply(
        &mut self,
        now: Time,
        timeout_ms: u64,
        op: OpCode,
        request_bytes: usize,
        reply_bytes: usize,
    ) {
        let request_bytes = request_bytes as u64;
        let reply_bytes = reply_bytes as u64;
        self.request_bytes -= request_bytes;
        if is_read(op) {
            self.reads -= 1;
            // Rise at once and fall slowly, because underestimating is the expensive mistake.
            self.reply_bytes =
                reply_bytes.max(self.reply_bytes - self.reply_bytes / REPLY_DECAY_DIVISOR);
        }
        self.delivered_bytes =
            self.recently_delivered(now, timeout_ms) + request_bytes + reply_bytes;
        self.delivered_at = now;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const TIMEOUT_MS: u64 = 16_000;

    /// Sends 2,000 requests over a link with a 50 ms round trip and 1 kB/ms of bandwidth. Returns
    /// the longest wait for a reply and the total time, in milliseconds.
    fn transfer(op: OpCode, request_bytes: usize, reply_bytes: usize) -> (u64, u64) {
        let (mut window, mut in_flight) = (Window::default(), VecDeque::new());
        let (mut now, mut link_free_us, mut unsent, mut longest) = (0, 0, 2_000, 0);
        loop {
            while unsent > 0 && window.is_open(Time(now), TIMEOUT_MS) {
                window.on_send(op, request_bytes);
                link_free_us = link_free_us.max(now * 1_000) + (request_bytes + reply_bytes) as u64;
                in_flight.push_back((now, link_free_us / 1_000 + 50));
                unsent -= 1;
            }
            let Some((sent_at, replied_at)) = in_flight.pop_front() else {
                assert_eq!(unsent, 0, "the window is closed although it is empty");
                return (longest, now);
            };
            (now, longest) = (replied_at, longest.max(replied_at - sent_at));
            window.on_reply(Time(now), TIMEOUT_MS, op, request_bytes, reply_bytes);
        }
    }

    #[test]
    fn bulk_transfers_fill_the_link_with_bounded_delay() {
        for (op, request, reply) in [(OpCode::GET_DATA, 0, 20_000), (OpCode::SET_DATA, 20_000, 0)] {
            let (longest, total) = transfer(op, request, reply);
            assert!(longest < TIMEOUT_MS / 12, "{op}: {longest} ms");
            assert!(total < 40_200, "{op}: {total} ms");
        }
    }

    #[test]
    fn small_requests_are_barely_delayed() {
        assert_eq!(transfer(OpCode::SET_DATA, 40, 10).1, 150);
        // Two more round trips show that the replies are small.
        assert!(transfer(OpCode::GET_DATA, 20, 30).1 <= 250);
    }
}
