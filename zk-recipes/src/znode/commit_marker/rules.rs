//! The rules that make a transaction commit at most once. This module performs no I/O.
//!
//! A call has a marker to itself, and a *token* that no other call uses. Each attempt writes the
//! token to the marker, and requires the version that the marker had when the call began. The
//! version lets only one write win, and the data shows whether that was the transaction.
//!
//! A lost attempt can commit at any time until the marker changes. So the call stays on its marker
//! until it knows the outcome. Before it reports a refusal, it *aborts* its lost attempts by
//! writing the marker without the token.
//!
//! A marker is used only after the reply to its create, so a lost attempt cannot bring it back.
//! The exception is a transaction that creates the marker's parent, which is never sent again.

#[cfg(test)]
mod model;

use zk_client::Outcome;

/// The version at which a marker is replaced, long before it could overflow.
const MAX_VERSION: i32 = 1 << 30;

/// What the call must do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Step {
    /// Send the transaction, with a write of the token to the marker.
    Send,
    /// Write the marker alone, without the token.
    Abort,
    /// Commit a no-op, and then read the marker.
    Check,
    /// Return. With [`Outcome::NotDone`], no attempt can commit any more.
    Finish(Outcome),
}

/// The result of a [`Step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    Committed,
    /// The write was not applied.
    Refused,
    /// The write got no reply.
    Lost,
    /// The marker was read. Its version is `None` if it does not exist.
    Read {
        version: Option<i32>,
        has_token: bool,
    },
    /// The marker could not be read, for example because its session has ended.
    Unreadable,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    /// No write to the marker can commit.
    #[default]
    Idle,
    /// No reply has been lost.
    Sending,
    /// An attempt was lost, and may still commit.
    Resending,
    /// An attempt was lost, and a later one was refused.
    Aborting,
    /// The abort was refused too, so only a late commit can reveal the outcome.
    AbortRefused,
}

/// How to delete a marker that is no longer needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cleanup {
    Nothing,
    Delete,
    /// Its create got no reply. If that was lost, delete the marker again after late writes.
    DeleteTwice,
}

/// What the client knows about one marker. It holds whenever the call is canceled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct MarkerState {
    version: Option<i32>,
    phase: Phase,
    is_create_unanswered: bool,
}

impl MarkerState {
    /// Returns the version that a write must require, or `None` if it must create the marker.
    pub(super) fn version(&self) -> Option<i32> {
        self.version
    }

    /// Returns whether another call may use the marker. That is never so after a cancellation or an
    /// unknown outcome, so calls do not compete for a version.
    pub(super) fn is_reusable(&self) -> bool {
        self.phase == Phase::Idle && self.version.is_some_and(|version| version < MAX_VERSION)
    }

    pub(super) fn cleanup(&self) -> Cleanup {
        match self.version {
            _ if self.is_create_unanswered => Cleanup::DeleteTwice,
            Some(_) => Cleanup::Delete,
            None => Cleanup::Nothing,
        }
    }

    /// Starts a transaction, and returns its first step.
    pub(super) fn begin(&mut self) -> Step {
        self.phase = Phase::Sending;
        self.is_create_unanswered = self.version.is_none();
        Step::Send
    }

    /// Returns the step that follows `event`.
    pub(super) fn next(&mut self, event: Event) -> Step {
        match event {
            Event::Committed => {
                let outcome = match self.phase {
                    Phase::Aborting => Outcome::NotDone,
                    _ => Outcome::Done,
                };
                let version = self.version.map_or(0, |version| version + 1);
                self.finish(Some(version), outcome)
            }
            Event::Refused => self.on_refused(),
            Event::Lost => {
                if self.phase == Phase::Sending {
                    self.phase = Phase::Resending;
                }
                Step::Check
            }
            Event::Read { version, has_token } => self.on_read(version, has_token),
            Event::Unreadable => Step::Finish(Outcome::Unknown),
        }
    }

    fn on_refused(&mut self) -> Step {
        match self.phase {
            Phase::Idle | Phase::Sending => self.finish(self.version, Outcome::NotDone),
            Phase::Resending => {
                self.phase = Phase::Aborting;
                Step::Abort
            }
            Phase::Aborting | Phase::AbortRefused => {
                self.phase = Phase::AbortRefused;
                Step::Check
            }
        }
    }

    fn on_read(&mut self, version: Option<i32>, has_token: bool) -> Step {
        let has_sent_abort = matches!(self.phase, Phase::Aborting | Phase::AbortRefused);
        match version {
            Some(_) if has_token => self.finish(version, Outcome::Done),
            // An attempt may have committed before the marker was deleted.
            None => Step::Finish(Outcome::Unknown),
            _ if version == self.version => self.repeat(),
            _ if has_sent_abort => self.finish(version, Outcome::NotDone),
            // Another client has written the marker, and may have overwritten the token.
            _ => Step::Finish(Outcome::Unknown),
        }
    }

    /// Returns the write to send again, if there is any use in that.
    fn repeat(&self) -> Step {
        match self.phase {
            Phase::Idle | Phase::Sending | Phase::Resending => Step::Send,
            Phase::Aborting => Step::Abort,
            Phase::AbortRefused => Step::Finish(Outcome::Unknown),
        }
    }

    fn finish(&mut self, version: Option<i32>, outcome: Outcome) -> Step {
        self.is_create_unanswered = false;
        self.version = version;
        self.phase = Phase::Idle;
        Step::Finish(outcome)
    }
}
