//! `SimpleDistributedQueue`: ZooKeeper's own recipe for a queue. Its items are taken out before they are worked on.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use zk_client::{Client, ErrorCode, IntoData, IntoPath, ZPath};

use super::builder::{Queue, QueueBuilder};

use super::consumer::QueueConsumer;
use super::failures::FailureCursor;
use super::names::{ItemKey, Kind};
use super::put::{Put, Shared};
use super::removal::Removals;
use super::store::{NewItem, QueuedItem};
use crate::error::Error;
use crate::kit::connection::ConnectionMonitor;
use crate::kit::wait_timeout::WaitTimeout;
use crate::kit::wait_until;

/// A queue whose items are taken out at once: an item is lost if the process that took it dies. Nothing else is needed for a queue of hints,
/// say; work that must be done belongs into a [`DistributedQueue`](super::DistributedQueue).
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
/// It uses the same nodes as Curator's `SimpleDistributedQueue` and as the queue of ZooKeeper's own recipes, with the bytes of an item and
/// nothing else in them. A clone is the same instance.
#[derive(Clone, Debug)]
#[doc(alias = "Queue")]
pub struct SimpleDistributedQueue {
    shared: Arc<Shared>,
    /// Items that were seen and not tried. All others come behind them.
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
    /// The queue at this path. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](crate::ErrorKind::BadPath): the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        QueueBuilder::new(client, &path.into_path()).build()
    }

    /// The path below which the items are.
    pub fn path(&self) -> ZPath<'_> {
        self.shared.store.path()
    }

    /// Puts an item at the end.
    #[doc(alias = "offer")]
    pub fn put(&self, item: impl IntoData) -> Put<'_> {
        self.put_all([item])
    }

    /// Puts items at the end, all of them in one transaction.
    pub fn put_all(&self, items: impl IntoIterator<Item = impl IntoData>) -> Put<'_> {
        let name: Arc<str> = Kind::Simple.item_prefix().into();
        let items = items.into_iter().map(|item| NewItem {
            name: Arc::clone(&name),
            data: item.into_data(),
        });
        Put::new(&self.shared, items.collect())
    }

    /// Takes the first item, and waits for one if there is none.
    ///
    /// # Errors
    ///
    /// * [`TakeOutcomeUnknown`](crate::ErrorKind::TakeOutcomeUnknown): the session ended while an item was being taken. The error has the item.
    /// * [`Closed`](crate::ErrorKind::Closed); [`Request`](crate::ErrorKind::Request).
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    ///
    /// # Cancellation
    ///
    /// Safe: a delete that has started completes, and its item or error goes to the next call on
    /// this queue or a clone, or to [`take_cancelled`](Self::take_cancelled). If all clones are
    /// dropped first, a background task puts the item back at the end of the queue.
    pub async fn take(&self) -> Result<Bytes, Error> {
        let taken = self.take_with(&WaitTimeout::default()).await?;
        Ok(taken.expect("whoever waits for ever gets an item, or an error"))
    }

    /// Takes the first item, and waits for one for no longer than this. `None`: there was none. Once an item is being taken, the limit does
    /// not stop that.
    ///
    /// # Errors
    ///
    /// As [`take`](Self::take).
    ///
    /// # Cancellation
    ///
    /// As [`take`](Self::take).
    pub async fn take_timeout(&self, timeout: Duration) -> Result<Option<Bytes>, Error> {
        self.take_with(&WaitTimeout::new(timeout)).await
    }

    /// Takes the first item, if there is one.
    ///
    /// # Errors
    ///
    /// As [`take`](Self::take).
    ///
    /// # Cancellation
    ///
    /// As [`take`](Self::take).
    #[doc(alias("remove", "try_take"))]
    pub async fn poll(&self) -> Result<Option<Bytes>, Error> {
        self.take_timeout(Duration::ZERO).await
    }

    /// Returns the next item that a cancelled [`take`](Self::take) has removed; `None` if there is
    /// none. It waits for a delete that is in flight, and starts no new one. Call it until it
    /// returns `None` before closing the client.
    ///
    /// # Errors
    ///
    /// The error that the cancelled call would have returned.
    ///
    /// # Cancellation
    ///
    /// As [`take`](Self::take).
    pub async fn take_cancelled(&self) -> Result<Option<Bytes>, Error> {
        while let Some(removal) = self.removals.resume() {
            if let Some(data) = removal.finish(self.path().as_str()).await? {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    /// Takes items as a stream, and removes each from the queue before delivering it. End it with
    /// [`close`](QueueConsumer::close). [`Delivery::requeue`](super::Delivery::requeue) puts an
    /// item back at the end; acknowledging one does nothing.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with a timer.
    pub fn consume_at_most_once(&self) -> QueueConsumer {
        QueueConsumer::start(&self.shared.store, true)
    }

    /// The first item, which stays in the queue.
    ///
    /// # Errors
    ///
    /// [`Closed`](crate::ErrorKind::Closed); [`Request`](crate::ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "element")]
    pub async fn peek(&self) -> Result<Option<QueuedItem>, Error> {
        self.shared.store.peek().await
    }

    /// The first items in their order, up to so many; they stay in the queue. Each costs a request.
    ///
    /// # Errors
    ///
    /// As [`peek`](Self::peek).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn peek_many(&self, count: usize) -> Result<Vec<QueuedItem>, Error> {
        self.shared.store.peek_many(count).await
    }

    /// How many items there are.
    ///
    /// # Errors
    ///
    /// As [`peek`](Self::peek).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn len(&self) -> Result<u32, Error> {
        self.shared.store.len().await
    }

    /// Whether there is no item.
    ///
    /// # Errors
    ///
    /// As [`peek`](Self::peek).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn is_empty(&self) -> Result<bool, Error> {
        Ok(self.len().await? == 0)
    }

    /// Waits until everything is on the server that was put [in the background](Put::in_background) by this instance and its clones.
    ///
    /// # Errors
    ///
    /// The latest failure that this handle has not reported yet. The items of a failed put are
    /// lost. Every failure is also a
    /// [background error](Client::background_errors).
    ///
    /// Each clone reports a failure once, whichever clone caused it, and so do concurrent calls on
    /// one handle. Give each task its own clone, and flush the one that it put through. A new
    /// clone reports an earlier failure only if no other handle has reported it.
    ///
    /// # Cancellation
    ///
    /// Safe: the next call reports the failure.
    pub async fn flush(&self) -> Result<(), Error> {
        self.failures.report_after(self.shared.flush()).await
    }

    fn lock_cached_keys(&self) -> MutexGuard<'_, BTreeSet<ItemKey>> {
        // Each change is one call.
        self.cached_keys
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    async fn take_with(&self, deadline: &WaitTimeout) -> Result<Option<Bytes>, Error> {
        let store = &self.shared.store;
        loop {
            // Created before the check, so that it misses no later cancellation.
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
                    // One that this client may not read does not keep it from those behind: it is tried again with the next list.
                    if error.code() == Some(ErrorCode::NO_AUTH) {
                        restore.1 = None;
                    }
                    return Err(store.request_error(error));
                }
            };
            // Without the buffer that it was received in.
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

    /// Looks for items; false if there were none for as long as one may wait.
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

/// An item that goes back to its place among the known ones, unless it was taken.
struct RestoreKeyGuard<'q>(&'q SimpleDistributedQueue, Option<ItemKey>);

impl Drop for RestoreKeyGuard<'_> {
    fn drop(&mut self) {
        self.0.lock_cached_keys().extend(self.1.take());
    }
}
