//! `QueueSharder`: a queue that is split into shards.
//!
//! Sharding lets a queue hold more items than a single parent node can.
//!
//! Each child of the path is a separate queue, called a *shard*. A background task tracks the
//! shards and periodically counts their items. All sharders that use the same path elect a leader,
//! which creates a new shard when all shards are full.

use std::any::Any;
use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use tokio::sync::watch;
use zk_client::__private::ClientExt as _;
use zk_client::__private::protected::random_id;
use zk_client::{Client, IntoPath, OneshotWatch, ZPath, ZPathBuf};

use super::builder::{Queue, QueueBuilder, RawQueue};
use super::consumer::delivery::Delivery;
use super::consumer::stream::{Consumer, Received, RoundRobin, typed, typed_all};
use super::consumer::{DeliveryMode, Source};
use super::kinds::DistributedQueue;
use super::store::create_path;
use crate::error::{Error, ErrorKind};
use crate::leader::LeaderLatch;
use crate::operation::Operation;
use crate::session::backoff::{Backoff, pause};
use crate::session::with_unlimited_retry;
use crate::stream::Changes;
use crate::znode::{child_path, validate_path};

/// A queue that spreads its items across several underlying queues (shards) of the same type.
///
/// Uses the same node layout as Curator's `QueueSharder`.
///
/// Listing a queue returns the names of all its items in a single reply. By default, Java clients
/// accept replies of up to 1 MB (about 50,000 names) and this client accepts [64
/// MiB](zk_client::ClientBuilder::max_reply_bytes). A queue that grows past this limit can no
/// longer be consumed, so either shard it or bound it with [`max_items`](QueueBuilder::max_items).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::DistributedQueue;
/// use zk_recipes::queues::QueueSharder;
///
/// let jobs = QueueSharder::<DistributedQueue>::builder(&client, "/jobs").start()?;
/// jobs.queue().await?.put("17.png").await?;
///
/// let mut consumer = jobs.consume(); // consumes from all shards
/// let job = consumer.next().await.ok_or("the client is closed")??;
/// job.ack().await?;
/// # Ok(()) }
/// ```
///
/// Every child of the sharder's path is treated as a shard. The exceptions are the leader, lock and
/// dead-letter paths and their ancestors. Do not reuse the path of a queue that has items. All
/// shards share the dead-letter path `<path>-dead-letters`. Items are not ordered across shards.
///
/// Java programs that share the queue must use the same lock and leader paths. By default, each
/// shard's `lockPath` is `<path>-locks/<shard>`, and the leader path is `<path>-leader`. Use the
/// [builder](Self::builder) to change these paths.
///
/// Clones share one background task, which stops when the last clone is dropped. Consumers and
/// queues obtained from the sharder keep working after that.
#[derive(Clone)]
pub struct QueueSharder<Q> {
    sharder: Sharder,
    queue: PhantomData<fn() -> Q>,
}

/// A [`QueueSharder`] without its queue type.
#[derive(Clone)]
struct Sharder {
    client: Client,
    path: ZPathBuf,
    /// The background task stops when the last receiver is dropped.
    shards: watch::Receiver<Shards>,
    threshold: u32,
}

/// The state published by the background task.
#[derive(Clone)]
struct Shards {
    list: Vec<Shard>,
    /// The error from the last refresh, if it failed.
    error: Option<Error>,
}

#[derive(Clone)]
struct Shard<Q = AnyQueue> {
    name: String,
    queue: Q,
    /// The number of items at the last refresh.
    item_count: u32,
}

/// A queue whose type is hidden, so that the sharder is compiled only once.
#[derive(Clone)]
struct AnyQueue {
    queue: Arc<dyn Any + Send + Sync>,
    source: Source,
}

impl AnyQueue {
    fn new<Q: Queue>(queue: Q) -> Self {
        let source = queue.source();
        Self {
            queue: Arc::new(queue),
            source,
        }
    }

    fn typed<Q: Queue>(&self) -> Q {
        let queue = self.queue.downcast_ref::<Q>();
        queue
            .expect("a sharder has its allocator's queue type")
            .clone()
    }
}

impl<Q> fmt::Debug for QueueSharder<Q> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueSharder")
            .field("path", &self.sharder.path)
            .field("shards", &self.sharder.shards.borrow().list.len())
            .finish_non_exhaustive()
    }
}

