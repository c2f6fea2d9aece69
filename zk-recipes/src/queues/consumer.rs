//! [`QueueConsumer`] and the background task that claims items for it.
//!
//! The task passes claimed items to the consumer through a [`PrefetchBuffer`].
//! [`backlog`](super::backlog) decides which items to claim, and [`prefetch`](super::prefetch)
//! decides how many. The task wakes up when the caller requests an item, a watch event arrives, a
//! claim is released or a timer fires.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;
use zk_client::{EventKind, WatchedEvent};
use zk_proto::ZPathBuf;

use super::backlog::{Backlog, Now};
use super::claim::{ClaimRelease, ClaimResult, Claimer};
use super::delivery::Delivery;
use super::names::{ItemKey, to_millis};
use super::prefetch_buffer::{PrefetchBuffer, TaskExitGuard};
use super::reorder::ReorderBuffer;
use super::store::ItemStore;
use crate::error::Error;
use crate::kit::cache::children::child_path;
use crate::kit::cache::persistent_watch::{ManagedWatch, WatchScope};
use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::connection::{ConnectionMonitor, ConnectionState};

/// How often to check for claims that other consumers have released or have lost in a crash.
///
/// Claims are polled rather than watched, because a watch would notify every consumer of every
/// claim in the queue.
const CLAIMS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A stream that yields a queue's items as they become available.
///
/// Created by the queue's `consume` method.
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
/// * [`InvalidItem`](crate::QueueError::InvalidItem) if an item cannot be decoded.
/// * [`TakeOutcomeUnknown`](crate::QueueError::TakeOutcomeUnknown) if an item may or may not have
///   been taken.
/// * [`Request`](crate::ErrorKind::Request) if the client has no permission to read an item.
///
/// The stream ends after a fatal error, which occurs when the client is closed or the server
/// rejects a request that the consumer depends on.
///
/// # Concurrency
///
/// To process several items concurrently, request the next item before acknowledging the previous
/// one. If items take at most a few milliseconds to process, the consumer prefetches further items
/// to hide the server's latency. Prefetched items that are not requested within one second are
/// released, except by an [at-most-once](super::DistributedQueue::consume_at_most_once) consumer.
///
/// A single consumer receives items in queue order. When several consumers compete for the same
/// queue, each starts at a small random offset so that they do not all race for the first item. The
/// offset never skips a higher-priority item.
///
/// # Cancellation
///
/// Dropping the consumer releases any items that it has not yet delivered. Items that were already
/// delivered are not affected. Any errors that the stream has not yielded are reported as
/// [background errors](zk_client::Client::background_errors).
///
/// When an at-most-once consumer is dropped, it requeues its undelivered items in the background.
/// This fails if the client is closed first, so call [`close`](Self::close) instead of dropping an
/// at-most-once consumer.
#[derive(Debug)]
#[must_use = "the consumer stops when it is dropped"]
#[doc(alias = "BlockingQueueConsumer")]
pub struct QueueConsumer {
    buffer: Arc<PrefetchBuffer>,
    at_most_once: bool,
}

impl QueueConsumer {
    pub(super) fn start(store: &Arc<ItemStore>, at_most_once: bool) -> Self {
        let buffer = Arc::new(PrefetchBuffer::new());
        let (release_tx, release_rx) = mpsc::unbounded_channel();
        let claimer = Claimer {
            store: Arc::clone(store),
            connection: ConnectionMonitor::new(&store.client),
            release_tx,
        };
        let scope = WatchScope::recursive(store.path.clone());
        let task = ConsumerTask {
            backlog: Backlog::new(store.kind),
            watch: ManagedWatch::new(store.client.clone(), scope),
            buffer: Arc::clone(&buffer),
            claimer,
            release_rx,
            at_most_once,
            needs_listing: false,
            last_claims_poll: Instant::now(),
            has_warned: false,
        };
        let exit_guard = TaskExitGuard(Arc::clone(&buffer));
        tokio::spawn(task.run(exit_guard));
        Self {
            buffer,
            at_most_once,
        }
    }

