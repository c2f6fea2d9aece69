//! `SimpleDistributedQueue`: the classic ZooKeeper queue recipe.
//!
//! Each item is removed from the queue before it is processed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::coop;
use zk_client::{Client, EventKind, IntoData, IntoPath, OneshotWatch, Outcome, ZPath};

use super::backlog::herd_pause;
use super::builder::{Queue, QueueBuilder, RawQueue};
use super::consumer::{QueueConsumer, Source};
use super::failures::FailureCursor;
use super::names::{ItemKey, Kind};
use super::put::{Put, Shared};
use super::removal::Removals;
use super::serializer::RawBytes;
use super::store::{QueuedItem, list_children};
use crate::error::Error;
use crate::kit::cache::children::is_unreadable;
use crate::kit::session::connection::ConnectionMonitor;
use crate::kit::session::wait_timeout::WaitTimeout;
use crate::operation::{Operation, WriteFlag};
use crate::sync::Mutex;
use crate::telemetry;

/// How many cached keys to check in one request after another client has taken the first.
const CHECK_BATCH_KEYS: usize = 128;
/// The number of retries over which the backoff after a lost race grows to a full [`herd_pause`].
const BACKOFF_STEPS: u32 = 4;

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
/// recipe: each node holds just the raw bytes of one item. There is no room for an attempt
/// count or a redelivery backoff. Clones share the same state.
#[derive(Clone, Debug)]
#[doc(alias = "Queue")]
pub struct SimpleDistributedQueue {
    shared: Arc<Shared>,
    cache: Arc<Mutex<KeyCache>>,
    removals: Arc<Removals>,
    failures: FailureCursor,
}

/// What a queue remembers between takes.
#[derive(Debug, Default)]
struct KeyCache {
    /// The items from the most recent listing that this queue has not tried to remove yet. Items
    /// that were added later sort after all of them.
    keys: BTreeSet<ItemKey>,
    /// The items that could not be read. Each is reported once and then skipped.
    unreadable: BTreeSet<ItemKey>,
    has_reported_wrong_kind: bool,
    /// Whether the last attempt to remove an item succeeded.
    has_won: bool,
}

impl Queue for SimpleDistributedQueue {
    type Item = Bytes;

    fn source(&self) -> Source<Bytes> {
        Source::new(&self.shared.store, &RawBytes)
    }
}

impl RawQueue for SimpleDistributedQueue {
    const KIND: Kind = Kind::Simple;

    fn from_shared(shared: Arc<Shared>) -> Self {
        Self {
            failures: shared.store.failures.cursor(),
            shared,
            cache: Arc::default(),
            removals: Arc::default(),
        }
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
        Put::new(&self.shared, &RawBytes, Kind::Simple.item_prefix(), items)
    }

