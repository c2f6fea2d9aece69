//! What the start and the end of a piece of work mean for its guard.

use std::sync::Weak;

use super::hold::Hold;
use super::ownership::Guard;

/// The guard of one piece of work, which counts as running until this is dropped.
///
/// It must be dropped after the work.
#[derive(Debug)]
pub(crate) struct RunningWork {
    guard: Guard,
}

impl RunningWork {
    pub(crate) fn new(guard: Guard) -> Self {
        guard.holds().for_each(Hold::on_work_started);
        Self { guard }
    }

    pub(super) fn guard(&self) -> &Guard {
        &self.guard
    }

    /// Gives up the nodes whose safety deadline has passed, because the work is being canceled.
    ///
    /// A multi-lock's other sessions may be healthy. What `safe_for` has promised for their nodes
    /// still holds.
    pub(super) fn on_canceled(&self) {
        let overdue = self.guard.holds().filter(|hold| hold.is_overdue());
        overdue.for_each(Hold::on_work_canceled);
    }

    /// Like [`on_canceled`](Self::on_canceled), if the deadline is known to be the cause.
    pub(super) fn on_canceled_at_deadline(&self) {
        self.on_canceled();
        // The session can recover between the two readings of its deadline.
        if !self.guard.state().is_final() {
            self.guard.holds().for_each(Hold::on_work_canceled);
        }
    }
}

impl Drop for RunningWork {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(leader) = self.guard.leader().and_then(Weak::upgrade)
        {
            leader.on_panic(&self.guard.shares()[0]);
        }
        self.guard.holds().for_each(Hold::on_work_ended);
    }
}
