//! The [`Delivery`] type, which represents an item received from a queue.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use bytes::Bytes;
use zk_proto::ZPathBuf;

use super::claim::{Claim, REDELIVERY_HINT};
use super::consumer::join_output;
use super::names::ItemKey;
use crate::error::{Error, ErrorKind};
use crate::guard::GuardWatcher;
use crate::kit::session::background_result::BackgroundResult;

const MOVE_FAILED_MESSAGE: &str =
    "failed to requeue an item that was already removed from its queue";

/// An item received from a [`QueueConsumer`](super::QueueConsumer).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # async fn resize(_picture: &[u8]) -> bool { true }
/// use zk_recipes::DistributedQueue;
///
/// let jobs = DistributedQueue::new(&client, "/jobs")?;
/// jobs.put("17.png").await?;
///
/// let mut consumer = jobs.consume();
/// let job = consumer.next().await.ok_or("the client is closed")??;
/// // `run` cancels the work before another consumer can claim the item.
/// if job.run(resize(job.data())).await? {
///     job.ack().await?;
/// } else {
///     job.dead_letter().await?;
/// }
/// # Ok(()) }
/// ```
///
/// No other consumer receives the item while this value exists and the session is alive. If the
/// delivery is dropped without calling [`ack`](Self::ack), the item is released. It keeps its
/// position in the queue and is redelivered. If the process dies, the item is released when the
/// session expires. Items can therefore be delivered more than once, so processing must be
/// idempotent.
///
/// An item from [`consume_at_most_once`](super::DistributedQueue::consume_at_most_once) has already
/// been removed from the queue, and is lost if it is dropped.
///
/// # Lost claims
///
/// A consumer reserves an item by creating an ephemeral node, called the *claim*. The claim is lost
/// when the consumer's session ends or an operator deletes that node. After that, acknowledging,
/// moving or dropping this delivery has no effect on the item or on the next consumer's claim.
/// Curator has no such protection: a Curator consumer that has lost its claim can still delete the
/// item and the new claim.
///
/// Take care when deleting a queue's path while consumers are running. If the lock path is not
/// deleted too, the old claims remain, and new items can reuse the names of the claimed items. To
/// detect this, `ack` reads the item before deleting it. However, Curator's node layout does not
/// allow this check to be atomic. If a new item replaces the old one between the read and the
/// delete, `ack` deletes the new item.
#[must_use = "a dropped item is redelivered, or lost if it came from an at-most-once consumer"]
pub struct Delivery {
    pub(super) claim: Arc<Claim>,
    pub(super) index: usize,
    pub(super) data: Bytes,
}

impl Delivery {
    /// Returns the key used to sort deliveries. They are sorted first by the node's position in the
    /// queue, and then by the item's index within the node.
    pub(super) fn sort_key(&self) -> (ItemKey, usize) {
        (self.claim.key.clone(), self.index)
    }

    /// Returns `true` if the item was claimed in a session that has since ended.
    pub(super) fn has_session_ended(&self) -> bool {
        self.claim.is_at_least_once() && self.claim.has_session_ended()
    }

    pub(super) fn mark_delivered(&self) {
        self.claim.was_delivered.store(true, Ordering::Relaxed);
    }

    /// Returns `true` if the item has already been deleted from the queue.
    pub(super) fn is_removed(&self) -> bool {
        !self.claim.is_at_least_once()
    }

    /// Releases an item that was never delivered. If the item was already deleted from the queue,
    /// it is added back at the end of the queue.
    pub(super) async fn release_undelivered(self) {
        let client = self.claim.claimer.store.client.clone();
        if self.is_removed()
            && let Err(error) = self.requeue().await
        {
            client.report_background_error(MOVE_FAILED_MESSAGE, error);
        }
    }

    /// Returns the item's payload.
    pub fn data(&self) -> &Bytes {
        &self.data
    }

    /// Returns the name of the item's node.
    ///
    /// Items added by one call to Curator's `putMulti` share a node.
    pub fn node(&self) -> &str {
        &self.claim.key.name
    }

    /// Returns the item's id, if it came from a [`DistributedIdQueue`](super::DistributedIdQueue).
    pub fn id(&self) -> Option<&str> {
        self.claim.key.id(self.claim.claimer.store.kind)
    }

    /// Returns the item's priority, if it came from a
    /// [`DistributedPriorityQueue`](super::DistributedPriorityQueue).
    pub fn priority(&self) -> Option<i32> {
        self.claim.key.priority(self.claim.claimer.store.kind)
    }

    /// Returns the item's due time, if it came from a
    /// [`DistributedDelayQueue`](super::DistributedDelayQueue).
    pub fn due(&self) -> Option<SystemTime> {
        self.claim.key.due(self.claim.claimer.store.kind)
    }

