//! The [`Delivery`] type, which represents an item received from a queue.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _, maybe_done};
use tokio::task::coop;
use tracing::{Instrument as _, Span};
use zk_client::__private::{ClientExt as _, PendingItems};
use zk_client::{Outcome, ZPath, ZPathBuf};

use super::take::in_doubt_error;
use crate::error::{Error, ErrorKind};
use crate::guard::run::Runner;
use crate::guard::supervisor::{PollWork, Supervised, Supervisor};
use crate::guard::task::{AnyValue, BlockingWork, Task, erase};
use crate::guard::{GuardTask, GuardWatcher, StopWhen};
use crate::operation::{Operation, WriteFlag};
use crate::queues::claim::writer::REDELIVERY_HINT;
use crate::queues::claim::{Claim, MoveTarget};
use crate::queues::names::ItemKey;
use crate::queues::redelivery::{History, wall_ms};
use crate::session::background_result::BackgroundResult;
use crate::telemetry::{self, Activity};

pub(super) const MOVE_FAILED_MESSAGE: &str =
    "failed to requeue an item that was already removed from its queue";

/// An item received from a [`QueueConsumer`](crate::queues::QueueConsumer).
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
/// No other consumer receives the item while this value exists and the session is alive. Dropping
/// the delivery counts as a failed [attempt](Self::attempt): the item keeps its position in the
/// queue and is redelivered after a [backoff](crate::queues::QueueBuilder::redelivery_backoff). To
/// give an item back without a failure, call [`release`](Self::release). If the process dies, the
/// item is redelivered when the session expires. Items can therefore be delivered more than once,
/// so processing must be idempotent.
///
/// An item from [`consume_at_most_once`](crate::queues::DistributedQueue::consume_at_most_once) has
/// already been removed from the queue, and is lost if it is dropped.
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
/// delete, `ack` deletes the new item. Counting a failed attempt can overwrite it in the same way.
#[must_use = "a dropped item is redelivered, or lost if it came from an at-most-once consumer"]
pub struct Delivery<T = Bytes> {
    receipt: Receipt,
    item: T,
}

/// The part of a [`Delivery`] that does not depend on the item type, and is compiled only once.
struct Receipt {
    claim: Arc<Claim>,
    /// The item's original position among the items of its node.
    index: usize,
    data: Bytes,
    /// Set once the application has received the item.
    activity: Option<Box<Activity>>,
    /// Counts this delivery in [`Claim::deliveries`].
    alive: Arc<()>,
    /// Set while the item is neither in its queue nor with the application.
    pending: Option<PendingItems>,
}

/// How the application finishes a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Ack,
    Release,
    Requeue,
    DeadLetter,
}

impl Delivery<AnyValue> {
    pub(super) fn new(claim: &Arc<Claim>, index: usize, data: Bytes, item: AnyValue) -> Self {
        let client = &claim.claimer.store.client;
        let receipt = Receipt {
            claim: Arc::clone(claim),
            index,
            data,
            activity: None,
            alive: Arc::clone(&claim.deliveries),
            pending: (!claim.is_at_least_once()).then(|| client.pending_items(1)),
        };
        Self { item, receipt }
    }