    /// Removes and returns the first item, waiting for one if the queue is empty.
    ///
    /// # Errors
    ///
    /// * [`TakeOutcomeUnknown`](crate::QueueError::TakeOutcomeUnknown) if the session ended while
    ///   an item was being removed. The error carries the item.
    /// * [`Closed`](crate::ErrorKind::Closed) if the client is closed.
    /// * [`Request`](crate::ErrorKind::Request) if a request fails. An item that cannot be read is
    ///   reported once and then skipped.
    /// * [`WrongKind`](crate::QueueError::WrongKind), once, if all items belong to another type of
    ///   queue.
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
        let taken = self
            .take_with(Some(&WaitTimeout::default()), &WriteFlag::default())
            .await?;
        Ok(taken.expect("a take without a timeout returns an item or an error"))
    }

    /// Removes and returns the first item, waiting up to `timeout` for one to arrive.
    ///
    /// Returns `None` if the queue stays empty.
    ///
    /// # Errors
    ///
    /// Same as [`take`](Self::take), and an [unreachable](Error::is_unreachable) error if no server
    /// responds in time. If its outcome is unknown, an item is being removed as for a canceled
    /// call.
    ///
    /// # Cancellation
    ///
    /// Cancel safe, in the same way as [`take`](Self::take).
    pub async fn take_timeout(&self, timeout: Duration) -> Result<Option<Bytes>, Error> {
        let (deadline, written) = (WaitTimeout::new(timeout), WriteFlag::default());
        let take = self.take_with(Some(&deadline), &written);
        match deadline
            .wait(&self.shared.store.client, self.path().as_str(), take)
            .await
        {
            Ok(item) => Ok(Some(item)),
            Err(error) if error.is_timed_out() => Ok(None),
            Err(error) if error.is_unreachable() && self.removals.has_abandoned() => {
                Err(error.with_outcome(Outcome::Unknown))
            }
            Err(error) => Err(error),
        }
    }

    /// Removes and returns the first item, or returns `None` if the queue is empty.
    ///
    /// # Errors
    ///
    /// Same as [`take_timeout`](Self::take_timeout).
    ///
    /// # Cancellation
    ///
    /// Cancel safe, in the same way as [`take`](Self::take).
    #[doc(alias("remove", "try_take"))]
    pub fn poll(&self) -> Operation<'_, Option<Bytes>> {
        let store = &self.shared.store;
        Operation::staged_write(
            &store.user_client,
            store.path.as_str(),
            |written| async move { self.take_with(None, &written).await },
        )
    }

    /// Recovers an item that was removed from the queue by a canceled call to [`take`](Self::take).
    ///
    /// Returns `None` if there is no such item. This method waits for an in-flight delete to
    /// complete, but never starts a new one. To avoid losing items, call it repeatedly until it
    /// returns `None` before you close the client.
    ///
    /// # Errors
    ///
    /// Returns the error that the canceled call would have returned, or an
    /// [unreachable](Error::is_unreachable) error if the client's retry policy gives up first.
    ///
    /// # Cancellation
    ///
    /// Cancel safe, in the same way as [`take`](Self::take).
    pub fn take_cancelled(&self) -> Operation<'_, Option<Bytes>> {
        let store = &self.shared.store;
        Operation::detached(
            &store.user_client,
            store.path.as_str(),
            self.resume_removals(),
        )
    }

    async fn resume_removals(&self) -> Result<Option<Bytes>, Error> {
        while let Some(removal) = self.removals.resume() {
            if let Some(data) = removal.finish(self.path().as_str()).await? {
                telemetry::count_delivery(self.path(), 1);
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    /// Starts a consumer that removes each item from the queue before delivering it.
    ///
    /// Stop the consumer with [`close`](QueueConsumer::close). Acknowledging an item has no effect,
    /// but [`Delivery::requeue`](super::Delivery::requeue) puts the item back at the end of the
    /// queue. The item cannot store a backoff, so `requeue` then waits for 250 ms instead.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime, or if the runtime's time driver is disabled.
    pub fn consume_at_most_once(&self) -> QueueConsumer {
        QueueConsumer::start(self.source(), true)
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
    pub fn peek(&self) -> Operation<'_, Option<QueuedItem>> {
        self.peek_many(1).and_then(|mut items| Ok(items.pop()))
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
    pub fn peek_many(&self, count: usize) -> Operation<'_, Vec<QueuedItem>> {
        self.shared.read(self.shared.store.peek_many(count))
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
    pub fn len(&self) -> Operation<'_, u32> {
        self.shared.read(self.shared.store.len())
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
    pub fn is_empty(&self) -> Operation<'_, bool> {
        self.len().and_then(|len| Ok(len == 0))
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
    /// If the client's retry policy gives up or the timeout expires, the outcome is unknown,
    /// and the pending work continues in the background.
    ///
    /// To avoid missing errors, give each task its own clone, and have the task call both `put` and
    /// `flush` on that clone.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, the next call returns any pending error.
    pub fn flush(&self) -> Operation<'_, ()> {
        self.shared.flush(&self.failures)
    }

    /// Removes the first item. If the queue is empty, waits until `deadline`, if there is one.
    async fn take_with(
        &self,
        deadline: Option<&WaitTimeout>,
        written: &WriteFlag,
    ) -> Result<Option<Bytes>, Error> {
        let store = &self.shared.store;
        let not_taken = |error| store.request_error(error).with_outcome(Outcome::NotDone);
        coop::consume_budget().await;
        let mut lost_races = 0_u32;
        loop {
            // Register for the notification before checking for canceled calls. Otherwise we could
            // miss a call that is canceled right after the check.
            let abandoned = self.removals.added.notified();
            // A resumed removal may have deleted its item, so its error must keep its outcome.
            let resumed = self.resume_removals().await;
            if let Some(data) = resumed.inspect_err(|_| written.set())? {
                return Ok(Some(data));
            }
            let first = self.cache.lock().keys.pop_first();
            let Some(key) = first else {
                tokio::select! {
                    biased;
                    () = abandoned => continue,
                    found = self.wait_for_items(deadline) => match found? {
                        true => lost_races = 0,
                        false => return Ok(None),
                    },
                }
                continue;
            };
            let item_path = store.item_path(&key);
            let mut restore = RestoreKeyGuard(self, Some(key));
            match store.client.get_data(&item_path).send().await {
                Ok(node) => {
                    // Copy the data so that it does not keep the receive buffer alive.
                    let data = Bytes::copy_from_slice(&node.data);
                    // A read-only server may have served the read. The removal outlives this call,
                    // so it must not start while a timeout would still report "not done".
                    let mut connection = ConnectionMonitor::new(&store.client);
                    connection.wait_connected().await;
                    written.set();
                    let removal = self
                        .removals
                        .start(store, item_path, node.stat.version, data);
                    if let Some(data) = removal.finish(self.path().as_str()).await? {
                        telemetry::count_delivery(self.path(), 1);
                        restore.1 = None;
                        self.cache.lock().has_won = true;
                        return Ok(Some(data));
                    }
                    written.clear();
                }
                Err(error) if error.is_no_node() => {}
                Err(error) => {
                    if is_unreadable(&error) {
                        self.cache.lock().unreadable.extend(restore.1.take());
                    }
                    return Err(not_taken(error));
                }
            }
            restore.1 = None;
            self.cache.lock().has_won = false;
            // Only one client can take the first item. The first miss is usually a stale cache, but
            // further misses indicate a herd.
            if lost_races > 0 && !self.cache.lock().keys.is_empty() {
                let pause = herd_pause(fastrand::usize(..));
                tokio::time::sleep(pause * lost_races.min(BACKOFF_STEPS) / BACKOFF_STEPS).await;
            }
            self.forget_taken_keys().await.map_err(not_taken)?;
            lost_races = lost_races.saturating_add(1);
        }
    }

    /// Removes the keys that other clients have taken from the front of the cache.
    ///
    /// Trying them one by one would cost each consumer a request for every item in the queue, and
    /// listing the queue again would transfer all names for every item.
    async fn forget_taken_keys(&self) -> Result<(), zk_client::Error> {
        let store = &self.shared.store;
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
            let mut multi = store.client.multi_read();
            let reads: Vec<_> = front
                .iter()
                .map(|key| multi.get_children(store.item_path(key)))
                .collect();
            let results = multi.commit().await?;
            let mut cache = self.cache.lock();
            let mut has_found_item = false;
            for (key, read) in front.iter().zip(reads) {
                if results.get(read).is_err_and(|error| error.is_no_node()) {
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

    /// Refills the key cache. Returns `false` if the queue is still empty at `deadline`.
    async fn wait_for_items(&self, deadline: Option<&WaitTimeout>) -> Result<bool, Error> {
        let store = &self.shared.store;
        let failed = |error| store.request_error(error).with_outcome(Outcome::NotDone);
        let names = list_children(&store.client, &store.path).await;
        if self.refill(names.map_err(failed)?).await? {
            return Ok(true);
        }
        let Some(deadline) = deadline.filter(|deadline| !deadline.is_expired()) else {
            return Ok(false);
        };
        let mut has_woken = false;
        loop {
            let (names, changed) = self.watch_children().await.map_err(failed)?;
            if self.refill(names).await? {
                return Ok(true);
            }
            // Another client took the item that ended the previous wait.
            self.cache.lock().has_won &= !has_woken;
            let event = tokio::select! {
                biased;
                () = deadline.expired() => None,
                event = changed => Some(event),
            };
            let mut connection = ConnectionMonitor::new(&store.client);
            if event
                .as_ref()
                .is_none_or(|event| event.kind == EventKind::Closed)
            {
                // The queue is known to be empty only while the client is connected.
                connection.wait_connected().await;
            }
            if event.is_none() {
                return Ok(false);
            }
            has_woken = true;
            if !self.cache.lock().has_won {
                tokio::select! {
                    biased;
                    () = deadline.expired() => {}
                    () = tokio::time::sleep(herd_pause(fastrand::usize(..))) => {}
                }
            }
        }
    }

    /// Lists the queue's children and watches them. If the path is missing, watches its creation.
    async fn watch_children(&self) -> Result<(Vec<String>, OneshotWatch), zk_client::Error> {
        let (client, path) = (&self.shared.store.client, self.path());
        loop {
            match client.get_children(path).watch().send().await {
                Ok((children, changed)) => return Ok((children.names, changed)),
                Err(error) if error.is_no_node() => {}
                Err(error) => return Err(error),
            }
            if let (None, created) = client.exists(path).watch().send().await? {
                return Ok((Vec::new(), created));
            }
        }
    }

    /// Caches the items among `names`. Returns `false` if there are none.
    async fn refill(&self, names: Vec<String>) -> Result<bool, Error> {
        let mut listing = self.shared.store.parse_names(names).await;
        let mut cache = self.cache.lock();
        cache.unreadable.retain(|key| listing.keys.remove(key));
        if !listing.keys.is_empty() {
            cache.keys.append(&mut listing.keys);
            return Ok(true);
        }
        match listing.wrong_kind {
            Some(error) if !std::mem::replace(&mut cache.has_reported_wrong_kind, true) => {
                Err(error)
            }
            _ => Ok(false),
        }
    }
}

/// A guard that puts an item's key back in the cache when dropped.
///
/// Set the key to `None` to disarm the guard.
struct RestoreKeyGuard<'q>(&'q SimpleDistributedQueue, Option<ItemKey>);

impl Drop for RestoreKeyGuard<'_> {
    fn drop(&mut self) {
        self.0.cache.lock().keys.extend(self.1.take());
    }
}
