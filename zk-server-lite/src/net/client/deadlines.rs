//! A queue of connection deadlines.
//!
//! All deadlines in a queue use the same timeout, so they expire in the order in which they were
//! added. Most become obsolete before they expire, and are discarded lazily when they reach the
//! front of the queue.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::engine::ConnId;
use crate::runtime::poll_waker::PollerIndex;

/// A FIFO queue of connection deadlines. See the [module documentation](self).
#[derive(Debug)]
pub(super) struct DeadlineQueue {
    timeout: Duration,
    /// The deadlines, oldest first. Each entry includes the `ConnId`, because a poller index can be
    /// reused by a later connection.
    entries: VecDeque<(Instant, PollerIndex, ConnId)>,
}

impl DeadlineQueue {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            entries: VecDeque::new(),
        }
    }

    pub(super) fn add(&mut self, index: PollerIndex, conn_id: ConnId) {
        let now = Instant::now();
        // Skip a deadline that overflows `Instant`, since it would never be reached.
        if let Some(deadline) = now.checked_add(self.timeout) {
            self.entries.push_back((deadline, index, conn_id));
        }
    }

    /// Returns the earliest deadline for which `is_active` returns `true`.
    ///
    /// Any earlier deadlines are removed from the queue.
    pub(super) fn next_deadline(
        &mut self,
        is_active: impl Fn(PollerIndex, ConnId) -> bool,
    ) -> Option<Instant> {
        while let Some((deadline, index, conn_id)) = self.entries.front() {
            if is_active(*index, *conn_id) {
                return Some(*deadline);
            }
            self.entries.pop_front();
        }
        // The queue is empty, so release any excess capacity.
        self.entries.shrink_to(64);
        None
    }

    /// Removes and returns the first entry if its deadline has passed.
    pub(super) fn pop_expired(&mut self, now: Instant) -> Option<(PollerIndex, ConnId)> {
        let (deadline, index, conn_id) = *self.entries.front()?;
        if deadline > now {
            return None;
        }
        self.entries.pop_front();
        Some((index, conn_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inactive_deadlines_are_skipped() {
        let mut deadlines = DeadlineQueue::new(Duration::from_secs(1));
        for number in 0..3 {
            deadlines.add(PollerIndex(number), ConnId(number.into()));
        }
        let first = deadlines
            .next_deadline(|index, _| index != PollerIndex(0))
            .unwrap();
        assert_eq!(
            deadlines.pop_expired(first - Duration::from_millis(1)),
            None
        );
        assert_eq!(
            deadlines.pop_expired(first),
            Some((PollerIndex(1), ConnId(1)))
        );
        assert_eq!(deadlines.next_deadline(|_, _| false), None);
        assert_eq!(deadlines.pop_expired(first + Duration::from_secs(9)), None);
    }
}