impl<Q: RawQueue> QueueSharder<Q> {
    /// Returns a builder for a sharder whose shards are the children of `path`.
    pub fn builder<'p>(client: &Client, path: impl IntoPath<'p>) -> QueueSharderBuilder<Q> {
        let path = path.into_path();
        let options = Options {
            client: client.clone(),
            lock_path: format!("{path}-locks"),
            leader_path: format!("{path}-leader"),
            path: path.into_owned(),
            threshold: 10_000,
            max_queues: 10,
            interval: Duration::from_secs(30),
            allocator: Arc::new(|shard| shard.cast::<Q>().build().map(AnyQueue::new)),
        };
        QueueSharderBuilder {
            options,
            queue: PhantomData,
        }
    }
}

impl<Q: Queue> QueueSharder<Q> {
    /// Returns the parent path of the shards.
    pub fn path(&self) -> ZPath<'_> {
        self.sharder.path.as_path()
    }

    /// Selects a shard for adding new items.
    ///
    /// This picks a random shard that is not full. If all shards are full, it picks any shard.
    /// Shards fill up over time, so call this method periodically instead of reusing the same
    /// shard.
    ///
    /// # Errors
    ///
    /// * [`Request`](ErrorKind::Request) if no shard is known yet and the server rejected the
    ///   request to list the shards or create one, or the client's retry policy gave up.
    /// * The error from the [allocator](QueueSharderBuilder::allocator), if it failed.
    /// * [`Closed`](ErrorKind::Closed) if the client is closed.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "getQueue")]
    pub fn queue(&self) -> Operation<'_, Q> {
        self.sharder.queue().and_then(|queue| Ok(queue.typed()))
    }

    /// Returns all currently known shards.
    ///
    /// The result [may be stale](crate#stale-reads).
    #[doc(alias("getQueuePaths", "getShardQty"))]
    pub fn queues(&self) -> Vec<Q> {
        let shards = self.sharder.shards.borrow();
        shards
            .list
            .iter()
            .map(|shard| shard.queue.typed())
            .collect()
    }

    /// Starts consuming items from all shards, including shards created later.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime, or if the runtime's time driver is disabled.
    pub fn consume<T: Send + 'static>(&self) -> ShardedConsumer<T>
    where
        Q: Queue<Item = T>,
    {
        ShardedConsumer {
            consumers: self.sharder.consume(),
            item: PhantomData,
        }
    }
}

impl Sharder {
    fn queue(&self) -> Operation<'_, AnyQueue> {
        Operation::read(&self.client, self.path.as_str(), self.select_shard())
    }

    async fn select_shard(&self) -> Result<AnyQueue, Error> {
        let mut shards = self.shards.clone();
        let is_ready = |shards: &Shards| !shards.list.is_empty() || shards.error.is_some();
        let Ok(shards) = shards.wait_for(is_ready).await else {
            return Err(Error::closed(&self.client, &self.path));
        };
        let random = fastrand::u32(..) as usize;
        match choose(&shards.list, self.threshold, random) {
            Some(shard) => Ok(shard.queue.clone()),
            None => Err(shards
                .error
                .clone()
                .expect("an error is always set if the shard list is empty after `wait_for`")),
        }
    }

    fn consume(&self) -> ShardConsumers {
        let mut shards = self.shards.clone();
        shards.mark_changed();
        let changes = Changes::new(shards, |mut shards| async move {
            shards.changed().await.ok()?;
            let Shards { list, error } = shards.borrow().clone();
            let sources = list
                .iter()
                .map(|shard| shard.queue.source.clone())
                .collect();
            Some(((sources, error), shards))
        });
        ShardConsumers {
            client: self.client.clone(),
            path: self.path.clone(),
            changes: Some(changes),
            consumers: RoundRobin::default(),
        }
    }
}

/// Picks a shard that has fewer than `threshold` items, or any shard if all are full.
fn choose<Q>(shards: &[Shard<Q>], threshold: u32, random: usize) -> Option<&Shard<Q>> {
    if shards.is_empty() {
        return None;
    }
    let non_full: Vec<_> = shards
        .iter()
        .filter(|shard| shard.item_count < threshold)
        .collect();
    if non_full.is_empty() {
        return Some(&shards[random % shards.len()]);
    }
    Some(non_full[random % non_full.len()])
}

/// A builder for a [`QueueSharder`].
#[derive(Clone)]
#[must_use = "a builder does nothing until it is started"]
#[doc(alias = "QueueSharderPolicies")]
pub struct QueueSharderBuilder<Q> {
    options: Options,
    queue: PhantomData<fn() -> Q>,
}

