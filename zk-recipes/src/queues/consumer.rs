//! [`QueueConsumer`] and the background task that claims items for it.
//!
//! The task passes claimed items to the consumer through a [`PrefetchBuffer`].
//! [`backlog`](super::backlog) decides which items to claim. The task wakes up when the caller
//! requests an item, a watch event arrives, a claim is released or a timer fires.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet, coop};
use zk_client::{ErrorCode, EventKind, WatchedEvent};
use zk_proto::SessionId;

use super::backlog::{Availability, Backlog, Candidate, Now};
use super::claim::{ClaimRelease, ClaimResult, Claimer};
use super::claim_nodes::abandoned_owners;
use super::delivery::Delivery;
use super::names::ItemKey;
use super::prefetch_buffer::{PrefetchBuffer, TaskExitGuard};
use super::redelivery::{Backoff, wall_ms};
use super::reorder::ReorderBuffer;
use super::serializer::{Deserializer, QueueSerializer, deserializer};
use super::store::{ItemStore, Listing, list_children};
use crate::error::Error;
use crate::kit::cache::children::child_path;
use crate::kit::cache::persistent_watch::{ManagedWatch, WatchScope};
use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::backoff;
use crate::kit::session::connection::{ConnectionMonitor, ConnectionState};
use crate::kit::session::quarantine::{self, is_quarantined};
use crate::operation::Operation;

/// The maximum number of watch events to handle before yielding to other tasks.
const MAX_BATCH_EVENTS: usize = 1024;

/// A queue, and the function that deserializes its items.
pub(super) struct Source<T> {
    pub(super) store: Arc<ItemStore>,
    deserializer: Deserializer<T>,
}

impl<T> Source<T> {
    pub(super) fn new(store: &Arc<ItemStore>, serializer: &impl QueueSerializer<Item = T>) -> Self {
        Self {
            store: Arc::clone(store),
            deserializer: deserializer(serializer),
        }
    }
}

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
/// * [`InvalidItem`](crate::QueueError::InvalidItem) if an item cannot be decoded or deserialized.
/// * [`WrongKind`](crate::QueueError::WrongKind) for the first item that was put by another type of
///   queue.
/// * [`TakeOutcomeUnknown`](crate::QueueError::TakeOutcomeUnknown) if an item may or may not have
///   been taken.
/// * [`Request`](crate::ErrorKind::Request) if an item cannot be read, for example because of its
///   ACL or size.
///
/// If the server rejects a request that the consumer depends on, the stream yields the error and
/// retries with backoff. A [`PoisonRequest`](zk_client::ErrorKind::PoisonRequest) is retried too,
/// but reported as a [background error](zk_client::Client::background_errors). The stream ends
/// after a fatal error: the client is closed, the server is too old, or the queue is too long to
/// list.
///
/// # Concurrency
///
/// To process several items concurrently, request the next item before acknowledging the previous
/// one. The consumer claims an item only when one is requested, unless the queue was built with a
/// [prefetch](super::QueueBuilder::prefetch). If the request is canceled, an item that was already
/// claimed for it is kept for one second and then released.
///
/// A single consumer receives items in queue order. When several consumers compete for the same
/// queue, each starts at a small random offset so that they do not all race for the first item. The
/// offset never skips a higher-priority item. An idle consumer that is new, or lost its last race,
/// waits for up to 50 ms before it reacts to a new item.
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
#[must_use = "the consumer stops when it is dropped"]
#[doc(alias = "BlockingQueueConsumer")]
pub struct QueueConsumer<T = Bytes> {
    pub(super) buffer: Arc<PrefetchBuffer<T>>,
    pub(super) store: Arc<ItemStore>,
    pending_releases: watch::Sender<()>,
}

