//! The background task that claims items for a consumer.
//!
//! The task performs the steps that [`backlog`](super::backlog) chooses, one at a time, and passes
//! claimed items to the consumer through a [`PrefetchBuffer`].

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio::task::coop;
use zk_client::__private::ClientExt as _;
use zk_client::ErrorKind::{ReplyTooLarge, RequestClosesConnection};
use zk_client::{ErrorCode, EventKind, NodeData, Outcome, WatchedEvent};
use zk_proto::{ZPath, ZPathBuf};

use super::backlog::{Backlog, IDLE_TIMEOUT, Now, Step};
use super::buffer::{PrefetchBuffer, TaskExitGuard};
use super::delivery::{Delivery, MOVE_FAILED_MESSAGE};
use super::take::{in_doubt_error, take_item};
use crate::error::{Error, ErrorKind, QueueError};
use crate::guard::task::AnyValue;
use crate::queues::claim::attempt::{Attempt, ItemNode};
use crate::queues::claim::claimer::{ClaimError, Claimer};
use crate::queues::claim::nodes::abandoned_owners;
use crate::queues::claim::{Claim, Claimed};
use crate::queues::names::ItemKey;
use crate::queues::redelivery::{Backoff, History, wall_ms};
use crate::queues::serializer::Deserializer;
use crate::queues::store::{ItemStore, list_children};
use crate::session::{AttemptError, backoff};
use crate::znode::commit_marker::Deleted;
use crate::znode::persistent_watch::{ManagedWatch, WatchScope};
use crate::znode::{child_path, is_unreadable};

/// The maximum number of watch events to handle before yielding to other tasks.
const MAX_BATCH_EVENTS: usize = 1024;

/// One of a consumer's two watches.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Watched {
    /// The lock path.
    Claims,
    /// The queue's path.
    Items,
}

/// Why an item is dead-lettered instead of being delivered.
enum Rejection {
    /// The item could not be decoded or deserialized, for this reason.
    Invalid(String),
    /// The item has reached the delivery limit.
    Exhausted,
}

/// The background task that watches the queue and claims items for one consumer.
pub(super) struct ConsumerTask {
    pub(super) backlog: Backlog,
    pub(super) item_watch: Option<ManagedWatch>,
    pub(super) claim_watch: Option<ManagedWatch>,
    pub(super) store: Arc<ItemStore>,
    pub(super) buffer: Arc<PrefetchBuffer>,
    pub(super) deserializer: Deserializer,
    pub(super) claimer: Arc<Claimer>,
    pub(super) released_rx: mpsc::UnboundedReceiver<(ItemKey, Option<Backoff>)>,
    pub(super) at_most_once: bool,
    pub(super) has_warned_of_stray: bool,
    pub(super) has_reported_wrong_kind: bool,
}

impl ConsumerTask {
    /// Runs the event loop, and cleans up after the consumer has been `dropped`.
    ///
    /// Dropping `exit_guard` wakes any pending `next` call, so the caller is notified even if this
    /// task is aborted.
    pub(super) async fn run(mut self, exit_guard: TaskExitGuard, dropped: oneshot::Receiver<()>) {
        let error = self.run_until_stopped().await;
        let store = Arc::clone(&self.store);
        let buffer = Arc::clone(&self.buffer);
        if let Some(error) = error {
            buffer.push_error(Error::from_attempt(&store.client, &store.path, error));
        }
        if !self.at_most_once {
            // Dropping the undelivered items releases their claims.
            drop(buffer.drain());
        } else if store.client.is_closing() {
            self.put_back_for_close().await;
        }
        drop((self, exit_guard));
        // Until the consumer is dropped, `next` or `close` can still return what is in the buffer.
        let _ = dropped.await;
        for error in buffer.take_errors() {
            if !error.is_closed() {
                let context = "queue consumer was dropped with an unreported error";
                store.client.report_background_error(context, error);
            }
        }
        for mut delivery in buffer.drain() {
            if let Err(error) = delivery.put_back().await {
                let client = &store.client;
                client.report_background_error(MOVE_FAILED_MESSAGE, error);
            }
        }
    }