    pub(super) fn poll(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Delivery, Error>>> {
        self.buffer.poll(cx)
    }

    /// Waits for the next item, or returns `None` once the consumer has stopped.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. An at-most-once consumer deletes an item from the queue only while a call to
    /// this method is pending. Polling the future once and then dropping it never deletes an item.
    /// If the call is canceled while a delete is in flight, the item is returned by the next call
    /// or by [`close`](Self::close).
    pub async fn next(&mut self) -> Option<Result<Delivery, Error>> {
        let _waiter = self.at_most_once.then(|| WaiterGuard(&self.buffer));
        std::future::poll_fn(|cx| self.poll(cx)).await
    }

    /// Stops the consumer and returns the items and errors that would otherwise be lost.
    ///
    /// The result contains any errors that [`next`](Self::next) has not yet returned. For an
    /// at-most-once consumer, it also contains items that were removed from the queue but not yet
    /// delivered. The caller should process or [requeue](Delivery::requeue) these items. Claims on
    /// prefetched items are released in the background. After this call, `next` returns `None`.
    ///
    /// If a request to delete or claim an item is in flight, this method waits for the result. If
    /// the client is disconnected, this includes waiting for it to reconnect.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, call this method again to get the items.
    #[must_use = "these items are no longer in the queue"]
    pub async fn close(&mut self) -> Vec<Result<Delivery, Error>> {
        self.buffer.close();
        std::future::poll_fn(|cx| self.buffer.poll_leftovers(cx)).await
    }
}

/// A guard that unregisters the waker of a `next` call when the call completes or is canceled.
struct WaiterGuard<'s>(&'s PrefetchBuffer);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.state().waiter = None;
    }
}

impl futures_core::Stream for QueueConsumer {
    type Item = Result<Delivery, Error>;

    fn poll_next(self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll(cx)
    }
}

impl Drop for QueueConsumer {
    fn drop(&mut self) {
        self.buffer.state().is_dropped = true;
        self.buffer.close();
    }
}

/// The background task that watches the queue and claims items for one consumer.
struct ConsumerTask {
    backlog: Backlog,
    watch: ManagedWatch,
    buffer: Arc<PrefetchBuffer>,
    claimer: Claimer,
    release_rx: mpsc::UnboundedReceiver<ClaimRelease>,
    at_most_once: bool,
    /// Set when watch events may have been missed. Cleared once the queue's children have been
    /// listed again.
    needs_listing: bool,
    last_claims_poll: Instant,
    has_warned: bool,
}

impl ConsumerTask {
    /// Runs the consumer's event loop, and then releases any remaining claims.
    ///
    /// Dropping `exit_guard` wakes any pending `next` call, so the caller is notified even if this
    /// task is aborted.
    async fn run(mut self, exit_guard: TaskExitGuard) {
        if let Err(error) = self.run_loop().await
            && !(matches!(error, AttemptError::Closed) && self.buffer.state().is_closed)
        {
            self.buffer
                .push_error(Error::from_attempt(&self.claimer.store.path, error));
        }
        drop(exit_guard);
        let Self {
            mut claimer,
            mut release_rx,
            watch,
            buffer,
            at_most_once,
            ..
        } = self;
        drop(watch);
        // After an error, the caller can still receive the items that are already buffered.
        while !buffer.state().is_dropped {
            let next_idle_check = release_idle(&buffer, at_most_once);
            tokio::select! {
                biased;
                Some(release) = release_rx.recv() => claimer.release(&release).await,
                () = buffer.wake_task.notified() => {}
                () = sleep(next_idle_check) => {}
            }
        }
        for error in buffer
            .take_errors()
            .into_iter()
            .filter(|error| !error.is_closed())
        {
            let context = "queue consumer was dropped with an unreported error";
            claimer.store.client.report_background_error(context, error);
        }
        for delivery in buffer.drain() {
            delivery.release_undelivered().await;
        }
        // Drop this task's sender. Each delivery holds a clone of the sender, so the loop below
        // ends once the last delivery is dropped.
        claimer.release_tx = mpsc::unbounded_channel().0;
        while let Some(release) = release_rx.recv().await {
            claimer.release(&release).await;
        }
    }