    /// Converts the delivery for the application, which is responsible for the item from then on.
    pub(super) fn downcast<T: 'static>(mut self) -> Delivery<T> {
        self.receipt.confirm();
        let Ok(item) = self.item.downcast() else {
            unreachable!("a consumer has its queue's item type");
        };
        Delivery {
            item: *item,
            receipt: self.receipt,
        }
    }

    /// Returns the key used to sort deliveries. They are sorted first by the node's position in the
    /// queue, and then by the item's index within the node.
    pub(super) fn sort_key(&self) -> (ItemKey, usize) {
        (self.receipt.claim.key.clone(), self.receipt.index)
    }

    /// Returns `true` if another consumer may have claimed the item by now.
    pub(super) fn is_lost(&self) -> bool {
        self.receipt.claim.is_lost()
    }

    /// Returns `true` if the application is processing another item from the same node.
    pub(super) fn is_node_in_use(&self) -> bool {
        self.receipt.claim.unfinished.load(Ordering::Relaxed) > 0
    }

    pub(super) fn mark_delivered(&mut self) {
        let queue = self.receipt.claim.claimer.store.path();
        self.receipt.activity = Some(Activity::delivery(queue, self.node(), self.attempt()).into());
        self.receipt.claim.on_delivered();
    }

    /// Returns `true` if the item has already been deleted from the queue.
    pub(super) fn is_removed(&self) -> bool {
        !self.receipt.claim.is_at_least_once()
    }

    /// Adds an item that was removed and never delivered to the end of its queue. If that fails, so
    /// does the client's `close`.
    pub(super) async fn put_back(&mut self) -> Result<(), Error> {
        let receipt = &mut self.receipt;
        let claim = &receipt.claim;
        let written = WriteFlag::default();
        let store = &claim.claimer.store;
        let target = MoveTarget {
            parent: store.path.clone(),
            data: store.encode(&receipt.data, claim.history),
        };
        let pending = receipt.pending.take();
        let result = claim.finish(receipt.index, Some(target), &written).await;
        if let Some(pending) = pending {
            pending.settle(&result);
        }
        result
    }

    /// Returns the error for a removed item that may or may not have been put back.
    pub(super) fn into_in_doubt_error(self) -> Error {
        let Receipt { claim, data, .. } = self.receipt;
        in_doubt_error(&claim.claimer.store.item_path(&claim.key), data)
    }
}

impl<T> Delivery<T> {
    /// Returns the item, as deserialized by the queue's [format](crate::format::Format).
    pub fn item(&self) -> &T {
        &self.item
    }

    /// Returns the number of this delivery attempt, starting at 1.
    ///
    /// An attempt fails if the delivery is requeued or dropped, or if its claim is lost. That
    /// includes the first claim on a prefetched item. A [release](Self::release) does not count.
    /// The count is stored with the item, so it holds across consumers and processes, with these
    /// exceptions:
    ///
    /// * Curator's consumers do not count attempts, and reset the count when they requeue an item.
    /// * Items from one call to Curator's `putMulti` share a count until they are requeued.
    /// * Counting a drop or a crash requires permission to write the item's node.
    /// * A `SimpleDistributedQueue` stores only the payload, so this always returns 1.
    #[doc(alias("delivery_count", "redelivered"))]
    pub fn attempt(&self) -> u32 {
        self.receipt.claim.history.failures.saturating_add(1)
    }

    /// Returns the item's serialized payload.
    pub fn data(&self) -> &Bytes {
        &self.receipt.data
    }

