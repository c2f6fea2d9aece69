//! Removals from a `SimpleDistributedQueue` that outlive a cancelled caller.
//!
//! The delete runs in a task. Its item goes to the caller, or to the next call if the caller is
//! cancelled, or back into the queue if the queue's last handle is dropped.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::{Notify, watch};

use super::claim::{Taken, take};
use super::items::{Items, NewItem};
use super::names::Kind;
use crate::error::{Error, ErrorKind};

/// The item; `None` if another client removed it first.
type Outcome = Result<Option<Bytes>, Error>;

/// Whichever side takes the outcome out of the mutex is responsible for it.
type Receiver = watch::Receiver<Mutex<Option<Outcome>>>;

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
    /// Starts to delete this version of `item`, which holds `data`.
    pub(super) fn start(
        &self,
        items: &Arc<Items>,
        item: String,
        version: i32,
        data: Bytes,
    ) -> Removal<'_> {
        let (sender, receiver) = watch::channel(Mutex::new(None));
        let items = Arc::clone(items);
        tokio::spawn(async move {
            let outcome = match take(&items, &item, version, &data).await {
                Ok(Taken::Ours) => Ok(Some(data)),
                Ok(Taken::Gone) => Ok(None),
                Ok(Taken::InDoubt(error)) => Err(error),
                Err(setback) => Err(Error::setback(items.path(), setback)),
            };
            sender.send_replace(Mutex::new(Some(outcome)));
            sender.closed().await;
            let unclaimed = lock(&sender.borrow()).take();
            if let Some(outcome) = unclaimed
                && let Err(error) = put_back(&items, outcome).await
            {
                let what = "the item of a cancelled take may be lost";
                items.client.report_background_error(what, error);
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
    pub(super) async fn finish(mut self, path: &str) -> Outcome {
        let receiver = self.receiver.as_mut().expect("only this method takes it");
        // An error means that the task's runtime has shut down, and there is no outcome.
        let _ = receiver.changed().await;
        let outcome = lock(&receiver.borrow()).take();
        self.receiver = None;
        outcome.unwrap_or_else(|| Err(Error::new(path, ErrorKind::Closed)))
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

async fn put_back(items: &Items, outcome: Outcome) -> Result<(), Error> {
    let Some(data) = outcome? else {
        return Ok(());
    };
    let name = Kind::Simple.marker().into();
    items.put_now(&[NewItem { name, data }]).await
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
