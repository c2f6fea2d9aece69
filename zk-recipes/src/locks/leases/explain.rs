//! The report of a semaphore's holders and waiters.

use super::Semaphore;
use crate::contender::lease_list::merge_waiters_and_leases;
use crate::contender::participant::{Explanation, Participant};
use crate::error::Error;
use crate::operation::Operation;

impl Semaphore {
    /// Returns a report that lists the lease holders followed by the waiters.
    pub(in crate::locks) fn explain(&self) -> Operation<'_, Explanation> {
        let client = &self.leases.user_client;
        Operation::query(client, self.path.as_str(), self.read_explanation())
    }

    async fn read_explanation(&self) -> Result<Explanation, Error> {
        let limit = self.count.get().await?;
        let limit = usize::try_from(limit.max(0)).unwrap_or(usize::MAX);
        let locks = self.locks.explain().await?;
        let mut report = self.leases.explain().await?;
        report.participants = merge_under_limit(locks.participants, report.participants, limit);
        report.path = self.path.clone();
        report.foreign_children.extend(locks.foreign_children);
        Ok(report)
    }
}

/// Like [`merge_waiters_and_leases`], but `limit` decides what that has to guess.
fn merge_under_limit(
    mut waiting: Vec<Participant>,
    leases: Vec<Participant>,
    limit: usize,
) -> Vec<Participant> {
    // No session shows whose node is beyond the limit, but only the first waiter keeps one there.
    let is_unreadable = |node: &Participant| !node.has_metadata();
    if waiting.first().is_some_and(is_unreadable) && leases.iter().skip(limit).any(is_unreadable) {
        waiting.remove(0);
    }
    let next = waiting.first().map(|waiter| waiter.path.clone());
    let oldest = leases.first().map(|lease| lease.path.clone());
    let lease_nodes = leases.len();
    let mut participants = merge_waiters_and_leases(waiting, leases);
    for listed in &mut participants {
        listed.ambiguity = None;
        if listed.position >= limit {
            listed.waits_for = listed.waits_for.take().or_else(|| oldest.clone());
        } else if listed.position < lease_nodes || next.as_ref() == Some(&listed.path) {
            listed.waits_for = None;
        }
    }
    participants
}
