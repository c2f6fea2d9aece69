//! Receiving items from a queue.
//!
//! | Module | Responsibility | I/O |
//! |---|---|---|
//! | `stream` | Yields the items of one or more queues to the application | no |
//! | `task` | Runs a consumer's event loop | yes |
//! | `buffer` | Passes claimed items from the task to the stream | no |
//! | `delivery` | Lets the application run work on an item and finish it | yes |
//! | `backlog` | Makes all of the task's decisions | no |
//! | `take` | Removes an item without claiming it | yes |

pub(super) mod backlog;
mod buffer;
pub(super) mod delivery;
pub(super) mod stream;
pub(super) mod take;
mod task;

use std::sync::Arc;

use super::claim::deferred_acks::DeferredAcks;
use super::serializer::Deserializer;
use super::store::ItemStore;

/// Whether a consumer claims an item or deletes it before delivering it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeliveryMode {
    AtLeastOnce,
    AtMostOnce,
}

/// A queue, and the function that deserializes its items.
#[derive(Clone)]
pub(crate) struct Source {
    pub(super) store: Arc<ItemStore>,
    pub(super) deferred_acks: Arc<DeferredAcks>,
    pub(super) deserializer: Deserializer,
}
