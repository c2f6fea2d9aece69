//! Distributed work queues with Curator's node layout.
//!
//! * [`DistributedQueue`] distributes work to the available consumers. Failed items are redelivered
//!   with backoff, up to an optional [limit](QueueBuilder::max_deliveries).
//! * [`DistributedPriorityQueue`], [`DistributedDelayQueue`] and [`DistributedIdQueue`] add
//!   priorities, delays and item ids.
//! * `SimpleDistributedQueue` (feature `simple-queue`) is for items that you can afford to lose.
//! * `QueueSharder` (feature `queue-sharder`) spreads a queue over several paths when it grows too
//!   large for one.

// Each item is a persistent sequential node under the queue's path. These queues are unrelated to
// the wait queues used by the lock recipes.
//
// Apart from the public types and their builder, a module imports only from those below it.
//
// | Module | Responsibility | I/O |
// |---|---|---|
// | `kinds`, `simple`, `sharder` | The public queue types | yes |
// | `builder` | Checks a queue's paths and options | no |
// | `shared` | Has the operations that all queue types share | yes |
// | `producer` | Adds items, at once or in the background, within the queue's capacity | yes |
// | `consumer` | Watches the queue, chooses items and delivers them | yes |
// | `claim` | Claims, acknowledges, moves and releases items | yes |
// | `store` | Adds, lists and removes item nodes | yes |
// | `failures` | Records background failures for `flush` to report | no |
// | `envelope` | Encodes items as node data | no |
// | `redelivery` | Computes the backoff and enforces the delivery limit | no |
// | `names` | Encodes order, priority, id and due time in node names | no |
// | `serializer` | Converts typed items to and from bytes | no |
//
// # Claiming an item
//
// A consumer reads an item, and then creates the ephemeral node `<lock path>/<item name>`, called
// the *claim*. The claim excludes other consumers and disappears when the consumer's session ends.
// Acknowledging the item deletes both nodes in one transaction.
//
// Invariants:
//
// * The transaction that creates a claim checks the version of the item that was read.
// * Every request that modifies an item is sent in the session that owns the claim.
// * Every multi that acknowledges, moves or releases an item is fenced: it fails if this consumer's
//   claim has been replaced by another consumer's.
//
// # Cost of a put
//
// An item's name cannot include a producer id, because Curator's consumers would not accept such a
// name. Each put therefore writes a commit marker in the same transaction. If the reply is lost,
// the producer checks the marker to find out whether the put committed. A producer that may not
// create a marker does without it, and reports a lost reply as an unknown outcome.

mod builder;
mod claim;
mod consumer;
mod envelope;
mod failures;
mod kinds;
mod names;
mod producer;
mod redelivery;
mod serializer;
#[cfg(feature = "queue-sharder")]
mod sharder;
mod shared;
#[cfg(feature = "simple-queue")]
mod simple;
mod store;

pub use builder::{Queue, QueueBuilder, RawQueue};
pub use consumer::delivery::Delivery;
pub use consumer::stream::QueueConsumer;
pub use kinds::{
    DistributedDelayQueue, DistributedIdQueue, DistributedPriorityQueue, DistributedQueue,
};
pub use producer::put::Put;
pub use serializer::IntoItem;
#[cfg(feature = "queue-sharder")]
pub use sharder::{QueueSharder, QueueSharderBuilder, ShardedConsumer};
#[cfg(feature = "simple-queue")]
pub use simple::SimpleDistributedQueue;
pub use store::QueuedItem;