    async fn run_loop(&mut self) -> Result<(), AttemptError> {
        let mut wait = Some(Duration::ZERO);
        loop {
            let buffer = Arc::clone(&self.buffer);
            tokio::select! {
                biased;
                () = buffer.wake_task.notified() => {}
                event = std::future::poll_fn(|cx| self.watch.poll_next(cx)) => {
                    self.on_event(event.ok_or(AttemptError::Closed)??);
                }
                Some(release) = self.release_rx.recv() => self.release_claims(release).await,
                () = sleep(wait) => {}
            }
            if let Ok(release) = self.release_rx.try_recv() {
                self.release_claims(release).await;
            }
            self.drain_events()?;
            if buffer.state().is_closed {
                return Ok(());
            }
            if self.needs_listing {
                self.list_items().await?;
            }
            let has_demand = buffer.has_demand();
            if has_demand
                && self.last_claims_poll.elapsed() >= CLAIMS_POLL_INTERVAL
                && self.backlog.has_foreign_claims()
            {
                self.poll_claims().await?;
            }
            let exhausted_at = self.fill_buffer().await?;
            // Call this after `fill_buffer`, so that the idle timer includes the items just
            // prefetched.
            let next_idle_check = release_idle(&buffer, self.at_most_once);
            let should_poll_claims = has_demand && self.backlog.has_foreign_claims();
            let next_claims_poll = should_poll_claims
                .then(|| CLAIMS_POLL_INTERVAL.saturating_sub(self.last_claims_poll.elapsed()));
            // Compute the delay from the time at which `fill_buffer` ran out of items, not from the
            // current time. Otherwise, no timer would be set for an item that has become due since
            // then.
            let next_available = exhausted_at.and_then(|now| self.backlog.next_available_in(now));
            wait = [next_idle_check, next_claims_poll, next_available]
                .into_iter()
                .flatten()
                .min();
        }
    }

    fn now(&self) -> Now {
        let wall = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        Now {
            wall_ms: to_millis(wall.unwrap_or_default()),
            monotonic: self.buffer.now(),
        }
    }

    /// Handles all pending watch events without waiting.
    fn drain_events(&mut self) -> Result<(), AttemptError> {
        let mut noop_cx = Context::from_waker(Waker::noop());
        while let Poll::Ready(event) = self.watch.poll_next(&mut noop_cx) {
            self.on_event(event.ok_or(AttemptError::Closed)??);
        }
        Ok(())
    }

    fn on_event(&mut self, event: WatchedEvent) {
        let prefix = child_path(self.claimer.store.path(), "");
        let name = event.path.as_str().strip_prefix(&prefix);
        let name = name.filter(|name| !name.is_empty() && !name.contains('/'));
        match (event.kind, name) {
            (EventKind::Gap, _) => self.needs_listing = true,
            (EventKind::Created, Some(name)) => self.backlog.on_added(name),
            (EventKind::Deleted, Some(name)) => self.backlog.on_removed(name),
            _ => {}
        }
    }

    /// Releases the claim `first`, along with any other claims that are queued for release.
    ///
    /// The requests are pipelined, so they complete in a single round trip.
    async fn release_claims(&mut self, first: ClaimRelease) {
        let mut in_flight = JoinSet::new();
        let mut next = Some(first);
        while let Some(release) = next {
            let claimer = self.claimer.clone();
            in_flight.spawn(async move {
                claimer.release(&release).await;
                release
            });
            next = self.release_rx.try_recv().ok();
        }
        while let Some(joined) = in_flight.join_next().await {
            if let Some(release) = join_output(joined) {
                let now = self.now();
                self.backlog
                    .on_released(release.key, release.was_delivered, now);
            }
        }
    }

    async fn list_items(&mut self) -> Result<(), AttemptError> {
        let store = Arc::clone(&self.claimer.store);
        let names = list_children(&self.buffer, &store, &store.path).await?;
        self.needs_listing = false;
        if let (Some(child), false) = (self.backlog.on_listed(&names), self.has_warned) {
            self.has_warned = true;
            tracing::warn!(
                path = %store.path,
                child,
                "ignoring a node under the queue path because its name is not a valid item name"
            );
        }
        Ok(())
    }

    async fn poll_claims(&mut self) -> Result<(), AttemptError> {
        let store = Arc::clone(&self.claimer.store);
        let names = list_children(&self.buffer, &store, &store.lock_path).await?;
        self.last_claims_poll = Instant::now();
        self.backlog.on_claims_listed(&names);
        Ok(())
    }

