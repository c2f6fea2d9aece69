//! Invariant checkers for the simulated ensemble.
//!
//! Violation messages cite the invariants by number:
//!
//! * I1: members never log different transactions at the same zxid ([`LogChecker`]).
//! * I2: every member's history is a prefix of a single history ([`LogChecker`]).
//! * I3: only transactions proposed by the epoch's leader commit, and each request commits at most
//!   once ([`LogChecker`], and [`History`] for their contents).
//! * I4: each epoch has one leader, epochs never decrease, and a member's `currentEpoch` never
//!   exceeds its `acceptedEpoch` ([`LogChecker`]).
//! * I5: transactions are ordered as proposed, without gaps ([`LogChecker`]).
//! * I6: anything visible to a client is durable on a majority and present in every later history
//!   ([`LogChecker`], [`ClientChecker`]).
//! * I7: equal histories produce equal data trees ([`Checks`]).
//! * I8: sessions never expire early ([`ExpiryChecker`]), their ephemeral nodes are deleted with
//!   them and no sooner, and resuming one needs no disk write ([`History`], [`Checks`],
//!   [`liveness`](super::liveness)).
//! * I9: replies arrive in order and match the history ([`ClientChecker`]).
//! * I10: watches deliver exactly the expected events ([`Watches`], used by [`ClientChecker`]).
//! * I11: the ensemble resumes serving once all faults are cleared ([`run`](super::run)).
//! * I12: a session's requests are ordered across its connections ([`ClientChecker`]).
//! * I13: sequence numbers increase ([`History`]).
//! * I14: staleness is bounded ([`TimelinessChecker`]).
//! * I15: abandoned sessions expire ([`Checks`]).
//! * I16: a connected quorum with working disks gets a leader in bounded time
//!   ([`liveness`](super::liveness)).
//! * I17: there is no election while a quorum makes progress ([`liveness`](super::liveness)).
//! * I18: committed configurations form one chain, each durable on an old and a new quorum
//!   ([`LogChecker`]), and every member publishes the latest one ([`Checks`]).
//! * I19: damage on one member loses no acknowledged write ([`damage`](super::damage)).
//! * I20: no startup, truncation or SNAP destroys a transaction or a snapshot that the new history
//!   lacks ([`DiskContents`], [`LogChecker`]).
//! * I21: a damaged member advertises and sends only a gapless part of the true history
//!   ([`damage`](super::damage), [`LogChecker`]).
//! * I22: a stored ensemble id names the stored history ([`mistakes`](super::mistakes)).
//! * I23: one member's settings delete no node ([`mistakes`](super::mistakes)).
//! * I24: non-voters cause no elections ([`mistakes`](super::mistakes)).
//! * I25: if no acknowledged write was damaged, the ensemble serves again without an operator
//!   ([`LogChecker`], [`liveness`](super::liveness)).
//! * I26: the loss of a majority, and nothing less, revokes the sessions ([`History`]).
//!
//! Each checker depends only on the events that it receives, so it can be tested with a short,
//! scripted sequence of events.
//!
//! [`Checks`]: crate::Checks

mod client;
mod expiry;
mod history;
mod logs;
mod retention;
#[cfg(test)]
mod tests;
mod timeliness;
mod watches;

pub use client::{ClientChecker, Observation, Read, Reply, ReplyBody, Request, Write};
pub use expiry::ExpiryChecker;
pub use history::{Change, ChangeKind, Children, History, Node, hash_name};
pub use logs::{DiskState, LogChecker};
pub use retention::DiskContents;
pub use timeliness::TimelinessChecker;
pub use watches::{Event, Watches};
