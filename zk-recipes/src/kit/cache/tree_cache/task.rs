//! The background task that keeps a cache up to date.
//!
//! The task sends the requests that a [`ReadPlanner`] schedules, and passes watch events and
//! replies back to the planner. It also notifies subscribers of changes.
//!
//! Servers older than ZooKeeper 3.6 reject persistent watches. In that case the task sets a
//! one-shot watch with every read for the rest of the session. It tries a persistent watch again in
//! the next session, since the servers may have been upgraded.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use zk_client::{Client, ErrorCode, ErrorKind, EventKind, NodeData, OneshotWatch, Stat};

use super::oneshot_watches::OneshotWatches;
use super::planner::{ReadPlanner, ReadReply, ReadRequest, WatchMode};
use super::{CacheScope, CacheStatus, Shared, SyncWaiter};
use crate::error::Error;
use crate::kit::cache::persistent_watch::{self, ManagedWatch};
use crate::kit::session::attempt_error::AttemptError;
use crate::kit::session::backoff::Backoff;
use crate::kit::session::connection::{ConnectionMonitor, ConnectionState};

/// The maximum number of nodes to read in one request.
///
/// This keeps the reply within the client's default size limit, even if every node has the maximum
/// data size. If a reply is too large anyway, the task falls back to one node per request.
const MAX_BATCH_NODES: usize = 32;
/// The number of replies to process before yielding to other tasks.
const MAX_REPLIES_PER_POLL: usize = 32;

pub(super) struct CacheTask {
    /// A client view whose requests wait indefinitely for a connection.
    client: Client,
    connection: ConnectionMonitor,
    scope: CacheScope,
    shared: Arc<Shared>,
    status: watch::Sender<CacheStatus>,
    watches: Watches,
    planner: ReadPlanner,
    /// The current limit on nodes per request.
    batch_size: usize,
    /// Requests whose replies have not been processed yet, in the order they were sent.
    in_flight: VecDeque<PendingRead>,
    /// The pending `sync` calls. Each is paired with the value that [`ReadPlanner::mark`] returned
    /// for it, which is used to check whether the sync has completed.
    sync_waiters: Vec<(u64, SyncWaiter)>,
    /// Whether the tree has changed since the last `publish`.
    has_changed: bool,
    backoff: Backoff,
}

enum Watches {
    Persistent(ManagedWatch),
    Oneshot(OneshotWatches),
}

type ReadResult = Result<(ReadReply, Vec<OneshotWatch>), zk_client::Error>;

enum PendingRead {
    InFlight(Pin<Box<dyn Future<Output = ReadResult> + Send>>),
    Done(ReadResult),
}

impl CacheTask {
    pub(super) fn new(
        client: Client,
        scope: CacheScope,
        shared: Arc<Shared>,
        status: watch::Sender<CacheStatus>,
    ) -> Self {
        Self {
            connection: ConnectionMonitor::new(&client),
            watches: persistent_watches(&client, &scope),
            planner: ReadPlanner::new(scope.max_depth, scope.keep_replaced, MAX_BATCH_NODES),
            batch_size: MAX_BATCH_NODES,
            client,
            scope,
            shared,
            status,
            in_flight: VecDeque::new(),
            sync_waiters: Vec::new(),
            has_changed: false,
            backoff: Backoff::new(),
        }
    }