#[derive(Clone)]
struct Options {
    client: Client,
    path: String,
    lock_path: String,
    leader_path: String,
    threshold: u32,
    max_queues: usize,
    interval: Duration,
    allocator: Allocator,
}

/// A function that builds the queue handle for a shard.
type Allocator =
    Arc<dyn Fn(QueueBuilder<DistributedQueue>) -> Result<AnyQueue, Error> + Send + Sync>;

impl<Q> fmt::Debug for QueueSharderBuilder<Q> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueSharderBuilder")
            .field("path", &self.options.path)
            .field("threshold", &self.options.threshold)
            .field("max_queues", &self.options.max_queues)
            .finish_non_exhaustive()
    }
}

impl<Q: RawQueue> QueueSharderBuilder<Q> {
    /// Sets the function that builds each shard's queue, for example to set a delivery limit or to
    /// make the shards typed.
    ///
    /// The function receives a builder whose paths are already set. Options such as
    /// [`prefetch`](QueueBuilder::prefetch) apply to each shard separately.
    ///
    /// ```
    /// # fn example(client: &zk_client::Client) -> Result<(), zk_recipes::Error> {
    /// use zk_recipes::DistributedQueue;
    /// use zk_recipes::queues::QueueSharder;
    ///
    /// let jobs = QueueSharder::<DistributedQueue>::builder(client, "/jobs")
    ///     .allocator(|shard| shard.max_deliveries(5).build())
    ///     .start()?;
    /// # Ok(()) }
    /// ```
    #[doc(alias = "QueueAllocator")]
    pub fn allocator<R: Queue>(
        self,
        build: impl Fn(QueueBuilder<Q>) -> Result<R, Error> + Send + Sync + 'static,
    ) -> QueueSharderBuilder<R> {
        let allocator: Allocator = Arc::new(move |shard| build(shard.cast()).map(AnyQueue::new));
        QueueSharderBuilder {
            options: Options {
                allocator,
                ..self.options
            },
            queue: PhantomData,
        }
    }
}

impl<Q: Queue> QueueSharderBuilder<Q> {
    /// Sets the path under which the shards store their locks. Defaults to `<path>-locks`.
    ///
    /// Each shard uses a child of this path as its [`lock_path`](QueueBuilder::lock_path).
    pub fn lock_path<'p>(mut self, path: impl IntoPath<'p>) -> Self {
        self.options.lock_path = path.into_path().into_owned();
        self
    }

    /// Sets the path used for leader election. Defaults to `<path>-leader`.
    ///
    /// The elected sharder is responsible for adding new shards.
    #[doc(alias = "leaderPath")]
    pub fn leader_path<'p>(mut self, path: impl IntoPath<'p>) -> Self {
        self.options.leader_path = path.into_path().into_owned();
        self
    }

    /// Sets the number of items at which a shard counts as full. Defaults to 10,000.
    ///
    /// A new shard is created when all shards are full.
    #[doc(alias = "newQueueThreshold")]
    pub fn threshold(mut self, items: u32) -> Self {
        self.options.threshold = items;
        self
    }

    /// Sets the maximum number of shards. Defaults to 10.
    #[doc(alias = "maxQueues")]
    pub fn max_queues(mut self, queues: usize) -> Self {
        self.options.max_queues = queues;
        self
    }

    /// Sets how often the items in each shard are counted. Defaults to 30 seconds.
    #[doc(alias = "thresholdCheckMs")]
    pub fn interval(mut self, interval: Duration) -> Self {
        self.options.interval = interval;
        self
    }

    /// Starts the sharder, which creates the first shard if none exists.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](ErrorKind::BadPath) if one of the paths is malformed.
    /// * [`InvalidArgument`](ErrorKind::InvalidArgument) if the threshold, the maximum number of
    ///   shards or the interval is zero.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime, or if the runtime's time driver is disabled.
    pub fn start(self) -> Result<QueueSharder<Q>, Error> {
        Ok(QueueSharder {
            sharder: self.options.start()?,
            queue: PhantomData,
        })
    }
}

