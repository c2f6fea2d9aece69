//! Helpers for the two-phase commit tests.

use zk_recipes::two_phase_commit::{TransactionParticipant, TransactionTask, VoteRequest};

use super::next_ok;

pub async fn next_vote_request(participant: &mut TransactionParticipant) -> VoteRequest {
    match next_ok(participant.next()).await {
        TransactionTask::Vote(vote) => vote,
        TransactionTask::Apply(decided) => panic!("expected a vote request, got {decided:?}"),
    }
}