impl<T: Send + 'static> QueueConsumer<T> {
    pub(super) fn start(source: Source<T>, at_most_once: bool) -> Self {
        let Source {
            store,
            deserializer,
        } = source;
        // A deleted but undelivered item is lost if the process exits, so never prefetch those.
        let prefetch = if at_most_once {
            0
        } else {
            store.options.prefetch
        };
        let buffer = Arc::new(PrefetchBuffer::new(prefetch));
        let (release_tx, release_rx) = mpsc::unbounded_channel();
        let pending_releases = watch::Sender::new(());
        let claimer = Claimer {
            store: Arc::clone(&store),
            connection: ConnectionMonitor::new(&store.client),
            release_tx,
            pending_releases: pending_releases.clone(),
        };
        let scope = WatchScope::recursive(store.path.clone());
        let task = ConsumerTask {
            backlog: Backlog::new(store.kind),
            watch: ManagedWatch::new(store.client.clone(), scope),
            claim_watches: JoinSet::new(),
            buffer: Arc::clone(&buffer),
            deserializer,
            claimer,
            release_rx,
            at_most_once,
            needs_listing: false,
            has_warned: false,
            has_reported_wrong_kind: false,
        };
        let exit_guard = TaskExitGuard(Arc::clone(&buffer));
        tokio::spawn(task.run(exit_guard));
        Self {
            buffer,
            store,
            pending_releases,
        }
    }

    fn poll(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Delivery<T>, Error>>> {
        let budget = ready!(coop::poll_proceed(cx));
        let next = ready!(self.buffer.poll(cx));
        budget.made_progress();
        Poll::Ready(next)
    }

    /// Waits for the next item, or returns `None` once the consumer has stopped.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. An at-most-once consumer deletes an item from the queue only while a call to
    /// this method is pending. Polling the future once and then dropping it never deletes an item.
    /// If the call is canceled while a delete is in flight, the item is returned by the next call
    /// or by [`close`](Self::close).
    pub async fn next(&mut self) -> Option<Result<Delivery<T>, Error>> {
        let _waiter = WaiterGuard(&self.buffer);
        std::future::poll_fn(|cx| self.poll(cx)).await
    }

    /// Stops the consumer and returns the items and errors that would otherwise be lost.
    ///
    /// The result contains any errors that [`next`](Self::next) has not yet returned. For an
    /// at-most-once consumer, it also contains items that were removed from the queue but not yet
    /// delivered. The caller should process or [requeue](Delivery::requeue) these items. Claims on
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
        let this = &*self;
        Operation::shutdown(
            &this.store.user_client,
            this.store.path.as_str(),
            async move {
                this.stop().await;
                Ok(this.take_leftovers().collect())
            },
        )
    }

    /// Stops claiming items, and waits until the undelivered ones are released.
    pub(super) async fn stop(&self) {
        self.buffer.close();
        std::future::poll_fn(|cx| self.buffer.poll_stopped(cx)).await;
        self.pending_releases.closed().await;
    }

    /// Returns the errors and removed items that remain after [`stop`](Self::stop).
    pub(super) fn take_leftovers(&self) -> impl Iterator<Item = Result<Delivery<T>, Error>> {
        let errors = self.buffer.take_errors().into_iter().map(Err);
        errors.chain(self.buffer.drain().into_iter().map(Ok))
    }
}

/// A guard that withdraws the request of a `next` call when the call completes or is canceled.
struct WaiterGuard<'s, T>(&'s PrefetchBuffer<T>);

impl<T> Drop for WaiterGuard<'_, T> {
    fn drop(&mut self) {
        self.0.state().waiter = None;
    }
}

impl<T: Send + 'static> futures_core::Stream for QueueConsumer<T> {
    type Item = Result<Delivery<T>, Error>;

    fn poll_next(self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll(cx)
    }
}

impl<T> fmt::Debug for QueueConsumer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueConsumer")
            .field("path", &self.store.path)
            .finish_non_exhaustive()
    }
}

impl<T> Drop for QueueConsumer<T> {
    fn drop(&mut self) {
        self.buffer.state().is_dropped = true;
        self.buffer.close();
    }
}

/// The background task that watches the queue and claims items for one consumer.
struct ConsumerTask<T> {
    backlog: Backlog,
    watch: ManagedWatch,
    /// The watches on other consumers' claims. Each task returns the item whose claim changed.
    claim_watches: JoinSet<ItemKey>,
    buffer: Arc<PrefetchBuffer<T>>,
    deserializer: Deserializer<T>,
    claimer: Claimer,
    release_rx: mpsc::UnboundedReceiver<ClaimRelease>,
    at_most_once: bool,
    /// Set when watch events may have been missed. Cleared once the queue's children have been
    /// listed again.
    needs_listing: bool,
    has_warned: bool,
    has_reported_wrong_kind: bool,
}