    /// Returns the path of the queue, or of the shard, that the item came from.
    pub fn queue_path(&self) -> ZPath<'_> {
        self.receipt.claim.claimer.store.path()
    }

    /// Returns the name of the item's node.
    ///
    /// Items added by one call to Curator's `putMulti` share a node.
    pub fn node(&self) -> &str {
        &self.receipt.claim.key.name
    }

    /// Returns the item's id, if it came from a
    /// [`DistributedIdQueue`](crate::queues::DistributedIdQueue).
    pub fn id(&self) -> Option<&str> {
        let claim = &self.receipt.claim;
        claim.key.id(claim.claimer.store.kind)
    }

    /// Returns the item's priority, if it came from a
    /// [`DistributedPriorityQueue`](crate::queues::DistributedPriorityQueue).
    pub fn priority(&self) -> Option<i32> {
        let claim = &self.receipt.claim;
        claim.key.priority(claim.claimer.store.kind)
    }

    /// Returns the item's due time, if it came from a
    /// [`DistributedDelayQueue`](crate::queues::DistributedDelayQueue).
    pub fn due(&self) -> Option<SystemTime> {
        let claim = &self.receipt.claim;
        claim.key.due(claim.claimer.store.kind)
    }

    /// Runs `work` while the claim on this item is held.
    ///
    /// If the claim may have been lost, `work` is canceled before another consumer can claim the
    /// item. If an operator deletes the claim, `work` is canceled when the client learns of it,
    /// which can be just after another consumer has started.
    ///
    /// This is the queue equivalent of [`Guard::run`](crate::Guard::run).
    ///
    /// # Errors
    ///
    /// Returns [`MayHaveExpired`](crate::error::ErrorKind::MayHaveExpired) or
    /// [`Lost`](crate::error::ErrorKind::Lost) if `work` was canceled. The item will be
    /// redelivered.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `work` is. Dropping the future drops `work`.
    pub async fn run<F: IntoFuture>(&self, work: F) -> Result<F::Output, Error> {
        let mut runner = self.receipt.runner();
        let work = pin!(work.into_future().instrument(runner.span.clone()));
        Supervised::new(&mut runner, work).await
    }

    /// Moves the delivery to a new task, which keeps the claim and runs `work` as
    /// [`run`](Self::run) does. See [`Guard::spawn`](crate::Guard::spawn).
    ///
    /// `work` can acknowledge the item, or return the delivery. If it panics or is aborted first,
    /// the item is redelivered.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn spawn<F>(self, work: impl FnOnce(Self) -> F) -> GuardTask<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let runner = self.receipt.runner();
        runner.spawn(erase(work(self))).typed()
    }

    /// Moves the delivery to tokio's blocking thread pool, and keeps the claim until `work`
    /// returns. See [`Guard::spawn_blocking`](crate::Guard::spawn_blocking).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # fn resize(_picture: &[u8]) {}
    /// # let jobs = zk_recipes::DistributedQueue::new(&client, "/jobs")?;
    /// # jobs.put("17.png").await?;
    /// # let mut consumer = jobs.consume();
    /// let job = consumer.next().await.ok_or("the client is closed")??;
    /// let task = job.spawn_blocking(|job| {
    ///     // Resizing takes less than a second. A dropped job is redelivered.
    ///     (job.safe_for() > std::time::Duration::from_secs(1)).then(|| {
    ///         resize(job.data());
    ///         job
    ///     })
    /// });
    /// if let Some(job) = task.await? {
    ///     job.ack().await?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn spawn_blocking<R: Send + 'static>(
        self,
        work: impl FnOnce(Self) -> R + Send + 'static,
    ) -> GuardTask<R>
    where
        T: Send + 'static,
    {
        let runner = self.receipt.runner();
        runner
            .spawn_blocking(Box::new(|| Box::new(work(self))))
            .typed()
    }

    /// Returns how much longer no other consumer can receive the item. See
    /// [`Guard::safe_for`](crate::Guard::safe_for).
    ///
    /// Returns `Duration::MAX` for an item from an at-most-once consumer.
    pub fn safe_for(&self) -> Duration {
        self.watcher()
            .map_or(Duration::MAX, |claim| claim.safe_for())
    }

    /// Returns a watcher that other tasks can use to monitor the claim on this item.
    ///
    /// Returns `None` for an [at-most-once](crate::queues::DistributedQueue::consume_at_most_once)
    /// consumer.
    ///
    /// A transaction created with the watcher's [`fenced_multi`](GuardWatcher::fenced_multi) method
    /// commits only if this claim is still held, and the item still exists. Otherwise, its error
    /// [`is_fenced`](zk_client::MultiError::is_fenced). The first three operations in the
    /// transaction are the checks that enforce this.
    pub fn watcher(&self) -> Option<GuardWatcher> {
        self.receipt.claim.watcher()
    }

    /// Acknowledges the item, removing it from the queue.
    ///
    /// Once this succeeds, the item is never delivered again. The exception is an item that shares
    /// its node with others, after Curator's `putMulti`: as in Curator, a crash before the node's
    /// last ack can redeliver the whole node, unless the queue's
    /// [`flush`](crate::queues::DistributedQueue::flush) has stored the earlier acks.
    ///
    /// # Errors
    ///
    /// * [`Lost`](crate::error::ErrorKind::Lost) if the session had already ended or another client
    ///   deleted the item or its claim. The item may be redelivered, or may already have been.
    /// * [`Request`](crate::error::ErrorKind::Request) if the server rejects the request or is
    ///   [unreachable](Error::is_unreachable), or if the session ended while the request was in
    ///   flight. If the [`outcome`](Error::outcome) is `NotDone`, the item will be redelivered.
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the item is either removed from the queue or redelivered.
    #[doc(alias("acknowledge", "consume", "task_done"))]
    pub fn ack(self) -> Operation<'static, ()> {
        self.receipt.finish(Action::Ack)
    }

    /// Starts an [`ack`](Self::ack), and returns without waiting for it.
    ///
    /// This lets the caller start on the next item right away. Up to 256 background acks are in
    /// flight at once, and the others wait for their turn. The queue's
    /// [`flush`](crate::queues::DistributedQueue::flush) method waits for all of them and reports
    /// failures, which are also logged. Items whose acks are unfinished when the process exits may
    /// be redelivered.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn ack_in_background(self) {
        self.receipt.ack_in_background();
    }

    /// Gives the item back without counting an [attempt](Self::attempt), for example because the
    /// worker is shutting down.
    ///
    /// The item keeps its position, and any consumer can claim it at once, including this one. Stop
    /// working on it first. If processing has failed, [requeue](Self::requeue) or drop the delivery
    /// instead, so that the backoff and the delivery limit apply.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # async fn encode(_video: &[u8]) { std::future::pending().await }
    /// # let shutdown = async {};
    /// # let jobs = zk_recipes::DistributedQueue::new(&client, "/jobs")?;
    /// # jobs.put("17.mp4").await?;
    /// # let mut consumer = jobs.consume();
    /// let job = consumer.next().await.ok_or("the client is closed")??;
    /// let finished = tokio::select! {
    ///     result = job.run(encode(job.data())) => Some(result?),
    ///     () = shutdown => None,
    /// };
    /// match finished {
    ///     Some(()) => job.ack().await?,
    ///     None => job.release().await?,
    /// }
    /// # assert_eq!(consumer.next().await.ok_or("closed")??.attempt(), 1);
    /// # Ok(()) }
    /// ```
    ///
    /// There are two exceptions:
    ///
    /// * Items from one call to Curator's `putMulti` share a claim. They return to the queue when
    ///   the last of their deliveries ends, including those that the consumer has not yielded yet.
    ///   A task that was [spawned](Self::spawn) for one of them can keep the claim until it exits.
    ///   This call does not wait for that, but the consumer's
    ///   [`close`](crate::queues::QueueConsumer::close) does, once you hold none of them.
    /// * An item from an at-most-once consumer has already been removed, so it goes to the back.
    ///
    /// # Errors
    ///
    /// * [`Lost`](crate::error::ErrorKind::Lost) if the claim was lost first. The item will be
    ///   redelivered, but the attempt may count.
    /// * [`Request`](crate::error::ErrorKind::Request) if the server rejects the request, or is
    ///   still [unreachable](Error::is_unreachable) after the
    ///   [shutdown timeout](Operation#shutdown). The release continues in the background. If the
    ///   session ends first, the attempt counts.
    ///
    /// For an at-most-once consumer, see [`requeue`](Self::requeue).
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The release starts immediately, and continues in the background.
    ///
    /// # Panics
    ///
    /// For an at-most-once consumer, panics if called outside a tokio runtime.
    #[doc(alias("abandon", "unget"))]
    pub fn release(self) -> Operation<'static, ()> {
        self.receipt.release()
    }

    /// Counts a failed attempt, and atomically moves the item to the end of the queue.
    ///
    /// The item keeps its id, priority or due time, and is placed after all other items with the
    /// same priority or due time. It is redelivered after a
    /// [backoff](crate::queues::QueueBuilder::redelivery_backoff). If this was the [last
    /// attempt](crate::queues::QueueBuilder::max_deliveries), the item is dead-lettered instead.
    ///
    /// # Errors
    ///
    /// See [`ack`](Self::ack).
    ///
    /// # Cancellation
    ///
    /// If the future is dropped, the item either keeps its position or is moved to the end. For an
    /// at-most-once consumer, the move starts immediately and continues in the background, even
    /// after a timeout. If it then fails, the failure is reported as a [background
    /// error](zk_client::Client::background_errors).
    ///
    /// # Panics
    ///
    /// For an at-most-once consumer, panics if called outside a tokio runtime.
    #[doc(alias("nack", "REQUEUE"))]
    pub fn requeue(self) -> Operation<'static, ()> {
        self.receipt.finish(Action::Requeue)
    }

    /// Atomically moves the item to the dead-letter queue.
    ///
    /// Use this for items that cannot be processed. Read them with the queue's
    /// [`dead_letters`](crate::queues::DistributedQueue::dead_letters) method.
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
    pub fn dead_letter(self) -> Operation<'static, ()> {
        self.receipt.finish(Action::DeadLetter)
    }
}

