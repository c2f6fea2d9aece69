//! Cancel-safe removal of items from a `SimpleDistributedQueue`.
//!
//! Each delete runs in a spawned task, which normally hands the removed item to the caller. If the
//! call was canceled, the next call receives the item instead. If the queue's last handle is
//! dropped first, the task puts the item back in the queue.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Notify, watch};

use super::claim::{TakeResult, in_doubt_error, take_item};
use super::names::Kind;
use super::store::{ItemStore, NewItem};
use crate::error::{Error, ErrorKind};
use crate::operation::WriteFlag;
use crate::sync::Mutex;

/// The result of a removal. Contains the item's data, or `None` if another client removed the item
/// first.
type RemovalResult = Result<Option<Bytes>, Error>;

/// The receiving half of the channel that carries the result of a removal.
///
/// Either a caller or the removal task can take the result out of the mutex. Whichever one takes it
/// is responsible for the removed item.
type Receiver = watch::Receiver<Mutex<Option<RemovalResult>>>;

/// A list of removals whose callers were canceled before receiving the result, ordered from oldest
/// to newest.
#[derive(Debug, Default)]
pub(super) struct Removals {
    abandoned: Mutex<VecDeque<Receiver>>,
    /// Notifies waiting callers when a removal is added to `abandoned`.
    pub(super) added: Notify,
}

/// A handle for waiting on the removal of a queue item.
///
/// If the handle is dropped before the result is received, the removal is saved so that a later
/// call can resume it.
pub(super) struct Removal<'q> {
    removals: &'q Removals,
    receiver: Option<Receiver>,
}

impl Removals {
    /// Spawns a task that deletes the node at `item_path` if its version matches `version`.
    ///
    /// `data` is the node's payload.
    pub(super) fn start(
        &self,
        store: &Arc<ItemStore>,
        item_path: zk_client::ZPathBuf,
        version: i32,
        data: Bytes,
    ) -> Removal<'_> {
        let (sender, receiver) = watch::channel(Mutex::new(None));
        let store = Arc::clone(store);
        tokio::spawn(async move {
            let result = match take_item(&store, &item_path, version).await {
                Ok(TakeResult::Taken) => Ok(Some(data)),
                Ok(TakeResult::Gone) => Ok(None),
                Ok(TakeResult::InDoubt) => Err(in_doubt_error(&item_path, data)),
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

    /// Returns `true` if a removal's caller was canceled and no other call has resumed it.
    pub(super) fn has_abandoned(&self) -> bool {
        !self.abandoned.lock().is_empty()
    }

    /// Resumes the oldest removal whose caller was canceled. Returns `None` if there is no such
    /// removal.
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
    store
        .put_ignoring_capacity(&[NewItem { name, data }], &WriteFlag::default())
        .await
}
