//! Detection of stalls in the task that drives the core.
//!
//! A stalled task sends no pings, so the session can expire even though the network and the server
//! are healthy. Detecting the stall lets logs and errors report the real cause.

use super::event::{ReplyTo, Time};
use super::{Phase, SessionCore};

/// Returns a message for logs and errors explaining that the session task was stalled for `late_ms`
/// milliseconds.
pub(crate) fn stall_reason(late_ms: u64) -> String {
    let seconds = late_ms / 1_000;
    let tenths = late_ms / 100 % 10;
    format!(
        "the client's task could not run for {seconds}.{tenths} s because a runtime thread was \
         blocked or the process was paused; move blocking work to spawn_blocking, or use \
         ClientBuilder::dedicated_thread"
    )
}

impl<S: ReplyTo> SessionCore<S> {
    /// Records a stall if the session task was delayed long enough to put the session at risk.
    ///
    /// This must be called before deadlines are checked.
    pub(super) fn detect_stall(&mut self, now: Time) {
        let threshold_ms = self.keepalive.max_stall_ms();
        // Fast path: if the previous input was recent, the task cannot have stalled, because every
        // pending deadline is later than that input.
        let elapsed_ms = now.0.saturating_sub(self.last_input_at.0);
        self.last_input_at = now;
        if elapsed_ms < threshold_ms {
            return;
        }
        let late_ms = self
            .next_deadline()
            .map_or(0, |deadline| now.0.saturating_sub(deadline.0));
        if late_ms >= threshold_ms {
            tracing::warn!(session_id = %self.session_id(), "{}", stall_reason(late_ms));
            self.stall_ms = Some(late_ms);
        }
    }

    /// Clears the recorded stall if the client is still connected.
    pub(super) fn clear_stall(&mut self) {
        if matches!(self.phase, Phase::Connected { .. }) {
            self.stall_ms = None;
        }
    }

    /// Returns the duration of the session task's last stall. Returns `None` if there was no stall,
    /// or if the stall can no longer cause the session to expire.
    pub(crate) fn stall_ms(&self) -> Option<u64> {
        self.stall_ms
    }
}