impl Receipt {
    fn confirm(&mut self) {
        if let Some(pending) = self.pending.take() {
            pending.confirm();
        }
    }

    fn report(&mut self, action: Action) {
        if let Some(activity) = self.activity.take() {
            activity.finish(match action {
                Action::Ack => "ack",
                Action::Release => "release",
                Action::Requeue => "requeue",
                Action::DeadLetter => "dead_letter",
            });
        }
    }

    fn runner(&self) -> ClaimRunner {
        let runner = |watcher| Runner::with(watcher, None, StopWhen::default());
        ClaimRunner {
            runner: self.claim.watcher().map(runner),
            has_started: false,
            span: self
                .activity
                .as_deref()
                .map_or_else(Span::none, Activity::span),
            claim: Arc::clone(&self.claim),
        }
    }

    fn ack_in_background(mut self) {
        self.report(Action::Ack);
        let store = Arc::clone(&self.claim.claimer.store);
        let written = WriteFlag::default();
        let ack = apply(
            self.claim,
            self.index,
            self.data,
            Action::Ack,
            written,
            None,
        );
        // Poll for the permit once before returning. That joins the semaphore's queue, so a later
        // `flush` waits for this ack even if its task has not started yet.
        let permit = coop::unconstrained(Arc::clone(&store.acks).acquire_owned());
        let mut permit = Box::pin(maybe_done(permit));
        permit.as_mut().now_or_never();
        tokio::spawn(async move {
            permit.as_mut().await;
            if let Err(error) = ack.await {
                store.report_failed_ack(error);
            }
            drop(permit);
        });
    }

