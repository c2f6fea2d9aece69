//! `SimpleDistributedQueue`: the classic ZooKeeper queue recipe.
//!
//! Each item is removed from the queue before it is processed.

use std::collections::BTreeSet;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use zk_client::{Client, ErrorCode, IntoData, IntoPath, ZPath};

use super::builder::{Queue, QueueBuilder};
use crate::sync::Mutex;

use super::consumer::QueueConsumer;
use super::failures::FailureCursor;
use super::names::{ItemKey, Kind};
use super::put::{Put, Shared};
use super::removal::Removals;
use super::store::{NewItem, QueuedItem};
use crate::error::Error;
use crate::kit::cache::wait_until;
use crate::kit::session::connection::ConnectionMonitor;
use crate::kit::session::wait_timeout::WaitTimeout;

/// A queue with at-most-once delivery.
///
/// Taking an item removes it immediately, so the item is lost if the consumer then crashes. This is
/// fine for best-effort messages such as hints. For work that must not be lost, use a
/// [`DistributedQueue`](super::DistributedQueue).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::SimpleDistributedQueue;
///
/// let hints = SimpleDistributedQueue::new(&client, "/hints")?;
/// hints.put("the cache is cold").await?;
/// assert_eq!(hints.take().await?, "the cache is cold");
/// assert_eq!(hints.poll().await?, None);
/// # Ok(()) }
/// ```
///
/// Uses the same node layout as Curator's `SimpleDistributedQueue` and ZooKeeper's own queue
/// recipe: each node holds just the raw bytes of one item. Clones share the same state.
#[derive(Clone, Debug)]
#[doc(alias = "Queue")]
pub struct SimpleDistributedQueue {
    shared: Arc<Shared>,
    /// The cached keys of items that this queue has not tried to remove yet.
    ///
    /// The keys come from the most recent listing of the queue's children. Items that were added
    /// later sort after all cached keys.
    cached_keys: Arc<Mutex<BTreeSet<ItemKey>>>,
    removals: Arc<Removals>,
    failures: FailureCursor,
}

impl Queue for SimpleDistributedQueue {
    const KIND: Kind = Kind::Simple;

    fn from_shared(shared: Arc<Shared>) -> Self {
        Self {
            failures: shared.store.failures.cursor(),
            shared,
            cached_keys: Arc::default(),
            removals: Arc::default(),
        }
    }

    fn shared(&self) -> &Shared {
        &self.shared
    }
}

