//! Two-phase commit, which makes changes atomic across several services.
//!
//! **Experimental:** any release may change this module's API. Its znodes stay readable, unchanged
//! or through a migration.
//!
//! A [`TransactionCoordinator`] starts a transaction and names its participants. Each
//! [`TransactionParticipant`] prepares its change and votes. The transaction commits if all vote
//! yes, and aborts otherwise. The decision is redelivered to each participant until that
//! participant has applied it.

// # Node layout
//
// * `<path>/transactions/<id>` holds the `Record` with the votes and the
//   decision. The coordinator deletes it after storing the decision.
// * `<path>/transactions/<id>/<nonce>` is an empty node that acts as a fence. Writing or deleting
//   the record succeeds only if this node exists. This prevents a stale request from affecting a
//   later transaction with the same id. The coordinator deletes this node together with the
//   record.
// * `<path>/participants/<name>/<id>.<nonce>` holds a participant's copy of the record, followed
//   by the data sent to that participant. The participant deletes it after applying the decision.
//
// The nonce is unique to each transaction. All nodes are persistent and no state depends on a
// session, so a crashed process recovers by reading its nodes. The coordinator and the
// participants each delete their own nodes. A completed transaction therefore leaves no nodes
// behind, without the need for a final cleanup step.
//
// Each participant watches only its own *inbox*, `<path>/participants/<name>`. It is therefore
// woken by new transactions and decisions, but not by other participants' votes.
//
// # Invariants
//
// The `model` tests check these invariants under every interleaving:
//
// * A transaction has exactly one decision. A single multi writes the decision to the record and
//   to every participant's copy. That multi succeeds only if the record's version is unchanged.
// * A transaction commits only if all participants vote yes. The last vote and the decision are
//   written together, so the participants do not have to wait for the coordinator after voting.
// * When the timeout expires, the coordinator or any waiting participant aborts the transaction.
//   Each process measures the timeout on its own clock, starting when it first sees the
//   transaction. A crashed process therefore cannot block the others forever.
// * A delayed request from a crashed coordinator cannot start a transaction after a new
//   coordinator has taken over. Each coordinator increments the version of `<path>/transactions`
//   when it takes over. It can start transactions only while that version is unchanged.
//
// # Modules
//
// * `record`: the format of the node data (no I/O).
// * `rules`: the state transitions for votes and timeouts (no I/O).
// * `store`: the reads and writes, including recovery from lost replies and sessions.

mod coordinator;
mod participant;
mod record;
mod rules;
mod store;

pub use coordinator::{Transaction, TransactionBuilder, TransactionCoordinator};
pub use participant::{DecidedTransaction, TransactionParticipant, TransactionTask, VoteRequest};
pub use record::{AbortReason, TransactionDecision};
