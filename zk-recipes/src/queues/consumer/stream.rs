//! [`QueueConsumer`], the stream that the application polls.
//!
//! A [`QueueConsumer`] is a typed wrapper around a [`RoundRobin`], which has one [`Consumer`] for
//! each merged queue. Each `Consumer` shares its buffer with one [`ConsumerTask`].

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::coop;

use super::backlog::Backlog;
use super::buffer::{Polled, PrefetchBuffer, TaskExitGuard};
use super::delivery::Delivery;
use super::task::ConsumerTask;
use super::{DeliveryMode, Source};
use crate::error::Error;
use crate::guard::task::AnyValue;
use crate::operation::Operation;
use crate::queues::claim::claimer::Claimer;
use crate::queues::store::ItemStore;
use crate::session::ConnectionMonitor;

/// A stream that yields a queue's items as they become available.
///
/// Created by the queue's `consume` method. To receive items from several queues, use
/// [`merge`](Self::merge).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::DistributedQueue;
///
/// let jobs = DistributedQueue::new(&client, "/jobs")?;
/// jobs.put_all(["17.png", "18.png"]).await?;
///
/// let mut consumer = jobs.consume();
/// for expected in ["17.png", "18.png"] {
///     let job = consumer.next().await.ok_or("the client is closed")??;
///     assert_eq!(job.data(), expected);
///     job.ack().await?;
/// }
/// # Ok(()) }
/// ```
///
/// The following errors affect only a single item, and the stream continues after yielding them:
///
/// * [`InvalidItem`](crate::error::QueueError::InvalidItem) if an item cannot be decoded or
///   deserialized.
/// * [`WrongKind`](crate::error::QueueError::WrongKind) for the first item that was put by another
///   type of queue.
/// * [`TakeOutcomeUnknown`](crate::error::QueueError::TakeOutcomeUnknown) if an item may or may not
///   have been taken.
/// * [`Request`](crate::error::ErrorKind::Request) if an item cannot be read, for example because
///   of its ACL or size. The consumer reports this once, and tries the item again after 10 seconds.
///
/// If the server rejects a request that the consumer depends on, the stream yields the error and
/// retries with backoff. The stream ends after a fatal error: the client is closed or has
/// [failed](Error::is_auth_failed), its pinned session has ended, the server is too old, or the
/// queue is too long to list.
///
/// # Concurrency
///
/// To process several items concurrently, request the next item before acknowledging the previous
/// one. The consumer claims an item only when one is requested, unless the queue was built with a
/// [prefetch](crate::queues::QueueBuilder::prefetch).
///
/// A single consumer receives items in queue order. Competing consumers skip a few items so that
/// they do not all race for the first, and an item is overtaken by about one item per consumer (or
/// one batch, with a prefetch). No item is skipped for one with a lower priority. An idle consumer
/// that is new, or lost its last race, pauses before it reacts to a new item: for up to 64 ms on a
/// fast network, and up to a second on a slow one.
///
/// # Cancellation
///
/// Dropping the consumer releases any items that it has not yet delivered. Items that were already
/// delivered are not affected. Any errors that the stream has not yielded are reported as
/// [background errors](zk_client::Client::background_errors).
///
/// An at-most-once consumer requeues its undelivered items in the background when it is dropped, or
/// when its client is closed. [`Client::close`](zk_client::Client::close) waits briefly for
/// that, and fails otherwise. To receive the items instead, call [`close`](Self::close).
#[must_use = "the consumer stops when it is dropped"]
#[doc(alias = "BlockingQueueConsumer")]
pub struct QueueConsumer<T = Bytes> {
    /// Never empty.
    consumers: RoundRobin,
    item: PhantomData<fn() -> T>,
}

