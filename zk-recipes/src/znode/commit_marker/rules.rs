//! The rules that make a transaction commit at most once. This module performs no I/O.
//!
//! A call has a marker to itself, and a *token* that no other call uses. Each attempt writes the
//! token to the marker, and requires the version that the marker had when the call began. The
//! version lets only one write win, and the data shows whether that was the transaction.
//!
//! A lost attempt can commit at any time until the marker changes. So the call stays on its marker
//! until it knows the outcome. Before it reports a refusal, it *aborts* its lost attempts by
//! writing the marker without the token.

#[cfg(test)]
mod model;

use zk_client::Outcome;

/// The version at which a marker is replaced, long before it could overflow.
const MAX_VERSION: i32 = 1 << 30;

/// The kind of node that holds the markers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Parent {
    /// A container that is created on demand. If a transaction is to create its marker there, a
    /// missing marker means that it has not committed.
    Container,
    /// A recipe's own node, which any client may delete together with its markers.
    Recipe,
}

/// What the call must do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Step {
    /// Send the transaction, with a write of the token to the marker.
    Send,
    /// Write the marker alone, without the token.
    Abort,
    /// Create the container.
    CreateParent,
    /// Commit a no-op, and then read the marker.
    Check,
    /// Return. With [`Outcome::NotDone`], no attempt can commit any more.
    Finish(Outcome),
}

/// The result of a [`Step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    Committed,
    /// The write was not applied, or the container could not be created.
    Refused,
    /// The write was not applied, because the marker's parent is missing.
    ParentMissing,
    ParentCreated,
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
    /// Its only create got no reply. If that was lost, delete the marker again after late writes.
    DeleteTwice,
    /// A lost create was sent again, so the marker keeps the other attempt from committing.
    DeleteAfterLateWrites,
}

/// Which creates of a marker may still commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Creates {
    #[default]
    None,
    First,
    Several,
}

/// What the client knows about one marker. It holds whenever the call is canceled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct MarkerState {
    version: Option<i32>,
    phase: Phase,
    unanswered: Creates,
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
        match (self.unanswered, self.version) {
            (Creates::Several, _) => Cleanup::DeleteAfterLateWrites,
            (Creates::First, _) => Cleanup::DeleteTwice,
            (Creates::None, Some(_)) => Cleanup::Delete,
            (Creates::None, None) => Cleanup::Nothing,
        }
    }

    /// Starts a transaction, and returns its first step.
    pub(super) fn begin(&mut self) -> Step {
        self.phase = Phase::Sending;
        if self.version.is_none() {
            self.unanswered = Creates::First;
        }
        Step::Send
    }

    /// Returns the step that follows `event`.
    pub(super) fn next(&mut self, event: Event, parent: Parent) -> Step {
        match event {
            Event::Committed => {
                let outcome = match self.phase {
                    Phase::Aborting => Outcome::NotDone,
                    _ => Outcome::Done,
                };
                let version = self.version.map_or(0, |version| version + 1);
                self.finish(Some(version), outcome)
            }
            Event::ParentMissing if parent == Parent::Container => Step::CreateParent,
            Event::ParentCreated => self.repeat(),
            Event::Refused | Event::ParentMissing => self.on_refused(),
            Event::Lost => {
                if self.phase == Phase::Sending {
                    self.phase = Phase::Resending;
                }
                Step::Check
            }
            Event::Read { version, has_token } => self.on_read(version, has_token, parent),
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

    fn on_read(&mut self, version: Option<i32>, has_token: bool, parent: Parent) -> Step {
        let has_sent_abort = matches!(self.phase, Phase::Aborting | Phase::AbortRefused);
        match version {
            Some(_) if has_token => self.finish(version, Outcome::Done),
            // An attempt may have committed before the marker was deleted.
            None if self.version.is_some() || parent == Parent::Recipe => {
                Step::Finish(Outcome::Unknown)
            }
            _ if version == self.version => self.repeat(),
            _ if has_sent_abort => self.finish(version, Outcome::NotDone),
            // Another client has written the marker, and may have overwritten the token.
            _ => Step::Finish(Outcome::Unknown),
        }
    }

    /// Returns the write to send again, if there is any use in that.
    fn repeat(&mut self) -> Step {
        match self.phase {
            Phase::Idle | Phase::Sending => Step::Send,
            Phase::Resending => {
                if self.version.is_none() {
                    self.unanswered = Creates::Several;
                }
                Step::Send
            }
            Phase::Aborting => Step::Abort,
            Phase::AbortRefused => Step::Finish(Outcome::Unknown),
        }
    }

    fn finish(&mut self, version: Option<i32>, outcome: Outcome) -> Step {
        if self.unanswered == Creates::First {
            self.unanswered = Creates::None;
        }
        self.version = version;
        self.phase = Phase::Idle;
        Step::Finish(outcome)
    }
}
