//! The two-phase commit state machine. This module performs no I/O.
//!
//! Given a record and an event (a vote or a timeout), the state machine computes the updated
//! record. Transitions are idempotent, so after a lost reply the caller can reread the record and
//! retry.

use super::record::{Decision, Record, Vote, sanitize_reason};

/// An input to a transaction's state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Event<'w> {
    /// A participant voted. `abort_reason` is `Some` for a no vote and `None` for a yes vote.
    Vote {
        participant: &'w str,
        abort_reason: Option<&'w str>,
    },
    /// The coordinator or a participant detected that the voting timeout has expired.
    Timeout,
}

/// The result of applying an event to a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Transition {
    /// Write this record, provided that the stored record has not changed since it was read.
    Write(Record),
    /// Nothing to write: the event was already applied, or the transaction is already decided.
    Unchanged,
    /// The vote is rejected. Either the voter is not a participant, or it tried to change its vote
    /// from yes to no.
    Reject,
}

/// A participant's next step in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ParticipantAction {
    Vote,
    /// Wait for the remaining votes or the timeout.
    Wait,
    Apply,
}

impl Record {
    pub(super) fn transition(&self, event: Event<'_>) -> Transition {
        let is_undecided = self.decision.is_none();
        let mut next = self.clone();
        match event {
            Event::Timeout if is_undecided => next.decision = Some(Decision::Abort(None)),
            Event::Timeout => return Transition::Unchanged,
            Event::Vote {
                participant,
                abort_reason,
            } => {
                let vote = if abort_reason.is_some() {
                    Vote::No
                } else {
                    Vote::Yes
                };
                match next.votes.get_mut(participant) {
                    Some(cast) if *cast == Vote::Pending && is_undecided => *cast = vote,
                    // The transaction is already decided. If a participant votes yes after voting
                    // no, the new vote is ignored rather than rejected, because no participant
                    // relies on a no vote.
                    Some(Vote::Pending | Vote::No) => return Transition::Unchanged,
                    Some(Vote::Yes) if vote == Vote::Yes => return Transition::Unchanged,
                    _ => return Transition::Reject,
                }
                if let Some(reason) = abort_reason {
                    next.decision = Some(Decision::Abort(Some(sanitize_reason(reason))));
                } else if next.votes.values().all(|vote| *vote == Vote::Yes) {
                    next.decision = Some(Decision::Commit);
                }
            }
        }
        Transition::Write(next)
    }

    /// Returns the participants whose copies of the record must be updated.
    ///
    /// If the transaction is decided, this returns all participants. Otherwise it returns only the
    /// participant that voted.
    pub(super) fn participants_to_notify<'r>(&'r self, event: Event<'r>) -> Vec<&'r str> {
        match event {
            Event::Vote { participant, .. } if self.decision.is_none() => vec![participant],
            _ => self.votes.keys().map(String::as_str).collect(),
        }
    }

    /// Returns the action that `participant` should take next, based on this record.
    pub(super) fn next_action(&self, participant: &str) -> ParticipantAction {
        match self.votes.get(participant) {
            _ if self.decision.is_some() => ParticipantAction::Apply,
            Some(Vote::Pending) => ParticipantAction::Vote,
            _ => ParticipantAction::Wait,
        }
    }
}

#[cfg(test)]
#[path = "model.rs"]
mod model;
