//! Whether the task that drives the core ran when it had to, and what is said where it did not.
//!
//! A task that cannot run sends no pings. Then the session is lost, although nothing is wrong with the network or the server, and
//! nothing else would tell its user why.

use super::event::{ReplyTo, Time};
use super::{Phase, SessionCore};

/// Why the session is in danger, for the log and for errors.
pub(crate) fn stall_reason(late_ms: u64) -> String {
    let (seconds, tenths) = (late_ms / 1_000, late_ms / 100 % 10);
    format!(
        "the client's task could not run for {seconds}.{tenths} s, because a thread of its runtime was blocked or the process was \
         paused; move work that blocks to spawn_blocking, or see ClientBuilder::own_thread"
    )
}

impl<S: ReplyTo> SessionCore<S> {
    /// Takes note of an input that comes so late that the session is in danger. Must be called before the clock is looked at.
    pub(super) fn detect_stall(&mut self, now: Time) {
        let threshold_ms = self.keepalive.max_stall_ms();
        // Deadlines are not before the last input. To compare with that first costs less, and there are many inputs.
        let elapsed_ms = now.0.saturating_sub(self.last_input_at.0);
        self.last_input_at = now;
        if elapsed_ms < threshold_ms {
            return;
        }
        let late_ms = self
            .next_deadline()
            .map_or(0, |deadline| now.0.saturating_sub(deadline.0));
        if late_ms >= threshold_ms {
            tracing::warn!(session = %self.session_id(), "{}", stall_reason(late_ms));
            self.stall_ms = Some(late_ms);
        }
    }

    /// The connection has outlived it.
    pub(super) fn clear_stall(&mut self) {
        if matches!(self.phase, Phase::Connected { .. }) {
            self.stall_ms = None;
        }
    }

    /// For how long the task could not run, where the session may be lost by that.
    pub(crate) fn stall_ms(&self) -> Option<u64> {
        self.stall_ms
    }
}
