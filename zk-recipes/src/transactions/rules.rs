//! What follows from a vote, or from the end of the time. Pure: what is known of a transaction goes in, what is to be written comes out.
//!
//! Each step is the same when it is done twice, so whoever did not hear an answer reads and asks again.

use super::record::{Decision, Record, Vote, sanitize_reason};

/// What somebody wants of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Event<'w> {
    /// A participant votes yes, or no with a reason.
    Vote {
        participant: &'w str,
        abort_reason: Option<&'w str>,
    },
    /// The time limit is over by somebody's clock.
    Timeout,
}

/// What is to be done for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Transition {
    /// Write this, if nothing was written since. All participants are told if it has a decision, otherwise the one who voted.
    Write(Record),
    /// Nothing: it is so, or it comes too late and the decision counts.
    Unchanged,
    /// This participant has said yes before, and others rely on it; or it is none.
    Reject,
}

/// What a participant has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ParticipantAction {
    Vote,
    /// Wait for the votes of others, or for the end of the time.
    Wait,
    /// Apply the decision.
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
                    // A yes after a no comes too late as well: nobody relies on a no.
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

    /// Who has to be told of what was written for this wish.
    pub(super) fn participants_to_notify<'r>(&'r self, event: Event<'r>) -> Vec<&'r str> {
        match event {
            Event::Vote { participant, .. } if self.decision.is_none() => vec![participant],
            _ => self.votes.keys().map(String::as_str).collect(),
        }
    }

    /// What this participant has to do, if this is what its node says.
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
