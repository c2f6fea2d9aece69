//! Errors that are specific to queues.

use bytes::Bytes;

/// A failure that is specific to queues. See [`ErrorKind::Queue`](crate::error::ErrorKind::Queue).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum QueueError {
    /// The batch has more items than the queue's capacity. No request was sent.
    #[error("cannot put {items} items at once: the queue's capacity is {limit}")]
    #[non_exhaustive]
    TooManyItems {
        /// The number of items in the batch.
        items: usize,
        /// The maximum number of items in the queue.
        limit: u32,
    },
    /// A node in the queue is malformed, or its item could not be deserialized.
    ///
    /// The node was moved to the dead-letter path, and the consumer remains usable.
    #[error(
        "invalid queue item {node}: {reason}; the item was moved to the dead-letter path for \
         inspection"
    )]
    #[non_exhaustive]
    InvalidItem {
        /// The name of the node.
        node: String,
        /// The reason the item is invalid.
        reason: String,
    },
    /// The queue contains an item that was put by another type of queue, such as a delayed item in
    /// a [`DistributedQueue`](crate::DistributedQueue).
    ///
    /// Such items are left in the queue. A consumer reports only the first one, and remains usable.
    #[error(
        "item {node} belongs to a {found} and was left in the queue; use the same kind of queue \
         as the producer"
    )]
    #[non_exhaustive]
    WrongKind {
        /// The name of the item's node.
        node: String,
        /// The type of queue that uses such names.
        found: &'static str,
    },
    /// The session ended while an item was being taken from a queue, so it is unknown whether the
    /// item was removed.
    ///
    /// If the item was removed, this error contains the only remaining copy of its data. If you
    /// cannot afford to lose the item, process this copy, at the risk of processing the item twice.
    #[error(
        "the session ended while taking an item ({} bytes), so the item may have been removed \
         from the queue; process the copy attached to this error if a duplicate is better than \
         a loss",
        .data.len()
    )]
    #[non_exhaustive]
    TakeOutcomeUnknown {
        /// The item's data.
        data: Bytes,
    },
}
