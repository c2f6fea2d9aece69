//! The task that reads and deletes one item of a simple queue, and hands it to the caller.
//!
//! If the call was canceled, the next call receives the item instead. If the queue's last handle is
//! dropped or the client is closed first, the task puts the item back.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;
use zk_client::__private::{ClientExt as _, PendingItems};
use zk_client::{NodeData, Outcome, ZPathBuf};

use super::{KeyCache, Removed, SPREAD_GROWTH, not_taken};
use crate::error::{Error, ErrorKind};
use crate::operation::WriteFlag;
use crate::queues::consumer::backlog::herd_pause;
use crate::queues::consumer::take::{in_doubt_error, take_item};
use crate::queues::names::Kind;
use crate::queues::store::{ItemStore, NewItem};
use crate::session::{ConnectionMonitor, WaitTimeout};
use crate::sync::Mutex;
use crate::telemetry;
use crate::znode::batch::read_all;
use crate::znode::commit_marker::Deleted;
use crate::znode::is_unreadable;

/// How many cached keys to check in one request after another client has taken the first.
const CHECK_BATCH_KEYS: usize = 128;

/// An item that exists only in this client.
struct RemovedItem {
    /// The node that held the item.
    path: ZPathBuf,
    data: Bytes,
    pending: PendingItems,
}

/// The task that removes one of the cached items.
pub(super) struct Removal {
    pub(super) store: Arc<ItemStore>,
    pub(super) cache: Arc<Mutex<KeyCache>>,
    pub(super) deadline: Arc<WaitTimeout>,
    pub(super) connection: ConnectionMonitor,
    /// A caller or the task takes the result out, and is then responsible for the item.
    pub(super) result: watch::Sender<Mutex<Option<Removed>>>,
}

impl Removal {
    pub(super) fn spawn(self, spread: usize) -> impl Future<Output = Removed> {
        let mut result = self.result.subscribe();
        let path = self.store.path.clone();
        tokio::spawn(async move {
            if let Err(error) = self.run(spread).await {
                let context = "a canceled take failed; its queue item may be lost";
                self.store.client.report_background_error(context, error);
            }
        });
        async move {
            let closed = |_| Error::new(path.as_str(), ErrorKind::Closed);
            loop {
                result.changed().await.map_err(closed)?;
                // There is no result while the task puts the item back.
                let removed = result.borrow().lock().take();
                if let Some(removed) = removed {
                    return Ok(removed?.inspect(|_| telemetry::count_delivery(path.as_path(), 1)));
                }
            }
        }
    }

    /// Removes an item, and puts it back if no caller receives it. Returns an error that no caller
    /// has received.
    async fn run(&self, spread: usize) -> Result<(), Error> {
        let mut put_back = Ok(());
        match self.remove_first(spread).await {
            Ok(Some(item)) => put_back = self.hand_over(item).await,
            Ok(None) => self.publish(Ok(None)),
            Err(error) => self.publish(Err(error)),
        }
        // The receiver is dropped after a caller has taken the result, or with the last handle.
        self.result.closed().await;
        match self.take_result() {
            Some(unreceived) => put_back.and(unreceived).map(drop),
            None => Ok(()),
        }
    }

    fn publish(&self, removed: Removed) {
        self.result.send_replace(Mutex::new(Some(removed)));
    }

    fn take_result(&self) -> Option<Removed> {
        self.result.borrow().lock().take()
    }

    /// Offers `item` to callers until the last handle is dropped or the client closes, and then
    /// puts it back. If that fails, offers it again.
    async fn hand_over(&self, item: RemovedItem) -> Result<(), Error> {
        let RemovedItem {
            path,
            data,
            pending,
        } = item;
        self.publish(Ok(Some(data.clone())));
        tokio::select! {
            biased;
            () = self.result.closed() => {}
            () = self.store.client.closing() => {}
        }
        if self.take_result().is_none() {
            pending.confirm();
            return Ok(());
        }
        let items = [NewItem {
            name: Kind::Simple.item_prefix().into(),
            data: data.clone(),
        }];
        let written = WriteFlag::default();
        let put = self.store.put_ignoring_capacity(&items, &written).await;
        // Either no handle is left that could receive the item, or the client is closing.
        pending.settle(&put);
        match &put {
            Ok(()) => self.publish(Ok(None)),
            Err(error) if error.outcome() == Outcome::NotDone => self.publish(Ok(Some(data))),
            Err(_) => self.publish(Err(in_doubt_error(&path, data))),
        }
        put
    }

