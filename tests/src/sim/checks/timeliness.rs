//! Detection of stale replies (I14).
//!
//! A client's view may lag behind only for a bounded time. After that, the client must catch up or
//! be disconnected.

use std::collections::VecDeque;
use std::time::Duration;

use zk_proto::Zxid;

/// The longest time that a client's view may lag behind.
///
/// An isolated leader steps down within `syncLimit`, and its learners can take another `syncLimit`
/// to notice.
const MAX_STALENESS: Duration = Duration::from_secs(5);

/// The checker for stale replies, which tracks the transactions that every reply must reflect.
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

    /// Checks a reply that carries `zxid` and arrives at `now`.
    ///
    /// # Errors
    ///
    /// Fails if the reply does not reflect a transaction that some client saw more than
    /// `MAX_STALENESS` ago.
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