    fn release(mut self) -> Operation<'static, ()> {
        if !self.claim.is_at_least_once() {
            return self.finish(Action::Release);
        }
        self.report(Action::Release);
        drop(self.alive);
        let release = self.claim.give_back();
        let store = &self.claim.claimer.store;
        let path = store.item_path(&self.claim.key).to_string();
        Operation::shutdown(&store.user_client, path.clone(), async move {
            match release? {
                Some(result) => result.await.map_err(|_| runtime_shutdown_error(path))?,
                None => Ok(()),
            }
        })
    }

    fn finish(mut self, action: Action) -> Operation<'static, ()> {
        self.report(action);
        let store = Arc::clone(&self.claim.claimer.store);
        let path = store.item_path(&self.claim.key).to_string();
        let is_only_copy = !self.claim.is_at_least_once() && action != Action::Ack;
        let pending = is_only_copy.then(|| store.client.pending_items(1));
        let work = |written| apply(self.claim, self.index, self.data, action, written, pending);
        if !is_only_copy {
            return Operation::staged_write(&store.user_client, path, work);
        }
        // The item is no longer in the queue, so the put must finish even if the caller is
        // canceled.
        let client = store.client.clone();
        let moved = work(WriteFlag::default());
        let task = tokio::spawn(async move {
            BackgroundResult::new(&client, MOVE_FAILED_MESSAGE, moved.await)
        });
        let client = store.client.clone();
        Operation::detached(&store.user_client, path.clone(), async move {
            let result = task.await.map_err(|_| runtime_shutdown_error(path))?;
            result
                .into_result()
                .inspect_err(|_| client.forget_failed_items(1))
        })
    }
}

