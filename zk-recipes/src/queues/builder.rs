//! The [`QueueBuilder`] type, which is shared by the queue recipes.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use zk_client::{Client, IntoPath};
use zk_proto::ZPathBuf;

use super::consumer::Source;
use super::failures::Failures;
use super::names::Kind;
use super::shared::Shared;
use super::store::{ItemStore, MAX_BACKGROUND_ACKS, Options};
use crate::error::{Error, ErrorKind};
use crate::session::with_unlimited_retry;
use crate::znode::commit_marker::CommitMarkers;
use crate::znode::validate_path;

/// A queue handle of any type. Only this crate's queues implement this trait.
#[expect(private_bounds, reason = "the private supertrait seals this one")]
pub trait Queue: HasSource + Clone + Send + Sync + 'static {
    /// The type of the queue's items.
    type Item: Send + 'static;
}

/// A queue of raw bytes, which [`QueueBuilder`] can build.
#[expect(private_bounds, reason = "the private supertrait seals this one")]
pub trait RawQueue: Queue + FromShared {}

pub(super) trait HasSource {
    /// Returns what a consumer needs to receive this handle's items.
    fn source(&self) -> Source;
}

pub(super) trait FromShared {
    const KIND: Kind;

    fn from_shared(shared: Arc<Shared>) -> Self;
}

/// A builder for a distributed queue.
///
/// Created by the `builder` function of each queue type.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::DistributedQueue;
///
/// // Equivalent to lockPath("/jobs-locks") and maxItems(1000) in Curator.
/// let jobs = DistributedQueue::builder(&client, "/jobs")
///     .lock_path("/jobs-locks")
///     .max_items(1000)
///     .max_deliveries(5)
///     .build()?;
/// # drop(jobs);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build` is called"]
pub struct QueueBuilder<Q> {
    client: Client,
    path: String,
    lock_path: Option<String>,
    dead_letter_path: Option<String>,
    options: Options,
    queue: std::marker::PhantomData<fn() -> Q>,
}

impl<Q: RawQueue> QueueBuilder<Q> {
    pub(super) fn new(client: &Client, path: &str) -> Self {
        Self {
            client: client.clone(),
            path: path.to_owned(),
            lock_path: None,
            dead_letter_path: None,
            options: Options::default(),
            queue: std::marker::PhantomData,
        }
    }

    /// Opens the dead-letter queue of `store`, with the default options.
    pub(super) fn dead_letters_of(store: &ItemStore) -> Q {
        let builder = Self::new(&store.user_client, store.dead_letter_path.as_str());
        builder
            .build()
            .expect("the default options suit any valid dead-letter path")
    }

    /// Converts the builder into one for another type of queue.
    pub(super) fn cast<R>(self) -> QueueBuilder<R> {
        QueueBuilder {
            lock_path: self.lock_path,
            dead_letter_path: self.dead_letter_path,
            options: self.options,
            client: self.client,
            path: self.path,
            queue: std::marker::PhantomData,
        }
    }