impl Options {
    fn start(self) -> Result<Sharder, Error> {
        let path = validate_path(&self.path)?;
        let lock_path = validate_path(&self.lock_path)?;
        if self.threshold == 0 || self.max_queues == 0 || self.interval.is_zero() {
            let reason = "a sharder's threshold, max_queues and interval must be positive";
            return Err(Error::new(self.path, ErrorKind::InvalidArgument(reason)));
        }
        let (shards_tx, shards) = watch::channel(Shards {
            list: Vec::new(),
            error: None,
        });
        let sharder = Sharder {
            client: self.client.clone(),
            path: path.clone(),
            shards,
            threshold: self.threshold,
        };
        let task = SharderTask {
            client: with_unlimited_retry(&self.client),
            latch: LeaderLatch::builder(&self.client, &self.leader_path).start()?,
            path,
            lock_path,
            options: self,
            shards_tx,
        };
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = task.shards_tx.closed() => {}
                () = task.run() => {}
            }
        });
        Ok(sharder)
    }
}

/// The background task that tracks the shards and creates new ones.
struct SharderTask {
    client: Client,
    path: ZPathBuf,
    lock_path: ZPathBuf,
    options: Options,
    latch: LeaderLatch,
    shards_tx: watch::Sender<Shards>,
}

impl SharderTask {
    async fn run(&self) {
        let mut backoff = Backoff::new();
        loop {
            match self.refresh().await {
                Ok(changed) => {
                    backoff.reset();
                    let _ = tokio::time::timeout(self.options.interval, changed).await;
                }
                Err(error) => {
                    // Closing the client is an ordinary way to stop a sharder.
                    if !error.is_closed() {
                        let context = "failed to refresh the list of queue shards";
                        self.client.report_background_error(context, error.clone());
                    }
                    self.shards_tx
                        .send_modify(|shards| shards.error = Some(error));
                    if !pause(&self.client, backoff.next_delay()).await {
                        let error = Error::closed(&self.client, &self.path);
                        self.shards_tx
                            .send_modify(|shards| shards.error = Some(error));
                        return;
                    }
                }
            }
        }
    }

    /// Lists the shards, counts their items, and creates a new shard if needed.
    async fn refresh(&self) -> Result<OneshotWatch, Error> {
        let failed =
            |error| Error::from_client(&self.path, error).with_outcome(zk_client::Outcome::NotDone);
        let (names, changed) = loop {
            match self.client.get_children(&self.path).watch().send().await {
                Ok((mut children, changed)) => {
                    children.names.retain(|name| self.is_shard(name));
                    if !children.names.is_empty() {
                        break (children.names, changed);
                    }
                }
                Err(error) if error.is_no_node() => {}
                Err(error) => return Err(failed(error)),
            }
            self.create_shard().await.map_err(failed)?;
        };
        let previous = self.shards_tx.borrow().list.clone();
        let mut shards = Vec::new();
        let mut refusal = None;
        for name in names {
            let path = child_path(self.path.as_path(), &name);
            let item_count = match self.client.exists(&path).send().await {
                Ok(Some(stat)) => stat.num_children.try_into().unwrap_or_default(),
                Ok(None) => continue,
                Err(error) if error.is_no_auth() => {
                    tracing::warn!(path, %error, "skipping unreadable queue shard");
                    refusal = Some(error);
                    continue;
                }
                Err(error) => return Err(failed(error)),
            };
            let builder = QueueBuilder::new(&self.options.client, &path)
                .lock_path(child_path(self.lock_path.as_path(), &name))
                .dead_letter_path(dead_letter_path(&self.path));
            let queue = match previous.iter().find(|shard| shard.name == name) {
                Some(shard) => shard.queue.clone(),
                None => (self.options.allocator)(builder)?,
            };
            shards.push(Shard {
                name,
                queue,
                item_count,
            });
        }
        if shards.is_empty()
            && let Some(error) = refusal
        {
            return Err(failed(error));
        }
        let is_full = shards
            .iter()
            .all(|shard| shard.item_count >= self.options.threshold);
        if is_full && self.latch.is_leading() {
            if shards.len() < self.options.max_queues {
                self.create_shard().await.map_err(failed)?;
            } else {
                tracing::warn!(
                    path = %self.path,
                    shards = shards.len(),
                    threshold = self.options.threshold,
                    "all queue shards are full; cannot add a shard because max_queues has been \
                     reached"
                );
            }
        }
        self.shards_tx.send_replace(Shards {
            list: shards,
            error: None,
        });
        Ok(changed)
    }