    /// Runs `work` while the claim on this item is held.
    ///
    /// If the claim may have been lost, `work` is canceled before another consumer can claim the
    /// item.
    ///
    /// This is the queue equivalent of [`Guard::run`](crate::Guard::run).
    ///
    /// # Errors
    ///
    /// Returns [`MayHaveExpired`](crate::ErrorKind::MayHaveExpired) or
    /// [`Lost`](crate::ErrorKind::Lost) if `work` was canceled. The item will be redelivered.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `work` is. Dropping the future drops `work`.
    pub async fn run<F: Future>(&self, work: F) -> Result<F::Output, Error> {
        if self.claim.is_at_least_once() {
            let result = self.claim.watcher().run(work).await;
            result.map_err(|error| error.with_hint(REDELIVERY_HINT))
        } else {
            Ok(work.await)
        }
    }

    /// Returns a watcher that other tasks or blocking code can use to monitor the claim on this
    /// item.
    ///
    /// Returns `None` for an [at-most-once](super::DistributedQueue::consume_at_most_once)
    /// consumer. The watcher does not notice if an operator deletes the claim; the loss is detected
    /// only by [`ack`](Self::ack).
    ///
    /// A transaction created with the watcher's [`fenced_multi`](GuardWatcher::fenced_multi) method
    /// commits only if this claim is still held. Otherwise, it fails with `NoNode`, `BadVersion` or
    /// `SessionExpired`. The first two operations in the transaction are the checks that enforce
    /// this.
    pub fn watcher(&self) -> Option<GuardWatcher> {
        self.claim.is_at_least_once().then(|| self.claim.watcher())
    }

    /// Acknowledges the item, removing it from the queue.
    ///
    /// Once this succeeds, the item is never delivered again.
    ///
    /// # Errors
    ///
    /// * [`Lost`](crate::ErrorKind::Lost) if the session had already ended or another client
    ///   deleted the item. The item may be redelivered, or may already have been redelivered.
    /// * [`Request`](crate::ErrorKind::Request) if the server rejects the request, or if the
    ///   session ended while it was in flight. In the latter case it is unknown whether the item
    ///   will be redelivered.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the item is either removed from the queue or redelivered.
    #[doc(alias("acknowledge", "consume", "task_done"))]
    pub async fn ack(self) -> Result<(), Error> {
        self.claim.finish(self.index, None).await
    }

    /// Like [`ack`](Self::ack), but does not wait for the server's reply.
    ///
    /// This lets the caller start on the next item right away. This method waits only if 256
    /// background acks are already in flight. The queue's [`flush`](super::DistributedQueue::flush)
    /// method waits for all background acks and reports failures, which are also logged. Items
    /// whose acks are still in flight when the process exits may be redelivered.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the item is redelivered.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub async fn ack_in_background(self) {
        let store = Arc::clone(&self.claim.claimer.store);
        store
            .acks
            .spawn(&store.client, &store.failures, self.ack())
            .await;
    }

    /// Atomically releases the item and moves it to the end of the queue.
    ///
    /// The item keeps its id, priority or due time, and is placed after all other items with the
    /// same priority or due time.
    ///
    /// # Errors
    ///
    /// See [`ack`](Self::ack).
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the item either keeps its position or is moved to the end. For an
    /// at-most-once consumer, the move continues in the background, provided that the future was
    /// polled at least once. If the move then fails, the failure is reported as a [background
    /// error](zk_client::Client::background_errors).
    #[doc(alias("nack", "REQUEUE"))]
    pub async fn requeue(self) -> Result<(), Error> {
        let path = self.claim.claimer.store.path.clone();
        self.move_to(path).await
    }

    /// Atomically moves the item to the dead-letter queue.
    ///
    /// Use this for items that cannot be processed. See
    /// [`dead_letter_path`](super::QueueBuilder::dead_letter_path).
    ///
    /// # Errors
    ///
    /// See [`ack`](Self::ack).
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the item is either redelivered or dead-lettered. For an
    /// at-most-once consumer, see [`requeue`](Self::requeue).
    #[doc(alias("dead letter", "reject"))]
    pub async fn dead_letter(self) -> Result<(), Error> {
        let path = self.claim.claimer.store.dead_letter_path.clone();
        self.move_to(path).await
    }

    async fn move_to(self, path: ZPathBuf) -> Result<(), Error> {
        let data = self.claim.claimer.store.encode(&self.data);
        let (store, is_removed) = (Arc::clone(&self.claim.claimer.store), self.is_removed());
        let moved = async move { self.claim.finish(self.index, Some((path, data))).await };
        if !is_removed {
            return moved.await;
        }
        // This is the only copy of the item, so the put must finish even if the caller is canceled.
        let client = store.client.clone();
        let task = tokio::spawn(async move {
            BackgroundResult::new(&client, MOVE_FAILED_MESSAGE, moved.await)
        });
        let report = join_output(task.await);
        let closed = || Error::new(store.path.as_str(), ErrorKind::Closed);
        report.ok_or_else(closed)?.into_result()
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery")
            .field("node", &self.node())
            .field("data", &self.data)
            .finish_non_exhaustive()
    }
}
