//! Cancel-safe removal of items from a `SimpleDistributedQueue`.
//!
//! Each delete runs in a spawned task, which normally hands the removed item to the caller. If the
//! call was canceled, the next call receives the item instead. If the queue's last handle is
//! dropped first, the task puts the item back in the queue.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Notify, watch};

use super::claim::{TakeResult, take_item};
use super::names::Kind;
use super::store::{ItemStore, NewItem};
use crate::error::{Error, ErrorKind};
use crate::sync::Mutex;

/// The removed item, or `None` if another client removed it first.
type RemovalResult = Result<Option<Bytes>, Error>;

/// The receiver for a removal's result. Either a caller or the removal task takes the result out of
/// the mutex, and is then responsible for the item.
type Receiver = watch::Receiver<Mutex<Option<RemovalResult>>>;

/// The removals abandoned by canceled calls, oldest first.
#[derive(Debug, Default)]
pub(super) struct Removals {
    abandoned: Mutex<VecDeque<Receiver>>,
    /// Notifies waiting calls when a removal is abandoned.
    pub(super) added: Notify,
}

/// A removal that a caller is waiting for. Dropping it abandons the removal.
pub(super) struct Removal<'q> {
    removals: &'q Removals,
    receiver: Option<Receiver>,
}

impl Removals {
    /// Spawns a task that deletes `item_path` at `version`. `data` is the node's payload.
    pub(super) fn start(
        &self,
        store: &Arc<ItemStore>,
        item_path: String,
        version: i32,
        data: Bytes,
    ) -> Removal<'_> {
        let (sender, receiver) = watch::channel(Mutex::new(None));
        let store = Arc::clone(store);
        tokio::spawn(async move {
            let result = match take_item(&store, &item_path, version, &data).await {
                Ok(TakeResult::Taken) => Ok(Some(data)),
                Ok(TakeResult::Gone) => Ok(None),
                Ok(TakeResult::InDoubt(error)) => Err(error),
                Err(error) => Err(Error::from_attempt(store.path(), error)),
            };
            sender.send_replace(Mutex::new(Some(result)));
            sender.closed().await;
            let unclaimed = sender.borrow().lock().take();
            if let Some(result) = unclaimed
                && let Err(error) = put_back(&store, result).await
            {
                let context = "failed to recover a queue item after a take was canceled; the item \
                    may be lost";
                store.client.report_background_error(context, error);
            }
        });
        Removal {
            removals: self,
            receiver: Some(receiver),
        }
    }

    /// Takes over the oldest abandoned removal.
    pub(super) fn resume(&self) -> Option<Removal<'_>> {
        let receiver = self.abandoned.lock().pop_front()?;
        Some(Removal {
            removals: self,
            receiver: Some(receiver),
        })
    }
}

impl Removal<'_> {
    /// Waits for the delete to complete. `path` is the queue's path, used in errors.
    pub(super) async fn finish(mut self, path: &str) -> RemovalResult {
        let receiver = self
            .receiver
            .as_mut()
            .expect("the receiver is present until `finish` or `drop` takes it");
        // This fails only if the task's runtime shut down before the task produced a result.
        let _ = receiver.changed().await;
        let result = receiver.borrow().lock().take();
        self.receiver = None;
        result.unwrap_or_else(|| Err(Error::new(path, ErrorKind::Closed)))
    }
}

impl Drop for Removal<'_> {
    fn drop(&mut self) {
        if let Some(receiver) = self.receiver.take() {
            self.removals.abandoned.lock().push_back(receiver);
            self.removals.added.notify_waiters();
        }
    }
}

async fn put_back(store: &ItemStore, result: RemovalResult) -> Result<(), Error> {
    let Some(data) = result? else {
        return Ok(());
    };
    let name = Kind::Simple.item_prefix().into();
    store.put_ignoring_capacity(&[NewItem { name, data }]).await
}
