//! Measurements of recent commits, which explain a missed safety deadline. They never affect
//! behavior.

use std::time::Duration;

use super::event::Time;

/// How many commits must fit in the session timeout for a holder to keep working. Extending the
/// deadline takes about five and a ping interval, and a selector stops ahead of the deadline.
const COMMITS_PER_TIMEOUT: u64 = 10;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Commits {
    /// The highest latencies in the previous and the current window, of one session timeout each.
    slowest_ms: [u64; 2],
    window: u64,
    /// When the first heartbeat since the last commit was sent, on any connection.
    pub(super) pending_since: Option<Time>,
    /// When a connection was last lost, if that was after the last commit.
    pub(super) disconnected_at: Option<Time>,
}

impl Commits {
    pub(super) fn on_commit(&mut self, now: Time, sent: Time, timeout_ms: u64) {
        let window = now.0 / timeout_ms;
        let [previous, current] =
            match window.wrapping_sub(std::mem::replace(&mut self.window, window)) {
                0 => self.slowest_ms,
                1 => [self.slowest_ms[1], 0],
                _ => [0, 0],
            };
        self.slowest_ms = [previous, current.max(now.0.saturating_sub(sent.0))];
        self.pending_since = None;
        self.disconnected_at = None;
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
        let [previous, current] = self.slowest_ms;
        let mut facts = Vec::new();
        if let Some((latency, needed)) = too_slow(previous.max(current)) {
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
        if let Some(at) = self.disconnected_at {
            let age = Duration::from_millis(now.0.saturating_sub(at.0));
            facts.push(format!(
                "the connection was lost {age:.1?} ago: {disconnect}"
            ));
        }
        (!facts.is_empty()).then(|| facts.join(", and "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_commit_is_reported_for_one_to_two_session_timeouts() {
        let mut commits = Commits::default();
        for (now, latency_ms, is_reported) in [
            (2_000, 1_700, true),
            (11_000, 1_600, true),
            (20_500, 800, true),
            (31_000, 800, false),
        ] {
            commits.on_commit(Time(now), Time(now - latency_ms), 10_000);
            let reason = commits.explain(Time(now), Duration::from_secs(10), "");
            assert_eq!(reason.is_some(), is_reported, "{now}: {reason:?}");
        }
    }
}