    /// Claims items until the prefetch buffer has enough of them.
    ///
    /// Returns `None` if the buffer was filled. If no more items are available, returns the time at
    /// which the backlog was last checked.
    async fn fill_buffer(&mut self) -> Result<Option<Now>, AttemptError> {
        loop {
            let now = self.buffer.now();
            let mut wanted = self.buffer.state().demand(now);
            if self.at_most_once {
                // Never prefetch, because a deleted but undelivered item is lost if the process
                // exits.
                wanted = wanted.min(1) * usize::from(self.buffer.state().waiter.is_some());
            }
            if wanted == 0 {
                return Ok(None);
            }
            let random = fastrand::u32(..) as usize;
            let now = self.now();
            let next = self.backlog.reserve(wanted, now, random);
            if next.is_empty() {
                return Ok(Some(now));
            }
            self.claim(next).await?;
        }
    }

    async fn claim(&mut self, keys: Vec<ItemKey>) -> Result<(), AttemptError> {
        let mut connection = self.claimer.connection.clone();
        let connected = self
            .buffer
            .unless_closed(connection.wait_connected())
            .await?;
        let ConnectionState::Connected(session) = connected else {
            return Err(AttemptError::Closed);
        };
        let mut reorder = ReorderBuffer::new(&keys);
        let mut attempts = JoinSet::new();
        for key in keys {
            let (claimer, at_most_once) = (self.claimer.clone(), self.at_most_once);
            let buffer = Arc::clone(&self.buffer);
            attempts.spawn(async move {
                let attempt = if at_most_once {
                    claimer.take(key.clone(), &buffer).await
                } else {
                    claimer.claim(key.clone(), session).await
                };
                (key, attempt)
            });
        }
        let (mut won, mut contended) = (0, 0);
        let mut failure = None;
        while let Some(attempt) = attempts.join_next().await {
            let Some((key, mut attempt)) = join_output(attempt) else {
                return Err(AttemptError::Closed);
            };
            let claimed = match &mut attempt {
                Ok(ClaimResult::Claimed(deliveries)) => std::mem::take(deliveries),
                _ => Vec::new(),
            };
            let ready = reorder.complete(&key, claimed);
            if !ready.is_empty() {
                self.buffer.push(ready);
            }
            match attempt {
                Ok(ClaimResult::Claimed(_)) => won += 1,
                Ok(ClaimResult::Contended(key)) => {
                    contended += 1;
                    self.backlog.on_contended(key);
                }
                Ok(ClaimResult::NoWaiter(key)) => {
                    let now = self.now();
                    self.backlog.on_released(key, false, now);
                }
                Ok(ClaimResult::Gone(key)) => self.backlog.remove(&key),
                Ok(ClaimResult::Invalid(key, errors)) => {
                    self.backlog.remove(&key);
                    for error in errors {
                        self.buffer.push_error(error);
                    }
                }
                // Retry the item in the next session.
                Err(AttemptError::SessionEnded) => {
                    let now = self.now();
                    self.backlog.on_released(key, false, now);
                }
                // Let the other attempts finish before failing. Abandoning an attempt could leak
                // its claim until the session ends.
                Err(error) => failure = Some(error),
            }
        }
        self.backlog.adjust_spread(won, contended);
        failure.map_or(Ok(()), Err)
    }
}

/// Releases prefetched items that the application has not requested in time. Returns how long to
/// wait before checking again.
fn release_idle(buffer: &PrefetchBuffer, at_most_once: bool) -> Option<Duration> {
    // An at-most-once consumer keeps its buffered items. They have already been deleted from the
    // queue, so putting them back would lose their position.
    if at_most_once {
        None
    } else {
        buffer.release_idle()
    }
}

/// Sleeps for `duration`, or forever if it is `None`.
async fn sleep(duration: Option<Duration>) {
    match duration {
        Some(duration) => tokio::time::sleep(duration).await,
        None => std::future::pending().await,
    }
}

/// Lists the children of `path`. Returns an empty list if the node does not exist.
async fn list_children(
    buffer: &PrefetchBuffer,
    store: &ItemStore,
    path: &ZPathBuf,
) -> Result<Vec<String>, AttemptError> {
    let list = store.client.get_children(path).send();
    match buffer.unless_closed(list).await? {
        Ok(children) => Ok(children.names),
        Err(error) if error.is_no_node() => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

/// Returns a task's output, or `None` if the runtime is shutting down. Propagates panics.
pub(super) fn join_output<T>(result: Result<T, JoinError>) -> Option<T> {
    match result.map_err(JoinError::try_into_panic) {
        Ok(value) => Some(value),
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        Err(Err(_)) => None,
    }
}