    /// Sets the parent path of the lock nodes that consumers create to claim items.
    ///
    /// Defaults to the queue's path followed by `-locks`. All consumers of a queue must use the
    /// same lock path. Curator has no default lock path, so Java consumers must set `lockPath`
    /// explicitly. Otherwise, they take items that other consumers are still processing.
    ///
    /// Curator consumers check for items only when the queue changes. Releasing an item does not
    /// change the queue, so they do not notice a released item until the next change. Consumers
    /// from this crate do not have this limitation. All consumers notice an item that is
    /// [requeued](super::Delivery::requeue).
    ///
    /// To resolve lost replies, producers keep ephemeral *commit markers* in a container node. Its
    /// path is this path, if it is set, or else the queue's path, followed by `-commits`.
    #[doc(alias = "lockPath")]
    pub fn lock_path<'p>(mut self, path: impl IntoPath<'p>) -> Self {
        self.lock_path = Some(path.into_path().into_owned());
        self
    }

    /// Sets the path of the dead-letter queue.
    ///
    /// Items are moved to this queue if they are [dead-lettered](super::Delivery::dead_letter),
    /// reach the [delivery limit](Self::max_deliveries) or cannot be decoded. The default is the
    /// main queue's path followed by `-dead-letters`. A dead-lettered item's attempt count starts
    /// over.
    ///
    /// Open the dead-letter queue with the queue's
    /// [`dead_letters`](super::DistributedQueue::dead_letters) method.
    #[doc(alias("dead letter"))]
    pub fn dead_letter_path<'p>(mut self, path: impl IntoPath<'p>) -> Self {
        self.dead_letter_path = Some(path.into_path().into_owned());
        self
    }

    /// Limits the number of items in the queue. A put waits while the queue is full.
    ///
    /// A queue handle and its clones never exceed the limit. As in Curator, producers that were
    /// built separately may each see the same free capacity and together exceed it. Requeued items
    /// are exempt. Setting a limit costs one extra read per put, which counts every child of the
    /// queue's path.
    #[doc(alias = "maxItems")]
    pub fn max_items(mut self, items: u32) -> Self {
        self.options.max_items = Some(items);
        self
    }

    /// Lets each consumer claim up to `items` items before they are requested. Defaults to zero.
    ///
    /// Prefetching hides the server's latency when items take only milliseconds to process. It has
    /// a price: other consumers cannot take the prefetched items, and a new item with a higher
    /// priority may wait for them. Items that are not requested within one second are released.
    /// At-most-once consumers never prefetch, because a crash would lose the items.
    ///
    /// A crash counts as a failed [attempt](super::Delivery::attempt) for the prefetched items too.
    /// An item that has failed is never prefetched, so this happens to each item at most once.
    #[doc(alias("prefetch_count", "minItemsBeforeRefresh"))]
    pub fn prefetch(mut self, items: usize) -> Self {
        self.options.prefetch = items;
        self
    }

    /// Sets how long an item is withheld after it is [requeued](super::Delivery::requeue) or
    /// dropped. Defaults to 250 ms at first and at most 30 seconds.
    ///
    /// The first delay is `initial`. Later delays are random, between `initial` and a bound that
    /// grows exponentially up to `max`. Other items are delivered in the meantime. The delay is
    /// stored with the item, so all consumers from this crate observe it. Curator's ignore it.
    pub fn redelivery_backoff(mut self, initial: Duration, max: Duration) -> Self {
        self.options.redelivery.initial_backoff = initial;
        self.options.redelivery.max_backoff = max;
        self
    }

    /// Dead-letters an item after `deliveries` failed [attempts](super::Delivery::attempt). By
    /// default, there is no limit.
    ///
    /// Choose the limit and the [backoff](Self::redelivery_backoff) so that they outlast an outage
    /// of the handler's dependencies, or that outage dead-letters good items. With the default
    /// backoff, five deliveries last about four seconds if the handler fails at once. The delays
    /// are random, so only `initial` is certain for each retry.
    ///
    /// Consumers enforce the limit, so give them all the same value.
    #[doc(alias("max_attempts", "delivery_limit", "maxReceiveCount"))]
    pub fn max_deliveries(mut self, deliveries: u32) -> Self {
        self.options.redelivery.max_deliveries = Some(deliveries);
        self
    }

    /// Builds the queue without contacting the server.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](ErrorKind::BadPath) if a path is malformed.
    /// * [`InvalidArgument`](ErrorKind::InvalidArgument) if one path is at or below the queue path
    ///   or the dead-letter path, where it would count as an item. A queue can therefore not be at
    ///   `/`. Also if the delivery limit is zero, or one with a prefetch, or if the initial backoff
    ///   exceeds the maximum.
    pub fn build(self) -> Result<Q, Error> {
        self.cast().build_shared(Q::KIND).map(Q::from_shared)
    }
}

impl QueueBuilder<()> {
    fn build_shared(self, kind: Kind) -> Result<Arc<Shared>, Error> {
        let path_or_sibling = |given: Option<String>, suffix: &str| {
            validate_path(&given.unwrap_or_else(|| format!("{}{suffix}", self.path)))
        };
        // Validate the queue path first, so that an error names the path that the caller passed
        // rather than a default derived from it.
        let path = validate_path(&self.path)?;
        let marker_path = self
            .lock_path
            .as_ref()
            .map(|path| format!("{path}-commits"));
        let lock_path = path_or_sibling(self.lock_path, "-locks")?;
        let marker_path = path_or_sibling(marker_path, "-commits")?;
        let dead_letter_path = path_or_sibling(self.dead_letter_path, "-dead-letters")?;
        // Otherwise, an item and its claim could be the same node, an item could be dead-lettered
        // in an endless loop, or a path could count as an item.
        let overlaps =
            |inner: &ZPathBuf, queue: &ZPathBuf| inner.as_path().starts_with(queue.as_path());
        let redelivery = self.options.redelivery;
        let problem = if overlaps(&lock_path, &path) || overlaps(&dead_letter_path, &path) {
            Some("the lock path and the dead-letter path must be outside the queue path")
        } else if overlaps(&lock_path, &dead_letter_path) || overlaps(&path, &dead_letter_path) {
            Some("the queue path and the lock path must be outside the dead-letter path")
        } else if redelivery.max_deliveries == Some(0) {
            Some("max_deliveries must be at least 1")
        } else if redelivery.max_deliveries == Some(1) && self.options.prefetch > 0 {
            Some(
                "with a prefetch, max_deliveries must be at least 2, because a crash counts as an attempt for prefetched items",
            )
        } else if redelivery.initial_backoff > redelivery.max_backoff {
            Some("the initial redelivery backoff must not exceed the maximum")
        } else {
            None
        };
        if let Some(problem) = problem {
            return Err(Error::new(self.path, ErrorKind::InvalidArgument(problem)));
        }
        let client = with_unlimited_retry(&self.client);
        let store = ItemStore {
            user_client: self.client,
            kind,
            path,
            acks: Arc::new(Semaphore::new(MAX_BACKGROUND_ACKS as usize)),
            failures: Failures::default(),
            commit_markers: CommitMarkers::in_container(client.clone(), marker_path),
            client,
            lock_path,
            dead_letter_path,
            options: self.options,
        };
        Ok(Arc::new(Shared::new(store)))
    }
}