impl<T: Send + 'static> ConsumerTask<T> {
    /// Runs the consumer's event loop, and then releases any remaining claims.
    ///
    /// Dropping `exit_guard` wakes any pending `next` call, so the caller is notified even if this
    /// task is aborted.
    async fn run(mut self, exit_guard: TaskExitGuard<T>) {
        if let Err(error) = self.run_with_recovery().await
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
            claim_watches,
            buffer,
            at_most_once,
            ..
        } = self;
        drop((watch, claim_watches));
        // After an error, the caller can still receive the items that are already buffered.
        while !buffer.state().is_dropped {
            let next_idle_check = release_idle(&buffer, at_most_once);
            tokio::select! {
                biased;
                Some(release) = release_rx.recv() => {
                    release_all(&claimer, release, &mut release_rx).await;
                }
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
            release_all(&claimer, release, &mut release_rx).await;
        }
    }

    /// Runs the event loop, and restarts it with backoff after the server refuses a request.
    async fn run_with_recovery(&mut self) -> Result<(), AttemptError> {
        let (store, mut backoff) = (Arc::clone(&self.claimer.store), backoff::Backoff::new());
        loop {
            let started = tokio::time::Instant::now();
            match self.run_loop().await {
                Err(AttemptError::Request(error)) if is_quarantined(&error) => {
                    quarantine::report(&store.client, store.path.as_str(), error);
                }
                // One unread error is enough, and keeps the buffer bounded.
                Err(AttemptError::Request(error))
                    if error
                        .code()
                        .is_some_and(|code| code != ErrorCode::UNIMPLEMENTED) =>
                {
                    if self.buffer.state().errors.is_empty() {
                        self.buffer.push_error(store.request_error(error));
                    }
                }
                result => return result,
            }
            self.buffer.set_has_candidates(false);
            if started.elapsed() > backoff::MAX_DELAY {
                backoff.reset();
            }
            let pause = quarantine::pause(&store.client, backoff.next_delay());
            self.buffer.unless_closed(pause).await?;
            let scope = WatchScope::recursive(store.path.clone());
            self.watch = ManagedWatch::new(store.client.clone(), scope);
        }
    }

    async fn run_loop(&mut self) -> Result<(), AttemptError> {
        let buffer = Arc::clone(&self.buffer);
        loop {
            self.handle_pending().await?;
            if buffer.state().is_closed {
                return Ok(());
            }
            if self.needs_listing {
                self.list_items().await?;
                continue;
            }
            let (now, random) = (self.now(), fastrand::u32(..) as usize);
            let availability = self.backlog.availability(now, random);
            buffer.set_has_candidates(availability == Availability::Now);
            let wanted = buffer.state().demand(now.monotonic);
            let next_available = match availability {
                Availability::Now if wanted > 0 => {
                    let candidates = self.backlog.reserve(wanted, now, random);
                    self.claim(candidates).await?;
                    continue;
                }
                Availability::After(wait) => Some(wait),
                Availability::Now | Availability::Never => None,
            };
            let next_idle_check = release_idle(&buffer, self.at_most_once);
            let wait = next_available.into_iter().chain(next_idle_check).min();
            tokio::select! {
                biased;
                () = buffer.wake_task.notified() => {}
                event = std::future::poll_fn(|cx| self.watch.poll_next(cx)) => {
                    self.on_event(event.ok_or(AttemptError::Closed)??);
                }
                Some(release) = self.release_rx.recv() => self.release_claims(release).await,
                Some(changed) = self.claim_watches.join_next() => self.on_claim_changed(changed),
                () = sleep(wait) => {}
            }
        }
    }

    fn now(&self) -> Now {
        Now {
            wall_ms: wall_ms(),
            monotonic: self.buffer.now(),
        }
    }

    /// Handles the releases and watch events that have already arrived.
    async fn handle_pending(&mut self) -> Result<(), AttemptError> {
        if let Ok(release) = self.release_rx.try_recv() {
            self.release_claims(release).await;
        }
        while let Some(changed) = self.claim_watches.try_join_next() {
            self.on_claim_changed(changed);
        }
        // An ack deletes the item before its claim. Handling the item's events last keeps this
        // consumer from trying to claim it again.
        while self.drain_events()? == MAX_BATCH_EVENTS {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Handles up to [`MAX_BATCH_EVENTS`] buffered events, and returns their number.
    fn drain_events(&mut self) -> Result<usize, AttemptError> {
        for count in 0..MAX_BATCH_EVENTS {
            // An exhausted cooperative budget must not hide buffered events.
            let next = std::future::poll_fn(|cx| self.watch.poll_next(cx));
            let Some(event) = coop::unconstrained(next).now_or_never() else {
                return Ok(count);
            };
            self.on_event(event.ok_or(AttemptError::Closed)??);
        }
        Ok(MAX_BATCH_EVENTS)
    }

    fn on_event(&mut self, event: WatchedEvent) {
        if event.kind == EventKind::Gap {
            self.needs_listing = true;
            return;
        }
        let store = &self.claimer.store;
        let name = event
            .path
            .as_str()
            .strip_prefix(&child_path(store.path(), ""));
        let Some(name) = name.filter(|name| !name.contains('/')) else {
            return;
        };
        match (event.kind, store.kind.parse_key(name)) {
            (EventKind::Created, Some(key)) => self.backlog.on_added(key),
            (EventKind::Created, None) => self.report_wrong_kind(store.wrong_kind(name)),
            (EventKind::Deleted, Some(key)) => self.backlog.remove(&key),
            _ => {}
        }
    }

    fn on_claim_changed(&mut self, joined: Result<ItemKey, JoinError>) {
        if let Some(key) = join_output(joined) {
            self.backlog.on_claim_changed(key);
        }
    }

    fn report_wrong_kind(&mut self, error: Option<Error>) {
        if let Some(error) = error
            && !std::mem::replace(&mut self.has_reported_wrong_kind, true)
        {
            self.buffer.push_error(error);
        }
    }

    async fn release_claims(&mut self, first: ClaimRelease) {
        let released = release_all(&self.claimer, first, &mut self.release_rx).await;
        let now = self.now();
        for (key, backoff) in released {
            self.backlog.on_released(key, backoff, now);
        }
    }

    async fn list_items(&mut self) -> Result<(), AttemptError> {
        let store = &self.claimer.store;
        let listing = if self.at_most_once {
            self.buffer.unless_closed(store.list()).await??
        } else {
            self.buffer
                .unless_closed(list_and_clean_up(store))
                .await??
        };
        self.needs_listing = false;
        if let Some(child) = listing.stray
            && !std::mem::replace(&mut self.has_warned, true)
        {
            tracing::warn!(
                path = %store.path,
                child,
                "ignoring a node under the queue path because its name is not a valid item name"
            );
        }
        self.report_wrong_kind(listing.wrong_kind);
        self.backlog.on_listed(listing.keys);
        Ok(())
    }

    /// Returns a future that tries to claim `candidate` and deserializes its items.
    fn attempt(
        &self,
        candidate: Candidate,
        session: SessionId,
    ) -> impl Future<Output = Attempt<T>> + use<T> {
        let (claimer, at_most_once) = (self.claimer.clone(), self.at_most_once);
        let (buffer, deserializer) = (Arc::clone(&self.buffer), Arc::clone(&self.deserializer));
        async move {
            let mut result = if at_most_once {
                claimer.take(&candidate, &buffer).await
            } else {
                claimer.claim(&candidate, session).await
            };
            let claimed = match &mut result {
                Ok(ClaimResult::Claimed(deliveries)) => std::mem::take(deliveries),
                _ => Vec::new(),
            };
            let mut deliveries = Vec::new();
            for delivery in claimed {
                match delivery.deserialize(&deserializer).await {
                    Ok(Ok(delivery)) => deliveries.push(delivery),
                    Ok(Err(error)) => {
                        buffer.push_error(error);
                        // If the item could not be dead-lettered, skip it instead of spinning.
                        result = Ok(ClaimResult::Invalid(Vec::new()));
                    }
                    Err(error) => {
                        deliveries.clear();
                        result = Err(error);
                        break;
                    }
                }
            }
            Attempt {
                key: candidate.key,
                result,
                deliveries,
            }
        }
    }

    async fn claim(&mut self, candidates: Vec<Candidate>) -> Result<(), AttemptError> {
        let mut connection = self.claimer.connection.clone();
        let connected = self
            .buffer
            .unless_closed(connection.wait_connected())
            .await?;
        let ConnectionState::Connected(session) = connected else {
            return Err(AttemptError::Closed);
        };
        let keys: Vec<_> = candidates
            .iter()
            .map(|candidate| candidate.key.clone())
            .collect();
        let mut reorder = ReorderBuffer::new(&keys);
        let attempts = candidates
            .into_iter()
            .map(|candidate| self.attempt(candidate, session));
        let mut attempts: JoinSet<_> = attempts.collect();
        let (mut contended, mut missed) = (0, 0);
        let mut failure = None;
        while let Some(attempt) = attempts.join_next().await {
            let Attempt {
                key,
                result,
                deliveries,
            } = join_output(attempt).ok_or(AttemptError::Closed)?;
            let is_claimed = !deliveries.is_empty();
            let ready = reorder.complete(&key, deliveries);
            if !ready.is_empty() {
                self.buffer.push(ready);
            }
            let now = self.now();
            match result {
                // The node stays reserved if only some of its items are invalid.
                Ok(ClaimResult::Invalid(_)) if is_claimed => {}
                Ok(ClaimResult::Claimed(_)) => {}
                // The next attempt on this item finds the claim and watches it.
                Ok(ClaimResult::Contended) => {
                    contended += 1;
                    self.backlog.on_released(key, None, now);
                }
                Ok(ClaimResult::Held(changed)) => {
                    contended += 1;
                    self.backlog.on_held(key.clone());
                    self.claim_watches.spawn(async move {
                        changed.await;
                        key
                    });
                }
                Ok(ClaimResult::Blocked) => self.backlog.on_blocked(key, now),
                Ok(ClaimResult::BackingOff(backoff)) => {
                    missed += 1;
                    self.backlog.on_released(key, Some(backoff), now);
                }
                Ok(ClaimResult::Gone) => {
                    missed += 1;
                    self.backlog.remove(&key);
                }
                Ok(ClaimResult::Invalid(errors)) => {
                    self.backlog.remove(&key);
                    for error in errors {
                        self.buffer.push_error(error);
                    }
                }
                // Retry the item on the next request, or in the next session.
                Ok(ClaimResult::NoWaiter) | Err(AttemptError::SessionEnded) => {
                    self.backlog.on_released(key, None, now);
                }
                // Other items need different requests, so they can still be claimed.
                Err(AttemptError::Request(error)) if is_quarantined(&error) => {
                    let store = &self.claimer.store;
                    quarantine::report(&store.client, &store.item_path(&key), error);
                    self.backlog.defer(key, quarantine::RETRY_DELAY, now);
                }
                // Let the other attempts finish before failing. Abandoning an attempt could leak
                // its claim until the session ends.
                Err(error) => {
                    self.backlog.on_released(key, None, now);
                    failure = Some(error);
                }
            }
        }
        self.backlog.on_batch_done(contended, missed);
        failure.map_or(Ok(()), Err)
    }
}

/// A completed attempt to claim a node.
struct Attempt<T> {
    key: ItemKey,
    result: Result<ClaimResult, AttemptError>,
    deliveries: Vec<Delivery<T>>,
}

/// Releases the claim `first` and all claims that are queued for release, and returns their items.
///
/// The requests are pipelined.
async fn release_all(
    claimer: &Claimer,
    first: ClaimRelease,
    queued: &mut mpsc::UnboundedReceiver<ClaimRelease>,
) -> Vec<(ItemKey, Option<Backoff>)> {
    let mut in_flight = JoinSet::new();
    for release in std::iter::once(first).chain(std::iter::from_fn(|| queued.try_recv().ok())) {
        let claimer = claimer.clone();
        in_flight.spawn(async move {
            let backoff = claimer.release(&release).await;
            (release.key, backoff)
        });
    }
    let mut released = Vec::new();
    while let Some(joined) = in_flight.join_next().await {
        released.extend(join_output(joined));
    }
    released
}

/// Lists the queue's items, and deletes what crashed consumers left behind for items that are gone.
///
/// The next claim on an item normally deletes these nodes, but Curator or an operator may remove
/// the item first. A failed cleanup is harmless, and is retried by the next listing.
async fn list_and_clean_up(store: &ItemStore) -> Result<Listing, zk_client::Error> {
    let log = |error: &_| tracing::debug!(%error, "failed to clean up a queue's lock path");
    // Sync, because a lagging server lists items that are gone. Failing to claim those looks like
    // contention, which would make a sole consumer take items out of order. List the lock path
    // before the queue, so that an item that is missing afterward is gone for good.
    let (synced, locks, listing) = tokio::join!(
        biased;
        store.client.sync(store.path()),
        list_children(&store.client, &store.lock_path),
        store.list(),
    );
    if let Err(error) = synced {
        // A read-only server rejects the sync, but nothing can be claimed there either.
        tracing::debug!(%error, "failed to sync before listing a queue");
    }
    let (locks, listing) = (locks.inspect_err(log).unwrap_or_default(), listing?);
    for (owner, item) in abandoned_owners(&locks) {
        if store
            .kind
            .parse_key(item)
            .is_some_and(|key| !listing.keys.contains(&key))
        {
            let owner = child_path(store.lock_path.as_path(), owner);
            if let Err(error) = store.client.delete(owner).send().await {
                log(&error);
            }
        }
    }
    Ok(listing)
}

/// Releases prefetched items that the application has not requested in time. Returns how long to
/// wait before checking again.
fn release_idle<T>(buffer: &PrefetchBuffer<T>, at_most_once: bool) -> Option<Duration> {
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

/// Returns a task's output, or `None` if the runtime is shutting down. Propagates panics.
pub(super) fn join_output<T>(result: Result<T, JoinError>) -> Option<T> {
    match result.map_err(JoinError::try_into_panic) {
        Ok(value) => Some(value),
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        Err(Err(_)) => None,
    }
}
