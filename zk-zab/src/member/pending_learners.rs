//! `PendingLearners`: learners that connect to a member which does not know yet that it leads.
//!
//! The members of an ensemble learn at slightly different times who has won. A learner of Apache ZooKeeper that is turned away looks for a leader
//! again, and the one that it has found loses its quorum. So it is kept waiting for a moment, with what it says first.

use std::collections::BTreeMap;
use std::time::Duration;

use zk_proto::quorum::QuorumMessage;

use super::output::QuorumConnId;

/// As many as may wait: more than an ensemble has.
const MAX_PENDING_LEARNERS: usize = 100;

/// Nobody who wins an election knows it so much later than the others.
const PENDING_LEARNER_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct PendingLearners(BTreeMap<QuorumConnId, PendingLearner>);

#[derive(Debug)]
struct PendingLearner {
    deadline: Duration,
    first_message: Option<QuorumMessage>,
}

impl PendingLearners {
    /// False if there is no place.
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

    /// False if it says more than it may before it has an answer.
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

    /// Those that have waited for too long.
    pub(super) fn take_expired(&mut self, now: Duration) -> Vec<QuorumConnId> {
        let expired = self.0.iter().filter(|(_, pending)| pending.deadline <= now);
        let expired: Vec<_> = expired.map(|(conn_id, _)| *conn_id).collect();
        for conn_id in &expired {
            self.0.remove(conn_id);
        }
        expired
    }

    /// All that wait, in their order, and what they have said.
    pub(super) fn take_all(&mut self) -> Vec<(QuorumConnId, Option<QuorumMessage>)> {
        let all = std::mem::take(&mut self.0).into_iter();
        all.map(|(conn_id, pending)| (conn_id, pending.first_message))
            .collect()
    }
}
