//! Handling of learners that connect before this member knows that it has won the election.
//!
//! Members learn the election result at slightly different times. If a connection is rejected, an
//! Apache ZooKeeper learner returns to LOOKING, and the new leader may fail to form a quorum. The
//! member therefore keeps early connections open briefly and buffers the first packet from each.

use std::collections::BTreeMap;
use std::time::Duration;

use zk_proto::quorum::QuorumMessage;

use super::output::QuorumConnId;

/// The maximum number of pending connections, chosen to exceed any realistic ensemble size.
const MAX_PENDING_LEARNERS: usize = 100;

/// How long to keep a pending connection open. The new leader should know the election result by
/// then.
const PENDING_LEARNER_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct PendingLearners(BTreeMap<QuorumConnId, PendingLearner>);

#[derive(Debug)]
struct PendingLearner {
    deadline: Duration,
    first_message: Option<QuorumMessage>,
}

impl PendingLearners {
    /// Adds a pending connection. Returns `false` if there are already too many.
    pub(super) fn on_connect(&mut self, now: Duration, conn_id: QuorumConnId) -> bool {
        let has_capacity = self.0.len() < MAX_PENDING_LEARNERS;
        if has_capacity {
            let deadline = now.saturating_add(PENDING_LEARNER_TIMEOUT);
            self.0.insert(
                conn_id,
                PendingLearner {
                    deadline,
                    first_message: None,
                },
            );
        }
        has_capacity
    }

    pub(super) fn on_disconnect(&mut self, conn_id: QuorumConnId) {
        self.0.remove(&conn_id);
    }

    /// Buffers a learner's first packet.
    ///
    /// If a packet is already buffered for this learner, removes the learner and returns `false`.
    pub(super) fn on_message(&mut self, conn_id: QuorumConnId, message: QuorumMessage) -> bool {
        match self.0.get_mut(&conn_id) {
            Some(PendingLearner { first_message, .. }) if first_message.is_none() => {
                *first_message = Some(message);
                true
            }
            Some(_) => {
                self.0.remove(&conn_id);
                false
            }
            None => true,
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.0.values().map(|pending| pending.deadline).min()
    }

    pub(super) fn take_expired(&mut self, now: Duration) -> Vec<QuorumConnId> {
        let expired = self.0.iter().filter(|(_, pending)| pending.deadline <= now);
        let expired: Vec<_> = expired.map(|(conn_id, _)| *conn_id).collect();
        for conn_id in &expired {
            self.0.remove(conn_id);
        }
        expired
    }

    /// Removes all pending connections and returns them, oldest first, with their buffered packets.
    pub(super) fn take_all(&mut self) -> Vec<(QuorumConnId, Option<QuorumMessage>)> {
        let all = std::mem::take(&mut self.0).into_iter();
        all.map(|(conn_id, pending)| (conn_id, pending.first_message))
            .collect()
    }
}