    /// Runs until every `TreeCache` handle is dropped or the client is closed.
    pub(super) async fn run(mut self, mut sync_requests: mpsc::UnboundedReceiver<SyncWaiter>) {
        let mut connection = self.connection.clone();
        loop {
            let failure = tokio::select! {
                biased;
                request = sync_requests.recv() => match request {
                    Some(waiter) => {
                        self.add_sync_waiter(waiter);
                        continue;
                    }
                    None => return,
                },
                state = connection.changed() => match state {
                    ConnectionState::Closed => return,
                    state => {
                        self.on_connection_change(state);
                        continue;
                    }
                },
                failure = std::future::poll_fn(|cx| self.poll(cx)) => failure,
            };
            match failure {
                AttemptError::Closed => return,
                AttemptError::SessionEnded => {}
                AttemptError::Request(error)
                    if is_unimplemented(&error) && self.is_persistent() =>
                {
                    tracing::info!(
                        path = %self.scope.path,
                        "server does not support persistent watches; cache is falling back to \
                         one-shot watches"
                    );
                    self.watches = Watches::Oneshot(OneshotWatches::default());
                    self.rescan(WatchMode::Oneshot);
                    continue;
                }
                AttemptError::Request(error)
                    if is_reply_too_large(&error)
                        && self.is_persistent()
                        && self.batch_size > 1 =>
                {
                    self.batch_size = 1;
                    self.planner = self.new_planner();
                    self.rescan(WatchMode::Persistent);
                    continue;
                }
                failure => {
                    let error = Error::from_attempt(&self.scope.path, failure);
                    let context = "failed to read or watch the cached subtree; retrying";
                    self.client.report_background_error(context, error.clone());
                    self.on_error(error);
                    tokio::select! {
                        biased;
                        () = wait_handles_dropped(&mut sync_requests, &mut self.sync_waiters) => return,
                        () = tokio::time::sleep(self.backoff.next_delay()) => {}
                    }
                }
            }
            self.in_flight.clear();
            self.planner = self.new_planner();
            self.watches = persistent_watches(&self.client, &self.scope);
        }
    }

    fn new_planner(&self) -> ReadPlanner {
        ReadPlanner::new(
            self.scope.max_depth,
            self.scope.keep_replaced,
            self.batch_size,
        )
    }

    fn is_persistent(&self) -> bool {
        matches!(self.watches, Watches::Persistent(_))
    }

    fn on_connection_change(&mut self, state: ConnectionState) {
        match state {
            ConnectionState::Connected(_) if !self.is_persistent() => {
                self.planner.on_reconnect();
            }
            // The persistent watch yields a `Gap` event on reconnect, which triggers a rescan.
            ConnectionState::Connected(_) => {}
            _ => self.planner.on_disconnect(),
        }
    }

    /// Abandons in-flight reads and reloads the whole tree. Pending `sync` calls are restarted.
    fn rescan(&mut self, mode: WatchMode) {
        self.in_flight.clear();
        let shared = Arc::clone(&self.shared);
        let tree = shared.tree.read();
        self.planner.rescan(&tree, mode);
        drop(tree);
        self.status.send_modify(CacheStatus::mark_stale);
        for (_, waiter) in std::mem::take(&mut self.sync_waiters) {
            self.add_sync_waiter(waiter);
        }
    }

    /// Registers `waiter` to be notified once the cache reflects every change made so far.
    fn add_sync_waiter(&mut self, waiter: SyncWaiter) {
        let mark = self.planner.mark();
        self.sync_waiters.push((mark, waiter));
    }

    /// Processes events and replies. Returns `Ready` only on failure.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<AttemptError> {
        for _ in 0..MAX_REPLIES_PER_POLL {
            if let Err(failure) = self.drain_events(cx) {
                return Poll::Ready(failure);
            }
            self.send_reads(cx);
            let has_reply = match self.in_flight.front_mut() {
                None => false,
                Some(first) => first.poll(cx),
            };
            if !has_reply {
                self.publish();
                return Poll::Pending;
            }
            // Any event that the server sent before this reply has arrived by now and must be
            // applied first. A `Gap` event discards all in-flight reads, including this one.
            if let Err(failure) = self.drain_events(cx) {
                return Poll::Ready(failure);
            }
            if let Some(PendingRead::Done(result)) = self.in_flight.pop_front() {
                match result {
                    Ok((reply, watches)) => self.on_reply(reply, watches),
                    Err(error) => return Poll::Ready(error.into()),
                }
            }
        }
        self.publish();
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Applies all watch events received so far.
    fn drain_events(&mut self, cx: &mut Context<'_>) -> Result<(), AttemptError> {
        loop {
            let event = match &mut self.watches {
                Watches::Persistent(watch) => watch.poll_next(cx),
                Watches::Oneshot(watches) => watches.poll_next(cx).map(|event| Some(Ok(event))),
            };
            let Poll::Ready(event) = event else {
                return Ok(());
            };
            let event = event.ok_or(AttemptError::Closed)??;
            match event.kind {
                EventKind::Gap => self.rescan(WatchMode::Persistent),
                EventKind::Closed => return Err(AttemptError::SessionEnded),
                _ => {
                    let shared = Arc::clone(&self.shared);
                    let mut tree = shared.tree.write();
                    self.has_changed |= self.planner.on_event(&mut tree, &event);
                }
            }
        }
    }

