//! Two-phase commit, which makes changes atomic across several services.
//!
//! A *coordinator* starts a transaction and names its *participants*. Each participant prepares its
//! change and votes. The transaction commits if all vote yes, and aborts otherwise. The decision is
//! redelivered to each participant until that participant has applied it.
//!
//! # Node layout
//!
//! * `<path>/transactions/<id>` holds the [`Record`](record::Record) with the votes and the
//!   decision. The coordinator deletes it after storing the decision.
//! * `<path>/transactions/<id>/<nonce>` is empty. It acts as a fence: every write or delete of the
//!   record requires this node to exist, so a stale request cannot affect a later transaction with
//!   the same id. The coordinator deletes this node together with the record.
//! * `<path>/participants/<name>/<id>.<nonce>` holds a participant's copy of the record, followed
//!   by the data sent to that participant. The participant deletes it after applying the decision.
//!
//! The nonce is unique to each transaction. All nodes are persistent and no state depends on a
//! session, so a crashed process recovers by reading its nodes. The coordinator and each
//! participant delete their own nodes, so a completed transaction leaves no nodes behind, and no
//! process has to detect that it was the last to finish.
//!
//! Each participant watches only its own *inbox*, `<path>/participants/<name>`. It is therefore
//! woken by new transactions and decisions, but not by other participants' votes.
//!
//! # Invariants
//!
//! The `model` tests check these invariants under every interleaving:
//!
//! * A transaction has exactly one decision. A single multi writes it to the record and to every
//!   participant's copy, conditional on the record's version.
//! * A transaction commits only if every vote is yes. The write that adds the last vote also
//!   records the decision, so once all votes are in, the transaction never has to wait for the
//!   coordinator.
//! * Any waiting process, coordinator or participant, aborts the transaction when the timeout
//!   expires. Each process measures the timeout on its own clock, starting when it first sees the
//!   transaction. A crashed process therefore cannot block the others forever.
//! * A delayed request from a crashed coordinator cannot start a transaction after a successor has
//!   taken over. The successor writes to `<path>/transactions`, and starting a transaction is
//!   conditional on that node still having the version that the coordinator wrote.
//!
//! # Modules
//!
//! * [`record`]: the format of the node data (no I/O).
//! * [`rules`]: the state transitions for votes and timeouts (no I/O).
//! * [`store`]: the reads and writes, including recovery from lost replies and sessions.

mod coordinator;
mod participant;
mod record;
mod rules;
mod store;

pub use coordinator::{Transaction, TransactionBuilder, TransactionCoordinator};
pub use participant::{DecidedTransaction, TransactionParticipant, TransactionTask, VoteRequest};
pub use record::{AbortReason, TransactionDecision};
