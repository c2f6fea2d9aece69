//! Adding items to a queue, within its capacity.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `put` | Defines a put and its options |
//! | `buffer` | Batches background puts |
//! | `capacity` | Makes puts wait while the queue is full |
//! | `room_share` | Decides how much of the free room a batch takes |

mod buffer;
mod capacity;
pub(super) mod put;
mod room_share;

use std::sync::{Arc, OnceLock};

use self::buffer::PutBuffer;
use self::capacity::Capacity;
use super::store::{ItemStore, NewItem};
use crate::error::Error;
use crate::operation::WriteFlag;

/// The state shared by all puts of one queue instance.
#[derive(Debug)]
pub(crate) struct Producer {
    pub(super) store: Arc<ItemStore>,
    pub(super) capacity: Arc<Capacity>,
    buffer: OnceLock<PutBuffer>,
}

impl Producer {
    pub(super) fn new(store: Arc<ItemStore>) -> Self {
        let limit = store.options.max_items;
        let capacity = Capacity::new(store.client.clone(), store.path.clone(), limit);
        Self {
            store,
            capacity: Arc::new(capacity),
            buffer: OnceLock::new(),
        }
    }

    /// Waits until the queue has enough room, then adds all items atomically.
    pub(super) async fn put(
        &self,
        items: &[NewItem],
        fail_if_full: bool,
        written: &WriteFlag,
    ) -> Result<(), Error> {
        self.store.check_limits(items)?;
        let admission = self.capacity.admit(items.len(), fail_if_full).await?;
        let _reservation = admission.reserve(items.len());
        self.store.put_ignoring_capacity(items, written).await
    }

    /// Returns the buffer for background puts, and starts its task on first use.
    pub(super) fn buffer(&self) -> &PutBuffer {
        let start = || PutBuffer::start(Arc::clone(&self.store), Arc::clone(&self.capacity));
        self.buffer.get_or_init(start)
    }

    /// Waits until all earlier background puts have been stored or have failed.
    pub(super) async fn flush(&self) -> Result<(), Error> {
        match self.buffer.get() {
            Some(buffer) => buffer.flush().await,
            None => Ok(()),
        }
    }
}