    /// Runs the consumer until it stops. Returns the reason, unless it was asked to stop.
    async fn run_until_stopped(&mut self) -> Option<AttemptError> {
        let client = self.store.client.clone();
        let buffer = Arc::clone(&self.buffer);
        let at_most_once = self.at_most_once;
        let mut running = pin!(self.run_with_recovery());
        let was_asked_to_stop;
        let error = tokio::select! {
            biased;
            error = &mut running => {
                was_asked_to_stop = buffer.state().is_closed;
                error
            }
            // Stop before the client does, so that removed items can still be put back.
            () = client.closing(), if at_most_once => {
                was_asked_to_stop = buffer.state().is_closed;
                buffer.close();
                running.await
            }
        };
        match error {
            AttemptError::Closed if was_asked_to_stop => None,
            error => Some(error),
        }
    }

    /// Puts back the removed items. If that fails, the application can still receive them.
    async fn put_back_for_close(&self) {
        for mut delivery in self.buffer.drain() {
            match delivery.put_back().await {
                Ok(()) => {}
                Err(error) if error.outcome() == Outcome::NotDone => {
                    tracing::warn!(%error, "{MOVE_FAILED_MESSAGE}");
                    self.buffer.push(vec![delivery]);
                }
                Err(_) => self.buffer.push_error(delivery.into_in_doubt_error()),
            }
        }
    }

    /// Runs the event loop until a fatal error. Restarts it with backoff after a refused request.
    async fn run_with_recovery(&mut self) -> AttemptError {
        let mut backoff = backoff::Backoff::new();
        loop {
            let started = tokio::time::Instant::now();
            let Err(error) = self.run_loop().await;
            match error {
                AttemptError::Request(error) if !is_fatal(&error) => {
                    // One unread error is enough, and keeps the buffer bounded.
                    if self.buffer.state().errors.is_empty() {
                        let error = self.store.with_quota_hint(self.request_error(error));
                        self.buffer.push_error(error);
                    }
                }
                error => return error,
            }
            self.item_watch = None;
            self.claim_watch = None;
            self.backlog.on_gap();
            self.buffer.set_has_candidates(false);
            self.buffer.release_unused();
            if started.elapsed() > backoff::MAX_DELAY {
                backoff.reset();
            }
            let pause = backoff::pause(&self.store.client, backoff.next_delay());
            // Closing the consumer or the client ends the pause early.
            let should_retry = self.buffer.unless_closed(pause).await.unwrap_or(false);
            if !should_retry {
                return AttemptError::Closed;
            }
        }
    }

    /// Converts a request's error. The result names the lock path if the request was for that path
    /// or one of its children, and the queue's path otherwise.
    fn request_error(&self, error: zk_client::Error) -> Error {
        let locks = self.store.lock_path.as_path();
        let path = error.path().unwrap_or_default();
        if path == locks.as_str() || child_name(locks, path).is_some() {
            Error::from_client(locks, error)
        } else {
            self.store.request_error(error)
        }
    }

    async fn run_loop(&mut self) -> Result<!, AttemptError> {
        let store = Arc::clone(&self.store);
        let buffer = Arc::clone(&self.buffer);
        let watch = |path: &ZPathBuf| {
            let scope = WatchScope::recursive(path.clone());
            buffer.unless_closed(ManagedWatch::start(store.client.clone(), scope))
        };
        self.item_watch = Some(watch(&store.path).await??);
        loop {
            while self.drain_events()? == MAX_BATCH_EVENTS {
                tokio::task::yield_now().await;
            }
            if self.buffer.state().is_closed {
                return Err(AttemptError::Closed);
            }
            let step = self.backlog.next(self.now(), self.buffer.demand());
            self.buffer
                .set_has_candidates(self.backlog.has_candidates());
            match step {
                Step::ListItems => self.list_items().await?,
                Step::ListClaims => {
                    let claims = buffer.unless_closed(list_claims(&store)).await??;
                    self.on_claims(claims.as_deref());
                }
                Step::WatchClaims(true) => self.claim_watch = Some(watch(&store.lock_path).await??),
                Step::WatchClaims(false) => self.claim_watch = None,
                Step::Read(keys) => self.read(keys).await?,
                Step::Claim { mut nodes, .. } if self.at_most_once => {
                    self.take(nodes.remove(0)).await?;
                }
                Step::Claim { nodes, may_recover } => self.claim(nodes, may_recover).await?,
                Step::ReleaseBuffered => {
                    buffer.release_unused();
                    buffer
                        .unless_closed(self.claimer.pending_releases.closed())
                        .await?;
                }
                Step::Wait(limit) => tokio::select! {
                    biased;
                    () = buffer.wake_task.notified() => {}
                    handled = poll_fn(|cx| self.poll_event(cx)) => handled?,
                    () = tokio::time::sleep(limit.unwrap_or_default()), if limit.is_some() => {}
                },
            }
        }
    }