    /// Sends all requests that the planner has scheduled, up to its in-flight limit.
    fn send_reads(&mut self, cx: &mut Context<'_>) {
        while let Some(request) = self.planner.next_request() {
            let mut read = PendingRead::InFlight(match (request, self.is_persistent()) {
                (ReadRequest::Nodes(paths), true) => {
                    Box::pin(read_nodes(self.client.clone(), self.scope.clone(), paths))
                }
                (ReadRequest::Nodes(paths), false) => Box::pin(read_and_watch_nodes(
                    self.client.clone(),
                    self.scope.clone(),
                    paths,
                )),
                (ReadRequest::Children(path), is_persistent) => {
                    Box::pin(list_children(self.client.clone(), path, !is_persistent))
                }
                (ReadRequest::Sync, _) => Box::pin(sync(
                    self.client.clone(),
                    self.connection.clone(),
                    self.scope.clone(),
                )),
            });
            // The first poll sends the request, so poll now to preserve the order.
            read.poll(cx);
            self.in_flight.push_back(read);
        }
    }

    fn on_reply(&mut self, reply: ReadReply, watches: Vec<OneshotWatch>) {
        if let Watches::Oneshot(active) = &mut self.watches {
            watches.into_iter().for_each(|watch| active.push(watch));
        }
        let shared = Arc::clone(&self.shared);
        let mut tree = shared.tree.write();
        self.has_changed |= self.planner.on_reply(&mut tree, reply);
    }

    /// Notifies subscribers of any changes, and wakes the callers whose `sync` has completed.
    fn publish(&mut self) {
        let is_live = self.planner.is_live();
        let has_changed = std::mem::take(&mut self.has_changed);
        self.status.send_if_modified(|status| {
            let should_notify = has_changed || status.is_live != is_live;
            match is_live {
                true => (status.is_live, status.error) = (true, None),
                false => status.mark_stale(),
            }
            should_notify
        });
        if is_live {
            self.backoff.reset();
        }
        let reached = |(mark, _): &mut (u64, SyncWaiter)| self.planner.has_reached(*mark);
        for (_, waiter) in self.sync_waiters.extract_if(.., reached) {
            // The caller may have stopped waiting.
            let _ = waiter.send(());
        }
    }

    fn on_error(&mut self, error: Error) {
        self.status.send_modify(|status| {
            status.mark_stale();
            status.error = Some(error);
        });
    }
}

impl PendingRead {
    /// Polls the request and returns `true` once it has completed.
    fn poll(&mut self, cx: &mut Context<'_>) -> bool {
        if let Self::InFlight(request) = self {
            let Poll::Ready(result) = request.as_mut().poll(cx) else {
                return false;
            };
            *self = Self::Done(result);
        }
        true
    }
}

/// Waits until every `TreeCache` handle is dropped. Any `sync` calls that arrive in the meantime
/// are queued until the next rescan.
async fn wait_handles_dropped(
    sync_requests: &mut mpsc::UnboundedReceiver<SyncWaiter>,
    sync_waiters: &mut Vec<(u64, SyncWaiter)>,
) {
    while let Some(waiter) = sync_requests.recv().await {
        sync_waiters.push((0, waiter));
    }
}

fn persistent_watches(client: &Client, scope: &CacheScope) -> Watches {
    let watch_scope = persistent_watch::WatchScope {
        recursive: scope.max_depth > 0,
        ..persistent_watch::WatchScope::recursive(scope.path.clone())
    };
    Watches::Persistent(ManagedWatch::new(client.clone(), watch_scope))
}

fn is_unimplemented(error: &zk_client::Error) -> bool {
    error.code() == Some(ErrorCode::UNIMPLEMENTED)
}

fn is_reply_too_large(error: &zk_client::Error) -> bool {
    matches!(error.kind(), ErrorKind::ReplyTooLarge { .. })
}

type NodeContent = Option<(Stat, Bytes)>;