impl<T: Send + 'static> QueueConsumer<T> {
    pub(crate) fn start(source: Source, mode: DeliveryMode) -> Self {
        Self {
            consumers: RoundRobin([Consumer::start(source, mode)].into()),
            item: PhantomData,
        }
    }

    /// Combines two consumers into one that claims only one item at a time.
    ///
    /// The result takes items from the non-empty queues in turn. The queues can be of different
    /// kinds, and each keeps its own options, such as its delivery limit and
    /// [prefetch](crate::queues::QueueBuilder::prefetch). [`Delivery::queue_path`] shows where an
    /// item came from. The items of one Curator `putMulti` share a claim, and are yielded in one
    /// turn. The stream ends once it has ended for every queue.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use zk_recipes::DistributedQueue;
    ///
    /// let pictures = DistributedQueue::new(&client, "/pictures")?;
    /// let videos = DistributedQueue::new(&client, "/videos")?;
    /// videos.put("17.mp4").await?;
    ///
    /// let mut consumer = pictures.consume().merge(videos.consume());
    /// let job = consumer.next().await.ok_or("the client is closed")??;
    /// assert_eq!(job.queue_path(), videos.path());
    /// job.ack().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// Prefer this to a `select!` over two consumers, which claims an item from both and
    /// [keeps](Self::next) the unused one from other workers.
    ///
    /// While it claims an item from one queue, the consumer yields nothing from the others. If the
    /// queues use different clients, an outage of one can therefore stall all of them.
    pub fn merge(mut self, mut other: Self) -> Self {
        self.consumers.0.append(&mut other.consumers.0);
        self
    }

    /// Waits for the next item, or returns `None` once the consumer has stopped.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If an item is available, the consumer fetches it for the next call, so calls
    /// make progress however briefly they are polled. It releases that item after one second, plus
    /// twice the time that the caller took to return for the previous one. If the process crashes
    /// before that, the crash counts as a failed [attempt](Delivery::attempt) for the item.
    ///
    /// An at-most-once consumer has removed the item from the queue, and keeps it for the next call
    /// or for [`close`](Self::close). A call that is canceled on an empty queue removes nothing.
    pub async fn next(&mut self) -> Option<Result<Delivery<T>, Error>> {
        poll_fn(|cx| self.consumers.poll(cx)).await.map(typed)
    }

    /// Stops the consumer and returns the items and errors that would otherwise be lost.
    ///
    /// The result contains any errors that [`next`](Self::next) has not yet returned. For an
    /// at-most-once consumer, it also contains items that were removed from the queue but not yet
    /// delivered. The caller should process or [release](Delivery::release) these items. Claims on
    /// prefetched items are released. After this call, `next` returns `None`.
    ///
    /// Call this before closing the client. Otherwise, each claim that is still held counts as a
    /// failed [attempt](Delivery::attempt).
    ///
    /// # Errors
    ///
    /// Returns an [unreachable](Error::is_unreachable) error if requests to delete, claim or
    /// release items are still in flight after the [shutdown timeout](Operation#shutdown). They
    /// continue in the background.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped or fails, call this method again to get the items.
    pub fn close(&mut self) -> Operation<'_, Vec<Result<Delivery<T>, Error>>> {
        self.consumers.close().and_then(typed_all)
    }
}

impl<T: Send + 'static> futures_core::Stream for QueueConsumer<T> {
    type Item = Result<Delivery<T>, Error>;

    fn poll_next(
        mut self: std::pin::Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Self::Item>> {
        Poll::Ready(ready!(self.consumers.poll(cx)).map(typed))
    }
}

impl<T> fmt::Debug for QueueConsumer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let paths = self.consumers.0.iter().map(|consumer| &consumer.store.path);
        f.debug_struct("QueueConsumer")
            .field("paths", &paths.collect::<Vec<_>>())
            .finish_non_exhaustive()
    }
}

/// An item whose type is hidden, or an error.
pub(crate) type Received = Result<Delivery<AnyValue>, Error>;

pub(crate) fn typed<T: 'static>(received: Received) -> Result<Delivery<T>, Error> {
    Ok(received?.downcast())
}

pub(crate) fn typed_all<T: 'static>(
    received: Vec<Received>,
) -> Result<Vec<Result<Delivery<T>, Error>>, Error> {
    let mut items = Vec::with_capacity(received.len());
    // `collect` would compile far more code for each item type.
    for item in received {
        items.push(typed(item));
    }
    Ok(items)
}

