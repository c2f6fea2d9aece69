//! `Delivery`: an item as its user has it.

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
use crate::kit::background_result::BackgroundResult;

const MOVE_FAILED_MESSAGE: &str = "failed to put back an item that was removed from its queue";

/// An item that this process works on. From a [`QueueConsumer`](super::QueueConsumer).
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
/// // The work is dropped before another consumer can have the item.
/// if job.run(resize(job.data())).await? {
///     job.ack().await?;
/// } else {
///     job.dead_letter().await?;
/// }
/// # Ok(()) }
/// ```
///
/// No other consumer gets the item while this value and the session live. Dropped without [`ack`](Self::ack) it gives the item back, which
/// keeps its place and is delivered again. So it is when the process dies, once its session has ended. An item may be delivered more than
/// once, therefore, and the work on it must allow that.
///
/// An item from [`consume_at_most_once`](super::DistributedQueue::consume_at_most_once) has already
/// left the queue, and is lost if it is dropped.
///
/// # Lost claims
///
/// Once the claim on the item is lost, because its session ended or an operator deleted it,
/// acknowledging, moving or dropping this delivery affects neither the item nor the claim of the
/// next consumer. Curator's consumers have no such fence: a stale one can delete both.
///
/// If a queue's path is deleted while its lock path stays and consumers run, new items reuse
/// the names of old ones, and Curator's layout allows no atomic check for that: an ack reads the
/// item first, but deletes a new item that replaces it between that read and the delete.
#[must_use = "a dropped item is delivered again, or lost if it was consumed at most once"]
pub struct Delivery {
    pub(super) claim: Arc<Claim>,
    pub(super) index: usize,
    pub(super) data: Bytes,
}

impl Delivery {
    /// Its place among those that were claimed: in the queue, and in its node.
    pub(super) fn sort_key(&self) -> (ItemKey, usize) {
        (self.claim.key.clone(), self.index)
    }

    /// Whether the session of the claim has ended.
    pub(super) fn has_session_ended(&self) -> bool {
        self.claim.is_at_least_once() && self.claim.has_session_ended()
    }

    /// The user gets it.
    pub(super) fn mark_delivered(&self) {
        self.claim.was_delivered.store(true, Ordering::Relaxed);
    }

    /// Whether the item has already been deleted from the queue.
    pub(super) fn is_removed(&self) -> bool {
        !self.claim.is_at_least_once()
    }

    /// Gives back an item that nobody was given. One that was taken out of the queue is put at the end of it.
    pub(super) async fn release_undelivered(self) {
        let client = self.claim.claimer.store.client.clone();
        if self.is_removed()
            && let Err(error) = self.requeue().await
        {
            client.report_background_error(MOVE_FAILED_MESSAGE, error);
        }
    }

    /// What was put.
    pub fn data(&self) -> &Bytes {
        &self.data
    }

    /// The name of the item's node. Items that Java's `putMulti` has put have one in common.
    pub fn node(&self) -> &str {
        &self.claim.key.name
    }

    /// The item's id, in a [`DistributedIdQueue`](super::DistributedIdQueue).
    pub fn id(&self) -> Option<&str> {
        self.claim.key.id(self.claim.claimer.store.kind)
    }

    /// Its priority, in a [`DistributedPriorityQueue`](super::DistributedPriorityQueue).
    pub fn priority(&self) -> Option<i32> {
        self.claim.key.priority(self.claim.claimer.store.kind)
    }

    /// From when on it could be taken, in a [`DistributedDelayQueue`](super::DistributedDelayQueue).
    pub fn due(&self) -> Option<SystemTime> {
        self.claim.key.due(self.claim.claimer.store.kind)
    }

    /// Runs work on the item, and drops it before another consumer can have the item, as [`Guard::run`](crate::Guard::run) does.
    ///
    /// # Errors
    ///
    /// [`MayHaveExpired`](crate::ErrorKind::MayHaveExpired) and [`Lost`](crate::ErrorKind::Lost): the work was dropped, and the item is delivered again.
    ///
    /// # Cancellation
    ///
    /// As the work's own.
    pub async fn run<F: Future>(&self, work: F) -> Result<F::Output, Error> {
        if self.claim.is_at_least_once() {
            let result = self.claim.watcher().run(work).await;
            result.map_err(|error| error.with_hint(REDELIVERY_HINT))
        } else {
            Ok(work.await)
        }
    }

    /// What is known of the claim, for other tasks and for work that blocks its thread. An operator who deletes the claim is not noticed
    /// before [`ack`](Self::ack). `None` for a consumer that [takes items first](super::DistributedQueue::consume_at_most_once).
    ///
    /// Its [`fenced_multi`](GuardWatcher::fenced_multi) starts with two checks, and commits only
    /// while this very claim exists. Otherwise it fails with `NoNode`, `BadVersion` or
    /// `SessionExpired`.
    pub fn watcher(&self) -> Option<GuardWatcher> {
        self.claim.is_at_least_once().then(|| self.claim.watcher())
    }

    /// Takes the item out of the queue, because the work on it is done. It is never delivered again after that.
    ///
    /// # Errors
    ///
    /// * [`Lost`](crate::ErrorKind::Lost): the session ended before, or somebody has deleted the item. It may be delivered again, and may have
    ///   been already.
    /// * [`Request`](crate::ErrorKind::Request): a server refuses it; or the session ended while the answer was on its way, so that it is not
    ///   known whether the item is delivered again.
    ///
    /// # Cancellation
    ///
    /// The item is out of the queue, or is delivered again.
    #[doc(alias("acknowledge", "consume", "task_done"))]
    pub async fn ack(self) -> Result<(), Error> {
        self.claim.finish(self.index, None).await
    }

    /// As [`ack`](Self::ack), without waiting for the server, so that the work on the next item can begin. It waits while 256 of them are on their
    /// way. [`flush`](super::DistributedQueue::flush) of the queue waits for all, and tells if one failed; so does the log. What is on its way
    /// when the process ends may be delivered again.
    ///
    /// # Cancellation
    ///
    /// The item is delivered again.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    pub async fn ack_in_background(self) {
        let store = Arc::clone(&self.claim.claimer.store);
        store
            .acks
            .spawn(&store.client, &store.failures, self.ack())
            .await;
    }

    /// Puts the item at the end of the queue, in the same transaction in which it is given back. It keeps its id, priority or time, and
    /// comes behind all others that have the same.
    ///
    /// # Errors
    ///
    /// As [`ack`](Self::ack).
    ///
    /// # Cancellation
    ///
    /// The item keeps its place, or is at the end. An item of an at-most-once consumer is still
    /// moved once this future has been polled; a failure then becomes a
    /// [background error](zk_client::Client::background_errors).
    #[doc(alias("nack", "REQUEUE"))]
    pub async fn requeue(self) -> Result<(), Error> {
        let path = self.claim.claimer.store.path.clone();
        self.move_to(path).await
    }

    /// Moves the item to the queue for items that cannot be worked on, in one transaction: see
    /// [`dead_letter_path`](super::QueueBuilder::dead_letter_path).
    ///
    /// # Errors
    ///
    /// As [`ack`](Self::ack).
    ///
    /// # Cancellation
    ///
    /// The item is delivered again, or is set aside. For an at-most-once consumer, see
    /// [`requeue`](Self::requeue).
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
        // This is the only copy of the item, so the put must outlive a cancelled caller.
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