    /// Deletes the item that was read as `node`. Returns `None` if another client was faster.
    async fn remove(&self, path: ZPathBuf, node: &NodeData) -> Result<Option<RemovedItem>, Error> {
        let store = &self.store;
        let Some(pending) = store.client.try_pending_items(1) else {
            return Err(Error::new(store.path.as_str(), ErrorKind::Closed));
        };
        // Copy the data so that it does not keep the receive buffer alive.
        let data = Bytes::copy_from_slice(&node.data);
        match take_item(store, &path, &node.stat).await {
            Ok(Deleted::Now) => Ok(Some(RemovedItem {
                path,
                data,
                pending,
            })),
            Ok(Deleted::InDoubt) => Err(in_doubt_error(&path, data)),
            Ok(Deleted::Gone) => {
                pending.confirm();
                Ok(None)
            }
            Err(error) => {
                pending.confirm();
                Err(Error::from_attempt(&store.client, store.path(), error))
            }
        }
    }

    /// Tries the cached items in order. `spread` is the range of the next pause, in round trips.
    async fn remove_first(&self, mut spread: usize) -> Result<Option<RemovedItem>, Error> {
        let store = &self.store;
        let session = self.store.client.session_id();
        loop {
            let Some(key) = self.cache.lock().keys.pop_first() else {
                return Ok(None);
            };
            let path = store.item_path(&key);
            let started = Instant::now();
            match store.client.get_data(&path).send().await {
                // Do not delete the item if no one can receive it, or after a disconnection, when
                // the caller may be long gone. A caller that is still there starts another removal.
                Ok(_)
                    if self.result.is_closed()
                        || !self.connection.has_stayed_connected(session) =>
                {
                    self.cache.lock().keys.insert(key);
                    return Ok(None);
                }
                // The queue was recreated and has reused the name, so earlier items may be missing.
                Ok(node) if node.stat.czxid > self.cache.lock().listed_at => {
                    self.cache.lock().keys.clear();
                }
                Ok(node) => match self.remove(path, &node).await {
                    Ok(Some(item)) => {
                        self.cache.lock().has_won = true;
                        return Ok(Some(item));
                    }
                    Ok(None) => {}
                    Err(error) => {
                        self.cache.lock().keys.insert(key);
                        return Err(error);
                    }
                },
                Err(error) if error.is_no_node() => {}
                Err(error) => {
                    if is_unreadable(&error) {
                        self.cache.lock().unreadable.insert(key);
                    } else {
                        self.cache.lock().keys.insert(key);
                    }
                    return Err(not_taken(store, error));
                }
            }
            self.cache.lock().has_won = false;
            // Only one client can take the first item. The first miss is usually a stale cache, but
            // further misses indicate a herd.
            if spread > 1 && !self.cache.lock().keys.is_empty() {
                let pause = herd_pause(spread, started.elapsed(), fastrand::f64());
                let _ = tokio::time::timeout(pause, self.deadline.expired()).await;
            }
            let checked = self.forget_taken_keys().await;
            checked.map_err(|error| not_taken(store, error))?;
            spread = spread.saturating_mul(SPREAD_GROWTH);
        }
    }

    /// Removes the keys that other clients have taken from the front of the cache.
    ///
    /// Trying them one by one would cost each consumer a request for every item in the queue, and
    /// listing the queue again would transfer all names for every item.
    async fn forget_taken_keys(&self) -> Result<(), zk_client::Error> {
        let store = &self.store;
        loop {
            let front = self
                .cache
                .lock()
                .keys
                .iter()
                .take(CHECK_BATCH_KEYS)
                .cloned()
                .collect::<Vec<_>>();
            if front.is_empty() {
                return Ok(());
            }
            // A multi-read has no `exists`, but an item's list of children is just as small.
            let paths: Vec<_> = front
                .iter()
                .map(|key| store.item_path(key).to_string())
                .collect();
            let reads = read_all::<Vec<String>>(&store.client, &paths).await?;
            let mut cache = self.cache.lock();
            let mut has_found_item = false;
            for (key, read) in front.iter().zip(reads) {
                if read.is_err_and(|error| error.is_no_node()) {
                    cache.keys.remove(key);
                } else {
                    has_found_item = true;
                }
            }
            if has_found_item {
                return Ok(());
            }
        }
    }
}