impl SimpleDistributedQueue {
    /// Creates a handle to the queue at `path` without contacting the server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](crate::ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        QueueBuilder::new(client, &path.into_path()).build()
    }

    /// Returns the parent path of the queue's items.
    pub fn path(&self) -> ZPath<'_> {
        self.shared.store.path()
    }

    /// Appends an item to the queue.
    #[doc(alias = "offer")]
    pub fn put(&self, item: impl IntoData) -> Put<'_> {
        self.put_all([item])
    }

    /// Appends several items to the queue in a single transaction.
    pub fn put_all(&self, items: impl IntoIterator<Item = impl IntoData>) -> Put<'_> {
        let name: Arc<str> = Kind::Simple.item_prefix().into();
        let items = items.into_iter().map(|item| NewItem {
            name: Arc::clone(&name),
            data: item.into_data(),
        });
        Put::new(&self.shared, items.collect())
    }

    /// Removes and returns the first item, waiting for one if the queue is empty.
    ///
    /// # Errors
    ///
    /// * [`TakeOutcomeUnknown`](crate::QueueError::TakeOutcomeUnknown) if the session ended while
    ///   an item was being removed. The error carries the item.
    /// * [`Closed`](crate::ErrorKind::Closed) if the client is closed.
    /// * [`Request`](crate::ErrorKind::Request) if a request fails.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped after the delete has started, the delete still runs to
    /// completion. Its result is returned by the next call to `take` or
    /// [`take_cancelled`](Self::take_cancelled) on any clone of this queue. If all clones are
    /// dropped before such a call, a background task puts the item back at the end of the queue.
    pub async fn take(&self) -> Result<Bytes, Error> {
        let taken = self.take_with(&WaitTimeout::default()).await?;
        Ok(taken.expect("a take without a timeout returns an item or an error"))
    }

    /// Removes and returns the first item, waiting up to `timeout` for one to arrive.
    ///
    /// Returns `None` on timeout. The timeout does not interrupt a removal that has already
    /// started.
    ///
    /// # Errors
    ///
    /// Same as [`take`](Self::take).
    ///
    /// # Cancellation
    ///
    /// Cancel safe, in the same way as [`take`](Self::take).
    pub async fn take_timeout(&self, timeout: Duration) -> Result<Option<Bytes>, Error> {
        self.take_with(&WaitTimeout::new(timeout)).await
    }

    /// Removes and returns the first item, or returns `None` if the queue is empty.
    ///
    /// # Errors
    ///
    /// Same as [`take`](Self::take).
    ///
    /// # Cancellation
    ///
    /// Cancel safe, in the same way as [`take`](Self::take).
    #[doc(alias("remove", "try_take"))]
    pub async fn poll(&self) -> Result<Option<Bytes>, Error> {
        self.take_timeout(Duration::ZERO).await
    }

    /// Recovers an item that was removed from the queue by a canceled call to [`take`](Self::take).
    ///
    /// Returns `None` if there is no such item. This method waits for an in-flight delete to
    /// complete, but never starts a new one. To avoid losing items, call it repeatedly until it
    /// returns `None` before you close the client.
    ///
    /// # Errors
    ///
    /// Returns the error that the canceled call would have returned.
    ///
    /// # Cancellation
    ///
    /// Cancel safe, in the same way as [`take`](Self::take).
    pub async fn take_cancelled(&self) -> Result<Option<Bytes>, Error> {
        while let Some(removal) = self.removals.resume() {
            if let Some(data) = removal.finish(self.path().as_str()).await? {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    /// Starts a consumer that removes each item from the queue before delivering it.
    ///
    /// Stop the consumer with [`close`](QueueConsumer::close). Acknowledging an item has no effect,
    /// but [`Delivery::requeue`](super::Delivery::requeue) puts the item back at the end of the
    /// queue.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime, or if the runtime's time driver is disabled.
    pub fn consume_at_most_once(&self) -> QueueConsumer {
        QueueConsumer::start(&self.shared.store, true)
    }

    /// Returns the first item without removing it, or `None` if the queue is empty.
    ///
    /// # Errors
    ///
    /// Returns [`Closed`](crate::ErrorKind::Closed) if the client is closed, or
    /// [`Request`](crate::ErrorKind::Request) if a request fails.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "element")]
    pub async fn peek(&self) -> Result<Option<QueuedItem>, Error> {
        self.shared.store.peek().await
    }

    /// Returns up to `count` items from the front of the queue, in order, without removing them.
    ///
    /// Sends one request per item.
    ///
    /// # Errors
    ///
    /// Same as [`peek`](Self::peek).
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn peek_many(&self, count: usize) -> Result<Vec<QueuedItem>, Error> {
        self.shared.store.peek_many(count).await
    }

    /// Returns the number of items in the queue.
    ///
    /// # Errors
    ///
    /// Same as [`peek`](Self::peek).
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn len(&self) -> Result<u32, Error> {
        self.shared.store.len().await
    }

    /// Returns `true` if the queue has no items.
    ///
    /// # Errors
    ///
    /// Same as [`peek`](Self::peek).
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub async fn is_empty(&self) -> Result<bool, Error> {
        Ok(self.len().await? == 0)
    }

    /// Waits for all [background puts](Put::in_background) made through this queue and its clones
    /// to complete.
    ///
    /// # Errors
    ///
    /// Returns the most recent error that this handle has not returned yet. If a put fails, its
    /// items are lost. Every failure is also reported as a [background
    /// error](Client::background_errors).
    ///
    /// Each clone of the queue returns a given error once, even if a different clone started the
    /// failed put. Concurrent calls on the same handle all return the error. A clone that is
    /// created after the failure returns the error only if no other handle has returned it yet.
    ///
    /// To avoid missing errors, give each task its own clone, and have the task call both `put` and
    /// `flush` on that clone.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, the next call returns any pending error.
    pub async fn flush(&self) -> Result<(), Error> {
        self.failures.report_after(self.shared.flush()).await
    }

    fn lock_cached_keys(&self) -> MutexGuard<'_, BTreeSet<ItemKey>> {
        self.cached_keys.lock()
    }

    async fn take_with(&self, deadline: &WaitTimeout) -> Result<Option<Bytes>, Error> {
        let store = &self.shared.store;
        loop {
            // Register for the notification before checking for canceled calls. Otherwise we could
            // miss a call that is canceled right after the check.
            let abandoned = self.removals.added.notified();
            let cancelled =
                deadline.run(ConnectionMonitor::new(&store.client), self.take_cancelled());
            match cancelled.await.transpose()? {
                Some(None) => {}
                taken => return Ok(taken.flatten()),
            }
            let first = self.lock_cached_keys().pop_first();
            let Some(key) = first else {
                let connection = ConnectionMonitor::new(&store.client);
                let found = tokio::select! {
                    biased;
                    () = abandoned => continue,
                    found = deadline.run(connection, self.wait_for_items(deadline)) => found,
                };
                match found.transpose()? {
                    Some(true) => continue,
                    _ => return Ok(None),
                }
            };
            let (client, item_path) = (&store.client, store.item_path(&key));
            let mut restore = RestoreKeyGuard(self, Some(key));
            let node = match client.get_data(&item_path).send().await {
                Ok(node) => node,
                Err(error) if error.is_no_node() => {
                    restore.1 = None;
                    continue;
                }
                Err(error) => {
                    // Skip an unreadable item so that it does not block the items after it. It is
                    // retried after the next listing.
                    if error.code() == Some(ErrorCode::NO_AUTH) {
                        restore.1 = None;
                    }
                    return Err(store.request_error(error));
                }
            };
            // Copy the data so that it does not keep the receive buffer alive.
            let data = Bytes::copy_from_slice(&node.data);
            let removal = self
                .removals
                .start(store, item_path, node.stat.version, data);
            let taken = removal.finish(self.path().as_str()).await?;
            restore.1 = None;
            if taken.is_some() {
                return Ok(taken);
            }
        }
    }

    /// Refills the key cache, waiting for items if the queue is empty. Returns `false` on timeout.
    async fn wait_for_items(&self, deadline: &WaitTimeout) -> Result<bool, Error> {
        let store = &self.shared.store;
        let mut keys = store.list_keys(&store.client).await?;
        if keys.is_empty() {
            if deadline.is_expired() {
                return Ok(false);
            }
            let non_empty = wait_until::children(&store.client, store.path(), |names| {
                let keys = names.iter().filter_map(|name| Kind::Simple.parse_key(name));
                let keys: BTreeSet<_> = keys.collect();
                (!keys.is_empty()).then_some(keys)
            });
            keys = tokio::select! {
                biased;
                non_empty = non_empty => non_empty.map_err(|error| Error::from_attempt(store.path(), error))?,
                () = deadline.expired() => return Ok(false),
            };
        }
        self.lock_cached_keys().extend(keys);
        Ok(true)
    }
}

/// A guard that puts an item's key back in the cache when dropped.
///
/// Set the key to `None` to disarm the guard.
struct RestoreKeyGuard<'q>(&'q SimpleDistributedQueue, Option<ItemKey>);

impl Drop for RestoreKeyGuard<'_> {
    fn drop(&mut self) {
        self.0.lock_cached_keys().extend(self.1.take());
    }
}
