//! Two-phase commit: several services make their changes together, or none of them does.
//!
//! A *coordinator* begins a transaction and names its *participants*. Each of them prepares its change and votes. If all say yes the
//! decision is to commit, otherwise to abort, and each participant is told so until it has applied it.
//!
//! | node | holds | is deleted by |
//! |---|---|---|
//! | `<path>/transactions/<id>` | the [`Record`](record::Record): votes and decision | the coordinator, when it has noted the decision |
//! | `<path>/transactions/<id>/<mark>` | nothing; it fences writes and deletes of the record, whose name can be reused | the coordinator, with the record |
//! | `<path>/participants/<name>/<id>.<mark>` | a copy of it for this participant, and its data | that participant, when it has applied the decision |
//!
//! `mark` is new for each transaction. All nodes are persistent, and nothing depends on a session: who was killed reads its nodes, and is where it was. Each node is deleted by
//! the one for whom it is there, so nobody has to find out who was the last, and nothing is left of a transaction that all are done with.
//!
//! What must always hold, and is tried in every order of events in `model`:
//!
//! * There is one decision. It is written in one transaction of ZooKeeper, into the record and into the copies of all participants, and only
//!   if the record is as it was read.
//! * It is to commit only if all votes are yes. The write that adds the last vote is also the decision. So there is no moment in which all have
//!   voted and only the coordinator could go on.
//! * Whoever waits, coordinator or participant, writes the decision to abort when the time limit is over by its own clock, counted from
//!   when it first saw the transaction. So nobody waits for one who does not come back.
//!
//! * What a coordinator has sent before it was killed may reach a server late. It begins nothing once the next process has asked: that takes
//!   over by writing to `<path>/transactions`, and each transaction begins only if its version is that of the coordinator.
//!
//! A participant watches its own list only. Others are woken by what concerns them: a new transaction, and the decision.
//!
//! | question | decided in | pure |
//! |---|---|---|
//! | What do the nodes say? | [`record`] | yes |
//! | What follows from a vote, or from the end of the time? | [`rules`] | yes |
//! | How is that written, whatever is lost? | [`store`] | |

mod coordinator;
mod participant;
mod record;
mod rules;
mod store;

pub use coordinator::{Transaction, TransactionBuilder, TransactionCoordinator};
pub use participant::{DecidedTransaction, TransactionParticipant, TransactionTask, VoteRequest};
pub use record::{AbortReason, TransactionDecision};
