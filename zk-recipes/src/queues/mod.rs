//! Queues of work: items that some clients put and others take, on the same nodes as Java Curator.
//!
//! Each item is a persistent sequential node below the queue's path. The locks of this crate have queues too, of clients that wait; here
//! the word means the items.
//!
//! | question | decided in | pure |
//! |---|---|---|
//! | What does the name of a node say: order, priority, id, time? | [`names`] | yes |
//! | Which bytes are in it? | [`envelope`] | yes |
//! | Which items does a consumer try to take next, and when? | [`backlog`] | yes |
//! | How many does it take before they are asked for? | [`prefetch`] | yes |
//! | In which order are items handed out that were claimed together? | [`reorder`] | yes |
//! | Who has an item, and what becomes of it? | [`claim`] | |
//! | How is a claim distinguished from a later one? | [`claim_nodes`] | |
//! | Which `flush` reports a background failure? | [`failures`] | |
//! | Where does the item of a cancelled `take` go? | [`removal`] | |
//! | When does a consumer look at the queue? | [`consumer`] | |
//! | Is there room, and is an item in the queue exactly once? | [`store`] | |
//!
//! # How an item is taken
//!
//! A consumer creates the ephemeral node `<lock path>/<item's name>`, the *claim*, and reads the item behind it. While that node is there no
//! other consumer takes the item; it goes with the consumer's session. To acknowledge the item, one transaction deletes both nodes.
//! Invariants:
//!
//! * An item is handed out only after it was read under its claim, over the same connection.
//! * Whatever changes an item is sent in the session that owns the claim, and in no other.
//! * Every multi that acknowledges, moves or releases an item is [fenced](claim_nodes): it fails
//!   if the claim has been replaced by that of another consumer.
//! * An item that nobody has is found by each consumer within [a second](consumer), also if an event was missed.
//!
//! # What a put costs
//!
//! The names of the items cannot tell who has made them, because Java programs would not take them. So each put writes a
//! [receipt](crate::kit::commit_marker) in the same transaction, by which a lost answer is told from a lost request.

mod acks;
mod backlog;
mod builder;
mod claim;
mod claim_nodes;
mod consumer;
mod delivery;
mod envelope;
mod failures;
mod kinds;
mod names;
mod prefetch;
mod prefetch_buffer;
mod put;
mod removal;
mod reorder;
mod sharder;
mod simple;
mod store;

pub use builder::QueueBuilder;
pub use consumer::QueueConsumer;
pub use delivery::Delivery;
pub use kinds::{
    DistributedDelayQueue, DistributedIdQueue, DistributedPriorityQueue, DistributedQueue,
};
pub use put::Put;
pub use sharder::{QueueSharder, QueueSharderBuilder, ShardedConsumer};
pub use simple::SimpleDistributedQueue;
pub use store::QueuedItem;