/// The consumers of several queues, of which only one claims an item at a time.
///
/// The consumer at the front has the turn. It keeps it until it has yielded all items of one node
/// or has nothing to claim, even if the call that requested the item is canceled.
#[derive(Default)]
pub(crate) struct RoundRobin(pub(crate) VecDeque<Consumer>);

impl RoundRobin {
    /// Polls for the next item or error. Returns `None` if every consumer has stopped.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Received>> {
        let budget = ready!(coop::poll_proceed(cx));
        let mut is_any_running = false;
        for _ in 0..self.0.len() {
            match self.0[0].buffer.poll(cx) {
                Polled::Ready(received) => {
                    // An error can precede the valid items of its node, so it never ends the turn.
                    let ends_turn = match &received {
                        Ok(delivery) => !self.0[0].buffer.has_sibling_of(delivery),
                        Err(_) => false,
                    };
                    if ends_turn {
                        self.0.rotate_left(1);
                    }
                    budget.made_progress();
                    return Poll::Ready(Some(received));
                }
                Polled::Requested => return Poll::Pending,
                Polled::Empty => is_any_running = true,
                Polled::Stopped => {}
            }
            self.0.rotate_left(1);
        }
        if is_any_running {
            return Poll::Pending;
        }
        budget.made_progress();
        Poll::Ready(None)
    }

    /// Like [`stop`](Self::stop), within the shutdown timeout. There must be a consumer.
    fn close(&self) -> Operation<'_, Vec<Received>> {
        let store = &self.0[0].store;
        Operation::shutdown(&store.user_client, store.path.as_str(), async {
            Ok(self.stop().await)
        })
    }

    /// Stops every consumer, and returns the errors and the removed items that remain.
    pub(crate) async fn stop(&self) -> Vec<Received> {
        join_all(self.0.iter().map(Consumer::stop)).await;
        self.0.iter().flat_map(Consumer::take_leftovers).collect()
    }
}

/// The consumer of one queue, without its item type.
pub(crate) struct Consumer {
    pub(crate) buffer: Arc<PrefetchBuffer>,
    pub(crate) store: Arc<ItemStore>,
    /// See [`Claimer::pending_releases`].
    pending_releases: watch::Sender<()>,
    /// Tells the task when the consumer is dropped.
    _alive: oneshot::Sender<()>,
}

impl Consumer {
    pub(crate) fn start(source: Source, mode: DeliveryMode) -> Self {
        let at_most_once = mode == DeliveryMode::AtMostOnce;
        let store = source.store;
        let buffer = Arc::new(PrefetchBuffer::new());
        let (released_tx, released_rx) = mpsc::unbounded_channel();
        let pending_releases = watch::Sender::new(());
        let (alive, dropped) = oneshot::channel();
        let prefetch = store.options.prefetch;
        let task = ConsumerTask {
            backlog: Backlog::new(store.kind, at_most_once, prefetch, fastrand::u64(..)),
            item_watch: None,
            claim_watch: None,
            store: Arc::clone(&store),
            buffer: Arc::clone(&buffer),
            deserializer: source.deserializer,
            claimer: Arc::new(Claimer {
                store: Arc::clone(&store),
                connection: ConnectionMonitor::new(&store.client),
                deferred_acks: source.deferred_acks,
                runtime: tokio::runtime::Handle::current(),
                released_tx,
                pending_releases: pending_releases.clone(),
            }),
            released_rx,
            at_most_once,
            has_warned_of_stray: false,
            has_reported_wrong_kind: false,
        };
        tokio::spawn(task.run(TaskExitGuard(Arc::clone(&buffer)), dropped));
        Self {
            buffer,
            store,
            pending_releases,
            _alive: alive,
        }
    }

    /// Stops claiming items, and waits until the undelivered ones are released.
    async fn stop(&self) {
        self.buffer.close();
        poll_fn(|cx| self.buffer.poll_stopped(cx)).await;
        self.pending_releases.closed().await;
    }

    /// Returns the errors and removed items that remain after [`stop`](Self::stop).
    fn take_leftovers(&self) -> impl Iterator<Item = Received> {
        let errors = self.buffer.take_errors().into_iter().map(Err);
        errors.chain(self.buffer.drain().into_iter().map(Ok))
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.buffer.close();
    }
}
