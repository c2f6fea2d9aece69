//! Detection of stale replies (I14).
//!
//! A client's view may lag behind only for a bounded time. After that, the client must catch up or
//! be disconnected.

use std::collections::VecDeque;
use std::time::Duration;

use zk_proto::Zxid;

/// The maximum time that a client may keep seeing stale data.
///
/// An isolated leader steps down within `syncLimit`, and its learners can take another `syncLimit`
/// to notice.
const MAX_STALENESS: Duration = Duration::from_secs(5);

/// Detects stale replies by tracking when clients first saw each transaction.
#[derive(Debug, Default)]
pub struct TimelinessChecker {
    /// When a client first saw each recent transaction.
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

    /// Checks that a reply with `zxid`, received at `now`, is not too stale.
    ///
    /// # Errors
    ///
    /// Fails if any client saw a newer transaction more than `MAX_STALENESS` ago.
    pub fn check(&mut self, now: Duration, zxid: Zxid) -> Result<(), String> {
        while let Some(&(since, seen)) = self.recent.front()
            && since + MAX_STALENESS < now
        {
            self.overdue = self.overdue.max(seen);
            self.recent.pop_front();
        }
        match zxid < self.overdue {
            true => Err(format!(
                "I14: stale reply at {zxid}: a client saw {} more than {MAX_STALENESS:?} ago",
                self.overdue
            )),
            false => Ok(()),
        }
    }
}
