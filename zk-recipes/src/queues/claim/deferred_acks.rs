//! The acks that a claim on a node with several items has not written yet.
//!
//! Each write replaces the whole node, so a claim leaves an ack for its next write or its release.
//! `flush` cannot wait for either, because the caller may hold the node's other items. It writes
//! the acks itself.

use std::sync::{Arc, Weak};

use futures_util::future::join_all;

use super::writer::ItemWriter;
use crate::error::{Error, ErrorKind};
use crate::queues::store::ItemStore;
use crate::sync::Mutex;

/// The claims of one queue instance that may have unwritten acks.
#[derive(Debug, Default)]
pub(crate) struct DeferredAcks(Mutex<Vec<Weak<ItemWriter>>>);

impl DeferredAcks {
    /// Records that `writer` has deferred an ack, and forgets the claims that have been released.
    pub(super) fn add(&self, writer: &Arc<ItemWriter>) {
        let writer = Arc::downgrade(writer);
        let mut writers = self.0.lock();
        writers.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&writer));
        writers.push(writer);
    }

    /// Writes the acks that have been deferred so far, and records any failures in `store`.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The writes continue in the background.
    pub(crate) async fn write(&self, store: &Arc<ItemStore>) -> Result<(), Error> {
        let writers: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        if writers.is_empty() {
            return Ok(());
        }
        let runtime_shut_down = |_| Error::new(store.path.as_str(), ErrorKind::Closed);
        let store = Arc::clone(store);
        // A canceled write would leave the node's version unknown, and fail the claim's later acks.
        let task = tokio::spawn(async move {
            join_all(writers.iter().map(|writer| writer.flush_acks(&store))).await;
        });
        task.await.map_err(runtime_shut_down)
    }
}
