//! Measurements of recent commits, which explain a missed safety deadline. They never affect
//! behavior.

use std::time::Duration;

use super::event::Time;

/// How many commits must fit in the session timeout for a holder to keep working. Extending the
/// deadline takes about five and a ping interval, and a selector stops ahead of the deadline.
const COMMITS_PER_TIMEOUT: u64 = 10;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Commits {
    /// The latency of the slowest recent commit, and when it stops being recent.
    slowest: (u64, Time),
    /// When the first heartbeat since the last commit was sent, on any connection.
    pub(super) pending_since: Option<Time>,
    /// Whether a connection has been lost since the last commit.
    pub(super) was_disconnected: bool,
}

impl Commits {
    pub(super) fn on_commit(&mut self, now: Time, sent: Time, timeout_ms: u64) {
        let latency_ms = now.0.saturating_sub(sent.0);
        if latency_ms >= self.slowest.0 || now >= self.slowest.1 {
            self.slowest = (latency_ms, now.plus(timeout_ms));
        }
        (self.pending_since, self.was_disconnected) = (None, false);
    }

    /// Describes what has kept a quorum from confirming the session, if anything has.
    ///
    /// `disconnect` is the reason for the last connection loss.
    pub(crate) fn explain(&self, now: Time, timeout: Duration, disconnect: &str) -> Option<String> {
        let too_slow = |ms: u64| {
            let needed = Duration::from_millis(ms * COMMITS_PER_TIMEOUT);
            let seconds = needed.as_millis().div_ceil(1_000);
            (needed > timeout).then_some((Duration::from_millis(ms), seconds))
        };
        let pending_ms = self.pending_since.map(|at| now.0.saturating_sub(at.0));
        let mut facts = Vec::new();
        if let Some((latency, needed)) = too_slow(self.slowest.0) {
            facts.push(format!(
                "commits took up to {latency:.1?}, which needs a session timeout of at least \
                 {needed}s instead of {timeout:?}"
            ));
        } else if let Some((waited, _)) = pending_ms.and_then(too_slow) {
            // The ensemble may be slow or frozen, so there is no latency to report.
            facts.push(format!(
                "a heartbeat has waited {waited:.1?} for its commit"
            ));
        }
        if self.was_disconnected {
            facts.push(format!("the connection was lost: {disconnect}"));
        }
        (!facts.is_empty()).then(|| facts.join(", and "))
    }
}
