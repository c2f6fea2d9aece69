//! Timeliness (I14): a client's view is current within a bound, or it loses its connection.

use std::collections::VecDeque;
use std::time::Duration;

use zk_proto::Zxid;

/// The bound on staleness. An isolated leader steps down within `syncLimit`, and its learners
/// notice that within another one.
const MAX_STALENESS: Duration = Duration::from_secs(5);

/// Tracks which transactions are too old for any reply to miss.
#[derive(Debug, Default)]
pub struct TimelinessChecker {
    /// When each recent transaction was first shown to a client.
    recent: VecDeque<(Duration, Zxid)>,
    overdue: Zxid,
}

impl TimelinessChecker {
    /// Records that a client saw `zxid` at `now`.
    pub fn on_seen(&mut self, now: Duration, zxid: Zxid) {
        if self.recent.back().is_none_or(|(_, last)| *last < zxid) {
            self.recent.push_back((now, zxid));
        }
    }

    /// Checks a reply that shows `zxid` at `now`.
    ///
    /// # Errors
    /// If it misses a transaction that another client saw too long ago.
    pub fn check(&mut self, now: Duration, zxid: Zxid) -> Result<(), String> {
        while let Some(&(since, seen)) = self.recent.front()
            && since + MAX_STALENESS < now
        {
            self.overdue = self.overdue.max(seen);
            self.recent.pop_front();
        }
        match zxid < self.overdue {
            true => Err(format!(
                "I14: a reply shows {zxid}, but {} was seen more than {MAX_STALENESS:?} ago",
                self.overdue
            )),
            false => Ok(()),
        }
    }
}
