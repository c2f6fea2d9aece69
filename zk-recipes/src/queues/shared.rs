//! The state and the operations that all queue types share.

use std::sync::Arc;

use super::claim::deferred_acks::DeferredAcks;
use super::consumer::Source;
use super::failures::FailureCursor;
use super::producer::Producer;
use super::serializer::Deserializer;
use super::store::{ItemStore, MAX_BACKGROUND_ACKS, QueuedItem};
use crate::error::Error;
use crate::operation::Operation;

/// The state shared by all clones of a queue handle.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) store: Arc<ItemStore>,
    pub(super) producer: Producer,
    deferred_acks: Arc<DeferredAcks>,
}

impl Shared {
    pub(super) fn new(store: ItemStore) -> Self {
        let store = Arc::new(store);
        Self {
            producer: Producer::new(Arc::clone(&store)),
            store,
            deferred_acks: Arc::default(),
        }
    }

    pub(super) fn source(&self, deserializer: Deserializer) -> Source {
        Source {
            store: Arc::clone(&self.store),
            deferred_acks: Arc::clone(&self.deferred_acks),
            deserializer,
        }
    }

    /// Bounds a query by the user's retry policy.
    pub(super) fn read<'a, T: Send + 'a>(
        &'a self,
        query: impl Future<Output = Result<T, Error>> + Send + 'a,
    ) -> Operation<'a, T> {
        Operation::query(&self.store.user_client, self.store.path.as_str(), query)
    }

    // The following methods are here because the queue types are generic. As methods of those
    // types, they would be compiled again for each item type.

    pub(super) fn peek(&self) -> Operation<'_, Option<QueuedItem>> {
        self.read(async { Ok(self.store.peek_many(1).await?.pop()) })
    }

    pub(super) fn peek_many(&self, count: usize) -> Operation<'_, Vec<QueuedItem>> {
        self.read(self.store.peek_many(count))
    }

    pub(super) fn len(&self) -> Operation<'_, u32> {
        self.read(self.store.len())
    }

    pub(super) fn is_empty(&self) -> Operation<'_, bool> {
        self.read(self.store.is_empty())
    }

    pub(super) fn remove(&self, id: &str) -> Operation<'_, u32> {
        let store = &self.store;
        let id = id.to_owned();
        let remove = |written| async move { store.remove(&id, &written).await };
        Operation::staged_write(&store.user_client, store.path.as_str(), remove).in_chroot()
    }

    /// Waits for all background puts and acks, and then reports the failures that `failures` has
    /// not seen.
    pub(super) fn flush<'a>(&'a self, failures: &'a FailureCursor) -> Operation<'a, ()> {
        let flushed = failures.report_after(&self.store.client, self.wait_idle());
        Operation::detached(&self.store.user_client, self.store.path.as_str(), flushed).idempotent()
    }

    async fn wait_idle(&self) -> Result<(), Error> {
        self.producer.flush().await?;
        // Each background ack holds a permit, so all of them are free once the acks have completed.
        drop(self.store.acks.acquire_many(MAX_BACKGROUND_ACKS).await);
        self.deferred_acks.write(&self.store).await
    }
}