/// Returns the error for a write whose background task was dropped.
fn runtime_shutdown_error(path: String) -> Error {
    Error::new(path, ErrorKind::Closed).with_outcome(Outcome::Unknown)
}

/// The supervisor that keeps a claim, and stops work before another consumer can claim the item.
struct ClaimRunner {
    /// `None` for an at-most-once consumer.
    runner: Option<Runner>,
    has_started: bool,
    /// The span to instrument the work with.
    span: Span,
    claim: Arc<Claim>,
}

impl ClaimRunner {
    fn spawn(self, work: BoxFuture<'static, AnyValue>) -> Task {
        let store = Arc::clone(&self.claim.claimer.store);
        let work = Box::pin(work.instrument(self.span.clone()));
        Task::spawn(store.path.as_str(), self, work)
    }

    fn spawn_blocking(self, work: BlockingWork) -> Task {
        let Self { span, claim, .. } = self;
        let store = Arc::clone(&claim.claimer.store);
        let watcher = claim.watcher();
        let work = move || {
            let _claim = claim;
            span.in_scope(work)
        };
        match watcher {
            Some(watcher) => watcher.spawn_blocking(store.path.as_str(), Box::new(work), None),
            None => Task::new(
                store.path.as_str(),
                tokio::task::spawn_blocking(|| Ok(work())),
            ),
        }
    }
}

impl Supervisor for ClaimRunner {
    fn poll(&mut self, cx: &mut Context<'_>, work: PollWork<'_>) -> Poll<Result<(), Error>> {
        match &mut self.runner {
            Some(runner) => runner
                .poll(cx, work)
                .map_err(|error| error.with_hint(REDELIVERY_HINT)),
            None => {
                // Work that is always ready must not starve the runtime.
                if !self.has_started {
                    ready!(coop::poll_proceed(cx)).made_progress();
                    self.has_started = true;
                }
                work(cx).map(Ok)
            }
        }
    }

    fn on_stopping(&mut self) {
        if let Some(runner) = &mut self.runner {
            runner.on_stopping();
        }
    }
}

/// Applies `action` to the item at `index` in the claimed node, and then settles `pending`.
async fn apply(
    claim: Arc<Claim>,
    index: usize,
    item: Bytes,
    action: Action,
    written: WriteFlag,
    pending: Option<PendingItems>,
) -> Result<(), Error> {
    let store = &claim.claimer.store;
    let policy = store.options.redelivery;
    let move_to = |parent: &ZPathBuf, history| {
        Some(MoveTarget {
            parent: parent.clone(),
            data: store.encode(&item, history),
        })
    };
    let mut is_exhausted = false;
    let target = match action {
        Action::Ack => None,
        // Only an at-most-once item is moved when it is released.
        Action::Release => move_to(&store.path, claim.history),
        Action::Requeue => {
            let history = policy.after_failure(claim.history, wall_ms(&store.client));
            is_exhausted = policy.is_exhausted(history);
            if is_exhausted {
                move_to(&store.dead_letter_path, History::default())
            } else {
                move_to(&store.path, history)
            }
        }
        Action::DeadLetter => move_to(&store.dead_letter_path, History::default()),
    };
    let finished = claim.finish(index, target, &written).await;
    if let Some(pending) = pending {
        pending.settle(&finished);
    }
    finished.inspect_err(|error| claim.log_loss(error))?;
    claim.unfinished.fetch_sub(1, Ordering::Relaxed);
    if is_exhausted || action == Action::DeadLetter {
        telemetry::count_dead_letter(store.path());
    }
    if is_exhausted {
        claim.log_exhausted();
    } else if action == Action::Requeue && !store.kind.has_envelope() {
        // The node cannot store a backoff, so slow down the caller instead.
        tokio::time::sleep(policy.initial_backoff).await;
    }
    Ok(())
}

impl<T> fmt::Debug for Delivery<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery")
            .field("queue_path", &self.queue_path())
            .field("node", &self.node())
            .field("attempt", &self.attempt())
            .finish_non_exhaustive()
    }
}