    /// Returns `true` if the child `name` is a shard.
    ///
    /// A child is not a shard if it is the lock, leader or dead-letter path, or an ancestor of one
    /// of those paths.
    fn is_shard(&self, name: &str) -> bool {
        let shard = child_path(self.path.as_path(), name);
        let is_ancestor_or_self = |path: &str| {
            let suffix = path.strip_prefix(&shard);
            suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with('/'))
        };
        let options = &self.options;
        !is_ancestor_or_self(&options.lock_path)
            && !is_ancestor_or_self(&options.leader_path)
            && !is_ancestor_or_self(&dead_letter_path(&self.path))
    }

    async fn create_shard(&self) -> Result<(), zk_client::Error> {
        let path = child_path(self.path.as_path(), &format!("queue-{}", random_id()));
        let path = ZPathBuf::new(path).expect("`queue-<uuid>` is a valid node name");
        create_path(&self.client, &path).await
    }
}

/// Returns the dead-letter path shared by all shards.
fn dead_letter_path(path: &ZPathBuf) -> String {
    format!("{path}-dead-letters")
}

/// A stream of the current shards, each time with the error from the last refresh.
type ShardChanges = Changes<(Vec<Source>, Option<Error>)>;

/// A consumer that receives items from all shards, returned by [`QueueSharder::consume`].
///
/// It takes items from the non-empty shards in round-robin order, and claims in only one shard at a
/// time. In all other respects, it behaves like a [`QueueConsumer`](super::QueueConsumer).
#[must_use = "dropping a consumer stops it from taking items"]
pub struct ShardedConsumer<T = Bytes> {
    consumers: ShardConsumers,
    item: PhantomData<fn() -> T>,
}

/// A [`ShardedConsumer`] without its item type.
struct ShardConsumers {
    client: Client,
    path: ZPathBuf,
    changes: Option<ShardChanges>,
    consumers: RoundRobin,
}

impl<T> fmt::Debug for ShardedConsumer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardedConsumer")
            .field("path", &self.consumers.path)
            .field("shards", &self.consumers.consumers.0.len())
            .finish_non_exhaustive()
    }
}

impl<T: Send + 'static> ShardedConsumer<T> {
    /// Waits for the next item from any shard.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future does not lose an item.
    pub async fn next(&mut self) -> Option<Result<Delivery<T>, Error>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// Stops the consumer and releases its undelivered items, like
    /// [`QueueConsumer::close`](super::QueueConsumer::close).
    ///
    /// # Errors
    ///
    /// See [`QueueConsumer::close`](super::QueueConsumer::close).
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn close(&mut self) -> Operation<'_, Vec<Result<Delivery<T>, Error>>> {
        self.consumers.close().and_then(typed_all)
    }
}

impl ShardConsumers {
    fn close(&mut self) -> Operation<'_, Vec<Received>> {
        let changes = &mut self.changes;
        let consumers = &self.consumers;
        Operation::shutdown(&self.client, self.path.as_str(), async move {
            *changes = None;
            Ok(consumers.stop().await)
        })
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Received>> {
        while let Some(changes) = &mut self.changes
            && let Poll::Ready(change) = Pin::new(changes).poll_next(cx)
        {
            let Some((sources, error)) = change else {
                self.changes = None;
                break;
            };
            let consumers = &mut self.consumers.0;
            // A consumer that has stopped with an error gets another try.
            consumers.retain(|consumer| !consumer.buffer.is_exhausted());
            for source in sources {
                let has_consumer = consumers
                    .iter()
                    .any(|consumer| consumer.store.path == source.store.path);
                if !has_consumer {
                    consumers.push_back(Consumer::start(source, DeliveryMode::AtLeastOnce));
                }
            }
            if consumers.is_empty()
                && let Some(error) = error
            {
                return Poll::Ready(Some(Err(error)));
            }
        }
        match ready!(self.consumers.poll(cx)) {
            // More shards may be added.
            None if self.changes.is_some() => Poll::Pending,
            next => Poll::Ready(next),
        }
    }
}

impl<T: Send + 'static> Stream for ShardedConsumer<T> {
    type Item = Result<Delivery<T>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Poll::Ready(ready!(self.consumers.poll(cx)).map(typed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn choose_prefers_shards_below_threshold() {
        let shard = |item_count| Shard {
            name: String::new(),
            queue: (),
            item_count,
        };
        let shards = [shard(10), shard(9), shard(11), shard(0)];
        let chosen =
            |threshold, random| choose(&shards, threshold, random).map(|shard| shard.item_count);
        assert_eq!(
            [0, 1, 2].map(|random| chosen(10, random)),
            [Some(9), Some(0), Some(9)]
        );
        assert_eq!([0, 5].map(|random| chosen(0, random)), [Some(10), Some(9)]);
        assert_eq!(choose::<()>(&[], 10, 7).map(|shard| shard.item_count), None);
    }
}