    fn now(&self) -> Now {
        Now {
            wall_ms: wall_ms(&self.claimer.store.client),
            monotonic: self.buffer.now(),
        }
    }

    /// Handles up to [`MAX_BATCH_EVENTS`] events that have arrived, and returns their number.
    fn drain_events(&mut self) -> Result<usize, AttemptError> {
        for count in 0..MAX_BATCH_EVENTS {
            // An exhausted cooperative budget must not hide buffered events.
            match coop::unconstrained(poll_fn(|cx| self.poll_event(cx))).now_or_never() {
                Some(handled) => handled?,
                None => return Ok(count),
            }
        }
        Ok(MAX_BATCH_EVENTS)
    }

    /// Handles one event: the end of one of this consumer's claims, or else a change to the claims,
    /// or else a change to the items.
    ///
    /// An ack deletes the item before its claim, so handling the item's events last keeps this
    /// consumer from trying to claim it again.
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), AttemptError>> {
        if let Poll::Ready(Some((key, backoff))) = self.released_rx.poll_recv(cx) {
            self.backlog.on_released(key, backoff, self.now());
            return Poll::Ready(Ok(()));
        }
        for watched in [Watched::Claims, Watched::Items] {
            let watch = match watched {
                Watched::Claims => &mut self.claim_watch,
                Watched::Items => &mut self.item_watch,
            };
            if let Some(watch) = watch
                && let Poll::Ready(event) = watch.poll_next(cx)
            {
                let event = event.ok_or(AttemptError::Closed)??;
                self.on_event(&event, watched);
                return Poll::Ready(Ok(()));
            }
        }
        Poll::Pending
    }

    fn on_event(&mut self, event: &WatchedEvent, watched: Watched) {
        let exists = match event.kind {
            EventKind::Created => true,
            EventKind::Deleted => false,
            EventKind::Gap => {
                self.claim_watch = None;
                self.backlog.on_gap();
                return;
            }
            _ => return,
        };
        let is_claim = watched == Watched::Claims;
        let parent = if is_claim {
            &self.store.lock_path
        } else {
            &self.store.path
        };
        let Some(name) = child_name(parent.as_path(), event.path.as_str()) else {
            return;
        };
        match self.store.kind.parse_key(name) {
            Some(key) if is_claim => self.backlog.on_claim_event(key, exists),
            Some(key) if exists => self.backlog.add(key),
            Some(key) => self.backlog.remove(&key),
            None if exists && !is_claim => self.report_wrong_kind(self.store.wrong_kind(name)),
            None => {}
        }
    }

    fn report_wrong_kind(&mut self, error: Option<Error>) {
        if let Some(error) = error
            && !self.has_reported_wrong_kind
        {
            self.has_reported_wrong_kind = true;
            self.buffer.push_error(error);
        }
    }

    fn on_claims(&mut self, names: Option<&[String]>) {
        let parse = |name: &String| self.store.kind.parse_key(name);
        let keys = names.map(|names| names.iter().filter_map(parse).collect());
        self.backlog.on_claims(keys, self.now());
    }

    /// Lists the queue, and deletes what crashed consumers left behind for items that are gone.
    async fn list_items(&mut self) -> Result<(), AttemptError> {
        let store = Arc::clone(&self.store);
        let buffer = Arc::clone(&self.buffer);
        let at_most_once = self.at_most_once;
        let list_claims = async {
            if at_most_once {
                Ok(None)
            } else {
                list_claims(&store).await
            }
        };
        // Sync, because a lagging server lists claims that are gone, which would make a sole
        // consumer skip items. List the claims first, so that an item that is missing afterward is
        // gone for good.
        let sync = store.client.sync(store.path());
        let list = async { tokio::join!(biased; sync, list_claims, store.list()) };
        let (synced, claims, listing) = buffer.unless_closed(list).await?;
        if let Err(error) = synced {
            // A stale listing only costs failed claims.
            tracing::debug!(%error, "failed to sync before listing a queue");
        }
        let claims = claims?;
        let listing = listing?;
        // The next claim on an item normally deletes its abandoned owner node. There is no next
        // claim if Curator or an operator has removed the item.
        for (owner, item) in abandoned_owners(claims.as_deref().unwrap_or_default()) {
            let key = store.kind.parse_key(item);
            let is_item_gone = key.is_some_and(|key| !listing.keys.contains(&key));
            if !is_item_gone {
                continue;
            }
            let owner_path = child_path(store.lock_path.as_path(), owner);
            let delete = store.client.delete(owner_path).send();
            if let Err(error) = buffer.unless_closed(delete).await? {
                tracing::debug!(%error, "failed to clean up a queue's lock path");
            }
        }
        if let Some(child) = listing.stray
            && !self.has_warned_of_stray
        {
            self.has_warned_of_stray = true;
            tracing::warn!(
                path = %store.path,
                child,
                "ignoring a node under the queue path because its name is not a valid item name"
            );
        }
        self.report_wrong_kind(listing.wrong_kind);
        self.backlog.on_items(listing.keys, self.now());
        self.on_claims(claims.as_deref());
        Ok(())
    }

    async fn read(&mut self, keys: Vec<ItemKey>) -> Result<(), AttemptError> {
        let reads = self
            .buffer
            .unless_closed(read_items(&self.store, &keys))
            .await?;
        let now = self.now();
        for (key, read) in keys.into_iter().zip(reads) {
            match read {
                Ok(NodeData { data, stat, .. }) => {
                    // Copy the data so that it does not keep the whole receive buffer alive.
                    let data = Bytes::copy_from_slice(&data);
                    let history = self
                        .store
                        .decode(data.clone())
                        .map(|envelope| envelope.history)
                        .unwrap_or_default();
                    let node = ItemNode {
                        key,
                        data,
                        stat,
                        history,
                    };
                    self.backlog.on_read(node, now);
                }
                Err(error) if error.is_no_node() => self.backlog.remove(&key),
                // A request that keeps closing the connection must not block the other items.
                Err(error)
                    if is_unreadable(&error)
                        || matches!(error.kind(), RequestClosesConnection { .. }) =>
                {
                    let error = Error::from_client(self.store.item_path(&key), error);
                    self.skip(key, error);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Withholds an item that the server refuses, and yields `error` the first time.
    fn skip(&mut self, key: ItemKey, error: Error) {
        let is_first_refusal = self.backlog.on_refused(key, backoff::MAX_DELAY, self.now());
        if is_first_refusal {
            self.buffer.push_error(error);
        }
    }

    async fn claim(&mut self, nodes: Vec<ItemNode>, may_recover: bool) -> Result<(), AttemptError> {
        let mut connection = self.claimer.connection.clone();
        let connected = self
            .buffer
            .unless_closed(connection.wait_connected())
            .await?;
        let session = connected.session().ok_or(AttemptError::Closed)?;
        let first = nodes[0].key.clone();
        let claimed = self.claimer.claim(nodes, may_recover, session).await;
        let now = self.now();
        match claimed {
            Ok(claims) => self.deliver(claims).await,
            Err(ClaimError::Lost(attempt)) => self.backlog.on_attempt(attempt, now),
            Err(ClaimError::Blocked) => {
                self.backlog.on_refused(first, IDLE_TIMEOUT, now);
            }
            Err(ClaimError::Failed(AttemptError::SessionEnded | AttemptError::NodeGone)) => {
                self.backlog.on_attempt(Attempt::Changed(first), now);
            }
            Err(ClaimError::Failed(error)) => return Err(error),
        }
        Ok(())
    }

    /// Deletes an item from the queue and delivers it.
    async fn take(&mut self, node: ItemNode) -> Result<(), AttemptError> {
        let path = self.store.item_path(&node.key);
        let pending = self.store.client.try_pending_items(1);
        let pending = pending.ok_or(AttemptError::Closed)?;
        match take_item(&self.store, &path, &node.stat).await {
            Ok(Deleted::Now) => {
                self.deliver(vec![Claim::new(&self.claimer, node, None)])
                    .await;
                // Each delivery is now pending by itself.
                pending.confirm();
                return Ok(());
            }
            Ok(Deleted::Gone) => pending.confirm(),
            Err(error) => {
                pending.confirm();
                return Err(error);
            }
            Ok(Deleted::InDoubt) => {
                let items = match self.store.decode(node.data.clone()) {
                    Ok(envelope) => envelope.items,
                    Err(_) => vec![node.data],
                };
                for data in items {
                    self.buffer.push_error(in_doubt_error(&path, data));
                }
            }
        }
        self.backlog
            .on_attempt(Attempt::Changed(node.key), self.now());
        Ok(())
    }

    /// Passes claimed items to the consumer. Dead-letters those that are invalid or have reached
    /// the delivery limit.
    async fn deliver(&mut self, claims: Vec<Claimed>) {
        let keys = claims.iter().map(|(claim, _)| claim.key.clone()).collect();
        self.backlog.on_attempt(Attempt::Won(keys), self.now());
        let store = Arc::clone(&self.store);
        let mut deliveries = Vec::new();
        for (claim, items) in claims {
            for (index, data) in items.into_iter().enumerate() {
                let rejection = match self.accept(&claim, &data) {
                    Ok(item) => {
                        deliveries.push(Delivery::new(&claim, index, data, item));
                        continue;
                    }
                    Err(rejection) => rejection,
                };
                // A node that cannot be decoded is moved as it is.
                let node_data = if claim.defect.is_some() {
                    data
                } else {
                    store.encode(&data, History::default())
                };
                match (claim.dead_letter(index, node_data).await, rejection) {
                    (Ok(()), Rejection::Exhausted) => {
                        claim.log_exhausted();
                        // The node's other items start over with the next claim.
                        if !self.at_most_once {
                            break;
                        }
                    }
                    (Ok(()), Rejection::Invalid(reason)) => {
                        let node = claim.key.name.to_string();
                        let kind = ErrorKind::Queue(QueueError::InvalidItem { node, reason });
                        let error = Error::new(store.path.as_str(), kind);
                        tracing::warn!(%error, "skipping invalid queue item");
                        self.buffer.push_error(error);
                    }
                    // The node is still in the queue, or another consumer has moved it.
                    (Err(error), _) if error.is_lost() => break,
                    (Err(error), _) if self.at_most_once => self.buffer.push_error(error),
                    (Err(error), _) => self.skip(claim.key.clone(), error),
                }
            }
        }
        self.buffer.push(deliveries);
    }

    /// Deserializes one of a claim's items, unless it must be dead-lettered.
    fn accept(&self, claim: &Claim, data: &Bytes) -> Result<AnyValue, Rejection> {
        if let Some(defect) = claim.defect {
            return Err(Rejection::Invalid(defect.to_owned()));
        }
        if self.store.options.redelivery.is_exhausted(claim.history) {
            return Err(Rejection::Exhausted);
        }
        self.deserializer
            .deserialize(data)
            .map_err(Rejection::Invalid)
    }
}

/// Returns `true` if the server is too old, or the queue is too long to list.
fn is_fatal(error: &zk_client::Error) -> bool {
    error.code() == Some(ErrorCode::UNIMPLEMENTED) || matches!(error.kind(), ReplyTooLarge { .. })
}

/// Returns the last segment of `path` if it is a direct child of `parent`.
fn child_name<'p>(parent: ZPath<'_>, path: &'p str) -> Option<&'p str> {
    let (head, name) = path.rsplit_once('/')?;
    (head == parent.as_str().trim_end_matches('/')).then_some(name)
}

/// Lists the lock path. Returns `None` if this client may not.
async fn list_claims(store: &ItemStore) -> Result<Option<Vec<String>>, zk_client::Error> {
    match list_children(&store.client, &store.lock_path).await {
        Err(error) if error.is_no_auth() => Ok(None),
        result => result.map(|(names, _)| Some(names)),
    }
}

/// Reads the nodes of `keys` in one request. If that fails, reads only the first.
async fn read_items(
    store: &ItemStore,
    keys: &[ItemKey],
) -> Vec<Result<NodeData, zk_client::Error>> {
    if keys.len() > 1 {
        let mut multi = store.client.multi_read();
        let reads: Vec<_> = keys
            .iter()
            .map(|key| multi.get_data(store.item_path(key)))
            .collect();
        if let Ok(results) = multi.commit().await {
            return reads
                .into_iter()
                .map(|read| results.get(read).cloned())
                .collect();
        }
    }
    let first = store.item_path(&keys[0]);
    vec![store.client.get_data(first).send().await]
}
