//! Removals from a `SimpleDistributedQueue` that outlive a cancelled caller.
//!
//! The delete runs in a task. Its item goes to the caller, or to the next call if the caller is
//! cancelled, or back into the queue if the queue's last handle is dropped.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::{Notify, watch};

use super::claim::{TakeResult, take_item};
use super::names::Kind;
use super::store::{ItemStore, NewItem};
use crate::error::{Error, ErrorKind};

/// The item; `None` if another client removed it first.
type RemovalResult = Result<Option<Bytes>, Error>;

/// Whichever side takes the outcome out of the mutex is responsible for it.
type Receiver = watch::Receiver<Mutex<Option<RemovalResult>>>;

/// The removals of cancelled calls, oldest first.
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
    /// Starts to delete this version of `item_path`, which holds `data`.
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
            let unclaimed = lock(&sender.borrow()).take();
            if let Some(result) = unclaimed
                && let Err(error) = put_back(&store, result).await
            {
                let context = "the item of a cancelled take may be lost";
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
        let receiver = lock(&self.abandoned).pop_front()?;
        Some(Removal {
            removals: self,
            receiver: Some(receiver),
        })
    }
}

impl Removal<'_> {
    /// Waits for the delete. `path` is the queue's.
    pub(super) async fn finish(mut self, path: &str) -> RemovalResult {
        let receiver = self.receiver.as_mut().expect("only this method takes it");
        // An error means that the task's runtime has shut down, and there is no outcome.
        let _ = receiver.changed().await;
        let result = lock(&receiver.borrow()).take();
        self.receiver = None;
        result.unwrap_or_else(|| Err(Error::new(path, ErrorKind::Closed)))
    }
}

impl Drop for Removal<'_> {
    fn drop(&mut self) {
        if let Some(receiver) = self.receiver.take() {
            lock(&self.removals.abandoned).push_back(receiver);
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