/// Maps the result of a read to `None` if the node is missing, its ACL denies access, or its data
/// cannot be decompressed.
///
/// For the cache's root node, every error except `NoNode` is returned to the caller.
fn skip_unreadable<T>(
    client: &Client,
    scope: &CacheScope,
    path: &str,
    read: Result<T, zk_client::Error>,
) -> Result<Option<T>, zk_client::Error> {
    match read {
        Ok(read) => Ok(Some(read)),
        Err(error) if error.is_no_node() => Ok(None),
        Err(error) if path == scope.path.as_str() => Err(error),
        Err(error) if error.code() == Some(ErrorCode::NO_AUTH) => Ok(None),
        Err(error) if matches!(error.kind(), ErrorKind::BadGzip(_)) => {
            client.report_background_error(
                "failed to decompress node data; omitting the node from the cache",
                error,
            );
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

fn node_content(scope: &CacheScope, node: NodeData) -> (Stat, Bytes) {
    let data = if scope.cache_data {
        node.data
    } else {
        Bytes::new()
    };
    (node.stat, data)
}

async fn read_nodes(client: Client, scope: CacheScope, paths: Vec<String>) -> ReadResult {
    let mut nodes = Vec::with_capacity(paths.len());
    if let [path] = &paths[..] {
        let node = skip_unreadable(&client, &scope, path, client.get_data(path).await)?;
        nodes.push(node.map(|node| node_content(&scope, node)));
        return Ok((ReadReply::Nodes(nodes), Vec::new()));
    }
    let mut reads = client.multi_read();
    let handles: Vec<_> = paths.iter().map(|path| reads.get_data(path)).collect();
    let results = reads.commit().await?;
    for (path, handle) in paths.iter().zip(handles) {
        let node = skip_unreadable(&client, &scope, path, results.get(handle))?;
        nodes.push(node.map(|node| node_content(&scope, node.clone())));
    }
    Ok((ReadReply::Nodes(nodes), Vec::new()))
}

async fn read_and_watch_nodes(client: Client, scope: CacheScope, paths: Vec<String>) -> ReadResult {
    let reads = paths.into_iter();
    let mut reads: Vec<_> = reads
        .map(|path| {
            (
                Box::pin(read_and_watch_node(client.clone(), scope.clone(), path)),
                None,
            )
        })
        .collect();
    // Poll the reads concurrently so that they are pipelined.
    std::future::poll_fn(|cx| {
        let mut is_done = true;
        for (read, result) in &mut reads {
            if result.is_none() {
                match read.as_mut().poll(cx) {
                    Poll::Ready(output) => *result = Some(output),
                    Poll::Pending => is_done = false,
                }
            }
        }
        if is_done {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
    let (mut nodes, mut watches) = (Vec::new(), Vec::new());
    for result in reads.into_iter().filter_map(|(_, result)| result) {
        let (node, watch) = result?;
        nodes.push(node);
        watches.extend(watch);
    }
    Ok((ReadReply::Nodes(nodes), watches))
}

async fn read_and_watch_node(
    client: Client,
    scope: CacheScope,
    path: String,
) -> Result<(NodeContent, Option<OneshotWatch>), zk_client::Error> {
    loop {
        let read = client.get_data(&path).watch().send().await;
        if let Some((node, watch)) = skip_unreadable(&client, &scope, &path, read)? {
            return Ok((Some(node_content(&scope, node)), Some(watch)));
        }
        if path != scope.path.as_str() {
            return Ok((None, None));
        }
        // The root's parent is not watched, so watch for the creation of the root itself.
        let (stat, created) = client.exists(&path).watch().send().await?;
        if stat.is_none() {
            return Ok((None, Some(created)));
        }
    }
}

async fn sync(client: Client, connection: ConnectionMonitor, scope: CacheScope) -> ReadResult {
    connection.sync(&client, scope.path.as_path()).await?;
    Ok((ReadReply::Sync, Vec::new()))
}

async fn list_children(client: Client, path: String, is_watched: bool) -> ReadResult {
    let list = client.get_children(&path);
    let read = match is_watched {
        true => list
            .watch()
            .send()
            .await
            .map(|(children, watch)| (children, Some(watch))),
        false => list.send().await.map(|children| (children, None)),
    };
    match read {
        Ok((children, watch)) => Ok((
            ReadReply::Children(Some(children.names)),
            Vec::from_iter(watch),
        )),
        Err(error) if error.is_no_node() || error.code() == Some(ErrorCode::NO_AUTH) => {
            Ok((ReadReply::Children(None), Vec::new()))
        }
        Err(error) => Err(error),
    }
}
